//! Tells Prometheus which proxies to scrape: through Kuma's Monitoring Assignment Discovery Service
//! (MADS), and through HTTP service discovery.
//!
//! There is no background task. A request brings the `catalog` up to date, which recomputes only
//! the Dataplanes whose inputs have changed. A list's version is the hash of its content, so a
//! client that moves to another node is not sent what it has.
#![forbid(unsafe_code)]

mod catalog;
mod discovery;
mod formats;
mod request;
mod server;
#[cfg(test)]
mod tests;

pub use server::{HTTP_SD_PATH, MADS_PATH, Options, Server};
