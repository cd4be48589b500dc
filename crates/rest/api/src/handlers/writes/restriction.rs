//! Decides whether a change of one resource may take access away. It compares structure, and says
//! yes in doubt.

use ikada_model::{
    Kind, Resource,
    kinds::{
        mesh_opa,
        mesh_traffic_permission::{Action, MeshTrafficPermission},
    },
    labels,
};
use ikada_policy::spec::is_shadow;
use ikada_world::{ResourceTrait, World};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeSet;

/// The clients that a MeshTrafficPermission allows and denies, each with the proxies that it does
/// so at.
#[derive(Default)]
struct Clients {
    allowed: BTreeSet<String>,
    denied: BTreeSet<String>,
}

impl Clients {
    fn of(policy: Option<&Resource>) -> Clients {
        let mut clients = Clients::default();
        let spec = policy.and_then(|it| Deserialize::deserialize(it.spec.value()).ok());
        let Some(MeshTrafficPermission(spec)) = spec else {
            return clients;
        };

        for rule in spec.rules().iter().map(|rule| &rule.default) {
            let allowed = rule.allow.iter().chain(&rule.allow_with_shadow_deny);
            let allowed = allowed.flatten().map(|it| at(&spec.target_ref, it));
            clients.allowed.extend(allowed);

            let denied = rule.deny.iter().flatten();
            let denied = denied.map(|it| at(&spec.target_ref, it));
            clients.denied.extend(denied);
        }

        for item in spec.from() {
            if item.default.action == Some(Action::Deny) {
                // A later item overrides it, so the whole list decides whom it denies.
                clients.denied.insert(at(&spec.target_ref, &spec.from()));
            } else {
                let client = at(&spec.target_ref, &item.target_ref);
                clients.allowed.insert(client);
            }
        }
        clients
    }
}

fn at(proxies: &impl Serialize, client: &impl Serialize) -> String {
    json!([proxies, client]).to_string()
}

fn permission_restricts(
    world: &World,
    before: Option<&Resource>,
    after: Option<&Resource>,
) -> bool {
    let old = Clients::of(before);
    let new = Clients::of(after);
    if !old.allowed.is_subset(&new.allowed) || !new.denied.is_subset(&old.denied) {
        return true;
    }

    // Even a permission that only allows takes the place of the older kind, or of the other form.
    after.is_some_and(|policy| {
        let mut legacy = world.list_in(Kind::TrafficPermission, policy.mesh());
        let forms = [ResourceTrait::PermitsByFrom, ResourceTrait::PermitsByRules];
        let has_form = |form| world.has_any_with(policy.kind(), policy.mesh(), form);
        legacy.next().is_some() || forms.into_iter().all(has_form)
    })
}

fn mesh_restricts(before: &Resource, after: &Resource) -> bool {
    let differs = |field: &str| before.spec.value()[field] != after.spec.value()[field];
    let label = labels::PLAIN_TEXT;
    differs("mtls") || differs("networking") || before.label(label) != after.label(label)
}

fn is_enforced_module(policy: &Resource) -> bool {
    let conf = mesh_opa::Conf::of(policy.kind(), policy.spec.value());
    conf.is_none_or(|conf| conf.enforces())
}

/// Whether some call may be denied after the change that was allowed before it. `None` stands for a
/// resource that does not exist.
pub(super) fn takes_access_away(
    world: &World,
    before: Option<&Resource>,
    after: Option<&Resource>,
) -> bool {
    let before = before.filter(|policy| !is_shadow(policy));
    let after = after.filter(|policy| !is_shadow(policy));
    let Some(kind) = before.or(after).map(Resource::kind) else {
        return false;
    };

    match kind {
        Kind::MeshTrafficPermission => permission_restricts(world, before, after),
        Kind::Mesh => before
            .zip(after)
            .is_some_and(|it| mesh_restricts(it.0, it.1)),
        Kind::MeshOPA | Kind::OPAPolicy => before.into_iter().chain(after).any(is_enforced_module),
        _ => kind.is_security_policy() && !kind.is_access_control(),
    }
}
