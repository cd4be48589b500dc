//! Makes Envoy shed load before the memory limit of its container kills it.
//!
//! Envoy measures only its heap. The usage of the cgroup would also count the page cache, which the
//! kernel reclaims, so a healthy proxy that writes an access log would shed load.

use serde_json::{Value, json};

const HEAP_MONITOR: &str = "envoy.resource_monitors.fixed_heap";

/// What `ikada-dp` and Envoy need besides the heap, whatever the load. It is at most a third of
/// the limit.
const RESERVED_BYTES: u64 = 64 << 20;

/// The actions, by the share of the remaining memory at which each begins. What is left above them
/// is for the kernel's sockets, and for the calls that are under way. New connections are rejected
/// first, so that those which exist keep working.
const ACTIONS: [(&str, f64); 3] = [
    ("envoy.overload_actions.shrink_heap", 0.70),
    ("envoy.overload_actions.reject_incoming_connections", 0.75),
    ("envoy.overload_actions.stop_accepting_requests", 0.80),
];

/// Calls that are under way can fill a buffer each, which no action above prevents. These close
/// the connections that go on sending. An Envoy ignores a point that it does not have.
const LAST_RESORTS: [(&str, f64); 3] = [
    ("envoy.load_shed_points.tcp_proxy_on_data", 0.88),
    ("envoy.load_shed_points.http1_server_abort_dispatch", 0.88),
    (
        "envoy.load_shed_points.http2_server_go_away_and_close_on_dispatch",
        0.88,
    ),
];

/// The overload manager in protobuf JSON, if it has anything to watch. `memory_limit` is 0 for a
/// proxy without one.
pub(super) fn manager(memory_limit: u64, max_connections: Option<u64>) -> Option<Value> {
    let mut manager = json!({"refreshInterval": "0.250s"});
    let mut monitors = Vec::from_iter(max_connections.map(connection_monitor));

    if memory_limit > 0 {
        let heap = memory_limit - RESERVED_BYTES.min(memory_limit / 3);
        monitors.push(heap_monitor(heap));
        // In a burst of connections, the heap grows by about 300 MiB a second.
        manager["refreshInterval"] = json!("0.050s");
        manager["actions"] = json!(ACTIONS.map(triggered));
        manager["loadshedPoints"] = json!(LAST_RESORTS.map(triggered));
    }

    if monitors.is_empty() {
        return None;
    }
    manager["resourceMonitors"] = json!(monitors);
    Some(manager)
}

fn triggered((name, share): (&str, f64)) -> Value {
    json!({
        "name": name,
        "triggers": [{"name": HEAP_MONITOR, "threshold": {"value": share}}],
    })
}

fn connection_monitor(max_connections: u64) -> Value {
    json!({
        "name": "envoy.resource_monitors.global_downstream_max_connections",
        "typedConfig": {
            "@type": "type.googleapis.com/envoy.extensions.resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
            "maxActiveDownstreamConnections": max_connections.to_string(),
        },
    })
}

fn heap_monitor(bytes: u64) -> Value {
    json!({
        "name": HEAP_MONITOR,
        "typedConfig": {
            "@type": "type.googleapis.com/envoy.extensions.resource_monitors.fixed_heap.v3.FixedHeapConfig",
            "maxHeapSizeBytes": bytes.to_string(),
        },
    })
}
