//! Why connections end, and refused connections: counted by reason, logged at a limited rate.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quinn::ConnectionError;

use crate::concurrency::lock;
use crate::pki::company::verifier::explain;
use crate::pki::identity::IdentityError;
use crate::types::NodeId;
use crate::wire::{CloseCode, HelloError, Malformed};

/// The shortest time between two log lines for the same reason and peer.
const QUIET: Duration = Duration::from_secs(10);
/// The time between such lines doubles up to this while the refusals go on.
const LONGEST_QUIET: Duration = Duration::from_secs(300);
/// A refusal that follows the last one after this time begins a new incident. A refused peer dials again much sooner.
const CALM: Duration = Duration::from_secs(120);
/// Peers remembered for these limits; the oldest are dropped, so that a flood of addresses costs no memory.
const REMEMBERED: usize = 256;
/// TLS alerts travel as QUIC transport errors from here on (RFC 9001, section 4.8).
const CRYPTO: u64 = 0x100;

/// The refused end of a connection. A node id is given only if its certificate was verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Remote {
    /// A peer that this node dialled.
    Dialled(NodeId),
    /// A verified node that dialled this one.
    Node(NodeId),
    /// A dialer without a verified certificate.
    Address(IpAddr),
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dialled(node) => write!(f, "node {node}, dialled"),
            Self::Node(node) => write!(f, "node {node}"),
            Self::Address(address) => write!(f, "unknown at {address}"),
        }
    }
}

/// What is wrong with a refused certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flaw {
    /// No trusted CA has issued it.
    Issuer,
    /// The certificate has expired, or is not valid yet.
    Dates,
    Other,
}

impl Flaw {
    fn of_alert(alert: u64) -> Self {
        match alert {
            45 => Self::Dates,
            48 => Self::Issuer,
            _ => Self::Other,
        }
    }

    /// The advice for a node that issues its own certificate from a secret, and so has no files to compare.
    fn advice_with_secret(self) -> &'static str {
        match self {
            Self::Issuer => {
                "this node and the peer have different secrets or cluster names. Correct the node that all others \
                 refuse. To change the secret, first add the new one on all nodes (docs/operations/certificates.md)"
            }
            Self::Dates => "a certificate is not valid by the other node's clock. Compare the clocks of both nodes",
            Self::Other => {
                "a certificate is not that of the expected node. Check the addresses and ids of the peers, and that \
                 both nodes have the same secret"
            }
        }
    }
}

/// Why a connection ended or was not established.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Reason {
    /// This node closed it with the code; the text has the details.
    #[error("{}: {}", .0.name(), .1)]
    Ours(CloseCode, String),
    /// The peer closed it with the code.
    #[error("closed by the peer: {}", .0.name())]
    Theirs(CloseCode),
    /// The peer closed it with a code that this version does not know.
    #[error("closed by the peer with unknown code {0:#x}")]
    TheirsUnknown(u64),
    /// This node refused the peer's certificate.
    #[error("certificate refused: {0}")]
    Certificate(String, Flaw),
    /// The peer refused this node's certificate.
    #[error("the peer refused this node's certificate: {0}")]
    OwnCertificate(&'static str, Flaw),
    /// The TLS handshake failed for another reason.
    #[error("TLS failed: {0}")]
    Tls(String),
    /// The name was not resolved.
    #[error("DNS gives no address for {0:?}: {1}")]
    Dns(String, String),
    /// The address cannot be dialled.
    #[error("cannot dial {0:?}: {1}")]
    Address(String, String),
    /// The peer did not answer in time.
    #[error("no answer in time")]
    Timeout,
    /// The connection was lost.
    #[error("{0}")]
    Lost(String),
    /// A stream ended, and the connection was not needed any more.
    #[error("{0}")]
    Stream(&'static str),
}

impl Reason {
    /// The label in counters and metrics.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Ours(code, _) | Self::Theirs(code) => code.name(),
            Self::TheirsUnknown(_) => "unknown close code",
            Self::Certificate(..) => "certificate refused",
            Self::OwnCertificate(..) => "own certificate refused",
            Self::Tls(_) => "tls",
            Self::Dns(..) => "DNS failure",
            Self::Address(..) => "address",
            Self::Timeout => "timeout",
            Self::Lost(_) => "connection lost",
            Self::Stream(name) => name,
        }
    }

    /// Whether one end refused the other, rather than a connection being lost.
    pub(super) fn is_refusal(&self) -> bool {
        match self {
            Self::Ours(code, _) | Self::Theirs(code) => {
                !matches!(code, CloseCode::Shutdown | CloseCode::Replaced | CloseCode::Rotating)
            }
            Self::TheirsUnknown(_) | Self::Certificate(..) | Self::OwnCertificate(..) | Self::Tls(_) => true,
            Self::Dns(..) | Self::Address(..) | Self::Timeout | Self::Lost(_) | Self::Stream(_) => false,
        }
    }

    fn flaw(&self) -> Option<Flaw> {
        match self {
            Self::Certificate(_, flaw) | Self::OwnCertificate(_, flaw) => Some(*flaw),
            _ => None,
        }
    }

    /// What the operator of this node is told. A code that one end sends is mostly about the other end, so the advice
    /// depends on who has closed the connection.
    fn advice(&self, who: Remote, has_secret: bool) -> &'static str {
        match self {
            Self::Ours(CloseCode::WrongDestination, _) if !matches!(who, Remote::Dialled(_)) => {
                "this node is not the member that the peer expects, most likely because this node's data directory is \
                 empty or another one. Unless it was replaced already, mount or restore its old directory, or else \
                 `replace` this node. If the peer expects another id, correct that address there"
            }
            Self::Ours(CloseCode::RolledBack, _) => {
                "the peer's data directory is an old copy: delete it there, and use replace for the peer"
            }
            Self::Ours(CloseCode::Revoked, _) => "the peer's certificate is revoked: issue a new certificate for it",
            Self::Certificate(_, flaw) | Self::OwnCertificate(_, flaw) if has_secret => flaw.advice_with_secret(),
            Self::Ours(code, _) | Self::Theirs(code) => code.advice(),
            Self::TheirsUnknown(_) => "compare the versions of both nodes",
            Self::Certificate(..) => {
                "compare the peer's certificate, its dates and CA with this node's CA bundle; \
                 `certs` makes new ones"
            }
            Self::OwnCertificate(..) => "compare this node's certificate, its dates and CA with the peer's CA bundle",
            Self::Tls(_) => "see that both run conveyor-raft and show a certificate",
            Self::Dns(..) | Self::Address(..) => "check the peer's address",
            Self::Timeout | Self::Lost(_) | Self::Stream(_) => "check the network",
        }
    }
}

impl From<IdentityError> for Reason {
    fn from(error: IdentityError) -> Self {
        Self::Certificate(error.to_string(), Flaw::Other)
    }
}

impl From<HelloError> for Reason {
    fn from(error: HelloError) -> Self {
        Self::Ours(CloseCode::BadHello, error.to_string())
    }
}

impl From<Malformed> for Reason {
    fn from(error: Malformed) -> Self {
        Self::Ours(error.code(), error.to_string())
    }
}

impl From<ConnectionError> for Reason {
    fn from(error: ConnectionError) -> Self {
        match error {
            ConnectionError::ApplicationClosed(close) => {
                let number = close.error_code.into_inner();
                CloseCode::from_number(number).map_or(Self::TheirsUnknown(number), Self::Theirs)
            }
            ConnectionError::TransportError(error) => match u64::from(error.code).checked_sub(CRYPTO) {
                Some(alert) if alert_name(alert).is_some() => {
                    Self::Certificate(explain(error.reason), Flaw::of_alert(alert))
                }
                Some(_) => Self::Tls(error.reason),
                None => Self::Lost(error.to_string()),
            },
            ConnectionError::ConnectionClosed(close) => match u64::from(close.error_code).checked_sub(CRYPTO) {
                Some(alert) => match alert_name(alert) {
                    Some(name) => Self::OwnCertificate(name, Flaw::of_alert(alert)),
                    None => Self::Tls(format!("the peer sent alert {alert}")),
                },
                None => Self::Lost(format!("closed by the peer: {}", close.error_code)),
            },
            ConnectionError::TimedOut => Self::Timeout,
            other => Self::Lost(other.to_string()),
        }
    }
}

/// The reason in one line of bounded length, since an unknown peer may have written parts of it.
fn printable(reason: &Reason) -> String {
    let text = reason.to_string();
    let plain = |c: char| if c.is_control() { '?' } else { c };
    text.chars().take(300).map(plain).collect()
}

/// The TLS alerts about certificates (RFC 8446, section 6.2).
fn alert_name(alert: u64) -> Option<&'static str> {
    Some(match alert {
        42 => "bad certificate",
        43 => "unsupported certificate",
        44 => "certificate revoked",
        45 => "certificate expired or not yet valid",
        46 => "certificate unknown, or not that of a peer of this cluster",
        48 => "unknown CA",
        49 => "access denied",
        51 => "signature wrong",
        116 => "certificate required",
        _ => return None,
    })
}

#[derive(Debug, Default)]
pub(super) struct Refusals {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    counts: BTreeMap<&'static str, u64>,
    /// Each flaw has its own intervals, so that an operator who has cured one soon reads of the next.
    recent: BTreeMap<(&'static str, Option<Flaw>, Remote), Recent>,
}

#[derive(Debug)]
struct Recent {
    logged: Instant,
    /// When the last refusal happened, whether or not it was logged.
    seen: Instant,
    /// How long after `logged` the next line is due.
    quiet: Duration,
    suppressed: u64,
}

impl Refusals {
    /// Counts a refusal, and logs it unless the same one was logged recently. `has_secret` says whether all that this
    /// node trusts comes from a secret.
    pub(super) fn record(&self, who: Remote, at: Option<SocketAddr>, reason: &Reason, has_secret: bool) {
        let now = Instant::now();
        let Some(suppressed) = self.count(who, reason, now) else {
            return;
        };
        tracing::warn!(
            %who,
            at = at.map(tracing::field::display),
            why = printable(reason),
            suppressed,
            "peer refused: {}",
            reason.advice(who, has_secret)
        );
    }

    /// Counts a refusal. If a log line is due, returns how many were suppressed since the last one.
    fn count(&self, who: Remote, reason: &Reason, now: Instant) -> Option<u64> {
        let mut state = lock(&self.state);
        *state.counts.entry(reason.name()).or_default() += 1;

        let key = (reason.name(), reason.flaw(), who);
        if let Some(recent) = state.recent.get_mut(&key) {
            let lasts = now.duration_since(std::mem::replace(&mut recent.seen, now)) < CALM;
            if lasts && now.duration_since(recent.logged) < recent.quiet {
                recent.suppressed += 1;
                return None;
            }
            recent.quiet = if lasts { LONGEST_QUIET.min(2 * recent.quiet) } else { QUIET };
            recent.logged = now;
            return Some(std::mem::take(&mut recent.suppressed));
        }

        if state.recent.len() >= REMEMBERED {
            let oldest = state.recent.iter().min_by_key(|(_, recent)| recent.logged);
            if let Some(oldest) = oldest.map(|(&key, _)| key) {
                state.recent.remove(&oldest);
            }
        }
        let fresh = Recent { logged: now, seen: now, quiet: QUIET, suppressed: 0 };
        state.recent.insert(key, fresh);
        Some(0)
    }

    /// The number of refusals by reason.
    pub(super) fn counts(&self) -> Vec<(&'static str, u64)> {
        let state = lock(&self.state);
        state.counts.iter().map(|(&name, &n)| (name, n)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROLE: Reason = Reason::Theirs(CloseCode::Role);

    #[test]
    fn what_strangers_say_stays_on_one_short_line() {
        let reason = Reason::Tls(format!("a\nb\x1b[31m{}", "x".repeat(1000)));
        let text = printable(&reason);
        assert!(text.starts_with("TLS failed: a?b?[31mxx"), "{text}");
        assert_eq!(text.chars().count(), 300);
    }

    #[test]
    fn both_ends_of_a_refusal_blame_the_same_node() {
        let ours = |code, who| Reason::Ours(code, String::new()).advice(who, false);
        let theirs = |code| Reason::Theirs(code).advice(Remote::Dialled(2), false);

        let empty = ours(CloseCode::WrongDestination, Remote::Node(1));
        assert!(empty.starts_with("this node is not") && empty.contains("`replace` this node"), "{empty}");
        for advice in [theirs(CloseCode::WrongDestination), ours(CloseCode::WrongDestination, Remote::Dialled(2))] {
            assert!(advice.starts_with("the peer is not") && advice.contains("`replace` the peer"), "{advice}");
        }

        for code in [CloseCode::RolledBack, CloseCode::Revoked] {
            assert!(!ours(code, Remote::Node(1)).contains("this node"), "{code:?}");
            assert!(theirs(code).contains("this node"), "{code:?}");
        }
    }

    #[test]
    fn only_a_node_with_a_bundle_is_told_to_compare_it() {
        for (alert, cause) in [(48, "different secrets"), (45, "clocks"), (46, "addresses")] {
            let flaw = Flaw::of_alert(alert);
            for reason in [Reason::Certificate(String::new(), flaw), Reason::OwnCertificate("", flaw)] {
                let advice = reason.advice(Remote::Dialled(2), true);
                assert!(advice.contains(cause) && !advice.contains("bundle"), "{advice}");
                assert!(reason.advice(Remote::Dialled(2), false).contains("CA bundle"));
            }
        }
    }

    #[test]
    fn refusal_log_is_rate_limited() {
        let refusals = Refusals::default();
        let (start, who) = (Instant::now(), Remote::Node(3));
        assert_eq!(refusals.count(who, &ROLE, start), Some(0));
        for _ in 0..7 {
            assert_eq!(refusals.count(who, &ROLE, start), None);
        }
        assert_eq!(refusals.count(Remote::Node(4), &ROLE, start), Some(0));
        assert_eq!(refusals.count(who, &Reason::Theirs(CloseCode::Revoked), start), Some(0));
        assert_eq!(refusals.count(who, &ROLE, start + QUIET), Some(7));
        assert_eq!(refusals.count(who, &ROLE, start + QUIET), None);
        assert_eq!(refusals.count(who, &ROLE, start + 3 * QUIET), Some(1));
        assert_eq!(refusals.counts(), [("revoked", 1), ("role not allowed", 12)]);
    }

    #[test]
    fn a_lasting_refusal_is_logged_at_growing_intervals_and_a_new_one_at_once() {
        let refusals = Refusals::default();
        let start = Instant::now();
        let logged = |seconds: std::ops::Range<u64>| -> Vec<u64> {
            let is_due = |at: &u64| refusals.count(Remote::Node(3), &ROLE, start + Duration::from_secs(*at)).is_some();
            seconds.filter(is_due).collect()
        };

        assert_eq!(logged(0..1900), [0, 10, 30, 70, 150, 310, 610, 910, 1210, 1510, 1810]);
        assert_eq!(logged(2020..2040), [2020, 2030]);
    }

    #[test]
    fn another_flaw_of_a_certificate_does_not_wait_for_the_interval_of_the_last() {
        let refusals = Refusals::default();
        let start = Instant::now();
        let count = |flaw, second| {
            let reason = Reason::Certificate(String::new(), flaw);
            refusals.count(Remote::Dialled(3), &reason, start + Duration::from_secs(second))
        };
        for second in 0..400 {
            count(Flaw::Issuer, second);
        }

        assert_eq!(count(Flaw::Issuer, 400), None);
        assert_eq!(count(Flaw::Dates, 400), Some(0));
    }

    #[test]
    fn a_flood_of_addresses_costs_bounded_memory() {
        let refusals = Refusals::default();
        for n in 0..10 * REMEMBERED as u32 {
            let who = Remote::Address(IpAddr::from(n.to_be_bytes()));
            refusals.count(who, &ROLE, Instant::now());
        }
        assert_eq!(lock(&refusals.state).recent.len(), REMEMBERED);
    }
}
