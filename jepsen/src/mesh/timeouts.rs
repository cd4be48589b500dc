//! The nodes' timeouts. `--speedup` shortens those of minutes. Those of seconds keep their real
//! values, and so do the checkers' bounds. Proxies have no request timeout, except in a failover
//! run.

use crate::{http::Ask, options::MeshOptions};
use http::Method;
use serde_json::json;
use std::time::Duration;

/// The default of `metrics.dataplane.idleTimeout`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The settings of each node.
pub fn settings(options: &MeshOptions) -> Vec<(&'static str, String)> {
    let mut settings = Vec::new();
    if options.speedup > 1 {
        let seconds = (IDLE_TIMEOUT / options.speedup).as_secs();
        settings.push(("KUMA_METRICS_DATAPLANE_IDLE_TIMEOUT", format!("{seconds}s")));
    }

    if let Some(millis) = options.heartbeat_millis {
        settings.extend([
            ("IKADA_RAFT_PROFILE", "custom".to_owned()),
            ("IKADA_RAFT_HEARTBEAT", format!("{millis}ms")),
            ("IKADA_RAFT_ELECTION_MIN", format!("{}ms", 4 * millis)),
            ("IKADA_RAFT_ELECTION_MAX", format!("{}ms", 6 * millis)),
            (
                "IKADA_RAFT_PROPOSAL_DEADLINE",
                format!("{}ms", (20 * millis).max(5000)),
            ),
        ]);
    }
    settings
}

/// The writes that remove the request timeout of outbounds and inbounds, so that only a denial ends
/// an HTTP stream.
pub fn allow_endless_responses() -> [Ask; 2] {
    let endless = json!({"http": {"requestTimeout": "0s"}});
    let outbounds = json!({"targetRef": {"kind": "Mesh"}, "default": endless});
    let inbounds = json!({"default": endless});

    [("to", outbounds), ("rules", inbounds)].map(|(field, item)| {
        let name = format!("endless-{field}");
        let policy = json!({
            "type": "MeshTimeout",
            "mesh": "default",
            "name": name,
            "spec": {"targetRef": {"kind": "Dataplane"}, field: [item]},
        });
        Ask::send(
            Method::PUT,
            format!("/meshes/default/meshtimeouts/{name}"),
            &policy,
        )
    })
}

/// How long a fault must last until a leader has given up the proxies that it cannot see. That
/// takes three idle timeouts, and the rest is a margin.
pub fn longest(speedup: u32) -> Duration {
    4 * IDLE_TIMEOUT / speedup + Duration::from_secs(60)
}
