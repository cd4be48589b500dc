//! Collects what the resources do on all proxies, and derives the gaps.

use super::{
    certificates, clients,
    flaw::{Flaw, Obstacle, Outcome},
    generation::BATCH_SIZE,
    intent::{is_wide, restricts, targets},
    limits,
    survey::Survey,
};
use ikada_api_types::{
    batch::ResourceId,
    protection::{Gap, ZoneOverride},
};
use ikada_model::{
    Dataplane, Key, Kind, Resource, Tags,
    kind::EgressRole,
    kinds::{external_service::ExternalService, mesh_identity::MeshIdentity},
    policy::target_ref::ProxyType,
};
use ikada_policy::{
    PolicySpec, identity::issues_certificates, legacy, select::tags_match, spec::tags_of,
};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// The most proxies that a gap names.
const NAMED: usize = 5;
/// The most gaps of one resource.
const MAX_FLAWS: usize = 10;
/// The most gaps of one mesh.
const MAX_GAPS: usize = 10_000;

/// Some proxies by name, and the number of all.
#[derive(Default)]
pub(super) struct Proxies {
    names: Vec<Arc<str>>,
    pub(super) total: usize,
}

/// The flaws that are gaps, with their resources and proxies.
pub(super) type Findings = BTreeMap<(Key, Flaw), Proxies>;

/// The positions of the classes that have each flaw.
type Places = BTreeMap<Flaw, Vec<usize>>;

/// What one resource does.
#[derive(Default)]
struct Record {
    holds: bool,
    exemptions: Places,
    failures: Places,
}

#[derive(Default)]
pub(super) struct Tally {
    positions: HashMap<u64, usize>,
    classes: Vec<Proxies>,
    records: HashMap<Key, Record>,
    /// The positions of the classes on which a zone's policy weakens a resource of the global.
    zone_overrides: BTreeMap<(Key, Key), BTreeSet<usize>>,
}

impl Tally {
    fn add(&mut self, key: Key, outcome: Outcome, class: Option<usize>) {
        if let Outcome::Weakens(weakened) = outcome {
            if self.zone_overrides.len() < MAX_GAPS {
                let classes = self.zone_overrides.entry((key, weakened)).or_default();
                classes.extend(class);
            }
            return;
        }

        let record = self.records.entry(key).or_default();
        let (places, flaw) = match outcome {
            Outcome::Holds => {
                record.holds = true;
                return;
            }
            Outcome::Unused | Outcome::Weakens(_) => return,
            Outcome::Exempt(flaw) => (&mut record.exemptions, flaw),
            Outcome::Fails(flaw) => (&mut record.failures, flaw),
        };
        if places.len() < MAX_FLAWS || places.contains_key(&flaw) {
            let classes = places.entry(flaw).or_default();
            if classes.last() != class.as_ref() {
                classes.extend(class);
            }
        }
    }

    /// Adds the flaws that these resources have on every proxy.
    pub(super) fn add_resources(&mut self, survey: &Survey<'_>, resources: &[&Arc<Resource>]) {
        let has_certificates = issues_certificates(survey.world, survey.name(), survey.mesh);
        for resource in resources.iter().take_while(|_| survey.has_time()) {
            let targets = targets(resource);
            // Most resources are permissions that only allow, and their lists are long.
            if (targets.is_empty() && resource.kind() == Kind::MeshTrafficPermission)
                || !restricts(resource)
            {
                continue;
            }

            let unmatched = targets
                .into_iter()
                .take_while(|_| has_certificates && survey.has_time())
                .filter_map(|target| clients::why_unmatched(survey, resource, target));
            let flaws = certificates::why_unusable(survey, resource)
                .into_iter()
                .chain(limits::has_odd_value(resource).then_some(Flaw::OddHeaderValue))
                // The flaws on proxies need room too.
                .chain(unmatched.take(MAX_FLAWS / 2));
            for flaw in flaws {
                self.add(resource.key.clone(), Outcome::Fails(flaw), None);
            }
        }
    }

    /// Inspects the first proxy of each class and counts the others, until `is_done`.
    pub(super) fn add_proxies<'p>(
        &mut self,
        survey: &Survey<'_>,
        proxies: impl Iterator<Item = &'p Arc<Resource>>,
        is_done: impl Fn(&Tally) -> bool,
    ) {
        if is_done(self) || !survey.may_have_gaps() {
            return;
        }

        let mut proxies = proxies.take_while(|_| survey.has_time()).peekable();
        while proxies.peek().is_some() {
            let mut firsts = Vec::new();
            for proxy in proxies.by_ref().take(BATCH_SIZE) {
                let class = survey.class(proxy);
                if self.count(class, proxy) {
                    firsts.push((class, proxy, survey.known_findings(class, proxy)));
                }
            }
            let unknown = firsts.iter().filter(|(.., known)| known.is_none());
            survey.begin_batch(unknown.map(|(_, proxy, _)| *proxy));

            for (class, proxy, known) in firsts {
                let found = match known {
                    Some(known) => known,
                    None if survey.may_inspect() => survey.new_findings(class, proxy),
                    None => return,
                };
                survey.obstacles.borrow_mut().extend(&found.obstacles);
                let position = self.positions.get(&class).copied();
                for (key, outcome) in &found.outcomes {
                    self.add(key.clone(), outcome.clone(), position);
                }
                if is_done(self) {
                    return;
                }
            }
        }
    }

    /// Adds a proxy to its class. Returns true if it is the first.
    fn count(&mut self, class: u64, proxy: &Resource) -> bool {
        let next = self.classes.len();
        let position = *self.positions.entry(class).or_insert(next);
        if position == next {
            self.classes.push(Proxies::default());
        }

        let members = &mut self.classes[position];
        members.total += 1;
        if members.names.len() < NAMED {
            members.names.push(proxy.key.name.clone());
        }
        position == next
    }

    pub(super) fn has_class(&self, class: u64) -> bool {
        self.positions.contains_key(&class)
    }

    /// The resources that select an inspected proxy, or have a flaw of their own.
    pub(super) fn resources(&self) -> impl Iterator<Item = &Key> {
        self.records.keys()
    }

    pub(super) fn has(&self, key: &Key) -> bool {
        self.records.contains_key(key)
    }

    /// Whether a resource holds or fails somewhere, so that its exemptions do not matter.
    pub(super) fn is_decided(&self, key: &Key) -> bool {
        self.records
            .get(key)
            .is_some_and(|it| it.holds || !it.failures.is_empty())
    }

    fn proxies(&self, positions: &[usize]) -> Proxies {
        let classes = || positions.iter().map(|at| &self.classes[*at]);
        Proxies {
            names: classes()
                .flat_map(|it| &it.names)
                .take(NAMED)
                .cloned()
                .collect(),
            total: classes().map(|it| it.total).sum(),
        }
    }

    pub(super) fn zone_overrides(&self) -> Vec<ZoneOverride> {
        let mut all = Vec::new();
        for ((policy, weakened), classes) in &self.zone_overrides {
            let proxies = self.proxies(&Vec::from_iter(classes.iter().copied()));
            all.push(ZoneOverride {
                policy: ResourceId::from(policy),
                weakened: ResourceId::from(weakened),
                proxies: proxies.names.iter().map(ToString::to_string).collect(),
                total_proxies: proxies.total,
            });
        }
        all
    }

    /// All proxies that the `covered` resources select have been added. Only these resources can be
    /// said to hold nowhere.
    pub(super) fn findings(&self, survey: &Survey<'_>, covered: &[&Arc<Resource>]) -> Findings {
        let mut all = Findings::new();
        let mut add = |key: &Key, places: &Places| {
            for (flaw, positions) in places {
                all.insert((key.clone(), flaw.clone()), self.proxies(positions));
            }
        };
        for (key, record) in &self.records {
            add(key, &record.failures);
        }
        let undecided = covered
            .iter()
            .filter(|it| !self.is_decided(&it.key) && !survey.is_from_global(it));
        for resource in undecided.take_while(|_| !survey.has_timed_out()) {
            match self.records.get(&resource.key) {
                _ if !restricts(resource) || is_for_egress(survey, resource) => {}
                Some(record) => add(&resource.key, &record.exemptions),
                None => {
                    let flaw = why_never_applied(survey, resource);
                    add(
                        &resource.key,
                        &Places::from_iter(flaw.map(|it| (it, Vec::new()))),
                    );
                }
            }
        }
        all
    }
}

/// The flaw of a resource that applies to no proxy, if it expects certain proxies to exist.
fn why_never_applied(survey: &Survey<'_>, resource: &Resource) -> Option<Flaw> {
    if let Some(identity) = resource.view::<MeshIdentity>() {
        return (identity.weight() > 0).then_some(Flaw::SelectsNoProxy);
    }
    if let Some(spec) = resource.view::<PolicySpec>() {
        let is_for_gateways = spec.target_ref.proxy_types.as_deref() == Some(&[ProxyType::Gateway]);
        return (is_for_gateways || !is_wide(resource)).then_some(Flaw::SelectsNoProxy);
    }
    let selectors: Vec<&Tags> = match resource.kind() {
        Kind::OPAPolicy => legacy::sources(resource).collect(),
        _ => legacy::destinations(resource).collect(),
    };
    let selects = |tags: &Tags| selectors.iter().any(|selector| tags_match(selector, tags));
    let mut external = survey
        .all(Kind::ExternalService)
        .filter_map(|it| it.view::<ExternalService>());
    if external.any(|service| selects(&service.tags)) {
        return None;
    }
    let has_inbound = survey
        .candidates(resource)
        .take_while(|_| survey.has_time())
        .filter_map(|it| it.view::<Dataplane>())
        .flat_map(|it| &it.networking.inbound)
        .any(|inbound| selects(&inbound.tags));
    if has_inbound {
        Some(Flaw::Overridden)
    } else {
        (!is_wide(resource) && !survey.has_timed_out()).then_some(Flaw::SelectsNoProxy)
    }
}

/// Whether a ZoneEgress applies a policy to an ExternalService.
fn is_for_egress(survey: &Survey<'_>, policy: &Resource) -> bool {
    let wanted = policy
        .view::<PolicySpec>()
        .and_then(|spec| tags_of(&spec.target_ref));
    let mut services = survey
        .all(Kind::ExternalService)
        .filter_map(|it| it.view::<ExternalService>());
    policy.kind().on_egress() == Some(EgressRole::Server)
        && survey.mesh.routing.zone_egress
        && survey.mesh.mtls_enabled()
        && wanted.is_some_and(|wanted| services.any(|service| tags_match(&wanted, &service.tags)))
}

pub(super) fn gaps(survey: &Survey<'_>, findings: Findings) -> Vec<Gap> {
    if findings.len() > MAX_GAPS {
        survey.note(Obstacle::TooManyGaps);
    }
    let listed = findings.into_iter().take(MAX_GAPS);
    listed
        .map(|((key, flaw), proxies)| Gap {
            resource: ResourceId::from(&key),
            cause: flaw.cause(),
            message: flaw.to_string(),
            advice: flaw.advice().to_owned(),
            proxies: proxies.names.iter().map(ToString::to_string).collect(),
            total_proxies: proxies.total,
        })
        .collect()
}
