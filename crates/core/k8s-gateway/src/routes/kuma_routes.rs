//! Decides when Ikada's translation of an HTTPRoute replaces Kuma's.
//!
//! Kuma's MeshHTTPRoutes stay during a takeover for as long as they are up to date. The decision
//! needs no state: the route's status has the generation that was last translated, and Ikada
//! accepts a newer one only after it has written MeshHTTPRoutes of its own.

use super::{Claims, Route, attach::Attachment, placement::Target};
use crate::{
    Input, Plan,
    backends::service_tag,
    object::{Content, Object},
    status,
};
use ikada_k8s_resources::lenient;
use serde::Deserialize;

/// The services that a MeshHTTPRoute applies to.
#[derive(Default, Deserialize)]
struct RouteTargets {
    to: Vec<RouteTarget>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RouteTarget {
    target_ref: TargetName,
}

#[derive(Deserialize)]
struct TargetName {
    name: Option<String>,
}

/// Returns false for a port that its Service got after Kuma had written the MeshHTTPRoute.
fn covers(mesh_route: &Object, target: &Target) -> bool {
    let Target::Port {
        service, number, ..
    } = target
    else {
        return true;
    };
    let Content::MeshRoute { spec, .. } = &mesh_route.content else {
        return false;
    };
    let wanted = Some(service_tag(service, *number));
    let targets: RouteTargets = lenient::read(&spec.parsed());
    targets.to.iter().any(|to| to.target_ref.name == wanted)
}

impl Route {
    /// Whether all of the route applies to all that the `parentRef` selects.
    fn is_fully_attached(&self, claims: &Claims, attachment: &Attachment) -> bool {
        attachment.rejected.is_none()
            && !attachment.skips_listeners
            && attachment.rules.unresolved.is_none()
            && attachment.rules.dropped.is_empty()
            && self
                .claims(attachment)
                .iter()
                .all(|claim| self.holds(claims, claim))
    }

    fn is_kumas_translation_current(
        &self,
        input: Input<'_>,
        claims: &Claims,
        route: &Object,
    ) -> bool {
        // Kuma writes one MeshHTTPRoute for each parent.
        let has_same_parents = self.kuma_routes.len() == self.attachments.len();
        let is_accepted_by_both = self.attachments.iter().all(|attachment| {
            status::is_route_in_force(route, &attachment.parent_ref)
                && self.is_fully_attached(claims, attachment)
        });
        let is_covered = self.placements().all(|(_, placement)| {
            let mut of_kuma = self
                .kuma_routes
                .iter()
                .filter_map(|id| input.objects.get(id));
            input.objects.get(&placement.generated).is_none()
                && of_kuma.any(|it| {
                    it.metadata.mesh(None) == placement.mesh && covers(it, &placement.target)
                })
        });
        has_same_parents && is_accepted_by_both && is_covered
    }

    /// Keeps Kuma's MeshHTTPRoutes instead of the planned ones, or until all of those are written.
    pub(super) fn keep_kuma_routes(
        &self,
        input: Input<'_>,
        claims: &Claims,
        route: &Object,
        plan: &mut Plan,
    ) {
        if self.kuma_routes.is_empty() {
            return;
        }
        let mut successors = self.placements().map(|(_, placement)| &placement.generated);
        if input.takeover.is_on() && self.is_kumas_translation_current(input, claims, route) {
            for id in successors {
                plan.wanted.remove(id);
            }
        } else if !successors
            .any(|id| plan.wanted.contains_key(id) && input.objects.get(id).is_none())
        {
            return;
        }
        plan.kept.extend(self.kuma_routes.iter().cloned());
    }
}
