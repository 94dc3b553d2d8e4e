//! Tests health checks, log levels, the memory budget, shutdown and systemd integration.

mod health_watch;
mod leaving;
mod log_level;
mod memory;
mod service_manager;
