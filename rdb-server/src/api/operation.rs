//! The list of operations, and the properties that admission and retries depend on.

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Get,
    Put,
    Delete,
    CompareAndSwap,
    Scan,
    Watch,
    CreateNamespace,
    UpdateNamespace,
    DeleteNamespace,
    DescribeNamespace,
    ListNamespaces,
    ReplicationStatus,
    GetMode,
    ListNamespaceModes,
    UpdateNamespaceMode,
    ListConflicts,
    RestoreConflict,
    DismissConflicts,
    CreateBackup,
    ConfirmBackup,
    InspectRestore,
    Restore,
    Scrub,
    ClusterStatus,
    TransferLeader,
    Reload,
    SetLogLevel,
    AdvanceClock,
    Join,
    ListMembers,
    RemoveMember,
    SetMemberRole,
    Readiness,
    Metrics,
}

impl Operation {
    /// The name in logs and in the `method` label of request metrics.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Get => "Get",
            Self::Put => "Put",
            Self::Delete => "Delete",
            Self::CompareAndSwap => "CompareAndSwap",
            Self::Scan => "Scan",
            Self::Watch => "Watch",
            Self::CreateNamespace => "CreateNamespace",
            Self::UpdateNamespace => "UpdateNamespace",
            Self::DeleteNamespace => "DeleteNamespace",
            Self::DescribeNamespace => "DescribeNamespace",
            Self::ListNamespaces => "ListNamespaces",
            Self::ReplicationStatus => "ReplicationStatus",
            Self::GetMode => "GetMode",
            Self::ListNamespaceModes => "ListNamespaceModes",
            Self::UpdateNamespaceMode => "UpdateNamespaceMode",
            Self::ListConflicts => "ListConflicts",
            Self::RestoreConflict => "RestoreConflict",
            Self::DismissConflicts => "DismissConflicts",
            Self::CreateBackup => "CreateBackup",
            Self::ConfirmBackup => "ConfirmBackup",
            Self::InspectRestore => "InspectRestore",
            Self::Restore => "Restore",
            Self::Scrub => "Scrub",
            Self::ClusterStatus => "ClusterStatus",
            Self::TransferLeader => "TransferLeader",
            Self::Reload => "Reload",
            Self::SetLogLevel => "SetLogLevel",
            Self::AdvanceClock => "AdvanceClock",
            Self::Join => "Join",
            Self::ListMembers => "ListMembers",
            Self::RemoveMember => "RemoveMember",
            Self::SetMemberRole => "SetMemberRole",
            Self::Readiness => "Readiness",
            Self::Metrics => "Metrics",
        }
    }

    /// Whether this is a key-value operation.
    pub(super) fn accesses_keys(self) -> bool {
        matches!(
            self,
            Self::Get | Self::Put | Self::Delete | Self::CompareAndSwap | Self::Scan | Self::Watch
        )
    }

    /// Whether it reads or writes this store's data, which a joining or leaving store must not do.
    pub(super) fn needs_replica(self) -> bool {
        self.accesses_keys()
            || matches!(
                self,
                Self::RestoreConflict | Self::CreateBackup | Self::Restore
            )
    }

    /// Whether a retry is safe after an unknown outcome, without a request id.
    ///
    /// A deleted namespace may have been recreated by the time of the retry. A restore that is
    /// retried on another store may write its values again. A retried dismissal may remove newer
    /// conflicts.
    pub(super) fn is_idempotent(self) -> bool {
        !matches!(
            self,
            Self::Put
                | Self::Delete
                | Self::CompareAndSwap
                | Self::DeleteNamespace
                | Self::RestoreConflict
                | Self::DismissConflicts
        )
    }
}
