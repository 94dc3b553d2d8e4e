//! Recognizes files that `import` does not read, and says how to get their data in.

use std::path::Path;

const AOF: &str = "this belongs to an append-only file (AOF) of Redis or Valkey, which import does not read. Serve a copy of the server's directory with `valkey-server --bind 127.0.0.1 --port 6390 --dir DIR --appendonly yes` (or redis-server), then run `flaredb import redis://127.0.0.1:6390`";
const ETCD: &str = "this is an etcd snapshot, which import does not read. Restore it with `etcdutl snapshot restore FILE --data-dir DIR`, start `etcd --data-dir DIR`, then run `etcdctl get '' --prefix -w json | flaredb import -`";
const CONSUL: &str = "this is a Consul snapshot, which import does not read. Restore it to a scratch agent with `consul snapshot restore FILE`, then run `consul kv export | flaredb import -`";

/// The magic number of a bbolt database, which follows the 16-byte header of its first page.
const BOLT_MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
const TAR_MAGIC_AT: usize = 257;
const ARCHIVES: [(&[u8], &str); 3] =
    [(b"PK\x03\x04", "zip"), (b"\x28\xB5\x2F\xFD", "zstd"), (b"\xFD7zXZ\0", "xz")];

/// Advice for a file that starts with `head`, if it has a known format of another program.
pub(super) fn advice(head: &[u8]) -> Option<String> {
    let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|it| it.starts_with(magic));
    let unpack = |name| {
        format!("this file is in the {name} format; unpack it first. Import reads only gzip")
    };
    let advice = match () {
        () if has(0, crate::cmd::backup::MAGIC) => "this is a backup; use `flaredb backup restore`",
        () if is_aof(head) => AOF,
        () if has(0, &[0; 8]) && has(16, &BOLT_MAGIC) => ETCD,
        () if has(0, b"meta.json\0") => CONSUL,
        () if has(TAR_MAGIC_AT, b"ustar") && head[..TAR_MAGIC_AT].contains(&0) => {
            return Some(unpack("tar"));
        }
        () => return ARCHIVES.iter().find(|it| has(0, it.0)).map(|it| unpack(it.1)),
    };
    Some(advice.to_owned())
}

/// Advice for the directory of a multi-part AOF.
pub(crate) fn advice_for_directory(path: &Path) -> Option<&'static str> {
    let mut entries = path.read_dir().ok()?.flatten();
    entries.any(|it| it.file_name().to_string_lossy().ends_with(".aof.manifest")).then_some(AOF)
}

/// A command in the Redis protocol, which may follow a timestamp, or the manifest that lists such files.
fn is_aof(head: &[u8]) -> bool {
    let head = String::from_utf8_lossy(head);
    let mut lines = head.lines().skip_while(|line| line.starts_with("#TS:"));
    let (first, second) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
    let is_length =
        |line: &str, mark| line.strip_prefix(mark).is_some_and(|it| it.parse::<u32>().is_ok());
    let words = Vec::from_iter(first.split(' '));
    is_length(first, '*') && is_length(second, '$')
        || matches!(words[..], ["file", _, "seq", _, "type", "b" | "h" | "i", ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_is_named() {
        let bolt = b"\0\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\xed\xda\x0c\xed\x02\0\0\0";
        for (head, name) in [
            (&b"*2\r\n$6\r\nSELECT\r\n"[..], "AOF"),
            (b"#TS:1700000000\r\n*2\r\n$6\r\nSELECT\r\n", "AOF"),
            (b"file appendonly.aof.1.base.rdb seq 1 type b\n", "AOF"),
            (bolt, "etcd snapshot"),
            (b"meta.json\0\0\0", "Consul snapshot"),
            (b"PK\x03\x04", "zip"),
        ] {
            assert!(advice(head).is_some_and(|it| it.contains(name)), "{}", head.escape_ascii());
        }
    }

    #[test]
    fn a_title_above_a_csv_header_is_not_mistaken_for_one() {
        for title in ["", "REDIS0011", "REDIS2024 keys", "*2", "file of keys", "PK"] {
            let head = format!("{title}\r\nkey,value\r\n").into_bytes();
            assert!(advice(&head).is_none() && !rdb_redis::dump::is_file(&head), "{title}");
        }
    }
}
