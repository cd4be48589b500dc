//! Which listeners of a proxy a policy selects.

use crate::{
    gateway::{Listener, listeners},
    rules::{InboundKey, ListenerKey},
    spec::{PolicySpec, Role, is_of_tenant, producer_zone, role},
};
use ikada_model::{
    Dataplane, Kind, Kri, Resource, Tags, TargetRef, TargetRefKind,
    kinds::mesh_gateway::{MeshGateway, Selector},
    labels,
    policy::target_ref::ProxyType,
};
use ikada_world::{SelectorTerm, World};
use std::sync::Arc;

/// How many MeshHTTPRoutes may refer to one another before the chain is given up.
const MAX_ROUTE_CHAIN: usize = 8;

/// What a policy selects of a proxy. The policy matches when anything is selected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// Inbounds and zone-proxy listeners.
    pub inbounds: Vec<InboundKey>,
    /// Listeners of a builtin gateway.
    pub gateway_listeners: Vec<ListenerKey>,
    /// The proxy is a delegated gateway and is selected.
    pub delegated: bool,
}

impl Selection {
    /// The policy does not match.
    pub fn is_empty(&self) -> bool {
        self.inbounds.is_empty() && self.gateway_listeners.is_empty() && !self.delegated
    }
}

/// Why the `targetRef` of a policy cannot be resolved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    #[error("couldn't resolve MeshHTTPRoute targetRef with name '{name}'")]
    UnresolvedRoute { name: String },
    #[error("unsupported targetRef kind '{kind}'")]
    UnsupportedKind { kind: String },
}

/// A proxy as policies see it.
pub struct Proxy<'a> {
    /// The dataplane.
    pub resource: &'a Resource,
    /// Its spec.
    pub dataplane: &'a Dataplane,
    /// The MeshGateway that serves it. Only a builtin gateway has one.
    pub gateway: Option<&'a Arc<Resource>>,
    listeners: Vec<Listener<'a>>,
}

/// Every selector tag is present with that value; `*` stands for any value.
pub fn tags_match(selector: &Tags, tags: &Tags) -> bool {
    selector
        .iter()
        .all(|(k, want)| tags.get(k).is_some_and(|have| want == "*" || want == have))
}

/// Every label is present with that value.
pub fn labels_match(selector: &Tags, labels: &Tags) -> bool {
    selector.iter().all(|(k, v)| labels.get(k) == Some(v))
}

/// The MeshGateway that serves a builtin gateway: the selector with the most tags, then the most
/// concrete ones, then the youngest, then the first name. Gateways of other zones are not
/// candidates, and one without a zone label is of this zone. No other proxy has one, whatever its
/// tags are.
pub fn selected_gateway<'a>(
    world: &'a World,
    resource: &Resource,
    dp: &Dataplane,
) -> Option<&'a Arc<Resource>> {
    let tags = &dp
        .networking
        .gateway
        .as_ref()
        .filter(|_| dp.is_builtin_gateway())?
        .tags;
    let zone = resource.zone();
    let mut best: Option<((usize, usize), &Arc<Resource>)> = None;
    for candidate in world.list_in(Kind::MeshGateway, resource.mesh()) {
        let global = candidate
            .label(labels::ORIGIN)
            .is_none_or(|o| o == "global");
        if !global && !zone.is_empty() && !["", zone].contains(&candidate.zone()) {
            continue;
        }
        let Some(spec) = candidate.view::<MeshGateway>() else {
            continue;
        };
        let rank_of = |s: &Selector| (s.tags.len(), s.tags.values().filter(|v| *v != "*").count());
        let matching = spec.selectors.iter().filter(|s| tags_match(&s.tags, tags));
        let Some(rank) = matching.map(rank_of).max() else {
            continue;
        };
        let better = best.is_none_or(|(r, b)| {
            rank > r || (rank == r && candidate.creation_time > b.creation_time)
        });
        if better {
            best = Some((rank, candidate));
        }
    }
    best.map(|(_, g)| g)
}

impl<'a> Proxy<'a> {
    /// Reads a dataplane. `None` when the resource is not a readable Dataplane.
    pub fn new(world: &'a World, resource: &'a Resource) -> Option<Self> {
        let dataplane = resource.view::<Dataplane>()?;
        Self::served_by(resource, selected_gateway(world, resource, dataplane))
    }

    /// [`Proxy::new`] with this MeshGateway, whatever others would choose the dataplane.
    pub fn served_by(resource: &'a Resource, gateway: Option<&'a Arc<Resource>>) -> Option<Self> {
        let dataplane = resource.view::<Dataplane>()?;
        let gateway = gateway.filter(|_| dataplane.is_builtin_gateway());
        let listeners = gateway
            .and_then(|g| g.view::<MeshGateway>())
            .into_iter()
            .flat_map(|spec| listeners(spec, dataplane))
            .collect();
        Some(Proxy {
            resource,
            dataplane,
            gateway,
            listeners,
        })
    }

    /// The terms of all policies that may select it, in order.
    pub fn terms(&self) -> Vec<SelectorTerm> {
        let mut terms = SelectorTerm::of_selected(self.resource);
        for listener in &self.listeners {
            terms.extend(SelectorTerm::of_tags(&listener.tags));
        }
        terms.sort_unstable();
        terms.dedup();
        terms
    }

    fn is_delegated(&self) -> bool {
        self.dataplane.is_gateway() && !self.dataplane.is_builtin_gateway()
    }

    fn inbound_keys(
        &self,
        wanted: impl Fn(&ikada_model::dataplane::Inbound) -> bool,
    ) -> Vec<InboundKey> {
        let net = &self.dataplane.networking;
        let selected = net.inbound.iter().filter(|i| wanted(i));
        selected
            .map(|i| InboundKey {
                address: net.inbound_address(i).to_owned(),
                port: i.port,
            })
            .collect()
    }

    fn zone_listener_keys(&self, section: &str) -> impl Iterator<Item = InboundKey> {
        let net = &self.dataplane.networking;
        net.listeners
            .iter()
            .filter(move |l| {
                section.is_empty()
                    || l.name == section
                    || (l.name.is_empty() && l.port.to_string() == section)
            })
            .map(|l| InboundKey {
                address: if l.address.is_empty() {
                    net.address.clone()
                } else {
                    l.address.clone()
                },
                port: l.port,
            })
    }

    fn by_tags(&self, tags: &Tags) -> Selection {
        let gateway_tags = self.dataplane.networking.gateway.as_ref().map(|g| &g.tags);
        Selection {
            inbounds: self.inbound_keys(|i| tags_match(tags, &i.tags)),
            gateway_listeners: self
                .listeners
                .iter()
                .filter(|l| tags_match(tags, &l.tags))
                .map(|l| l.key.clone())
                .collect(),
            delegated: self.is_delegated() && gateway_tags.is_some_and(|t| tags_match(tags, t)),
        }
    }

    fn has_type(&self, target: &TargetRef) -> bool {
        let own = if self.dataplane.is_gateway() {
            ProxyType::Gateway
        } else {
            ProxyType::Sidecar
        };
        target
            .proxy_types
            .as_deref()
            .is_none_or(|types| types.is_empty() || types.contains(&own))
    }

    /// A policy that another zone made acts here only as a producer policy.
    fn in_zone_scope(&self, policy: &Resource) -> bool {
        if role(policy) == Role::Producer {
            return true;
        }
        let proxy = self.gateway.map_or(self.resource, Arc::as_ref);
        let proxy_origin = proxy.label(labels::ORIGIN);
        if proxy_origin.is_none_or(|o| o == "global")
            || policy.label(labels::ORIGIN) != Some("zone")
        {
            return true;
        }
        let Some(zone) = policy.label(labels::ZONE).filter(|zone| !zone.is_empty()) else {
            return true;
        };
        proxy_origin == Some("zone") && proxy.label(labels::ZONE).is_none_or(|z| z == zone)
    }

    fn in_namespace_scope(&self, policy: &Resource) -> bool {
        match role(policy) {
            Role::Consumer | Role::WorkloadOwner => policy.namespace() == self.resource.namespace(),
            Role::System | Role::Producer => true,
        }
    }

    /// What a policy selects of this proxy.
    pub fn select(
        &self,
        world: &World,
        policy: &Resource,
        spec: &PolicySpec,
    ) -> Result<Selection, SelectError> {
        let configures_the_proxy =
            !spec.from.is_empty() || !spec.rules.is_empty() || spec.default.is_some();
        if configures_the_proxy && producer_zone(policy).is_some() {
            return Ok(Selection::default());
        }
        self.select_ref(world, policy, &spec.target_ref, MAX_ROUTE_CHAIN)
    }

    fn select_ref(
        &self,
        world: &World,
        policy: &Resource,
        target: &TargetRef,
        depth: usize,
    ) -> Result<Selection, SelectError> {
        if !self.in_zone_scope(policy) || !self.in_namespace_scope(policy) {
            return Ok(Selection::default());
        }
        match target.kind {
            TargetRefKind::Mesh => {
                if !self.has_type(target) {
                    return Ok(Selection::default());
                }
                let mut all = self.by_tags(&Tags::new());
                all.inbounds.extend(self.zone_listener_keys(""));
                Ok(all)
            }
            TargetRefKind::MeshSubset if self.has_type(target) => Ok(self.by_tags(&target.tags)),
            TargetRefKind::MeshSubset => Ok(Selection::default()),
            TargetRefKind::MeshService | TargetRefKind::MeshServiceSubset => {
                let mut tags = if target.kind == TargetRefKind::MeshService {
                    Tags::new()
                } else {
                    target.tags.clone()
                };
                tags.insert(labels::TAG_SERVICE.to_owned(), target.name.clone());
                Ok(self.by_tags(&tags))
            }
            TargetRefKind::Dataplane => Ok(self.by_dataplane_ref(policy, target)),
            TargetRefKind::MeshGateway => {
                let named = self
                    .gateway
                    .is_some_and(|g| g.display_name() == target.name);
                let mut s = Selection::default();
                if named {
                    s.gateway_listeners = self
                        .listeners
                        .iter()
                        .filter(|l| tags_match(&target.tags, &l.tags))
                        .map(|l| l.key.clone())
                        .collect();
                }
                Ok(s)
            }
            TargetRefKind::MeshHTTPRoute => {
                let unresolved = || SelectError::UnresolvedRoute {
                    name: target.name.clone(),
                };
                let route = route_by_display_name(world, policy.mesh(), &target.name)
                    .ok_or_else(unresolved)?;
                let spec = route
                    .view::<PolicySpec>()
                    .filter(|_| depth > 0)
                    .ok_or_else(unresolved)?;
                self.select_ref(world, route, &spec.target_ref, depth - 1)
            }
            TargetRefKind::MeshExternalService
            | TargetRefKind::MeshMultiZoneService
            | TargetRefKind::Unknown => Err(SelectError::UnsupportedKind {
                kind: target.kind.as_str().to_owned(),
            }),
        }
    }

    fn by_dataplane_ref(&self, policy: &Resource, target: &TargetRef) -> Selection {
        if self.dataplane.is_builtin_gateway() {
            return Selection::default();
        }
        let selected = if !target.labels.is_empty() {
            labels_match(&target.labels, &self.resource.labels)
        } else if !target.name.is_empty() {
            Kri::of(self.resource)
                == kri_of_ref(policy, Kind::Dataplane, &target.name, &target.namespace)
        } else {
            target.namespace.is_empty()
        };
        if !selected {
            return Selection::default();
        }
        let section = &target.section_name;
        let mut inbounds = self.inbound_keys(|i| section.is_empty() || i.section() == *section);
        inbounds.extend(self.zone_listener_keys(section));
        Selection {
            inbounds,
            gateway_listeners: Vec::new(),
            delegated: self.is_delegated(),
        }
    }
}

/// The identifier that a reference by name in a policy means: the policy's own mesh and zone, its
/// namespace unless one is given.
pub(crate) fn kri_of_ref(policy: &Resource, kind: Kind, name: &str, namespace: &str) -> Kri {
    let namespace = if namespace.is_empty() {
        policy.namespace()
    } else {
        namespace
    };
    Kri {
        kind,
        mesh: policy.mesh().to_owned(),
        zone: policy.zone().to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        section: String::new(),
    }
}

/// A MeshHTTPRoute by display name; the first by stored name when several have it.
pub fn route_by_display_name<'a>(
    world: &'a World,
    mesh: &str,
    name: &str,
) -> Option<&'a Arc<Resource>> {
    let direct = world
        .find(Kind::MeshHTTPRoute, mesh, name)
        .filter(|r| r.display_name() == name);
    // A namespace or another zone must not decide what a policy selects by giving its own route the
    // name of this one.
    direct.or_else(|| {
        world
            .with_display_name(Kind::MeshHTTPRoute, mesh, name)
            .min_by_key(|r| is_of_tenant(r) || producer_zone(r).is_some())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key};
    use serde_json::json;

    fn tags(pairs: &[(&str, &str)]) -> Tags {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    #[test]
    fn selectors() {
        assert!(tags_match(&tags(&[]), &tags(&[])));
        assert!(tags_match(
            &tags(&[("a", "*")]),
            &tags(&[("a", "1"), ("b", "2")])
        ));
        assert!(!tags_match(&tags(&[("a", "*")]), &tags(&[("b", "2")])));
        assert!(
            !labels_match(&tags(&[("a", "*")]), &tags(&[("a", "1")])),
            "labels know no wildcard"
        );
    }

    #[test]
    fn a_mesh_gateway_changes_the_selection_of_builtin_gateways_only() {
        let resource =
            |kind, spec| Resource::new(Key::new(kind, "m", "r"), Json::from_value(&spec));
        let listeners = json!([{"port": 8080, "protocol": "HTTP", "tags": {"tier": "edge"}}]);
        let gateway = resource(
            Kind::MeshGateway,
            json!({"selectors": [{"match": {"team": "*"}}], "conf": {"listeners": listeners}}),
        );
        let worlds = [World::empty(), crate::testing::world(vec![gateway])];
        let targets = [
            json!({"kind": "Dataplane"}),
            json!({"kind": "Mesh"}),
            json!({"kind": "MeshSubset", "tags": {"tier": "edge"}}),
        ];
        let policies =
            targets.map(|target| resource(Kind::MeshTimeout, json!({"targetRef": target})));
        let tags = json!({"kuma.io/service": "s", "team": "a"});
        for (networking, is_served) in [
            (json!({"inbound": [{"port": 80, "tags": tags}]}), false),
            (
                json!({"gateway": {"type": "DELEGATED", "tags": tags}}),
                false,
            ),
            (json!({"gateway": {"type": "BUILTIN", "tags": tags}}), true),
        ] {
            let dataplane = resource(Kind::Dataplane, json!({"networking": networking}));
            let [without, with] = worlds.each_ref().map(|world| {
                let proxy = Proxy::new(world, &dataplane).unwrap();
                policies
                    .each_ref()
                    .map(|policy| proxy.select(world, policy, policy.view().unwrap()).unwrap())
            });
            assert_eq!(without != with, is_served, "{networking}");
            assert_eq!(with[0].is_empty(), is_served, "{networking}");
        }
    }

    #[test]
    fn a_zones_resources_without_a_zone_label_apply_to_its_gateways() {
        let resource = |kind, spec, zone: Option<&str>| {
            let mut resource = Resource::new(Key::new(kind, "m", "r"), Json::from_value(&spec));
            let all: Vec<_> = [(labels::ORIGIN, "zone")]
                .into_iter()
                .chain(zone.map(|zone| (labels::ZONE, zone)))
                .collect();
            resource.labels = tags(&all).into();
            resource
        };
        let edge = json!({"kuma.io/service": "edge"});
        let dataplane = resource(
            Kind::Dataplane,
            json!({"networking": {"gateway": {"type": "BUILTIN", "tags": edge}}}),
            Some("east"),
        );
        let own = Some("east");
        let other = Some("west");
        for (of_gateway, of_policy, applies) in [
            (None, None, true),
            (None, own, true),
            (own, None, true),
            (other, None, false),
            (own, other, false),
        ] {
            let spec = json!({
                "selectors": [{"match": edge}],
                "conf": {"listeners": [{"port": 80, "protocol": "HTTP"}]},
            });
            let world = crate::testing::world(vec![resource(Kind::MeshGateway, spec, of_gateway)]);
            let policy = resource(
                Kind::MeshTimeout,
                json!({"targetRef": {"kind": "MeshGateway", "name": "r"}}),
                of_policy,
            );
            let selection = Proxy::new(&world, &dataplane)
                .unwrap()
                .select(&world, &policy, policy.view().unwrap())
                .unwrap();
            assert_eq!(
                !selection.is_empty(),
                applies,
                "{of_gateway:?} {of_policy:?}"
            );
        }
    }

    #[test]
    fn a_chain_of_routes_ends() {
        let spec = json!({"targetRef": {"kind": "MeshHTTPRoute", "name": "r"}});
        let route = Resource::new(
            Key::new(Kind::MeshHTTPRoute, "m", "r"),
            Json::from_value(&spec),
        );
        let world = crate::testing::world(vec![route.clone()]);
        let dp = json!({"networking": {"address": "1.1.1.1", "inbound": [{"port": 80}]}});
        let dp = Resource::new(Key::new(Kind::Dataplane, "m", "d"), Json::from_value(&dp));
        let proxy = Proxy::new(&world, &dp).unwrap();
        let err = proxy
            .select(&world, &route, route.view().unwrap())
            .unwrap_err()
            .to_string();
        assert_eq!(
            err,
            "couldn't resolve MeshHTTPRoute targetRef with name 'r'"
        );
    }
}
