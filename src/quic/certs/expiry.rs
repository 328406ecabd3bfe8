//! Reports when certificates expire, by gauges and by log lines 30, 7 and 1 days ahead, and the age of
//! revocation lists, by gauges only: an old list refuses no connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metrics::{describe_gauge, gauge};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};

use crate::labels::NodeLabels;
use crate::quic::tls::{issued, validity};

const DAY: u64 = 24 * 60 * 60;
const GAUGE: &str = "conveyor_raft_cert_not_after_timestamp_seconds";
const AGE: &str = "conveyor_raft_crl_age_seconds";
/// The interval between two checks.
pub(crate) const LOOK: Duration = Duration::from_secs(60);

/// When this node's certificate, named `own`, and each CA of a bundle (`ca`, then `ca-2` and so on)
/// expire.
pub(crate) fn ends(
    (own, leaf): (&str, Option<&CertificateDer<'_>>),
    (ca, bundle): (&str, &[CertificateDer<'_>]),
) -> Vec<(String, UnixTime)> {
    let end = |certificate: &CertificateDer<'_>| Some(validity(certificate)?.1);
    let own = leaf.and_then(|leaf| Some((own.to_owned(), end(leaf)?)));
    own.into_iter().chain(dates(ca, bundle, end)).collect()
}

/// When each revocation list was issued: `ca`, then `ca-2` and so on, in the order of the file.
pub(crate) fn lists(
    ca: &str,
    crls: &[CertificateRevocationListDer<'_>],
) -> Vec<(String, UnixTime)> {
    dates(ca, crls, issued)
}

/// The first one's name is `ca`, the second one's `ca-2`.
fn dates<T>(ca: &str, all: &[T], date: impl Fn(&T) -> Option<UnixTime>) -> Vec<(String, UnixTime)> {
    let named = all.iter().zip(1..).map(|(one, nth)| match nth {
        1 => (ca.to_owned(), date(one)),
        _ => (format!("{ca}-{nth}"), date(one)),
    });
    named.filter_map(|(name, at)| Some((name, at?))).collect()
}

/// How soon a certificate expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ExpiryLevel {
    Far,
    Month,
    Week,
    Day,
    Expired,
}

/// Watches the certificates of one node, and warns once per threshold.
#[derive(Debug, Default)]
pub(crate) struct ExpiryMonitor {
    said: BTreeMap<String, (u64, ExpiryLevel)>,
    /// The names of certificates and of lists that have a gauge.
    shown: [BTreeSet<String>; 2],
}

/// Sets a gauge for each of `values`. Gauges of certificates no longer in force become NaN: they cannot
/// be removed, and their last value would keep an alert firing.
fn show(
    node: NodeLabels,
    (gauge, label): (&'static str, &'static str),
    values: impl Iterator<Item = (String, u64)>,
    shown: &mut BTreeSet<String>,
) {
    let set = |name: &String, value: f64| {
        gauge!(gauge, &node.with(&[(label, name)])).set(value);
    };
    let mut gone = std::mem::take(shown);
    for (name, value) in values {
        set(&name, value as f64);
        gone.remove(&name);
        shown.insert(name);
    }
    gone.iter().for_each(|name| set(name, f64::NAN));
}

impl ExpiryMonitor {
    /// Sets the gauges, and warns of each certificate that passed another threshold.
    pub(crate) fn look(&mut self, node: NodeLabels, ends: &[(String, UnixTime)], now: UnixTime) {
        describe_gauge!(GAUGE, "when a certificate expires, in Unix time");
        let values = ends.iter().map(|(cert, end)| (cert.clone(), end.as_secs()));
        let [shown, _] = &mut self.shown;
        show(node, (GAUGE, "cert"), values, shown);
        for (cert, near, left) in self.due(ends, now) {
            if near == ExpiryLevel::Expired {
                tracing::error!(
                    cert,
                    "certificate expired: new connections fail; issue another (docs/certificates.md)"
                );
            } else {
                let days = left / DAY;
                tracing::warn!(
                    cert,
                    days,
                    "certificate expires soon: issue another (docs/certificates.md)"
                );
            }
        }
    }

    /// Sets the gauges for the age of revocation lists.
    pub(crate) fn look_at_lists(
        &mut self,
        node: NodeLabels,
        lists: &[(String, UnixTime)],
        now: UnixTime,
    ) {
        describe_gauge!(AGE, "how long ago a revocation list was issued");
        let age = |since: &UnixTime| now.as_secs().saturating_sub(since.as_secs());
        let values = lists.iter().map(|(crl, since)| (crl.clone(), age(since)));
        let [_, shown] = &mut self.shown;
        show(node, (AGE, "crl"), values, shown);
    }

    /// The warnings due now: the certificate, how soon it expires, and the seconds left.
    fn due(
        &mut self,
        ends: &[(String, UnixTime)],
        now: UnixTime,
    ) -> Vec<(String, ExpiryLevel, u64)> {
        let mut due = Vec::new();
        for (cert, until) in ends {
            let (end, near) = (
                until.as_secs(),
                expiry_level(until.as_secs(), now.as_secs()),
            );
            let before = match self.said.get(cert) {
                Some((of, said)) if *of == end => *said,
                _ => ExpiryLevel::Far,
            };
            if near > before {
                due.push((cert.clone(), near, end.saturating_sub(now.as_secs())));
            }
            self.said.insert(cert.clone(), (end, near.max(before)));
        }
        self.said
            .retain(|said, _| ends.iter().any(|(cert, _)| cert == said));
        due
    }
}

fn expiry_level(until: u64, now: u64) -> ExpiryLevel {
    match until.checked_sub(now) {
        None => ExpiryLevel::Expired,
        Some(left) if left <= DAY => ExpiryLevel::Day,
        Some(left) if left <= 7 * DAY => ExpiryLevel::Week,
        Some(left) if left <= 30 * DAY => ExpiryLevel::Month,
        Some(_) => ExpiryLevel::Far,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_recorder::Figures;

    fn at(days: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(days * DAY))
    }

    #[test]
    fn expiry_is_said_once_at_30_7_and_1_days_and_when_it_has_come() {
        let mut expiry = ExpiryMonitor::default();
        let ends = [
            ("peer".to_owned(), at(365)),
            ("peer-ca".to_owned(), at(3650)),
        ];
        let mut said = Vec::new();
        for day in 300..=370 {
            for (cert, near, left) in expiry.due(&ends, at(day)) {
                assert_eq!(cert, "peer");
                said.push((day, near, left / DAY));
            }
        }
        let wanted = [
            (335, ExpiryLevel::Month, 30),
            (358, ExpiryLevel::Week, 7),
            (364, ExpiryLevel::Day, 1),
            (366, ExpiryLevel::Expired, 0),
        ];
        assert_eq!(said, wanted);
    }

    /// Returns the gauges that have a value, in days and by their `label`. All must be gauges of `name` at node 7.
    fn shown_days(figures: &Figures, name: &str, label: &str) -> Vec<(String, u64)> {
        let mut shown = Vec::new();
        for (series, bits) in figures.all() {
            assert_eq!(format!("conveyor_raft_{}", series.name), name);
            let labels = BTreeMap::from_iter(series.labels);
            assert_eq!(labels["node"], "7");
            let seconds = f64::from_bits(bits);
            if !seconds.is_nan() {
                shown.push((labels[label].clone(), seconds as u64 / DAY));
            }
        }
        shown
    }

    fn days(all: &[(&str, u64)]) -> Vec<(String, u64)> {
        let owned = all.iter().map(|&(name, day)| (name.to_owned(), day));
        owned.collect()
    }

    fn dates(all: &[(&str, u64)]) -> Vec<(String, UnixTime)> {
        let all = days(all).into_iter();
        all.map(|(name, day)| (name, at(day))).collect()
    }

    /// A CA is rotated twice, each time with two in the bundle for a while.
    #[test]
    fn each_certificate_in_force_has_a_gauge_of_its_end_and_no_other() {
        let gauges = Figures::default();
        let mut expiry = ExpiryMonitor::default();
        for round in 0..2 {
            let (old, new) = (100 + round, 101 + round);
            for ends in [
                &[("peer", 365), ("peer-ca", old)][..],
                &[("peer", 365), ("peer-ca", old), ("peer-ca-2", new)],
                &[("peer", 365), ("peer-ca", new)],
            ] {
                let look =
                    || expiry.look(NodeLabels::new(Default::default(), 7), &dates(ends), at(1));
                metrics::with_local_recorder(&gauges, look);
                assert_eq!(shown_days(&gauges, GAUGE, "cert"), days(ends));
            }
        }
    }

    #[test]
    fn each_revocation_list_in_force_has_a_gauge_of_its_age_and_no_other() {
        let gauges = Figures::default();
        let mut expiry = ExpiryMonitor::default();
        for today in [5, 7] {
            for (issued, ages) in [
                // A list from the future has age 0.
                (
                    &[("peer-ca", 3), ("peer-ca-2", 9)][..],
                    &[("peer-ca", today - 3), ("peer-ca-2", 0)][..],
                ),
                (&[("peer-ca", 4)], &[("peer-ca", today - 4)]),
            ] {
                let look = || {
                    expiry.look_at_lists(
                        NodeLabels::new(Default::default(), 7),
                        &dates(issued),
                        at(today),
                    )
                };
                metrics::with_local_recorder(&gauges, look);
                assert_eq!(shown_days(&gauges, AGE, "crl"), days(ages));
            }
        }
    }

    #[test]
    fn a_new_certificate_begins_anew_and_a_clock_set_back_repeats_nothing() {
        let mut expiry = ExpiryMonitor::default();
        let of = |end| [("peer".to_owned(), at(end))];
        assert_eq!(expiry.due(&of(10), at(5)).len(), 1);
        assert!(expiry.due(&of(10), at(1)).is_empty());
        assert!(expiry.due(&of(10), at(5)).is_empty());
        assert!(expiry.due(&of(400), at(5)).is_empty());
        assert_eq!(expiry.due(&of(400), at(375)).len(), 1);
    }
}
