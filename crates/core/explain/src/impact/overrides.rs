//! Finds the clients whose own timeouts, retries and circuit breakers are alike for a change.
//!
//! Each team may have such policies, and a large answer cannot list the outbounds of each. The
//! name of a policy only decides its precedence. Each field of a MeshTimeout becomes a field of its
//! own in Envoy, so the length of one that the change does not set has no effect on what changes.

use super::likeness::is_interpreted;
use crate::zone::Zone;
use ikada_envoy::partial::{TUNING_KINDS, fingerprint};
use ikada_model::{GoDuration, JsonExt, Kind, Resource, TargetRefKind, labels::DISPLAY_NAME};
use ikada_policy::{PolicyIndex, PolicySpec, Proxy, no_effect::is_default_policy, order};
use ikada_world::Change;
use serde_json::Value;
use std::collections::HashSet;

/// Whether [`OverrideClasses`] accounts for a policy. These rank among each other by their names.
pub(super) fn is_override(policy: &Resource) -> bool {
    TUNING_KINDS.contains(&policy.kind())
        && policy
            .view::<PolicySpec>()
            .is_some_and(|spec| spec.target_ref.kind == TargetRefKind::Dataplane)
}

pub(super) struct OverrideClasses<'a> {
    zones: &'a [Zone; 2],
    overrides: [PolicyIndex; 2],
    /// The fields of a MeshTimeout that the change may set. It is `None` for all.
    changed_fields: Option<HashSet<&'a str>>,
}

fn add_field_names<'c>(names: &mut HashSet<&'c str>, conf: &'c Value) {
    for (name, field) in conf.entries() {
        names.insert(name);
        add_field_names(names, field);
    }
}

/// Whether a route may have timeouts of its own, which take the place of a MeshTimeout's.
fn has_route_options(route: &Resource) -> bool {
    ["\"timeouts\"", "\"gatewayApi\""]
        .iter()
        .any(|field| route.spec.text().contains(field))
}

fn changed_fields(changes: &[Change]) -> Option<HashSet<&str>> {
    let mut names = HashSet::new();
    for policy in changes
        .iter()
        .flat_map(|it| it.before.iter().chain(&it.after))
    {
        if policy.kind() == Kind::MeshTimeout {
            for item in &policy.view::<PolicySpec>()?.to {
                add_field_names(&mut names, &item.conf);
            }
        } else if policy.kind() == Kind::MeshHTTPRoute && has_route_options(policy) {
            return None;
        }
    }
    Some(names)
}

impl<'a> OverrideClasses<'a> {
    pub(super) fn new(zones: &'a [Zone; 2], changes: &'a [Change]) -> Self {
        let overrides = zones.each_ref().map(|zone| {
            let policies = TUNING_KINDS.iter().flat_map(|kind| zone.world.list(*kind));
            PolicyIndex::new(policies.filter(|policy| is_override(policy)))
        });

        OverrideClasses {
            zones,
            overrides,
            changed_fields: changed_fields(changes),
        }
    }

    /// The fingerprints of a proxy's overrides, the weakest first, before and after the change.
    pub(super) fn class_of(&self, proxy: &Resource) -> [Vec<u64>; 2] {
        [0, 1].map(|side| {
            let world = &self.zones[side].world;
            let Some(selected) = Proxy::new(world, proxy) else {
                return Vec::new();
            };

            let candidates = self.overrides[side].candidates(&selected).into_iter();
            let selecting = candidates
                .filter(|policy| policy.mesh() == proxy.mesh())
                .filter_map(|policy| Some((&**policy, policy.view::<PolicySpec>()?)))
                .filter(|(policy, spec)| {
                    let selection = selected.select(world, policy, spec);
                    selection.is_ok_and(|it| !it.is_empty())
                });

            let sorted = order::stable_sort(selecting.collect(), |a, b| {
                let by_kind = a.0.kind().cmp(&b.0.kind());
                by_kind.then(order::policies(
                    (a.0, &a.1.target_ref),
                    (b.0, &b.1.target_ref),
                ))
            });
            let fingerprints = sorted
                .iter()
                .map(|(policy, spec)| self.of_policy(policy, spec));
            fingerprints.collect()
        })
    }

    fn of_policy(&self, policy: &Resource, spec: &PolicySpec) -> u64 {
        let mut targets = spec.to.iter().map(|item| item.target_ref.kind);
        let is_for_every_destination = targets.all(|kind| kind == TargetRefKind::Mesh);
        if !is_for_every_destination
            || spec.target_ref.labels.is_empty()
            || is_default_policy(policy)
        {
            return fingerprint(&policy.key);
        }

        let labels = policy.labels.iter();
        let labels = labels.filter(|(key, _)| is_interpreted(key) && *key != DISPLAY_NAME);
        let confs = spec.to.iter().map(|item| match policy.kind() {
            Kind::MeshTimeout => self.of_timeouts(&item.conf),
            _ => fingerprint(&item.conf),
        });
        fingerprint((
            policy.kind(),
            spec.target_ref.section_name.is_empty(),
            Vec::from_iter(labels),
            Vec::from_iter(confs),
        ))
    }

    fn of_timeouts(&self, conf: &Value) -> u64 {
        let is_left = |name: &str| {
            self.changed_fields
                .as_ref()
                .is_some_and(|it| !it.contains(name))
        };
        let fields = conf.entries().map(|(name, field)| {
            let value = match field.as_str().map(GoDuration::parse) {
                Some(Ok(length)) if is_left(name) => u64::from(length == GoDuration::ZERO),
                _ if field.is_object() => self.of_timeouts(field),
                _ => fingerprint(field),
            };
            (name, value)
        });
        fingerprint(Vec::from_iter(fields))
    }
}
