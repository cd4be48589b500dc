//! Real processes, real Envoys.

mod cluster;
mod cluster_settings;
mod corpus_functions;
mod delivery;
mod envoy_admin;
mod examples;
mod health;
mod hostile;
mod identities;
mod lifecycle;
mod membership;
mod mesh;
mod moving;
mod observability;
mod policies;
mod probes;
mod recordings;
mod resilience;
mod rotation;
mod sync;
mod telemetry;
mod thirty;
mod transparent;
mod zone_faults;
mod zone_traffic;
mod zone_trust;
