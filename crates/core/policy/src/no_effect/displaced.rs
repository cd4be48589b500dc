//! Finds the resources that a write switches off, and the policy of another kind that takes the
//! place of a written one.

use super::{
    Check,
    destinations::{HTTP, protocols},
    gateways::{is_http, listeners_of, routes},
    proxies::may_be_transparent,
};
use crate::{
    PolicySpec, Proxy, Selection,
    identity::has_identities,
    legacy::{best_rank, destinations, for_proxy, sources, tags_of},
    permission::denies,
    select::{selected_gateway, tags_match},
    spec::is_shadow,
};
use ikada_model::{
    Kind, Mesh, Resource, TargetRef, TargetRefKind,
    kinds::{mesh_identity::MeshIdentity, traffic_log::TrafficLog, traffic_trace::TrafficTrace},
    labels::TAG_SERVICE,
    mesh::MeshServicesMode,
};
use ikada_world::World;
use serde_json::{Value, json};
use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

/// The most resources that one warning names.
const NAMED: usize = 5;
/// The steps that it takes to compare two policies on one proxy.
const STEPS: usize = 8;

/// Two kinds that do the same job.
struct Rivalry {
    loser: Kind,
    winner: Kind,
    /// What happens where they meet.
    rule: &'static str,
}

const fn rivalry(loser: Kind, winner: Kind, rule: &'static str) -> Rivalry {
    Rivalry {
        loser,
        winner,
        rule,
    }
}

const WINS: &str = "where both apply, the targetRef policy wins";
const LOSES: &str = "for requests to which both apply, the legacy policy wins";
const RIVALRIES: &[Rivalry] = &[
    rivalry(
        Kind::MeshGatewayRoute,
        Kind::MeshHTTPRoute,
        "a gateway with a MeshHTTPRoute follows no MeshGatewayRoute for HTTP, on any host",
    ),
    rivalry(
        Kind::MeshGatewayRoute,
        Kind::MeshTCPRoute,
        "a gateway with a MeshTCPRoute follows no MeshGatewayRoute for TCP, on any port",
    ),
    rivalry(
        Kind::TrafficRoute,
        Kind::MeshHTTPRoute,
        "a sidecar with a MeshHTTPRoute follows no TrafficRoute to any HTTP service",
    ),
    rivalry(
        Kind::TrafficRoute,
        Kind::MeshTCPRoute,
        "a sidecar with a MeshTCPRoute follows no TrafficRoute to any TCP service",
    ),
    rivalry(
        Kind::MeshTCPRoute,
        Kind::MeshHTTPRoute,
        "an HTTP service with both kinds of route follows the MeshHTTPRoute",
    ),
    rivalry(
        Kind::TrafficPermission,
        Kind::MeshTrafficPermission,
        "an inbound with a MeshTrafficPermission ignores all TrafficPermissions",
    ),
    rivalry(Kind::Timeout, Kind::MeshTimeout, WINS),
    rivalry(Kind::Retry, Kind::MeshRetry, WINS),
    rivalry(Kind::CircuitBreaker, Kind::MeshCircuitBreaker, WINS),
    rivalry(Kind::HealthCheck, Kind::MeshHealthCheck, WINS),
    rivalry(Kind::TrafficTrace, Kind::MeshTrace, WINS),
    rivalry(Kind::MeshRateLimit, Kind::RateLimit, LOSES),
    rivalry(Kind::MeshFaultInjection, Kind::FaultInjection, LOSES),
];

/// The kinds that reach a sidecar's calls only through an outbound for a `kuma.io/service` tag.
const BY_TAG: [Kind; 6] = [
    Kind::ExternalService,
    Kind::TrafficRoute,
    Kind::Timeout,
    Kind::Retry,
    Kind::HealthCheck,
    Kind::CircuitBreaker,
];

/// The parts of a legacy `conf` that these parts of its successor's conf replace.
const REPLACED: &[(Kind, &str, &str)] = &[
    (Kind::Retry, "http", "http"),
    (Kind::Retry, "grpc", "grpc"),
    (Kind::Retry, "tcp", "tcp"),
    (Kind::CircuitBreaker, "thresholds", "connectionLimits"),
    (Kind::CircuitBreaker, "detectors", "outlierDetection"),
];

/// `before` is the world without the write.
pub(super) fn check(check: &Check<'_>, before: &World) {
    let kind = check.resource.kind();
    match kind {
        Kind::Mesh => mesh(check, before),
        Kind::MeshGateway => gateway(check, before),
        Kind::MeshIdentity => identity(check, before),
        _ if is_shadow(check.resource) => {}
        _ => {
            match kind {
                Kind::MeshTrafficPermission => under_identity(check),
                Kind::MeshFaultInjection => forms_of_faults(check),
                _ => {}
            }
            RIVALRIES
                .iter()
                .filter(|rivalry| rivalry.winner == kind)
                .for_each(|rivalry| as_winner(check, before, rivalry));
            // The check of a MeshTCPRoute's destinations names its rival.
            RIVALRIES
                .iter()
                .filter(|rivalry| rivalry.loser == kind && kind != Kind::MeshTCPRoute)
                .for_each(|rivalry| as_loser(check, rivalry));
        }
    }
}

fn switches_off<'r>(
    check: &Check<'_>,
    kind: Kind,
    all: impl IntoIterator<Item = &'r Arc<Resource>>,
    why: &str,
) {
    let names: BTreeSet<&str> = all
        .into_iter()
        .map(|resource| resource.display_name())
        .collect();
    let more = (names.len() > NAMED).then(|| format!("{} more", names.len() - NAMED));
    let named: Vec<String> = names
        .iter()
        .take(NAMED)
        .map(|name| format!("{name:?}"))
        .chain(more)
        .collect();
    if !named.is_empty() {
        check.tell(
            check.resource.kind().name(),
            &format!("this write switches off {kind} {}: {why}", named.join(", ")),
        );
    }
}

/// The gateways, and then the sidecars that the written policy selects.
fn proxies<'a>(check: &Check<'a>, with_sidecars: bool) -> impl Iterator<Item = Proxy<'a>> {
    let all = with_sidecars
        .then(|| {
            let all = match check.resource.view::<PolicySpec>() {
                Some(spec) => check
                    .world
                    .candidates_of_target(check.resource, &spec.target_ref),
                None => check.world.search(Kind::Dataplane, check.mesh_name),
            };
            check.paid(Kind::Dataplane, all)
        })
        .into_iter()
        .flatten()
        .filter_map(|r| Proxy::served_by(r, None));
    let sidecars = all.filter(|proxy| !proxy.dataplane.is_builtin_gateway());
    check
        .gateways()
        .into_iter()
        .chain(sidecars)
        .filter(|proxy| check.pay(STEPS) && selects(check, proxy, check.resource))
}

/// Whether a policy of any kind may act on a proxy.
fn selects(check: &Check<'_>, proxy: &Proxy<'_>, policy: &Resource) -> bool {
    let is_by_tags = || {
        proxy.gateway.is_some()
            || best_rank(
                sources(policy).chain(destinations(policy)),
                &tags_of(proxy.dataplane),
            )
            .is_some()
    };
    policy.view::<PolicySpec>().map_or_else(is_by_tags, |spec| {
        proxy
            .select(check.world, policy, spec)
            .is_ok_and(|selection| !selection.is_empty())
    })
}

/// Names the losers that no policy of this kind had displaced before.
fn as_winner(check: &Check<'_>, before: &World, rivalry: &Rivalry) {
    let mut left: Vec<&Arc<Resource>> = check.all(rivalry.loser).collect();
    let mut displaced: Vec<&Arc<Resource>> = Vec::new();
    if left.is_empty() {
        return;
    }
    for proxy in proxies(check, rivalry.loser != Kind::MeshGatewayRoute) {
        let is_new = |loser: &Resource| {
            !before
                .list_in(rivalry.winner, check.mesh_name)
                .any(|other| !check.pay(1) || meet(check, &proxy, loser, other))
        };
        displaced.extend(left.extract_if(.., |loser| {
            meet(check, &proxy, loser, check.resource) && is_new(loser) && check.pay(1)
        }));
        if left.is_empty() {
            break;
        }
    }
    switches_off(check, rivalry.loser, displaced, rivalry.rule);
}

fn as_loser(check: &Check<'_>, rivalry: &Rivalry) {
    let winners: Vec<_> = check.all(rivalry.winner).collect();
    if winners.is_empty() {
        return;
    }
    // The cautions about legacy policies cover the outbounds of sidecars.
    let is_of_gateways = matches!(
        rivalry.loser,
        Kind::MeshGatewayRoute
            | Kind::Timeout
            | Kind::Retry
            | Kind::CircuitBreaker
            | Kind::HealthCheck
    );
    if let Some(winner) = proxies(check, !is_of_gateways).find_map(|proxy| {
        winners
            .iter()
            .find(|winner| meet(check, &proxy, check.resource, winner))
    }) {
        let place = if is_of_gateways { " on a gateway" } else { "" };
        check.tell(
            rivalry.loser.name(),
            &format!(
                "{} {:?} overrides it{place}: {}",
                rivalry.winner,
                winner.display_name(),
                rivalry.rule
            ),
        );
    }
}

/// Whether one policy takes the place of the other somewhere on this proxy. It is false once the
/// steps are used up.
fn meet(check: &Check<'_>, proxy: &Proxy<'_>, loser: &Resource, winner: &Resource) -> bool {
    let (older, newer) = if winner.kind().is_target_ref_policy() {
        (loser, winner)
    } else {
        (winner, loser)
    };
    let Some(spec) = newer
        .view::<PolicySpec>()
        .filter(|_| check.pay(STEPS) && check.pay_for(older) && !is_shadow(newer))
    else {
        return false;
    };
    let selection = proxy.select(check.world, newer, spec).unwrap_or_default();
    if selection.is_empty() {
        return false;
    }
    let wants_http = newer.kind() == Kind::MeshHTTPRoute;
    match older.kind() {
        Kind::MeshGatewayRoute => {
            let is_for_gateways = !selection.gateway_listeners.is_empty()
                && spec
                    .to
                    .iter()
                    .any(|item| item.target_ref.kind == TargetRefKind::Mesh);
            is_for_gateways
                && listeners_of(proxy)
                    .any(|listener| is_http(&listener) == wants_http && routes(older, &listener))
        }
        Kind::TrafficRoute => {
            let conf = &older.spec.value()["conf"];
            let changes_nothing =
                conf["destination"] == json!({TAG_SERVICE: "*"}) && conf.get("http").is_none();
            let has_protocol = || {
                destinations(older)
                    .flat_map(|tags| check.protocols_of_tags(tags))
                    .any(|name| HTTP.contains(&name) == wants_http)
            };
            let is_by_tag = spec.to.iter().any(|item| {
                matches!(
                    item.target_ref.kind,
                    TargetRefKind::Mesh | TargetRefKind::MeshService
                )
            });
            !changes_nothing && is_by_tag && calls_by_tag(check, proxy, older) && has_protocol()
        }
        Kind::MeshTCPRoute => {
            let own = older.view::<PolicySpec>().filter(|_| {
                proxy.gateway.is_none() && !is_shadow(older) && selects(check, proxy, older)
            });
            let is_shared = |target: &TargetRef| {
                check
                    .bounded(spec.to.iter())
                    .any(|item| item.target_ref == *target)
            };
            let mut shared = own
                .into_iter()
                .flat_map(|own| &own.to)
                .map(|item| &item.target_ref)
                .filter(|target| is_shared(target));
            shared.any(|target| {
                protocols(check, target).is_ok_and(|all| all.iter().any(|name| HTTP.contains(name)))
            })
        }
        Kind::TrafficTrace => {
            let chosen = for_proxy(check.all(Kind::TrafficTrace), proxy.dataplane)
                .is_some_and(|trace| trace.key == older.key);
            chosen
                || (older.key == check.resource.key
                    && best_rank(sources(older), &tags_of(proxy.dataplane)).is_some())
        }
        Kind::TrafficPermission | Kind::RateLimit | Kind::FaultInjection => {
            let mut inbounds = proxy.dataplane.networking.inbound.iter().filter(|inbound| {
                selection
                    .inbounds
                    .iter()
                    .any(|key| key.port == inbound.port)
            });
            let is_enforced = older.kind() != Kind::TrafficPermission || check.has_mtls();
            is_enforced
                && !(spec.from.is_empty() && spec.rules.is_empty())
                && inbounds
                    .any(|inbound| destinations(older).any(|tags| tags_match(tags, &inbound.tags)))
        }
        _ => meet_as_client(check, proxy, older, spec, &selection),
    }
}

/// Whether a legacy policy selects a sidecar that has outbounds which legacy policies can shape.
fn calls_by_tag(check: &Check<'_>, proxy: &Proxy<'_>, policy: &Resource) -> bool {
    let has_outbounds = check.mesh.mesh_services.mode != MeshServicesMode::Exclusive
        || proxy
            .dataplane
            .networking
            .outbound
            .iter()
            .any(|outbound| outbound.backend_ref.is_none());
    let has_routes =
        policy.kind() == Kind::TrafficRoute || check.all(Kind::TrafficRoute).next().is_some();
    proxy.gateway.is_none()
        && has_outbounds
        && has_routes
        && best_rank(sources(policy), &tags_of(proxy.dataplane)).is_some()
}

fn meet_as_client(
    check: &Check<'_>,
    proxy: &Proxy<'_>,
    older: &Resource,
    spec: &PolicySpec,
    selection: &Selection,
) -> bool {
    let mut listeners =
        listeners_of(proxy).filter(|listener| selection.gateway_listeners.contains(&listener.key));
    let is_source = listeners
        .any(|listener| sources(older).any(|tags| tags_match(tags, &listener.tags)))
        || calls_by_tag(check, proxy, older);
    let replaces = |conf: &Value| {
        let mut parts = REPLACED
            .iter()
            .filter(|(kind, ..)| *kind == older.kind())
            .peekable();
        parts.peek().is_none()
            || parts.any(|(_, old, new)| {
                older.spec.value()["conf"].get(old).is_some()
                    && conf.get(new).is_some_and(|new| new["numRetries"] != 0)
            })
    };
    let is_named = |name: &str| {
        destinations(older).any(|tags| {
            tags.get(TAG_SERVICE)
                .is_some_and(|service| service == "*" || service == name)
        })
    };
    is_source
        && check
            .bounded(spec.to.iter())
            .filter(|item| replaces(&item.conf))
            .any(|item| match item.target_ref.kind {
                TargetRefKind::Mesh => true,
                TargetRefKind::MeshService => {
                    proxy.gateway.is_none() && is_named(&item.target_ref.name)
                }
                _ => false,
            })
}

const FROM_UNDER_IDENTITY: &str = "a proxy with a MeshIdentity allows only the clients that \
                                   `rules` name, and none that `from` allows";

fn allows_by_tags(policy: &Resource) -> bool {
    !is_shadow(policy)
        && policy
            .view::<PolicySpec>()
            .is_some_and(|spec| spec.from.iter().any(|item| !denies(&item.conf)))
}

/// The one of these MeshIdentities that gives a sidecar its certificate.
fn identity_of<'r>(
    check: &Check<'_>,
    all: impl Iterator<Item = &'r Resource>,
    proxy: &Proxy<'_>,
) -> Option<&'r Resource> {
    let all = check
        .bounded(all)
        .filter_map(|resource| Some((resource, resource.view::<MeshIdentity>()?)));
    let best = all
        .filter(|(_, spec)| spec.selects(&proxy.resource.labels))
        .max_by_key(|(resource, spec)| (spec.weight(), Reverse(resource.name())));
    best.filter(|(_, spec)| spec.provider.is_some() && has_identities(check.mesh))
        .map(|(resource, _)| resource)
}

fn identity(check: &Check<'_>, before: &World) {
    let mut left: Vec<_> = check
        .all(Kind::MeshTrafficPermission)
        .filter(|policy| allows_by_tags(policy))
        .collect();
    let mut displaced = Vec::new();
    let stored = || {
        before
            .list_in(Kind::MeshIdentity, check.mesh_name)
            .map(|identity| &**identity)
    };
    for proxy in check
        .all(Kind::Dataplane)
        .filter_map(|r| Proxy::served_by(r, None))
        .filter(|proxy| !proxy.dataplane.is_builtin_gateway())
    {
        if left.is_empty() {
            break;
        }
        let written = stored()
            .filter(|other| other.key != check.resource.key)
            .chain([check.resource]);
        if identity_of(check, written, &proxy).is_some()
            && identity_of(check, stored(), &proxy).is_none()
        {
            displaced.extend(left.extract_if(.., |policy| {
                check.pay(STEPS) && selects(check, &proxy, policy)
            }));
        }
    }
    switches_off(
        check,
        Kind::MeshTrafficPermission,
        displaced,
        FROM_UNDER_IDENTITY,
    );
}

fn under_identity(check: &Check<'_>) {
    let identities: Vec<&Resource> = check
        .all(Kind::MeshIdentity)
        .map(|identity| &**identity)
        .collect();
    if identities.is_empty() || !allows_by_tags(check.resource) {
        return;
    }
    let mut sidecars = proxies(check, true).filter(|proxy| !proxy.dataplane.is_builtin_gateway());
    if let Some(identity) =
        sidecars.find_map(|proxy| identity_of(check, identities.iter().copied(), &proxy))
    {
        check.warn(
            "spec.from",
            &format!(
                "MeshIdentity {:?} selects its proxies, and {FROM_UNDER_IDENTITY}",
                identity.display_name()
            ),
        );
    }
}

fn forms_of_faults(check: &Check<'_>) {
    const RULE: &str = "an inbound to which `rules` apply ignores all faults of `from`";
    let has_rules = |policy: &Resource| {
        let spec = policy.view::<PolicySpec>().filter(|spec| {
            !is_shadow(policy) && (!spec.rules.is_empty() || !spec.from.is_empty())
        })?;
        Some(!spec.rules.is_empty())
    };
    let Some(own) = has_rules(check.resource) else {
        return;
    };
    let others = check
        .all(Kind::MeshFaultInjection)
        .filter(|other| other.key != check.resource.key && has_rules(other) == Some(!own));
    let mut left: Vec<_> = others.collect();
    let mut met: Vec<_> = Vec::new();
    for proxy in
        proxies(check, !left.is_empty()).filter(|proxy| !proxy.dataplane.is_builtin_gateway())
    {
        let inbounds = |policy: &Resource| {
            policy
                .view::<PolicySpec>()
                .and_then(|spec| proxy.select(check.world, policy, spec).ok())
                .unwrap_or_default()
                .inbounds
        };
        let selected = inbounds(check.resource);
        met.extend(left.extract_if(.., |other| {
            check.pay(STEPS)
                && inbounds(other)
                    .iter()
                    .any(|inbound| selected.contains(inbound))
        }));
    }
    match met.first() {
        Some(winner) if !own => check.tell(
            "spec.from",
            &format!(
                "MeshFaultInjection {:?} overrides it: {RULE}",
                winner.display_name()
            ),
        ),
        _ => switches_off(check, Kind::MeshFaultInjection, met, RULE),
    }
}

/// A gateway follows one MeshGateway, so a closer or newer one takes the listeners of another away.
fn gateway(check: &Check<'_>, before: &World) {
    let proxies = check.gateways_for(check.resource);
    let taken = proxies.iter().filter(|proxy| {
        proxy
            .gateway
            .is_some_and(|own| own.key == check.resource.key)
    });
    let others =
        taken.filter_map(|proxy| selected_gateway(before, proxy.resource, proxy.dataplane));
    let others = others
        .filter(|other| other.key != check.resource.key && check.world.get(&other.key).is_some());
    switches_off(
        check,
        Kind::MeshGateway,
        others,
        "a gateway that both select follows only this one, and closes the other's listeners",
    );
}

/// A Mesh has the switches of several kinds.
fn mesh(check: &Check<'_>, before: &World) {
    let Some(old) = before
        .mesh(check.mesh_name)
        .and_then(|mesh| mesh.view::<Mesh>())
    else {
        return;
    };
    let new = check.mesh;
    if old.mtls_enabled() && !check.has_mtls() {
        for kind in [
            Kind::MeshTrafficPermission,
            Kind::TrafficPermission,
            Kind::MeshTLS,
        ] {
            switches_off(
                check,
                kind,
                check.all(kind),
                "without mtls, every client is allowed",
            );
        }
        let by_egress = check
            .all(Kind::MeshExternalService)
            .filter(|service| service.spec.value()["direct"] != true);
        switches_off(
            check,
            Kind::MeshExternalService,
            by_egress,
            "the egress needs mtls",
        );
    }
    match [old, new].map(|mesh| mesh.mesh_services.mode == MeshServicesMode::Exclusive) {
        [false, true] => {
            switches_off(
                check,
                Kind::VirtualOutbound,
                check.all(Kind::VirtualOutbound),
                "meshServices.mode is Exclusive",
            );
            let is_transparent = |proxy: Proxy<'_>| {
                proxy.dataplane.networking.outbound.is_empty() && may_be_transparent(check, &proxy)
            };
            if check
                .all(Kind::Dataplane)
                .filter_map(|r| Proxy::served_by(r, None))
                .any(is_transparent)
            {
                let why = "with meshServices.mode Exclusive, transparent proxies have no \
                           outbounds for kuma.io/service tags";
                BY_TAG
                    .into_iter()
                    .for_each(|kind| switches_off(check, kind, check.all(kind), why));
            }
        }
        [true, false] => switches_off(
            check,
            Kind::MeshTrust,
            check.all(Kind::MeshTrust),
            "it needs meshServices.mode Exclusive",
        ),
        _ => {}
    }
    let [had_egress, has_egress] =
        [old, new].map(|mesh| mesh.routing.zone_egress && mesh.mtls_enabled());
    if has_egress && !had_egress && check.world.list(Kind::ZoneEgress).next().is_none() {
        check.tell(
            "routing.zoneEgress",
            "no ZoneEgress exists, so calls to ExternalServices, and to a kuma.io/service in \
             another zone, fail until one runs. Calls to MeshServices use no egress",
        );
    }
    let loses_log =
        |log: &TrafficLog| log.conf.successor(old).is_some() && log.conf.successor(new).is_none();
    let logs = check
        .all(Kind::TrafficLog)
        .filter(|log| log.view::<TrafficLog>().is_some_and(loses_log));
    switches_off(
        check,
        Kind::TrafficLog,
        logs,
        "the Mesh no longer has its backend",
    );
    let loses_trace = |trace: &TrafficTrace| {
        trace.conf.backend(old).is_some() && trace.conf.backend(new).is_none()
    };
    let traces = check
        .all(Kind::TrafficTrace)
        .filter(|trace| trace.view::<TrafficTrace>().is_some_and(loses_trace));
    switches_off(
        check,
        Kind::TrafficTrace,
        traces,
        "the Mesh no longer has its backend",
    );
}
