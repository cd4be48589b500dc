//! The ports of a Pod behind a headless Service. Nothing translates them, so clients dial the Pod's
//! address with the Pod's own port, as the SRV records say.

use crate::{
    inbounds,
    objects::{Pod, Service, ServicePort},
};
use ikada_model::mesh_service::TargetPort;
use std::{borrow::Cow, collections::BTreeSet};

impl Pod {
    /// The TCP ports that its application declares.
    fn declared_ports(&self) -> BTreeSet<u32> {
        let own = self.containers.iter().filter(|it| it.is_application);
        own.flat_map(|container| &container.ports)
            .map(|(_, number)| *number)
            .collect()
    }
}

impl Service {
    /// Its ports. A headless Service that lists none has those that the Pod declares.
    pub(crate) fn ports_of(&self, pod: &Pod) -> Cow<'_, [ServicePort]> {
        if !self.is_headless() || !self.ports.is_empty() {
            return Cow::Borrowed(&self.ports);
        }
        let declared = pod.declared_ports().into_iter();
        declared
            .filter(|number| !pod.redirection.excludes(*number))
            .map(|number| ServicePort {
                name: String::new(),
                port: number,
                target: TargetPort::Number(number),
                node_port: 0,
                app_protocol: String::new(),
            })
            .collect()
    }

    /// The ports of the MeshService for one of its Pods.
    ///
    /// Kuma takes only the Service's `port`, so its users dial that. It still works unless the Pod
    /// has such a port itself.
    pub(crate) fn dialed_ports(&self, pod: &Pod) -> Vec<ServicePort> {
        let listed = self.ports_of(pod);
        let mut all = Vec::new();
        let mut taken = BTreeSet::new();
        let mut rest = Vec::new();
        for port in listed.iter() {
            match inbounds::target_number(pod, port) {
                Some(number) if !pod.redirection.excludes(number) && taken.insert(number) => {
                    all.push(ServicePort {
                        port: number,
                        ..port.clone()
                    });
                    rest.push(ServicePort {
                        name: String::new(),
                        ..port.clone()
                    });
                }
                Some(number) if !pod.redirection.excludes(number) => rest.push(port.clone()),
                _ => {}
            }
        }
        taken.extend(pod.declared_ports());
        all.extend(rest.into_iter().filter(|port| taken.insert(port.port)));
        all
    }
}
