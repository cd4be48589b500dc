//! Finds what a write takes away. It examines only the proxies that the write can affect.

use super::{
    flaw::Flaw,
    generation::selects_by_route,
    intent::{Means, is_wide, means, names_addresses, opa_conf, protects, targets},
    opened,
    survey::Survey,
    tally::{self, Findings, Tally},
};
use crate::Explainer;
use ikada_api_types::protection::ProtectionChange;
use ikada_model::{Dataplane, Key, Kind, Mesh, Resource};
use ikada_policy::{PolicyIndex, Proxy, identity::has_identities, spec::is_shadow};
use ikada_world::{Change, ResourceTrait, World};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

/// The proxies of more changed policies are found in one pass over the mesh.
const MAX_LOOKUPS: usize = 8;

/// Whether [`Explainer::protection_change`] has any work for a write of this kind.
pub fn may_change_protection(kind: Kind) -> bool {
    protects(kind)
        || matches!(
            kind,
            Kind::Dataplane
                | Kind::MeshGateway
                | Kind::MeshProxyPatch
                | Kind::ProxyTemplate
                | Kind::Secret
        )
}

/// What the changes of one mesh can affect.
#[derive(Default)]
struct Extent {
    is_whole_mesh: bool,
    has_gateways: bool,
    /// All proxies that one of these selects.
    policies: Vec<Arc<Resource>>,
    dataplanes: BTreeSet<Key>,
    /// A denied call may become allowed in plain text, or although no written permission says so.
    may_open_calls: bool,
}

impl Explainer {
    /// Finds what a write takes away from the protective resources. Neither world needs what the
    /// controllers derive from the write.
    pub fn protection_change(&self, before: &World, after: &World) -> ProtectionChange {
        let deadline = Instant::now() + self.time_limit;
        let changes = after.changes_since(before).policy;
        let mut by_mesh: BTreeMap<&str, Vec<&Change>> = BTreeMap::new();
        for change in &changes {
            if let Some(key) = change.key().filter(|key| may_change_protection(key.kind)) {
                let mesh: &str = if key.kind == Kind::Mesh {
                    &key.name
                } else {
                    &key.mesh
                };
                by_mesh.entry(mesh).or_default().push(change);
            }
        }
        let mut answer = ProtectionChange::default();
        for (mesh, changes) in by_mesh {
            let Some(mut new) = Survey::new(self, after, mesh, deadline) else {
                continue;
            };
            let mut old = Survey::new(self, before, mesh, deadline);
            new.written = changes
                .iter()
                .filter_map(|change| change.key())
                .cloned()
                .collect();
            // New proxies are frequent, and must not cost a pass over all the others.
            let only_adds_proxies = changes.iter().all(|change| change.before.is_none())
                && new.written.iter().all(|key| key.kind == Kind::Dataplane);
            if only_adds_proxies {
                new.only_clients = Some(
                    new.written
                        .iter()
                        .filter_map(|key| after.get(key))
                        .collect(),
                );
                if let Some(old) = &mut old {
                    old.only_clients = Some(Vec::new());
                }
            }
            compare(old.as_ref(), &new, &changes, &mut answer);
            answer
                .unknown
                .extend(old.iter().flat_map(Survey::unexamined));
            answer.unknown.extend(new.unexamined());
        }
        answer.unknown.sort();
        answer.unknown.dedup();
        answer
    }
}

fn compare<'w>(
    old: Option<&Survey<'w>>,
    new: &Survey<'w>,
    changes: &[&Change],
    answer: &mut ProtectionChange,
) {
    let mut extent = Extent::default();
    for change in changes.iter().take_while(|_| new.has_time()) {
        extent.add(new, change);
    }
    if extent.is_empty() {
        return;
    }
    if new.may_have_gaps() {
        extent.add_missed_denials(new);
        answer
            .gaps
            .extend(tally::gaps(new, new_findings(old, new, &extent)));
    }
    if let Some(old) = old.filter(|_| extent.may_open_calls) {
        answer
            .opened
            .extend(opened::calls(old, new, &extent.proxies(new)));
    }
}

/// The findings of the written resources, and those of others that are new or on more proxies.
fn new_findings<'w>(old: Option<&Survey<'w>>, new: &Survey<'w>, extent: &Extent) -> Findings {
    let covered: BTreeSet<&Key> = extent.policies.iter().map(|policy| &policy.key).collect();
    let is_covered = |key: &Key| extent.is_whole_mesh || covered.contains(key);
    let examine = |survey: &Survey<'w>| {
        let mut tally = Tally::default();
        tally.add_resources(survey, &extent.covered(survey));
        tally.add_proxies(survey, extent.proxies(survey).into_iter(), |_| false);
        tally
    };
    // The earlier world needs time too, or all gaps would seem new.
    let deadline = new.deadline.get();
    let now = Instant::now();
    new.deadline
        .set(now + deadline.saturating_duration_since(now) / 2);
    let after = examine(new);
    new.deadline.set(deadline);
    let mut findings = after.findings(new, &extent.covered(new));

    // The earlier world only tells which gaps are old, and which resources have held before.
    let needs_earlier = findings.keys().any(|(key, _)| !new.written.contains(key))
        || after
            .resources()
            .any(|key| !is_covered(key) && !after.is_decided(key))
        || may_select_less(new);
    let old = old.filter(|_| needs_earlier);
    let before = old.map(examine).unwrap_or_default();

    // A resource that has lost its effect on these proxies may still hold on others.
    let doubtful: BTreeSet<&Key> = before
        .resources()
        .chain(after.resources())
        .filter(|key| !is_covered(key) && !after.is_decided(key))
        .filter(|key| before.is_decided(key) || !before.has(key))
        .collect();
    if !doubtful.is_empty() && !new.has_timed_out() {
        let mut elsewhere = Extent::default();
        for resource in doubtful.iter().filter_map(|key| new.world.get(key)) {
            elsewhere.add_selected(resource);
            elsewhere.is_whole_mesh |= is_wide(resource);
        }
        let is_done = |tally: &Tally| doubtful.iter().all(|key| tally.is_decided(key));
        let mut tally = Tally::default();
        tally.add_proxies(new, elsewhere.proxies(new).into_iter(), is_done);
        let is_lost = |key: &Key| doubtful.contains(key) && !tally.is_decided(key);
        let resources = protective(new, doubtful.iter().copied());
        let lost = tally.findings(new, &resources).into_iter();
        findings.extend(lost.filter(|((key, _), _)| is_lost(key)));
    }

    let known = old
        .map(|old| before.findings(old, &extent.covered(old)))
        .unwrap_or_default();
    findings.retain(|finding, proxies| {
        let (key, flaw) = finding;
        if new.written.contains(key) {
            // Admission warns about this, and says which part of the selector finds nothing.
            *flaw != Flaw::SelectsNoProxy
        } else {
            known
                .get(finding)
                .is_none_or(|earlier| earlier.total < proxies.total)
        }
    });
    findings
}

/// Whether a resource that was not written may have lost a proxy that it has selected.
fn may_select_less(survey: &Survey<'_>) -> bool {
    survey
        .written
        .iter()
        .any(|key| !key.kind.is_target_ref_policy())
        || survey.protective().any(|policy| selects_by_route(policy))
}

/// Those of a mesh's protective resources that have these keys.
fn protective<'w, 'k>(
    survey: &Survey<'w>,
    keys: impl Iterator<Item = &'k Key>,
) -> Vec<&'w Arc<Resource>> {
    BTreeSet::from_iter(keys)
        .into_iter()
        .filter(|key| protects(key.kind) && key.kind.is_mesh_scoped())
        .filter_map(|key| survey.world.get(key))
        .collect()
}

impl Extent {
    /// The protective resources that select no proxy outside of it.
    fn covered<'w>(&self, survey: &Survey<'w>) -> Vec<&'w Arc<Resource>> {
        if self.is_whole_mesh {
            return survey.protective().collect();
        }
        protective(survey, self.policies.iter().map(|policy| &policy.key))
    }

    fn is_empty(&self) -> bool {
        !self.is_whole_mesh
            && !self.has_gateways
            && self.policies.is_empty()
            && self.dataplanes.is_empty()
    }

    fn add_selected(&mut self, resource: &Arc<Resource>) {
        if resource.kind() == Kind::TrafficPermission && !is_wide(resource) {
            self.policies.push(resource.clone());
        } else if !resource.kind().is_target_ref_policy() {
            self.is_whole_mesh = true;
        } else if !is_shadow(resource) {
            self.policies.push(resource.clone());
        }
    }

    fn add(&mut self, survey: &Survey<'_>, change: &Change) {
        let Some(key) = change.key() else { return };
        let sides = [change.before.as_ref(), change.after.as_ref()];
        match key.kind {
            Kind::Dataplane => self.add_dataplane(survey, change),
            Kind::MeshGateway => self.has_gateways = true,
            Kind::Secret => {
                for policy in survey.all(Kind::MeshOPA).chain(survey.all(Kind::OPAPolicy)) {
                    if policy.spec.text().contains(&*key.name)
                        && opa_conf(policy).secrets().any(|name| name == &*key.name)
                    {
                        self.add_selected(policy);
                    }
                }
            }
            Kind::Mesh => {
                let [old, new] = sides.map(|side| {
                    let mesh = side?.view::<Mesh>()?;
                    Some((
                        mesh.enabled_backend().map(|it| it.mode),
                        has_identities(mesh),
                    ))
                });
                self.is_whole_mesh |= old != new;
                self.may_open_calls |= old != new;
            }
            kind => {
                for side in sides.into_iter().flatten() {
                    self.add_selected(side);
                }
                self.may_open_calls = self.may_open_calls
                    || match means(kind) {
                        Some(Means::Permission) => {
                            (change.before.is_some() && has_from_or_legacy(survey))
                                || sides.into_iter().flatten().any(|it| names_addresses(it))
                        }
                        Some(Means::Tls) => change.after.is_none(),
                        Some(Means::Identity) | None => true,
                        Some(_) => false,
                    };
            }
        }
    }

    fn add_dataplane(&mut self, survey: &Survey<'_>, change: &Change) {
        let Some(new) = &change.after else { return };
        if let Some(old) = &change.before {
            if survey.class(old) == survey.class(new)
                && survey.client_class(old) == survey.client_class(new)
            {
                return;
            }

            let names = |proxy: &Resource| survey.certificate(proxy).names(proxy);
            // As a client with other names, it may get into any service.
            self.is_whole_mesh |= names(old) != names(new);
            self.may_open_calls = true;
        }
        self.dataplanes.insert(new.key.clone());
    }

    /// Adds the permissions whose denials miss a new proxy because of its MeshIdentity.
    fn add_missed_denials(&mut self, survey: &Survey<'_>) {
        if survey.only_clients.is_none() || !survey.has(Kind::MeshIdentity) {
            return;
        }
        for policy in survey
            .all(Kind::MeshTrafficPermission)
            .take_while(|_| survey.has_time())
        {
            let is_missed = targets(policy).iter().any(|denial| {
                let renamed = survey.clients().renamed(&denial.who);
                renamed
                    .iter()
                    .any(|client| !denial.who.includes(&client.names))
            });
            if is_missed {
                self.add_selected(policy);
            }
        }
    }

    fn proxies<'w>(&self, survey: &Survey<'w>) -> Vec<&'w Arc<Resource>> {
        let world = survey.world;
        if self.is_whole_mesh {
            return survey.dataplanes().collect();
        }

        let mut all = Vec::from_iter(self.dataplanes.iter().filter_map(|key| world.get(key)));
        if self.has_gateways {
            all.extend(survey.dataplanes().filter(|it| {
                it.view::<Dataplane>()
                    .is_some_and(Dataplane::is_builtin_gateway)
            }));
        }

        let (newer, older): (Vec<_>, Vec<_>) = self
            .policies
            .iter()
            .partition(|it| it.kind().is_target_ref_policy());
        for permission in older {
            all.extend(survey.candidates(permission));
        }

        let candidates: Vec<_> = if newer.len() > MAX_LOOKUPS {
            survey.dataplanes().collect()
        } else {
            newer.iter().flat_map(|it| survey.candidates(it)).collect()
        };
        let index = PolicyIndex::new(newer);
        all.extend(
            candidates
                .into_iter()
                .take_while(|_| survey.has_time())
                .filter(|resource| {
                    Proxy::new(world, resource)
                        .is_some_and(|proxy| !index.selections(world, &proxy).is_empty())
                }),
        );

        all.sort_by(|a, b| a.name().cmp(b.name()));
        all.dedup_by(|a, b| a.name() == b.name());
        all
    }
}

/// Whether the mesh has permissions that others can displace. These allow their clients again when
/// the others go.
fn has_from_or_legacy(survey: &Survey<'_>) -> bool {
    survey.has(Kind::TrafficPermission)
        || survey.world.has_any_with(
            Kind::MeshTrafficPermission,
            survey.name(),
            ResourceTrait::PermitsByFrom,
        )
}
