//! Who may call an ExternalService without an egress, and which servers are verified.
//!
//! Without an egress, no proxy of the mesh takes the call. The client's proxy therefore gets only
//! the servers that its permissions allow, whatever route leads to them.

mod upgrade;

pub use ikada_model::labels::{SKIP, TLS_VERIFICATION};
pub use upgrade::{LeakedCall, leaked_calls, newly_verified};

use crate::{
    ClientRules, InboundKey, MatchOptions, PolicySpec, budget, is_of_tenant,
    legacy::{self, best_for_inbound, best_rank},
    match_egress,
    permission::denies,
    select::tags_match,
    spec::{is_shadow, tags_of},
};
use ikada_model::{
    Dataplane, Key, Kind, Mesh, Resource, Tags, kinds::external_service::ExternalService,
};
use ikada_world::World;
use std::sync::Arc;

/// The kinds that a [`ServerGuard`] is read from, besides the Mesh.
pub const GUARD_KINDS: [Kind; 4] = [
    Kind::ExternalService,
    Kind::TrafficRoute,
    Kind::TrafficPermission,
    Kind::MeshTrafficPermission,
];

/// Whether a resource has the label [`TLS_VERIFICATION`].
pub fn skips_verification(resource: &Resource) -> bool {
    resource.label(TLS_VERIFICATION) == Some(SKIP)
}

/// Why a proxy may not call an ExternalService.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServerDenial {
    #[error("no TrafficPermission selects the ExternalService")]
    NoTrafficPermission,
    #[error("TrafficPermission {} does not have the client among its sources", .0.name)]
    NotASource(Key),
    #[error("no MeshTrafficPermission of the ExternalService allows the client")]
    NotAllowed,
}

/// The permissions of one ExternalService. A client must pass those of both generations.
pub struct ServerGuard {
    /// The closest TrafficPermission.
    legacy: Option<Arc<Resource>>,
    newer: Option<FromItems>,
    mesh_has_routes: bool,
    mesh_has_permissions: bool,
}

/// What the MeshTrafficPermissions of an ExternalService say about clients by their tags.
struct FromItems {
    rules: Arc<ClientRules>,
    /// `rules` decide about a client that no item names, and only an egress can evaluate those.
    has_other_rules: bool,
}

impl FromItems {
    /// `None` unless a policy names the service. One for the whole mesh is meant for inbounds.
    fn of(world: &World, mesh: &str, service: &Tags) -> Option<FromItems> {
        let all = || world.list_in(Kind::MeshTrafficPermission, mesh);
        let names_service = |policy: &Arc<Resource>| {
            budget::steps(1);
            let wanted = policy
                .view::<PolicySpec>()
                .filter(|spec| !spec.from.is_empty())
                .and_then(|spec| tags_of(&spec.target_ref));
            wanted.is_some_and(|tags| !tags.is_empty() && tags_match(&tags, service))
                && !is_shadow(policy)
                && !is_of_tenant(policy)
        };
        let has_mtls = world.mesh(mesh)?.view::<Mesh>()?.mtls_enabled();
        if !has_mtls || !all().any(names_service) {
            return None;
        }

        let mut matched = match_egress(world, service, all(), &MatchOptions::default());
        Some(FromItems {
            rules: matched.from.remove(&InboundKey::default())?,
            has_other_rules: matched.inbound.values().any(|rules| !rules.is_empty()),
        })
    }

    /// The last item that matches decides. A certificate has the tags of all inbounds.
    fn allows(&self, client: &[&Tags]) -> bool {
        let has =
            |(tag, value): (&String, &String)| client.iter().any(|own| own.get(tag) == Some(value));
        let items = self.rules.items().inspect(|_| budget::steps(1));
        let last = items.filter(|(tags, _)| tags.iter().all(has)).last();
        last.map_or(self.has_other_rules, |(_, conf)| !denies(conf))
    }
}

impl ServerGuard {
    /// Reads the permissions of the ExternalService with these tags.
    pub fn of(world: &World, mesh: &str, service: &Tags) -> ServerGuard {
        let permissions = world
            .list_in(Kind::TrafficPermission, mesh)
            .inspect(|policy| {
                budget::for_kind(policy.kind(), || {
                    budget::steps(1 + policy.spec.text().len() / 128)
                })
            });
        let closest = best_for_inbound(permissions.map(Arc::as_ref), service);

        ServerGuard {
            legacy: closest.and_then(|policy| world.get(&policy.key)).cloned(),
            newer: budget::for_kind(Kind::MeshTrafficPermission, || {
                FromItems::of(world, mesh, service)
            }),
            mesh_has_routes: world.has_any(Kind::TrafficRoute, mesh),
            mesh_has_permissions: world.has_any(Kind::TrafficPermission, mesh),
        }
    }

    /// Why a proxy may not call the server, if it may not.
    pub fn denial(&self, client: &Dataplane) -> Option<ServerDenial> {
        let tags = legacy::tags_of(client);
        // As in Kuma, these make a mesh one whose ExternalServices need a TrafficPermission.
        let needs_permission = if client.is_builtin_gateway() {
            self.mesh_has_permissions
        } else {
            self.mesh_has_routes
        };

        match &self.legacy {
            None if needs_permission => Some(ServerDenial::NoTrafficPermission),
            Some(policy) if best_rank(legacy::sources(policy), &tags).is_none() => {
                Some(ServerDenial::NotASource(policy.key.clone()))
            }
            _ => {
                let is_allowed = self.newer.as_ref().is_none_or(|from| from.allows(&tags));
                (!is_allowed).then_some(ServerDenial::NotAllowed)
            }
        }
    }
}

/// Whether a MeshTrafficPermission takes part in deciding which clients get an ExternalService.
pub fn shapes_outbounds(world: &World, permission: &Resource) -> bool {
    let mesh = permission.mesh();
    let is_named = |server: &ExternalService| FromItems::of(world, mesh, &server.tags).is_some();

    permission.kind() == Kind::MeshTrafficPermission
        && selects_server(world, permission)
        && world
            .list_in(Kind::ExternalService, mesh)
            .any(|server| server.view().is_some_and(is_named))
}

/// Whether a permission of either generation selects an ExternalService of its mesh.
pub fn selects_server(world: &World, permission: &Resource) -> bool {
    let of_newer = permission
        .view::<PolicySpec>()
        .and_then(|spec| tags_of(&spec.target_ref));
    let selectors = || of_newer.iter().chain(legacy::destinations(permission));

    world
        .list_in(Kind::ExternalService, permission.mesh())
        .filter_map(|server| server.view::<ExternalService>())
        .any(|server| selectors().any(|wanted| tags_match(wanted, &server.tags)))
}
