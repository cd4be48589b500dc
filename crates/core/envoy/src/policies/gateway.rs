//! What policies do on a builtin gateway. They select its listeners, and their `to` items concern
//! what a listener forwards.

use super::{
    OnOutbounds, Outgoing, POLICIES, Policy,
    circuit_breaker::{self, ChosenLimits},
    conf,
    outbound_rules::Effective,
    sections::{Condition, Section},
};
use crate::{
    destination::{
        Destination,
        spread::{self, Spread},
    },
    view::ProxyView,
    wire::resources::{ClusterItem, ListenerItem, Protocol},
};
use envoy_types::pb::envoy::config::route::v3::Route;
use ikada_model::{Kind, Tags, kinds::mesh_load_balancing_strategy};
use ikada_policy::{
    InboundKey, InboundRule, ListenerKey, Matched, PolicySpec, ToRules, TypedMatch, budget,
    http_route::RULE_MATCHES_HASH_TAG, matching::is_per_host, provenance::Layer,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::{array, sync::Arc};

type Edit<T> = fn(&mut T, &Listening<'_>);

/// What a kind of policies does to a builtin gateway. Replicas share routes, so the edits of those
/// may read only the tags of the proxy.
pub(super) struct OnGateways {
    /// Edits the listener of a port, which does not contain its routes.
    listener: Option<Edit<ListenerItem>>,
    /// Edits some routes of a virtual host.
    routes: Option<Edit<Vec<Route>>>,
    /// Which rules shape the clusters of backends, in the way in which they shape those of
    /// outbounds.
    pub(super) backends: Option<Scope>,
}

impl OnGateways {
    pub(super) const NOTHING: OnGateways = OnGateways {
        listener: None,
        routes: None,
        backends: None,
    };

    pub(super) const fn listener(edit: Edit<ListenerItem>) -> OnGateways {
        OnGateways {
            listener: Some(edit),
            ..OnGateways::NOTHING
        }
    }

    pub(super) const fn routes(self, edit: Edit<Vec<Route>>) -> OnGateways {
        OnGateways {
            routes: Some(edit),
            ..self
        }
    }

    /// Whether it edits a port's listener or anything that the listener routes by.
    pub(super) fn edits_ports(&self) -> bool {
        self.listener.is_some() || self.routes.is_some()
    }

    pub(super) const fn backends(self, scope: Scope) -> OnGateways {
        OnGateways {
            backends: Some(scope),
            ..self
        }
    }
}

/// The policies that count for a backend.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Scope {
    /// Those that select its port.
    Port,
    /// The same, but for a backend that is a resource, those that select any listener.
    PortOrProxy,
    /// The same with its host name in place of the port. A legacy service is taken to speak the
    /// protocol of the listener.
    HostOrProxy,
}

/// One port of a gateway as a kind of policies sees it.
pub(super) struct Listening<'a> {
    pub(super) proxy: &'a ProxyView<'a>,
    pub(super) rules: &'a TypedMatch,
    pub(super) key: &'a InboundKey,
    /// It routes requests rather than connections.
    pub(super) is_http: bool,
}

impl Listening<'_> {
    /// The rules for what comes in, most specific first.
    pub(super) fn inbound(&self) -> Option<&Arc<Vec<InboundRule>>> {
        self.rules.inbound.get(self.key)
    }

    fn rule(&self, element: &Tags) -> Option<&Arc<Value>> {
        Some(
            &self
                .rules
                .gateway
                .by_listener
                .get(self.key)?
                .for_tags(element)?
                .conf,
        )
    }

    /// The conf for everything that it forwards.
    pub(super) fn to_mesh(&self) -> Option<&Value> {
        self.rule(&Tags::new()).map(|conf| &**conf)
    }

    /// The confs from which [`Self::to_mesh`] is merged, weakest first.
    pub(super) fn layers_to_mesh(&self) -> Vec<Layer> {
        let everything = Tags::new();
        let rules = self.rules.gateway.by_listener.get(self.key);
        let rule = rules.and_then(|rules| rules.for_tags(&everything));
        rule.map_or_else(Vec::new, |rule| rule.layers_to(&everything))
    }

    /// Edits each route that has a conf: that of a policy on its MeshHTTPRoute, or else that of the
    /// listener.
    pub(super) fn edit_routes<'r, C: DeserializeOwned + Default>(
        &self,
        routes: impl IntoIterator<Item = &'r mut Route>,
        edit: impl Fn(&mut Route, &C),
    ) {
        if self.rules.policies.is_empty() {
            return;
        }
        for route in routes {
            if let Some(found) = self.rule(&Tags::from([(
                RULE_MATCHES_HASH_TAG.to_owned(),
                route.name.clone(),
            )])) {
                edit(route, &conf::read(found));
            }
        }
    }
}

/// Edits the listener of a port.
pub(crate) fn edit_listener(
    proxy: &ProxyView<'_>,
    item: &mut ListenerItem,
    key: &InboundKey,
    is_http: bool,
    matched: &Matched,
) {
    edit_all(proxy, item, key, is_http, matched, |on| on.listener);
}

/// Edits some routes of a port.
pub(crate) fn edit_routes(
    proxy: &ProxyView<'_>,
    routes: &mut Vec<Route>,
    key: &InboundKey,
    matched: &Matched,
) {
    edit_all(proxy, routes, key, true, matched, |on| on.routes);
}

fn edit_all<T>(
    proxy: &ProxyView<'_>,
    item: &mut T,
    key: &InboundKey,
    is_http: bool,
    matched: &Matched,
    edit_of: fn(&OnGateways) -> Option<Edit<T>>,
) {
    for policy in POLICIES {
        if let Some(edit) = edit_of(&policy.gateway) {
            budget::for_kind(policy.kind, || {
                edit(
                    item,
                    &Listening {
                        proxy,
                        rules: matched.of(policy.kind),
                        key,
                        is_http,
                    },
                )
            });
        }
    }
}

/// Returns what the `to` items of a kind set for a port, or for each of its hosts if they differ.
pub(super) fn forwarded(kind: Kind, matched: &Matched, port: &InboundKey) -> Vec<Section> {
    let all = matched.of(kind);
    let everything = Tags::new();
    let section = |condition, rules: &Arc<ToRules>| {
        let layers = rules.for_tags(&everything)?.layers_to(&everything);
        Some(Section::new(kind, condition, layers))
    };
    let mut specs = all
        .policies
        .iter()
        .filter_map(|one| one.view::<PolicySpec>());
    if !is_per_host(kind) || specs.all(|spec| spec.target_ref.tags.is_empty()) {
        let rules = all.gateway.by_listener.get(port);
        return Vec::from_iter(rules.and_then(|rules| section(Condition::Forwarded, rules)));
    }
    let listeners = all.gateway.by_listener_and_hostname.iter();
    listeners
        .filter(|(key, _)| key.listener == *port)
        .filter_map(|(key, rules)| {
            let host = json!({"type": "Exact", "name": "host", "value": key.hostname});
            section(Condition::Requests(json!([{"headers": [host]}])), rules)
        })
        .collect()
}

/// The rules of one kind that count for a backend of a listener.
pub(super) fn rules_of_backend<'m>(
    policy: &Policy,
    matched: &'m Matched,
    listener: &ListenerKey,
    destination: &Destination,
) -> Option<&'m ToRules> {
    let all = matched.of(policy.kind);
    let rules: &Arc<ToRules> = match (policy.gateway.backends?, &destination.section_kri) {
        (Scope::PortOrProxy | Scope::HostOrProxy, Some(_)) => &all.to,
        (Scope::HostOrProxy, None) => all.gateway.by_listener_and_hostname.get(listener)?,
        (Scope::Port | Scope::PortOrProxy, _) => all.gateway.by_listener.get(&listener.listener)?,
    };
    Some(&**rules)
}

/// What policies say about one backend of one listener.
pub(crate) struct BackendPolicies(Effective);

impl BackendPolicies {
    pub(crate) fn of(
        mesh: &str,
        matched: &Matched,
        listener: &ListenerKey,
        destination: &Destination,
    ) -> Self {
        let conf = |i: usize| {
            let policy = &POLICIES[i];
            let rules = rules_of_backend(policy, matched, listener, destination)?;
            budget::for_kind(policy.kind, || {
                match (&destination.section_kri, policy.lookup()?) {
                    (None, _) => Some(rules.for_service(destination.label())?.conf.clone()),
                    (Some(kri), lookup) => lookup.rule(rules, kri, mesh)?.conf.first().cloned(),
                }
            })
        };
        BackendPolicies(Effective {
            confs: array::from_fn(conf),
            routes: None,
            has_initial_retries: false,
            chosen_limits: Policy::of(Kind::MeshCircuitBreaker)
                .and_then(|policy| rules_of_backend(policy, matched, listener, destination))
                .and_then(|rules| ChosenLimits::of(rules, destination, mesh)),
        })
    }

    /// Edits the cluster. A legacy service keeps what legacy policies set where a kind says
    /// nothing. `client`: the gateway's tags, as a header.
    pub(crate) fn edit_cluster(
        &self,
        proxy: &ProxyView<'_>,
        item: &mut ClusterItem,
        destination: &Destination,
        client: &str,
    ) {
        let is_legacy = destination.kri.is_none();
        for (kind, policy) in POLICIES
            .iter()
            .enumerate()
            .filter(|(kind, _)| !is_legacy || self.0.confs[*kind].is_some())
        {
            let (
                Some(scope),
                OnOutbounds::Edits {
                    cluster: Some(edit),
                    ..
                },
            ) = (policy.gateway.backends, &policy.outbound)
            else {
                continue;
            };
            let protocol = match item.http {
                // A cluster of a TCP route gets no HTTP options, even if the service speaks HTTP.
                None => Protocol::Tcp,
                Some(_) if is_legacy && scope == Scope::HostOrProxy => Protocol::Http,
                Some(_) => destination.protocol,
            };
            let destination = &Destination {
                protocol,
                ..destination.clone()
            };
            budget::for_kind(policy.kind, || {
                edit(
                    item,
                    &Outgoing {
                        kind,
                        destination,
                        rules: &self.0,
                        mesh: proxy.mesh_name,
                        behaviour: proxy.behaviour(),
                        client,
                        reporter: None,
                    },
                )
            });
        }
        circuit_breaker::budget_retries(proxy, item, self.0.chosen_limits, false);
    }

    /// How the gateway groups the endpoints; `None` where no policy says anything about it.
    pub(crate) fn spread(
        &self,
        proxy: &ProxyView<'_>,
        matched: &Matched,
        destination: &Destination,
    ) -> Option<Spread> {
        let kind = Kind::MeshLoadBalancingStrategy;
        let found = POLICIES
            .iter()
            .zip(&self.0.confs)
            .find(|(policy, _)| policy.kind == kind)?
            .1
            .as_deref()?;
        let conf: mesh_load_balancing_strategy::Conf = budget::for_kind(kind, || conf::read(found));
        Some(
            Spread::of(
                proxy,
                &spread::whereabouts(proxy, matched.of(kind)),
                conf.locality_awareness.as_ref(),
            )
            .towards(proxy, destination),
        )
    }
}
