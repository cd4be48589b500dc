//! Decides where each filter chain of a gateway sends its traffic.

use super::{
    backends::{Backend, Backends},
    encoding::{EncodedTable, Encoder, ListenerHost, Summary},
    legacy::Legacy,
    reuse::Traced,
    route_index::{Effect, HostRules, RouteIndex},
    table::{route_kind, virtual_hosts},
};
use crate::{
    context::{GenerateError, Generated},
    memo::inputs::Input,
    policies::{global_rate_limit::gateway::PortLimits, matching},
    view::{ProxyView, Refusal},
    wire::naming::gateway_listener,
};
use ikada_model::{Kind, Resource, Tags, kinds::mesh_gateway::MeshGateway};
use ikada_policy::{
    MatchOptions, Matched, Proxy, budget,
    gateway::{Listener, Port, hostname, ports},
};
use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

/// All that a filter chain depends on of its routes. Most edits of routes leave it as it is.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Outline {
    pub(super) has_hosts: bool,
    pub(super) forwarding: Forwarding,
}

#[derive(PartialEq, Eq, Hash)]
pub(super) enum Forwarding {
    Requests {
        /// The name of the route configuration.
        table: Arc<str>,
        has_cors: bool,
    },
    Connections {
        /// Each has its weight.
        clusters: Vec<(String, u32)>,
        connect_attempts: Option<u32>,
    },
}

/// The routes of all ports.
#[derive(Default)]
pub(super) struct Routing {
    /// It has the filter chains of each port, in their order.
    pub(super) outlines: Arc<Vec<Vec<Outline>>>,
    pub(super) backends: Arc<Vec<Arc<Backend>>>,
    /// The bytes that it holds, about.
    pub(super) weight: usize,
    index: RouteIndex,
    /// The key has the kind of the routes and the name of their configuration.
    tables: BTreeMap<(Kind, Arc<str>), Traced<EncodedTable>>,
}

/// The ports of a MeshGateway on this proxy.
pub(super) fn ports_of<'g>(
    proxy: &ProxyView<'_>,
    gateway: &'g Resource,
) -> Result<Vec<Port<'g>>, Refusal> {
    let spec = gateway
        .view::<MeshGateway>()
        .ok_or_else(|| Refusal::Other(GenerateError::unreadable(gateway)))?;
    Ok(budget::for_kind(Kind::MeshGateway, || {
        ports(spec, proxy.dataplane)
    }))
}

impl Routing {
    /// `old` must be of the same MeshGateway and the same policies, apart from the routes.
    /// `matched` need not have the MeshHTTPRoutes.
    pub(super) fn new(
        proxy: &ProxyView<'_>,
        gateway: Option<&Arc<Resource>>,
        matched: &Matched,
        mut old: Routing,
    ) -> Result<Routing, Refusal> {
        let dataplane = proxy.context.dataplane;
        let Some((gateway, selected)) = gateway.zip(Proxy::served_by(dataplane, gateway)) else {
            return Ok(Routing::default());
        };
        let ports = ports_of(proxy, gateway)?;
        proxy
            .world
            .note(Input::All(Kind::MeshTCPRoute, proxy.mesh_name.into()));
        budget::for_kind(Kind::MeshHTTPRoute, || old.index.follow(proxy, &selected));
        let effect = old.index.effect();
        let options = MatchOptions {
            include_shadow: proxy.context.include_shadow,
            ..Default::default()
        };
        let all =
            (effect == Effect::Unknown).then(|| matching::matched(proxy, dataplane, &options));
        let mut builder = Builder {
            proxy,
            gateway,
            matched: all.as_ref().unwrap_or(matched),
            effect,
            old,
            tables: BTreeMap::new(),
            summary: Summary::default(),
        };
        let outlines = ports.iter().map(|port| builder.port(port));
        let outlines = outlines.collect::<Result<Vec<_>, _>>()?;
        Ok(Routing {
            outlines: Arc::new(outlines),
            backends: Arc::new(builder.summary.backends),
            weight: builder.summary.weight + builder.old.index.weight(),
            index: builder.old.index,
            tables: builder.tables,
        })
    }

    pub(super) fn resources(&self) -> impl Iterator<Item = &Generated> {
        self.tables.values().map(|table| &table.value.resource)
    }
}

struct Builder<'p, 'a> {
    proxy: &'p ProxyView<'a>,
    gateway: &'p Resource,
    matched: &'p Matched,
    effect: Effect,
    /// Its index is up to date.
    old: Routing,
    tables: BTreeMap<(Kind, Arc<str>), Traced<EncodedTable>>,
    summary: Summary,
}

impl Builder<'_, '_> {
    fn port(&mut self, port: &Port<'_>) -> Result<Vec<Outline>, Refusal> {
        let proxy = self.proxy;
        let is_indexed = port.is_http() && self.effect == Effect::Routes;
        let kind = if is_indexed {
            Kind::MeshHTTPRoute
        } else {
            route_kind(port, self.matched)
        };
        let older: Vec<&Arc<Resource>> = if kind == Kind::MeshGatewayRoute {
            proxy.world.list_in(kind, proxy.mesh_name).collect()
        } else {
            Vec::new()
        };
        let of_port: HashSet<&str> = port.hostnames().collect();
        let legacy = Legacy::of(proxy, &port.listeners);
        let encoder = Encoder {
            port,
            matched: self.matched,
            legacy: &legacy,
            limits: budget::for_kind(Kind::MeshGlobalRateLimit, || {
                PortLimits::of(proxy, self.matched.of(Kind::MeshGlobalRateLimit), &port.key)
            }),
        };
        let outlines = port.chains().map(|listeners| {
            let mut hosts = Vec::new();
            if is_indexed {
                for listener in listeners {
                    let found = self.old.index.hosts(&listener.key, &of_port);
                    hosts.extend(
                        found
                            .into_iter()
                            .map(|host| ListenerHost { listener, host }),
                    );
                }
            } else {
                let found = virtual_hosts(kind, port, listeners, self.matched, &older);
                hosts.extend(found.into_iter().map(|host| ListenerHost {
                    listener: host.listener,
                    host: Arc::new(HostRules {
                        name: host.name.into(),
                        rules: host.rules,
                    }),
                }));
            }
            let forwarding = if port.is_http() {
                self.requests(&encoder, kind, listeners, &hosts)?
            } else {
                self.connections(&legacy, &hosts)?
            };
            Ok(Outline {
                has_hosts: !hosts.is_empty(),
                forwarding,
            })
        });
        budget::for_kind(kind, || outlines.collect())
    }

    fn requests(
        &mut self,
        encoder: &Encoder<'_>,
        kind: Kind,
        listeners: &[Listener<'_>],
        hosts: &[ListenerHost<'_>],
    ) -> Result<Forwarding, Refusal> {
        let port = encoder.port;
        let server_name = listeners
            .first()
            .filter(|_| port.has_server_names())
            .map_or(hostname::ANY, |first| first.key.hostname.as_str());
        let listener = gateway_listener(self.gateway, port.protocol, port.key.port);
        let table: Arc<str> = format!("{listener}:{server_name}").into();
        let key = (kind, table.clone());
        let made = Traced::renew(
            self.proxy,
            self.old.tables.remove(&key),
            |old| old.is_of(hosts),
            |proxy, old| encoder.table(proxy, &table, listeners, hosts, old),
        )?;
        let has_cors = made.value.summary.has_cors;
        self.summary.add(&made.value.summary);
        self.tables.insert(key, made);
        Ok(Forwarding::Requests { table, has_cors })
    }

    fn connections(
        &mut self,
        legacy: &Legacy<'_>,
        hosts: &[ListenerHost<'_>],
    ) -> Result<Forwarding, Refusal> {
        let rules = hosts
            .iter()
            .flat_map(|one| one.host.rules.iter().map(|rule| (one.listener, &**rule)));
        let mut backends = Backends::new(legacy);
        let mut shares = backends.split(self.proxy, rules, false)?;
        self.summary.backends.extend(backends.into_list());
        // Envoy's TCP proxy rejects a weight of 0.
        shares.retain(|share| share.weight > 0);
        let destinations: Vec<&Tags> = shares.iter().map(|share| &*share.tags).collect();
        let attempts = hosts
            .iter()
            .find_map(|host| legacy.connect_attempts(host.listener, &destinations));
        Ok(Forwarding::Connections {
            connect_attempts: attempts.map(|attempts| attempts.value),
            clusters: shares
                .into_iter()
                .map(|share| (share.cluster, share.weight))
                .collect(),
        })
    }
}
