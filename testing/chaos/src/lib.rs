//! Injects faults into real `rdb-server` processes under load and checks what the clients observed.
//!
//! | Module | Provides |
//! |---|---|
//! | [`faults`] | the faults and their recovery targets, one file each |
//! | [`schedule`] | the order of faults, derived from a seed |
//! | [`load`], [`redis`] | gRPC and Redis workloads that follow membership changes |
//! | [`placed`] | sharded namespaces that split and move during the faults |
//! | [`run`] | the main loop and the final checks |
//! | [`control`], [`etcd`] | tests of the harness itself |
//! | [`heal`] | convergence after a long partition |
//! | [`testbed`], [`netns`], [`disks`], [`run_dir`] | the cluster with its network, disks and directory |
//!
//! Invariants:
//! - A seed gives the same schedule on every machine. A fault that the machine does not support is
//!   reported as skipped and never counts as passed.
//! - Processes, mounts and network namespaces are released on drop: at exit, on Ctrl-C and on a
//!   panic. If the harness is killed with SIGKILL, the next run cleans up.
//! - The integration tests use the same workload and checkers, so [`control`] validates those too.

pub mod control;
pub mod disks;
pub mod etcd;
pub mod faults;
pub mod heal;
pub mod load;
pub mod netns;
pub mod placed;
mod redis;
pub mod run;
pub mod run_dir;
pub mod schedule;
pub mod testbed;
