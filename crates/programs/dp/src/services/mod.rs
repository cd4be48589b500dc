//! What the sidecar serves beside Envoy, and what it observes of the application.
//!
//! Each service may use its own sockets and Envoy's admin API. It may call the application, name
//! servers, collectors, Redis or the ingresses of other zones. It may read the relay and begin a
//! first use, but sends no xDS and never calls a node.

pub mod access_log;
pub mod application;
pub mod dns;
pub mod metrics;
pub mod opa;
pub mod otel;
pub mod probes;
pub mod rate_limit;
pub mod readiness;
pub mod report;
pub mod send;
pub mod telemetry;
