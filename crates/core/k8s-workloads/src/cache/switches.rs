//! Moves a Service from one selector to another in steps, so that no call fails.
//!
//! A selector decides the MeshService, the Pods' inbounds and the names in their certificates.
//! These are separate writes, and reach each proxy at another moment. So each [`SwitchStep`] works
//! with the one before it, and begins only when that one is stored. Proxies must also have
//! acknowledged the first step and the last.

use super::{Cache, Name, Namespace, Source};
use crate::{
    membership::Standing,
    objects::{Pod, Service},
};
use ikada_k8s_resources::join;
use ikada_model::{Key, Kind};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SwitchStep {
    /// The new Pods get `Ignored` inbounds, and with them their listeners and certificates.
    Prepare,
    /// Those inbounds become ready.
    Open,
    /// The MeshService gets the new selector.
    Select,
    /// The inbounds of the old Pods are `Ignored`, and serve the clients that are behind.
    Drain,
}

pub(super) struct SelectorSwitch {
    previous: Service,
    step: SwitchStep,
    /// The id of the [`StoredStep`] that proxies have yet to acknowledge.
    awaited: Option<u64>,
}

/// A step that is in the store. The switch goes on when it is given to [`Cache::finish_step`].
#[derive(Debug)]
pub struct StoredStep {
    service: Name,
    id: u64,
    /// It does not exist in a mesh without MeshServices.
    pub mesh_service: Key,
    /// Those of the Pods that join or leave the Service.
    pub dataplanes: Vec<Key>,
}

/// What a Pod gets of a Service that it joins or leaves.
pub(crate) struct SwitchedService<'a> {
    /// The version that selects the Pod.
    pub service: &'a Service,
    pub is_ignored: bool,
}

impl Cache {
    fn switch_of(&self, service: &Service) -> Option<&SelectorSwitch> {
        if self.switches.is_empty() {
            return None;
        }
        let meta = &service.meta;
        self.switches
            .get(&(meta.namespace.clone(), meta.name.clone()))
    }

    fn find_service(&self, (within, name): &Name) -> Option<(&Namespace, &Service)> {
        let namespace = self.namespaces.get(within)?;
        Some((namespace, namespace.services.get(name)?))
    }

    /// The version of a Service that its MeshService has.
    pub(super) fn published<'a>(&'a self, service: &'a Service) -> &'a Service {
        match self.switch_of(service) {
            Some(switch) if switch.step < SwitchStep::Select => &switch.previous,
            _ => service,
        }
    }

    /// Returns `None` unless the Pod joins or leaves the Service.
    pub(super) fn switched<'a>(
        &'a self,
        service: &'a Service,
        pod: &Pod,
    ) -> Option<SwitchedService<'a>> {
        let switch = self.switch_of(service)?;
        match (switch.previous.matches(pod, &[]), service.matches(pod, &[])) {
            (true, false) => Some(SwitchedService {
                service: &switch.previous,
                is_ignored: switch.step == SwitchStep::Drain,
            }),
            (false, true) => Some(SwitchedService {
                service,
                is_ignored: switch.step == SwitchStep::Prepare,
            }),
            _ => None,
        }
    }

    /// Begins, continues or ends a switch after a change of a Service.
    pub(super) fn follow_selector(&mut self, name: Name, before: Service) {
        self.mark_switch(&name);
        let current = self.find_service(&name);
        if current.is_some_and(|(_, current)| current.selector == before.selector) {
            return;
        }

        // The Pods to which a rollback returns still listen.
        let is_rollback =
            self.switches
                .get(&name)
                .zip(current)
                .is_some_and(|(switch, (_, current))| {
                    switch.previous.selector == current.selector
                        && switch.previous.ports == current.ports
                });
        let step = if is_rollback {
            SwitchStep::Open
        } else {
            SwitchStep::Prepare
        };

        let previous = match self.switches.remove(&name) {
            Some(switch) if switch.step < SwitchStep::Select => switch.previous,
            _ => before,
        };
        let switch = SelectorSwitch {
            previous,
            step,
            awaited: None,
        };
        self.switches.insert(name, switch);
    }

    /// The mesh in which the ClusterIP of a Service leads to a ready Pod.
    fn serving_mesh<'a>(
        &'a self,
        namespace: &'a Namespace,
        service: &'a Service,
    ) -> Option<&'a str> {
        let subject = self.service_subject(namespace, service);
        let is_serving = !service.selector.is_empty()
            && !service.is_headless()
            && subject.standing() == Standing::Inside
            && subject.members.has_ready_sidecar();
        is_serving.then_some(subject.members.mesh)
    }

    fn is_needed(&self, name: &Name, switch: &SelectorSwitch) -> bool {
        let Some((namespace, service)) = self.find_service(name) else {
            return false;
        };
        let previous = &switch.previous;
        let mesh = self.serving_mesh(namespace, service);

        previous.meta.uid == service.meta.uid
            && previous.selector != service.selector
            && mesh.is_some()
            && (switch.step >= SwitchStep::Select || self.serving_mesh(namespace, previous) == mesh)
    }

    /// Applies a selector at once if either side has no ready Pod, because steps save no call then.
    pub(super) fn end_needless_switches(&mut self) {
        let all = self.switches.iter();
        let needless = all.filter(|(name, switch)| !self.is_needed(name, switch));
        let needless: Vec<Name> = needless.map(|(name, _)| name.clone()).collect();
        for name in needless {
            self.mark_switch(&name);
            self.switches.remove(&name);
        }
    }

    /// Marks the conversions that read a switch.
    fn mark_switch(&mut self, name: &Name) {
        let (within, service) = name;
        if let Some(switch) = self.switches.get(name)
            && let Some(namespace) = self.namespaces.get(within)
        {
            self.dirty.insert(Source::Service(name.clone()));
            let current = namespace.services.get(service);
            for version in current.into_iter().chain([&switch.previous]) {
                self.dirty
                    .extend(namespace.pods_of(version, &self.settings));
            }
        }
    }

    fn advance(&mut self, name: &Name) {
        self.mark_switch(name);
        let Some(mut switch) = self.switches.remove(name) else {
            return;
        };

        switch.awaited = None;
        switch.step = match switch.step {
            SwitchStep::Prepare => SwitchStep::Open,
            SwitchStep::Open => SwitchStep::Select,
            SwitchStep::Select => SwitchStep::Drain,
            SwitchStep::Drain => return,
        };
        self.switches.insert(name.clone(), switch);
    }

    fn await_step(&mut self, name: Name) -> Option<StoredStep> {
        self.last_step_id += 1;
        self.switches.get_mut(&name)?.awaited = Some(self.last_step_id);

        let (namespace, service) = self.find_service(&name)?;
        let mesh = self.service_subject(namespace, service).members.mesh;
        let key = |kind, object: &str| Key::new(kind, mesh, &join(object, &service.meta.namespace));
        let pods = namespace.pods.values();
        let pods = pods.filter(|pod| self.switched(service, pod).is_some());
        Some(StoredStep {
            id: self.last_step_id,
            mesh_service: key(Kind::MeshService, &service.meta.name),
            dataplanes: pods
                .map(|pod| key(Kind::Dataplane, &pod.meta.name))
                .collect(),
            service: name,
        })
    }

    /// Call this when all of the last [`Cache::take_changes`] is stored. It returns the steps that
    /// must also reach the proxies, and lets the other switches go on.
    pub fn take_stored_steps(&mut self) -> Vec<StoredStep> {
        let stored: Vec<(Name, SwitchStep)> = self
            .switches
            .iter()
            .filter(|(_, switch)| switch.awaited.is_none())
            .map(|(name, switch)| (name.clone(), switch.step))
            .collect();

        let mut awaited = Vec::new();
        for (name, step) in stored {
            match step {
                SwitchStep::Open | SwitchStep::Select => self.advance(&name),
                SwitchStep::Prepare | SwitchStep::Drain => awaited.extend(self.await_step(name)),
            }
        }
        awaited
    }

    /// Begins the next step, unless the selector has changed again.
    pub fn finish_step(&mut self, step: &StoredStep) {
        let switch = self.switches.get(&step.service);
        if switch.is_some_and(|switch| switch.awaited == Some(step.id)) {
            self.advance(&step.service);
        }
    }

    /// Whether a conversion waits for [`Cache::take_changes`].
    pub fn has_changes(&self) -> bool {
        !self.dirty.is_empty()
    }
}
