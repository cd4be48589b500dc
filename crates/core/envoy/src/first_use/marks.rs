//! Decides which resources of outbounds can wait, and what each of them needs. Proxies with the
//! same outbounds share the result.

use super::{
    detour::Detour,
    references::{NameIndex, References},
};
use crate::{
    context::{Generated, type_urls},
    memo::{ByWeak, Memo, Remembered, weight},
    wire::{encode::version, resources::SharedResources},
};
use envoy_types::pb::envoy::config::core::v3::HealthCheck;
use ikada_first_use::Needs;
use ikada_policy::budget;
use ikada_world::World;
use prost::Message;
use std::{
    collections::BTreeSet,
    hash::{Hash, Hasher},
    net::SocketAddr,
    sync::Arc,
};

/// What the marks depend on besides the resources themselves.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Surroundings {
    pub(crate) detour: Detour,
    /// The names of the proxy's secrets.
    pub(crate) secrets: Vec<Arc<str>>,
}

/// The resources of outbounds with their marks.
#[derive(Clone)]
pub(super) struct Marked {
    pub(super) resources: Arc<SharedResources>,
    /// The number of marked listeners.
    pub(super) listeners: usize,
}

/// A resource as a key. Equal ones mostly share their bytes, which are then not read.
pub(super) struct Content(pub(super) Generated);

impl PartialEq for Content {
    fn eq(&self, Content(other): &Content) -> bool {
        let own = &self.0;
        own.version == other.version
            && own.type_url == other.type_url
            && (std::ptr::eq::<[u8]>(&*own.bytes, &*other.bytes) || own.bytes == other.bytes)
    }
}

impl Eq for Content {}

impl Hash for Content {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.version.hash(state);
    }
}

/// Finds the result without looking at any resource.
#[derive(PartialEq, Eq, Hash)]
struct SharedKey(ByWeak<SharedResources>, Surroundings);

/// Finds the marked clusters after endpoints or listeners have changed, or after a patch.
#[derive(PartialEq, Eq, Hash)]
struct ClustersKey {
    clusters: Vec<Content>,
    secrets: Vec<Arc<str>>,
}

struct MarkedClusters {
    /// Those that cannot wait, whichever listeners need them, have no mark.
    clusters: Box<[Generated]>,
    /// The names of those that are slow to warm.
    slow: BTreeSet<Arc<str>>,
}

/// Finds the marked listeners. It has only what they depend on of the clusters.
#[derive(PartialEq, Eq, Hash)]
struct ListenersKey {
    listeners: Vec<Content>,
    clusters: Vec<Arc<str>>,
    slow: BTreeSet<Arc<str>>,
    around: Surroundings,
}

struct MarkedListeners {
    listeners: Box<[Generated]>,
    /// How many of them have a mark.
    count: usize,
    /// The clusters that the others need.
    needed_at_once: BTreeSet<Arc<str>>,
}

/// Keeps the bytes of a marked resource the same when others change.
#[derive(PartialEq, Eq, Hash)]
struct ResourceKey {
    unmarked: Content,
    /// Encoded, they take less than half the memory.
    needs: Box<[u8]>,
}

impl ResourceKey {
    fn new(unmarked: Generated, needs: &Needs) -> Self {
        ResourceKey {
            unmarked: Content(unmarked),
            needs: needs.encode_to_vec().into(),
        }
    }
}

impl Remembered for SharedKey {
    type Value = Marked;
    const NAME: &'static str = "marked_outbounds";
    fn weight(&self, marked: &Marked) -> usize {
        marked.resources.weight()
    }
    fn is_superseded(&self, _: &World) -> bool {
        self.0.is_dropped()
    }
}

impl Remembered for ClustersKey {
    type Value = Arc<MarkedClusters>;
    const NAME: &'static str = "marked_lists";
    fn weight(&self, marked: &Self::Value) -> usize {
        weight::of_slice(&self.clusters) + weight::of_slice(&marked.clusters)
    }
}

impl Remembered for ListenersKey {
    type Value = Arc<MarkedListeners>;
    const NAME: &'static str = "marked_lists";
    fn weight(&self, marked: &Self::Value) -> usize {
        weight::of_slice(&self.listeners) + weight::of_slice(&marked.listeners)
    }
}

impl Remembered for ResourceKey {
    type Value = Generated;
    const NAME: &'static str = "marked_resources";
    fn weight(&self, marked: &Generated) -> usize {
        weight::of_resource(marked)
    }
}

/// The field of a Cluster that delays its warming until every endpoint has answered or timed out.
#[derive(Clone, PartialEq, Message)]
struct Checks {
    #[prost(message, repeated, tag = "8")]
    health_checks: Vec<HealthCheck>,
}

/// Marks resources that many proxies have as a whole.
pub(super) fn mark_shared(
    memo: &Memo,
    shared: &Arc<SharedResources>,
    around: &Surroundings,
) -> Marked {
    let key = SharedKey(ByWeak(Arc::downgrade(shared)), around.clone());
    memo.intern(key, || mark(memo, shared, around))
}

/// Marks clusters and listeners, and keeps the endpoints.
pub(super) fn mark(memo: &Memo, shared: &SharedResources, around: &Surroundings) -> Marked {
    let contents = |all: &[Generated]| all.iter().cloned().map(Content).collect();
    let key = ClustersKey {
        clusters: contents(&shared.clusters),
        secrets: around.secrets.clone(),
    };
    let of_clusters = memo.intern(key, || mark_clusters(memo, &shared.clusters, around).into());

    let slow = &of_clusters.slow;
    let key = ListenersKey {
        listeners: contents(&shared.listeners),
        clusters: shared.clusters.iter().map(|it| it.name.clone()).collect(),
        slow: slow.clone(),
        around: around.clone(),
    };
    let of_listeners = memo.intern(key, || mark_listeners(memo, shared, slow, around).into());

    let mut clusters = of_clusters.clusters.clone();
    for (cluster, unmarked) in clusters.iter_mut().zip(&shared.clusters) {
        if of_listeners.needed_at_once.contains(&cluster.name) {
            *cluster = unmarked.clone();
        }
    }
    Marked {
        resources: Arc::new(SharedResources {
            clusters,
            endpoints: shared.endpoints.clone(),
            listeners: of_listeners.listeners.clone(),
            uses_mesh_secrets: shared.uses_mesh_secrets,
        }),
        listeners: of_listeners.count,
    }
}

fn needs_of_cluster(named: References<'_>) -> Needs {
    Needs {
        secrets: named.secrets,
        ..Needs::default()
    }
}

fn needs_of_listener(named: References<'_>, address: SocketAddr) -> Needs {
    let clusters = named.clusters.iter();
    Needs {
        addresses: vec![address.to_string()],
        clusters: clusters.map(|cluster| cluster.name.to_string()).collect(),
        secrets: named.secrets,
    }
}

/// Marks a resource of the outbound at this address, which has these clusters. The sidecar that has
/// generated it decides whether it waits.
pub(crate) fn mark_one(
    resource: Generated,
    address: SocketAddr,
    clusters: &[Generated],
    around: &Surroundings,
) -> Generated {
    if resource.type_url == type_urls::ENDPOINT {
        return resource;
    }

    let named = NameIndex::new(clusters, &around.secrets).references_of(&resource);
    let needs = if resource.type_url == type_urls::LISTENER {
        needs_of_listener(named, address)
    } else {
        needs_of_cluster(named)
    };
    add_mark(&resource, &needs)
}

/// Returns a listener whose bytes are the beginning of its marked form, which it leaves in the
/// cache. The two then take the memory of one, unless [`mark`] finds that it needs something else.
pub(crate) fn share_with_marked(
    memo: &Memo,
    listener: Generated,
    address: SocketAddr,
    clusters: BTreeSet<String>,
) -> Generated {
    let needs = Needs {
        addresses: vec![address.to_string()],
        clusters: clusters.into_iter().collect(),
        secrets: Vec::new(),
    };
    let beginning_of = |marked: &Generated| Generated {
        bytes: marked.bytes.slice(..listener.bytes.len()),
        ..listener.clone()
    };

    let marked = add_mark(&listener, &needs);
    let key = ResourceKey::new(beginning_of(&marked), &needs);
    beginning_of(&memo.intern(key, || charged(marked)))
}

fn add_mark(resource: &Generated, needs: &Needs) -> Generated {
    let marked = ikada_first_use::mark(&resource.bytes, needs);
    Generated {
        name: resource.name.clone(),
        type_url: resource.type_url,
        version: version(&marked),
        bytes: marked.into(),
    }
}

fn charged(marked: Generated) -> Generated {
    budget::bytes(marked.bytes.len());
    marked
}

fn marked(memo: &Memo, resource: &Generated, needs: &Needs) -> Generated {
    let key = ResourceKey::new(resource.clone(), needs);
    memo.intern(key, || charged(add_mark(resource, needs)))
}

fn mark_clusters(memo: &Memo, clusters: &[Generated], around: &Surroundings) -> MarkedClusters {
    let is_slow = |cluster: &&Generated| {
        !Checks::decode(&*cluster.bytes).is_ok_and(|checks| checks.health_checks.is_empty())
    };
    let slow = clusters.iter().filter(is_slow);
    let slow: BTreeSet<Arc<str>> = slow.map(|cluster| cluster.name.clone()).collect();

    let index = NameIndex::new(clusters, &around.secrets);
    let references: Vec<_> = clusters.iter().map(|it| index.references_of(it)).collect();

    // A cluster cannot say that it needs another one.
    let mut at_once = slow.clone();
    for (cluster, named) in clusters.iter().zip(&references) {
        let others = named.clusters.iter().filter(|it| it.name != cluster.name);
        at_once.extend(others.map(|other| other.name.clone()));
    }

    let mark = |(cluster, named): (&Generated, References<'_>)| {
        if at_once.contains(&cluster.name) {
            cluster.clone()
        } else {
            marked(memo, cluster, &needs_of_cluster(named))
        }
    };
    MarkedClusters {
        clusters: clusters.iter().zip(references).map(mark).collect(),
        slow,
    }
}

fn mark_listeners(
    memo: &Memo,
    shared: &SharedResources,
    slow: &BTreeSet<Arc<str>>,
    around: &Surroundings,
) -> MarkedListeners {
    let mut listeners = Vec::with_capacity(shared.listeners.len());
    let mut count = 0;
    let mut needed_at_once = BTreeSet::new();

    let index = NameIndex::new(&shared.clusters, &around.secrets);
    for listener in &shared.listeners {
        let named = index.references_of(listener);
        if let Some(address) = around.detour.held_address(listener)
            && !named.clusters.iter().any(|it| slow.contains(&it.name))
        {
            listeners.push(marked(memo, listener, &needs_of_listener(named, address)));
            count += 1;
        } else {
            needed_at_once.extend(named.clusters.iter().map(|it| it.name.clone()));
            listeners.push(listener.clone());
        }
    }

    MarkedListeners {
        listeners: listeners.into(),
        count,
        needed_at_once,
    }
}
