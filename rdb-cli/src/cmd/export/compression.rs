//! Compresses an export on its way to the file, if the file's name asks for it.

use crate::exit::Error;
use crate::location::Writer;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::io::{self, Write};

pub(super) struct Sink<'a, 'file> {
    out: &'a mut Writer<'file>,
    gzip: Option<GzEncoder<Vec<u8>>>,
    bytes: u64,
}

impl<'a, 'file> Sink<'a, 'file> {
    pub(super) fn new(out: &'a mut Writer<'file>, is_gzip: bool) -> Self {
        Sink {
            out,
            bytes: 0,
            gzip: is_gzip.then(|| GzEncoder::new(Vec::new(), Compression::default())),
        }
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let Some(gzip) = &mut self.gzip else { return self.pass_on(bytes).await };
        gzip.write_all(bytes).map_err(|error| failed(&error))?;
        let compressed = std::mem::take(gzip.get_mut());
        self.pass_on(&compressed).await
    }

    /// Returns the size of the file, before it is encrypted.
    pub(super) async fn finish(mut self) -> Result<u64, Error> {
        if let Some(gzip) = self.gzip.take() {
            self.pass_on(&gzip.finish().map_err(|error| failed(&error))?).await?;
        }
        Ok(self.bytes)
    }

    async fn pass_on(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.bytes += bytes.len() as u64;
        self.out.write(bytes).await
    }
}

fn failed(error: &io::Error) -> Error {
    Error::io("cannot compress", error)
}
