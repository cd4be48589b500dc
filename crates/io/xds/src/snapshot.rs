//! What a proxy should have: immutable, shared, cheap to compare.

use crate::{
    BodyStorage,
    resource::{Encoded, Interner, Resource, mix},
    type_url::{CATALOGUE, CLUSTER, ENDPOINTS, ORDER, rank},
};
use bytes::Bytes;
use ikada_first_use::catalogue::{MANIFEST, Page};
use std::{
    cmp::Ordering,
    sync::{Arc, Mutex, PoisonError},
};

/// All resources of one type, in order of name.
#[derive(Debug, Default)]
pub struct Typed {
    entries: Box<[Arc<Encoded>]>,
    digest: u64,
    /// The pages of a catalogue in order of name, until the client has them. Their entries have no
    /// bodies, because what is sent depends on the version that the client has.
    pages: Mutex<Box<[Arc<Page>]>>,
}

impl Typed {
    fn new(entries: Box<[Arc<Encoded>]>) -> Self {
        Typed {
            digest: digest(&entries),
            entries,
            pages: Mutex::default(),
        }
    }
    /// By name.
    pub fn get(&self, name: &str) -> Option<&Arc<Encoded>> {
        let at = self
            .entries
            .binary_search_by(|e| (**e.name()).cmp(name))
            .ok()?;
        self.entries.get(at)
    }
    /// In order of name.
    pub fn iter(&self) -> std::slice::Iter<'_, Arc<Encoded>> {
        self.entries.iter()
    }
    /// In order of name.
    pub(crate) fn as_slice(&self) -> &[Arc<Encoded>] {
        &self.entries
    }
    /// Number of resources.
    pub fn len(&self) -> usize {
        self.entries.len()
    }
    /// No resources.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
    /// Hash over names and versions; equal digests mean equal content.
    pub fn digest(&self) -> u64 {
        self.digest
    }
    /// The page with this name, unless the pages were released.
    pub fn page(&self, name: &Arc<str>) -> Option<Arc<Page>> {
        let pages = self.pages.lock().unwrap_or_else(PoisonError::into_inner);
        let at = pages.binary_search_by(|page| by_name(page.name(), name));
        pages.get(at.ok()?).cloned()
    }

    fn unreleased_pages(&self) -> Vec<Arc<Page>> {
        let pages = self.pages.lock().unwrap_or_else(PoisonError::into_inner);
        pages.to_vec()
    }

    pub(crate) fn release_pages(&self) {
        *self.pages.lock().unwrap_or_else(PoisonError::into_inner) = Box::default();
    }

    /// No resource has come or gone between the two.
    pub(crate) fn has_names_of(&self, other: &Typed) -> bool {
        self.len() == other.len()
            && self
                .iter()
                .zip(other.iter())
                .all(|(a, b)| Arc::ptr_eq(a, b) || by_name(a.name(), b.name()).is_eq())
    }
    pub(crate) fn is(&self, entries: &[Arc<Encoded>]) -> bool {
        self.entries.len() == entries.len()
            && self
                .entries
                .iter()
                .zip(entries)
                .all(|(a, b)| Arc::ptr_eq(a, b))
    }
}

/// The entry of a page, which has no body.
fn entry_of(interner: &Interner, page: &Page) -> Arc<Encoded> {
    let entry = Resource {
        name: page.name().clone(),
        type_url: CATALOGUE,
        version: page.version(),
        body: Bytes::new(),
    };
    interner.encoded(&entry, entry.version)
}

/// Equal names are mostly one text, which need not be read then.
fn by_name(a: &Arc<str>, b: &Arc<str>) -> Ordering {
    if Arc::ptr_eq(a, b) {
        Ordering::Equal
    } else {
        a.cmp(b)
    }
}

/// Hash over names and versions of resources in order of name, equal on every node.
pub(crate) fn digest(entries: &[Arc<Encoded>]) -> u64 {
    entries
        .iter()
        .fold(entries.len() as u64, |d, e| mix(d, e.print()))
}

/// Everything one proxy should have, at one moment.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// In serving order.
    types: Box<[(&'static str, Arc<Typed>)]>,
    digest: u64,
}

impl Snapshot {
    /// Resources of a type; `None` when there are none.
    pub fn typed(&self, type_url: &str) -> Option<&Arc<Typed>> {
        self.types
            .iter()
            .find(|(url, _)| *url == type_url)
            .map(|(_, t)| t)
    }
    /// Hash over all names and versions.
    pub fn digest(&self) -> u64 {
        self.digest
    }
    /// The same with other endpoints: each of these assignments takes the place of the one of its
    /// name. `None` when there is none.
    pub fn with_endpoints(
        &self,
        interner: &Interner,
        assignments: impl IntoIterator<Item = Resource>,
    ) -> Option<Snapshot> {
        let clusters = self.typed(CLUSTER)?;
        let mut entries = self.typed(ENDPOINTS)?.entries.clone();
        // A batch has hundreds of assignments, and most clusters have the name of theirs.
        let named_otherwise: Vec<_> = clusters
            .iter()
            .filter(|c| c.endpoints().is_some_and(|e| by_name(e, c.name()).is_ne()))
            .collect();
        for r in assignments {
            let at = entries
                .binary_search_by(|e| (**e.name()).cmp(&r.name))
                .ok()?;
            let mut owners: Vec<_> = named_otherwise
                .iter()
                .copied()
                .chain(clusters.get(&r.name))
                .filter(|c| c.endpoints() == Some(&r.name))
                .collect();
            owners.sort_by_key(|&c| c.name());
            let version = wire_version(r.version, owners.into_iter().map(|c| c.version()));
            *entries.get_mut(at)? = interner.encoded(&r, version);
        }
        let typed = interner.list(Typed::new(entries));
        Some(self.with_type(ENDPOINTS, &typed))
    }

    /// The manifest and the pages, if there is a manifest.
    pub fn catalogue(&self) -> Option<&Typed> {
        let typed = self.typed(CATALOGUE)?;
        typed.get(MANIFEST).map(|_| &**typed)
    }

    /// The same with these pages in place of its own, or `None` if it has no manifest. The result
    /// serves only one stream, which releases the pages when its client has them.
    pub fn with_pages(&self, interner: &Interner, mut pages: Vec<Arc<Page>>) -> Option<Snapshot> {
        let before = self.typed(CATALOGUE)?;
        let manifest = before.get(MANIFEST)?;
        pages.retain(|page| !page.is_empty());
        pages.sort_by(|a, b| a.name().cmp(b.name()));
        let mut earlier = before.iter().peekable();
        let mut entries = Vec::with_capacity(pages.len() + 1);
        for page in &pages {
            while earlier
                .next_if(|e| by_name(e.name(), page.name()).is_lt())
                .is_some()
            {}
            let known = earlier.next_if(|e| by_name(e.name(), page.name()).is_eq());
            if let Some(same) = known.filter(|known| known.version() == page.version()) {
                entries.push(same.clone());
                continue;
            }
            entries.push(entry_of(interner, page));
        }
        let at = entries.partition_point(|e| e.name() < manifest.name());
        entries.insert(at, manifest.clone());
        let typed = Typed {
            pages: Mutex::new(pages.into()),
            ..Typed::new(entries.into())
        };
        Some(self.with_type(CATALOGUE, &Arc::new(typed)))
    }

    /// The same with later versions of some of its pages, or `None` if it lacks one of them.
    pub fn with_later_pages(&self, interner: &Interner, later: &[Arc<Page>]) -> Option<Snapshot> {
        let before = self.typed(CATALOGUE)?;
        let mut entries = before.entries.clone();
        // The client has those that were released.
        let mut pages = before.unreleased_pages();

        for page in later {
            let at = entries.binary_search_by(|entry| by_name(entry.name(), page.name()));
            *entries.get_mut(at.ok()?)? = entry_of(interner, page);
            match pages.binary_search_by(|known| by_name(known.name(), page.name())) {
                Ok(at) => *pages.get_mut(at)? = page.clone(),
                Err(at) => pages.insert(at, page.clone()),
            }
        }

        let typed = Typed {
            pages: Mutex::new(pages.into()),
            ..Typed::new(entries)
        };
        Some(self.with_type(CATALOGUE, &Arc::new(typed)))
    }

    fn with_type(&self, type_url: &str, typed: &Arc<Typed>) -> Snapshot {
        let types = self.types.iter().map(|(url, before)| {
            let kept = if *url == type_url { typed } else { before };
            (*url, kept.clone())
        });
        Snapshot::of(types.collect())
    }

    fn of(types: Box<[(&'static str, Arc<Typed>)]>) -> Snapshot {
        // The digest of a type covers its URL.
        let digest = types.iter().fold(0, |d, (_, t)| mix(d, t.digest));
        Snapshot { types, digest }
    }
    /// Number of resources of all types.
    pub fn len(&self) -> usize {
        self.types.iter().map(|(_, t)| t.len()).sum()
    }
    /// No resources at all.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Builds a [`Snapshot`] of interned resources.
#[derive(Debug)]
pub struct SnapshotBuilder<'a> {
    interner: &'a Interner,
    previous: Option<&'a Snapshot>,
    storage: BodyStorage,
    /// With the ranks of their types.
    resources: Vec<(usize, Item)>,
}

#[derive(Debug)]
enum Item {
    Resource(Resource),
    Encoded(Arc<Encoded>),
}

impl Item {
    fn name(&self) -> &Arc<str> {
        match self {
            Item::Resource(r) => &r.name,
            Item::Encoded(e) => e.name(),
        }
    }
    fn type_url(&self) -> &'static str {
        match self {
            Item::Resource(r) => r.type_url,
            Item::Encoded(e) => e.type_url(),
        }
    }
}

/// Serving order of types.
fn by_type(a: &(usize, Item), b: &(usize, Item)) -> Ordering {
    let other = || {
        if a.0 == ORDER.len() {
            a.1.type_url().cmp(b.1.type_url())
        } else {
            Ordering::Equal
        }
    };
    a.0.cmp(&b.0).then_with(other)
}

impl<'a> SnapshotBuilder<'a> {
    /// An empty one.
    pub fn new(interner: &'a Interner) -> Self {
        SnapshotBuilder {
            interner,
            previous: None,
            storage: BodyStorage::Plain,
            resources: Vec::new(),
        }
    }
    /// Types that are as in an earlier snapshot of the proxy are shared with it.
    pub fn after(mut self, previous: Option<&'a Snapshot>) -> Self {
        self.previous = previous;
        self.resources.reserve(previous.map_or(0, Snapshot::len));
        self
    }
    /// Sets how the bodies of new resources are kept.
    pub fn storing(mut self, storage: BodyStorage) -> Self {
        self.storage = storage;
        self
    }
    /// Adds a resource; a second one of the same type and name replaces the first.
    pub fn insert(&mut self, resource: Resource) -> &mut Self {
        self.push(Item::Resource(resource))
    }
    /// Adds a resource as it is: a marked or a held one.
    pub fn insert_encoded(&mut self, encoded: Arc<Encoded>) -> &mut Self {
        self.push(Item::Encoded(encoded))
    }
    fn push(&mut self, item: Item) -> &mut Self {
        // They come type after type.
        let url = item.type_url();
        let known = self
            .resources
            .last()
            .filter(|(_, last)| std::ptr::eq(last.type_url(), url))
            .map(|(rank, _)| *rank);
        self.resources
            .push((known.unwrap_or_else(|| rank(url)), item));
        self
    }
    /// The snapshot. Errors name a cluster whose assignment is missing: such a snapshot must not be
    /// published, the cluster would never warm up.
    pub fn build(mut self) -> Result<Snapshot, MissingEndpoints> {
        self.put_in_order();
        let mut types: Vec<(&'static str, Arc<Typed>)> = Vec::new();
        let mut groups = self
            .resources
            .chunk_by(|a, b| by_type(a, b).is_eq())
            .filter_map(|group| Some((group.first()?.1.type_url(), group)))
            .peekable();
        let clusters = groups
            .next_if(|(url, _)| *url == CLUSTER)
            .map(|(url, group)| self.typed(url, group, &mut &[][..]));
        let mut owners: Vec<Owner<'_>> = clusters
            .iter()
            .flat_map(|t| t.iter())
            .filter_map(|c| Some((c.endpoints()?, &**c)))
            .collect();
        owners.sort_by(|a, b| a.0.cmp(b.0));
        let mut waiting = owners.as_slice();
        types.extend(clusters.clone().map(|t| (CLUSTER, t)));
        for (url, group) in groups {
            types.push((
                url,
                if url == ENDPOINTS {
                    self.typed(url, group, &mut waiting)
                } else {
                    self.typed(url, group, &mut &[][..])
                },
            ));
        }
        match waiting.first() {
            Some((endpoints, cluster)) => Err(MissingEndpoints {
                cluster: cluster.name().clone(),
                endpoints: (*endpoints).clone(),
            }),
            None => Ok(Snapshot::of(types.into())),
        }
    }
    fn put_in_order(&mut self) {
        let order = |a: &(usize, Item), b: &(usize, Item)| {
            by_type(a, b).then_with(|| a.1.name().cmp(b.1.name()))
        };
        if self.resources.is_sorted_by(|a, b| order(a, b).is_lt()) {
            return;
        }
        // Of equal names the last one that was added stays: the sort is stable.
        self.resources.reverse();
        self.resources.sort_by(order);
        self.resources.dedup_by(|a, b| order(a, b).is_eq());
    }
    /// The resources of one type. `owners` are in the order of the assignments that they need; it
    /// is left at the first whose assignment is missing.
    fn typed(&self, url: &str, group: &[(usize, Item)], owners: &mut &[Owner<'_>]) -> Arc<Typed> {
        let before = self.previous.and_then(|p| p.typed(url));
        let mut known = before.map(|t| t.as_slice()).unwrap_or_default();
        let entry = |(_, item): &(usize, Item)| {
            let (own, rest) = owners.split_at(
                owners
                    .iter()
                    .take_while(|(needed, _)| by_name(needed, item.name()).is_eq())
                    .count(),
            );
            *owners = rest;
            match item {
                Item::Encoded(e) => e.clone(),
                Item::Resource(r) => {
                    let version =
                        wire_version(r.version, own.iter().map(|(_, cluster)| cluster.version()));
                    as_before(&mut known, r, version)
                        .unwrap_or_else(|| self.interner.stored_as(r, version, self.storage))
                }
            }
        };
        let entries: Vec<_> = group.iter().map(entry).collect();
        before
            .filter(|t| t.is(&entries))
            .cloned()
            .unwrap_or_else(|| {
                let new = Typed::new(entries.into());
                // The other types mostly have a resource that is the proxy's own.
                if url == ENDPOINTS {
                    self.interner.list(new)
                } else {
                    Arc::new(new)
                }
            })
    }
}

/// The name of an assignment, and a cluster that takes its endpoints from it.
type Owner<'c> = (&'c Arc<str>, &'c Encoded);

/// The resource, if the proxy had it before. `known`: what it had, in order of name; what comes
/// before this one is dropped.
fn as_before(
    known: &mut &[Arc<Encoded>],
    resource: &Resource,
    version: u64,
) -> Option<Arc<Encoded>> {
    while let Some((first, rest)) = known.split_first() {
        let order = by_name(first.name(), &resource.name);
        if order.is_gt() {
            return None;
        }
        *known = rest;
        if order.is_eq() {
            return first.is(resource, version).then(|| first.clone());
        }
    }
    None
}

/// `owners`: the versions of the clusters that take their endpoints from the assignment, in order
/// of their names.
fn wire_version(own: u64, owners: impl Iterator<Item = u64>) -> u64 {
    owners.fold(own, mix).max(1)
}

/// A cluster takes its endpoints from EDS, but there is no such assignment.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "cluster {cluster:?} takes its endpoints from the assignment {endpoints:?}, which is missing"
)]
pub struct MissingEndpoints {
    /// The cluster.
    pub cluster: Arc<str>,
    /// The missing assignment.
    pub endpoints: Arc<str>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::content_hash;
    use crate::type_url::LISTENER;
    use envoy_types::pb::envoy::config::cluster::v3::{Cluster, cluster::EdsClusterConfig};
    use ikada_message::message;
    use prost::Message;

    fn resource(url: &'static str, name: &str, body: Vec<u8>) -> Resource {
        Resource {
            name: name.into(),
            type_url: url,
            version: content_hash([body.as_slice()]),
            body: body.into(),
        }
    }
    fn cluster(name: &str, stat: &str) -> Resource {
        let eds = Some(EdsClusterConfig::default());
        resource(
            CLUSTER,
            name,
            message!(Cluster {
                alt_stat_name: stat.into(),
                eds_cluster_config: eds,
            })
            .encode_to_vec(),
        )
    }
    fn build(
        table: &Interner,
        previous: Option<&Snapshot>,
        all: impl IntoIterator<Item = Resource>,
    ) -> Snapshot {
        let mut b = SnapshotBuilder::new(table).after(previous);
        for r in all {
            b.insert(r);
        }
        b.build().unwrap()
    }

    #[test]
    fn order_does_not_matter_and_the_last_of_a_name_counts() {
        let table = Interner::default();
        let l = |name: &str, body: &str| resource(LISTENER, name, body.into());
        let a = build(&table, None, [l("b", "1"), l("a", "1"), l("b", "2")]);
        let b = build(&table, None, [l("b", "2"), l("a", "1")]);
        assert_eq!(a.digest(), b.digest());
        assert_eq!(a.typed(LISTENER).unwrap().get("b").unwrap().body(), "2");
        let c = build(&table, None, [l("b", "1"), l("a", "1")]);
        assert!(
            c.digest() != a.digest()
                && c.typed(LISTENER).unwrap().digest() != a.typed(LISTENER).unwrap().digest()
        );
        assert_eq!(c.len(), 2);
    }

    #[test]
    fn an_assignment_changes_with_its_cluster() {
        let table = Interner::default();
        let eds = || resource(ENDPOINTS, "a", b"e".to_vec());
        let version = |s: &Snapshot| s.typed(ENDPOINTS).unwrap().get("a").unwrap().version();
        let one = build(&table, None, [cluster("a", "1"), eds()]);
        let two = build(&table, None, [cluster("a", "2"), eds()]);
        assert_ne!(version(&one), version(&two));
        assert_eq!(
            version(&one),
            version(&build(
                &Interner::default(),
                None,
                [eds(), cluster("a", "1")]
            ))
        );
        let mut b = SnapshotBuilder::new(&table);
        b.insert(cluster("a", "1"));
        assert_eq!(
            b.build().unwrap_err().to_string(),
            r#"cluster "a" takes its endpoints from the assignment "a", which is missing"#
        );
    }

    #[test]
    fn endpoints_alone_are_replaced_as_if_all_were_built() {
        let table = Interner::default();
        let eds = |name: &str, body: &str| resource(ENDPOINTS, name, body.into());
        let rest = || {
            [
                cluster("a", "1"),
                cluster("b", "1"),
                resource(LISTENER, "l", b"l".to_vec()),
            ]
        };
        let before = build(
            &table,
            None,
            rest().into_iter().chain([eds("a", "1"), eds("b", "1")]),
        );
        let whole = build(
            &table,
            None,
            rest().into_iter().chain([eds("a", "1"), eds("b", "2")]),
        );
        let after = before.with_endpoints(&table, [eds("b", "2")]).unwrap();
        assert!(after.digest() == whole.digest() && after.digest() != before.digest());
        assert!(
            after
                .typed(ENDPOINTS)
                .unwrap()
                .is(&whole.typed(ENDPOINTS).unwrap().entries)
        );
        assert!(Arc::ptr_eq(
            after.typed(CLUSTER).unwrap(),
            before.typed(CLUSTER).unwrap()
        ));
        assert_eq!(
            before.with_endpoints(&table, []).unwrap().digest(),
            before.digest()
        );
        assert!(before.with_endpoints(&table, [eds("c", "1")]).is_none());
    }

    #[test]
    fn what_is_equal_exists_once() {
        let table = Interner::default();
        let all = |l: &str| {
            [
                cluster("a", "1"),
                resource(ENDPOINTS, "a", b"e".to_vec()),
                resource(LISTENER, "l", l.into()),
            ]
        };
        let one = build(&table, None, all("1"));
        let two = build(&table, Some(&one), all("2"));
        let shared = |url| Arc::ptr_eq(one.typed(url).unwrap(), two.typed(url).unwrap());
        assert!(shared(CLUSTER) && shared(ENDPOINTS) && !shared(LISTENER));
        let other = build(&table, None, all("1"));
        assert!(Arc::ptr_eq(
            &one.typed(LISTENER).unwrap().entries[0],
            &other.typed(LISTENER).unwrap().entries[0]
        ));
        assert_eq!(table.len(), 4);
    }
}
