//! Checks the rules of MeshHTTPRoutes and MeshTCPRoutes: their backends, and filters and matches
//! that cancel each other.

use super::{
    Check,
    destinations::{HTTP, port_protocols},
    no_port, pairs, zones,
};
use crate::{
    Backend, PolicySpec,
    backend::{CallSite, of_global, resolve_backend_ref_at},
    find_by_kri,
    gateway::direct_backend,
    resolve_port,
    select::labels_match,
};
use ikada_model::{
    BackendRef, Kind, Resource, TargetRef, TargetRefKind, ident,
    kinds::{
        mesh_external_service::MeshExternalService,
        mesh_gateway::MeshGateway,
        mesh_http_route::{FilterType, MeshHTTPRoute, Rule},
        mesh_tcp_route::MeshTCPRoute,
    },
};
use serde::Deserialize;
use std::{collections::BTreeSet, net::IpAddr};

pub(super) fn check(check: &Check<'_>) {
    let spec = check.written.value();
    match check.resource.kind() {
        Kind::MeshHTTPRoute => {
            for (i, to) in MeshHTTPRoute::deserialize(spec)
                .unwrap_or_default()
                .to()
                .iter()
                .enumerate()
            {
                to.rules.iter().enumerate().for_each(|(j, rule)| {
                    http_rule(
                        check,
                        &format!("spec.to[{i}].rules[{j}]"),
                        &to.target_ref,
                        rule,
                    )
                });
            }
        }
        Kind::MeshTCPRoute => {
            for (i, to) in MeshTCPRoute::deserialize(spec)
                .into_iter()
                .flat_map(|route| route.to)
                .flatten()
                .enumerate()
            {
                let refs = to
                    .rules
                    .first()
                    .and_then(|rule| rule.default.backend_refs.as_deref())
                    .unwrap_or_default();
                backends(
                    check,
                    &format!("spec.to[{i}].rules[0].default.backendRefs"),
                    &to.target_ref,
                    refs,
                    false,
                );
            }
        }
        _ => {}
    }
}

fn http_rule(check: &Check<'_>, path: &str, destination: &TargetRef, rule: &Rule) {
    for (i, matcher) in rule.matches.iter().enumerate() {
        let mut seen = BTreeSet::new();
        for (j, header) in matcher
            .headers
            .iter()
            .flatten()
            .enumerate()
            .filter(|(_, header)| !seen.insert(&header.name))
        {
            check.warn(
                &format!("{path}.matches[{i}].headers[{j}]"),
                &format!(
                    "only the first condition on the header {:?} counts",
                    header.name
                ),
            );
        }
    }
    let filters = rule.default.filters.as_deref().unwrap_or_default();
    let refs = &rule.default.backends();
    let redirect = filters
        .iter()
        .rposition(|filter| filter.filter_type == FilterType::RequestRedirect);
    let has_http2 = rule.default.gateway_api.iter().any(|conf| conf.has_http2());
    let answered = "the rule answers with a redirect, so this has no effect";
    match redirect {
        Some(_) if !refs.is_empty() => check.warn(&format!("{path}.default.backendRefs"), answered),
        // Only a gateway's items target the mesh, and a gateway speaks HTTP to a backend of any
        // protocol. So does a sidecar for the gRPC rules of Gateway API.
        _ => backends(
            check,
            &format!("{path}.default.backendRefs"),
            destination,
            refs,
            destination.kind != TargetRefKind::Mesh && !has_http2,
        ),
    }
    for (i, filter) in filters.iter().enumerate() {
        let path = format!("{path}.default.filters[{i}]");
        if redirect.is_some_and(|last| last != i)
            && filter.filter_type != FilterType::ResponseHeaderModifier
        {
            check.warn(&path, answered);
        } else if let (FilterType::RequestMirror, Some(mirror)) =
            (filter.filter_type, &filter.request_mirror)
            && let Err(why) = resolve(check, &mirror.backend_ref, false)
        {
            check.warn(
                &format!("{path}.requestMirror.backendRef"),
                &format!("{why}, so no request is mirrored"),
            );
        } else if filter.web_socket.is_some_and(|conf| conf.enabled)
            && !check
                .mesh
                .passes_web_sockets(check.world.mesh_behaviour(check.mesh_name))
            && refs.iter().any(|r| has_http_proxy(check, r))
        {
            check.warn(
                &format!("{path}.webSocket"),
                "the proxy of an HTTP backend rejects WebSockets unless the Mesh has \
                 networking.webSockets: true",
            );
        } else if filter.filter_type == FilterType::UrlRewrite
            && filter
                .url_rewrite
                .as_ref()
                .is_some_and(|rewrite| rewrite.hostname.is_some())
        {
            let mut targets = refs
                .iter()
                .map(|r| &r.target_ref)
                .chain(refs.is_empty().then_some(destination));
            if targets.any(|target| is_external_by_dns(check, target)) {
                check.warn(
                    &format!("{path}.urlRewrite.hostname"),
                    "the egress replaces the host with the DNS name of the external endpoint",
                );
            }
        }
    }
}

/// Whether the reference means a MeshExternalService for which `holds` is true.
fn is_external(
    check: &Check<'_>,
    target: &TargetRef,
    holds: impl Fn(&MeshExternalService) -> bool,
) -> bool {
    let is_meant = |r: &Resource| {
        if target.labels.is_empty() {
            r.display_name() == target.name
        } else {
            labels_match(&target.labels, &r.labels)
        }
    };
    let mut services = check
        .referenced(Kind::MeshExternalService, &target.name, &target.labels)
        .filter(|r| is_meant(r))
        .filter_map(|r| r.view::<MeshExternalService>());
    target.kind == TargetRefKind::MeshExternalService && services.any(holds)
}

fn is_external_by_dns(check: &Check<'_>, target: &TargetRef) -> bool {
    is_external(check, target, |service| {
        service
            .endpoints
            .iter()
            .flatten()
            .any(|endpoint| endpoint.address.parse::<IpAddr>().is_err())
    })
}

fn is_direct(check: &Check<'_>, target: &TargetRef) -> bool {
    is_external(check, target, |service| service.direct == Some(true))
}

/// Whether a proxy in front of the backend parses HTTP. It forwards any other protocol as TCP,
/// including `kubernetes.io/ws`.
fn has_http_proxy(check: &Check<'_>, backend: &BackendRef) -> bool {
    !is_direct(check, &backend.target_ref)
        && !is_direct_backend(check, backend)
        && resolve(check, backend, true).is_ok()
}

fn backends(
    check: &Check<'_>,
    path: &str,
    destination: &TargetRef,
    refs: &[BackendRef],
    needs_http: bool,
) {
    if !refs.is_empty() && refs.iter().all(|r| r.weight() == 0) {
        let effect = if destination.kind == TargetRefKind::Mesh {
            "the gateway gives each backend the same share"
        } else {
            "all traffic of this rule fails"
        };
        check.warn(path, &format!("every weight is 0, so {effect}"));
    }
    for (i, r) in refs.iter().enumerate() {
        if let Err(why) = resolve(check, r, needs_http) {
            let effect = if r.weight() > 0 {
                ". Its share of the traffic fails"
            } else {
                ""
            };
            check.warn(&format!("{path}[{i}]"), &format!("{why}{effect}"));
        } else if let Some(why) = zones::unknown_subset(check, r).or_else(|| {
            zones::ambiguous_labels(check, r.target_ref.kind.as_str(), &r.target_ref.labels)
        }) {
            check.warn(&format!("{path}[{i}]"), &why);
        }
    }
}

/// Whether the route selects a MeshGateway that lists this backend in its `directBackends`.
fn is_direct_backend(check: &Check<'_>, reference: &BackendRef) -> bool {
    let route = check.resource;
    let target = route.view::<PolicySpec>().map(|spec| &spec.target_ref);
    let Some(target) = target.filter(|target| target.kind == TargetRefKind::MeshGateway) else {
        return false;
    };
    check
        .all(Kind::MeshGateway)
        .filter(|gateway| gateway.name() == target.name || gateway.display_name() == target.name)
        .filter_map(|gateway| gateway.view::<MeshGateway>())
        .any(|gateway| direct_backend(gateway, route, reference).is_some())
}

/// The error says why the reference leads nowhere.
fn resolve(check: &Check<'_>, r: &BackendRef, needs_http: bool) -> Result<(), String> {
    let world = check.world;
    let policy = check.resource;
    let target = &r.target_ref;
    let kind = target.kind.resource().unwrap_or(Kind::MeshService);
    if is_direct_backend(check, r) || r.is_real() && !check.pay_for_lookup(kind, target) {
        return Ok(());
    }
    let site = CallSite::of_outbound(world.mesh_behaviour(check.mesh_name), policy.zone());
    let protocols: Vec<&str> = match resolve_backend_ref_at(world, policy, r, site) {
        None => return Err(check.why_not_found(kind, target)),
        Some(Backend::Real(kri)) => {
            let found = find_by_kri(world, &kri)
                .or_else(|| of_global(check.named(kind, &kri.name), &kri.name));
            let service = found.ok_or_else(|| check.why_not_found(kind, target))?;
            match resolve_port(service, &kri.section) {
                Some((_, section)) => port_protocols(service, &section),
                None if kind == Kind::MeshExternalService && kri.section.is_empty() => {
                    port_protocols(service, "")
                }
                None => return Err(no_port(service, &kri.section)),
            }
        }
        Some(Backend::Legacy(_)) if target.name.is_empty() => {
            return Err("a reference to a MeshService by labels needs `port`".to_owned());
        }
        Some(Backend::Legacy(tags)) => {
            if let Some(found) = check.cross_mesh(&tags) {
                return found;
            }
            let protocols = check.protocols_of_tags(&tags);
            if protocols.is_empty() {
                let is_service =
                    tags.len() == 1 && check.named(kind, &target.name).next().is_some();
                let hint = if is_service {
                    ". To refer to the MeshService of this name, add `port`"
                } else {
                    ""
                };
                return Err(format!("no proxy has the tags {}{hint}", pairs(&tags)));
            }
            // Only a MeshService tells a client the identities of the instances, and none is
            // generated for such a name.
            let has_only_identities =
                || !check.mesh.mtls_enabled() && check.all(Kind::MeshIdentity).next().is_some();
            if !ident::dns1035_errors(&target.name).is_empty()
                && has_only_identities()
                && check.find(kind, &target.name).is_none()
            {
                return Err(format!(
                    "under a MeshIdentity, {:?} can be called only through a MeshService: name \
                     one, with `port`",
                    target.name
                ));
            }
            protocols.into_iter().collect()
        }
    };
    match protocols
        .iter()
        .find(|protocol| needs_http && !HTTP.contains(protocol))
    {
        Some(protocol) => Err(format!(
            "a MeshHTTPRoute needs a backend with the protocol http, http2 or grpc, and its \
             protocol is {protocol}"
        )),
        None => Ok(()),
    }
}
