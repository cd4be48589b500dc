//! The relay of `ikada-dp`: one state machine between a proxy's Envoys, a node and the disk.
//!
//! [`SidecarRelay::handle`] takes a [`RelayEvent`] with its time, and returns the [`RelayAction`]s
//! that follow. Nothing else changes the relay. It has no socket, file, task, clock or random
//! source, so the same events give the same actions.
//!
//! | Module | Decides |
//! |---|---|
//! | `machine` | Which Envoys have a session, and what a reload or a restart passes on |
//! | `session` | The order in which one Envoy's messages pass the next four modules |
//! | `state` | Which resources Envoy gets, and when the node gets an ACK or a NACK |
//! | `holding` | Whether connections wait in the library or in the detour |
//! | `modules` | When a listener with Rego modules counts as accepted |
//! | `listeners` | The form of each listener, and the permissions of each filter chain |
//! | `confirm` | When new permissions may be ACKed |
//! | `saving` | When the saved configuration is written or removed |
//! | `streams` | Which open streams the newest permissions deny |
//! | `takeover` | Whether a new Envoy has accepted all that the old one serves |
//! | `certificate` | Whether the proxy's certificate is overdue |
//!
//! Users select log lines by target, so each one has a fixed target of `ikada_dp`.

mod certificate;
mod confirm;
mod events;
mod features;
mod holding;
mod listeners;
mod machine;
mod modules;
mod names;
mod saved;
mod saving;
mod session;
mod state;
mod streams;
mod takeover;
pub mod wire;

pub use certificate::{CertificateState, CertificateStatus};
pub use confirm::PREDECESSOR_TIMEOUT;
pub use events::{
    ActiveCluster, ConnectionClosing, DiskOrder, DiskOutcome, EnvoyRole, FallbackSource,
    FirewallEvent, HoldEvent, ModulesOutcome, NodeFeatures, RelayAction, RelayEvent, RelayTime,
    RemovalReason, SessionAction, SessionEvent, SessionWarning,
};
pub use listeners::{ListenerStage, ListenerStart};
pub use machine::{RelayStart, SidecarRelay};
pub use saved::SavedConfiguration;
pub use saving::FLUSH_TIMEOUT;
pub use session::EnvoySession;
pub use state::{
    CatalogueError, FirewallList, FirewallRules, LoadProgress, RelayState, WARMING_TICK,
};
pub use streams::{StreamDecisions, StreamFault, StreamVerdict};
pub use takeover::{ActiveConfig, RELOAD_GATE};

/// The target of the lines about a first use, which `ikada-dp` also writes.
pub const FIRST_USE_LOG_TARGET: &str = "ikada_dp::first_use";

/// Property tests try the same cases in every run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    proptest::test_runner::Config {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..Default::default()
    }
}
