//! Decides what a mesh does differently from Kuma, from the labels of its Mesh.
//!
//! An upgrade must not change what a working mesh does, so each difference needs a label. Unlike a
//! field, a label survives `kumactl`, a global that runs Kuma, and a return to an older release.
//!
//! Only this module compares the release in [`DEFAULTS`]. There is no generation of defaults after
//! that of 0.5.0: a better default is a resource or a setting that `init` or the chart writes.

use crate::{
    Labels,
    labels::{
        DEFAULTS, ENABLED, FORBIDDEN, HTTP10, INITIAL_POLICIES, INITIAL_PRECEDENCE, LOWEST,
        PLAIN_TEXT, STREAMING,
    },
};
use serde::{Deserialize, Serialize};

/// The value of [`DEFAULTS`] that turns on the defaults of Ikada. A later release means the same.
pub const DEFAULTS_RELEASE: &str = "0.5.0";
/// How a node tells a sidecar that the mesh lacks those defaults.
const NO_RELEASE: &str = "0.0.0";

/// The behaviour of one mesh. The default value is that of Kuma.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeshBehaviour {
    /// Sidecars accept HTTP/1.0.
    pub accepts_http10: bool,
    /// Unknown methods, offers of an upgrade, trailers and interim responses pass.
    pub passes_http1_features: bool,
    /// `networking.webSockets` also applies to the HTTP matches of a MeshPassthrough.
    pub allows_web_sockets_in_passthrough: bool,
    /// Envoy's limits of connections, requests and headers are raised, and so are the unedited
    /// values of the initial MeshCircuitBreaker.
    pub raises_limits: bool,
    /// Zone proxies and passthrough keep idle TCP connections, and idle streams for an hour.
    pub extends_idle_timeouts: bool,

    /// Calls fail if they would reach a Service's Pods without a sidecar in plain text.
    pub forbids_plain_text: bool,
    /// A `deny` of methods also covers every method with a small letter.
    pub denies_lower_case_methods: bool,

    /// A POST or PATCH is retried only if the application never got it. The initial MeshRetry
    /// repeats any other request at most once after an error of the application.
    pub retries_only_undelivered_posts: bool,
    /// Every waiting request may be retried, unless a user limits that.
    pub retries_all_waiting_requests: bool,
    /// A retry may go to the next priority of any service in the mesh, also to another zone.
    pub retries_in_next_priority: bool,
    /// An inbound drains a connection from an ingress after a failure, so that the retry reaches
    /// another instance.
    pub drains_ingress_connections: bool,

    /// Every sidecar and gateway retries on another instance, and ejects an unreachable one.
    pub clients_skip_unreachable_instances: bool,
    /// An ingress or egress tries another endpoint, and an ingress ejects an unreachable one.
    pub ingresses_skip_unreachable_instances: bool,
    /// Clients close an HTTP/2 connection to an instance whose machine acknowledges nothing.
    pub limits_retransmissions: bool,
    /// An inbound closes its idle HTTP/1 connections before the application does.
    pub closes_idle_connections_first: bool,

    /// Zones are weighed by their ready instances, and each unready one counts for a failover.
    pub counts_ready_instances: bool,
    /// Labels that fit services of several zones mean the nearest, and not the oldest.
    pub prefers_nearest_service: bool,
    /// A MeshMultiZoneService inherits the policies on which its MeshServices agree.
    pub inherits_member_policies: bool,

    /// The initial policies let a request last for any time.
    pub starts_without_request_timeouts: bool,
    /// The initial policies let a stream through a gateway be silent for minutes.
    pub starts_with_long_gateway_idle_timeout: bool,
    /// The initial policies lose to every other policy.
    pub starts_with_lowest_precedence: bool,
}

impl MeshBehaviour {
    /// Reads the labels of a Mesh. A malformed value, which an older release may have stored,
    /// counts as none.
    pub fn of(labels: &Labels) -> MeshBehaviour {
        let is_set = |label: &str, value: &str| labels.get(label).is_some_and(|it| it == value);
        let has_defaults = !has_older_defaults(labels);

        MeshBehaviour {
            accepts_http10: is_set(HTTP10, ENABLED),
            passes_http1_features: has_defaults,
            allows_web_sockets_in_passthrough: has_defaults,
            raises_limits: has_defaults,
            extends_idle_timeouts: has_defaults,
            forbids_plain_text: is_set(PLAIN_TEXT, FORBIDDEN),
            denies_lower_case_methods: has_defaults,
            retries_only_undelivered_posts: has_defaults,
            retries_all_waiting_requests: has_defaults,
            retries_in_next_priority: has_defaults,
            drains_ingress_connections: has_defaults,
            clients_skip_unreachable_instances: has_defaults,
            ingresses_skip_unreachable_instances: has_defaults,
            limits_retransmissions: has_defaults,
            closes_idle_connections_first: has_defaults,
            counts_ready_instances: has_defaults,
            prefers_nearest_service: has_defaults,
            inherits_member_policies: has_defaults,
            starts_without_request_timeouts: is_set(INITIAL_POLICIES, STREAMING),
            starts_with_long_gateway_idle_timeout: has_defaults,
            starts_with_lowest_precedence: is_set(INITIAL_PRECEDENCE, LOWEST),
        }
    }
}

/// The labels of a Mesh that a sidecar needs to generate its own outbounds. Other releases read
/// this as JSON, so a field is never renamed.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OutboundLabels {
    accepts_http10: bool,
    defaults: String,
}

impl OutboundLabels {
    /// Selects them from the labels of a Mesh.
    pub fn of(labels: &Labels) -> OutboundLabels {
        let release = labels.get(DEFAULTS).filter(|value| is_release(value));
        OutboundLabels {
            accepts_http10: MeshBehaviour::of(labels).accepts_http10,
            defaults: release.map_or(NO_RELEASE, String::as_str).to_owned(),
        }
    }

    /// The labels of a Mesh whose outbounds have the same [`MeshBehaviour`].
    pub fn to_labels(&self) -> Labels {
        let mut labels = Labels::from([(DEFAULTS.to_owned(), self.defaults.clone())]);
        if self.accepts_http10 {
            labels.insert(HTTP10.to_owned(), ENABLED.to_owned());
        }
        labels
    }
}

/// Whether a Mesh with these labels can still adopt [`DEFAULTS_RELEASE`]. This is only for messages
/// about upgrades. All other code reads a field of [`MeshBehaviour`].
pub fn has_older_defaults(labels: &Labels) -> bool {
    let release = labels.get(DEFAULTS).and_then(|value| parse_release(value));
    release < parse_release(DEFAULTS_RELEASE)
}

/// Whether this is a valid value of [`DEFAULTS`].
pub fn is_release(value: &str) -> bool {
    parse_release(value).is_some()
}

/// Accepts only three numbers in their shortest form, such as `0.5.0`.
fn parse_release(value: &str) -> Option<[u16; 3]> {
    let mut numbers = value.split('.').map(|number| {
        let is_shortest = number == "0" || !number.starts_with(['0', '+']);
        number.parse().ok().filter(|_| is_shortest)
    });
    let release = [numbers.next()??, numbers.next()??, numbers.next()??];
    numbers.next().is_none().then_some(release)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::installed;

    fn with_defaults(value: &str) -> Labels {
        Labels::from([(DEFAULTS.to_owned(), value.to_owned())])
    }

    #[test]
    fn a_mesh_without_labels_behaves_as_in_kuma() {
        assert_eq!(MeshBehaviour::of(&Labels::new()), MeshBehaviour::default());
    }

    #[test]
    fn a_later_release_means_the_same_and_an_earlier_one_nothing() {
        let current = MeshBehaviour::of(&with_defaults(DEFAULTS_RELEASE));
        assert!(current.retries_only_undelivered_posts);

        for value in ["0.5.1", "0.10.0", "1.0.0"] {
            assert_eq!(MeshBehaviour::of(&with_defaults(value)), current, "{value}");
        }
        assert_eq!(
            MeshBehaviour::of(&with_defaults("0.4.9")),
            MeshBehaviour::default()
        );
    }

    #[test]
    fn a_malformed_release_counts_as_none() {
        for value in [
            "",
            "0.5",
            "v0.5.0",
            "0.5.0.1",
            "0.5.0.",
            "0.05.0",
            "0.+5.0",
            "0.99999.0",
        ] {
            assert!(!is_release(value), "{value}");
            assert!(has_older_defaults(&with_defaults(value)), "{value}");
        }
    }

    #[test]
    fn the_labels_for_outbounds_have_the_json_of_0_5_0() {
        let older = r#"{"accepts_http10":false,"defaults":"0.0.0"}"#;
        let current = r#"{"accepts_http10":true,"defaults":"0.5.0"}"#;

        for (labels, expected) in [
            (Labels::new(), older),
            (with_defaults("latest"), older),
            (installed::labels(), current),
        ] {
            let sent = serde_json::to_string(&OutboundLabels::of(&labels)).unwrap();
            let received: OutboundLabels = serde_json::from_str(&sent).unwrap();

            let without_initial_policies = MeshBehaviour {
                starts_without_request_timeouts: false,
                ..MeshBehaviour::of(&labels)
            };
            assert_eq!(sent, expected);
            assert_eq!(
                MeshBehaviour::of(&received.to_labels()),
                without_initial_policies
            );
        }
    }
}
