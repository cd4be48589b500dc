//! Certificates and keys for servers outside of the mesh. They are checked here: for one that it
//! cannot load, Envoy rejects the whole update.

use super::tls::of_legacy;
use crate::{memo::reach::Read, view::MeshView};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::{
    Json, JsonExt, Kind, Resource,
    kinds::{
        external_service::ExternalService,
        mesh_external_service::{DataSource, MeshExternalService, Tls, VerificationMode},
    },
};
use ikada_pki::{PemPair, check_bundle, forbids_handshakes, key_matches, parse_chain};
use ikada_world::World;
use std::cell::Cell;

/// Why a data source gives no text.
#[derive(Debug, thiserror::Error)]
enum SourceError {
    #[error("is no text")]
    NotText,
    #[error("there is no Secret {name:?}")]
    MissingSecret { name: String },
    #[error("needs secret, inline or inlineString")]
    Empty,
}

/// Why the TLS credentials of an external service cannot be used.
#[derive(Debug, thiserror::Error)]
enum CredentialsError {
    #[error("{field}: {cause}")]
    Source {
        field: &'static str,
        cause: SourceError,
    },
    #[error("clientCert: cannot be read as certificates in PEM")]
    ClientCertNotPem,
    #[error(
        "clientKey: must be an unencrypted key in PEM: RSA of 2048 bits or more, P-256, P-384, \
         P-521 or Ed25519"
    )]
    UnusableKey,
    #[error("clientKey: is not the key of the first certificate in clientCert")]
    KeyMismatch,
    #[error("clientCert: its key usage lacks digitalSignature")]
    KeyUsage,
    #[error("caCert: cannot be read as certificates in PEM")]
    CaCertNotPem,
}

/// Those that the settings of a service name and use, as PEM.
#[derive(Default)]
pub(crate) struct Credentials {
    pub ca: Option<String>,
    pub client: Option<PemPair>,
}

impl Credentials {
    /// `None`: one of them is missing or cannot be used; [`credentials_flaw`] says why.
    pub fn of(mesh_view: &MeshView<'_>, tls: &Tls) -> Option<Credentials> {
        let secret = |name: &str| {
            mesh_view.world.reader.read(Read::Secret(name.into()));
            mesh_view
                .world
                .find(Kind::Secret, mesh_view.mesh_name, name)
                .map(|r| r.spec.clone())
        };
        Credentials::load(tls, &secret).ok()
    }

    /// Errors of parsers are not passed on: they may quote a Secret.
    fn load(
        tls: &Tls,
        secret: &impl Fn(&str) -> Option<Json>,
    ) -> Result<Credentials, CredentialsError> {
        let mut all = Credentials::default();
        let Some(wanted) = &tls.verification else {
            return Ok(all);
        };
        let read = |field: &'static str, source: &DataSource| {
            text(source, secret).map_err(|cause| CredentialsError::Source { field, cause })
        };
        if let (Some(certificate), Some(key)) = (&wanted.client_cert, &wanted.client_key) {
            let cert_pem = read("clientCert", &certificate.data)?;
            let key_pem = read("clientKey", &key.data)?;
            parse_chain(&cert_pem).map_err(|_| CredentialsError::ClientCertNotPem)?;
            if !key_matches(&cert_pem, &key_pem).map_err(|_| CredentialsError::UnusableKey)? {
                return Err(CredentialsError::KeyMismatch);
            }
            if forbids_handshakes(&cert_pem) {
                return Err(CredentialsError::KeyUsage);
            }
            all.client = Some(PemPair { cert_pem, key_pem });
        }
        if let (Some(source), VerificationMode::Secured | VerificationMode::SkipSan) =
            (&wanted.ca_cert, wanted.mode)
        {
            let bundle = read("caCert", &source.data)?;
            check_bundle(&bundle).map_err(|_| CredentialsError::CaCertNotPem)?;
            all.ca = Some(bundle);
        }
        Ok(all)
    }
}

/// Files of the control plane are not read.
fn text(
    source: &DataSource,
    secret: &impl Fn(&str) -> Option<Json>,
) -> Result<String, SourceError> {
    let decoded = |text: &str| {
        STANDARD
            .decode(text)
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .ok_or(SourceError::NotText)
    };
    match source {
        DataSource {
            secret: Some(name), ..
        } => {
            let spec = secret(name).ok_or_else(|| SourceError::MissingSecret {
                name: name.to_owned(),
            })?;
            decoded(spec.value()["data"].text())
        }
        DataSource {
            inline: Some(text), ..
        } => decoded(text),
        DataSource { inline_string, .. } => inline_string.clone().ok_or(SourceError::Empty),
    }
}

/// Why no proxy calls a service.
pub struct CredentialsFlaw {
    /// For people.
    pub why: String,
    /// A Secret is not there; what comes after it has not been looked at.
    pub lacks_secret: bool,
    /// A listener's certificate has Must-Staple, so a gateway closes only that host.
    pub needs_stapling: bool,
}

/// What is wrong with the certificates of a MeshExternalService or ExternalService.
pub fn credentials_flaw(world: &World, service: &Resource) -> Option<CredentialsFlaw> {
    let tls = match service.kind() {
        Kind::ExternalService => {
            of_legacy(service, &service.view::<ExternalService>()?.networking.tls)
        }
        _ => service.view::<MeshExternalService>()?.tls.clone()?,
    };
    let lacks_secret = Cell::new(false);
    let secret = |name: &str| {
        let found = world.find(Kind::Secret, service.mesh(), name);
        lacks_secret.set(found.is_none());
        found.map(|r| r.spec.clone())
    };
    let why = tls
        .enabled
        .then(|| Credentials::load(&tls, &secret))?
        .err()?;
    Some(CredentialsFlaw {
        why: why.to_string(),
        lacks_secret: lacks_secret.get(),
        needs_stapling: false,
    })
}
