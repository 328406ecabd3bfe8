//! Adds typed details to errors that tonic returns before or while a service reads the request.

use std::future::ready;

use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::requests::route_of;
use crate::grpc::details::is_of_host;
use crate::grpc::status::{invalid, unsupported};
use crate::proto::backup_server;

/// Prefixes of tonic's INTERNAL errors for malformed requests. A body that ends within a message is not among them,
/// since it may have been cut on its way, and another attempt can succeed.
const MALFORMED: [&str; 4] =
    ["failed to decode Protobuf message", "Missing request message", "More than one request message", "protocol error"];

/// Marks a response of a host's service, whose codes mean what the host says.
#[derive(Clone)]
pub(super) struct Verbatim;

/// Adds the detail to the error of a response that has no body.
pub(super) fn response_with_details(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(_) if response.extensions().get::<Verbatim>().is_some() => response,
        Some(status) if status.code() != Code::Ok && status.details().is_empty() => with_details(status).into_http(),
        _ => response,
    }
}

/// Adds the detail, if the error is tonic's and about the request.
pub(crate) fn with_details(status: Status) -> Status {
    if !status.details().is_empty() {
        return status;
    }

    let text = status.message();
    let mut typed = match status.code() {
        Code::Unimplemented if text.is_empty() => unsupported("this node does not serve this call"),
        Code::Unimplemented => unsupported(text),
        _ if is_of_host(&status) => return status,
        // Errors of the services have details, so this is a message over the size limit.
        Code::OutOfRange => too_large(text),
        Code::ResourceExhausted if text.starts_with("Error decompressing: size limit") => too_large(text),
        Code::Internal if MALFORMED.iter().any(|begin| text.starts_with(begin)) => invalid("message", text),
        _ => return status,
    };

    // Such as the supported compressions.
    *typed.metadata_mut() = status.metadata().clone();
    typed
}

/// The refusal of a request above the size limit, which `why` names.
pub(crate) fn too_large(why: &str) -> Status {
    let setting = "edge.max_message_bytes (in a program, EdgeLimits::max_message_bytes)";
    let commands = "a command above 2 MiB for a state machine of your own also needs node.large_commands";
    invalid("message", format!("{why}; the setting is {setting}, and {commands}"))
}

/// Stands in for the service `Backup` of a node without a directory for backups, so that its refusal names the cure.
pub(crate) fn refuse_backups(routes: Routes) -> Routes {
    let why = "this node has no directory for backups: set [backup] dir (in a program, EdgeOptions::backup) and \
               restart it, or ask a node that has one";
    let refusal = tower::service_fn(move |_| ready(Ok(unsupported(why).into_http::<Body>())));
    let path = route_of(backup_server::SERVICE_NAME);
    Routes::from(routes.into_axum_router().route_service(&path, refusal))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::detail;
    use crate::proto::{Compacted, Invalid, Unsupported};

    #[test]
    fn only_errors_about_the_request_get_a_detail() {
        let large = with_details(Status::out_of_range("decoded message length too large"));
        assert_eq!(large.code(), Code::InvalidArgument);
        let invalid_message: Invalid = detail(&large).expect("detail");
        assert_eq!(invalid_message.field, "message");
        assert!(invalid_message.why.contains("node.large_commands"));
        let mut foreign = Status::unimplemented("compressed with `br`");
        foreign.metadata_mut().insert("grpc-accept-encoding", "identity".parse().expect("ASCII"));
        let foreign = with_details(foreign);
        assert!(detail::<Unsupported>(&foreign).is_some());
        assert!(foreign.metadata().contains_key("grpc-accept-encoding"));

        let old = crate::grpc::details::with_detail(Code::OutOfRange, "old".into(), &Compacted::default());
        assert_eq!(with_details(old).code(), Code::OutOfRange);
        let broken = with_details(Status::internal("a record"));
        assert_eq!((broken.code(), broken.details().is_empty()), (Code::Internal, true));
    }
}
