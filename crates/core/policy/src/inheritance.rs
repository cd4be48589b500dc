//! What a MeshMultiZoneService inherits from its members, the MeshServices that it selects.
//!
//! A `to` item is inherited on a port if every member with that port has the item, or an equal one
//! of the same role. So the owner of one member cannot change the calls to the others.
//! Generation and the warnings both ask [`MemberSet::evaluate`].

use crate::{
    backend::{resolve_port, section_of_ref},
    budget,
    index::by_name,
    resource::{ToEntry, charged},
    select::{kri_of_ref, labels_match},
    spec::role,
};
use ikada_model::{
    BackendRef, Kind, Kri, MeshService, Resource, TargetRefKind,
    kinds::mesh_multi_zone_service::{MeshMultiZoneService, Port},
    labels::DISPLAY_NAME,
    protocol,
};
use ikada_world::{SelectorTerm, World};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// A service with more members inherits nothing, because a sidecar reads the rows of each.
pub const MAX_MEMBERS: usize = 100;

/// Whether a service with this many members can inherit.
pub fn can_inherit(spec: &MeshMultiZoneService, members: usize) -> bool {
    !spec.selector.mesh_service.match_labels.is_empty() && members <= MAX_MEMBERS
}

/// At least the MeshMultiZoneServices that select a MeshService among these resources.
pub(crate) fn services_of<'w, 'm>(
    world: &'w World,
    mesh: &str,
    members: impl Iterator<Item = &'m Resource>,
) -> Vec<&'w Arc<Resource>> {
    let kind = Kind::MeshMultiZoneService;
    if !world.has_any(kind, mesh) {
        return Vec::new();
    }

    let terms: BTreeSet<SelectorTerm> = members
        .filter(|member| member.kind() == Kind::MeshService)
        .flat_map(SelectorTerm::of_selected)
        .collect();
    by_name(
        terms
            .into_iter()
            .flat_map(|term| world.selecting(kind, mesh, term)),
    )
}

/// The search ends at one member more than [`MAX_MEMBERS`].
pub(crate) fn members_of<'w>(world: &'w World, service: &'w Resource) -> Option<MemberSet<'w>> {
    let spec = service.view::<MeshMultiZoneService>()?;
    let wanted = &spec.selector.mesh_service.match_labels;
    budget::steps(1 + wanted.len());

    let mut members: Vec<_> = charged(world.candidates(Kind::MeshService, service.mesh(), wanted))
        .filter(|one| labels_match(wanted, &one.labels) && one.view::<MeshService>().is_some())
        .take(MAX_MEMBERS + 1)
        .collect();
    if let Some(name) = wanted.get(DISPLAY_NAME) {
        // The zone's own service comes before the synced ones.
        members.sort_by_key(|member| member.name() != name);
    }
    Some(MemberSet {
        service,
        spec,
        members,
    })
}

/// A MeshMultiZoneService with its members.
pub(crate) struct MemberSet<'w> {
    pub(crate) service: &'w Resource,
    pub(crate) spec: &'w MeshMultiZoneService,
    pub(crate) members: Vec<&'w Arc<Resource>>,
}

/// A `to` item that applies to a member.
pub(crate) struct MemberItem<'a> {
    /// The caller's number for the item. It is the same for each member.
    pub(crate) id: usize,
    pub(crate) policy: &'a Resource,
    pub(crate) conf: &'a Value,
    /// The index in [`MemberSet::members`].
    pub(crate) member: usize,
    /// The member's port, or empty for all.
    pub(crate) section: String,
}

/// Why an item is not inherited.
#[derive(Clone, Copy)]
pub(crate) enum NotInherited<'w> {
    /// See [`can_inherit`].
    BroadSelector,
    /// What orders the instances of one zone could turn off the failover.
    LocalityAwareness,
    /// A MeshHTTPRoute would fail all calls to this port.
    NotHttp(u32),
    /// This member has no such item.
    Lacking(&'w Resource),
}

/// What becomes of one item.
#[derive(Default)]
pub(crate) struct ItemOutcome<'w> {
    /// The ports that inherit it. One empty name stands for all.
    pub(crate) sections: Vec<String>,
    /// The ports that do not, although it applies to a member's port with that number.
    pub(crate) left_out: Vec<(&'w Port, NotInherited<'w>)>,
}

fn is_http(name: &str) -> bool {
    matches!(protocol::canonical(name), "http" | "http2" | "grpc")
}

impl<'w> MemberSet<'w> {
    /// Returns the outcome of each item by its id. The items must be of one kind of policy.
    pub(crate) fn evaluate(&self, items: &[MemberItem<'_>]) -> BTreeMap<usize, ItemOutcome<'w>> {
        // Equal items form a group, which has the id of its first.
        let mut groups = HashMap::new();
        let mut group_of: HashMap<usize, usize> = HashMap::new();
        for item in items {
            group_of.entry(item.id).or_insert_with(|| {
                budget::read(item.conf);
                let content = (role(item.policy), item.conf);
                *groups.entry(content).or_insert(item.id)
            });
        }

        let mut outcomes: BTreeMap<usize, ItemOutcome<'w>> = BTreeMap::new();
        let mut served_ports = 0;
        for port in self.spec.ports() {
            budget::steps(4 * items.len());
            let serving = self.ports_with_number(port.port);
            served_ports += usize::from(!serving.is_empty());

            let mut covered = BTreeSet::new();
            let mut applying = BTreeMap::new();
            for item in items {
                if let Some(own) = serving.get(&item.member)
                    && (item.section.is_empty() || item.section == own.section())
                {
                    covered.insert((group_of[&item.id], item.member));
                    applying.insert(item.id, item);
                }
            }

            let loses_http =
                !is_http(&port.app_protocol) && serving.values().any(|own| is_http(own.protocol()));
            for (id, item) in applying {
                let obstacle = if !can_inherit(self.spec, self.members.len()) {
                    Some(NotInherited::BroadSelector)
                } else if item.conf.get("localityAwareness").is_some() {
                    Some(NotInherited::LocalityAwareness)
                } else if loses_http && item.policy.kind() == Kind::MeshHTTPRoute {
                    Some(NotInherited::NotHttp(port.port))
                } else {
                    serving
                        .keys()
                        .find(|member| !covered.contains(&(group_of[&id], **member)))
                        .map(|member| NotInherited::Lacking(self.members[*member]))
                };

                budget::bytes(64);
                let outcome = outcomes.entry(id).or_default();
                match obstacle {
                    Some(reason) => outcome.left_out.push((port, reason)),
                    None => outcome.sections.push(port.section()),
                }
            }
        }

        for outcome in outcomes.values_mut() {
            if outcome.sections.len() == served_ports {
                outcome.sections = vec![String::new()];
            }
        }
        outcomes
    }

    /// The members' ports with a number, by the index of the member.
    fn ports_with_number(
        &self,
        number: u32,
    ) -> BTreeMap<usize, &'w ikada_model::mesh_service::Port> {
        let members = self.members.iter().copied().enumerate();
        members
            .filter_map(|(index, member)| {
                let ports = &member.view::<MeshService>()?.ports;
                budget::steps(1 + ports.len() / 8);
                Some((index, ports.iter().find(|port| port.port == number)?))
            })
            .collect()
    }

    /// Returns the conf of an inherited route, or `None` for any other policy. A backend that fits
    /// every member becomes the MeshMultiZoneService, or the route would end the failover.
    pub(crate) fn inherited_route(&self, entry: &ToEntry<'_>) -> Option<Arc<Value>> {
        let kind = entry.policy.kind();
        if !matches!(kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute) {
            return None;
        }

        budget::copy(&entry.conf);
        let mut conf = Value::clone(&entry.conf);
        let rules = if kind == Kind::MeshHTTPRoute {
            conf.get_mut("rules")?.as_array_mut()?.as_mut_slice()
        } else {
            std::slice::from_mut(&mut conf)
        };
        let lists = rules
            .iter_mut()
            .filter_map(|rule| rule.pointer_mut("/default/backendRefs")?.as_array_mut());
        for backend in lists.flatten() {
            if let Some(port) = self.port_meant_by(entry.policy, backend) {
                self.point_at_service(backend, port);
            }
        }
        Some(Arc::new(conf))
    }

    /// The port of the service, if a backend of this route fits every member.
    fn port_meant_by(&self, route: &Resource, backend: &Value) -> Option<u32> {
        let reference = BackendRef::deserialize(backend).ok()?;
        let target = &reference.target_ref;
        if target.kind != TargetRefKind::MeshService || !reference.is_real() {
            return None;
        }

        budget::steps(8 * self.members.len());
        let members = &self.members;
        let fits_all = if target.labels.is_empty() {
            let named = kri_of_ref(route, Kind::MeshService, &target.name, &target.namespace);
            members.iter().all(|one| one.display_name() == target.name)
                && members.iter().any(|one| Kri::of(one) == named)
        } else {
            members
                .iter()
                .all(|one| labels_match(&target.labels, &one.labels))
        };
        if !fits_all {
            return None;
        }

        let section = section_of_ref(&reference);
        let numbers = members.iter().filter_map(|one| resolve_port(one, &section));
        numbers
            .map(|(number, _)| number)
            .filter(|number| self.spec.ports().iter().any(|port| port.port == *number))
            .min()
    }

    /// Keeps the backend's weight and filters.
    fn point_at_service(&self, backend: &mut Value, port: u32) {
        let Some(fields) = backend.as_object_mut() else {
            return;
        };
        for field in ["name", "namespace", "labels", "sectionName"] {
            fields.remove(field);
        }
        fields.insert("kind".to_owned(), json!(self.service.kind().name()));
        fields.insert("port".to_owned(), json!(port));

        // A name would be looked up in the route's zone. Any label means the called service.
        let labels = &self.service.labels;
        match labels
            .get_key_value(DISPLAY_NAME)
            .or(labels.first_key_value())
        {
            Some(label) => fields.insert("labels".to_owned(), json!(BTreeMap::from([label]))),
            None => fields.insert("name".to_owned(), json!(self.service.name())),
        };
    }
}
