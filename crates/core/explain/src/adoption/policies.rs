//! The MeshTLS policies of a service that is being adopted.

use super::{Instance, MeshAdoption, StepPlan, ports_by_service};
use crate::least_privilege::Edits;
use ikada_model::{Json, Key, Kind, Labels, Resource, kinds::mesh_tls::Mode, labels::WORKLOAD};
use ikada_traffic::{
    Directory,
    permissions::{Selector, Selectors, names},
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Selects the sidecars that have joined as a service, and those that will. Their token fixes the
/// label.
pub(super) fn selector_of_joined(service: &str) -> Selector {
    Selector {
        name: service.to_owned(),
        target: json!({"kind": "Dataplane", "labels": {WORKLOAD: service}}),
    }
}

/// A misspelt name would otherwise go unnoticed.
pub(super) fn has_no_sidecar(service: &str) -> String {
    format!("{service} has no sidecar yet. Its policies apply when one joins.")
}

impl MeshAdoption<'_> {
    /// The write that lets a service accept plain text. It need not have an instance yet.
    pub fn start(&self, service: &str) -> StepPlan {
        let instances = self.instances(service);
        if !instances.is_empty() && instances.iter().all(|it| it.ports.is_empty()) {
            let mut plan = StepPlan::of(Edits::new());
            plan.notes.push(format!("{service} has no port."));
            return plan;
        }

        let edits = self.with_mode(service, &instances, Mode::Permissive);
        if edits.is_empty() {
            return StepPlan::refused(format!(
                "The Dataplanes with the label {WORKLOAD}: {service} serve another service, so no \
                 policy can select {service} alone."
            ));
        }
        if let Some(refusal) = self.policy_against(&edits, &instances, Mode::Permissive) {
            return StepPlan::refused(refusal);
        }

        let mut plan = StepPlan::of(edits);
        if instances.is_empty() {
            plan.notes.push(has_no_sidecar(service));
            self.allow_mesh_clients(service, &mut plan);
        }
        plan
    }

    /// The service's own policies, with this mode.
    pub(super) fn with_mode(&self, service: &str, instances: &[Instance<'_>], mode: Mode) -> Edits {
        let mut edits = Edits::new();
        for selector in self.selectors(service, instances) {
            let name = format!("adopt-{}", selector.name);
            let key = self.policy_key(Kind::MeshTLS, &name, &selector.target, &edits);

            let spec =
                json!({"targetRef": selector.target, "rules": [{"default": {"mode": mode}}]});
            edits.insert(key.clone(), Some(self.policy(key, &spec)));
        }
        edits
    }

    /// Selects all ports of a service, and no other service.
    fn selectors(&self, service: &str, instances: &[Instance<'_>]) -> Vec<Selector> {
        let has_label = |proxy: &Resource| proxy.label(WORKLOAD) == Some(service);
        let serves_others = |proxy: &Resource| {
            let mut services = ports_by_service(proxy).into_iter();
            services.any(|(name, ports)| name != service && !ports.is_empty())
        };
        let mut labelled = self.of_workload(service).into_iter();
        let label_is_own = !labelled.any(|proxy| serves_others(proxy));

        let mut all = Vec::from_iter(label_is_own.then(|| selector_of_joined(service)));
        let others = instances
            .iter()
            .filter(|it| !label_is_own || !has_label(it.proxy));
        for (_, selector) in self.selectors_of_ports(&Vec::from_iter(others)) {
            if !all.contains(&selector) {
                all.push(selector);
            }
        }
        all
    }

    /// The selector of each port of these instances.
    pub(super) fn selectors_of_ports(&self, instances: &[&Instance<'_>]) -> Vec<(u16, Selector)> {
        if instances.is_empty() {
            return Vec::new();
        }
        let directory = Directory::of(self.world, self.mesh, self.own_zone);
        let ports = BTreeMap::from_iter(instances.iter().map(|it| (&it.proxy.key, &it.ports)));
        let selectors = Selectors::among(&directory, |it| ports.contains_key(&it.resource.key));

        let mut all = Vec::new();
        for (index, proxy) in directory.proxies.iter().enumerate() {
            let Some(ports) = ports.get(&proxy.resource.key) else {
                continue;
            };
            for position in 0..proxy.inbound_nodes.len() {
                let port = proxy.port(position).and_then(|it| u16::try_from(it).ok());
                let port = port.filter(|it| ports.contains(it));
                all.extend(port.map(|port| (port, selectors.of((index, position)).clone())));
            }
        }
        all
    }

    /// The key of the policy with this target: a stored one that may be written here, or a new one.
    pub(super) fn policy_key(&self, kind: Kind, name: &str, target: &Value, edits: &Edits) -> Key {
        let is_usable = |key: &Key| match edits.get(key) {
            Some(edited) => edited.as_ref().is_some_and(|it| has_target(it, target)),
            None => (self.world.get(key))
                .is_none_or(|stored| has_target(stored, target) && (self.is_local)(stored)),
        };

        let mut keys = names(name, target).map(|name| Key::new(kind, self.mesh, &name));
        keys.find(is_usable)
            .unwrap_or_else(|| Key::new(kind, self.mesh, name))
    }

    /// A policy with this spec. It keeps the labels of a stored one.
    pub(super) fn policy(&self, key: Key, spec: &Value) -> Resource {
        let stored = self.world.get(&key);
        let labels = stored.map_or_else(Labels::new, |it| Labels::clone(&it.labels));
        Resource::new(key, Json::from_value(spec)).with_labels(labels)
    }
}

fn has_target(policy: &Resource, target: &Value) -> bool {
    policy.spec.parsed()["targetRef"] == *target
}
