//! Listeners that a gateway offers to the proxies of other meshes.

use super::{Listener, listener, weight_of_shared_tags};
use crate::{
    PolicySpec,
    budget::weight_of_tags,
    select::{selected_gateway, tags_match},
    spec::{is_shadow, tags_of},
};
use ikada_model::{
    Dataplane, Key, Kind, Mesh, Resource, Tags,
    kinds::{
        mesh_gateway::{self, MeshGateway},
        mesh_traffic_permission::MeshTrafficPermission,
    },
    labels,
};
use ikada_world::World;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The most bytes of listeners that a gateway, or a mesh, offers. Other meshes pay for them, so
/// this is a fixed limit and no charge to a budget.
pub const MAX_OFFERED_BYTES: usize = 256 << 10;
/// What a listener counts besides its tags.
const LISTENER_BYTES: usize = 768;

/// Whether a resource is a MeshGateway with a cross-mesh listener.
pub fn is_offered(gateway: &Resource) -> bool {
    gateway
        .view::<MeshGateway>()
        .is_some_and(|spec| spec.listeners().iter().any(|l| l.cross_mesh))
}

/// The first cross-mesh listeners that fit into `room`, which they use up. Each also has `shared`
/// bytes of tags.
fn fitting<'a>(
    gateway: &'a MeshGateway,
    shared: usize,
    room: &mut usize,
) -> Vec<&'a mesh_gateway::Listener> {
    let fits = |spec: &&mesh_gateway::Listener| {
        room.checked_sub(LISTENER_BYTES + shared + weight_of_tags(&spec.tags))
            .inspect(|left| *room = *left)
            .is_some()
    };
    gateway
        .listeners()
        .iter()
        .filter(|spec| spec.cross_mesh)
        .take_while(fits)
        .collect()
}

fn gateway_of<'w, 'r>(
    world: &'w World,
    resource: &'r Resource,
) -> Option<(&'w Resource, &'r Dataplane)> {
    let dataplane = resource.view::<Dataplane>()?;
    Some((selected_gateway(world, resource, dataplane)?, dataplane))
}

/// The cross-mesh listeners that a Dataplane offers.
pub fn listeners_of<'w>(world: &'w World, resource: &Resource) -> Vec<Listener<'w>> {
    let found = gateway_of(world, resource)
        .and_then(|(gateway, dataplane)| Some((gateway.view::<MeshGateway>()?, dataplane)));
    let Some((gateway, dataplane)) = found else {
        return Vec::new();
    };
    let mut room = MAX_OFFERED_BYTES;
    fitting(
        gateway,
        weight_of_shared_tags(gateway, dataplane),
        &mut room,
    )
    .into_iter()
    .map(|spec| listener(gateway, dataplane, spec))
    .collect()
}

/// How transparent proxies reach a cross-mesh listener.
pub struct Entrance {
    /// The name that resolves to its virtual IP.
    pub host: String,
    /// The listener's port.
    pub port: u32,
    /// The tags of the outbound.
    pub tags: Tags,
}

/// The first entrances of a MeshGateway that fit into `room` bytes, which they use up. `domain` is
/// `dnsServer.domain`.
pub fn entrances(gateway: &Resource, domain: &str, room: &mut usize) -> Vec<Entrance> {
    let Some((spec, selector)) = gateway
        .view::<MeshGateway>()
        .and_then(|spec| Some((spec, spec.selectors.first()?)))
    else {
        return Vec::new();
    };
    let mesh = Tags::from([(labels::MESH.to_owned(), gateway.mesh().to_owned())]);
    let entrance = |listener: &mesh_gateway::Listener| {
        let is_unnamed = listener.hostname.is_empty() || listener.hostname.contains('*');
        let host = if is_unnamed {
            format!("internal.{}.{}.{domain}", gateway.name(), gateway.mesh())
        } else {
            listener.hostname.clone()
        };
        // The mesh comes last, so that no selector makes the outbound lead into another mesh.
        let tags = [&spec.tags, &listener.tags, &selector.tags, &mesh]
            .into_iter()
            .flat_map(Tags::clone)
            .collect();
        Entrance {
            host,
            port: listener.port,
            tags,
        }
    };
    fitting(
        spec,
        weight_of_tags(&spec.tags) + weight_of_tags(&selector.tags),
        room,
    )
    .into_iter()
    .map(entrance)
    .collect()
}

/// The meshes whose CAs a proxy may need: all of them for a gateway with a cross-mesh listener, and
/// otherwise those with such a gateway.
pub fn trusted_meshes<'w>(world: &'w World, proxy: &Resource) -> BTreeSet<&'w str> {
    if gateway_of(world, proxy).is_none_or(|(gateway, _)| !is_offered(gateway)) {
        world
            .list(Kind::MeshGateway)
            .filter(|gateway| is_offered(gateway))
            .map(|gateway| gateway.mesh())
            .collect()
    } else {
        world.list(Kind::Mesh).map(|mesh| mesh.name()).collect()
    }
}

/// A gateway with a cross-mesh listener that no permission opens to some mesh. In Kuma and in
/// Ikada 0.6.0, every mesh could call it.
pub struct ClosedGateway {
    /// The MeshGateway.
    pub gateway: Key,
    /// The `kuma.io/service` that it selects.
    pub service: String,
    /// The meshes with mTLS that no permission allows as a whole. Its own can be one of them.
    pub meshes: BTreeSet<String>,
}

impl ClosedGateway {
    /// The spec of a MeshTrafficPermission that allows all these meshes.
    pub fn permission(&self) -> Value {
        let of_mesh =
            |mesh| json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://{mesh}")}});
        json!({
            "targetRef": {"kind": "MeshService", "name": self.service},
            "rules": [{"default": {"allow": Vec::from_iter(self.meshes.iter().map(of_mesh))}}],
        })
    }
}

/// Finds the [`ClosedGateway`]s.
pub fn closed_listeners(world: &World) -> Vec<ClosedGateway> {
    let meshes: BTreeSet<String> = world
        .list(Kind::Mesh)
        .filter(|mesh| mesh.view::<Mesh>().is_some_and(Mesh::mtls_enabled))
        .map(|mesh| mesh.name().to_owned())
        .collect();

    let closed = |gateway: &Resource| {
        let mut room = MAX_OFFERED_BYTES;
        let all = entrances(gateway, "", &mut room);
        let allowed = |entrance: &Entrance| allowed_meshes(world, gateway.mesh(), &entrance.tags);
        let closed: BTreeSet<String> = all.iter().flat_map(|it| &meshes - &allowed(it)).collect();
        let service = all.first()?.tags.get(labels::TAG_SERVICE)?;

        (!closed.is_empty()).then(|| ClosedGateway {
            gateway: gateway.key.clone(),
            service: service.clone(),
            meshes: closed,
        })
    };
    world
        .list(Kind::MeshGateway)
        .filter(|gateway| meshes.contains(gateway.mesh()))
        .filter_map(|gateway| closed(gateway))
        .collect()
}

/// The meshes whose clients the `rules` of the listener with these tags all allow. `from` does not
/// count, because it loses its effect once there are `rules` for another mesh.
fn allowed_meshes(world: &World, own: &str, listener: &Tags) -> BTreeSet<String> {
    let selecting = world
        .list_in(Kind::MeshTrafficPermission, own)
        .filter(|policy| !is_shadow(policy))
        .filter_map(|policy| Some((policy, policy.view::<PolicySpec>()?)))
        .filter(|(_, spec)| tags_of(&spec.target_ref).is_some_and(|it| tags_match(&it, listener)));

    selecting
        .flat_map(|(policy, _)| meshes_of_rules(policy))
        .collect()
}

fn meshes_of_rules(policy: &Resource) -> Vec<String> {
    let Ok(MeshTrafficPermission(spec)) = serde_json::from_str(policy.spec.text()) else {
        return Vec::new();
    };

    let confs = spec.rules().iter().map(|rule| &rule.default);
    confs
        .flat_map(|conf| conf.allow.iter().chain(&conf.allow_with_shadow_deny))
        .flatten()
        .filter_map(|item| item.client.spiffe_id.as_ref())
        .filter_map(|id| id.value.trim_end_matches('/').strip_prefix("spiffe://"))
        .filter(|trust_domain| !trust_domain.contains('/'))
        .map(str::to_owned)
        .collect()
}
