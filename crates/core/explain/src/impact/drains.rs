//! Which listeners of a proxy a change drains. `ikada-dp` decides with the same code.

use super::ResourcePair;
use crate::zone::Zone;
use ikada_api_types::explain::Drain;
use ikada_envoy::type_urls;
use ikada_listeners::{DrainReason, Support, drain_reason};
use ikada_model::Resource;
use std::{
    collections::{BTreeMap, HashMap},
    time::Instant,
};

#[derive(PartialEq, Eq, Hash)]
struct Question {
    versions: [Option<u64>; 2],
    support: Option<Support>,
}

/// The answers so far. Many proxies have the same outbound listeners.
#[derive(Default)]
pub(super) struct Drains(HashMap<Question, Option<DrainReason>>);

impl Drains {
    /// It is `None` if the time runs out.
    pub(super) fn of(
        &mut self,
        zone: &Zone,
        proxy: &Resource,
        changed: &[ResourcePair<'_>],
        deadline: Instant,
    ) -> Option<Vec<Drain>> {
        let metadata = zone.metadata_of(proxy);
        let support = Support::of_features(|feature| metadata.has_feature(feature));
        let mut drains: BTreeMap<DrainReason, Drain> = BTreeMap::new();
        for pair in changed
            .iter()
            .filter(|it| it.type_url == type_urls::LISTENER)
        {
            let [Some(old), new] = pair.sides else {
                continue;
            };
            if Instant::now() >= deadline {
                return None;
            }
            let question = Question {
                versions: pair.sides.map(|side| side.map(|listener| listener.version)),
                support: support.clone(),
            };
            let answer = || drain_reason(&old.bytes, new.map(|new| &new.bytes), support.as_ref());
            if let Some(reason) = *self.0.entry(question).or_insert_with(answer) {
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
