//! Checks the `to` items of a policy: the destination must exist and speak a protocol to which the
//! settings apply.

use super::{Check, no_port, not_found, pairs};
use crate::{PolicySpec, effect, resolve_target_ref, select::tags_match, spec::is_shadow};
use ikada_model::{
    Dataplane, JsonExt, Kind, MeshService, Mode, Resource, Tags, TargetRef, TargetRefKind,
    kinds::{
        external_service::ExternalService, mesh_external_service::MeshExternalService,
        mesh_multi_zone_service::MeshMultiZoneService, zone_ingress::ZoneIngress,
    },
    labels::{self, TAG_PROTOCOL, TAG_SERVICE},
    mesh::MeshServicesMode,
    protocol,
};
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc};

pub(super) const HTTP: &[&str] = &["http", "http2", "grpc"];
/// Stands for the protocol of an inbound without `kuma.io/protocol`.
const UNSET: &str = "unset";

/// Parts of a `to` item that apply only to some protocols: the kind, the path below the item, and
/// the protocols.
const BY_PROTOCOL: &[(Kind, &str, &[&str])] = &[
    (Kind::MeshHTTPRoute, "rules", HTTP),
    (Kind::MeshTimeout, "default.http", HTTP),
    (
        Kind::MeshTimeout,
        "default.http.maxStreamDuration",
        &["http", "http2"],
    ),
    (
        Kind::MeshTimeout,
        "default.http.maxConnectionDuration",
        &["http", "http2"],
    ),
    (Kind::MeshRetry, "default.http", &["http", "http2"]),
    (Kind::MeshRetry, "default.grpc", &["grpc"]),
    (Kind::MeshRetry, "default.tcp", &["tcp"]),
    (Kind::MeshHealthCheck, "default.http", &["http", "http2"]),
    (Kind::MeshHealthCheck, "default.grpc", &["grpc"]),
    (Kind::MeshHealthCheck, "default.tcp", &["tcp"]),
    (
        Kind::MeshLoadBalancingStrategy,
        "default.hashPolicies",
        HTTP,
    ),
    (
        Kind::MeshLoadBalancingStrategy,
        "default.loadBalancer.ringHash.hashPolicies",
        HTTP,
    ),
    (
        Kind::MeshLoadBalancingStrategy,
        "default.loadBalancer.maglev.hashPolicies",
        HTTP,
    ),
];

/// The value at a path with dots.
pub(super) fn field<'v>(value: &'v Value, path: &str) -> Option<&'v Value> {
    path.split('.')
        .try_fold(value, |value, name| value.get(name))
}

pub(super) fn check(check: &Check<'_>, spec: &PolicySpec) {
    let kind = check.resource.kind();
    let written = check.written.value()["to"].items().iter();
    for (i, (item, written)) in spec.to.iter().zip(written).enumerate() {
        if matches!(
            kind,
            Kind::MeshRateLimit | Kind::MeshGlobalRateLimit | Kind::MeshFaultInjection
        ) {
            if !super::proxies::selected(check, spec, |proxy, _| {
                proxy.dataplane.is_builtin_gateway()
            }) {
                check.warn(
                    &format!("spec.to[{i}]"),
                    &format!(
                        "`to` of a {kind} applies only to builtin gateways, and it selects none: \
                         use `rules`"
                    ),
                );
            }
            continue;
        }
        let protocols = match protocols(check, &item.target_ref) {
            Ok(protocols) if protocols.is_empty() => continue,
            Ok(protocols) => protocols,
            Err(why) => {
                check.warn(&format!("spec.to[{i}].targetRef"), &why);
                continue;
            }
        };
        if kind == Kind::MeshTCPRoute
            && protocols.iter().all(|protocol| HTTP.contains(protocol))
            && let Some(route) = http_route_to(check, &item.target_ref)
        {
            let message = format!(
                "MeshHTTPRoute {:?} has the same destination and takes precedence, so this has no \
                 effect",
                route.display_name()
            );
            check.warn(&format!("spec.to[{i}]"), &message);
        }
        // A TCP health check stands in for a disabled check of the destination's own protocol.
        let falls_back = ["default.http.disabled", "default.grpc.disabled"]
            .iter()
            .any(|path| field(written, path) == Some(&Value::Bool(true)));
        let mut named: Vec<&str> = Vec::new();
        for (_, path, needed) in BY_PROTOCOL
            .iter()
            .filter(|(of, path, _)| *of == kind && field(written, path).is_some())
        {
            let is_tcp_check = kind == Kind::MeshHealthCheck && *path == "default.tcp";
            if needed.iter().any(|protocol| protocols.contains(protocol))
                || (is_tcp_check && falls_back)
            {
                continue;
            }
            if named.iter().any(|outer| path.starts_with(outer)) {
                continue;
            }
            named.push(path);
            let hint = if is_tcp_check {
                ". To use a TCP check for HTTP or gRPC, set http.disabled or grpc.disabled"
            } else {
                ""
            };
            let spoken = protocols.iter().copied().collect::<Vec<_>>().join(" or ");
            let message = format!(
                "this applies only to the protocol {}, and the protocol of the destination is \
                 {spoken}{hint}",
                needed.join(" or ")
            );
            check.warn(&format!("spec.to[{i}].{path}"), &message);
        }
    }
}

/// A MeshHTTPRoute of the same zone that selects every proxy and names this destination in the same
/// way.
fn http_route_to<'a>(check: &Check<'a>, target: &TargetRef) -> Option<&'a Arc<Resource>> {
    let is_active = |route: &Resource| route.zone() == check.resource.zone() && !is_shadow(route);
    let selects_all =
        |top: &Value| top.is_null() || (top["kind"] == "Mesh" && top["proxyTypes"].is_null());
    let mut routes = check
        .all(Kind::MeshHTTPRoute)
        .filter(|route| is_active(route) && selects_all(&route.spec.value()["targetRef"]));
    routes.find(|route| {
        route
            .view::<PolicySpec>()
            .is_some_and(|spec| spec.to.iter().any(|item| item.target_ref == *target))
    })
}

/// The protocols of the destinations that a `to` item selects. Empty if they are not known. The
/// error says why it selects nothing.
pub(super) fn protocols<'a>(
    check: &Check<'a>,
    target: &TargetRef,
) -> Result<BTreeSet<&'a str>, String> {
    let world = check.world;
    let policy = check.resource;
    let Some(kind) = target.kind.resource().filter(|kind| *kind != Kind::Mesh) else {
        return Ok(BTreeSet::new());
    };
    if !check.pay_for_lookup(kind, target) {
        return Ok(BTreeSet::new());
    }
    let resolved = resolve_target_ref(world, policy, target);
    let stored = resolved
        .iter()
        .filter_map(|r| Some((world.get(&r.resource.key)?, r.section.as_str())));
    let mut protocols: BTreeSet<&str> = stored
        .flat_map(|(service, section)| port_protocols(service, section))
        .collect();
    let mut exists = !resolved.is_empty();
    if target.kind == TargetRefKind::MeshService && !target.name.is_empty() {
        let is_exclusive = check.mesh.mesh_services.mode == MeshServicesMode::Exclusive;
        let tags = service_tag(&target.name);
        let by_tag = if is_exclusive {
            BTreeSet::new()
        } else {
            check.protocols_of_tags(&tags)
        };
        if by_tag.is_empty()
            && !exists
            && (is_called_by_tag(check, &target.name) || is_passthrough_log(policy, target))
        {
            return Ok(BTreeSet::new());
        }
        // Outbounds by tag ignore the section, but the user meant a port of the MeshService if
        // there is one.
        exists |= !by_tag.is_empty()
            && (target.section_name.is_empty()
                || world.find(kind, policy.mesh(), &target.name).is_none());
        protocols.extend(by_tag);
    }
    if exists {
        return Ok(protocols);
    }
    let whole = resolve_target_ref(
        world,
        policy,
        &TargetRef {
            section_name: String::new(),
            ..target.clone()
        },
    );
    Err(match whole.first() {
        Some(service) => no_port(
            &service.resource,
            &format!("named {:?}", target.section_name),
        ),
        None => check.why_not_found(kind, target),
    })
}

fn is_passthrough_log(policy: &Resource, target: &TargetRef) -> bool {
    policy.kind() == Kind::MeshAccessLog && target.name == "pass_through"
}

fn is_called_by_tag(check: &Check<'_>, service: &str) -> bool {
    check.note(Kind::Dataplane);
    effect::is_called_by_tag(check.world, check.mesh_name, service)
}

pub(super) fn service_tag(service: &str) -> Tags {
    Tags::from([(TAG_SERVICE.to_owned(), service.to_owned())])
}

/// The protocols of the port with this section name, or of all ports if it is empty.
pub(super) fn port_protocols<'r>(service: &'r Resource, section: &str) -> Vec<&'r str> {
    let ports: Vec<(String, &str)> = match service.kind() {
        Kind::MeshService => service
            .view::<MeshService>()
            .into_iter()
            .flat_map(|s| &s.ports)
            .map(|p| (p.section(), p.protocol()))
            .collect(),
        Kind::MeshMultiZoneService => service
            .view::<MeshMultiZoneService>()
            .into_iter()
            .flat_map(|s| s.ports())
            .map(|p| (p.section(), p.app_protocol.as_str()))
            .collect(),
        Kind::MeshExternalService => {
            let protocol = field(service.spec.value(), "match.protocol")
                .and_then(Value::as_str)
                .unwrap_or_default();
            service
                .view::<MeshExternalService>()
                .map(|s| (s.traffic.port.to_string(), protocol))
                .into_iter()
                .collect()
        }
        _ => Vec::new(),
    };
    let wanted = ports
        .into_iter()
        .filter(|(name, _)| section.is_empty() || name == section);
    wanted
        .map(|(_, name)| {
            if name.is_empty() {
                "tcp"
            } else {
                protocol::canonical(name)
            }
        })
        .collect()
}

impl<'a> Check<'a> {
    /// Takes the steps of resolving a reference. Returns false if there are not enough left.
    pub(super) fn pay_for_lookup(&self, kind: Kind, target: &TargetRef) -> bool {
        self.referenced(kind, &target.name, &target.labels)
            .for_each(drop);
        self.pay(1)
    }

    /// A name means a resource of the policy's own zone. If the resource is somewhere else, the
    /// message says what to write.
    pub(super) fn why_not_found(&self, kind: Kind, target: &TargetRef) -> String {
        let elsewhere = self.named(kind, &target.name).next();
        let (Some(other), true) = (elsewhere, target.labels.is_empty()) else {
            return not_found(kind.name(), &target.name, &target.labels);
        };
        let here = if self.mode == Mode::Global {
            "the global"
        } else {
            "this zone"
        };
        let there = if other.zone().is_empty() {
            "the global".to_owned()
        } else {
            format!("zone {:?}", other.zone())
        };
        format!(
            "a name means a resource of {here}, and {kind} {0:?} belongs to {there}: write \
             `labels: {{{1}: {0}}}` instead",
            target.name,
            labels::DISPLAY_NAME
        )
    }

    /// The protocol of each inbound, gateway, ExternalService and service of another zone that has
    /// these tags.
    fn tagged(&self, wanted: &Tags) -> impl Iterator<Item = &'a str> {
        let mesh = self.resource.mesh();
        let local = self
            .labelled(Kind::Dataplane, wanted)
            .filter_map(|r| r.view::<Dataplane>())
            .flat_map(|dp| {
                let inbounds = dp
                    .networking
                    .inbound
                    .iter()
                    .map(|inbound| (&inbound.tags, inbound.protocol()));
                inbounds.chain(
                    dp.networking
                        .gateway
                        .iter()
                        .map(|gateway| (&gateway.tags, None)),
                )
            });
        let external = self
            .all(Kind::ExternalService)
            .filter_map(|r| r.view::<ExternalService>())
            .map(|service| &service.tags);
        // Ingresses change often, so a search that ends before them does not read them.
        let world = self.world;
        let offers = std::iter::once_with(move || world.list(Kind::ZoneIngress))
            .flatten()
            .filter_map(|r| r.view::<ZoneIngress>())
            .flat_map(move |ingress| match wanted.get(TAG_SERVICE) {
                Some(service) if service != "*" => Vec::from_iter(ingress.offers(mesh, service)),
                _ => Vec::from_iter(&ingress.available_services),
            });
        let remote = self
            .bounded(offers)
            .filter(move |offer| offer.mesh == mesh)
            .map(|offer| &offer.tags);
        let others = external.chain(remote).map(|tags| {
            (
                tags,
                tags.get(TAG_PROTOCOL).map(|name| protocol::canonical(name)),
            )
        });
        local
            .chain(others)
            .filter(|(tags, _)| tags_match(wanted, tags))
            .map(|(_, protocol)| protocol.unwrap_or(UNSET))
    }

    /// The protocols of everything that has these tags. Empty if nothing has them.
    pub(super) fn protocols_of_tags(&self, tags: &Tags) -> BTreeSet<&'a str> {
        self.tagged(tags).collect()
    }

    /// Warns if nothing has these tags.
    pub(super) fn require_tags(&self, path: &str, tags: &Tags) {
        let is_of_other_mesh = || {
            tags.contains_key(labels::MESH)
                || tags
                    .get(TAG_SERVICE)
                    .is_some_and(|service| self.is_cross_mesh_service(service))
        };
        if self.tagged(tags).next().is_none() && !self.has_listener(tags) && !is_of_other_mesh() {
            self.warn(path, &format!("no proxy has the tags {}", pairs(tags)));
        }
    }
}
