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

/// The certificates that proxies trust for a backend of any type. Of an external CA that is its
/// current root.
///
/// # Errors
/// They cannot be read, or are not known yet.
pub fn public(world: &World, mesh: &str, backend: &CaBackend) -> Result<String, String> {
    match External::of_mesh(mesh, backend) {
        Some(external) => external.usable_root(world).ok_or_else(|| {
            format!(
                "the root of the CA of backend {:?} is not known yet",
                backend.name
            )
        }),
        None => load(world, mesh, backend).map(|pair| pair.cert_pem),
    }
}

/// Certificates and key of a `builtin` or `provided` backend. Of the text with the certificates
/// nothing else is kept: every proxy gets it.
///
/// # Errors
/// A text for people, without anything of the key.
pub fn load(world: &World, mesh: &str, backend: &CaBackend) -> Result<PemPair, String> {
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
            return Err(format!(
                "mTLS backend {name:?} has type {other:?}, which is not supported in this version"
            ));
        }
    };
    let part = |field: &str| {
        source_text(world, mesh, &sources[field])
            .map_err(|(_, why)| format!("the CA of backend {name:?} is incomplete: {field}: {why}"))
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
///
/// # Errors
/// The suffix of the field that is wrong, and the reason.
pub fn source_text(
    world: &World,
    mesh: &str,
    source: &Value,
) -> Result<String, (&'static str, String)> {
    let text = |field: &str| source.get(field).and_then(Value::as_str);
    if let Some(secret) = text("secret") {
        if secret.is_empty() {
            return Err((".secret", "cannot be empty".into()));
        }
        let found = world
            .find(Kind::Secret, mesh, secret)
            .and_then(|r| secrets::data(r));
        let bytes = found.ok_or((
            "",
            format!(
                "could not load data: resource not found: type=\"Secret\" name={secret:?} \
                 mesh={mesh:?}"
            ),
        ))?;
        return String::from_utf8(bytes).map_err(|_| {
            (
                "",
                format!("could not load data: secret {secret:?} is not text"),
            )
        });
    }
    if let Some(inline) = text("inline") {
        if inline.is_empty() {
            return Err((".inline", "cannot be empty".into()));
        }
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(inline)
            .ok();
        return bytes.and_then(|b| String::from_utf8(b).ok()).ok_or((
            "",
            "could not load data: inline data is not base64 of a text".into(),
        ));
    }
    if let Some(inline) = text("inlineString") {
        return Ok(inline.to_owned());
    }
    if let Some(file) = text("file") {
        if file.is_empty() {
            return Err((".file", "cannot be empty".into()));
        }
        const REASON: &str = "files of the control plane cannot be read: every node of the \
                              cluster needs the same data; use a secret";
        return Err((".file", REASON.into()));
    }
    Err((
        "",
        "data source has to be chosen. Available sources: secret, file, inline".into(),
    ))
}
