//! The gRPC services that the program around a node adds to its client edge.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::TcpConnectInfo;
use tonic_reflection::server::Builder as Reflection;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt};

use super::authorize::Roles;
use super::budget::request::RequestKind;
use super::requests::route_of;
use super::tonic_errors::Verbatim;
use crate::grpc::identity::Role;
use crate::grpc::options::EdgeError;
use crate::grpc::{READ_STREAM, RUN_STREAM, SUBMIT_STREAM};

/// The packages whose services every edge has.
const RESERVED: [&str; 3] = ["conveyor.raft.", "grpc.health.", "grpc.reflection."];

/// How the paths of the edge's own methods end that take a stream of large messages.
const OWN_STREAMS: [&str; 4] = [SUBMIT_STREAM, RUN_STREAM, READ_STREAM, "/UploadSnapshot"];

/// The paths of the methods that need a special treatment, in the services that a state machine adds to the edge's.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FurtherMethods {
    /// They take a stream of large messages.
    pub(crate) streams: &'static [&'static str],
    /// They hand one command to the node, and then only wait.
    pub(crate) propose_once: &'static [&'static str],
    /// They keep something alive, and go first under overload. The end of a path is enough.
    pub(crate) urgent: &'static [&'static str],
}

/// Tells the kind of a request from its path.
#[derive(Clone)]
pub(crate) struct RequestKinds {
    hosted_services: BTreeSet<String>,
    pub(super) further: FurtherMethods,
}

impl RequestKinds {
    pub(super) fn of(&self, path: &str) -> RequestKind {
        let service = path.split('/').nth(1).unwrap_or_default();
        match self.hosted_services.contains(service) {
            true => RequestKind::Hosted,
            false if OWN_STREAMS.iter().chain(self.further.streams).any(|end| path.ends_with(end)) => {
                RequestKind::Stream
            }
            false => RequestKind::Unary,
        }
    }
}

type Boxed = BoxCloneSyncService<Request<Body>, Response<Body>, !>;

#[derive(Debug, Default)]
pub(crate) struct Hosted {
    services: Vec<(String, Role, Boxed)>,
    pub(crate) descriptors: Vec<&'static [u8]>,
    pub(crate) further: FurtherMethods,
}

impl Hosted {
    pub(crate) fn add<S, B>(&mut self, name: &str, role: Role, service: S)
    where
        S: Service<Request<Body>, Response = Response<B>, Error = !>,
        S: Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    {
        let service = service.map_response(|mut response: Response<B>| {
            response.extensions_mut().insert(Verbatim);
            response.map(Body::new)
        });
        self.services.push((name.to_owned(), role, Boxed::new(service)));
    }

    /// Refuses the names for which tonic's router would panic.
    pub(crate) fn check(&self, is_taken: impl Fn(&str) -> bool) -> Result<(), EdgeError> {
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || "._".contains(character);
        let mut seen = BTreeSet::new();
        for (name, ..) in &self.services {
            let why = if name.is_empty() || !name.chars().all(is_allowed) {
                "its name must have the form package.Service"
            } else if is_taken(name) {
                "the edge has its own service of that name or package"
            } else if !seen.insert(name) {
                "it was added before"
            } else {
                continue;
            };
            let why = format!("cannot add the service {name:?}: {why}");
            return Err(EdgeError::Listener(io::Error::other(why)));
        }
        Ok(())
    }

    /// Adds each service behind the check of its role, and tells it its callers.
    pub(crate) fn add_to(&self, routes: Routes, roles: &Roles) -> Result<Routes, EdgeError> {
        self.check(|name| RESERVED.iter().any(|prefix| name.starts_with(prefix)))?;

        let mut all = routes.into_axum_router();
        for (name, role, service) in self.services.iter().cloned() {
            let roles = roles.clone();
            let check = move |mut call: tonic::Request<()>| {
                let caller = roles.caller(&call, role)?;
                // This is where `Request::remote_addr` looks.
                call.extensions_mut().insert(TcpConnectInfo { local_addr: None, remote_addr: caller.address() });
                call.extensions_mut().insert(caller);
                Ok(call)
            };

            let service =
                InterceptedService::new(service, check).map_request(|request: Request<_>| request.map(Body::new));
            all = all.route_service(&route_of(&name), service);
        }
        Ok(all.into())
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = String> {
        self.services.iter().map(|(name, ..)| name.clone())
    }

    pub(crate) fn request_kinds(&self) -> RequestKinds {
        RequestKinds { hosted_services: self.names().collect(), further: self.further }
    }

    pub(crate) fn describe(&self, reflection: Reflection<'static>) -> Reflection<'static> {
        self.descriptors.iter().copied().fold(reflection, Reflection::register_encoded_file_descriptor_set)
    }

    /// Starts a reflection that lists services by name. Clients fail on a listed service that has no descriptor.
    pub(crate) fn listed(&self) -> Reflection<'static> {
        let described = self.services.iter().filter(|_| !self.descriptors.is_empty());
        described.fold(Reflection::configure(), |all, (name, ..)| all.with_service_name(name))
    }
}
