//! Resolves the values whose meaning depends on the machine: host names and paths.
//!
//! Only the value that wins is resolved, so a flag can override a name that does not exist here.
//!
//! Invariant: a store never starts on a new data directory while its data is where release 0.1.0
//! would look, which took every path literally and relative to the working directory.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use rdb_storage::DataDir;

use super::error::{Origin, Problem};
use super::layer::Builder;
use super::value::bad;

const DATA_DIR: &str = "store.data_dir";

type Field = fn(&mut super::Config) -> &mut Option<PathBuf>;

/// The keys that name files.
const FILES: [(&str, Field); 7] = [
    ("tls.ca", |config| &mut config.tls.ca),
    ("tls.cert", |config| &mut config.tls.cert),
    ("tls.key", |config| &mut config.tls.key),
    ("auth.root_token_file", |config| &mut config.auth.root_token_file),
    ("auth.requirepass_file", |config| &mut config.auth.requirepass_file),
    ("auth.aclfile", |config| &mut config.auth.aclfile),
    ("audit.file", |config| &mut config.audit.file),
];

/// The machine on which a configuration is loaded.
pub trait Host {
    /// The addresses of `host:port`.
    ///
    /// # Errors
    /// The name is unknown, or the resolver failed.
    fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>>;

    /// The user's home directory.
    fn home(&self) -> Option<PathBuf>;

    /// The canonical form of `path`, if that directory holds data of this store.
    fn find_store(&self, path: &Path, store_id: u16) -> Option<PathBuf>;

    /// The entries of a directory, for an `include` with wildcards.
    ///
    /// # Errors
    /// It cannot be read.
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        std::fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
    }
}

/// The machine that runs this process.
#[derive(Debug, Clone, Copy)]
pub struct ThisHost;

impl Host for ThisHost {
    fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        name.to_socket_addrs().map(Iterator::collect)
    }

    fn home(&self) -> Option<PathBuf> {
        std::env::home_dir().filter(|home| home.is_absolute())
    }

    fn find_store(&self, path: &Path, store_id: u16) -> Option<PathBuf> {
        let found = match store_id {
            super::AUTO_STORE_ID => matches!(DataDir::owner(path), Ok(Some(_))),
            id => DataDir::holds_store(path, u32::from(id)),
        };
        found.then(|| path.canonicalize().unwrap_or_else(|_| path.to_owned()))
    }
}

/// Replaces a leading `~` with the home directory, if there is one. A shell does not do this in
/// `--flag=~/path`, in quotes or in a file.
#[must_use]
pub fn expand_home(path: PathBuf, host: &dyn Host) -> PathBuf {
    let rest = path.strip_prefix("~").ok();
    let expanded = rest.and_then(|rest| Some(host.home()?.join(rest)));
    expanded.unwrap_or(path)
}

/// Resolves the listen addresses and the paths in `builder`.
pub(crate) fn resolve(builder: &mut Builder, host: &dyn Host) {
    if let Some((_, addr)) = listen_addr(builder, "store.http_addr", host) {
        builder.config.store.http_addr = addr;
    }
    if let Some((_, addr)) = listen_addr(builder, "resp.addr", host) {
        builder.config.resp.addr = Some(addr);
    }
    if let Some((_, addr)) = listen_addr(builder, "resp.sentinel_addr", host) {
        builder.config.resp.sentinel_addr = Some(addr);
    }
    if let Some((_, addr)) = listen_addr(builder, "resp.cluster_addr", host) {
        builder.config.resp.cluster_addr = Some(addr);
    }
    let named = listen_addr(builder, "store.addr", host);
    if let Some((_, addr)) = named {
        builder.config.store.addr = addr;
    }
    advertise(builder, named.map(|(name, _)| name), host);
    match data_dir(builder, host) {
        Ok(path) => builder.config.store.data_dir = path,
        Err(problem) => builder.reject(DATA_DIR, problem),
    }
    for (key, file) in FILES {
        let Some(configured) = file(&mut builder.config).clone() else {
            continue;
        };
        match resolve_path(&configured, &builder.origin(key), host) {
            Ok(path) => *file(&mut builder.config) = Some(path),
            Err(problem) => builder.reject(key, problem),
        }
    }
}

/// The name given for a listen address and the address that it stands for.
fn listen_addr(builder: &mut Builder, key: &str, host: &dyn Host) -> Option<(String, SocketAddr)> {
    let name = builder.host_names.remove(key)?;
    let found = host.resolve(&name).and_then(|addrs| {
        // IPv4 comes first, so that `localhost` matches the default endpoint of clients.
        let addr = addrs.into_iter().min_by_key(SocketAddr::is_ipv6);
        addr.ok_or_else(|| io::Error::other("it has no address"))
    });
    match found {
        Ok(addr) => Some((name, addr)),
        Err(error) => {
            builder.reject(key, bad(&name, &format!("a known host: {error}")));
            None
        }
    }
}

/// Advertises the listen address under a host name, where the configuration gives it one.
fn advertise(builder: &mut Builder, name: Option<String>, host: &dyn Host) {
    let (store, peers) = (&builder.config.store, &builder.config.cluster.peers);
    let addr = store.addr;
    if store.advertise_addr.is_some() || addr.port() == 0 || addr.ip().is_unspecified() {
        return;
    }
    let is_this_store = |peer_entry: &String| {
        Some(peer_entry) == name.as_ref()
            || host.resolve(peer_entry).is_ok_and(|addrs| addrs.contains(&addr))
    };
    let name = match (peers.get(&store.id), &name) {
        (Some(peer_entry), _) if peer_entry.parse::<SocketAddr>().is_ok() => return,
        (Some(peer_entry), _) if is_this_store(peer_entry) => peer_entry.clone(),
        (None, Some(name)) => name.clone(),
        _ => return,
    };
    // Debian maps the machine's own name to 127.0.1.1.
    let has_others = peers.keys().any(|peer| *peer != store.id);
    if has_others && addr.ip().is_loopback() && !name.to_ascii_lowercase().starts_with("localhost:")
    {
        builder.warnings.push(format!(
            "{name} is the loopback address {addr} here, which other machines cannot reach: \
             listen on 0.0.0.0 and set store.advertise_addr"
        ));
    }
    builder.config.store.advertise_addr = Some(name);
    let origin = builder.origin("store.addr");
    builder.origins.0.insert("store.advertise_addr".to_owned(), origin);
}

/// The data directory to use.
fn data_dir(builder: &Builder, host: &dyn Host) -> Result<PathBuf, Problem> {
    let (configured, id) = (builder.config.store.data_dir.clone(), builder.config.store.id);
    let resolved = resolve_path(&configured, &builder.origin(DATA_DIR), host);
    if resolved.as_ref() == Ok(&configured) {
        return resolved;
    }
    let found = resolved.as_ref().ok().and_then(|resolved| host.find_store(resolved, id));
    match host.find_store(&configured, id).filter(|literal| Some(literal) != found.as_ref()) {
        None => resolved,
        Some(literal) => Err(Problem::Inconsistent(format!(
            "{configured:?} does not stand for {}, which holds data of this store: write the absolute path of the right directory",
            literal.display()
        ))),
    }
}

/// Resolves a path: `~` is the home directory, and a relative path in a file is relative to that file's directory.
fn resolve_path(configured: &Path, origin: &Origin, host: &dyn Host) -> Result<PathBuf, Problem> {
    let path = expand_home(configured.to_owned(), host);
    let text = path.to_string_lossy();
    if path.is_relative() && text.starts_with(['~', '$']) {
        let expected = "a usable path: variables and ~user are not expanded, and ~ needs a home directory; write the absolute path";
        return Err(bad(&text, expected));
    }
    let base = match origin {
        Origin::File { path: file, .. } if !is_stream(file) => file.parent(),
        _ => None,
    };
    Ok(match base.filter(|base| !base.as_os_str().is_empty()) {
        Some(base) => base.join(path).components().collect(),
        None => path,
    })
}

/// Whether `file` is standard input or a shell's `<(...)`, which have no directory.
fn is_stream(file: &Path) -> bool {
    ["/dev/stdin", "/dev/fd", "/proc"].iter().any(|prefix| file.starts_with(prefix))
}
