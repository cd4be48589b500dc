//! Which proxies a fact is true of.

use ikada_envoy::{Client, Instances, Read};
use ikada_model::{Kind, ProxyKind, Tags};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// A proxy's place in the planner.
pub(crate) type Slot = u32;
/// A fact's place in the index.
pub(crate) type FactId = u32;

/// Something that is true of a proxy and by which a change finds it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Fact {
    /// It has a listener for Envoy's admin, with a certificate of the control plane's.
    Admin,
    /// It is an ingress or an egress of the zone.
    ZoneProxy(ProxyKind),
    /// It has this DNS name for an address.
    Host(Arc<str>),
    /// It is in the mesh.
    Mesh(Arc<str>),
    /// It is in the mesh and could not be generated: whatever changes there may be the cure.
    Unknown(Arc<str>),
    /// A MeshGateway selects it, so that the tags of that one's listeners count as its own.
    Gateway(Arc<str>),
    /// Display name of its Dataplane.
    Name(Arc<str>, Arc<str>),
    /// Label of its Dataplane.
    Label(Arc<str>, Arc<str>, Arc<str>),
    /// Tag of an inbound or of its gateway.
    Tag(Arc<str>, Arc<str>, Arc<str>),
    /// It read this of its mesh.
    Read(Arc<str>, Read),
    /// It follows the whole mesh, and gets the endpoints that it does not use in batches.
    Batched(Arc<str>),
    /// It gets batches, but uses these instances.
    Uses(Instances),
}

/// What a selector of a [`Read`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum About {
    /// Labels of a destination.
    Destination(Kind),
    /// Labels of a Dataplane.
    Labels,
    /// Tags of an inbound.
    Tags,
    /// The permissions. It has no tags, so all such reads of a mesh are found together.
    Permissions,
}

/// Selectors are found by their first pair, those without any by none.
type Anchor = (Arc<str>, About, Option<(String, String)>);

#[derive(Default)]
struct Entry {
    fact: Option<Arc<Fact>>,
    proxies: BTreeSet<Slot>,
}

/// Facts and their proxies.
#[derive(Default)]
pub(crate) struct Index {
    ids: HashMap<Arc<Fact>, FactId>,
    entries: Vec<Entry>,
    free: Vec<FactId>,
    selectors: HashMap<Anchor, BTreeSet<FactId>>,
}

fn selector(fact: &Fact) -> Option<(Anchor, &Tags)> {
    static NO_TAGS: Tags = Tags::new();
    let Fact::Read(mesh, read) = fact else {
        return None;
    };
    let (about, tags) = match read {
        Read::Labelled(kind, tags) => (About::Destination(*kind), tags),
        Read::DataplaneLabels(tags) => (About::Labels, tags),
        Read::DataplaneTags(tags) => (About::Tags, tags),
        Read::Permitted(_) => (About::Permissions, &NO_TAGS),
        _ => return None,
    };
    let first = tags.iter().next().map(|(k, v)| (k.clone(), v.clone()));
    Some(((mesh.clone(), about, first), tags))
}

impl Index {
    /// Makes exactly these facts true of a proxy. `known`: those that were, and then those that
    /// are.
    pub(crate) fn set(&mut self, slot: Slot, known: &mut Vec<FactId>, facts: BTreeSet<Fact>) {
        let mut ids: Vec<FactId> = facts.into_iter().map(|f| self.id(f)).collect();
        ids.sort_unstable();
        for id in &ids {
            if let Some(entry) = self.entries.get_mut(*id as usize) {
                entry.proxies.insert(slot);
            }
        }
        for id in std::mem::take(known) {
            if ids.binary_search(&id).is_err() {
                self.remove(slot, id);
            }
        }
        ids.shrink_to_fit();
        *known = ids;
    }

    fn id(&mut self, fact: Fact) -> FactId {
        if let Some(id) = self.ids.get(&fact) {
            return *id;
        }
        let id = self.free.pop().unwrap_or_else(|| {
            self.entries.push(Entry::default());
            (self.entries.len() - 1) as FactId
        });
        if let Some((anchor, _)) = selector(&fact) {
            self.selectors.entry(anchor).or_default().insert(id);
        }
        let fact = Arc::new(fact);
        self.ids.insert(fact.clone(), id);
        if let Some(entry) = self.entries.get_mut(id as usize) {
            entry.fact = Some(fact);
        }
        id
    }

    fn remove(&mut self, slot: Slot, id: FactId) {
        let Some(entry) = self.entries.get_mut(id as usize) else {
            return;
        };
        entry.proxies.remove(&slot);
        if !entry.proxies.is_empty() {
            return;
        }
        // Nobody's any more: the index holds what is true now.
        let Some(fact) = entry.fact.take() else {
            return;
        };
        if let Some((anchor, _)) = selector(&fact)
            && let Some(same) = self.selectors.get_mut(&anchor)
        {
            same.remove(&id);
            if same.is_empty() {
                self.selectors.remove(&anchor);
            }
        }
        self.ids.remove(&fact);
        self.free.push(id);
    }

    /// Proxies of which a fact is true.
    pub(crate) fn of(&self, fact: &Fact) -> &BTreeSet<Slot> {
        static NOBODY: BTreeSet<Slot> = BTreeSet::new();
        self.ids
            .get(fact)
            .and_then(|id| self.entries.get(*id as usize))
            .map_or(&NOBODY, |e| &e.proxies)
    }

    /// Proxies with a selector that everything with these labels or tags meets.
    pub(crate) fn selecting<'a>(
        &'a self,
        mesh: &Arc<str>,
        about: About,
        tags: &'a Tags,
    ) -> impl Iterator<Item = Slot> + 'a {
        let anchors = tags
            .iter()
            .map(|(k, v)| Some((k.clone(), v.clone())))
            .chain([None]);
        let mesh = mesh.clone();
        anchors
            .filter_map(move |first| self.selectors.get(&(mesh.clone(), about, first)))
            .flatten()
            .filter_map(|id| self.entries.get(*id as usize))
            .filter(move |e| {
                e.fact
                    .as_ref()
                    .and_then(|f| selector(f))
                    .is_some_and(|(_, s)| s.iter().all(|(k, v)| tags.get(k) == Some(v)))
            })
            .flat_map(|e| e.proxies.iter().copied())
    }

    /// The clients of a mesh whose reachable services are derived from the permissions, each with
    /// its proxies.
    pub(crate) fn permitted<'a>(
        &'a self,
        mesh: &Arc<str>,
    ) -> impl Iterator<Item = (&'a Client, &'a BTreeSet<Slot>)> + use<'a> {
        let ids = self
            .selectors
            .get(&(mesh.clone(), About::Permissions, None))
            .into_iter()
            .flatten();
        ids.filter_map(move |id| {
            let entry = self.entries.get(*id as usize)?;
            let Fact::Read(_, Read::Permitted(client)) = entry.fact.as_deref()? else {
                return None;
            };
            Some((&**client, &entry.proxies))
        })
    }

    /// Facts that are true of somebody.
    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(pairs: &[(&str, &str)]) -> Tags {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    #[test]
    fn facts_come_and_go() {
        let mesh: Arc<str> = "m".into();
        let mut index = Index::default();
        let mut one = Vec::new();
        let mut two = Vec::new();
        let service = |s: &str| Fact::Read(mesh.clone(), Read::Service(s.into()));
        let labels = Fact::Read(
            mesh.clone(),
            Read::DataplaneLabels(tags(&[("a", "1"), ("b", "2")])),
        );
        index.set(
            1,
            &mut one,
            BTreeSet::from([service("web"), service("db"), labels]),
        );
        index.set(
            2,
            &mut two,
            BTreeSet::from([
                service("web"),
                Fact::Read(mesh.clone(), Read::DataplaneLabels(tags(&[]))),
            ]),
        );
        assert_eq!(index.of(&service("web")).len(), 2);
        let found = |index: &Index, t: &[(&str, &str)]| {
            index
                .selecting(&mesh, About::Labels, &tags(t))
                .collect::<Vec<_>>()
        };
        assert_eq!(found(&index, &[("a", "1"), ("b", "2"), ("c", "3")]), [1, 2]);
        assert_eq!(found(&index, &[("a", "1")]), [2]);
        assert_eq!(
            index
                .selecting(&mesh, About::Tags, &tags(&[("a", "1"), ("b", "2")]))
                .count(),
            0
        );
        index.set(1, &mut one, BTreeSet::from([service("web")]));
        assert_eq!(
            (
                index.of(&service("db")).len(),
                found(&index, &[("a", "1"), ("b", "2")]).len()
            ),
            (0, 1)
        );
        index.set(1, &mut one, BTreeSet::new());
        index.set(2, &mut two, BTreeSet::new());
        assert_eq!(
            (index.len(), index.selectors.len(), index.free.len()),
            (0, 0, index.entries.len())
        );
    }
}
