//! Decides to which generated MeshService an inbound belongs, and how that service selects it.

use crate::workloads::workload_of;
use ikada_model::{
    Dataplane, Kind, Labels, Mesh, MeshService, Resource,
    dataplane::Inbound,
    labels::{ENV, TAG_SERVICE, WORKLOAD},
    mesh_service::{LabelSelector, Selector, SelectorRule},
};
use ikada_policy::{budget, select::labels_match};
use ikada_world::World;
use std::sync::Arc;

/// What names a generated MeshService.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Grouping {
    /// The service tag of an inbound names it.
    Tags,
    /// The workload of a Dataplane names it, as `experimental.inboundTagsDisabled` asks.
    Workloads,
    /// In a v3 mesh the workload names it, unless the inbound still has a service tag. The switch
    /// therefore renames no service.
    TagsOrWorkloads,
}

/// The workload that a selector by labels names.
pub(super) fn workload_in(selector: &Selector) -> Option<&str> {
    let SelectorRule::Labels(wanted) = selector.rule() else {
        return None;
    };
    let workload = wanted.match_labels.get(WORKLOAD)?;
    (!workload.is_empty()).then_some(workload.as_str())
}

fn by_labels(match_labels: Labels) -> Selector {
    Selector {
        dataplane_labels: Some(LabelSelector { match_labels }),
        ..Selector::default()
    }
}

impl Grouping {
    pub(super) fn of(mesh: &Mesh, by_workload: bool) -> Grouping {
        if by_workload {
            Grouping::Workloads
        } else if mesh.is_v3() {
            Grouping::TagsOrWorkloads
        } else {
            Grouping::Tags
        }
    }

    pub(super) fn service<'a>(
        self,
        dataplane: &'a Resource,
        inbound: &'a Inbound,
    ) -> Option<&'a str> {
        match self {
            Grouping::Tags => inbound.service(),
            Grouping::Workloads => workload_of(dataplane),
            Grouping::TagsOrWorkloads => inbound.service().or_else(|| workload_of(dataplane)),
        }
    }

    /// The Dataplanes that may be instances of a service. One can come twice.
    pub(super) fn candidates<'w>(
        self,
        world: &'w World,
        mesh: &str,
        service: &str,
    ) -> impl Iterator<Item = &'w Arc<Resource>> + use<'w> {
        let of_workload = (self != Grouping::Tags).then(|| {
            world.dataplane_candidates(mesh, &[(WORKLOAD.to_owned(), service.to_owned())].into())
        });
        world
            .dataplanes_of_service(mesh, service)
            .chain(of_workload.into_iter().flatten())
    }

    /// The name that a change of a Dataplane touches if this selector selects it.
    pub(super) fn touched_name(self, selector: &Selector) -> Option<&str> {
        let workload = workload_in(selector).filter(|_| self == Grouping::TagsOrWorkloads);
        selector.service_tag().or(workload)
    }

    /// The selector of a service that has these instances.
    pub(super) fn selector(
        self,
        world: &World,
        mesh: &str,
        service: &str,
        instances: &[&Resource],
        notes: &mut Vec<String>,
    ) -> Selector {
        let by_tag = Selector {
            dataplane_tags: Some([(TAG_SERVICE.to_owned(), service.to_owned())].into()),
            ..Selector::default()
        };
        if self == Grouping::Tags {
            return by_tag;
        }
        let mut labels = Labels::from([(WORKLOAD.to_owned(), service.to_owned())]);
        if self == Grouping::Workloads {
            return by_labels(labels);
        }
        // A Pod of any namespace can choose its workload.
        labels.insert(ENV.to_owned(), "universal".to_owned());
        let is_own = |dataplane: &Resource, inbound: &Inbound| {
            self.service(dataplane, inbound) == Some(service)
        };
        let all_have_labels = instances
            .iter()
            .all(|instance| labels_match(&labels, &instance.labels));
        let all_have_tags = instances.iter().all(|instance| {
            inbounds(instance)
                .all(|inbound| inbound.service().is_some() || !is_own(instance, inbound))
        });
        // An instance without tags can be selected only as a whole, with all its inbounds.
        let labels_select_others = world
            .dataplanes_with_labels(mesh, &labels)
            .any(|dataplane| {
                inbounds(dataplane).all(|inbound| inbound.service().is_some())
                    && inbounds(dataplane).any(|inbound| !is_own(dataplane, inbound))
            });
        match (all_have_labels && !labels_select_others, all_have_tags) {
            // The labels are used as early as possible, so that an instance can drop its tags
            // without leaving the service for a moment.
            (true, _) => by_labels(labels),
            (false, true) => by_tag,
            (false, false) => {
                notes.push(format!(
                    "MeshService {service:?} cannot select exactly its dataplanes: give the label \
                     {WORKLOAD}: {service} to each of them, and to no other"
                ));
                // A new instance must not displace those that serve.
                world
                    .find(Kind::MeshService, mesh, service)
                    .and_then(|stored| stored.view::<MeshService>())
                    .map_or(by_tag, |stored| stored.selector.clone())
            }
        }
    }
}

fn inbounds(dataplane: &Resource) -> impl Iterator<Item = &Inbound> {
    let all = dataplane
        .view::<Dataplane>()
        .map_or(&[][..], |spec| &spec.networking.inbound);
    budget::for_kind(Kind::Dataplane, || budget::steps(1 + all.len() / 4));
    all.iter()
}
