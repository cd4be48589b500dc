//! Summarizes a Mesh and its policies to what the conversions read of them.

use ikada_model::{
    Kind, Mesh, Resource, labels,
    mesh::{MeshBehaviour, MeshServicesMode, TlsMode},
};
use ikada_world::World;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MeshSummary {
    pub mode: MeshServicesMode,
    pub has_mtls: bool,
    /// Some sidecar may reject plain text.
    pub is_strict: bool,
    /// Some sidecar may block the calls that no outbound takes.
    pub blocks_passthrough: bool,
    pub forbids_plain_text: bool,
    pub is_ikada: bool,
}

/// The summary for each namespace. A team's policy counts only for its own Services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MeshSummaries {
    /// It follows from the Mesh and the policies of administrators.
    pub general: MeshSummary,
    strict_namespaces: BTreeSet<String>,
    blocking_namespaces: BTreeSet<String>,
}

fn is_of_system(policy: &Resource) -> bool {
    matches!(policy.label(labels::POLICY_ROLE), None | Some("system"))
}

/// The namespaces of this zone whose teams have written one of these policies.
fn namespaces<'a>(policies: impl Iterator<Item = &'a Resource>) -> BTreeSet<String> {
    let of_teams = policies.filter(|policy| !is_of_system(policy));
    let local = of_teams.filter(|policy| policy.label(labels::ORIGIN) != Some("global"));
    local.map(|policy| policy.namespace().to_owned()).collect()
}

/// Whether any rule of a MeshTLS has this mode. A stored spec is canonical JSON.
fn sets_mode(policy: &Resource, mode: &str) -> bool {
    policy.spec.text().contains(&format!(r#""mode":"{mode}""#))
}

fn selects_every_proxy(policy: &Resource) -> bool {
    let spec = policy.spec.parsed();
    let target = &spec["targetRef"];
    is_of_system(policy)
        && (target.is_null() || target["kind"] == "Mesh" && target["proxyTypes"].is_null())
}

impl MeshSummaries {
    pub fn in_namespace(&self, namespace: &str) -> MeshSummary {
        let mut summary = self.general;
        summary.is_strict |= summary.has_mtls && self.strict_namespaces.contains(namespace);
        summary.blocks_passthrough |= self.blocking_namespaces.contains(namespace);
        summary
    }

    pub fn of(world: &World, resource: &Resource) -> Option<MeshSummaries> {
        let mesh = resource.view::<Mesh>()?;
        let policies = |kind| {
            let all = world.list_in(kind, resource.name()).map(|policy| &**policy);
            all.filter(|policy| policy.label(labels::EFFECT) != Some("shadow"))
        };
        let backend = mesh.enabled_backend().map(|backend| backend.mode);
        let has_identities = policies(Kind::MeshIdentity).next().is_some();
        let has_mtls = backend.is_some() || has_identities;
        let is_relaxed = policies(Kind::MeshTLS)
            .any(|policy| sets_mode(policy, "Permissive") && selects_every_proxy(policy));
        let strict = || policies(Kind::MeshTLS).filter(|policy| sets_mode(policy, "Strict"));
        let is_strict = strict().any(is_of_system)
            || !is_relaxed && (has_identities || backend == Some(TlsMode::Strict));

        let behaviour = MeshBehaviour::of(&resource.labels);
        let general = MeshSummary {
            mode: mesh.mesh_services.mode,
            has_mtls,
            is_strict: has_mtls && is_strict,
            blocks_passthrough: !mesh.passthrough()
                || policies(Kind::MeshPassthrough).any(is_of_system),
            forbids_plain_text: behaviour.forbids_plain_text,
            is_ikada: behaviour.is_ikada(),
        };
        Some(MeshSummaries {
            general,
            strict_namespaces: namespaces(strict()),
            blocking_namespaces: namespaces(policies(Kind::MeshPassthrough)),
        })
    }
}
