//! Turns a cluster status response into a diagnosis. Performs no I/O.
//!
//! `flaredb status`, `flaredb top` and `GET /v1/status` all use it, so they agree.
//!
//! | Module | Provides |
//! |---|---|
//! | [`view`], [`lag`] | one view of each region, namespace and switch; replication lag |
//! | [`regions`] | the replicas and moves of each region |
//! | [`sites`] | the stores of each zone, and the round trips and lag between zones |
//! | [`archives`] | the lag of continuous backups |
//! | [`verdict`], [`zones`] | problems and advice |
//! | [`json`] | the JSON document |
//! | [`text`] | sizes, durations, times and modes as text |

pub mod archives;
pub mod json;
pub mod lag;
pub mod regions;
pub mod sites;
pub mod text;
pub mod verdict;
pub mod view;
pub mod zones;
