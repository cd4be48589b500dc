//! The Envoy listener of one port of a gateway.

use super::{
    certificates::{Certificates, needs_stapling},
    cors,
    edge::{self, BUFFER_BYTES},
    legacy,
    routing::{Forwarding, Outline},
    udp,
};
use crate::{
    context::{GenerateError, Generated, type_urls},
    policies::{self, traffic_permission::cross_mesh::control_port},
    view::{ProxyView, Refusal},
    wire::{
        hcm::{http, manager, tcp_clusters, tcp_proxy},
        naming::gateway_listener,
        proto::{ads, boolv, socket, u32v},
        resources::{
            Chain, HCM, Hcm, ListenerItem, NetworkFilter, ProxyPart, encoded, network_filter,
        },
        tls,
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::TrafficDirection,
        listener::v3::{self as envoy_listener, FilterChainMatch},
    },
    extensions::filters::network::http_connection_manager::v3::{
        Rds, http_connection_manager::RouteSpecifier,
    },
};
use ikada_message::message;
use ikada_model::{Kind, Resource, kinds::mesh_gateway::UdpListener};
use ikada_policy::{
    Matched, budget,
    gateway::{Listener, Port, hostname},
    writer::GATEWAY_API_OWNER,
};
use std::{collections::BTreeSet, sync::Arc};

/// A port with the outline of each of its filter chains.
#[derive(Clone, Copy)]
pub(super) struct RoutedPort<'p> {
    pub(super) port: &'p Port<'p>,
    pub(super) outlines: &'p [Outline],
}

/// Collects the resources of all ports.
pub(super) struct Builder<'p, 'a> {
    pub(super) proxy: &'p ProxyView<'a>,
    pub(super) matched: &'p Matched,
    /// The route configurations that the listeners refer to.
    pub(super) tables: BTreeSet<Arc<str>>,
    pub(super) certificates: Certificates,
    pub(super) resources: Vec<Generated>,
}

impl Builder<'_, '_> {
    /// Adds the listener of a port, and returns its name. `tls` has the TLS listeners beside those
    /// of an HTTPS port.
    pub(super) fn add_port(
        &mut self,
        gateway: &Arc<Resource>,
        first: RoutedPort<'_>,
        tls: Option<RoutedPort<'_>>,
    ) -> Result<String, Refusal> {
        let mut item = self.listener(gateway, first)?;
        if let Some(tls) = tls {
            item.chains.extend(self.listener(gateway, tls)?.chains);
        }
        let name = item.listener.name.clone();
        // Envoy rejects a listener without filter chains.
        if !item.chains.is_empty() {
            self.finish(item);
        }
        Ok(name)
    }

    pub(super) fn add_udp(
        &mut self,
        gateway: &Resource,
        spec: &UdpListener,
    ) -> Result<(), Refusal> {
        let ip = self.ip()?;
        self.resources
            .extend(udp::resources(gateway.name(), &ip, spec));
        Ok(())
    }

    /// The address on which the gateway listens.
    fn ip(&self) -> Result<String, Refusal> {
        let written = &self.proxy.dataplane.networking.address;
        let found = self.proxy.world.resolve(written).map(str::to_owned);
        found.ok_or_else(|| {
            Refusal::Invalid(format!(
                "address {written:?} is not an IP address and could not be resolved"
            ))
        })
    }

    fn listener(
        &mut self,
        gateway: &Arc<Resource>,
        RoutedPort { port, outlines }: RoutedPort<'_>,
    ) -> Result<ListenerItem, Refusal> {
        let proxy = self.proxy;
        let listener = message!(envoy_listener::Listener {
            name: gateway_listener(gateway, port.protocol, port.key.port),
            address: socket(&self.ip()?, port.key.port),
            traffic_direction: TrafficDirection::Inbound as i32,
            per_connection_buffer_limit_bytes: u32v(BUFFER_BYTES),
            max_connections_to_accept_per_socket_event: crate::parts::limits::accept_batch(proxy),
            enable_reuse_port: boolv(true),
            listener_filters: port
                .has_proxy_protocol()
                .then(edge::proxy_protocol)
                .into_iter()
                .collect(),
        });
        let mut item = ListenerItem {
            listener,
            chains: self.chains(gateway, port, outlines)?,
            part: ProxyPart::System,
        };
        if !port.listeners.iter().any(|one| one.spec.server_first) {
            item.inspect_tls();
        }
        if !item.chains.is_empty() {
            legacy::edit_chains(proxy, &mut item.chains);
            policies::gateway::edit_listener(
                proxy,
                &mut item,
                &port.key,
                port.is_http(),
                self.matched,
            );
        }
        if port.is_cross_mesh() {
            budget::for_kind(Kind::MeshTrafficPermission, || {
                control_port(proxy, &mut item, (gateway, port), self.matched)
            });
        }
        Ok(item)
    }

    fn chains(
        &mut self,
        gateway: &Resource,
        port: &Port<'_>,
        outlines: &[Outline],
    ) -> Result<Vec<Chain>, Refusal> {
        let mut chains = Vec::new();
        for (listeners, outline) in port.chains().zip(outlines) {
            // Validation makes the listeners of a filter chain agree.
            let Some(first) = listeners.first() else {
                continue;
            };
            let is_unused = !outline.has_hosts && port.has_server_names();
            if is_unused && !port.is_http() {
                continue;
            }
            let mut chain = match self.secure(gateway, port, first) {
                // Its listeners may belong to several teams, so one Secret must not stop all.
                // A chain without filters closes its connections, which keeps them from a wildcard.
                Err(_)
                    if port.has_server_names()
                        && (gateway.label(GATEWAY_API_OWNER).is_some()
                            || needs_stapling(self.proxy, first)) =>
                {
                    chains.push(Chain {
                        filter_chain_match: Some(by_server_name(first)),
                        ..Chain::default()
                    });
                    continue;
                }
                // A listener may be written before its certificate and its routes. That must not
                // stop the others.
                Err(_) if is_unused => continue,
                chain => chain?,
            };
            chain.filters.extend(match &outline.forwarding {
                Forwarding::Requests { table, has_cors } => {
                    Some(self.requests(port, first, table, *has_cors))
                }
                Forwarding::Connections {
                    clusters,
                    connect_attempts,
                } => self.connections(clusters, *connect_attempts),
            });
            chains.push(chain);
        }
        Ok(chains)
    }

    /// A chain without filters, with the match and the TLS of this listener.
    fn secure(
        &mut self,
        gateway: &Resource,
        port: &Port<'_>,
        listener: &Listener<'_>,
    ) -> Result<Chain, Refusal> {
        if port.is_cross_mesh() {
            if self.proxy.mtls().is_none() {
                let message = "mTLS must be enabled for crossMesh-enabled MeshGateways".to_owned();
                return Err(Refusal::Other(GenerateError::Invalid {
                    resource: gateway.key.to_string(),
                    message,
                }));
            }
            let filter_chain_match = Some(message!(FilterChainMatch {
                application_protocols: vec![tls::ALPN.to_owned()],
                ..of_tls()
            }));
            return Ok(Chain {
                filter_chain_match,
                transport_socket: Some(tls::downstream_of_all_meshes(self.proxy.membership)),
                ..Chain::default()
            });
        }
        if !port.has_server_names() {
            return Ok(Chain::default());
        }
        Ok(Chain {
            filter_chain_match: Some(by_server_name(listener)),
            transport_socket: listener
                .spec
                .terminates_tls()
                .then(|| self.certificates.terminate(self.proxy, gateway, listener))
                .transpose()?,
            ..Chain::default()
        })
    }

    fn requests(
        &mut self,
        port: &Port<'_>,
        first: &Listener<'_>,
        table: &Arc<str>,
        has_cors: bool,
    ) -> NetworkFilter {
        self.tables.insert(table.clone());
        let internal = edge::internal_networks(self.proxy, port, first.spec);
        let mut hcm = manager(
            &self.proxy.dataplane.identifying_service(),
            &internal,
            table,
            "",
            Vec::new(),
        );
        edge::face_the_internet(&mut hcm.manager, first.spec);
        crate::parts::web_sockets::accept(self.proxy, &mut hcm);
        if self.proxy.behaviour().is_ikada() {
            crate::parts::http10::accept(self.proxy, &mut hcm);
        }
        crate::parts::limits::raise_gateway(self.proxy, &mut hcm);
        hcm.routes.virtual_hosts.clear();
        if has_cors {
            cors::add_filter(&mut hcm);
        }
        http(hcm)
    }

    /// `None` without backends: Envoy closes the connections of a chain without filters.
    fn connections(
        &self,
        clusters: &[(String, u32)],
        attempts: Option<u32>,
    ) -> Option<NetworkFilter> {
        if clusters.is_empty() {
            return None;
        }

        let mut tcp = tcp_proxy(&self.proxy.dataplane.identifying_service(), "");
        tcp.max_connect_attempts = attempts.and_then(u32v);
        tcp.cluster_specifier = Some(tcp_clusters(clusters));
        Some(NetworkFilter::TcpProxy(Box::new(tcp)))
    }

    /// Encodes a listener. Its routes are resources of their own, so that Envoy changes them
    /// without closing connections.
    fn finish(&mut self, mut item: ListenerItem) {
        for filter in item.chains.iter_mut().flat_map(|chain| &mut chain.filters) {
            let NetworkFilter::Hcm(hcm) = filter else {
                continue;
            };
            let Hcm { manager, routes } = &mut **hcm;
            manager.route_specifier = Some(RouteSpecifier::Rds(message!(Rds {
                config_source: Some(ads()),
                route_config_name: routes.name.clone(),
            })));
            *filter = NetworkFilter::Other(Box::new(network_filter(HCM, manager)));
        }
        // Kuma's TCP listeners wait for the client's first bytes, so the wait is not shortened
        // here.
        let listener = message!(envoy_listener::Listener {
            filter_chains: item.chains.into_iter().map(Chain::finish).collect(),
            ..item.listener
        });
        self.resources
            .push(encoded(type_urls::LISTENER, &listener.name, &listener));
    }
}

fn of_tls() -> FilterChainMatch {
    message!(FilterChainMatch {
        transport_protocol: "tls".to_owned(),
    })
}

fn by_server_name(listener: &Listener<'_>) -> FilterChainMatch {
    let name = Some(&listener.key.hostname).filter(|name| *name != hostname::ANY);
    message!(FilterChainMatch {
        server_names: name.cloned().into_iter().collect(),
        ..of_tls()
    })
}
