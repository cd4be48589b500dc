//! Checks the proxies that a policy selects, the clients that it names, and the settings for
//! incoming traffic.

use super::{
    Check,
    destinations::{HTTP, field},
    pairs,
};
use crate::{
    PolicySpec, Proxy, legacy,
    plain_text::is_address_item,
    select::{labels_match, route_by_display_name, tags_match},
    spec::tags_of,
};
use ikada_model::{
    JsonExt, Kind, Resource, Tags, TargetRef, TargetRefKind,
    kind::EgressRole,
    kinds::{external_service::ExternalService, mesh_traffic_permission::PLAIN_TEXT_FROM},
    mesh::MeshServicesMode,
    policy::target_ref::ProxyType,
};
use serde::Deserialize;
use std::sync::Arc;

/// Parts of a `rules` or `from` item that apply only to HTTP inbounds.
const HTTP_ONLY: &[(Kind, &str)] = &[
    (Kind::MeshFaultInjection, "default.http"),
    (Kind::MeshRateLimit, "default.local.http"),
    (Kind::MeshGlobalRateLimit, "default.http"),
    (Kind::MeshTimeout, "default.http"),
];

pub(super) fn check(check: &Check<'_>, spec: &PolicySpec) {
    let kind = check.resource.kind();
    if matches!(kind, Kind::MeshTLS | Kind::MeshTrafficPermission) && !check.has_mtls() {
        check.warn(
            "spec",
            &format!(
                "the mesh has neither mtls nor a working MeshIdentity, so a {kind} is not enforced"
            ),
        );
    }
    // A zone does not know the proxies of other zones, which may be the clients.
    if !check.mode.is_federated() {
        for (i, item) in spec.from.iter().enumerate() {
            if let Some(tags) = tags_of(&item.target_ref).filter(|tags| !tags.is_empty()) {
                check.require_tags(&format!("spec.from[{i}].targetRef"), &tags);
            }
        }
    }
    if selects_external_service(check, spec) {
        return address_items(check, spec);
    }
    if selected(check, spec, |_, _| true) {
        inbound_items(check, spec);
        address_items(check, spec);
        if kind == Kind::MeshPassthrough
            && !selected(check, spec, |proxy, _| may_be_transparent(check, proxy))
        {
            check.warn(
                "spec",
                "a MeshPassthrough applies only to transparent proxies, and it selects none",
            );
        }
    } else if spec.target_ref.kind != TargetRefKind::Mesh
        || spec.target_ref.proxy_types.as_deref() == Some(&[ProxyType::Gateway])
    {
        check.warn("spec.targetRef", &why_none_is_selected(check, spec));
    }
}

/// A proxy may declare transparent proxying when it connects, so one that has never connected
/// counts.
pub(super) fn may_be_transparent(check: &Check<'_>, proxy: &Proxy<'_>) -> bool {
    let may_declare_it = |insight: &str| {
        insight.contains("\"feature-transparent-proxy-in-dataplane-metadata\"")
            || !insight.contains("\"features\":[")
    };
    let insight = check.find(Kind::DataplaneInsight, proxy.resource.name());

    proxy.dataplane.networking.transparent_proxying.is_some()
        || insight.is_none_or(|insight| may_declare_it(insight.spec.text()))
}

/// A ZoneEgress applies some kinds by the tags of the ExternalService that is called.
fn selects_external_service(check: &Check<'_>, spec: &PolicySpec) -> bool {
    let Some(wanted) = tags_of(&spec.target_ref)
        .filter(|_| check.resource.kind().on_egress() == Some(EgressRole::Server))
    else {
        return false;
    };
    check
        .all(Kind::ExternalService)
        .filter_map(|r| r.view::<ExternalService>())
        .any(|service| tags_match(&wanted, &service.tags))
}

/// Whether the policy selects a proxy that is `wanted`, given the ports that it selects there.
pub(super) fn selected(
    check: &Check<'_>,
    spec: &PolicySpec,
    wanted: impl Fn(&Proxy<'_>, &[u32]) -> bool,
) -> bool {
    candidates(check, &spec.target_ref)
        .filter_map(|r| Proxy::new(check.world, r))
        .any(|proxy| {
            let selection = proxy
                .select(check.world, check.resource, spec)
                .unwrap_or_default();
            !selection.is_empty()
                && wanted(
                    &proxy,
                    &selection
                        .inbounds
                        .iter()
                        .map(|key| key.port)
                        .collect::<Vec<_>>(),
                )
        })
}

/// The proxies that the policy selects, without builtin gateways.
pub(super) fn sidecars<'a>(
    check: &Check<'a>,
    spec: &PolicySpec,
) -> impl Iterator<Item = Proxy<'a>> {
    let all = (spec.target_ref.kind != TargetRefKind::MeshGateway)
        .then(|| candidates(check, &spec.target_ref))
        .into_iter()
        .flatten();
    let all = all
        .filter_map(|r| Proxy::served_by(r, None))
        .filter(|proxy| !proxy.dataplane.is_builtin_gateway());
    all.filter(|proxy| {
        proxy
            .select(check.world, check.resource, spec)
            .is_ok_and(|selection| !selection.is_empty())
    })
}

/// The Dataplanes that a reference may select, found without the full matching.
fn candidates<'a>(
    check: &Check<'a>,
    target: &TargetRef,
) -> impl Iterator<Item = &'a Arc<Resource>> {
    let indexed = check.world.candidates_of_target(check.resource, target);
    check
        .paid(Kind::Dataplane, indexed)
        .filter(|r| match target.kind {
            TargetRefKind::Dataplane if !target.labels.is_empty() => {
                labels_match(&target.labels, &r.labels)
            }
            TargetRefKind::Dataplane => target.name.is_empty() || r.display_name() == target.name,
            _ => true,
        })
}

fn why_none_is_selected(check: &Check<'_>, spec: &PolicySpec) -> String {
    let target = &spec.target_ref;
    match target.kind {
        TargetRefKind::Dataplane => {
            let whole = PolicySpec {
                target_ref: TargetRef {
                    section_name: String::new(),
                    ..target.clone()
                },
                ..PolicySpec::default()
            };
            let has_no_ports = |r: &Arc<Resource>| {
                r.view::<ikada_model::Dataplane>()
                    .is_none_or(|it| it.networking.inbound.is_empty())
            };
            if selected(check, &whole, |_, _| true) {
                format!(
                    "no selected Dataplane has an inbound named {:?}",
                    target.section_name
                )
            } else if candidates(check, target).any(has_no_ports) {
                "policies do not apply to a Dataplane without inbounds".to_owned()
            } else if target.name.is_empty() && target.labels.is_empty() {
                "the mesh has no Dataplane".to_owned()
            } else {
                check.why_not_found(Kind::Dataplane, target)
            }
        }
        TargetRefKind::Mesh => "the mesh has no gateway".to_owned(),
        TargetRefKind::MeshGateway => match check
            .all(Kind::MeshGateway)
            .find(|gateway| gateway.display_name() == target.name)
        {
            None => check.why_not_found(Kind::MeshGateway, target),
            Some(_) if target.tags.is_empty() => format!(
                "MeshGateway {:?} selects no Dataplane with a BUILTIN gateway",
                target.name
            ),
            Some(_) => format!(
                "no gateway has a listener of MeshGateway {:?} with the tags {}",
                target.name,
                pairs(&target.tags)
            ),
        },
        TargetRefKind::MeshHTTPRoute
            if route_by_display_name(check.world, check.resource.mesh(), &target.name)
                .is_none() =>
        {
            check.why_not_found(Kind::MeshHTTPRoute, target)
        }
        _ => tags_of(target).map_or_else(
            || "it selects no proxy".to_owned(),
            |tags| format!("it selects no proxy by the tags {}", pairs(&tags)),
        ),
    }
}

fn inbound_items(check: &Check<'_>, spec: &PolicySpec) {
    let kind = check.resource.kind();
    let written = check.written.value();
    let is_zone_proxy = |proxy: &Proxy<'_>| !proxy.dataplane.networking.listeners.is_empty();
    let has_http = std::cell::LazyCell::new(|| {
        selected(check, spec, |proxy, ports| {
            let mut inbounds = proxy
                .dataplane
                .networking
                .inbound
                .iter()
                .filter(|inbound| ports.contains(&inbound.port));
            // The listeners of a builtin gateway take the timeouts of `from` and `rules`.
            let is_gateway = kind == Kind::MeshTimeout && proxy.dataplane.is_builtin_gateway();
            is_gateway
                || is_zone_proxy(proxy)
                || inbounds.any(|inbound| {
                    inbound
                        .protocol()
                        .is_some_and(|protocol| HTTP.contains(&protocol))
                })
        })
    });
    for list in ["from", "rules"] {
        for (i, item) in written[list].items().iter().enumerate() {
            for (_, path) in HTTP_ONLY
                .iter()
                .filter(|(of, path)| *of == kind && field(item, path).is_some() && !*has_http)
            {
                check.warn(
                    &format!("spec.{list}[{i}].{path}"),
                    "no selected inbound has the protocol http, http2 or grpc, so this has no \
                     effect",
                );
            }
        }
    }
    let has_zone_proxy =
        std::cell::LazyCell::new(|| selected(check, spec, |proxy, _| is_zone_proxy(proxy)));
    for (i, rule) in spec.rules.iter().enumerate() {
        for (j, matcher) in rule.matches.iter().enumerate() {
            let path = format!("spec.rules[{i}].matches[{j}]");
            if matcher.spiffe_id.is_some() && !check.has_mtls() {
                check.warn(
                    &path,
                    "the mesh has neither mtls nor a working MeshIdentity, so no client has a \
                     SPIFFE ID",
                );
            } else if matcher.spiffe_id.is_none()
                && matches!(kind, Kind::MeshTimeout | Kind::MeshRateLimit)
                && !*has_zone_proxy
            {
                check.warn(
                    &path,
                    "a match without spiffeID applies only to zone proxies, and the policy \
                     selects none",
                );
            }
        }
    }
}

/// Gateways, zone proxies and egresses never accept plain text in place of mTLS.
fn address_items(check: &Check<'_>, spec: &PolicySpec) {
    if !check.written.text().contains(PLAIN_TEXT_FROM) {
        return;
    }
    let has_inbound =
        |proxy: &Proxy<'_>, ports: &[u32]| !proxy.dataplane.is_gateway() && !ports.is_empty();
    if selected(check, spec, has_inbound) {
        return;
    }

    for (i, rule) in check.written.value()["rules"].items().iter().enumerate() {
        for list in ["allow", "deny"] {
            if let Some(j) = rule["default"][list]
                .items()
                .iter()
                .position(is_address_item)
            {
                check.warn(
                    &format!("spec.rules[{i}].default.{list}[{j}].{PLAIN_TEXT_FROM}"),
                    "this applies only to the inbounds of sidecars, and the policy selects none",
                );
            }
        }
    }
}

/// Checks the selectors of a legacy policy.
pub(super) fn legacy_policy(check: &Check<'_>) {
    // Sidecars apply it to ExternalServices without certificates.
    if check.resource.kind() == Kind::TrafficPermission
        && !check.has_mtls()
        && check.all(Kind::ExternalService).next().is_none()
    {
        check.warn(
            "sources",
            "the mesh has no mtls, so a TrafficPermission is not enforced",
        );
    }
    let own = if matches!(
        check.resource.kind(),
        Kind::TrafficTrace | Kind::ProxyTemplate | Kind::OPAPolicy
    ) {
        "selectors"
    } else {
        "sources"
    };
    let sources = legacy::sources(check.resource)
        .filter(|_| !check.mode.is_federated())
        .enumerate()
        .map(|(i, tags)| (own, i, tags));
    let destinations = legacy::destinations(check.resource)
        .enumerate()
        .map(|(i, tags)| ("destinations", i, tags));
    let destinations =
        destinations.filter(|(.., tags)| !tags.values().any(|value| value == legacy::PASS_THROUGH));
    for (list, i, tags) in sources
        .chain(destinations)
        .filter(|(.., tags)| tags.values().any(|value| value != "*"))
    {
        check.require_tags(&format!("{list}[{i}].match"), tags);
    }
}

/// Checks the selector of a MeshIdentity.
pub(super) fn identity(check: &Check<'_>) {
    let path = "selector.dataplane.matchLabels";
    let labels = field(check.written.value(), path)
        .and_then(|labels| Tags::deserialize(labels).ok())
        .unwrap_or_default();
    if !labels.is_empty()
        && !check
            .labelled(Kind::Dataplane, &labels)
            .any(|dataplane| labels_match(&labels, &dataplane.labels))
    {
        check.warn(
            &format!("spec.{path}"),
            &format!("no Dataplane has the labels {}", pairs(&labels)),
        );
    }
}

/// Checks that the mesh uses MeshTrusts.
pub(super) fn trust(check: &Check<'_>) {
    if check.mesh.mesh_services.mode != MeshServicesMode::Exclusive {
        check.warn(
            "spec",
            "a MeshTrust applies only if meshServices.mode is Exclusive",
        );
    }
}
