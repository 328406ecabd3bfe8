//! The buckets of the crate's histograms.

pub(crate) const SECONDS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
pub(crate) const ENTRIES: &[f64] = &[1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16_384.0];

/// The name of each histogram of this crate, with the upper bounds of its buckets.
///
/// Give them to your own Prometheus recorder. Without buckets it exports summaries, and the alerts and the dashboard in
/// `examples/deploy` find none of the series that end in `_bucket`.
///
/// ```
/// # #[cfg(feature = "server")] {
/// use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
///
/// let mut recorder = PrometheusBuilder::new();
/// for (name, buckets) in conveyor_raft::histogram_buckets() {
///     recorder = recorder.set_buckets_for_metric(Matcher::Full(name.into()), buckets)?;
/// }
/// let recorder = recorder.install_recorder()?;
/// # }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn histogram_buckets() -> impl Iterator<Item = (&'static str, &'static [f64])> {
    [
        ("conveyor_raft_apply_batch_entries", ENTRIES),
        ("conveyor_raft_apply_duration_seconds", SECONDS),
        ("conveyor_raft_batch_entries", ENTRIES),
        ("conveyor_raft_commit_duration_seconds", SECONDS),
        ("conveyor_raft_grpc_request_duration_seconds", SECONDS),
        ("conveyor_raft_log_sync_duration_seconds", SECONDS),
        ("conveyor_raft_propose_duration_seconds", SECONDS),
        ("conveyor_raft_snapshot_duration_seconds", SECONDS),
        ("conveyor_raft_transport_handshake_seconds", SECONDS),
    ]
    .into_iter()
}
