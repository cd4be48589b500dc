//! Which legacy policies win at which part of a sidecar.

use super::{
    Connections, PASS_THROUGH,
    addresses::{self, Address},
    all_for_inbound, best_for_inbound, for_proxy, tags_of,
};
use crate::InboundKey;
use ikada_model::{
    Dataplane, Kind, Mesh, Resource, Tags, labels::TAG_SERVICE, mesh::MeshServicesMode,
};
use ikada_world::World;
use std::collections::BTreeSet;

/// A part of a proxy that policies hold for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attachment {
    /// `dataplane`, `inbound`, `outbound` or `service`.
    pub part: &'static str,
    /// Address and ports, or the service.
    pub name: String,
    /// Its `kuma.io/service`.
    pub service: String,
}

impl Attachment {
    /// The proxy as a whole.
    pub const WHOLE: Attachment = Attachment {
        part: "dataplane",
        name: String::new(),
        service: String::new(),
    };
}

/// The legacy policies and virtual IPs of a mesh, read once for many proxies.
pub struct OlderPolicies<'a> {
    world: &'a World,
    mesh: &'a str,
    addresses: Vec<Address>,
}

fn socket(address: &str, port: u32) -> String {
    InboundKey {
        address: address.to_owned(),
        port,
    }
    .to_string()
}

impl<'a> OlderPolicies<'a> {
    /// The kinds that [`OlderPolicies::attached`] knows.
    pub const KINDS: [Kind; 12] = [
        Kind::TrafficPermission,
        Kind::FaultInjection,
        Kind::RateLimit,
        Kind::TrafficRoute,
        Kind::Timeout,
        Kind::TrafficLog,
        Kind::HealthCheck,
        Kind::CircuitBreaker,
        Kind::Retry,
        Kind::TrafficTrace,
        Kind::ProxyTemplate,
        Kind::OPAPolicy,
    ];

    /// Of a mesh, with `dnsServer.serviceVipPort`.
    pub fn of(world: &'a World, mesh: &'a str, service_port: u32) -> Self {
        let has_addresses = world
            .mesh(mesh)
            .and_then(|m| m.view::<Mesh>())
            .is_some_and(|m| m.mesh_services.mode != MeshServicesMode::Exclusive);
        let table = if has_addresses {
            addresses::Table::of(world, mesh)
        } else {
            addresses::Table::default()
        };
        OlderPolicies {
            world,
            mesh,
            addresses: addresses::addresses(table.entries, "", service_port),
        }
    }

    /// Whether a proxy takes its outbounds from the virtual IPs. It says so in its Dataplane, or in
    /// the metadata of its last connection.
    fn is_transparent(&self, name: &str, dataplane: &Dataplane) -> bool {
        let redirects = dataplane
            .networking
            .transparent_proxying
            .as_ref()
            .is_some_and(|t| t.redirect_port_inbound.max(t.redirect_port_outbound) > 0);
        let features = [
            "\"feature-transparent-proxy-in-dataplane-metadata\"",
            "\"feature-bind-outbounds\"",
        ];
        let reports = |insight: &Resource| {
            features
                .iter()
                .any(|feature| insight.spec.text().contains(feature))
        };
        redirects
            || self
                .world
                .find(Kind::DataplaneInsight, self.mesh, name)
                .is_some_and(|insight| reports(insight))
    }

    /// The address and tags of each outbound that leads to a `kuma.io/service`.
    pub fn outbounds<'s>(
        &'s self,
        name: &str,
        dataplane: &'s Dataplane,
    ) -> Vec<(String, &'s Tags)> {
        let networking = &dataplane.networking;
        if !self.is_transparent(name, dataplane) {
            let listed = networking
                .outbound
                .iter()
                .filter(|o| o.backend_ref.is_none() && o.tags.contains_key(TAG_SERVICE));
            return listed
                .map(|o| {
                    (
                        socket(
                            if o.address.is_empty() {
                                "127.0.0.1"
                            } else {
                                &o.address
                            },
                            o.port,
                        ),
                        &*o.tags,
                    )
                })
                .collect();
        }
        let reachable = networking
            .transparent_proxying
            .as_ref()
            .map_or(&[][..], |t| &t.reachable_services[..]);
        let is_reachable = |tags: &Tags| {
            tags.get(TAG_SERVICE)
                .is_some_and(|service| reachable.is_empty() || reachable.contains(service))
        };
        let ports = self.addresses.iter().flat_map(|address| {
            address
                .ports
                .iter()
                .map(move |(port, tags)| (address.ip, *port, &**tags))
        });
        ports
            .filter(|(.., tags)| is_reachable(tags))
            .map(|(ip, port, tags)| (socket(&ip.to_string(), port), tags))
            .collect()
    }

    /// Where the policies of one kind apply to the sidecar with this name.
    pub fn attached(
        &self,
        kind: Kind,
        name: &str,
        dataplane: &Dataplane,
    ) -> Vec<(Attachment, &'a Resource)> {
        let world = self.world;
        let networking = &dataplane.networking;
        let all = || world.list_in(kind, self.mesh);
        if all().next().is_none() {
            return Vec::new();
        }
        if matches!(
            kind,
            Kind::TrafficTrace | Kind::ProxyTemplate | Kind::OPAPolicy
        ) {
            return Vec::from_iter(
                for_proxy(all(), dataplane).map(|policy| (Attachment::WHOLE, &**policy)),
            );
        }
        let mut found = Vec::new();
        for inbound in networking.inbound.iter().filter(|_| {
            matches!(
                kind,
                Kind::TrafficPermission | Kind::FaultInjection | Kind::RateLimit
            )
        }) {
            let name = format!(
                "{}:{}",
                socket(networking.inbound_address(inbound), inbound.port),
                inbound.workload_port()
            );
            let at = Attachment {
                part: "inbound",
                name,
                service: inbound.service().unwrap_or_default().to_owned(),
            };
            let policies = all().map(|policy| &**policy);
            let winners = if kind == Kind::TrafficPermission {
                Vec::from_iter(best_for_inbound(policies, &inbound.tags))
            } else {
                all_for_inbound(policies, &inbound.tags)
            };
            found.extend(winners.into_iter().map(|policy| (at.clone(), policy)));
        }
        if !Connections::KINDS.contains(&kind) {
            return found;
        }
        let connections = Connections::of(
            all().chain(world.list_in(Kind::TrafficRoute, self.mesh)),
            &tags_of(dataplane),
        );
        let outbounds = self.outbounds(name, dataplane);
        let called = outbounds
            .iter()
            .filter_map(|(address, tags)| Some((address, tags.get(TAG_SERVICE)?)));
        let of_services = |services: BTreeSet<String>| {
            services
                .into_iter()
                .map(|service| Attachment {
                    part: "service",
                    name: service.clone(),
                    service,
                })
                .collect()
        };
        let parts: Vec<Attachment> = match kind {
            Kind::TrafficLog => of_services(
                called
                    .map(|(_, service)| service.clone())
                    .chain([PASS_THROUGH.to_owned()])
                    .collect(),
            ),
            Kind::HealthCheck | Kind::CircuitBreaker | Kind::Retry => {
                of_services(connections.reached(outbounds.iter().map(|(_, tags)| *tags)))
            }
            _ => called
                .map(|(address, service)| Attachment {
                    part: "outbound",
                    name: address.clone(),
                    service: service.clone(),
                })
                .collect(),
        };
        for at in parts {
            let winner = connections
                .winner(kind, &at.service)
                .and_then(|policy| world.get(&policy.key));
            found.extend(winner.map(|policy| (at, &**policy)));
        }
        found
    }
}
