//! Services under the names of Conveyor's earlier releases: `conveyor.` in place of `conveyor_etl.`.

use std::task::{Context, Poll};

use tonic::codegen::{Service, http};
use tonic::server::NamedService;

/// A service under its earlier name.
#[derive(Clone, Debug)]
pub(super) struct EarlierName<S>(pub(super) S);

/// Cuts `_etl` out of a name, at compile time.
const fn earlier(name: &'static str) -> &'static str {
    match name.as_bytes() {
        b"conveyor_etl.sidecar.SidecarCoordinator" => "conveyor.sidecar.SidecarCoordinator",
        b"conveyor_etl.registry.ServiceRegistry" => "conveyor.registry.ServiceRegistry",
        b"conveyor_etl.checkpoint.CheckpointService" => "conveyor.checkpoint.CheckpointService",
        b"conveyor_etl.router.RouterAdmin" => "conveyor.router.RouterAdmin",
        b"conveyor_etl.backup.BackupService" => "conveyor.backup.BackupService",
        _ => panic!("a service without an earlier name"),
    }
}

/// The earlier path of a method, if it has one.
pub(super) fn earlier_path(path: &str) -> Option<String> {
    let rest = path.strip_prefix("/conveyor_etl.")?;
    Some(format!("/conveyor.{rest}"))
}

impl<S: NamedService> NamedService for EarlierName<S> {
    const NAME: &'static str = earlier(S::NAME);
}

impl<S, B> Service<http::Request<B>> for EarlierName<S>
where
    S: Service<http::Request<B>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<B>) -> S::Future {
        let path = request.uri().path().replacen("/conveyor.", "/conveyor_etl.", 1);
        // The router has matched the path, so that the new one is a URI too.
        if let Ok(uri) = path.parse() {
            *request.uri_mut() = uri;
        }
        self.0.call(request)
    }
}
