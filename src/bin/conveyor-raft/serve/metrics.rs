//! The HTTP listener for Prometheus and probes: `/metrics`, `/live`, `/ready`.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use conveyor_raft::RaftNode;
use conveyor_raft::grpc::Probe;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CONTENT_TYPE};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::failure::Failure;

/// Interval of health checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const UPKEEP: Duration = Duration::from_secs(5);
/// Timeout for the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a scrape waits for the state machine; without it, the metrics of the state keep their values.
const STATE_TIMEOUT: Duration = Duration::from_millis(100);
/// Concurrent connections; a scraper and a few probes need no more.
const CONNECTIONS: usize = 64;

/// Histogram buckets in seconds.
const SECONDS: [f64; 16] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0,
];
const ENTRIES: [f64; 8] = [1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16_384.0];

/// Installs the recorder. Must be called before the node starts.
pub(super) fn install() -> Result<PrometheusHandle, Failure> {
    let builder = PrometheusBuilder::new();
    let builder = builder.set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &SECONDS)?;
    let builder = builder.set_buckets_for_metric(Matcher::Suffix("_entries".into()), &ENTRIES)?;
    Ok(builder.install_recorder()?)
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
            (false, Some(why)) => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("not {text}: {why}\n"),
            ),
        }
    }
}

/// Serves until the task is aborted.
pub(super) async fn serve(
    listener: Arc<TcpListener>,
    node: RaftNode,
    probe: Probe,
    recorder: PrometheusHandle,
) {
    let health = Arc::<Mutex<Health>>::default();
    tokio::join!(
        check_health(&node, probe, &health),
        upkeep(&recorder),
        accept(&listener, &node, &recorder, &health)
    );
}

async fn check_health(node: &RaftNode, mut probe: Probe, health: &Mutex<Health>) {
    loop {
        let (live, ready) = probe.look(node, Instant::now());
        let why_not = probe.why_not();
        *health.lock().unwrap_or_else(PoisonError::into_inner) = Health {
            live,
            ready,
            why_not,
        };
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn upkeep(recorder: &PrometheusHandle) {
    loop {
        recorder.run_upkeep();
        tokio::time::sleep(UPKEEP).await;
    }
}

async fn accept(
    listener: &TcpListener,
    node: &RaftNode,
    recorder: &PrometheusHandle,
    health: &Arc<Mutex<Health>>,
) {
    let room = Arc::new(Semaphore::new(CONNECTIONS));
    let mut failing = false;
    loop {
        let Ok(permit) = Arc::clone(&room).acquire_owned().await else {
            return;
        };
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
        let (node, recorder, health) = (node.clone(), recorder.clone(), Arc::clone(health));
        tokio::spawn(async move {
            let answers = service_fn(|request: Request<Incoming>| {
                let health = *health.lock().unwrap_or_else(PoisonError::into_inner);
                let (node, recorder) = (&node, &recorder);
                async move {
                    let render = async || {
                        update_state_metrics(node).await;
                        without_former_peers(recorder.render(), node)
                    };
                    let path = request.uri().path();
                    Ok::<_, Infallible>(answer(request.method(), path, render, health).await)
                }
            });
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .serve_connection(TokioIo::new(stream), answers);
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection for metrics failed");
            }
            drop(permit);
        });
    }
}

/// Leaves out the series of nodes that are neither members nor waiting, since the recorder cannot remove a series.
fn without_former_peers(text: String, node: &RaftNode) -> String {
    let Some((_, members)) = node.membership() else {
        return text;
    };
    let waiting = node.waiting_nodes();
    let is_peer =
        |id| members.member(id).is_some() || waiting.iter().any(|it| it.replica.node == id);
    let lines = text.split_inclusive('\n').filter(|line| {
        let label = line
            .split_once(",peer=\"")
            .and_then(|(_, rest)| rest.split_once('"'));
        label
            .and_then(|(id, _)| id.parse().ok())
            .is_none_or(is_peer)
    });
    lines.collect()
}

/// Updates the gauges that are computed on request only.
async fn update_state_metrics(node: &RaftNode) {
    let number = node.id().to_string();
    if let Some(applied) = node.applied_within(STATE_TIMEOUT).await {
        for (section, count) in applied.view.summary().counts {
            let section = section.to_owned();
            metrics::gauge!("conveyor_raft_state_entries", "node" => number.clone(), "section" => section)
                .set(count as f64);
        }
        let bytes = applied.view.approximate_bytes();
        metrics::gauge!("conveyor_raft_state_bytes", "node" => number.clone()).set(bytes as f64);
    }
    metrics::gauge!("conveyor_raft_sessions", "node" => number.clone()).set(node.sessions() as f64);
    metrics::gauge!("conveyor_raft_watchers", "node" => number).set(node.watchers() as f64);
}

async fn answer(
    method: &Method,
    path: &str,
    render: impl AsyncFnOnce() -> String,
    health: Health,
) -> Response<Full<Bytes>> {
    let (mut status, mut kind) = (StatusCode::OK, "text/plain; charset=utf-8");
    let known = ["/metrics", "/live", "/ready"].contains(&path);
    let text = match path {
        _ if known && *method != Method::GET && *method != Method::HEAD => {
            status = StatusCode::METHOD_NOT_ALLOWED;
            "GET or HEAD\n".to_owned()
        }
        "/metrics" => {
            kind = "text/plain; version=0.0.4; charset=utf-8";
            render().await
        }
        "/live" | "/ready" => {
            let (code, text) = health.answer(path);
            status = code;
            text
        }
        _ => {
            status = StatusCode::NOT_FOUND;
            "/metrics, /live, /ready\n".to_owned()
        }
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, hyper::header::HeaderValue::from_static(kind));
    if status == StatusCode::METHOD_NOT_ALLOWED {
        headers.insert(ALLOW, hyper::header::HeaderValue::from_static("GET, HEAD"));
    }
    response
}
