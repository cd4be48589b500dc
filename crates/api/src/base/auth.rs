//! Who is asking and what they may do.

use crate::base::backends::EnvoyPage;
use ikada_model::access::ADMIN;
use ikada_model::{Key, Kind, Resource};
use ikada_pki::token::{DataplaneClaims, UserClaims};
use ikada_world::World;

const ANONYMOUS: &str = "mesh-system:anonymous";
const UNAUTHENTICATED: &str = "mesh-system:unauthenticated";
const AUTHENTICATED: &str = "mesh-system:authenticated";

/// A caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// Name.
    pub name: String,
    /// Groups.
    pub groups: Vec<String>,
}

impl User {
    /// Nobody in particular.
    pub fn anonymous() -> Self {
        User { name: ANONYMOUS.into(), groups: vec![UNAUTHENTICATED.into()] }
    }
    /// Administrator.
    pub fn admin() -> Self {
        Self::authenticated(ADMIN.into(), vec![ADMIN.into()])
    }
    /// Someone with a valid token.
    pub fn authenticated(name: String, mut groups: Vec<String>) -> Self {
        groups.push(AUTHENTICATED.into());
        User { name, groups }
    }
}

/// The most that a caller may do who has no token and is not the local administrator. `access.static` applies within it.
/// The order is from the strictest to the most open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AnonymousAccess {
    /// Nothing.
    None,
    /// Only requests that change nothing.
    Read,
    /// Everything, as in Kuma.
    #[default]
    Write,
}

impl AnonymousAccess {
    /// Parses the value of the setting.
    pub fn parse(text: &str) -> Option<AnonymousAccess> {
        [AnonymousAccess::None, AnonymousAccess::Read, AnonymousAccess::Write].into_iter().find(|access| access.as_str() == text)
    }

    /// The value of the setting.
    pub fn as_str(self) -> &'static str {
        match self {
            AnonymousAccess::None => "none",
            AnonymousAccess::Read => "read",
            AnonymousAccess::Write => "write",
        }
    }

    /// Whether this user may send a request with this method. The error is for the user.
    pub(crate) fn check(self, user: &User, method: &http::Method) -> Result<(), String> {
        let (needed, verb) = if method.is_safe() { (AnonymousAccess::Read, "read") } else { (AnonymousAccess::Write, "write") };
        if self >= needed || user.groups.iter().any(|group| group == AUTHENTICATED) {
            return Ok(());
        }
        Err(format!(
            "{} cannot {verb}, because apiServer.authn.anonymousAccess is {:?}: send a user token, which `ikadactl generate user-token` creates on \
             the control plane's machine",
            who(user),
            self.as_str()
        ))
    }
}

/// Users and groups that may do something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allowed {
    /// Names.
    pub users: Vec<String>,
    /// Groups.
    pub groups: Vec<String>,
}

impl Allowed {
    fn admins() -> Self {
        Allowed { users: vec![ADMIN.into()], groups: vec![ADMIN.into()] }
    }
    fn everyone() -> Self {
        Allowed { users: Vec::new(), groups: vec![UNAUTHENTICATED.into(), AUTHENTICATED.into()] }
    }
    /// Whether the user is among them.
    pub fn contains(&self, user: &User) -> bool {
        self.users.contains(&user.name) || user.groups.iter().any(|g| self.groups.contains(g))
    }
}

/// `access.static.*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaticAccess {
    /// Secrets and GlobalSecrets.
    pub admin_resources: Allowed,
    /// POST /tokens/dataplane.
    pub generate_dp_token: Allowed,
    /// POST /tokens/user.
    pub generate_user_token: Allowed,
    /// POST /tokens/zone.
    pub generate_zone_token: Allowed,
    /// Envoy config dumps.
    pub view_config_dump: Allowed,
    /// Envoy statistics.
    pub view_stats: Allowed,
    /// Envoy clusters.
    pub view_clusters: Allowed,
    /// The control plane's own configuration.
    pub control_plane_metadata: Allowed,
}

impl Default for StaticAccess {
    fn default() -> Self {
        StaticAccess {
            admin_resources: Allowed::admins(),
            generate_dp_token: Allowed::admins(),
            generate_user_token: Allowed::admins(),
            generate_zone_token: Allowed::admins(),
            view_config_dump: Allowed::everyone(),
            view_stats: Allowed::everyone(),
            view_clusters: Allowed::everyone(),
            control_plane_metadata: Allowed::everyone(),
        }
    }
}

/// `user "name/group,group"`, the beginning of refusals.
pub(crate) fn who(user: &User) -> String {
    format!("user \"{}/{}\"", user.name, user.groups.join(","))
}

/// What is done with resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Reading one, or something that is computed from it.
    Get,
    /// Listing or watching a kind. It is enough that the user may read some of its resources.
    List,
    /// Reading every resource of a kind.
    ListAll,
    /// Creating or changing one, with some content. [`Action::Write`] is asked once the content is known.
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
    /// Seeing what an Envoy is configured with. Kuma asks for its dump only, not for `_config`, which shows the same.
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
    /// Reading the description of the API: its kinds, their schemas and its endpoints.
    Catalog,
    /// Reading the counts of resources across all meshes.
    Summary,
    /// Everything below `/cluster` and `/zone`: a copy of the cluster has the secrets, and a join token opens them.
    Cluster,
}

impl<'a> Action<'a> {
    /// Reading a resource.
    pub fn get(kind: Kind, mesh: &'a str, name: &'a str) -> Self {
        Action::Resource { verb: Verb::Get, kind, mesh: Some(mesh), name: Some(name) }
    }
    /// Listing a kind.
    pub fn list(kind: Kind, mesh: Option<&'a str>) -> Self {
        Action::Resource { verb: Verb::List, kind, mesh, name: None }
    }
    /// Reading every resource of a kind.
    pub fn list_all(kind: Kind, mesh: Option<&'a str>) -> Self {
        Action::Resource { verb: Verb::ListAll, kind, mesh, name: None }
    }
    /// Creating or changing a resource.
    pub fn put(key: &'a Key) -> Self {
        Action::Resource { verb: Verb::Put, kind: key.kind, mesh: Some(&key.mesh), name: Some(&key.name) }
    }
    /// Deleting a resource.
    pub fn delete(key: &'a Key) -> Self {
        Action::Resource { verb: Verb::Delete, kind: key.kind, mesh: Some(&key.mesh), name: Some(&key.name) }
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

impl Access for StaticAccess {
    fn check(&self, _: &World, user: &User, action: &Action<'_>) -> Result<(), Denied> {
        let allowed = match action {
            Action::Read(resource) if !resource.kind().descriptor().admin_only => return Ok(()),
            // Anybody could otherwise end the auditing, or prepare roles for the day on which RBAC is turned on.
            Action::Resource { verb: Verb::Put | Verb::Delete, kind, .. } | Action::Write { key: Key { kind, .. }, .. }
                if kind.is_access_control() =>
            {
                &self.admin_resources
            }
            Action::Resource { kind, .. } | Action::Write { key: Key { kind, .. }, .. } if !kind.descriptor().admin_only => return Ok(()),
            Action::Catalog | Action::Summary | Action::Inspect { .. } => return Ok(()),
            Action::Resource { .. } | Action::Read(_) | Action::Write { .. } | Action::Cluster => &self.admin_resources,
            Action::DataplaneToken(_) => &self.generate_dp_token,
            Action::ZoneToken { .. } => &self.generate_zone_token,
            Action::UserToken | Action::UserTokenFor(_) => &self.generate_user_token,
            Action::Metadata => &self.control_plane_metadata,
            Action::ConfigDump { .. } | Action::Envoy { page: EnvoyPage::ConfigDump, .. } => &self.view_config_dump,
            Action::Envoy { page: EnvoyPage::Stats, .. } => &self.view_stats,
            Action::Envoy { page: EnvoyPage::Clusters, .. } => &self.view_clusters,
        };
        if allowed.contains(user) {
            return Ok(());
        }
        let what = match action {
            Action::Resource { kind, .. } | Action::Write { key: Key { kind, .. }, .. } => format!("access the resource of type \"{kind}\""),
            Action::DataplaneToken(_) => "access generate dataplane token".to_owned(),
            Action::ZoneToken { zone, .. } => format!("access generate zone token for zone '{zone}'"),
            Action::Read(resource) => format!("access the resource of type \"{}\"", resource.kind()),
            Action::UserToken | Action::UserTokenFor(_) | Action::Catalog | Action::Summary | Action::Inspect { .. } => {
                return Err(Denied::Unnamed);
            }
            Action::Metadata => "access control-plane metadata".to_owned(),
            Action::ConfigDump { .. } => "access envoy config dump".to_owned(),
            Action::Envoy { .. } => "access envoy proxy info".to_owned(),
            Action::Cluster => "administer the cluster".to_owned(),
        };
        Err(Denied::Named { who: who(user), what })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn static_access() {
        let a = StaticAccess::default();
        let (world, nobody) = (World::empty(), User::anonymous());
        let secret = Action::get(Kind::Secret, "default", "s");
        assert_eq!(a.check(&world, &nobody, &Action::list(Kind::Mesh, None)), Ok(()));
        let want = "user \"mesh-system:anonymous/mesh-system:unauthenticated\" cannot access the resource of type \"Secret\"";
        assert_eq!(a.check(&world, &nobody, &secret).unwrap_err().to_string(), want);
        assert_eq!(a.check(&world, &User::admin(), &secret), Ok(()));
        assert_eq!(a.check(&world, &nobody, &Action::UserToken).unwrap_err().to_string(), "action not allowed");
        assert_eq!(a.check(&world, &nobody, &Action::Metadata), Ok(()));
        let closed = StaticAccess { control_plane_metadata: Allowed::admins(), ..a };
        assert_eq!(closed.check(&world, &User::admin(), &Action::Metadata), Ok(()));
        assert!(closed.check(&world, &nobody, &Action::Metadata).unwrap_err().to_string().ends_with("cannot access control-plane metadata"));
    }
}
