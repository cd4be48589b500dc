//! Keeps the callers of a new service that are in the mesh already.
//!
//! Their calls get mTLS when the service joins, and then need a permission. A permissive service is
//! open to everybody, so one for the whole mesh exposes nothing.

use super::{MeshAdoption, StepPlan, policies::selector_of_joined};
use ikada_model::{DataplaneInsight, Kind, Resource, TargetRefKind};
use ikada_policy::{PolicySpec, spec::is_shadow};
use ikada_traffic::permissions::{Remainder, allow_items, trust_domain, without_allow_all};
use serde_json::json;
use std::collections::BTreeSet;

impl MeshAdoption<'_> {
    /// Adds that permission to a plan, if the mesh denies by default. `tune permissions` later
    /// replaces it, like any that allows every client.
    pub(super) fn allow_mesh_clients(&self, service: &str, plan: &mut StepPlan) {
        let domains = self.trust_domains();
        let allows_all = |permission: &Resource| {
            !is_shadow(permission)
                && is_for_whole_mesh(permission)
                && !matches!(
                    without_allow_all(permission, &domains),
                    Remainder::Unchanged
                )
        };
        let mut permissions = self.world.list_in(Kind::MeshTrafficPermission, self.mesh);
        let Ok(edits) = &mut plan.edits else { return };
        if permissions.any(|it| allows_all(it)) {
            return;
        }
        if self.may_have_older_forms() {
            plan.notes.push(format!(
                "Clients with a sidecar need a permission to call {service} once it has joined."
            ));
            return;
        }

        let target = selector_of_joined(service).target;
        let name = format!("adopt-{service}");
        let key = self.policy_key(Kind::MeshTrafficPermission, &name, &target, edits);
        let stored = self.world.get(&key).map(|it| it.spec.parsed());
        let mut spec = stored.unwrap_or_else(|| json!({"targetRef": target}));
        let prefixes = domains.iter().map(|domain| domain.trim_end_matches('/'));
        let item = |prefix| json!({"spiffeID": {"type": "Prefix", "value": prefix}});
        allow_items(&mut spec, prefixes.map(item));

        plan.notes.push(format!(
            "The mesh denies by default, so MeshTrafficPermission {} lets all its clients call \
             {service}, until `ikadactl tune permissions` replaces that.",
            key.name
        ));
        edits.insert(key.clone(), Some(self.policy(key, &spec)));
    }

    /// Those of the mesh's CA and of its proxies' identities, each with a final slash.
    fn trust_domains(&self) -> BTreeSet<String> {
        let insights = self.world.list_in(Kind::DataplaneInsight, self.mesh);
        let certificates = insights.filter_map(|it| it.view::<DataplaneInsight>()?.mtls.as_ref());
        let domains = certificates.filter_map(|it| trust_domain(it.spiffe_id.as_deref()?));

        let mut all = BTreeSet::from_iter(domains.map(str::to_owned));
        all.insert(format!("spiffe://{}/", self.mesh));
        all
    }
}

fn is_for_whole_mesh(permission: &Resource) -> bool {
    let spec = permission.view::<PolicySpec>();
    spec.is_some_and(|it| it.target_ref.kind == TargetRefKind::Mesh)
}
