//! Where Prometheus scrapes a proxy. This reads MeshMetrics and `Mesh.metrics` with the functions
//! that generate the listeners.

use crate::{
    parts::prometheus::{Endpoint, served_port, tag_labels},
    policies::conf,
};
use ikada_model::{
    Dataplane, Kind, Resource,
    kinds::mesh_metric::{BackendType, Conf, Prometheus, TlsMode},
};
use ikada_policy::{
    MatchOptions, PolicyIndex, PolicySpec, Proxy,
    budget::{self, Limits},
    match_kind,
    spec::is_shadow,
};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// The client of `Mesh.metrics`, and of MeshMetric backends without a `clientId`.
pub const DEFAULT_CLIENT: &str = "_kuma-default-client";

/// Targets depend on these kinds and on no others.
pub const KINDS: [Kind; 4] = [
    Kind::Dataplane,
    Kind::Mesh,
    Kind::MeshMetric,
    Kind::MeshGateway,
];

/// A metrics listener of a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// `https` if the listener presents a certificate from files, else `http`.
    pub scheme: &'static str,
    /// `HOST:PORT`.
    pub address: String,
    /// The path of the metrics.
    pub path: String,
    /// The proxy's tags. They are empty under a MeshMetric, because the sidecar then adds them to
    /// each series.
    pub labels: BTreeMap<String, String>,
}

/// Everything besides a Dataplane itself that its targets depend on.
pub fn inputs<'a>(world: &'a World, mesh: &str) -> Vec<&'a Arc<Resource>> {
    world
        .mesh(mesh)
        .into_iter()
        .chain(world.list_in(Kind::MeshMetric, mesh))
        .chain(world.list_in(Kind::MeshGateway, mesh))
        .collect()
}

/// The clients that the MeshMetrics of a mesh name, whether or not they select a proxy.
pub fn named_clients(world: &World, mesh: &str) -> BTreeSet<String> {
    let policies = world
        .list_in(Kind::MeshMetric, mesh)
        .filter(|policy| !is_shadow(policy));
    let confs = policies.filter_map(|policy| {
        policy
            .view::<PolicySpec>()?
            .default
            .as_deref()
            .map(conf::read::<Conf>)
    });
    confs
        .filter_map(listeners)
        .flatten()
        .map(|listener| client(&listener).to_owned())
        .collect()
}

/// Finds the targets of the proxies of one mesh.
pub struct Finder<'a> {
    world: &'a World,
    of_mesh: Option<Endpoint>,
    index: PolicyIndex,
    /// The merged listeners, by the classes of policies that select a proxy.
    merged: HashMap<Vec<usize>, Option<Vec<Prometheus>>>,
}

impl<'a> Finder<'a> {
    /// Reads the mesh and its MeshMetrics.
    pub fn new(world: &'a World, mesh: &str) -> Self {
        let index = PolicyIndex::new(world.list_in(Kind::MeshMetric, mesh));
        Finder {
            world,
            of_mesh: Endpoint::in_mesh(world, mesh),
            index,
            merged: HashMap::new(),
        }
    }

    /// The targets of a Dataplane, by client. A proxy whose policies exceed the generation budget
    /// has none.
    pub fn targets(&mut self, resource: &Resource) -> BTreeMap<String, Target> {
        if self.of_mesh.is_none() && self.index.is_empty() {
            return BTreeMap::new();
        }
        budget::run(Limits::PROXY, || self.find(resource))
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    fn find(&mut self, resource: &Resource) -> Option<BTreeMap<String, Target>> {
        let world = self.world;
        let index = &self.index;
        let proxy = Proxy::new(world, resource)?;
        let classes = index
            .selections(world, &proxy)
            .into_iter()
            .map(|(class, _)| class)
            .collect();
        let merged = self.merged.entry(classes).or_insert_with(|| {
            let rule = match_kind(
                world,
                &proxy,
                index.candidates(&proxy),
                &MatchOptions::default(),
            )
            .single?;
            listeners(conf::read(&rule.conf))
        });
        if let Some(listeners) = merged {
            // A client has one listener on a proxy, and its last backend wins.
            let target = |listener: &Prometheus| {
                let has_files = listener
                    .tls
                    .is_some_and(|tls| tls.mode == TlsMode::ProvidedTLS);
                let port = served_port(resource, listener.port, listeners.iter().map(|it| it.port));
                (
                    client(listener).to_owned(),
                    Target::new(proxy.dataplane, port, &listener.path, has_files),
                )
            };
            return Some(listeners.iter().map(target).collect());
        }
        let endpoint = self.of_mesh.as_ref()?.of(resource);
        let mut target = Target::new(
            proxy.dataplane,
            endpoint.port()?,
            endpoint.path(),
            endpoint.tls_mode() == Some("providedTLS"),
        );
        target.labels = tag_labels(proxy.dataplane);
        if let Some(gateway) = proxy.gateway {
            target
                .labels
                .insert("kuma_io_mesh_gateway".to_owned(), gateway.name().to_owned());
        }
        Some(BTreeMap::from([(DEFAULT_CLIENT.to_owned(), target)]))
    }
}

impl Target {
    fn new(dataplane: &Dataplane, port: u32, path: &str, has_certificate_files: bool) -> Target {
        let networking = &dataplane.networking;
        let host = if networking.advertised_address.is_empty() {
            &networking.address
        } else {
            &networking.advertised_address
        };
        let address = ikada_model::url::join_host_port(host, port);
        Target {
            scheme: if has_certificate_files {
                "https"
            } else {
                "http"
            },
            address,
            path: path.to_owned(),
            labels: BTreeMap::new(),
        }
    }
}

/// The Prometheus backends of a MeshMetric. It is `None` without backends of any type, and
/// `Mesh.metrics` then applies.
fn listeners(conf: Conf) -> Option<Vec<Prometheus>> {
    let backends = conf.backends.filter(|backends| !backends.is_empty())?;
    Some(
        backends
            .into_iter()
            .filter(|backend| backend.backend_type == BackendType::Prometheus)
            .filter_map(|backend| backend.prometheus)
            .collect(),
    )
}

fn client(listener: &Prometheus) -> &str {
    listener
        .client_id
        .as_deref()
        .filter(|id| !id.is_empty())
        .unwrap_or(DEFAULT_CLIENT)
}
