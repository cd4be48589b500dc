//! Sidecars and gateways: configuration delivery, health and administration.

mod delivery;
mod envoy_admin;
mod fleet;
mod gateway;
mod health;
pub mod mesh;
mod probes;
mod reachable;
