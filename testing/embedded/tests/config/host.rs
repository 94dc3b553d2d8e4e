//! Host names, paths and the origins of values, on a fake machine.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Parser;
use rdb_server::config::{Cli, ConfigErrors, Host, Loaded, Origins, load_on};

use super::config;

/// A machine whose working directory is `/cwd`.
#[derive(Default)]
pub(crate) struct FakeHost {
    /// The directories that hold the store's data.
    stores: &'static [&'static str],
}

impl Host for FakeHost {
    fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let (ips, port): (&[&str], _) = match name.rsplit_once(':') {
            Some(("localhost", port)) => (&["[::1]", "127.0.0.1"], port),
            Some(("db1", port)) => (&["192.0.2.1"], port),
            Some(("debian", port)) => (&["127.0.1.1"], port),
            _ => return Err(io::Error::other("no such name")),
        };
        Ok(ips.iter().map(|ip| format!("{ip}:{port}").parse().unwrap()).collect())
    }

    fn home(&self) -> Option<PathBuf> {
        Some("/home/me".into())
    }

    fn find_store(&self, path: &Path, _: u16) -> Option<PathBuf> {
        let path = Path::new("/cwd").join(path);
        self.stores.iter().map(PathBuf::from).find(|store| *store == path)
    }
}

fn load(
    stores: &'static [&'static str],
    flags: &str,
    file: &str,
) -> Result<(Loaded, Origins), ConfigErrors> {
    let cli = Cli::parse_from(["rdb-server"].into_iter().chain(flags.split_whitespace()));
    let env = [("FLAREDB_LOG__LEVEL".to_owned(), "DEBUG".to_owned())];
    load_on(&FakeHost { stores }, &cli, env.into_iter(), |_| Ok(file))
}

#[test]
fn a_listen_address_may_name_a_host() {
    for (flags, listens, advertises) in [
        ("--addr localhost:7", "127.0.0.1:7", "localhost:7"),
        ("--addr localhost:0", "127.0.0.1:0", "127.0.0.1:0"),
        ("--addr db1:7 --peer 1=db1:7 --peer 2=db2:7", "192.0.2.1:7", "db1:7"),
        ("--addr db1:7 --advertise-addr nat:8", "192.0.2.1:7", "nat:8"),
        ("--addr localhost:7 --peer 1=127.0.0.1:7", "127.0.0.1:7", "127.0.0.1:7"),
        (
            "--addr 127.0.0.1:7 --peer 1=localhost:7 --peer 2=localhost:8",
            "127.0.0.1:7",
            "localhost:7",
        ),
    ] {
        // A name that is overridden does not have to resolve.
        let file = "store = { id = 1, addr = 'nowhere:1', http_addr = 'localhost:9' }";
        let (loaded, _) = load(&[], &format!("--config f {flags}"), file).unwrap();
        assert_eq!(loaded.config.store.addr.to_string(), listens, "{flags}");
        assert_eq!(loaded.config.advertised_addr(), advertises, "{flags}");
        assert_eq!(loaded.config.store.http_addr.to_string(), "127.0.0.1:9");
        assert_eq!(loaded.warnings, [""; 0], "{flags}");
    }
    let (loaded, _) = load(&[], "--store-id 1 --addr debian:7 --peer 2=db2:7", "").unwrap();
    assert!(loaded.warnings[0].contains("loopback"), "{loaded:?}");
}

#[test]
fn paths_resolve_against_the_config_file_and_home() {
    for (flags, written, meant) in [
        ("--config /etc/db/f.toml", "./data", "/etc/db/data"),
        ("--config conf/f.toml", "../data", "conf/../data"),
        ("--config ~/f.toml", "data", "/home/me/data"),
        ("--config /etc/f.toml", "~/data", "/home/me/data"),
        ("--config /etc/f.toml", "/srv/~/$data", "/srv/~/$data"),
        ("--config /dev/fd/63", "data", "data"),
        ("--config /etc/f.toml --data-dir here", "data", "here"),
        ("--config /etc/f.toml --data-dir=~/x", "data", "/home/me/x"),
    ] {
        let (loaded, _) = load(&[], flags, &format!("store.data_dir = {written:?}")).unwrap();
        assert_eq!(loaded.config.store.data_dir, Path::new(meant), "{flags}");
    }
    let (loaded, _) = load(&[], "--config /etc/f.toml", "").unwrap();
    assert_eq!(loaded.config.store.data_dir, Path::new("./data"));
}

#[test]
fn data_at_the_literal_path_is_never_abandoned() {
    let stores = &["/cwd/data", "/cwd/~/data", "/cwd/$HOME", "/both/data"];
    for written in ["data", "~/data", "$HOME"] {
        let file = format!("store.data_dir = {written:?}");
        let error = load(stores, "--config /etc/f.toml", &file).unwrap_err().to_string();
        assert!(error.contains(&format!("/cwd/{written}, which holds data")), "{error}");
    }
    let file = "store.data_dir = 'data'";
    let (same, _) = load(stores, "--config /cwd/f.toml", file).unwrap();
    assert_eq!(same.warnings, [""; 0]);
    let error = load(stores, "--config /both/f.toml", file).unwrap_err();
    assert!(error.to_string().contains("/cwd/data, which holds data"), "{error}");
}

#[test]
fn the_printed_configuration_names_each_source_and_loads_as_itself() {
    let file = "[store]\nid = 2\n[raft]\nmax_batch = 1\n[namespaces.a]\nttl = '1h30m'";
    let flags = "--config f.toml --max-batch 7 --peer 1=a:1 --peer 3=b:1";
    let (loaded, origins) = load(&[], flags, file).unwrap();
    let text = loaded.config.to_toml_with_origins(&origins);
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    for line in [
        "id = 2 # f.toml:2",
        "max_batch = 7 # --max-batch",
        r#"level = "debug" # FLAREDB_LOG__LEVEL"#,
        r#"max_key = "4KiB" # default"#,
        r#"ttl = "90m" # f.toml:6"#,
        r#"peers = { 1 = "a:1", 3 = "b:1" } # --peer 1=a:1, --peer 3=b:1"#,
        "# advertise_addr is not set",
    ] {
        assert!(text.lines().any(|printed| words(printed) == line), "{line} in\n{text}");
    }
    assert_eq!(config(&text, &[], &[]), loaded.config);
}
