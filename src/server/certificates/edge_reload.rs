//! Decides what a running edge takes of its new files. It reads neither files nor a clock.
//!
//! | the new certificate | the edge presents | CAs | lists |
//! |---|---|---|---|
//! | is unusable | the old one | only what both the old and the new ones accept | the old ones |
//! | is refused only by the peers | the old one while valid and not revoked | the new ones | the new ones, if signed |
//! | is accepted | the new one | the new ones | the new ones |
//!
//! An edge that keeps anything also refuses what any list has named since it last took its files whole.

use std::slice;

use rustls_pki_types::{CertificateDer, UnixTime};

use crate::grpc::EdgeIdentity;
use crate::pki::company::{CaBundle, CompanyCertificate};
use crate::pki::tls::validity;
use crate::server::company::edge_identity;
use crate::server::failure::{Context, Failure};

/// The time of several checks of the files, in seconds.
const EXPIRY_MARGIN_S: u64 = 10;

/// What the files of the edge hold now.
pub(super) struct Offer {
    /// From the cluster's own files or secret.
    pub(super) own: Option<EdgeIdentity>,
    pub(super) cas: Option<CaBundle>,
    pub(super) certificate: Result<Option<CompanyCertificate>, Failure>,
}

/// What could be read of the company's files for peers, if the peers refuse their files.
///
/// The edge cannot verify its own chain, since it does not know which CAs its clients trust. So it goes by the peers'
/// verdict on the same certificate.
pub(super) struct PeersRefusal {
    pub(super) cas: Option<CaBundle>,
    pub(super) certificate: Option<CompanyCertificate>,
}

pub(in crate::server) struct Decision {
    pub(in crate::server) identity: EdgeIdentity,
    /// What the edge keeps of its old files, and why. None if it takes the new ones whole.
    pub(in crate::server) kept: Option<String>,
}

/// The identity that follows `old`. After an error, `old` stays in force, and the caller adds the revocations.
pub(super) fn decide(
    old: &EdgeIdentity,
    offer: Offer,
    refusal: Option<&PeersRefusal>,
    now: UnixTime,
) -> Result<Decision, Failure> {
    let checked = offer.certificate.and_then(|certificate| {
        if let Some(new) = &certificate {
            new.check_for_edge(now).context("[edge] company_cert")?;
        }
        Ok(certificate)
    });
    let why = match checked {
        Ok(certificate) => {
            let offered = edge_identity(offer.own, offer.cas, certificate)?;
            return match refusal {
                Some(refusal) => after_refusal(old, &offered, refusal, now),
                None => Ok(Decision { identity: offered, kept: None }),
            };
        }
        Err(why) => why,
    };

    let Some(certificate) = certificate_to_keep(old, offer.cas.as_ref(), now) else {
        return Err(why);
    };

    // The files may be a stale copy, so they only count where they refuse a client.
    let offered = edge_identity(offer.own, offer.cas, Some(certificate.clone()))?;
    Ok(Decision {
        identity: old.narrowed_to(&offered).with_revocations_of([old, &offered]).partial(),
        kept: Some(format!(
            "the edge keeps its old certificate and key ({why}), and has taken only revocations and removals of \
             CAs, so it refuses the clients of a new CA"
        )),
    })
}

/// The edge could use all that is `offered`, but keeps what would probably lock out its clients.
fn after_refusal(
    old: &EdgeIdentity,
    offered: &EdgeIdentity,
    refusal: &PeersRefusal,
    now: UnixTime,
) -> Result<Decision, Failure> {
    let mut identity = offered.clone();
    let mut kept = Vec::new();
    if let Some(certificate) = preferred_certificate(old, offered, refusal, now) {
        identity = identity.with_company_certificate(certificate.clone());
        kept.push("its old certificate and key (the new ones are refused for peers)");
    }

    let (presented, cas) = identity.company_parts();
    let chain = presented.map_or(&[][..], CompanyCertificate::chain);
    if let Some((cas, old_cas)) = cas.zip(old.company_parts().1)
        && let Some(mixed) = cas.keeping_lists_of(old_cas, chain, now)
    {
        identity = identity.with_company_trust(mixed).context("[edge] company_ca")?;
        kept.push("an old revocation list (its issuer has not signed the new one)");
    }

    if kept.is_empty() {
        return Ok(Decision { identity, kept: None });
    }
    let kept = kept.join(" and ");
    Ok(Decision {
        identity: identity.with_revocations_of([old, offered]).without_revoked_cas().partial(),
        kept: Some(format!("the edge keeps {kept}, and has installed the rest")),
    })
}

/// The old certificate, if it is still usable beside the new `cas`. CAs that have changed and lack its root belong to
/// the new certificate, and come or fail with it.
fn certificate_to_keep<'a>(
    old: &'a EdgeIdentity,
    cas: Option<&CaBundle>,
    now: UnixTime,
) -> Option<&'a CompanyCertificate> {
    let (certificate, old_cas) = old.company_parts();
    let certificate = certificate?;
    let fits = |cas: &CaBundle| {
        old_cas.is_some_and(|old_cas| cas.has_same_cas(old_cas)) || cas.has_root_of(certificate.chain(), now)
    };
    (certificate.check_for_edge(now).is_ok() && cas.is_none_or(fits)).then_some(certificate)
}

/// The old certificate, if the peers refuse the very one that is offered, and nothing speaks against the old one.
fn preferred_certificate<'a>(
    old: &'a EdgeIdentity,
    offered: &EdgeIdentity,
    refusal: &PeersRefusal,
    now: UnixTime,
) -> Option<&'a CompanyCertificate> {
    let (new, cas) = offered.company_parts();
    let new = new?.chain();
    // Unreadable CAs or lists of the peers say nothing about the certificate.
    let peers_cas = refusal.cas.as_ref()?;
    if refusal.certificate.as_ref()?.chain() != new {
        return None;
    }

    let certificate = certificate_to_keep(old, cas, now)?;
    let chain = certificate.chain();
    if chain == new || cas.is_some_and(|cas| cas.names_any(chain)) {
        return None;
    }

    let bundles = || cas.into_iter().chain([peers_cas]);
    let is_sound = |one: &CertificateDer<'_>| {
        let alone = slice::from_ref(one);
        lasts(one, now) && !old.revokes(alone) && !bundles().any(|cas| cas.names_any(alone))
    };
    let sound: Vec<_> = chain.iter().filter(|one| is_sound(one)).cloned().collect();
    let is_whole = sound == chain && !bundles().any(|cas| cas.revokes(chain, now));
    // A chain's file may have a cross-certificate that is no longer needed. Only a path to a root shows that.
    let has_path = is_sound(&chain[0]) && bundles().any(|cas| cas.roots_above(&sound, now).any(is_sound));
    (is_whole || has_path).then_some(certificate)
}

fn lasts(certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
    validity(certificate).is_some_and(|(from, until)| from <= now && now.as_secs() + EXPIRY_MARGIN_S <= until.as_secs())
}

#[cfg(test)]
mod tests;
