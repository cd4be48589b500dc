//! The REST API of the control plane on ports 5681 and 5682, compatible with Kuma 2.14.3 on
//! Universal.
//!
//! [`handle`] serves every request, from the table in [`endpoints`]. `ikada-admission` validates
//! writes.
//!
//! Imports point downwards: `router`, then `endpoints` with `openapi`, then `handlers`, then
//! `base`. Log lines name their targets, so that log filters do not depend on these folders.

mod base;
pub mod endpoints;
mod handlers;
pub mod openapi;
mod router;

pub use base::{
    audit::is_recorded_when_allowed,
    auth,
    awaited::while_awaited,
    backends::{
        ApprovedEnrollment, Checker, ConfigInspector, Credential, Enroller, EnvoyError, EnvoyPage,
        EnvoyQuestion, Envoys, GlobalProber, InspectError, KeyHolders, ProbeError,
        PropagationError, RolloutSource, TrialCertificate, TrialConfig,
    },
    call::Call,
    caller::Caller,
    cluster_admin as cluster,
    collector::{SampleDepth, TrafficCollector, TrafficPage},
    consistency::{DEFAULT_WAIT, KNOWN_LEADER, LAST_CONTACT, MAX_WAIT, READ},
    endpoint,
    error::{ApiError, Parameter},
    headers::{IDEMPOTENCY_KEY, REVISION},
    interest::{Interest, Watches},
    observer::RequestObserver,
    options::{ApiOptions, Index},
    origin::{OverSocket, OverTls, Unprivileged, is_forwarded, is_local},
    path::Target,
    permission::Permission,
    reply,
    state::ApiState,
    write_examiner::WriteExaminer,
};
pub use handlers::inspection::explain::explainer;
pub use router::{check_reader, handle, redact::whole as redact_json, route};
