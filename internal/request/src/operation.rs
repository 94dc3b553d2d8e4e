//! The list of operations, and the properties that authorization, admission and retries depend on.

use rdb_types::Level::{Admin, Read, Write};
use rdb_types::{Keys, Level, NamespaceName};

/// The authorization that an operation requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// No token.
    Nothing,
    /// With TLS, the certificate of [`Call::store_id`].
    Store,
    /// A valid token, with any grants.
    AnyToken,
    /// `monitor`, or any grant on the namespace. Only for its settings and statistics.
    AnyGrantOrMonitor,
    /// Any grant on the namespace. Each key needs its own check.
    AnyGrant,
    /// This level on all of [`Call::keys`].
    Keys(Level),
    /// `admin:*`, for what would let the admin of one namespace escape its quota.
    AdminOfAll,
    /// `monitor` or `root`.
    Monitor,
    /// `root`.
    Root,
}

macro_rules! operations {
    ($($name:ident: $need:expr $(, $audited:ident)?;)*) => {
        /// The kind of a request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Operation { $(#[doc = concat!("Needs `", stringify!($need), "`.")] $name,)* }

        impl Operation {
            /// The name in logs and in the `method` label of request metrics.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            /// The authorization that it requires.
            pub fn need(self) -> Need {
                match self { $(Self::$name => $need,)* }
            }

            fn is_audited(self) -> bool {
                match self { $(Self::$name => !stringify!($($audited)?).is_empty(),)* }
            }
        }
    };
}

operations! {
    Get: Need::Keys(Read);
    Put: Need::Keys(Write);
    Delete: Need::Keys(Write);
    CompareAndSwap: Need::Keys(Write);
    Scan: Need::Keys(Read);
    Watch: Need::Keys(Read);
    Publish: Need::Keys(Write);
    Subscribe: Need::Keys(Read);
    Batch: Need::AnyToken;
    Txn: Need::AnyGrant;
    Connect: Need::AnyToken;
    UseNamespace: Need::AnyGrant;
    CreateNamespace: Need::Keys(Admin), audited;
    UpdateNamespace: Need::Keys(Admin), audited;
    DeleteNamespace: Need::Keys(Admin), audited;
    SetQuota: Need::AdminOfAll, audited;
    DescribeNamespace: Need::AnyGrantOrMonitor;
    ListNamespaces: Need::AnyToken;
    ReplicationStatus: Need::AnyGrantOrMonitor;
    GetMode: Need::AnyGrantOrMonitor;
    ListNamespaceModes: Need::AnyToken;
    UpdateNamespaceMode: Need::Keys(Admin), audited;
    ListConflicts: Need::Keys(Read);
    RestoreConflict: Need::Keys(Write), audited;
    DismissConflicts: Need::Keys(Write), audited;
    CreateBackup: Need::Root, audited;
    BackUpNamespace: Need::Keys(Read), audited;
    ArchiveAll: Need::Root;
    ArchiveNamespace: Need::Keys(Read);
    ConfirmBackup: Need::Root, audited;
    ReportArchive: Need::Root;
    ReportNamespaceArchive: Need::Keys(Read);
    ForgetArchive: Need::AnyToken, audited;
    ReadLimits: Need::AnyToken;
    RecordImport: Need::Keys(Write);
    RecordExport: Need::Keys(Read);
    InspectRestore: Need::AdminOfAll;
    Restore: Need::AdminOfAll, audited;
    Scrub: Need::Keys(Admin);
    ListSlowRequests: Need::Monitor;
    ListOwnSlowRequests: Need::AnyToken;
    ResetSlowLog: Need::Root, audited;
    StoreReport: Need::Monitor;
    ListClients: Need::Monitor;
    KillClients: Need::Root, audited;
    MonitorCommands: Need::Root, audited;
    ResetStatistics: Need::Root, audited;
    PauseClients: Need::Root, audited;
    ChangeSettings: Need::Root, audited;
    ShowScript: Need::Root;
    SaveFile: Need::Root, audited;
    ShutDown: Need::Root, audited;
    MovePrimary: Need::Root, audited;
    Routing: Need::AnyToken;
    ClusterStatus: Need::Monitor;
    ListEvents: Need::Monitor;
    ListNamespaceEvents: Need::AnyToken;
    TransferLeader: Need::Root, audited;
    Reload: Need::Root, audited;
    SetLogLevel: Need::Root, audited;
    AdvanceClock: Need::Root, audited;
    Join: Need::Store, audited;
    ListMembers: Need::Monitor;
    RemoveMember: Need::Root, audited;
    SetMemberRole: Need::Root, audited;
    EnablePlacement: Need::Root, audited;
    SetPlacementPaused: Need::Root, audited;
    PreferZones: Need::Root, audited;
    SetDatabases: Need::Root, audited;
    SetReplicas: Need::Keys(Admin), audited;
    ShardNamespace: Need::Keys(Admin), audited;
    SplitNamespace: Need::Keys(Admin), audited;
    ListRegions: Need::Monitor;
    MoveReplica: Need::Root, audited;
    AuthStatus: Need::AnyToken;
    EnableAuth: Need::Root, audited;
    CreateToken: Need::Root, audited;
    RotateToken: Need::Root, audited;
    RevokeToken: Need::Root, audited;
    RestoreToken: Need::Root, audited;
    ListTokens: Need::Root;
    ChangeUsers: Need::Root, audited;
    Readiness: Need::Nothing;
    ReadinessDetails: Need::Monitor;
    Metrics: Need::Monitor;
    HttpRequest: Need::Nothing;
}

/// An operation and what it applies to.
pub struct Call<'a> {
    /// The kind of request.
    pub operation: Operation,
    /// The unvalidated name from the request, or `None` if the call is not about a single namespace.
    pub namespace: Option<&'a str>,
    /// All of the namespace, unless narrowed.
    pub keys: Keys<'a>,
    /// The store that asks to join.
    pub store_id: u32,
    /// The arguments, for the audit log.
    pub detail: Option<String>,
    /// Whether the audit log records it when it is allowed.
    pub is_audited: bool,
}

impl From<Operation> for Call<'_> {
    fn from(operation: Operation) -> Self {
        Call {
            operation,
            namespace: None,
            keys: Keys::Prefix(&[]),
            store_id: 0,
            detail: None,
            is_audited: operation.is_audited(),
        }
    }
}

impl<'a> Call<'a> {
    /// The namespace that the call means.
    pub fn name(&self) -> &'a str {
        name_of(self.namespace.unwrap_or_default())
    }

    /// Narrows the call to a key, or to the keys with a prefix.
    pub fn prefix(self, prefix: &'a [u8]) -> Self {
        Call { keys: Keys::Prefix(prefix), ..self }
    }

    /// Narrows the call to the keys with a prefix, or else to those from `start` to `end`.
    pub fn range(self, prefix: &'a [u8], start: &'a [u8], end: &'a [u8]) -> Self {
        match (prefix, start, end) {
            ([], [_, ..], _) | ([], _, [_, ..]) => Call { keys: Keys::Range(start, end), ..self },
            _ => self.prefix(prefix),
        }
    }

    /// Adds the arguments for the audit log.
    pub fn detail(self, detail: String) -> Self {
        Call { detail: Some(detail), ..self }
    }

    /// Leaves a call that changes nothing, such as a dry run, out of the audit log.
    pub fn audited_if(self, is_audited: bool) -> Self {
        Call { is_audited, ..self }
    }
}

/// The empty name means `default`.
pub fn name_of(namespace: &str) -> &str {
    if namespace.is_empty() { NamespaceName::DEFAULT } else { namespace }
}

impl Operation {
    /// This operation on a whole namespace.
    pub fn on(self, namespace: &str) -> Call<'_> {
        Call { namespace: Some(namespace), ..self.into() }
    }

    /// Whether this is a key-value operation.
    pub fn accesses_keys(self) -> bool {
        matches!(
            self,
            Self::Get
                | Self::Put
                | Self::Delete
                | Self::CompareAndSwap
                | Self::Scan
                | Self::Watch
                | Self::Txn
                | Self::UseNamespace
        )
    }

    /// Whether it reads or writes this store's data, which a joining or leaving store must not do.
    pub fn needs_replica(self) -> bool {
        self.accesses_keys()
            || matches!(
                self,
                Self::RestoreConflict
                    | Self::CreateBackup
                    | Self::BackUpNamespace
                    | Self::ArchiveAll
                    | Self::ArchiveNamespace
                    | Self::Restore
            )
    }

    /// Whether it needs current data or metadata. The others concern the store itself, or help to diagnose it.
    pub fn needs_disk(self) -> bool {
        !matches!(
            self,
            Self::Batch
                | Self::Connect
                | Self::ReadLimits
                | Self::ListSlowRequests
                | Self::ListOwnSlowRequests
                | Self::ResetSlowLog
                | Self::StoreReport
                | Self::ListClients
                | Self::KillClients
                | Self::PauseClients
                | Self::ChangeSettings
                | Self::ShutDown
                | Self::MonitorCommands
                | Self::ResetStatistics
                | Self::Routing
                | Self::ClusterStatus
                | Self::ReplicationStatus
                | Self::ListEvents
                | Self::ListNamespaceEvents
                | Self::ListMembers
                | Self::ListRegions
                | Self::Reload
                | Self::SetLogLevel
                | Self::AuthStatus
                | Self::Publish
                | Self::Subscribe
                | Self::Readiness
                | Self::ReadinessDetails
                | Self::Metrics
                | Self::HttpRequest
        )
    }

    /// Whether a retry is safe after an unknown outcome, without a request id.
    ///
    /// A deleted namespace may have been recreated by the time of the retry. A restore that is
    /// retried on another store may write its values again. A retried dismissal may remove newer
    /// conflicts.
    pub fn is_idempotent(self) -> bool {
        !matches!(
            self,
            Self::Put
                | Self::Delete
                | Self::CompareAndSwap
                | Self::Txn
                | Self::DeleteNamespace
                | Self::RestoreConflict
                | Self::DismissConflicts
        )
    }
}
