//! Finds the signing keys with which no token can be issued.

use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity},
};
use ikada_model::Kind;
use ikada_pki::token::{KeyScope, SigningKey};
use ikada_world::{World, secrets};

const MESSAGE: &str = "it holds no RSA private key, so no token of its kind is issued or renewed";
const FIX: &str = "Restore the key, or set its data to the output of `ikadactl generate \
                   signing-key`. Tokens of the lost key then stay invalid.";

pub(crate) fn findings(world: &World) -> Vec<Finding> {
    let of_meshes = world.list(Kind::Mesh).map(|mesh| KeyScope::Dataplane {
        mesh: mesh.name().to_owned(),
    });
    [KeyScope::User, KeyScope::Zone]
        .into_iter()
        .chain(of_meshes)
        .filter_map(|scope| finding(world, &scope))
        .collect()
}

/// Only the key with the highest number signs.
fn finding(world: &World, scope: &KeyScope) -> Option<Finding> {
    let stored = match scope {
        KeyScope::Dataplane { mesh } => world.list_in(Kind::Secret, mesh),
        KeyScope::User | KeyScope::Zone => world.list_in(Kind::GlobalSecret, ""),
    };
    let newest = stored
        .filter(|secret| scope.serial_of(secret.name()).is_some())
        .max_by_key(|secret| scope.serial_of(secret.name()))?;
    let data = secrets::data(newest).unwrap_or_default();
    SigningKey::parse("", &data)
        .is_err()
        .then(|| Cause::SigningKeyInvalid.finding(Severity::Critical, &newest.key, MESSAGE, FIX))
}
