//! Turns the clusters that a workload has called into its lists of reachable services.
//!
//! A cluster does not tell which service the application dialled, because a route may have sent the
//! call there. So the lists name every outbound whose listener leads to a called cluster.

mod excerpt;

use crate::{
    Explainer,
    reader::ListenerView,
    why::outbound::OutboundTarget,
    zone::{Zone, listeners},
};
use excerpt::{ConfigExcerpt, ExcerptGenerator};
use ikada_api_types::reachable::{
    ConfigSize, ObservedWorkload, ProposedBackend, ProposedBackends, ReachableLists,
    ReachableProposal,
};
use ikada_envoy::{Generated, type_urls};
use ikada_model::{
    Dataplane, Json, Kind, Kri, Mesh, Resource,
    labels::{DISPLAY_NAME, NAMESPACE, ZONE},
    mesh::MeshServicesMode,
};
use ikada_traffic::stat_name;
use ikada_world::World;
use memchr::memmem::Finder;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Instant,
};

/// Why no lists of reachable services are proposed for a workload.
#[derive(Debug, thiserror::Error)]
enum ProposalError {
    #[error("The configurations of {proxies} proxies could not be generated in time.")]
    Timeout { proxies: usize },
    #[error("Dataplane {name:?} does not exist.")]
    MissingDataplane { name: String },
    #[error("A listener of {name:?} is too large to read.")]
    ListenerTooLarge { name: String },
    #[error("The workload has no Dataplane.")]
    NoDataplane,
    #[error("The mesh cannot be read.")]
    UnreadableMesh,
    #[error(
        "The cluster {cluster:?} was called, but no outbound is known to lead to it. Write this \
         workload's lists by hand."
    )]
    UnknownOutbound { cluster: String },
    #[error("The configuration of {name:?} cannot be generated: {cause}.")]
    Generation {
        name: String,
        cause: Box<ikada_envoy::GenerateError>,
    },
}

/// A zone, and what the proposals for its workloads share.
struct ProposalZone {
    zone: Zone,
    excerpts: ExcerptGenerator,
}

/// A proxy of a workload, as it is configured now.
struct CurrentProxy {
    zone: String,
    resource: Arc<Resource>,
    config: ConfigExcerpt,
}

impl Explainer {
    /// The proposals for the first workloads. No further one is begun after half of the time limit.
    pub fn reachable(
        &self,
        world: &World,
        mesh: &str,
        workloads: &[ObservedWorkload],
    ) -> Vec<ReachableProposal> {
        let started = Instant::now();
        let mut zones = HashMap::new();
        let mut all = Vec::new();
        for workload in workloads {
            let proposal = self.propose(
                world,
                mesh,
                workload,
                &mut zones,
                Instant::now() + self.time_limit,
            );
            all.push(proposal.unwrap_or_else(|error| ReachableProposal {
                error: Some(error.to_string()),
                ..ReachableProposal::default()
            }));
            if started.elapsed() > self.time_limit / 2 {
                break;
            }
        }
        all
    }

    fn propose(
        &self,
        world: &World,
        mesh: &str,
        workload: &ObservedWorkload,
        zones: &mut HashMap<String, ProposalZone>,
        deadline: Instant,
    ) -> Result<ReachableProposal, ProposalError> {
        let mut called = Called {
            clusters: workload
                .clusters
                .iter()
                .map(|name| stat_name(name))
                .collect(),
            ..Called::default()
        };
        let mut largest: Option<CurrentProxy> = None;
        for name in &workload.dataplanes {
            if Instant::now() > deadline {
                return Err(ProposalError::Timeout {
                    proxies: workload.dataplanes.len(),
                });
            }
            let missing = || ProposalError::MissingDataplane {
                name: name.to_owned(),
            };
            let stored = world
                .find(Kind::Dataplane, mesh, name)
                .ok_or_else(missing)?;
            let zone_name = self.zone_of(stored);
            let ProposalZone { zone, excerpts } =
                zones
                    .entry(zone_name.to_owned())
                    .or_insert_with(|| ProposalZone {
                        zone: self.zone(world, zone_name),
                        excerpts: ExcerptGenerator::default(),
                    });
            let proxy = zone
                .world
                .get(&self.key_in_zone(stored))
                .ok_or_else(missing)?;

            let excerpt = if self.generates_whole {
                None
            } else {
                zone.with_context(proxy, |context, memo| {
                    excerpts.generate(context, memo, &called.clusters)
                })
            };
            let config = match excerpt {
                Some(excerpt) => excerpt,
                None => ConfigExcerpt::of_whole(generate(zone, proxy)?),
            };
            called
                .add(&config.resources, zone)
                .ok_or_else(|| ProposalError::ListenerTooLarge {
                    name: name.to_owned(),
                })?;

            if largest
                .as_ref()
                .is_none_or(|most| config.whole_size.bytes > most.config.whole_size.bytes)
            {
                largest = Some(CurrentProxy {
                    zone: zone_name.to_owned(),
                    resource: proxy.clone(),
                    config,
                });
            }
        }

        let CurrentProxy {
            zone,
            resource,
            config,
        } = largest.ok_or(ProposalError::NoDataplane)?;
        let mode = world
            .mesh(mesh)
            .and_then(|mesh| mesh.view::<Mesh>())
            .ok_or(ProposalError::UnreadableMesh)?
            .mesh_services
            .mode;
        let needed = called.among(&config.resources);
        let lists = called.lists(&resource, mode);

        let after = generate(&zones[&zone].zone, &with_lists(&resource, &lists))?;
        let left: HashSet<&str> = clusters(&after).collect();
        if let Some(lost) = needed.iter().find(|name| !left.contains(**name)) {
            return Err(ProposalError::UnknownOutbound {
                cluster: lost.to_string(),
            });
        }
        Ok(ReachableProposal {
            after: size(&after),
            lists,
            before: config.whole_size,
            before_is_estimate: config.is_size_estimated,
            error: None,
        })
    }
}

fn generate(zone: &Zone, proxy: &Resource) -> Result<Vec<Generated>, ProposalError> {
    zone.generate(proxy)
        .map_err(|error| ProposalError::Generation {
            name: proxy.name().to_owned(),
            cause: Box::new(error),
        })
}

fn clusters(resources: &[Generated]) -> impl Iterator<Item = &str> {
    resources
        .iter()
        .filter(|resource| resource.type_url == type_urls::CLUSTER)
        .map(|cluster| &*cluster.name)
}

fn size(resources: &[Generated]) -> ConfigSize {
    let count = |type_url: &str| {
        resources
            .iter()
            .filter(|resource| resource.type_url == type_url)
            .count() as u64
    };
    let bytes = resources
        .iter()
        .map(|resource| resource.bytes.len() as u64)
        .sum();
    ConfigSize {
        listeners: count(type_urls::LISTENER),
        clusters: count(type_urls::CLUSTER),
        bytes,
    }
}

fn with_lists(proxy: &Resource, lists: &ReachableLists) -> Resource {
    let mut spec = proxy.spec.parsed();
    lists.write_to(&mut spec);
    Resource::new(proxy.key.clone(), Json::from_value(&spec)).with_labels(proxy.labels.clone())
}

/// The outbounds that lead to some clusters.
#[derive(Default)]
struct Called {
    /// By their names in statistics.
    clusters: HashSet<String>,
    /// The versions of the listeners that were searched. The proxies of a workload share most of
    /// theirs.
    searched: HashSet<u64>,
    services: BTreeSet<String>,
    backends: BTreeSet<ProposedBackend>,
}

impl Called {
    /// The names of a proxy's clusters that were called.
    fn among<'a>(&self, resources: &'a [Generated]) -> Vec<&'a str> {
        clusters(resources)
            .filter(|name| self.clusters.contains(&stat_name(name)))
            .collect()
    }

    /// Adds the outbounds of one proxy. It is `None` if one of them cannot be read.
    fn add(&mut self, resources: &[Generated], zone: &Zone) -> Option<()> {
        let finders: Vec<Finder<'static>> = self
            .among(resources)
            .into_iter()
            .map(|name| Finder::new(&encoded(name)).into_owned())
            .collect();
        for listener in listeners(resources) {
            if !self.searched.insert(listener.version)
                || finders
                    .iter()
                    .all(|finder| finder.find(&listener.bytes).is_none())
            {
                continue;
            }
            let listener = ListenerView::read(listener)?;
            match OutboundTarget::of(&zone.world, &listener).map(|target| target.kri) {
                Some(Some(kri)) => self.backends.extend([backend(&kri, zone.name())]),
                Some(None) => self.services.extend(listener.service),
                None => {}
            }
        }
        Some(())
    }

    fn lists(mut self, proxy: &Resource, mode: MeshServicesMode) -> ReachableLists {
        if self.services.is_empty() && mode != MeshServicesMode::Exclusive {
            self.services.insert(
                proxy
                    .view::<Dataplane>()
                    .map(Dataplane::identifying_service)
                    .unwrap_or_default(),
            );
        }
        // Without `reachableBackends`, a list of legacy services leaves no other destination.
        let has_backends = mode != MeshServicesMode::Disabled || !self.backends.is_empty();
        ReachableLists {
            reachable_services: Vec::from_iter(self.services),
            reachable_backends: has_backends.then(|| ProposedBackends {
                refs: Vec::from_iter(self.backends),
            }),
        }
    }
}

/// A string as protobuf encodes it. Its length keeps `web` from being found in `web-2`.
fn encoded(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut length = text.len();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
    bytes.extend(text.as_bytes());
    bytes
}

fn backend(kri: &Kri, own_zone: &str) -> ProposedBackend {
    let kind = kri.kind.to_string();
    if kri.namespace.is_empty() && (kri.zone.is_empty() || kri.zone == own_zone) {
        return ProposedBackend {
            kind,
            name: kri.name.clone(),
            ..ProposedBackend::default()
        };
    }
    let labels = [
        (DISPLAY_NAME, &kri.name),
        (ZONE, &kri.zone),
        (NAMESPACE, &kri.namespace),
    ]
    .into_iter()
    .filter(|(_, value)| !value.is_empty());
    ProposedBackend {
        kind,
        name: String::new(),
        labels: labels
            .map(|(label, value)| (label.to_owned(), value.clone()))
            .collect(),
    }
}
