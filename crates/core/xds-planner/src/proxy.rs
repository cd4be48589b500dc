//! Who a proxy is and what is true of it.

use crate::{Basis, index::Fact};
use ikada_envoy::{Reach, Read};
use ikada_model::{Dataplane, Key, Kind, ProxyId, ProxyKind};
use ikada_policy::select::selected_gateway;
use ikada_world::World;
use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    net::IpAddr,
};

/// Whether a change of this resource can be no more to the proxy than other endpoints: the
/// Dataplane of another one.
pub fn has_only_endpoints(changed: &Key, id: &ProxyId) -> bool {
    id.kind == ProxyKind::Dataplane && changed.kind == Kind::Dataplane && changed.name != id.name
}

/// What came out of a generation, as far as the planner needs to know.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// What it read. Of a generation that failed: not all of it.
    pub reach: Reach,
    /// It has a listener for Envoy's admin.
    pub admin: bool,
}

impl Outcome {
    /// Nothing was generated, for a reason that may be anywhere in the mesh.
    pub fn failed(admin: bool) -> Outcome {
        Outcome {
            reach: Reach {
                reads: BTreeSet::from([Read::EveryDataplane]).into(),
                unknown: true,
            },
            admin,
        }
    }
}

/// What the facts about a proxy are made from.
pub(crate) fn basis(world: &World, id: &ProxyId, outcome: &Outcome) -> Basis {
    let dataplane = world.get(&id.key()).cloned();
    let gateway = dataplane
        .as_ref()
        .and_then(|r| selected_gateway(world, r, r.view::<Dataplane>()?))
        .is_some();
    let mut hasher = DefaultHasher::new();
    (
        outcome.admin,
        outcome.reach.unknown,
        outcome.reach.reads.print(),
    )
        .hash(&mut hasher);
    Basis {
        dataplane,
        gateway,
        outcome: hasher.finish(),
    }
}

/// What is true of a proxy.
pub(crate) fn facts(basis: &Basis, id: &ProxyId, outcome: &Outcome) -> BTreeSet<Fact> {
    let mesh = &id.mesh;
    let mut facts = BTreeSet::from([Fact::Mesh(mesh.clone())]);
    facts.extend(outcome.admin.then_some(Fact::Admin));
    if id.kind != ProxyKind::Dataplane {
        facts.insert(Fact::ZoneProxy(id.kind));
        return facts;
    }
    facts.extend(outcome.reach.unknown.then(|| Fact::Unknown(mesh.clone())));
    facts.extend(
        outcome
            .reach
            .reads
            .all()
            .into_iter()
            .map(|r| Fact::Read(mesh.clone(), r)),
    );
    let Some(resource) = &basis.dataplane else {
        return facts;
    };
    let pair = |k: &String, v: &String| (mesh.clone(), k.as_str().into(), v.as_str().into());
    facts.insert(Fact::Name(mesh.clone(), resource.display_name().into()));
    facts.extend(
        resource
            .labels
            .iter()
            .map(|(k, v)| pair(k, v))
            .map(|(m, k, v)| Fact::Label(m, k, v)),
    );
    let Some(dataplane) = resource.view::<Dataplane>() else {
        return facts;
    };
    let networking = &dataplane.networking;
    let tags = networking
        .inbound
        .iter()
        .map(|i| &i.tags)
        .chain(networking.gateway.iter().map(|g| &g.tags))
        .flatten();
    facts.extend(
        tags.map(|(k, v)| pair(k, v))
            .map(|(m, k, v)| Fact::Tag(m, k, v)),
    );
    if basis.gateway {
        facts.insert(Fact::Gateway(mesh.clone()));
    }
    let inbound = networking
        .inbound
        .iter()
        .flat_map(|i| [&i.address, &i.service_address]);
    let outbound = networking.outbound.iter().map(|o| &o.address);
    let addresses = [&networking.address, &networking.advertised_address]
        .into_iter()
        .chain(inbound)
        .chain(outbound);
    facts.extend(
        addresses
            .filter(|a| !a.is_empty() && a.parse::<IpAddr>().is_err())
            .map(|a| Fact::Host(a.as_str().into())),
    );
    facts
}
