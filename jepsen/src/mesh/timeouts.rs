//! The nodes' timeouts. `--speedup` shortens those of minutes. Those of seconds keep their real
//! values, and so do the checkers' bounds.

use crate::options::MeshOptions;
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

/// How long a fault must last until a leader has given up the proxies that it cannot see. That
/// takes three idle timeouts, and the rest is a margin.
pub fn longest(speedup: u32) -> Duration {
    4 * IDLE_TIMEOUT / speedup + Duration::from_secs(60)
}
