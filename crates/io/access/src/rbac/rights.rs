//! The decisions for one user.

use super::{
    conditions,
    index::{Grant, Index, Kinds, Role, bit, kinds_where},
    producers, secrets,
};
use crate::users::UNAUTHENTICATED;
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Resource, Violation,
    kinds::{
        access::{Access, AccessRoleBinding, Qualifier},
        mesh_opa,
        mesh_service::MeshService,
    },
    labels,
};
use ikada_pki::token::DataplaneClaims;
use ikada_world::World;
use serde_json::json;
use std::sync::LazyLock;

/// Why a user may not do something.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// No role allows it.
    #[error("no role allows {}", .0.as_str())]
    NoRule(Access),
    /// A rule applies, and the stored resource does not meet its conditions.
    #[error("the stored resource does not meet the `when` conditions of the user's roles")]
    StoredResource,
    /// The same for the new resource or the token.
    #[error("the request does not meet the `when` conditions of the user's roles")]
    Request,
    /// The answer is computed from resources that the user may not read.
    #[error(
        "the answer is computed from other resources, so it needs READ on all types of the mesh, \
         or of all meshes"
    )]
    PartialRead,
    /// It needs a role that may write everything.
    #[error("only an administrator may do this")]
    AdministratorsOnly,
    /// The write names a key of the mesh, which would then be sent to proxies.
    #[error(
        "the resource refers to a signing key or CA key of the mesh, which the user may not read"
    )]
    SigningKey,
    /// The write names a Secret, which would then be sent to proxies.
    #[error("the resource refers to the Secret {0:?}, which needs READ on that Secret")]
    Secret(String),
    /// The control plane would send a Secret or a stored credential to an address that the user
    /// chose.
    #[error(
        "an external CA is sent credentials, so configuring one needs READ on all Secrets of the \
         mesh, including its keys"
    )]
    ExternalCa,
    /// The credentials and the network of the control plane's machines may reach the CAs of other
    /// meshes.
    #[error(
        "only an administrator may configure an external CA that names an address or a file, or \
         that uses the control plane's own identity"
    )]
    UsesNode,
    /// The control plane would act on a label that is not the user's to choose.
    #[error("the label or tag {name}={value:?} is reserved, and the user's roles do not allow it")]
    ReservedLabel { name: String, value: String },
    /// The user would choose a SPIFFE ID.
    #[error(
        "a MeshIdentity selects or names proxies by {name}={value:?}, so a role must list that in \
         `when.dpToken` or `when.selectors`"
    )]
    IdentityLabel { name: String, value: String },
    /// The modules would merge with those of another policy, or be its libraries.
    #[error(
        "its modules could change the decisions of a MeshOPA that the user may not update. Give it \
         a narrower targetRef than that policy has"
    )]
    SharedModules,
    /// In a zone of another release, the policy would restrict the proxies of other tenants.
    #[error(
        "a zone of another release cannot select these proxies, so the policy would restrict \
         others there. Select Dataplanes by a label such as kuma.io/workload"
    )]
    WidenedInZone,
    /// The resource would pass for one that the user may not write.
    #[error(
        "the user's roles do not allow the display name {0:?}, or the other resource that has it"
    )]
    DisplayName(String),
    /// The Dataplane would get the traffic or the identity of another team.
    #[error(
        "the Dataplane would join the {0}, which has no other Dataplane that the user may update"
    )]
    Joins(String),
    /// The policy would act on the machines of clients that the user's roles do not name.
    #[error("the user's roles name the destination but not its clients: {0}")]
    ClientMachines(Violation),
    /// A mesh with any TrafficRoute routes all of its outbounds by TrafficRoutes.
    #[error(
        "the first and the last TrafficRoute of a mesh change all its outbounds, so they need the \
         right to a route between all services"
    )]
    SwitchesRouting,
    /// A zone proxy carries the traffic of all services, and an egress gets their client keys.
    #[error(
        "a dataplane token of the type ingress or egress needs GENERATE_ZONE_TOKEN too, or a rule \
         without `when`"
    )]
    ZoneListener,
    /// The token's holder could break the calls to the machines of others.
    #[error(
        "a token that names addresses needs a rule for GENERATE_DATAPLANE_TOKEN without `when`"
    )]
    NamedAddresses,
    /// The user would give or take a permission that the user does not have.
    #[error("the AccessRole {0:?} allows more than the user may do")]
    Escalation(String),
    /// The role could later be created with any permissions.
    #[error("the AccessRole {0:?} does not exist, and only an administrator may bind such a role")]
    UnknownRole(String),
    /// A token for somebody else would have that user's permissions.
    #[error("only an administrator may generate a token for another name or group")]
    OtherIdentity,
}

/// Some resources of one kind. `None` leaves a part open.
#[derive(Clone, Copy, Debug)]
pub struct Scope<'a> {
    /// Their kind.
    pub kind: Kind,
    /// Their mesh. It is ignored for global kinds.
    pub mesh: Option<&'a str>,
    /// Their name.
    pub name: Option<&'a str>,
}

impl<'a> Scope<'a> {
    /// One resource.
    pub fn of(key: &'a Key) -> Self {
        Scope {
            kind: key.kind,
            mesh: Some(&key.mesh),
            name: Some(&key.name),
        }
    }

    /// The mesh that a rule's `mesh` is compared with.
    fn owning_mesh(self) -> Option<&'a str> {
        if self.kind.is_mesh_scoped() {
            self.mesh
        } else {
            self.name
        }
    }
}

/// What one user may do in one world.
pub struct Rights<'w> {
    pub(super) world: &'w World,
    pub(super) index: &'w Index,
    pub(super) roles: Vec<&'w Role>,
    pub(super) name: &'w str,
    pub(super) groups: &'w [String],
    pub(super) restrict_reads: bool,
}

impl<'w> Rights<'w> {
    /// Whether the user may write everything, and so can get any other permission.
    pub fn is_administrator(&self) -> bool {
        self.roles.iter().any(|role| role.is_administrator)
    }

    fn grants(&self, access: Access) -> impl Iterator<Item = &'w Grant> {
        self.roles
            .iter()
            .copied()
            .flat_map(|role| &role.grants)
            .filter(move |grant| grant.kinds(access) != 0)
    }

    /// The grants that apply to at least a part of the scope.
    pub(super) fn grants_in(
        &self,
        access: Access,
        scope: Scope<'_>,
    ) -> impl Iterator<Item = &'w Grant> {
        self.grants(access).filter(move |grant| {
            grant.kinds(access) & bit(scope.kind) != 0
                && grant
                    .mesh
                    .as_deref()
                    .zip(scope.owning_mesh())
                    .is_none_or(|(allowed, mesh)| allowed == mesh)
                && (grant.names.is_empty()
                    || scope.name.is_none_or(|name| grant.names.contains(name)))
        })
    }

    fn is_open(&self, access: Access, kind: Kind) -> bool {
        access == Access::Read && !self.restrict_reads && !kind.descriptor().admin_only
    }

    pub(super) fn may_be_any_proxy(&self, mesh: Option<&str>) -> bool {
        self.is_administrator()
            || self
                .grants(Access::GenerateDataplaneToken)
                .any(|grant| grant.is_unconditional_in(mesh))
    }

    /// Whether the scope may contain a secret of the control plane that is more powerful than the
    /// user.
    fn reaches_system_secret(&self, access: Access, scope: Scope<'_>) -> bool {
        match scope.kind {
            Kind::GlobalSecret => {
                scope.name.is_none_or(secrets::is_system_secret) && !self.is_administrator()
            }
            Kind::Secret => {
                !self.may_be_any_proxy(scope.mesh)
                    && scope.name.is_none_or(|name| {
                        secrets::gives_any_identity(
                            self.world,
                            access,
                            scope.mesh.unwrap_or_default(),
                            name,
                        )
                    })
            }
            _ => false,
        }
    }

    /// Whether some resource in the scope could be allowed, depending on its content.
    pub fn some(&self, access: Access, scope: Scope<'_>) -> bool {
        self.is_open(access, scope.kind)
            || (self.grants_in(access, scope).next().is_some()
                && !(scope.name.is_some() && self.reaches_system_secret(access, scope)))
    }

    /// Whether every resource in the scope is allowed, whatever its content.
    pub fn all(&self, access: Access, scope: Scope<'_>) -> bool {
        let covers = |grant: &Grant| {
            grant.when.is_empty()
                && (grant.mesh.is_none() || scope.owning_mesh().is_some())
                && (grant.names.is_empty() || scope.name.is_some())
        };
        self.is_open(access, scope.kind)
            || (self.grants_in(access, scope).any(covers)
                && !self.reaches_system_secret(access, scope))
    }

    /// Whether this resource is allowed as it is.
    pub fn allows(&self, access: Access, resource: &Resource) -> bool {
        let scope = Scope::of(&resource.key);
        if self.all(access, scope) {
            return true;
        }
        let conditions: Vec<&Qualifier> = self
            .grants_in(access, scope)
            .flat_map(|grant| &grant.when)
            .collect();
        !conditions.is_empty() && conditions::accept_resource(&conditions, resource)
    }

    /// Whether the user may read everything in a mesh, or in the whole control plane, except for
    /// secrets and access control.
    pub fn reads_everything(&self, mesh: Option<&str>) -> bool {
        static SHOWN: LazyLock<Kinds> = LazyLock::new(|| {
            kinds_where(|kind| {
                !kind.descriptor().admin_only && !kind.is_access_control() && kind != Kind::Config
            })
        });
        static IN_MESHES: LazyLock<Kinds> =
            LazyLock::new(|| kinds_where(ikada_model::kinds::access::belongs_to_a_mesh));
        let needed = if mesh.is_some() {
            *SHOWN & *IN_MESHES
        } else {
            *SHOWN
        };
        let readable = self
            .grants(Access::Read)
            .filter(|grant| grant.is_unconditional_in(mesh))
            .fold(0, |all, grant| all | grant.kinds(Access::Read));
        !self.restrict_reads || needed & !readable == 0
    }

    /// Checks an access to one proxy, or to all of a kind in a mesh if the `name` is empty.
    ///
    /// # Errors
    /// No role allows it.
    pub fn check_proxy(
        &self,
        access: Access,
        kind: Kind,
        mesh: &str,
        name: &str,
    ) -> Result<(), Denial> {
        let meets = |conditions: &[Qualifier]| {
            let proxy = self.world.find(kind, mesh, name);
            proxy.is_some_and(|proxy| {
                conditions
                    .iter()
                    .any(|it| conditions::accepts_proxy(it, proxy))
            })
        };
        let is_allowed = self.grants(access).any(|grant| {
            grant.kinds(access) & bit(kind) != 0
                && grant.mesh.as_deref().is_none_or(|allowed| allowed == mesh)
                && grant.allows_name(name)
                && (grant.when.is_empty() || meets(&grant.when))
        });
        if is_allowed || access == Access::SendRequest && self.is_administrator() {
            Ok(())
        } else {
            Err(Denial::NoRule(access))
        }
    }

    /// Checks the generation of a token for one zone, or for all if the `zone` is empty.
    ///
    /// # Errors
    /// No role allows it.
    pub fn check_zone_token(&self, access: Access, zone: &str) -> Result<(), Denial> {
        match self.grants(access).any(|grant| grant.allows_name(zone)) {
            true => Ok(()),
            false => Err(Denial::NoRule(access)),
        }
    }

    /// Checks that some use of an access that is not for resources is allowed. `mesh` is that of
    /// the proxy or the token, if there is one.
    ///
    /// # Errors
    /// No role allows it.
    pub fn check(&self, access: Access, mesh: Option<&str>) -> Result<(), Denial> {
        // The stored role `admin` lacks this value.
        if access == Access::SendRequest && self.is_administrator() {
            return Ok(());
        }
        let is_allowed = self.grants(access).any(|grant| {
            grant
                .mesh
                .as_deref()
                .zip(mesh)
                .is_none_or(|(allowed, mesh)| allowed == mesh)
        });
        if is_allowed {
            Ok(())
        } else {
            Err(Denial::NoRule(access))
        }
    }

    /// Checks the creation, change or deletion of a resource.
    ///
    /// # Errors
    /// The reason why it is not allowed.
    pub fn check_write(
        &self,
        key: &Key,
        stored: Option<&Resource>,
        new: Option<&Resource>,
    ) -> Result<(), Denial> {
        if self.is_administrator() {
            return Ok(());
        }
        let access = match (stored, new) {
            (_, None) => Access::Delete,
            (None, Some(_)) => Access::Create,
            (Some(_), Some(_)) => Access::Update,
        };
        if !self.some(access, Scope::of(key)) {
            return Err(if self.reaches_system_secret(access, Scope::of(key)) {
                Denial::AdministratorsOnly
            } else {
                Denial::NoRule(access)
            });
        }
        if stored.is_some_and(|stored| !self.allows(access, stored)) {
            return Err(Denial::StoredResource);
        }
        if let Some(new) = new {
            if !self.allows(access, new) {
                return Err(Denial::Request);
            }
            self.check_secrets(new)?;
            self.check_shared_modules(new)?;
            self.check_reach(access, new)?;
            self.check_external_cas(stored, new)?;
            self.check_labels(access, stored, new)?;
            self.check_display_name(access, new)?;
            self.check_membership(access, new)?;
            if let Some(name) = bound_roles(new)
                .iter()
                .find(|name| self.index.role(name).is_none())
            {
                return Err(Denial::UnknownRole(name.clone()));
            }
        }
        self.check_routing(access, key)?;
        for resource in stored.into_iter().chain(new) {
            if key.kind == Kind::AccessRole && !self.covers(&Role::of(resource)) {
                return Err(Denial::Escalation(key.name.to_string()));
            }
            if let Some(name) = bound_roles(resource)
                .iter()
                .find(|name| self.index.role(name).is_some_and(|role| !self.covers(role)))
            {
                return Err(Denial::Escalation(name.clone()));
            }
        }
        Ok(())
    }

    /// A resource can have a Secret sent to a proxy of its writer, so referring to one is as good
    /// as reading it.
    fn check_secrets(&self, new: &Resource) -> Result<(), Denial> {
        let mesh = Some(new.mesh());
        for name in secrets::used_by(new) {
            if secrets::gives_any_identity(self.world, Access::Read, new.mesh(), &name)
                && !self.may_be_any_proxy(mesh)
            {
                return Err(Denial::SigningKey);
            }
            if !self.all(
                Access::Read,
                Scope {
                    kind: Kind::Secret,
                    mesh,
                    name: Some(&name),
                },
            ) {
                return Err(Denial::Secret(name));
            }
        }
        Ok(())
    }

    fn check_external_cas(&self, stored: Option<&Resource>, new: &Resource) -> Result<(), Denial> {
        let changed = secrets::changed_external_cas(stored, new);
        let uses_node = changed.iter().any(|backend| {
            backend
                .external_conf()
                .is_none_or(|conf| conf.node_use().needs_administrator())
        });
        if uses_node {
            return Err(Denial::UsesNode);
        }
        let mesh = Some(if new.kind() == Kind::Mesh {
            new.name()
        } else {
            new.mesh()
        });
        let reads_secrets = || {
            self.may_be_any_proxy(mesh)
                && self.all(
                    Access::Read,
                    Scope {
                        kind: Kind::Secret,
                        mesh,
                        name: None,
                    },
                )
        };
        if changed.is_empty() || reads_secrets() {
            Ok(())
        } else {
            Err(Denial::ExternalCa)
        }
    }

    /// A MeshOPA trusts those for the same or more proxies. A role that is limited by `names` could
    /// otherwise use that against a policy with another name.
    fn check_shared_modules(&self, new: &Resource) -> Result<(), Denial> {
        if new.kind() != Kind::MeshOPA {
            return Ok(());
        }
        let scope = mesh_opa::Scope::of(new);
        // Only the name counts, because a role for a wider target provides libraries on purpose.
        let is_foreign = |other: &Resource| {
            let renamed = || Resource::new(other.key.clone(), new.spec.clone());
            scope.encloses(&mesh_opa::Scope::of(other)) && !self.allows(Access::Update, &renamed())
        };
        let mut others = self.world.list_in(Kind::MeshOPA, new.mesh());
        if others.any(|other| is_foreign(other)) {
            Err(Denial::SharedModules)
        } else {
            Ok(())
        }
    }

    /// Zones, host names and references know a resource by its display name. The user needs the
    /// right to that name, and to whatever has it.
    fn check_display_name(&self, access: Access, new: &Resource) -> Result<(), Denial> {
        let key = &new.key;
        let shown = new.display_name();
        if self.all(
            Access::Update,
            Scope {
                name: None,
                ..Scope::of(key)
            },
        ) {
            return Ok(());
        }
        let renamed = Resource::new(Key::new(key.kind, &key.mesh, shown), new.spec.clone())
            .with_labels(Labels::clone(&new.labels));
        // The name in other zones has a hash of the zone and the namespace, which are joined
        // without a separator.
        let place = |r: &Resource| [r.zone(), r.namespace()].concat();
        let has_name = |r: &Resource| place(r) == place(new) && r.key != *key;
        let takes_place = self
            .world
            .with_display_name(key.kind, &key.mesh, shown)
            .any(|other| has_name(other) && !self.allows(Access::Update, other));
        if takes_place || !self.allows(access, &renamed) {
            Err(Denial::DisplayName(shown.to_owned()))
        } else {
            Ok(())
        }
    }

    fn check_reach(&self, access: Access, new: &Resource) -> Result<(), Denial> {
        let scope = Scope::of(&new.key);
        if self.all(access, scope) {
            return Ok(());
        }
        let grants = self.grants_in(access, scope);
        let conditions: Vec<&Qualifier> = grants.flat_map(|grant| &grant.when).collect();
        match producers::violation(self.world, &conditions, new) {
            Some(violation) => Err(Denial::ClientMachines(violation)),
            None => Ok(()),
        }
    }

    /// Once a mesh has a TrafficRoute, each outbound that matches none closes its connections.
    fn check_routing(&self, access: Access, key: &Key) -> Result<(), Denial> {
        let is_alone = || {
            self.world
                .list_in(key.kind, &key.mesh)
                .all(|route| route.key == *key)
        };
        if key.kind != Kind::TrafficRoute || access == Access::Update || !is_alone() {
            return Ok(());
        }
        let all = json!([{"match": {labels::TAG_SERVICE: "*"}}]);
        let between_all = Resource::new(
            key.clone(),
            Json::from_value(&json!({"sources": all, "destinations": all})),
        );
        if self.allows(access, &between_all) {
            Ok(())
        } else {
            Err(Denial::SwitchesRouting)
        }
    }

    /// A condition limits a Dataplane's service tag, but a MeshService can select it by anything
    /// else, and its workload can give it an identity.
    fn check_membership(&self, access: Access, new: &Resource) -> Result<(), Denial> {
        let Some(dataplane) = new
            .view::<Dataplane>()
            .filter(|_| !self.all(access, Scope::of(&new.key)))
        else {
            return Ok(());
        };
        let services = dataplane.services();
        let stored = || self.world.list_in(Kind::Dataplane, new.mesh());
        let owns_any = |is_member: &dyn Fn(&Resource) -> bool| {
            stored().any(|other| is_member(other) && self.allows(Access::Update, other))
        };
        for service in self
            .world
            .list_in(Kind::MeshService, new.mesh())
            .filter(|service| service.zone() == new.zone())
        {
            let Some(selector) = service.view::<MeshService>().map(|spec| &spec.selector) else {
                continue;
            };
            let selects = |dataplane: &Resource| selector.inbounds(dataplane).is_some();
            let is_own = || {
                services.contains(service.display_name()) || self.allows(Access::Update, service)
            };
            if selects(new) && !is_own() && !owns_any(&selects) {
                return Err(Denial::Joins(format!(
                    "MeshService {:?}",
                    service.display_name()
                )));
            }
        }
        let Some(workload) = new
            .label(labels::WORKLOAD)
            .filter(|workload| !services.contains(*workload))
        else {
            return Ok(());
        };
        let is_member = |other: &Resource| other.label(labels::WORKLOAD) == Some(workload);
        if stored().any(|other| is_member(other)) && !owns_any(&is_member) {
            Err(Denial::Joins(format!("workload {workload:?}")))
        } else {
            Ok(())
        }
    }

    /// Whether the user already has all that a role allows. Conditions are compared for equality,
    /// so the answer errs towards no.
    fn covers(&self, role: &Role) -> bool {
        let includes = |own: &Grant, other: &Grant| {
            (own.mesh.is_none() || own.mesh == other.mesh)
                && (own.names.is_empty()
                    || (!other.names.is_empty() && other.names.is_subset(&own.names)))
                && (own.when.is_empty()
                    || (!other.when.is_empty()
                        && other
                            .when
                            .iter()
                            .all(|condition| own.when.contains(condition))))
        };
        // The parts of an administrator's role can come from several roles, which together do not
        // make an administrator.
        !role.is_administrator
            && role.grants.iter().all(|other| {
                Access::ALL
                    .into_iter()
                    .filter(|access| other.kinds(*access) != 0)
                    .all(|access| {
                        let owned = self
                            .grants(access)
                            .filter(|own| includes(own, other))
                            .fold(0, |all, own| all | own.kinds(access));
                        other.kinds(access) & !owned == 0
                    })
            })
    }

    /// Checks the generation of a dataplane token.
    ///
    /// # Errors
    /// The reason why it is not allowed.
    pub fn check_dataplane_token(&self, claims: &DataplaneClaims) -> Result<(), Denial> {
        let mesh = claims.mesh.as_str();
        self.check(Access::GenerateDataplaneToken, Some(mesh))?;
        let grants = || {
            self.grants(Access::GenerateDataplaneToken)
                .filter(|grant| grant.mesh.as_deref().is_none_or(|allowed| allowed == mesh))
                .filter(|grant| grant.allows_name(&claims.name))
        };
        if grants().any(|grant| grant.when.is_empty()) {
            return Ok(());
        }
        if !claims.addresses.is_empty() {
            return Err(Denial::NamedAddresses);
        }
        let is_accepted = grants()
            .flat_map(|grant| &grant.when)
            .any(|condition| conditions::accepts_token(condition, claims));
        if is_accepted {
            self.check_token_labels(claims)
        } else {
            Err(Denial::Request)
        }
    }

    /// Checks that a dataplane token of this type gives its proxy no more than one service has.
    ///
    /// # Errors
    /// It allows the listeners of a zone ingress or egress, and the user's tokens are limited to
    /// some services.
    pub fn check_proxy_type(&self, mesh: &str, proxy_type: &str) -> Result<(), Denial> {
        let is_allowed = matches!(proxy_type, "" | "dataplane" | "sidecar" | "gateway")
            || self.check_zone_token(Access::GenerateZoneToken, "").is_ok()
            || self
                .check_dataplane_token(&DataplaneClaims {
                    mesh: mesh.to_owned(),
                    ..DataplaneClaims::default()
                })
                .is_ok();
        if is_allowed {
            Ok(())
        } else {
            Err(Denial::ZoneListener)
        }
    }

    /// Checks the generation of a user token.
    ///
    /// # Errors
    /// The reason why it is not allowed.
    pub fn check_user_token(&self, name: &str, groups: &[String]) -> Result<(), Denial> {
        self.check(Access::GenerateUserToken, None)?;
        // Every token adds the group of authenticated users, so a caller without a credential would
        // gain it.
        let is_own = name == self.name
            && groups.iter().all(|group| self.groups.contains(group))
            && !self.groups.iter().any(|g| g == UNAUTHENTICATED);
        if is_own || self.is_administrator() {
            Ok(())
        } else {
            Err(Denial::OtherIdentity)
        }
    }
}

fn bound_roles(resource: &Resource) -> &[String] {
    resource
        .view::<AccessRoleBinding>()
        .map(|binding| binding.roles.as_slice())
        .unwrap_or_default()
}
