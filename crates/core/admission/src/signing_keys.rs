//! Warns of a Secret that looks like a signing key of tokens and does not work as one. Its writer
//! may believe to have replaced a leaked key.

use crate::revocations::data;
use ikada_model::{Key, Kind, Mode};
use ikada_pki::token::{KeyScope, SigningKey};
use serde_json::Value;

/// What is wrong with a Secret or GlobalSecret as a signing key. Kuma accepts all of these writes,
/// so none is rejected.
pub(crate) fn warning(mode: Mode, key: &Key, spec: &Value) -> Option<String> {
    let scopes = match key.kind {
        Kind::Secret => vec![KeyScope::Dataplane {
            mesh: key.mesh.to_string(),
        }],
        Kind::GlobalSecret => vec![KeyScope::User, KeyScope::Zone],
        _ => return None,
    };
    let name: &str = &key.name;
    let serial = |scope: &KeyScope| {
        scope
            .serial_of(name)
            .filter(|serial| scope.secret_name(&serial.to_string()) == name)
    };
    let problem = match scopes
        .iter()
        .find_map(|scope| Some((scope, serial(scope)?)))
    {
        None if looks_like_a_key(name) => {
            let mesh = if key.mesh.is_empty() {
                "<mesh>"
            } else {
                &key.mesh
            };
            &format!(
                "replaces no key, and may make new tokens invalid: the signing keys are the \
                 GlobalSecrets user-token-signing-key-<number> and \
                 zone-token-signing-key-<number>, and a mesh's Secrets \
                 dataplane-token-signing-key-{mesh}-<number>"
            )
        }
        Some((KeyScope::Zone, _)) if mode.is_federated() => {
            "revokes no token that the global has issued: for those, write the key on the global"
        }
        Some((_, 0)) => "replaces no key that has a number: add the number to the name",
        Some(_) if SigningKey::parse("", &data(spec)).is_err() => {
            "holds no RSA private key, so it cannot sign tokens: write the output of `ikadactl \
             generate signing-key`"
        }
        _ => return None,
    };
    Some(format!("{name} {problem}"))
}

/// An application's Secret may be a signing key too, so the name must start like one of the control
/// plane's.
fn looks_like_a_key(name: &str) -> bool {
    let letters = name.replace(['-', '_', '.'], "");
    let rest = ["user", "zone", "dataplane"]
        .iter()
        .find_map(|holder| letters.strip_prefix(holder));
    rest.is_some_and(|rest| {
        rest.strip_prefix("token")
            .unwrap_or(rest)
            .starts_with("signingkey")
    })
}
