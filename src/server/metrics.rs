//! The HTTP listener for Prometheus and probes: `/metrics`, `/live`, `/ready`.

use std::sync::{Arc, Mutex, Once};
use std::time::{Duration, Instant};

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CONTENT_TYPE};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics::{describe_gauge, gauge};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::codegen::http;
use tracing::Instrument;

use super::config::{Config, resolve};
use super::failure::{Context, Failure};
use super::host::Host;
use crate::concurrency::lock;
use crate::grpc::Probe;
use crate::labels::Labels;
use crate::node::AnyNode;
use crate::node::metrics::buckets::{ENTRIES, SECONDS};
use crate::types::NodeId;

/// Interval of health checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const UPKEEP: Duration = Duration::from_secs(5);
/// Timeout for the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a scrape waits for the state machine; without it, the metrics of the state keep their values.
const STATE_TIMEOUT: Duration = Duration::from_millis(100);
/// Concurrent connections; a scraper and a few probes need no more.
const CONNECTIONS: usize = 64;

const STATE_ENTRIES: &str = "conveyor_raft_state_entries";
const STATE_BYTES: &str = "conveyor_raft_state_bytes";
const SESSIONS: &str = "conveyor_raft_sessions";
const WATCHERS: &str = "conveyor_raft_watchers";

/// What a recorder without buckets writes in place of the histogram that an alert needs.
const SUMMARY: &str = "# TYPE conveyor_raft_log_sync_duration_seconds summary";
const NO_RECORDER: &str = "this program has not passed its recorder to `ServerBuilder::metrics`\n";

/// Installs the recorder. Must be called before the node starts.
pub(super) fn install() -> Result<PrometheusHandle, Failure> {
    let builder = PrometheusBuilder::new().set_buckets_for_metric(Matcher::Suffix("_seconds".into()), SECONDS)?;
    let builder = builder.set_buckets_for_metric(Matcher::Suffix("_entries".into()), ENTRIES)?;
    let recorder = builder.install_recorder();
    let recorder = recorder.context("[metrics] listen: pass the program's own recorder to `ServerBuilder::metrics`")?;
    tokio::spawn(upkeep(recorder.clone()));
    Ok(recorder)
}

/// Binds the listener, if one is set.
pub(super) async fn listen(config: &Config) -> Result<Option<TcpListener>, Failure> {
    let Some(address) = &config.metrics.listen else {
        return Ok(None);
    };
    let address = resolve("[metrics] listen", address).await?;
    TcpListener::bind(address).await.map(Some).context(format!("[metrics] listen: cannot listen on {address}"))
}

/// The current health.
#[derive(Clone, Copy, Default)]
struct Health {
    live: bool,
    ready: bool,
    why_not: Option<&'static str>,
}

impl Health {
    fn answer(self, path: &str) -> (StatusCode, String) {
        let (yes, text) = match path {
            "/live" => (self.live, "live"),
            _ => (self.ready, "ready"),
        };
        match (yes, self.why_not) {
            (true, _) => (StatusCode::OK, format!("{text}\n")),
            (false, None) => (StatusCode::SERVICE_UNAVAILABLE, format!("not {text}\n")),
            (false, Some(why)) => (StatusCode::SERVICE_UNAVAILABLE, format!("not {text}: {why}\n")),
        }
    }
}

/// Serves until the future is dropped. That also closes its connections, which would go on reporting a closed node.
pub(super) async fn serve(listener: Option<&TcpListener>, host: Arc<Host>, node: AnyNode, probe: Probe) -> ! {
    // A host that exports the metrics itself does not tell when it is scraped.
    let updating = async {
        loop {
            update_state_metrics(&host, &node).await;
            tokio::time::sleep(UPKEEP).await;
        }
    };

    describe_state_metrics();
    let Some(listener) = listener else { updating.await };

    let health = Arc::<Mutex<Health>>::default();
    tokio::select! {
        never = updating, if host.render.is_none() => never,
        never = check_health(&node, probe, &health) => never,
        never = accept(listener, &host, &node, &health) => never,
    }
}

async fn check_health(node: &AnyNode, mut probe: Probe, health: &Mutex<Health>) -> ! {
    loop {
        let (live, ready) = probe.look(node, Instant::now());
        let why_not = probe.why_not();
        *lock(health) = Health { live, ready, why_not };
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn upkeep(recorder: PrometheusHandle) {
    loop {
        recorder.run_upkeep();
        tokio::time::sleep(UPKEEP).await;
    }
}

async fn accept(listener: &TcpListener, host: &Arc<Host>, node: &AnyNode, health: &Arc<Mutex<Health>>) -> ! {
    let mut connections = JoinSet::new();
    let mut failing = false;
    loop {
        // The set also counts connections that have ended.
        if connections.len() >= CONNECTIONS {
            connections.join_next().await;
        }

        let stream = match listener.accept().await {
            Ok((stream, _)) => {
                failing = false;
                stream
            }
            Err(error) => {
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!(%error, "cannot accept connections for metrics");
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
        };

        let host = Arc::clone(host);
        let node = node.clone();
        let health = Arc::clone(health);
        let answers = service_fn(move |request| answer(request, Arc::clone(&host), node.clone(), *lock(&health)));
        let serving = async move {
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .serve_connection(TokioIo::new(stream), answers);
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection for metrics failed");
            }
        };
        connections.spawn(serving.in_current_span());
    }
}

/// The text of `/metrics`, if there is a recorder.
async fn render(host: &Host, node: &AnyNode) -> Option<String> {
    let render = host.render.as_ref()?;
    update_state_metrics(host, node).await;
    let text = render();
    warn_of_summaries(&text);
    let Some((_, members)) = node.membership() else {
        return Some(text);
    };
    let waiting = node.waiting_nodes();
    let is_peer = |id| members.member(id).is_some() || waiting.iter().any(|waiter| waiter.replica.node == id);
    Some(without_former_peers(&text, node.labels().with(&[]), is_peer))
}

/// Looks only at the first scrape, since a process has one recorder.
fn warn_of_summaries(text: &str) {
    static LOOKED: Once = Once::new();
    LOOKED.call_once(|| {
        if text.contains(SUMMARY) {
            tracing::warn!(
                "the recorder exports summaries, but the alerts and the dashboard need histograms: give it the \
                 buckets of `conveyor_raft::histogram_buckets`"
            );
        }
    });
}

/// Leaves out the series about former peers of the node with these labels, since the recorder cannot remove a series.
fn without_former_peers(text: &str, own: Labels, is_peer: impl Fn(NodeId) -> bool) -> String {
    fn label<'a>(line: &'a str, key: &str) -> Option<&'a str> {
        line.split(['{', ',', '}']).find_map(|pair| pair.strip_prefix(key)?.strip_prefix("=\"")?.strip_suffix('"'))
    }
    let own = |key| own.iter().find(|(name, _)| *name == key).map(|(_, value)| value.as_str());
    let lines = text.split_inclusive('\n').filter(|line| {
        let peer = label(line, "peer").and_then(|id| id.parse().ok());
        peer.is_none_or(&is_peer)
            || !line.starts_with("conveyor_raft_")
            || ["cluster", "node"].into_iter().any(|key| label(line, key) != own(key))
    });
    lines.collect()
}

fn describe_state_metrics() {
    describe_gauge!(STATE_ENTRIES, "records of the state, by section");
    describe_gauge!(STATE_BYTES, "estimated size of the records in a snapshot");
    describe_gauge!(SESSIONS, "open sessions");
    describe_gauge!(WATCHERS, "open watches");
}

/// Updates the gauges that are computed on request only.
async fn update_state_metrics(host: &Host, node: &AnyNode) {
    let labels = node.labels().with(&[]);
    if let Some(application) = &host.application
        && let Ok(applied) = node.open_view(STATE_TIMEOUT).await
    {
        let (counts, bytes) = (application.measure)(&applied.view);
        for (section, count) in counts {
            let labels = node.labels().with(&[("section", section)]);
            gauge!(STATE_ENTRIES, &labels).set(count as f64);
        }
        gauge!(STATE_BYTES, &labels).set(bytes);
    }
    gauge!(SESSIONS, &labels).set(node.sessions() as f64);
    gauge!(WATCHERS, &labels).set(node.watchers() as f64);
}

async fn answer(
    request: Request<Incoming>,
    host: Arc<Host>,
    node: AnyNode,
    health: Health,
) -> http::Result<Response<Full<Bytes>>> {
    let path = request.uri().path();
    let mut response = Response::builder();
    let mut kind = "text/plain; charset=utf-8";
    let (status, text) = match path {
        "/metrics" | "/live" | "/ready" if ![Method::GET, Method::HEAD].contains(request.method()) => {
            response = response.header(ALLOW, "GET, HEAD");
            (StatusCode::METHOD_NOT_ALLOWED, "GET or HEAD\n".to_owned())
        }
        "/metrics" => match render(&host, &node).await {
            Some(text) => {
                kind = "text/plain; version=0.0.4; charset=utf-8";
                (StatusCode::OK, text)
            }
            None => (StatusCode::NOT_FOUND, NO_RECORDER.to_owned()),
        },
        "/live" | "/ready" => health.answer(path),
        _ => (StatusCode::NOT_FOUND, "/metrics, /live, /ready\n".to_owned()),
    };
    response.status(status).header(CONTENT_TYPE, kind).body(Full::from(text))
}

#[cfg(test)]
#[test]
fn a_node_hides_only_its_own_former_peers() {
    let kept = r#"conveyor_raft_lag{node="1",peer="2"} 0
conveyor_raft_lag{node="2",peer="3"} 0
conveyor_raft_lag{cluster="b",node="1",peer="3"} 0
shop_lag{node="1",peer="3"} 0
"#;
    let all = kept.to_owned() + r#"conveyor_raft_lag{node="1",peer="3"} 0"#;
    let own = vec![("node", "1".to_owned())];
    assert_eq!(without_former_peers(&all, own, |id| id == 2), kept);
}
