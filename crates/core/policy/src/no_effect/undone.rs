//! Finds the values of a policy that another policy undoes: a default policy that wins the merge,
//! or a shorter timeout that ends a request first.
//!
//! It merges the real rules of a few selected proxies, so it may miss what holds only for others.
//! It compares the destinations that the policy or a rival names. All others count as one HTTP
//! service that has the rules for the whole mesh.

use super::{Check, destinations::port_protocols};
use crate::{
    MatchOptions, PolicySpec, Proxy, ResolvedRef, ResourceRule, ToRules, TypedMatch,
    budget::{self, Limits},
    index::by_name,
    inheritance, match_kind, order,
    provenance::{Layer, Source, attribute},
    resolve_target_ref,
    spec::{Item, is_shadow},
};
use ikada_model::{
    GoDuration, Kind, Kri, Resource, Tags, TargetRefKind, labels::TAG_SERVICE,
    mesh::MeshServicesMode,
};
use ikada_world::{ResourceIter, SelectorTerm, World, destination_name, without_namespace};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The most sidecars, and the most gateways, whose rules are merged.
const PROXIES: usize = 3;
/// The destinations of this many rivals are merged at a time, so that the end of the budget loses
/// only the last ones.
const RIVALS_PER_MERGE: usize = 64;
/// What the merging may take for one check.
const LIMITS: Limits = Limits {
    bytes: 16 << 20,
    steps: 1 << 19,
};

const REQUEST: &str = "/http/requestTimeout";
const STREAM_IDLE: &str = "/http/streamIdleTimeout";
const PER_TRY: [&str; 2] = ["/http/perTryTimeout", "/grpc/perTryTimeout"];

/// The name of a default policy is one of these, followed by that of its mesh.
const DEFAULT_STEMS: [&str; 4] = [
    "mesh-timeout-all-",
    "mesh-gateways-timeout-all-",
    "mesh-retry-all-",
    "mesh-circuit-breaker-all-",
];

/// Whether the control plane created this policy with its mesh.
pub fn is_default_policy(policy: &Resource) -> bool {
    let stem = policy.display_name().strip_suffix(policy.mesh());
    stem.is_some_and(|stem| DEFAULT_STEMS.contains(&stem))
}

/// The check of one policy against either the default policies or the others.
struct RivalSearch<'c, 'a> {
    check: &'c Check<'a>,
    spec: &'a PolicySpec,
    own: Arc<Resource>,
    of_defaults: bool,
}

/// A policy that may undo a value of the checked one.
type RivalPolicy<'a> = (&'a Arc<Resource>, &'a PolicySpec);

/// The destinations that are compared, beside the whole mesh.
enum ComparedTraffic {
    All,
    /// The names of services and routes, as the world indexes them.
    Named(BTreeSet<String>),
}

impl ComparedTraffic {
    fn includes(&self, destination: &str) -> bool {
        match self {
            ComparedTraffic::All => true,
            ComparedTraffic::Named(names) => names.contains(without_namespace(destination)),
        }
    }
}

/// The rules of the policy's kind on one proxy. They are complete only for the compared traffic.
struct ComparedRules<'r> {
    proxy: &'r Proxy<'r>,
    traffic: &'r ComparedTraffic,
    own: TypedMatch,
}

/// The confs that are merged for one destination, weakest first.
struct DestinationLayers {
    /// Those of the policy's kind.
    own: Vec<Layer>,
    /// Those of the kind that it is compared with.
    other: Vec<Layer>,
    /// The part of a MeshRetry that applies.
    part: &'static str,
}

/// A value of a merged conf, and where it comes from.
struct MergedSetting<'l> {
    policy: &'l Resource,
    conf: &'l Value,
    value: &'l Value,
}

fn setting<'l>(layers: &'l [Layer], pointer: &str) -> Option<MergedSetting<'l>> {
    layers.iter().rev().find_map(|layer| match &layer.source {
        Source::Resource(policy) => Some(MergedSetting {
            policy,
            conf: &layer.conf,
            value: layer.conf.pointer(pointer)?,
        }),
        Source::Default => None,
    })
}

/// Zero turns a timeout off.
fn limit(value: &Value) -> Option<Duration> {
    let duration = GoDuration::parse(value.as_str()?).ok()?.to_std()?;
    Some(if duration.is_zero() {
        Duration::MAX
    } else {
        duration
    })
}

/// The timeouts that the `to` items of a policy set at these places.
fn limits<'p>(spec: &'p PolicySpec, pointers: &'p [&'p str]) -> impl Iterator<Item = Duration> {
    // `Value::pointer` allocates for each step, and this runs for every rival.
    let at = |conf: &'p Value, pointer: &str| {
        pointer
            .split('/')
            .skip(1)
            .try_fold(conf, |value, field| value.get(field))
    };
    spec.to.iter().flat_map(move |item| {
        pointers
            .iter()
            .filter_map(move |pointer| limit(at(&item.conf, pointer)?))
    })
}

/// The services whose calls a MeshHTTPRoute routes. Other resources have none.
fn routed_services(world: &World, route: &Resource) -> Vec<ResolvedRef> {
    let items = route.view::<PolicySpec>().into_iter().flat_map(|it| &it.to);
    items
        .flat_map(|item| resolve_target_ref(world, route, &item.target_ref))
        .filter(|it| it.resource.kind().descriptor().is_destination())
        .collect()
}

fn dotted(pointer: &str) -> String {
    pointer.trim_start_matches('/').replace('/', ".")
}

fn by_tags(rules: Option<&ToRules>, tags: &Tags) -> Vec<Layer> {
    rules
        .and_then(|rules| rules.for_tags(tags))
        .map(|rule| rule.layers_to(tags))
        .unwrap_or_default()
}

/// A default policy undoes a value without anybody having meant it. Other policies may be meant to,
/// so only a write is told of them.
pub(super) fn check<'a>(check: &Check<'a>, spec: &'a PolicySpec, of_defaults: bool) {
    let kind = check.resource.kind();
    if !matches!(
        kind,
        Kind::MeshTimeout | Kind::MeshRetry | Kind::MeshCircuitBreaker
    ) || is_shadow(check.resource)
        || is_default_policy(check.resource)
    {
        return;
    }
    let search = RivalSearch {
        check,
        spec,
        own: Arc::new(check.resource.clone()),
        of_defaults,
    };
    // What was found before the budget ended is still true.
    budget::run(LIMITS, || {
        match kind {
            Kind::MeshTimeout => search.timeouts(),
            Kind::MeshRetry => search.tries(),
            _ => {}
        }
        if of_defaults && spec.target_ref.kind == TargetRefKind::Mesh {
            search.overridden();
        }
    })
    .ok();
}

impl<'a> RivalSearch<'_, 'a> {
    fn is_own(&self, policy: &Resource) -> bool {
        policy.key == self.own.key
    }

    fn is_rival(&self, policy: &Resource) -> bool {
        !self.is_own(policy) && is_default_policy(policy) == self.of_defaults && !is_shadow(policy)
    }

    fn selects(&self, proxy: &Proxy<'_>, policy: &Resource, spec: &PolicySpec) -> bool {
        let selection = proxy.select(self.check.world, policy, spec);
        selection.is_ok_and(|it| !it.is_empty())
    }

    /// A few proxies that the policy selects.
    fn proxies(&self) -> Vec<Proxy<'a>> {
        let gateways = self.check.gateways().into_iter();
        let gateways = gateways.filter(|proxy| self.selects(proxy, &self.own, self.spec));
        let sidecars = super::proxies::sidecars(self.check, self.spec);
        Vec::from_iter(gateways.take(PROXIES).chain(sidecars.take(PROXIES)))
    }

    /// Whether an item of the policy applies to the destinations that other policies name.
    fn is_for_whole_mesh(&self) -> bool {
        let mut targets = self.spec.to.iter().map(|item| item.target_ref.kind);
        targets.any(|kind| kind == TargetRefKind::Mesh)
    }

    /// Merges the policy on a few proxies, wherever it meets a rival of this kind that passes the
    /// test.
    fn for_each_meeting(
        &self,
        kind: Kind,
        test: impl Fn(&Resource, &PolicySpec) -> bool,
        mut compare: impl FnMut(&ComparedRules<'_>),
    ) {
        let check = self.check;
        let as_rival = |policy: &'a Arc<Resource>| {
            let spec = self
                .is_rival(policy)
                .then(|| policy.view::<PolicySpec>())??;
            test(policy, spec).then_some((policy, spec))
        };

        let mut defaults = Vec::new();
        if self.of_defaults {
            for stem in DEFAULT_STEMS {
                let name = [stem, check.mesh_name].concat();
                defaults.extend(check.named(kind, &name).filter_map(as_rival));
            }
        }
        if !check.world.has_any(kind, check.mesh_name) || (self.of_defaults && defaults.is_empty())
        {
            return;
        }

        let own_traffic = self.traffic_of(&[(&self.own, self.spec)]);
        let has_many = |kind| check.world.has_many(kind, check.mesh_name);
        if matches!(own_traffic, ComparedTraffic::All)
            && (has_many(kind) || has_many(self.own.kind()))
        {
            return;
        }

        for proxy in self.proxies() {
            let mut rivals = defaults.clone();
            if !self.of_defaults {
                let stored = self.possible_rivals(&proxy, &own_traffic, kind);
                rivals.extend(stored.into_iter().filter_map(as_rival));
            }
            rivals.retain(|(policy, spec)| self.selects(&proxy, policy, spec));
            if !rivals.is_empty() {
                self.compare_with(&proxy, &own_traffic, &rivals, &mut compare);
            }
        }
    }

    /// Compares the policy's own destinations, and then those of the rivals to which it applies.
    fn compare_with(
        &self,
        proxy: &Proxy<'_>,
        own_traffic: &ComparedTraffic,
        rivals: &[RivalPolicy<'_>],
        compare: &mut impl FnMut(&ComparedRules<'_>),
    ) {
        let mut compare_traffic = |traffic: &ComparedTraffic| {
            budget::temporary(|| {
                compare(&ComparedRules {
                    proxy,
                    traffic,
                    own: self.matched(proxy, traffic, self.own.kind()),
                });
            });
        };
        compare_traffic(own_traffic);

        if self.is_for_whole_mesh() && proxy.gateway.is_none() {
            for some in rivals.chunks(RIVALS_PER_MERGE) {
                match self.traffic_of(some) {
                    _ if !self.check.has_room() => break,
                    ComparedTraffic::Named(names) if names.is_empty() => {}
                    traffic => compare_traffic(&traffic),
                }
            }
        }
    }

    /// The same for the rivals that set a timeout below `longest` at one of these places.
    fn for_each_shorter(
        &self,
        kind: Kind,
        pointers: &[&str],
        longest: Duration,
        compare: impl FnMut(&ComparedRules<'_>),
    ) {
        // Most policies set none of the timeouts that are compared, and their writes need not read
        // the other policies.
        if !longest.is_zero() {
            self.for_each_meeting(
                kind,
                |_, spec| limits(spec, pointers).any(|limit| limit < longest),
                compare,
            );
        }
    }

    /// At least the policies of a kind that may end a request sooner than this one, on a proxy.
    fn possible_rivals(
        &self,
        proxy: &Proxy<'_>,
        own_traffic: &ComparedTraffic,
        kind: Kind,
    ) -> Vec<&'a Arc<Resource>> {
        let world = self.check.world;
        let mesh = self.check.mesh_name;
        let lists = proxy.terms().into_iter().map(|term| match self.own.kind() {
            _ if !self.is_for_whole_mesh() => self.candidates(term, own_traffic, kind),
            Kind::MeshTimeout => world.selecting_with_inner_timeout(kind, mesh, term),
            _ => world.selecting(kind, mesh, term),
        });
        by_name(lists.flat_map(|policies| self.check.paid(kind, policies)))
    }

    /// The destinations that some policies name, and those whose rules these depend on.
    fn traffic_of(&self, policies: &[RivalPolicy<'_>]) -> ComparedTraffic {
        let world = self.check.world;
        let mut names = Vec::new();
        let mut targets = Vec::new();

        for (policy, spec) in policies {
            if spec.target_ref.kind == TargetRefKind::MeshHTTPRoute {
                return ComparedTraffic::All;
            }
            let references = spec.to.iter().map(|item| &item.target_ref);
            for reference in references.filter(|it| it.kind != TargetRefKind::Mesh) {
                let name = destination_name(reference);
                if name.is_none() && reference.labels.is_empty() {
                    return ComparedTraffic::All;
                }
                names.extend(name);
                targets.extend(resolve_target_ref(world, policy, reference));
            }
        }

        let routed = targets
            .iter()
            .flat_map(|it| routed_services(world, &it.resource));
        let routed = Vec::from_iter(routed);
        let resources = targets.iter().chain(&routed);
        let resources = Vec::from_iter(resources.filter_map(|it| world.get(&it.resource.key)));

        names.extend(resources.iter().map(|it| it.display_name()));
        names.extend(self.multi_zone_names(&resources));
        let names = names.into_iter().map(without_namespace);
        ComparedTraffic::Named(names.map(str::to_owned).collect())
    }

    /// The policies of a kind that select by a term, and may be merged for some traffic.
    fn candidates(
        &self,
        term: SelectorTerm,
        traffic: &ComparedTraffic,
        kind: Kind,
    ) -> ResourceIter<'a> {
        let world = self.check.world;
        let mesh = self.check.mesh_name;
        match traffic {
            ComparedTraffic::All => world.selecting(kind, mesh, term),
            ComparedTraffic::Named(names) => {
                let names = Vec::from_iter(names.iter().map(String::as_str));
                world.selecting_for(kind, mesh, term, &names)
            }
        }
    }

    /// The MeshMultiZoneServices that may share policies with some destinations, and their members.
    fn multi_zone_names(&self, targets: &[&'a Arc<Resource>]) -> Vec<&'a str> {
        let world = self.check.world;
        let mesh = self.check.mesh_name;
        if !world.has_any(Kind::MeshMultiZoneService, mesh) {
            return Vec::new();
        }

        let mut services = inheritance::services_of(world, mesh, targets.iter().map(|it| &***it));
        services.extend(targets);

        let mut names = Vec::new();
        for service in self.check.bounded(services.into_iter()) {
            if let Some(set) = inheritance::members_of(world, service) {
                names.push(service.display_name());
                names.extend(set.members.into_iter().map(|it| it.display_name()));
            }
        }
        names
    }

    fn matched(&self, proxy: &Proxy<'_>, traffic: &ComparedTraffic, kind: Kind) -> TypedMatch {
        let terms = proxy.terms().into_iter();
        let stored = by_name(terms.flat_map(|term| self.candidates(term, traffic, kind)))
            .into_iter()
            .filter(|policy| !self.is_own(policy))
            .inspect(|_| budget::steps(8));
        match_kind(
            self.check.world,
            proxy,
            stored.chain(Some(&self.own).filter(|own| own.kind() == kind)),
            &MatchOptions::default(),
        )
    }

    /// [`Self::destinations`] with the rules of another kind.
    fn destinations_with(&self, rules: &ComparedRules<'_>, kind: Kind) -> Vec<DestinationLayers> {
        self.destinations(rules, &self.matched(rules.proxy, rules.traffic, kind))
    }

    /// The destinations of a proxy to which the policy applies.
    fn destinations(
        &self,
        rules: &ComparedRules<'_>,
        other: &TypedMatch,
    ) -> Vec<DestinationLayers> {
        let own = &rules.own;
        let mut all = Vec::new();
        if rules.proxy.gateway.is_some() {
            for (key, of_listener) in &own.gateway.by_listener {
                let other = other.gateway.by_listener.get(key).map(|rules| &**rules);
                all.extend(tagged_destinations(of_listener, other, |it| it.is_none()));
            }
        } else {
            if self.check.mesh.mesh_services.mode != MeshServicesMode::Exclusive {
                all = tagged_destinations(&own.to, Some(&*other.to), |service| {
                    service.is_some_and(|it| rules.traffic.includes(it))
                });
            }
            all.extend(self.real_destinations(rules.traffic, &own.to, &other.to));
        }

        all.retain(|to| to.own.iter().any(|layer| self.is_own_source(&layer.source)));
        all
    }

    fn is_own_source(&self, source: &Source) -> bool {
        matches!(source, Source::Resource(policy) if self.is_own(policy))
    }

    /// The mesh, and the services and routes for which either kind has a rule.
    fn real_destinations(
        &self,
        traffic: &ComparedTraffic,
        own: &ToRules,
        other: &ToRules,
    ) -> Vec<DestinationLayers> {
        let layers_to = |route: Option<&Kri>, service: Option<&ResolvedRef>| {
            let kri = service.map(ResolvedRef::kri);
            let [own, other] = [own, other].map(|rules| {
                let rule = rules.resource_context(route, kri.as_ref(), self.check.mesh_name);
                rule.map(ResourceRule::layers).unwrap_or_default()
            });
            let protocols = service.map(|it| port_protocols(&it.resource, &it.section));
            let part = match protocols.as_deref() {
                Some(["grpc"]) => "grpc",
                Some(["tcp"]) => "tcp",
                _ => "http",
            };
            DestinationLayers { own, other, part }
        };

        let mut all = Vec::new();
        for (kri, rule) in BTreeMap::from_iter(own.resource.iter().chain(&other.resource)) {
            let target = ResolvedRef {
                resource: rule.resource.clone(),
                section: rule.section.clone(),
            };
            match kri.kind {
                Kind::Mesh => all.push(layers_to(None, None)),
                _ if !traffic.includes(&kri.name) => {}
                Kind::MeshHTTPRoute => {
                    let services = routed_services(self.check.world, &target.resource);
                    let compared = services
                        .iter()
                        .filter(|it| traffic.includes(it.resource.display_name()));
                    all.extend(compared.map(|service| layers_to(Some(kri), Some(service))));
                }
                _ => all.push(layers_to(None, Some(&target))),
            }
        }
        all
    }

    /// Warns about the value at `pointer` in the item that has this conf.
    fn tell(&self, conf: &Value, pointer: &str, message: &str) {
        let spec = self.spec;
        let of_items = [("to", &spec.to), ("from", &spec.from)]
            .map(|(list, items)| Some((list, items.iter().position(|item| *item.conf == *conf)?)));
        let of_rules = spec
            .rules
            .iter()
            .position(|rule| *rule.default.tree() == *conf)
            .map(|i| ("rules", i));
        if let Some((list, i)) = of_items.into_iter().chain([of_rules]).flatten().next() {
            self.check.tell(
                &format!("spec.{list}[{i}].default.{}", dotted(pointer)),
                message,
            );
        }
    }

    /// Warns if the policy's timeout at `pointer` is in force, and a rival has a shorter one.
    /// `effect` says what that one does.
    fn compare(
        &self,
        own: Option<MergedSetting<'_>>,
        pointer: &str,
        rival: Option<MergedSetting<'_>>,
        field: &str,
        effect: &str,
    ) {
        let Some((own, rival)) = own
            .zip(rival)
            .filter(|(own, rival)| self.is_own(own.policy) && self.is_rival(rival.policy))
        else {
            return;
        };
        if limit(rival.value)
            .zip(limit(own.value))
            .is_some_and(|(shorter, longer)| shorter < longer)
        {
            let kind = rival.policy.kind();
            let name = rival.policy.display_name();
            let time = rival.value.as_str().unwrap_or_default();
            self.tell(
                own.conf,
                pointer,
                &format!(
                    "{kind} {name:?} has {} of {time}, which {effect}",
                    dotted(field)
                ),
            );
        }
    }

    fn timeouts(&self) {
        let longest = limits(self.spec, &[REQUEST]).max().unwrap_or_default();
        self.for_each_shorter(Kind::MeshRetry, &PER_TRY, longest, |rules| {
            self.compare_with_tries(rules);
        });

        let of_listeners = self
            .spec
            .from
            .iter()
            .map(|item| item.conf.clone())
            .chain(self.spec.rules.iter().map(|rule| rule.default.tree()));
        let longest = of_listeners
            .filter_map(|conf| limit(conf.pointer(STREAM_IDLE)?))
            .fold(longest, Duration::max);
        self.for_each_shorter(Kind::MeshTimeout, &[STREAM_IDLE], longest, |rules| {
            self.compare_with_idle_streams(rules);
        });
    }

    fn compare_with_tries(&self, rules: &ComparedRules<'_>) {
        let effect =
            "ends a slower request and may send it again. Raise that too, or set numRetries to 0";
        for to in self.destinations_with(rules, Kind::MeshRetry) {
            let field = format!("/{}/perTryTimeout", to.part);
            let retries = setting(&to.other, &format!("/{}/numRetries", to.part))
                .is_none_or(|number| *number.value != 0);
            self.compare(
                setting(&to.own, REQUEST),
                REQUEST,
                setting(&to.other, &field).filter(|_| retries),
                &field,
                effect,
            );
        }
    }

    fn compare_with_idle_streams(&self, rules: &ComparedRules<'_>) {
        let place = if rules.proxy.gateway.is_some() {
            " on gateways"
        } else {
            ""
        };
        let effect = format!(
            "ends a request{place} that is silent for so long. Set streamIdleTimeout in `to`"
        );

        let destinations = self.destinations(rules, &TypedMatch::default());
        for to in destinations.iter().filter(|to| to.part != "tcp") {
            self.compare(
                setting(&to.own, REQUEST),
                REQUEST,
                setting(&to.own, STREAM_IDLE),
                STREAM_IDLE,
                &effect,
            );
        }

        // The timeout of a gateway's route replaces that of its listener.
        for (key, of_listener) in &rules.own.gateway.by_listener {
            let inbound = rules.own.inbound.get(key);
            let listener = incoming(inbound.map_or(&[][..], |rules| rules.as_slice()));
            let route = by_tags(Some(&**of_listener), &Tags::new());
            self.compare(
                setting(&listener, STREAM_IDLE),
                STREAM_IDLE,
                setting(&route, STREAM_IDLE),
                STREAM_IDLE,
                &effect,
            );
        }
    }

    fn tries(&self) {
        let finite = limits(self.spec, &PER_TRY).filter(|limit| *limit != Duration::MAX);
        let longest = finite.max().unwrap_or_default();

        self.for_each_shorter(Kind::MeshTimeout, &[REQUEST], longest, |rules| {
            for to in self.destinations_with(rules, Kind::MeshTimeout) {
                let pointer = format!("/{}/perTryTimeout", to.part);
                let own = setting(&to.own, &pointer)
                    .filter(|own| limit(own.value) != Some(Duration::MAX));
                self.compare(
                    own,
                    &pointer,
                    setting(&to.other, REQUEST),
                    REQUEST,
                    "ends the whole request before one try has used this time",
                );
            }
        });
    }

    /// Whether a value of the policy can lose the merge to a rival's.
    fn may_lose_to(&self, rival: &Resource, spec: &PolicySpec) -> bool {
        let own = self.spec;
        if order::is_always_weaker((rival, &spec.target_ref), (&self.own, &own.target_ref)) {
            return false;
        }

        // Only between real destinations does the narrower item win.
        let has_only_real_destinations = self.check.mesh.mesh_services.mode
            == MeshServicesMode::Exclusive
            && !self.is_for_whole_mesh()
            && own.from.is_empty()
            && own.rules.is_empty();
        let is_stronger = |theirs: &Item, ours: &Item| {
            let theirs = (rival, &spec.target_ref, &theirs.target_ref);
            order::to_items(theirs, (&self.own, &own.target_ref, &ours.target_ref)).is_ge()
        };
        let mut items = self.check.bounded(spec.to.iter());
        !has_only_real_destinations
            || items.any(|theirs| own.to.iter().any(|ours| is_stronger(theirs, ours)))
    }

    /// Names the values that lose the merge to a default policy. One that loses all of them on
    /// sidecars is left to [`crate::effect::idle`].
    fn overridden(&self) {
        let mut lost = Vec::<(Arc<Value>, String, String)>::new();
        let mut is_told = false;
        let is_own = |source: &Source| self.is_own_source(source);
        let may_win = |rival: &Resource, spec: &PolicySpec| self.may_lose_to(rival, spec);

        self.for_each_meeting(self.own.kind(), may_win, |rules| {
            is_told |= rules.proxy.gateway.is_some();
            let outgoing = self.destinations(rules, &TypedMatch::default());
            let outgoing = outgoing.into_iter().map(|to| to.own);
            let inbound = rules.own.inbound.values().map(|rules| incoming(rules));

            for layers in outgoing.chain(inbound) {
                for value in attribute(&layers) {
                    is_told |= is_own(&value.source);
                    let Source::Resource(winner) = &value.source else {
                        continue;
                    };
                    if self.is_rival(winner)
                        && value.overridden.iter().any(|(source, _)| is_own(source))
                    {
                        let written = layers.iter().rfind(|layer| {
                            is_own(&layer.source) && layer.conf.pointer(&value.path).is_some()
                        });
                        let message = format!(
                            "the default policy {:?} overrides it with {}, because it is narrower \
                             or its name sorts first. Edit that policy, or narrow this one",
                            winner.display_name(),
                            value.value
                        );
                        lost.extend(
                            written.map(|layer| (layer.conf.clone(), value.path.clone(), message)),
                        );
                    }
                }
            }
        });

        if is_told {
            for (conf, pointer, message) in lost {
                self.tell(&conf, &pointer, &message);
            }
        }
    }
}

/// The legacy destinations for which either kind has a rule, if their service is wanted.
fn tagged_destinations(
    own: &ToRules,
    other: Option<&ToRules>,
    is_wanted: impl Fn(Option<&str>) -> bool,
) -> Vec<DestinationLayers> {
    let rules = other.into_iter().chain([own]);
    let all = rules.flat_map(|rules| rules.subset.iter()).map(|rule| {
        let required = rule.subset.iter().filter(|tag| !tag.not);
        Tags::from_iter(required.map(|tag| (tag.key.clone(), tag.value.clone())))
    });

    let wanted = BTreeSet::from_iter(all).into_iter().filter(|tags| {
        // A reference by labels comes to a service without a name, which nothing calls.
        let service = tags.get(TAG_SERVICE).map(String::as_str);
        service != Some("") && is_wanted(service)
    });
    let layers = wanted.map(|tags| DestinationLayers {
        own: by_tags(Some(own), &tags),
        other: by_tags(other, &tags),
        part: "http",
    });
    layers.collect()
}

/// The confs for all incoming traffic, weakest first.
fn incoming(rules: &[crate::InboundRule]) -> Vec<Layer> {
    rules
        .iter()
        .filter(|rule| rule.r#match.is_none())
        .map(|rule| Layer::of(&rule.origin.policy, rule.conf.tree()))
        .collect()
}
