//! Chooses the proxies whose configuration must be generated: one of each group of equal proxies
//! that the change can affect.

use super::{is_patch, is_policy};
use crate::zone::Zone;
use ikada_envoy::{ProxyMetadata, Reach, Read};
use ikada_model::{
    Dataplane, JsonExt, Key, Kind, Mesh, ProxyId, Resource, Tags,
    dataplane::addresses::AddressRecord,
    labels::{ADDRESS_PREFIX, DISPLAY_NAME, TAG_SERVICE},
    mesh::MeshServicesMode,
};
use ikada_policy::{PolicySpec, legacy};
use ikada_world::World;
use ikada_xds_planner::{Outcome, Planner, targeted_names};
use serde_json::Value;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    hash::Hash,
    net::IpAddr,
    sync::Arc,
};

/// Proxies whose configurations differ only in their own names and addresses.
pub(super) type Group<'a> = Vec<&'a Arc<Resource>>;

/// Stands for every destination in [`Routes`].
const ANY: &str = "*";

/// Groups proxies by their resources, before and after the change.
pub(super) fn by_resource<'a>(
    [before, after]: &'a [Zone; 2],
    proxies: Group<'a>,
) -> Vec<Group<'a>> {
    let policies = || {
        [before, after].into_iter().flat_map(|zone| {
            Kind::all()
                .filter(|kind| is_policy(*kind))
                .flat_map(|kind| zone.world.list(kind))
        })
    };
    // A policy can single a proxy out by its name, and a patch by the address in the names of its
    // listeners.
    let words: HashSet<&str> = policies()
        .flat_map(|policy| selecting_texts(policy))
        .flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && !"._-".contains(c)))
        .collect();
    let has_patches = policies().any(|policy| is_patch(policy.kind()));
    split(proxies, |proxy| {
        let is_unchanged = before
            .world
            .get(&proxy.key)
            .is_some_and(|stored| stored.spec == proxy.spec && stored.labels == proxy.labels);
        let address = proxy
            .view::<Dataplane>()
            .map_or("", |dataplane| &dataplane.networking.address);
        let record = AddressRecord::read(&proxy.labels);
        let is_named = [proxy.name(), proxy.display_name(), address]
            .iter()
            .any(|name| words.contains(name))
            || record
                .entries()
                .any(|(ip, _)| words.contains(ip.to_string().as_str()));
        match address.parse::<IpAddr>() {
            Ok(ip) if is_unchanged && !is_named && (ip.is_ipv4() || !has_patches) => {
                let labels: Vec<_> = proxy
                    .labels
                    .iter()
                    .filter(|(label, _)| {
                        *label != DISPLAY_NAME && !label.starts_with(ADDRESS_PREFIX)
                    })
                    .collect();
                let recorded = record.entries();
                let proofs = Vec::from_iter(recorded.map(|(it, is_proven)| (it == ip, is_proven)));
                let spec = proxy.spec.text().replace(&format!("\"{address}\""), "");
                Ok((
                    proxy.mesh(),
                    labels,
                    proofs,
                    spec,
                    ip.is_ipv4(),
                    reports_redirection(&after.world, proxy),
                ))
            }
            _ => Err(&proxy.key),
        }
    })
}

/// The parts of a policy that can name a proxy. Most of a permission only names clients.
fn selecting_texts(policy: &Resource) -> Vec<&str> {
    if policy.kind() == Kind::MeshTrafficPermission
        && let Some(spec) = policy.view::<PolicySpec>()
    {
        let target = &spec.target_ref;
        let values = target.labels.values().chain(target.tags.values());
        return values.chain([&target.name]).map(String::as_str).collect();
    }
    vec![policy.spec.text()]
}

/// Divides a group by what its proxies reported when they connected, by their identities, and by
/// `also`.
pub(super) fn by_connection<'a>(
    [before, after]: &[Zone; 2],
    group: Group<'a>,
    also: &dyn Fn(&Key) -> bool,
) -> Vec<Group<'a>> {
    if group.len() == 1 {
        return vec![group];
    }

    split(group, |proxy| {
        let metadata = after.metadata_of(proxy);
        // Paths and the copy of the Dataplane contain the proxy's name.
        let without_name = ProxyMetadata {
            workdir: String::new(),
            dataplane_resource: None,
            admin_socket_path: metadata.admin_socket_path.is_empty().to_string(),
            ..ProxyMetadata::clone(&metadata)
        };
        let reported = format!("{without_name:?}");
        (
            reported,
            before.identities(proxy),
            after.identities(proxy),
            also(&proxy.key),
        )
    })
}

/// The groups come in the order of their first proxies.
pub(super) fn split<T: Copy, K: Hash + Eq>(
    proxies: Vec<T>,
    mut key: impl FnMut(T) -> K,
) -> Vec<Vec<T>> {
    let mut places = HashMap::new();
    let mut groups = Vec::<Vec<T>>::new();
    for proxy in proxies {
        let at = *places.entry(key(proxy)).or_insert(groups.len());
        match groups.get_mut(at) {
            Some(group) => group.push(proxy),
            None => groups.push(vec![proxy]),
        }
    }
    groups
}

/// Whether a proxy may have said in its metadata that it takes its outbounds from the virtual IPs.
fn reports_redirection(world: &World, proxy: &Resource) -> bool {
    let insight = world.find(Kind::DataplaneInsight, proxy.mesh(), proxy.name());
    insight.is_some_and(|insight| {
        ["\"transparentProxy\"", "\"feature-bind-outbounds\""]
            .iter()
            .any(|word| insight.spec.text().contains(word))
    })
}

/// Keeps the groups that a change of policies can affect. The planner decides, as it does for
/// connected proxies. In place of what a generation has read, it is told everything that a
/// generation could read.
pub(super) fn affected<'a>(
    zones: &[Zone; 2],
    mut groups: Vec<Group<'a>>,
    follows_permissions: bool,
) -> Vec<Group<'a>> {
    let [before, after] = zones;
    let routes = Routes::of([&before.world, &after.world]);
    let targeted = targeted_names(
        [&before.world, &after.world],
        &after.world.changes_since(&before.world).policy,
    );

    let unaffected = unaffected(zones, &groups, &|proxy| {
        routes.reads(&before.world, proxy, &targeted, follows_permissions)
    });
    groups.retain(|group| !unaffected.contains(&group[0].key));
    groups
}

/// The first proxies of the groups that a node would not regenerate for the change, if
/// they took all their outbounds from the catalogue.
pub(super) fn with_same_own_resources(zones: &[Zone; 2], groups: &[Group<'_>]) -> HashSet<Key> {
    unaffected(zones, groups, &|_| Some([Read::Catalogue].into()))
}

fn unaffected(
    [before, after]: &[Zone; 2],
    groups: &[Group<'_>],
    reads: &dyn Fn(&Resource) -> Option<BTreeSet<Read>>,
) -> HashSet<Key> {
    let mut planner = Planner::new(Arc::new(before.world.clone()));
    let mut unaffected = HashSet::new();
    for proxy in groups.iter().map(|group| group[0]) {
        if let Some((id, reads)) = ProxyId::of(&proxy.key).zip(reads(proxy)) {
            planner.generated(
                &id,
                &Outcome {
                    reach: Reach {
                        reads: reads.into(),
                        unknown: false,
                    },
                    admin: true,
                },
            );
            unaffected.insert(proxy.key.clone());
        }
    }

    for id in planner
        .advance(Arc::new(after.world.clone()))
        .into_iter()
        .flat_map(|(_, ids)| ids)
    {
        unaffected.remove(&id.key());
    }
    unaffected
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

    /// At least the `targeted` destinations that a sidecar has clusters for. It is `None` for a
    /// proxy that any policy may affect.
    fn reads(
        &self,
        world: &World,
        proxy: &Resource,
        targeted: &BTreeSet<String>,
        follows_permissions: bool,
    ) -> Option<BTreeSet<Read>> {
        let dataplane = proxy
            .view::<Dataplane>()
            .filter(|it| !it.is_builtin_gateway() && it.networking.listeners.is_empty())?;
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
            if follows_permissions {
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
            if !labels.is_empty() || targeted.contains(name) {
                add_destination(&mut reads, kind, name, labels.clone());
            }
            if self.0.is_empty() {
                continue;
            }
            // The routes of a destination without a name are not looked up, so they may lead
            // anywhere.
            reads.extend(name.is_empty().then_some(Read::EveryMeshService));
            let stored = Kind::by_name(kind).and_then(|kind| world.find(kind, mesh, name));
            let names = [name, ANY]
                .into_iter()
                .chain(stored.map(|stored| stored.display_name()));
            let routes: &HashMap<(&str, &str), BTreeSet<Read>> = &self.0;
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
