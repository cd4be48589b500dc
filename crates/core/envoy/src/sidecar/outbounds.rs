//! All outbounds of a proxy. The instances of a service have the same, and so have transparent
//! proxies that reach the same services: the first of them puts the list and its resources
//! together, and the others take them whole.

use crate::{
    context::GenerateError,
    destination::{
        Destination,
        assignments::{Made, MadeList},
    },
    memo::{
        ByPtr, Overrun, Remembered,
        inputs::{Input, Trace},
        weight,
    },
    partial::ServiceNames,
    parts::{
        outbound::Outbound,
        permitted::Permissions,
        transparent::{Domains, VirtualKey, own_ports, virtual_outbounds},
    },
    policies::outbound_rules::{Client, OutboundPolicies},
    shares::{Closed, Payer, Survey},
    sidecar::{outbound, shared_addresses, some_outbounds},
    view::{MeshView, ProxyView, Refusal},
    wire::{
        resources::{ResourceSet, SharedResources},
        tls::Membership,
    },
};
use ikada_model::{dataplane, labels::TAG_SERVICE};
use ikada_world::World;
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
};

/// Bytes that an outbound takes in a list, about.
const OUTBOUND_WEIGHT: usize = 160;

/// The outbounds of a proxy.
#[derive(Clone)]
pub(super) struct Outbounds {
    pub(super) all: Arc<[Outbound]>,
    /// Of the legacy ones; to be noted.
    pub(super) protocols: MadeList,
    /// The addresses of those that are a ClusterIP.
    pub(super) cluster_ips: Arc<BTreeSet<SocketAddr>>,
}

/// The outbounds that virtual addresses make.
#[derive(Clone)]
pub(crate) struct Virtual {
    pub(super) outbounds: Outbounds,
    pub(crate) domains: Arc<Domains>,
    /// The addresses of the outbounds.
    addresses: Arc<BTreeSet<(IpAddr, u32)>>,
    /// Only answers need them.
    pub(crate) names: Arc<OnceLock<Arc<ServiceNames>>>,
}

impl Remembered for VirtualKey {
    type Value = Virtual;
    const NAME: &'static str = "virtual_outbounds";
    fn weight(&self, all: &Virtual) -> usize {
        let backends = self.lists.reachable_backends.as_ref();
        backends.map_or(0, |backends| weight::of_slice(&backends.refs))
            + weight::of_slice(&self.lists.reachable_services)
            + all.outbounds.weight()
    }
}

impl Virtual {
    /// Those of a proxy. All proxies with the same lists share them, however many services they
    /// reach.
    pub(super) fn of(
        proxy: &ProxyView<'_>,
        binds: bool,
        only: Option<&BTreeSet<String>>,
    ) -> Virtual {
        let lists = proxy
            .dataplane
            .networking
            .transparent_proxying
            .clone()
            .unwrap_or_default();
        let key = VirtualKey {
            lists,
            binds,
            only: only.cloned(),
            taken: BTreeSet::new(),
        };
        let mut own = own_ports(proxy);
        // A key would keep the permissions of the whole mesh alive.
        if let Some(permissions) = Permissions::of(proxy, &key.lists) {
            return Virtual::new(proxy, &VirtualKey { taken: own, ..key }, Some(&permissions));
        }
        let all = Virtual::shared(proxy, key.clone());
        own.retain(|address| all.addresses.contains(address));
        if own.is_empty() {
            all
        } else {
            Virtual::shared(proxy, VirtualKey { taken: own, ..key })
        }
    }

    fn shared(mesh_view: &MeshView<'_>, key: VirtualKey) -> Virtual {
        mesh_view.derived(
            key,
            |known: &Virtual| known.outbounds.protocols.is_right(mesh_view),
            |mesh_view, key| Virtual::new(mesh_view, key, None),
        )
    }

    /// Those of all proxies without lists, whichever certificate and address each has.
    pub(crate) fn of_edition(mesh_view: &MeshView<'_>) -> Virtual {
        Virtual::part_of_edition(mesh_view, None)
    }

    /// The same as if the mesh had only some services.
    fn part_of_edition(mesh_view: &MeshView<'_>, only: Option<BTreeSet<String>>) -> Virtual {
        let own = mesh_view.membership;
        let membership = Arc::new(Membership::of_kind(own.has_identity(), own.has_bundle()));
        let of_edition = MeshView {
            membership: &membership,
            ipv6: true,
            ..mesh_view.again()
        };

        let key = VirtualKey {
            lists: Default::default(),
            binds: false,
            only,
            taken: BTreeSet::new(),
        };
        Virtual::shared(&of_edition, key)
    }

    pub(crate) fn all(&self) -> &[Outbound] {
        &self.outbounds.all
    }

    /// The addresses at which the proxy has an inbound in place of an outbound.
    pub(crate) fn taken_by(&self, proxy: &ProxyView<'_>) -> BTreeSet<(IpAddr, u32)> {
        let mut own = own_ports(proxy);
        own.retain(|address| self.addresses.contains(address));
        own
    }

    fn new(
        mesh_view: &MeshView<'_>,
        key: &VirtualKey,
        permissions: Option<&Permissions>,
    ) -> Virtual {
        let (outbounds, domains) = virtual_outbounds(mesh_view, key, permissions);
        let domains = Arc::new(domains);
        Virtual {
            addresses: Arc::new(
                outbounds
                    .iter()
                    .filter_map(|o| Some((o.address.parse::<IpAddr>().ok()?, o.port)))
                    .collect(),
            ),
            names: Arc::default(),
            outbounds: Outbounds::of(mesh_view, outbounds),
            domains: mesh_view.memo.intern(domains.clone(), || domains),
        }
    }
}

/// What Dataplanes say about their outbounds.
#[derive(PartialEq, Eq, Hash)]
struct ListKey {
    listed: ByPtr<Vec<dataplane::Outbound>>,
    mesh: String,
    unified: bool,
}

impl Remembered for ListKey {
    type Value = Outbounds;
    const NAME: &'static str = "listed_outbounds";
    fn weight(&self, outbounds: &Outbounds) -> usize {
        outbounds.weight()
    }
}

/// Everything but inputs that the resources of outbounds are made from.
#[derive(PartialEq, Eq, Hash)]
struct ResourcesKey {
    outbounds: Arc<[Outbound]>,
    client: Client,
    taken: BTreeSet<String>,
    closed: Closed,
    mesh: String,
    unified: bool,
    membership: Arc<Membership>,
    ipv6: bool,
}

impl Remembered for ResourcesKey {
    /// With what the endpoints are made from.
    type Value = (Arc<SharedResources>, MadeList);
    const NAME: &'static str = "outbound_resources";
    const OVERRUN: Overrun = Overrun::UntilAnythingChanges;
    fn weight(&self, (resources, assigned): &Self::Value) -> usize {
        weight::of_slice(&self.outbounds) + resources.weight() + assigned.weight()
    }
    fn is_superseded(&self, _: &World) -> bool {
        self.client.is_superseded()
    }
    fn own_trace((_, assigned): &Self::Value) -> Option<&Arc<Trace>> {
        Some(&assigned.trace)
    }
}

#[derive(PartialEq, Eq, Hash)]
struct SurveyKey(ResourcesKey);

impl Remembered for SurveyKey {
    type Value = Arc<Survey>;
    const NAME: &'static str = "outbound_surveys";
    fn weight(&self, survey: &Arc<Survey>) -> usize {
        survey.weight()
    }
    fn is_superseded(&self, world: &World) -> bool {
        self.0.is_superseded(world)
    }
}

impl Outbounds {
    fn weight(&self) -> usize {
        OUTBOUND_WEIGHT * self.all.len() + self.protocols.weight()
    }

    /// These, which have just been found.
    fn of(mesh_view: &MeshView<'_>, all: Vec<Outbound>) -> Outbounds {
        let protocol = |o: &Outbound| {
            Some(Made {
                destination: o.destination.clone(),
                spread: None,
                trace: o.protocol.clone()?,
            })
        };
        let cluster_ips = Arc::new(all.iter().filter_map(Outbound::cluster_ip).collect());
        Outbounds {
            protocols: MadeList::new(mesh_view.tick, all.iter().filter_map(protocol).collect()),
            cluster_ips,
            all: all.into(),
        }
    }

    /// Those that a proxy without lists has for these services.
    pub(super) fn of_services(proxy: &ProxyView<'_>, services: &BTreeSet<String>) -> Outbounds {
        let with_rivals = shared_addresses::with_rivals(proxy, services);
        let candidates = Virtual::part_of_edition(proxy, Some(with_rivals));

        let taken = candidates.taken_by(proxy);
        let chosen = candidates.all().iter().filter(|outbound| {
            let address = outbound.address.parse();
            services.contains(&outbound.service())
                && !address.is_ok_and(|ip| taken.contains(&(ip, outbound.port)))
        });
        Outbounds::of(proxy, chosen.cloned().collect())
    }

    /// Those that the Dataplane lists.
    pub(super) fn listed(proxy: &ProxyView<'_>) -> Result<Outbounds, GenerateError> {
        let listed = &proxy.dataplane.networking.outbound;
        // Each proxy without any has an empty list of its own.
        if listed.is_empty() {
            return Ok(Outbounds::of(proxy, Vec::new()));
        }
        let key = ListKey {
            listed: ByPtr(listed.clone()),
            mesh: proxy.mesh_name.to_owned(),
            unified: proxy.naming.unified,
        };
        let make = |mesh_view: &MeshView<'_>| {
            let found = listed
                .iter()
                .filter_map(|o| resolve(mesh_view, o).transpose());
            Ok(Outbounds::of(mesh_view, found.collect::<Result<_, _>>()?))
        };
        let found = proxy.remembered_while(key, |known| known.protocols.is_right(proxy), make);
        found.map_err(|r| proxy.refused(r))
    }

    /// Adds their listeners, clusters and endpoints, and gives what the endpoints are made from;
    /// that is to be noted.
    pub(super) fn add(
        &self,
        mesh_view: &MeshView<'_>,
        set: &mut ResourceSet,
        said: &OutboundPolicies,
    ) -> Result<MadeList, Refusal> {
        let closed = match mesh_view.shares {
            Some(shares) => shares.close(&*self.survey(mesh_view, said)?),
            None => Closed::default(),
        };
        let (mut resources, mut assigned) =
            self.resources(mesh_view, said, &BTreeSet::new(), &closed)?;
        // A service may be called like a cluster of the proxy's own, which stays.
        let taken = set.clusters_among(&resources);
        if !taken.is_empty() {
            (resources, assigned) = self.resources(mesh_view, said, &taken, &closed)?;
        }
        set.share(resources);
        Ok(assigned)
    }

    fn resources(
        &self,
        mesh_view: &MeshView<'_>,
        said: &OutboundPolicies,
        taken: &BTreeSet<String>,
        closed: &Closed,
    ) -> Result<(Arc<SharedResources>, MadeList), Refusal> {
        let make = |mesh_view: &MeshView<'_>| {
            let mut set = ResourceSet::default();
            let mut assigned = Vec::new();
            let mut open = Vec::with_capacity(self.all.len());
            for one in self.all.iter() {
                if !closed.is_empty() && closed.contains(&Payer::of(mesh_view, &one.destination)) {
                    set.add_ready_listener(outbound::closed(mesh_view, said, one));
                } else {
                    open.push(one);
                }
            }
            outbound::add_all(mesh_view, &mut set, (said, taken), &open, &mut assigned)?;
            Ok((
                Arc::new(set.into_shared()),
                MadeList::new(mesh_view.tick, assigned),
            ))
        };
        if said.client.is_unique() {
            return make(mesh_view);
        }
        let key = ResourcesKey {
            taken: taken.clone(),
            closed: closed.clone(),
            ..self.key(mesh_view, said)
        };
        mesh_view.remembered_while(key, |(_, assigned)| assigned.is_right(mesh_view), make)
    }

    fn key(&self, mesh_view: &MeshView<'_>, said: &OutboundPolicies) -> ResourcesKey {
        ResourcesKey {
            outbounds: self.all.clone(),
            client: said.client.clone(),
            taken: BTreeSet::new(),
            closed: Closed::default(),
            mesh: mesh_view.mesh_name.to_owned(),
            unified: mesh_view.naming.unified,
            membership: mesh_view.membership.clone(),
            ipv6: mesh_view.ipv6,
        }
    }

    fn survey(
        &self,
        mesh_view: &MeshView<'_>,
        said: &OutboundPolicies,
    ) -> Result<Arc<Survey>, Refusal> {
        // No destination is to blame for a policy that is written for all of them.
        if said.has_large_conf_for_mesh(mesh_view.mesh_name) {
            return Ok(Arc::default());
        }
        let make = |mesh_view: &MeshView<'_>| {
            // Work that exceeds its budget does not say what it has read.
            mesh_view.world.note(Input::Anything);
            let all = self.all.iter();
            Ok(Arc::new(Survey::of(
                mesh_view,
                all.map(|one| (Payer::of(mesh_view, &one.destination), one)),
                |ports| {
                    if let Ok(resources) = some_outbounds(mesh_view, said, ports) {
                        crate::budget::deliver(resources.iter());
                    }
                },
                |ports| said.large_policy_for(&ports.first()?.destination),
            )))
        };
        if said.client.is_unique() {
            return make(mesh_view);
        }
        mesh_view.remembered(SurveyKey(self.key(mesh_view, said)), make)
    }
}

/// `None`: its real destination does not exist.
fn resolve(mesh_view: &MeshView<'_>, o: &dataplane::Outbound) -> Result<Option<Outbound>, Refusal> {
    let text = if o.address.is_empty() {
        "127.0.0.1"
    } else {
        &o.address
    };
    let unknown = || {
        Refusal::Invalid(format!(
            "outbound address {text:?} is not an IP address and could not be resolved"
        ))
    };
    let address = mesh_view
        .world
        .resolve(text)
        .ok_or_else(unknown)?
        .to_owned();
    if o.port == 0 || o.port > 65535 {
        return Err(Refusal::Invalid(format!(
            "outbound port {} is not in [1, 65535]",
            o.port
        )));
    }
    let found = match (
        &o.backend_ref,
        o.tags.get(TAG_SERVICE).filter(|s| !s.is_empty()),
    ) {
        (Some(r), _) => {
            Destination::of_outbound(mesh_view, r)?.map(|destination| (destination, None))
        }
        (None, Some(service)) => {
            mesh_view.world.reader.service(service);
            Some(Destination::legacy_traced(mesh_view, o.tags.clone()))
        }
        (None, None) => {
            return Err(Refusal::Invalid(format!(
                "outbound on port {} has neither backendRef nor tag {TAG_SERVICE}",
                o.port
            )));
        }
    };
    Ok(found.map(|(destination, protocol)| Outbound {
        address,
        port: o.port,
        destination,
        bind: true,
        is_alias: false,
        tags: o.tags.clone(),
        protocol,
    }))
}
