//! Resolves references to certificates, and copies these into Secrets of the mesh.

use crate::{
    Id, Input, Plan, Type,
    id::{OWNER, has_hash, hashed},
    object::Content,
    spec::ObjectRef,
    status::Problem,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_k8s_resources::{SECRET_TYPE, lenient};
use ikada_pki::{BundleFlaw, ServerKey};
use k8s_openapi::ByteString;
use serde::Serialize;
use serde_json::{Value, json};
use std::sync::OnceLock;

/// A MeshGateway takes this many sources of CAs in one list.
const MAX_CA_REFERENCES: usize = 8;
/// The Secret with a copy must stay below the API server's limit.
const MAX_PEM_BYTES: usize = 512 << 10;
/// No Secret has this name. As a client certificate, it makes all TLS to backends fail.
pub(crate) const MISSING_SECRET: &str = "gapi-invalid-client-certificate";
const INVALID_CA: &str = "InvalidCACertificateRef";

/// A text that is parsed only if something refers to it, and only once.
pub(crate) struct Pem<T> {
    text: String,
    parsed: OnceLock<T>,
}

impl<T> PartialEq for Pem<T> {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

/// A certificate chain with its key.
pub(crate) type KeyPair = Pem<Result<ServerKey, BundleFlaw>>;
/// Its parsed form has only the certificates, or is `None` if the text is unusable.
pub(crate) type CaBundle = Pem<Option<String>>;

impl KeyPair {
    pub(crate) fn read(data: &Value) -> Self {
        let part = |key: &str| {
            let bytes: ByteString = lenient::read(&data[key]);
            String::from_utf8_lossy(&bytes.0).trim().to_owned()
        };
        Pem {
            text: format!("{}\n{}\n", part("tls.crt"), part("tls.key")),
            parsed: OnceLock::new(),
        }
    }

    fn key(&self) -> Result<ServerKey, BundleFlaw> {
        let parse = || ikada_pki::server_bundle(&self.text).map(|(key, _)| key);
        *self.parsed.get_or_init(parse)
    }
}

impl CaBundle {
    pub(crate) fn read(data: &Value) -> Self {
        let text = data["ca.crt"].as_str();
        let text = text.filter(|text| text.len() <= MAX_PEM_BYTES);
        Pem {
            text: text.unwrap_or_default().to_owned(),
            parsed: OnceLock::new(),
        }
    }

    fn certificates(&self) -> Option<&str> {
        let parse = || ikada_pki::bundle_pem(&self.text).ok();
        self.parsed.get_or_init(parse).as_deref()
    }
}

/// A MeshGateway's reference to a Secret of its mesh.
#[derive(Clone, Serialize)]
pub(crate) struct SecretRef {
    pub(crate) secret: String,
}

/// The usable content of a Secret or a ConfigMap.
#[derive(Clone)]
pub(crate) struct Credential<'a> {
    source: Id,
    pem: &'a str,
    /// The mesh whose copy has Kuma's name. Kuma renews and deletes only such a copy.
    kumas_mesh: Option<&'a str>,
}

fn kumas_name(source: &Id) -> String {
    format!("gapi-{}-{}", source.namespace, source.name)
}

/// Whether another Secret's copy could have the same name, as those of `a-b/c` and `a/b-c` do.
fn is_ambiguous(input: Input<'_>, source: &Id) -> bool {
    let joined = format!("{}-{}", source.namespace, source.name);
    has_hash(&joined)
        || kumas_name(source) == MISSING_SECRET
        || joined.match_indices('-').any(|(at, _)| {
            let other = Id::new(Type::Certificate, &joined[..at], &joined[at + 1..]);
            other != *source && input.objects.get(&other).is_some()
        })
}

/// A copy gets Kuma's name during a takeover, and keeps it afterwards. Only one mesh can have it.
fn mesh_with_kumas_name<'a>(input: Input<'a>, source: &Id) -> Option<&'a str> {
    let id = Id::new(
        Type::MeshSecret,
        &input.zone.system_namespace,
        &kumas_name(source),
    );
    let stored = input.objects.get(&id).map(|copy| &copy.metadata);
    let is_usable = match stored.and_then(|copy| copy.label(OWNER)) {
        Some(owner) => owner == source.as_label(),
        None => input.takeover.is_on() && !is_ambiguous(input, source),
    };
    if !is_usable {
        return None;
    }
    Some(
        stored
            .or_else(|| input.objects.namespace(&source.namespace))?
            .mesh(None),
    )
}

impl Credential<'_> {
    /// Returns the reference to its copy in a mesh.
    pub(crate) fn reference(&self, mesh: &str) -> SecretRef {
        if self.kumas_mesh == Some(mesh) {
            return SecretRef {
                secret: kumas_name(&self.source),
            };
        }
        let Id {
            of,
            namespace,
            name,
        } = &self.source;
        let prefix = if *of == Type::ConfigMap {
            "gapica"
        } else {
            "gapi"
        };
        let readable = format!("{prefix}-{namespace}-{name}");
        SecretRef {
            secret: hashed(&readable, 200, &[namespace, mesh]),
        }
    }

    /// Adds that copy to a plan.
    pub(crate) fn copy(&self, input: Input<'_>, mesh: &str, plan: &mut Plan) {
        let name = self.reference(mesh).secret;
        let id = Id::new(Type::MeshSecret, &input.zone.system_namespace, &name);
        plan.wanted.entry(id).or_insert_with_key(|id| {
            let value = STANDARD.encode(self.pem);
            let content = json!({"type": SECRET_TYPE, "data": {"value": value}});
            id.generated(&self.source, mesh, content)
        });
    }
}

pub(crate) fn references(all: &[Credential<'_>], mesh: &str) -> Vec<SecretRef> {
    all.iter().map(|one| one.reference(mesh)).collect()
}

/// Returns the object that a reference names, if `referrer` may use it.
fn permitted(
    input: Input<'_>,
    referrer: &Id,
    reference: &ObjectRef,
    of: Type,
    wrong_kind: &'static str,
) -> Result<Id, Problem> {
    let source = reference.id(of, referrer);
    if !reference.is_core(of) {
        let message = format!(
            "the reference to {:?} must name a {}",
            source.name,
            of.kind()
        );
        return Err(Problem::new(wrong_kind, message));
    }
    if !input.objects.may_refer(referrer, &source) {
        let message = format!("no ReferenceGrant allows the {source}");
        return Err(Problem::new("RefNotPermitted", message));
    }
    Ok(source)
}

/// Resolves a certificate with its key. `invalid` is the reason for an unusable one.
pub(crate) fn key_pair<'a>(
    input: Input<'a>,
    referrer: &Id,
    reference: &ObjectRef,
    invalid: &'static str,
) -> Result<(ServerKey, Credential<'a>), Problem> {
    let source = permitted(input, referrer, reference, Type::Certificate, invalid)?;
    let Some(Content::Certificate(pair)) = input.objects.content(&source) else {
        let message = format!("there is no {source} of type kubernetes.io/tls");
        return Err(Problem::new(invalid, message));
    };
    if pair.text.len() > MAX_PEM_BYTES {
        return Err(Problem::new(invalid, format!("the {source} is too large")));
    }
    let key = pair
        .key()
        .map_err(|flaw| Problem::new(invalid, format!("{source}: {flaw}")))?;
    Ok((
        key,
        Credential {
            kumas_mesh: mesh_with_kumas_name(input, &source),
            source,
            pem: &pair.text,
        },
    ))
}

/// The CAs of a list of references.
#[derive(Default)]
pub(crate) struct Authorities<'a> {
    pub(crate) valid: Vec<Credential<'a>>,
    /// The first reference that does not resolve. The others still count.
    pub(crate) unresolved: Option<Problem>,
}

impl<'a> Authorities<'a> {
    /// `wrong_kind` is the reason for a reference to anything but a ConfigMap.
    pub(crate) fn resolve(
        input: Input<'a>,
        referrer: &Id,
        references: &[ObjectRef],
        wrong_kind: &'static str,
    ) -> Self {
        let resolve = |reference| {
            let source = permitted(input, referrer, reference, Type::ConfigMap, wrong_kind)?;
            let Some(Content::CaBundle(bundle)) = input.objects.content(&source) else {
                return Err(Problem::new(INVALID_CA, format!("there is no {source}")));
            };
            let pem = bundle.certificates().ok_or_else(|| {
                let message = format!("the key ca.crt of the {source} is no usable PEM bundle");
                Problem::new(INVALID_CA, message)
            })?;
            Ok(Credential {
                source,
                pem,
                kumas_mesh: None,
            })
        };
        let mut all = Authorities::default();
        if references.len() > MAX_CA_REFERENCES {
            let message = format!("only the first {MAX_CA_REFERENCES} ConfigMaps are used");
            all.unresolved = Some(Problem::new(INVALID_CA, message));
        }
        for reference in references.iter().take(MAX_CA_REFERENCES) {
            match resolve(reference) {
                Ok(credential) => all.valid.push(credential),
                Err(problem) => all.unresolved = all.unresolved.or(Some(problem)),
            }
        }
        all
    }

    /// Returns why no peer can be verified.
    pub(crate) fn rejection(&self) -> Option<Problem> {
        let why = self.unresolved.as_ref();
        let why = why.map_or("caCertificateRefs is empty", |problem| &problem.message);
        self.valid
            .is_empty()
            .then(|| Problem::new("NoValidCACertificate", why))
    }
}
