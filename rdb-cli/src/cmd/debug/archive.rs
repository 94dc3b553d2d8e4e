//! The files of a bundle, and their encoding as a gzipped tar archive.

use flate2::Compression;
use flate2::write::GzEncoder;
use rdb_status::text::utc;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::io;

#[derive(Default)]
pub(super) struct Archive {
    /// Contents by path.
    files: BTreeMap<String, String>,
    /// The parts that could not be collected, each with the reason.
    pub(super) missing: Vec<(String, String)>,
}

impl Archive {
    pub(super) fn add(&mut self, path: &str, text: String) {
        self.files.insert(path.to_owned(), text);
    }

    pub(super) fn add_json(&mut self, path: &str, value: impl Serialize) {
        self.add(path, format!("{:#}\n", json!(value)));
    }

    pub(super) fn lacks(&mut self, part: &str, why: &str) {
        self.missing.push((part.to_owned(), why.to_owned()));
    }

    /// Packs a manifest and the files, all in `directory`.
    pub(super) fn pack(&self, directory: &str, unix_ms: u64) -> io::Result<Vec<u8>> {
        let missing = self.missing.iter().map(|(part, why)| json!({ "part": part, "error": why }));
        let manifest = json!({
            "created_at": utc(unix_ms),
            "cli_version": rdb_server::version::full(),
            "missing": Vec::from_iter(missing),
        });
        let manifest = (&"manifest.json".to_owned(), &format!("{manifest:#}\n"));
        let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (path, text) in [manifest].into_iter().chain(&self.files) {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(unix_ms / 1000);
            tar.append_data(&mut header, format!("{directory}/{path}"), text.as_bytes())?;
        }
        tar.into_inner()?.finish()
    }
}
