//! Decides to which generated MeshService an inbound belongs, and how that service selects it.

use crate::workloads::workload_of;
use ikada_model::{
    Dataplane, Kind, Labels, Mesh, MeshService, Resource,
    dataplane::Inbound,
    labels::{ENV, TAG_SERVICE, WORKLOAD},
    mesh_service::{LabelSelector, Selector},
};
use ikada_policy::{budget, select::labels_match};
use ikada_world::World;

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
        let labels_select_others = world
            .dataplanes_with_labels(mesh, &labels)
            .any(|dataplane| inbounds(dataplane).any(|inbound| !is_own(dataplane, inbound)));
        match (all_have_labels, all_have_tags) {
            (true, true) if labels_select_others => by_tag,
            // The labels are used as early as possible, so that an instance can drop its tags
            // without leaving the service for a moment.
            (true, _) => by_labels(labels),
            (false, true) => by_tag,
            (false, false) => {
                notes.push(format!(
                    "MeshService {service:?} cannot select all its dataplanes: give each the \
                     label {WORKLOAD}: {service}"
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
