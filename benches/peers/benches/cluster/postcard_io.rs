//! Encodes with postcard straight into a writer, so that openraft's side pays for no buffer in between.

use std::io::{self, Write};

use postcard::ser_flavors::Flavor;
use serde::Serialize;

pub(crate) fn write(value: &impl Serialize, to: impl Write) -> io::Result<()> {
    postcard::serialize_with_flavor(value, Writer(to)).map_err(io::Error::other)
}

struct Writer<W>(W);

impl<W: Write> Flavor for Writer<W> {
    type Output = ();
    type PushError = io::Error;
    type FinalizeError = !;

    fn try_extend(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn try_push(&mut self, byte: u8) -> io::Result<()> {
        self.0.write_all(&[byte])
    }

    fn finalize(self) -> Result<(), !> {
        Ok(())
    }
}
