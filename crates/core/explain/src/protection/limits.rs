//! Examines local and global rate limits.

use super::{
    cache::ExtraInput,
    chains::{verdict, virtual_hosts},
    flaw::{Flaw, Obstacle, Outcome},
    inspection::{Applied, Inspection, Port, for_all_traffic, key_of, unless_wide},
    intent::{confs, is_switched_off, read, targets},
};
use crate::reader::{FilterConfig, forwards, route_rates};
use envoy_types::pb::envoy::config::route::v3::Route;
use ikada_api_types::explain::Verdict;
use ikada_model::{
    Dataplane, Kind, Resource, TargetRefKind,
    kinds::{
        mesh_global_rate_limit::{self, Server},
        mesh_rate_limit::{self, Local, Rate},
        rate_limit::RateLimit,
    },
};
use ikada_policy::{PolicySpec, matching::is_per_host, merge};
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc};

/// Whether a MeshGlobalRateLimit has a limit for a header value that no request can have.
pub(super) fn has_odd_value(policy: &Resource) -> bool {
    let is_odd = |value: &str| value.trim_ascii() != value || value.contains(['\r', '\n', '\0']);
    policy.kind() == Kind::MeshGlobalRateLimit
        && confs(policy).any(|conf| {
            header_values(&read(&conf))
                .iter()
                .any(|(_, value)| is_odd(value))
        })
}

/// The names and values of the headers that have limits.
fn header_values(conf: &mesh_global_rate_limit::Conf) -> BTreeSet<(&str, &str)> {
    let lists = conf.http.iter().flat_map(|http| &http.ratelimit_on_request);
    lists
        .flatten()
        .flat_map(|header| header.limits.iter().map(|it| (&*header.name, &*it.value)))
        .collect()
}

/// What one policy, or all policies of a port together, say about one limit.
#[derive(Default)]
struct Limit {
    is_off: bool,
    rate: Option<Rate>,
    has_header_rates: bool,
}

impl Limit {
    fn local(conf: &Value) -> Local {
        read::<mesh_rate_limit::Conf>(conf)
            .local
            .unwrap_or_default()
    }

    fn of_requests(conf: &Value) -> Option<Limit> {
        Limit::local(conf).http.map(|http| Limit {
            is_off: http.disabled == Some(true),
            rate: http.request_rate,
            has_header_rates: false,
        })
    }

    fn of_connections(conf: &Value) -> Option<Limit> {
        Limit::local(conf).tcp.map(|tcp| Limit {
            is_off: tcp.disabled == Some(true),
            rate: tcp.connection_rate,
            has_header_rates: false,
        })
    }

    fn global(conf: mesh_global_rate_limit::Conf) -> Limit {
        let has_header_rates = !header_values(&conf).is_empty();
        Limit {
            has_header_rates,
            is_off: is_switched_off(&conf),
            rate: conf.http.and_then(|http| http.request_rate),
        }
    }

    fn has_rate(&self) -> bool {
        self.rate.is_some() || self.has_header_rates
    }

    /// The outcome of a policy's limit, given the merged one and whether the port has the filter.
    fn outcome(&self, policy: &Resource, merged: &Limit, has_filter: bool) -> Outcome {
        let rates = self.rate.as_ref().zip(merged.rate.as_ref());
        if merged.is_off || rates.is_some_and(|(own, used)| is_looser(used, own)) {
            Outcome::Exempt(Flaw::Overridden)
        } else if has_filter {
            Outcome::Holds
        } else if !merged.has_rate() {
            unless_wide(policy, Flaw::NoRate)
        } else {
            Outcome::Fails(Flaw::NoFilter)
        }
    }
}

/// The conf that counts for a policy's traffic on a port. On a gateway, a policy for one route does
/// not take its place. One for other hosts does, unless each host has its own limits.
fn merged(inspection: &Inspection<'_, '_>, subject: &Applied<'_>, port: &Port<'_>) -> Arc<Value> {
    let kind = subject.policy.kind();
    if port.inbound.is_some() {
        return inspection.merged(kind, port);
    }
    let covers = |other: &&Applied<'_>| {
        let spec = other.policy.view::<PolicySpec>();
        let is_for_route =
            spec.is_some_and(|it| it.target_ref.kind == TargetRefKind::MeshHTTPRoute);
        let theirs = &other.selection.gateway_listeners;
        let own = subject.selection.gateway_listeners.iter();
        let has_hosts = if is_per_host(kind) {
            own.filter(|host| host.listener == port.key)
                .all(|host| theirs.contains(host))
        } else {
            theirs.iter().any(|host| host.listener == port.key)
        };
        other.policy.key == subject.policy.key
            || (other.policy.kind() == kind && has_hosts && !is_for_route)
    };
    let covering = inspection.applied.iter().filter(covers);
    let confs: Vec<_> = covering
        .flat_map(|it| for_all_traffic(it.policy, port))
        .collect();
    merge(&confs)
}

/// Whether this many requests in this many nanoseconds are more than a rate allows.
fn exceeds(requests: u32, nanos: i64, rate: &Rate) -> bool {
    i128::from(requests) * i128::from(rate.interval.nanos())
        > i128::from(rate.num) * i128::from(nanos)
}

fn is_looser(rate: &Rate, other: &Rate) -> bool {
    exceeds(rate.num, rate.interval.nanos(), other)
}

/// The lowest rate that a policy sets for certain clients.
fn rate_of_clients(policy: &Resource) -> Option<Rate> {
    if let Some(legacy) = policy.view::<RateLimit>() {
        return legacy.conf.successor().local?.http?.request_rate;
    }
    let rules = policy.view::<PolicySpec>()?.rules.iter();
    rules
        .filter(|rule| !rule.matches.is_empty())
        .filter_map(|rule| Limit::of_requests(&rule.default.tree())?.rate)
        .reduce(|a, b| if is_looser(&a, &b) { b } else { a })
}

/// Whether a port has a local limit of at most this rate: on the route for all clients of an
/// inbound, or else on any route.
fn limits_requests(
    inspection: &Inspection<'_, '_>,
    port: &Port<'_>,
    rate: Option<&Rate>,
    is_for_all: bool,
) -> Result<bool, Obstacle> {
    let is_limited = |route: &Route| {
        route_rates(route).any(|(tokens, nanos)| rate.is_none_or(|it| !exceeds(tokens, nanos, it)))
    };
    let mut needs_limit = false;
    for chain in &port.chains {
        for host in virtual_hosts(inspection.config, chain)? {
            let routes = &host.routes;
            needs_limit |= forwards(host);
            let has_limit = if is_for_all && port.inbound.is_some() {
                routes.last().is_some_and(is_limited)
            } else {
                routes.iter().any(is_limited)
            };
            if has_limit
                && chain
                    .enabled_filters()
                    .any(|it| matches!(it, FilterConfig::HttpLocalRateLimit))
            {
                return Ok(true);
            }
        }
    }
    Ok(!needs_limit)
}

pub(super) fn local(
    inspection: &Inspection<'_, '_>,
    subject: &Applied<'_>,
    port: &Port<'_>,
) -> Result<Vec<Outcome>, Obstacle> {
    let policy = subject.policy;
    let mut all = Vec::new();
    let has_targets = port.inbound.is_some() && !targets(policy).is_empty();
    if has_targets || policy.kind() == Kind::RateLimit {
        all.push(if !port.is_http() {
            inspection.not_http(subject, port)
        } else if has_targets && port.why_open() == Some(Flaw::NoCertificate) {
            Outcome::Fails(Flaw::NoCertificate)
        } else if limits_requests(inspection, port, rate_of_clients(policy).as_ref(), false)? {
            Outcome::Holds
        } else if limits_requests(inspection, port, None, false)? {
            Outcome::Exempt(Flaw::Overridden)
        } else {
            Outcome::Fails(Flaw::NoFilter)
        });
    }
    let own = for_all_traffic(policy, port);
    if own.is_empty() && all.is_empty() {
        return Ok(vec![unless_wide(policy, Flaw::WrongList)]);
    }
    let own = merge(&own);
    let merged = merged(inspection, subject, port);
    let of_connections = Limit::of_connections(&own).filter(|limit| !limit.is_off);
    if let Some(limit) = &of_connections {
        let mut used = port
            .chains
            .iter()
            .filter(|chain| chain.enabled_filters().next().is_some());
        let has_filter = used.all(|chain| {
            chain
                .enabled_filters()
                .any(|it| matches!(it, FilterConfig::TcpLocalRateLimit))
        });
        let merged = Limit::of_connections(&merged).unwrap_or_default();
        all.push(limit.outcome(policy, &merged, has_filter));
    }
    if let Some(limit) = Limit::of_requests(&own).filter(|limit| !limit.is_off) {
        if port.is_http() {
            let merged = Limit::of_requests(&merged).unwrap_or_default();
            let has_filter = limits_requests(inspection, port, limit.rate.as_ref(), true)?;
            all.push(limit.outcome(policy, &merged, has_filter));
        } else if of_connections.is_none() {
            all.push(inspection.not_http(subject, port));
        }
    }
    Ok(all)
}

#[expect(deprecated, reason = "global rate limits still use `rate_limits`")]
pub(super) fn global(
    inspection: &Inspection<'_, '_>,
    subject: &Applied<'_>,
    port: &Port<'_>,
) -> Result<Outcome, Obstacle> {
    let policy = subject.policy;
    let own = for_all_traffic(policy, port);
    if own.is_empty() {
        return Ok(unless_wide(policy, Flaw::WrongList));
    }
    if !port.is_http() {
        return Ok(inspection.not_http(subject, port));
    }
    let mut has_filter = false;
    for chain in port.chains.iter().filter(|chain| {
        chain
            .enabled_filters()
            .any(|it| matches!(it, FilterConfig::GlobalRateLimit(..)))
    }) {
        let hosts = virtual_hosts(inspection.config, chain)?;
        has_filter |=
            !hosts.iter().any(forwards) || hosts.iter().any(|host| !host.rate_limits.is_empty());
    }
    let merged: mesh_global_rate_limit::Conf = read(&merged(inspection, subject, port));
    let service = merged.service();
    let own: mesh_global_rate_limit::Conf = read(&merge(&own));
    // A stronger policy replaces the whole list.
    if !header_values(&own).is_subset(&header_values(&merged)) {
        return Ok(Outcome::Exempt(Flaw::Overridden));
    }
    let merged = Limit::global(merged);
    // On a gateway, the filter may be there for other hosts alone.
    let outcome = Limit::global(own).outcome(policy, &merged, has_filter && merged.has_rate());
    Ok(match (outcome, service.server()) {
        (Outcome::Holds, Some(Server::Mesh(name)))
            if service.limit_on_service_fail != Some(true) =>
        {
            why_uncounted(inspection, &name).map_or(Outcome::Holds, Outcome::Fails)
        }
        (outcome, _) => outcome,
    })
}

/// Why the proxy gets no answer from a rate limit service in the mesh.
fn why_uncounted(inspection: &Inspection<'_, '_>, service: &str) -> Option<Flaw> {
    let survey = inspection.survey;
    let site = inspection.site;
    survey.depend_on(ExtraInput::Limiter {
        zone: site.zone.name().to_owned(),
        service: service.to_owned(),
    });

    let Some(instance) = survey.first_instance(site.zone.name(), service) else {
        return Some(Flaw::NoLimiter);
    };
    let names = survey.certificate(inspection.proxy).names(inspection.proxy);
    if names.is_empty() {
        return Some(Flaw::NoCertificate);
    }

    let config = site
        .cached_config(&instance.key, || survey.generate(instance))
        .ok()?;
    let incoming = survey.incoming(instance, &config).ok()?;
    let dataplane = instance.view::<Dataplane>()?;
    let inbound = dataplane
        .networking
        .inbound
        .iter()
        .find(|it| it.service() == Some(service))?;
    let is_other_program = survey
        .reported(site, instance)
        .is_some_and(|it| !it.has_feature(mesh_global_rate_limit::FEATURE));
    if is_other_program || inbound.protocol() != Some("grpc") {
        return Some(Flaw::NoLimiter);
    }

    let chains = incoming.chains(&key_of(dataplane, inbound));
    let is_allowed = chains
        .iter()
        .any(|it| it.has_mtls() && verdict(it, &names) != Verdict::Denied);
    (!is_allowed).then_some(Flaw::LimiterDenies)
}
