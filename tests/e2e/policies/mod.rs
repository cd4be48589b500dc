//! What policies do to real traffic.

mod kinds;
mod legacy;
mod own_fields;
mod protections;
mod resilience;
mod telemetry;
mod traffic;
