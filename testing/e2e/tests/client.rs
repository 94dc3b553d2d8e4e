//! Tests `rdb-client` against mock stores. These tests start no process.

mod batching;
mod conversions;
mod eventual;
mod retries;
mod scans;
mod switches;
