//! Decompresses a file, and chooses its reader.

use super::{FileFormat, Parsed, csv, etcd, foreign, jsonl};
use crate::location::Location;
use flate2::read::MultiGzDecoder;
use std::io::{self, BufReader, Cursor, Read};

type Contents<'a> = Box<dyn Read + 'a>;

const GZIP_MAGIC: &[u8] = b"\x1F\x8B\x08";
/// The format is recognized from this many bytes.
const HEAD_BYTES: u64 = 8 << 10;

/// Reads a text file, and passes `note` a message for each thing that is not imported. The caller must stop at
/// the first error.
pub(crate) fn read<'a>(
    file: impl Read + 'a,
    name: &Location,
    format: Option<FileFormat>,
    note: impl Fn(String) + 'a,
) -> Result<Box<dyn Iterator<Item = Parsed> + 'a>, String> {
    let (head, input, is_gzip) = decompress(Box::new(file))?;
    let mut format = format.or(FileFormat::of(name));
    if is_gzip {
        let name = name.plain_name();
        let inner = name.strip_suffix(".gz").and_then(|name| name.rsplit_once('.'));
        format = format.or(inner.and_then(|(_, it)| FileFormat::of_extension(it)));
    }
    if let Some(advice) = foreign::advice(&head) {
        return Err(advice);
    }
    let first = head.iter().find(|byte| byte.is_ascii_graphic());
    let looks_like_json = first.is_none_or(|byte| b"{[".contains(byte));
    let input = BufReader::new(input);
    if !format
        .filter(|it| *it != FileFormat::Rdb)
        .map_or(looks_like_json, |format| format == FileFormat::Jsonl)
    {
        let mut reader = csv::Reader::new(input)?;
        reader.notes.drain(..).for_each(note);
        return Ok(Box::new(reader));
    }
    Ok(match etcd::is_response(&head) {
        true => Box::new(etcd::read(input, note)),
        false => Box::new(jsonl::read(input, note)),
    })
}

/// Returns the first bytes of a file's contents, all of them, and whether they were compressed. The name does not decide that: up to
/// release 0.3.0, `export` wrote plain JSON to one that ends in .gz.
pub(crate) fn decompress<'a>(
    file: Box<dyn Read + 'a>,
) -> Result<(Vec<u8>, Contents<'a>, bool), String> {
    let (head, input) = peek(file)?;
    match head.starts_with(GZIP_MAGIC) {
        true => peek(Box::new(Gzip(MultiGzDecoder::new(input))))
            .map(|(head, input)| (head, input, true)),
        false => Ok((head, input, false)),
    }
}

/// Returns the first bytes of the input, and all of it.
fn peek<'a>(mut input: Box<dyn Read + 'a>) -> Result<(Vec<u8>, Box<dyn Read + 'a>), String> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES).read_to_end(&mut head).map_err(|error| error.to_string())?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(input))))
}

/// Names gzip in the decoder's errors.
struct Gzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| {
            io::Error::new(error.kind(), format!("the gzip data is damaged or cut short ({error})"))
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::read::GzEncoder;
    use std::cell::RefCell;

    /// The notes, and each record as `key=value`, in order.
    pub(in crate::records) fn read_all(
        name: &str,
        file: impl AsRef<[u8]>,
    ) -> Result<Vec<String>, String> {
        let lines = RefCell::new(Vec::new());
        let add = |line| lines.borrow_mut().push(line);
        for parsed in read(Cursor::new(file.as_ref()), &name.parse()?, None, add)? {
            let (_, record) = parsed?;
            add(format!("{}={}", record.key.escape_ascii(), record.value.escape_ascii()));
        }
        Ok(lines.take())
    }

    fn gzip(text: impl AsRef<[u8]>) -> Vec<u8> {
        let mut bytes = Vec::new();
        GzEncoder::new(text.as_ref(), Compression::fast()).read_to_end(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn gzip_is_recognized_by_its_contents() {
        let json = r#"{"key":"a","value":"b"}"#;
        for (name, file) in [
            ("-", gzip(json)),
            ("a.json", gzip(r#"{"kvs":[{"key":"YQ==","value":"Yg=="}]}"#)),
            ("-", [gzip("key,value\n"), gzip("a,b\n")].concat()),
            ("a.CSV.gz", gzip("[2030] stock\nkey,value\na,b\n")),
            ("a.csv.gz", json.into()),
        ] {
            assert_eq!(read_all(name, file).unwrap().last().unwrap(), "a=b", "{name}");
        }
    }

    #[test]
    fn damaged_gzip_is_an_error() {
        let csv = format!("key,value\n{}", format!("a,{:1000}\n", "b").repeat(80));
        let json = format!("{:1000}\n", r#"{"key":"a","value":"b"}"#).repeat(10);
        for whole in [gzip(csv), gzip(json)] {
            let mut flipped = whole.clone();
            flipped[whole.len() - 5] ^= 1;
            for file in
                [&whole[..5], &whole[..whole.len() / 2], &whole[..whole.len() - 1], &flipped]
            {
                let error = read_all("-", file).unwrap_err();
                assert!(error.contains("gzip data is damaged"), "{error}");
            }
        }
    }
}
