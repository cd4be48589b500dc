//! MeshAccessLog.

mod entry;

use super::{
    Added, OnOutbounds, Outgoing, conf, gateway::Listening, outbound_rules::Lookup,
    reporter::Reporter,
};
use crate::{
    destination::Target,
    view::ProxyView,
    wire::{
        encode::pack,
        proto::{boolv, exact, inline_text},
        resources::{Chain, ListenerItem, NetworkFilter, ProxyPart, ResourceSet, http_filter},
    },
};
use entry::{Traffic, entry};
use envoy_types::pb::{
    envoy::{
        config::accesslog::v3::{
            AccessLog, AccessLogFilter, ExtensionFilter, MetadataFilter,
            access_log_filter::FilterSpecifier, extension_filter,
        },
        extensions::{
            access_loggers::filters::cel::v3::ExpressionFilter, filters::http::lua::v3::Lua,
        },
        r#type::matcher::v3::{
            MetadataMatcher, ValueMatcher, metadata_matcher,
            value_matcher::{MatchPattern as ValuePattern, NullMatch},
        },
    },
    google::protobuf::{Struct, Value, value},
};
use ikada_message::message;
use ikada_model::{
    Kri, Match, MatchType,
    kinds::mesh_access_log::{Backend, Conf},
    labels::TAG_SERVICE,
};
use ikada_policy::{InboundKey, PolicySpec, TypedMatch};
use std::collections::BTreeMap;

pub(super) const OUTBOUND: OnOutbounds = OnOutbounds::Edits {
    found: Lookup::Context,
    chain: Some(outbound_chain),
    cluster: None,
};

/// Policies call traffic so that does not go to a service.
const PASS_THROUGH: &str = "pass_through";
const LUA: &str = "envoy.filters.http.lua";
/// Where requests carry the identifier of their route, and under which key.
const ROUTES: &str = "kuma.routes";
const ROUTE: &str = "route_kri";
/// Routes have the identifier in their metadata, which loggers cannot read. The text is part of
/// what is compared with Kuma's listeners.
pub const SCRIPT: &str = "function envoy_on_request(handle)
  local meta = handle:metadata():get(\"route_kri\")
  if meta ~= nil then
    handle:streamInfo():dynamicMetadata():set(\"kuma.routes\", \"route_kri\", meta)
  end
end
";

/// Inbounds, and outgoing traffic that goes around outbounds.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    if rules.policies.is_empty() {
        return;
    }
    let reporter = Reporter::new(proxy, rules, &TypedMatch::default());
    let around = ["ipv4", "ipv6"].map(|family| proxy.naming.passthrough("outbound", family));
    for item in set.listeners.values_mut() {
        let name = item.listener.name.clone();
        if let ProxyPart::Inbound(key, protocol) = &item.part {
            let traffic = Traffic {
                reporter: &reporter,
                source: "unknown",
                destination: &reporter.service,
                direction: "INBOUND",
                http: protocol.is_http(),
            };
            // Each of them speaks for itself.
            let rules = rules.inbound.get(key).map_or(&[][..], |r| r.as_slice());
            let entries: Vec<AccessLog> = rules
                .iter()
                .flat_map(|rule| {
                    entries(&conf::read(&rule.conf.tree()), &traffic, || {
                        rule.r#match.as_ref().and_then(of_client)
                    })
                })
                .collect();
            item.chains
                .iter_mut()
                .for_each(|chain| add(chain, &entries));
            if rules
                .iter()
                .any(|rule| rule.r#match.as_ref().is_some_and(|m| m.sni.is_some()))
            {
                item.inspect_tls();
            }
        } else if around.contains(&name)
            || name.starts_with("direct_access_")
            || name == ikada_first_use::listed::NAME
        {
            let Some(rule) = rules.to.for_service(PASS_THROUGH) else {
                continue;
            };
            let destination = if around.contains(&name) {
                "external"
            } else {
                &name
            };
            let traffic = Traffic {
                reporter: &reporter,
                source: &reporter.service,
                destination,
                direction: "OUTBOUND",
                http: false,
            };
            let entries = entries(&conf::read(&rule.conf), &traffic, || None);
            item.chains
                .iter_mut()
                .for_each(|chain| add(chain, &entries));
        }
    }
}

/// Connections through a zone proxy are logged when they begin, too: they last long.
pub(super) fn zone_listener(
    proxy: &ProxyView<'_>,
    chains: &mut [Chain],
    key: &InboundKey,
    matched: &TypedMatch,
) {
    let Some(rules) = matched.inbound.get(key).filter(|rules| !rules.is_empty()) else {
        return;
    };
    let reporter = Reporter::new(proxy, matched, &TypedMatch::default());
    let traffic = Traffic {
        reporter: &reporter,
        source: "unknown",
        destination: "unknown",
        direction: "UNSPECIFIED",
        http: false,
    };
    let all: Vec<_> = rules
        .iter()
        .flat_map(|rule| {
            entries(&conf::read(&rule.conf.tree()), &traffic, || {
                rule.r#match.as_ref().and_then(of_client)
            })
        })
        .collect();
    for chain in chains {
        add(chain, &all);
        chain.tcp_proxies_mut().for_each(|tcp| {
            tcp.access_log_options
                .get_or_insert_default()
                .flush_access_log_on_connected = true
        });
    }
}

/// The clusters of the collectors that some listener logs to.
pub(super) fn clusters(proxy: &ProxyView<'_>, to: &mut Added<'_>, rules: &TypedMatch) {
    if rules.policies.is_empty() {
        return;
    }
    let reporter = Reporter::new(proxy, rules, &TypedMatch::default());
    let mut specs = rules
        .policies
        .iter()
        .filter_map(|policy| policy.view::<PolicySpec>());
    let may_log_later = to.set.has_catalogue && specs.any(|spec| !spec.to.is_empty());
    for (name, target) in reporter.collectors.values() {
        if !may_log_later && !to.set.listeners_mention(name) {
            continue;
        }
        to.dynamic.relays.add(target.relay.as_ref(), "logs", None);
        to.set.add_cluster(target.otlp_cluster(proxy, name));
    }
}

/// Logs each request or connection of a chain as one line of text, as a TrafficLog does.
pub(super) fn add_lines(
    chain: &mut Chain,
    backend: &Backend,
    reporter: &Reporter,
    destination: &str,
    direction: &'static str,
) {
    let http = chain.hcms_mut().next().is_some();
    add(
        chain,
        entry::line(
            backend,
            &Traffic {
                reporter,
                source: &reporter.service,
                destination,
                direction,
                http,
            },
        )
        .as_slice(),
    );
}

fn entries(
    conf: &Conf,
    traffic: &Traffic<'_>,
    filter: impl Fn() -> Option<AccessLogFilter>,
) -> Vec<AccessLog> {
    let all = conf
        .backends
        .iter()
        .flatten()
        .filter_map(|backend| entry(backend, traffic));
    all.map(|log| {
        message!(AccessLog {
            filter: filter(),
            ..log
        })
    })
    .collect()
}

fn add(chain: &mut Chain, entries: &[AccessLog]) {
    entries.iter().for_each(crate::budget::copy_packed);
    for filter in &mut chain.filters {
        match filter {
            NetworkFilter::Hcm(hcm) => hcm.manager.access_log.extend_from_slice(entries),
            NetworkFilter::TcpProxy(tcp) => tcp.access_log.extend_from_slice(entries),
            NetworkFilter::Other(_) => {}
        }
    }
}

/// Traffic of the clients that a match is about.
fn of_client(m: &Match) -> Option<AccessLogFilter> {
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let id = m.spiffe_id.as_ref().map(|id| match id.kind {
        MatchType::Exact => format!(
            "connection.uri_san_peer_certificate == {}",
            quoted(&id.value)
        ),
        MatchType::Prefix => format!(
            "connection.uri_san_peer_certificate.startsWith({})",
            quoted(&id.value)
        ),
    });
    let sni = m
        .sni
        .as_ref()
        .map(|sni| format!("connection.requested_server_name == {}", quoted(&sni.value)));
    let all: Vec<String> = id.into_iter().chain(sni).collect();
    let config = extension_filter::ConfigType::TypedConfig(pack(&message!(ExpressionFilter {
        expression: all.join(" && "),
    })));
    let filter = message!(ExtensionFilter {
        name: "envoy.access_loggers.extension_filters.cel".to_owned(),
        config_type: Some(config),
    });
    (!all.is_empty()).then_some(message!(AccessLogFilter {
        filter_specifier: Some(FilterSpecifier::ExtensionFilter(filter)),
    }))
}

/// Requests of one route, or those of none that has a conf of its own.
fn of_route(route: Option<&str>) -> AccessLogFilter {
    let pattern = match route {
        Some(kri) => ValuePattern::StringMatch(exact(kri)),
        None => ValuePattern::NullMatch(message!(NullMatch {})),
    };
    let key = message!(metadata_matcher::PathSegment {
        segment: Some(metadata_matcher::path_segment::Segment::Key(
            ROUTE.to_owned(),
        )),
    });
    let matcher = message!(MetadataMatcher {
        filter: ROUTES.to_owned(),
        path: vec![key],
        value: Some(message!(ValueMatcher {
            match_pattern: Some(pattern),
        })),
    });
    let filter = message!(MetadataFilter {
        matcher: Some(matcher),
        match_if_key_not_found: boolv(route.is_none()),
    });
    message!(AccessLogFilter {
        filter_specifier: Some(FilterSpecifier::MetadataFilter(filter)),
    })
}

fn outbound_chain(chain: &mut Chain, outbound: &Outgoing<'_>) {
    let Some(reporter) = outbound.reporter else {
        return;
    };
    let (destination, is_real) = match &outbound.destination.target {
        Target::Resource { resource, .. } => (resource.name(), true),
        Target::Legacy { tags } => (tags.get(TAG_SERVICE).map_or("", String::as_str), false),
    };
    let http = outbound.destination.protocol.is_http();
    let traffic = Traffic {
        reporter,
        source: &reporter.service,
        destination,
        direction: "OUTBOUND",
        http,
    };
    let by_route = is_real && http;
    let mut all = entries(&outbound.conf().unwrap_or_default(), &traffic, || {
        by_route.then(|| of_route(None))
    });
    if by_route {
        let confs = confs_of_routes(chain, outbound);
        for (route, conf) in &confs {
            all.extend(entries(conf, &traffic, || Some(of_route(Some(route)))));
        }
        tell_routes(chain, &confs);
    }
    add(chain, &all);
}

/// What is said of single routes, by their identifiers.
fn confs_of_routes(chain: &mut Chain, outbound: &Outgoing<'_>) -> BTreeMap<String, Conf> {
    let Some(rules) = outbound
        .rules
        .routes
        .as_ref()
        .map(|lists| lists.at(outbound.kind))
    else {
        return BTreeMap::new();
    };
    let own = |name: &str| {
        let kri = Kri::parse_existing(name, |kri| {
            rules.resource.contains_key(&kri.without_section())
        })
        .ok()?;
        let rule = rules
            .resource
            .get(&kri)
            .or_else(|| rules.resource.get(&kri.without_section()))?;
        Some((name.to_owned(), conf::read(rule.first())))
    };
    chain
        .hcms_mut()
        .flat_map(|hcm| hcm.routes_mut())
        .filter_map(|route| own(&route.name))
        .collect()
}

/// Has requests carry the identifier of their route, where that has a conf: also one without
/// backends, as they are not logged with the others.
fn tell_routes(chain: &mut Chain, confs: &BTreeMap<String, Conf>) {
    if confs.is_empty() {
        return;
    }
    for hcm in chain.hcms_mut() {
        for route in hcm.routes_mut().filter(|r| confs.contains_key(&r.name)) {
            let kri = message!(Value {
                kind: Some(value::Kind::StringValue(route.name.clone())),
            });
            let fields = message!(Struct {
                fields: [(ROUTE.to_owned(), kri)].into(),
            });
            route
                .metadata
                .get_or_insert_default()
                .filter_metadata
                .insert(LUA.to_owned(), fields);
        }
        let script = inline_text(SCRIPT);
        hcm.manager.http_filters.insert(
            0,
            http_filter(
                LUA,
                &message!(Lua {
                    default_source_code: Some(script),
                }),
            ),
        );
    }
}

/// The listener of a gateway logs once for `to`, and once for each of its inbound rules.
pub(super) fn gateway(item: &mut ListenerItem, port: &Listening<'_>) {
    if port.rules.policies.is_empty() {
        return;
    }
    let reporter = Reporter::new(port.proxy, port.rules, &TypedMatch::default());
    let forwarded = Traffic {
        reporter: &reporter,
        source: &reporter.service,
        destination: "*",
        direction: "OUTBOUND",
        http: port.is_http,
    };
    let incoming = Traffic {
        source: "unknown",
        destination: &reporter.service,
        direction: "INBOUND",
        ..forwarded
    };
    let mut all = port
        .to_mesh()
        .map(|conf| entries(&conf::read(conf), &forwarded, || None))
        .unwrap_or_default();
    for rule in port.inbound().into_iter().flat_map(|rules| rules.iter()) {
        all.extend(entries(&conf::read(&rule.conf.tree()), &incoming, || {
            rule.r#match.as_ref().and_then(of_client)
        }));
    }
    item.chains.iter_mut().for_each(|chain| add(chain, &all));
}
