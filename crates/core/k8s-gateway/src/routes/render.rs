//! Writes the MeshHTTPRoutes and the status of one route, once its matches are decided.

use super::{Claims, Route, Routes, attach::Attachment, placement::Placement};
use crate::{
    Input, Plan, TakeoverMode, Type, members,
    mesh_route::Rule,
    object::{Content, Object},
    spec::route::Match,
    status::{Conditions, Problem, SharedStatus},
};
use ikada_k8s_resources::metadata::set_label;
use ikada_model::labels::ZONE;
use std::collections::HashSet;

const FALLS_THROUGH: &str = "a request that no rule matches goes to the Service, as it did when \
                             the route was created. It gets 404 if the route is recreated, so add \
                             a rule without matches";
const UNKNOWN_TO_KUMA: &str = "Kuma does not support this kind, and would never update or delete \
                               what is generated from it. Delete the route before you go back";

/// What a status says beyond the attachment itself.
#[derive(Default)]
struct Outcome {
    ignored: Vec<String>,
    failed: Option<Problem>,
}

/// A route that Kuma or Ikada 0.3.0 has stored sends unmatched requests to the Service, where
/// Gateway API demands 404. It keeps that until it matches all requests itself, so that the change
/// fails none.
fn falls_through(input: Input<'_>, route: &Route, placement: &Placement, rules: &[Rule]) -> bool {
    let fell_through = match input.objects.content(&placement.generated) {
        Some(Content::MeshRoute {
            rejects_unmatched, ..
        }) => !rejects_unmatched,
        _ => !route.kuma_routes.is_empty(),
    };
    let mut matches = rules.iter().flat_map(|rule| &rule.matches);
    placement.listener().is_none()
        && fell_through
        && !matches.any(|matcher| *matcher == Match::default())
}

fn describe(
    object: &Object,
    attachment: &Attachment,
    outcome: &Outcome,
    conditions: &mut Conditions<'_>,
) {
    let rules = &attachment.rules;
    let dropped = format!(
        "Dropped Rule, whose requests get 500: {}",
        rules.dropped.join("; ")
    );
    match attachment.rejected.as_ref().or(outcome.failed.as_ref()) {
        Some(problem) => conditions.unless("Accepted", Some(problem)),
        None if rules.dropped.is_empty() => conditions.unless("Accepted", None),
        None if rules.dropped.len() == rules.all.len() => {
            conditions.add("Accepted", false, "UnsupportedValue", &dropped);
        }
        None => {
            conditions.unless("Accepted", None);
            conditions.add("PartiallyInvalid", true, "UnsupportedValue", &dropped);
        }
    }
    conditions.unless("ResolvedRefs", rules.unresolved.as_ref());
    conditions.ignored(object, &outcome.ignored);
}

impl Route {
    /// Returns the rules without the matches that an older route, or an earlier rule, has.
    fn own_rules(
        &self,
        claims: &Claims,
        placement: &Placement,
        hostname: &str,
        rules: &[Rule],
    ) -> Vec<Rule> {
        let mut seen = HashSet::new();
        let mut rules = rules.to_vec();
        for rule in &mut rules {
            rule.matches.retain(|matcher| {
                self.holds(claims, &placement.claim(hostname, matcher))
                    && seen.insert(matcher.clone())
            });
        }
        rules.retain(|rule| !rule.matches.is_empty());
        rules
    }

    fn generate(
        &self,
        input: Input<'_>,
        claims: &Claims,
        attachment: &Attachment,
        plan: &mut Plan,
    ) -> Outcome {
        let mut outcome = Outcome::default();
        outcome.ignored.clone_from(&attachment.ignored);
        if !self
            .claims(attachment)
            .iter()
            .all(|claim| self.holds(claims, claim))
        {
            let message = "an older route matches some of the same traffic, and gets it";
            outcome.ignored.push(message.to_owned());
        }
        for placement in attachment.placements.iter().filter(|one| one.is_served()) {
            let mut rules = attachment.rules.all.clone();
            if falls_through(input, self, placement, &rules) {
                for rule in &mut rules {
                    rule.default.gateway_api.reject_unmatched = None;
                }
                outcome.ignored.push(FALLS_THROUGH.to_owned());
            }
            let rules_of = |hostname: &str| self.own_rules(claims, placement, hostname, &rules);
            let Some(mut object) = placement.object(&self.rank.id, rules_of) else {
                continue;
            };
            if input.takeover.is_on() {
                // Kuma looks for a MeshService in the zone that this label names.
                set_label(&mut object, ZONE, &input.zone.admission.zone);
            }
            let unusable = members::unusable_fields(input, &placement.generated, &placement.mesh);
            if members::fall_back(&unusable, &mut object) {
                outcome.ignored.push(members::UPGRADING.to_owned());
            }
            plan.wanted.insert(placement.generated.clone(), object);
            if let Some(error) = input.objects.write_error(&placement.generated) {
                outcome.failed = Some(Problem::new("Pending", error));
            }
        }
        if input.takeover == TakeoverMode::Reverse && self.rank.id.of != Type::HttpRoute {
            outcome.ignored.push(UNKNOWN_TO_KUMA.to_owned());
        }
        outcome.ignored.sort();
        outcome.ignored.dedup();
        outcome
    }

    pub(super) fn render(&self, input: Input<'_>, routes: &Routes, plan: &mut Plan) {
        let Some(object) = input.objects.get(&self.rank.id) else {
            return;
        };
        let entries = self.attachments.iter().map(|attachment| {
            let mut outcome = self.generate(input, &routes.claims, attachment, plan);
            outcome
                .ignored
                .extend(routes.left_out.get(&self.rank.id).cloned());
            (attachment.parent_ref.clone(), (attachment, outcome))
        });
        let shared = SharedStatus::OF_ROUTE;
        let status = shared.merged(
            object,
            input.now,
            entries,
            |(attachment, outcome), conditions| {
                describe(object, attachment, &outcome, conditions);
            },
        );
        plan.set_status(&self.rank.id, object, &status);
        self.keep_kuma_routes(input, &routes.claims, object, plan);
    }
}
