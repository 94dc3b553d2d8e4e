//! Compresses an export on its way to the file, if the file's name asks for it.

use crate::exit::Error;
use crate::location::Writer;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::io::{self, Write};

pub(super) struct Sink<'a, 'file> {
    out: &'a mut Writer<'file>,
    gzip: Option<GzEncoder<Vec<u8>>>,
}

impl<'a, 'file> Sink<'a, 'file> {
    pub(super) fn new(out: &'a mut Writer<'file>, is_gzip: bool) -> Self {
        Sink { out, gzip: is_gzip.then(|| GzEncoder::new(Vec::new(), Compression::default())) }
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let Some(gzip) = &mut self.gzip else { return self.out.write(bytes).await };
        gzip.write_all(bytes).map_err(|error| failed(&error))?;
        self.out.write(&std::mem::take(gzip.get_mut())).await
    }

    pub(super) async fn finish(self) -> Result<(), Error> {
        let Some(gzip) = self.gzip else { return Ok(()) };
        self.out.write(&gzip.finish().map_err(|error| failed(&error))?).await
    }
}

fn failed(error: &io::Error) -> Error {
    Error::io("cannot compress", error)
}
