//! The seeded generator for election timeouts, jitter, the simulator and tests. It is not for secrets.
#![allow(dead_code, unreachable_pub, reason = "only the simulator exports it and uses all of it")]

/// A small generator (SplitMix64). The same seed and name give the same numbers for ever.
#[derive(Clone, Debug, Default)]
pub struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The stream of component `name`, number `number`, of the run with this seed. With a stream for each
    /// component, an additional draw in one changes nothing in the others.
    pub fn named(seed: u64, name: &str, number: u64) -> Self {
        let start = seed ^ number.wrapping_mul(0xd6e8_feb8_6659_fd93);
        let mut stream =
            Self(name.bytes().fold(start, |state, byte| (state ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)));
        stream.0 = stream.next();
        stream
    }

    /// The next 64 bits.
    #[allow(clippy::should_implement_trait)] // an endless stream is no iterator to adapt
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    /// A number below `bound`; 0 if that is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    /// An index into `len` items.
    pub(crate) fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// A number in `0..=max`.
    pub(crate) fn up_to(&mut self, max: u64) -> u64 {
        ((u128::from(self.next()) * (u128::from(max) + 1)) >> 64) as u64
    }

    /// A number in `min..max`; `min` if that is empty.
    pub(crate) fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.below(max.saturating_sub(min))
    }

    /// A number of `range`, its end not included.
    pub fn within(&mut self, range: &std::ops::Range<u64>) -> u64 {
        self.between(range.start, range.end)
    }

    /// True `per_mille` times in a thousand. Draws only if it can be true.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        per_mille > 0 && self.below(1000) < per_mille
    }

    /// One of `items`.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        items.get(self.index(items.len())).copied()
    }

    /// Incompressible bytes.
    pub(crate) fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len + 8);
        while bytes.len() < len {
            bytes.extend_from_slice(&self.next().to_le_bytes());
        }
        bytes.truncate(len);
        bytes
    }
}
