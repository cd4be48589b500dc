//! Roles in the form in which they are checked, by the users and groups that have them.

use crate::users::{ANONYMOUS, UNAUTHENTICATED};
use ikada_model::{
    Key, Kind, Resource,
    kinds::access::{
        Access, AccessRole, AccessRoleBinding, PROXY_TYPES, Qualifier, Rule, belongs_to_a_mesh,
    },
};
use ikada_world::World;
use std::{
    collections::{BTreeSet, HashMap},
    sync::LazyLock,
};

/// A set of kinds, one bit each.
pub(super) type Kinds = u128;

pub(super) fn bit(kind: Kind) -> Kinds {
    1 << (kind as u32)
}

/// The status that may be read together with a kind.
fn insights(kind: Kind) -> Kinds {
    match kind {
        Kind::Dataplane => bit(Kind::DataplaneInsight) | bit(Kind::ServiceInsight),
        Kind::Mesh => bit(Kind::MeshInsight),
        Kind::Zone => bit(Kind::ZoneInsight),
        Kind::ZoneIngress => bit(Kind::ZoneIngressInsight),
        Kind::ZoneEgress => bit(Kind::ZoneEgressInsight),
        _ => 0,
    }
}

pub(super) fn kinds_where(is_wanted: impl Fn(Kind) -> bool) -> Kinds {
    Kind::all()
        .filter(|kind| is_wanted(*kind))
        .fold(0, |all, kind| all | bit(kind))
}

static SECRETS: LazyLock<Kinds> =
    LazyLock::new(|| kinds_where(|kind| kind.descriptor().admin_only));

/// The accesses that make an administrator if nothing limits them.
const WRITES: [Access; 3] = [Access::Create, Access::Update, Access::Delete];

/// A compiled rule.
pub(super) struct Grant {
    /// The kinds for each value of [`Access`]. An access that `types` does not limit has all kinds
    /// or none.
    kinds: [Kinds; Access::ALL.len()],
    pub names: BTreeSet<String>,
    pub mesh: Option<String>,
    pub when: Vec<Qualifier>,
}

impl Grant {
    fn new(rule: &Rule) -> Grant {
        static IN_MESHES: LazyLock<Kinds> = LazyLock::new(|| kinds_where(belongs_to_a_mesh));
        let named = rule
            .types
            .iter()
            .filter_map(|name| Kind::by_name(name))
            .fold(0, |all, kind| all | bit(kind) | insights(kind));
        let in_scope = if rule.mesh.is_empty() {
            Kinds::MAX
        } else {
            *IN_MESHES
        };
        let types = in_scope
            & if rule.types.is_empty() {
                !*SECRETS
            } else {
                named
            };
        let proxies = PROXY_TYPES.into_iter().fold(0, |all, kind| all | bit(kind));
        let mut kinds = [0; Access::ALL.len()];
        for &access in &rule.access {
            match access {
                // Who may write a resource may read it.
                _ if access.is_for_resources() => {
                    kinds[access as usize] |= types;
                    kinds[Access::Read as usize] |= types;
                }
                _ if access.is_view_of_proxy() && named & proxies != 0 => {
                    kinds[access as usize] = named & proxies;
                }
                _ => kinds[access as usize] = Kinds::MAX,
            }
        }
        let mesh = Some(rule.mesh.clone()).filter(|mesh| !mesh.is_empty() && mesh != "*");
        Grant {
            kinds,
            names: rule.names.iter().cloned().collect(),
            mesh,
            when: rule.when.clone(),
        }
    }

    pub fn kinds(&self, access: Access) -> Kinds {
        self.kinds[access as usize]
    }

    /// Whether its `names` allow this one. An empty name stands for all.
    pub fn allows_name(&self, name: &str) -> bool {
        self.names.is_empty() || self.names.contains(name)
    }

    /// Whether it applies to every resource of its kinds in this mesh, or in all meshes.
    pub fn is_unconditional_in(&self, mesh: Option<&str>) -> bool {
        self.when.is_empty()
            && self.names.is_empty()
            && (self.mesh.is_none() || self.mesh.as_deref() == mesh)
    }
}

/// A compiled AccessRole.
pub(super) struct Role {
    pub grants: Vec<Grant>,
    /// It may write everything, which includes roles and signing keys.
    pub is_administrator: bool,
}

/// The role of the default administrators while no binding makes one.
pub(super) static EVERYTHING: LazyLock<Role> = LazyLock::new(|| {
    Role::new(&[Rule {
        access: Access::ALL.to_vec(),
        ..Rule::default()
    }])
});

impl Role {
    fn new(rules: &[Rule]) -> Role {
        let mut grants: Vec<Grant> = rules.iter().map(Grant::new).collect();
        let is_unlimited = |access| {
            grants
                .iter()
                .any(|grant| grant.is_unconditional_in(None) && grant.kinds(access) == !*SECRETS)
        };
        let is_administrator = WRITES.into_iter().all(is_unlimited);

        // Any other role reaches secrets only by naming them. An administrator could add that.
        if is_administrator {
            let secrets = Kind::all().filter(|kind| bit(*kind) & *SECRETS != 0);
            grants.push(Grant::new(&Rule {
                types: secrets.map(|kind| kind.name().to_owned()).collect(),
                access: WRITES.to_vec(),
                ..Rule::default()
            }));
        }
        Role {
            grants,
            is_administrator,
        }
    }

    pub fn of(resource: &Resource) -> Role {
        Role::new(
            resource
                .view::<AccessRole>()
                .map(|role| role.rules.as_slice())
                .unwrap_or_default(),
        )
    }
}

#[derive(Default)]
pub(super) struct Index {
    roles: Vec<Role>,
    /// Positions in `roles`.
    by_name: HashMap<String, usize>,
    by_user: HashMap<String, BTreeSet<usize>>,
    by_group: HashMap<String, BTreeSet<usize>>,
    /// A binding and a role that make an administrator of someone with a credential.
    pub administrator: Option<[Key; 2]>,
    /// The same for callers without a credential.
    pub anonymous_administrator: Option<[Key; 2]>,
}

impl Index {
    pub fn of(world: &World) -> &Index {
        world.access_index(|| {
            Index::new(
                world
                    .list(Kind::AccessRole)
                    .chain(world.list(Kind::AccessRoleBinding))
                    .map(|r| &**r)
                    .collect(),
            )
        })
    }

    pub fn new(resources: Vec<&Resource>) -> Index {
        let mut index = Index::default();
        for role in resources.iter().filter(|r| r.kind() == Kind::AccessRole) {
            index
                .by_name
                .insert(role.name().to_owned(), index.roles.len());
            index.roles.push(Role::of(role));
        }
        for resource in resources {
            let Some(binding) = resource.view::<AccessRoleBinding>() else {
                continue;
            };
            let roles: Vec<usize> = binding
                .roles
                .iter()
                .filter_map(|name| index.by_name.get(name).copied())
                .collect();
            let administrator = binding
                .roles
                .iter()
                .find(|name| index.role(name).is_some_and(|role| role.is_administrator));
            for subject in &binding.subjects {
                let subjects = if subject.is_group() {
                    &mut index.by_group
                } else {
                    &mut index.by_user
                };
                subjects
                    .entry(subject.name.clone())
                    .or_default()
                    .extend(&roles);
                if let Some(role) = administrator {
                    let is_anonymous = subject.name == UNAUTHENTICATED || subject.name == ANONYMOUS;
                    let found = if is_anonymous {
                        &mut index.anonymous_administrator
                    } else {
                        &mut index.administrator
                    };
                    found.get_or_insert_with(|| {
                        [resource.key.clone(), Key::new(Kind::AccessRole, "", role)]
                    });
                }
            }
        }
        index
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(*self.by_name.get(name)?)
    }

    pub fn roles_of(&self, user: &str, groups: &[String]) -> Vec<&Role> {
        let sets = self
            .by_user
            .get(user)
            .into_iter()
            .chain(groups.iter().filter_map(|group| self.by_group.get(group)));
        sets.flatten()
            .filter_map(|position| self.roles.get(*position))
            .collect()
    }
}
