//! The findings about proxies and services. On a global these are those of all zones.

use crate::{
    credentials::{Credential, Purpose},
    machines,
    overload::WAITING_FIX,
    validity::Validity,
};
use ikada_api_types::{
    cause::Cause,
    check::{
        Finding,
        Severity::{Critical, Warning},
    },
    health::{HealthState, ServiceHealth},
    loaded::FirstUseInsight,
};
use ikada_health::{ProxyHealth, Survey, UnknownReason, ZoneProxies};
use ikada_model::{
    Dataplane, JsonExt, Key, Kind, ProxyId, ProxyKind, Resource, Timestamp, labels,
    release::Release,
};
use ikada_policy::writer::Omission;
use ikada_world::World;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

pub(super) fn findings(
    world: &World,
    survey: &Survey,
    is_overloaded: bool,
    now: Timestamp,
) -> Vec<Finding> {
    let mut all = Vec::from_iter(
        survey
            .zones
            .iter()
            .filter_map(|(zone, proxies)| of_zone(zone, proxies, is_overloaded)),
    );
    for (name, mesh) in &survey.meshes {
        all.extend(
            mesh.services
                .iter()
                .filter_map(|service| of_service(world, name, service, survey, is_overloaded)),
        );
        all.extend(
            mesh.unhealthy
                .iter()
                .filter_map(|(proxy, health)| of_health(proxy, health, is_overloaded)),
        );
    }
    let mut left_out = BTreeMap::<String, (String, usize)>::new();
    for proxy in ProxyKind::ALL
        .into_iter()
        .flat_map(|kind| world.list(kind.resource()))
    {
        let insight = ProxyId::of(&proxy.key).and_then(|id| world.get(&id.insight()));
        if let Some(insight) =
            insight.filter(|_| survey.visibility.last_report(world, proxy).is_connected())
        {
            all.extend(machines::of_address(world, proxy, insight));
            all.extend(machines::of_stage(proxy, now));

            let insight: Insight = serde_json::from_str(insight.spec.text()).unwrap_or_default();
            all.extend(of_insight(&proxy.key, &insight, now));
            all.extend(of_first_use(proxy, &insight));
            for Omission { resource, message } in insight.omissions {
                let (_, proxies) = left_out.entry(resource).or_insert((message, 0));
                *proxies += 1;
            }
        }
    }
    all.extend(left_out.into_iter().map(|(resource, (message, proxies))| {
        Cause::ShareExceeded.finding(
            Critical,
            resource,
            format!("on {proxies} of the proxies, {message}"),
            "Remove rules, ports or tags there, or raise xdsServer.generationBudget.",
        )
    }));
    all
}

/// Whether so many of a zone's proxies are absent that their path to the nodes may be at fault.
pub fn are_many_absent(absent: usize, connected: usize) -> bool {
    absent >= 2 && absent * 4 >= absent + connected
}

/// The fix for proxies that are not connected.
fn fix_of_absence(usual: &'static str, is_overloaded: bool) -> &'static str {
    if is_overloaded { WAITING_FIX } else { usual }
}

fn of_zone(zone: &str, proxies: &ZoneProxies, is_overloaded: bool) -> Option<Finding> {
    let subject = format!("zone {zone:?}");
    let fix = match proxies.unknown_reason {
        // The report says so for all of the node's state.
        Some(UnknownReason::NoQuorum) => return None,
        Some(UnknownReason::NoInsights) => {
            "Set metrics.dataplane.subscriptionLimit above 0 on all nodes, and restart them."
        }
        Some(UnknownReason::ZoneOffline) => {
            "Run `ikadactl zone status` in the zone. If the zone is retired, delete it on the \
             global."
        }
        None => {
            let message = format!("none of its {} proxies is connected", proxies.total);
            let fix = "Read a sidecar's log, and remove what keeps it from connecting: a closed \
                       port, an untrusted certificate or an expired token. If it is connected, it \
                       follows another cluster at one of its addresses: stop that cluster.";
            let fix = fix_of_absence(fix, is_overloaded);
            return (proxies.connected == 0 && proxies.lost > 0)
                .then(|| Cause::ProxiesOffline.finding(Critical, subject, message, fix));
        }
    };
    Some(Cause::ProxiesUnknown.finding(
        Warning,
        subject,
        format!(
            "the health of its {} proxies is unknown: {}",
            proxies.total, proxies.unknown_reason?
        ),
        fix,
    ))
}

fn of_service(
    world: &World,
    mesh: &str,
    service: &ServiceHealth,
    survey: &Survey,
    is_overloaded: bool,
) -> Option<Finding> {
    let subject = || match &service.mesh_service {
        Some(name) => Key::new(Kind::MeshService, mesh, name).to_string(),
        None => format!("service {:?} in mesh {mesh:?}", service.name),
    };
    let is_of_kubernetes = service
        .mesh_service
        .as_ref()
        .and_then(|name| world.find(Kind::MeshService, mesh, name))
        .is_some_and(|it| it.label(labels::MANAGED_BY) == Some(labels::KUBERNETES_CONTROLLER));
    let fix = match service {
        ServiceHealth { proxies: 1.., .. } => {
            "Repair one of its proxies, as their own findings say."
        }
        _ if is_of_kubernetes => {
            "Scale its workload up, or see why its Pods do not start with a sidecar. If the \
             service is retired, delete its Service with kubectl."
        }
        ServiceHealth {
            mesh_service: Some(_),
            ..
        } => "Start a proxy that it selects. If the service is retired, delete the MeshService.",
        _ => {
            "Start a proxy with this kuma.io/service. If the service is retired, remove it from \
             the Dataplanes of its clients."
        }
    };
    let severity = if service.proxies > 0 || service.has_clients {
        Critical
    } else {
        Warning
    };

    // A proxy without a control plane keeps serving.
    let reason = &service.health.reason;
    let is_offline = reason.ends_with("proxies are connected");
    let zone = survey.zones.get(&service.zone);
    let may_be_cut_off = zone.is_some_and(|zone| are_many_absent(zone.lost, zone.connected));

    match service.health.state {
        HealthState::Failing if is_offline && may_be_cut_off => {
            let fix = "Many proxies are offline. Start them, or repair their path to the nodes, \
                       such as a load balancer or a closed port.";
            Some(Cause::ProxiesUnknown.finding(
                severity,
                subject(),
                format!("it is unknown whether it answers: {reason}"),
                fix_of_absence(fix, is_overloaded),
            ))
        }
        HealthState::Failing if is_offline => Some(Cause::ServiceDown.finding(
            severity,
            subject(),
            format!("it is down, unless it has only lost the control plane: {reason}"),
            fix_of_absence(fix, is_overloaded),
        )),
        HealthState::Failing => Some(Cause::ServiceDown.finding(
            severity,
            subject(),
            format!("it is down: {reason}"),
            fix,
        )),
        HealthState::Unknown
            if survey.visibility.is_current
                && survey
                    .zones
                    .get(&service.zone)
                    .is_some_and(|zone| zone.unknown_reason.is_none()) =>
        {
            Some(Cause::ProxiesUnknown.finding(
                Warning,
                subject(),
                reason,
                "Narrow the selectors of the mesh's MeshServices.",
            ))
        }
        _ => None,
    }
}

fn of_health(proxy: &Key, health: &ProxyHealth, is_overloaded: bool) -> Option<Finding> {
    let (severity, fix) = match health {
        // Unknown proxies are counted by their zone.
        ProxyHealth::Healthy | ProxyHealth::Unknown(_) => return None,
        ProxyHealth::NeverConnected | ProxyHealth::Disconnected | ProxyHealth::NodeLost => {
            let fix = "Start the proxy, or read its log. If its machine is gone for good, remove \
                       it with `ikadactl delete` in its zone.";
            (Warning, fix_of_absence(fix, is_overloaded))
        }
        ProxyHealth::StaleAddress(_) => (
            Critical,
            "Give its definition the machine's present networking.address, and restart the proxy.",
        ),
        ProxyHealth::DuplicateName(_) => (
            Critical,
            "Give one of the machines a name of its own, and restart its proxy. This clears \
             within 3 minutes.",
        ),
        ProxyHealth::Rejects { .. } => (
            Critical,
            "Correct the resource or free the port that the error names. The proxy keeps its \
             earlier configuration until then.",
        ),
        ProxyHealth::NotReady {
            is_failing: true, ..
        } => (
            Warning,
            "Start the application if it is down. Otherwise read its log and that of its sidecar, \
             and repair or restart the one that fails.",
        ),
        ProxyHealth::NotReady { .. } => (
            Warning,
            "Start the application, or correct the inbound's servicePort, serviceProbe or state.",
        ),
    };
    Some(
        health
            .cause()?
            .finding(severity, proxy, health.status().reason, fix),
    )
}

/// The parts of an insight that are checked. Building the tree of the rest would take most of the
/// time of a check in a large mesh.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Insight {
    warnings: Value,
    #[serde(rename = "leftOut")]
    omissions: Vec<Omission>,
    subscriptions: Option<Vec<Stream>>,
    #[serde(rename = "mTLS")]
    mtls: Value,
    #[serde(rename = "firstUse")]
    first_use: Option<FirstUseInsight>,
}

#[derive(Deserialize)]
struct Stream {
    #[serde(default)]
    version: Value,
}

/// A builtin gateway and a proxy that is not transparent have only the services that they name.
fn of_first_use(proxy: &Resource, insight: &Insight) -> Option<Finding> {
    let reason = insight.first_use.as_ref()?.reason.as_deref()?;
    if reason == ikada_first_use::NOT_TRANSPARENT || proxy.view::<Dataplane>()?.is_builtin_gateway()
    {
        return None;
    }

    Some(Cause::FirstUseOff.finding(
        Warning,
        &proxy.key,
        format!("it loads all services although first use was asked for, because {reason}"),
        "Remove that cause, and restart the proxy if the cause was on its machine. To accept the \
         memory that all services take, run it with --load-services all.",
    ))
}

/// What will fail later on a connected proxy.
fn of_insight(proxy: &Key, insight: &Insight, now: Timestamp) -> Vec<Finding> {
    let warnings = insight.warnings.texts();
    let mut all = Vec::from_iter(warnings.map(|warning| {
        Cause::EnvoyVersion.finding(
            Warning,
            proxy,
            warning,
            "Install an Envoy that has what the policy needs.",
        )
    }));
    let sidecar = insight
        .subscriptions
        .iter()
        .flatten()
        .next_back()
        .map_or(&Value::Null, |stream| &stream.version["kumaDp"]);
    if let Some(version) = sidecar["version"]
        .as_str()
        .filter(|version| Release::is_unknown(version))
    {
        let fix = "Run ikada-dp, or kuma-dp 2.13 or 2.14.";
        all.push(Cause::SidecarVersion.finding(
            Warning,
            proxy,
            format!("it runs kuma-dp {version}, which Ikada does not know"),
            fix,
        ));
    }
    let seconds = |field: &str| {
        Some(
            Timestamp::parse(insight.mtls[field].as_str()?)
                .ok()?
                .seconds(),
        )
    };
    let validity = seconds("lastCertificateRegeneration")
        .zip(seconds("certificateExpirationTime"))
        .map(|(from, until)| Validity { from, until });
    all.extend(validity.and_then(|validity| {
        Credential {
            purpose: Purpose::ProxyCertificate,
            owner: Some(proxy.clone()),
            validity,
        }
        .finding(now)
    }));
    all
}
