//! Tests across commands: replies compared with Valkey, large collections, and storage costs.

mod differential;
mod large;
mod ordered_costs;
