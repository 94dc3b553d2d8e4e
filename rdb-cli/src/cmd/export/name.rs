//! Chooses the format and the compression of an export from its file's name.

use crate::exit::Error;
use crate::location::Location;
use crate::records::FileFormat;

const OTHER_ARCHIVES: [&str; 12] =
    ["7z", "br", "bz2", "lz", "lz4", "lzma", "tar", "tgz", "xz", "zip", "zst", "zstd"];
const OTHER_FORMATS: [&str; 7] = ["parquet", "tsv", "xls", "xlsx", "xml", "yaml", "yml"];

/// Returns the format, and whether to use gzip. Fails if the name promises something else.
pub(super) fn encoding(
    file: &Location,
    given: Option<FileFormat>,
) -> Result<(FileFormat, bool), Error> {
    let name = file.plain_name();
    let inner = name.strip_suffix(".gz").or(name.strip_suffix(".gzip"));
    let extension = inner.unwrap_or(&name).rsplit_once('.').map_or("", |(_, it)| it);
    let remedy = if OTHER_ARCHIVES.contains(&extension) {
        "use .jsonl.gz or .csv.gz, or pipe the output to another compressor"
    } else if given.is_none() && OTHER_FORMATS.contains(&extension) {
        "use .jsonl, .csv or .rdb, or choose one of them with --format"
    } else {
        let format = given.or(FileFormat::of_extension(extension));
        return Ok((format.unwrap_or(FileFormat::Jsonl), inner.is_some()));
    };
    Err(Error::Usage(format!("export does not write .{extension} files: {remedy}")))
}
