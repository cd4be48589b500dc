//! Decides the API's actions by roles, when `access.type` is `rbac`.

use crate::base::{
    auth::{Action, Verb},
    backends::EnvoyPage,
};
use ikada_access::rbac::{Denial, Rights, Scope};
use ikada_model::{
    Key, Kind, Resource,
    kinds::access::{Access, PROXY_TYPES},
};
use ikada_world::World;
use ikada_zone_state::sync::{export::Exporter, preview::previews};

/// The access value that guards a page of Envoy's admin interface.
pub fn page_access(page: EnvoyPage) -> Access {
    match page {
        EnvoyPage::ConfigDump => Access::ViewConfigDump,
        EnvoyPage::Stats => Access::ViewStats,
        EnvoyPage::Clusters => Access::ViewClusters,
    }
}

/// The access values that a zone token with this scope needs.
pub fn zone_token_access(scope: &[String]) -> impl Iterator<Item = Access> {
    let is_cp = |part: &String| part.eq_ignore_ascii_case("cp");
    let for_cp = scope
        .iter()
        .any(is_cp)
        .then_some(Access::GenerateZoneCpToken);
    for_cp
        .into_iter()
        .chain((scope.is_empty() || !scope.iter().all(is_cp)).then_some(Access::GenerateZoneToken))
}

fn needs(access: Access, is_allowed: bool) -> Result<(), Denial> {
    if is_allowed {
        Ok(())
    } else {
        Err(Denial::NoRule(access))
    }
}

/// A zone that cannot select a policy's proxies is sent its restrictions for others too. Only a
/// user who may restrict all of them may cause that.
fn check_zones(rights: &Rights<'_>, world: &World, new: &Resource) -> Result<(), Denial> {
    let writes_any = |access| rights.all(access, Scope::of(&new.key));
    if new.kind().descriptor().policy.is_none()
        || writes_any(Access::Create)
        || writes_any(Access::Update)
    {
        return Ok(());
    }
    let all = previews(&Exporter::of_global(&[]), world, new);
    if all.iter().any(|preview| preview.adapted.is_widened) {
        return Err(Denial::WidenedInZone);
    }
    Ok(())
}

/// Decides one action.
pub fn decide(rights: &Rights<'_>, world: &World, action: &Action<'_>) -> Result<(), Denial> {
    match *action {
        Action::Resource {
            verb,
            kind,
            mesh,
            name,
        } => {
            let scope = Scope { kind, mesh, name };
            match verb {
                Verb::Get if rights.all(Access::Read, scope) => Ok(()),
                Verb::Get => {
                    needs(Access::Read, rights.some(Access::Read, scope))?;
                    // A missing resource gets its 404.
                    let stored = world.get(&Key::new(
                        kind,
                        mesh.unwrap_or_default(),
                        name.unwrap_or_default(),
                    ));
                    if stored.is_none_or(|stored| rights.allows(Access::Read, stored)) {
                        Ok(())
                    } else {
                        Err(Denial::StoredResource)
                    }
                }
                Verb::List => needs(Access::Read, rights.some(Access::Read, scope)),
                Verb::ListAll => needs(Access::Read, rights.all(Access::Read, scope)),
                Verb::Put
                    if rights.some(Access::Update, scope) || rights.some(Access::Create, scope) =>
                {
                    Ok(())
                }
                Verb::Put => {
                    let is_stored = world
                        .find(kind, mesh.unwrap_or_default(), name.unwrap_or_default())
                        .is_some();
                    Err(Denial::NoRule(if is_stored {
                        Access::Update
                    } else {
                        Access::Create
                    }))
                }
                Verb::Delete => needs(Access::Delete, rights.some(Access::Delete, scope)),
            }
        }
        Action::Read(resource) => needs(Access::Read, rights.allows(Access::Read, resource)),
        Action::Write { key, stored, new } => {
            rights.check_write(key, stored, new)?;
            new.map_or(Ok(()), |new| check_zones(rights, world, new))
        }
        Action::Inspect { mesh } if rights.reads_everything(mesh) => Ok(()),
        Action::Summary if rights.reads_everything(None) => Ok(()),
        Action::Inspect { .. } | Action::Summary => Err(Denial::PartialRead),
        Action::DataplaneToken(None) => rights.check(Access::GenerateDataplaneToken, None),
        Action::DataplaneToken(Some(claims)) => {
            rights.check_dataplane_token(claims)?;
            rights.check_proxy_type(&claims.mesh, &claims.proxy_type)
        }
        Action::ZoneToken { zone, scope } => {
            zone_token_access(scope).try_for_each(|access| rights.check_zone_token(access, zone))
        }
        Action::UserToken => rights.check(Access::GenerateUserToken, None),
        Action::UserTokenFor(claims) => rights.check_user_token(&claims.name, &claims.groups),
        // Kong Mesh documents the first value, and asks for the second.
        Action::Metadata => rights
            .check(Access::ViewControlPlaneMetadata, None)
            .or_else(|denial| {
                rights
                    .check(Access::GenerateDataplaneToken, None)
                    .or(Err(denial))
            }),
        Action::ConfigDump { mesh, name } => {
            // The zone proxies have no mesh.
            let kinds = if mesh.is_empty() {
                &PROXY_TYPES[1..]
            } else {
                &PROXY_TYPES[..1]
            };
            let mut kinds = kinds.iter();
            kinds.try_for_each(|kind| rights.check_proxy(Access::ViewConfigDump, *kind, mesh, name))
        }
        Action::Envoy {
            page,
            kind,
            mesh,
            name,
        } => rights.check_proxy(page_access(page), kind, mesh, name),
        Action::Send { mesh, client: None } => rights.check(Access::SendRequest, Some(mesh)),
        Action::Send {
            mesh,
            client: Some(name),
        } => rights.check_proxy(Access::SendRequest, Kind::Dataplane, mesh, name),
        Action::Catalog => Ok(()),
        Action::Cluster if rights.is_administrator() => Ok(()),
        Action::Cluster => Err(Denial::AdministratorsOnly),
    }
}
