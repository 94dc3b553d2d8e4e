//! JSON types for membership.

use super::Digits;
use rdb_proto::{admin, convert};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The current and former members, by store id.
#[derive(Debug, Serialize, ToSchema)]
pub struct Members {
    cluster_id: String,
    members: Vec<Member>,
}

/// A member of the cluster.
#[derive(Debug, Serialize, ToSchema)]
pub struct Member {
    store_id: u32,
    address: String,
    http_address: String,
    version: String,
    /// `joining`, `up`, `leaving` or `removed`.
    state: &'static str,
    /// The requested role, which is in effect once nothing is pending.
    non_voting: bool,
    reachable: bool,
    /// The Unix time since which no store has heard from it; 0 if it responds or was drained.
    silent_since_ms: Digits,
    /// What its join, removal or change of role is waiting for.
    pending: Vec<String>,
    /// Empty if it has none.
    zone: String,
    /// The number of replicas that it holds; 0 if it does not respond.
    regions: u32,
    /// The number of regions that it leads.
    leaders: u32,
}

/// A removal that has begun, or would begin.
#[derive(Debug, Serialize, ToSchema)]
pub struct Removal {
    /// The store before the request.
    member: Member,
    /// Stores that the removal does not wait for.
    missing: Vec<u32>,
    warnings: Vec<String>,
}

/// The role to give a store.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Role {
    pub non_voting: bool,
}

/// A change of role that has begun.
#[derive(Debug, Serialize, ToSchema)]
pub struct RoleChange {
    pub warnings: Vec<String>,
}

impl From<admin::ListMembersResponse> for Members {
    fn from(it: admin::ListMembersResponse) -> Members {
        Members {
            cluster_id: it.cluster_id,
            members: it.members.into_iter().map(Member::from).collect(),
        }
    }
}

impl From<admin::MemberInfo> for Member {
    fn from(it: admin::MemberInfo) -> Member {
        Member {
            state: convert::member_state_name(it.state()),
            store_id: it.store_id,
            address: it.address,
            http_address: it.http_address,
            version: it.version,
            non_voting: it.non_voting,
            reachable: it.reachable,
            silent_since_ms: it.silent_since_ms.into(),
            pending: it.pending,
            zone: it.zone,
            regions: it.regions,
            leaders: it.leaders,
        }
    }
}

impl From<admin::RemoveMemberResponse> for Removal {
    fn from(it: admin::RemoveMemberResponse) -> Removal {
        Removal {
            member: it.member.unwrap_or_default().into(),
            missing: it.missing,
            warnings: it.warnings,
        }
    }
}
