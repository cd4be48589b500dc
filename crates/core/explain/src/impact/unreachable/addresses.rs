//! Finds the calls by address that a change breaks.
//!
//! No generated listener shows such a call, so the search begins at the servers' addresses. It
//! takes only the clients whose sidecars give these calls mTLS. The first client of a class tries
//! each address, and the others repeat the calls that may be lost.

use super::{CallSearch, ChangedCallPaths, failure, networks};
use crate::{
    Explainer,
    impact::groups::split,
    why::{
        address::instance_service,
        outcome::{CallOutcome, MeshNetwork},
    },
    zone::{Zone, service_name},
};
use ikada_api_types::{explain::Verdict, unreachable::UnreachableCall};
use ikada_envoy::listed::is_enabled;
use ikada_first_use::listed::FEATURE;
use ikada_model::{
    Dataplane, Key, Kind, Mesh, Resource, dataplane::JoinStage, mesh::MeshServicesMode,
};
use ikada_topology::ServiceInstance;
use ikada_traffic::permissions::trust_domain;
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
};

/// An address whose calls may fail after the change.
struct ChangedAddress<'a> {
    address: SocketAddr,
    /// Its instance before the change.
    instance: ServiceInstance<'a>,
    /// It has mTLS before and after. A client that can call it by name then loses that call too,
    /// which is listed already.
    keeps_mtls: bool,
}

/// What the clients have in common whose calls by address end alike, apart from permissions.
#[derive(PartialEq, Eq, Hash)]
struct AddressClientClass<'a> {
    /// Before and after the change.
    trust_domains: [Option<String>; 2],
    passthroughs: Vec<Key>,
    has_all_names: bool,
    /// It is set if no client stands for another.
    name: Option<&'a str>,
}

fn calls_by_address(zone: &Zone, client: &Resource) -> bool {
    let metadata = zone.metadata_of(client);
    let is_transparent = metadata.transparent_proxy.is_some()
        || client
            .view::<Dataplane>()
            .is_some_and(|it| it.networking.transparent_proxying.is_some());

    is_transparent && metadata.has_feature(FEATURE) && JoinStage::of(&client.labels).is_listed()
}

/// Whether no list of reachable services limits the client's calls by name.
fn has_all_names(zone: &Zone, client: &Resource) -> bool {
    let mesh = zone.world.mesh(client.mesh());
    let needs_list = mesh
        .and_then(|mesh| mesh.view::<Mesh>())
        .is_some_and(|mesh| mesh.mesh_services.mode == MeshServicesMode::ReachableBackends);
    let has_list = client
        .view::<Dataplane>()
        .and_then(|it| it.networking.transparent_proxying.as_ref())
        .is_some_and(|it| it.reachable_backends.is_some() || !it.reachable_services.is_empty());

    !needs_list && !has_list
}

impl ChangedCallPaths {
    pub(super) fn follow_addresses(
        &self,
        search: &mut CallSearch,
        explainer: &Explainer,
        worlds: [&World; 2],
        zones: &[[Rc<Zone>; 2]],
    ) {
        let mut sites = BTreeMap::<(usize, &str), Vec<&(usize, Key)>>::new();
        for client in self.clients.keys() {
            sites
                .entry((client.0, &client.1.mesh))
                .or_default()
                .push(client);
        }

        for ((at, mesh), groups) in sites {
            let sides = &zones[at];
            if !is_enabled(&sides[0].world, mesh) {
                continue;
            }

            let servers = groups.iter().filter_map(|(_, key)| sides[0].world.get(key));
            let addresses =
                servers.flat_map(|server| self.changed_addresses(at, &sides[1], server));
            let addresses = Vec::from_iter(addresses);
            if addresses.is_empty() {
                continue;
            }

            let networks = networks(explainer, worlds, mesh, zones);
            let callers = groups.iter().flat_map(|it| self.callers(&sides[1], it));
            let mut proxies = Vec::from_iter(callers.filter_map(|key| sides[0].world.get(key)));
            proxies.retain(|client| calls_by_address(&sides[0], client));
            for class in split(proxies, |client| self.address_class(sides, client)) {
                search.of_address_class(&networks, &sides[0], &class, &addresses);
            }
        }
    }

    /// `server` is a Dataplane before the change, and `after` its zone after it.
    fn changed_addresses<'a>(
        &self,
        zone: usize,
        after: &Zone,
        server: &'a Arc<Resource>,
    ) -> Vec<ChangedAddress<'a>> {
        let is_changed = self.changed_servers.contains(&(zone, server.key.clone()));
        let mut still_listed = BTreeSet::new();
        if is_enabled(&after.world, server.mesh()) {
            let later = after.world.get(&server.key).into_iter();
            let instances = later.flat_map(ServiceInstance::all_of);
            still_listed.extend(instances.flat_map(|it| it.listed_addresses()));
        }

        let mut all = Vec::new();
        for instance in ServiceInstance::all_of(server) {
            for claim in instance.claimed_addresses() {
                let was_listed = claim.not_listed.is_none();
                let keeps_mtls = was_listed && still_listed.contains(&claim.address);

                // An unproven second IPv4 address is mostly a bridge's, which nobody else calls.
                let may_fail = if was_listed {
                    is_changed || !keeps_mtls
                } else {
                    is_changed && (claim.is_dialled || claim.address.is_ipv6())
                };
                if may_fail {
                    all.push(ChangedAddress {
                        address: claim.address,
                        instance,
                        keeps_mtls,
                    });
                }
            }
        }
        all
    }

    fn address_class<'a>(
        &self,
        zones: &[Rc<Zone>; 2],
        client: &'a Resource,
    ) -> AddressClientClass<'a> {
        let trust_domains = zones.each_ref().map(|zone| {
            let identities = zone.identities(zone.world.get(&client.key)?);
            Some(trust_domain(identities.first()?)?.to_owned())
        });

        let mut passthroughs = Vec::new();
        for world in zones.iter().map(|zone| &zone.world) {
            let policies = world.list_in(Kind::MeshPassthrough, client.mesh());
            let selecting =
                policies.filter(|it| !ikada_policy::selection(world, client, it).is_empty());
            passthroughs.extend(selecting.map(|policy| policy.key.clone()));
        }

        AddressClientClass {
            trust_domains,
            passthroughs,
            has_all_names: has_all_names(&zones[0], client),
            name: self.differs_by_client.then(|| client.name()),
        }
    }
}

impl CallSearch {
    /// `zone` and `clients` are those before the change.
    fn of_address_class(
        &mut self,
        networks: &[MeshNetwork<'_>; 2],
        zone: &Zone,
        clients: &[&Arc<Resource>],
        addresses: &[ChangedAddress<'_>],
    ) {
        let has_all_names = has_all_names(zone, clients[0]);
        let mut doubtful = Vec::from_iter(addresses);
        doubtful.retain(|it| !it.keeps_mtls || !has_all_names);

        for client in clients {
            doubtful.retain(|it| self.has_room() && self.of_address(networks, zone, client, it));
        }
    }

    /// Returns whether the call may be lost for the other clients of the class.
    fn of_address(
        &mut self,
        [before, after]: &[MeshNetwork<'_>; 2],
        zone: &Zone,
        client: &Resource,
        changed: &ChangedAddress<'_>,
    ) -> bool {
        let address = changed.address;
        if changed.instance.proxy.key == client.key {
            return true;
        }

        let Some(later) = after.call_address(zone.name(), &client.key, address) else {
            return true;
        };
        let later = CallOutcome::of(later);
        if later.end(Verdict::Unreachable).is_none() {
            return false;
        }

        let Some(earlier) = before.call_address(zone.name(), &client.key, address) else {
            return true;
        };
        let destination = earlier.destination.clone();
        let earlier = CallOutcome::of(earlier);
        let Some(failure) = failure(&earlier, Some(&later)) else {
            return earlier.end(Verdict::Denied).is_some();
        };

        self.add(UnreachableCall {
            mesh: client.mesh().to_owned(),
            zone: zone.name().to_owned(),
            client: service_name(client),
            client_proxy: client.name().to_owned(),
            service: instance_service(&changed.instance),
            destination,
            listener: address.to_string(),
            clusters: earlier.clusters,
            ..failure
        });
        true
    }
}
