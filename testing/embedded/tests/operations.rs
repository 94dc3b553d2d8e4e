//! Tests metrics, logs, start-up errors and the files in `deploy/`.

mod configuration;
mod deploy;
mod http_limit;
mod log_reader;
mod scrape;
mod story;
mod tampered;
