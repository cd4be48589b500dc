//! What a change does to the configuration of proxies, to the permissions between services, and to
//! the calls that get through.
//!
//! `likeness` finds the proxies that can stand for others, `groups` those that may change, and
//! `plan` chooses the parts to generate for them.
//! `comparison` generates those in both worlds. `permissions`, `drains` and `unreachable` read the
//! resources that differ. `plain_text` adds the observed callers that have no sidecar.

mod changes;
mod clients;
mod comparison;
mod drains;
mod echo;
mod formula;
mod groups;
mod guards;
mod likeness;
mod permissions;
mod plain_text;
mod plan;
mod probes;
mod requests;
mod samples;
mod servers;
mod services;
mod traffic;
mod unreachable;
mod zones;

pub(crate) use guards::{PassthroughReach, is_passthrough};
pub(crate) use unreachable::is_virtual;

use crate::{Explainer, zone::Zone};
use changes::{ChangeList, ResourcePair};
use comparison::{ComparedProxies, ComparedZone, ProxyComparison};
use drains::{Drains, TuningDrains, only_tunes_outbounds};
use groups::Group;
use ikada_api_types::{
    explain::{Impact, PermissionsOutcome},
    unreachable::UnreachableCalls,
};
use ikada_envoy::{Policy, legacy_kinds};
use ikada_model::{Key, Kind, Timestamp};
use ikada_policy::external::shapes_outbounds;
use ikada_world::{Change, Command, EntryMeta, Expect, Op, Put, World};
use likeness::ProxyLikeness;
use permissions::Permissions;
use plan::PlanInputs;
use std::{collections::BTreeSet, time::Instant};
use unreachable::ChangedCallPaths;

/// The most reasons that are given for an unknown answer.
const MAX_REASONS: usize = 10;

/// No outbound of a proxy that has parts depends on these.
const INBOUND_KINDS: [Kind; 4] = [
    Kind::MeshTrafficPermission,
    Kind::MeshRateLimit,
    Kind::MeshOPA,
    Kind::MeshMetric,
];

/// Which part of the impact a caller asks for and may see.
pub struct Scope<'a> {
    /// Whether to compare this proxy.
    pub includes: &'a dyn Fn(&Key) -> bool,
    /// Whether to show the content of this proxy's Envoy resources.
    pub shows_content: &'a dyn Fn(&Key) -> bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Detail {
    Everything,
    Drains,
}

/// One question about a change.
struct ChangePreview<'a> {
    explainer: &'a Explainer,
    before: &'a World,
    after: &'a World,
    changes: &'a [Change],
    keys: Vec<&'a Key>,
    /// The meshes of a change that has only policies. Gateways and their routes reach into other
    /// meshes, so only policies are known to stay within their own.
    policy_meshes: Option<BTreeSet<&'a str>>,
    scope: &'a Scope<'a>,
    detail: Detail,
    deadline: Instant,
}

/// The zones that have proxies, each before and after the change.
struct ZoneChanges {
    all: Vec<[Zone; 2]>,
    /// The number of those for which no time was left.
    skipped: usize,
    /// See [`echo::answered`].
    answered: Option<World>,
}

fn is_legacy(kind: Kind) -> bool {
    legacy_kinds().any(|legacy| legacy == kind)
}

/// Whether `ikadactl convert` replaces the resources of a kind.
fn is_converted(kind: Kind) -> bool {
    is_legacy(kind) || kind == Kind::MeshGatewayRoute
}

/// Whether a kind configures only the proxies that it selects, and no controller derives anything
/// from it.
fn is_policy(kind: Kind) -> bool {
    Policy::of(kind).is_some() || is_legacy(kind)
}

fn is_patch(kind: Kind) -> bool {
    matches!(kind, Kind::MeshProxyPatch | Kind::ProxyTemplate)
}

fn has_proxies(world: &World) -> bool {
    let mut kinds = Kind::all().filter(|kind| kind.descriptor().is_proxy());
    kinds.any(|kind| world.list(kind).next().is_some())
}

impl Explainer {
    /// Compares the proxies of two worlds.
    pub fn impact(&self, before: &World, after: &World, scope: &Scope<'_>) -> Impact {
        self.compare_in_time([before, after], scope, Detail::Everything)
    }

    /// Finds only the proxies that drain a listener and the callers in plain text, which takes much
    /// less time.
    pub fn drains(&self, before: &World, after: &World, scope: &Scope<'_>) -> Impact {
        Impact {
            permissions_outcome: PermissionsOutcome::Unknown,
            ..self.compare_in_time([before, after], scope, Detail::Drains)
        }
    }

    fn compare_in_time(&self, worlds: [&World; 2], scope: &Scope<'_>, detail: Detail) -> Impact {
        let too_late = || {
            let reason = "No proxy was compared, because autoReachableServices took all the time.";
            Impact {
                incomplete: vec![reason.to_owned()],
                permissions_outcome: PermissionsOutcome::Unknown,
                ..Impact::default()
            }
        };
        let end = Instant::now() + self.time_limit;
        ikada_policy::deadline::run(end, || self.compare(worlds, scope, detail))
            .unwrap_or_else(too_late)
    }

    fn compare(&self, [before, after]: [&World; 2], scope: &Scope<'_>, detail: Detail) -> Impact {
        let changes = after.changes_since(before).policy;
        let deadline = Instant::now() + self.time_limit;
        let keys: Vec<&Key> = changes.iter().filter_map(Change::key).collect();

        // These writes are frequent, and each would make all proxies a candidate.
        let only_adds = |change: &Change| {
            let kind = change.key().map(|key| key.kind);
            change.before.is_none() && matches!(kind, Some(Kind::Dataplane | Kind::Secret))
        };
        let closes_nothing = !has_proxies(before) || changes.iter().all(only_adds);
        if keys.is_empty() || (detail == Detail::Drains && closes_nothing) {
            let unchanged = Impact {
                unreachable: (detail == Detail::Everything).then(UnreachableCalls::default),
                ..Impact::default()
            };
            return unchanged.concluded();
        }

        let has_only_policies = keys.iter().all(|key| is_policy(key.kind));
        let preview = ChangePreview {
            explainer: self,
            before,
            after,
            changes: &changes,
            policy_meshes: has_only_policies.then(|| keys.iter().map(|key| &*key.mesh).collect()),
            keys,
            scope,
            detail,
            deadline,
        };

        // It is quick, and must not lose its time to the proxies.
        let callers = preview.compare_plain_text();
        let mut impact = preview.impact();
        callers.add_to(&mut impact);
        impact
    }
}

impl ChangePreview<'_> {
    fn impact(&self) -> Impact {
        let zones = self.zones();
        let mut comparison = self.new_comparison(&zones.all);
        let included = self.compare_proxies(&zones.all, &mut comparison);

        let ProxyComparison {
            proxies,
            changes,
            permissions,
            paths,
            ..
        } = comparison;
        let (permissions, unknown) = permissions.finish();
        let mut impact = Impact {
            checked: included - proxies.skipped,
            evaluated: proxies.evaluated,
            proxies: proxies.affected,
            changes: changes.all,
            permissions,
            incomplete: reached_limits(proxies.skipped, zones.skipped),
            ..Impact::default()
        };
        impact.proxies.sort_by(|a, b| {
            (&a.zone, &a.id.mesh, &a.id.name).cmp(&(&b.zone, &b.id.mesh, &b.id.name))
        });
        if self.detail == Detail::Drains {
            return impact.concluded();
        }

        let of_zones = if self.explainer.is_global {
            zones::doubts(
                self.after,
                &self.keys,
                &zones.all,
                !impact.permissions.is_empty(),
            )
        } else {
            BTreeSet::new()
        };

        let mut unreachable = self.find_unreachable_calls(&paths, zones);
        if !impact.incomplete.is_empty() {
            unreachable.is_cut_short = true;
            unreachable
                .incomplete
                .push("Some proxies were not compared.".to_owned());
        }
        unreachable.incomplete.extend(of_zones.iter().cloned());
        impact.unreachable = Some(unreachable);

        if let Some(key) = self.keys.iter().find(|key| key.kind == Kind::MeshTrust)
            && !impact.proxies.is_empty()
        {
            impact.incomplete.push(format!(
                "{key} changes whose certificates the proxies accept."
            ));
        }
        impact
            .incomplete
            .extend(of_zones.into_iter().chain(unknown));
        impact.incomplete.truncate(MAX_REASONS);
        impact.concluded()
    }

    fn has_time(&self) -> bool {
        Instant::now() < self.deadline
    }

    fn zone(&self, world: &World, name: &str) -> Zone {
        let zone = self.explainer.zone(world, name);
        if self.policy_meshes.is_some() || self.explainer.is_global {
            zone
        } else {
            zone.settled(&self.explainer.settle)
        }
    }

    fn zones(&self) -> ZoneChanges {
        let names = self.explainer.zone_names(self.after);
        let mut all: Vec<[Zone; 2]> = names
            .iter()
            .take_while(|_| self.has_time())
            .map(|name| [self.zone(self.before, name), self.zone(self.after, name)])
            .collect();

        let has_echo = self.explainer.is_global && self.policy_meshes.is_none();
        let answered = has_echo.then(|| echo::answered(self.after, &all)).flatten();
        if let Some(answered) = &answered {
            for [_, after] in all.iter_mut().take_while(|_| self.has_time()) {
                *after = self.zone(answered, after.name());
            }
        }

        ZoneChanges {
            skipped: names.len() - all.len(),
            all,
            answered,
        }
    }

    /// Whether a changed MeshTrafficPermission acts on clients, and not only on inbounds.
    fn guards_external_service(&self) -> bool {
        self.changes.iter().any(|change| {
            [(self.before, &change.before), (self.after, &change.after)]
                .into_iter()
                .any(|(world, it)| it.as_ref().is_some_and(|it| shapes_outbounds(world, it)))
        })
    }

    fn new_comparison<'z>(&'z self, zones: &'z [[Zone; 2]]) -> ProxyComparison<'z> {
        let deletions = self.changes.iter().filter(|change| change.after.is_none());
        let compares_traffic = deletions
            .filter_map(Change::key)
            .any(|key| is_converted(key.kind));
        let keeps_names = self.policy_meshes.is_some();

        ProxyComparison {
            scope: self.scope,
            detail: self.detail,
            deadline: self.deadline,
            is_global: self.explainer.is_global,
            proxies: ComparedProxies::default(),
            changes: ChangeList::new(compares_traffic, self.deadline),
            permissions: Permissions::new(zones, self.changes, keeps_names, self.deadline),
            drains: Drains::default(),
            paths: match self.detail {
                Detail::Everything => {
                    ChangedCallPaths::new(&self.keys, self.guards_external_service())
                }
                Detail::Drains => ChangedCallPaths::default(),
            },
        }
    }

    /// Returns the number of proxies that the scope includes.
    fn compare_proxies(&self, zones: &[[Zone; 2]], comparison: &mut ProxyComparison<'_>) -> usize {
        let patched = match self.detail {
            Detail::Everything => with_patches_only(self.before, self.after, self.changes),
            Detail::Drains => None,
        };

        let shows_content = self.scope.shows_content;
        let changes_proxies = self.policy_meshes.is_none();
        let likenesses = zones
            .iter()
            .map(|sides| ProxyLikeness::new(sides, shows_content, changes_proxies));
        let likenesses = Vec::from_iter(likenesses);

        let tuning = TuningDrains::of(self.changes);
        let mut included = 0;
        let mut unaffected = Vec::new();
        for (at, (sides, likeness)) in zones.iter().zip(&likenesses).enumerate() {
            let proxies = self.included_proxies(&sides[1]);
            included += proxies.len();

            let zone = ComparedZone {
                at,
                sides,
                likeness,
                patched: patched
                    .as_ref()
                    .map(|world| self.zone(world, sides[1].name())),
            };

            let may_ignore_tuning = self.detail == Detail::Drains && !likeness.has_patches;
            let (spared, others): (Group<'_>, Group<'_>) = proxies
                .into_iter()
                .partition(|proxy| may_ignore_tuning && tuning.spares(&sides[0], proxy));

            let mut of_zone = Vec::new();
            for (proxies, ignores_tuning) in [(spared, true), (others, false)] {
                let plan = self
                    .plan_inputs(sides, likeness, ignores_tuning)
                    .plan(proxies);
                for planned in &plan.comparisons {
                    comparison.run(&zone, planned);
                }
                of_zone.extend(plan.unaffected);
            }
            unaffected.push(of_zone);
        }

        // A client that stays as it is can lose its calls to a server that does not.
        if comparison.paths.has_changed_servers() {
            for (at, (proxies, likeness)) in unaffected.into_iter().zip(&likenesses).enumerate() {
                for group in likeness.equal(proxies) {
                    comparison.paths.add_clients(at, &group);
                }
            }
        }
        included
    }

    fn plan_inputs<'z>(
        &'z self,
        zones: &'z [Zone; 2],
        likeness: &'z ProxyLikeness<'z>,
        ignores_tuning: bool,
    ) -> PlanInputs<'z> {
        let changes = self.changes.iter();
        let counted = changes.filter(|change| !ignores_tuning || !only_tunes_outbounds(change));

        PlanInputs {
            zones,
            kinds: counted
                .filter_map(Change::key)
                .map(|key| key.kind)
                .collect(),
            ignores_tuning,
            guards_external_service: self.guards_external_service(),
            guards_addresses: self.changes.iter().any(plain_text::names_addresses),
            likeness,
            shows_content: self.scope.shows_content,
            max_listed_pairs: self.explainer.max_listed_pairs,
            deadline: self.deadline,
        }
    }

    fn included_proxies<'z>(&'z self, zone: &'z Zone) -> Group<'z> {
        let meshes = self.policy_meshes.as_ref();
        zone.proxies(move |mesh| meshes.is_none_or(|all| all.contains(mesh)))
            .filter(|proxy| (self.scope.includes)(&proxy.key))
            .collect()
    }

    fn find_unreachable_calls(
        &self,
        paths: &ChangedCallPaths,
        zones: ZoneChanges,
    ) -> UnreachableCalls {
        let mut offered = Vec::new();
        if self.explainer.is_global {
            offered.extend(zones.all.iter().flat_map(echo::new_offers));
        }

        let worlds = [self.before, zones.answered.as_ref().unwrap_or(self.after)];
        let mut found = paths.follow(self.explainer, worlds, zones.all, self.deadline);
        found.calls.retain(|call| {
            let mut offers = offered.iter();
            !offers.any(|(mesh, service)| *mesh == call.mesh && *service == call.service)
        });
        found
    }
}

fn reached_limits(skipped_proxies: usize, skipped_zones: usize) -> Vec<String> {
    let mut reasons = Vec::new();
    if skipped_proxies > 0 {
        reasons.push(format!(
            "{skipped_proxies} proxies were not compared, because the answer reached its limit of \
             time or size."
        ));
    }
    if skipped_zones > 0 {
        reasons.push(format!(
            "{skipped_zones} zones were not compared, because the time ran out."
        ));
    }
    reasons
}

/// The world in which only the patches have changed, if any has.
fn with_patches_only(before: &World, after: &World, changes: &[Change]) -> Option<World> {
    let op = |change: &Change| {
        let key = change.key().filter(|key| is_patch(key.kind))?.clone();
        Some(match &change.after {
            Some(new) => Op::Put(Put {
                times: Some((new.creation_time, new.modification_time)),
                ..Put::new(key, new.labels.clone(), new.spec.clone())
            }),
            None => Op::Delete {
                key,
                expect: Expect::Any,
            },
        })
    };
    let command = Command {
        id: [u8::MAX; 16],
        ops: changes.iter().filter_map(op).collect(),
    };
    (!command.ops.is_empty()).then(|| {
        match before.apply(
            EntryMeta {
                index: before.index() + 1,
                time: Timestamp::ZERO,
            },
            &command,
        ) {
            (world, _, Ok(_)) => world,
            _ => after.clone(),
        }
    })
}
