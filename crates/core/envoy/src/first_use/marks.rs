//! Decides which resources of outbounds can wait, and what each of them needs. Proxies with the
//! same outbounds share the result.

use super::detour::Detour;
use crate::{
    context::{Generated, type_urls},
    memo::{ByWeak, Memo, Remembered, weight},
    wire::{
        encode::each_string,
        resources::{SharedResources, find, of_bytes},
    },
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
struct ResourceKey(Content, Needs);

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

/// The clusters whose name is a string of a resource, in order. A string that only equals such a
/// name loads one cluster too many.
pub(super) fn named_in<'c>(resource: &Generated, clusters: &'c [Generated]) -> Vec<&'c Generated> {
    let mut named = Vec::new();
    if resource.type_url != type_urls::ENDPOINT {
        budget::steps(1 + resource.bytes.len() / 256);
        each_string(&resource.bytes, |text| named.extend(find(clusters, text)));
    }
    named.sort_by(|a, b| a.name.cmp(&b.name));
    named.dedup_by(|a, b| a.name == b.name);
    named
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

fn secrets_in(resource: &Generated, around: &Surroundings) -> Vec<String> {
    let mut secrets = BTreeSet::new();
    each_string(&resource.bytes, |text| {
        secrets.extend(around.secrets.iter().filter(|name| name.as_bytes() == text))
    });
    secrets.into_iter().map(ToString::to_string).collect()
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
    let mut needs = Needs {
        secrets: secrets_in(&resource, around),
        ..Needs::default()
    };
    if resource.type_url == type_urls::LISTENER {
        let named = named_in(&resource, clusters).into_iter();
        needs.clusters = named.map(|cluster| cluster.name.to_string()).collect();
        needs.addresses = vec![address.to_string()];
    }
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
    let key = ResourceKey(Content(beginning_of(&marked)), needs);
    beginning_of(&memo.intern(key, || charged(marked)))
}

fn add_mark(resource: &Generated, needs: &Needs) -> Generated {
    let marked = ikada_first_use::mark(&resource.bytes, needs);
    of_bytes(resource.type_url, &resource.name, marked)
}

fn charged(marked: Generated) -> Generated {
    budget::bytes(marked.bytes.len());
    marked
}

/// Adds the secrets to what a resource `needs`, and marks it with that.
fn marked(memo: &Memo, resource: &Generated, mut needs: Needs, around: &Surroundings) -> Generated {
    needs.secrets = secrets_in(resource, around);
    let key = ResourceKey(Content(resource.clone()), needs.clone());
    memo.intern(key, || charged(add_mark(resource, &needs)))
}

fn mark_clusters(memo: &Memo, clusters: &[Generated], around: &Surroundings) -> MarkedClusters {
    let is_slow = |cluster: &&Generated| {
        !Checks::decode(&*cluster.bytes).is_ok_and(|checks| checks.health_checks.is_empty())
    };
    let slow = clusters.iter().filter(is_slow);
    let slow: BTreeSet<Arc<str>> = slow.map(|cluster| cluster.name.clone()).collect();

    // A cluster cannot say that it needs another one.
    let mut at_once = slow.clone();
    for cluster in clusters {
        let named = named_in(cluster, clusters).into_iter();
        let others = named.filter(|other| other.name != cluster.name);
        at_once.extend(others.map(|other| other.name.clone()));
    }

    let mark = |cluster: &Generated| {
        if at_once.contains(&cluster.name) {
            cluster.clone()
        } else {
            marked(memo, cluster, Needs::default(), around)
        }
    };
    MarkedClusters {
        clusters: clusters.iter().map(mark).collect(),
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

    for listener in &shared.listeners {
        let clusters = named_in(listener, &shared.clusters);
        let names = clusters.iter().map(|cluster| &cluster.name);
        if let Some(address) = around.detour.held_address(listener)
            && !names.clone().any(|name| slow.contains(name))
        {
            let needs = Needs {
                addresses: vec![address.to_string()],
                clusters: names.map(ToString::to_string).collect(),
                ..Needs::default()
            };
            listeners.push(marked(memo, listener, needs, around));
            count += 1;
        } else {
            needed_at_once.extend(names.cloned());
            listeners.push(listener.clone());
        }
    }

    MarkedListeners {
        listeners: listeners.into(),
        count,
        needed_at_once,
    }
}
