//! As much of HPACK (RFC 7541) as the generator needs: it writes the same few headers, and reads only `grpc-status`.

use std::collections::VecDeque;

/// The default size of a dynamic table in bytes, which both directions use.
pub(crate) const TABLE_BYTES: usize = 4096;
/// Each entry counts 32 bytes beside its name and value, so a table never has more than these.
const MAX_ENTRIES: usize = TABLE_BYTES / 32;
/// The index of the newest entry of the dynamic table. The static table has the lower ones.
const NEWEST: usize = 62;

const STATUS: &[u8] = b"grpc-status";
const STATUS_IN_HUFFMAN_CODE: &[u8] = &[0x9a, 0xca, 0xc8, 0xb2, 0x12, 0x34, 0xda, 0x8f];

/// Writes the headers of a request. As with tonic, the first request of a connection adds those that never change to
/// the server's dynamic table, and later ones refer to them.
pub(crate) fn write_request(out: &mut Vec<u8>, path: &str, has_tls: bool, is_first: bool) {
    let literal = |out: &mut Vec<u8>, text: &str| {
        assert!(text.len() < 0x7f, "the length takes one byte");
        out.push(text.len() as u8);
        out.extend_from_slice(text.as_bytes());
    };
    // The static table has `:method: POST` at 3, the schemes at 6 and 7, and the name `:path` at 4.
    out.extend_from_slice(&[0x80 | 3, 0x80 | (6 + u8::from(has_tls)), 4]);
    literal(out, path);
    if !is_first {
        out.extend((0..4).rev().map(|age| 0x80 | (NEWEST as u8 + age)));
        return;
    }
    // The static table has the names `:authority`, `content-type` and `user-agent`, but not `te`.
    for (name, value) in [(1, "localhost"), (31, "application/grpc"), (58, "fleet")] {
        out.push(0x40 | name);
        literal(out, value);
    }
    out.push(0x40);
    literal(out, "te");
    literal(out, "trailers");
}

/// Finds the status in the header blocks of one connection, which it must be given in order.
#[derive(Default)]
pub(crate) struct StatusReader {
    /// The dynamic table, newest first: the code of each `grpc-status`, and `None` for other headers.
    /// Indexes count from the newest entry, so it does no harm to keep entries that the server has evicted,
    /// and sizes need not be known.
    table: VecDeque<Option<u8>>,
}

impl StatusReader {
    pub(crate) fn read(&mut self, mut block: &[u8]) -> Option<u8> {
        let mut found = None;
        while let Some(&first) = block.first() {
            let status = match first {
                0x80.. => self.entry(integer(&mut block, 7)),
                0x40.. => {
                    let status = self.literal(&mut block, 6);
                    self.table.truncate(MAX_ENTRIES - 1);
                    self.table.push_front(status);
                    status
                }
                // The server changes the size of its table.
                0x20.. => {
                    integer(&mut block, 5);
                    None
                }
                _ => self.literal(&mut block, 4),
            };
            found = found.or(status);
        }
        found
    }

    fn entry(&self, index: usize) -> Option<u8> {
        self.table[index.checked_sub(NEWEST)?]
    }

    fn literal(&self, block: &mut &[u8], prefix_bits: u32) -> Option<u8> {
        let is_status = match integer(block, prefix_bits) {
            0 => matches!(string(block), (false, STATUS) | (true, STATUS_IN_HUFFMAN_CODE)),
            index => self.entry(index).is_some(),
        };
        let (is_huffman, value) = string(block);
        is_status.then(|| {
            if is_huffman {
                huffman_number(value)
            } else {
                value.iter().fold(0, |sum, digit| sum * 10 + (digit - b'0'))
            }
        })
    }
}

fn integer(block: &mut &[u8], prefix_bits: u32) -> usize {
    let mut next = || usize::from(*block.split_off_first().expect("a whole header block"));
    let full = (1 << prefix_bits) - 1;
    let mut value = next() & full;
    let mut has_more = value == full;
    let mut shift = 0;
    while has_more {
        let byte = next();
        value += (byte & 0x7f) << shift;
        has_more = byte >= 0x80;
        shift += 7;
    }
    value
}

/// Returns whether the string is in Huffman code, and its bytes.
fn string<'a>(block: &mut &'a [u8]) -> (bool, &'a [u8]) {
    let is_huffman = block[0] >= 0x80;
    let length = integer(block, 7);
    let bytes = block.split_off(..length).expect("a whole header block");
    (is_huffman, bytes)
}

/// Decodes one or two digits. The codes of 0 to 2 have five bits and count from 0, those of 3 to 9 have six bits and
/// count from 0x19, and ones pad the last byte.
fn huffman_number(bytes: &[u8]) -> u8 {
    let mut bits = [0xff; 4];
    bits[..bytes.len()].copy_from_slice(bytes);
    let mut bits = u32::from_be_bytes(bits);
    let mut number = 0;
    loop {
        let (digit, length) = match (bits >> 27, bits >> 26) {
            (code @ 0..=2, _) => (code, 5),
            (_, code @ 0x19..=0x1f) => (code - 0x19 + 3, 6),
            (_, 0x3f) => return number,
            _ => panic!("a grpc-status that is no number: {bytes:x?}"),
        };
        bits <<= length;
        number = number * 10 + digit as u8;
    }
}

/// Checks the reader on the forms that servers use. A bench has no test harness, so each run calls this.
pub(crate) fn check() {
    let mut reader = StatusReader::default();
    let ok = [&[0x40, 0x88], STATUS_IN_HUFFMAN_CODE, &[0x81, 0x07]].concat();
    assert_eq!(reader.read(&ok), Some(0));
    // Another header becomes the newest entry.
    assert_eq!(reader.read(&[0x88, 0x5f, 1, b'x']), None);
    assert_eq!(reader.read(&[0x80 | 62]), None);
    assert_eq!(reader.read(&[0x80 | 63]), Some(0));
    // The name comes from entry 63, with 14 in Huffman code, and then with 8 as text that is not added to the table.
    assert_eq!(reader.read(&[0x7f, 0, 0x82, 0x0b, 0x5f]), Some(14));
    assert_eq!(reader.read(&[0x0f, 47, 1, b'8']), Some(8));
    assert_eq!(reader.read(&[0x3f, 0xe1, 0x1f, 0x80 | 62]), Some(14));
}
