//! What policies say about outgoing traffic, reduced to what they say about one destination.

use crate::{
    destination::{
        Destination,
        external::{Caller, closed::ClosedServers},
        kubernetes::{self, Nearby},
        spread::{self, Spread},
    },
    memo::{ByPtr, Memo, Remembered},
    parts::resilience::Resilience,
    policies::{
        POLICIES, Reporter,
        circuit_breaker::ChosenLimits,
        conf,
        http_route::service_of,
        legacy::{self, outbound::LegacyClient},
        retry,
        routed::RouteRules,
        tls,
    },
    view::{MeshView, ProxyView},
    wire::{resources::Protocol, tls::Limits},
};
use ikada_model::{
    Key, Kind, Kri, Tags, TargetRefKind, kinds::mesh_load_balancing_strategy, labels::TAG_SERVICE,
};
use ikada_policy::{
    Matched, PolicySpec, ResourceRule, ToRules, budget, provenance::Layer, rules::mesh_kri,
    spec::Item,
};
use ikada_world::World;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    array,
    hash::{Hash, Hasher},
    sync::{Arc, Weak},
};

/// The confs for a whole mesh are large above this weight, which is ten times that of the defaults.
const LARGE_CONFS: usize = 64 << 10;
/// A policy is large above this many bytes.
const LARGE_POLICY: usize = 1024;

/// How the rule for a real destination is found.
#[derive(Clone, Copy)]
pub(crate) enum Lookup {
    /// [`ToRules::resource_context`].
    Context,
    /// [`ToRules::compute`].
    Compute,
}

impl Lookup {
    /// The rule for a port of a real destination.
    pub(crate) fn rule<'r>(
        self,
        rules: &'r ToRules,
        kri: &Kri,
        mesh: &str,
    ) -> Option<&'r ResourceRule> {
        match self {
            Lookup::Context => rules.resource_context(None, Some(kri), mesh),
            Lookup::Compute => rules.compute(kri),
        }
    }

    /// The confs that are merged for any destination, weakest first.
    pub(super) fn layers(
        self,
        rules: &ToRules,
        destination: &Destination,
        mesh: &str,
    ) -> Option<Vec<Layer>> {
        if let Some(kri) = &destination.section_kri {
            return Some(self.rule(rules, kri, mesh)?.layers());
        }

        let service = destination.label();
        let tags = Tags::from([(TAG_SERVICE.to_owned(), service.to_owned())]);
        Some(rules.for_service(service)?.layers_to(&tags))
    }
}

/// `to` rules by kind, as in [`POLICIES`]; nothing for kinds without an effect on outbounds.
/// Proxies that the same policies select have the same.
pub(crate) struct Lists([Arc<ToRules>; POLICIES.len()]);

impl Lists {
    /// Of what matched a proxy.
    pub(crate) fn of(matched: &Matched) -> Lists {
        let nothing = Matched::default();
        Lists(array::from_fn(|i| {
            let policy = &POLICIES[i];
            let matched = if policy.edits_outbounds() {
                matched
            } else {
                &nothing
            };
            matched.of(policy.kind).to.clone()
        }))
    }
    fn id(&self) -> ListsId {
        ListsId(self.0.each_ref().map(Arc::downgrade))
    }
    /// Some policy tells destinations who the client is.
    fn names_client(&self) -> bool {
        POLICIES
            .iter()
            .zip(&self.0)
            .any(|(policy, rules)| policy.may_name_client() && !rules.is_empty())
    }
    /// Of the kind with this index.
    pub(crate) fn at(&self, kind: usize) -> &ToRules {
        &self.0[kind]
    }
}

/// Stands for the very same [`Lists`] without keeping them alive. A proxy that an edit does not
/// affect is not regenerated, and would otherwise keep its own version of all rules.
struct ListsId([Weak<ToRules>; POLICIES.len()]);

impl ListsId {
    fn is_dropped(&self) -> bool {
        self.0.iter().any(|rules| rules.strong_count() == 0)
    }
}

impl PartialEq for ListsId {
    fn eq(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(a, b)| a.ptr_eq(b))
    }
}
impl Eq for ListsId {}
impl Hash for ListsId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.iter().for_each(|rules| rules.as_ptr().hash(state));
    }
}

/// What is said about one destination. Equal ones are the same object.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Effective {
    /// By kind, as in [`POLICIES`]: those that edit what was made for it.
    pub(crate) confs: [Option<Arc<Value>>; POLICIES.len()],
    /// Where routes speak about the destination: they have confs of their own.
    pub(crate) routes: Option<Arc<RouteRules>>,
    pub(crate) chosen_limits: Option<ChosenLimits>,
    /// Whether no user has chosen its number of retries.
    pub(crate) has_initial_retries: bool,
}

/// What is said about one destination, by what depends on it: a policy that edits the one leaves
/// the other as it is.
#[derive(Clone)]
pub(crate) struct Parts {
    pub(crate) chain: Arc<Effective>,
    pub(crate) cluster: Arc<Effective>,
}

impl Effective {
    fn parts(&self, memo: &Memo) -> Parts {
        let of_chain = |i: usize| {
            let policy = &POLICIES[i];
            let conf = self.confs[i].as_ref()?;
            policy
                .shapes_chains()
                .then(|| without(conf, policy.cluster_fields))
        };
        let of_cluster = |i: usize| {
            let policy = &POLICIES[i];
            let conf = self.confs[i].as_ref()?;
            policy
                .shapes_clusters()
                .then(|| without(conf, policy.chain_fields))
        };

        let shared = |routes: &Arc<RouteRules>| memo.intern(routes.clone(), || routes.clone());

        let chain = Effective {
            confs: array::from_fn(of_chain),
            routes: self.routes.as_ref().map(shared),
            chosen_limits: None,
            has_initial_retries: self.has_initial_retries,
        };
        let cluster = Effective {
            confs: array::from_fn(of_cluster),
            routes: None,
            chosen_limits: self.chosen_limits,
            has_initial_retries: false,
        };
        let [chain, cluster] =
            [chain, cluster].map(|part| memo.intern(part.clone(), || Arc::new(part)));
        Parts { chain, cluster }
    }
    /// What is made for the destination itself tells it who the client is.
    fn names_client(&self) -> bool {
        POLICIES
            .iter()
            .zip(&self.confs)
            .any(|(policy, conf)| conf.as_ref().is_some_and(|conf| policy.names_client(conf)))
    }
}

/// What policies say about the outbounds of one proxy.
pub(crate) struct OutboundPolicies {
    lists: Lists,
    pub(crate) client: Client,
    /// Whether the proxy has asked for the marks of [`crate::first_use`].
    pub(crate) gets_marks: bool,
}

/// All that outbounds depend on of the proxy that has them. What no policy asks for is left out, so
/// that many proxies are the same client.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Client {
    #[serde(skip, default = "no_rules")]
    rules: ByPtr<ListsId>,
    /// See [`spread::whereabouts`].
    whereabouts: Tags,
    /// Its tags, as headers have them; empty where no policy needs them.
    tags: Arc<str>,
    /// The same for requests; empty where they do not say who sends them.
    pub(crate) sender: Arc<str>,
    /// What it speaks with the others of the mesh.
    pub(crate) tls: Arc<Limits>,
    /// The proxy, where policies have it log or trace.
    reporter: Option<Arc<Reporter>>,
    /// How it calls ExternalServices.
    pub(crate) caller: Caller,
    #[serde(default)]
    pub(crate) resilience: Resilience,
    /// Its legacy policies, in a mesh that has a TrafficRoute.
    #[serde(skip)]
    pub(crate) legacy: Option<LegacyClient>,
    /// Only the node generates the clusters of ExternalServices.
    #[serde(skip)]
    pub(crate) closed: ClosedServers,
}

fn no_rules() -> ByPtr<ListsId> {
    ByPtr(Arc::new(Lists::of(&Matched::default()).id()))
}

impl Client {
    /// Whether newer rules have replaced its own.
    pub(crate) fn is_superseded(&self) -> bool {
        self.rules.0.is_dropped()
    }
    /// The same with all that any `to` item may ask for, so that it stays right when they change.
    pub(crate) fn for_any_policy(&self, proxy: &ProxyView<'_>, matched: &Matched) -> Client {
        let logs = matched.of(Kind::MeshAccessLog);
        let of_logs = || {
            let traces = matched.of(Kind::MeshTrace);
            (!logs.policies.is_empty()).then(|| Arc::new(Reporter::new(proxy, logs, traces)))
        };
        Client {
            whereabouts: spread::all_whereabouts(proxy),
            tags: crate::wire::naming::sender(proxy.dataplane).into(),
            reporter: self.reporter.clone().or_else(of_logs),
            ..self.clone()
        }
    }

    /// What is left without its rules, and without the names of the proxy.
    pub(crate) fn without_names(&self) -> impl Hash {
        let collectors = self.reporter.iter().flat_map(|it| &it.collectors);
        let clusters: Vec<_> = collectors
            .map(|(name, (cluster, _))| (name, cluster))
            .collect();

        (
            &self.whereabouts,
            self.sender.is_empty(),
            &self.tls,
            &self.caller,
            &self.closed,
            self.resilience,
            clusters,
        )
    }

    pub(crate) fn has_affinity(&self) -> bool {
        !self.whereabouts.is_empty()
    }

    /// No other proxy is the same.
    pub(crate) fn is_unique(&self) -> bool {
        self.reporter.is_some() || self.legacy.as_ref().is_some_and(LegacyClient::is_unique)
    }
}

impl OutboundPolicies {
    /// Of what matched it.
    pub(crate) fn of(proxy: &ProxyView<'_>, matched: &Matched) -> Self {
        let lists = Lists::of(matched);
        let marked = |kind| proxy.world.list_in(kind, proxy.mesh_name).next().is_some();
        let to_destinations = lists.names_client();
        let in_requests = POLICIES
            .iter()
            .filter(|p| p.marks_requests)
            .map(|p| p.kind)
            .chain(legacy::rows().filter(|p| p.marks_requests).map(|p| p.kind))
            .any(marked);
        let tags: Arc<str> = if to_destinations || in_requests {
            crate::wire::naming::sender(proxy.dataplane).into()
        } else {
            Arc::default()
        };
        let [tags, sender] = [to_destinations, in_requests]
            .map(|said| if said { tags.clone() } else { Arc::default() });
        let id = proxy.memo.intern(lists.id(), || Arc::new(lists.id()));
        let logs = matched.of(Kind::MeshAccessLog);
        let traces = matched.of(Kind::MeshTrace);
        let reports = !logs.to.is_empty() || traces.single.is_some();
        let reporter = reports.then(|| Arc::new(Reporter::new(proxy, logs, traces)));
        let strategies = matched.of(Kind::MeshLoadBalancingStrategy);
        let mut whereabouts = spread::whereabouts(proxy, strategies);
        whereabouts.extend(kubernetes::whereabouts(proxy));
        let tls = Arc::new(tls::limits(matched.of(Kind::MeshTLS)));
        OutboundPolicies {
            client: Client {
                rules: ByPtr(id),
                whereabouts,
                tags,
                sender,
                tls,
                reporter,
                caller: Caller::of(proxy),
                resilience: Resilience::of(proxy),
                legacy: None,
                closed: ClosedServers::default(),
            },
            lists,
            gets_marks: proxy.context.metadata.has_feature(ikada_first_use::FEATURE),
        }
    }
    /// For a client that [`Client::for_any_policy`] has described.
    pub(crate) fn of_client(client: &Client, matched: &Matched) -> Self {
        let lists = Lists::of(matched);
        let client = Client {
            rules: ByPtr(Arc::new(lists.id())),
            ..client.clone()
        };
        OutboundPolicies {
            lists,
            client,
            gets_marks: false,
        }
    }

    /// The same with the legacy policies, which apply only to the outbounds of a sidecar.
    pub(crate) fn with_legacy(mut self, proxy: &ProxyView<'_>, matched: &Matched) -> Self {
        self.client.legacy = LegacyClient::of(proxy, matched);
        self.client.closed = ClosedServers::of(proxy);
        self
    }
    /// Whether the `to` items of the kind Mesh make every destination expensive.
    pub(crate) fn has_large_conf_for_mesh(&self, mesh: &str) -> bool {
        let kri = mesh_kri(mesh);
        let rules = self.lists.0.iter().filter_map(|all| all.resource.get(&kri));
        let confs = rules.flat_map(|rule| &rule.conf);
        confs.map(|conf| budget::weight(conf)).sum::<usize>() > LARGE_CONFS
    }
    /// Returns the largest policy that has an item for a destination itself, if that is large.
    pub(crate) fn large_policy_for(&self, destination: &Destination) -> Option<Key> {
        let mut policies = Vec::new();
        for rules in &self.lists.0 {
            if let Some(kri) = &destination.section_kri {
                let origins = rules
                    .compute(kri)
                    .into_iter()
                    .flat_map(|rule| &rule.origins);
                policies.extend(origins.map(|origin| &origin.policy));
            } else if let Some(rule) = rules.for_service(destination.label()) {
                policies.extend(rule.origins.iter());
            }
        }
        let is_for_some = |item: &Item| item.target_ref.kind != TargetRefKind::Mesh;
        policies.retain(|policy| {
            let spec = policy.view::<PolicySpec>();
            spec.is_some_and(|spec| spec.to.iter().any(is_for_some))
        });
        let largest = policies.iter().max_by_key(|one| one.spec.text().len())?;
        (largest.spec.text().len() > LARGE_POLICY).then(|| largest.key.clone())
    }
    /// The proxy, if an outbound is made for it alone.
    pub(crate) fn reporter(&self, effective: &Effective) -> Option<Arc<Reporter>> {
        let reporter = self.client.reporter.as_ref()?;
        let logs = POLICIES
            .iter()
            .zip(&effective.confs)
            .any(|(policy, conf)| policy.reports() && conf.is_some());
        (logs || reporter.traces() || effective.routes.is_some()).then(|| reporter.clone())
    }
    /// What is said about the cluster of a destination.
    pub(crate) fn effective(
        &self,
        mesh_view: &MeshView<'_>,
        destination: &Arc<Destination>,
    ) -> Arc<Effective> {
        self.parts(mesh_view, destination).cluster
    }
    /// What is said about a destination.
    pub(crate) fn parts(&self, mesh_view: &MeshView<'_>, destination: &Arc<Destination>) -> Parts {
        let key = PartsKey {
            rules: self.client.rules.clone(),
            destination: self.lists.class_of(destination),
        };
        mesh_view.memo.intern(key, || {
            self.lists
                .look_up(destination, mesh_view.mesh_name)
                .parts(mesh_view.memo)
        })
    }
    /// How the proxy groups the endpoints of a destination; `None` where neither a policy nor its
    /// Service says anything about it.
    pub(crate) fn spread(
        &self,
        mesh_view: &MeshView<'_>,
        destination: &Arc<Destination>,
    ) -> Option<Spread> {
        let whereabouts = &self.client.whereabouts;
        let nearby = Nearby::of(destination, whereabouts);
        let spread = self
            .spread_of_strategy(mesh_view, destination)
            .or_else(|| {
                nearby
                    .as_ref()
                    .map(|_| Spread::of(mesh_view, whereabouts, None))
            })?;
        Some(spread.among(nearby))
    }
    fn spread_of_strategy(
        &self,
        mesh_view: &MeshView<'_>,
        destination: &Arc<Destination>,
    ) -> Option<Spread> {
        let kind = POLICIES
            .iter()
            .position(|p| p.kind == Kind::MeshLoadBalancingStrategy)?;
        if self.lists.at(kind).is_empty() {
            return None;
        }
        let effective = self.effective(mesh_view, destination);
        let conf = effective.confs.get(kind)?.as_deref()?;
        let conf: mesh_load_balancing_strategy::Conf =
            budget::for_kind(Kind::MeshLoadBalancingStrategy, || conf::read(conf));
        Some(
            Spread::of(
                mesh_view,
                &self.client.whereabouts,
                conf.locality_awareness.as_ref(),
            )
            .towards(mesh_view, destination),
        )
    }
    /// Where the proxy is, as far as a cluster may depend on it: that of an ExternalService
    /// contains its endpoints, grouped for the proxy.
    pub(crate) fn whereabouts_of_cluster(&self, mesh_view: &MeshView<'_>) -> Tags {
        let whereabouts = &self.client.whereabouts;
        let matters = !whereabouts.is_empty()
            && mesh_view
                .world
                .unrecorded()
                .list_in(Kind::ExternalService, mesh_view.mesh_name)
                .next()
                .is_some();
        if matters {
            whereabouts.clone()
        } else {
            Tags::new()
        }
    }
    /// For whom the cluster of a destination is made: nobody in particular where it is the same for
    /// all.
    pub(crate) fn client_of_cluster(&self, effective: &Effective) -> Arc<str> {
        if effective.names_client() {
            self.client.tags.clone()
        } else {
            Arc::default()
        }
    }
}

impl Remembered for ListsId {
    type Value = Arc<ListsId>;
    const NAME: &'static str = "rule_lists";
    fn weight(&self, _: &Arc<ListsId>) -> usize {
        size_of::<ListsId>()
    }
    fn is_superseded(&self, _: &World) -> bool {
        self.is_dropped()
    }
}

/// The destinations about which some rules say the same.
#[derive(PartialEq, Eq, Hash)]
enum DestinationClass {
    /// One that may have rules of its own.
    Named(ByPtr<Destination>),
    /// Those with this protocol that have only the rules for the whole mesh.
    Unnamed(Protocol),
}

/// Some destinations of the proxies that have these rules.
#[derive(PartialEq, Eq, Hash)]
struct PartsKey {
    rules: ByPtr<ListsId>,
    destination: DestinationClass,
}

impl Remembered for PartsKey {
    type Value = Parts;
    const NAME: &'static str = "destination_rules";
    /// Each part has an entry of its own.
    fn weight(&self, _: &Parts) -> usize {
        0
    }
    fn is_superseded(&self, _: &World) -> bool {
        self.rules.0.is_dropped()
    }
}

impl Remembered for Effective {
    type Value = Arc<Effective>;
    const NAME: &'static str = "effective_confs";
    /// The key and the value share their confs. The rules of routes have an entry of their own.
    fn weight(&self, _: &Arc<Effective>) -> usize {
        let confs = self.confs.iter().flatten().map(|conf| budget::weight(conf));
        size_of::<Effective>() + confs.sum::<usize>()
    }
}

/// A conf without the fields at these JSON pointers.
fn without(conf: &Arc<Value>, fields: &[&str]) -> Arc<Value> {
    let mut conf = conf.clone();
    for field in fields {
        if conf.pointer(field).is_some()
            && let Some((parent, name)) = field.rsplit_once('/')
            && let Some(Value::Object(object)) = Arc::make_mut(&mut conf).pointer_mut(parent)
        {
            object.remove(name);
        }
    }
    conf
}

fn conf_of(rule: &ResourceRule) -> Arc<Value> {
    rule.conf.first().cloned().unwrap_or_default()
}

impl Lists {
    /// It has all that [`Lists::look_up`] reads of a destination.
    fn class_of(&self, destination: &Arc<Destination>) -> DestinationClass {
        let is_named = destination.kri.as_ref().is_none_or(|kri| {
            // The rules of a resource's sections follow its own.
            let whole = kri.without_section();
            let mut next = self
                .0
                .iter()
                .filter_map(|rules| rules.resource.range::<Kri, _>(&whole..).next());
            next.any(|(key, _)| key.name == whole.name)
        });

        if is_named {
            DestinationClass::Named(ByPtr(destination.clone()))
        } else {
            DestinationClass::Unnamed(destination.protocol)
        }
    }

    fn look_up(&self, destination: &Destination, mesh: &str) -> Effective {
        let of_service = |rules: &ToRules| {
            service_of(destination)
                .and_then(|s| rules.for_service(s))
                .map(|r| r.conf.clone())
        };
        let of_resource =
            |rules: &ToRules, lookup: Lookup, kri: &Kri| lookup.rule(rules, kri, mesh).map(conf_of);
        let routed = |rules: &ToRules| match &destination.kri {
            Some(kri) => rules.compute(kri).is_some(),
            None => of_service(rules).is_some(),
        };
        Effective {
            confs: array::from_fn(|i| {
                let rules = self.at(i);
                let lookup = POLICIES[i].lookup()?;
                budget::for_kind(POLICIES[i].kind, || {
                    let conf = destination
                        .section_kri
                        .as_ref()
                        .map_or_else(|| of_service(rules), |kri| of_resource(rules, lookup, kri));
                    // It is hashed and compared.
                    conf.inspect(|conf| budget::read(conf))
                })
            }),
            chosen_limits: POLICIES
                .iter()
                .position(|policy| policy.kind == Kind::MeshCircuitBreaker)
                .and_then(|kind| ChosenLimits::of(self.at(kind), destination, mesh)),
            has_initial_retries: POLICIES
                .iter()
                .position(|policy| policy.kind == Kind::MeshRetry)
                .and_then(|kind| Lookup::Context.layers(self.at(kind), destination, mesh))
                .is_some_and(|layers| retry::has_initial_number(&layers, destination.protocol)),
            routes: POLICIES
                .iter()
                .zip(&self.0)
                .any(|(policy, rules)| policy.routes() && routed(rules))
                .then(|| Arc::new(RouteRules::new(&self.0, destination, mesh))),
        }
    }
}
