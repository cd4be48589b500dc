//! What a component reports about one of its tasks or streams.

/// One entry of `/debug/pprof/goroutine`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Line {
    /// What it is, from the general to the special: `stream`, `default.web-1`.
    pub path: Vec<String>,
    /// What it does.
    pub state: String,
    /// More for people.
    pub detail: String,
}
