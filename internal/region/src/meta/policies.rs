//! The commands that change the policies of an existing namespace, and the rules of `protect`.
//!
//! A request, a `CONFIG SET` and a directive all end as one of these commands, and each command ends in
//! [`MetaState::change_policies`]. Protection is checked there, in log order, so a change cannot slip past a concurrent
//! `--protect`.
//!
//! Invariant: a namespace evicts no more than it did when it became protected.

use super::namespaces::is_unchanged;
use super::{MetaState, Rows, not_found};
use rdb_proto::convert;
use rdb_proto::raft::{self, NamespaceRow, Quota};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;

impl MetaState {
    /// Replaces the row of a namespace with one that has other policies, unless its protection forbids them.
    fn change_policies(&mut self, new: NamespaceRow, is_checked: bool) -> Result<Rows, Error> {
        if is_checked {
            self.check_policies(&new)?;
        }
        let mut rows = Rows::new();
        self.put_namespace(&mut rows, new);
        Ok(rows)
    }

    pub(super) fn check_policies(&self, new: &NamespaceRow) -> Result<(), Error> {
        let old = self.existing(&new.name)?;
        let [before, after] = [old, new].map(|row| row.quota.unwrap_or_default());
        match old.is_protected() && after.evicts_more(&before) {
            true => Err(protected(&old.name, "start to evict keys, or evict more")),
            false => Ok(()),
        }
    }

    fn existing(&self, name: &str) -> Result<&NamespaceRow, Error> {
        self.namespace(name).ok_or_else(|| not_found(name))
    }

    /// Changes the selected policies of a namespace.
    pub fn update_namespace(
        &mut self,
        command: &raft::UpdateNamespaceCommand,
    ) -> Result<(NamespaceRow, Rows), Error> {
        let known = self.existing(&command.name)?.clone();
        let policies = updated_policies(&known, command)?;
        if is_unchanged(&known, &policies) {
            return Ok((known, Rows::new()));
        }
        if known.bounds().max_unreplicated.is_none() {
            self.check_unreplicated(Some(&policies), known.replicas)?;
        }
        let row = NamespaceRow { policies: Some(policies), ..known };
        self.change_policies(row.clone(), true).map(|rows| (row, rows))
    }

    /// Changes the given limits of a namespace.
    pub(crate) fn set_quota(&mut self, command: &raft::SetQuotaCommand) -> Result<Rows, Error> {
        let row = with_quota(self.existing(&command.namespace)?, command);
        self.change_policies(row, !crate::legacy::ignores_protection(command))
    }

    /// Fails if protection would reject the change now. A namespace that does not exist has none.
    pub fn check_quota(&self, command: &raft::SetQuotaCommand) -> Result<(), Error> {
        let row = self.namespace(&command.namespace);
        row.map_or(Ok(()), |row| self.check_policies(&with_quota(row, command)))
    }

    pub(crate) fn set_keyspace_events(
        &mut self,
        command: &raft::SetKeyspaceEvents,
    ) -> Result<Rows, Error> {
        let known = self.existing(&command.namespace)?.clone();
        self.change_policies(NamespaceRow { keyspace_events: command.classes, ..known }, true)
    }

    /// Fails if a namespace has the policy `protect`.
    pub fn check_unprotected(&self, name: &str) -> Result<(), Error> {
        match self.namespace(name).is_some_and(NamespaceRow::is_protected) {
            true => Err(protected(name, "be emptied or deleted")),
            false => Ok(()),
        }
    }
}

/// The policies of a namespace after an update.
///
/// # Errors
/// The update selects a policy that does not exist.
pub fn updated_policies(
    row: &raft::NamespaceRow,
    update: &raft::UpdateNamespaceCommand,
) -> Result<raft::Policies, Error> {
    let old = row.policies.clone().unwrap_or_default();
    let new = update.policies.clone().unwrap_or_default();
    convert::merge_policies(old, &new, &update.only).map_err(|name| {
        let names = rdb_proto::policies::selectable().join(", ");
        let text = format!("{name:?} is not a policy: use one of {names}");
        Error::invalid("only", text).outcome(Outcome::NotApplied)
    })
}

fn with_quota(row: &NamespaceRow, command: &raft::SetQuotaCommand) -> NamespaceRow {
    let old = row.quota.unwrap_or_default();
    let quota = Quota {
        max_bytes: command.max_bytes.unwrap_or(old.max_bytes),
        max_keys: command.max_keys.unwrap_or(old.max_keys),
        max_rate: command.max_rate.unwrap_or(old.max_rate),
        evict: command.evict.unwrap_or(old.evict),
        evict_order: command.evict.map_or(old.evict_order, |_| command.evict_order),
    };
    NamespaceRow { quota: (quota != Quota::default()).then_some(quota), ..row.clone() }
}

fn protected(name: &str, forbidden: &str) -> Error {
    let text = format!(
        "namespace {name} is protected, so it cannot {forbidden}; nothing was applied. To allow that, run `flaredb ns update {name} --no-protect`"
    );
    Error::new(Reason::Refused, text)
        .with("namespace", name)
        .with("protected", true)
        .outcome(Outcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;

    /// The tables with a protected `default` that has this quota.
    fn protected_with(quota: &raft::SetQuota) -> MetaState {
        let mut state = MetaState::default();
        state.init_cluster(&raft::BootstrapConfig::default());
        state.set_quota(&quota.clone().into()).unwrap();
        let policies = Some(raft::Policies { protect: Some(true), ..Default::default() });
        let (name, only) = ("default".to_owned(), vec!["protect".to_owned()]);
        state.update_namespace(&raft::UpdateNamespaceCommand { name, policies, only }).unwrap();
        state
    }

    fn quota((policy, keys, bytes): (&str, u64, u64)) -> raft::SetQuota {
        let (namespace, max_keys, max_bytes) = ("default".to_owned(), Some(keys), Some(bytes));
        let limits = raft::SetQuota { namespace, max_keys, max_bytes, ..Default::default() };
        limits.with_policy(policy).unwrap()
    }

    #[test]
    fn apply_rejects_exactly_the_changes_that_evict_more() {
        for (old, new, is_allowed) in [
            (("none", 0, 0), ("allkeys-lru", 0, 9), false),
            (("none", 0, 9), ("volatile-ttl", 0, 9), false),
            (("allkeys-lru", 0, 0), ("allkeys-lru", 9, 0), false),
            (("volatile-lru", 0, 9), ("allkeys-random", 0, 9), false),
            (("allkeys-lru", 5, 9), ("allkeys-lru", 6, 8), false),
            (("allkeys-lru", 5, 0), ("allkeys-lru", 0, 9), false),
            (("none", 0, 0), ("none", 1, 1), true),
            (("none", 0, 0), ("allkeys-lru", 0, 0), true),
            (("allkeys-lru", 5, 9), ("allkeys-lfu", 5, 10), true),
            (("allkeys-lru", 5, 9), ("volatile-lru", 5, 9), true),
            (("allkeys-lru", 5, 9), ("none", 1, 1), true),
        ] {
            let mut state = protected_with(&quota(old));
            let (before, command) = (state.clone(), quota(new).into());
            assert_eq!(state.check_quota(&command).is_ok(), is_allowed, "{old:?} to {new:?}");
            assert_eq!(state.set_quota(&command).is_ok(), is_allowed, "{old:?} to {new:?}");
            assert_eq!(state != before, is_allowed, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn an_entry_of_an_earlier_release_keeps_its_result() {
        let logged = raft::SetQuota { max_rate: Some(3), ..quota(("allkeys-lfu", 1, 2)) };
        let command = raft::SetQuotaCommand::decode(&*logged.encode_to_vec()).unwrap();
        let mut state = protected_with(&quota(("none", 0, 0)));
        state.set_quota(&command).unwrap();
        let it = state.namespace("default").unwrap().quota.unwrap();
        assert_eq!((it.policy(), it.max_keys, it.max_bytes, it.max_rate), ("allkeys-lfu", 1, 2, 3));
    }
}
