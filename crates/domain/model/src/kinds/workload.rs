//! Workload: the Dataplanes whose label `kuma.io/workload` has its name. There is nothing to say in
//! its spec.

use super::KindSpec;
use crate::{
    ident,
    kind::Kind,
    schema::{Describe, Schema},
};
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;

/// A Workload groups the proxies that run the same program. The control plane creates it from their
/// `kuma.io/workload` label.
#[derive(Describe)]
pub struct Workload {}

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct WorkloadStatus {
    /// The number of its proxies.
    pub dataplane_proxies: DataplaneProxies,
}

/// `status.dataplaneProxies`. All numbers are there, also zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct DataplaneProxies {
    /// The proxies that are connected to a control plane.
    pub connected: u32,
    /// The proxies that have a ready inbound, and the connected ones that have no inbounds.
    pub healthy: u32,
    /// All proxies.
    pub total: u32,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(Workload::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |ctx, _, out| ident::validate_name_length(ctx.display_name(), ident::MAX_LEN, out),
    status: Some(WorkloadStatus::schema),
    ..KindSpec::spec(Kind::Workload, || &SCHEMA)
};
