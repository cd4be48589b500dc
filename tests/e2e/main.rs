//! End-to-end tests of the real programs with real Envoys. Each folder has one subject, and
//! `ikada-harness` starts the processes.

mod access;
mod cli;
mod cluster;
mod kuma;
mod machines;
mod manual;
mod monitoring;
mod mtls;
mod node;
mod policies;
mod proxies;
mod support;
mod zones;
