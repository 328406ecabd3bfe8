//! The status of one call, as a message in the outcomes of a stream.

use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::proto::CallFailure;

/// What the caller of a unary call would read of this status.
#[cfg(feature = "grpc")]
pub(crate) fn of_status(status: &Status) -> CallFailure {
    let mut headers = HeaderMap::new();
    // This fails only for a status that no call can carry. Its caller then gets the fallback below.
    let _ = status.add_header(&mut headers);
    super::refusal_size::bound_status(&mut headers);
    let status = Status::from_header_map(&headers).filter(|status| status.code() != Code::Ok);
    let status = status.unwrap_or_else(|| Status::internal("the call failed without an error"));

    let trailers: &HeaderMap = status.metadata().as_ref();
    let trailers = trailers.iter().map(|(name, value)| crate::proto::CallTrailer {
        name: name.as_str().to_owned(),
        value: value.as_bytes().to_vec(),
    });
    CallFailure {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: status.details().to_vec(),
        trailers: trailers.collect(),
    }
}

impl From<CallFailure> for Status {
    fn from(failure: CallFailure) -> Self {
        let mut trailers = HeaderMap::new();
        for trailer in failure.trailers {
            let name = HeaderName::try_from(trailer.name);
            if let (Ok(name), Ok(value)) = (name, HeaderValue::try_from(trailer.value)) {
                // The map refuses more entries than HTTP/2 could have carried.
                let _ = trailers.try_append(name, value);
            }
        }
        Self::with_details_and_metadata(
            Code::from_i32(failure.code),
            failure.message,
            failure.details.into(),
            MetadataMap::from_headers(trailers),
        )
    }
}
