//! Warnings about certificates that make requests fail. Kuma takes all of these writes. Only one is
//! refused: replacing a Secret that works for its users by one that does not.

use crate::{Context, hidden, warnings::applied};
use ikada_ca::{
    Issuer,
    mesh_ca::{self, enabled_backend},
};
use ikada_envoy::{CredentialsFlaw, credentials_flaw};
use ikada_model::{Json, Key, Kind, Labels, Mode, Resource, Timestamp};
use ikada_pki::{parse_chain, private_key_der};
use ikada_world::{Op, Put, World, secrets};

/// Kinds that have certificates for an egress.
pub const SERVICES: [Kind; 2] = [Kind::MeshExternalService, Kind::ExternalService];
/// Warnings about one write.
const MOST: usize = 5;
const CLOSES_HOST: &str = "close the connections to one host";

/// About a resource of one of [`SERVICES`].
pub(crate) fn of_service(world: &World, service: &Resource) -> Option<String> {
    credentials_flaw(world, service).map(|flaw| not_called(service, &flaw))
}

type FindFlaw = fn(&World, &Resource) -> Option<CredentialsFlaw>;

/// The checks of a MeshGateway's certificates, each with what its gateways do if it fails.
fn gateway_flaws(gateway: &Resource) -> [(FindFlaw, &'static str); 3] {
    let without_certificate = match gateway.label(ikada_policy::writer::GATEWAY_API_OWNER) {
        Some(_) => CLOSES_HOST,
        None => "keep their last configuration",
    };
    [
        (ikada_envoy::listener_flaw, without_certificate),
        (ikada_envoy::client_ca_flaw, "reject the clients of a CA"),
        (
            ikada_envoy::backend_tls_flaw,
            "fail the calls that need this certificate",
        ),
    ]
}

fn not_called(service: &Resource, flaw: &CredentialsFlaw) -> String {
    format!("no proxy calls {}: {}", service.key, flaw.why)
}

fn with_written(world: &World, key: &Key, spec: &Json, now: Timestamp) -> Option<World> {
    let mut value = spec.parsed();
    if hidden::may_stand_in(spec.text()) {
        hidden::restore(&mut value, world.get(key).map(|r| r.spec.parsed())).ok()?;
    }
    Some(applied(
        world,
        vec![Op::Put(Put::new(
            key.clone(),
            Labels::new(),
            Json::from_value(&value),
        ))],
        now,
    ))
}

/// The gateways and services that refer to a Secret.
fn users<'a>(world: &'a World, secret: &'a Key) -> impl Iterator<Item = &'a Resource> {
    let reference = format!("\"secret\":{:?}", secret.name);
    let all = SERVICES
        .into_iter()
        .chain([Kind::MeshGateway])
        .flat_map(|kind| world.list_in(kind, &secret.mesh));
    all.map(|r| &**r)
        .filter(move |r| r.spec.text().contains(&reference))
}

/// Why a user of a Secret, which works now, would not work with the new spec.
pub(crate) fn broken_user(cx: Context<'_>, stored: &Resource, spec: &Json) -> Option<String> {
    let world = cx.world;
    let key = &stored.key;
    let backend = enabled_backend(world, &key.mesh)
        .filter(|b| b.secrets(&key.mesh).iter().any(|name| **name == *key.name));
    if backend.is_none() {
        users(world, key).next()?;
    }
    let after = with_written(world, key, spec, cx.now)?;
    let holds = |certificates: &str, key: &str| {
        [
            parse_chain(certificates).is_ok_and(|chain| !chain.is_empty()),
            private_key_der(key).is_ok(),
        ]
    };
    let of_ca = |world| {
        Some(
            mesh_ca::load(world, &key.mesh, backend?)
                .map_or([false; 2], |pair| holds(&pair.cert_pem, &pair.key_pem)),
        )
    };
    if of_ca(world) == Some([true; 2]) && of_ca(&after) != Some([true; 2]) {
        return Some(
            "the CA of the mesh uses this Secret, and would lack its certificate or its private \
             key in PEM"
                .to_owned(),
        );
    }
    let of_secret = |secret: &Resource| {
        let pem = String::from_utf8(secrets::data(secret).unwrap_or_default()).unwrap_or_default();
        holds(&pem, &pem)
    };
    // A certificate and a key in two Secrets cannot match while they are replaced one after the
    // other.
    let old = of_secret(stored);
    let new = of_secret(after.get(key)?);
    let is_half_of_a_pair = old == new && old[0] != old[1];
    let mut all = users(world, key).take(if is_half_of_a_pair { 0 } else { MOST });
    all.find_map(|r| {
        let new_flaw = |flaw: FindFlaw| flaw(&after, r).filter(|_| flaw(world, r).is_none());
        let flaw = match r.kind() {
            Kind::MeshGateway => gateway_flaws(r)
                .iter()
                .find_map(|(flaw, _)| new_flaw(*flaw)),
            _ => new_flaw(credentials_flaw),
        };
        Some(format!(
            "{} uses this Secret and could not use the new data: {}",
            r.key, flaw?.why
        ))
    })
}

/// The warning for deleting a Secret that is in use.
pub(crate) fn of_deletion(world: &World, r: &Resource) -> Option<String> {
    let user = (r.kind() == Kind::Secret).then(|| users(world, &r.key).next())??;
    Some(format!(
        "{} uses this Secret, and cannot be configured without it",
        user.key
    ))
}

/// The warnings for the writer of this spec. `after` is the world with the whole batch, if the
/// write is part of one.
pub(crate) fn of_write(
    cx: Context<'_>,
    after: Option<&World>,
    key: &Key,
    spec: &Json,
) -> Vec<String> {
    let world = cx.world;
    let mode = cx.settings.mode;
    let now = cx.now;
    let is_concerned = matches!(key.kind, Kind::Mesh | Kind::Secret | Kind::MeshGateway)
        || SERVICES.contains(&key.kind);
    let Some(after) = is_concerned
        .then(|| {
            after
                .cloned()
                .or_else(|| with_written(world, key, spec, now))
        })
        .flatten()
    else {
        return Vec::new();
    };
    let of_ca = |mesh: &str| {
        Issuer::of(&after, mesh)
            .map(|ca| ca.warnings(None, now))
            .unwrap_or_default()
    };
    // A global has no egress, and not the Secrets of its zones.
    let is_left_to_zones = |flaw: &CredentialsFlaw| mode == Mode::Global && flaw.lacks_secret;
    let of_service = |r: &Resource| {
        credentials_flaw(&after, r)
            .filter(|flaw| !is_left_to_zones(flaw))
            .map(|flaw| not_called(r, &flaw))
    };
    let of_gateway = |r: &Resource| {
        gateway_flaws(r).iter().find_map(|(flaw, effect)| {
            let flaw = flaw(&after, r).filter(|flaw| !is_left_to_zones(flaw))?;
            let effect = if flaw.needs_stapling {
                CLOSES_HOST
            } else {
                *effect
            };
            Some(format!("the gateways of {} {effect}: {}", r.key, flaw.why))
        })
    };
    let mut all = match key.kind {
        Kind::MeshGateway => after
            .get(key)
            .and_then(|r| of_gateway(r))
            .into_iter()
            .collect(),
        Kind::Mesh => of_ca(&key.name),
        Kind::Secret => {
            let is_of_ca = enabled_backend(&after, &key.mesh)
                .is_some_and(|b| b.secrets(&key.mesh).iter().any(|name| **name == *key.name));
            let mut all = if is_of_ca {
                of_ca(&key.mesh)
            } else {
                Vec::new()
            };
            all.extend(users(&after, key).take(2 * MOST).filter_map(|r| {
                if r.kind() == Kind::MeshGateway {
                    of_gateway(r)
                } else {
                    of_service(r)
                }
            }));
            all
        }
        _ => after
            .get(key)
            .and_then(|r| of_service(r))
            .into_iter()
            .collect(),
    };
    all.truncate(MOST);
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_pki::PemPair;
    use ikada_world::secrets;
    use serde_json::{Value, json};
    use std::time::Duration;

    const NOW: Timestamp = Timestamp(1_700_000_000_000_000_000);
    const DAY: i64 = 86_400_000_000_000;

    fn pair() -> PemPair {
        ikada_pki::identity_ca("m", NOW.system_time()).unwrap()
    }

    fn write(world: &mut World, kind: Kind, name: &str, spec: &Value) -> String {
        let key = Key::new(kind, if kind == Kind::Mesh { "" } else { "m" }, name);
        let spec = Json::from_value(spec);
        let said = of_write(
            Context {
                world,
                now: NOW,
                ..Context::offline()
            },
            None,
            &key,
            &spec,
        )
        .join("; ");
        *world = with_written(world, &key, &spec, NOW).unwrap();
        said
    }

    fn secret(world: &mut World, name: &str, text: &str) -> String {
        write(
            world,
            Kind::Secret,
            name,
            &secrets::spec(text.as_bytes()).parsed(),
        )
    }

    fn mesh(world: &mut World, kind: &str, cert: &Value, key: &str) -> String {
        let backend = json!({
            "name": "ca",
            "type": kind,
            "conf": {"cert": cert, "key": {"inlineString": key}},
        });
        write(
            world,
            Kind::Mesh,
            "m",
            &json!({"mtls": {"enabledBackend": "ca", "backends": [backend]}}),
        )
    }

    #[test]
    fn a_key_with_which_the_ca_cannot_issue_is_warned_of() {
        let world = &mut World::empty();
        let own = pair();
        let backend = json!({
            "name": "ca",
            "type": "provided",
            "conf": {"cert": {"inlineString": own.cert_pem}, "key": {"secret": "key"}},
        });
        write(
            world,
            Kind::Mesh,
            "m",
            &json!({"mtls": {"enabledBackend": "ca", "backends": [backend]}}),
        );
        for wrong in [&pair().key_pem, "no key"] {
            assert!(secret(world, "key", wrong).contains("cannot issue"));
        }
        assert_eq!(secret(world, "key", &own.key_pem), "");
    }

    #[test]
    fn a_global_does_not_miss_the_secrets_of_its_zones() {
        let world = &mut World::empty();
        write(world, Kind::Mesh, "m", &json!({}));
        let said = |ca: Value| {
            let spec = Json::from_value(
                &json!({"tls": {"enabled": true, "verification": {"caCert": ca}}}),
            );
            let settings = &crate::Settings {
                mode: Mode::Global,
                ..Default::default()
            };
            of_write(
                Context {
                    settings,
                    world,
                    now: NOW,
                    ..Context::offline()
                },
                None,
                &Key::new(Kind::MeshExternalService, "m", "db"),
                &spec,
            )
            .len()
        };
        assert_eq!(
            [
                said(json!({"secret": "of-a-zone"})),
                said(json!({"inlineString": "no certificate"}))
            ],
            [0, 1]
        );
    }

    #[test]
    fn the_dates_of_a_whole_chain_are_looked_at() {
        for (age, said) in [
            (400, "cert[1] has expired"),
            (-2, "cert[1] is not valid yet"),
            (350, "cert[1] expires within 30 days"),
        ] {
            let root = ikada_pki::builtin_ca(
                "m",
                0,
                Duration::from_secs(365 * 86_400),
                Timestamp(NOW.0 - age * DAY).system_time(),
            )
            .unwrap();
            let own = pair();
            let found = mesh(
                &mut World::empty(),
                "provided",
                &json!({"inlineString": own.cert_pem + &root.cert_pem}),
                &own.key_pem,
            );
            assert!(
                found.contains(said) && !found.contains("cert[0]"),
                "{found}"
            );
        }
    }

    #[test]
    fn a_service_that_cannot_be_called_is_named_with_the_reason() {
        let sources = json!({
            "enabled": true,
            "clientCert": {"secret": "cert"},
            "clientKey": {"secret": "key"},
            "caCert": {"secret": "ca"},
        });
        let specs = [
            json!({"tls": {"enabled": true, "verification": sources}}),
            json!({"networking": {"tls": sources}}),
        ];
        for (kind, spec) in SERVICES.into_iter().zip(specs) {
            let world = &mut World::empty();
            let own = ikada_pki::Ca::from_pair(&pair())
                .unwrap()
                .admin_client_certificate()
                .unwrap();
            write(world, Kind::Mesh, "m", &json!({}));
            assert!(
                write(world, kind, "db", &spec).contains("clientCert: there is no Secret \"cert\"")
            );
            assert_eq!(secret(world, "unrelated", "x"), "");
            for (name, text, said) in [
                ("cert", &own.key_pem, "clientKey: there is no Secret"),
                ("key", &own.cert_pem, "clientCert: cannot be read"),
                (
                    "cert",
                    &own.cert_pem,
                    "clientKey: must be an unencrypted key",
                ),
                ("key", &pair().key_pem, "clientKey: is not the key"),
                ("key", &own.key_pem, "caCert: there is no Secret"),
                (
                    "ca",
                    &own.cert_pem.replacen("MII", "AII", 1),
                    "caCert: cannot be read",
                ),
            ] {
                let found = secret(world, name, text);
                assert!(
                    found.contains("\"db\"") && found.contains(said),
                    "{said}: {found}"
                );
            }
            assert_eq!(secret(world, "ca", &own.cert_pem), "");
        }
    }
}
