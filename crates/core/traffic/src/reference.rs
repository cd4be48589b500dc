//! How a user names a service to `why`, `why --send` and `top`.
//!
//! A [`ServiceReference`] is written as `[KIND/][ZONE/]NAME`, or as an id of the service map.
//! [`ServiceAliases`] knows the other names of a service, such as its host names.

use crate::destinations::Destination;
use ikada_model::{
    Json, JsonExt, Kind, Kri, Resource, hostname,
    labels::{DISPLAY_NAME, ORIGIN, TAG_SERVICE},
};
use ikada_policy::legacy::addresses::{HOST, NAME, Table};
use ikada_world::World;
use std::{fmt, sync::Arc};

/// The kinds of service resources, each with its field in the selector of a HostnameGenerator.
const KINDS: [(Kind, &str); 3] = [
    (Kind::MeshService, "meshService"),
    (Kind::MeshMultiZoneService, "meshMultiZoneService"),
    (Kind::MeshExternalService, "meshExternalService"),
];
/// What can follow `NAME.NAMESPACE` in the host name of a Kubernetes Service.
const KUBERNETES_SUFFIXES: [&str; 3] = [".svc", ".svc.cluster.local", ".svc.mesh.local"];
/// The most HostnameGenerators that a global evaluates for one host name.
const MAX_GENERATORS: usize = 16;

/// Which kind of service a reference means.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceKind {
    /// Any kind.
    Any,
    /// What runs in one zone: a MeshService, or the `kuma.io/service` of its name.
    Zonal,
    /// A `kuma.io/service`, of Dataplanes or of an ExternalService.
    Tag,
    /// A MeshService, MeshMultiZoneService or MeshExternalService.
    Resource(Kind),
}

/// Selects services. A part that is `None` matches any value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceReference {
    /// The kind of the service.
    pub kind: ServiceKind,
    /// It is empty for a resource that belongs to no zone.
    pub zone: Option<String>,
    /// It is empty for a resource outside of Kubernetes.
    pub namespace: Option<String>,
    /// The display name or the tag. In a reference that was only parsed, it may be an alias.
    pub name: String,
}

fn parse_kind(text: &str) -> Option<ServiceKind> {
    let (kind, _) = KINDS
        .into_iter()
        .find(|(kind, _)| kind.name().eq_ignore_ascii_case(text))?;
    Some(ServiceKind::Resource(kind))
}

/// Returns the kind, the zone and the name of a text that has more than a name.
fn split_qualified(text: &str) -> Option<(ServiceKind, Option<&str>, &str)> {
    let multi_zone = ServiceKind::Resource(Kind::MeshMultiZoneService);
    let external = ServiceKind::Resource(Kind::MeshExternalService);

    Some(match Vec::from_iter(text.splitn(3, '/'))[..] {
        ["service" | "external-tag", "", name] => (ServiceKind::Tag, None, name),
        ["service", zone, name] => (ServiceKind::Zonal, Some(zone), name),
        ["multi-zone", "", name] => (multi_zone, None, name),
        ["external", zone, name] => (external, Some(zone), name),
        [first, second, name] => match parse_kind(first) {
            Some(kind) => (kind, Some(second), name),
            None => (parse_kind(second)?, Some(first), name),
        },
        [first, name] => match parse_kind(first) {
            Some(kind) => (kind, None, name),
            None => (ServiceKind::Zonal, Some(first), name),
        },
        _ => return None,
    })
}

impl ServiceReference {
    /// A text of no known form is taken as a name.
    pub fn parse(text: &str) -> ServiceReference {
        let (kind, zone, name) = split_qualified(text).unwrap_or((ServiceKind::Any, None, text));
        ServiceReference {
            kind,
            zone: zone.map(str::to_owned),
            namespace: None,
            name: name.to_owned(),
        }
    }

    /// Selects only this resource.
    pub fn of_resource(kri: &Kri) -> ServiceReference {
        ServiceReference {
            kind: ServiceKind::Resource(kri.kind),
            zone: Some(kri.zone.clone()),
            namespace: Some(kri.namespace.clone()),
            name: kri.name.clone(),
        }
    }

    /// Selects only this `kuma.io/service`.
    pub fn of_tag(name: &str) -> ServiceReference {
        ServiceReference {
            kind: ServiceKind::Tag,
            zone: None,
            namespace: None,
            name: name.to_owned(),
        }
    }

    /// Selects only the service of this destination.
    pub fn of_destination(destination: &Destination) -> ServiceReference {
        match destination {
            Destination::Service(name) => ServiceReference::of_tag(name),
            Destination::ByAddress { zone, service, .. } => {
                ServiceReference::parse(&format!("{zone}/{service}"))
            }
            Destination::Resource { kri, .. } => ServiceReference::of_resource(kri),
        }
    }

    /// Whether it can mean a `kuma.io/service`.
    pub fn accepts_tag(&self) -> bool {
        !matches!(self.kind, ServiceKind::Resource(_))
    }

    /// Whether a resource has the kind and the zone. A MeshService without the zone's label belongs
    /// to `own_zone`.
    pub fn accepts(&self, kri: &Kri, own_zone: &str) -> bool {
        let has_kind = match self.kind {
            ServiceKind::Any => true,
            ServiceKind::Zonal => kri.kind == Kind::MeshService,
            ServiceKind::Tag => false,
            ServiceKind::Resource(kind) => kri.kind == kind,
        };
        let is_unlabelled = kri.kind == Kind::MeshService && kri.zone.is_empty();
        has_kind
            && self
                .zone
                .as_deref()
                .is_none_or(|zone| zone == kri.zone || is_unlabelled && zone == own_zone)
    }

    /// Whether a resource also has the name and the namespace.
    pub fn matches(&self, kri: &Kri, own_zone: &str) -> bool {
        kri.name == self.name
            && self
                .namespace
                .as_ref()
                .is_none_or(|own| *own == kri.namespace)
            && self.accepts(kri, own_zone)
    }
}

/// The form that a user can type.
impl fmt::Display for ServiceReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ServiceKind::Any | ServiceKind::Zonal => {}
            ServiceKind::Tag => f.write_str("service//")?,
            ServiceKind::Resource(kind) => write!(f, "{kind}/")?,
        }
        if let Some(zone) = self.zone.as_ref().filter(|zone| !zone.is_empty()) {
            write!(f, "{zone}/")?;
        }
        f.write_str(&self.name)?;
        match self.namespace.as_deref() {
            None | Some("") => Ok(()),
            Some(namespace) => write!(f, ".{namespace}"),
        }
    }
}

/// Finds the services of a mesh by a stored name, by `NAME.NAMESPACE` or by a host name.
#[derive(Default)]
pub struct ServiceAliases {
    /// Each with its status overlay, where multi-zone and external services have their host names.
    resources: Vec<(Arc<Resource>, Option<Json>)>,
    /// Only a global needs them. A zone has the host names in the status of each service.
    generators: Vec<Arc<Resource>>,
    /// The hosts of ExternalServices and VirtualOutbounds, each with a `kuma.io/service`.
    legacy_hosts: Vec<(String, String)>,
}

/// DNS ignores the case and a final dot.
fn normalize_host(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

fn template_of(generator: &Resource) -> &str {
    generator.spec.value()["template"]
        .as_str()
        .unwrap_or_default()
}

fn has_namespaced_name(service: &Resource, host: &str) -> bool {
    let suffix = host
        .strip_prefix(service.display_name())
        .and_then(|rest| rest.strip_prefix('.')?.strip_prefix(service.namespace()));
    suffix.is_some_and(|suffix| {
        suffix.is_empty()
            || service.kind() == Kind::MeshService && KUBERNETES_SUFFIXES.contains(&suffix)
    })
}

fn has_address(status: &Json, host: &str) -> bool {
    status.text().contains(host)
        && status.parsed()["addresses"]
            .items()
            .iter()
            .any(|address| address["hostname"] == host)
}

/// Whether a generator gives the host name to a service of the global's store, in some zone.
fn generates(generator: &Resource, service: &Resource, host: &str) -> bool {
    let is_from_zone = service.label(ORIGIN) == Some("zone");
    let applies_at_home = generator.zone().is_empty() || generator.zone() == service.zone();
    let origins = [
        Some("global"),
        (is_from_zone && applies_at_home).then_some("zone"),
    ];

    let mut labels = service.labels.clone();
    labels.insert(DISPLAY_NAME.to_owned(), service.display_name().to_owned());
    origins.into_iter().flatten().any(|origin| {
        labels.insert(ORIGIN.to_owned(), origin.to_owned());
        KINDS.iter().any(|(kind, field)| {
            *kind == service.kind() && hostname::selects(generator, field, &labels)
        }) && hostname::expand(template_of(generator), service, &labels)
            .is_ok_and(|name| name == host)
    })
}

fn legacy_hosts(world: &World, mesh: &str) -> Vec<(String, String)> {
    let mut all = Vec::new();
    if !world.has_any(Kind::ExternalService, mesh) && !world.has_any(Kind::VirtualOutbound, mesh) {
        return all;
    }
    for (key, entry) in Table::of(world, mesh).entries {
        if let Some(host) = key.strip_prefix(HOST).or(key.strip_prefix(NAME)) {
            let tags = entry
                .outbounds
                .iter()
                .filter_map(|port| port.tag_set.get(TAG_SERVICE));
            all.extend(tags.map(|tag| (normalize_host(host), tag.clone())));
        }
    }
    all
}

impl ServiceAliases {
    /// Reads a mesh. The names are evaluated only when they are searched.
    pub fn of(world: &World, mesh: &str, is_global: bool) -> ServiceAliases {
        let mut aliases = ServiceAliases {
            resources: KINDS
                .into_iter()
                .flat_map(|(kind, _)| world.list_in(kind, mesh))
                .map(|it| (Arc::clone(it), world.status_overlay(&it.key).cloned()))
                .collect(),
            generators: Vec::new(),
            legacy_hosts: legacy_hosts(world, mesh),
        };
        if is_global {
            aliases
                .generators
                .extend(world.list(Kind::HostnameGenerator).cloned());
        }
        aliases
    }

    /// The service resources that have this alias.
    pub fn resources(&self, alias: &str) -> Vec<&Resource> {
        let host = normalize_host(alias);
        let generators = Vec::from_iter(self.generators.iter().filter(|generator| {
            let literal_end = template_of(generator).rsplit("}}").next();
            literal_end.is_some_and(|end| host.ends_with(end.trim()))
        }));

        let found = self.resources.iter().filter(|(service, overlay)| {
            let visible = generators.iter().filter(|generator| {
                service.zone().is_empty()
                    || generator.zone().is_empty()
                    || generator.zone() == service.zone()
            });
            service.name() == alias
                || has_namespaced_name(service, &host)
                || has_address(&service.status, &host)
                || overlay.as_ref().is_some_and(|it| has_address(it, &host))
                || visible
                    .take(MAX_GENERATORS)
                    .any(|generator| generates(generator, service, &host))
        });
        found.map(|(service, _)| &**service).collect()
    }

    /// The `kuma.io/service` values that a host name can mean. They need not exist. `domain` is
    /// `dnsServer.domain`.
    pub fn tags(&self, alias: &str, domain: &str) -> Vec<String> {
        let host = normalize_host(alias);
        let listed = self.legacy_hosts.iter().filter(|(own, _)| *own == host);
        let mut tags = Vec::from_iter(listed.map(|(_, tag)| tag.clone()));
        if let Some(stem) = host.strip_suffix(&format!(".{domain}")) {
            tags.extend([stem.to_owned(), stem.replace('.', "_")]);
        }
        tags
    }
}
