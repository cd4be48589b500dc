//! Names the `to` items that apply to a MeshService, but not to a MeshMultiZoneService that selects
//! it.

use super::Check;
use crate::{
    PolicySpec,
    http_route::item_conf,
    index::by_name,
    inheritance::{self, MAX_MEMBERS, MemberItem, MemberSet, NotInherited},
    resolve_target_ref,
    resource::section_meant,
    spec::{Role, is_shadow, role},
};
use ikada_model::{
    Kind, Resource, TargetRef, TargetRefKind, kinds::mesh_multi_zone_service::MeshMultiZoneService,
    labels::DEFAULTS,
};
use ikada_world::{ResourceIter, SelectorTerm};
use serde_json::Value;
use std::sync::Arc;

/// A `to` item that applies to a MeshMultiZoneService or to some of its members.
struct RelatedItem<'a> {
    policy: &'a Resource,
    spec: &'a PolicySpec,
    index: usize,
    conf: Arc<Value>,
    /// The section of the MeshMultiZoneService, if the item is for that.
    own_section: Option<String>,
    /// The index and the section of each member that it is for.
    members: Vec<(usize, String)>,
}

/// Checks the items of a policy.
pub(super) fn policy(check: &Check<'_>, spec: &PolicySpec) {
    let policy = check.resource;
    if is_shadow(policy)
        || spec.to.is_empty()
        || !check
            .world
            .has_any(Kind::MeshMultiZoneService, check.mesh_name)
    {
        return;
    }
    let references = spec.to.iter().map(|item| &item.target_ref);
    let targets: Vec<_> = references
        .filter(|target| target.kind == TargetRefKind::MeshService)
        .filter(|target| check.pay_for_lookup(Kind::MeshService, target))
        .flat_map(|target| resolve_target_ref(check.world, policy, target))
        .collect();
    if targets.is_empty() {
        return;
    }

    let members = targets.iter().map(|target| &*target.resource);
    let candidates = inheritance::services_of(check.world, check.mesh_name, members);
    let selecting = check
        .paid(Kind::MeshMultiZoneService, Box::new(candidates.into_iter()))
        .filter(|service| {
            service.view::<MeshMultiZoneService>().is_some_and(|spec| {
                check
                    .bounded(targets.iter())
                    .any(|target| spec.selector.mesh_service.selects(&target.resource.labels))
            })
        });
    for set in selecting.filter_map(|service| inheritance::members_of(check.world, service)) {
        let others = check
            .paid(policy.kind(), peers_of(check, spec, &set))
            .map(|other| &**other);
        let policies = others.filter(|other| other.key != policy.key);
        let related = related_items(check, &set, policies.chain([policy]));
        for item in related.iter().filter(|item| item.policy.key == policy.key) {
            if let Some(why) = why_left_out(check, &set, &related, item) {
                let name = set.service.display_name();
                check.warn(
                    &format!("spec.to[{}]", item.index),
                    &format!("this does not apply to calls to MeshMultiZoneService {name:?}{why}"),
                );
            }
        }
    }
}

/// At least the policies that reach the clients of the checked one, and have an item for a service
/// or one of its members.
fn peers_of<'a>(check: &Check<'a>, spec: &PolicySpec, set: &MemberSet<'_>) -> ResourceIter<'a> {
    let policy = check.resource;
    let members = set.members.iter().map(|member| member.display_name());
    let names = Vec::from_iter(members.chain([set.service.display_name()]));
    let terms = [
        SelectorTerm::ANY,
        SelectorTerm::of_target(policy, &TargetRef::default()),
        SelectorTerm::of_target(policy, &spec.target_ref),
    ];

    let world = check.world;
    let all = terms
        .into_iter()
        .flat_map(|term| world.selecting_for(policy.kind(), policy.mesh(), term, &names));
    Box::new(by_name(all).into_iter())
}

/// Checks all policies for the write of a MeshMultiZoneService.
pub(super) fn service(check: &Check<'_>) {
    let Some(set) = inheritance::members_of(check.world, check.resource) else {
        return;
    };
    for kind in Kind::all().filter(|kind| kind.is_target_ref_policy()) {
        check.apart(|| {
            check.note(Kind::MeshService);
            let related = related_items(check, &set, check.all(kind).map(|policy| &**policy));
            for item in &related {
                if let Some(why) = why_left_out(check, &set, &related, item) {
                    let name = item.policy.display_name();
                    check.warn(
                        "spec.selector",
                        &format!("{kind} {name:?} does not apply to calls to this service{why}"),
                    );
                }
            }
        });
    }
}

fn related_items<'a>(
    check: &Check<'_>,
    set: &MemberSet<'_>,
    policies: impl Iterator<Item = &'a Resource>,
) -> Vec<RelatedItem<'a>> {
    let mut related = Vec::new();
    for policy in policies.filter(|policy| !is_shadow(policy)) {
        let Some(spec) = policy
            .view::<PolicySpec>()
            .filter(|spec| spec.target_ref.kind != TargetRefKind::MeshHTTPRoute)
        else {
            continue;
        };
        for (index, item) in check.bounded(spec.to.iter().enumerate()) {
            let target = &item.target_ref;
            let own_section = section_meant(policy, target, set.service);
            let members: Vec<_> = check
                .bounded(set.members.iter().enumerate())
                .filter_map(|(at, member)| Some((at, section_meant(policy, target, member)?)))
                .collect();
            if own_section.is_some() || !members.is_empty() {
                related.push(RelatedItem {
                    policy,
                    spec,
                    index,
                    conf: item_conf(policy.kind(), item),
                    own_section,
                    members,
                });
            }
        }
    }
    related
}

/// Returns the end of the warning, unless the item is inherited or the service has its own values
/// for the same fields.
fn why_left_out(
    check: &Check<'_>,
    set: &MemberSet<'_>,
    related: &[RelatedItem<'_>],
    item: &RelatedItem<'_>,
) -> Option<String> {
    let peers: Vec<&RelatedItem<'_>> = related
        .iter()
        .take_while(|other| check.pay_for(other.policy))
        .filter(|other| other.reaches_clients_of(item))
        .collect();
    let own_id = peers.iter().position(|peer| std::ptr::eq(*peer, item))?;
    let mut of_members = Vec::new();
    for (id, peer) in peers.iter().enumerate() {
        of_members.extend(peer.members.iter().map(|(member, section)| MemberItem {
            id,
            policy: peer.policy,
            conf: &peer.conf,
            member: *member,
            section: section.clone(),
        }));
    }
    if !check.pay((of_members.len() + set.members.len()) * set.spec.ports().len()) {
        return None;
    }
    let outcome = set.evaluate(&of_members).remove(&own_id)?;

    let replaced: Vec<&str> = peers
        .iter()
        .filter(|peer| sets_all_fields(&peer.conf, &item.conf))
        .filter_map(|peer| peer.own_section.as_deref())
        .collect();
    let is_replaced = |section: &str| replaced.iter().any(|own| own.is_empty() || *own == section);
    let mut left_out = outcome.left_out.iter();
    if let Some((_, reason)) = left_out.find(|(port, _)| !is_replaced(&port.section())) {
        return Some(explain(*reason));
    }

    let is_covered = |section: &String| match section.as_str() {
        "" => set.spec.ports().iter().all(|it| is_replaced(&it.section())),
        one => is_replaced(one),
    };
    if check.world.mesh_behaviour(check.mesh_name).is_ikada()
        || outcome.sections.iter().all(is_covered)
    {
        return None;
    }
    Some(format!(
        ". {ADD_ITEM}, or give the Mesh the label {DEFAULTS}: ikada"
    ))
}

const ADD_ITEM: &str = "Add a `to` item for the MeshMultiZoneService";

fn explain(reason: NotInherited<'_>) -> String {
    match reason {
        NotInherited::BroadSelector => format!(
            ", whose selector is empty or fits more than {MAX_MEMBERS} MeshServices. {ADD_ITEM}"
        ),
        NotInherited::LocalityAwareness => {
            format!(", because an item with localityAwareness is not inherited. {ADD_ITEM}")
        }
        NotInherited::NotHttp(port) => {
            format!(", whose port {port} needs the appProtocol http, http2 or grpc")
        }
        NotInherited::Lacking(member) => format!(
            ", because MeshService {:?} of zone {:?} has no such item. {ADD_ITEM}",
            member.display_name(),
            member.zone()
        ),
    }
}

fn sets_all_fields(conf: &Value, wanted: &Value) -> bool {
    let mut fields = wanted.as_object().into_iter().flatten();
    fields.all(|(name, value)| {
        conf.get(name)
            .is_some_and(|own| sets_all_fields(own, value))
    })
}

impl RelatedItem<'_> {
    /// Whether its policy is certain to select every proxy that the other's selects.
    fn reaches_clients_of(&self, other: &RelatedItem<'_>) -> bool {
        let target = &self.spec.target_ref;
        let (zone, namespace) = self.scope();
        let (other_zone, other_namespace) = other.scope();
        (*target == TargetRef::default() || *target == other.spec.target_ref)
            && (zone.is_empty() || zone == other_zone)
            && (namespace.is_empty() || namespace == other_namespace)
    }

    /// The zone and the namespace in which its policy selects proxies. Empty means all.
    fn scope(&self) -> (&str, &str) {
        match role(self.policy) {
            Role::Producer => ("", ""),
            Role::System => (self.policy.zone(), ""),
            Role::Consumer | Role::WorkloadOwner => (self.policy.zone(), self.policy.namespace()),
        }
    }
}
