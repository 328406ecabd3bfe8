//! The client's side of one HTTP/2 connection with gRPC calls, without I/O.
//!
//! A general client takes about as much processor time for a call as the nodes do, and they share the cores. This one
//! writes frames directly and has no task or timer for a call.

use std::collections::VecDeque;
use std::time::Instant;

use tonic::Code;

use crate::hpack::{self, StatusReader};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER: usize = 9;
/// Every server accepts frames of this size.
const MAX_FRAME: usize = 16_384;
/// A gRPC message starts with a flag and its length.
const MESSAGE_HEADER: usize = 5;
const DEFAULT_WINDOW: i64 = 65_535;
/// The window for what the server sends. No stream of a run comes near it, so only the connection's is refilled.
const OWN_WINDOW: u32 = 1 << 30;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

const HEADER_TABLE_SIZE: u16 = 1;
const ENABLE_PUSH: u16 = 2;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;

#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) path: &'static str,
    pub(crate) message: Vec<u8>,
    /// Requests with the same key share a stream that stays open, and each is answered by a message on it. Without a
    /// key the call is unary.
    pub(crate) stream: Option<u32>,
    /// When it is cancelled if it still waits to be sent. Requests without an expiry go before all that have one.
    pub(crate) expiry: Option<Instant>,
}

/// The outcome of the request that was sent with `tag`.
pub(crate) struct Answer<T> {
    pub(crate) tag: T,
    pub(crate) result: Result<Vec<u8>, Code>,
}

struct Stream<T> {
    id: u32,
    key: Option<u32>,
    /// The server's updates of the window, less the bytes sent.
    credit: i64,
    unanswered: VecDeque<T>,
    body: Vec<u8>,
}

pub(crate) struct Connection<T> {
    /// Bytes for the server.
    pub(crate) output: Vec<u8>,
    /// The start of a frame whose rest has not arrived.
    input: Vec<u8>,
    has_tls: bool,
    next_id: u32,
    streams: Vec<Stream<T>>,
    /// Requests that the server's windows or its limit of streams hold back, without and with an expiry.
    urgent: Vec<(Request, T)>,
    waiting: VecDeque<(Request, T)>,
    window: i64,
    initial_window: i64,
    /// `None` until the server's first settings have arrived.
    max_streams: Option<usize>,
    received: u32,
    statuses: StatusReader,
    /// The header block that is being received, and whether it ends its stream.
    block: (Vec<u8>, bool),
    is_going_away: bool,
}

impl<T> Connection<T> {
    pub(crate) fn new(has_tls: bool) -> Self {
        let mut output = PREFACE.to_vec();
        frame(&mut output, SETTINGS, 0, 0, |out| {
            for (name, value) in [(ENABLE_PUSH, 0), (INITIAL_WINDOW_SIZE, OWN_WINDOW)] {
                out.extend(name.to_be_bytes());
                out.extend(value.to_be_bytes());
            }
        });
        widen_window(&mut output, OWN_WINDOW);
        Self {
            output,
            input: Vec::new(),
            has_tls,
            next_id: 1,
            streams: Vec::new(),
            urgent: Vec::new(),
            waiting: VecDeque::new(),
            window: DEFAULT_WINDOW,
            initial_window: DEFAULT_WINDOW,
            max_streams: None,
            received: 0,
            statuses: StatusReader::default(),
            block: (Vec::new(), false),
            is_going_away: false,
        }
    }

    pub(crate) fn send(&mut self, request: Request, tag: T, answers: &mut Vec<Answer<T>>) {
        let is_urgent = request.expiry.is_none();
        let is_next = is_urgent || (self.urgent.is_empty() && self.waiting.is_empty());
        if is_next && self.has_room(&request) {
            self.write(&request, tag);
        } else if is_urgent {
            self.urgent.push((request, tag));
        } else {
            self.cancel_expired(answers);
            self.waiting.push_back((request, tag));
        }
    }

    fn cancel_expired(&mut self, answers: &mut Vec<Answer<T>>) {
        let has_expired = |(request, _): &mut (Request, T)| request.expiry < Some(Instant::now());
        while let Some((_, tag)) = self.waiting.pop_front_if(has_expired) {
            fail([tag], Code::Cancelled, answers);
        }
    }

    fn write_waiting(&mut self, answers: &mut Vec<Answer<T>>) {
        // A renewal on an open stream need not wait for a heartbeat that needs a new one.
        for (request, tag) in std::mem::take(&mut self.urgent) {
            self.send(request, tag, answers);
        }
        self.cancel_expired(answers);
        while self.urgent.is_empty()
            && self.waiting.front().is_some_and(|(request, _)| self.has_room(request))
            && let Some((request, tag)) = self.waiting.pop_front()
        {
            self.write(&request, tag);
        }
    }

    /// Whether the server has sent GOAWAY and has answered all that it will.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_going_away && self.streams.iter().all(|stream| stream.unanswered.is_empty())
    }

    /// Fails every request that has no answer.
    pub(crate) fn close(self, answers: &mut Vec<Answer<T>>) {
        let sent = self.streams.into_iter().flat_map(|stream| stream.unanswered);
        let unsent = self.urgent.into_iter().chain(self.waiting);
        let all = sent.chain(unsent.map(|(_, tag)| tag));
        fail(all, Code::Unavailable, answers);
    }

    fn open_stream(&self, request: &Request) -> Option<usize> {
        let key = request.stream?;
        self.streams.iter().position(|stream| stream.key == Some(key))
    }

    fn has_room(&self, request: &Request) -> bool {
        let length = (MESSAGE_HEADER + request.message.len()) as i64;
        // Every open stream counts, and the server may lower its limit below their number.
        let may_open = self.streams.len() < self.max_streams.unwrap_or(1) && !self.is_going_away;
        let credit = match self.open_stream(request) {
            Some(at) => self.streams[at].credit,
            None if may_open => 0,
            None => return false,
        };
        length <= self.window.min(self.initial_window + credit)
    }

    fn write(&mut self, request: &Request, tag: T) {
        let at = self.open_stream(request).unwrap_or_else(|| {
            let id = self.next_id;
            self.next_id += 2;
            frame(&mut self.output, HEADERS, END_HEADERS, id, |out| {
                hpack::write_request(out, request.path, self.has_tls, id == 1);
            });
            self.streams.push(Stream {
                id,
                key: request.stream,
                credit: 0,
                unanswered: VecDeque::new(),
                body: Vec::new(),
            });
            self.streams.len() - 1
        });
        let stream = &mut self.streams[at];
        let flags = stream.key.map_or(END_STREAM, |_| 0);
        frame(&mut self.output, DATA, flags, stream.id, |out| {
            out.push(0);
            out.extend((request.message.len() as u32).to_be_bytes());
            out.extend_from_slice(&request.message);
        });
        let length = (MESSAGE_HEADER + request.message.len()) as i64;
        stream.credit -= length;
        self.window -= length;
        stream.unanswered.push_back(tag);
    }

    /// Takes bytes from the server, and adds the answers that they complete.
    pub(crate) fn receive(&mut self, bytes: &[u8], answers: &mut Vec<Answer<T>>) {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut rest = &input[..];
        while let Some(header) = rest.get(..FRAME_HEADER)
            && let Some(whole) = rest.split_off(..FRAME_HEADER + (word(header) >> 8) as usize)
        {
            let kind = header[3];
            let flags = header[4];
            let id = word(&header[5..]);
            self.handle(kind, flags, id, &whole[FRAME_HEADER..], answers);
        }
        input.drain(..input.len() - rest.len());
        self.input = input;
        self.write_waiting(answers);
    }

    fn handle(&mut self, kind: u8, flags: u8, id: u32, body: &[u8], answers: &mut Vec<Answer<T>>) {
        let at = self.streams.iter().position(|stream| stream.id == id);
        match (kind, at) {
            (DATA, _) => {
                self.received += body.len() as u32;
                if self.received > OWN_WINDOW / 2 {
                    widen_window(&mut self.output, std::mem::take(&mut self.received));
                }
                if let Some(at) = at {
                    self.streams[at].receive(unpadded(flags, body), answers);
                    if flags & END_STREAM != 0 {
                        self.end(at, Code::Unknown, answers);
                    }
                }
            }
            (HEADERS | CONTINUATION, _) => {
                let mut fragment = body;
                if kind == HEADERS {
                    self.block.1 = flags & END_STREAM != 0;
                    fragment = &unpadded(flags, body)[if flags & PRIORITY != 0 { 5 } else { 0 }..];
                }
                self.block.0.extend_from_slice(fragment);
                if flags & END_HEADERS != 0 {
                    // A block may change the dynamic table even if its stream has ended.
                    let status = self.statuses.read(&self.block.0);
                    self.block.0.clear();
                    if let Some(at) = at.filter(|_| self.block.1) {
                        let code = status.map_or(Code::Unknown, |status| i32::from(status).into());
                        self.end(at, code, answers);
                    }
                }
            }
            (RST_STREAM, Some(at)) => {
                let stream = self.streams.swap_remove(at);
                fail(stream.unanswered, Code::Unavailable, answers);
            }
            (SETTINGS, _) if flags & ACK == 0 => {
                self.max_streams.get_or_insert(usize::MAX);
                body.as_chunks().0.iter().for_each(|setting| self.set(setting));
                frame(&mut self.output, SETTINGS, ACK, 0, |_| {});
            }
            (PING, _) if flags & ACK == 0 => {
                frame(&mut self.output, PING, ACK, 0, |out| out.extend(body));
            }
            (GOAWAY, _) => {
                self.is_going_away = true;
                for stream in self.streams.extract_if(.., |stream| stream.id > word(body)) {
                    fail(stream.unanswered, Code::Unavailable, answers);
                }
            }
            (WINDOW_UPDATE, Some(at)) => self.streams[at].credit += i64::from(word(body)),
            (WINDOW_UPDATE, None) if id == 0 => self.window += i64::from(word(body)),
            _ => {}
        }
    }

    fn set(&mut self, setting: &[u8; 6]) {
        let value = word(&setting[2..]);
        match u16::from_be_bytes([setting[0], setting[1]]) {
            HEADER_TABLE_SIZE => assert!(value as usize >= hpack::TABLE_BYTES, "a small table"),
            MAX_CONCURRENT_STREAMS => self.max_streams = Some(value as usize),
            INITIAL_WINDOW_SIZE => self.initial_window = value.into(),
            _ => {}
        }
    }

    /// Ends a stream for which the server has sent its last frame.
    fn end(&mut self, at: usize, code: Code, answers: &mut Vec<Answer<T>>) {
        let mut stream = self.streams.swap_remove(at);
        if stream.key.is_some() {
            // The stream counts against the server's limit until this side has ended it too.
            frame(&mut self.output, DATA, END_STREAM, stream.id, |_| {});
        } else if code == Code::Ok
            && let Some(message) = take_message(&mut stream.body)
        {
            let result = Ok(message);
            answers.extend(stream.unanswered.pop_front().map(|tag| Answer { tag, result }));
        }
        let code = if code == Code::Ok { Code::Unknown } else { code };
        fail(stream.unanswered, code, answers);
    }
}

impl<T> Stream<T> {
    fn receive(&mut self, bytes: &[u8], answers: &mut Vec<Answer<T>>) {
        self.body.extend_from_slice(bytes);
        // A unary call is answered only by its status.
        while self.key.is_some()
            && let Some(message) = take_message(&mut self.body)
        {
            let result = Ok(message);
            answers.extend(self.unanswered.pop_front().map(|tag| Answer { tag, result }));
        }
    }
}

fn take_message(body: &mut Vec<u8>) -> Option<Vec<u8>> {
    let end = MESSAGE_HEADER + word(body.get(1..MESSAGE_HEADER)?) as usize;
    let message = body.get(MESSAGE_HEADER..end)?.to_vec();
    body.drain(..end);
    Some(message)
}

fn fail<T>(tags: impl IntoIterator<Item = T>, code: Code, answers: &mut Vec<Answer<T>>) {
    let result = Err(code);
    answers.extend(tags.into_iter().map(|tag| Answer { tag, result: result.clone() }));
}

fn frame(out: &mut Vec<u8>, kind: u8, flags: u8, id: u32, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0, 0, 0, kind, flags]);
    out.extend(id.to_be_bytes());
    body(out);
    let length = out.len() - start - FRAME_HEADER;
    assert!(length <= MAX_FRAME, "a request fits one frame");
    out[start..start + 3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
}

fn widen_window(out: &mut Vec<u8>, by: u32) {
    frame(out, WINDOW_UPDATE, 0, 0, |out| out.extend(by.to_be_bytes()));
}

fn unpadded(flags: u8, body: &[u8]) -> &[u8] {
    match flags & PADDED {
        0 => body,
        _ => &body[1..body.len() - usize::from(body[0])],
    }
}

fn word(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(*bytes.first_chunk().expect("four bytes"))
}

/// Checks that a connection follows a limit of streams that changes. A bench has no test
/// harness, so each run calls this.
pub(crate) fn check() {
    let request = |stream, expiry| Request { path: "/", message: Vec::new(), stream, expiry };
    let limit = |streams: u32| {
        let mut bytes = Vec::new();
        frame(&mut bytes, SETTINGS, 0, 0, |out| {
            out.extend(MAX_CONCURRENT_STREAMS.to_be_bytes());
            out.extend(streams.to_be_bytes());
        });
        bytes
    };
    let sent = |connection: &Connection<&'static str>| -> Vec<&str> {
        let streams = connection.streams.iter();
        streams.flat_map(|stream| stream.unanswered.clone()).collect()
    };
    let now = Instant::now();
    let later = now + std::time::Duration::from_secs(3600);
    let mut connection = Connection::new(false);
    let mut answers = Vec::new();
    connection.receive(&limit(100), &mut answers);
    connection.send(request(Some(1), None), "renewal", &mut answers);
    connection.output.clear();
    connection.receive(&limit(1), &mut answers);
    assert_eq!(connection.output, [0, 0, 0, SETTINGS, ACK, 0, 0, 0, 0]);
    connection.send(request(None, Some(now)), "expired", &mut answers);
    connection.send(request(None, Some(later)), "offset", &mut answers);
    connection.send(request(None, None), "heartbeat", &mut answers);
    connection.send(request(Some(1), None), "renewal", &mut answers);
    assert_eq!(sent(&connection), ["renewal", "renewal"]);
    connection.receive(&limit(2), &mut answers);
    assert_eq!(sent(&connection)[2..], ["heartbeat"]);
    connection.receive(&limit(100), &mut answers);
    assert_eq!(sent(&connection)[2..], ["heartbeat", "offset"]);
    assert!(answers.iter().map(|answer| answer.tag).eq(["expired"]));
}
