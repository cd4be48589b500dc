//! The CA of a MeshIdentity: where it is kept, and whether it can be used.

use ikada_model::{
    Key, Kind, Resource,
    kinds::mesh_identity::{Bundled, MeshIdentity, SecureSource, SourceType},
    pem::certificates,
};
use ikada_pki::{PemPair, parse_chain, validate_provided};
use ikada_world::{World, secrets::data};

/// Keys of the Secrets that hold it. None of them need exist.
pub fn secrets(identity: &Resource, spec: &MeshIdentity) -> Vec<Key> {
    spec.ca_secrets(identity.name())
        .iter()
        .map(|name| Key::new(Kind::Secret, identity.mesh(), name))
        .collect()
}

/// Why the bundled CA of a MeshIdentity cannot be used. It contains nothing of the key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityCaError {
    #[error("{key} does not exist")]
    MissingSecret { key: Key },
    #[error("{key} is not PEM")]
    NotPem { key: Key },
    #[error("it is not defined")]
    Undefined,
    #[error(
        "files and variables of a control plane are not read, as every node of the cluster needs \
         the same: use a Secret"
    )]
    LocalSource,
    #[error("it has no CA")]
    NoCa,
    #[error("ca.{name}: {cause}")]
    Field {
        name: String,
        cause: Box<IdentityCaError>,
    },
    #[error("{field}: {message}")]
    Invalid { field: String, message: String },
    #[error("the CA is self-signed: use an intermediate CA, or set insecureAllowSelfSigned")]
    SelfSigned,
    #[error(transparent)]
    Pki(#[from] ikada_pki::Error),
}

fn text_of(world: &World, key: &Key) -> Result<String, IdentityCaError> {
    let secret = world
        .get(key)
        .ok_or_else(|| IdentityCaError::MissingSecret { key: key.clone() })?;
    data(secret)
        .and_then(|data| String::from_utf8(data).ok())
        .ok_or_else(|| IdentityCaError::NotPem { key: key.clone() })
}

fn given(
    world: &World,
    mesh: &str,
    source: Option<&SecureSource>,
) -> Result<String, IdentityCaError> {
    let source = source.ok_or(IdentityCaError::Undefined)?;
    match (source.kind, &source.secret_ref, &source.insecure_inline) {
        (SourceType::Secret, Some(secret), _) => {
            text_of(world, &Key::new(Kind::Secret, mesh, &secret.name))
        }
        (SourceType::InsecureInline, _, Some(inline)) => Ok(inline.value.clone()),
        (SourceType::File | SourceType::EnvVar, ..) => Err(IdentityCaError::LocalSource),
        _ => Err(IdentityCaError::Undefined),
    }
}

/// Certificates, and nothing else that stands beside them, and key.
pub fn load(
    world: &World,
    identity: &Resource,
    spec: &MeshIdentity,
    bundled: &Bundled,
) -> Result<PemPair, IdentityCaError> {
    let pair = load_texts(world, identity, spec, bundled)?;
    Ok(PemPair {
        cert_pem: certificates(&pair.cert_pem),
        ..pair
    })
}

fn load_texts(
    world: &World,
    identity: &Resource,
    spec: &MeshIdentity,
    bundled: &Bundled,
) -> Result<PemPair, IdentityCaError> {
    if bundled.makes_ca() {
        return match secrets(identity, spec).as_slice() {
            [certificate, key] => Ok(PemPair {
                cert_pem: text_of(world, certificate)?,
                key_pem: text_of(world, key)?,
            }),
            _ => Err(IdentityCaError::NoCa),
        };
    }
    let ca = bundled.ca.as_ref();
    let part = |name: &str, source| {
        given(world, identity.mesh(), source).map_err(|e| IdentityCaError::Field {
            name: name.to_owned(),
            cause: Box::new(e),
        })
    };
    Ok(PemPair {
        cert_pem: part("certificate", ca.and_then(|ca| ca.certificate.as_ref()))?,
        key_pem: part("privateKey", ca.and_then(|ca| ca.private_key.as_ref()))?,
    })
}

/// Whether proxies can have certificates of it.
pub fn check(pair: &PemPair, bundled: &Bundled) -> Result<(), IdentityCaError> {
    if let Some(first) = validate_provided(&pair.cert_pem, &pair.key_pem).first() {
        return Err(IdentityCaError::Invalid {
            field: first.field.to_string(),
            message: first.message.to_string(),
        });
    }
    let root = parse_chain(&pair.cert_pem)?
        .first()
        .is_some_and(|c| c.is_self_issued);
    if root && !bundled.makes_ca() && bundled.insecure_allow_self_signed != Some(true) {
        return Err(IdentityCaError::SelfSigned);
    }
    Ok(())
}
