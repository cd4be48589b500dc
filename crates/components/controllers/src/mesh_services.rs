//! Generation of MeshServices from dataplanes, and their status.
//!
//! A function of the world: what has to be written so that the MeshServices of one mesh are as they
//! should be.

pub(crate) mod custom_selectors;
mod grouping;
pub(crate) mod scope;
#[cfg(test)]
mod tests;

use super::{
    Touched,
    effort::Effort,
    hostnames::{self, NameRequest, Names},
    kubernetes, synced_services,
    vips::Allocator,
    workloads::workload_of,
};
use grouping::Grouping;
use ikada_metrics::Component;
use ikada_model::{
    Dataplane, DataplaneInsight, Json, Key, Kind, Labels, Mesh, MeshService, Resource, Timestamp,
    dataplane::Inbound,
    kinds::mesh_identity::MeshIdentity,
    labels::{self, TAG_SERVICE},
    mesh::MeshServicesMode,
    mesh_service::{Identity, Port, Selector, TargetPort},
};
use ikada_policy::{
    budget,
    derived::Problem,
    identity::{Selected, has_identities, names_of, selected_identity},
};
use ikada_world::{Expect, Op, Put, World};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

/// Value of `kuma.io/managed-by` on what is generated here.
const MANAGED_BY: &str = "meshservice-generator";
/// Inbound port that stands for "no port".
pub const NO_PORT: u32 = 49151;

/// A Dataplane with more inbounds gives a MeshService one of its identities and not all. Otherwise
/// each of its services would list all the others, and one Dataplane would take gigabytes. One is
/// enough, because the certificate has them all.
const MAX_INBOUNDS_NAMED: usize = 128;

/// What the functions here need beside the world.
pub struct Context<'a> {
    /// Own zone.
    pub zone: &'a str,
    /// Now.
    pub now: Timestamp,
    /// How long an empty MeshService stays.
    pub grace: Duration,
    /// A service is the label `kuma.io/workload` of Dataplanes, not a tag of their inbounds.
    pub by_workload: bool,
    /// The MeshServices that a partial plan must read besides the touched ones.
    pub custom_selectors: &'a [Arc<str>],
}

/// What has to be written, and when to look again even if nothing changes (end of a grace period).
#[derive(Debug, Default)]
pub struct Plan {
    /// Operations of one command.
    pub ops: Vec<Op>,
    /// When the controller must run again.
    pub next: Option<Timestamp>,
    /// Lines for the log, once each.
    pub notes: Vec<String>,
    /// What could not be derived.
    pub problems: Vec<Problem>,
    /// The whole mesh was looked at: there is no other time.
    pub whole: bool,
    /// What making the plan took.
    pub effort: Effort,
}

/// Of this zone.
pub fn is_local(r: &Resource, zone: &str) -> bool {
    (r.zone().is_empty() || r.zone() == zone) && r.label(labels::ORIGIN) != Some("global")
}

/// Whether [`plan`] has written this MeshService with its status.
pub fn is_generated_here(service: &Resource) -> bool {
    service.label(labels::MANAGED_BY) == Some(MANAGED_BY)
        && service.label(labels::ORIGIN) == Some("zone")
        && !service.status.is_empty()
}

/// RFC 1035 label of at most 63 characters.
fn is_dns_label(s: &str) -> bool {
    s.len() <= 63
        && s.starts_with(|c: char| c.is_ascii_lowercase())
        && !s.ends_with('-')
        && s.bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
}

fn port_of(inbound: &Inbound) -> Port {
    Port {
        name: inbound.section(),
        port: inbound.port,
        target_port: Some(TargetPort::Number(inbound.port)),
        app_protocol: inbound
            .protocol()
            .filter(|p| !p.is_empty())
            .unwrap_or("tcp")
            .to_owned(),
    }
}

/// Ports of each service that local dataplanes offer, one entry per dataplane in order of creation,
/// then name.
fn offers<'a>(
    dataplanes: &[&'a Arc<Resource>],
    grouping: Grouping,
    notes: &mut Vec<String>,
) -> BTreeMap<String, Vec<(&'a Resource, Vec<Port>)>> {
    let mut by_service: BTreeMap<String, Vec<(&Resource, Vec<Port>)>> = BTreeMap::new();
    // The MeshServices of Pods come from their Services.
    for r in dataplanes.iter().filter(|r| r.kubernetes_uid().is_none()) {
        let Some(dp) = r.view::<Dataplane>() else {
            continue;
        };
        let mut mine: BTreeMap<&str, Vec<Port>> = BTreeMap::new();
        for inbound in dp.networking.inbound.iter().filter(|i| i.port != NO_PORT) {
            let service = grouping.service(r, inbound);
            if let Some(service) = service.filter(|s| !s.is_empty()) {
                mine.entry(service).or_default().push(port_of(inbound));
            }
        }
        for (service, ports) in mine {
            if is_dns_label(service) {
                by_service
                    .entry(service.to_owned())
                    .or_default()
                    .push((&***r, ports));
            } else {
                notes.push(format!(
                    "no MeshService is generated for service {service:?} of dataplane {:?}: not a \
                     valid RFC 1035 label",
                    r.name()
                ));
            }
        }
    }
    by_service
}

fn takes_port(port: &Port, inbound: &Inbound) -> bool {
    match &port.target_port {
        Some(TargetPort::Number(n)) => inbound.port == *n,
        Some(TargetPort::Name(n)) => inbound.name == *n,
        None => false,
    }
}

/// Facts about the dataplanes behind a service.
#[derive(Default)]
struct Members {
    total: u32,
    connected: u32,
    healthy: u32,
    with_certificate: u32,
    /// Whom certificates of the mesh's CA name.
    identities: BTreeSet<String>,
    /// What MeshIdentities call them, and called them when they got the certificates that they
    /// have.
    spiffe_ids: BTreeSet<String>,
}

/// All that controllers read of a DataplaneInsight.
#[derive(Debug, Default, PartialEq)]
pub struct ProxyFacts<'r> {
    /// The proxy is online.
    pub online: bool,
    /// Who issued its certificate; empty = it has none.
    pub issuer: &'r str,
    /// Whose certificates it accepts.
    accepts: &'r [Box<str>],
    /// What a MeshIdentity calls it in its certificate.
    spiffe_id: Option<&'r str>,
    /// Which terms of MeshIdentities it knows.
    notices: &'r [Box<str>],
}

/// Reads them.
pub fn proxy_facts(insight: &Resource) -> ProxyFacts<'_> {
    let Some(insight) = insight.view::<DataplaneInsight>() else {
        return ProxyFacts::default();
    };
    let online = insight.is_online();
    insight.mtls.as_ref().map_or(
        ProxyFacts {
            online,
            ..Default::default()
        },
        |m| ProxyFacts {
            online,
            issuer: &m.issued_backend,
            accepts: &m.supported_backends,
            spiffe_id: m.spiffe_id.as_deref(),
            notices: &m.notices,
        },
    )
}

fn members(
    world: &World,
    zone: &str,
    (mesh, of_mesh): (&str, &Mesh),
    spec: &MeshService,
    dataplanes: &[&Arc<Resource>],
) -> Members {
    let mut m = Members::default();
    let identities = has_identities(of_mesh);
    let found = indexed(world, mesh, &spec.selector);
    let others = if found.is_some() { &[][..] } else { dataplanes };
    let of_service = found.into_iter().flatten().filter(|r| is_local(r, zone));
    let selector = &spec.selector;
    let compared = selector
        .dataplane_tags
        .as_ref()
        .or(selector.dataplane_labels.as_ref().map(|l| &l.match_labels))
        .map_or(0, BTreeMap::len);
    // Each MeshIdentity is parsed for each Dataplane.
    let of_identities = world
        .list_in(Kind::MeshIdentity, mesh)
        .filter(|_| identities)
        .map(|r| 64 + r.status.text().len() / 16)
        .sum();
    for r in of_service.chain(others.iter().copied()) {
        let Some(dp) = r.view::<Dataplane>() else {
            continue;
        };
        budget::steps(1 + dp.networking.inbound.len() * (1 + compared / 8));
        let Some(inbounds) = spec.selector.inbounds(r).filter(|all| !all.is_empty()) else {
            continue;
        };
        m.total += 1;
        budget::steps(16 + inbounds.len() * spec.ports.len() / 4);
        match inbounds
            .iter()
            .find_map(|i| i.service())
            .filter(|_| dp.networking.inbound.len() > MAX_INBOUNDS_NAMED)
        {
            Some(service) => m.identities.extend([service.to_owned()]),
            None => {
                budget::steps(
                    dp.networking
                        .inbound
                        .iter()
                        .map(|i| budget::weight_of_tags(&i.tags) / 8)
                        .sum(),
                );
                m.identities.extend(dp.identities(&r.labels));
            }
        }
        if identities {
            budget::for_kind(Kind::MeshIdentity, || {
                budget::steps(of_identities);
                for id in names_of(world, r, zone)
                    .filter(|id| !m.spiffe_ids.contains(id))
                    .collect::<Vec<_>>()
                {
                    budget::bytes(64 + id.len());
                    m.spiffe_ids.insert(id);
                }
            });
        }
        let by_identity = identities && !of_mesh.mtls_enabled();
        if by_identity
            && let Selected::Identity(identity, terms) =
                selected_identity(world, of_mesh, r, zone, true)
        {
            // Its inbounds take nothing but TLS, whether or not it is there.
            m.with_certificate += u32::from(terms.spec.spiffe_id(identity, r, zone).is_ok());
        }
        if spec
            .ports
            .iter()
            .all(|p| inbounds.iter().any(|i| takes_port(p, i) && i.is_healthy()))
        {
            m.healthy += 1;
        }
        if let Some(insight) = world.find(Kind::DataplaneInsight, r.mesh(), r.name()) {
            let facts = proxy_facts(insight);
            m.connected += u32::from(facts.online);
            m.with_certificate += u32::from(!by_identity && !facts.issuer.is_empty());
            m.spiffe_ids.extend(facts.spiffe_id.map(str::to_owned));
        }
    }
    m
}

/// Whether all proxies of a service are known to accept mTLS. It never goes back while there are
/// certificates, of the mesh's CA or of identities.
fn tls_status(certificates: bool, before: &Value, m: &Members) -> &'static str {
    let was_ready = before.pointer("/tls/status").and_then(Value::as_str) == Some("Ready");
    if certificates && (was_ready || (m.total > 0 && m.with_certificate == m.total)) {
        "Ready"
    } else {
        "NotReady"
    }
}

/// Labels of a generated MeshService; those that somebody else added stay.
fn generated_labels(
    mesh: &str,
    name: &str,
    zone: &str,
    existing: Option<&Arc<Resource>>,
) -> Labels {
    let mut all = existing.map(|r| r.labels.clone()).unwrap_or_default();
    for (k, v) in [
        (labels::MESH, mesh),
        (labels::DISPLAY_NAME, name),
        (labels::MANAGED_BY, MANAGED_BY),
        (labels::ENV, "universal"),
        (labels::ZONE, zone),
        (labels::ORIGIN, "zone"),
    ] {
        all.insert(k.to_owned(), v.to_owned());
    }
    all.remove(labels::GRACE_PERIOD);
    all
}

/// What a MeshService should be.
struct Wanted {
    name: String,
    labels: Labels,
    spec: MeshService,
    existing: Option<Arc<Resource>>,
}

impl Wanted {
    /// The host names that it asks for.
    fn name_request(
        &self,
        mesh: &str,
        generators: &[&Arc<Resource>],
        now: Timestamp,
    ) -> NameRequest {
        let key = Key::new(Kind::MeshService, mesh, &self.name);
        let service = Resource::new(key, Json::default());
        let since = self
            .existing
            .as_ref()
            .map_or(now, |stored| stored.creation_time);
        NameRequest::new(generators, &service, &self.labels, since)
    }

    /// The stored one, if it is derived from a Kubernetes Service.
    fn derived(&self) -> Option<&Resource> {
        self.existing
            .as_deref()
            .filter(|r| r.is_derived_from_kubernetes())
    }
}

/// The service that a selector names: its dataplanes are found without reading the others.
fn service_of(selector: &Selector) -> Option<&String> {
    selector
        .dataplane_tags
        .as_ref()
        .and_then(|tags| tags.get(TAG_SERVICE))
}

/// The workload that a selector by labels names.
fn workload_in(selector: &Selector) -> Option<&String> {
    let is_by_labels = selector.dataplane_tags.is_none() && selector.dataplane_ref.is_none();
    let wanted = &selector.dataplane_labels.as_ref()?.match_labels;
    wanted
        .get(labels::WORKLOAD)
        .filter(|name| is_by_labels && !name.is_empty())
}

/// The Dataplanes that a selector may select, if they can be found without reading the others.
fn indexed<'w>(
    world: &'w World,
    mesh: &str,
    selector: &Selector,
) -> Option<Vec<&'w Arc<Resource>>> {
    if let Some(service) = service_of(selector) {
        return Some(world.dataplanes_of_service(mesh, service).collect());
    }
    let wanted = match (
        &selector.dataplane_tags,
        &selector.dataplane_ref,
        &selector.dataplane_labels,
    ) {
        (Some(tags), ..) => tags,
        (None, Some(named), _) => {
            return Some(Vec::from_iter(world.find(
                Kind::Dataplane,
                mesh,
                &named.name,
            )));
        }
        (None, None, labels) => &labels.as_ref()?.match_labels,
    };
    if workload_in(selector).is_some() && !wanted.contains_key(labels::NAMESPACE) {
        return Some(world.dataplane_candidates(mesh, wanted).collect());
    }
    Some(
        world
            .dataplanes_with_tag(mesh, world.rarest_tag(mesh, wanted)?)
            .collect(),
    )
}

/// The MeshServices that a change of the services in `part` may affect, ordered by name.
fn services_to_read<'w>(
    world: &'w World,
    mesh: &str,
    part: Option<&BTreeSet<String>>,
    cx: &Context<'_>,
) -> Vec<&'w Arc<Resource>> {
    let Some(part) = part else {
        return world.list_in(Kind::MeshService, mesh).collect();
    };

    let mut names: BTreeSet<&str> = part.iter().map(String::as_str).collect();
    names.extend(cx.custom_selectors.iter().map(|name| &**name));
    names
        .into_iter()
        .filter_map(|name| world.find(Kind::MeshService, mesh, name))
        .collect()
}

/// What has to be written for the MeshServices of one mesh. Of a part only that is looked at, if
/// nothing else depends on it.
pub fn plan(
    world: &World,
    mesh: &str,
    part: &Touched,
    cx: &Context<'_>,
    vips: &mut Allocator,
) -> Plan {
    let mut plan = Plan {
        whole: true,
        ..Plan::default()
    };
    let Some(mesh_resource) = world.mesh(mesh) else {
        return plan;
    };
    let Some(mesh_spec) = mesh_resource.view::<Mesh>() else {
        return plan;
    };
    let disabled = mesh_spec.mesh_services.mode == MeshServicesMode::Disabled;
    if disabled && world.list_in(Kind::MeshService, mesh).next().is_none() {
        return plan;
    }
    let grouping = Grouping::of(mesh_spec, cx.by_workload);
    let part = match part {
        Touched::Services(services)
            if !disabled
                && grouping != Grouping::Workloads
                && scope::may_stand_alone(world, mesh, cx.zone, grouping, services) =>
        {
            Some(services)
        }
        _ => None,
    };
    plan.whole = part.is_none();
    // A change of a Dataplane names the MeshServices of the Kubernetes Services that select it.
    let looked_at = |r: &Resource, spec: &MeshService| {
        part.is_none_or(|p| {
            p.contains(r.name())
                || !r.is_derived_from_kubernetes()
                    && grouping
                        .touched_name(&spec.selector)
                        .is_none_or(|s| p.contains(s))
        })
    };
    // One that was made under an earlier name of the zone is taken over when its instances are
    // back.
    let has_instances = |name: &str| {
        grouping
            .candidates(world, mesh, name)
            .any(|d| is_local(d, cx.zone))
    };
    let is_inherited = |r: &Resource| !synced_services::is_synced(r) && has_instances(r.name());
    let services = services_to_read(world, mesh, part, cx)
        .into_iter()
        .filter(|r| is_local(r, cx.zone) || is_inherited(r));
    let services: Vec<_> = services
        .filter_map(|r| Some((r, r.view::<MeshService>()?)))
        .filter(|(r, spec)| looked_at(r, spec))
        .collect();
    let mut dataplanes: Vec<_> = match part {
        Some(part)
            if services.iter().all(|(r, spec)| {
                grouping.touched_name(&spec.selector).is_some() || r.is_derived_from_kubernetes()
            }) =>
        {
            let mut of_part: Vec<_> = part
                .iter()
                .flat_map(|s| grouping.candidates(world, mesh, s))
                .collect();
            of_part.sort_by_key(|r| &r.key);
            of_part.dedup_by_key(|r| &r.key);
            of_part
        }
        _ => world.list_in(Kind::Dataplane, mesh).collect(),
    };
    dataplanes.retain(|r| is_local(r, cx.zone));
    dataplanes.sort_by_key(|r| (r.creation_time, r.key.name.clone()));

    let mut offered = if disabled {
        BTreeMap::new()
    } else {
        offers(&dataplanes, grouping, &mut plan.notes)
    };
    offered.retain(|service, _| part.is_none_or(|p| p.contains(service)));
    let mut wanted: Vec<Wanted> = Vec::new();
    for (existing, spec) in services {
        let ours = existing.label(labels::MANAGED_BY) == Some(MANAGED_BY);
        // One that was made of tags stays so while it has instances that no workload would find.
        let mut tagged = service_of(&spec.selector)
            .into_iter()
            .flat_map(|s| world.dataplanes_of_service(mesh, s));
        let stays = ours
            && cx.by_workload
            && !disabled
            && tagged.any(|d| is_local(d, cx.zone) && workload_of(d).is_none());
        if stays {
            offered.remove(existing.name());
            plan.notes.push(format!(
                "MeshService {:?} still selects by tags: give its dataplanes the label {}",
                existing.name(),
                labels::WORKLOAD
            ));
        }
        if !ours || stays || offered.contains_key(existing.name()) {
            let labels = if ours {
                generated_labels(mesh, existing.name(), cx.zone, Some(existing))
            } else {
                existing.labels.clone()
            };
            wanted.push(Wanted {
                name: existing.name().to_owned(),
                labels,
                spec: spec.clone(),
                existing: Some(existing.clone()),
            });
        } else if let Some(w) = retire(existing, spec, mesh_spec, cx, &mut plan) {
            wanted.push(w);
        }
    }
    let positions: BTreeMap<String, usize> = wanted
        .iter()
        .enumerate()
        .map(|(position, w)| (w.name.clone(), position))
        .collect();
    for (service, ports) in &offered {
        budget::for_kind(Kind::Dataplane, || budget::bytes(2048));
        let known = positions.get(service).copied();
        let stored = known.and_then(|i| wanted.get(i)).map(|w| {
            (
                w.spec.ports.clone(),
                w.labels.get(labels::MANAGED_BY).map(String::as_str) == Some(MANAGED_BY),
            )
        });
        if stored.as_ref().is_some_and(|(_, ours)| !ours) {
            continue;
        }
        let keep = stored
            .map(|(p, _)| p)
            .filter(|p| ports.iter().any(|(_, offer)| offer == p));
        let Some(chosen) = keep.or_else(|| ports.first().map(|(_, p)| p.clone())) else {
            continue;
        };
        for (dataplane, _) in ports.iter().filter(|(_, p)| *p != chosen) {
            let dataplane = dataplane.name();
            plan.notes.push(format!(
                "dataplane {dataplane:?} offers service {service:?} with other ports than its \
                 MeshService; they are not reachable"
            ));
        }
        let instances: Vec<&Resource> = ports.iter().map(|(instance, _)| *instance).collect();
        let selector = grouping.selector(world, mesh, service, &instances, &mut plan.notes);
        match known.and_then(|i| wanted.get_mut(i)) {
            Some(w) => {
                w.spec.ports = chosen;
                w.spec.selector = selector;
            }
            None => wanted.push(Wanted {
                name: service.clone(),
                labels: generated_labels(mesh, service, cx.zone, None),
                spec: MeshService {
                    ports: chosen,
                    selector,
                    ..MeshService::default()
                },
                existing: None,
            }),
        }
    }
    if part.is_some()
        && (!plan.ops.is_empty() || scope::may_rename_others(world, mesh, &wanted, cx.now))
    {
        return self::plan(world, mesh, &Touched::Whole, cx, vips);
    }
    // Age decides who gets a host name and the lower address.
    wanted.sort_by_key(|w| {
        (
            w.existing.as_ref().map_or(cx.now, |r| r.creation_time),
            w.name.clone(),
        )
    });
    write(
        world,
        (cx.zone, cx.now),
        (mesh_resource, mesh_spec),
        &dataplanes,
        wanted,
        vips,
        &mut plan,
    );
    plan
}

/// A generated MeshService without dataplanes: marked, and deleted when its grace period is over or
/// the mesh wants none.
fn retire(
    existing: &Arc<Resource>,
    spec: &MeshService,
    mesh: &Mesh,
    cx: &Context<'_>,
    plan: &mut Plan,
) -> Option<Wanted> {
    let mut labels_ = existing.labels.clone();
    if mesh.mesh_services.mode != MeshServicesMode::Disabled {
        let since = existing
            .label(labels::GRACE_PERIOD)
            .and_then(|t| Timestamp::parse(t).ok())
            // A period that a wrong clock has begun in the future begins again.
            .filter(|since| *since <= cx.now);
        let start = since.unwrap_or(cx.now);
        let grace = i64::try_from(cx.grace.as_nanos()).unwrap_or(i64::MAX);
        let end = Timestamp(start.0.saturating_add(grace));
        if end > cx.now {
            plan.next = Some(plan.next.map_or(end, |n| n.min(end)));
            if since.is_none() {
                let seconds = Timestamp(cx.now.0 - cx.now.0.rem_euclid(1_000_000_000));
                labels_.insert(labels::GRACE_PERIOD.to_owned(), seconds.to_string());
            }
            return Some(Wanted {
                name: existing.name().to_owned(),
                labels: labels_,
                spec: spec.clone(),
                existing: Some(existing.clone()),
            });
        }
    }
    plan.ops.push(Op::Delete {
        key: existing.key.clone(),
        expect: Expect::Version(existing.version),
    });
    None
}

fn write(
    world: &World,
    (zone, now): (&str, Timestamp),
    (mesh_resource, mesh): (&Arc<Resource>, &Mesh),
    dataplanes: &[&Arc<Resource>],
    wanted: Vec<Wanted>,
    vips: &mut Allocator,
    plan: &mut Plan,
) {
    let mut identities = world
        .list_in(Kind::MeshIdentity, mesh_resource.name())
        .filter_map(|r| r.view::<MeshIdentity>());
    let certificates =
        mesh.mtls_enabled() || (has_identities(mesh) && identities.any(|i| i.provider.is_some()));
    let is_whole = plan.whole;
    let gets_names = |service: &Wanted| is_whole || service.existing.is_none();
    let has_names = is_whole || wanted.iter().any(gets_names);
    let generators = if has_names {
        hostnames::generators(world)
    } else {
        Vec::new()
    };
    let for_kubernetes: Vec<_> = generators
        .iter()
        .copied()
        .filter(|g| !kubernetes::UNIVERSAL_GENERATORS.contains(&g.display_name()))
        .collect();
    let mut names = Names::default();
    if has_names {
        let began = Instant::now();
        for w in wanted.iter().filter(|service| gets_names(service)) {
            // A user of one namespace must not get the host name of a machine's service.
            let is_of_kubernetes = w
                .existing
                .as_ref()
                .is_some_and(|r| r.kubernetes_uid().is_some());
            let generators = if is_of_kubernetes {
                &for_kubernetes
            } else {
                &generators
            };
            let request = w.name_request(mesh_resource.name(), generators, now);
            names.set(&w.name.as_str().into(), Some(request));
        }
        let synced = || {
            let all = is_whole.then(|| synced_services::of_mesh(world, mesh_resource.name()));
            all.into_iter().flatten()
        };
        for r in synced() {
            names.set(
                &r.key.name,
                Some(NameRequest::new(&generators, r, &r.labels, r.creation_time)),
            );
        }
        plan.effort.add(Component::HostnameGenerator, began);
        plan.ops.extend(
            synced().filter_map(|r| synced_services::plan(r, &names, vips, &mut plan.notes)),
        );
    }
    for mut w in wanted {
        let members = budget::for_kind(Kind::MeshService, || {
            let of_mesh = (mesh_resource.name(), mesh);
            let mut selected = members(world, zone, of_mesh, &w.spec, dataplanes);
            if let Some(pods) = w.derived().and_then(kubernetes::switching_pods) {
                let switching = members(world, zone, of_mesh, &pods, &[]);
                selected.identities.extend(switching.identities);
                selected.spiffe_ids.extend(switching.spiffe_ids);
            }
            selected
        });
        // Nobody is accepted for a service without identities. While it has no instances it keeps
        // those it had: the next ones most likely are the same, and clients see them before this is
        // written anew.
        if members.total > 0 {
            // They are held as text, parsed and typed.
            budget::for_kind(Kind::MeshService, || {
                budget::bytes(
                    members
                        .identities
                        .iter()
                        .chain(&members.spiffe_ids)
                        .map(|id| 256 + 3 * id.len())
                        .sum(),
                )
            });
            let of = |kind: &str, values: &BTreeSet<String>| {
                values
                    .iter()
                    .map(|v| Identity {
                        kind: kind.into(),
                        value: v.clone(),
                    })
                    .collect::<Vec<_>>()
            };
            w.spec.identities = [
                of("ServiceTag", &members.identities),
                of("SpiffeID", &members.spiffe_ids),
            ]
            .concat();
        }
        // Only the mesh's own CA issues such names, and Kuma 3.0 cannot read them.
        if mesh.is_v3() && !mesh.mtls_enabled() {
            w.spec
                .identities
                .retain(|identity| identity.kind != "ServiceTag");
        }
        w.spec.state = if members.healthy > 0 {
            "Available"
        } else {
            "Unavailable"
        }
        .to_owned();
        let key = Key::new(Kind::MeshService, mesh_resource.name(), &w.name);
        let before = w
            .existing
            .as_ref()
            .map(|r| r.status.parsed())
            .unwrap_or(Value::Null);

        let (addresses, conditions) = if gets_names(&w) {
            let (mut addresses, conditions) = names.status(Kind::MeshService, &w.name);
            addresses.extend(
                w.derived()
                    .and_then(|service| kubernetes::address(service, &w.spec)),
            );
            (json!(addresses), json!(conditions))
        } else {
            // No generator sees other labels, and the host names of the others are the same.
            let stored = |field: &str| before.get(field).cloned().unwrap_or_else(|| json!([]));
            (stored("addresses"), stored("hostnameGenerators"))
        };
        let mut status = serde_json::Map::new();
        let own_vip = |vips: &mut Allocator| {
            before
                .pointer("/vips/0/ip")
                .and_then(Value::as_str)
                .map(str::to_owned)
                .or_else(|| vips.allocate(&key))
        };
        match if w.derived().is_some() {
            before.get("vips").cloned()
        } else {
            own_vip(vips).map(|ip| json!([{ "ip": ip }]))
        } {
            Some(list) => drop(status.insert("vips".into(), list)),
            None if vips.is_empty() || w.derived().is_some() => {}
            None => plan.notes.push(format!(
                "no virtual IP is left for MeshService {:?} in mesh {:?}: widen \
                 ipam.meshService.cidr",
                w.name,
                mesh_resource.name()
            )),
        }
        for (field, list) in [("addresses", addresses), ("hostnameGenerators", conditions)] {
            if list.as_array().is_some_and(|l| !l.is_empty()) {
                status.insert(field.into(), list);
            }
        }
        status.insert(
            "tls".into(),
            json!({"status": tls_status(certificates, &before, &members)}),
        );

        let Ok(spec) = serde_json::to_value(&w.spec) else {
            continue;
        };
        let spec = Json::from_value(&spec);
        let status = Json::from_value(&Value::Object(status));
        let same = w
            .existing
            .as_ref()
            .is_some_and(|r| r.spec == spec && r.labels == w.labels && r.status == status);
        if !same {
            plan.ops.push(Op::Put(Put {
                status: Some(status),
                owner: Some(mesh_resource.key.clone()),
                expect: w
                    .existing
                    .as_ref()
                    .map_or(Expect::Absent, |r| Expect::Version(r.version)),
                ..Put::new(key.clone(), w.labels, spec)
            }));
        }
        let counts = [
            ("connected", members.connected),
            ("healthy", members.healthy),
            ("total", members.total),
        ];
        let counts = Json::from_value(&json!({
            "dataplaneProxies": counts.into_iter().filter(|(_, n)| *n > 0).collect::<Value>(),
        }));
        if world.status_overlay(&key) != Some(&counts) {
            plan.ops.push(Op::Status {
                key,
                status: counts,
            });
        }
    }
}

/// Whether a change of this kind can change what [`plan`] or that of identities returns.
pub fn is_input(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Mesh
            | Kind::Dataplane
            | Kind::DataplaneInsight
            | Kind::MeshService
            | Kind::HostnameGenerator
            | Kind::MeshIdentity
            | Kind::MeshTrust
            | Kind::Secret
    )
}
