//! The permissions that allow plain text from single addresses to a service.

use super::{
    Instance, MeshAdoption, StepPlan, callers,
    policies::{has_no_sidecar, selector_of_joined},
};
use crate::{
    Explainer,
    least_privilege::{Edits, edited},
    permission::Form,
};
use ikada_api_types::adoption::{PlainTextCall, PlainTextOutcome};
use ikada_model::{
    Dataplane, Kind,
    kinds::mesh_traffic_permission::{PLAIN_TEXT_FROM, parse_network},
};
use ikada_policy::plain_text::PlainTextVerdict;
use ikada_traffic::permissions::{Selector, allow_items};
use ikada_world::ResourceTrait;
use ipnet::IpNet;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// The networks that each port is to allow.
type Wanted = BTreeMap<u16, BTreeSet<IpNet>>;

/// Which callers to allow.
#[derive(Default)]
pub struct AddressRequest {
    /// Without any, these are the observed callers on machines outside the mesh.
    pub networks: Vec<IpNet>,
    /// Without one, it is the service's only port, or else the ports that each has called.
    pub port: Option<u16>,
}

impl MeshAdoption<'_> {
    /// The write that allows callers without a sidecar. The service need not have an instance yet.
    pub fn allow(
        &self,
        explainer: &Explainer,
        service: &str,
        request: &AddressRequest,
    ) -> StepPlan {
        let instances = self.instances(service);
        let observed = callers(&self.view_of(self.world), &instances);

        let planned = wanted(service, &instances, &observed, request).and_then(|wanted| {
            self.check_form(explainer, &instances)?;
            let edits = self.permissions(service, &instances, &wanted)?;
            self.check_denials(&edits, &instances, &wanted)?;
            Ok((edits, wanted))
        });
        let (edits, wanted) = match planned {
            Ok(planned) => planned,
            Err(refusal) => return StepPlan::refused(refusal),
        };

        let is_meant = |call: &PlainTextCall| {
            let mut networks = wanted.get(&call.port).into_iter().flatten();
            networks.any(|network| is_from(call, network))
        };
        StepPlan {
            callers: observed.into_iter().filter(is_meant).collect(),
            notes: Vec::from_iter(instances.is_empty().then(|| has_no_sidecar(service))),
            edits: Ok(edits),
        }
    }

    /// Whether the mesh has a TrafficPermission, or a permission with `from`.
    pub(super) fn may_have_older_forms(&self) -> bool {
        let kind = Kind::MeshTrafficPermission;
        let mut legacy = self.world.list_in(Kind::TrafficPermission, self.mesh);
        legacy.next().is_some()
            || (self.world).has_any_with(kind, self.mesh, ResourceTrait::PermitsByFrom)
    }

    /// A permission with `rules` would displace the older forms, and lock out their clients.
    fn check_form(&self, explainer: &Explainer, instances: &[Instance<'_>]) -> Result<(), String> {
        if !self.may_have_older_forms() {
            return Ok(());
        }

        let mut permissions = explainer.permissions(self.world);
        let mut has_older_form = |Instance { proxy, ports }: &Instance<'_>| {
            let inbounds = proxy.view::<Dataplane>().map(|it| &it.networking.inbound);
            let mut inbounds = inbounds.into_iter().flatten().enumerate();
            inbounds.any(|(position, inbound)| {
                ports.iter().any(|port| u32::from(*port) == inbound.port)
                    && (permissions.governing(proxy, position))
                        .is_some_and(|(form, _)| form != Form::Rules)
            })
        };

        if instances.is_empty() || instances.iter().any(&mut has_older_form) {
            let refusal = "A TrafficPermission, or a permission with `from`, may decide for the \
                           service. A permission for an address has `rules`, which would lock out \
                           the clients of those. Rewrite them with `rules` first.";
            return Err(refusal.to_owned());
        }
        Ok(())
    }

    fn permissions(
        &self,
        service: &str,
        instances: &[Instance<'_>],
        wanted: &Wanted,
    ) -> Result<Edits, String> {
        let mut edits = Edits::new();
        for (port, selector) in self.port_selectors(service, instances, wanted)? {
            let kind = Kind::MeshTrafficPermission;
            let name = format!("plain-text-to-{}", selector.name);
            let key = self.policy_key(kind, &name, &selector.target, &edits);

            let stored = self.world.get(&key).map(|it| it.spec.parsed());
            let mut spec = stored.unwrap_or_else(|| json!({"targetRef": selector.target}));
            let items = wanted[&port].iter();
            allow_items(
                &mut spec,
                items.map(|it| json!({PLAIN_TEXT_FROM: text(it)})),
            );
            edits.insert(key.clone(), Some(self.policy(key, &spec)));
        }
        Ok(edits)
    }

    /// Each names its port, so that a port that the service adds later stays closed.
    fn port_selectors(
        &self,
        service: &str,
        instances: &[Instance<'_>],
        wanted: &Wanted,
    ) -> Result<Vec<(u16, Selector)>, String> {
        let mut all = self.selectors_of_ports(&Vec::from_iter(instances));
        if instances.is_empty() {
            all.extend(
                wanted
                    .keys()
                    .map(|port| (*port, selector_of_joined(service))),
            );
        }
        let has_several_ports = all.iter().any(|(port, _)| *port != all[0].0);
        all.retain(|(port, _)| wanted.contains_key(port));

        for (port, selector) in &mut all {
            if !selector.is_by_tag() && selector.section().is_none() {
                selector.target["sectionName"] = section(instances, *port).into();
            } else if selector.is_by_tag() && has_several_ports {
                return Err(format!(
                    "No label sets the Dataplanes of {service} apart, so a permission would open \
                     all its ports. Give them a label such as kuma.io/workload: {service}."
                ));
            }
            selector.name = format!("{service}-{port}");
        }
        Ok(all)
    }

    fn check_denials(
        &self,
        edits: &Edits,
        instances: &[Instance<'_>],
        wanted: &Wanted,
    ) -> Result<(), String> {
        let world = edited(self.world, edits);
        let view = self.view_of(&world);

        for policies in instances.iter().filter_map(|it| view.policies(it.proxy)) {
            for (port, networks) in wanted {
                let singles = networks.iter().filter(|it| is_single(it));
                for address in singles.map(IpNet::addr) {
                    if let PlainTextVerdict::Denied(denial) = policies.decide(*port, address) {
                        return Err(format!(
                            "MeshTrafficPermission {} denies {address}, and a denial wins.",
                            denial.display_name()
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}

fn wanted(
    service: &str,
    instances: &[Instance<'_>],
    observed: &[PlainTextCall],
    request: &AddressRequest,
) -> Result<Wanted, String> {
    let ports = BTreeSet::from_iter(instances.iter().flat_map(|it| &it.ports).copied());
    if let Some(port) = request.port.filter(|it| !ports.contains(it))
        && !instances.is_empty()
    {
        return Err(format!("{service} has no port {port}."));
    }
    let only_port = ports.first().copied().filter(|_| ports.len() == 1);
    let port = request.port.or(only_port);

    let mut wanted = Wanted::new();
    for network in &request.networks {
        let called = observed
            .iter()
            .filter(|call| call.accepted > 0 && is_from(call, network));
        let ports = port.map_or_else(|| called.map(|it| it.port).collect(), |it| vec![it]);
        if ports.is_empty() {
            return Err(format!(
                "{} has not reached {service}, so name its port with --port.",
                text(network)
            ));
        }
        for port in ports {
            wanted.entry(port).or_default().insert(*network);
        }
    }

    if request.networks.is_empty() {
        let calls = observed.iter().filter(|call| is_proposed(call));
        for call in calls.filter(|call| port.is_none_or(|it| it == call.port)) {
            let networks = wanted.entry(call.port).or_default();
            networks.extend(parse_network(&call.address));
        }
    }
    if wanted.is_empty() {
        return Err(format!(
            "No machine outside the mesh has reached {service} without a permission. Name the \
             address to allow."
        ));
    }
    Ok(wanted)
}

/// An address that was only ever rejected may be a scanner's.
fn is_proposed(call: &PlainTextCall) -> bool {
    call.workloads.is_empty()
        && call.accepted > 0
        && call.permission.is_none()
        && call.outcome != PlainTextOutcome::Allowed
}

fn is_from(call: &PlainTextCall, network: &IpNet) -> bool {
    parse_network(&call.address).is_ok_and(|address| network.contains(&address))
}

fn is_single(network: &IpNet) -> bool {
    network.prefix_len() == network.max_prefix_len()
}

/// A network as people write it.
fn text(network: &IpNet) -> String {
    if is_single(network) {
        network.addr().to_string()
    } else {
        network.to_string()
    }
}

/// The `sectionName` of a port.
fn section(instances: &[Instance<'_>], port: u16) -> String {
    let dataplanes = instances
        .iter()
        .filter_map(|it| it.proxy.view::<Dataplane>());
    let mut inbounds = dataplanes.flat_map(|it| it.networking.ports());
    let inbound = inbounds.find(|it| it.port == u32::from(port));
    inbound.map_or_else(|| port.to_string(), |it| it.section())
}
