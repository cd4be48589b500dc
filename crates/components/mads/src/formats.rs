//! The JSON of MADS and of Prometheus' HTTP service discovery.

use bytes::Bytes;
use ikada_envoy::{encode, scrape::Target};
use ikada_model::{Dataplane, Key, Resource};
use serde_json::{Map, Value, json};
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

const TYPE_URL: &str = "type.googleapis.com/kuma.observability.v1.MonitoringAssignment";

/// One target in both formats.
#[derive(PartialEq, Eq)]
pub struct Assignment {
    dataplane: Key,
    mads: String,
    http_sd: String,
}

impl Assignment {
    pub fn new(dataplane: &Resource, target: &Target) -> Assignment {
        let mesh = dataplane.mesh();
        let name = dataplane.name();
        let service = dataplane
            .view::<Dataplane>()
            .and_then(|view| view.identities(&dataplane.labels).pop_first());
        let service = service.unwrap_or_else(|| "unknown".to_owned());
        let mut entry = json!({"name": name, "scheme": target.scheme, "address": target.address});
        // Protobuf's JSON leaves out empty fields.
        if !target.path.is_empty() {
            entry["metrics_path"] = json!(target.path);
        }
        if !target.labels.is_empty() {
            entry["labels"] = json!(target.labels);
        }
        // Prometheus derives the same labels from MADS, so one set of relabeling rules serves both.
        // Only the zone is an addition.
        let own = [
            ("__scheme__", target.scheme),
            ("__metrics_path__", target.path.as_str()),
            ("instance", name),
            ("__meta_kuma_mesh", mesh),
            ("__meta_kuma_service", service.as_str()),
            ("__meta_kuma_dataplane", name),
            ("__meta_ikada_zone", dataplane.zone()),
        ];
        let tags = target
            .labels
            .iter()
            .map(|(label, value)| (format!("__meta_kuma_label_{label}"), json!(value)));
        let labels: Map<String, Value> = own
            .into_iter()
            .map(|(label, value)| (label.to_owned(), json!(value)))
            .chain(tags)
            .collect();
        Assignment {
            dataplane: dataplane.key.clone(),
            mads: json!({"@type": TYPE_URL, "mesh": mesh, "service": service, "targets": [entry]})
                .to_string(),
            http_sd: json!({"targets": [target.address], "labels": labels}).to_string(),
        }
    }
}

/// What one client is told. All requests share its bodies.
pub struct List {
    pub version: String,
    /// Ordered by mesh and name.
    assignments: Vec<Arc<Assignment>>,
    mads: OnceLock<Bytes>,
    http_sd: OnceLock<Bytes>,
}

impl List {
    pub fn new(assignments: Vec<Arc<Assignment>>) -> List {
        let content: String = assignments
            .iter()
            .map(|assignment| assignment.mads.as_str())
            .collect();
        List {
            version: format!("{:016x}", encode::version(content.as_bytes())),
            assignments,
            mads: OnceLock::new(),
            http_sd: OnceLock::new(),
        }
    }

    /// A DiscoveryResponse with the resources of these names, or with all if there are no names.
    pub fn mads(&self, names: &BTreeSet<String>) -> Bytes {
        if names.is_empty() {
            return self
                .mads
                .get_or_init(|| self.response(self.assignments.iter()))
                .clone();
        }
        self.response(names.iter().filter_map(|name| self.named(name)))
    }

    /// The target groups of HTTP service discovery.
    pub fn http_sd(&self) -> Bytes {
        self.http_sd
            .get_or_init(|| {
                array(
                    self.assignments
                        .iter()
                        .map(|assignment| assignment.http_sd.as_str()),
                )
                .into()
            })
            .clone()
    }

    fn named(&self, resource_name: &str) -> Option<&Arc<Assignment>> {
        let wanted = resource_name
            .strip_prefix("/meshes/")?
            .split_once("/dataplanes/")?;
        let at = self
            .assignments
            .binary_search_by(|one| (&*one.dataplane.mesh, &*one.dataplane.name).cmp(&wanted))
            .ok()?;
        self.assignments.get(at)
    }

    fn response<'a>(&self, assignments: impl Iterator<Item = &'a Arc<Assignment>>) -> Bytes {
        let version = &self.version;
        let all = array(assignments.map(|assignment| assignment.mads.as_str()));
        let resources = if all == "[]" {
            String::new()
        } else {
            format!(r#""resources":{all},"#)
        };
        format!(r#"{{"version_info":"{version}",{resources}"type_url":"{TYPE_URL}"}}"#).into()
    }
}

fn array<'a>(items: impl Iterator<Item = &'a str>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(","))
}
