//! The actions that callers ask for, and how `access.static` decides them.

use crate::base::backends::EnvoyPage;
use ikada_access::rbac::changed_external_cas;
use ikada_model::{Key, Kind, Resource, kinds::mesh_opa::Conf};
use ikada_pki::token::{DataplaneClaims, UserClaims};
use ikada_world::World;

pub use ikada_access::users::{Allowed, AnonymousAccess, StaticAccess, User};

/// What is done with resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Reading one, or something that is computed from it.
    Get,
    /// Listing or watching a kind. It is enough that the user may read some of its resources.
    List,
    /// Reading every resource of a kind.
    ListAll,
    /// Creating or changing one, with some content. [`Action::Write`] is asked once the content is
    /// known.
    Put,
    /// Deleting one, with some content. [`Action::Write`] is asked once the content is known.
    Delete,
}

/// Something that a caller wants to do.
#[derive(Clone, Copy, Debug)]
pub enum Action<'a> {
    /// Something with resources.
    Resource {
        /// What.
        verb: Verb,
        /// With which kind.
        kind: Kind,
        /// In which mesh; `None` for lists over all meshes, empty for kinds without one.
        mesh: Option<&'a str>,
        /// With which one; `None` for lists.
        name: Option<&'a str>,
    },
    /// Seeing this version of a resource.
    Read(&'a Resource),
    /// Seeing something that is computed from any resources of a mesh, or of all meshes.
    Inspect {
        /// The mesh.
        mesh: Option<&'a str>,
    },
    /// Creating, changing or deleting a resource whose content is known.
    Write {
        /// Its key.
        key: &'a Key,
        /// The stored resource, if there is one.
        stored: Option<&'a Resource>,
        /// What is to be stored. It is `None` for a deletion.
        new: Option<&'a Resource>,
    },
    /// Making a dataplane token with these claims. They are `None` before the request is read.
    DataplaneToken(Option<&'a DataplaneClaims>),
    /// Making a zone token.
    ZoneToken {
        /// The zone.
        zone: &'a str,
        /// What the token is for: `cp`, `ingress` or `egress`.
        scope: &'a [String],
    },
    /// Making user tokens.
    UserToken,
    /// Making a user token with these claims.
    UserTokenFor(&'a UserClaims),
    /// Reading the control plane's own configuration.
    Metadata,
    /// Seeing what an Envoy is configured with. Kuma asks for its dump only, not for `_config`,
    /// which shows the same.
    ConfigDump {
        /// The mesh of the proxy.
        mesh: &'a str,
        /// The name of the proxy.
        name: &'a str,
    },
    /// Asking an Envoy itself.
    Envoy {
        /// The page of its admin interface.
        page: EnvoyPage,
        /// Dataplane, ZoneIngress or ZoneEgress.
        kind: Kind,
        /// The mesh of the proxy, which is empty for zone proxies.
        mesh: &'a str,
        /// The name of the proxy.
        name: &'a str,
    },
    /// Having a sidecar send a real request.
    Send {
        /// The mesh of the sidecar.
        mesh: &'a str,
        /// Its name, which is empty for all of the mesh. It is `None` until it is known.
        client: Option<&'a str>,
    },
    /// Reading the description of the API: its kinds, their schemas and its endpoints.
    Catalog,
    /// Reading the counts of resources across all meshes.
    Summary,
    /// Everything below `/cluster` and `/zone`: a copy of the cluster has the secrets, and a join
    /// token opens them.
    Cluster,
}

impl<'a> Action<'a> {
    /// Reading a resource.
    pub fn get(kind: Kind, mesh: &'a str, name: &'a str) -> Self {
        Action::Resource {
            verb: Verb::Get,
            kind,
            mesh: Some(mesh),
            name: Some(name),
        }
    }
    /// Listing a kind.
    pub fn list(kind: Kind, mesh: Option<&'a str>) -> Self {
        Action::Resource {
            verb: Verb::List,
            kind,
            mesh,
            name: None,
        }
    }
    /// Reading every resource of a kind.
    pub fn list_all(kind: Kind, mesh: Option<&'a str>) -> Self {
        Action::Resource {
            verb: Verb::ListAll,
            kind,
            mesh,
            name: None,
        }
    }
    /// Creating or changing a resource.
    pub fn put(key: &'a Key) -> Self {
        Action::Resource {
            verb: Verb::Put,
            kind: key.kind,
            mesh: Some(&key.mesh),
            name: Some(&key.name),
        }
    }
    /// Deleting a resource.
    pub fn delete(key: &'a Key) -> Self {
        Action::Resource {
            verb: Verb::Delete,
            kind: key.kind,
            mesh: Some(&key.mesh),
            name: Some(&key.name),
        }
    }

    /// Viewing a page of a proxy's Envoy.
    pub fn envoy(page: EnvoyPage, kind: Kind, mesh: &'a str, name: &'a str) -> Self {
        Action::Envoy {
            page,
            kind,
            mesh,
            name,
        }
    }
}

/// Why a user may not do something. The texts are Kuma's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The refusal names the user and the action.
    #[error("{who} cannot {what}")]
    Named {
        /// The user, with the groups.
        who: String,
        /// The action.
        what: String,
    },
    /// The refusal says no more.
    #[error("action not allowed")]
    Unnamed,
}

/// Who may do what.
pub trait Access: std::fmt::Debug + Send + Sync + 'static {
    /// Whether the user may do it.
    ///
    /// # Errors
    /// Why not, for the user.
    fn check(&self, world: &World, user: &User, action: &Action<'_>) -> Result<(), Denied>;
}

/// Whether an OPA policy has code of its writer that can read a Secret.
fn exposes_secret(policy: &Resource) -> bool {
    matches!(policy.kind(), Kind::MeshOPA | Kind::OPAPolicy)
        && Conf::of(policy.kind(), policy.spec.value()).is_some_and(|conf| conf.exposes_secret())
}

impl Access for StaticAccess {
    fn check(&self, _: &World, user: &User, action: &Action<'_>) -> Result<(), Denied> {
        // An external CA is sent Secrets or the node's credentials.
        if let Action::Write {
            stored,
            new: Some(new),
            ..
        } = *action
            && !self.admin_resources.contains(user)
            && !changed_external_cas(stored, new).is_empty()
        {
            return Err(Denied::Named {
                who: user.to_string(),
                what: "configure an external CA".to_owned(),
            });
        }
        let action = &match action {
            Action::Write { new: Some(new), .. } if exposes_secret(new) => {
                Action::list(Kind::Secret, Some(new.mesh()))
            }
            other => *other,
        };
        let allowed = match action {
            Action::Read(resource) if !resource.kind().descriptor().admin_only => return Ok(()),
            // Anybody could otherwise end the auditing, or prepare roles for the day on which RBAC
            // is turned on.
            Action::Resource {
                verb: Verb::Put | Verb::Delete,
                kind,
                ..
            }
            | Action::Write {
                key: Key { kind, .. },
                ..
            } if kind.is_access_control() => &self.admin_resources,
            Action::Resource { kind, .. }
            | Action::Write {
                key: Key { kind, .. },
                ..
            } if !kind.descriptor().admin_only => return Ok(()),
            Action::Catalog | Action::Summary | Action::Inspect { .. } => return Ok(()),
            Action::Resource { .. } | Action::Read(_) | Action::Write { .. } | Action::Cluster => {
                &self.admin_resources
            }
            Action::DataplaneToken(_) => &self.generate_dp_token,
            Action::ZoneToken { .. } => &self.generate_zone_token,
            Action::UserToken | Action::UserTokenFor(_) => &self.generate_user_token,
            Action::Metadata => &self.control_plane_metadata,
            Action::ConfigDump { .. }
            | Action::Envoy {
                page: EnvoyPage::ConfigDump,
                ..
            } => &self.view_config_dump,
            Action::Envoy {
                page: EnvoyPage::Stats,
                ..
            } => &self.view_stats,
            Action::Envoy {
                page: EnvoyPage::Clusters,
                ..
            } => &self.view_clusters,
            Action::Send { .. } => &self.send_request,
        };
        if allowed.contains(user) {
            return Ok(());
        }
        let what = match action {
            Action::Resource { kind, .. }
            | Action::Write {
                key: Key { kind, .. },
                ..
            } => format!("access the resource of type \"{kind}\""),
            Action::DataplaneToken(_) => "access generate dataplane token".to_owned(),
            Action::ZoneToken { zone, .. } => {
                format!("access generate zone token for zone '{zone}'")
            }
            Action::Read(resource) => {
                format!("access the resource of type \"{}\"", resource.kind())
            }
            Action::UserToken
            | Action::UserTokenFor(_)
            | Action::Catalog
            | Action::Summary
            | Action::Inspect { .. } => {
                return Err(Denied::Unnamed);
            }
            Action::Metadata => "access control-plane metadata".to_owned(),
            Action::ConfigDump { .. } => "access envoy config dump".to_owned(),
            Action::Envoy { .. } => "access envoy proxy info".to_owned(),
            Action::Send { .. } => "send requests from sidecars".to_owned(),
            Action::Cluster => "administer the cluster".to_owned(),
        };
        Err(Denied::Named {
            who: user.to_string(),
            what,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn static_access() {
        let a = StaticAccess::default();
        let world = World::empty();
        let nobody = User::anonymous();
        let secret = Action::get(Kind::Secret, "default", "s");
        assert_eq!(
            a.check(&world, &nobody, &Action::list(Kind::Mesh, None)),
            Ok(())
        );
        let want = "user \"mesh-system:anonymous/mesh-system:unauthenticated\" cannot access the \
                    resource of type \"Secret\"";
        assert_eq!(
            a.check(&world, &nobody, &secret).unwrap_err().to_string(),
            want
        );
        assert_eq!(a.check(&world, &User::admin(), &secret), Ok(()));
        assert_eq!(
            a.check(&world, &nobody, &Action::UserToken)
                .unwrap_err()
                .to_string(),
            "action not allowed"
        );
        assert_eq!(a.check(&world, &nobody, &Action::Metadata), Ok(()));
        let closed = StaticAccess {
            control_plane_metadata: Allowed::admins(),
            ..a
        };
        assert_eq!(
            closed.check(&world, &User::admin(), &Action::Metadata),
            Ok(())
        );
        assert!(
            closed
                .check(&world, &nobody, &Action::Metadata)
                .unwrap_err()
                .to_string()
                .ends_with("cannot access control-plane metadata")
        );
    }
}
