//! The fuzzer's functions on a fixed budget: mutations of a small corpus, the same at every run.
//! `CONVEYOR_FUZZ_RUNS` enlarges it. `fuzz/` runs them with a fuzzer that watches coverage.

use super::{bytes_of, forward, hello, samples};
use crate::network::LinkClass;
use crate::types::random::Random;
use crate::wire::{HEADER, fuzz};

const LIMIT: usize = 4096;

fn runs(usual: u64) -> u64 {
    let set = std::env::var("CONVEYOR_FUZZ_RUNS").ok();
    set.and_then(|set| set.parse().ok()).unwrap_or(usual)
}

/// One frame of each kind behind the byte that says of which stream it is.
fn corpus() -> Vec<Vec<u8>> {
    let which = |class: LinkClass, replies: bool| class as u8 | u8::from(replies) << 2;
    let messages = samples().into_iter().map(|message| {
        let which = which(message.class().into(), message.is_reply());
        [&[which, 0][..], &bytes_of(&message)].concat()
    });
    let forwards = forward::samples();
    let forwards = forwards.iter().map(|(replies, bytes, _)| {
        let which = which(LinkClass::Forward, *replies);
        [&[which, 0][..], bytes].concat()
    });
    let plain: Vec<_> = messages.chain(forwards).collect();
    let compressed = plain.iter().filter_map(|input| compressed(input));
    compressed.chain(plain.clone()).collect()
}

/// An item of the corpus with its body as one block, if it is a request with a body.
fn compressed(item: &[u8]) -> Option<Vec<u8>> {
    let (head, body) = item.split_at(2 + HEADER + usize::from(item[4]));
    let lz4 = lz4_flex::block::compress(body);
    let data = if lz4.len() < body.len() { &lz4 } else { body };
    let word = |len: usize| (len as u32).to_le_bytes();
    let mut out = [head, &word(body.len()), &word(data.len()), data].concat();
    (out[0], out[3]) = (out[0] | 8, 1);
    out[6..10].copy_from_slice(&word(8 + data.len()));
    (item[0] & 4 == 0 && !body.is_empty()).then_some(out)
}

fn mutate(bytes: &mut Vec<u8>, rng: &mut Random, spare: usize) {
    for _ in 0..rng.index(5) {
        if bytes.len() <= spare {
            return;
        }
        let at = spare + rng.index(bytes.len() - spare);
        match rng.index(6) {
            0 => bytes.truncate(at),
            1 => {
                let more: Vec<u8> = (0..rng.index(40)).map(|_| rng.index(256) as u8).collect();
                drop(bytes.splice(at..at, more));
            }
            2 => bytes.iter_mut().skip(at).take(4).for_each(|byte| *byte = 255),
            3 => bytes.iter_mut().skip(at).take(8).for_each(|byte| *byte = 0),
            4 => bytes[at] = bytes[at].wrapping_add(1),
            _ => bytes[at] ^= 1 << rng.index(8),
        }
    }
}

#[test]
fn arbitrary_streams_decode_the_same_whole_and_in_pieces() {
    let (corpus, mut rng) = (corpus(), Random::new(42));
    for bytes in &corpus {
        for cuts in 0..=255 {
            let mut bytes = bytes.clone();
            bytes[1] = cuts;
            fuzz::stream(&bytes, LIMIT).expect("holds");
        }
    }

    for _ in 0..runs(40_000) {
        let mut bytes = corpus[rng.index(corpus.len())].clone();
        // Now and then another behind it.
        if rng.index(3) == 0 {
            let behind = &corpus[rng.index(corpus.len())];
            bytes.extend_from_slice(&behind[2..]);
        }
        bytes[1] = rng.index(256) as u8;
        if rng.index(16) == 0 {
            bytes[0] = rng.index(16) as u8;
        }
        mutate(&mut bytes, &mut rng, 2);
        fuzz::stream(&bytes, LIMIT).unwrap_or_else(|why| panic!("{why}"));
    }
}

#[test]
fn arbitrary_hellos_never_panic() {
    let mut rng = Random::new(43);
    let good = hello().encode();
    fuzz::hello(&good).expect("holds");
    for _ in 0..runs(40_000) {
        let mut bytes = good.to_vec();
        mutate(&mut bytes, &mut rng, 0);
        // The stated length is right more often than chance would have it.
        if rng.index(2) == 0 && bytes.len() >= 10 {
            let len = bytes.len() as u16;
            bytes[8..10].copy_from_slice(&len.to_le_bytes());
        }
        fuzz::hello(&bytes).unwrap_or_else(|why| panic!("{why}"));
    }
}
