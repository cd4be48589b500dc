//! Summarizes a Mesh and its policies to what the conversions read of them.

use ikada_model::{
    Kind, Mesh, Resource, labels,
    mesh::{MeshServicesMode, TlsMode},
};
use ikada_world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MeshSummary {
    pub mode: MeshServicesMode,
    pub has_mtls: bool,
    /// Some sidecar may reject plain text.
    pub is_strict: bool,
    /// Some sidecar may block the calls that no outbound takes.
    pub blocks_passthrough: bool,
}

/// Whether any rule of a MeshTLS has this mode. A stored spec is canonical JSON.
fn sets_mode(policy: &Resource, mode: &str) -> bool {
    policy.spec.text().contains(&format!(r#""mode":"{mode}""#))
}

fn selects_every_proxy(policy: &Resource) -> bool {
    let is_of_system = matches!(policy.label(labels::POLICY_ROLE), None | Some("system"));
    let spec = policy.spec.parsed();
    let target = &spec["targetRef"];
    is_of_system && (target.is_null() || target["kind"] == "Mesh" && target["proxyTypes"].is_null())
}

impl MeshSummary {
    pub fn of(world: &World, resource: &Resource) -> Option<MeshSummary> {
        let mesh = resource.view::<Mesh>()?;
        let policies = |kind| {
            let all = world.list_in(kind, resource.name());
            all.filter(|policy| policy.label(labels::EFFECT) != Some("shadow"))
        };
        let backend = mesh.enabled_backend().map(|backend| backend.mode);
        let has_identities = policies(Kind::MeshIdentity).next().is_some();
        let has_mtls = backend.is_some() || has_identities;
        let is_relaxed = policies(Kind::MeshTLS)
            .any(|policy| sets_mode(policy, "Permissive") && selects_every_proxy(policy));
        let is_strict = policies(Kind::MeshTLS).any(|policy| sets_mode(policy, "Strict"))
            || !is_relaxed && (has_identities || backend == Some(TlsMode::Strict));
        Some(MeshSummary {
            mode: mesh.mesh_services.mode,
            has_mtls,
            is_strict: has_mtls && is_strict,
            blocks_passthrough: !mesh.passthrough()
                || policies(Kind::MeshPassthrough).next().is_some(),
        })
    }
}
