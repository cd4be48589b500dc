//! Where OpenTelemetry data go, as MeshAccessLog, MeshTrace and MeshMetric say it.

use crate::{
    schema::{Describe, Property},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A collector. One of the fields is set in every valid spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Collector {
    /// The collector as `host` or `host:port`. It is deprecated in favor of `backendRef`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(omit_empty)]
    pub endpoint: Option<String>,
    /// The MeshOpenTelemetryBackend that describes the collector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend_ref: Option<CollectorRef>,
}

/// Kinds that a collector may be described by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum CollectorKind {
    MeshOpenTelemetryBackend,
}

/// `backendRef` of a collector. The oldest resource that has all labels counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct CollectorRef {
    /// The kind of the resource.
    pub kind: CollectorKind,
    /// The labels of the resource. The oldest one that has them all is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
}

/// MeshTrace and MeshMetric store an empty `endpoint` beside a `backendRef`, as Kuma does.
pub fn stored_when_empty(endpoint: Property) -> Property {
    endpoint.keep_empty().or("")
}

/// Warning about an inline address.
pub const ENDPOINT_DEPRECATED: &str = "openTelemetry.endpoint is deprecated, use \
                                       openTelemetry.backendRef with a MeshOpenTelemetryBackend \
                                       resource instead";

impl Collector {
    /// The inline address, if there is one.
    pub fn endpoint(&self) -> Option<&str> {
        self.endpoint.as_deref().filter(|e| !e.is_empty())
    }

    /// Checks what is found at `path`, the `openTelemetry` object.
    pub fn validate(&self, path: &Path, out: &mut Violations) {
        match (self.endpoint(), &self.backend_ref) {
            (None, None) => out.add(
                path,
                "openTelemetry must have exactly one defined: endpoint, backendRef",
            ),
            (Some(_), Some(_)) => out.add(
                path,
                "openTelemetry must have only one type defined: endpoint, backendRef",
            ),
            (Some(endpoint), None) if is_url(endpoint) => out.add(
                path.field("endpoint"),
                "must be in host:port format, not a URL",
            ),
            (Some(_), None) => {}
            (None, Some(reference)) => {
                if reference.labels.as_ref().is_none_or(BTreeMap::is_empty) {
                    out.add(
                        path.field("backendRef"),
                        "backendRef must have exactly one defined: labels",
                    );
                }
            }
        }
    }
}

/// Whether an endpoint has parts that only URLs have.
pub fn is_url(endpoint: &str) -> bool {
    endpoint.contains(['/', '?', '#'])
}
