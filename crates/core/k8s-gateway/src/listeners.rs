//! The listeners of a Gateway: whether each is valid, and which routes it allows.

use crate::{
    Id, Input, Type,
    object::{Content, Object},
    objects::hashed,
    spec::{
        GROUP, ObjectRef,
        gateway::{FromNamespaces, GatewayConf, ListenerSpec, ListenerTls, Protocol, TlsMode},
    },
    status::{Conditions, ListenerStatus, Problem, SupportedKind},
};
use ikada_k8s_resources::Metadata;
use ikada_policy::gateway::hostname::ANY;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use serde::Serialize;
use serde_json::{Value, json};

/// The tag by which a MeshHTTPRoute selects a listener.
pub(crate) const LISTENER_NAME: &str = "gateways.kuma.io/listener-name";
const ROUTE_TYPES: [Type; 2] = [Type::HttpRoute, Type::GrpcRoute];

/// A certificate with its key, as a Secret of the mesh has them.
pub(crate) struct Certificate {
    /// The name of that Secret.
    pub(crate) name: String,
    pub(crate) source: Id,
    pub(crate) pem: String,
}

/// A listener of a generated MeshGateway.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MeshListener<'a> {
    port: i32,
    protocol: Protocol,
    hostname: &'a str,
    tags: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cross_mesh: Option<bool>,
}

pub(crate) struct Listener<'a> {
    pub(crate) spec: &'a ListenerSpec,
    pub(crate) certificates: Vec<Certificate>,
    /// The routes that it has accepted.
    pub(crate) attached: usize,
    route_types: Vec<Type>,
    unsupported: Option<Problem>,
    conflict: Option<Problem>,
    bad_certificate: Option<Problem>,
    bad_route_type: Option<Problem>,
}

fn certificate(
    input: Input<'_>,
    gateway: &Id,
    mesh: &str,
    reference: &ObjectRef,
) -> Result<(ikada_pki::ServerKey, Certificate), Problem> {
    let source = reference.id(Type::Certificate, gateway);
    let invalid = |why: &str| {
        Problem::new(
            "InvalidCertificateRef",
            format!("{}/{}: {why}", source.namespace, source.name),
        )
    };
    if !reference.is_core(Type::Certificate) {
        return Err(invalid("it must be a Secret"));
    }
    if !input.objects.may_refer(gateway, &source) {
        return Err(Problem::new(
            "RefNotPermitted",
            format!(
                "no ReferenceGrant allows the Secret {}/{}",
                source.namespace, source.name
            ),
        ));
    }
    let Some(Content::Certificate(data)) = input.objects.content(&source) else {
        return Err(invalid("there is no such Secret of type kubernetes.io/tls"));
    };
    let part = |key: &str| match data.get(key) {
        Some(bytes) => String::from_utf8_lossy(&bytes.0).trim().to_owned(),
        None => String::new(),
    };
    let pem = format!("{}\n{}\n", part("tls.crt"), part("tls.key"));
    let (key, _) = ikada_pki::server_bundle(&pem).map_err(|flaw| invalid(&flaw.to_string()))?;
    let name = hashed(
        &format!("gapi-{}-{}", source.namespace, source.name),
        200,
        &[&source.namespace, mesh],
    );
    Ok((key, Certificate { name, source, pem }))
}

fn certificates(
    input: Input<'_>,
    gateway: &Id,
    mesh: &str,
    tls: &ListenerTls,
) -> Result<Vec<Certificate>, Problem> {
    let mut all = tls
        .certificate_refs
        .iter()
        .map(|reference| certificate(input, gateway, mesh, reference))
        .collect::<Result<Vec<_>, _>>()?;
    let invalid = |why: &str| Err(Problem::new("InvalidCertificateRef", why));
    match all.as_slice() {
        [] => invalid("an HTTPS listener needs a certificate"),
        [_] => Ok(all.drain(..).map(|(_, certificate)| certificate).collect()),
        [(a, _), (b, _)] if a != b => {
            Ok(all.drain(..).map(|(_, certificate)| certificate).collect())
        }
        _ => invalid(
            "a listener can have one RSA and one ECDSA certificate: give each other one a \
             listener with its host name",
        ),
    }
}

/// Whether an object matches a label selector of Kubernetes.
fn selects(selector: &LabelSelector, object: &Metadata) -> bool {
    let holds = |expression: &LabelSelectorRequirement| {
        let value = object.labels.get(&expression.key);
        let listed = expression.values.as_deref().unwrap_or_default();
        let is_listed = value.is_some_and(|value| listed.contains(value));
        match expression.operator.as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    };
    let mut exact = selector.match_labels.iter().flatten();
    exact.all(|(name, value)| object.labels.get(name) == Some(value))
        && selector.match_expressions.iter().flatten().all(holds)
}

fn unsupported(gateway: &GatewayConf, spec: &ListenerSpec, is_cross_mesh: bool) -> Option<Problem> {
    match spec.protocol {
        Protocol::Https if is_cross_mesh => Some(Problem::new(
            "UnsupportedProtocol",
            "a gateway between meshes has only HTTP listeners",
        )),
        Protocol::Https if spec.tls.mode != TlsMode::Terminate => {
            Some(Problem::new("UnsupportedValue", "HTTPS must terminate TLS"))
        }
        // The listener would otherwise accept the clients that it was told to reject.
        Protocol::Https if gateway.tls.frontend.is_some() => Some(Problem::new(
            "UnsupportedValue",
            "spec.tls.frontend is not supported",
        )),
        Protocol::Http | Protocol::Https => None,
        Protocol::Unsupported => Some(Problem::new(
            "UnsupportedProtocol",
            "the protocol must be HTTP or HTTPS",
        )),
    }
}

fn conflict(gateway: &GatewayConf, spec: &ListenerSpec) -> Option<Problem> {
    let mut of_port = gateway
        .listeners
        .iter()
        .filter(|other| other.protocol != Protocol::Unsupported)
        .filter(|other| other.port == spec.port && other.name != spec.name);
    if of_port.clone().any(|other| other.protocol != spec.protocol) {
        Some(Problem::new(
            "ProtocolConflict",
            "another listener of this port has another protocol",
        ))
    } else if of_port.any(|other| other.hostname == spec.hostname) {
        Some(Problem::new(
            "HostnameConflict",
            "another listener of this port has this host name",
        ))
    } else {
        None
    }
}

impl<'a> Listener<'a> {
    /// Reads one listener of the Gateway `id`.
    pub(crate) fn read(
        input: Input<'_>,
        id: &Id,
        mesh: &str,
        is_cross_mesh: bool,
        gateway: &GatewayConf,
        spec: &'a ListenerSpec,
    ) -> Self {
        let found = match spec.protocol {
            Protocol::Https => certificates(input, id, mesh, &spec.tls),
            _ => Ok(Vec::new()),
        };
        let kinds = &spec.allowed_routes.kinds;
        let is_allowed = |of: &Type| {
            spec.protocol != Protocol::Unsupported
                && (kinds.is_empty() || kinds.iter().any(|kind| kind.is(*of)))
        };
        let unknown = kinds
            .iter()
            .find(|kind| !ROUTE_TYPES.iter().any(|of| kind.is(*of)));
        Listener {
            spec,
            attached: 0,
            route_types: ROUTE_TYPES.into_iter().filter(is_allowed).collect(),
            bad_route_type: unknown.map(|kind| {
                Problem::new(
                    "InvalidRouteKinds",
                    format!("the kind {} is not supported", json!(kind.kind)),
                )
            }),
            bad_certificate: found.as_ref().err().cloned(),
            certificates: found.unwrap_or_default(),
            unsupported: unsupported(gateway, spec, is_cross_mesh),
            conflict: conflict(gateway, spec),
        }
    }

    pub(crate) fn name(&self) -> &'a str {
        &self.spec.name
    }

    pub(crate) fn hostname(&self) -> &'a str {
        self.spec.hostname.as_deref().unwrap_or(ANY)
    }

    pub(crate) fn is_accepted(&self) -> bool {
        self.unsupported.is_none() && self.conflict.is_none()
    }

    /// Whether the gateway listens on it.
    pub(crate) fn is_programmed(&self) -> bool {
        self.is_accepted() && self.bad_certificate.is_none()
    }

    /// Whether a route may attach to it, by its kind and namespace.
    pub(crate) fn allows(&self, input: Input<'_>, gateway: &Id, route: &Id) -> bool {
        let namespaces = &self.spec.allowed_routes.namespaces;
        let allows_namespace = match (&namespaces.from, &namespaces.selector) {
            (FromNamespaces::All, _) => true,
            (FromNamespaces::Same, _) => route.namespace == gateway.namespace,
            (FromNamespaces::Selector, Some(selector)) => input
                .objects
                .namespace(&route.namespace)
                .is_some_and(|namespace| selects(selector, namespace)),
            (FromNamespaces::Selector, None) | (FromNamespaces::None, _) => false,
        };
        allows_namespace && self.route_types.contains(&route.of)
    }

    /// The listener of the MeshGateway.
    pub(crate) fn translated(&self, is_cross_mesh: bool) -> MeshListener<'a> {
        let tags = json!({
            LISTENER_NAME: self.name(),
            "gateways.kuma.io/listener-port": self.spec.port.to_string(),
        });
        let certificates: Vec<Value> = self
            .certificates
            .iter()
            .map(|certificate| json!({"secret": certificate.name}))
            .collect();
        let tls = json!({"mode": "TERMINATE", "certificates": certificates});
        MeshListener {
            port: self.spec.port,
            protocol: self.spec.protocol,
            hostname: self.hostname(),
            tags,
            tls: (!certificates.is_empty()).then_some(tls),
            cross_mesh: is_cross_mesh.then_some(true),
        }
    }

    /// Its status. `of_gateway` is what keeps the whole gateway from being configured.
    pub(crate) fn status(
        &self,
        input: Input<'_>,
        gateway: &Object,
        stored: &[ListenerStatus],
        of_gateway: Option<&Problem>,
    ) -> ListenerStatus {
        let before = stored
            .iter()
            .find(|status| status.name == self.name())
            .map(|status| status.conditions.as_slice());
        let mut conditions = Conditions::of(gateway, before.unwrap_or_default(), input.now);
        let rejected = self.unsupported.as_ref().or(self.conflict.as_ref());
        conditions.unless("Accepted", rejected);
        match &self.conflict {
            Some(conflict) => {
                conditions.add("Conflicted", true, conflict.reason, &conflict.message)
            }
            None => conditions.add("Conflicted", false, "NoConflicts", ""),
        }
        conditions.unless(
            "ResolvedRefs",
            self.bad_certificate
                .as_ref()
                .or(self.bad_route_type.as_ref()),
        );
        let invalid = rejected
            .or(self.bad_certificate.as_ref())
            .or(of_gateway)
            .map(|problem| Problem::new("Invalid", problem.message.as_str()));
        conditions.unless("Programmed", invalid.as_ref());
        let kind = |of: &Type| SupportedKind {
            group: GROUP,
            kind: of.kind(),
        };
        ListenerStatus {
            name: self.name().to_owned(),
            conditions: conditions.into_vec(),
            supported_kinds: self.route_types.iter().map(kind).collect(),
            attached_routes: self.attached,
        }
    }
}
