//! The forms of requests that the edge accepts besides the usual one.

use std::task::{Context, Poll};

use tonic::codegen::Service;
use tonic::codegen::http::{Request, Uri};
use tonic::server::NamedService;

const REFLECTION_V1: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";

/// The reflection service under its earlier name, which is the only one that many clients know. Both versions have one
/// method and the same messages.
#[derive(Clone)]
pub(super) struct V1Alpha<S>(pub(super) S);

impl<S> NamedService for V1Alpha<S> {
    const NAME: &'static str = "grpc.reflection.v1alpha.ServerReflection";
}

impl<S: Service<Request<B>>, B> Service<Request<B>> for V1Alpha<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> S::Future {
        if request.uri().path().ends_with("/ServerReflectionInfo") {
            *request.uri_mut() = Uri::from_static(REFLECTION_V1);
        }
        self.0.call(request)
    }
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
