//! The listeners of a Gateway: whether each is valid, and which routes it allows.

use crate::{
    Id, Input, Type,
    objects::{GROUP, hashed, text_or},
    status::{Conditions, Problem},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::checks::{list, number, text};
use ikada_policy::gateway::hostname::ANY;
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

pub(crate) struct Listener<'a> {
    pub(crate) spec: &'a Value,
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
    reference: &Value,
) -> Result<(ikada_pki::ServerKey, Certificate), Problem> {
    let source = Id::new(
        Type::Certificate,
        text_or(reference, "namespace", &gateway.namespace),
        text(reference, "name"),
    );
    let invalid = |why: &str| {
        Problem::new(
            "InvalidCertificateRef",
            format!("{}/{}: {why}", source.namespace, source.name),
        )
    };
    if !text(reference, "group").is_empty() || text_or(reference, "kind", "Secret") != "Secret" {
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
    let secret = input
        .objects
        .get(&source)
        .ok_or_else(|| invalid("there is no such Secret of type kubernetes.io/tls"))?;
    let part = |key: &str| {
        String::from_utf8_lossy(
            &STANDARD
                .decode(text(&secret["data"], key))
                .unwrap_or_default(),
        )
        .trim()
        .to_owned()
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
    tls: &Value,
) -> Result<Vec<Certificate>, Problem> {
    let mut all = list(tls, "certificateRefs")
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

/// Whether labels match a label selector of Kubernetes.
fn selects(selector: &Value, labels: &Value) -> bool {
    let holds = |expression: &Value| {
        let value = labels.get(text(expression, "key"));
        let is_listed = value.is_some_and(|value| list(expression, "values").contains(value));
        match text(expression, "operator") {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    };
    let mut exact = selector["matchLabels"].as_object().into_iter().flatten();
    selector.is_object()
        && exact.all(|(name, value)| labels[name] == *value)
        && list(selector, "matchExpressions").iter().all(holds)
}

impl<'a> Listener<'a> {
    /// Reads one listener of a Gateway, whose whole `spec` is `gateway`.
    pub(crate) fn read(
        input: Input<'_>,
        (id, mesh, is_cross_mesh): (&Id, &str, bool),
        gateway: &Value,
        spec: &'a Value,
    ) -> Self {
        let protocol = text(spec, "protocol");
        let unsupported = match protocol {
            "HTTP" => None,
            "HTTPS" if is_cross_mesh => Some(Problem::new(
                "UnsupportedProtocol",
                "a gateway between meshes has only HTTP listeners",
            )),
            "HTTPS" if text_or(&spec["tls"], "mode", "Terminate") != "Terminate" => {
                Some(Problem::new("UnsupportedValue", "HTTPS must terminate TLS"))
            }
            // The listener would otherwise accept the clients that it was told to reject.
            "HTTPS" if !gateway["tls"]["frontend"].is_null() => Some(Problem::new(
                "UnsupportedValue",
                "spec.tls.frontend is not supported",
            )),
            "HTTPS" => None,
            _ => Some(Problem::new(
                "UnsupportedProtocol",
                "the protocol must be HTTP or HTTPS",
            )),
        };
        let found = if protocol == "HTTPS" {
            certificates(input, id, mesh, &spec["tls"])
        } else {
            Ok(Vec::new())
        };

        let is_routed = |other: &&Value| matches!(text(other, "protocol"), "HTTP" | "HTTPS");
        let mut of_port = list(gateway, "listeners")
            .iter()
            .filter(is_routed)
            .filter(|other| other["port"] == spec["port"] && other["name"] != spec["name"]);
        let conflict = if of_port.clone().any(|other| other["protocol"] != protocol) {
            Some(Problem::new(
                "ProtocolConflict",
                "another listener of this port has another protocol",
            ))
        } else {
            of_port
                .any(|other| other["hostname"] == spec["hostname"])
                .then(|| {
                    Problem::new(
                        "HostnameConflict",
                        "another listener of this port has this host name",
                    )
                })
        };

        let kinds = list(&spec["allowedRoutes"], "kinds");
        let is_of = |of: Type, kind: &Value| {
            text_or(kind, "group", GROUP) == GROUP && kind["kind"] == of.kind()
        };
        let is_allowed = |of: &Type| {
            is_routed(&spec) && (kinds.is_empty() || kinds.iter().any(|kind| is_of(*of, kind)))
        };
        let unknown = kinds
            .iter()
            .find(|kind| !ROUTE_TYPES.iter().any(|of| is_of(*of, kind)));
        Listener {
            spec,
            attached: 0,
            route_types: ROUTE_TYPES.into_iter().filter(is_allowed).collect(),
            bad_route_type: unknown.map(|kind| {
                Problem::new(
                    "InvalidRouteKinds",
                    format!("the kind {} is not supported", kind["kind"]),
                )
            }),
            bad_certificate: found.as_ref().err().cloned(),
            certificates: found.unwrap_or_default(),
            unsupported,
            conflict,
        }
    }

    pub(crate) fn name(&self) -> &'a str {
        text(self.spec, "name")
    }

    pub(crate) fn hostname(&self) -> &'a str {
        text_or(self.spec, "hostname", ANY)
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
        let namespaces = &self.spec["allowedRoutes"]["namespaces"];
        let is_selected =
            |namespace: &Value| selects(&namespaces["selector"], &namespace["metadata"]["labels"]);
        self.route_types.contains(&route.of)
            && match text_or(namespaces, "from", "Same") {
                "All" => true,
                "Same" => route.namespace == gateway.namespace,
                "Selector" => input
                    .objects
                    .namespace(&route.namespace)
                    .is_some_and(is_selected),
                _ => false,
            }
    }

    /// The listener of the MeshGateway.
    pub(crate) fn translated(&self, is_cross_mesh: bool) -> Value {
        let tags = json!({
            LISTENER_NAME: self.name(),
            "gateways.kuma.io/listener-port": number(self.spec, "port").to_string(),
        });
        let mut listener = json!({
            "port": self.spec["port"],
            "protocol": self.spec["protocol"],
            "hostname": self.hostname(),
            "tags": tags,
        });
        if !self.certificates.is_empty() {
            let certificates: Vec<Value> = self
                .certificates
                .iter()
                .map(|certificate| json!({"secret": certificate.name}))
                .collect();
            listener["tls"] = json!({"mode": "TERMINATE", "certificates": certificates});
        }
        if is_cross_mesh {
            listener["crossMesh"] = true.into();
        }
        listener
    }

    /// Its status. `of_gateway` is what keeps the whole gateway from being configured.
    pub(crate) fn status(
        &self,
        input: Input<'_>,
        gateway: &Value,
        of_gateway: Option<&Problem>,
    ) -> Value {
        let before = list(&gateway["status"], "listeners")
            .iter()
            .find(|status| status["name"] == self.name());
        let mut conditions = Conditions::of(gateway, before.unwrap_or(&Value::Null), input.now);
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
        let kinds: Vec<Value> = self
            .route_types
            .iter()
            .map(|of| json!({"group": GROUP, "kind": of.kind()}))
            .collect();
        json!({
            "name": self.name(),
            "supportedKinds": kinds,
            "attachedRoutes": self.attached,
            "conditions": conditions.into_value(),
        })
    }
}
