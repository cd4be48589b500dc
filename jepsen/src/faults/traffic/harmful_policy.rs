//! An operator applies a valid policy on the global, and it fails calls.

use super::{FaultInjection, FaultScope::Policy, TrafficFault, expecting_failures};
use crate::{
    cluster::{Cluster, READY},
    faults::{FaultRepair, PlacedFault},
    http::Ask,
    mesh::layout::{BILLING, DATABASE, FAILOVER_SERVICE, LOCAL_CLIENT, PORT, REMOTE_CLIENT},
};
use anyhow::Result;
use http::{Method, StatusCode};
use serde_json::{Value, json};

const CLIENTS: &[&str] = &[LOCAL_CLIENT, REMOTE_CLIENT];
const DATABASE_CLIENTS: &[&str] = &[LOCAL_CLIENT, BILLING];
const INJECTIONS: &[&str] = &["500", "503", "delay"];

pub static DENIALS: [TrafficFault; 2] = [
    policy("denial", "A permission denies an HTTP client", deny_http).with_variants(CLIENTS),
    policy(
        "database-denial",
        "A permission denies a TCP client",
        deny_tcp,
    )
    .with_variants(DATABASE_CLIENTS),
];
pub static TIMEOUT: [TrafficFault; 1] =
    [policy("short-timeout", "A timeout is too short", shorten_timeout).with_variants(CLIENTS)];
pub static RATE_LIMIT: [TrafficFault; 1] =
    [policy("rate-limit", "A rate limit is too low", limit_rate)];
pub static CIRCUIT_BREAKER: [TrafficFault; 1] = [policy(
    "circuit-breaker",
    "A circuit breaker is too tight",
    limit_requests,
)
.with_variants(CLIENTS)];
pub static FAULT_INJECTION: [TrafficFault; 1] = [policy(
    "fault-injection",
    "A fault injection hits every call",
    inject_fault,
)
.with_variants(INJECTIONS)];
pub static MISSING_BACKEND: [TrafficFault; 1] = [policy(
    "missing-backend",
    "A route has a mistyped backend",
    misroute,
)
.with_variants(CLIENTS)];

const fn policy(
    name: &'static str,
    description: &'static str,
    apply: FaultInjection,
) -> TrafficFault {
    TrafficFault::incident(name, description, Policy, apply)
}

pub fn policy_name(hit: &PlacedFault) -> String {
    format!("harmful-{}", hit.fault.name())
}

/// The service whose calls the policy fails.
pub fn harmed_service(fault_name: &str) -> &'static str {
    let [_, tcp_denial] = &DENIALS;
    if fault_name == tcp_denial.name {
        DATABASE
    } else {
        FAILOVER_SERVICE
    }
}

fn deny_http(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    deny(cluster, hit, CLIENTS[hit.fault.variant])
}

fn deny_tcp(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    deny(cluster, hit, DATABASE_CLIENTS[hit.fault.variant])
}

fn deny(cluster: &mut Cluster, hit: &PlacedFault, client: &str) -> Result<FaultRepair> {
    let id = json!({"type": "Exact", "value": format!("spiffe://default/{client}")});
    let spec = inbound_spec(hit, json!({"deny": [{"spiffeID": id}]}));
    apply(cluster, hit, "MeshTrafficPermission", spec)
}

fn shorten_timeout(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let spec = outbound_spec(hit, "default", json!({"http": {"requestTimeout": "100ms"}}));
    apply(cluster, hit, "MeshTimeout", spec)
}

fn limit_rate(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let limit = json!({"local": {"http": {"requestRate": {"num": 1, "interval": "1s"}}}});
    apply(cluster, hit, "MeshRateLimit", inbound_spec(hit, limit))
}

fn limit_requests(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let limits = json!({"connectionLimits": {"maxRequests": 1, "maxPendingRequests": 1}});
    apply(
        cluster,
        hit,
        "MeshCircuitBreaker",
        outbound_spec(hit, "default", limits),
    )
}

fn inject_fault(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let fault = match INJECTIONS[hit.fault.variant].parse::<u16>() {
        Ok(status) => json!({"abort": {"httpStatus": status, "percentage": 100}}),
        Err(_) => json!({"delay": {"value": "5s", "percentage": 100}}),
    };
    apply(
        cluster,
        hit,
        "MeshFaultInjection",
        inbound_spec(hit, json!({"http": [fault]})),
    )
}

fn misroute(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let labels = json!({"kuma.io/display-name": "odrers"});
    let rules = json!([{
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "labels": labels, "port": PORT}]},
    }]);
    apply(
        cluster,
        hit,
        "MeshHTTPRoute",
        outbound_spec(hit, "rules", rules),
    )
}

fn inbound_spec(hit: &PlacedFault, default: Value) -> Value {
    json!({
        "targetRef": {"kind": "Dataplane", "labels": {"app": harmed_service(hit.fault.name())}},
        "rules": [{"default": default}],
    })
}

/// The fault's variant chooses the client.
fn outbound_spec(hit: &PlacedFault, field: &str, value: Value) -> Value {
    let client = CLIENTS[hit.fault.variant];
    let kind = if client == LOCAL_CLIENT {
        "MeshMultiZoneService"
    } else {
        "MeshService"
    };
    let service = json!({"kind": kind, "labels": {"kuma.io/display-name": FAILOVER_SERVICE}});
    json!({
        "targetRef": {"kind": "Dataplane", "labels": {"app": client}},
        "to": [{"targetRef": service, field: value}],
    })
}

fn apply(cluster: &mut Cluster, hit: &PlacedFault, kind: &str, spec: Value) -> Result<FaultRepair> {
    let global = hit.host();
    let name = policy_name(hit);
    let path = format!("/meshes/default/{}s/{name}", kind.to_lowercase());
    let policy = json!({"type": kind, "mesh": "default", "name": name, "spec": spec});
    let put = Ask::send(Method::PUT, &path, &policy);
    cluster.until(global, READY, &put, |answer| answer.status.is_success())?;

    expecting_failures(cluster, move |cluster| {
        let delete = Ask {
            method: Method::DELETE,
            ..Ask::get(path)
        };
        cluster.until(global, READY, &delete, |answer| {
            answer.status.is_success() || answer.status == StatusCode::NOT_FOUND
        })?;
        Ok(())
    })
}
