//! The health of the cluster, its proxies and its services. Every node reports it from the
//! replicated state.

use super::{MOST_LABELS, OTHER, number};
use ikada_api_types::{
    cause::Cause,
    check::Severity,
    cluster_status::{Health, NodeOverload, OverloadLimit},
    health::{HealthState, ServiceHealth},
    incident::Incident,
    protection::Protection,
    zone_paths::ZonePath,
};
use ikada_health::Survey;
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// How long a `kuma.io/service` is reported after its last Dataplane was deleted. A generated
/// MeshService stays as long by default.
const VANISHED_FOR: Duration = Duration::from_secs(3600);
/// The most such services that are remembered.
const MAX_REMEMBERED: usize = 100_000;
const PROXY_PROBLEMS: [Cause; 3] = [
    Cause::ProxyRejects,
    Cause::ProxyAddressStale,
    Cause::ProxyDuplicateName,
];

type Gauges<const N: usize> = Family<[(&'static str, String); N], Gauge>;

/// The gauges are set when they are scraped.
#[derive(Default)]
pub struct HealthMetrics {
    /// Whether this node can have writes committed.
    pub writable: Gauge,
    /// The running nodes of a cluster that this one has replaced.
    pub other_nodes: Gauge,
    /// The handshakes in which a client rejected the DP server's certificate.
    pub certificate_rejections: Counter,
    fit: Gauge,
    healthy: Gauge,
    counted_voters: Gauge,
    tolerated_failures: Gauge,
    overload: Gauges<1>,
    proxies: Gauges<2>,
    proxy_problems: Gauges<2>,
    services: Gauges<2>,
    down: Gauges<3>,
    vanished: Gauges<3>,
    derivation_problems: Gauges<2>,
    protection_gaps: Gauges<2>,
    zone_paths: Gauges<4>,
    incidents: Gauges<6>,
    /// When each service without a MeshService last had a Dataplane, by its mesh, zone and name.
    seen: Mutex<BTreeMap<[String; 3], Instant>>,
}

fn add(family: &Gauges<2>, mesh: &str, (label, value): (&'static str, &str), count: usize) {
    family
        .get_or_create(&[("mesh", mesh.to_owned()), (label, value.to_owned())])
        .inc_by(number(count));
}

/// Each service with its mesh, zone and name.
fn services(survey: &Survey) -> impl Iterator<Item = ([String; 3], &ServiceHealth)> {
    let all = survey
        .meshes
        .iter()
        .flat_map(|(name, mesh)| mesh.services.iter().map(move |service| (name, service)));
    all.map(|(mesh, service)| {
        (
            [mesh.clone(), service.zone.clone(), service.name.clone()],
            service,
        )
    })
}

fn set_services(family: &Gauges<3>, services: impl Iterator<Item = [String; 3]>) {
    family.clear();
    for [mesh, zone, service] in services.take(MOST_LABELS) {
        family
            .get_or_create(&[("mesh", mesh), ("service", service), ("service_zone", zone)])
            .set(1);
    }
}

impl HealthMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let m = HealthMetrics::default();
        registry.register(
            "ikada_node_fit",
            "1 while this node is up to date, its disk syncs, and its clock agrees with its peers",
            m.fit.clone(),
        );
        registry.register(
            "ikada_node_overload_proxies",
            "Proxies that wait for this node while it is overloaded, by the limit that it has \
             reached",
            m.overload.clone(),
        );
        registry.register(
            "ikada_cluster_healthy",
            "1 while the status of the cluster is healthy, as this node sees it",
            m.healthy.clone(),
        );
        registry.register(
            "ikada_cluster_counted_voters",
            "Voters that are fit, up to date, and can call each other",
            m.counted_voters.clone(),
        );
        registry.register(
            "ikada_cluster_tolerated_failures",
            "Further voters that may fail without stopping writes",
            m.tolerated_failures.clone(),
        );
        registry.register(
            "ikada_cluster_writable",
            "1 while this node's leader has a quorum and commits entries",
            m.writable.clone(),
        );
        registry.register(
            "ikada_cluster_other_nodes",
            "Running nodes of a cluster that this one has replaced",
            m.other_nodes.clone(),
        );
        let help = "TLS handshakes in which the client did not trust the certificate";
        registry.register(
            "ikada_dp_server_certificate_rejections",
            help,
            m.certificate_rejections.clone(),
        );
        registry.register(
            "ikada_proxies",
            "Proxies by their health",
            m.proxies.clone(),
        );
        registry.register(
            "ikada_proxy_problems",
            "Connected proxies by the id of their finding",
            m.proxy_problems.clone(),
        );
        registry.register(
            "ikada_services",
            "Services by their health",
            m.services.clone(),
        );
        registry.register(
            "ikada_service_down",
            "1 for each service without a connected and ready proxy",
            m.down.clone(),
        );
        let help = "1 for an hour for each kuma.io/service that has lost its last Dataplane, and \
                    that no client lists";
        registry.register("ikada_service_vanished", help, m.vanished.clone());
        registry.register(
            "ikada_derivation_problems",
            "What the controllers cannot derive, by the id of its finding",
            m.derivation_problems.clone(),
        );
        registry.register(
            "ikada_protection_gaps",
            "Gaps in protective resources, by their cause",
            m.protection_gaps.clone(),
        );
        registry.register(
            "ikada_zone_path",
            "1 for the state of the calls from one zone to another",
            m.zone_paths.clone(),
        );
        registry.register(
            "ikada_incident",
            "1 for each service and each cause for which its calls fail",
            m.incidents.clone(),
        );
        m
    }

    /// Sets this node's verdict on itself, and the health of its cluster.
    pub fn observe_cluster(&self, is_fit: bool, health: &Health) {
        self.fit.set(is_fit.into());
        self.healthy.set(health.healthy.into());
        self.counted_voters.set(number(health.counted_voters));
        self.tolerated_failures.set(number(health.tolerates));
    }

    /// Sets one series for each limit. Only that which this node has reached is above 0.
    pub fn observe_overload(&self, overload: Option<NodeOverload>) {
        for (limit, name) in OverloadLimit::ALL {
            let waiting = overload
                .filter(|overload| overload.limit == limit)
                .map_or(0, |overload| overload.waiting_proxies);
            self.overload
                .get_or_create(&[("limit", name.to_owned())])
                .set(number(waiting));
        }
    }

    /// Sets the gauge of gaps. A mesh that was not examined in full has the cause `Unknown`.
    pub fn observe_protection(&self, protection: &Protection) {
        let gaps = protection
            .gaps
            .iter()
            .map(|gap| (gap.mesh(), gap.cause.to_string()));
        let unknown = protection
            .unknown
            .iter()
            .map(|unknown| (unknown.mesh.as_str(), "Unknown".to_owned()));
        let mut named = BTreeSet::new();
        self.protection_gaps.clear();
        for (mesh, cause) in gaps.chain(unknown) {
            if named.len() < MOST_LABELS {
                named.insert(mesh);
            }
            let label = if named.contains(mesh) { mesh } else { OTHER };
            add(&self.protection_gaps, label, ("cause", cause.as_str()), 1);
        }
    }

    /// Sets one series for each service of each incident, and for each affected one. The worst
    /// must come first.
    pub fn observe_incidents(&self, incidents: &[Incident]) {
        self.incidents.clear();

        let all = incidents.iter().flat_map(|incident| {
            let none = incident.services.is_empty().then(Default::default);
            incident
                .services
                .iter()
                .cloned()
                .chain(none)
                .map(move |service| (incident, service, String::new()))
        });
        let affected = incidents.iter().flat_map(|incident| {
            let root = incident.services.first().map(|it| it.name.as_str());
            let services = incident.affected.iter().cloned();
            services.map(move |service| (incident, service, root.unwrap_or_default().to_owned()))
        });
        for (incident, service, root) in all.chain(affected).take(MOST_LABELS) {
            let level = if incident.severity == Severity::Critical {
                "critical"
            } else {
                "warning"
            };
            let labels = [
                ("mesh", incident.mesh.clone()),
                ("service", service.name),
                ("service_zone", service.zone),
                ("cause", incident.cause.to_string()),
                ("level", level.to_owned()),
                ("root_service", root),
            ];
            self.incidents.get_or_create(&labels).set(1);
        }
    }

    /// Sets one series for each path between zones.
    pub fn observe_zone_paths(&self, paths: Vec<ZonePath>) {
        self.zone_paths.clear();
        for path in paths.into_iter().take(MOST_LABELS) {
            let labels = [
                ("from_zone", path.from),
                ("to_zone", path.to),
                ("state", path.state.to_string().replace(' ', "-")),
                ("cause", path.cause.unwrap_or_default()),
            ];
            self.zone_paths.get_or_create(&labels).set(1);
        }
    }

    /// Sets the gauges of proxies and services. `problems` has the mesh and the id of each finding
    /// about the controllers.
    pub fn observe<'a>(
        &self,
        survey: &Survey,
        problems: impl Iterator<Item = (&'a str, &'a str)>,
        now: Instant,
    ) {
        [
            &self.proxies,
            &self.proxy_problems,
            &self.services,
            &self.derivation_problems,
        ]
        .into_iter()
        .for_each(Family::clear);
        let named: BTreeSet<&str> = survey
            .meshes
            .keys()
            .map(String::as_str)
            .take(MOST_LABELS)
            .collect();
        let label = |mesh: &str| named.get(mesh).copied().unwrap_or(OTHER);
        for (name, mesh) in &survey.meshes {
            for (state, text) in HealthState::ALL {
                let healthy = if state == HealthState::Healthy {
                    mesh.healthy
                } else {
                    0
                };
                add(
                    &self.proxies,
                    label(name),
                    ("state", text),
                    healthy
                        + mesh
                            .unhealthy
                            .iter()
                            .filter(|(_, proxy)| proxy.state() == state)
                            .count(),
                );
                if state != HealthState::Offline && !name.is_empty() {
                    add(
                        &self.services,
                        label(name),
                        ("state", text),
                        mesh.services
                            .iter()
                            .filter(|service| service.health.state == state)
                            .count(),
                    );
                }
            }
            for cause in PROXY_PROBLEMS {
                let count = mesh
                    .unhealthy
                    .iter()
                    .filter(|(_, proxy)| proxy.cause() == Some(cause))
                    .count();
                add(
                    &self.proxy_problems,
                    label(name),
                    ("cause", cause.id()),
                    count,
                );
            }
        }
        problems
            .for_each(|(mesh, id)| add(&self.derivation_problems, label(mesh), ("cause", id), 1));
        set_services(
            &self.down,
            services(survey)
                .filter(|(_, service)| service.health.state == HealthState::Failing)
                .map(|(id, _)| id),
        );
        set_services(
            &self.vanished,
            self.vanished_services(survey, now).into_iter(),
        );
    }

    /// The services that have gone with their last Dataplane. They may have been retired, or
    /// clients that do not list them may still call them.
    fn vanished_services(&self, survey: &Survey, now: Instant) -> Vec<[String; 3]> {
        let mut seen = self.seen.lock();
        for (id, service) in services(survey) {
            if service.mesh_service.is_some() {
                seen.remove(&id);
            } else if service.proxies > 0 && (seen.len() < MAX_REMEMBERED || seen.contains_key(&id))
            {
                seen.insert(id, now);
            }
        }
        seen.retain(|[mesh, ..], at| {
            now.saturating_duration_since(*at) < VANISHED_FOR && survey.meshes.contains_key(mesh)
        });
        let is_gone = |[mesh, zone, name]: &&[String; 3]| {
            survey
                .meshes
                .get(mesh)
                .is_some_and(|mesh| mesh.service(zone, name).is_none())
        };
        seen.keys()
            .filter(is_gone)
            .take(if survey.visibility.is_current {
                MOST_LABELS
            } else {
                0
            })
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Metrics;
    use ikada_api_types::health::HealthStatus;
    use ikada_health::{MeshSurvey, Visibility};

    fn survey(services: impl Iterator<Item = String>, health: &HealthStatus) -> Survey {
        let service = |name| ServiceHealth {
            name,
            zone: "z".into(),
            mesh_service: None,
            proxies: 1,
            ready: 1,
            has_clients: false,
            health: health.clone(),
        };
        let mesh = MeshSurvey {
            services: services.map(service).collect(),
            ..MeshSurvey::default()
        };
        let visibility = Visibility {
            zone: None,
            is_current: true,
            has_insights: true,
            instances: None,
        };
        Survey {
            visibility,
            index: 1,
            meshes: [("m".to_owned(), mesh)].into(),
            zones: BTreeMap::new(),
        }
    }

    #[test]
    fn only_the_limit_that_the_node_has_reached_has_waiting_proxies() {
        let metrics = Metrics::default();
        for limit in [OverloadLimit::Cpu, OverloadLimit::Memory] {
            metrics.health.observe_overload(Some(NodeOverload {
                limit,
                waiting_proxies: 900,
            }));
        }

        let text = metrics.encode_text();
        for series in [r#"limit="cpu"} 0"#, r#"limit="memory"} 900"#] {
            let line = format!("ikada_node_overload_proxies{{zone=\"default\",{series}\n");
            assert!(text.contains(&line), "{text}");
        }
    }

    #[test]
    fn a_vanished_service_is_reported_for_an_hour_and_the_series_are_bounded() {
        let metrics = Metrics::default();
        let start = Instant::now();
        let down = |survey: Survey, seconds| {
            metrics.health.observe(
                &survey,
                std::iter::empty(),
                start + Duration::from_secs(seconds),
            );
            Vec::from_iter(
                metrics
                    .encode_text()
                    .lines()
                    .filter(|line| line.starts_with("ikada_service_"))
                    .map(str::to_owned),
            )
        };
        let empty = || survey(std::iter::empty(), &HealthStatus::HEALTHY);
        assert_eq!(
            down(
                survey(std::iter::once("a\"b".to_owned()), &HealthStatus::HEALTHY),
                0
            )
            .len(),
            0
        );
        assert_eq!(
            down(empty(), 3500),
            [
                r#"ikada_service_vanished{zone="default",mesh="m",service="a\"b",service_zone="z"} 1"#
            ]
        );
        assert_eq!(down(empty(), 3700).len(), 0);
        assert_eq!(
            down(
                survey(
                    (1000..3000).map(|n| n.to_string()),
                    &HealthState::Failing.because("")
                ),
                3800
            )
            .len(),
            MOST_LABELS
        );
    }
}
