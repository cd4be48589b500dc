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

/// Finds it after endpoints have changed, or after a patch.
#[derive(PartialEq, Eq, Hash)]
struct ListKey(Vec<Content>, Surroundings);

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

impl Remembered for ListKey {
    type Value = Marked;
    const NAME: &'static str = "marked_lists";
    fn weight(&self, marked: &Marked) -> usize {
        weight::of_slice(&self.0) + marked.resources.weight()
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
    memo.intern(
        SharedKey(ByWeak(Arc::downgrade(shared)), around.clone()),
        || {
            let Marked {
                resources,
                listeners,
            } = mark(memo, shared, around);
            let clusters = resources.clusters.clone();
            let endpoints = shared.endpoints.clone();
            let resources = SharedResources {
                clusters,
                endpoints,
                listeners: resources.listeners.clone(),
                uses_mesh_secrets: shared.uses_mesh_secrets,
            };
            Marked {
                resources: Arc::new(resources),
                listeners,
            }
        },
    )
}

/// Marks clusters and listeners. The result has no endpoints.
pub(super) fn mark(memo: &Memo, shared: &SharedResources, around: &Surroundings) -> Marked {
    let contents = shared
        .clusters
        .iter()
        .chain(&shared.listeners)
        .cloned()
        .map(Content)
        .collect();
    memo.intern(ListKey(contents, around.clone()), || {
        mark_all(memo, shared, around)
    })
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
    let marked = ikada_first_use::mark(&resource.bytes, &needs);
    of_bytes(resource.type_url, &resource.name, marked)
}

fn mark_all(memo: &Memo, shared: &SharedResources, around: &Surroundings) -> Marked {
    let is_slow = |cluster: &&Generated| {
        !Checks::decode(&*cluster.bytes).is_ok_and(|checks| checks.health_checks.is_empty())
    };
    let slow: BTreeSet<&str> = shared
        .clusters
        .iter()
        .filter(is_slow)
        .map(|cluster| &*cluster.name)
        .collect();
    let mut at_once = slow.clone();
    // A cluster cannot say that it needs another one.
    for cluster in &shared.clusters {
        at_once.extend(
            named_in(cluster, &shared.clusters)
                .into_iter()
                .map(|other| &*other.name)
                .filter(|other| **other != *cluster.name),
        );
    }
    let marked = |resource: &Generated, mut needs: Needs| {
        needs.secrets = secrets_in(resource, around);
        memo.intern(
            ResourceKey(Content(resource.clone()), needs.clone()),
            || {
                budget::bytes(resource.bytes.len() + needs.encoded_len());
                of_bytes(
                    resource.type_url,
                    &resource.name,
                    ikada_first_use::mark(&resource.bytes, &needs),
                )
            },
        )
    };
    let mut listeners = Vec::with_capacity(shared.listeners.len());
    let mut count = 0;
    for listener in &shared.listeners {
        let clusters: Vec<&str> = named_in(listener, &shared.clusters)
            .into_iter()
            .map(|cluster| &*cluster.name)
            .collect();
        match around
            .detour
            .held_address(listener)
            .filter(|_| clusters.iter().all(|name| !slow.contains(name)))
        {
            Some(address) => {
                let addresses = vec![address.to_string()];
                let clusters = clusters.into_iter().map(str::to_owned).collect();
                listeners.push(marked(
                    listener,
                    Needs {
                        addresses,
                        clusters,
                        ..Needs::default()
                    },
                ));
                count += 1;
            }
            None => {
                at_once.extend(clusters);
                listeners.push(listener.clone());
            }
        }
    }
    let clusters = shared
        .clusters
        .iter()
        .map(|c| {
            if at_once.contains(&*c.name) {
                c.clone()
            } else {
                marked(c, Needs::default())
            }
        })
        .collect();
    Marked {
        resources: Arc::new(SharedResources {
            clusters,
            listeners: listeners.into(),
            ..SharedResources::default()
        }),
        listeners: count,
    }
}
