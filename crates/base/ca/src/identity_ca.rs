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

fn text_of(world: &World, key: &Key) -> Result<String, String> {
    let secret = world
        .get(key)
        .ok_or_else(|| format!("{key} does not exist"))?;
    data(secret)
        .and_then(|data| String::from_utf8(data).ok())
        .ok_or_else(|| format!("{key} is not PEM"))
}

fn given(world: &World, mesh: &str, source: Option<&SecureSource>) -> Result<String, String> {
    let source = source.ok_or("it is not defined")?;
    match (source.kind, &source.secret_ref, &source.insecure_inline) {
        (SourceType::Secret, Some(secret), _) => {
            text_of(world, &Key::new(Kind::Secret, mesh, &secret.name))
        }
        (SourceType::InsecureInline, _, Some(inline)) => Ok(inline.value.clone()),
        (SourceType::File | SourceType::EnvVar, ..) => Err("files and variables of a control \
                                                            plane are not read, as every node of \
                                                            the cluster needs the same: use a \
                                                            Secret"
            .to_owned()),
        _ => Err("it is not defined".to_owned()),
    }
}

/// Certificates, and nothing else that stands beside them, and key. Errors are texts for people,
/// without anything of the key.
pub fn load(
    world: &World,
    identity: &Resource,
    spec: &MeshIdentity,
    bundled: &Bundled,
) -> Result<PemPair, String> {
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
) -> Result<PemPair, String> {
    if bundled.makes_ca() {
        return match secrets(identity, spec).as_slice() {
            [certificate, key] => Ok(PemPair {
                cert_pem: text_of(world, certificate)?,
                key_pem: text_of(world, key)?,
            }),
            _ => Err("it has no CA".to_owned()),
        };
    }
    let ca = bundled.ca.as_ref();
    let part = |name: &str, source| {
        given(world, identity.mesh(), source).map_err(|e| format!("ca.{name}: {e}"))
    };
    Ok(PemPair {
        cert_pem: part("certificate", ca.and_then(|ca| ca.certificate.as_ref()))?,
        key_pem: part("privateKey", ca.and_then(|ca| ca.private_key.as_ref()))?,
    })
}

/// Whether proxies can have certificates of it.
pub fn check(pair: &PemPair, bundled: &Bundled) -> Result<(), String> {
    if let Some(first) = validate_provided(&pair.cert_pem, &pair.key_pem).first() {
        return Err(format!("{}: {}", first.field, first.message));
    }
    let root = parse_chain(&pair.cert_pem)
        .map_err(|e| e.to_string())?
        .first()
        .is_some_and(|c| c.is_self_issued);
    if root && !bundled.makes_ca() && bundled.insecure_allow_self_signed != Some(true) {
        return Err("the CA is self-signed: use an intermediate CA, or set \
                    insecureAllowSelfSigned"
            .to_owned());
    }
    Ok(())
}
