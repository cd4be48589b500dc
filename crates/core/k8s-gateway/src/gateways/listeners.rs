//! The listeners of a Gateway or a ListenerSet: whether each is valid, and what it becomes.

use super::{
    Gateway,
    mesh_gateway::{FrontendValidation, ListenerTls, MeshListener, Tags},
};
use crate::{
    Id, Input, Type,
    certificates::{self, Authorities, Credential, references},
    spec::{
        GROUP,
        gateway::{GatewayConf, ListenerSpec, Protocol, TlsMode, ValidationMode},
    },
    status::{Conditions, ListenerStatus, Problem, SupportedKind},
};
use ikada_model::ident;
use ikada_policy::gateway::hostname::{ANY, contains};
use std::collections::{BTreeMap, BTreeSet};

/// The default ports of a proxy's admin interface and of its readiness probe.
const PROXY_PORTS: [i32; 2] = [9901, 9902];

pub(super) struct Listener<'a> {
    /// The Gateway or the ListenerSet that has it.
    pub(super) owner: &'a Id,
    pub(super) spec: &'a ListenerSpec,
    /// Its name in the MeshGateway.
    pub(super) tag: String,
    pub(super) route_types: Vec<Type>,
    /// Whether it also accepts the clients that its CAs do not verify.
    pub(super) is_insecure: bool,
    certificates: Result<Vec<Credential<'a>>, Problem>,
    client_cas: Option<Authorities<'a>>,
    unsupported: Option<Problem>,
    conflict: Option<Problem>,
    bad_route_type: Option<Problem>,
    overlaps: bool,
}

fn server_certificates<'a>(
    input: Input<'a>,
    owner: &Id,
    spec: &ListenerSpec,
) -> Result<Vec<Credential<'a>>, Problem> {
    const INVALID: &str = "InvalidCertificateRef";
    if !spec.terminates_tls() {
        return Ok(Vec::new());
    }
    let mut keys = Vec::new();
    let mut all = Vec::new();
    for reference in &spec.tls.certificate_refs {
        let (key, credential) = certificates::key_pair(input, owner, reference, INVALID)?;
        if keys.contains(&key) {
            return Err(Problem::new(
                INVALID,
                "a listener can have one RSA and one ECDSA certificate: give each other one a \
                 listener with its host name",
            ));
        }
        keys.push(key);
        all.push(credential);
    }
    if all.is_empty() {
        return Err(Problem::new(
            INVALID,
            "a listener that terminates TLS needs a certificate",
        ));
    }
    Ok(all)
}

/// Whether a listener of a MeshGateway can have this host name.
pub(super) fn is_hostname(name: &str) -> bool {
    name == ANY || ident::is_rfc1123_subdomain(name.strip_prefix("*.").unwrap_or(name))
}

/// Returns why a ListenerSet's listener on this port would break the whole gateway.
fn unavailable(gateway: &Gateway<'_>, conf: &GatewayConf, port: i32) -> Option<Problem> {
    let service_type = gateway
        .config
        .and_then(|config| config.instance.get("serviceType")?.as_str());
    let is_new = conf.listeners.iter().all(|own| own.port != port);
    let why = if PROXY_PORTS.contains(&port) {
        "the gateway's proxy uses this port"
    } else if service_type == Some("NodePort") && is_new {
        "only the Gateway itself can open a port of the nodes"
    } else {
        return None;
    };
    Some(Problem::new("PortUnavailable", why))
}

fn unsupported(
    gateway: &Gateway<'_>,
    conf: &GatewayConf,
    owner: &Id,
    spec: &ListenerSpec,
) -> Option<Problem> {
    let protocol = |why| Some(Problem::new("UnsupportedProtocol", why));
    let value = |why| Some(Problem::new("UnsupportedValue", why));
    match spec.protocol {
        Protocol::Unsupported => protocol("the protocol must be HTTP, HTTPS, TLS, TCP or UDP"),
        other if gateway.is_cross_mesh() && other != Protocol::Http => {
            protocol("a gateway between meshes has only HTTP listeners")
        }
        Protocol::Https if spec.tls.mode != TlsMode::Terminate => value("HTTPS must terminate TLS"),
        Protocol::Tls if spec.tls.mode == TlsMode::Unsupported => {
            value("tls.mode must be Terminate or Passthrough")
        }
        _ if spec.filters.is_some() => value("filters of a listener are not supported"),
        _ if !spec.hostname.as_deref().is_none_or(is_hostname) => value("the host name is invalid"),
        _ if owner.of == Type::ListenerSet => unavailable(gateway, conf, spec.port),
        _ => None,
    }
}

impl<'a> Listener<'a> {
    pub(super) fn read(
        input: Input<'a>,
        gateway: &Gateway<'a>,
        conf: &GatewayConf,
        owner: &'a Id,
        spec: &'a ListenerSpec,
    ) -> Self {
        let kinds = &spec.allowed_routes.kinds;
        let possible = spec.protocol.route_types();
        let is_allowed = |of: &Type| kinds.is_empty() || kinds.iter().any(|kind| kind.is(*of));
        let unknown = kinds
            .iter()
            .find(|kind| !possible.iter().any(|of| kind.is(*of)));
        let validation = conf.tls.frontend.validation(spec.port);
        let validation = validation.filter(|_| spec.terminates_tls());
        let client_cas = validation.map(|validation| {
            let references = &validation.ca_certificate_refs;
            Authorities::resolve(input, gateway.id, references, "InvalidCACertificateKind")
        });
        Listener {
            owner,
            spec,
            // No name in Kubernetes has an underscore, so the tags cannot collide.
            tag: match owner.of {
                Type::Gateway => spec.name.clone(),
                _ => format!("{}_{}_{}", owner.namespace, owner.name, spec.name),
            },
            route_types: possible.iter().copied().filter(is_allowed).collect(),
            is_insecure: validation
                .is_some_and(|validation| validation.mode == ValidationMode::AllowInsecureFallback),
            certificates: server_certificates(input, owner, spec),
            unsupported: unsupported(gateway, conf, owner, spec)
                .or_else(|| client_cas.as_ref()?.rejection()),
            client_cas,
            conflict: None,
            bad_route_type: unknown.map(|kind| {
                let message = format!("the kind {:?} does not fit this protocol", kind.kind);
                Problem::new("InvalidRouteKinds", message)
            }),
            overlaps: false,
        }
    }

    pub(super) fn hostname(&self) -> &'a str {
        self.spec.hostname.as_deref().unwrap_or(ANY)
    }

    pub(super) fn is_accepted(&self) -> bool {
        self.unsupported.is_none() && self.conflict.is_none()
    }

    /// Whether the gateway listens on it.
    pub(super) fn is_programmed(&self) -> bool {
        self.is_accepted() && self.certificates.is_ok()
    }

    /// Whether no other listener may serve its host name. A mistake in a Gateway does not free one.
    pub(super) fn holds_its_name(&self) -> bool {
        self.conflict.is_none() || self.owner.of == Type::Gateway
    }

    pub(super) fn unresolved(&self) -> Option<&Problem> {
        let of_cas = || self.client_cas.as_ref()?.unresolved.as_ref();
        let of_certificates = self.certificates.as_ref().err();
        of_certificates
            .or_else(of_cas)
            .or(self.bad_route_type.as_ref())
    }

    pub(super) fn credentials(&self) -> impl Iterator<Item = &Credential<'a>> {
        let cas = self.client_cas.iter().flat_map(|cas| &cas.valid);
        self.certificates.iter().flatten().chain(cas)
    }

    /// The listener of the MeshGateway.
    pub(super) fn translated(&self, gateway: &Gateway<'_>) -> MeshListener<'_> {
        let validation = |cas: &Authorities<'_>| FrontendValidation {
            ca_certificate_refs: references(&cas.valid, gateway.mesh),
            mode: self.is_insecure.then_some("ALLOW_INSECURE_FALLBACK"),
        };
        let certificates = self.certificates.as_deref().unwrap_or_default();
        let tls = match self.spec.tls.mode {
            TlsMode::Passthrough => ListenerTls::Passthrough,
            _ => ListenerTls::Terminate {
                certificates: references(certificates, gateway.mesh),
                frontend_validation: self.client_cas.as_ref().map(validation),
            },
        };
        MeshListener {
            port: self.spec.port,
            protocol: self.spec.protocol,
            hostname: self.hostname(),
            tags: Tags {
                listener: &self.tag,
                port: Some(self.spec.port.to_string()),
                route: None,
            },
            tls: self.spec.protocol.has_tls().then_some(tls),
            cross_mesh: gateway.is_cross_mesh(),
            server_first: self.spec.protocol == Protocol::Tcp,
        }
    }

    /// Its status. `of_gateway` is what keeps the whole gateway from being configured.
    pub(super) fn status(
        &self,
        mut conditions: Conditions<'_>,
        attached_routes: usize,
        of_gateway: Option<&Problem>,
    ) -> ListenerStatus {
        conditions.unless(
            "Accepted",
            self.unsupported.as_ref().or(self.conflict.as_ref()),
        );
        match &self.conflict {
            Some(conflict) => {
                conditions.add("Conflicted", true, conflict.reason, &conflict.message)
            }
            None => conditions.add("Conflicted", false, "NoConflicts", ""),
        }
        conditions.unless("ResolvedRefs", self.unresolved());
        let invalid = self
            .unsupported
            .as_ref()
            .or(self.certificates.as_ref().err())
            .or(of_gateway)
            .map(|problem| Problem::new("Invalid", problem.message.as_str()));
        conditions.unless("Programmed", self.conflict.as_ref().or(invalid.as_ref()));
        if self.overlaps {
            let message = "another listener of this port matches some of the same hosts";
            conditions.add(
                "OverlappingTLSConfig",
                true,
                "OverlappingHostnames",
                message,
            );
        }
        let kind = |of: &Type| SupportedKind {
            group: GROUP,
            kind: of.kind(),
        };
        ListenerStatus {
            name: self.spec.name.clone(),
            conditions: conditions.into_vec(),
            supported_kinds: self.route_types.iter().map(kind).collect(),
            attached_routes,
        }
    }
}

/// The protocols and host names that some listeners have taken on one port.
#[derive(Default)]
struct Taken<'a> {
    protocols: BTreeSet<Protocol>,
    hostnames: BTreeSet<&'a str>,
}

impl<'a> Taken<'a> {
    fn add(&mut self, listener: &Listener<'a>) {
        self.protocols.insert(listener.spec.protocol);
        self.hostnames.insert(listener.hostname());
    }

    fn conflict(&self, listener: &Listener<'a>) -> Option<Problem> {
        let own = listener.spec.protocol;
        let fits = |other: &Protocol| *other == own || (other.has_tls() && own.has_tls());
        if !self.protocols.iter().all(fits) {
            let message = "another listener of this port has another protocol";
            return Some(Problem::new("ProtocolConflict", message));
        }
        let message = "another listener of this port has this host name";
        self.hostnames
            .contains(listener.hostname())
            .then(|| Problem::new("HostnameConflict", message))
    }
}

/// An earlier owner's listener wins. Two conflicting listeners of one owner both lose.
fn mark_conflicts(port: &mut [&mut Listener<'_>]) {
    let mut earlier = Taken::default();
    for own in port.chunk_by_mut(|a, b| a.owner == b.owner) {
        for listener in own.iter_mut() {
            listener.conflict = earlier.conflict(listener);
        }
        let left: Vec<usize> = (0..own.len())
            .filter(|&at| own[at].conflict.is_none())
            .collect();
        for &at in &left {
            let mut siblings = Taken::default();
            for &other in left.iter().filter(|other| **other != at) {
                siblings.add(own[other]);
            }
            own[at].conflict = siblings.conflict(own[at]);
        }
        for listener in own.iter().filter(|listener| listener.holds_its_name()) {
            earlier.add(listener);
        }
    }
}

/// Finds the conflicts and overlaps among the listeners of a Gateway, given in their precedence.
pub(super) fn compare(all: &mut [Listener<'_>]) {
    let mut ports = BTreeMap::<_, Vec<_>>::new();
    for listener in all {
        let ListenerSpec { port, protocol, .. } = *listener.spec;
        if protocol != Protocol::Unsupported {
            let is_udp = protocol == Protocol::Udp;
            ports.entry((port, is_udp)).or_default().push(listener);
        }
    }
    for mut port in ports.into_values() {
        mark_conflicts(&mut port);
        port.retain(|listener| listener.is_accepted() && listener.spec.protocol.has_tls());
        let names: Vec<&str> = port.iter().map(|listener| listener.hostname()).collect();
        for wide in (0..names.len()).filter(|&at| names[at].starts_with('*')) {
            for narrow in 0..names.len() {
                if narrow != wide && contains(names[wide], names[narrow]) {
                    port[wide].overlaps = true;
                    port[narrow].overlaps = true;
                }
            }
        }
    }
}
