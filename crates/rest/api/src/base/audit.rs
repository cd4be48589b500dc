//! Describes the API's actions for the audit log. Changes are not recorded here, but by every node
//! when it applies them.

use crate::base::{
    auth::{Action, Verb},
    rbac::{page_access, zone_token_access},
};
use http::Method;
use ikada_access::audit::{Activity, Outcome, Record, ResourceId};
use ikada_model::{Kind, kinds::access::Access};
use ikada_world::World;

/// The reads of administrators that monitoring and the GUI repeat every few seconds.
const STATUS_PAGES: [&str; 6] = [
    "/cluster",
    "/cluster/keys",
    "/cluster/members",
    "/cluster/storage",
    "/zone",
    "/_check",
];

/// Whether an action is recorded when it is allowed. Of the reads, only those that can reveal
/// secrets or a proxy's internals are.
pub fn is_recorded_when_allowed(action: &Action<'_>, method: &Method, path: &str) -> bool {
    match action {
        Action::Resource {
            verb: Verb::Get | Verb::List | Verb::ListAll,
            kind,
            ..
        } => kind.descriptor().admin_only,
        Action::ConfigDump { .. } | Action::Envoy { .. } => true,
        // Status pages are polled. A caller cannot choose another spelling to hide a download.
        Action::Cluster => {
            !method.is_safe() || !STATUS_PAGES.iter().any(|status| path.ends_with(status))
        }
        _ => false,
    }
}

/// The record of an action, without its caller.
pub fn describe<'a>(world: &World, action: &Action<'a>, result: Outcome) -> Record<'a> {
    let plain = |access| Record::new(Activity::Access(access), result);
    let on = |access, resource: ResourceId<'a>| Record {
        resource: Some(resource),
        ..plain(access)
    };
    match *action {
        Action::Resource {
            verb,
            kind,
            mesh,
            name,
        } => {
            let mesh = mesh.unwrap_or_default();
            let name = name.unwrap_or_default();
            let access = match verb {
                Verb::Get | Verb::List | Verb::ListAll => Access::Read,
                Verb::Put if world.find(kind, mesh, name).is_some() => Access::Update,
                Verb::Put => Access::Create,
                Verb::Delete => Access::Delete,
            };
            on(access, ResourceId { kind, mesh, name })
        }
        Action::Read(resource) => on(Access::Read, (&resource.key).into()),
        Action::Write { key, new: None, .. } => on(Access::Delete, key.into()),
        Action::Write {
            key, stored: None, ..
        } => on(Access::Create, key.into()),
        Action::Write { key, .. } => on(Access::Update, key.into()),
        Action::Inspect { mesh } => Record {
            mesh: mesh.unwrap_or_default(),
            ..plain(Access::Read)
        },
        Action::Send { mesh, .. } => Record {
            mesh,
            ..plain(Access::SendRequest)
        },
        Action::Catalog | Action::Summary => plain(Access::Read),
        Action::DataplaneToken(claims) => Record {
            mesh: claims.map_or("", |claims| claims.mesh.as_str()),
            ..plain(Access::GenerateDataplaneToken)
        },
        Action::ZoneToken { scope, .. } => plain(
            zone_token_access(scope)
                .next()
                .unwrap_or(Access::GenerateZoneToken),
        ),
        Action::UserToken | Action::UserTokenFor(_) => plain(Access::GenerateUserToken),
        Action::Metadata => plain(Access::ViewControlPlaneMetadata),
        Action::ConfigDump { mesh, name } => on(
            Access::ViewConfigDump,
            ResourceId {
                kind: Kind::Dataplane,
                mesh,
                name,
            },
        ),
        Action::Envoy {
            page,
            kind,
            mesh,
            name,
        } => on(page_access(page), ResourceId { kind, mesh, name }),
        Action::Cluster => Record::new(Activity::AdministerCluster, result),
    }
}
