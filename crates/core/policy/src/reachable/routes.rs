//! Finds the services to which routes send the calls for another service.
//!
//! A client that may call a route's backend needs the outbound that the route is on, whatever that
//! service's own instances allow. Which clients a route selects, and which of several routes wins,
//! is ignored: both can only remove backends.

use super::Service;
use crate::{PolicySpec, legacy::destinations, select::labels_match, spec::is_shadow};
use ikada_model::{
    BackendRef, JsonExt, Kind, Resource, Tags, TargetRef, TargetRefKind,
    kinds::traffic_route::TrafficRoute,
    labels::{self, TAG_SERVICE},
};
use ikada_world::World;
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// The kinds of policy that have backends.
pub(super) const KINDS: [Kind; 3] = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute, Kind::TrafficRoute];

/// Where the calls for a service may go. `None` is a place whose permissions are not known, such as
/// another mesh or the target of a redirect.
pub(super) type Backends = BTreeSet<Option<Service>>;

/// A service whose calls may go to more backends than this is kept for every client. The work for
/// all services is then linear in their number.
const MAX_BACKENDS: usize = 64;

/// Adds backends. One unknown place stands for all of them if they are too many, or if one is
/// unknown anyway.
fn add(backends: &mut Backends, more: impl IntoIterator<Item = Option<Service>>) {
    for backend in more {
        backends.insert(backend);
        if backends.len() > MAX_BACKENDS || backends.contains(&None) {
            *backends = Backends::from([None]);
            return;
        }
    }
}

#[derive(Default)]
pub(super) struct Routes {
    pub(super) of_service: BTreeMap<Service, Backends>,
    /// The backends of routes that apply to every service.
    pub(super) of_all: Backends,
}

impl Routes {
    pub(super) fn new(world: &World, mesh: &str, include_shadow: bool) -> Routes {
        let mut routes = Routes::default();
        world
            .list_in(Kind::TrafficRoute, mesh)
            .for_each(|policy| routes.add_legacy(policy));
        let policies = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute]
            .into_iter()
            .flat_map(|kind| world.list_in(kind, mesh));
        let policies: Vec<&Arc<Resource>> = policies
            .filter(|policy| include_shadow || !is_shadow(policy))
            .collect();
        if policies.is_empty() {
            return routes;
        }
        let mut services = MeshServices {
            by_name: HashMap::new(),
            zones: policies.iter().map(|policy| policy.zone()).collect(),
        };
        world.list_in(Kind::MeshService, mesh).for_each(|service| {
            services
                .by_name
                .entry(service.display_name())
                .or_default()
                .push(&**service)
        });
        // The routes of a builtin gateway do not use outbounds.
        let specs = policies
            .iter()
            .filter_map(|policy| policy.view::<PolicySpec>())
            .filter(|s| s.target_ref.kind != TargetRefKind::MeshGateway);
        for item in specs.flat_map(|spec| &spec.to) {
            let backends = services.backends(&item.conf);
            match item.target_ref.kind {
                TargetRefKind::MeshService | TargetRefKind::MeshServiceSubset => {
                    services.targets(&item.target_ref).for_each(|target| {
                        add(
                            routes.of_service.entry(target).or_default(),
                            backends.clone(),
                        )
                    });
                }
                TargetRefKind::MeshExternalService | TargetRefKind::MeshMultiZoneService => {}
                _ => add(&mut routes.of_all, backends),
            }
        }
        routes
    }

    fn add_legacy(&mut self, policy: &Resource) {
        let Some(TrafficRoute { conf, .. }) = policy.view::<TrafficRoute>() else {
            return;
        };
        let splits = conf
            .split
            .iter()
            .chain(conf.http.iter().flat_map(|http| &http.split))
            .map(|split| &split.destination);
        let all = splits
            .chain(conf.http.iter().map(|http| &http.destination))
            .chain([&conf.destination]);
        let leaves_service = |tags: &&Tags| {
            tags.contains_key(labels::MESH)
                || tags.get(TAG_SERVICE).is_some_and(|service| service != "*")
        };
        let mut backends = Backends::new();
        add(&mut backends, all.filter(leaves_service).map(with_tags));
        for selector in destinations(policy).filter(|_| !backends.is_empty()) {
            match selector.get(TAG_SERVICE).filter(|service| *service != "*") {
                Some(service) => add(
                    self.of_service.entry(Service::legacy(service)).or_default(),
                    backends.clone(),
                ),
                None => add(&mut self.of_all, backends.clone()),
            }
        }
    }

    pub(super) fn backends(&self, service: &Service) -> impl Iterator<Item = &Option<Service>> {
        self.of_service
            .get(service)
            .into_iter()
            .flatten()
            .chain(&self.of_all)
    }
}

fn with_tags(tags: &Tags) -> Option<Service> {
    tags.get(TAG_SERVICE)
        .filter(|_| !tags.contains_key(labels::MESH))
        .map(|service| Service::legacy(service))
}

struct MeshServices<'a> {
    /// By display name.
    by_name: HashMap<&'a str, Vec<&'a Resource>>,
    /// The zones of the routes. A backend's name is looked up in the zone of one of the routes that
    /// were merged.
    zones: BTreeSet<&'a str>,
}

impl<'a> MeshServices<'a> {
    fn named(&self, name: &str) -> impl Iterator<Item = &'a Resource> {
        self.by_name.get(name).into_iter().flatten().copied()
    }

    fn labelled(&self, wanted: &Tags) -> Vec<&'a Resource> {
        if wanted.is_empty() {
            return Vec::new();
        }
        self.by_name
            .values()
            .flatten()
            .copied()
            .filter(|service| labels_match(wanted, &service.labels))
            .collect()
    }

    /// At least the services that a `to` item applies to. The tag of a Kubernetes Service also
    /// stands for the MeshService of its first part.
    fn targets(&self, target: &TargetRef) -> impl Iterator<Item = Service> {
        let first_part = target.name.split_once('_').map(|(first, _)| first);
        let named = [target.name.as_str()]
            .into_iter()
            .chain(first_part)
            .flat_map(|name| self.named(name));
        let all: Vec<Service> = named
            .chain(self.labelled(&target.labels))
            .map(Service::of)
            .chain([Service::legacy(&target.name)])
            .collect();
        all.into_iter()
    }

    fn backends(&self, item: &Value) -> Backends {
        let mut backends = Backends::new();
        for conf in item["rules"].items().iter().map(|rule| &rule["default"]) {
            let filters = conf["filters"].items();
            add(
                &mut backends,
                filters
                    .iter()
                    .any(|filter| !filter["requestRedirect"].is_null())
                    .then_some(None),
            );
            let mirrors = filters
                .iter()
                .map(|filter| &filter["requestMirror"]["backendRef"])
                .filter(|mirror| !mirror.is_null());
            for reference in conf["backendRefs"].items().iter().chain(mirrors) {
                add(
                    &mut backends,
                    BackendRef::deserialize(reference)
                        .map_or(vec![None], |reference| self.resolve(&reference)),
                );
            }
        }
        backends
    }

    fn resolve(&self, reference: &BackendRef) -> Vec<Option<Service>> {
        let target = &reference.target_ref;
        if !reference.is_real() {
            return vec![
                (!target.tags.contains_key(labels::MESH)).then(|| Service::legacy(&target.name)),
            ];
        }
        if target.kind != TargetRefKind::MeshService {
            return vec![None];
        }
        let named = self
            .named(&target.name)
            .filter(|service| self.zones.contains(service.zone()));
        named
            .chain(self.labelled(&target.labels))
            .map(|service| Some(Service::of(service)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key};
    use serde_json::json;

    #[test]
    fn too_many_backends_count_as_one_unknown_place() {
        let backends = |splits: usize| {
            let split: Vec<Value> = (0..splits)
                .map(|n| json!({"weight": 1, "destination": {TAG_SERVICE: format!("s{n}")}}))
                .collect();
            let spec =
                json!({"destinations": [{"match": {TAG_SERVICE: "*"}}], "conf": {"split": split}});
            let world = crate::testing::world(vec![Resource::new(
                Key::new(Kind::TrafficRoute, "m", "r"),
                Json::from_value(&spec),
            )]);
            Routes::new(&world, "m", false).of_all
        };
        assert_eq!(
            backends(MAX_BACKENDS).into_iter().flatten().count(),
            MAX_BACKENDS
        );
        assert_eq!(backends(MAX_BACKENDS + 1), Backends::from([None]));
    }
}
