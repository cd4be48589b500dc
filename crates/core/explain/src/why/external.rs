//! Names the permission that leaves the cluster of an ExternalService without endpoints.

use super::journey::PathProxy;
use ikada_model::{Dataplane, Kind, kinds::external_service::ExternalService};
use ikada_policy::external::ServerGuard;

/// The text has no full stop.
pub(super) fn denial(hop: &PathProxy<'_>, cluster: &str) -> Option<String> {
    let world = &hop.site.zone.world;
    let name = &hop.site.mesh;
    if hop.site.topology().routes_by_egress() {
        return None;
    }

    // The cluster has the name of the service, with a hash if it is a subset or a gateway's.
    let without_hash = cluster.rsplit_once('-').map(|(service, _)| service);
    let client = hop.proxy.view::<Dataplane>()?;
    let servers = || {
        let all = world.list_in(Kind::ExternalService, name);
        all.filter_map(|server| server.view::<ExternalService>())
    };
    let service = std::iter::once(cluster)
        .chain(without_hash)
        .find(|service| servers().any(|server| server.service() == *service))?;

    let denial = servers()
        .filter(|server| server.service() == service)
        .find_map(|server| ServerGuard::of(world, name, &server.tags).denial(client))?;
    Some(format!("The client may not call {service}: {denial}"))
}
