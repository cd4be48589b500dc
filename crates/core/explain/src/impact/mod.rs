//! What a change does to the configuration of proxies, to the permissions between services, and to
//! the calls that get through.

mod drains;
mod echo;
mod formula;
mod groups;
mod guards;
mod permissions;
mod probes;
mod requests;
mod traffic;
mod unreachable;
mod zones;

pub(crate) use guards::is_passthrough;

use crate::{
    Explainer,
    zone::{Zone, read},
};
use drains::Drains;
use groups::Group;
use ikada_api_types::{
    batch::ResourceId,
    explain::{
        AffectedProxy, EnvoyChange, EnvoyOutcome, FieldChange, Impact, PermissionsOutcome,
        TrafficChange,
    },
    unreachable::UnreachableCalls,
};
use ikada_envoy::{Generated, Policy, json_patch_diff, legacy_kinds, type_urls};
use ikada_model::{JsonExt, Key, Kind, Resource, Timestamp};
use ikada_world::{Change, Command, EntryMeta, Expect, Op, Put, World};
use permissions::Permissions;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Instant,
};
use unreachable::Suspects;

/// The limits of one answer: distinct Envoy changes, references from proxies to them, and bytes of
/// changed fields.
const MAX_CHANGES: usize = 50_000;
const MAX_REFERENCES: usize = 1_000_000;
const MAX_FIELD_BYTES: usize = 4 << 20;
/// The most reasons that are given for an unknown answer.
const MAX_REASONS: usize = 10;
/// A patch cannot allow or deny a call with a field whose path has one of these parts.
const HARMLESS: [&str; 7] = [
    "imeout",
    "/circuitBreakers",
    "/accessLog",
    "/tracing",
    "BufferLimitBytes",
    "/upstreamConnectionOptions",
    "/dnsRefreshRate",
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

/// An Envoy resource before and after the change.
struct Pair<'a> {
    type_url: &'a str,
    name: &'a str,
    sides: [Option<&'a Generated>; 2],
}

struct Comparison<'a> {
    scope: &'a Scope<'a>,
    detail: Detail,
    deadline: Instant,
    is_global: bool,
    /// The change deletes a legacy policy, so it may be a conversion.
    compares_traffic: bool,
    impact: Impact,
    /// The index of each change, by the versions before and after it.
    known: HashMap<[Option<u64>; 2], usize>,
    references: usize,
    field_bytes: usize,
    permissions: Permissions<'a>,
    drains: Drains,
    suspects: Suspects,
    /// The proxies that were not compared in full.
    skipped: usize,
}

fn is_legacy(kind: Kind) -> bool {
    legacy_kinds().any(|legacy| legacy == kind)
}

/// Whether a kind configures only the proxies that it selects, and no controller derives anything
/// from it.
fn is_policy(kind: Kind) -> bool {
    Policy::of(kind).is_some() || is_legacy(kind)
}

fn is_patch(kind: Kind) -> bool {
    matches!(kind, Kind::MeshProxyPatch | Kind::ProxyTemplate)
}

impl Explainer {
    /// Compares the proxies of two worlds.
    pub fn impact(&self, before: &World, after: &World, scope: &Scope<'_>) -> Impact {
        self.compare_in_time([before, after], scope, Detail::Everything)
    }

    /// Finds only the proxies that drain a listener, which takes much less time.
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
        if keys.is_empty() || (detail == Detail::Drains && changes.iter().all(only_adds)) {
            let unchanged = Impact {
                unreachable: (detail == Detail::Everything).then(UnreachableCalls::default),
                ..Impact::default()
            };
            return unchanged.concluded();
        }
        // Gateways and their routes reach into other meshes, so only policies are known to stay
        // within their own.
        let meshes: Option<BTreeSet<&str>> = keys
            .iter()
            .all(|key| is_policy(key.kind))
            .then(|| keys.iter().map(|key| &*key.mesh).collect());
        let wanted = |mesh: &str| meshes.as_ref().is_none_or(|meshes| meshes.contains(mesh));
        let zone = |world: &World, name: &str| {
            let zone = self.zone(world, name);
            if meshes.is_some() || self.is_global {
                zone
            } else {
                zone.settled(&self.settle)
            }
        };
        let names = self.zone_names(after);
        let mut zones: Vec<[Zone; 2]> = names
            .iter()
            .take_while(|_| Instant::now() < deadline)
            .map(|n| [zone(before, n), zone(after, n)])
            .collect();
        let has_echo = self.is_global && meshes.is_none();
        let answered = has_echo.then(|| echo::answered(after, &zones)).flatten();
        if let Some(answered) = &answered {
            for pair in zones.iter_mut().take_while(|_| Instant::now() < deadline) {
                pair[1] = zone(answered, pair[1].name());
            }
        }
        let mut deleted = changes
            .iter()
            .filter(|change| change.after.is_none())
            .filter_map(Change::key);
        let mut comparison = Comparison {
            scope,
            detail,
            deadline,
            is_global: self.is_global,
            compares_traffic: deleted
                .any(|key| is_legacy(key.kind) || key.kind == Kind::MeshGatewayRoute),
            impact: Impact::default(),
            known: HashMap::new(),
            references: 0,
            field_bytes: 0,
            permissions: Permissions::new(&zones, &changes, meshes.is_some(), deadline),
            drains: Drains::default(),
            suspects: match detail {
                Detail::Everything => Suspects::new(&keys),
                Detail::Drains => Suspects::default(),
            },
            skipped: 0,
        };
        let patched =
            with_patches_only(before, after, &changes).filter(|_| detail == Detail::Everything);
        for (at, pair) in zones.iter().enumerate() {
            let proxies: Group<'_> = pair[1]
                .proxies(&wanted)
                .filter(|proxy| (scope.includes)(&proxy.key))
                .collect();
            comparison.impact.checked += proxies.len();
            let mut candidates = groups::by_resource(pair, proxies);
            for group in &candidates {
                comparison.suspects.add_client(at, group[0]);
            }
            if meshes.is_some() {
                candidates =
                    groups::affected(pair, candidates, pair[1].settings.auto_reachable_services);
            }
            let patched = patched.as_ref().map(|world| zone(world, pair[1].name()));
            for group in candidates
                .into_iter()
                .flat_map(|group| groups::by_connection(pair, group, scope.shows_content))
            {
                // A caller who has left includes no proxy any more.
                if comparison.has_room() && (scope.includes)(&group[0].key) {
                    comparison.compare(at, pair, patched.as_ref(), &group);
                } else {
                    comparison.skipped += group.len();
                }
            }
        }
        let skipped = comparison.skipped;
        comparison.impact.checked -= skipped;
        let trust = keys
            .iter()
            .filter(|_| detail == Detail::Everything)
            .find(|key| key.kind == Kind::MeshTrust && !comparison.impact.proxies.is_empty());
        let limits = [
            (skipped > 0).then(|| {
                format!(
                    "{skipped} proxies were not compared, because the answer reached its limit of \
                     time or size."
                )
            }),
            (zones.len() < names.len()).then(|| {
                format!(
                    "{} zones were not compared, because the time ran out.",
                    names.len() - zones.len()
                )
            }),
            trust.map(|key| format!("{key} changes whose certificates the proxies accept.")),
        ];
        let (permissions, unknown) = match detail {
            Detail::Everything => comparison.permissions.finish(),
            Detail::Drains => Default::default(),
        };
        let of_zones = (self.is_global && detail == Detail::Everything)
            .then(|| zones::doubts(after, &keys, &zones, !permissions.is_empty()));
        let is_cut_short = skipped > 0 || zones.len() < names.len();
        let Comparison {
            mut impact,
            suspects,
            ..
        } = comparison;
        if detail == Detail::Everything {
            // The search has a share of the time, so that it delays no answer by much.
            let end = deadline.min(Instant::now() + self.time_limit / 4);
            let worlds = [before, answered.as_ref().unwrap_or(after)];
            let on_global = zones.iter().filter(|_| self.is_global);
            let offered: Vec<_> = on_global.flat_map(echo::new_offers).collect();
            let mut found = suspects.examine(self, worlds, zones, end);
            found.calls.retain(|call| {
                let mut offers = offered.iter();
                !offers.any(|(mesh, service)| *mesh == call.mesh && *service == call.service)
            });
            let reason = is_cut_short.then(|| "Some proxies were not compared.".to_owned());
            found.incomplete.extend(reason);
            found.incomplete.extend(of_zones.iter().flatten().cloned());
            impact.unreachable = Some(found);
        }
        let incomplete = limits
            .into_iter()
            .flatten()
            .chain(of_zones.into_iter().flatten())
            .chain(unknown)
            .take(MAX_REASONS)
            .collect();
        impact.proxies.sort_by(|a, b| {
            (&a.zone, &a.id.mesh, &a.id.name).cmp(&(&b.zone, &b.id.mesh, &b.id.name))
        });
        Impact {
            permissions,
            incomplete,
            ..impact
        }
        .concluded()
    }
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

impl Comparison<'_> {
    fn has_room(&self) -> bool {
        self.impact.changes.len() < MAX_CHANGES
            && self.references < MAX_REFERENCES
            && Instant::now() < self.deadline
    }

    /// Compares the first proxy of a group, and reports the result for all of them. `at` is the
    /// position of its zone.
    fn compare(&mut self, at: usize, zones: &[Zone; 2], patched: Option<&Zone>, group: &Group<'_>) {
        self.impact.evaluated += 1;
        let [before, after] = zones;
        let proxy = &**group[0];
        let stored = before.world.get(&proxy.key);
        let old = stored.map_or(Ok(Vec::new()), |stored| before.generate(stored));
        let new = after.generate(proxy);
        if let Some(error) = new.as_ref().err().or(old.as_ref().err()) {
            // The proxy runs a configuration that was generated from some earlier state.
            self.permissions.unknown.insert(format!(
                "The configuration of {} cannot be generated: {error}.",
                proxy.name()
            ));
        }
        let changed = match &new {
            Ok(new) => self.changed(old.as_deref().unwrap_or_default(), new),
            Err(_) => Vec::new(),
        };
        let Some(drains) = self.drains.of(before, proxy, &changed, self.deadline) else {
            self.skipped += group.len();
            return;
        };
        let (changes, error) = match (&old, &new) {
            _ if self.detail == Detail::Drains => (Vec::new(), None),
            (Err(old), Err(new)) if old == new => return,
            (_, Err(error)) => (Vec::new(), Some(error.to_string())),
            (_, Ok(new)) => {
                if let (Some(stored), Ok(old)) = (stored, &old) {
                    self.permissions.compare(
                        zones,
                        [&**stored, proxy],
                        [old.as_slice(), new.as_slice()],
                        &changed,
                    );
                    self.suspects
                        .add_changes(at, zones, [stored, proxy], &changed);
                    patched
                        .into_iter()
                        .filter(|_| !changed.is_empty())
                        .for_each(|zone| self.judge_patches(zone, stored, old));
                }
                let shows_content = (self.scope.shows_content)(&proxy.key);
                (
                    changed
                        .iter()
                        .map(|pair| self.change(pair, shows_content))
                        .collect(),
                    None,
                )
            }
        };
        if !changes.is_empty() || error.is_some() || !drains.is_empty() {
            self.references += changes.len() * group.len();
            self.impact
                .proxies
                .extend(group.iter().map(|member| AffectedProxy {
                    id: ResourceId::from(&member.key),
                    zone: after.name().to_owned(),
                    changes: changes.clone(),
                    error: error.clone(),
                    same_as: (member.key != proxy.key).then(|| proxy.name().to_owned()),
                    drains: drains.clone(),
                }));
        }
    }

    /// The resources that differ, by type and name.
    fn changed<'r>(&self, old: &'r [Generated], new: &'r [Generated]) -> Vec<Pair<'r>> {
        let mut all: BTreeMap<(&str, &str), [Option<&Generated>; 2]> = BTreeMap::new();
        // Most resources keep their place in the list.
        let has_stayed = |at: usize| {
            old.get(at)
                .zip(new.get(at))
                .is_some_and(|(a, b)| (a.version, a.type_url) == (b.version, b.type_url))
        };
        for (side, resources) in [old, new].into_iter().enumerate() {
            for (_, resource) in resources
                .iter()
                .enumerate()
                .filter(|(at, _)| !has_stayed(*at))
            {
                all.entry((resource.type_url, &resource.name)).or_default()[side] = Some(resource);
            }
        }
        if self.is_global {
            // A global lacks the CAs that zones generate for MeshIdentities. Each world has made up
            // its own, so the bundles always differ.
            all.retain(|(_, name), [old, new]| {
                !name.starts_with("system_trust_bundle") || old.is_none() || new.is_none()
            });
        }
        all.retain(|_, [old, new]| old.map(|r| r.version) != new.map(|r| r.version));
        all.into_iter()
            .map(|((type_url, name), sides)| Pair {
                type_url,
                name,
                sides,
            })
            .collect()
    }

    /// A patch can write any field, so the permissions are known only if it changes nothing but
    /// harmless ones.
    fn judge_patches(&mut self, patched: &Zone, proxy: &Resource, old: &[Generated]) {
        let new = patched.generate(proxy).unwrap_or_default();
        let is_harmless = |pair: &Pair<'_>| match pair.sides.map(|side| side.map(read)) {
            [Some(Some(old)), Some(Some(new))] => changed_fields(&old, &new)
                .iter()
                .all(|field| HARMLESS.iter().any(|part| field.path.contains(part))),
            [None, _] => pair.type_url == type_urls::CLUSTER,
            _ => false,
        };
        if let Some(pair) = self
            .changed(old, &new)
            .iter()
            .find(|pair| pair.type_url != type_urls::SECRET && !is_harmless(pair))
        {
            let resource = format!(
                "{} {} of {}",
                short_type(pair.type_url),
                pair.name,
                proxy.name()
            );
            self.permissions.unknown.insert(format!(
                "A patch changes {resource}. Ikada cannot tell which calls that allows or denies."
            ));
        }
    }

    /// The index of a change, which is added if no other proxy has it.
    fn change(&mut self, pair: &Pair<'_>, shows_content: bool) -> usize {
        let changes = &mut self.impact.changes;
        let index = *self
            .known
            .entry(pair.sides.map(|resource| resource.map(|r| r.version)))
            .or_insert(changes.len());
        if index == changes.len() {
            let outcome = match pair.sides {
                [None, _] => EnvoyOutcome::Added,
                [_, None] => EnvoyOutcome::Removed,
                _ => EnvoyOutcome::Changed,
            };
            let kind = short_type(pair.type_url).to_owned();
            let name = pair.name.to_owned();
            let mut traffic = self
                .compares_traffic
                .then(|| traffic::differences(pair, self.deadline))
                .flatten();
            if !shows_content || self.field_bytes >= MAX_FIELD_BYTES {
                let bare = |change: &mut TrafficChange| {
                    change.request = String::new();
                    change.before = None;
                    change.after = None;
                };
                traffic.iter_mut().flatten().for_each(bare);
            }
            self.field_bytes += serde_json::to_vec(&traffic).map_or(0, |text| text.len());
            changes.push(EnvoyChange {
                kind,
                name,
                outcome,
                fields: None,
                traffic,
            });
        }
        if let ([Some(old), Some(new)], None) = (pair.sides, &changes[index].fields)
            && shows_content
            && pair.type_url != type_urls::SECRET
            && self.field_bytes < MAX_FIELD_BYTES
        {
            changes[index].fields = read(old)
                .zip(read(new))
                .map(|(old, new)| changed_fields(&old, &new));
            self.field_bytes +=
                serde_json::to_vec(&changes[index].fields).map_or(0, |text| text.len());
        }
        index
    }
}

fn short_type(type_url: &str) -> &str {
    type_url.rsplit('.').next().unwrap_or_default()
}

/// The JSON Patch between two resources, with a removal and an addition at one place combined.
fn changed_fields(old: &Value, new: &Value) -> Vec<FieldChange> {
    let mut fields: Vec<FieldChange> = Vec::new();
    for mut step in json_patch_diff(old, new)
        .into_iter()
        .filter(|step| step["op"] != "test")
    {
        let path = step["path"].text().to_owned();
        let value = Some(step["value"].take());
        match fields.last_mut() {
            _ if step["op"] == "remove" => fields.push(FieldChange {
                path,
                before: value,
                after: None,
            }),
            Some(last) if last.path == path && last.after.is_none() => last.after = value,
            _ => fields.push(FieldChange {
                path,
                before: None,
                after: value,
            }),
        }
    }
    fields
}
