//! Users, and the settings that say what they may do without roles.

use ikada_model::access::ADMIN;
use std::fmt;

pub(crate) const ANONYMOUS: &str = "mesh-system:anonymous";
/// The group of all callers without a credential.
pub(crate) const UNAUTHENTICATED: &str = "mesh-system:unauthenticated";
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
        User {
            name: ANONYMOUS.into(),
            groups: vec![UNAUTHENTICATED.into()],
        }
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

/// Writes `user "name/group,group"`, with which Kuma's denials begin.
impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user \"{}/{}\"", self.name, self.groups.join(","))
    }
}

/// The most that a caller may do who has no token and is not the local administrator.
/// `access.static` applies within it. The order is from the strictest to the most open.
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
        [
            AnonymousAccess::None,
            AnonymousAccess::Read,
            AnonymousAccess::Write,
        ]
        .into_iter()
        .find(|access| access.as_str() == text)
    }

    /// The value of the setting.
    pub fn as_str(self) -> &'static str {
        match self {
            AnonymousAccess::None => "none",
            AnonymousAccess::Read => "read",
            AnonymousAccess::Write => "write",
        }
    }

    /// Checks that this user may send a request that reads, or one that writes.
    pub fn check(self, user: &User, is_write: bool) -> Result<(), AnonymousDenied> {
        let needed = if is_write {
            AnonymousAccess::Write
        } else {
            AnonymousAccess::Read
        };
        if self >= needed || user.groups.iter().any(|group| group == AUTHENTICATED) {
            return Ok(());
        }
        Err(AnonymousDenied {
            user: user.clone(),
            needed,
            allowed: self,
        })
    }
}

/// A caller without a token needs more than [`AnonymousAccess`] allows.
#[derive(Debug, thiserror::Error)]
#[error(
    "{user} cannot {}, because apiServer.authn.anonymousAccess is {:?}: send a user token, or use \
     sudo on the control plane's machine, where `sudo ikadactl generate user-token` creates one",
    .needed.as_str(),
    .allowed.as_str()
)]
pub struct AnonymousDenied {
    user: User,
    needed: AnonymousAccess,
    allowed: AnonymousAccess,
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
    /// Only the administrator and its group.
    pub fn admins() -> Self {
        Allowed {
            users: vec![ADMIN.into()],
            groups: vec![ADMIN.into()],
        }
    }
    fn everyone() -> Self {
        Allowed {
            users: Vec::new(),
            groups: vec![UNAUTHENTICATED.into(), AUTHENTICATED.into()],
        }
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
    /// Real requests from sidecars.
    pub send_request: Allowed,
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
            send_request: Allowed::admins(),
            control_plane_metadata: Allowed::everyone(),
        }
    }
}
