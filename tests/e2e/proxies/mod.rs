//! Sidecars and gateways: configuration delivery, health and administration.

mod delivery;
mod envoy_admin;
mod fleet;
mod gateway;
mod health;
mod load_generator;
pub mod mesh;
mod probes;
mod reachable;
