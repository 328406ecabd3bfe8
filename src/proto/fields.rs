//! Protobuf for small messages of texts and numbers, encoded from and decoded to borrowed fields.
//!
//! The bytes are those of prost, which needs a message of owned texts. Tests of each use compare the two.

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

/// Writes the fields of a message, in the order of their tags.
pub(crate) struct FieldWriter<'a>(pub(crate) &'a mut Vec<u8>);

impl FieldWriter<'_> {
    #[inline]
    pub(crate) fn text(&mut self, tag: u32, text: &str) -> &mut Self {
        match text {
            "" => self,
            _ => self.given_text(tag, Some(text)),
        }
    }

    #[inline]
    pub(crate) fn number(&mut self, tag: u32, number: u64) -> &mut Self {
        match number {
            0 => self,
            _ => self.given_number(tag, Some(number)),
        }
    }

    /// A field with explicit presence: an empty text differs from none.
    #[inline]
    pub(crate) fn given_text(&mut self, tag: u32, text: Option<&str>) -> &mut Self {
        if let Some(text) = text {
            self.key(tag, LEN);
            varint(self.0, text.len() as u64);
            self.0.extend_from_slice(text.as_bytes());
        }
        self
    }

    #[cfg(feature = "client")]
    #[inline]
    pub(crate) fn bytes(&mut self, tag: u32, bytes: &[u8]) -> &mut Self {
        if !bytes.is_empty() {
            self.key(tag, LEN);
            varint(self.0, bytes.len() as u64);
            self.0.extend_from_slice(bytes);
        }
        self
    }

    /// A number with explicit presence.
    #[inline]
    pub(crate) fn given_number(&mut self, tag: u32, number: Option<u64>) -> &mut Self {
        if let Some(number) = number {
            self.key(tag, VARINT);
            varint(self.0, number);
        }
        self
    }

    #[inline]
    pub(crate) fn message(&mut self, tag: u32, write: impl FnOnce(&mut FieldWriter<'_>)) -> &mut Self {
        self.key(tag, LEN);
        // Most lengths take one byte; `widen` makes room for more.
        self.0.push(0);
        let begin = self.0.len();
        write(&mut FieldWriter(self.0));
        let length = self.0.len() - begin;
        self.0[begin - 1] = length as u8;
        if length >= 0x80 {
            self.widen(begin, length);
        }
        self
    }

    /// Writes a length of several bytes before the `length` bytes at `begin`, where one byte is reserved.
    #[inline(never)]
    fn widen(&mut self, begin: usize, length: usize) {
        let more = encoded_len_varint(length as u64) - 1;
        self.0.resize(begin + length + more, 0);
        self.0.copy_within(begin..begin + length, begin + more);
        encode_varint(length as u64, &mut &mut self.0[begin - 1..]);
    }

    fn key(&mut self, tag: u32, wire_type: u32) {
        varint(self.0, key(tag, wire_type));
    }
}

/// Reads the fields of a message as [`FieldWriter`] writes them: in the order of their tags, each at most
/// once. Returns `None` for anything else, which prost must decode.
pub(crate) struct FieldReader<'a>(pub(crate) &'a [u8]);

impl<'a> FieldReader<'a> {
    #[inline]
    pub(crate) fn text(&mut self, tag: u32) -> Option<&'a str> {
        self.given_text(tag).map(Option::unwrap_or_default)
    }

    #[inline]
    pub(crate) fn number(&mut self, tag: u32) -> Option<u64> {
        self.given_number(tag).map(Option::unwrap_or_default)
    }

    #[inline]
    pub(crate) fn given_text(&mut self, tag: u32) -> Option<Option<&'a str>> {
        match self.bytes(tag)? {
            Some(bytes) => str::from_utf8(bytes).ok().map(Some),
            None => Some(None),
        }
    }

    #[inline(always)]
    pub(crate) fn given_number(&mut self, tag: u32) -> Option<Option<u64>> {
        if self.take_key(tag, VARINT) { self.varint().map(Some) } else { Some(None) }
    }

    #[inline]
    pub(crate) fn message(&mut self, tag: u32) -> Option<Option<FieldReader<'a>>> {
        Some(self.bytes(tag)?.map(FieldReader))
    }

    /// `message`, if no bytes are left.
    pub(crate) fn end<T>(self, message: T) -> Option<T> {
        self.0.is_empty().then_some(message)
    }

    #[inline(always)]
    fn bytes(&mut self, tag: u32) -> Option<Option<&'a [u8]>> {
        if !self.take_key(tag, LEN) {
            return Some(None);
        }
        let length = usize::try_from(self.varint()?).ok()?;
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(Some(bytes))
    }

    /// Whether the next field is this one.
    #[inline]
    fn take_key(&mut self, tag: u32, wire_type: u32) -> bool {
        let key = key(tag, wire_type);
        let rest = match key {
            0..0x80 => self.0.strip_prefix(&[key as u8]),
            _ => (self.0).strip_prefix(&[key as u8 | 0x80, (key >> 7) as u8]),
        };
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    /// Most lengths and many numbers take one byte.
    #[inline(always)]
    fn varint(&mut self) -> Option<u64> {
        match self.0.split_first() {
            Some((&byte @ 0..0x80, rest)) => {
                self.0 = rest;
                Some(byte.into())
            }
            _ => decode_varint(&mut self.0).ok(),
        }
    }
}

/// Finds the encoded messages of the repeated field `tag` in a message, and skips other fields as prost does. Stops
/// after `limit` + 1 entries, since an empty one takes two bytes in the message and hundreds once it is decoded.
#[cfg(feature = "grpc")]
pub(crate) fn find_entries(
    mut message: &[u8],
    tag: u32,
    limit: usize,
) -> Result<Vec<std::ops::Range<usize>>, prost::DecodeError> {
    use prost::encoding::{DecodeContext, WireType, check_wire_type, decode_key, skip_field};

    let length = message.len();
    let mut entries = Vec::new();
    while !message.is_empty() && entries.len() <= limit {
        let (found, wire_type) = decode_key(&mut message)?;
        let mut field = message;
        // This also checks the field's length.
        skip_field(wire_type, found, &mut message, DecodeContext::default())?;
        if found == tag {
            check_wire_type(WireType::LengthDelimited, wire_type)?;
            decode_varint(&mut field)?;
            entries.push(length - field.len()..length - message.len());
        }
    }
    Ok(entries)
}

/// Protobuf's wire types.
const VARINT: u32 = 0;
const LEN: u32 = 2;

fn key(tag: u32, wire_type: u32) -> u64 {
    (tag << 3 | wire_type).into()
}

fn varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
