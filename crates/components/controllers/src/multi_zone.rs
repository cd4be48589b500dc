//! Which MeshServices a MeshMultiZoneService selects.

use ikada_model::{
    Kind, Kri, Labels, Resource,
    kinds::{
        label_selector::LabelSelector,
        mesh_multi_zone_service::{MatchedMeshService, MeshMultiZoneService},
        status::{Condition, Truth},
    },
};
use ikada_policy::budget;
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// A status lists no more MeshServices than this; its condition has their number. A list of all
/// would be written anew with each of them, and would not fit into a command for a selector that
/// finds tens of thousands.
const LISTED: usize = 1000;

/// The approximate bytes of one selected MeshService, here and in the status.
const MATCH_BYTES: usize = 512;

/// Found by name.
type Found = BTreeMap<Arc<str>, MatchedMeshService>;

/// What is selected in one mesh. A MeshService that changes is compared with the selectors that may
/// concern it, not with all.
#[derive(Debug, Default)]
pub struct Matches {
    selectors: HashMap<Arc<str>, (LabelSelector, Found)>,
    /// Selectors by one of their labels; `None`: those that have none.
    by_label: HashMap<Option<(String, String)>, BTreeSet<Arc<str>>>,
    /// Who selects a MeshService.
    selected_by: HashMap<Arc<str>, BTreeSet<Arc<str>>>,
}

fn selector_of(r: &Resource) -> LabelSelector {
    r.view::<MeshMultiZoneService>()
        .map(|s| s.selector.mesh_service.clone())
        .unwrap_or_default()
}

fn label_of(selector: &LabelSelector) -> Option<(String, String)> {
    selector
        .match_labels
        .iter()
        .next()
        .map(|(k, v)| (k.clone(), v.clone()))
}

fn selects(selector: &LabelSelector, service: &Resource) -> bool {
    budget::for_kind(Kind::MeshMultiZoneService, || {
        budget::steps(4 + selector.match_labels.len().min(service.labels.len()))
    });
    selector.selects(&service.labels)
}

fn shown(service: &Resource) -> MatchedMeshService {
    budget::for_kind(Kind::MeshMultiZoneService, || budget::bytes(MATCH_BYTES));
    let Kri {
        name,
        namespace,
        zone,
        mesh,
        ..
    } = Kri::of(service);
    MatchedMeshService {
        name,
        namespace,
        zone,
        mesh,
    }
}

impl Matches {
    /// Of a whole mesh: each MeshService is compared with those that may select it.
    pub fn of(world: &World, mesh: &str) -> Self {
        let mut all = Matches::default();
        for r in world.list_in(Kind::MeshMultiZoneService, mesh) {
            let selector = selector_of(r);
            all.by_label
                .entry(label_of(&selector))
                .or_default()
                .insert(r.key.name.clone());
            all.selectors
                .insert(r.key.name.clone(), (selector, Found::new()));
        }
        for r in world.list_in(Kind::MeshService, mesh) {
            all.set_service(&r.key.name, Some(r));
        }
        all
    }

    /// A MeshMultiZoneService as it is now; `None` when it is gone.
    pub fn set_selector(
        &mut self,
        world: &World,
        mesh: &str,
        name: &Arc<str>,
        now: Option<&Resource>,
    ) {
        let selector = now.map(selector_of);
        if self.selectors.get(name).map(|(s, _)| s) == selector.as_ref() {
            return;
        }
        if let Some((before, found)) = self.selectors.remove(name) {
            if let Some(same) = self.by_label.get_mut(&label_of(&before)) {
                same.remove(name);
            }
            for service in found.keys() {
                if let Some(by) = self.selected_by.get_mut(service) {
                    by.remove(name);
                }
            }
        }
        if let Some(selector) = selector {
            let found: Found = world
                .candidates(Kind::MeshService, mesh, &selector.match_labels)
                .filter(|r| selects(&selector, r))
                .map(|r| (r.key.name.clone(), shown(r)))
                .collect();
            for service in found.keys() {
                self.selected_by
                    .entry(service.clone())
                    .or_default()
                    .insert(name.clone());
            }
            self.by_label
                .entry(label_of(&selector))
                .or_default()
                .insert(name.clone());
            self.selectors.insert(name.clone(), (selector, found));
        }
    }

    /// A MeshService as it is now; `None` when it is gone. Gives the MeshMultiZoneServices that
    /// have another status by it.
    pub fn set_service(&mut self, name: &Arc<str>, now: Option<&Resource>) -> BTreeSet<Arc<str>> {
        let none = Labels::new();
        let labels = now.map_or(&none, |r| &r.labels);
        let keys = labels
            .iter()
            .map(|(k, v)| Some((k.clone(), v.clone())))
            .chain([None]);
        let mut candidates = self.selected_by.remove(name).unwrap_or_default();
        candidates.extend(
            keys.filter_map(|key| self.by_label.get(&key))
                .flatten()
                .cloned(),
        );
        let mut concerned = BTreeSet::new();
        for candidate in candidates {
            let Some((selector, found)) = self.selectors.get_mut(&candidate) else {
                continue;
            };
            let entry = now.filter(|r| selects(selector, r)).map(shown);
            if entry.is_some() {
                self.selected_by
                    .entry(name.clone())
                    .or_default()
                    .insert(candidate.clone());
            }
            if found.get(name) != entry.as_ref() {
                match entry {
                    Some(entry) => drop(found.insert(name.clone(), entry)),
                    None => drop(found.remove(name)),
                }
                concerned.insert(candidate);
            }
        }
        concerned
    }

    /// The approximate bytes that it holds.
    pub fn weight(&self) -> usize {
        MATCH_BYTES
            * self
                .selectors
                .values()
                .map(|(_, found)| found.len())
                .sum::<usize>()
    }

    /// `status.meshServices` and the condition that goes with it.
    pub fn status(&self, name: &str) -> (Vec<MatchedMeshService>, Condition) {
        let found = self.selectors.get(name).map(|(_, found)| found);
        let mut all: Vec<_> = found.into_iter().flat_map(BTreeMap::values).collect();
        all.sort_by(|a, b| (&a.name, &a.namespace, &a.zone).cmp(&(&b.name, &b.namespace, &b.zone)));
        let (status, reason, message) = match all.len() {
            0 => (
                Truth::False,
                "NoMatchesFound",
                "Selector does not match any MeshService in this zone".to_owned(),
            ),
            n if n > LISTED => (
                Truth::True,
                "MatchesFound",
                format!("Matched {n} MeshService(s), of which the first {LISTED} are listed"),
            ),
            n => (
                Truth::True,
                "MatchesFound",
                format!("Matched {n} MeshService(s)"),
            ),
        };
        (
            all.into_iter().take(LISTED).cloned().collect(),
            Condition {
                kind: "MeshServicesMatched".into(),
                status,
                reason: reason.into(),
                message,
            },
        )
    }
}
