//! Chooses among the Pods of a Kubernetes Service as kube-proxy would. A sidecar takes the calls to
//! a ClusterIP before kube-proxy sees them, so the MeshService has those settings as labels.

use super::last_resorts;
use crate::{
    destination::{
        Destination, Target,
        spread::{self, LABELS, TAGS, tag},
    },
    memo::Remembered,
    view::ProxyView,
    wire::resources::{Chain, ClusterItem},
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::cluster::LbPolicy,
        endpoint::v3::{ClusterLoadAssignment, LbEndpoint},
        route::v3::{
            route,
            route_action::{
                HashPolicy,
                hash_policy::{ConnectionProperties, PolicySpecifier},
            },
        },
    },
    r#type::v3::{HashPolicy as TcpHashPolicy, hash_policy as tcp},
};
use ikada_message::message;
use ikada_model::{
    Kind, Resource, Tags,
    dataplane::{Inbound, InboundAvailability},
    labels::{self, NODE_HOSTNAME, NODE_ZONE},
};
use ikada_policy::budget;

impl Destination {
    /// A label of its MeshService. Those of another zone do not count, because that zone's ingress
    /// chooses the Pod.
    fn service_setting(&self, label: &str) -> Option<&str> {
        match &self.target {
            Target::Resource { resource, .. } if resource.is_derived_from_kubernetes() => {
                resource.label(label)
            }
            _ => None,
        }
    }

    /// Whether its Service has `sessionAffinity: ClientIP`.
    pub(crate) fn has_session_affinity(&self) -> bool {
        self.service_setting(labels::SESSION_AFFINITY).is_some()
    }
}

/// Which calls a MeshService sends to an inbound that it selects.
///
/// A Pod has an inbound for each Service, and they disagree on its readiness if only one Service
/// has `publishNotReadyAddresses`. The client of a headless Service has chosen the Pod itself, and
/// reaches it in any state.
pub(super) fn availability(
    service: &Resource,
    is_of_one_pod: bool,
    dataplane: &Resource,
    inbound: &Inbound,
) -> InboundAvailability {
    if !service.is_derived_from_kubernetes() {
        return inbound.availability(&dataplane.labels);
    }
    let is_own = inbound
        .tags
        .get(labels::SERVICE_NAME)
        .is_none_or(|name| service.label(labels::SERVICE_NAME) == Some(name));
    if !is_own {
        InboundAvailability::Ignored
    } else if is_of_one_pod {
        InboundAvailability::Ready
    } else {
        inbound.availability(&dataplane.labels)
    }
}

/// Makes a cluster give each hash the same endpoint. A MeshLoadBalancingStrategy comes later, and
/// can replace this.
pub(crate) fn balance_by_hash(item: &mut ClusterItem) {
    item.cluster.lb_policy = LbPolicy::RingHash as i32;
}

/// Hashes the client's address wherever no policy has chosen a hash.
pub(crate) fn hash_client_address(chain: &mut Chain) {
    for proxy in chain.tcp_proxies_mut() {
        proxy.hash_policy = vec![message!(TcpHashPolicy {
            policy_specifier: Some(tcp::PolicySpecifier::SourceIp(message!(tcp::SourceIp {}))),
        })];
    }
    for route in chain.hcms_mut().flat_map(|hcm| hcm.routes_mut()) {
        if let Some(route::Action::Route(action)) = &mut route.action
            && action.hash_policy.is_empty()
        {
            let source = message!(ConnectionProperties { source_ip: true });
            action.hash_policy.push(message!(HashPolicy {
                terminal: false,
                policy_specifier: Some(PolicySpecifier::ConnectionProperties(source)),
            }));
        }
    }
}

/// The labels of a Node that a value of [`labels::TRAFFIC_DISTRIBUTION`] compares, in order.
fn compared_labels(distribution: &str) -> &'static [&'static str] {
    match distribution {
        "Local" => &[NODE_HOSTNAME],
        "PreferSameNode" => &[NODE_HOSTNAME, NODE_ZONE],
        "PreferSameZone" => &[NODE_ZONE],
        _ => &[],
    }
}

/// The labels of Nodes that the Services of a mesh compare.
#[derive(PartialEq, Eq, Hash)]
struct ComparedKey {
    mesh: String,
}

impl Remembered for ComparedKey {
    type Value = Vec<&'static str>;
    const NAME: &'static str = "compared_node_labels";
    fn weight(&self, keys: &Self::Value) -> usize {
        size_of_val(keys.as_slice())
    }
}

/// Where a Pod runs, as far as any Service of its mesh asks. While none does, the Pods of all nodes
/// share their outbounds.
pub(crate) fn whereabouts(proxy: &ProxyView<'_>) -> Tags {
    if proxy.context.dataplane.kubernetes_uid().is_none() {
        return Tags::new();
    }
    let key = ComparedKey {
        mesh: proxy.mesh_name.to_owned(),
    };
    let compared = proxy.remembered(key, |mesh_view| {
        let mut keys: Vec<&str> = mesh_view
            .world
            .list_in(Kind::MeshService, mesh_view.mesh_name)
            .filter_map(|service| service.label(labels::TRAFFIC_DISTRIBUTION))
            .flat_map(compared_labels)
            .copied()
            .collect();
        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    });
    let compared = compared.unwrap_or_default();
    if compared.is_empty() {
        return Tags::new();
    }
    let mut all = spread::all_whereabouts(proxy);
    all.retain(|key, _| compared.contains(&key.as_str()));
    all
}

/// The Pods to which a Service's `internalTrafficPolicy` or `trafficDistribution` sends a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Nearby {
    /// The labels of the client's Node. The first that any endpoint has decides.
    places: Vec<(&'static str, String)>,
    /// Without such an endpoint the client gets none, and not all.
    pub(super) is_required: bool,
}

impl Nearby {
    /// It is `None` if the Service asks for nothing, or the client is on no Node.
    pub(crate) fn of(destination: &Destination, client: &Tags) -> Option<Nearby> {
        let distribution = destination.service_setting(labels::TRAFFIC_DISTRIBUTION)?;
        let places: Vec<_> = compared_labels(distribution)
            .iter()
            .filter_map(|key| Some((*key, client.get(*key)?.clone())))
            .collect();
        (!places.is_empty()).then_some(Nearby {
            places,
            is_required: distribution == "Local",
        })
    }

    /// Removes the other endpoints.
    pub(super) fn narrow(&self, assignment: &mut ClusterLoadAssignment) {
        let is_at = |endpoint: &LbEndpoint, (key, value): &(&str, String)| {
            budget::steps(1);
            tag(endpoint, TAGS, key).or_else(|| tag(endpoint, LABELS, key)) == Some(value)
        };
        let nearest = self.places.iter().find(|place| {
            let all = assignment.endpoints.iter().flat_map(|it| &it.lb_endpoints);
            // A ready Pod at any distance is better than a terminating one.
            all.filter(|endpoint| self.is_required || !last_resorts::is_marked(endpoint))
                .any(|endpoint| is_at(endpoint, place))
        });
        if nearest.is_none() && !self.is_required {
            return;
        }
        assignment.endpoints.retain_mut(|locality| {
            let endpoints = &mut locality.lb_endpoints;
            endpoints.retain(|endpoint| nearest.is_some_and(|place| is_at(endpoint, place)));
            !endpoints.is_empty()
        });
    }
}
