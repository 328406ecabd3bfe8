//! Reports when certificates expire, by gauges and by log lines 30, 7 and 1 days ahead, and the age of
//! revocation lists, by gauges only: an old list refuses no connection.
//!
//! A company's certificate may last only an hour, so its warnings come later in proportion.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metrics::{describe_gauge, gauge};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};

use crate::labels::NodeLabels;
use crate::pki::tls::{issued, validity};

const DAY: u64 = 24 * 60 * 60;
const GAUGE: &str = "conveyor_raft_cert_not_after_timestamp_seconds";
const WARNING: &str = "conveyor_raft_cert_warning_seconds";
const AGE: &str = "conveyor_raft_crl_age_seconds";
/// The longest interval between two checks.
const LOOK: Duration = Duration::from_secs(60);

/// The first warning comes at most this many seconds before an expiry.
const MONTH: u64 = 30 * DAY;
/// The warnings about a company's certificate begin in this last part of its life. SPIRE renews when a half is left,
/// cert-manager at a third, and Vault's agent at about a tenth.
const LAST_PART: u64 = 12;

/// When a certificate expires.
#[derive(Clone, Debug)]
pub(crate) struct End {
    pub(crate) name: String,
    pub(crate) at: UnixTime,
    /// The first warning comes this many seconds earlier.
    warning: u64,
}

impl End {
    fn new(name: String, at: UnixTime) -> Self {
        let warning = MONTH;
        Self { name, at, warning }
    }

    pub(crate) fn of_company(name: &str, certificate: &CertificateDer<'_>) -> Option<Self> {
        let (from, at) = validity(certificate)?;
        let life = at.as_secs().saturating_sub(from.as_secs());
        Some(Self { warning: (life / LAST_PART).min(MONTH), ..Self::new(name.to_owned(), at) })
    }

    /// The Unix time from which each level holds, in rising order. A certificate is valid through its last second.
    fn thresholds(&self) -> [(ExpiryLevel, u64); 4] {
        let end = self.at.as_secs();
        let before = |days| end.saturating_sub(self.warning * days / 30);
        [
            (ExpiryLevel::Month, before(30)),
            (ExpiryLevel::Week, before(7)),
            (ExpiryLevel::Day, before(1)),
            (ExpiryLevel::Expired, end + 1),
        ]
    }

    fn level(&self, now: UnixTime) -> ExpiryLevel {
        let passed = self.thresholds().into_iter().rfind(|(_, from)| *from <= now.as_secs());
        passed.map_or(ExpiryLevel::Far, |(level, _)| level)
    }
}

/// When certificates from the cluster's own CAs expire: `name`, then `name-2` and so on.
pub(crate) fn ends(name: &str, all: &[CertificateDer<'_>]) -> Vec<End> {
    let ends = dates(name, all, |certificate| Some(validity(certificate)?.1));
    ends.into_iter().map(|(name, at)| End::new(name, at)).collect()
}

/// When a company's certificate expires, and the intermediate that has issued it: `name` and `name-issuer`.
pub(crate) fn company_ends(name: &str, chain: &[CertificateDer<'_>]) -> Vec<End> {
    let named = [name.to_owned(), format!("{name}-issuer")].into_iter().zip(chain);
    named.filter_map(|(name, certificate)| End::of_company(&name, certificate)).collect()
}

/// When each revocation list was issued: `ca`, then `ca-2` and so on, in the order of the file.
pub(crate) fn lists(ca: &str, crls: &[CertificateRevocationListDer<'_>]) -> Vec<(String, UnixTime)> {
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
    /// The names that have a gauge: of the end, of the warning, and of a list's age.
    shown: [BTreeSet<String>; 3],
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
    /// Sets the gauges, and warns of each certificate that passed another threshold. Returns when to look again.
    pub(crate) fn look(&mut self, node: NodeLabels, ends: &[End], now: UnixTime) -> Duration {
        describe_gauge!(GAUGE, "when a certificate expires, in Unix time");
        describe_gauge!(WARNING, "how long before a certificate's expiry the warnings begin");
        let [shown_ends, shown_warnings, _] = &mut self.shown;
        let values = ends.iter().map(|end| (end.name.clone(), end.at.as_secs()));
        show(node, (GAUGE, "cert"), values, shown_ends);
        let values = ends.iter().map(|end| (end.name.clone(), end.warning));
        show(node, (WARNING, "cert"), values, shown_warnings);

        for (cert, near, left) in self.due(ends, now) {
            if near == ExpiryLevel::Expired && cert.ends_with("company-ca") {
                tracing::warn!(
                    cert,
                    "CA certificate expired: nodes still trust it, but other programs may not \
                     (docs/operations/certificates.md)"
                );
            } else if near == ExpiryLevel::Expired {
                tracing::error!(
                    cert,
                    "certificate expired: new connections fail; issue another (docs/operations/certificates.md)"
                );
            } else {
                let days = left / DAY;
                tracing::warn!(
                    cert,
                    days,
                    seconds = (days == 0).then_some(left),
                    "certificate expires soon: issue another (docs/operations/certificates.md)"
                );
            }
        }

        let thresholds = ends.iter().flat_map(End::thresholds);
        let waits = thresholds.map(|(_, from)| from.saturating_sub(now.as_secs()));
        waits.filter(|wait| *wait > 0).map(Duration::from_secs).fold(LOOK, Duration::min)
    }

    /// Sets the gauges for the age of revocation lists.
    pub(crate) fn look_at_lists(&mut self, node: NodeLabels, lists: &[(String, UnixTime)], now: UnixTime) {
        describe_gauge!(AGE, "how long ago a revocation list was issued");
        let age = |since: &UnixTime| now.as_secs().saturating_sub(since.as_secs());
        let values = lists.iter().map(|(crl, since)| (crl.clone(), age(since)));
        let [.., shown] = &mut self.shown;
        show(node, (AGE, "crl"), values, shown);
    }

    /// The warnings due now: the certificate, how soon it expires, and the seconds left.
    fn due(&mut self, ends: &[End], now: UnixTime) -> Vec<(String, ExpiryLevel, u64)> {
        let mut due = Vec::new();
        for one in ends {
            let cert = &one.name;
            let end = one.at.as_secs();
            let near = one.level(now);
            let before = match self.said.get(cert) {
                Some((of, said)) if *of == end => *said,
                _ => ExpiryLevel::Far,
            };
            if near > before {
                due.push((cert.clone(), near, end.saturating_sub(now.as_secs())));
            }
            self.said.insert(cert.clone(), (end, near.max(before)));
        }

        self.said.retain(|said, _| ends.iter().any(|end| end.name == *said));
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::company::test_ca::TestCa;
    use crate::test_recorder::Figures;

    fn at(days: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(days * DAY))
    }

    #[test]
    fn expiry_is_said_once_at_30_7_and_1_days_and_when_it_has_come() {
        let mut expiry = ExpiryMonitor::default();
        let ends = [End::new("peer".to_owned(), at(365)), End::new("peer-ca".to_owned(), at(3650))];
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

    /// Returns the gauges that have a value, in days and by their `label`, of the metric `name`. All must be at node 7.
    fn shown_days(figures: &Figures, name: &str, label: &str) -> Vec<(String, u64)> {
        let mut shown = Vec::new();
        for (series, bits) in figures.all() {
            if format!("conveyor_raft_{}", series.name) != name {
                continue;
            }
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
        all.iter().map(|&(name, day)| (name.to_owned(), day)).collect()
    }

    fn dates(all: &[(&str, u64)]) -> Vec<(String, UnixTime)> {
        days(all).into_iter().map(|(name, day)| (name, at(day))).collect()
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
                let all: Vec<_> = dates(ends).into_iter().map(|(name, at)| End::new(name, at)).collect();
                let look = || expiry.look(NodeLabels::new(Default::default(), 7), &all, at(1));
                metrics::with_local_recorder(&gauges, look);
                assert_eq!(shown_days(&gauges, GAUGE, "cert"), days(ends));
                let month: Vec<_> = ends.iter().map(|&(name, _)| (name, 30)).collect();
                assert_eq!(shown_days(&gauges, WARNING, "cert"), days(&month));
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
                (&[("peer-ca", 3), ("peer-ca-2", 9)][..], &[("peer-ca", today - 3), ("peer-ca-2", 0)][..]),
                (&[("peer-ca", 4)], &[("peer-ca", today - 4)]),
            ] {
                let look = || expiry.look_at_lists(NodeLabels::new(Default::default(), 7), &dates(issued), at(today));
                metrics::with_local_recorder(&gauges, look);
                assert_eq!(shown_days(&gauges, AGE, "crl"), days(ages));
            }
        }
    }

    /// Follows the waits that the monitor asks for. A renewal wakes it too.
    #[test]
    fn a_short_certificate_causes_warnings_only_if_it_is_not_renewed() {
        let ca = TestCa::new("company");
        let time = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        for life in [60, 3600, 90 * DAY] {
            let (mut expiry, mut said) = (ExpiryMonitor::default(), Vec::new());
            let (node, mut now) = (NodeLabels::new(Default::default(), 7), 1000 * DAY);
            for lasts in [life / 2, life * 2 / 3, life * 9 / 10, 2 * life] {
                assert_eq!(said, [], "renewed in time");
                let (issued, leaf) = (now, ca.leaf(&["a.test"]).valid(now, now + life).issue());
                let ends = company_ends("peer", leaf.certificate().chain());
                while now < issued + lasts {
                    let due = expiry.due(&ends, time(now)).into_iter();
                    said.extend(due.map(|(_, level, left)| (level, left)));
                    // Leaves out the looks at which nothing can happen.
                    now += match expiry.look(node, &ends, time(now)) {
                        LOOK if life > DAY => 3600,
                        wait => wait.as_secs(),
                    };
                }
                now = issued + lasts;
            }

            assert_eq!(said[0], (ExpiryLevel::Month, life / 12));
            assert_eq!(said[3..], [(ExpiryLevel::Expired, 0)]);
        }
    }

    #[test]
    fn a_new_certificate_begins_anew_and_a_clock_set_back_repeats_nothing() {
        let mut expiry = ExpiryMonitor::default();
        let of = |end| [End::new("peer".to_owned(), at(end))];
        assert_eq!(expiry.due(&of(10), at(5)).len(), 1);
        assert!(expiry.due(&of(10), at(1)).is_empty());
        assert!(expiry.due(&of(10), at(5)).is_empty());
        assert!(expiry.due(&of(400), at(5)).is_empty());
        assert_eq!(expiry.due(&of(400), at(375)).len(), 1);
    }
}
