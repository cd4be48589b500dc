//! The protocol of a port that is enrolled without one.

use crate::Proxies;
use ikada_model::{Kind, MeshService, labels::TAG_SERVICE};
use ikada_pki::token::{DataplaneClaims, unverified_claims};
use ikada_topology::ServiceInstance;

/// The protocols besides `tcp` that a port can be enrolled with.
const PARSED_PROTOCOLS: [&str; 4] = ["http", "http2", "grpc", "kafka"];

impl Proxies {
    /// Returns the protocol that this port of a service has, or `tcp` for a new one.
    ///
    /// An instance decides before a MeshService, which outlives its instances and may be of another
    /// zone.
    pub fn port_protocol(&self, mesh: &str, service: &str, port: u16) -> String {
        let world = self.store.world();
        let port = u32::from(port);

        let of_instances = world
            .dataplanes_of_service(mesh, service)
            .flat_map(ServiceInstance::all_of)
            .map(|instance| instance.inbound)
            .filter(|inbound| inbound.port == port)
            .filter(|inbound| {
                inbound
                    .tags
                    .get(TAG_SERVICE)
                    .is_some_and(|it| it == service)
            })
            .map(|inbound| inbound.protocol().unwrap_or_default());
        let of_services = world
            .with_display_name(Kind::MeshService, mesh, service)
            .filter_map(|resource| resource.view::<MeshService>())
            .flat_map(|service| &service.ports)
            .filter(|it| it.port == port)
            .map(|it| it.app_protocol.as_str());

        let found = of_instances.chain(of_services).next();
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
