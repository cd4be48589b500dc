//! A load generator for Kuma-compatible control planes. It simulates thousands of proxies in one
//! process, each with its own TLS connection and ADS stream.
//!
//! - [`scenario`] reads the scenario file. [`topology`] says which proxy reaches which service, and
//!   so which proxies a change affects.
//! - [`proxy`] is the task of one proxy, and [`ads`] its xDS state. [`names`] and [`wire`] read
//!   fields without decoding whole resources.
//! - `installed` has the mesh that Ikada installs, and what `ikada-dp` adds to the protocol.
//! - [`changes`] tracks when each proxy acknowledged a change.
//! - [`fleet`] holds all proxies, `steps` runs the scenario, and [`report`] prints the results.

pub mod ads;
pub mod api;
pub mod changes;
pub mod fleet;
mod installed;
mod messages;
pub mod names;
mod node;
pub mod proxy;
pub mod report;
pub mod scenario;
mod steps;
pub mod topology;
pub mod transport;
pub mod usage;
pub mod wire;
