//! Starts Ikada's real programs for the end-to-end tests, the demos, the benchmarks and the chaos
//! tests. Each process stops when the value that owns it is dropped.
//!
//! | To get | Use |
//! |---|---|
//! | A node | [`Node::start`], or [`NodeConfig`] for another program or other defaults |
//! | A Raft cluster | [`Cluster::start`], or [`cluster::form`] for nodes that differ |
//! | A global and its zones | [`Global::start`] and [`Global::zone`] |
//! | A sidecar | [`Sidecar::start`], or [`stock::StockEnvoy`] for an Envoy without `ikada-dp` |
//! | A machine with its own network | [`machines::Machine`] |
//! | Applications and requests | [`apps`] and [`Traffic`] |
//! | A wait | [`wait_until`], or the [`Wait`] behind it for a loop that keeps state |
//!
//! A new cluster gets the mesh `default` with the labels and initial policies of an installation.
//! [`resources::mesh`] adds the mTLS of `ikada-cp init`. A test of Kuma's behaviour or of an older
//! mesh asks for [`KUMA_DEFAULT_MESH`] and [`resources::kuma_mesh`].
//!
//! This crate uses nothing above the layer `domain`, so it compiles beside the control plane.

mod api;
pub mod apps;
pub mod cluster;
pub mod collector;
mod ctl;
pub mod machines;
mod node;
mod process;
pub mod resources;
mod sidecar;
pub mod stock;
mod traffic;
mod wait;
mod zones;

pub use api::{Api, ApiAnswer, api_url, init, path_of, shows};
pub use cluster::{Cluster, RAFT_TIMING};
pub use ctl::{ctl, ctl_ok, ikadactl};
pub use ikada_testkit::{envoy, find_envoy, free_port, program, workspace};
pub use node::{INSTALLED_MESH, KUMA_DEFAULT_MESH, NO_DEFAULT_MESH, Node, NodeConfig, Ports};
pub use process::{Process, Program};
pub use sidecar::Sidecar;
pub use traffic::{Traffic, answers};
pub use wait::{WAIT_LIMIT, Wait, wait_until};
pub use zones::{Global, Zone};
