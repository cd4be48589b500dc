//! Puts the successors of the legacy policies into the first step that rewrites policies.

use super::planner::Planner;
use crate::{
    Plan,
    index::{OverlapIndex, PolicyScope},
    plan::SUCCESSORS,
};
use ikada_model::{JsonExt, Kind, Resource, Tags};
use ikada_policy::legacy::{Rank, destinations, rank, sources};

/// These select proxies, so they go on working when calls go to MeshServices.
const OF_PROXIES: [Kind; 3] = [Kind::OPAPolicy, Kind::TrafficTrace, Kind::ProxyTemplate];

fn may_meet(a: &Tags, b: &Tags) -> bool {
    a.iter().all(|(tag, own)| {
        b.get(tag)
            .is_none_or(|other| own == other || own == "*" || other == "*")
    })
}

/// Whether both may match something with the same rank, so that their age decides.
fn are_tied(a: &Resource, b: &Resource) -> bool {
    let ranks = |own: Vec<&Tags>, others: Vec<&Tags>| -> Vec<[Rank; 2]> {
        if own.is_empty() && others.is_empty() {
            return vec![[Rank::default(); 2]];
        }
        let pairs = own
            .iter()
            .flat_map(|a| others.iter().map(move |b| [*a, *b]));
        pairs
            .filter(|[a, b]| may_meet(a, b))
            .map(|pair| pair.map(rank))
            .collect()
    };
    let to = ranks(destinations(a).collect(), destinations(b).collect());
    let from = match a.kind() {
        Kind::TrafficPermission => vec![[Rank::default(); 2]],
        _ => ranks(sources(a).collect(), sources(b).collect()),
    };
    to.iter()
        .any(|to| from.iter().any(|from| to[0] + from[0] == to[1] + from[1]))
}

/// The selectors that [`are_tied`] compares.
fn scope_of(policy: &Resource) -> PolicyScope {
    let clients = match policy.kind() {
        Kind::TrafficPermission => Vec::new(),
        _ => sources(policy).cloned().collect(),
    };
    [clients, destinations(policy).cloned().collect()]
}

/// An undo creates all policies at one time. The first name then wins where the newer one did.
fn check_ages(planner: &mut Planner<'_>, kind: Kind) {
    let policies = planner.list(kind);
    let index = OverlapIndex::of(policies.iter().map(|policy| scope_of(policy)));
    for later in &policies {
        let mut older = index
            .candidates(&scope_of(later))
            .into_iter()
            .map(|at| &policies[at])
            .take_while(|it| it.name() < later.name())
            .filter(|it| it.creation_time < later.creation_time);
        if let Some(other) = older.find(|other| are_tied(other, later)) {
            let reason = format!(
                "it wins over {:?} only because it is newer, which an undo cannot restore. Delete \
                 or narrow one of them",
                other.name()
            );
            planner.obstacle(&later.key, reason);
        }
    }
}

pub(super) fn replace(planner: &mut Planner<'_>, plan: &Plan) {
    for (kind, _) in SUCCESSORS
        .into_iter()
        .filter(|it| it.0 != Kind::MeshGatewayRoute)
    {
        check_ages(planner, kind);
    }
    for kept in &plan.kept {
        match kept.id.key() {
            Some(key) if OF_PROXIES.contains(&key.kind) => planner.keep(&key, &kept.reason),
            Some(key) => {
                let reason = format!("it needs tags, and is not converted: {}", kept.reason);
                planner.obstacle(&key, reason);
            }
            None => {}
        }
    }
    for key in plan.deleted.iter().filter_map(|id| id.key()) {
        if planner
            .world
            .get(&key)
            .is_some_and(|it| it.kubernetes_uid().is_some())
        {
            let reason = "Kubernetes owns it, so it cannot be replaced in one write. Run \
                          `ikadactl convert` without --steps first";
            planner.obstacle(&key, reason);
        }
        planner.delete(&key);
    }
    for body in &plan.created {
        if let Some(kind) = Kind::by_name(body["type"].text()) {
            planner.create(kind, body["name"].text(), &body["spec"]);
        }
    }
    plan.notes.iter().for_each(|note| planner.note(note));
    if let Some(first) = plan.differences.first() {
        planner.note(format!(
            "The successors of the legacy policies make {} differences, which `ikadactl convert \
             --full` lists. {first}",
            plan.differences.len()
        ));
    }
}
