//! The instances of a service: the inbounds that a MeshService selects or that have its
//! `kuma.io/service`. Their health is not looked at.

use crate::{HostPort, Topology, TopologyInput, WorldReader, is_from_global};
use ikada_model::{
    Dataplane, Kind, MeshService, Resource,
    dataplane::Inbound,
    kinds::mesh_multi_zone_service::MeshMultiZoneService,
    labels::WORKLOAD,
    mesh_service::{Port, SelectorRule, TargetPort},
};
use ikada_world::ResourceIter;
use std::{iter, sync::Arc};

/// One inbound of a Dataplane.
#[derive(Clone, Copy)]
pub struct ServiceInstance<'w> {
    pub proxy: &'w Arc<Resource>,
    pub dataplane: &'w Dataplane,
    /// The index of `inbound` among those of the Dataplane.
    pub position: usize,
    pub inbound: &'w Inbound,
}

impl<'w> ServiceInstance<'w> {
    /// All inbounds of a Dataplane.
    pub fn all_of(proxy: &'w Arc<Resource>) -> impl Iterator<Item = ServiceInstance<'w>> {
        let dataplane = proxy.view::<Dataplane>();
        dataplane.into_iter().flat_map(move |dataplane| {
            let inbounds = dataplane.networking.inbound.iter().enumerate();
            inbounds.map(move |(position, inbound)| ServiceInstance {
                proxy,
                dataplane,
                position,
                inbound,
            })
        })
    }

    /// The address that clients dial.
    pub fn dialled(&self) -> HostPort<'w> {
        let host = self.dataplane.networking.advertised(self.inbound);
        HostPort::new(host, self.inbound.port)
    }

    /// The name of the statistics of calls to its listed addresses. The instances of a service
    /// share it, and it has no character that Envoy would take for a separator.
    pub fn statistics_by_address(&self) -> String {
        let workload = self.proxy.label(WORKLOAD).filter(|it| !it.is_empty());
        let service = match (self.inbound.service(), workload, self.proxy.namespace()) {
            (Some(service), ..) => service.to_owned(),
            (None, Some(workload), "") => workload.to_owned(),
            (None, Some(workload), namespace) => format!("{workload}_{namespace}"),
            (None, None, _) => name_in_zone(self.proxy),
        };

        let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-';
        format!("by_address_{service}_{}", self.inbound.port).replace(is_separator, "_")
    }

    /// Whether a port of its MeshService leads to it. One without `targetPort` leads nowhere.
    pub fn serves(&self, port: &Port) -> bool {
        match &port.target_port {
            Some(TargetPort::Number(number)) => self.inbound.port == *number,
            Some(TargetPort::Name(name)) => self.inbound.name == *name,
            None => false,
        }
    }
}

/// The name that a synced resource has in its own zone. Others store it with a hash.
pub fn name_in_zone(resource: &Resource) -> String {
    match resource.namespace() {
        "" => resource.display_name().to_owned(),
        namespace => format!("{}.{namespace}", resource.display_name()),
    }
}

fn rule_of(service: &Resource) -> SelectorRule<'_> {
    let spec = service.view::<MeshService>();
    spec.map_or(SelectorRule::Nothing, |spec| spec.selector.rule())
}

impl<'w, R: WorldReader<'w>> Topology<'w, R> {
    /// The instances of a MeshService, by the names of their Dataplanes. A zone knows none of a
    /// MeshService of another zone.
    pub fn instances(&self, service: &Resource) -> Vec<ServiceInstance<'w>> {
        self.candidates(service)
            .flat_map(|proxy| self.instances_at(service, proxy))
            .collect()
    }

    /// At least the Dataplanes that a MeshService selects. With [`Topology::instances_at`], it
    /// serves a caller that limits its work.
    pub fn candidates(&self, service: &Resource) -> ResourceIter<'w> {
        let mesh = service.mesh();
        match rule_of(service) {
            _ if self.is_of_other_zone(service) => Box::new(iter::empty()),
            SelectorRule::Tags(tags) => self.reader.dataplanes_by_tags(mesh, tags),
            SelectorRule::Labels(wanted) => {
                self.reader.dataplanes_by_labels(mesh, &wanted.match_labels)
            }
            SelectorRule::Name(name) => self.dataplanes_named(mesh, name),
            SelectorRule::Nothing => Box::new(iter::empty()),
        }
    }

    /// The instances that a MeshService has at one Dataplane.
    pub fn instances_at<'s>(
        &self,
        service: &'s Resource,
        proxy: &'w Arc<Resource>,
    ) -> impl Iterator<Item = ServiceInstance<'w>> + use<'w, 's, R> {
        let is_selected = self.selects(service, proxy);
        let rule = rule_of(service);
        ServiceInstance::all_of(proxy).filter(move |it| is_selected && rule.takes(it.inbound))
    }

    /// Whether a MeshService selects a Dataplane. It selects only in its own zone, and by the names
    /// that Dataplanes have there.
    pub fn selects(&self, service: &Resource, proxy: &Resource) -> bool {
        let is_global = self.own_zone.is_none();
        if self.is_of_other_zone(service) || (is_global && proxy.zone() != service.zone()) {
            return false;
        }

        match rule_of(service) {
            // A VM can take the name of a Pod before the Pod has its Dataplane.
            SelectorRule::Name(_)
                if service.is_derived_from_kubernetes() && proxy.kubernetes_uid().is_none() =>
            {
                false
            }
            SelectorRule::Name(name) if is_global => name_in_zone(proxy) == name,
            rule => rule.selects(proxy),
        }
    }

    /// The inbounds with a `kuma.io/service`. A global has those of all zones.
    pub fn tagged_instances<'s>(
        &self,
        service: &'s str,
    ) -> impl Iterator<Item = ServiceInstance<'w>> + use<'w, 's, R> {
        self.record(TopologyInput::DataplanesOfService(service));

        let world = self.reader.world();
        world
            .dataplanes_of_service(self.mesh_name, service)
            .flat_map(ServiceInstance::all_of)
            .filter(move |instance| instance.inbound.service() == Some(service))
    }

    fn is_of_other_zone(&self, service: &Resource) -> bool {
        self.own_zone.is_some() && is_from_global(service)
    }

    /// At least the Dataplanes that have this name in their zones.
    fn dataplanes_named(&self, mesh: &str, name: &str) -> ResourceIter<'w> {
        let world = self.reader.world();
        if self.own_zone.is_some() {
            self.reader.record(mesh, TopologyInput::Dataplane(name));
            return Box::new(world.find(Kind::Dataplane, mesh, name).into_iter());
        }

        let of_pods = name
            .rsplit_once('.')
            .map(|(pod, _namespace)| world.with_display_name(Kind::Dataplane, mesh, pod));
        let others = world.with_display_name(Kind::Dataplane, mesh, name);
        Box::new(others.chain(of_pods.into_iter().flatten()))
    }
}

impl<'w> Topology<'w> {
    /// The MeshServices of all zones that a MeshMultiZoneService selects, ordered by name.
    pub fn member_services(&self, multi_zone: &Resource) -> Vec<&'w Arc<Resource>> {
        let Some(spec) = multi_zone.view::<MeshMultiZoneService>() else {
            return Vec::new();
        };
        let selector = &spec.selector.mesh_service;

        self.reader
            .candidates(Kind::MeshService, self.mesh_name, &selector.match_labels)
            .filter(|service| selector.selects(&service.labels))
            .collect()
    }
}
