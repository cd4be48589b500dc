//! Where the CA of a mesh is kept, and how a builtin one is generated.

use crate::{CaError, external::External, generate};
use base64::Engine;
use ikada_model::{
    Kind, Mesh, Timestamp, Violation,
    mesh::{CaBackend, builtin_ca_cert_secret, builtin_ca_key_secret, parse_lifetime},
    pem::certificates,
};
use ikada_pki::PemPair;
use ikada_world::{World, secrets};
use serde_json::{Value, json};
use std::time::Duration;

/// The backend that issues the certificates of a mesh, or `None` if mTLS is off.
pub fn enabled_backend<'w>(world: &'w World, mesh: &str) -> Option<&'w CaBackend> {
    world.mesh(mesh)?.view::<Mesh>()?.enabled_backend()
}

/// The lifetime of the workload certificates of a backend.
pub fn lifetime(backend: &CaBackend) -> Duration {
    let text = backend
        .dp_cert
        .as_ref()
        .and_then(|d| d.rotation.as_ref())
        .map(|r| r.expiration.as_str())
        .unwrap_or("");
    parse_lifetime(text)
        .filter(|d| !d.is_zero())
        .unwrap_or(ikada_pki::DEFAULT_WORKLOAD_EXPIRY)
}

/// Why a data source gives no text. The messages are Kuma's where it has one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    #[error("cannot be empty")]
    Empty { suffix: &'static str },
    #[error(
        "could not load data: resource not found: type=\"Secret\" name={secret:?} mesh={mesh:?}"
    )]
    MissingSecret { secret: String, mesh: String },
    #[error("could not load data: secret {secret:?} is not text")]
    SecretNotText { secret: String },
    #[error("could not load data: inline data is not base64 of a text")]
    InlineNotText,
    #[error(
        "files of the control plane cannot be read: every node of the cluster needs the same \
         data; use a secret"
    )]
    File,
    #[error("data source has to be chosen. Available sources: secret, file, inline")]
    Unset,
}

impl SourceError {
    /// Returns what follows the path of the data source in a violation.
    pub fn field_suffix(&self) -> &'static str {
        match self {
            SourceError::Empty { suffix } => suffix,
            SourceError::File => ".file",
            _ => "",
        }
    }
}

/// Why the CA of an mTLS backend cannot be read. It contains nothing of the key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MeshCaError {
    #[error("the root of the CA of backend {backend:?} is not known yet")]
    RootUnknown { backend: String },
    #[error("mTLS backend {backend:?} has type {kind:?}, which is not supported in this version")]
    UnsupportedType { backend: String, kind: String },
    #[error("the CA of backend {backend:?} is incomplete: {field}: {cause}")]
    Incomplete {
        backend: String,
        field: String,
        cause: SourceError,
    },
}

/// The certificates that proxies trust for a backend of any type. Of an external CA that is its
/// current root.
///
/// # Errors
/// They cannot be read, or are not known yet.
pub fn public(world: &World, mesh: &str, backend: &CaBackend) -> Result<String, MeshCaError> {
    match External::of_mesh(mesh, backend) {
        Some(external) => external
            .usable_root(world)
            .ok_or_else(|| MeshCaError::RootUnknown {
                backend: backend.name.clone(),
            }),
        None => load(world, mesh, backend).map(|pair| pair.cert_pem),
    }
}

/// The certificates of a backend whose expiry stops mTLS. Of an external CA these are also the ones
/// below its root.
///
/// # Errors
/// They cannot be read, or are not known yet.
pub fn chain(world: &World, mesh: &str, backend: &CaBackend) -> Result<String, MeshCaError> {
    External::of_mesh(mesh, backend)
        .and_then(|external| external.certificates(world))
        .map_or_else(|| public(world, mesh, backend), Ok)
}

/// Certificates and key of a `builtin` or `provided` backend. Of the text with the certificates
/// nothing else is kept: every proxy gets it.
///
/// # Errors
/// The backend has another type, or one of its data sources cannot be read.
pub fn load(world: &World, mesh: &str, backend: &CaBackend) -> Result<PemPair, MeshCaError> {
    let name = &backend.name;
    let sources = match backend.kind.as_str() {
        "builtin" => {
            json!({
                "cert": {"secret": builtin_ca_cert_secret(mesh, name)},
                "key": {"secret": builtin_ca_key_secret(mesh, name)},
            })
        }
        "provided" => backend.conf.clone().unwrap_or_default(),
        other => {
            return Err(MeshCaError::UnsupportedType {
                backend: name.to_owned(),
                kind: other.to_owned(),
            });
        }
    };
    let part = |field: &str| {
        source_text(world, mesh, &sources[field]).map_err(|cause| MeshCaError::Incomplete {
            backend: name.to_owned(),
            field: field.to_owned(),
            cause,
        })
    };
    Ok(PemPair {
        cert_pem: certificates(&part("cert")?),
        key_pem: part("key")?,
    })
}

/// A new CA for the builtin backend at this place of `mtls.backends`.
///
/// # Errors
/// The backend asks for a key size or a lifetime that is not supported, or the key was not
/// generated.
pub async fn builtin_pair(
    name: &str,
    i: usize,
    backend: &CaBackend,
    now: Timestamp,
) -> Result<PemPair, CaError> {
    let conf = backend.conf.as_ref().and_then(|c| c.get("caCert"));
    let bits = conf
        .and_then(|c| c.get("RSAbits"))
        .and_then(Value::as_f64)
        .map_or(0, |b| b as u32);
    let expiry = conf
        .and_then(|c| c.get("expiration"))
        .and_then(Value::as_str)
        .and_then(parse_lifetime)
        .filter(|d| !d.is_zero())
        .unwrap_or(ikada_pki::DEFAULT_CA_EXPIRY);
    let mesh_name = name.to_owned();
    generate(
        move || match ikada_pki::builtin_ca(&mesh_name, bits, expiry, now.system_time()) {
            // What only making it shows to be wrong with the request.
            Err(e @ ikada_pki::Error::Time) => Ok(Err(("expiration", e.to_string()))),
            Err(e @ ikada_pki::Error::RsaBits(_)) => Ok(Err(("RSAbits", e.to_string()))),
            made => made.map(Ok),
        },
    )
    .await?
    .map_err(|(field, reason)| {
        CaError::Invalid(vec![Violation::new(
            format!("mtls.backends[{i}].conf.caCert.{field}"),
            reason,
        )])
    })
}

/// The text of a data source.
pub fn source_text(world: &World, mesh: &str, source: &Value) -> Result<String, SourceError> {
    let text = |field: &str| source.get(field).and_then(Value::as_str);
    if let Some(secret) = text("secret") {
        if secret.is_empty() {
            return Err(SourceError::Empty { suffix: ".secret" });
        }
        let found = world
            .find(Kind::Secret, mesh, secret)
            .and_then(|r| secrets::data(r));
        let bytes = found.ok_or_else(|| SourceError::MissingSecret {
            secret: secret.to_owned(),
            mesh: mesh.to_owned(),
        })?;
        return String::from_utf8(bytes).map_err(|_| SourceError::SecretNotText {
            secret: secret.to_owned(),
        });
    }
    if let Some(inline) = text("inline") {
        if inline.is_empty() {
            return Err(SourceError::Empty { suffix: ".inline" });
        }
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(inline)
            .ok();
        return bytes
            .and_then(|b| String::from_utf8(b).ok())
            .ok_or(SourceError::InlineNotText);
    }
    if let Some(inline) = text("inlineString") {
        return Ok(inline.to_owned());
    }
    if let Some(file) = text("file") {
        if file.is_empty() {
            return Err(SourceError::Empty { suffix: ".file" });
        }
        return Err(SourceError::File);
    }
    Err(SourceError::Unset)
}
