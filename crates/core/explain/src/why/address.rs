//! Follows a call to an address and a port.
//!
//! An outbound at that address takes the call first, as for a virtual IP. Otherwise the client's
//! sidecar may generate a listener, which connects to the instance with mTLS. Any other call stays
//! plain text, and the answer says why, and what becomes of it.

use super::{
    calls::ClientQuestion,
    chain::{ClientTls, ProxiedCall},
    conclusion::{conclusion, unreachable},
    journey::{MAX_LISTED, PathProxy, combine},
    outbound::OutboundTarget,
    ports::{ProxyPort, SitePorts},
};
use crate::{
    impact::{PassthroughReach, is_passthrough, is_virtual},
    permission::plain,
    reader::ClusterView,
    zone::{listeners, service_name},
};
use ikada_api_types::{
    batch::ResourceId,
    explain::{CallEndpoint, CallPath, PermissionDecision, Verdict},
};
use ikada_envoy::interception::takes_outside;
use ikada_first_use::listed::{FEATURE, is_call};
use ikada_model::{
    Dataplane, Kind, Resource,
    dataplane::{JoinStage, exclusions::InboundExclusions},
};
use ikada_topology::{
    AddressOwner, ClaimedAddress, NotListed, ServiceInstance, local_ips, source_ips,
};
use std::net::SocketAddr;

const OPAQUE: &str = " The call has mTLS. The client's sidecar passes it on as TCP, so the \
                      client's routes, retries and other HTTP policies do not apply.";

/// The address with the service that it belongs to.
fn describe(address: SocketAddr, owners: &[AddressOwner]) -> String {
    let Some(instance) = owners.iter().find_map(AddressOwner::instance) else {
        return address.to_string();
    };
    format!("{} at {address}", instance_service(&instance))
}

/// The name by which people know the service of an inbound.
pub(crate) fn instance_service(instance: &ServiceInstance<'_>) -> String {
    let tag = instance.inbound.service();
    tag.map_or_else(|| service_name(instance.proxy), str::to_owned)
}

/// No instance claims a loopback address, where it is listed if it is at its main one.
fn claim_at(owner: &AddressOwner, address: SocketAddr) -> Option<ClaimedAddress> {
    let claims = owner.instance()?.claimed_addresses();
    let is_loopback = address.ip().is_loopback();
    claims
        .into_iter()
        .find(|it| it.address == address || (is_loopback && it.is_dialled))
}

fn why_not_listed(owner: &AddressOwner, address: SocketAddr) -> Option<NotListed> {
    claim_at(owner, address)?.not_listed
}

/// Why an instance is called in plain text at an address, as a clause.
fn server_obstacle(owner: &AddressOwner, address: SocketAddr) -> String {
    let name = owner.proxy.name();
    let ip = claim_at(owner, address)
        .map_or(address, |claim| claim.address)
        .ip();
    match why_not_listed(owner, address) {
        Some(NotListed::Unproven) => format!("nothing proves that {ip} is an address of {name}"),
        Some(NotListed::Stage) => format!("{name} is joining or leaving the mesh"),
        Some(NotListed::ExcludedPort) => format!("{name} excludes the port from its sidecar"),
        Some(NotListed::UnknownExclusions) => {
            format!("{name} does not report which ports its firewall excludes")
        }
        None => format!("{name} cannot be listed at {address}"),
    }
}

fn concluded(destination: String, permissions: Vec<PermissionDecision>) -> CallPath {
    let (verdict, reason) = conclusion(&permissions);
    CallPath {
        verdict,
        permissions,
        ..unreachable(destination, &reason)
    }
}

impl ClientQuestion<'_> {
    pub(super) fn call_address(&self, address: SocketAddr, proxied: &ProxiedCall) -> CallPath {
        let PathProxy { site, proxy, .. } = self.hop;
        let world = &site.zone.world;

        if let Some(listener) = self.hop.config.outbound_at(address)
            && let Some(target) = OutboundTarget::of(world, listener)
            && !target.name().is_empty()
        {
            return self.follow(target.description(world), listener, proxied);
        }

        let owners = self.hop.owners_at(address);
        let destination = describe(address, &owners);
        let is_redirected = self.hop.is_redirected();
        if is_redirected && owners.iter().any(|owner| owner.proxy.key == proxy.key) {
            let reason = "The address is the client's own, and a local call passes no sidecar.";
            let end = plain(proxy, Verdict::Allowed, reason.to_owned());
            return concluded(destination, vec![end]);
        }

        if is_redirected
            && let Some(config) = site.config_for_address(proxy, address)
            && let Some(listener) = config.outbound_at(address)
        {
            let hop = PathProxy {
                config: &config,
                ..self.hop
            };
            let mut call = ClientQuestion { hop, ..*self }.follow(destination, listener, proxied);
            if is_call(&listener.name) {
                call.reason.push_str(OPAQUE);
            }
            return call;
        }

        let mut ends = self.hop.send_plain_text(address, &owners, proxied);
        if !owners.is_empty() {
            let obstacles = self.hop.obstacles(address, &owners).join(", and ");
            for end in &mut ends {
                end.reason = format!(
                    "The call stays plain text, because {obstacles}. {}",
                    end.reason
                );
            }
        }
        self.hop.inquiry.never_connected.take();
        concluded(destination, ends)
    }
}

impl PathProxy<'_> {
    /// The instances that list an address, or else those that have it.
    fn owners_at(&self, address: SocketAddr) -> Vec<AddressOwner> {
        let ports = SitePorts::of(self.site);
        let owners = ports.instances_for(self.proxy, address);
        let has_listed = owners.iter().any(|owner| owner.is_listed);
        let owners = owners
            .into_iter()
            .filter(|owner| owner.is_listed == has_listed);
        owners.take(MAX_LISTED).collect()
    }

    pub(super) fn endpoints_at(&self, address: SocketAddr) -> Vec<CallEndpoint> {
        let zone = &self.site.zone;
        let endpoint = |owner: AddressOwner| CallEndpoint {
            address: address.to_string(),
            priority: 0,
            proxy: Some(ResourceId::from(zone.shown_key(&owner.proxy.key))),
            zone: owner.zone,
        };
        self.owners_at(address).into_iter().map(endpoint).collect()
    }

    /// All ways in which a call can end that a cluster sends to the address which it has dialled.
    /// Any of its owners may have a floating address now.
    pub(super) fn call_instances_at(
        &self,
        address: SocketAddr,
        cluster: &ClusterView,
        mut sent: ProxiedCall,
    ) -> Vec<PermissionDecision> {
        sent.tls = cluster.tls.as_ref().map(|settings| ClientTls {
            settings: settings.clone(),
            identities: self.site.zone.identities(self.proxy),
        });

        let mut ends = Vec::new();
        for owner in self.owners_at(address) {
            for end in self.enter(self.site, &ProxyPort::of_owner(&owner), &sent) {
                combine(&mut ends, end);
            }
        }
        if ends.is_empty() {
            ends.push(self.unknown(format!("No inbound has the address {address}.")));
        }
        ends
    }

    fn is_transparent(&self) -> bool {
        listeners(self.config.resources()).any(|listener| is_passthrough(&listener.name))
    }

    /// Whether the firewall of its machine is known to send calls to it.
    fn is_redirected(&self) -> bool {
        self.is_transparent() && JoinStage::of(&self.proxy.labels).is_listed()
    }

    /// Whether the firewall of an instance lets this client past its sidecar.
    fn is_excluded_by(&self, owner: &AddressOwner, address: SocketAddr) -> bool {
        let exclusions = InboundExclusions::read(&owner.proxy.labels);
        exclusions.has_client(&source_ips(self.proxy), address.ip())
    }

    /// Why this client calls these instances in plain text, as clauses.
    fn obstacles(&self, address: SocketAddr, owners: &[AddressOwner]) -> Vec<String> {
        let zone = &self.site.zone;
        if !ikada_envoy::listed::is_enabled(&zone.world, &self.site.mesh) {
            return vec!["calls by address need a mesh with mTLS and Ikada's mode".to_owned()];
        }

        let of_client = if !self.is_transparent() {
            Some("the client has no transparent proxy")
        } else if !self.is_redirected() {
            Some("the client is joining or leaving the mesh")
        } else if !zone.metadata_of(self.proxy).has_feature(FEATURE) {
            Some(
                "the client runs kuma-dp, or an ikada-dp that is older or lacks its library in Envoy",
            )
        } else {
            None
        };
        let unlisted = owners.first().filter(|owner| !owner.is_listed);

        let mut all = Vec::from_iter(of_client.map(str::to_owned));
        all.extend(unlisted.map(|owner| server_obstacle(owner, address)));
        if let Some(owner) = owners.iter().find(|it| self.is_excluded_by(it, address)) {
            let name = owner.proxy.name();
            all.push(format!(
                "{name} excludes the client's address from its sidecar"
            ));
        }
        if all.is_empty() {
            all.push("the client or the instance has no certificate".to_owned());
        }
        all
    }

    /// All ways in which a call can end for which this client has no listener.
    fn send_plain_text(
        &self,
        address: SocketAddr,
        owners: &[AddressOwner],
        proxied: &ProxiedCall,
    ) -> Vec<PermissionDecision> {
        if let Some(end) = self.end_at_client(address) {
            return vec![end];
        }
        if owners.is_empty() {
            return vec![self.end_outside(address)];
        }

        let sent = ProxiedCall {
            is_passthrough: true,
            ..proxied.clone()
        };
        let mut ends = Vec::new();
        for owner in owners {
            if why_not_listed(owner, address) == Some(NotListed::ExcludedPort)
                || self.is_excluded_by(owner, address)
            {
                let reason = "No permission applies to that call.".to_owned();
                combine(&mut ends, plain(&owner.proxy, Verdict::Allowed, reason));
                continue;
            }

            for mut end in self.enter(self.site, &ProxyPort::of_owner(owner), &sent) {
                if end.verdict == Verdict::Allowed {
                    end.reason
                        .push_str(" An inbound that requires mTLS would close the connection.");
                }
                combine(&mut ends, end);
            }
        }
        ends
    }

    /// The end of such a call, if it may not leave the client's machine.
    fn end_at_client(&self, address: SocketAddr) -> Option<PermissionDecision> {
        if is_virtual(address.ip()) {
            let reason = "The client has no listener at this virtual IP and port.";
            return Some(plain(self.proxy, Verdict::Unreachable, reason.to_owned()));
        }
        let is_local = address.ip().is_loopback() || local_ips(self.proxy).contains(&address.ip());
        if !self.is_redirected() || is_local {
            return None;
        }

        let (verdict, reason) = match PassthroughReach::of(self.config.resources()) {
            PassthroughReach::Everything => return None,
            PassthroughReach::Nothing => (
                Verdict::Unreachable,
                "The client's sidecar closes the connection, because it allows no passthrough.",
            ),
            PassthroughReach::Some => (
                Verdict::Unknown,
                "A MeshPassthrough decides whether the client's sidecar passes the call on.",
            ),
        };
        Some(plain(self.proxy, verdict, reason.to_owned()))
    }

    /// The end of a call to an address at which the client's zone has no inbound.
    fn end_outside(&self, address: SocketAddr) -> PermissionDecision {
        if let Some(remote) = self.instance_in_other_zone(address) {
            return self.unknown(format!(
                "{} in zone {} has this address, but calls by address get mTLS only within a zone. \
                 An inbound that requires mTLS closes the connection, so call the service by name.",
                remote.display_name(),
                remote.zone()
            ));
        }
        if let Some(machine) = self.machine_with_closed_ports(address) {
            let reason = format!(
                "{} has no inbound on this port. Under strict mTLS its sidecar closes other \
                 ports, unless its firewall rules exclude them.",
                machine.name()
            );
            return plain(machine, Verdict::Unknown, reason);
        }

        let mut reason = format!(
            "No inbound of this mesh and zone has the address {address}, so the call stays plain \
             text, and no permission applies."
        );
        if !self.is_redirected() || !takes_outside(self.config.resources()) {
            reason.push_str(" It does not pass the client's sidecar, which cannot count it.");
        }
        plain(self.proxy, Verdict::Allowed, reason)
    }

    /// Only a global knows the Dataplanes of other zones.
    fn instance_in_other_zone(&self, address: SocketAddr) -> Option<&Resource> {
        if !self.inquiry.explainer.is_global {
            return None;
        }

        let proxies = self.inquiry.world.list_in(Kind::Dataplane, &self.site.mesh);
        let mut instances = proxies.flat_map(ServiceInstance::all_of);
        let found = instances.find(|instance| {
            let claims = instance.claimed_addresses();
            claims.iter().any(|claim| claim.address == address)
        })?;
        Some(found.proxy)
    }

    /// The proxy with this IP address, if all its ports are redirected and it serves only some.
    fn machine_with_closed_ports(&self, address: SocketAddr) -> Option<&Resource> {
        let zone = &self.site.zone;
        let ip = address.ip().to_string();
        let mut proxies = zone.world.list_in(Kind::Dataplane, &self.site.mesh);
        let machine = proxies.find(|proxy| {
            let dataplane = proxy.view::<Dataplane>();
            dataplane.is_some_and(|it| it.networking.address == ip)
        })?;
        if machine.key == self.proxy.key || zone.metadata_of(machine).has_mesh_scope() {
            return None;
        }

        let config = self.site.own_config(machine).ok()?;
        let passthrough = config
            .listeners(|it| it.name.contains("passthrough"))
            .find(|listener| !listener.is_outbound)?;
        let mut chains = passthrough.all_chains();
        let is_closed = chains.all(|chain| chain.matcher.destination_port.is_some());
        is_closed.then_some(machine)
    }
}
