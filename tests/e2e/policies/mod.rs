//! What policies do to real traffic.

mod kinds;
mod legacy;
mod modes;
mod own_fields;
mod protections;
mod resilience;
mod route_rules;
mod telemetry;
mod traffic;
