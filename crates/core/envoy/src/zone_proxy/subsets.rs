//! The tags by which clients may ask for a legacy service. Each selection has an SNI, which a zone
//! proxy has to know.

use crate::{
    destination::spread,
    memo::{Remembered, weight},
    view::MeshView,
    wire::{naming::legacy_sni, resources::ClusterItem},
};
use envoy_types::pb::envoy::config::{
    cluster::v3::cluster::{
        LbSubsetConfig,
        lb_subset_config::{
            LbSubsetFallbackPolicy, LbSubsetSelector,
            lb_subset_selector::LbSubsetSelectorFallbackPolicy,
        },
    },
    endpoint::v3::{ClusterLoadAssignment, LbEndpoint},
};
use ikada_message::message;
use ikada_model::{
    Kind, Resource, Tags,
    kinds::virtual_outbound::VirtualOutbound,
    labels::{self, TAG_SERVICE},
};
use ikada_policy::{
    budget,
    gateway::cross_mesh::{Entrance, MAX_OFFERED_BYTES, entrances},
    legacy::{best_rank, sources},
    spec::{Role, role},
    writer::Writer,
};
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Kinds that name subsets.
pub const ROUTE_KINDS: [Kind; 5] = [
    Kind::MeshHTTPRoute,
    Kind::MeshTCPRoute,
    Kind::TrafficRoute,
    Kind::MeshGatewayRoute,
    Kind::MeshGateway,
];

/// A subset takes about this many bytes without its tags.
const SUBSET_BYTES: usize = 1024;
/// The subsets that the routes of one namespace name may take this many bytes.
const MAX_TENANT_BYTES: usize = 4 << 20;

/// The other tags by service; `*` stands for every service.
type Selections = BTreeMap<String, BTreeSet<Tags>>;

#[derive(PartialEq, Eq, Hash)]
struct SelectionsKey {
    mesh: String,
}

impl Remembered for SelectionsKey {
    type Value = Arc<Selections>;
    const NAME: &'static str = "subsets";
    fn weight(&self, selections: &Arc<Selections>) -> usize {
        let trees: usize = selections.values().map(|subsets| 1 + subsets.len()).sum();
        weight::TREE_NODE * trees + weight::of_hashed(selections)
    }
}

/// Finds the references to subsets in a part of a route: of backends and of mirrors.
fn collect(part: &Value, out: &mut Selections) {
    let tags = |field: &str| {
        part.get(field)
            .and_then(|tags| Tags::deserialize(tags).ok())
    };
    let of_reference = || Some((part.get("name")?.as_str()?.to_owned(), tags("tags")?));
    let of_destination =
        || tags("destination").and_then(|mut tags| Some((tags.remove(TAG_SERVICE)?, tags)));
    if let Some((service, mut tags)) = of_reference().or_else(of_destination) {
        // Envoy takes no such name.
        tags.retain(|key, value| !key.contains('*') && !value.contains('*'));
        out.entry(service).or_default().insert(tags);
    }
    match part {
        Value::Array(items) => items.iter().for_each(|item| collect(item, out)),
        Value::Object(fields) => fields
            .iter()
            .filter(|(name, _)| *name != "targetRef")
            .for_each(|(_, field)| collect(field, out)),
        _ => {}
    }
}

/// A route can name the subsets of any service, which would then be charged for them. So those of a
/// tenant are limited, and never stand for every service.
fn collect_of_tenant(route: &Resource, spent: &mut usize, out: &mut Selections) {
    let mut own = Selections::new();
    collect(&route.spec.parsed(), &mut own);
    own.remove("*");
    for (service, subsets) in own {
        let known = out.entry(service).or_default();
        for tags in subsets {
            let total = *spent + SUBSET_BYTES + 2 * budget::weight_of_tags(&tags);
            if total <= MAX_TENANT_BYTES && known.insert(tags) {
                *spent = total;
            }
        }
    }
}

/// Clients in other meshes know a cross-mesh listener by the tags of its selector, its MeshGateway
/// and itself.
fn collect_listeners(gateway: &Resource, out: &mut Selections) {
    let mut room = MAX_OFFERED_BYTES;
    for Entrance { mut tags, .. } in entrances(gateway, "", &mut room) {
        tags.remove(labels::MESH);
        let service = tags.remove(TAG_SERVICE).unwrap_or_else(|| "*".to_owned());
        tags.retain(|key, value| !key.contains('*') && !value.contains('*'));
        out.entry(service).or_default().insert(tags);
    }
}

fn selections(mesh_view: &MeshView<'_>) -> Arc<Selections> {
    let found = mesh_view.remembered(
        SelectionsKey {
            mesh: mesh_view.mesh_name.to_owned(),
        },
        |mesh_view| {
            let mut all = Selections::new();
            let mut spent = BTreeMap::<Option<Writer>, usize>::new();
            for route in ROUTE_KINDS
                .into_iter()
                .flat_map(|kind| mesh_view.world.list_in(kind, mesh_view.mesh_name))
            {
                match route.kind() {
                    Kind::MeshGateway => collect_listeners(route, &mut all),
                    _ if role(route) != Role::System => {
                        let spent = spent.entry(Writer::of(route)).or_default();
                        collect_of_tenant(route, spent, &mut all);
                    }
                    _ => collect(&route.spec.parsed(), &mut all),
                }
            }
            Ok(Arc::new(all))
        },
    );
    found.unwrap_or_default()
}

/// The subsets of a service that VirtualOutbounds give host names to.
fn of_virtual_outbounds(
    mesh_view: &MeshView<'_>,
    service: &str,
    endpoints: &[&LbEndpoint],
) -> BTreeSet<Tags> {
    let policies: Vec<_> = mesh_view
        .world
        .list_in(Kind::VirtualOutbound, mesh_view.mesh_name)
        .collect();
    let mut all = BTreeSet::new();
    for endpoint in endpoints.iter().filter(|_| !policies.is_empty()) {
        let keys = endpoint
            .metadata
            .iter()
            .filter_map(|metadata| metadata.filter_metadata.get(spread::TAGS))
            .flat_map(|tags| tags.fields.keys());
        let mut tags: Tags = keys
            .filter_map(|key| {
                Some((
                    key.clone(),
                    spread::tag(endpoint, spread::TAGS, key)?.to_string(),
                ))
            })
            .collect();
        tags.insert(TAG_SERVICE.to_owned(), service.to_owned());
        budget::for_kind(Kind::VirtualOutbound, || {
            budget::steps(policies.len() * tags.len())
        });
        let matching = policies
            .iter()
            .filter(|policy| best_rank(sources(policy), &[&tags]).is_some());
        for mut subset in
            matching.filter_map(|policy| Some(policy.view::<VirtualOutbound>()?.conf.subset(&tags)))
        {
            subset.remove(TAG_SERVICE);
            all.insert(subset);
        }
    }
    all
}

/// Every SNI of a service, with the tags that choose among its endpoints; the cluster learns to
/// choose by them.
pub(crate) fn divide(
    mesh_view: &MeshView<'_>,
    service: &str,
    cluster: &mut ClusterItem,
    endpoints: &ClusterLoadAssignment,
) -> Vec<(String, Tags)> {
    let all = selections(mesh_view);
    let whole = Tags::new();
    let endpoints: Vec<&LbEndpoint> = endpoints
        .endpoints
        .iter()
        .flat_map(|l| &l.lb_endpoints)
        .collect();
    let named = of_virtual_outbounds(mesh_view, service, &endpoints);
    let asked: BTreeSet<&Tags> = [service, "*"]
        .into_iter()
        .filter_map(|s| all.get(s))
        .flatten()
        .chain(&named)
        .chain([&whole])
        .collect();
    let subset = |tags: &Tags| {
        budget::for_kind(Kind::MeshHTTPRoute, || {
            budget::bytes(
                SUBSET_BYTES
                    + tags
                        .iter()
                        .map(|(key, value)| 2 * (key.len() + value.len()))
                        .sum::<usize>(),
            );
            budget::steps(tags.len() * endpoints.len());
        });
        let mut named = tags.clone();
        let mut choosing = tags.clone();
        named.insert(TAG_SERVICE.to_owned(), service.to_owned());
        choosing.retain(|key, value| !is_at_every_address(&endpoints, key, value));
        (legacy_sni(&named, mesh_view.mesh_name), choosing)
    };
    let subsets: Vec<(String, Tags)> = asked.into_iter().map(subset).collect();
    let keys: BTreeSet<Vec<String>> = subsets
        .iter()
        .filter(|(_, tags)| !tags.is_empty())
        .map(|(_, tags)| tags.keys().cloned().collect())
        .collect();
    let selector = |keys| {
        message!(LbSubsetSelector {
            keys,
            fallback_policy: LbSubsetSelectorFallbackPolicy::NoFallback as i32,
        })
    };
    cluster.cluster.lb_subset_config = (!keys.is_empty()).then(|| {
        message!(LbSubsetConfig {
            fallback_policy: LbSubsetFallbackPolicy::AnyEndpoint as i32,
            subset_selectors: keys.into_iter().map(selector).collect(),
        })
    });
    subsets
}

/// Envoy keeps one of the endpoints at an address. So a tag that every address has must not choose:
/// it may be lost.
fn is_at_every_address(endpoints: &[&LbEndpoint], key: &str, value: &str) -> bool {
    let has = |endpoint: &LbEndpoint| {
        spread::tag(endpoint, spread::TAGS, key).is_some_and(|v| v == value)
    };
    endpoints.iter().all(|one| {
        has(one)
            || endpoints
                .iter()
                .any(|other| other.host_identifier == one.host_identifier && has(other))
    })
}
