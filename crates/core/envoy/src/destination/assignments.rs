//! The endpoints of one proxy's clusters, made anew without the rest of its configuration.
//!
//! Most changes of a mesh are instances that come and go. For a proxy that reaches them they change
//! one assignment of many, and everybody who reaches the service gets the same one.

use crate::{
    context::{Generated, Settings, type_urls},
    destination::{Destination, last_resorts, spread::Spread, zone_shares},
    memo::{
        ByPtr, Memo, Overrun, Remembered,
        inputs::{Instances, Trace, Tracked},
        weight,
    },
    view::{MeshView, ProxyView, Refusal},
    wire::{naming::Naming, resources::encoded, tls::Membership},
};
use ikada_model::{Kind, Mesh};
use ikada_policy::budget;
use ikada_world::World;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
};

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
    shared: SharedList,
    /// Of all of them.
    pub(crate) trace: Arc<Trace>,
    /// The meshes that their tags name.
    pub(crate) named_meshes: Arc<BTreeSet<String>>,
}

impl MadeList {
    /// All are right at this tick.
    pub(crate) fn new(tick: u64, mut each: Vec<Made>) -> Self {
        each.sort_by(|a, b| a.destination.cluster.cmp(&b.destination.cluster));
        let named_meshes = Arc::new(
            each.iter()
                .filter_map(|made| made.destination.named_mesh())
                .map(str::to_owned)
                .collect(),
        );
        MadeList {
            trace: Trace::of_all(tick, each.iter().map(|made| made.trace.clone())),
            named_meshes,
            shared: SharedList::new(tick, each.into()),
        }
    }
    /// These and some more, which are right at this tick too.
    pub(crate) fn and(&self, tick: u64, more: MadeList) -> Self {
        if self.shared.each.is_empty() {
            return more;
        }
        let more = more.shared.each.iter().cloned();
        MadeList::new(tick, self.shared.each.iter().cloned().chain(more).collect())
    }
    /// The bytes of the list, and of its trace's pointer to each item.
    pub(crate) fn weight(&self) -> usize {
        let spreads = self.shared.each.iter().filter(|made| made.spread.is_some());
        size_of::<Trace>()
            + 4 * weight::ALLOCATION
            + (size_of::<Made>() + size_of::<Arc<Trace>>()) * self.shared.each.len()
            + (size_of::<Spread>() + weight::ALLOCATION) * spreads.count()
    }
    /// All are right in this world.
    pub(crate) fn is_right(&self, mesh_view: &MeshView<'_>) -> bool {
        mesh_view.memo.is_right(&self.trace, mesh_view.tick)
    }
}

/// One proxy's version of a list. All clones renew it together, so those that are renewed in one
/// world have one list again, whichever worlds each has skipped.
#[derive(Clone)]
struct SharedList {
    /// In the order of their clusters' names. Versions differ only in their traces.
    each: Arc<[Made]>,
    latest: Arc<Mutex<Latest>>,
}

/// The newest version of a list, and a tick at which all of it is right.
#[derive(Clone)]
struct Latest {
    tick: u64,
    each: Arc<[Made]>,
}

impl SharedList {
    fn new(tick: u64, each: Arc<[Made]>) -> Self {
        SharedList {
            latest: Arc::new(Mutex::new(Latest {
                tick,
                each: each.clone(),
            })),
            each,
        }
    }

    /// Goes on to the version of this world. The first clone to get there makes those anew that are
    /// out of date.
    fn renew(
        &mut self,
        mesh_view: &MeshView<'_>,
        anew: impl Fn(&Made) -> Option<Arc<Trace>>,
    ) -> Option<()> {
        let lock = || self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        // The work charges the budget, so it must not hold the lock.
        let Latest { tick, mut each } = lock().clone();
        let is_stale = |made: &Made| !mesh_view.memo.is_right(&made.trace, mesh_view.tick);
        if tick != mesh_view.tick
            && let Some(first) = each.iter().position(is_stale)
        {
            for made in Arc::make_mut(&mut each)
                .iter_mut()
                .skip(first)
                .filter(|made| is_stale(made))
            {
                made.trace = anew(made)?;
            }
        }
        let mut latest = lock();
        if latest.tick < mesh_view.tick {
            *latest = Latest {
                tick: mesh_view.tick,
                each: each.clone(),
            };
        }
        // Another thread may have been faster, or be in a later world.
        self.each = if latest.tick == mesh_view.tick {
            latest.each.clone()
        } else {
            each
        };
        Some(())
    }
}

/// What the endpoints of a proxy were made from, and what else depends on the Dataplanes of others.
pub struct Assignments {
    naming: Naming,
    membership: Arc<Membership>,
    ipv6: bool,
    /// Those of legacy outbounds, which are found by the inbounds behind them.
    protocols: SharedList,
    endpoints: SharedList,
    others: Box<[Arc<Trace>]>,
}

impl Assignments {
    pub(crate) fn new(
        proxy: &ProxyView<'_>,
        protocols: MadeList,
        endpoints: MadeList,
        others: Vec<Arc<Trace>>,
    ) -> Self {
        let naming = proxy.naming;
        let membership = proxy.membership.clone();
        let ipv6 = proxy.ipv6;
        Assignments {
            naming,
            membership,
            ipv6,
            protocols: protocols.shared,
            endpoints: endpoints.shared,
            others: others.into(),
        }
    }

    /// The Dataplanes on which these assignments depend, or anything of the proxy that is no
    /// assignment. `None` if that takes more than `most` lookups to say.
    pub fn instances<'n>(
        &self,
        assignments: impl Iterator<Item = &'n str>,
        most: usize,
    ) -> Option<BTreeSet<Instances>> {
        if self.others.len() > most {
            return None;
        }
        let each = &self.endpoints.each;
        let named = assignments.flat_map(|name| {
            let first = each.partition_point(|made| made.destination.cluster.as_str() < name);
            each.iter()
                .skip(first)
                .take_while(move |made| made.destination.cluster == name)
                .map(|made| &made.trace)
        });
        let mut all = BTreeSet::new();
        for trace in self.others.iter().chain(named) {
            trace.add_instances(&mut all);
            if all.len() > most {
                return None;
            }
        }
        Some(all)
    }

    /// Whether the two proxies have one list of what their endpoints were made from.
    pub fn is_shared_with(&self, other: &Assignments) -> bool {
        Arc::ptr_eq(&self.endpoints.each, &other.endpoints.each)
    }

    /// Goes on to a later world, in which nothing that concerns the proxy has changed but other
    /// Dataplanes. Gives the assignments that are others now; with them the proxy has what a whole
    /// generation would give. `None`: more has changed, or it cannot be told; then this is not to
    /// be used any more.
    pub fn renew(
        &mut self,
        world: &World,
        settings: &Settings,
        mesh_name: &str,
        memo: &Memo,
    ) -> Option<Vec<Generated>> {
        // Over budget, the whole generation that follows names the cause.
        budget::run(settings.budget, || {
            self.renew_all(world, settings, mesh_name, memo)
        })
        .ok()?
    }

    fn renew_all(
        &mut self,
        world: &World,
        settings: &Settings,
        mesh_name: &str,
        memo: &Memo,
    ) -> Option<Vec<Generated>> {
        let tick = memo.see(world, settings);
        if !self.others.iter().all(|t| memo.is_right(t, tick)) {
            return None;
        }
        let mesh = world.mesh(mesh_name)?.view::<Mesh>()?;
        let world = Tracked::new(world, settings);
        let mesh_view = MeshView {
            world,
            memo,
            tick,
            mesh_name,
            mesh,
            naming: self.naming,
            membership: &self.membership,
            ipv6: self.ipv6,
            excerpt: None,
            shares: None,
        };
        self.protocols.renew(&mesh_view, |made| {
            let (protocol, trace) = made.destination.legacy_protocol(&mesh_view)?;
            (protocol == made.destination.protocol).then_some(trace)
        })?;
        let current =
            |made: &Made| endpoints(&mesh_view, &made.destination, made.spread.clone()).ok();
        let before = self.endpoints.each.clone();
        // Should they ever leave traces of their own, the planner has to know the new ones.
        self.endpoints.renew(&mesh_view, |made| {
            current(made)
                .map(|(_, trace)| trace)
                .filter(|trace| trace.print == made.trace.print)
        })?;
        let mut changed = Vec::new();
        for (_, made) in before
            .iter()
            .zip(self.endpoints.each.iter())
            .filter(|(old, new)| !Arc::ptr_eq(&old.trace, &new.trace))
        {
            let (endpoints, _) = current(made)?;
            crate::budget::keep(&endpoints);
            changed.push(endpoints);
        }
        Some(changed)
    }
}

/// Of a destination, for clients that group them alike.
#[derive(PartialEq, Eq, Hash)]
struct EndpointsKey(ByPtr<Destination>, Option<Arc<Spread>>);

impl Remembered for EndpointsKey {
    type Value = Generated;
    const NAME: &'static str = "endpoints";
    const OVERRUN: Overrun = Overrun::UntilInputsChange;
    fn weight(&self, endpoints: &Generated) -> usize {
        weight::of_resource(endpoints)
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
        let mut all = destination.endpoints(mesh_view);
        let arranged = match &spread {
            Some(spread) => {
                budget::for_kind(Kind::MeshLoadBalancingStrategy, || spread.arrange(all))
            }
            None => {
                zone_shares::take_counts(&mut all);
                all.policy = None;
                last_resorts::move_to_lowest_priority(&mut all);
                all
            }
        };
        Ok(encoded(
            type_urls::ENDPOINT,
            &destination.cluster,
            &arranged,
        ))
    };
    mesh_view.traced(key, |mesh_view| budget::temporary(|| make(mesh_view)))
}
