//! Bounds the size of refusals, whose texts may come from the host or quote the request.
//!
//! A status travels in HTTP/2 headers. A client that gets more of them than it accepts loses the reason, and some end
//! the connection with all its other calls.

use prost::Message;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderName};

use super::details::{Any, RpcStatus};
use crate::proto;

/// Texts are cut if a status has more encoded bytes. gRPC's libraries for C and Java accept 8 KiB of headers in all.
const MAX_STATUS: usize = 7 << 10;
/// The bytes of a text that is cut. The message may grow to three times this size when it is encoded, and the details
/// repeat it beside two texts at most.
const MAX_TEXT: usize = 1 << 10;
/// The details of a host cannot be cut, so they are left out if they have more bytes. With Base64 and the message,
/// these fit the 16 KiB that tonic accepts.
const MAX_DETAILS: usize = 9 << 10;
const ELLIPSIS: &str = "...";

static MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
static DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");

/// Shortens the status in the headers or trailers of a response, if it is too large.
pub(super) fn bound_status(headers: &mut HeaderMap) {
    let len = |name: &HeaderName| headers.get(name).map_or(0, |value| value.len());
    if len(&MESSAGE) + len(&DETAILS) <= MAX_STATUS {
        return;
    }
    let Some(status) = Status::from_header_map(headers) else {
        return;
    };
    let mut message = status.message().to_owned();
    shorten_text(&mut message);
    let details = Some(shorten_details(status.details())).filter(|details| details.len() <= MAX_DETAILS);
    let bounded = Status::with_details(status.code(), message, details.unwrap_or_default().into());
    headers.remove(&DETAILS);
    bounded.add_header(headers).expect("a status without metadata is encoded as ASCII");
}

/// Cuts a text to [`MAX_TEXT`] bytes, and marks that.
pub(super) fn shorten_text(text: &mut String) {
    if text.len() > MAX_TEXT {
        text.replace_range(text.floor_char_boundary(MAX_TEXT - ELLIPSIS.len()).., ELLIPSIS);
    }
}

fn shorten_details(encoded: &[u8]) -> Vec<u8> {
    match RpcStatus::decode(encoded) {
        // A host may use the header for another format, which must not be encoded anew.
        Ok(mut status) if status.encoded_len() == encoded.len() => {
            shorten_text(&mut status.message);
            status.details.iter_mut().for_each(shorten_detail);
            status.encode_to_vec()
        }
        _ => encoded.to_vec(),
    }
}

fn shorten_detail(detail: &mut Any) {
    macro_rules! shorten {
        ($($kind:ident: $($text:ident)*;)*) => {$(
            if let Some(mut typed) = detail.read::<proto::$kind>() {
                $(shorten_text(&mut typed.$text);)*
                detail.value = typed.encode_to_vec();
            }
        )*};
    }

    shorten! {
        BackupFailed: snapshot_id;
        DeadlinePassed: why;
        Invalid: field why;
        NotAppended: why;
        NotLeader: why;
        Overloaded: budget;
        Rejected: message;
        ReplicaFailed: what_to_do;
        SessionRefused: message;
        Unsupported: what;
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::grpc::details::{certainty, detail, with_detail};
    use crate::proto::{Certainty, Invalid};

    /// The status that a client reads, and the bytes of its headers.
    fn bounded(status: &Status) -> (Status, usize) {
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).expect("valid");
        bound_status(&mut headers);
        let size = headers.values().map(|value| value.len()).sum();
        (Status::from_header_map(&headers).expect("a status"), size)
    }

    #[test]
    fn long_texts_are_cut_between_characters_and_the_detail_stays() {
        for unit in ["x", "% ", "\u{e4}", "\u{1f600}"] {
            let text = unit.repeat(20 << 10);
            let invalid = Invalid {
                field: text.clone(),
                why: text.clone(),
                item: Some(3),
                certainty: Certainty::NotApplied as i32,
            };

            let (status, size) = bounded(&with_detail(Code::Aborted, text.clone(), &invalid));
            assert!(size <= 7300, "{size} bytes of {unit}");
            assert_eq!(status.code(), Code::Aborted);
            assert_eq!(certainty(&status), Certainty::NotApplied);

            let invalid: Invalid = detail(&status).expect("the detail");
            assert_eq!(invalid.item, Some(3));
            for cut in [status.message(), &invalid.field, &invalid.why] {
                let kept = cut.strip_suffix(ELLIPSIS).expect("marked");
                assert!(kept.len() > 1000 && text.starts_with(kept));
            }
        }
    }

    #[test]
    fn what_clients_accept_is_left_alone() {
        let text = "x".repeat(7000);
        assert_eq!(bounded(&Status::not_found(&text)).0.message(), text);
        for (len, kept) in [(MAX_DETAILS, MAX_DETAILS), (MAX_DETAILS + 1, 0)] {
            let mut own = Status::with_details(Code::NotFound, "why", vec![0xff; len].into());
            let trace = "7".parse().expect("ASCII");
            own.metadata_mut().insert("trace", trace);
            let (status, _) = bounded(&own);
            assert_eq!((status.message(), status.details().len()), ("why", kept));
            assert!(status.metadata().contains_key("trace"));
        }
    }
}
