//! Says why a client has no listener for a service, and what the permissions would decide.

use super::{
    Question, WhyError,
    calls::ClientQuestion,
    conclusion::unreachable,
    journey::{MAX_LISTED, combine},
    outbound::{resources_named, services_named},
};
use crate::{
    permission::{self, plain},
    rbac::Caller,
    site::MeshSite,
};
use ikada_api_types::explain::{CallPath, PermissionDecision, Verdict};
use ikada_model::{Dataplane, Kind, Kri, MeshService};
use ikada_policy::resource::ports;
use ikada_topology::ServiceInstance;
use ikada_traffic::{ServiceKind, ServiceReference};
use std::collections::BTreeSet;

impl ClientQuestion<'_> {
    /// The permission is still of interest, because it is what the user needs next.
    pub(super) fn without_outbound(&self) -> Result<CallPath, WhyError> {
        let inquiry = self.hop.inquiry;
        let Question {
            mesh,
            service,
            port,
            listener,
            ..
        } = self.question;
        let mut permissions = Vec::new();
        for zone in inquiry.explainer.zone_names(inquiry.world) {
            self.of_instances(&inquiry.site(&zone, mesh))
                .into_iter()
                .for_each(|decision| combine(&mut permissions, decision));
        }
        // A stale zone may still have a service that the global has deleted.
        let is_stale = || inquiry.explainer.is_global && self.hop.doubt_about_client().is_some();
        if permissions.is_empty() && !self.exists() && !is_stale() {
            return Err(WhyError::NoService {
                mesh: mesh.clone(),
                name: service.clone(),
                port: *port,
            });
        }
        let (verdict, reason) = if let Some(doubt) = self.hop.doubt_about_listeners() {
            (Verdict::Unknown, doubt.reason)
        } else if let Some(doubt) = self.hop.doubt_about_client() {
            (Verdict::Unknown, doubt)
        } else if self.asks_about_udp() {
            let reason = "The listener forwards UDP, and datagrams are not followed.";
            (Verdict::Unknown, reason.to_owned())
        } else if let Some(port) = listener {
            (
                Verdict::Unreachable,
                format!("The client has no listener on port {port} that leads to the service."),
            )
        } else if self.only_calls() {
            permissions.clear();
            let reason = "The service has no port, so it only calls. If it listens on one, enroll \
                          it with --port, or give its Pods a Service.";
            (Verdict::Unreachable, reason.to_owned())
        } else if self.is_left_out_by_permissions() {
            let denial = permissions
                .first()
                .map_or("No permission allows the client.", |decision| {
                    decision.reason.as_str()
                });
            (
                Verdict::Denied,
                format!(
                    "{denial} With experimental.autoReachableServices, the client gets a listener \
                     for the service once it is allowed."
                ),
            )
        } else if let Some(reason) = self.only_multi_zone().or_else(|| self.wrong_port()) {
            (Verdict::Unreachable, reason)
        } else {
            let reason = match self.hop.proxy.view::<Dataplane>() {
                _ if self.hop.is_gateway() => "No route of the gateway leads to the service.",
                Some(dataplane) if self.is_transparent(dataplane) => {
                    "The client has no listener for the service. Check its reachableBackends or \
                     reachableServices, and the mesh's meshServices.mode."
                }
                _ => {
                    "The client has no listener for the service. Add it to networking.outbound of \
                     the client's Dataplane."
                }
            };
            (Verdict::Unreachable, reason.to_owned())
        };
        Ok(CallPath {
            verdict,
            permissions,
            ..unreachable(service.clone(), &reason)
        })
    }

    /// Whether the name is only that of proxies without a port.
    fn only_calls(&self) -> bool {
        let world = self.hop.inquiry.world;
        let Question { mesh, service, .. } = self.question;
        let proxies = world.dataplanes_of_service(mesh, service);
        let mut has_no_port = proxies
            .filter_map(|proxy| proxy.view::<Dataplane>())
            .map(|it| it.networking.gateway.is_none() && it.networking.ports().next().is_none());

        has_no_port.next() == Some(true)
            && has_no_port.all(|it| it)
            && resources_named(world, mesh, service).is_empty()
    }

    /// Whether the mesh has the service with the port that was asked about.
    pub(super) fn exists(&self) -> bool {
        let world = self.hop.inquiry.world;
        let Question {
            mesh,
            service,
            port,
            ..
        } = self.question;
        resources_named(world, mesh, service)
            .into_iter()
            .flat_map(ports)
            .any(|(number, _)| port.is_none_or(|port| port == number))
            || world.dataplanes_of_service(mesh, service).next().is_some()
            || self
                .hop
                .inquiry
                .topology(mesh)
                .has_external_service(service)
            || !self.direct_services().is_empty()
    }

    /// Whether the client would have a listener for the service without
    /// `experimental.autoReachableServices`.
    fn is_left_out_by_permissions(&self) -> bool {
        let site = self.hop.site;
        let services = services_named(site, &self.question.service);
        let Some(Ok(unpruned)) = site
            .zone
            .with_all_services()
            .map(|zone| site.with(zone).config(self.hop.proxy, Some(&services)))
        else {
            return false;
        };
        !self.outbounds(&unpruned).is_empty()
    }

    /// The reason, if the question is about `ZONE/NAME` and the client can call only the
    /// MeshMultiZoneService of that name.
    fn only_multi_zone(&self) -> Option<String> {
        let asked = self.question.destination();
        if asked.kind != ServiceKind::Zonal {
            return None;
        }

        let multi_zone = ServiceReference {
            kind: ServiceKind::Resource(Kind::MeshMultiZoneService),
            zone: None,
            ..asked
        };
        let reason = format!(
            "The client has no listener for the service of that zone, but has one for \
             {multi_zone}. Ask about that name to follow its calls."
        );
        let question = &Question {
            reference: Some(multi_zone),
            ..self.question.clone()
        };
        let outbounds = ClientQuestion { question, ..*self }.outbounds(self.hop.config);
        (!outbounds.is_empty()).then_some(reason)
    }

    /// The reason, if the question has a port on which the service cannot be called.
    fn wrong_port(&self) -> Option<String> {
        let asked = self.question.port?;
        let site = self.hop.site;
        let reference = self.question.destination();
        let resources = resources_named(&site.zone.world, &site.mesh, &self.question.service);
        let resources = resources
            .into_iter()
            .filter(|it| reference.matches(&Kri::of(it), site.zone.name()));
        let mut known = BTreeSet::from_iter(resources.flat_map(ports).map(|(port, _)| port));

        let mut problem = format!("The service has no port {asked}");
        if known.is_empty() {
            let question = &Question {
                port: None,
                ..self.question.clone()
            };
            let outbounds = ClientQuestion { question, ..*self }.outbounds(self.hop.config);
            known.extend(outbounds.iter().map(|(_, listener)| listener.port));
            problem = format!("The client has no listener for the service on port {asked}");
        }
        if known.is_empty() || known.contains(&asked) {
            return None;
        }

        let listed = Vec::from_iter(known.iter().take(MAX_LISTED).map(u32::to_string));
        Some(format!(
            "{problem}. Call it on port {}.",
            listed.join(" or ")
        ))
    }

    /// A proxy says so in its Dataplane, or in its metadata when it connects.
    fn is_transparent(&self, dataplane: &Dataplane) -> bool {
        let metadata = self.hop.site.zone.metadata_of(self.hop.proxy);
        dataplane.networking.transparent_proxying.is_some() || metadata.transparent_proxy.is_some()
    }

    /// What the permissions of the service's first instances in one zone would decide.
    fn of_instances(&self, site: &MeshSite) -> Vec<PermissionDecision> {
        let caller = Caller {
            identities: self.identities,
            server_name: None,
            request: Some(self.request),
        };

        let decide = |ServiceInstance { proxy, inbound, .. }| match site.own_config(proxy) {
            Ok(config) => permission::of_inbound(&site.zone, proxy, &config, inbound, caller),
            Err(e) => plain(
                proxy,
                Verdict::Unknown,
                format!("The proxy's configuration cannot be generated: {e}."),
            ),
        };
        self.instances(site)
            .into_iter()
            .take(MAX_LISTED)
            .map(decide)
            .collect()
    }

    /// The instances behind the asked port of a zone's MeshService, or else those of the tag.
    fn instances<'s>(&self, site: &'s MeshSite) -> Vec<ServiceInstance<'s>> {
        let Question { service, port, .. } = self.question;
        let zone = &site.zone;
        let resource = zone
            .world
            .with_display_name(Kind::MeshService, &site.mesh, service)
            .filter(|it| it.zone().is_empty() || it.zone() == zone.name())
            .min_by_key(|it| it.name());
        let spec = resource.and_then(|it| it.view::<MeshService>());
        let Some((resource, spec)) = resource.zip(spec) else {
            return site.topology().tagged_instances(service).collect();
        };

        let mut ports = Vec::from_iter(&spec.ports);
        ports.retain(|it| port.is_none_or(|asked| asked == it.port));

        let mut instances = site.topology().instances(resource);
        instances.retain(|instance| ports.iter().any(|port| instance.serves(port)));
        instances
    }
}
