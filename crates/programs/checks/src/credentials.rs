//! Everything that expires. The findings and the metrics are computed from this one list, so
//! `ikadactl check` and the alerts agree.

use crate::validity::{DAY, Validity};
use ikada_api_types::{cause::Cause, check::Finding};
use ikada_ca::{ENVOY_ADMIN_CA, external, identity_ca, mesh_ca};
use ikada_model::{
    JsonExt, Key, Kind, Resource, Timestamp,
    kinds::{
        mesh_identity::{MeshIdentity, in_use},
        mesh_trust::MeshTrust,
    },
    pem,
};
use ikada_world::{World, secrets};
use serde_json::Value;

/// What a credential is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    MeshCa,
    /// The chain of the external CA of a mesh.
    ExternalMeshCa,
    IdentityCa,
    /// The CAs of a MeshTrust, or those by which an external service or the clients of a gateway
    /// are verified.
    TrustedCa,
    EnvoyAdminCa,
    /// The chain that a server of this node presents. The string names the server.
    Server(&'static str),
    Gateway,
    /// The certificate that proxies present to an external service.
    Client,
    ProxyCertificate,
    AdminToken,
    ZoneToken,
    ProxyToken,
}

impl Purpose {
    /// The label `kind` of the metrics.
    pub fn label(self) -> &'static str {
        match self {
            Purpose::MeshCa | Purpose::ExternalMeshCa => "mesh-ca",
            Purpose::IdentityCa => "identity-ca",
            Purpose::TrustedCa => "trusted-ca",
            Purpose::EnvoyAdminCa => "envoy-admin-ca",
            Purpose::Server(_) => "server-certificate",
            Purpose::Gateway => "gateway-certificate",
            Purpose::Client => "client-certificate",
            Purpose::ProxyCertificate => "proxy-certificate",
            Purpose::AdminToken => "admin-token",
            Purpose::ZoneToken => "zone-token",
            Purpose::ProxyToken => "proxy-token",
        }
    }
}

/// A certificate chain, a trust bundle or a token.
#[derive(Clone)]
pub struct Credential {
    pub purpose: Purpose,
    /// The resource that it belongs to, or `None` for the node itself.
    pub owner: Option<Key>,
    pub validity: Validity,
}

impl Credential {
    /// The seconds before its expiry from which it is a warning, and critical. What only an
    /// operator can renew gets a least notice.
    pub fn notice(&self) -> (i64, i64) {
        let (warning, critical) = self.validity.notice();
        match self.purpose {
            Purpose::MeshCa | Purpose::ExternalMeshCa | Purpose::IdentityCa => (30 * DAY, critical),
            Purpose::Server(_) => (warning.max(7 * DAY), critical),
            _ => (warning, critical),
        }
    }

    /// The labels `mesh` and `name` of the metrics. Proxies have no name there, so that no label
    /// grows with their number.
    pub fn labels(&self) -> (&str, &str) {
        match (self.purpose, &self.owner) {
            (Purpose::Server(server), _) => ("", server),
            (Purpose::MeshCa | Purpose::ExternalMeshCa, Some(mesh)) => (&*mesh.name, ""),
            (Purpose::ProxyCertificate | Purpose::ProxyToken, Some(proxy)) => (&*proxy.mesh, ""),
            (_, Some(owner)) => (&*owner.mesh, &*owner.name),
            (_, None) => ("", ""),
        }
    }

    /// The subject of the finding is empty if the credential is the node's own.
    pub(crate) fn finding(&self, now: Timestamp) -> Option<Finding> {
        let (severity, state) = self.validity.problem(self.notice(), now)?;
        let (of_server, rotate);
        let (cause, what, fix) = match self.purpose {
            Purpose::MeshCa => {
                rotate = format!("Run `ikadactl ca rotate --mesh {}`.", self.labels().0);
                (Cause::CaExpiring, "its CA", rotate.as_str())
            }
            Purpose::ExternalMeshCa => (
                Cause::CaExpiring,
                "the chain of its CA",
                "Renew the certificate in the external CA: see docs/mesh/external-ca.md.",
            ),
            Purpose::IdentityCa => (
                Cause::CaExpiring,
                "its CA",
                "Give the identity a new CA: see docs/mesh/identities.md.",
            ),
            Purpose::TrustedCa => (
                Cause::CaExpiring,
                "the last CA that it trusts",
                "Add the CA that succeeds it.",
            ),
            Purpose::EnvoyAdminCa => (
                Cause::CaExpiring,
                "the CA",
                "Delete the secret. The leader then creates a new one, and renews it by itself.",
            ),
            Purpose::Server(server) => {
                of_server = format!("the certificate chain of {server}");
                let fix = "Replace the file in tlsCertFile and restart the node. If the node \
                           issues its own certificate, check its clock and its log.";
                (Cause::ServerCertificateExpiring, of_server.as_str(), fix)
            }
            Purpose::Gateway => (
                Cause::ServerCertificateExpiring,
                "the certificate of a listener",
                "Store a new certificate and key for it.",
            ),
            Purpose::Client => (
                Cause::ClientCertificateExpiring,
                "its client certificate",
                "Store a new certificate and key for it.",
            ),
            Purpose::ProxyCertificate => {
                let fix = "Its renewal is overdue. Check the mesh's CA, and the log of the \
                           proxy's node.";
                (Cause::ProxyCertificateExpiring, "its certificate", fix)
            }
            Purpose::AdminToken => {
                let fix = "Run `ikadactl generate user-token --name NAME --group \
                           mesh-system:admin --valid-for 720h` for each administrator, then \
                           delete this secret.";
                (Cause::AdminTokenExpiring, "the token", fix)
            }
            Purpose::ZoneToken => {
                let fix = "Run `ikadactl generate zone-token --zone ZONE --scope cp --valid-for \
                           8760h --renewable` on the global, and give this zone the new token.";
                (
                    Cause::ZoneTokenExpiring,
                    "the zone's token for the global",
                    fix,
                )
            }
            Purpose::ProxyToken => {
                let fix = "Generate a new token, and restart the proxy with it. A proxy cannot \
                           reconnect with an expired token. If it was enrolled, its log says why \
                           the token is not renewed.";
                (
                    Cause::ProxyTokenExpiring,
                    "the token it connected with",
                    fix,
                )
            }
        };
        Some(cause.finding(
            severity,
            self.owner.as_ref().map(Key::to_string).unwrap_or_default(),
            format!("{what} {state}"),
            fix,
        ))
    }
}

fn validities(text: &str) -> Vec<Validity> {
    ikada_pki::parse_chain(&pem::certificates(text))
        .unwrap_or_default()
        .iter()
        .map(Validity::of_certificate)
        .collect()
}

/// A chain is valid until its first certificate expires.
pub fn of_chain(text: &str) -> Option<Validity> {
    validities(text)
        .into_iter()
        .min_by_key(|validity| validity.until)
}

/// A bundle keeps the CAs that were replaced, so only its last one counts.
fn of_bundle(text: &str) -> Option<Validity> {
    validities(text)
        .into_iter()
        .max_by_key(|validity| validity.until)
}

/// The credentials in the replicated state. One that cannot be read is left out, and other findings
/// report it.
pub fn stored_credentials(world: &World) -> Vec<Credential> {
    let mut all = Vec::new();
    let mut add = |purpose, owner: &Resource, validity: Option<Validity>| {
        all.extend(validity.map(|validity| Credential {
            purpose,
            owner: Some(owner.key.clone()),
            validity,
        }));
    };
    for mesh in world.list(Kind::Mesh) {
        let Some(backend) = mesh_ca::enabled_backend(world, mesh.name()) else {
            continue;
        };
        let purpose = if backend.is_external() {
            Purpose::ExternalMeshCa
        } else {
            Purpose::MeshCa
        };
        let chain = mesh_ca::chain(world, mesh.name(), backend).ok();
        add(purpose, mesh, chain.and_then(|chain| of_chain(&chain)));
    }
    for identity in world.list(Kind::MeshIdentity) {
        let ca = identity
            .view::<MeshIdentity>()
            .and_then(|spec| identity_ca::load(world, identity, spec, spec.bundled()?).ok());
        let of_extension = || {
            identity.view::<MeshIdentity>()?.external()?;
            let signer = external::signer_of_identity(world, identity).unwrap_or_default();
            Some(signer + &in_use(identity)?.ca)
        };
        add(
            Purpose::IdentityCa,
            identity,
            ca.map(|ca| ca.cert_pem)
                .or_else(of_extension)
                .and_then(|ca| of_chain(&ca)),
        );
    }
    // The MeshTrust that an identity has created holds that identity's CA.
    for trust in world.list(Kind::MeshTrust).filter(|trust| {
        world
            .find(Kind::MeshIdentity, trust.mesh(), trust.name())
            .is_none()
    }) {
        add(
            Purpose::TrustedCa,
            trust,
            trust
                .view::<MeshTrust>()
                .and_then(|spec| of_bundle(spec.authorities())),
        );
    }
    let text = |owner: &Resource, source: &Value| {
        mesh_ca::source_text(world, owner.mesh(), source).unwrap_or_default()
    };
    for gateway in world.list(Kind::MeshGateway) {
        let conf = &gateway.spec.value()["conf"];
        let listeners = conf["listeners"].items().iter();
        let client_cas = listeners.clone().filter_map(|listener| {
            listener["tls"]["frontendValidation"]["caCertificateRefs"].as_array()
        });
        let backends = conf["directBackends"].items().iter();
        let server_cas =
            backends.filter_map(|backend| backend["tls"]["caCertificateRefs"].as_array());
        let bundles = client_cas.chain(server_cas).filter_map(|sources| {
            of_bundle(
                &sources
                    .iter()
                    .map(|source| text(gateway, source) + "\n")
                    .collect::<String>(),
            )
        });
        add(
            Purpose::TrustedCa,
            gateway,
            bundles.min_by_key(|bundle| bundle.until),
        );
        let mut sources: Vec<&Value> = listeners
            .filter_map(|listener| listener["tls"]["certificates"].as_array())
            .flatten()
            .chain(conf.get("backendClientCertificate"))
            .collect();
        sources.dedup();
        add(
            Purpose::Gateway,
            gateway,
            sources
                .into_iter()
                .filter_map(|source| of_chain(&text(gateway, source)))
                .min_by_key(|chain| chain.until),
        );
    }
    for service in world
        .list(Kind::MeshExternalService)
        .chain(world.list(Kind::ExternalService))
    {
        let spec = service.spec.value();
        let (tls, sources) = match service.kind() {
            Kind::ExternalService => (&spec["networking"]["tls"], &spec["networking"]["tls"]),
            _ => (&spec["tls"], &spec["tls"]["verification"]),
        };
        if tls["enabled"] == true {
            add(
                Purpose::Client,
                service,
                of_chain(&text(service, &sources["clientCert"])),
            );
            add(
                Purpose::TrustedCa,
                service,
                of_bundle(&text(service, &sources["caCert"])),
            );
        }
    }
    let global_secret = |name: &str| {
        let secret = world.find(Kind::GlobalSecret, "", name)?;
        Some((secret, String::from_utf8(secrets::data(secret)?).ok()?))
    };
    if let Some((secret, text)) = global_secret(ENVOY_ADMIN_CA) {
        add(Purpose::EnvoyAdminCa, secret, of_chain(&text));
    }
    if let Some((secret, token)) = global_secret("admin-user-token") {
        add(Purpose::AdminToken, secret, Validity::of_token(&token));
    }
    all
}
