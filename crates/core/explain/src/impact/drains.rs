//! Which listeners of a proxy a change drains. `ikada-dp` decides with the same code.

use super::ResourcePair;
use crate::zone::Zone;
use ikada_api_types::explain::Drain;
use ikada_envoy::{partial::TUNING_KINDS, type_urls};
use ikada_listeners::{DrainReason, Support, drain_reason};
use ikada_model::{Dataplane, Resource, TargetRefKind};
use ikada_policy::PolicySpec;
use ikada_world::Change;
use std::{
    collections::{BTreeMap, HashMap},
    time::Instant,
};

/// The spec of a policy that has nothing but timeouts, retries or circuit breakers for outbounds.
fn tuning_spec(policy: &Resource) -> Option<&PolicySpec> {
    if !TUNING_KINDS.contains(&policy.kind()) {
        return None;
    }
    let spec = policy.view::<PolicySpec>()?;
    (spec.from.is_empty() && spec.rules.is_empty()).then_some(spec)
}

/// Whether a policy has nothing else before and after a change.
pub(super) fn only_tunes_outbounds(change: &Change) -> bool {
    let mut versions = change.before.iter().chain(&change.after);
    versions.all(|policy| tuning_spec(policy).is_some())
}

/// Finds the proxies that such changes cannot drain, in a zone without patches.
pub(super) struct TuningDrains {
    /// The listeners of a gateway take no `to` item for a service.
    may_reach_gateways: bool,
}

impl TuningDrains {
    pub(super) fn of(changes: &[Change]) -> Self {
        let versions = changes
            .iter()
            .flat_map(|it| it.before.iter().chain(&it.after));
        let mut items = versions
            .filter_map(|it| tuning_spec(it))
            .flat_map(|spec| &spec.to);
        TuningDrains {
            may_reach_gateways: items.any(|item| item.target_ref.kind == TargetRefKind::Mesh),
        }
    }

    pub(super) fn spares(&self, zone: &Zone, proxy: &Resource) -> bool {
        let dataplane = proxy.view::<Dataplane>();
        let Some(dataplane) = dataplane.filter(|it| it.networking.listeners.is_empty()) else {
            return false;
        };
        if dataplane.is_builtin_gateway() {
            return !self.may_reach_gateways && dataplane.networking.outbound.is_empty();
        }

        // A sidecar that rewrites its listeners changes these fields in place. That holds only
        // while `ikada_listeners` counts each field that these kinds set as harmless.
        support_of(zone, proxy).is_some()
    }
}

pub(super) fn support_of(zone: &Zone, proxy: &Resource) -> Option<Support> {
    let metadata = zone.metadata_of(proxy);
    Support::of_features(|feature| metadata.has_feature(feature))
}

#[derive(PartialEq, Eq, Hash)]
struct Question {
    versions: [Option<u64>; 2],
    support: Option<Support>,
}

/// The answers so far. Many proxies have the same outbound listeners.
#[derive(Default)]
pub(super) struct Drains(HashMap<Question, Option<DrainReason>>);

impl Drains {
    /// Why the change of a resource drains connections, if it does.
    pub(super) fn reason(
        &mut self,
        support: Option<&Support>,
        pair: &ResourcePair<'_>,
    ) -> Option<DrainReason> {
        let (type_urls::LISTENER, [Some(old), new]) = (pair.type_url, pair.sides) else {
            return None;
        };
        ikada_policy::deadline::check();

        let question = Question {
            versions: pair.sides.map(|side| side.map(|listener| listener.version)),
            support: support.cloned(),
        };
        let answer = || drain_reason(&old.bytes, new.map(|new| &new.bytes), support);
        *self.0.entry(question).or_insert_with(answer)
    }

    /// It is `None` if the time runs out.
    pub(super) fn of(
        &mut self,
        zone: &Zone,
        proxy: &Resource,
        changed: &[ResourcePair<'_>],
        deadline: Instant,
    ) -> Option<Vec<Drain>> {
        let support = support_of(zone, proxy);
        let mut drains: BTreeMap<DrainReason, Drain> = BTreeMap::new();
        for pair in changed {
            if Instant::now() >= deadline {
                return None;
            }

            if let Some(reason) = self.reason(support.as_ref(), pair) {
                let similar = pair.similar_services;
                let entry = drains
                    .entry(reason)
                    .and_modify(|drain| drain.others += 1 + similar);
                entry.or_insert_with(|| Drain {
                    reason: reason.to_string(),
                    listener: pair.name.to_owned(),
                    others: similar,
                });
            }
        }
        Some(drains.into_values().collect())
    }
}
