//! Tests metrics, logs, shutdown, systemd integration and the files in `deploy/`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test may stop at what it did not expect"
)]
#![allow(clippy::print_stdout, reason = "what was measured is worth reading")]

#[path = "test_operations/configuration.rs"]
mod configuration;
#[path = "test_operations/deploy.rs"]
mod deploy;
#[path = "test_operations/health_watch.rs"]
mod health_watch;
#[path = "test_operations/leaving.rs"]
mod leaving;
#[path = "test_operations/log_level.rs"]
mod log_level;
#[path = "test_operations/log_reader.rs"]
mod log_reader;
#[path = "test_operations/memory.rs"]
mod memory;
#[path = "test_operations/scrape.rs"]
mod scrape;
#[path = "test_operations/service_manager.rs"]
mod service_manager;
#[path = "test_operations/story.rs"]
mod story;
mod support;
#[path = "test_operations/tampered.rs"]
mod tampered;
