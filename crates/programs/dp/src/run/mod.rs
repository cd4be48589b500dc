//! `ikada-dp run`: the life of a proxy, from its first Envoy through reloads to its stop.
//!
//! The `runner` starts one Envoy after another. `prepare` starts the parts that each one needs,
//! and `supervise` watches it. In a reload, the new program makes its `check`, `handover` replaces
//! this program, and `takeover` replaces the Envoy.
//!
//! It may handle signals, execute the next program, tell systemd, and use the sockets and files of
//! a reload or a drain. It decides when each part starts and stops, but no xDS message.

mod check;
mod configs;
pub mod drain;
pub mod handover;
mod machine;
mod metrics_certificate;
pub mod pod;
mod prepare;
mod runner;
mod supervise;
mod takeover;
mod warnings;

pub use handover::ReloadStep;
pub use pod::PodSettings;
pub use runner::run;

use crate::{plan::PlanSettings, services::rate_limit::RateLimitSettings};
use ikada_log::LogArgs;
use std::{net::SocketAddr, path::PathBuf, time::Duration};

pub struct RunSettings {
    pub plan: PlanSettings,
    pub services: ServiceSettings,
    pub envoy: EnvoySettings,
    /// It is `None` for the proxy of a machine.
    pub pod: Option<PodSettings>,
    pub work_dir: Option<PathBuf>,
    pub hot_restart: bool,
    pub reload_step: Option<ReloadStep>,
    pub watch_application: bool,
    /// The proxy does not start unless the CNI plugin has installed the Pod's rules.
    pub require_rules: bool,
    /// The flags of this program's own log.
    pub log: LogArgs,
}

pub struct ServiceSettings {
    /// How often the documents that Envoy serves are fetched.
    pub refresh_interval: Duration,
    pub dns_upstream: Vec<SocketAddr>,
    pub logs_dns_queries: bool,
    pub rate_limit: Option<RateLimitSettings>,
}

/// How each Envoy is started and stopped.
pub struct EnvoySettings {
    /// It may be a bare name.
    pub binary: PathBuf,
    pub concurrency: u32,
    pub log_level: String,
    pub component_log_level: Option<String>,
    pub drain_time: Duration,
    pub hang_timeout: Duration,
    /// How long the old Envoy of a reload keeps its connections.
    pub linger: Duration,
}
