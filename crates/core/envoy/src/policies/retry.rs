//! MeshRetry.

use super::{
    OnOutbounds, Outgoing,
    conf::{duration, wrapped},
    gateway::Listening,
    http_route::header,
};
use crate::{
    destination::failover,
    parts::{delivery, resilience},
    policies::outbound_rules::Lookup,
    wire::{
        encode::pack,
        proto::{exact, header_with, string_struct, u32v},
        resources::{Chain, ListenerItem, Protocol},
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::Metadata,
        route::v3::{
            RetryPolicy, Route,
            retry_policy::{
                self, RateLimitedRetryBackOff, RetryBackOff, RetryHostPredicate,
                retry_host_predicate,
            },
            route,
        },
    },
    extensions::retry::host::omit_host_metadata::v3::OmitHostMetadataConfig,
};
use ikada_message::message;
use ikada_model::{
    GoDuration,
    kinds::mesh_retry::{
        BackOff, Conf, Grpc, Http, Predicate, PredicateType, RateLimitedBackOff, ResetHeader,
        ResetHeaderFormat,
    },
    labels::TAG_SERVICE,
    mesh::MeshBehaviour,
};
use ikada_policy::{
    no_effect::is_default_policy,
    provenance::{Layer, Source},
};
use serde_json::{Value, json};

/// The `numRetries` of a mesh's initial policy.
const INITIAL_RETRIES: u32 = 5;

pub(super) const OUTBOUND: OnOutbounds = OnOutbounds::Edits {
    found: Lookup::Context,
    chain: Some(outbound_chain),
    cluster: None,
};

const RETRIES_UNDELIVERED: &str = "A call is retried only if the application has certainly not got \
    it: the connection failed, the stream was refused, or the server's proxy could not deliver it.";
const RETRIES_FIRST_ERROR: &str = "Any request is retried if the application has certainly not got \
    it. An idempotent one, so no POST or PATCH, is also retried after a reset, and after a 502, \
    503 or 504 to its first attempt.";
const RETRIES_ERRORS: &str = "Any request is retried if the application has certainly not got it. \
    An idempotent one, so no POST or PATCH, is also retried after a reset, a 502, a 503 or a 504.";
const RETRIES_UNLISTED: &str = "`retryOn` names no kind of failure, so GatewayError, \
    ConnectFailure and RefusedStream apply as well.";

/// What Envoy gets beyond the fields that the policies set.
pub(super) struct Implied {
    /// The values of the fields that they leave out.
    pub(super) conf: Value,
    /// The conditions that no value of `retryOn` stands for.
    pub(super) note: Option<&'static str>,
}

/// It follows from the retries that these layers generate, and is `None` if there are none.
pub(super) fn implied(
    behaviour: MeshBehaviour,
    protocol: Protocol,
    layers: &[Layer],
) -> Option<Implied> {
    if layers.is_empty() {
        return None;
    }

    let confs = Vec::from_iter(layers.iter().map(|layer| layer.conf.clone()));
    let conf: Conf = super::conf::read(&ikada_policy::merge(&confs));
    let is_initial = has_initial_number(layers, protocol);
    let retries = policy_in_mesh(behaviour, protocol, &conf, is_initial)?;

    let mut fields = json!({"numRetries": 1, "backOff": {"baseInterval": "25ms"}});
    if protocol == Protocol::Grpc {
        let is_default = retries.retry_on == delivery::RETRY_ON_UNDELIVERED;
        if !is_default {
            fields["retryOn"] = json!(["Canceled", "ResourceExhausted", "Unavailable"]);
        }
        return Some(Implied {
            conf: json!({"grpc": fields}),
            note: is_default.then_some(RETRIES_UNDELIVERED),
        });
    }

    let note = if delivery::needs_copy(&retries.retry_on) {
        fields["retryOn"] = json!(["ConnectFailure", "RefusedStream"]);
        Some(if delivery::retries_first_error(&retries) {
            RETRIES_FIRST_ERROR
        } else {
            RETRIES_ERRORS
        })
    } else {
        fields["retryOn"] = json!(["GatewayError", "ConnectFailure", "RefusedStream"]);
        let written = conf.http.as_ref().and_then(|http| http.retry_on.as_ref());
        let is_unlisted = written.is_some_and(|words| words.iter().all(|it| it != "GatewayError"));
        (is_unlisted && retries.retry_on.contains("gateway-error")).then_some(RETRIES_UNLISTED)
    };
    Some(Implied {
        conf: json!({"http": fields}),
        note,
    })
}

/// Edits the filter chain of an outbound.
fn outbound_chain(chain: &mut Chain, outbound: &Outgoing<'_>) {
    let destination = outbound.destination;
    let conf: Conf = outbound.conf().unwrap_or_default();
    let is_tcp = destination.protocol == Protocol::Tcp;
    let attempts = wrapped(conf.tcp.as_ref().and_then(|tcp| tcp.max_connect_attempt));
    for tcp in chain.tcp_proxies_mut() {
        // Kuma ignores the field for other protocols, but it must be able to replace the default.
        if is_tcp || tcp.max_connect_attempts == u32v(resilience::ATTEMPTS) {
            tcp.max_connect_attempts = attempts.or(tcp.max_connect_attempts);
        }
    }
    if is_tcp {
        return;
    }
    for hcm in chain.hcms_mut() {
        for r in hcm.routes_mut() {
            let of_route: Option<Conf> = outbound.conf_of_route(&r.name);
            // A route of a real destination keeps that one's retries where its own conf has none.
            if of_route.is_none() || destination.section_kri.is_some() {
                edit_route(r, outbound, &conf);
            }
            if let Some(conf) = of_route {
                edit_route(r, outbound, &conf);
            }
        }
    }
}

fn edit_route(route: &mut Route, outbound: &Outgoing<'_>, conf: &Conf) {
    let protocol = outbound.destination.protocol;
    let retries = match protocol {
        Protocol::Grpc => conf.grpc.as_ref().and_then(|grpc| grpc.num_retries),
        _ => conf.http.as_ref().and_then(|http| http.num_retries),
    };
    if retries == Some(0) {
        resilience::stop_retrying(route);
    }
    let is_initial = outbound.rules.has_initial_retries;
    set_policy(
        route,
        policy_in_mesh(outbound.behaviour, protocol, conf, is_initial),
    );
}

/// Whether the number of retries in these layers is the unedited one of the mesh's initial policy.
pub(super) fn has_initial_number(layers: &[Layer], protocol: Protocol) -> bool {
    ikada_policy::budget::steps(layers.len());
    let field = match protocol {
        Protocol::Grpc => "/grpc/numRetries",
        _ => "/http/numRetries",
    };
    let strongest = layers
        .iter()
        .rev()
        .find_map(|layer| Some((&layer.source, layer.conf.pointer(field)?)));

    matches!(strongest, Some((Source::Resource(policy), number))
        if is_default_policy(policy) && *number == INITIAL_RETRIES)
}

/// A conf that does not say what to retry gets the conditions of the mesh's defaults.
fn policy_in_mesh(
    behaviour: MeshBehaviour,
    protocol: Protocol,
    conf: &Conf,
    has_initial_number: bool,
) -> Option<RetryPolicy> {
    let mut retries = policy(protocol, conf)?;

    let is_grpc = protocol == Protocol::Grpc;
    let retry_on = if is_grpc {
        conf.grpc.as_ref().and_then(|grpc| grpc.retry_on.as_ref())
    } else {
        conf.http.as_ref().and_then(|http| http.retry_on.as_ref())
    };
    let has_conditions = retry_on.is_some_and(|conditions| !conditions.is_empty())
        || !retries.retriable_headers.is_empty()
        || !retries.retriable_request_headers.is_empty();
    if !behaviour.is_ikada() || has_conditions {
        return Some(retries);
    }

    if is_grpc {
        delivery::set_grpc_conditions(&mut retries);
    } else if has_initial_number && retries.num_retries == u32v(INITIAL_RETRIES) {
        // A policy for one route may have replaced the number of its destination.
        delivery::set_initial_conditions(&mut retries);
    } else {
        delivery::set_default_conditions(&mut retries);
    }
    Some(retries)
}

fn set_policy(r: &mut Route, policy: Option<RetryPolicy>) {
    if let (Some(route::Action::Route(action)), Some(policy)) = (&mut r.action, policy) {
        crate::budget::copy(&policy);
        action.retry_policy = Some(policy);
    }
}

pub(super) fn policy(protocol: Protocol, conf: &Conf) -> Option<RetryPolicy> {
    match protocol {
        Protocol::Http | Protocol::Http2 => conf
            .http
            .as_ref()
            .filter(|http| http.num_retries != Some(0))
            .map(http_policy),
        Protocol::Grpc => conf
            .grpc
            .as_ref()
            .filter(|grpc| grpc.num_retries != Some(0))
            .map(grpc_policy),
        _ => None,
    }
}

/// Envoy needs a base interval, and one that is not above the maximum. The two may come from
/// different policies: then the base counts.
fn retry_back_off(conf: &BackOff) -> RetryBackOff {
    let usual = GoDuration::from_millis(25);
    let base = conf
        .base_interval
        .unwrap_or_else(|| conf.max_interval.map_or(usual, |max| max.min(usual)));
    message!(RetryBackOff {
        base_interval: duration(Some(base)),
        max_interval: duration(conf.max_interval.map(|max| max.max(base))),
    })
}

/// What both protocols say in the same words.
fn common(
    num_retries: Option<u32>,
    per_try_timeout: Option<GoDuration>,
    back_off: Option<&BackOff>,
    limited: Option<&RateLimitedBackOff>,
) -> RetryPolicy {
    message!(RetryPolicy {
        num_retries: wrapped(num_retries),
        per_try_timeout: duration(per_try_timeout),
        retry_back_off: back_off.map(retry_back_off),
        rate_limited_retry_back_off: limited.map(|l| message!(RateLimitedRetryBackOff {
            reset_headers: l.reset_headers.iter().flatten().map(reset_header).collect(),
            max_interval: duration(l.max_interval),
        })),
    })
}

fn reset_header(h: &ResetHeader) -> retry_policy::ResetHeader {
    let format = match h.format {
        ResetHeaderFormat::Seconds => retry_policy::ResetHeaderFormat::Seconds,
        ResetHeaderFormat::UnixTimestamp => retry_policy::ResetHeaderFormat::UnixTimestamp,
    };
    message!(retry_policy::ResetHeader {
        name: h.name.clone(),
        format: format as i32,
    })
}

fn grpc_policy(conf: &Grpc) -> RetryPolicy {
    let mut out = common(
        conf.num_retries,
        conf.per_try_timeout,
        conf.back_off.as_ref(),
        conf.rate_limited_back_off.as_ref(),
    );
    let words: Vec<&str> = conf
        .retry_on
        .iter()
        .flatten()
        .filter_map(|w| match w.as_str() {
            "Canceled" => Some("cancelled"),
            "DeadlineExceeded" => Some("deadline-exceeded"),
            "Internal" => Some("internal"),
            "ResourceExhausted" => Some("resource-exhausted"),
            // Envoy's `unavailable` covers only a status that the server sent. The caller sees the
            // same status for the other conditions.
            "Unavailable" => Some("unavailable,connect-failure,refused-stream,reset,gateway-error"),
            _ => None,
        })
        .collect();
    out.retry_on = if words.is_empty() {
        "cancelled,connect-failure,gateway-error,refused-stream,reset,resource-exhausted,\
         unavailable"
            .to_owned()
    } else {
        words.join(",")
    };
    out
}

fn http_policy(conf: &Http) -> RetryPolicy {
    let mut out = common(
        conf.num_retries,
        conf.per_try_timeout,
        conf.back_off.as_ref(),
        conf.rate_limited_back_off.as_ref(),
    );
    let mut words: Vec<&str> = Vec::new();
    for w in conf.retry_on.iter().flatten() {
        match w.as_str() {
            "5xx" => words.push("5xx"),
            "GatewayError" => words.push("gateway-error"),
            "Reset" => words.push("reset"),
            "Retriable4xx" => words.push("retriable-4xx"),
            "ConnectFailure" => words.push("connect-failure"),
            "EnvoyRatelimited" => words.push("envoy-ratelimited"),
            "RefusedStream" => words.push("refused-stream"),
            "Http3PostConnectFailure" => words.push("http3-post-connect-failure"),
            _ => match (w.strip_prefix("HttpMethod"), w.parse::<u32>()) {
                (Some(method), _) => {
                    let method = exact(&method.to_ascii_uppercase());
                    out.retriable_request_headers
                        .push(header_with(":method", method));
                }
                (None, Ok(code)) => out.retriable_status_codes.push(code),
                (None, Err(_)) => {}
            },
        }
    }
    if words.is_empty() {
        words = vec!["gateway-error", "connect-failure", "refused-stream"];
    }
    if !out.retriable_status_codes.is_empty() {
        words.push("retriable-status-codes");
    }
    out.retriable_headers = conf
        .retriable_response_headers
        .iter()
        .flatten()
        .map(header)
        .collect();
    if !out.retriable_headers.is_empty() {
        words.push("retriable-headers");
    }
    out.retry_on = words.join(",");
    out.retriable_request_headers
        .extend(conf.retriable_request_headers.iter().flatten().map(header));
    for predicate in conf.host_selection.iter().flatten() {
        host_selection(&mut out, predicate);
    }
    out.host_selection_retry_max_attempts = conf.host_selection_max_attempts.unwrap_or(0);
    out
}

fn host_selection(out: &mut RetryPolicy, conf: &Predicate) {
    let predicate = |name: &str, config| {
        message!(RetryHostPredicate {
            name: name.to_owned(),
            config_type: Some(retry_host_predicate::ConfigType::TypedConfig(config)),
        })
    };
    match conf.predicate {
        PredicateType::OmitPreviousHosts => {
            out.retry_host_predicate
                .push(failover::omit_previous_hosts());
        }
        PredicateType::OmitHostsWithTags => {
            let mut tags = conf.tags.clone().unwrap_or_default();
            tags.remove(TAG_SERVICE);
            let metadata = message!(Metadata {
                filter_metadata: [("envoy.lb".to_owned(), string_struct(&tags))].into(),
            });
            let config = message!(OmitHostMetadataConfig {
                metadata_match: Some(metadata),
            });
            out.retry_host_predicate.push(predicate(
                "envoy.retry_host_predicates.omit_host_metadata",
                pack(&config),
            ));
        }
        PredicateType::OmitPreviousPriorities => {
            let attempts = conf.update_frequency.filter(|n| *n >= 0).unwrap_or(2);
            out.retry_priority = Some(resilience::omit_previous_priorities(attempts));
        }
    }
}

/// The routes of a gateway.
pub(super) fn gateway_routes(routes: &mut Vec<Route>, port: &Listening<'_>) {
    let behaviour = port.proxy.behaviour();
    let is_initial = has_initial_number(&port.layers_to_mesh(), Protocol::Http);
    port.edit_routes(routes, |r, conf: &Conf| {
        set_policy(
            r,
            policy_in_mesh(behaviour, Protocol::Http, conf, is_initial),
        )
    });
}

/// Kuma gives the attempts to connect to the first filter chain of a gateway's port alone.
pub(super) fn gateway(item: &mut ListenerItem, port: &Listening<'_>) {
    let attempts = port
        .to_mesh()
        .and_then(|conf| wrapped(super::conf::read::<Conf>(conf).tcp?.max_connect_attempt));
    for tcp in item
        .chains
        .iter_mut()
        .take(1)
        .flat_map(Chain::tcp_proxies_mut)
    {
        tcp.max_connect_attempts = attempts.or(tcp.max_connect_attempts);
    }
}
