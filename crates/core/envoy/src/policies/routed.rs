//! The rules that the routes of one destination are made from, and no others: a policy about
//! another destination leaves them as they are.
//!
//! Only the kinds that route have their rule for the whole mesh here. For the others that is the
//! destination's own conf, which has just the fields that a listener reads.

use crate::{
    destination::Destination,
    memo::{ByPtr, Remembered, weight},
    policies::{POLICIES, http_route::service_of},
};
use ikada_model::{Kind, Kri, Resource, labels::TAG_SERVICE};
use ikada_policy::{ResourceRule, SubsetRule, SubsetTag, ToRules, budget, rules::mesh_kri};
use serde_json::Value;
use std::{
    array,
    hash::{Hash, Hasher},
    sync::Arc,
};

/// What policies say about a destination and its routes.
pub(crate) struct RouteRules {
    /// By kind, as in [`POLICIES`].
    rules: [ToRules; POLICIES.len()],
    /// The same in a form that can be compared.
    content: Vec<(usize, Content)>,
}

#[derive(PartialEq, Eq, Hash)]
enum Content {
    Resource(Kri, Vec<Arc<Value>>, Vec<(ByPtr<Resource>, usize)>),
    Subset(Vec<SubsetTag>, Arc<Value>, Vec<ByPtr<Resource>>),
}

impl RouteRules {
    /// Those among all rules of a proxy that speak about the destination.
    pub(crate) fn new(
        all: &[Arc<ToRules>; POLICIES.len()],
        destination: &Destination,
        mesh: &str,
    ) -> Self {
        let mut about = Vec::new();
        if let Some(kri) = &destination.kri {
            about.extend(
                [kri.clone(), kri.without_section()]
                    .into_iter()
                    .chain(destination.section_kri.clone()),
            );
            let routes = POLICIES
                .iter()
                .zip(all)
                .filter(|(policy, _)| policy.routes())
                .filter_map(|(_, rules)| rules.compute(kri));
            about.extend(
                routes
                    .flat_map(|rule| &rule.origins)
                    .map(|origin| Kri::of(&origin.policy)),
            );
        }
        let of_mesh = destination.kri.as_ref().map(|_| mesh_kri(mesh));
        let service = service_of(destination);
        let may_hold = |rule: &SubsetRule, service| {
            rule.subset
                .iter()
                .all(|t| t.key != TAG_SERVICE || (t.value == service) != t.not)
        };
        let of_service = |rules: &ToRules, service| {
            rules
                .subset
                .iter()
                .filter(|rule| may_hold(rule, service))
                .cloned()
                .collect::<Vec<_>>()
                .into()
        };
        let rules: [ToRules; POLICIES.len()] = array::from_fn(|i| {
            if !POLICIES[i].shapes_chains() {
                return ToRules::default();
            }
            let of_mesh = of_mesh.as_ref().filter(|_| POLICIES[i].routes());
            let keys = about.iter().chain(of_mesh);
            let found: Vec<_> = keys
                .filter_map(|kri| all[i].resource.get_key_value(kri))
                .collect();
            budget::for_kind(POLICIES[i].kind, || {
                charge(&all[i], &found, service.is_some(), |rule| {
                    service.is_some_and(|s| may_hold(rule, s))
                })
            });
            let resource = found
                .into_iter()
                .map(|(kri, rule)| (kri.clone(), rule.clone()))
                .collect();
            ToRules {
                subset: service
                    .map(|service| of_service(&all[i], service))
                    .unwrap_or_default(),
                resource,
            }
        });
        let content = rules
            .iter()
            .enumerate()
            .flat_map(|(kind, rules)| content(rules).map(move |c| (kind, c)))
            .collect();
        RouteRules { rules, content }
    }
    /// Of the kind with this index.
    pub(crate) fn at(&self, kind: usize) -> &ToRules {
        &self.rules[kind]
    }
    /// Of a kind; `None` for those without a row.
    pub(crate) fn of_kind(&self, kind: Kind) -> Option<&ToRules> {
        POLICIES
            .iter()
            .zip(&self.rules)
            .find(|(policy, _)| policy.kind == kind)
            .map(|(_, rules)| rules)
    }
}

/// Equal ones are one object. Clients with timeouts of their own mostly have the same routes.
impl Remembered for Arc<RouteRules> {
    type Value = Arc<RouteRules>;
    const NAME: &'static str = "route_rules";
    /// Its confs outlive the rules that they were taken from.
    fn weight(&self, _: &Arc<RouteRules>) -> usize {
        let each = self.content.iter().map(|(_, content)| match content {
            Content::Resource(_, confs, _) => confs.iter().map(|conf| budget::weight(conf)).sum(),
            Content::Subset(_, conf, _) => budget::weight(conf),
        });
        // Most rules are alone in the node of a tree.
        let nodes = 4 * weight::TREE_NODE * self.content.len();
        size_of::<RouteRules>() + nodes + each.sum::<usize>()
    }
}

/// Charges the rules that are copied and hashed for one destination.
fn charge(
    rules: &ToRules,
    found: &[(&Kri, &ResourceRule)],
    is_legacy: bool,
    may_hold: impl Fn(&SubsetRule) -> bool,
) {
    for (_, rule) in found {
        budget::bytes(32 * rule.origins.len() + 128 * rule.origin_by_matches.len());
        rule.conf.iter().for_each(|conf| budget::read(conf));
    }
    if is_legacy {
        budget::steps(rules.subset.len() / 8);
        for rule in rules.subset.iter().filter(|rule| may_hold(rule)) {
            budget::bytes(
                size_of::<SubsetRule>()
                    + 16 * rule.origins.len()
                    + 128 * rule.origin_by_matches.len(),
            );
            budget::read(&rule.conf);
        }
    }
}

fn content(rules: &ToRules) -> impl Iterator<Item = Content> {
    let of_resources = rules.resource.iter().map(|(kri, rule)| {
        Content::Resource(
            kri.clone(),
            rule.conf.clone(),
            rule.origins
                .iter()
                .map(|o| (ByPtr(o.policy.clone()), o.index))
                .collect(),
        )
    });
    let of_subset = |rule: &SubsetRule| {
        Content::Subset(
            rule.subset.clone(),
            rule.conf.clone(),
            rule.origins.iter().cloned().map(ByPtr).collect(),
        )
    };
    of_resources.chain(rules.subset.iter().map(of_subset))
}

impl PartialEq for RouteRules {
    fn eq(&self, other: &Self) -> bool {
        self.content == other.content
    }
}
impl Eq for RouteRules {}
impl Hash for RouteRules {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.content.hash(state);
    }
}
