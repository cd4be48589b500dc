//! Stages of the way of a change.

/// Where the time from commit to acknowledgement goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Commit (application on this node) → the affected proxies are known. Once per change.
    Plan,
    /// → the proxy is generated, including the time in the queue.
    Generate,
    /// → the first response that carries it is handed to the transport.
    Send,
    /// → everything of it is acknowledged.
    Ack,
    /// Commit → everything of it is acknowledged.
    Total,
}

impl Stage {
    /// All of them, in order.
    pub const ALL: [Stage; 5] = [
        Stage::Plan,
        Stage::Generate,
        Stage::Send,
        Stage::Ack,
        Stage::Total,
    ];
    /// As label and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Stage::Plan => "plan",
            Stage::Generate => "generate",
            Stage::Send => "send",
            Stage::Ack => "ack",
            Stage::Total => "total",
        }
    }
}
