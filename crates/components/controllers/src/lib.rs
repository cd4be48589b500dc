//! Controllers that run on the leader and maintain derived resources, such as MeshServices, virtual
//! IPs and host names.
//!
//! Each controller is a function from the `World` to operations. `changes` finds what a change
//! affects, `planner` runs the controllers for one mesh, and `leader` writes the result.

pub mod certificates;
mod changes;
mod collectors;
mod cross_mesh;
mod derived;
mod display_names;
mod effort;
mod hostnames;
mod identities;
mod ingresses;
mod kubernetes;
mod leader;
mod legacy;
mod legacy_vips;
mod mesh_services;
mod multi_zone;
mod plan;
mod planner;
mod proxy_facts;
pub mod service_insights;
mod settle;
mod stages;
mod synced_services;
mod tunnel_ends;
mod vips;
mod workloads;
mod writing;
pub mod zone_trusts;

pub use ingresses::{plan_ingresses, run_ingresses};
pub use leader::run_services;
pub use settle::settle;

use std::time::Duration;

/// Settings of what is derived from services.
#[derive(Clone, Debug)]
pub struct ServiceOptions {
    /// Own zone.
    pub zone: String,
    /// How long an empty MeshService stays.
    pub grace: Duration,
    /// MeshServices are made of the label `kuma.io/workload`, not of the tags of inbounds.
    pub by_workload: bool,
    /// CIDR of MeshServices' virtual IPs.
    pub cidr: String,
    /// CIDR of MeshExternalServices' virtual IPs.
    pub external_cidr: String,
    /// CIDR of MeshMultiZoneServices' virtual IPs.
    pub multi_zone_cidr: String,
    /// CIDR of legacy services' virtual IPs; `None` = they have none.
    pub legacy_cidr: Option<String>,
    /// `dnsServer.serviceVipEnabled`.
    pub service_vips: bool,
    /// `dnsServer.domain`.
    pub dns_domain: String,
}

/// The defaults of the settings.
impl Default for ServiceOptions {
    fn default() -> Self {
        ServiceOptions {
            zone: "default".into(),
            grace: Duration::from_secs(3600),
            by_workload: false,
            cidr: "241.0.0.0/8".into(),
            external_cidr: "242.0.0.0/8".into(),
            multi_zone_cidr: "243.0.0.0/8".into(),
            legacy_cidr: Some("240.0.0.0/4".into()),
            service_vips: true,
            dns_domain: "mesh".into(),
        }
    }
}

#[cfg(test)]
mod isolation_tests;

#[cfg(test)]
mod testing;

#[cfg(test)]
mod tests;
