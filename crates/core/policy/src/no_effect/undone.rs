//! Finds the values of a policy that another policy undoes: a default policy that wins the merge,
//! or a shorter timeout that ends a request first.
//!
//! It merges the real rules of a few selected proxies for a few destinations. So what it reports is
//! true of those, and it may miss what holds only for others.

use super::{Check, destinations::port_protocols};
use crate::{
    MatchOptions, PolicySpec, Proxy, ToRules, TypedMatch,
    budget::{self, Limits},
    index::{by_name, named_destinations},
    inheritance, match_kind, order,
    provenance::{Layer, Source, attribute},
    resolve_target_ref,
    spec::is_shadow,
};
use ikada_model::{
    GoDuration, Kind, Resource, Tags, TargetRef, TargetRefKind, labels::TAG_SERVICE,
    mesh::MeshServicesMode,
};
use ikada_world::{ResourceIter, SelectorTerm, destination_name, without_namespace};
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The most sidecars, and the most gateways, whose rules are merged.
const PROXIES: usize = 3;
/// The most destinations that are compared for one proxy.
const DESTINATIONS: usize = 16;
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
struct Search<'c, 'a> {
    check: &'c Check<'a>,
    spec: &'a PolicySpec,
    own: Arc<Resource>,
    of_defaults: bool,
}

/// The traffic that is compared on some proxies.
struct ComparedTraffic<'a> {
    /// The terms of those proxies.
    terms: BTreeSet<SelectorTerm>,
    /// The names of the services and routes, as the world indexes them. It is `None` for all.
    destinations: Option<Vec<&'a str>>,
}

impl ComparedTraffic<'_> {
    fn includes(&self, destination: &str) -> bool {
        let mut names = self.destinations.iter().flatten();
        self.destinations.is_none()
            || names.any(|name| without_namespace(name) == without_namespace(destination))
    }
}

/// The rules of one kind on one proxy. They are complete only for the compared traffic.
struct ComparedRules<'a> {
    traffic: ComparedTraffic<'a>,
    rules: TypedMatch,
}

/// The confs that are merged for one destination, weakest first.
struct Destination {
    /// Those of the policy's kind.
    own: Vec<Layer>,
    /// Those of the kind that it is compared with.
    other: Vec<Layer>,
    /// The part of a MeshRetry that applies.
    part: &'static str,
}

/// A value of a merged conf, and where it comes from.
struct Setting<'l> {
    policy: &'l Resource,
    conf: &'l Value,
    value: &'l Value,
}

fn setting<'l>(layers: &'l [Layer], pointer: &str) -> Option<Setting<'l>> {
    layers.iter().rev().find_map(|layer| match &layer.source {
        Source::Resource(policy) => Some(Setting {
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

/// The references of a policy's `to` items that have a name, each with the policy.
fn named_targets<'p>(
    policy: &'p Resource,
    spec: &'p PolicySpec,
) -> impl Iterator<Item = (&'p Resource, &'p TargetRef)> {
    let targets = spec.to.iter().map(move |item| (policy, &item.target_ref));
    targets.filter(|(_, target)| destination_name(target).is_some())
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
    let search = Search {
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

impl<'a> Search<'_, 'a> {
    fn is_own(&self, policy: &Resource) -> bool {
        policy.key == self.own.key
    }

    fn is_rival(&self, policy: &Resource) -> bool {
        !self.is_own(policy) && is_default_policy(policy) == self.of_defaults && !is_shadow(policy)
    }

    /// A few proxies that the policy selects together with a rival of this kind that passes the
    /// test.
    fn proxies(&self, kind: Kind, test: impl Fn(&Resource, &PolicySpec) -> bool) -> Vec<Proxy<'a>> {
        let check = self.check;
        let world = self.check.world;
        let has_many = |kind| world.has_many(kind, check.mesh_name);
        let is_too_wide =
            self.meets_any_destination() && (has_many(kind) || has_many(self.own.kind()));
        if is_too_wide || !world.has_any(kind, check.mesh_name) {
            return Vec::new();
        }

        let as_rival = |policy: &'a Arc<Resource>| {
            let spec = self
                .is_rival(policy)
                .then(|| policy.view::<PolicySpec>())??;
            test(policy, spec).then_some((policy, spec))
        };
        let mut rivals = Vec::new();
        if self.of_defaults {
            for stem in DEFAULT_STEMS {
                let name = [stem, check.mesh_name].concat();
                rivals.extend(check.named(kind, &name).filter_map(as_rival));
            }
            if rivals.is_empty() {
                return Vec::new();
            }
        }

        let selects = |proxy: &Proxy<'_>, policy: &Resource, spec: &PolicySpec| {
            proxy
                .select(world, policy, spec)
                .is_ok_and(|s| !s.is_empty())
        };
        let gateways = check
            .gateways()
            .into_iter()
            .filter(|proxy| selects(proxy, &self.own, self.spec))
            .take(PROXIES);
        let sidecars = super::proxies::sidecars(check, self.spec).take(PROXIES);
        let mut proxies = Vec::from_iter(gateways.chain(sidecars));

        if !self.of_defaults {
            for policies in self.candidates(&self.traffic_of(&proxies), kind) {
                rivals.extend(check.paid(kind, policies).filter_map(as_rival));
            }
        }
        proxies.retain(|proxy| {
            check
                .bounded(rivals.iter())
                .any(|(policy, spec)| selects(proxy, policy, spec))
        });
        proxies
    }

    /// The same for the rivals that set a timeout below `longest` at one of these places.
    fn proxies_with_shorter(
        &self,
        kind: Kind,
        pointers: &[&str],
        longest: Duration,
    ) -> Vec<Proxy<'a>> {
        // Most policies set none of the timeouts that are compared, and their writes need not read
        // the other policies.
        if longest.is_zero() {
            Vec::new()
        } else {
            self.proxies(kind, |_, spec| {
                limits(spec, pointers).any(|limit| limit < longest)
            })
        }
    }

    /// Whether the policy's own items can meet those for destinations with any name, so that a
    /// comparison reads all policies of its kinds.
    fn meets_any_destination(&self) -> bool {
        let mut targets = self.spec.to.iter().map(|item| &item.target_ref);
        named_destinations(self.spec).is_none()
            || targets.any(|target| target.kind == TargetRefKind::MeshHTTPRoute)
    }

    /// An item for the whole mesh is compared on a few destinations that other policies name. A
    /// mesh may have such a policy for each service.
    fn traffic_of(&self, proxies: &[Proxy<'_>]) -> ComparedTraffic<'a> {
        let check = self.check;
        let terms: BTreeSet<SelectorTerm> = proxies.iter().flat_map(Proxy::terms).collect();
        if self.meets_any_destination() {
            return ComparedTraffic {
                terms,
                destinations: None,
            };
        }

        let mut targets = Vec::from_iter(named_targets(check.resource, self.spec));
        if targets.len() < self.spec.to.len() {
            for term in &terms {
                let others = check
                    .world
                    .selecting(self.own.kind(), check.mesh_name, *term);
                let others = check
                    .bounded(others)
                    .filter_map(|policy| Some(named_targets(policy, policy.view::<PolicySpec>()?)));
                targets.extend(others.flatten().take(DESTINATIONS));
            }
        }

        let mut names = self.multi_zone_names(&targets);
        names.extend(targets.iter().filter_map(|(_, it)| destination_name(it)));
        ComparedTraffic {
            terms,
            destinations: Some(names),
        }
    }

    /// The policies of a kind that may be merged with this one.
    fn candidates(&self, traffic: &ComparedTraffic<'_>, kind: Kind) -> Vec<ResourceIter<'a>> {
        let world = self.check.world;
        let mesh = self.check.mesh_name;
        let lists = traffic
            .terms
            .iter()
            .map(|term| match &traffic.destinations {
                Some(names) => world.selecting_for(kind, mesh, *term, names),
                None => world.selecting(kind, mesh, *term),
            });
        lists.collect()
    }

    /// The MeshMultiZoneServices that may share policies with some destinations, and their members.
    fn multi_zone_names(&self, targets: &[(&Resource, &TargetRef)]) -> Vec<&'a str> {
        let world = self.check.world;
        let mesh = self.check.mesh_name;
        if !world.has_any(Kind::MeshMultiZoneService, mesh) {
            return Vec::new();
        }

        let targets: Vec<_> = targets
            .iter()
            .flat_map(|(policy, target)| resolve_target_ref(world, policy, target))
            .filter_map(|target| world.get(&target.resource.key))
            .collect();
        let selecting = inheritance::services_of(world, mesh, targets.iter().map(|it| &***it));

        let mut names = Vec::new();
        for service in self.check.bounded(selecting.into_iter().chain(targets)) {
            if let Some(set) = inheritance::members_of(world, service) {
                names.push(service.display_name());
                names.extend(set.members.into_iter().map(|it| it.display_name()));
            }
        }
        names
    }

    /// The rules of the policy's own kind.
    fn own_rules(&self, proxy: &Proxy<'_>) -> ComparedRules<'a> {
        let traffic = self.traffic_of(std::slice::from_ref(proxy));
        ComparedRules {
            rules: self.matched(proxy, &traffic, self.own.kind()),
            traffic,
        }
    }

    fn matched(&self, proxy: &Proxy<'_>, traffic: &ComparedTraffic<'_>, kind: Kind) -> TypedMatch {
        let stored = by_name(self.candidates(traffic, kind).into_iter().flatten())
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

    /// [`Search::destinations`] with the rules of another kind.
    fn destinations_with(&self, proxy: &Proxy<'_>, kind: Kind) -> Vec<Destination> {
        let own = self.own_rules(proxy);
        self.destinations(proxy, &own, &self.matched(proxy, &own.traffic, kind))
    }

    /// The destinations of a proxy to which the policy applies.
    fn destinations(
        &self,
        proxy: &Proxy<'_>,
        own: &ComparedRules<'_>,
        other: &TypedMatch,
    ) -> Vec<Destination> {
        let ComparedRules {
            traffic,
            rules: own,
        } = own;
        let mut all = Vec::new();
        let mut add_by_tags = |own: &ToRules, other: Option<&ToRules>, of_services: bool| {
            for rule in own
                .subset
                .iter()
                .filter(|rule| rule.origins.iter().any(|policy| self.is_own(policy)))
                .take(DESTINATIONS)
            {
                let tags: Tags = rule
                    .subset
                    .iter()
                    .filter(|tag| !tag.not)
                    .map(|tag| (tag.key.clone(), tag.value.clone()))
                    .collect();
                let service = tags.get(TAG_SERVICE).filter(|service| !service.is_empty());
                if service.is_some() == of_services && service.is_none_or(|it| traffic.includes(it))
                {
                    all.push(Destination {
                        own: by_tags(Some(own), &tags),
                        other: by_tags(other, &tags),
                        part: "http",
                    });
                }
            }
        };
        if proxy.gateway.is_some() {
            for (key, rules) in own.gateway.by_listener.iter().take(DESTINATIONS) {
                add_by_tags(
                    rules,
                    other.gateway.by_listener.get(key).map(|rules| &**rules),
                    false,
                );
            }
            return all;
        }
        if self.check.mesh.mesh_services.mode != MeshServicesMode::Exclusive {
            add_by_tags(&own.to, Some(&*other.to), true);
        }
        let rules = own.to.resource.iter().filter(|(kri, rule)| {
            let mut origins = rule.origins.iter();
            origins.any(|origin| self.is_own(&origin.policy))
                && (kri.kind == Kind::Mesh || traffic.includes(&kri.name))
        });
        let mut ruled = other.to.resource.keys();
        let has_rules_for_services = ruled.any(|kri| kri.kind.descriptor().is_destination());
        for (kri, rule) in rules.take(DESTINATIONS) {
            // The rules for the service of a route come before those for the mesh, and that service
            // is not known here.
            let is_unsure = kri.kind == Kind::MeshHTTPRoute
                && !other.to.resource.contains_key(kri)
                && (traffic.destinations.is_some() || has_rules_for_services);
            let found = other
                .to
                .resource_context(None, Some(kri), self.check.mesh_name)
                .filter(|_| !is_unsure);
            let part = match port_protocols(&rule.resource, &rule.section).as_slice() {
                ["grpc"] => "grpc",
                ["tcp"] => "tcp",
                _ => "http",
            };
            all.push(Destination {
                own: rule.layers(),
                other: found.map(|rule| rule.layers()).unwrap_or_default(),
                part,
            });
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
        own: Option<Setting<'_>>,
        pointer: &str,
        rival: Option<Setting<'_>>,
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
        for proxy in self.proxies_with_shorter(Kind::MeshRetry, &PER_TRY, longest) {
            for to in self.destinations_with(&proxy, Kind::MeshRetry) {
                let field = format!("/{}/perTryTimeout", to.part);
                let retries = setting(&to.other, &format!("/{}/numRetries", to.part))
                    .is_none_or(|number| *number.value != 0);
                let effect = "ends a slower request and may send it again. Raise that too, or set \
                              numRetries to 0";
                self.compare(
                    setting(&to.own, REQUEST),
                    REQUEST,
                    setting(&to.other, &field).filter(|_| retries),
                    &field,
                    effect,
                );
            }
        }
        let of_listeners = self
            .spec
            .from
            .iter()
            .map(|item| item.conf.clone())
            .chain(self.spec.rules.iter().map(|rule| rule.default.tree()));
        let longest = of_listeners
            .filter_map(|conf| limit(conf.pointer(STREAM_IDLE)?))
            .fold(longest, Duration::max);
        for proxy in self.proxies_with_shorter(Kind::MeshTimeout, &[STREAM_IDLE], longest) {
            let own = self.own_rules(&proxy);
            let place = if proxy.gateway.is_some() {
                " on gateways"
            } else {
                ""
            };
            let effect = format!(
                "ends a request{place} that is silent for so long. Set streamIdleTimeout in `to`"
            );
            for to in self
                .destinations(&proxy, &own, &TypedMatch::default())
                .iter()
                .filter(|to| to.part != "tcp")
            {
                self.compare(
                    setting(&to.own, REQUEST),
                    REQUEST,
                    setting(&to.own, STREAM_IDLE),
                    STREAM_IDLE,
                    &effect,
                );
            }
            // The timeout of a gateway's route replaces that of its listener.
            for (key, rules) in own.rules.gateway.by_listener.iter().take(DESTINATIONS) {
                let listener = incoming(
                    own.rules
                        .inbound
                        .get(key)
                        .map_or(&[][..], |rules| rules.as_slice()),
                );
                let route = by_tags(Some(&**rules), &Tags::new());
                self.compare(
                    setting(&listener, STREAM_IDLE),
                    STREAM_IDLE,
                    setting(&route, STREAM_IDLE),
                    STREAM_IDLE,
                    &effect,
                );
            }
        }
    }

    fn tries(&self) {
        let Some(longest) = limits(self.spec, &PER_TRY)
            .filter(|limit| *limit != Duration::MAX)
            .max()
        else {
            return;
        };
        for proxy in self.proxies_with_shorter(Kind::MeshTimeout, &[REQUEST], longest) {
            for to in self.destinations_with(&proxy, Kind::MeshTimeout) {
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
        }
    }

    /// Names the values that lose the merge to a default policy. One that loses all of them on
    /// sidecars is left to [`crate::effect::idle`].
    fn overridden(&self) {
        let kind = self.own.kind();
        let mut lost = Vec::<(Arc<Value>, String, String)>::new();
        let mut is_told = false;
        let is_own =
            |source: &Source| matches!(source, Source::Resource(policy) if self.is_own(policy));
        let may_win = |rival: &Resource, spec: &PolicySpec| {
            !order::is_always_weaker(
                (rival, &spec.target_ref),
                (&self.own, &self.spec.target_ref),
            )
        };
        for proxy in self.proxies(kind, may_win) {
            let own = self.own_rules(&proxy);
            is_told |= proxy.gateway.is_some();
            let outgoing = self
                .destinations(&proxy, &own, &TypedMatch::default())
                .into_iter()
                .map(|to| to.own);
            for layers in outgoing.chain(
                own.rules
                    .inbound
                    .values()
                    .take(DESTINATIONS)
                    .map(|rules| incoming(rules)),
            ) {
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
        }
        lost.iter()
            .filter(|_| is_told)
            .for_each(|(conf, pointer, message)| self.tell(conf, pointer, message));
    }
}

/// The confs for all incoming traffic, weakest first.
fn incoming(rules: &[crate::InboundRule]) -> Vec<Layer> {
    rules
        .iter()
        .filter(|rule| rule.r#match.is_none())
        .map(|rule| Layer::of(&rule.origin.policy, rule.conf.tree()))
        .collect()
}
