//! A compact form of changes, for those that are kept long and rarely read.

use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint};

use super::{Cause, Changes, Kind, RecordEncoder};

const CAUSES: [Cause; 4] = [Cause::Command, Cause::Cascade, Cause::Expired, Cause::Renewal];

/// [`Changes`] in one allocation. Small changes take about a third of their usual memory.
pub(crate) struct PackedChanges {
    /// For each change six varints, its key and its value. Index and time are differences from the change before.
    bytes: Box<[u8]>,
    encoder: Option<Arc<dyn RecordEncoder>>,
}

impl PackedChanges {
    pub(crate) fn new(changes: &Changes) -> Self {
        let mut bytes = Vec::with_capacity(changes.size());
        let mut before = (0, 0);
        for record in &changes.recorded {
            let kind = match record.kind {
                Kind::Put => 0,
                Kind::Delete => 1,
                Kind::Deferred(number) => 2 + u64::from(number),
            };
            for number in [
                record.at.0.wrapping_sub(before.0),
                record.at.1.wrapping_sub(before.1),
                kind,
                record.cause as u64,
                record.key_len.into(),
                record.value_len.into(),
            ] {
                encode_varint(number, &mut bytes);
            }

            bytes.extend_from_slice(changes.keys[record.key()].as_bytes());
            bytes.extend_from_slice(&changes.values[record.value()]);
            before = record.at;
        }

        // A copy, since shrinking the buffer would leave a gap behind each.
        Self { bytes: bytes[..].into(), encoder: changes.encoder.clone() }
    }

    pub(crate) fn unpack(&self) -> Changes {
        let mut changes = Changes { encoder: self.encoder.clone(), ..Changes::default() };
        let mut rest = &self.bytes[..];
        while !rest.is_empty() {
            let [index, time, kind, cause, key_len, value_len] =
                std::array::from_fn(|_| decode_varint(&mut rest).expect("`new` wrote it"));
            let kind = match kind {
                0 => Kind::Put,
                1 => Kind::Delete,
                _ => Kind::Deferred((kind - 2) as u32),
            };

            let (key, value);
            (key, rest) = rest.split_at(key_len as usize);
            (value, rest) = rest.split_at(value_len as usize);

            changes.at = (changes.at.0.wrapping_add(index), changes.at.1.wrapping_add(time));
            let key = String::from_utf8_lossy(key);
            changes.push(CAUSES[cause as usize], kind, key, |out| out.extend_from_slice(value));
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Numbered;

    impl RecordEncoder for Numbered {
        fn encode(&self, number: u32, change: &[u8], key: &mut String, value: &mut Vec<u8>) {
            key.push_str(&format!("/{number}"));
            value.extend_from_slice(change);
        }
    }

    #[test]
    fn every_kind_of_change_is_unpacked_as_it_was() {
        let (mut changes, encoder) = (Changes::recording(true), Arc::new(Numbered));
        for (cause, time) in CAUSES.into_iter().zip([1 << 50, 1 << 50, 7, u64::MAX]) {
            changes.begin(changes.len() as u64 + 1000, time);
            changes.put(cause, "/ä", |out| out.push(1));
            changes.put(cause, "/empty", |_| ());
            changes.delete(cause, "/ä");
            for number in [0, u32::MAX] {
                changes.put_deferred(cause, &encoder, number, |out| out.extend([9; 8]));
            }
            changes.end();
        }

        let packed = PackedChanges::new(&changes);
        assert!(packed.bytes.len() < changes.clone().size() / 3);
        assert!(packed.unpack().iter().eq(changes.iter()));

        changes.encode_deferred();
        assert!(PackedChanges::new(&changes).unpack().iter().eq(changes.iter()));
    }
}
