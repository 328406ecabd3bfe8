//! Fuzz targets for the decoders. Hidden; `tests::fuzz` runs them on a fixed budget.

use bytes::{Bytes, BytesMut};

use super::assemble::FrameAssembler;
use super::frame::Fixed;
use super::hello::{HELLO_MAX, addresses_fit};
use super::{
    Assembler, Extensions, ForwardAssembler, ForwardBatch, ForwardFrame, FrameLimits, HELLO_FIXED, Hello, Malformed,
    encode_into, encode_reply,
};
use crate::network::LinkClass;

/// The result of decoding a stream: all frames encoded again, their number, and the error.
#[derive(Debug, PartialEq, Eq)]
struct Came {
    again: Vec<u8>,
    frames: usize,
    end: Option<Malformed>,
}

/// Decodes a hello. An accepted one must encode to the same content.
///
/// # Errors
/// The violated property.
pub fn hello(bytes: &[u8]) -> Result<(), String> {
    if let Some(fixed) = bytes.first_chunk::<HELLO_FIXED>()
        && let Ok(len) = Hello::length(fixed)
        && !(HELLO_FIXED..=HELLO_MAX).contains(&len)
    {
        return Err(format!("a length of {len}"));
    }

    let Ok(hello) = Hello::decode(bytes) else {
        return Ok(());
    };

    // The byte of the extensions is always written, and may have been absent.
    if !addresses_fit(&hello.facts) {
        return Ok(());
    }
    let again = hello.encode();
    if again.len() > bytes.len() + 1 || again.get(10..HELLO_FIXED) != bytes.get(10..HELLO_FIXED) {
        return Err(format!("{hello:?} is written differently"));
    }
    match Hello::decode(&again) {
        Ok(same) if same == hello => Ok(()),
        other => Err(format!("{hello:?} comes back as {other:?}")),
    }
}

/// Decodes a stream, whose first byte selects class, direction and compression, and whose second one seeds the chunk
/// boundaries. Boundaries must not matter, and accepted frames must encode to the same bytes. With compression,
/// they must encode to plain frames with the same content.
///
/// # Errors
/// The violated property.
pub fn stream(bytes: &[u8], limit: usize) -> Result<(), String> {
    let Some(([which, cuts], stream)) = bytes.split_first_chunk() else {
        return Ok(());
    };

    let limits = FrameLimits { body: limit, entry: limit };
    let replies = which & 4 != 0;
    let class = LinkClass::ALL.get(usize::from(which & 3)).copied().unwrap_or(LinkClass::Control);
    let extensions = Extensions { lz4: which & 8 != 0, joined_runs: which & 8 != 0 };
    let read = |pieces: &[Bytes]| match class {
        LinkClass::Forward => {
            let frames = ForwardAssembler::new(class, replies, limits);
            read(frames, extensions, next_forward, pieces)
        }
        _ => read(Assembler::new(class, replies, limits), extensions, next_message, pieces),
    };

    let stream = Bytes::copy_from_slice(stream);
    let whole = read(std::slice::from_ref(&stream))?;
    let is_same = if extensions.lz4 {
        read(&[whole.again.clone().into()])?.again == whole.again
    } else {
        stream.starts_with(&whole.again)
    };
    if !is_same {
        return Err(format!("{} frames are written differently: {stream:x?}", whole.frames));
    }

    let cut = read(&pieces(&stream, *cuts))?;
    if cut == whole { Ok(()) } else { Err(format!("in pieces it is {cut:?}, at once it is {whole:?}: {stream:x?}")) }
}

/// Splits a stream into chunks, many of a single byte.
fn pieces(stream: &Bytes, seed: u8) -> Vec<Bytes> {
    let mut rest = stream.clone();
    let mut state = u32::from(seed);
    let mut pieces = Vec::new();
    while !rest.is_empty() {
        state = state.wrapping_mul(1_103_515_245).wrapping_add(12_345);
        let len = match state >> 28 {
            0..8 => 1,
            more => more as usize * 3,
        };
        pieces.push(rest.split_to(len.min(rest.len())));
    }
    pieces
}

/// Encodes the next frame again. False if it is not complete.
type Next<F> = fn(&mut FrameAssembler<F>, &mut Vec<u8>) -> Result<bool, Malformed>;

fn read<F: Fixed>(
    frames: FrameAssembler<F>,
    extensions: Extensions,
    next: Next<F>,
    pieces: &[Bytes],
) -> Result<Came, String> {
    let mut came = Came { again: Vec::new(), frames: 0, end: None };
    let mut frames = frames.with(extensions);
    let mut fed = 0;

    for piece in pieces {
        fed += piece.len();
        frames.feed(piece.clone());
        loop {
            match next(&mut frames, &mut came.again) {
                Ok(false) => break,
                Ok(true) => came.frames += 1,
                Err(malformed) => {
                    came.end = Some(malformed);
                    return Ok(came);
                }
            }
        }
        if came.again.len() > fed && !extensions.lz4 {
            return Err(format!("{fed} bytes give {}", came.again.len()));
        }
    }
    Ok(came)
}

fn next_message(frames: &mut Assembler, again: &mut Vec<u8>) -> Result<bool, Malformed> {
    let ready = frames.ready()?;
    let Some(frame) = frames.next_frame()? else {
        return Ok(false);
    };
    let body = [frame.entries.chunks().concat(), frame.chunk.concat()].concat();
    let mut out = BytesMut::new();
    encode_into(&frame.message, body.len(), &mut out);
    again.extend_from_slice(&out);
    again.extend_from_slice(&body);
    // The announced length must match.
    if ready == Some(body.len()) { Ok(true) } else { Err(Malformed::Field("another body than was announced")) }
}

fn next_forward(frames: &mut ForwardAssembler, again: &mut Vec<u8>) -> Result<bool, Malformed> {
    match frames.next_frame()? {
        None => return Ok(false),
        Some(ForwardFrame::Request(request, payload)) => {
            let mut out = BytesMut::new();
            request.encode(payload.len(), &mut out);
            again.extend_from_slice(&out);
            again.extend_from_slice(&payload);
        }
        Some(ForwardFrame::Batch(commands)) => {
            let mut batch = ForwardBatch::default();
            let mut out = BytesMut::new();
            for (request, payload) in &commands {
                batch.push(request, payload);
            }
            let (head, body) = batch.take().expect("a batch has a command");
            head.encode(body.len(), &mut out);
            again.extend_from_slice(&out);
            again.extend_from_slice(&body);
        }
        Some(ForwardFrame::Reply(ids, outcome)) => {
            let limits = FrameLimits::default();
            let mut out = BytesMut::new();
            let body = encode_reply(ids, outcome, &limits, &mut out);
            again.extend_from_slice(&out);
            again.extend_from_slice(&body);
        }
    }
    Ok(true)
}
