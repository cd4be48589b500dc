//! The routes and clusters that all replicas of a gateway have in common.
//!
//! The first replica that is generated in a new world updates them, and the others wait for it.

use super::{
    backends::Backend,
    clusters::{Clusters, Reached, within_shares},
    reuse::Traced,
    routing::{Outline, Routing},
};
use crate::{
    context::Generated,
    destination::{external::Caller, spread},
    memo::{ByPtr, Remembered, inputs::Trace},
    shares::Suspended,
    view::{ProxyView, Refusal},
    wire::{naming::Naming, resources::SharedResources, tls::Membership},
};
use ikada_model::{Key, Kind, Resource, Tags, TargetRefKind};
use ikada_policy::{
    InboundRule, Matched, PolicySpec, ToRules, budget, gateway::CONNECTION_KINDS, legacy::tags_of,
};
use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

/// What one generation takes from the [`State`].
pub(super) struct Shared {
    /// It stands for the MeshGateway and the policies, apart from the routes.
    pub(super) basis: u64,
    pub(super) outlines: Arc<Vec<Vec<Outline>>>,
    /// The route configurations of all filter chains.
    pub(super) tables: Vec<Generated>,
    pub(super) backends: Arc<Vec<Arc<Backend>>>,
    pub(super) clusters: Arc<SharedResources>,
    pub(super) reached: Reached,
}

/// All that routes and clusters depend on of a proxy. Its name and its address are not among that.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct ReplicasKey {
    mesh: String,
    gateway: Option<Key>,
    tags: Vec<Tags>,
    namespace: String,
    whereabouts: Tags,
    caller: Caller,
    naming: Naming,
    membership: Arc<Membership>,
    ipv6: bool,
    isolates_calls: bool,
    include_shadow: bool,
    suspended: Option<Arc<Suspended>>,
}

impl ReplicasKey {
    pub(super) fn of(
        proxy: &ProxyView<'_>,
        gateway: Option<&Arc<Resource>>,
        matched: &Matched,
    ) -> Self {
        ReplicasKey {
            mesh: proxy.mesh_name.to_owned(),
            gateway: gateway.map(|gateway| gateway.key.clone()),
            tags: tags_of(proxy.dataplane).into_iter().cloned().collect(),
            namespace: proxy.context.dataplane.namespace().to_owned(),
            whereabouts: spread::whereabouts(proxy, matched.of(Kind::MeshLoadBalancingStrategy)),
            caller: Caller::of(proxy),
            naming: proxy.naming,
            membership: proxy.membership.clone(),
            ipv6: proxy.ipv6,
            isolates_calls: crate::parts::isolation::is_enabled(proxy),
            include_shadow: proxy.context.include_shadow,
            suspended: proxy.suspended(),
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct Slot {
    pub(super) state: Arc<Mutex<Option<State>>>,
    /// Whether the latest generation has taken the state and put none back.
    is_unfinished: Arc<AtomicBool>,
    weight: usize,
}

impl Remembered for ReplicasKey {
    type Value = Slot;
    const NAME: &'static str = "gateway_routes";
    fn weight(&self, slot: &Slot) -> usize {
        slot.weight
    }
}

/// The result of the latest generation. The next one takes it apart, so no older one stays alive.
pub(super) struct State {
    basis: Basis,
    /// No other basis has it.
    number: u64,
    pub(super) routing: Traced<Routing>,
    clusters: Traced<Clusters>,
}

impl Shared {
    pub(super) fn of(
        proxy: &ProxyView<'_>,
        gateway: Option<&Arc<Resource>>,
        matched: &Matched,
    ) -> Result<Shared, Refusal> {
        let key = ReplicasKey::of(proxy, gateway, matched);
        let slot = proxy.memo.intern(key.clone(), Slot::default);
        // A generation that exceeds its budget unwinds with this lock. That is harmless, because
        // the slot is empty until the new state is complete.
        let lock = || slot.state.lock().unwrap_or_else(PoisonError::into_inner);
        let mut guard = lock();
        let old = guard.take();
        // After a failure, the replicas do not wait for each other to fail in turn.
        let has_failed = slot.is_unfinished.swap(true, Ordering::Relaxed);
        let guard = (!has_failed).then_some(guard);
        let state = State::new(proxy, gateway, matched, old)?;
        let routing = &state.routing.value;
        let clusters = &state.clusters.value;
        let shared = Shared {
            basis: state.number,
            outlines: routing.outlines.clone(),
            tables: routing.resources().cloned().collect(),
            backends: routing.backends.clone(),
            clusters: clusters.resources.clone(),
            reached: clusters.reached.clone(),
        };
        let weight = size_of::<State>() + routing.weight + clusters.weight;
        let mut guard = guard.unwrap_or_else(lock);
        *guard = Some(state);
        slot.is_unfinished.store(false, Ordering::Relaxed);
        drop(guard);
        // Each store counts its whole weight towards the next sweep of all caches.
        if weight.abs_diff(slot.weight) > slot.weight / 8 {
            let no_inputs = Trace::of_all(proxy.tick, []);
            proxy
                .memo
                .put(key, Slot { weight, ..slot }, no_inputs, Default::default());
        }
        Ok(shared)
    }
}

impl State {
    fn new(
        proxy: &ProxyView<'_>,
        gateway: Option<&Arc<Resource>>,
        matched: &Matched,
        old: Option<State>,
    ) -> Result<State, Refusal> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let basis = Basis::of(proxy, gateway, matched);
        let old = old.filter(|old| old.basis == basis);
        let number = old
            .as_ref()
            .map_or_else(|| NEXT.fetch_add(1, Ordering::Relaxed), |old| old.number);
        let (routing, clusters) = old.map(|old| (old.routing, old.clusters)).unzip();
        let routing = Traced::renew(
            proxy,
            routing,
            |_| true,
            |proxy, old| {
                budget::temporary(|| Routing::new(proxy, gateway, matched, old.unwrap_or_default()))
            },
        )?;
        let backends = &within_shares(proxy, matched, &routing.value.backends);
        let clusters = Traced::renew(
            proxy,
            clusters,
            |old| old.is_of(proxy, backends),
            |proxy, old| Clusters::new(proxy, matched, backends, old),
        )?;
        Ok(State {
            basis,
            number,
            routing,
            clusters,
        })
    }
}

/// What every route and cluster may depend on. If it changes, all are generated again.
#[derive(Default, PartialEq)]
struct Basis {
    /// The MeshGateway and the policies, apart from the routes.
    resources: Vec<ByPtr<Resource>>,
    /// They are listed by port.
    inbound: Vec<(u32, ByPtr<Vec<InboundRule>>)>,
    to: Vec<(Scope, Rules)>,
}

#[derive(PartialEq)]
enum Scope {
    Proxy,
    Port(u32),
    Listener(u32, String),
}

impl Basis {
    fn of(proxy: &ProxyView<'_>, gateway: Option<&Arc<Resource>>, matched: &Matched) -> Basis {
        let mut basis = Basis::default();
        let legacy = CONNECTION_KINDS
            .into_iter()
            .flat_map(|kind| proxy.world.list_in(kind, proxy.mesh_name));
        basis
            .resources
            .extend(legacy.chain(gateway).cloned().map(ByPtr));
        for (kind, all) in matched.iter() {
            if matches!(kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute) {
                continue;
            }
            basis
                .resources
                .extend(all.policies.iter().cloned().map(ByPtr));
            for (key, rules) in &all.inbound {
                basis.inbound.push((key.port, ByPtr(rules.clone())));
            }
            let mut specs = all
                .policies
                .iter()
                .filter_map(|policy| policy.view::<PolicySpec>());
            let targets_routes =
                specs.any(|spec| spec.target_ref.kind == TargetRefKind::MeshHTTPRoute);
            let mut add = |scope, rules: &Arc<ToRules>| {
                let rules = rules.clone();
                basis.to.push((
                    scope,
                    Rules {
                        rules,
                        targets_routes,
                    },
                ));
            };
            add(Scope::Proxy, &all.to);
            for (key, rules) in &all.gateway.by_listener {
                add(Scope::Port(key.port), rules);
            }
            for (key, rules) in &all.gateway.by_listener_and_hostname {
                add(
                    Scope::Listener(key.listener.port, key.hostname.clone()),
                    rules,
                );
            }
        }
        basis
    }
}

/// The rules of policies that refer to routes are merged again after each edit of a route, mostly
/// with the same result. So rules are compared by their content.
struct Rules {
    rules: Arc<ToRules>,
    /// Otherwise the rules by tags follow from the policies, and need not be merged to be compared.
    targets_routes: bool,
}

impl PartialEq for Rules {
    fn eq(&self, other: &Self) -> bool {
        let both = [&self.rules, &other.rules];
        let by_resource = || {
            let [ours, theirs] =
                both.map(|all| all.resource.iter().map(|(kri, rule)| (kri, &rule.conf)));
            ours.eq(theirs)
        };
        let by_tags = || {
            let [ours, theirs] =
                both.map(|all| all.subset.iter().map(|rule| (&rule.subset, &rule.conf)));
            ours.eq(theirs)
        };
        Arc::ptr_eq(&self.rules, &other.rules)
            || (by_resource() && (!self.targets_routes || by_tags()))
    }
}
