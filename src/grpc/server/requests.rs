//! The forms of requests that the edge accepts besides the usual one, and those that it refuses.

use tonic::Status;
use tonic::codegen::http::header::{ALLOW, CONTENT_TYPE};
use tonic::codegen::http::{HeaderValue, Method, Request, Response, StatusCode, Uri};

const REFLECTION_V1: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";

/// The response to a request that is not gRPC. Errors of gRPC have the HTTP status 200, which other clients, such as
/// the probe of a load balancer, would take for success.
pub(crate) fn refusal<B>(request: &Request<B>) -> Option<Response<()>> {
    const GRPC: &[u8] = b"application/grpc";
    let content_type = request.headers().get(CONTENT_TYPE);
    let parts = content_type.and_then(|header| header.as_bytes().split_at_checked(GRPC.len()));
    let is_grpc = parts
        .is_some_and(|(name, rest)| name.eq_ignore_ascii_case(GRPC) && matches!(rest, [] | [b'+' | b';' | b' ', ..]));
    let code = match is_grpc {
        true if request.method() == Method::POST => return None,
        true => StatusCode::METHOD_NOT_ALLOWED,
        false => StatusCode::UNSUPPORTED_MEDIA_TYPE,
    };
    let why = "this port serves only gRPC: send POST with the content type application/grpc";
    let mut response = Status::invalid_argument(why).into_http();
    *response.status_mut() = code;
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
    Some(response)
}

/// Renames a call of the reflection service under its earlier name, which is the only one that many clients know. Both
/// versions have one method and the same messages.
pub(crate) fn from_v1alpha<B>(mut request: Request<B>) -> Request<B> {
    if request.uri().path().ends_with("/ServerReflectionInfo") {
        *request.uri_mut() = Uri::from_static(REFLECTION_V1);
    }
    request
}

/// The route for all methods of a service.
pub(crate) fn route_of(service: &str) -> String {
    format!("/{service}/{{*method}}")
}

/// Lets a generated server accept compressed requests, and limits the size of a request before and after
/// decompression. The generated servers share no trait for that.
macro_rules! accepting {
    ($server:expr, $max_message_bytes:expr) => {
        $server
            .accept_compressed(tonic::codec::CompressionEncoding::Gzip)
            .accept_compressed(tonic::codec::CompressionEncoding::Deflate)
            .max_decoding_message_size($max_message_bytes)
    };
}

pub(crate) use accepting;
