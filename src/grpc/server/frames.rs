//! Reads and mends the HTTP/2 frames of an accepted connection, for what the HTTP/2 library does not do.

use crate::grpc::frames::{Frames, GOAWAY, HEADERS, Piece};

const PING: u8 = 6;
const CONTINUATION: u8 = 9;
/// Flag of a PING that answers one.
const ACK: u8 = 1;

/// Reads from the server's own frames why it ends a connection: tonic keeps the error to itself.
#[derive(Debug, Default)]
pub(super) struct Farewell {
    frames: Frames,
    /// The payload of the GOAWAY that is being written.
    goaway: Vec<u8>,
    /// A keep-alive PING was sent, and nothing has come since.
    awaits_answer: bool,
}

impl Farewell {
    /// Where the bytes that were written end.
    pub(super) fn frames(&self) -> &Frames {
        &self.frames
    }

    pub(super) fn heard_client(&mut self) {
        self.awaits_answer = false;
    }

    /// Follows written bytes. Returns the reason if they end the connection for a fault of the client.
    pub(crate) fn sent(&mut self, bytes: &[u8]) -> Option<String> {
        let mut at = 0;
        let mut why = None;
        while let Some(piece) = self.frames.next(bytes, &mut at) {
            match piece {
                Piece::Head { kind: PING, flags } if flags & ACK == 0 => self.awaits_answer = true,
                Piece::Payload { kind: GOAWAY, at, ends } => {
                    self.goaway.extend_from_slice(&bytes[at]);
                    if ends {
                        let goaway = std::mem::take(&mut self.goaway);
                        why = why.or(self.reason(&goaway));
                    }
                }
                _ => {}
            }
        }
        why
    }

    /// The payload of a GOAWAY is the last stream, an error code and a text (RFC 9113, section 6.8).
    fn reason(&self, goaway: &[u8]) -> Option<String> {
        let (code, text) = goaway.get(4..)?.split_first_chunk()?;
        let error = match u32::from_be_bytes(*code) {
            0 if self.awaits_answer => return Some("no answer to an HTTP/2 PING".to_owned()),
            0 => return None,
            code => h2::Reason::from(code),
        };
        let text = String::from_utf8_lossy(text);
        Some(format!("HTTP/2 {error:?} {text}").trim_end().to_owned())
    }
}

/// The name of the authority as a literal of HPACK, after its length.
const AUTHORITY: &[u8] = b"\x0a:authority";

/// Makes the authority that gRPC's C core sends on a unix socket acceptable.
///
/// The C core, which the clients for Python, C++ and Ruby use, sends the socket's percent-encoded path as a literal
/// without Huffman coding. The HTTP/2 library refuses a `%` in a host. Nothing uses the authority, so each is replaced
/// by one other byte, which keeps the HPACK tables of both sides the same size.
#[derive(Debug)]
pub(super) struct SocketAuthority {
    frames: Frames,
    state: Literal,
}

#[derive(Clone, Copy, Debug)]
enum Literal {
    /// This many bytes of [`AUTHORITY`] have come.
    Name(usize),
    /// The first byte of the value's length is next.
    Length,
    /// The second one, of a length of 127 or more. The path of a socket needs no third.
    MoreLength,
    /// This many bytes of the value are still to come.
    Value(usize),
}

impl SocketAuthority {
    pub(crate) fn new() -> Self {
        Self { frames: Frames::of_client(), state: Literal::Name(0) }
    }

    pub(super) fn mend(&mut self, bytes: &mut [u8]) {
        let mut at = 0;
        while let Some(piece) = self.frames.next(bytes, &mut at) {
            match piece {
                Piece::Head { kind: HEADERS, .. } => self.state = Literal::Name(0),
                Piece::Payload { kind: HEADERS | CONTINUATION, at, .. } => {
                    bytes[at].iter_mut().for_each(|byte| self.pass(byte))
                }
                _ => {}
            }
        }
    }

    fn pass(&mut self, byte: &mut u8) {
        if matches!(self.state, Literal::Value(_)) && *byte == b'%' {
            *byte = b'_';
        }
        self.state = match (self.state, *byte) {
            (Literal::Name(seen), byte) if byte != AUTHORITY[seen] => Literal::Name(usize::from(byte == AUTHORITY[0])),
            (Literal::Name(seen), _) if seen + 1 < AUTHORITY.len() => Literal::Name(seen + 1),
            (Literal::Name(_), _) => Literal::Length,
            (Literal::Length, length @ 1..127) => Literal::Value(length.into()),
            (Literal::Length, 127) => Literal::MoreLength,
            (Literal::MoreLength, more @ ..128) => Literal::Value(127 + usize::from(more)),
            (Literal::Value(left @ 2..), _) => Literal::Value(left - 1),
            _ => Literal::Name(0),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::frames::PREFACE;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 0], payload].concat()
    }

    #[test]
    fn the_reason_of_a_goaway_is_found_at_any_split() {
        let calm = frame(GOAWAY, 0, b"\0\0\0\x01\0\0\0\x0btoo_many_resets");
        let all = [frame(0, 0, &[GOAWAY; 30]), frame(4, ACK, &[]), calm].concat();
        for split in 1..all.len() {
            let mut farewell = Farewell::default();
            let reasons: Vec<_> = all.chunks(split).filter_map(|bytes| farewell.sent(bytes)).collect();
            assert_eq!(reasons, ["HTTP/2 ENHANCE_YOUR_CALM too_many_resets"]);
        }
    }

    #[test]
    fn a_goaway_without_an_error_has_a_reason_only_after_an_unanswered_ping() {
        let (mut farewell, goaway) = (Farewell::default(), frame(GOAWAY, 0, &[0; 8]));
        farewell.sent(&frame(PING, ACK, &[0; 8]));
        assert_eq!(farewell.sent(&goaway), None);
        farewell.sent(&frame(PING, 0, &[0; 8]));
        assert!(farewell.sent(&goaway).is_some_and(|why| why.contains("PING")));
        farewell.heard_client();
        assert_eq!(farewell.sent(&goaway), None);
    }

    #[test]
    fn only_the_authority_is_changed_at_any_split() {
        let call = |length: &[u8], authority: &str| {
            let name = [b"\x83\x40", AUTHORITY, length].concat();
            let block = [&name, authority.as_bytes(), b"\x00\x01a\x02%%"].concat();
            let data = [AUTHORITY, b"\x01%"].concat();
            let preface = vec![b'%'; PREFACE];
            [preface, frame(HEADERS, 4, &block), frame(0, 0, &data)].concat()
        };
        for (length, path) in [(&[12][..], "run%2Fa.sock".to_owned()), (&[127, 1], "a%2F".repeat(32))] {
            let sent = call(length, &path);
            for split in 1..sent.len() {
                let (mut bytes, mut authority) = (sent.clone(), SocketAuthority::new());
                bytes.chunks_mut(split).for_each(|chunk| authority.mend(chunk));
                assert_eq!(bytes, call(length, &path.replace('%', "_")));
            }
        }
    }
}
