//! The TLS of a gateway's listeners. Certificates are checked here, because Envoy would leave a
//! listener with a bad one closed for good.

use super::client_cas;
use crate::{
    CredentialsFlaw, Read,
    context::{GenerateError, Generated, type_urls},
    view::{ProxyView, Refusal},
    wire::{
        proto::{ads, boolv, inline_text, transport_socket},
        resources::{ResourceSet, TLS, encoded},
        tls,
    },
};
use base64::{Engine, engine::general_purpose::STANDARD};
use envoy_types::pb::envoy::{
    config::core::v3::TransportSocket,
    extensions::transport_sockets::tls::v3::{
        CommonTlsContext, DownstreamTlsContext, SdsSecretConfig, Secret, TlsCertificate,
        TlsParameters, common_tls_context::ValidationContextType, secret,
        tls_parameters::TlsProtocol,
    },
};
use ikada_message::message;
use ikada_model::{
    JsonExt, Kind, Resource,
    kinds::mesh_gateway::{DataSource, FrontendValidationMode, MeshGateway, Protocol},
};
use ikada_pki::{BundleFlaw, PemPair, ServerKey, server_bundle};
use ikada_policy::{budget, gateway::Listener, identity::add_pem};
use ikada_world::World;
use std::{collections::BTreeMap, sync::Arc};

/// What inspection shows in place of a listener's private key.
const HIDDEN: &str = "[redacted]";
const SAME_KEY_TYPE: &str =
    "the other certificate has the same type of key; give one for RSA and one for ECDSA";
/// A write checks the certificates of this many listeners.
pub(super) const MOST_CHECKED: usize = 256;
/// Checking an RSA key takes about as long as this many steps.
pub(super) const STEPS_OF_CHECK: usize = 4096;

/// Why a data source of a gateway's listener gives no usable certificates.
#[derive(Debug, thiserror::Error)]
pub(super) enum CertificateError {
    #[error("it is not PEM text")]
    NotText,
    #[error("there is no Secret {name:?}")]
    MissingSecret { name: String },
    #[error("files of the control plane are not read; use secret, inline or inlineString")]
    File,
    #[error(transparent)]
    Bundle(#[from] BundleFlaw),
    #[error(transparent)]
    Pki(#[from] ikada_pki::Error),
}

impl CertificateError {
    fn is_must_staple(&self) -> bool {
        matches!(self, CertificateError::Bundle(BundleFlaw::MustStaple))
    }
}

/// The certificates that the listeners of a gateway present.
#[derive(Default)]
pub(super) struct Certificates {
    /// The name of the secret, by where its certificate comes from.
    names: BTreeMap<(&'static str, String), (ServerKey, String)>,
    secrets: BTreeMap<String, Generated>,
}

impl Certificates {
    /// The transport socket of a listener that terminates TLS.
    pub(super) fn terminate(
        &mut self,
        proxy: &ProxyView<'_>,
        gateway: &Resource,
        listener: &Listener<'_>,
    ) -> Result<TransportSocket, Refusal> {
        let port = listener.spec.port;
        let hostname = &listener.key.hostname;
        let invalid = |why: String| {
            let message =
                format!("the listener for {hostname:?} on port {port} cannot terminate TLS: {why}");
            Refusal::Other(GenerateError::Invalid {
                resource: gateway.key.to_string(),
                message,
            })
        };
        let mut presented: Vec<(ServerKey, String)> = Vec::new();
        for (i, source) in listener
            .spec
            .tls
            .iter()
            .flat_map(|tls| &tls.certificates)
            .enumerate()
        {
            let (key, name) = self
                .add(proxy, source, listener)
                .map_err(|why| invalid(format!("tls.certificates[{i}]: {why}")))?;
            if presented.iter().any(|(other, _)| *other == key) {
                return Err(invalid(format!("tls.certificates[{i}]: {SAME_KEY_TYPE}")));
            }
            presented.push((key, name));
        }
        if presented.is_empty() {
            return Err(invalid("it has no tls.certificates".to_owned()));
        }
        let client_cas = listener.spec.frontend_validation().map(|conf| {
            let secret = client_cas::secret(proxy, &listener.key, conf);
            let name = secret.name.to_string();
            self.secrets.insert(name.clone(), secret);
            ValidationContextType::ValidationContextSdsSecretConfig(message!(SdsSecretConfig {
                name,
                sds_config: Some(ads()),
            }))
        });
        let mode = listener.spec.frontend_validation().map(|conf| conf.mode);
        let require_client_certificate =
            boolv(mode == Some(FrontendValidationMode::AllowValidOnly));
        let context = message!(CommonTlsContext {
            validation_context_type: client_cas,
            tls_params: Some(message!(TlsParameters {
                tls_minimum_protocol_version: TlsProtocol::TlSv12 as i32,
            })),
            tls_certificate_sds_secret_configs: presented
                .into_iter()
                .map(|(_, name)| message!(SdsSecretConfig {
                    name,
                    sds_config: Some(ads()),
                }))
                .collect(),
            alpn_protocols: if listener.spec.protocol == Protocol::Https {
                vec!["h2".to_owned(), "http/1.1".to_owned()]
            } else {
                Vec::new()
            },
        });
        let server = message!(DownstreamTlsContext {
            common_tls_context: Some(context),
            require_client_certificate,
        });
        Ok(transport_socket(TLS, &server))
    }

    fn add(
        &mut self,
        proxy: &ProxyView<'_>,
        source: &DataSource,
        listener: &Listener<'_>,
    ) -> Result<(ServerKey, String), CertificateError> {
        let (form, content, label) = match source {
            DataSource {
                secret: Some(name), ..
            } => ("secret", name, name),
            DataSource {
                inline: Some(text), ..
            } => ("inline", text, &listener.key.hostname),
            DataSource {
                inline_string: Some(text),
                ..
            } => ("inlineString", text, &listener.key.hostname),
            DataSource { .. } => ("file", &listener.key.hostname, &listener.key.hostname),
        };
        let place = (form, content.clone());
        if let Some(known) = self
            .names
            .get(&place)
            .filter(|(_, name)| name.ends_with(&format!(":{form}:{label}")))
        {
            return Ok(known.clone());
        }
        budget::for_kind(Kind::MeshGateway, || budget::steps(STEPS_OF_CHECK));
        let (key, pair) = load(source, |name| {
            proxy.world.reader.read(Read::Secret(name.into()));
            proxy.world.find(Kind::Secret, proxy.mesh_name, name)
        })?;
        let mut name = format!("cert.{}:{form}:{label}", key.as_str());
        // Two ports may have different certificates for one host name.
        if self.secrets.contains_key(&name) {
            name = format!("{name}:{}", listener.spec.port);
        }
        self.secrets.insert(
            name.clone(),
            secret_of(&name, &pair, proxy.context.secrets.redacted),
        );
        self.names.insert(place, (key, name.clone()));
        Ok((key, name))
    }

    pub(super) fn into_secrets(self) -> impl Iterator<Item = Generated> {
        self.secrets.into_values()
    }
}

/// Whether a listener has a certificate with Must-Staple. A gateway that was stored with one
/// must go on serving its other hosts.
pub(super) fn needs_stapling(proxy: &ProxyView<'_>, listener: &Listener<'_>) -> bool {
    let find_secret = |name: &str| proxy.world.find(Kind::Secret, proxy.mesh_name, name);
    let mut sources = listener.spec.tls.iter().flat_map(|tls| &tls.certificates);
    sources.any(|source| load(source, find_secret).is_err_and(|error| error.is_must_staple()))
}

pub(super) fn load<'w>(
    source: &DataSource,
    find_secret: impl Fn(&str) -> Option<&'w Arc<Resource>>,
) -> Result<(ServerKey, PemPair), CertificateError> {
    server_bundle(&read_pem(source, find_secret)?).map_err(CertificateError::Bundle)
}

pub(super) fn read_pem<'w>(
    source: &DataSource,
    find_secret: impl Fn(&str) -> Option<&'w Arc<Resource>>,
) -> Result<String, CertificateError> {
    let decoded = |text: &str| {
        STANDARD
            .decode(text)
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .ok_or(CertificateError::NotText)
    };
    Ok(match source {
        DataSource {
            secret: Some(name), ..
        } => {
            let secret = find_secret(name).ok_or_else(|| CertificateError::MissingSecret {
                name: name.to_owned(),
            })?;
            decoded(secret.spec.value()["data"].text())?
        }
        DataSource {
            inline: Some(text), ..
        } => decoded(text)?,
        DataSource {
            inline_string: Some(text),
            ..
        } => text.clone(),
        _ => {
            return Err(CertificateError::File);
        }
    })
}

/// Why the gateways of a MeshGateway cannot be configured, as far as its certificates are the
/// cause.
pub fn listener_flaw(world: &World, gateway: &Resource) -> Option<CredentialsFlaw> {
    let find_secret = |name: &str| world.find(Kind::Secret, gateway.mesh(), name);
    let listeners = gateway
        .view::<MeshGateway>()?
        .listeners()
        .iter()
        .enumerate()
        .filter(|(_, listener)| listener.terminates_tls());
    listeners.take(MOST_CHECKED).find_map(|(at, listener)| {
        let mut keys = Vec::new();
        listener
            .tls
            .iter()
            .flat_map(|tls| &tls.certificates)
            .enumerate()
            .find_map(|(i, source)| {
                let loaded = load(source, find_secret);
                let needs_stapling = loaded.as_ref().is_err_and(CertificateError::is_must_staple);
                let why = match loaded {
                    Ok((key, _)) if keys.contains(&key) => SAME_KEY_TYPE.to_owned(),
                    Ok((key, _)) => {
                        keys.push(key);
                        return None;
                    }
                    Err(error) => error.to_string(),
                };
                let lacks_secret = source
                    .secret
                    .as_ref()
                    .is_some_and(|name| find_secret(name).is_none());
                Some(CredentialsFlaw {
                    why: format!("conf.listeners[{at}].tls.certificates[{i}]: {why}"),
                    lacks_secret,
                    needs_stapling,
                })
            })
    })
}

fn secret_of(name: &str, pair: &PemPair, redacted: bool) -> Generated {
    let text = |text: &str| Some(inline_text(text));
    let private_key = text(if redacted { HIDDEN } else { &pair.key_pem });
    // Kuma ends the chain with an empty line.
    let certificate = message!(TlsCertificate {
        certificate_chain: text(&format!("{}\n", pair.cert_pem)),
        private_key,
    });
    encoded(
        type_urls::SECRET,
        name,
        &message!(Secret {
            name: name.to_owned(),
            r#type: Some(secret::Type::TlsCertificate(certificate)),
        }),
    )
}

/// Adds the CAs by which cross-mesh listeners verify their clients.
pub(super) fn trust_all_meshes(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    proxy.world.reader.read(Read::OtherMeshes);
    let secrets = proxy.context.secrets;
    let mut all = String::new();
    secrets
        .mesh_ca
        .iter()
        .chain(
            secrets
                .meshes
                .values()
                .filter_map(|of_mesh| of_mesh.mesh_ca.as_ref()),
        )
        .for_each(|pem| add_pem(&mut all, pem));
    set.uses_mesh_secrets = true;
    tls::add_authority(set, tls::ALL_MESHES, &all);
}
