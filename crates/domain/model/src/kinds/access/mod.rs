//! AccessRole, AccessRoleBinding and AccessAudit, in Kong Mesh's format. They guard the API of one
//! control plane and are never synced.

mod audit;
mod binding;
mod role;

pub(crate) use {audit::KIND as AUDIT, binding::KIND as BINDING, role::KIND as ROLE};

pub use audit::{AccessAudit, AuditRule};
pub use binding::{AccessRoleBinding, Subject};
pub use role::{AccessRole, Peer, Qualifier, Rule, Selector, Target, TokenQualifier, TokenTag};

use crate::{
    JsonExt,
    kind::Kind,
    protobuf::Proto,
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The most items in any list of these kinds. Every request of a user walks the rules of the user's
/// roles.
const MAX_ITEMS: usize = 1000;

/// Something that a user can be allowed to do.
// Kong Mesh does not publish its numbers. These start high, so that a number from a Kong Mesh file
// is rejected and not misread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Proto)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[proto("ikada.access.v1.Access")]
pub enum Access {
    /// Create resources.
    #[proto(101)]
    Create,
    /// Change resources.
    #[proto(102)]
    Update,
    /// Delete resources.
    #[proto(103)]
    Delete,
    /// Get, list and watch resources. It covers secrets only in a rule that names their type.
    #[proto(104)]
    Read,
    /// Generate dataplane tokens.
    #[proto(105)]
    GenerateDataplaneToken,
    /// Generate user tokens.
    #[proto(106)]
    GenerateUserToken,
    /// Generate zone tokens with the scope `cp`.
    #[proto(107)]
    GenerateZoneCpToken,
    /// Generate zone tokens for ingresses and egresses.
    #[proto(108)]
    GenerateZoneToken,
    /// See the Envoy configuration of proxies.
    #[proto(109)]
    ViewConfigDump,
    /// See the statistics of proxies.
    #[proto(110)]
    ViewStats,
    /// See the clusters of proxies.
    #[proto(111)]
    ViewClusters,
    /// See the settings of the control plane.
    #[proto(112)]
    ViewControlPlaneMetadata,
    /// Have a sidecar send a real request, as `ikadactl why --send` does.
    #[proto(113)]
    SendRequest,
}

/// A field of a rule that limits what its actions allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleLimit {
    Mesh,
    Types,
    Names,
    When,
}

/// The types of proxies. `types` limits a view of their Envoys only if it has one of these.
pub const PROXY_TYPES: [Kind; 3] = [Kind::Dataplane, Kind::ZoneIngress, Kind::ZoneEgress];

impl Access {
    /// All values.
    pub const ALL: [Access; 13] = [
        Access::Create,
        Access::Update,
        Access::Delete,
        Access::Read,
        Access::GenerateDataplaneToken,
        Access::GenerateUserToken,
        Access::GenerateZoneCpToken,
        Access::GenerateZoneToken,
        Access::ViewConfigDump,
        Access::ViewStats,
        Access::ViewClusters,
        Access::ViewControlPlaneMetadata,
        Access::SendRequest,
    ];

    /// The value as a rule writes it.
    pub fn as_str(self) -> &'static str {
        match self {
            Access::Create => "CREATE",
            Access::Update => "UPDATE",
            Access::Delete => "DELETE",
            Access::Read => "READ",
            Access::GenerateDataplaneToken => "GENERATE_DATAPLANE_TOKEN",
            Access::GenerateUserToken => "GENERATE_USER_TOKEN",
            Access::GenerateZoneCpToken => "GENERATE_ZONE_CP_TOKEN",
            Access::GenerateZoneToken => "GENERATE_ZONE_TOKEN",
            Access::ViewConfigDump => "VIEW_CONFIG_DUMP",
            Access::ViewStats => "VIEW_STATS",
            Access::ViewClusters => "VIEW_CLUSTERS",
            Access::ViewControlPlaneMetadata => "VIEW_CONTROL_PLANE_METADATA",
            Access::SendRequest => "SEND_REQUEST",
        }
    }

    /// The fields of a rule that limit it.
    pub fn honours(self) -> &'static [RuleLimit] {
        use RuleLimit::{Mesh, Names, Types, When};
        match self {
            Access::Create
            | Access::Update
            | Access::Delete
            | Access::Read
            | Access::ViewConfigDump
            | Access::ViewStats
            | Access::ViewClusters => &[Mesh, Types, Names, When],
            Access::SendRequest | Access::GenerateDataplaneToken => &[Mesh, Names, When],
            Access::GenerateZoneCpToken | Access::GenerateZoneToken => &[Names],
            Access::GenerateUserToken | Access::ViewControlPlaneMetadata => &[],
        }
    }

    /// Whether it shows a page of a proxy's Envoy.
    pub fn is_view_of_proxy(self) -> bool {
        matches!(
            self,
            Access::ViewConfigDump | Access::ViewStats | Access::ViewClusters
        )
    }

    /// Whether it applies to resources, so that `types` and `names` narrow it.
    pub fn is_for_resources(self) -> bool {
        matches!(
            self,
            Access::Create | Access::Update | Access::Delete | Access::Read
        )
    }
}

/// Whether a rule with a `mesh` can apply to this kind.
pub fn belongs_to_a_mesh(kind: Kind) -> bool {
    kind.is_mesh_scoped() || matches!(kind, Kind::Mesh | Kind::MeshInsight)
}

/// Checks the length of a list, and returns its items with their paths.
fn items<'a>(
    at: &Path,
    parent: &'a Value,
    field: &str,
    is_required: bool,
    out: &mut Violations,
) -> Vec<(Path, &'a Value)> {
    let at = at.field(field);
    let all = parent[field].items();
    if is_required && all.is_empty() {
        out.add(&at, "must have at least one element");
    }
    if all.len() > MAX_ITEMS {
        out.add(&at, format!("must have at most {MAX_ITEMS} elements"));
    }
    all.iter()
        .take(MAX_ITEMS)
        .enumerate()
        .map(|(i, item)| (at.index(i), item))
        .collect()
}

/// Warns of each limit of a role's rule that one of its actions ignores.
fn ignored_limits(spec: &Value) -> Vec<String> {
    let role = AccessRole::deserialize(spec).unwrap_or_default();
    let mut found = Vec::new();
    for (i, rule) in role.rules.iter().enumerate() {
        let has_proxy_type = PROXY_TYPES
            .iter()
            .any(|kind| rule.types.iter().any(|it| it == kind.name()));
        let limits = [
            (RuleLimit::Mesh, "mesh", !matches!(&*rule.mesh, "" | "*")),
            (RuleLimit::Types, "types", !rule.types.is_empty()),
            (RuleLimit::Names, "names", !rule.names.is_empty()),
            (RuleLimit::When, "when", !rule.when.is_empty()),
        ];
        for (limit, field, _) in limits.into_iter().filter(|(.., is_set)| *is_set) {
            let ignores = |access: &&Access| {
                !access.honours().contains(&limit)
                    || limit == RuleLimit::Types && access.is_view_of_proxy() && !has_proxy_type
            };
            let actions = Vec::from_iter(rule.access.iter().filter(ignores).map(|it| it.as_str()));
            if !actions.is_empty() {
                found.push(format!(
                    "rules[{i}].{field}: it does not limit {}; put that into a rule of its own",
                    actions.join(", ")
                ));
            }
        }
    }
    found.truncate(10);
    found
}

/// Warns of the names in `rules[].types` that can never match.
fn unused_types(spec: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for (i, rule) in spec["rules"].items().iter().enumerate() {
        for name in rule["types"].texts() {
            match Kind::by_name(name) {
                None => found.push(format!(
                    "rules[{i}].types: this control plane has no type {name:?}"
                )),
                Some(kind) if rule.get("mesh").is_some() && !belongs_to_a_mesh(kind) => {
                    found.push(format!(
                        "rules[{i}].types: {kind} is not in a mesh, so a rule with a mesh does \
                         not apply to it"
                    ));
                }
                Some(_) => {}
            }
        }
    }
    found.truncate(10);
    found
}
