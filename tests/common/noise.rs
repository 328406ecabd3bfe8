//! Incompressible bytes.

/// Returns pseudo-random bytes, which are the same for the same seed.
pub(crate) fn noise(seed: u32, len: usize) -> Vec<u8> {
    super::random::Random::new(seed.into()).bytes(len)
}
