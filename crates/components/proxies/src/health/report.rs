//! Reads Envoy's health reports, and derives the states of inbounds from them.

use super::specifier::{ADMIN, ANSWERS, SIDECAR, WORKLOAD};
use envoy_types::pb::envoy::{
    config::core::v3::HealthStatus, service::health::v3::EndpointHealthResponse,
};
use ikada_instance_health::{HealthChecks, InstanceHealth, Symptom};
use ikada_model::{
    Dataplane, Json, Resource,
    dataplane::State,
    labels::{BY_WATCH, FAILING, NOT_READY, SUSPECTED},
};
use ikada_world::Put;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// One health report of a proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// Whether Envoy is ready. It is `None` if that was not checked.
    envoy: Option<bool>,
    /// Whether `ikada-dp` confirms that its owner does not drain it.
    sidecar: Option<bool>,
    /// Whether `ikada-dp` has no suspicion. It is checked only while an inbound is not ready.
    answers: Option<bool>,
    /// Whether the application may have been stopped for longer than a restart takes.
    pub(super) is_lasting_stop: bool,
    /// Whether the application answers, by workload port.
    ports: BTreeMap<u16, bool>,
}

impl Report {
    /// Stands for a report that the proxy has not sent.
    pub(super) fn of(health: InstanceHealth) -> Report {
        let checks = health.encode();
        Report {
            envoy: Some(checks.is_envoy_ready),
            sidecar: Some(checks.is_last_resort),
            answers: Some(checks.has_answers),
            ..Report::default()
        }
    }

    /// Clusters that were not asked for are ignored.
    pub(super) fn read(response: &EndpointHealthResponse) -> Report {
        let mut report = Report::default();
        for cluster in &response.cluster_endpoints_health {
            let mut endpoints = cluster
                .locality_endpoints_health
                .iter()
                .flat_map(|l| &l.endpoints_health);
            let healthy = endpoints.clone().all(|e| {
                matches!(
                    HealthStatus::try_from(e.health_status),
                    Ok(HealthStatus::Healthy | HealthStatus::Unknown)
                )
            });
            if ADMIN.contains(&cluster.cluster_name.as_str()) {
                report.envoy = Some(report.envoy.unwrap_or(true) && healthy);
            } else if cluster.cluster_name == ANSWERS {
                report.answers = Some(healthy);
            } else if SIDECAR.contains(&cluster.cluster_name.as_str()) {
                let is_slow = endpoints.any(|e| e.health_status == HealthStatus::Timeout as i32);
                report.sidecar = Some(healthy || is_slow);
            } else if let Some(port) = cluster
                .cluster_name
                .strip_prefix(WORKLOAD)
                .and_then(|p| p.parse().ok())
            {
                *report.ports.entry(port).or_insert(true) &= healthy;
            }
        }
        report
    }

    pub(super) fn envoy_is_unready(&self) -> bool {
        self.envoy == Some(false)
    }

    pub(super) fn envoy_is_ready(&self) -> bool {
        self.envoy == Some(true)
    }

    pub(super) fn is_drained_by_owner(&self) -> bool {
        self.sidecar == Some(false)
    }

    /// It is `None` if Envoy was not checked.
    pub(super) fn health(&self) -> Option<InstanceHealth> {
        Some(InstanceHealth::decode(HealthChecks {
            is_envoy_ready: self.envoy?,
            is_last_resort: self.sidecar.unwrap_or(false),
            has_answers: self.answers.unwrap_or(true),
        }))
    }

    /// The labels of a last resort, each with the value that it should have. A failed
    /// `serviceProbe` leaves no last resort.
    fn labels(&self, dataplane: &Dataplane) -> [(&'static str, Option<&'static str>); 2] {
        let may_serve =
            !dataplane.networking.inbound.is_empty() && self.ports.values().all(|passes| *passes);
        let (reason, suspicion) = match self.health() {
            _ if !may_serve => (None, None),
            None | Some(InstanceHealth::Ready | InstanceHealth::Drained) => (None, None),
            _ if self.is_lasting_stop => (Some(FAILING), None),
            Some(InstanceHealth::Stopped) => (Some(BY_WATCH), None),
            Some(InstanceHealth::Suspected(_)) => (Some(FAILING), Some("true")),
        };
        [(NOT_READY, reason), (SUSPECTED, suspicion)]
    }

    pub(super) fn differs_from(&self, stored: &Resource) -> bool {
        stored.view::<Dataplane>().is_some_and(|dataplane| {
            let mut labels = self.labels(dataplane).into_iter();
            self.changes(dataplane) || labels.any(|(name, value)| stored.label(name) != value)
        })
    }

    /// The write that makes a stored Dataplane agree with this report, if it needs one.
    pub(super) fn put(&self, stored: &Resource) -> Option<Put> {
        if !self.differs_from(stored) {
            return None;
        }
        let mut put = Put::replacing(stored, stored.spec.clone());
        self.edit(stored.view::<Dataplane>()?, &mut put);
        Some(put)
    }

    fn edit(&self, dataplane: &Dataplane, put: &mut Put) {
        if let Some(spec) = self.apply(dataplane, &put.spec.parsed()) {
            put.spec = Json::from_value(&spec);
        }
        for (name, value) in self.labels(dataplane) {
            match value {
                Some(value) => put.labels.insert(name.to_owned(), value.to_owned()),
                None => put.labels.remove(name),
            };
        }
    }

    /// The state that an inbound should have. It is `None` if the report does not cover the
    /// inbound.
    fn healthy(&self, workload_port: u32, probed: bool) -> Option<bool> {
        let port = u16::try_from(workload_port)
            .ok()
            .and_then(|p| self.ports.get(&p).copied());
        match (port, self.envoy) {
            (None, None) => None,
            // The probe is newer than the report, and a healthy Envoy does not imply a healthy
            // application.
            (None, Some(true)) if probed => None,
            (port, envoy) => Some(port.unwrap_or(true) && envoy.unwrap_or(true)),
        }
    }

    /// Whether [`apply`](Self::apply) would change the dataplane.
    fn changes(&self, dataplane: &Dataplane) -> bool {
        dataplane.networking.inbound.iter().any(|i| {
            let healthy = self.healthy(i.workload_port(), i.service_probe.is_some());
            matches!(
                (i.state, healthy),
                (State::Ready, Some(false)) | (State::NotReady, Some(true))
            )
        })
    }

    /// The canonical spec with the states of its inbounds; `None` when that changes nothing.
    /// Inbounds in state `Ignored` are left alone.
    fn apply(&self, dataplane: &Dataplane, spec: &Value) -> Option<Value> {
        if !self.changes(dataplane) {
            return None;
        }
        let mut spec = spec.clone();
        let inbounds = spec.pointer_mut("/networking/inbound")?.as_array_mut()?;
        for (raw, inbound) in inbounds.iter_mut().zip(&dataplane.networking.inbound) {
            let Some(raw) = raw.as_object_mut() else {
                continue;
            };
            match (
                inbound.state,
                self.healthy(inbound.workload_port(), inbound.service_probe.is_some()),
            ) {
                (State::NotReady, Some(true)) => set(raw, true),
                (State::Ready, Some(false)) => set(raw, false),
                _ => {}
            }
        }
        Some(spec)
    }
}

pub(crate) fn is_last_resort(dataplane: &Resource) -> bool {
    matches!(dataplane.label(NOT_READY), Some(BY_WATCH | FAILING))
}

pub(super) fn has_lasting_stop(dataplane: &Resource) -> bool {
    dataplane.label(NOT_READY) == Some(FAILING) && dataplane.label(SUSPECTED).is_none()
}

/// The write after which a Dataplane is no endpoint, if it needs one.
pub(crate) fn take_out(stored: &Resource) -> Option<Put> {
    Report::of(InstanceHealth::Drained).put(stored)
}

/// Keeps a running proxy that reconnects a last resort until it reports.
pub(crate) fn keep_last_resort(stored: &Resource, registration: &mut Put) {
    if is_last_resort(stored)
        && let Ok(dataplane) = serde_json::from_value::<Dataplane>(registration.spec.parsed())
    {
        let report = match stored.label(SUSPECTED) {
            Some(_) => Report::of(InstanceHealth::Suspected(Symptom::Unknown)),
            None => Report {
                is_lasting_stop: has_lasting_stop(stored),
                ..Report::of(InstanceHealth::Stopped)
            },
        };
        report.edit(&dataplane, registration);
    }
}

/// Canonical protobuf JSON: the defaults, `Ready` and `false`, are not written.
fn set(inbound: &mut Map<String, Value>, ready: bool) {
    if ready {
        inbound.remove("state");
        inbound.insert("health".to_owned(), json!({"ready": true}));
    } else {
        inbound.insert("state".to_owned(), json!("NotReady"));
        inbound.insert("health".to_owned(), json!({}));
    }
}

/// Copies the probed states into a Dataplane that a proxy registers again. An unchanged inbound
/// keeps its state. One that is new or points elsewhere starts as not ready, like those of a new
/// Dataplane. A state that the proxy sets is kept.
pub(crate) fn keep_states(stored: &Value, sent: &mut Value) {
    const PLACE: [&str; 5] = ["address", "port", "serviceAddress", "servicePort", "name"];
    let address = |spec: &Value| spec.pointer("/networking/address").cloned();
    let old: &[Value] = stored
        .pointer("/networking/inbound")
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice);
    // The machine's address is that of every inbound without its own.
    let moved = address(stored) != address(sent);
    let Some(new) = sent
        .pointer_mut("/networking/inbound")
        .and_then(Value::as_array_mut)
    else {
        return;
    };
    for inbound in new.iter_mut().filter_map(Value::as_object_mut) {
        if !inbound.contains_key("serviceProbe") || inbound.contains_key("state") {
            continue;
        }
        let same = |o: &&Value| {
            !moved
                && o.get("serviceProbe").is_some()
                && PLACE.iter().all(|k| o.get(*k) == inbound.get(*k))
        };
        match old.iter().find(same) {
            Some(o) => {
                for key in ["state", "health"] {
                    match o.get(key) {
                        Some(value) => inbound.insert(key.to_owned(), value.clone()),
                        None => inbound.remove(key),
                    };
                }
            }
            None => set(inbound, false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use envoy_types::pb::envoy::service::health::v3::{
        ClusterEndpointsHealth, EndpointHealth, LocalityEndpointsHealth,
    };
    use ikada_message::message;

    fn report(clusters: &[(&str, &[i32])]) -> Report {
        let cluster = |(name, states): &(&str, &[i32])| {
            message!(ClusterEndpointsHealth {
                cluster_name: (*name).to_owned(),
                locality_endpoints_health: vec![message!(LocalityEndpointsHealth {
                    endpoints_health: states
                        .iter()
                        .map(|s| message!(EndpointHealth { health_status: *s }))
                        .collect(),
                })],
            })
        };
        Report::read(&message!(EndpointHealthResponse {
            cluster_endpoints_health: clusters.iter().map(cluster).collect(),
        }))
    }
    fn applied(report: &Report, inbounds: Value) -> Option<Value> {
        let spec = json!({"networking": {"address": "10.0.0.1", "inbound": inbounds}});
        let typed: Dataplane = serde_json::from_value(spec.clone()).unwrap();
        let result = report.apply(&typed, &spec);
        assert_eq!(result.is_some(), report.changes(&typed));
        result.map(|s| s["networking"]["inbound"].clone())
    }
    const HEALTHY: i32 = 1;
    const UNHEALTHY: i32 = 2;

    #[test]
    fn statuses() {
        for (status, healthy) in [
            (0, true),
            (1, true),
            (2, false),
            (3, false),
            (4, false),
            (5, false),
            (77, false),
            (-1, false),
        ] {
            assert_eq!(
                report(&[("localhost:80", &[status])]).ports[&80],
                healthy,
                "{status}"
            );
        }
        assert!(
            !report(&[("localhost:80", &[HEALTHY, UNHEALTHY])]).ports[&80],
            "all endpoints count"
        );
        let odd = report(&[
            ("localhost:", &[2]),
            ("localhost:70000", &[2]),
            ("localhost:-1", &[2]),
            ("other", &[2]),
            ("", &[]),
        ]);
        assert_eq!(odd, Report::default());
    }

    #[test]
    fn only_transitions_change_something() {
        let probe = json!({"tcp": {}});
        let up = report(&[("localhost:8080", &[HEALTHY])]);
        let down = report(&[("localhost:8080", &[UNHEALTHY])]);
        let ready = json!([{
            "port": 80,
            "servicePort": 8080,
            "serviceProbe": probe,
            "health": {"ready": true},
        }]);
        let not_ready = json!([{
            "port": 80,
            "servicePort": 8080,
            "serviceProbe": probe,
            "state": "NotReady",
            "health": {},
        }]);
        assert_eq!(applied(&up, not_ready.clone()), Some(ready.clone()));
        assert_eq!(applied(&down, ready.clone()), Some(not_ready.clone()));
        assert_eq!(
            (
                applied(&up, ready.clone()),
                applied(&down, not_ready.clone())
            ),
            (None, None)
        );
        let ignored =
            json!([{"port": 80, "servicePort": 8080, "serviceProbe": probe, "state": "Ignored"}]);
        assert_eq!(
            (applied(&up, ignored.clone()), applied(&down, ignored)),
            (None, None)
        );
        assert_eq!(
            (
                applied(&Report::default(), ready),
                applied(&Report::default(), not_ready)
            ),
            (None, None)
        );
        assert_eq!(
            up.apply(&Dataplane::default(), &json!({"networking": 1})),
            None
        );
    }

    #[test]
    fn envoy_that_drains_takes_all_inbounds_out_and_brings_them_back() {
        let inbounds = json!([{"port": 80, "serviceProbe": {"tcp": {}}}, {"port": 81}]);
        let drained = applied(
            &report(&[
                ("kuma:envoy:admin", &[UNHEALTHY]),
                ("localhost:80", &[HEALTHY]),
            ]),
            inbounds,
        )
        .unwrap();
        assert_eq!(
            (&drained[0]["state"], &drained[1]["state"]),
            (&json!("NotReady"), &json!("NotReady"))
        );
        let back = applied(
            &report(&[
                ("system_envoy_admin", &[HEALTHY]),
                ("localhost:80", &[HEALTHY]),
            ]),
            drained.clone(),
        )
        .unwrap();
        assert_eq!((back[0].get("state"), back[1].get("state")), (None, None));
        // A report from before the probe was made.
        let back = applied(&report(&[("kuma:envoy:admin", &[HEALTHY])]), drained).unwrap();
        assert_eq!(
            (back[0].get("state"), back[1].get("state")),
            (Some(&json!("NotReady")), None)
        );
    }

    #[test]
    fn registration_keeps_what_was_found() {
        let of =
            |inbounds: Value| json!({"networking": {"address": "10.0.0.1", "inbound": inbounds}});
        let stored = of(json!([
            {"port": 1, "serviceProbe": {}, "state": "NotReady", "health": {}},
            {"port": 2, "serviceProbe": {}, "health": {"ready": true}},
            {"port": 3, "serviceProbe": {}, "health": {"ready": true}},
            {"port": 4, "state": "NotReady"},
        ]));
        let mut sent = of(json!([
            {"port": 1, "serviceProbe": {"timeout": "1s"}, "tags": {"a": "b"}},
            {"port": 2, "serviceProbe": {}},
            {"port": 3, "servicePort": 9, "serviceProbe": {}},
            {"port": 4},
            {"port": 5, "serviceProbe": {}},
            {"port": 6, "serviceProbe": {}, "state": "Ignored"},
        ]));
        keep_states(&stored, &mut sent);
        let expected = of(json!([
            {
                "port": 1,
                "serviceProbe": {"timeout": "1s"},
                "tags": {"a": "b"},
                "state": "NotReady",
                "health": {},
            },
            {"port": 2, "serviceProbe": {}, "health": {"ready": true}},
            {"port": 3, "servicePort": 9, "serviceProbe": {}, "state": "NotReady", "health": {}},
            {"port": 4},
            {"port": 5, "serviceProbe": {}, "state": "NotReady", "health": {}},
            {"port": 6, "serviceProbe": {}, "state": "Ignored"},
        ]));
        assert_eq!(sent, expected);
        let mut moved = of(json!([{"port": 2, "serviceProbe": {}}]));
        moved["networking"]["address"] = json!("10.0.0.2");
        keep_states(&stored, &mut moved);
        assert_eq!(moved["networking"]["inbound"][0]["state"], "NotReady");
        let mut odd = json!({"networking": []});
        keep_states(&json!(1), &mut odd);
    }
}
