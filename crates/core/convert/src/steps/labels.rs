//! Gives each proxy a workload, and labels that say what its tags say.

use super::{
    Condition, clients,
    condition::profile,
    permissions,
    planner::{Planner, dns_label, free_name, items_mut, policy_kinds, proxies},
};
use ikada_model::{
    Dataplane, Kind, Labels, MeshService, Resource, Tags,
    kinds::mesh_identity::MeshIdentity,
    labels::{NAMESPACE, SERVICE_ACCOUNT, TAG_PROTOCOL, TAG_SERVICE, WORKLOAD, ZONE, interpreted},
};
use ikada_policy::{PolicySpec, select::labels_match};
use std::collections::{BTreeMap, BTreeSet};

/// The labels that select the proxies of each `kuma.io/service`.
pub(super) struct ServiceLabels(BTreeMap<String, Tags>);

impl ServiceLabels {
    /// The labels for a selector of tags. The protocol belongs to an inbound, and has no label.
    pub(super) fn for_tags(&self, tags: &Tags) -> Tags {
        let mut labels = tags.clone();
        labels.remove(TAG_PROTOCOL);
        if let Some(service) = labels.remove(TAG_SERVICE) {
            match self.0.get(&service) {
                Some(known) => labels.extend(known.clone()),
                None => labels.extend([(WORKLOAD.to_owned(), service)]),
            }
        }
        labels
    }
}

/// The labels that name a proxy's workload.
pub(super) fn of_workload(proxy: &Resource) -> Tags {
    let mut own = Labels::clone(&proxy.labels);
    own.retain(|name, _| name == WORKLOAD || name == NAMESPACE);
    own
}

/// Names the workloads. Instances of a service get different ones only if a permission tells them
/// apart by a tag, because all instances of a workload have one ID.
fn name_workloads(planner: &Planner<'_>) -> BTreeMap<String, String> {
    let selectors = permissions::narrow_client_selectors(&planner.world);
    let mut candidates: BTreeMap<&str, Vec<&Tags>> = BTreeMap::new();
    for selector in &selectors {
        for proxy in planner
            .world
            .candidates(Kind::Dataplane, planner.mesh_name, selector)
        {
            candidates.entry(proxy.name()).or_default().push(selector);
        }
    }

    let mut groups: BTreeMap<BTreeSet<String>, BTreeMap<Vec<&Tags>, Vec<&str>>> = BTreeMap::new();
    let mut taken = BTreeMap::new();
    for (proxy, spec) in proxies(&planner.world) {
        if let Some(workload) = proxy.label(WORKLOAD) {
            taken.insert(workload.to_owned(), Some(spec.services()));
            continue;
        }
        let tags = spec.tag_set();
        let mut matched = candidates.remove(proxy.name()).unwrap_or_default();
        matched.retain(|it| clients::has_tags(&tags, it));
        let variants = groups.entry(spec.services()).or_default();
        variants.entry(matched).or_default().push(proxy.name());
    }
    let mut names = BTreeMap::new();
    for (services, variants) in &groups {
        for (matched, members) in variants {
            let tags = matched.iter().copied().flatten();
            let telling = tags.filter(|(tag, _)| variants.len() > 1 && *tag != TAG_SERVICE);
            let values: BTreeSet<&String> = telling.map(|(_, value)| value).collect();
            let name = free_name(&dns_label(services.iter().chain(values)), |name| {
                taken
                    .get(name)
                    .is_some_and(|others| others.as_ref() != Some(services))
            });
            names.extend(
                members
                    .iter()
                    .map(|member| ((*member).to_owned(), name.clone())),
            );
            taken.insert(name, None);
        }
    }
    names
}

fn copy_tags(spec: &Dataplane, labels: &mut Labels) {
    for (tag, mut values) in spec.tag_set() {
        let is_label = |value: &String| value.len() <= 63 && !value.contains([':', '/']);
        if let Some(value) = values.pop_first().filter(is_label)
            && values.is_empty()
            && interpreted::row(&tag).is_none()
        {
            labels.entry(tag).or_insert(value);
        }
    }
}

/// A service is selected by its workload if both have the same proxies. Otherwise its proxies get
/// a label for it.
fn label_services(planner: &mut Planner<'_>) -> ServiceLabels {
    let world = planner.world.clone();
    let mut members: BTreeMap<String, Vec<&Resource>> = BTreeMap::new();
    for (proxy, spec) in proxies(&world) {
        for service in spec.services() {
            members.entry(service).or_default().push(proxy);
        }
    }
    let mut by_service = BTreeMap::new();
    for (service, members) in members {
        let mut labels = of_workload(members[0]);
        let has_pods = members.iter().any(|it| it.kubernetes_uid().is_some());
        let is_workload = members.iter().all(|it| labels_match(&labels, &it.labels))
            && world
                .dataplanes_with_labels(planner.mesh_name, &labels)
                .count()
                == members.len()
            && (has_pods || labels.get(WORKLOAD) == Some(&service));
        if !is_workload && has_pods {
            continue;
        }
        if !is_workload {
            labels = Tags::from([(format!("serves/{service}"), "true".to_owned())]);
            planner.note(
                "Some services are selected by a label serves/NAME. Any proxy can set it unless \
                 its token lists its labels, so generate all tokens with --label.",
            );
            for member in members {
                let current = planner
                    .world
                    .get(&member.key)
                    .map_or(member, |it| &**it)
                    .clone();
                let mut own = Labels::clone(&current.labels);
                own.extend(labels.clone());
                planner.store(&current.with_labels(own));
            }
        }
        by_service.insert(service, labels);
    }
    ServiceLabels(by_service)
}

/// A resource that selects by labels today must not begin to select a proxy.
fn check_selectors(planner: &mut Planner<'_>) {
    for kind in policy_kinds().chain([Kind::MeshService, Kind::MeshIdentity]) {
        for resource in planner.list(kind) {
            let wanted = match kind {
                Kind::MeshService => resource
                    .view::<MeshService>()
                    .and_then(|it| Some(&it.selector.dataplane_labels.as_ref()?.match_labels)),
                Kind::MeshIdentity => resource
                    .view::<MeshIdentity>()
                    .and_then(|it| Some(&it.selector.as_ref()?.dataplane.as_ref()?.match_labels)),
                _ => resource
                    .view::<PolicySpec>()
                    .map(|it| &it.target_ref.labels),
            };
            let Some(wanted) = wanted.filter(|labels| !labels.is_empty()) else {
                continue;
            };
            let [before, after] = [&planner.original, &planner.world].map(|world| {
                world
                    .dataplanes_with_labels(planner.mesh_name, wanted)
                    .count()
            });
            if before != after {
                planner.obstacle(
                    &resource.key,
                    "it would select more proxies once their tags are labels too. Narrow its \
                     labels, or give them to those proxies yourself",
                );
            }
        }
    }
}

pub(super) fn add(planner: &mut Planner<'_>) -> ServiceLabels {
    let workloads = name_workloads(planner);
    let world = planner.world.clone();
    for (proxy, dataplane) in proxies(&world).filter(|it| it.0.kubernetes_uid().is_none()) {
        let mut labels = Labels::clone(&proxy.labels);
        if let Some(workload) = workloads.get(proxy.name()) {
            labels.insert(WORKLOAD.to_owned(), workload.clone());
        }
        copy_tags(dataplane, &mut labels);
        let mut spec = proxy.spec.parsed();
        let written = items_mut(&mut spec, "/networking/inbound");
        for (written, inbound) in written.iter_mut().zip(&dataplane.networking.inbound) {
            if let Some(protocol) = inbound.protocol() {
                written["protocol"] = protocol.into();
            }
        }
        planner.update(&Resource::clone(proxy).with_labels(labels), &spec);
    }
    let labels = label_services(planner);
    check_selectors(planner);
    planner.commit("Give the proxies labels for their workloads and tags");
    let mut names = permissions::telling_names(planner);
    names.extend([TAG_SERVICE, ZONE, WORKLOAD, NAMESPACE, SERVICE_ACCOUNT].map(str::to_owned));
    names.extend(labels.0.values().flat_map(Tags::keys).cloned());
    let profiles = proxies(&planner.world)
        .map(|(proxy, spec)| profile(&names, proxy, spec))
        .collect();
    planner
        .invariants
        .push(Condition::ProxiesArePlanned { names, profiles });
    labels
}
