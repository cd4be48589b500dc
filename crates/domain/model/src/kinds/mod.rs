//! Everything that is known of a kind has one home here: the shape of its body, its rules, defaults
//! and warnings, and the typed reading of its spec.
//!
//! To add a kind, write a module with its structs and its [`KindSpec`], and a row in
//! [`crate::kind`]. The structs derive `Describe` or `Proto`, from which validation, the wire
//! format and the JSON Schema follow.
//!
//! What many kinds share is in [`crate::policy`] (references, matches,
//! confs), [`crate::checks`] (rules of flat kinds) and `selectors` (of the older policies).

pub mod access;
pub mod circuit_breaker;
pub mod config;
mod data_source;
pub mod dataplane;
pub mod dataplane_insight;
mod endpoint;
pub mod extension;
pub mod external_service;
pub mod fault_injection;
pub mod health_check;
pub mod hostname_generator;
pub mod label_selector;
pub mod mesh;
pub mod mesh_access_log;
pub mod mesh_circuit_breaker;
pub mod mesh_external_service;
pub mod mesh_fault_injection;
pub mod mesh_gateway;
pub mod mesh_gateway_route;
pub mod mesh_global_rate_limit;
pub mod mesh_health_check;
pub mod mesh_http_route;
pub mod mesh_identity;
pub mod mesh_insight;
pub mod mesh_load_balancing_strategy;
pub mod mesh_metric;
pub mod mesh_multi_zone_service;
pub mod mesh_opa;
pub mod mesh_open_telemetry_backend;
pub mod mesh_passthrough;
pub mod mesh_proxy_patch;
pub mod mesh_rate_limit;
pub mod mesh_retry;
pub mod mesh_service;
pub mod mesh_tcp_route;
pub mod mesh_timeout;
pub mod mesh_tls;
pub mod mesh_trace;
pub mod mesh_traffic_permission;
pub mod mesh_trust;
pub mod mesh_zone_address;
pub mod opa_policy;
pub mod proxy_template;
pub mod rate_limit;
pub mod retry;
pub mod secret;
pub mod selectors;
pub mod service_insight;
mod shape;
pub mod status;
pub mod timeout;
pub mod traffic_log;
pub mod traffic_permission;
pub mod traffic_route;
pub mod traffic_trace;
pub mod virtual_outbound;
pub mod workload;
pub mod zone;
pub mod zone_egress;
pub mod zone_ingress;
pub mod zone_insight;
pub mod zone_proxy_insight;

pub use data_source::DataSource;
pub use shape::{ReadError, Shape, malformed};

use crate::{
    kind::Kind,
    meta::ValidateContext,
    protobuf::{self, Message, Proto},
    schema::Schema,
    violation::Violations,
};
use serde_json::Value;
use std::fmt;

/// What is specific to a kind.
pub struct KindSpec {
    /// The kind.
    pub kind: Kind,
    /// Where its spec lies, and what it consists of.
    pub shape: Shape,
    /// The description of a flat kind. Other kinds have theirs in the schema.
    pub about: &'static str,
    /// The schema of its `status`, if that has a typed form.
    pub status: Option<fn() -> Schema>,
    /// Rewrites the other spellings of a field to the one that is stored. It is the last step
    /// towards the canonical form of a kind with a `spec`.
    pub normalize: fn(&mut Value),
    /// The kind's own rules, on a canonical spec. One that was just read from a flat body still has
    /// its empty maps.
    pub validate: fn(&ValidateContext<'_>, &Value, &mut Violations),
    /// Further rules for a new write. A stored or synced spec may break them: it was accepted once,
    /// and dropping it could remove a denial.
    pub validate_write: fn(&Value, &mut Violations),
    /// Fills in what is stored with a canonical spec though nobody wrote it. Defaults of a schema
    /// are there already.
    pub defaults: Option<fn(Value) -> Value>,
    /// Deprecation warnings of a canonical spec.
    pub warnings: fn(&ValidateContext<'_>, &Value) -> Vec<String>,
    /// Fields that are stored for other control planes and later versions, and have no effect yet.
    pub later: &'static [&'static str],
    /// What of a canonical spec has no effect as it is written: a text for each.
    pub unused: fn(&Value) -> Vec<String>,
    /// What becomes of one that this version stores and does not act upon. Writers are told beside
    /// the answer, which is as it will be later.
    pub inert: Option<&'static str>,
}

impl fmt::Debug for KindSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind)
    }
}

impl KindSpec {
    /// A kind with its fields at the top level of the body, and nothing special.
    const fn flat(kind: Kind, message: &'static Message) -> KindSpec {
        KindSpec::plain(kind, Shape::Flat(message))
    }
    /// A flat kind that the struct `T` describes.
    const fn message<T: Proto>(kind: Kind) -> KindSpec {
        KindSpec {
            about: T::ABOUT,
            ..KindSpec::flat(kind, protobuf::message::<T>())
        }
    }
    /// A kind with a `spec`, and nothing special.
    const fn spec(kind: Kind, schema: fn() -> &'static Schema) -> KindSpec {
        KindSpec::plain(kind, Shape::Spec(schema))
    }
    const fn plain(kind: Kind, shape: Shape) -> KindSpec {
        KindSpec {
            kind,
            shape,
            about: "",
            status: None,
            normalize: |_| {},
            validate: |_, _, _| {},
            validate_write: |_, _| {},
            defaults: None,
            warnings: |_, _| Vec::new(),
            later: &[],
            unused: |_| Vec::new(),
            inert: None,
        }
    }
}

/// What is known of a kind.
pub fn spec_of(kind: Kind) -> &'static KindSpec {
    kind.descriptor().home
}

#[cfg(test)]
mod tests;
