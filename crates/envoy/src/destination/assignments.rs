//! The endpoints of one proxy's clusters, made anew without the rest of its configuration.
//!
//! Most changes of a mesh are instances that come and go. For a proxy that reaches them they change one assignment of many, and everybody who
//! reaches the service gets the same one.

use crate::{
    context::{Generated, Settings, type_urls},
    destination::{Destination, spread::Spread},
    memo::{
        ByPtr, Memo, Remembered,
        inputs::{Instances, Trace, Tracked},
    },
    view::{MeshView, ProxyView, Refusal},
    wire::{naming::Naming, resources::encoded, tls::Membership},
};
use ikada_model::{Kind, Mesh};
use ikada_policy::budget;
use ikada_world::World;
use std::{collections::BTreeSet, sync::Arc};

/// Something about a destination, by what it was made from.
#[derive(Clone)]
pub(crate) struct Made {
    pub(crate) destination: Arc<Destination>,
    /// How the proxy groups its endpoints.
    pub(crate) spread: Option<Arc<Spread>>,
    pub(crate) trace: Arc<Trace>,
}

/// That of all outbounds of a proxy.
#[derive(Clone)]
pub(crate) struct MadeList {
    /// In the order of their clusters' names.
    each: Arc<[Made]>,
    /// Of all of them.
    pub(crate) trace: Arc<Trace>,
    /// The meshes that their tags name.
    pub(crate) named_meshes: Arc<BTreeSet<String>>,
}

impl MadeList {
    /// All are right at this tick.
    pub(crate) fn new(tick: u64, mut each: Vec<Made>) -> Self {
        each.sort_by(|a, b| a.destination.cluster.cmp(&b.destination.cluster));
        let named_meshes = Arc::new(each.iter().filter_map(|made| made.destination.named_mesh()).map(str::to_owned).collect());
        MadeList { trace: Trace::of_all(tick, each.iter().map(|made| made.trace.clone())), named_meshes, each: each.into() }
    }
    /// These and some more, which are right at this tick too.
    pub(crate) fn and(&self, tick: u64, more: Vec<Made>) -> Self {
        MadeList::new(tick, self.each.iter().cloned().chain(more).collect())
    }
    /// All are right in this world.
    pub(crate) fn is_right(&self, mesh_view: &MeshView<'_>) -> bool {
        mesh_view.memo.is_right(&self.trace, mesh_view.tick)
    }
}

/// Makes those anew that are out of date. A list stays shared with other proxies until one is.
fn renew_stale(all: &mut Arc<[Made]>, mesh_view: &MeshView<'_>, mut anew: impl FnMut(&Made) -> Option<Arc<Trace>>) -> Option<()> {
    let is_stale = |made: &Made| !mesh_view.memo.is_right(&made.trace, mesh_view.tick);
    let Some(first) = all.iter().position(is_stale) else { return Some(()) };
    for made in Arc::make_mut(all).iter_mut().skip(first).filter(|made| is_stale(made)) {
        made.trace = anew(made)?;
    }
    Some(())
}

/// What the endpoints of a proxy were made from, and what else depends on the Dataplanes of others.
pub struct Assignments {
    naming: Naming,
    membership: Arc<Membership>,
    ipv6: bool,
    /// Those of legacy outbounds, which are found by the inbounds behind them.
    protocols: Arc<[Made]>,
    endpoints: Arc<[Made]>,
    others: Box<[Arc<Trace>]>,
}

impl Assignments {
    pub(crate) fn new(proxy: &ProxyView<'_>, protocols: MadeList, endpoints: MadeList, others: Vec<Arc<Trace>>) -> Self {
        let (naming, membership, ipv6) = (proxy.naming, proxy.membership.clone(), proxy.ipv6);
        Assignments { naming, membership, ipv6, protocols: protocols.each, endpoints: endpoints.each, others: others.into() }
    }

    /// The Dataplanes on which these assignments depend, or anything of the proxy that is no assignment. `None` if that takes more than `most`
    /// lookups to say.
    pub fn instances<'n>(&self, assignments: impl Iterator<Item = &'n str>, most: usize) -> Option<BTreeSet<Instances>> {
        if self.others.len() > most {
            return None;
        }
        let mut all = BTreeSet::new();
        self.others.iter().for_each(|trace| trace.add_instances(&mut all));
        for name in assignments {
            let first = self.endpoints.partition_point(|made| made.destination.cluster.as_str() < name);
            let named = self.endpoints.iter().skip(first).take_while(|made| made.destination.cluster == name);
            named.for_each(|made| made.trace.add_instances(&mut all));
        }
        (all.len() <= most).then_some(all)
    }

    /// Goes on to a later world, in which nothing that concerns the proxy has changed but other Dataplanes. Gives the assignments that are others
    /// now; with them the proxy has what a whole generation would give. `None`: more has changed, or it cannot be told; then this is not
    /// to be used any more.
    pub fn renew(&mut self, world: &World, settings: &Settings, mesh_name: &str, memo: &Memo) -> Option<Vec<Generated>> {
        // Over budget, the whole generation that follows names the cause.
        budget::run(settings.budget, || self.renew_all(world, settings, mesh_name, memo)).ok()?
    }

    fn renew_all(&mut self, world: &World, settings: &Settings, mesh_name: &str, memo: &Memo) -> Option<Vec<Generated>> {
        let tick = memo.see(world, settings);
        if !self.others.iter().all(|t| memo.is_right(t, tick)) {
            return None;
        }
        let mesh = world.mesh(mesh_name)?.view::<Mesh>()?;
        let world = Tracked::new(world, settings);
        let mesh_view = MeshView { world, memo, tick, mesh_name, mesh, naming: self.naming, membership: &self.membership, ipv6: self.ipv6 };
        renew_stale(&mut self.protocols, &mesh_view, |made| {
            let (protocol, trace) = made.destination.legacy_protocol(&mesh_view)?;
            (protocol == made.destination.protocol).then_some(trace)
        })?;
        let mut changed = Vec::new();
        renew_stale(&mut self.endpoints, &mesh_view, |made| {
            let (endpoints, trace) = endpoints(&mesh_view, &made.destination, made.spread.clone()).ok()?;
            crate::budget::keep(&endpoints);
            changed.push(endpoints);
            // Should they ever leave traces of their own, the planner has to know the new ones.
            (trace.print == made.trace.print).then_some(trace)
        })?;
        Some(changed)
    }
}

/// Of a destination, for clients that group them alike.
#[derive(PartialEq, Eq, Hash)]
struct EndpointsKey(ByPtr<Destination>, Option<Arc<Spread>>);

impl Remembered for EndpointsKey {
    type Value = Generated;
    const LIMIT: usize = 64 << 20;
    fn weight(endpoints: &Generated) -> usize {
        512 + endpoints.bytes.len()
    }
}

/// The endpoints of a destination, and what they were made from.
pub(crate) fn endpoints(
    mesh_view: &MeshView<'_>,
    destination: &Arc<Destination>,
    spread: Option<Arc<Spread>>,
) -> Result<(Generated, Arc<Trace>), Refusal> {
    let key = EndpointsKey(ByPtr(destination.clone()), spread.clone());
    let make = |mesh_view: &MeshView<'_>| {
        let all = destination.endpoints(mesh_view);
        let arranged = match &spread {
            Some(spread) => budget::for_kind(Kind::MeshLoadBalancingStrategy, || spread.arrange(all)),
            None => all,
        };
        Ok(encoded(type_urls::ENDPOINT, &destination.cluster, &arranged))
    };
    mesh_view.traced(key, |mesh_view| budget::temporary(|| make(mesh_view)))
}
