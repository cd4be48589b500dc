//! Generates the outbounds of one address in the sidecar.

use super::{
    Directory,
    manifest::Profile,
    names,
    rows::{DestinationRow, PolicyRow, Stub},
};
use crate::{
    Budget, GenerateError, Generated, Memo, MissingExtensions, POLICIES, PatchError, Policy,
    Settings,
    destination::{Destination, resource, traits::Excerpt},
    first_use::{Surroundings, marks},
    memo::inputs::Tracked,
    parts::outbound::Outbound,
    policies::{outbound_rules::OutboundPolicies, proxy_patch},
    sidecar,
    view::{MeshView, Refusal},
    wire::{
        naming::Naming,
        resources::{Protocol, ResourceSet},
    },
};
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use ikada_first_use::catalogue::{Addresses, EVERY_SERVICE, Manifest, PageError, Replica, Table};
use ikada_model::{Key, Kind, Mesh, Resource, Tags, Timestamp};
use ikada_policy::{
    MatchOptions, Matched, PolicySpec, TypedMatch,
    budget::{self, Limit},
    matching::to_rules,
    order,
};
use ikada_world::World;
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// Why an address has no new resources.
#[derive(Debug, thiserror::Error)]
pub enum ExpandError {
    #[error("this release of ikada-dp cannot read {0} of the control plane's catalogue")]
    Unreadable(&'static str),
    #[error(transparent)]
    Page(#[from] PageError),
    #[error(transparent)]
    Generate(#[from] GenerateError),
    #[error("MeshProxyPatch: {0}")]
    Patch(#[from] PatchError),
    #[error("generating the service needs {limit}, mostly for {resource}")]
    OverBudget { limit: Limit, resource: String },
}

/// The result for one address.
pub struct Expansion {
    /// The services whose rows it depends on, besides those for every service.
    pub services: BTreeSet<String>,
    /// The ports that lead to a cluster which only the node can generate.
    pub left_to_node: Vec<SocketAddr>,
    /// The marked clusters, their endpoints and the marked listeners of the other ports.
    pub resources: Result<Vec<Generated>, ExpandError>,
}

/// Generates outbounds for the proxy of one manifest.
pub struct Expander {
    /// It is `None` if a later release has written it in a way that this one cannot read.
    profile: Option<Profile>,
    around: Surroundings,
    taken: BTreeSet<SocketAddr>,
}

/// The part of the mesh that one address depends on.
#[derive(Default)]
struct Slice {
    world: World,
    excerpt: Excerpt,
    /// The policies that select the proxy.
    policies: BTreeSet<Key>,
    /// The resources of services, by the ids of their rows.
    services: BTreeMap<String, Key>,
}

/// A port of the address, with the id of its row.
struct Target {
    id: String,
    address: SocketAddr,
    is_alias: bool,
    tags: Arc<Tags>,
}

impl Expander {
    pub fn new(manifest: &Manifest) -> Expander {
        Expander {
            profile: serde_json::from_slice(&manifest.client).ok(),
            around: Surroundings {
                detour: serde_json::from_slice(&manifest.detour).unwrap_or_default(),
                secrets: manifest
                    .secrets
                    .iter()
                    .map(|name| name.as_str().into())
                    .collect(),
            },
            taken: manifest
                .taken
                .iter()
                .filter_map(|text| text.parse().ok())
                .collect(),
        }
    }

    /// If this listener of the node holds connections, returns it with chains for the ClusterIPs.
    pub fn hold_cluster_ips(
        &mut self,
        name: &str,
        listener: &[u8],
        directory: &Directory,
    ) -> Option<Generated> {
        let addresses = directory
            .ports()
            .filter(|port| port.is_cluster_ip && !self.taken.contains(&port.address))
            .map(|port| port.address);
        self.around
            .detour
            .add_cluster_ips(name, listener, addresses)
    }

    /// Whether Envoy holds the connections to an address while it lacks the listener.
    pub fn holds(&self, address: SocketAddr) -> bool {
        self.around.detour.holds(address)
    }

    /// Generates all ports of an address.
    pub fn expand(&self, replica: &Replica, directory: &Directory, ip: IpAddr) -> Expansion {
        let mut services = directory.services_at(ip);
        let mut left_to_node = Vec::new();
        let resources = self.resources(replica, ip, &mut services, &mut left_to_node);
        Expansion {
            left_to_node,
            services,
            resources,
        }
    }

    fn resources(
        &self,
        replica: &Replica,
        ip: IpAddr,
        services: &mut BTreeSet<String>,
        left_to_node: &mut Vec<SocketAddr>,
    ) -> Result<Vec<Generated>, ExpandError> {
        let targets = self.targets(replica, ip, services)?;
        if targets.is_empty() {
            return Ok(Vec::new());
        }
        let profile = self
            .profile
            .as_ref()
            .ok_or(ExpandError::Unreadable("the manifest"))?;
        let slice = Slice::read(replica, profile, services)?;
        let limits = Budget {
            bytes: profile.budget_bytes,
            steps: profile.budget_steps,
        };
        budget::run(limits, || {
            self.generate(profile, &slice, &targets, left_to_node)
        })
        .map_err(|exceeded| ExpandError::OverBudget {
            limit: exceeded.limit,
            resource: slice.largest(),
        })?
    }

    /// The winner of each port.
    fn targets(
        &self,
        replica: &Replica,
        ip: IpAddr,
        services: &BTreeSet<String>,
    ) -> Result<Vec<Target>, PageError> {
        let mut rows = BTreeMap::new();
        for service in services {
            rows.extend(replica.rows::<Addresses>(Table::Addresses, service)?);
        }
        let taken = self.taken.iter().filter(|taken| taken.ip() == ip);
        let mut used: BTreeSet<u16> = taken.map(SocketAddr::port).collect();
        let mut targets = Vec::new();
        for (id, row) in rows {
            let first_ip = row.outbounds.first().map(|first| &first.ip);
            for outbound in &row.outbounds {
                if outbound.ip.parse() == Ok(ip)
                    && let Ok(port) = outbound.port.try_into()
                    && used.insert(port)
                {
                    targets.push(Target {
                        id: id.clone(),
                        address: SocketAddr::new(ip, port),
                        is_alias: first_ip != Some(&outbound.ip),
                        tags: Arc::new(outbound.tags.clone()),
                    });
                }
            }
        }
        Ok(targets)
    }

    fn generate(
        &self,
        profile: &Profile,
        slice: &Slice,
        targets: &[Target],
        left_to_node: &mut Vec<SocketAddr>,
    ) -> Result<Vec<Generated>, ExpandError> {
        let settings = Settings {
            zone: profile.zone.clone(),
            known_internal_cidrs: profile.known_internal_cidrs.clone(),
            ..Settings::default()
        };
        let mesh = slice
            .world
            .mesh(&profile.mesh_name)
            .and_then(|mesh| mesh.view::<Mesh>());
        let memo = Memo::default();
        let mesh_view = MeshView {
            world: Tracked::new(&slice.world, &settings),
            memo: &memo,
            tick: memo.see(&slice.world, &settings),
            mesh_name: &profile.mesh_name,
            mesh: mesh.ok_or(ExpandError::Unreadable("the Mesh"))?,
            naming: Naming {
                unified: profile.has_unified_naming,
            },
            membership: &profile.membership,
            ipv6: profile.has_ipv6,
            excerpt: Some(&slice.excerpt),
            shares: None,
        };
        let said = OutboundPolicies::of_client(&profile.client, &slice.matched()?);
        let mut all = ResourceSet::default();
        for target in targets {
            let address = target.address;
            let Some(destination) = slice.destination(&mesh_view, target) else {
                left_to_node.push(address);
                continue;
            };
            let outbound = Outbound {
                address: address.ip().to_string(),
                port: address.port().into(),
                destination,
                bind: false,
                is_alias: target.is_alias,
                tags: target.tags.clone(),
                protocol: None,
            };
            let generated = sidecar::some_outbounds(&mesh_view, &said, &[&outbound]);
            let generated = generated.map_err(|refusal| match refusal {
                Refusal::Other(error) => error,
                Refusal::Invalid(message) => GenerateError::Invalid {
                    resource: format!("outbound {address}"),
                    message,
                },
            })?;
            let is_described =
                |cluster: &Generated| slice.excerpt.traits.contains_key(&*cluster.name);
            if !generated.clusters.iter().all(is_described) {
                left_to_node.push(address);
                continue;
            }
            for resource in proxy_patch::patch_outbound(&generated, &profile.modifications)? {
                all.add_ready(marks::mark_one(
                    resource,
                    address,
                    &generated.clusters,
                    &self.around,
                ));
            }
        }
        let mut resources = all.finish()?;
        MissingExtensions::of_names(profile.missing_extensions.iter().map(String::as_str))
            .leave_out(&memo, &mut resources)?;
        Ok(resources)
    }
}

fn in_any_namespace(services: &BTreeSet<String>) -> impl Iterator<Item = String> {
    let plain = services
        .iter()
        .filter_map(|service| names::without_namespace(service));
    plain.map(names::in_any_namespace)
}

/// Adds the services from which the MeshMultiZoneServices among these inherit.
fn add_members(replica: &Replica, services: &mut BTreeSet<String>) -> Result<(), PageError> {
    for service in services.clone() {
        for (_, row) in replica.rows::<DestinationRow>(Table::Destinations, &service)? {
            services.extend(row.members);
        }
    }
    Ok(())
}

impl Slice {
    /// Reads the rows of the services at an address. Adds those that they lead to, to `services`.
    fn read(
        replica: &Replica,
        profile: &Profile,
        services: &mut BTreeSet<String>,
    ) -> Result<Slice, ExpandError> {
        let mesh = &profile.mesh_name;
        let resource_of = |stub: Stub| {
            stub.into_resource(mesh)
                .ok_or(ExpandError::Unreadable("a resource"))
        };
        let mut slice = Slice::default();
        let labels = profile.mesh_labels.to_labels();
        let key = Key::new(Kind::Mesh, "", mesh);
        slice.add(Resource::new(key, profile.mesh.clone().into()).with_labels(labels));

        let mut tables = replica.tables();
        tables.retain(|table| matches!(table, Table::Policies(_)));
        let policies_of = |names: &BTreeSet<String>| {
            let mut rows = BTreeMap::new();
            for table in &tables {
                for name in names {
                    rows.extend(replica.rows::<PolicyRow>(*table, name)?);
                }
            }
            Ok::<_, PageError>(rows.into_values())
        };
        add_members(replica, services)?;
        let mut destinations = services.clone();
        services.extend(in_any_namespace(&destinations));
        let mut own = services.clone();
        own.insert(EVERY_SERVICE.to_owned());
        let mut relative_backends = BTreeSet::new();
        let mut namespaces = BTreeSet::new();
        let mut creation_times = BTreeMap::new();
        for row in policies_of(&own)? {
            let policy = resource_of(row.policy)?;
            if policy.kind() == Kind::MeshHTTPRoute {
                services.insert(policy.display_name().to_owned());
            }
            if Policy::of(policy.kind()).is_some_and(Policy::routes) {
                namespaces.insert(policy.namespace().to_owned());
            }
            relative_backends.extend(row.relative_backends);
            destinations.extend(row.backends);
            creation_times.extend(row.creation_times);
            if let Some(route) = row.route {
                slice.add(resource_of(route)?);
            }
            slice.add_policy(policy);
        }
        for namespace in &namespaces {
            let qualify = |name: &String| names::qualified(Kind::MeshService, name, namespace);
            destinations.extend(relative_backends.iter().map(qualify));
        }
        add_members(replica, &mut destinations)?;
        // These policies are about the routes, and about the clusters of their backends.
        services.extend(destinations.iter().cloned());
        services.extend(in_any_namespace(&destinations));
        for row in policies_of(&(&*services - &own))? {
            slice.add_policy(resource_of(row.policy)?);
        }

        for service in destinations {
            for (id, row) in replica.rows::<DestinationRow>(Table::Destinations, &service)? {
                slice.describe(&service, &row)?;
                if let Some(stub) = row.resource {
                    let mut resource = resource_of(stub)?;
                    let created = creation_times.get(&id).copied().unwrap_or(i64::MAX);
                    resource.creation_time = Timestamp(created);
                    slice.services.insert(id, resource.key.clone());
                    slice.add(resource);
                }
            }
        }
        Ok(slice)
    }

    /// Names its largest policy or service.
    fn largest(&self) -> String {
        let keys = self.policies.iter().chain(self.services.values());
        keys.filter_map(|key| self.world.get(key))
            .max_by_key(|resource| resource.spec.text().len())
            .map_or_else(|| "its endpoints".to_owned(), |one| one.key.to_string())
    }

    fn add(&mut self, resource: Resource) {
        self.world = std::mem::take(&mut self.world).with_resource(resource);
    }

    fn add_policy(&mut self, policy: Resource) {
        self.policies.insert(policy.key.clone());
        self.add(policy);
    }

    fn describe(&mut self, service: &str, row: &DestinationRow) -> Result<(), PageError> {
        let excerpt = &mut self.excerpt;
        if row.resource.is_none() {
            excerpt
                .protocols
                .insert(service.to_owned(), Protocol::parse(&row.protocol));
        }
        for cluster in &row.clusters {
            let endpoints = ClusterLoadAssignment::decode(cluster.endpoints.as_slice())?;
            let name = endpoints.cluster_name.clone();
            excerpt
                .traits
                .entry(name.clone())
                .or_insert_with(|| cluster.traits.clone());
            excerpt.endpoints.entry(name).or_insert(endpoints);
        }
        Ok(())
    }

    /// The `to` rules of its policies.
    fn matched(&self) -> Result<Matched, ExpandError> {
        let mut matched = Matched::default();
        for kind in POLICIES.iter().map(|policy| policy.kind) {
            let keys = self.policies.iter().filter(|key| key.kind == kind);
            let policies: Option<Vec<_>> = keys
                .filter_map(|key| self.world.get(key))
                .map(|policy| Some((policy, &policy.view::<PolicySpec>()?.target_ref)))
                .collect();
            let policies = policies.ok_or(ExpandError::Unreadable("a policy"))?;
            let sorted =
                order::stable_sort(policies, |a, b| order::policies((a.0, a.1), (b.0, b.1)));
            let policies: Vec<_> = sorted.into_iter().map(|(policy, _)| policy).collect();
            let (rules, _) = to_rules(&self.world, &policies, &MatchOptions::default());
            let of_kind = TypedMatch {
                policies: policies.into_iter().cloned().collect(),
                to: Arc::new(rules),
                ..TypedMatch::default()
            };
            matched.insert(kind, of_kind);
        }
        Ok(matched)
    }

    fn destination(&self, mesh_view: &MeshView<'_>, target: &Target) -> Option<Arc<Destination>> {
        if !target.tags.is_empty() {
            return Some(Destination::legacy(mesh_view, target.tags.clone()));
        }
        let service = self.world.get(self.services.get(&target.id)?)?;
        let ports = resource::ports(service)?;
        let port = ports
            .iter()
            .find(|port| port.port == u32::from(target.address.port()))?;
        Some(Destination::of_port(mesh_view, service, port))
    }
}
