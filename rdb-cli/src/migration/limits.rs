//! What the cluster and its namespace accept. The reader checks each key against this, so a dry run lists the same keys
//! as an import.

use crate::cmd::import::collections::{MAX_ENTRY_FIELDS, check_size};
use crate::exit::Error;
use crate::text;
use rdb_client::Client;
use rdb_proto::backup::InspectResponse;
use rdb_proto::collections::{Element, element};
use rdb_proto::kv::Mode;
use rdb_proto::raft::Quota;
use rdb_server::config::LimitsConfig;
use rdb_types::Reason;
use rdb_types::collection::{self, Kind};
use rdb_types::grant::{Grant, Keys, Level};

#[derive(Clone, Default)]
pub(crate) struct Limits {
    pub(crate) cluster: InspectResponse,
    pub(super) is_eventual: bool,
    /// 0: none.
    pub(super) default_ttl_ms: u64,
    pub(crate) is_protected: bool,
    pub(crate) quota: Quota,
    pub(super) keyspace_events: String,
}

impl Limits {
    /// The limits of a strong namespace without policies.
    fn of(cluster: InspectResponse) -> Limits {
        Limits { cluster, ..Limits::default() }
    }

    /// Returns the limits, and warnings about copying `source_keys` keys to it. A dry run needs no cluster.
    pub(crate) async fn inspect(
        client: &Client,
        namespace: &str,
        source_keys: Option<u64>,
        dry_run: bool,
    ) -> Result<(Limits, Vec<String>), Error> {
        let limits = match client.inspect_restore(Vec::new()).await {
            Ok(limits) => limits,
            Err(_) if dry_run => {
                let note = "no store reported its limits, so this assumes the default ones and a strong namespace";
                return Ok((Limits::of(default_limits()), vec![note.to_owned()]));
            }
            Err(error) => return Err(error.into()),
        };
        let found = match client.describe_namespace(namespace).await {
            Err(error) if error.reason == Some(Reason::NamespaceNotFound) => Default::default(),
            found => found?,
        };
        let mut notes = Vec::new();
        let is_protected = found.policies.as_ref().is_some_and(|it| it.protect());
        let default_ttl_ms = found.policies.map_or(0, |it| it.ttl_ms.unsigned_abs());
        if default_ttl_ms > 0 {
            notes.push(format!(
                "keys without an expiry get the default TTL of namespace {namespace}"
            ));
        }
        let quota = found.quota.unwrap_or_default();
        let effect = if quota.evicts() {
            "evicts keys beyond that, also those that it has now"
        } else {
            "the import fails there"
        };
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
        let token = client.auth_status().await.ok().and_then(|status| status.caller);
        notes.extend(token.and_then(|token| missing_grant(&token.grants, namespace)));
        let is_eventual = found.mode == Mode::Eventual as i32;
        Ok((
            Limits {
                cluster: limits,
                is_eventual,
                default_ttl_ms,
                is_protected,
                quota,
                keyspace_events: found.keyspace_events,
            },
            notes,
        ))
    }

    pub(crate) fn check_key(&self, key: &[u8]) -> Result<(), String> {
        let (length, limit) = (key.len() as u64, self.cluster.max_key_bytes);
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
    pub(crate) fn check_value(&self, length: u64) -> Result<u64, String> {
        match self.cluster.max_value_bytes {
            limit if length > limit => {
                Err(format!("the value has {length} bytes, and limits.max_value is {limit}"))
            }
            _ => Ok(length),
        }
    }

    pub(crate) fn check_element(&self, key: &[u8], element: &Element) -> Result<(), String> {
        let checked = match &element.kind {
            Some(element::Kind::Entry(it)) if it.fields.len() > MAX_ENTRY_FIELDS => {
                Err(format!("it has more than {MAX_ENTRY_FIELDS} fields"))
            }
            _ => check_size(key, element, &self.cluster),
        };
        checked.map_err(|why| format!("an element is too large: {why}"))
    }

    /// The limits of what the namespace can hold. An eventual one keeps its lists and streams.
    pub(super) fn for_reading(&self) -> Limits {
        Limits { is_eventual: false, ..self.clone() }
    }

    /// The kind of a key, from the reply to `TYPE`.
    pub(crate) fn kind_of(&self, name: &[u8]) -> Result<Kind, String> {
        let why = match Kind::named(name) {
            None => format!("FlareDB does not have the type {}", text::cell(name)),
            Some(Kind::String) => return Ok(Kind::String),
            Some(kind) if self.is_eventual && !kind.merges() => {
                format!("a {} needs a strong namespace", kind.as_str())
            }
            Some(kind) => return Ok(kind),
        };
        Err(why)
    }
}

/// A warning, unless one of the grants allows writing any key of the namespace.
fn missing_grant(grants: &[String], namespace: &str) -> Option<String> {
    let mut grants = grants.iter().filter_map(|grant| grant.parse::<Grant>().ok());
    (!grants.any(|grant| grant.allows(Level::Write, namespace, Keys::Prefix(&[])))).then(|| {
        format!("the token lacks the grant write:{namespace}, and the import fails at the first key that it may not write")
    })
}

fn default_limits() -> InspectResponse {
    let limits = LimitsConfig::default();
    InspectResponse {
        max_key_bytes: limits.max_key.as_bytes(),
        max_value_bytes: limits.max_value.as_bytes(),
        max_request_bytes: limits.max_request.as_bytes(),
        ..Default::default()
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
        let limits = Limits::of(default_limits());
        assert_eq!(limits.kind_of(b"hash"), Ok(Kind::Hash));
        let failure = limits.kind_of(b"ReJSON-RL").unwrap_err();
        assert!(failure.contains("the type ReJSON-RL"), "{failure}");
    }
}
