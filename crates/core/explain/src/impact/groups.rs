//! Asks the planner which groups of proxies a change can affect.

use crate::zone::Zone;
use ikada_envoy::{Reach, Read};
use ikada_model::{
    Dataplane, JsonExt, Key, Kind, Mesh, ProxyId, Resource, Tags, labels::TAG_SERVICE,
    mesh::MeshServicesMode,
};
use ikada_policy::{PolicySpec, deadline, legacy};
use ikada_world::{Change, World};
use ikada_xds_planner::{Outcome, Planner, targeted_names};
use serde_json::Value;
use std::{
    cell::OnceCell,
    collections::{BTreeSet, HashMap},
    hash::Hash,
    sync::Arc,
};

/// Proxies of which the first stands for the others. It is never empty.
pub(super) type Group<'a> = Vec<&'a Arc<Resource>>;

/// Stands for every destination in [`Routes`].
const ANY: &str = "*";

/// What a change may alter in a proxy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum ChangedPart {
    Nothing,
    /// Only the permissions of its inbounds.
    Permissions,
    Anything,
}

/// The groups come in the order of their first proxies.
pub(super) fn split<T: Copy, K: Hash + Eq>(
    proxies: Vec<T>,
    mut key: impl FnMut(T) -> K,
) -> Vec<Vec<T>> {
    let mut places = HashMap::new();
    let mut groups = Vec::<Vec<T>>::new();
    for proxy in proxies {
        deadline::check();
        let at = *places.entry(key(proxy)).or_insert(groups.len());
        match groups.get_mut(at) {
            Some(group) => group.push(proxy),
            None => groups.push(vec![proxy]),
        }
    }
    groups
}

/// Whether a proxy may have said in its metadata that it takes its outbounds from the virtual IPs.
pub(super) fn reports_redirection(world: &World, proxy: &Resource) -> bool {
    let insight = world.find(Kind::DataplaneInsight, proxy.mesh(), proxy.name());
    insight.is_some_and(|insight| {
        ["\"transparentProxy\"", "\"feature-bind-outbounds\""]
            .iter()
            .any(|word| insight.spec.text().contains(word))
    })
}

/// What a change of policies can alter in each group. The planner decides, as it does for
/// connected proxies. In place of what a generation has read, it is told everything that a
/// generation could read. The changes of the `ignored` kinds do not count.
pub(super) fn changes_of_proxies(
    zones: &[Zone; 2],
    groups: &[Group<'_>],
    changes: &[Change],
    ignored: &[Kind],
) -> Vec<ChangedPart> {
    let worlds = zones.each_ref().map(|zone| &zone.world);
    let destinations = ChangedDestinations {
        worlds,
        changes,
        follows_permissions: zones[1].settings.auto_reachable_services,
        routes: OnceCell::new(),
        targeted: OnceCell::new(),
    };
    ask_planner(zones, groups, ignored, &|proxy| destinations.reads(proxy))
}

/// The same for their own resources: what a node would regenerate them for, if they took all their
/// outbounds from the catalogue.
pub(super) fn changes_of_own_resources(
    zones: &[Zone; 2],
    groups: &[Group<'_>],
    ignored: &[Kind],
) -> Vec<ChangedPart> {
    ask_planner(zones, groups, ignored, &|_| Some([Read::Catalogue].into()))
}

fn ask_planner(
    [before, after]: &[Zone; 2],
    groups: &[Group<'_>],
    ignored: &[Kind],
    reads: &dyn Fn(&Resource) -> Option<BTreeSet<Read>>,
) -> Vec<ChangedPart> {
    let mut planner = Planner::new(Arc::new(before.world.clone()));
    let mut parts = HashMap::<Key, ChangedPart>::new();
    for proxy in groups.iter().map(|group| group[0]) {
        deadline::check();
        if let Some((id, reads)) = ProxyId::of(&proxy.key).zip(reads(proxy)) {
            let reach = Reach {
                reads: reads.into(),
                unknown: false,
            };
            planner.generated(&id, &Outcome { reach, admin: true });
            parts.insert(proxy.key.clone(), ChangedPart::Nothing);
        }
    }

    for (kind, ids) in planner.advance_by_kind(Arc::new(after.world.clone())) {
        let changed = match kind {
            Kind::MeshTrafficPermission => ChangedPart::Permissions,
            _ if ignored.contains(&kind) => ChangedPart::Nothing,
            _ => ChangedPart::Anything,
        };
        for id in ids {
            parts
                .entry(id.key())
                .and_modify(|part| *part = changed.max(*part));
        }
    }

    let known = groups.iter().map(|group| parts.get(&group[0].key).copied());
    known
        .map(|part| part.unwrap_or(ChangedPart::Anything))
        .collect()
}

/// Where routes may lead, by the mesh and the name of the destination that they route.
struct Routes<'w>(HashMap<(&'w str, &'w str), BTreeSet<Read>>);

impl<'w> Routes<'w> {
    fn of(worlds: [&'w World; 2]) -> Self {
        let mut all: HashMap<(&'w str, &'w str), BTreeSet<Read>> = HashMap::new();
        for world in worlds {
            for route in world.list(Kind::TrafficRoute) {
                for service in legacy::destinations(route).filter_map(|tags| tags.get(TAG_SERVICE))
                {
                    add_backends(
                        all.entry((route.mesh(), service.as_str())).or_default(),
                        &route.spec.value()["conf"],
                    );
                }
            }
            for route in world
                .list(Kind::MeshHTTPRoute)
                .chain(world.list(Kind::MeshTCPRoute))
            {
                for item in route
                    .view::<PolicySpec>()
                    .into_iter()
                    .flat_map(|spec| &spec.to)
                {
                    let name = if item.target_ref.name.is_empty() {
                        ANY
                    } else {
                        item.target_ref.name.as_str()
                    };
                    add_backends(all.entry((route.mesh(), name)).or_default(), &item.conf);
                }
            }
        }
        Routes(all)
    }
}

/// The destinations that some changes of policies are about. Only proxies that list their
/// destinations need the lazy parts.
struct ChangedDestinations<'w> {
    worlds: [&'w World; 2],
    changes: &'w [Change],
    follows_permissions: bool,
    routes: OnceCell<Routes<'w>>,
    targeted: OnceCell<BTreeSet<String>>,
}

impl ChangedDestinations<'_> {
    /// At least those of them that a proxy has clusters for. It is `None` for a proxy that any
    /// policy may affect.
    fn reads(&self, proxy: &Resource) -> Option<BTreeSet<Read>> {
        let world = self.worlds[0];
        let dataplane = proxy
            .view::<Dataplane>()
            .filter(|it| it.networking.listeners.is_empty())?;
        if dataplane.is_builtin_gateway() {
            let everything = [Read::EveryMeshService, Read::Permissions];
            return (!self.follows_permissions).then(|| everything.into());
        }

        let mesh = proxy.mesh();
        let networking = &dataplane.networking;
        let no_labels = Tags::new();
        let mut called: Vec<(&str, &str, &Tags)> = Vec::new();
        for outbound in networking.outbound.iter() {
            called.extend(
                outbound
                    .tags
                    .get(TAG_SERVICE)
                    .map(|service| ("", service.as_str(), &no_labels)),
            );
            called.extend(
                outbound
                    .backend_ref
                    .as_ref()
                    .map(|to| (to.kind.as_str(), to.name.as_str(), &to.labels)),
            );
        }
        let mut reads = BTreeSet::from_iter(
            world
                .list_in(Kind::ExternalService, mesh)
                .next()
                .map(|_| Read::Permissions),
        );
        if networking.transparent_proxying.is_some() || reports_redirection(world, proxy) {
            if self.follows_permissions {
                return None;
            }
            let lists = networking.transparent_proxying.as_ref();
            let services = lists.map_or(&[][..], |lists| &lists.reachable_services);
            let backends = lists.and_then(|lists| lists.reachable_backends.as_ref());
            let is_exclusive =
                world.mesh(mesh)?.view::<Mesh>()?.mesh_services.mode == MeshServicesMode::Exclusive;
            let is_listed = if is_exclusive {
                backends.is_some()
            } else {
                !services.is_empty()
            };
            reads.extend((!is_listed).then_some(Read::EveryMeshService));
            called.extend(
                services
                    .iter()
                    .map(|service| ("", service.as_str(), &no_labels)),
            );
            called.extend(
                backends
                    .into_iter()
                    .flat_map(|it| &it.refs)
                    .map(|to| (to.kind.as_str(), to.name.as_str(), &to.labels)),
            );
        }
        let multi_zone = Kind::MeshMultiZoneService;
        let calls_multi_zone = called.iter().any(|(kind, ..)| *kind == multi_zone.name());
        for (kind, name, labels) in called {
            let Routes(routes) = self.routes.get_or_init(|| Routes::of(self.worlds));
            let targeted = self
                .targeted
                .get_or_init(|| targeted_names(self.worlds, self.changes));

            if !labels.is_empty() || targeted.contains(name) {
                add_destination(&mut reads, kind, name, labels.clone());
            }
            if routes.is_empty() {
                continue;
            }
            // The routes of a destination without a name are not looked up, so they may lead
            // anywhere.
            reads.extend(name.is_empty().then_some(Read::EveryMeshService));
            let stored = Kind::by_name(kind).and_then(|kind| world.find(kind, mesh, name));
            let names = [name, ANY]
                .into_iter()
                .chain(stored.map(|stored| stored.display_name()));
            let routes: &HashMap<(&str, &str), BTreeSet<Read>> = routes;
            reads.extend(
                names
                    .filter_map(|name| routes.get(&(mesh, name)))
                    .flatten()
                    .cloned(),
            );
        }

        // A MeshMultiZoneService may inherit the policy of any MeshService.
        let routes_to_multi_zone = reads.iter().any(|read| match read {
            Read::Destination(kind, _) | Read::Labelled(kind, _) => *kind == multi_zone,
            _ => false,
        });
        if (calls_multi_zone || routes_to_multi_zone) && world.mesh_behaviour(mesh).is_ikada() {
            reads.insert(Read::EveryMeshService);
        }
        Some(reads)
    }
}

fn add_destination(reads: &mut BTreeSet<Read>, kind: &str, name: &str, labels: Tags) {
    reads.insert(Read::Service(name.into()));
    reads.extend(Kind::by_name(kind).map(|kind| {
        if labels.is_empty() {
            Read::Destination(kind, name.into())
        } else {
            Read::Labelled(kind, labels)
        }
    }));
}

/// Adds every service and every reference that the conf of a route contains.
fn add_backends(reads: &mut BTreeSet<Read>, conf: &Value) {
    reads.extend(
        conf[TAG_SERVICE]
            .as_str()
            .map(|service| Read::Service(service.into())),
    );
    if let Some(kind) = conf["kind"].as_str() {
        add_destination(
            reads,
            kind,
            conf["name"].text(),
            serde_json::from_value(conf["labels"].clone()).unwrap_or_default(),
        );
    }
    let parts = conf
        .as_object()
        .into_iter()
        .flat_map(|fields| fields.values())
        .chain(conf.items());
    parts.for_each(|part| add_backends(reads, part));
}
