//! Collects the clusters and endpoints of a gateway's backends.

use super::{
    backends::{Backend, EncodedCluster, distinct},
    reuse::{Previous, Traced},
};
use crate::{
    budget::{deliver, keep},
    destination::{
        Destination,
        assignments::{Made, MadeList, endpoints},
    },
    shares::{Payer, Survey},
    view::{ProxyView, Refusal},
    wire::resources::SharedResources,
};
use ikada_policy::{Matched, budget};
use std::sync::Arc;

/// The bytes that the cache holds around a cluster, about.
const CLUSTER_BYTES: usize = 1024;

/// What the protocols and the endpoints of a gateway's backends were made from.
#[derive(Clone)]
pub(crate) struct Reached {
    pub(crate) protocols: MadeList,
    pub(crate) endpoints: MadeList,
}

pub(super) struct Clusters {
    pub(super) resources: Arc<SharedResources>,
    pub(super) reached: Reached,
    /// The bytes that it holds, about.
    pub(super) weight: usize,
    backends: Arc<Vec<Arc<Backend>>>,
    by_name: Vec<(Arc<str>, Traced<Cluster>)>,
}

struct Cluster {
    backend: Arc<Backend>,
    found: Arc<Destination>,
    /// The same destination under the name of the cluster.
    renamed: Arc<Destination>,
    encoded: EncodedCluster,
}

impl Clusters {
    /// Whether these are its backends, and their instances are unchanged.
    pub(super) fn is_of(&self, proxy: &ProxyView<'_>, backends: &Arc<Vec<Arc<Backend>>>) -> bool {
        self.backends == *backends
            && self.reached.protocols.is_right(proxy)
            && self.reached.endpoints.is_right(proxy)
    }

    /// `old` must be of the same policies, apart from the routes.
    pub(super) fn new(
        proxy: &ProxyView<'_>,
        matched: &Matched,
        backends: &Arc<Vec<Arc<Backend>>>,
        old: Option<Clusters>,
    ) -> Result<Clusters, Refusal> {
        let mut previous = Previous::new(old.map(|old| old.by_name).unwrap_or_default());
        let mut by_name = Vec::new();
        let mut assignments = Vec::new();
        let mut of_protocols = Vec::new();
        let mut of_endpoints = Vec::new();
        for backend in distinct(backends) {
            let (found, protocol) = backend.destination(proxy);
            let cluster = Traced::renew(
                proxy,
                previous.take(&backend.name),
                |old| old.backend == backend && Arc::ptr_eq(&old.found, &found),
                |proxy, _| {
                    let renamed = backend.rename(proxy, &found);
                    Ok(Cluster {
                        encoded: budget::temporary(|| backend.cluster(proxy, matched, &renamed)),
                        backend: backend.clone(),
                        found: found.clone(),
                        renamed,
                    })
                },
            )?;
            of_protocols.extend(protocol.map(|trace| Made {
                destination: found,
                spread: None,
                trace,
            }));
            let Cluster {
                renamed, encoded, ..
            } = &cluster.value;
            keep(&encoded.cluster);
            if let Some(listed) = &encoded.listed_endpoints {
                keep(listed);
                assignments.push(listed.clone());
            } else if !encoded.is_direct {
                let (assignment, trace) = endpoints(proxy, renamed, encoded.spread.clone())?;
                keep(&assignment);
                assignments.push(assignment);
                of_endpoints.push(Made {
                    destination: renamed.clone(),
                    spread: encoded.spread.clone(),
                    trace,
                });
            }
            by_name.push((backend.name.clone(), cluster));
        }
        let all = || by_name.iter().map(|(_, cluster)| &cluster.value.encoded);
        Ok(Clusters {
            resources: Arc::new(SharedResources {
                clusters: all().map(|one| one.cluster.clone()).collect(),
                endpoints: assignments.into(),
                uses_mesh_secrets: all().any(|one| one.uses_mesh_secrets),
                ..SharedResources::default()
            }),
            reached: Reached {
                protocols: MadeList::new(proxy.tick, of_protocols),
                endpoints: MadeList::new(proxy.tick, of_endpoints),
            },
            weight: all()
                .flat_map(|one| one.listed_endpoints.iter().chain([&one.cluster]))
                .map(|resource| CLUSTER_BYTES + resource.bytes.len())
                .sum(),
            backends: backends.clone(),
            by_name,
        })
    }
}

/// Returns the backends that are not left out. Envoy fails the calls to a missing cluster.
pub(super) fn within_shares(
    proxy: &ProxyView<'_>,
    matched: &Matched,
    backends: &Arc<Vec<Arc<Backend>>>,
) -> Arc<Vec<Arc<Backend>>> {
    let Some(shares) = proxy.shares else {
        return backends.clone();
    };
    let payer = |backend: &Backend| Payer::of(proxy, &backend.destination(proxy).0);
    let mut all = distinct(backends);
    let closed = shares.close(&Survey::of(
        proxy,
        all.iter().map(|backend| (payer(backend), backend.clone())),
        |some| {
            if let Ok(clusters) = Clusters::new(proxy, matched, &Arc::new(some.to_vec()), None) {
                deliver(clusters.resources.iter());
            }
        },
        |_| None,
    ));
    all.retain(|backend| !closed.contains(&payer(backend)));
    Arc::new(all)
}
