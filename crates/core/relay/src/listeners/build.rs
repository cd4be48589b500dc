//! What an Envoy says about its own build in its first request.

use ikada_listeners::{EXTENSIONS, Support, closed_port, plain_text};
use prost::Message;

/// Without one of these, a TCP inbound decides at the client's first byte.
const DECISION_EXTENSIONS: [&str; 2] = [
    "envoy.filters.network.set_filter_state",
    "envoy.formatter.cel",
];
const REPORT_EXTENSION: &str = "envoy.access_loggers.file";

/// The fields of a `Node` that say how Envoy was built.
#[derive(Message)]
pub(super) struct Node {
    #[prost(message, optional, tag = "8")]
    pub version: Option<BuildVersion>,
    #[prost(message, repeated, tag = "9")]
    pub extensions: Vec<Extension>,
}

#[derive(Message)]
pub(super) struct BuildVersion {
    #[prost(message, required, tag = "1")]
    pub number: SemanticVersion,
}

#[derive(Message)]
pub(super) struct SemanticVersion {
    #[prost(uint32, tag = "2")]
    pub minor: u32,
}

#[derive(Message)]
pub(super) struct Extension {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(bool, tag = "5")]
    pub disabled: bool,
}

/// How the Envoy of a sidecar tells `ikada-dp` of its connections.
pub struct SidecarReports {
    pub file: String,
    /// It has the library that closes single connections.
    pub can_close: bool,
}

#[derive(Clone, Copy, Default)]
pub struct Build {
    minor_version: u32,
    /// It lacks one of the [`EXTENSIONS`], so its listeners keep Kuma's form.
    pub lacks_extension: bool,
    can_decide: bool,
    can_report: bool,
    can_refuse: bool,
    can_filter_logs: bool,
}

impl Build {
    /// An Envoy that lists no extensions is taken to have all.
    pub fn of(node: &[u8]) -> Build {
        let node = Node::decode(node).unwrap_or_default();
        let has = |name: &&str| {
            let mut listed = node.extensions.iter();
            node.extensions.is_empty() || listed.any(|it| it.name == *name && !it.disabled)
        };

        let missing = EXTENSIONS.iter().find(|name| !has(name));
        if let Some(extension) = missing {
            tracing::warn!(
                extension,
                "Envoy lacks an extension, so each change drains its listener"
            );
        }
        Build {
            minor_version: node.version.as_ref().map_or(0, |it| it.number.minor),
            lacks_extension: missing.is_some(),
            can_decide: DECISION_EXTENSIONS.iter().all(has),
            can_report: has(&REPORT_EXTENSION),
            can_refuse: has(&closed_port::EXTENSION),
            can_filter_logs: has(&plain_text::EXTENSION),
        }
    }

    pub fn support(self, reports: &SidecarReports) -> Support {
        let file = if self.can_report { &*reports.file } else { "" };
        let stream_reports = if reports.can_close { file } else { "" };

        let mut support = Support::of_envoy(self.minor_version, stream_reports.to_owned());
        support.decides_before_connecting &= self.can_decide;
        support.follows_closed_ports &= self.can_refuse;
        if support.updates_permissions && self.can_filter_logs {
            file.clone_into(&mut support.plain_text_reports);
        }
        support
    }
}
