//! The ports of an enrolled service: those that it has, and whether its token allows any.

use super::AuthError;
use crate::Proxies;
use ikada_model::{Dataplane, Kind, MeshService, Resource, labels::TAG_SERVICE};
use ikada_pki::token::{DataplaneClaims, unverified_claims};
use ikada_world::World;
use std::collections::BTreeSet;

/// The protocols besides `tcp` that a port can be enrolled with.
const PARSED_PROTOCOLS: [&str; 4] = ["http", "http2", "grpc", "kafka"];

/// A token for a service that only calls opens no port. It does not replace a Dataplane that has
/// one either, because that would end the port's protection.
pub(super) fn check_allowed(
    claims: &DataplaneClaims,
    dataplane: &Resource,
) -> Result<(), AuthError> {
    if !claims.only_calls {
        return Ok(());
    }
    let Some(spec) = dataplane.view::<Dataplane>() else {
        return Ok(());
    };

    let inbounds = spec.networking.ports().map(|inbound| inbound.port);
    let probes = spec.probes.iter().map(|probes| probes.port);
    match inbounds.chain(probes).next() {
        Some(port) => Err(AuthError::UnexpectedPort(port)),
        None => Ok(()),
    }
}

/// Each port of a service with its protocol. The instances come before a MeshService, which
/// outlives them and may be of another zone.
fn ports_of<'a>(
    world: &'a World,
    mesh: &'a str,
    service: &'a str,
) -> impl Iterator<Item = (u32, &'a str)> {
    let of_instances = world
        .dataplanes_of_service(mesh, service)
        .filter_map(|proxy| proxy.view::<Dataplane>())
        .flat_map(|spec| spec.networking.ports())
        .filter(move |inbound| inbound.service() == Some(service))
        .map(|inbound| (inbound.port, inbound.protocol().unwrap_or_default()));
    let of_services = world
        .with_display_name(Kind::MeshService, mesh, service)
        .filter_map(|resource| resource.view::<MeshService>())
        .flat_map(|service| &service.ports)
        .map(|port| (port.port, port.app_protocol.as_str()));

    of_instances.chain(of_services)
}

impl Proxies {
    /// The ports that the instances or the MeshServices of a service have.
    pub fn service_ports(&self, mesh: &str, service: &str) -> BTreeSet<u32> {
        let world = self.store.world();

        ports_of(&world, mesh, service)
            .map(|(port, _)| port)
            .collect()
    }

    /// Returns the protocol that this port of a service has, or `tcp` for a new one.
    pub fn port_protocol(&self, mesh: &str, service: &str, port: u16) -> String {
        let world = self.store.world();
        let mut ports = ports_of(&world, mesh, service);

        let found = ports.find_map(|(own, protocol)| (own == u32::from(port)).then_some(protocol));
        let parsed = found.filter(|protocol| PARSED_PROTOCOLS.contains(protocol));
        parsed.unwrap_or("tcp").to_owned()
    }

    /// Like [`Proxies::port_protocol`], for the service of a token that was verified.
    pub fn protocol_for_token(&self, token: &str, port: u16) -> Option<String> {
        let claims: DataplaneClaims = serde_json::from_value(unverified_claims(token)?).ok()?;
        let service = claims.tags.get(TAG_SERVICE)?.first()?;

        Some(self.port_protocol(&claims.mesh, service, port))
    }
}
