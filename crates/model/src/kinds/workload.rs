//! Workload: the Dataplanes whose label `kuma.io/workload` has its name. There is nothing to say in
//! its spec.

use super::KindSpec;
use crate::{
    ident,
    kind::Kind,
    schema::{Schema, object},
};
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WorkloadStatus {
    /// Its proxies.
    pub dataplane_proxies: DataplaneProxies,
}

/// `status.dataplaneProxies`. All numbers are there, also zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataplaneProxies {
    /// With a stream to a control plane.
    pub connected: u32,
    /// With an inbound that is ready.
    pub healthy: u32,
    /// All.
    pub total: u32,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| object(Vec::new()));

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |ctx, _, out| ident::validate_name_length(ctx.display_name(), ident::MAX_LEN, out),
    ..KindSpec::spec(Kind::Workload, || &SCHEMA)
};
