//! Real processes, real Envoys.

mod cluster;
mod health;
mod hostile;
mod identities;
mod lifecycle;
mod mesh;
mod moving;
mod observability;
mod policies;
mod probes;
mod recordings;
mod rotation;
mod thirty;
