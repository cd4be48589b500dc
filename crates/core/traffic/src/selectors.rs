//! Chooses the `targetRef` with which a permission selects one port of a service.
//!
//! It must also select the service's later instances, and no port of another service. So it never
//! names a Dataplane if a label or the service's tag can do.

use crate::directory::{Directory, Proxy, inbounds};
use ikada_model::{
    Kind, Labels, MeshService, Resource,
    dataplane::Inbound,
    labels::{DISPLAY_NAME, NAMESPACE, TAG_SERVICE, WORKLOAD, ZONE},
    mesh_service::SelectorRule,
};
use ikada_policy::deadline;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The labels that usually tell the proxies of one service from others.
const SERVICE_LABELS: [&str; 3] = [WORKLOAD, "app.kubernetes.io/name", "app"];

/// Selects the inbounds of one port of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    /// The service, and its port if it has several, for the name of a policy.
    pub name: String,
    /// The policy's `targetRef`.
    pub target: Value,
}

impl Selector {
    /// No label sets the service's proxies apart, so it selects all the service's ports by their
    /// tag. That form is deprecated.
    pub fn is_by_tag(&self) -> bool {
        self.target["kind"] == "MeshSubset"
    }

    /// The name or number of the port. It is `None` if the selected proxies have only one.
    pub fn section(&self) -> Option<&str> {
        self.target["sectionName"].as_str()
    }
}

/// The selector of each inbound of a mesh.
pub struct Selectors(Vec<Vec<Selector>>);

impl Selectors {
    /// Reads the proxies of a mesh.
    pub fn new(directory: &Directory) -> Selectors {
        Selectors::among(directory, |_| true)
    }

    /// The selectors of some proxies. [`Selectors::of`] must not be asked about others.
    pub fn among(directory: &Directory, is_wanted: impl Fn(&Proxy) -> bool) -> Selectors {
        let mut builder = SelectorBuilder {
            directory,
            instances: HashMap::new(),
            groups: BTreeMap::new(),
        };

        let mut all = vec![Vec::new(); directory.proxies.len()];
        for (proxy, selectors) in directory.proxies.iter().zip(&mut all) {
            if is_wanted(proxy) {
                deadline::check();
                for (inbound, node) in inbounds(&proxy.resource).iter().zip(&proxy.inbound_nodes) {
                    selectors.push(builder.selector(&proxy.resource, inbound, *node));
                }
            }
        }
        Selectors(all)
    }

    /// The selector of the inbound at this position of a proxy. It also selects later instances of
    /// the service, unless the proxy has neither a service tag nor a workload.
    pub fn of(&self, (proxy, position): (usize, usize)) -> &Selector {
        &self.0[proxy][position]
    }
}

/// The `kuma.io/service` values at each port of a proxy.
fn services_by_port(proxy: &Resource) -> BTreeMap<u32, BTreeSet<&str>> {
    let mut all = BTreeMap::<u32, BTreeSet<&str>>::new();
    for inbound in inbounds(proxy).iter().filter(|it| !it.is_placeholder()) {
        let services = all.entry(inbound.port).or_default();
        services.extend(inbound.service());
    }
    all
}

/// What the proxies with some labels offer.
#[derive(Default)]
struct ProxyGroup<'d> {
    size: usize,
    has_several_ports: bool,
    /// For each service, the number of proxies that offer it, and its ports' sections.
    services: BTreeMap<&'d str, (usize, BTreeSet<String>)>,
    /// The services that a section has at every proxy with that section.
    by_section: BTreeMap<String, BTreeSet<&'d str>>,
}

impl<'d> ProxyGroup<'d> {
    fn add(&mut self, proxy: &'d Resource) {
        let ports = services_by_port(proxy);
        self.size += 1;
        self.has_several_ports |= ports.len() > 1;

        for service in BTreeSet::from_iter(ports.values().flatten().copied()) {
            self.services.entry(service).or_default().0 += 1;
        }
        for inbound in inbounds(proxy) {
            let Some(services) = ports.get(&inbound.port) else {
                continue;
            };
            if let Some(service) = inbound.service() {
                let (_, sections) = self.services.entry(service).or_default();
                sections.insert(inbound.section());
            }
            self.by_section
                .entry(inbound.section())
                .and_modify(|common| common.retain(|it| services.contains(it)))
                .or_insert_with(|| services.clone());
        }
    }

    /// Whether these are exactly the service's proxies, and each of its sections means only it.
    fn matches_service(&self, service: &str, instances: usize) -> bool {
        let Some((offering, sections)) = self.services.get(service) else {
            return false;
        };
        let is_own = |section: &String| self.by_section[section].contains(service);

        *offering == self.size && *offering == instances && sections.iter().all(is_own)
    }
}

struct SelectorBuilder<'d> {
    directory: &'d Directory,
    /// The number of proxies that offer each `kuma.io/service`.
    instances: HashMap<String, usize>,
    groups: BTreeMap<Labels, ProxyGroup<'d>>,
}

impl<'d> SelectorBuilder<'d> {
    fn count_instances(&mut self, service: &str) -> usize {
        let Directory { world, mesh, .. } = self.directory;
        let is_offered = |it: &Inbound| !it.is_placeholder() && it.service() == Some(service);

        *self.instances.entry(service.to_owned()).or_insert_with(|| {
            let proxies = world.dataplanes_of_service(mesh, service);
            proxies
                .filter(|it| inbounds(it).iter().any(is_offered))
                .count()
        })
    }

    /// The proxies with a port that have these labels.
    fn group(&mut self, labels: &Labels) -> &ProxyGroup<'d> {
        let Directory { world, mesh, .. } = self.directory;

        self.groups.entry(labels.clone()).or_insert_with(|| {
            let mut group = ProxyGroup::default();
            for proxy in world.dataplanes_with_labels(mesh, labels) {
                if inbounds(proxy).iter().any(|it| !it.is_placeholder()) {
                    group.add(proxy);
                }
            }
            group
        })
    }

    /// The labels of a proxy by which the MeshService of a node selects it.
    fn labels_of_mesh_service(&self, proxy: &Resource, node: usize) -> Option<Labels> {
        let id = self.directory.nodes[node].resource.as_ref()?;
        let world = &self.directory.world;
        let service = world.find(Kind::MeshService, &id.mesh, &id.name)?;

        let mut labels = match service.view::<MeshService>()?.selector.rule() {
            SelectorRule::Tags(tags) => tags.clone(),
            SelectorRule::Labels(wanted) => wanted.match_labels.clone(),
            SelectorRule::Name(_) | SelectorRule::Nothing => return None,
        };
        labels.retain(|name, value| {
            ![ZONE, NAMESPACE].contains(&name.as_str()) && proxy.label(name) == Some(value.as_str())
        });
        (!labels.is_empty()).then_some(labels)
    }

    /// Labels that exactly the instances of the service have.
    ///
    /// Later instances are sure to have a label only if it names the service, or if the MeshService
    /// selects by it. A workload of another name may be one version, or a shared service account.
    fn labels_of_service(
        &mut self,
        proxy: &Resource,
        service: &str,
        node: usize,
    ) -> Option<Labels> {
        let instances = self.count_instances(service);
        let of_mesh_service = self.labels_of_mesh_service(proxy, node);

        let mut lasting = Vec::new();
        let mut likely = Vec::new();
        for name in SERVICE_LABELS {
            let Some(value) = proxy.label(name) else {
                continue;
            };
            let label = Labels::from([(name.to_owned(), value.to_owned())]);
            if value == service || of_mesh_service.iter().any(|it| it.contains_key(name)) {
                lasting.push(label);
            } else if name != WORKLOAD {
                likely.push(label);
            }
        }

        let candidates = lasting.into_iter().chain(of_mesh_service).chain(likely);
        candidates
            .map(|labels| in_namespace_of(proxy, labels))
            .find(|labels| self.group(labels).matches_service(service, instances))
    }

    fn selector(&mut self, proxy: &Resource, inbound: &Inbound, node: usize) -> Selector {
        let Some(service) = inbound.service() else {
            return self.selector_of_workload(proxy, inbound);
        };
        let Some(labels) = self.labels_of_service(proxy, service, node) else {
            return Selector {
                name: service.to_owned(),
                target: json!({"kind": "MeshSubset", "tags": {TAG_SERVICE: service}}),
            };
        };

        let group = self.group(&labels);
        let section = group.has_several_ports.then(|| inbound.section());
        let sections = group.services.get(service).map_or(0, |(_, all)| all.len());
        let name = match &section {
            Some(section) if sections > 1 => format!("{service}-{section}"),
            _ => service.to_owned(),
        };
        by_labels(name, &labels, section)
    }

    fn selector_of_workload(&mut self, proxy: &Resource, inbound: &Inbound) -> Selector {
        let (label, value) = match proxy.label(WORKLOAD) {
            Some(workload) => (WORKLOAD, workload),
            None => (DISPLAY_NAME, proxy.display_name()),
        };
        let labels = Labels::from([(label.to_owned(), value.to_owned())]);
        let labels = in_namespace_of(proxy, labels);

        let has_several_ports = self.group(&labels).has_several_ports;
        let section = has_several_ports.then(|| inbound.section());
        let parts = [value, proxy.namespace(), section.as_deref().unwrap_or("")];
        let name = Vec::from_iter(parts.into_iter().filter(|it| !it.is_empty())).join("-");
        by_labels(name, &labels, section)
    }
}

fn in_namespace_of(proxy: &Resource, mut labels: Labels) -> Labels {
    if !proxy.namespace().is_empty() {
        labels.insert(NAMESPACE.to_owned(), proxy.namespace().to_owned());
    }
    labels
}

fn by_labels(name: String, labels: &Labels, section: Option<String>) -> Selector {
    let mut target = json!({"kind": "Dataplane", "labels": labels});
    if let Some(section) = section {
        target["sectionName"] = section.into();
    }
    Selector { name, target }
}
