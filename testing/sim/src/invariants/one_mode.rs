//! Each epoch of a namespace in a region has one mode, on every replica's disk and in every receipt.

use rdb_types::{Mode, NamespaceId, RegionId, StoreId};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "one mode per epoch";

/// The mode of a namespace in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochMode {
    /// The mode.
    pub mode: Mode,
    /// Whether the namespace is being sealed, and so accepts no writes.
    pub sealing: bool,
}

/// A region, a namespace and an epoch.
pub type EpochKey = (RegionId, NamespaceId, u64);

/// The first observed mode of each epoch.
#[derive(Default)]
pub struct Modes(BTreeMap<EpochKey, (EpochMode, StoreId)>);

impl Modes {
    /// Records a replica's mode in an epoch. Returns whether the epoch is new.
    ///
    /// # Errors
    /// Another replica had a different mode in that epoch.
    pub fn record(
        &mut self,
        scope: EpochKey,
        epoch_mode: EpochMode,
        store: StoreId,
    ) -> Result<bool, String> {
        let mut first = false;
        let (known, by) = *self.0.entry(scope).or_insert_with(|| {
            first = true;
            (epoch_mode, store)
        });
        if known == epoch_mode {
            return Ok(first);
        }
        let (region, namespace, epoch) = scope;
        Err(format!(
            "epoch {epoch} of namespace {namespace} in region {region} is {known:?} at store {by} and {epoch_mode:?} at store {store}"
        ))
    }

    /// Checks the mode in a receipt.
    ///
    /// # Errors
    /// The epoch has a different mode, or a write was acknowledged during a seal.
    pub fn served(
        &self,
        scope: EpochKey,
        mode: Mode,
        wrote: bool,
        store: StoreId,
    ) -> Result<(), String> {
        let (region, namespace, epoch) = scope;
        match self.0.get(&scope) {
            // A namespace that was never switched has no row before its first write.
            None => Ok(()),
            Some((epoch_mode, _)) if epoch_mode.mode != mode => Err(format!(
                "store {store} served epoch {epoch} of namespace {namespace} in region {region} as {mode}, but the epoch is {}",
                epoch_mode.mode
            )),
            Some((epoch_mode, _)) if epoch_mode.sealing && wrote => Err(format!(
                "store {store} acknowledged a write in epoch {epoch} of namespace {namespace} in region {region}, in which it was being sealed"
            )),
            Some(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_two_modes_in_one_epoch() {
        let (one, two) = (StoreId::new(1).unwrap(), StoreId::new(2).unwrap());
        let scope = (RegionId(2), NamespaceId(5), 3);
        let epoch_mode = |mode, sealing| EpochMode { mode, sealing };
        let mut modes = Modes::default();
        assert_eq!(modes.record(scope, epoch_mode(Mode::Eventual, true), one), Ok(true));
        assert_eq!(modes.record(scope, epoch_mode(Mode::Eventual, true), two), Ok(false));
        assert!(modes.record(scope, epoch_mode(Mode::Strong, false), two).is_err());
        modes.served(scope, Mode::Eventual, false, one).unwrap();
        assert!(modes.served(scope, Mode::Eventual, true, one).is_err());
        assert!(modes.served(scope, Mode::Strong, false, one).is_err());
    }
}
