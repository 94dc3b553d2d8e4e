//! What the cluster and its namespace accept. The reader checks each key against this, so a dry run lists the same keys
//! as an import.

use super::reply::Failure;
use crate::exit::Error;
use crate::text;
use rdb_client::Client;
use rdb_proto::backup::InspectResponse;
use rdb_proto::kv::Mode;
use rdb_server::config::LimitsConfig;
use rdb_types::Reason;
use rdb_types::collection::{self, Kind};
use rdb_types::grant::{Grant, Keys, Level};

/// The backup format from which a cluster holds collections.
const COLLECTIONS_FORMAT: u32 = 2;

pub(super) struct Target {
    pub(super) limits: InspectResponse,
    is_eventual: bool,
}

impl Target {
    /// Returns the target, and warnings about copying `source_keys` keys to it. A dry run needs no cluster.
    pub(super) async fn inspect(
        client: &Client,
        namespace: &str,
        source_keys: Option<u64>,
        dry_run: bool,
    ) -> Result<(Target, Vec<String>), Error> {
        let limits = match client.inspect_restore(Vec::new()).await {
            Ok(limits) => limits,
            // A store of release 0.1.0.
            Err(error) if error.code == tonic::Code::Unimplemented => default_limits(1),
            Err(_) if dry_run => {
                let note = "no store reported its limits, so this assumes the default ones and a strong namespace";
                let target =
                    Target { limits: default_limits(COLLECTIONS_FORMAT), is_eventual: false };
                return Ok((target, vec![note.to_owned()]));
            }
            Err(error) => return Err(error.into()),
        };
        let found = match client.describe_namespace(namespace).await {
            Err(error) if error.reason == Some(Reason::NamespaceNotFound) => Default::default(),
            found => found?,
        };
        let mut notes = Vec::new();
        if found.keys > 0 {
            notes.push(format!(
                "namespace {namespace} already has {}; those that the source has are overwritten, and the others stay",
                super::keys(found.keys)
            ));
        }
        if found.policies.is_some_and(|it| it.ttl_ms > 0) {
            notes.push(format!(
                "keys without an expiry get the default TTL of namespace {namespace}"
            ));
        }
        let quota = found.quota.unwrap_or_default();
        let effect =
            if quota.evicts() { "evicts keys beyond that" } else { "the import fails there" };
        let quota_note = |limit: String| {
            format!(
                "namespace {namespace} may hold only {limit}, and {effect}: see `flaredb ns update --help`"
            )
        };
        if quota.max_keys > 0 && found.keys + source_keys.unwrap_or(0) > quota.max_keys {
            notes.push(quota_note(super::keys(quota.max_keys)));
        }
        if quota.max_bytes > 0 {
            notes.push(quota_note(format!("{} bytes", quota.max_bytes)));
        }
        // A store of release 0.1.0 has no tokens.
        let token = client.auth_status().await.ok().and_then(|status| status.caller);
        notes.extend(token.and_then(|token| missing_grant(&token.grants, namespace)));
        Ok((Target { limits, is_eventual: found.mode == Mode::Eventual as i32 }, notes))
    }

    /// `key` may be only the start of one that has `length` bytes.
    pub(super) fn check_key(&self, key: &[u8], length: u64) -> Result<(), String> {
        let limit = self.limits.max_key_bytes;
        match length {
            0 => Err("the key is empty".to_owned()),
            _ if length > limit => {
                Err(format!("the key has {length} bytes, and limits.max_key is {limit}"))
            }
            _ if key.starts_with(collection::PREFIX) => {
                Err("the key's prefix is reserved".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Returns the length if a value may have it.
    pub(super) fn check_value(&self, length: u64) -> Result<u64, Failure> {
        match self.limits.max_value_bytes {
            limit if length > limit => Err(Failure::Key(format!(
                "the value has {length} bytes, and limits.max_value is {limit}"
            ))),
            _ => Ok(length),
        }
    }

    /// The kind of a key, from the reply to `TYPE`.
    pub(super) fn kind_of(&self, name: &[u8]) -> Result<Kind, Failure> {
        let mut kinds = Kind::ALL.into_iter().filter(|it| *it != Kind::Row);
        let why = match kinds.find(|it| it.as_str().as_bytes() == name) {
            None if name == b"none" => return Err(Failure::Gone),
            None => format!("FlareDB does not have the type {}", text::cell(name)),
            Some(Kind::String) => return Ok(Kind::String),
            Some(kind) if self.limits.max_format < COLLECTIONS_FORMAT => {
                format!("a {} needs a newer release on every store", kind.as_str())
            }
            Some(kind) if self.is_eventual && !kind.merges() => {
                format!("a {} needs a strong namespace", kind.as_str())
            }
            Some(kind) => return Ok(kind),
        };
        Err(Failure::Key(why))
    }
}

/// A warning, unless one of the grants allows writing any key of the namespace.
fn missing_grant(grants: &[String], namespace: &str) -> Option<String> {
    let mut grants = grants.iter().filter_map(|grant| grant.parse::<Grant>().ok());
    (!grants.any(|grant| grant.allows(Level::Write, namespace, Keys::Prefix(&[])))).then(|| {
        format!("the token lacks the grant write:{namespace}, and the import fails at the first key that it may not write")
    })
}

fn default_limits(max_format: u32) -> InspectResponse {
    let limits = LimitsConfig::default();
    InspectResponse {
        lost: Default::default(),
        max_key_bytes: limits.max_key.as_bytes(),
        max_value_bytes: limits.max_value.as_bytes(),
        max_request_bytes: limits.max_request.as_bytes(),
        max_format,
        max_replicas: 0,
        targets: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_cannot_write_every_key_gets_a_warning() {
        let warns = |grant: &str| missing_grant(&[grant.to_owned()], "shop").is_some();
        assert_eq!(["root", "write:*", "admin:shop"].map(warns), [false; 3]);
        assert_eq!(["read:shop", "write:shop/a", "write:other"].map(warns), [true; 3]);
    }

    #[test]
    fn a_type_that_the_cluster_lacks_is_named() {
        let old = Target { limits: default_limits(1), is_eventual: false };
        assert_eq!(old.kind_of(b"string"), Ok(Kind::String));
        assert_eq!(old.kind_of(b"none"), Err(Failure::Gone));
        for (name, why) in [("ReJSON-RL", "the type ReJSON-RL"), ("hash", "newer release")] {
            let failure = old.kind_of(name.as_bytes());
            assert!(matches!(&failure, Err(Failure::Key(it)) if it.contains(why)), "{failure:?}");
        }
    }
}
