//! Meshes.

use crate::{AdmissionError, Context, Settings, create};
use ikada_ca::{
    generate,
    mesh_ca::{builtin_pair, source_text},
    rotation::Rotation,
};
use ikada_model::{
    Json, Key, Kind, Labels, Mesh, Resource, Timestamp, Violation,
    labels::{LOWEST, PRECEDENCE},
    mesh::{
        CaBackend, MeshBehaviour, builtin_ca_cert_secret, builtin_ca_key_secret, ca_rotation_secret,
    },
};
use ikada_pki::token::{KeyScope, generate_signing_key};
use ikada_world::{Op, Put, World, secrets};
use serde_json::{Value, json};

/// CAs that one write may have made.
const MOST_CAS: usize = 16;

/// The operations that create a mesh which the control plane itself has made up. `put` is the mesh,
/// and comes first.
///
/// # Errors
/// A key cannot be generated.
pub async fn create_mesh(
    settings: &Settings,
    world: &World,
    put: Put,
    now: Timestamp,
) -> Result<Vec<Op>, AdmissionError> {
    let rest = companions(
        Context {
            settings,
            world,
            now,
            ..Context::offline()
        },
        &put.key,
        &put.labels,
        &put.spec,
    )
    .await?;
    Ok(std::iter::once(Op::Put(put)).chain(rest).collect())
}

/// What is written with a mesh, and owned by it: the CAs of new builtin backends. A new mesh also
/// gets the signing key of dataplane tokens and the default policies.
pub(crate) async fn companions(
    cx: Context<'_>,
    owner: &Key,
    labels: &Labels,
    spec: &Json,
) -> Result<Vec<Op>, AdmissionError> {
    let Context {
        settings,
        world,
        now,
        ..
    } = cx;
    let name = owner.name.to_string();
    let mesh = view(spec.value());
    let mut ops = ca_secrets(world, &name, &mesh, now).await?;
    if world.get(owner).is_some() {
        // A rotation ends with mTLS: its CAs must not be accepted again with a backend of the same
        // name.
        let rotation = world
            .find(Kind::Secret, &name, &ca_rotation_secret(&name))
            .filter(|_| !mesh.mtls_enabled());
        let permission = crate::defaults::declined_permission(world, owner, &mesh);

        let obsolete = rotation.map(|it| &**it).into_iter().chain(permission);
        ops.extend(obsolete.map(|r| Op::Delete {
            key: r.key.clone(),
            expect: ikada_world::Expect::Version(r.version),
        }));
        return Ok(ops);
    }
    let key_name = KeyScope::Dataplane { mesh: name.clone() }.default_secret_name();
    let key = Key::new(Kind::Secret, &name, &key_name);
    if world.get(&key).is_none() {
        let pem = generate(generate_signing_key).await?;
        ops.push(create(
            key,
            Labels::new(),
            secrets::spec(pem.as_bytes()),
            Some(owner.clone()),
        ));
    }
    let policies = default_policies(&name, labels, settings.create_mesh_routing_resources);
    for (kind, policy, spec) in policies {
        let key = Key::new(kind, &name, &policy);
        if skips(&mesh, kind) || world.get(&key).is_some() {
            continue;
        }
        let labels = settings.computed_labels(&key, &default_policy_labels(labels), &spec);
        ops.push(create(
            key,
            labels,
            Json::from_value(&spec),
            Some(owner.clone()),
        ));
    }
    Ok(ops)
}

/// Rejects another CA while mTLS is on. A rotation cannot edit a Mesh that Kubernetes owns, so
/// there the user makes the switch.
pub(crate) fn check_enabled_backend(
    world: &World,
    stored: &Resource,
    new: &Value,
) -> Result<(), Violation> {
    let old = view(stored.spec.value());
    let new = view(new);
    let Some((from, to)) = old
        .enabled_backend()
        .zip(new.enabled_backend())
        .filter(|(a, b)| a.name != b.name)
    else {
        return Ok(());
    };
    if crate::defaults::is_unused_mesh(world, stored) {
        return Ok(());
    }

    let reason = match Rotation::of(world, stored.name(), &from.name)
        .filter(|_| stored.kubernetes_uid().is_some())
    {
        Some(rotation) if rotation.allows(&from.name, to) => return Ok(()),
        Some(_) => {
            "a rotation of the CA is under way: run `ikadactl ca switch`, and make the change that \
             it names"
        }
        None if world.has_any(Kind::Dataplane, stored.name()) => {
            "Changing CA when mTLS is enabled is forbidden. Keep the stored `mtls`, or run \
             `ikadactl ca rotate`, which fails no call"
        }
        None => {
            "Changing CA when mTLS is enabled is forbidden. Disable mTLS first and then change the \
             CA"
        }
    };
    Err(Violation::new("mtls.enabledBackend", reason))
}

/// Whether a Mesh declines the initial policies of this kind.
pub(crate) fn skips(mesh: &Mesh, kind: Kind) -> bool {
    let skipped = &mesh.skip_creating_initial_policies;
    skipped.iter().any(|it| it == "*" || it == kind.name())
}

fn view(spec: &Value) -> Mesh {
    serde_json::from_value(spec.clone()).unwrap_or_default()
}

fn backends(mesh: &Mesh) -> &[CaBackend] {
    mesh.mtls.as_ref().map_or(&[], |m| m.backends.as_slice())
}

/// Puts of the CA secrets of builtin backends that are missing. The CA is generated again if either
/// half is missing.
async fn ca_secrets(
    world: &World,
    name: &str,
    mesh: &Mesh,
    now: Timestamp,
) -> Result<Vec<Op>, AdmissionError> {
    let mut ops = Vec::new();
    for (i, backend) in backends(mesh)
        .iter()
        .enumerate()
        .filter(|(_, b)| b.kind == "builtin")
    {
        let cert = Key::new(
            Kind::Secret,
            name,
            &builtin_ca_cert_secret(name, &backend.name),
        );
        let key = Key::new(
            Kind::Secret,
            name,
            &builtin_ca_key_secret(name, &backend.name),
        );
        let has_cert = world.get(&cert);
        let has_key = world.get(&key);
        if has_cert.is_some() && has_key.is_some() {
            continue;
        }
        if ops.len() / 2 == MOST_CAS {
            let reason = format!(
                "at most {MOST_CAS} CAs are generated at a time: add the rest with another write"
            );
            return Err(AdmissionError::Invalid(vec![Violation::new(
                format!("mtls.backends[{i}]"),
                reason,
            )]));
        }
        let pair = builtin_pair(name, i, backend, now).await?;
        let owner = Key::new(Kind::Mesh, "", name);
        for (k, stored, pem) in [
            (cert, has_cert, pair.cert_pem),
            (key, has_key, pair.key_pem),
        ] {
            let expect = stored.map_or(ikada_world::Expect::Absent, |r| {
                ikada_world::Expect::Version(r.version)
            });
            let put = Put {
                owner: Some(owner.clone()),
                expect,
                ..Put::new(k, Labels::new(), secrets::spec(pem.as_bytes()))
            };
            ops.push(Op::Put(put));
        }
    }
    Ok(ops)
}

/// Checks that the CA of each `provided` backend is a usable pair. Without a world, a source that
/// names a Secret passes.
pub(crate) fn check_backends(world: Option<&World>, name: &str, spec: &Value) -> Vec<Violation> {
    let mesh = &view(spec);
    if mesh.mtls.as_ref().is_some_and(|m| m.skip_validation) {
        return Vec::new();
    }
    let mut found = Vec::new();
    for (i, backend) in backends(mesh)
        .iter()
        .enumerate()
        .filter(|(_, b)| b.kind == "provided")
    {
        let conf = backend.conf.as_ref();
        let at = |field: &str| format!("mtls.backends[{i}].conf.{field}");
        let mut texts = Vec::new();
        for field in ["cert", "key"] {
            match conf.and_then(|c| c.get(field)) {
                None => found.push(Violation::new(at(field), "has to be defined")),
                Some(source) if world.is_none() && source.get("secret").is_some() => {}
                Some(source) => {
                    match source_text(world.unwrap_or(Context::offline().world), name, source) {
                        Ok(text) => texts.push(text),
                        Err(reason) => {
                            let suffix = reason.field_suffix();
                            found.push(Violation::new(format!("{}{suffix}", at(field)), reason))
                        }
                    }
                }
            }
        }
        if let [cert, key] = texts.as_slice() {
            let violations = ikada_pki::validate_provided(cert, key);
            if violations.is_empty() {
                found.extend(
                    ikada_pki::verify_trial_certificate(cert, key, name)
                        .err()
                        .map(|e| Violation::new(at("cert"), e.to_string())),
                );
            }
            found.extend(
                violations
                    .into_iter()
                    .map(|v| Violation::new(at(&v.field), v.message)),
            );
        }
    }
    found
}

/// The labels of the policies that a new mesh with these labels gets.
pub fn default_policy_labels(mesh_labels: &Labels) -> Labels {
    if MeshBehaviour::of(mesh_labels).is_ikada() {
        Labels::from([(PRECEDENCE.to_owned(), LOWEST.to_owned())])
    } else {
        Labels::new()
    }
}

/// Kind, name and canonical spec of the policies that a new mesh with these labels gets.
pub fn default_policies(mesh: &str, labels: &Labels, routing: bool) -> Vec<(Kind, String, Value)> {
    let any = json!({"kind": "Mesh"});
    let proxies = |types: &[&str]| json!({"kind": "Mesh", "proxyTypes": types});
    let item = |default: Value| json!([{"targetRef": any, "default": default}]);
    let back_off = json!({"baseInterval": "25ms", "maxInterval": "250ms"});
    let is_ikada = MeshBehaviour::of(labels).is_ikada();
    let request_timeout = if is_ikada { "0s" } else { "15s" };
    // Without a request timeout, a limit on each attempt would repeat every slow request.
    let retries = if is_ikada {
        json!({"numRetries": 5, "backOff": back_off})
    } else {
        json!({"numRetries": 5, "perTryTimeout": "16s", "backOff": back_off})
    };

    // Kuma's limits cut downloads, quiet WebSockets and clients on slow links. Five minutes is
    // Envoy's default.
    let headers_timeout = if is_ikada { "10s" } else { "500ms" };
    let gateway_http = if is_ikada {
        json!({"requestTimeout": "0s", "streamIdleTimeout": "5m0s"})
    } else {
        json!({"streamIdleTimeout": "5s"})
    };

    let mut all = vec![
        (
            Kind::MeshTimeout,
            format!("mesh-timeout-all-{mesh}"),
            json!({
                "targetRef": proxies(&["Sidecar"]),
                "from": item(
                    json!({
                        "connectionTimeout": "10s",
                        "idleTimeout": "2h0m0s",
                        "http": {
                            "requestTimeout": "0s",
                            "streamIdleTimeout": "1h0m0s",
                            "maxStreamDuration": "0s",
                        },
                    })
                ),
                "to": item(
                    json!({
                        "connectionTimeout": "5s",
                        "idleTimeout": "1h0m0s",
                        "http": {"requestTimeout": request_timeout, "streamIdleTimeout": "30m0s"},
                    })
                ),
            }),
        ),
        (
            Kind::MeshTimeout,
            format!("mesh-gateways-timeout-all-{mesh}"),
            json!({
                "targetRef": proxies(&["Gateway"]),
                "from": item(
                    json!({
                        "idleTimeout": "5m0s",
                        "http": {"streamIdleTimeout": "5s", "requestHeadersTimeout": headers_timeout},
                    })
                ),
                "to": item(json!({"idleTimeout": "1h0m0s", "http": gateway_http})),
            }),
        ),
        (
            Kind::MeshCircuitBreaker,
            format!("mesh-circuit-breaker-all-{mesh}"),
            json!({
                "targetRef": any,
                "to": item(
                    json!({
                        "connectionLimits": {
                            "maxConnections": 1024,
                            "maxPendingRequests": 1024,
                            "maxRequests": 1024,
                            "maxRetries": 3,
                        },
                    })
                ),
            }),
        ),
        (
            Kind::MeshRetry,
            format!("mesh-retry-all-{mesh}"),
            json!({
                "targetRef": any,
                "to": item(
                    json!({"tcp": {"maxConnectAttempt": 5}, "http": retries, "grpc": retries})
                ),
            }),
        ),
    ];
    if routing {
        let every = json!([{"match": {"kuma.io/service": "*"}}]);
        all.push((
            Kind::TrafficPermission,
            format!("allow-all-{mesh}"),
            json!({"sources": every, "destinations": every}),
        ));
        let conf =
            json!({"loadBalancer": {"roundRobin": {}}, "destination": {"kuma.io/service": "*"}});
        all.push((
            Kind::TrafficRoute,
            format!("route-all-{mesh}"),
            json!({"sources": every, "destinations": every, "conf": conf}),
        ));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Origin, WriteRequest, admit, admit_deletion};
    use ikada_ca::rotation::SecuredMesh;
    use ikada_world::{Command, EntryMeta, Expect};

    const NOW: Timestamp = Timestamp(1_700_000_000_000_000_000);

    fn settings() -> Settings {
        Settings::default()
    }
    fn mesh_put(spec: Value, expect: Expect) -> Put {
        Put {
            expect,
            ..Put::new(
                Key::new(Kind::Mesh, "", "m"),
                Labels::new(),
                Json::from_value(&spec),
            )
        }
    }
    fn apply(world: &World, ops: Vec<Op>) -> World {
        let index = world.index() + 1;
        let mut id = [0; 16];
        id[0] = index as u8;
        let (next, _, outcome) = world.apply(EntryMeta { index, time: NOW }, &Command { id, ops });
        outcome.unwrap();
        next
    }

    #[tokio::test]
    async fn a_mesh_comes_with_everything_and_takes_it_along() {
        let spec = json!({
            "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
        });
        let ops = create_mesh(
            &settings(),
            &World::empty(),
            mesh_put(spec, Expect::Absent),
            NOW,
        )
        .await
        .unwrap();
        let world = apply(&World::empty(), ops);
        let names: Vec<_> = world.iter().map(|(_, r)| r.name().to_owned()).collect();
        assert_eq!(names.len(), 8, "{names:?}");
        let cert = world
            .find(Kind::Secret, "m", "m.ca-builtin-cert-ca")
            .unwrap();
        let key = world
            .find(Kind::Secret, "m", "m.ca-builtin-key-ca")
            .unwrap();
        let text = |r: &Resource| String::from_utf8(secrets::data(r).unwrap()).unwrap();
        ikada_pki::Ca::from_pem(&text(cert), &text(key)).unwrap();
        assert!(cert.labels.is_empty());
        let policy = world
            .find(Kind::MeshRetry, "m", "mesh-retry-all-m")
            .unwrap();
        assert_eq!(policy.label("kuma.io/origin"), Some("zone"));
        let gone = apply(
            &world,
            vec![Op::Delete {
                key: Key::new(Kind::Mesh, "", "m"),
                expect: Expect::Exists,
            }],
        );
        assert!(gone.is_empty());
    }

    #[tokio::test]
    async fn a_ca_that_cannot_be_made_is_the_requests_fault() {
        for (field, cert) in [
            ("RSAbits", json!({"RSAbits": 16384})),
            ("expiration", json!({"expiration": "99999999h"})),
        ] {
            let spec = json!({
                "mtls": {"backends": [{"name": "ca", "type": "builtin", "conf": {"caCert": cert}}]},
            });
            let e = create_mesh(
                &settings(),
                &World::empty(),
                mesh_put(spec, Expect::Absent),
                NOW,
            )
            .await
            .unwrap_err();
            assert!(
                matches!(
                    &e,
                    AdmissionError::Invalid(p) if p[0].field == format!(
                        "mtls.backends[0].conf.caCert.{field}"
                    )
                ),
                "{e:?}"
            );
        }
    }

    #[tokio::test]
    async fn one_write_makes_a_few_keys_of_a_sane_size() {
        let ca = |n: usize| json!({"name": format!("ca-{n}"), "type": "builtin"});
        let mesh = |n: usize| json!({"mtls": {"backends": (0..n).map(ca).collect::<Vec<_>>()}});
        assert!(
            create_mesh(
                &settings(),
                &World::empty(),
                mesh_put(mesh(MOST_CAS), Expect::Absent),
                NOW
            )
            .await
            .is_ok()
        );
        let e = create_mesh(
            &settings(),
            &World::empty(),
            mesh_put(mesh(MOST_CAS + 1), Expect::Absent),
            NOW,
        )
        .await
        .unwrap_err();
        assert!(
            matches!(&e, AdmissionError::Invalid(p) if p[0].field == "mtls.backends[16]"),
            "{e:?}"
        );
        let big = json!({
            "mtls": {
                "backends": [{
                    "name": "ca",
                    "type": "builtin",
                    "conf": {"caCert": {"RSAbits": 8192}},
                }],
            },
        });
        let e = create_mesh(
            &settings(),
            &World::empty(),
            mesh_put(big, Expect::Absent),
            NOW,
        )
        .await
        .unwrap_err();
        assert!(e.to_string().contains("choose 2048 to 4096"), "{e}");
    }

    #[tokio::test]
    async fn skipping_policies_keeps_the_signing_key() {
        let put = mesh_put(
            json!({"skipCreatingInitialPolicies": ["*"]}),
            Expect::Absent,
        );
        let ops = create_mesh(&settings(), &World::empty(), put, NOW)
            .await
            .unwrap();
        let world = apply(&World::empty(), ops);
        assert_eq!(world.len(), 2);
        assert!(
            world
                .find(Kind::Secret, "m", "dataplane-token-signing-key-m-1")
                .is_some()
        );
    }

    async fn write(world: &World, spec: Value) -> Result<World, AdmissionError> {
        let key = Key::new(Kind::Mesh, "", "m");
        let labels = Labels::new();
        let spec = Json::from(spec);
        let admitted = admit(
            Context {
                world,
                now: NOW,
                ..Context::offline()
            },
            WriteRequest::new(Origin::Rest, &key, &labels, &spec),
        )
        .await?;
        Ok(apply(world, admitted.into_ops()))
    }

    fn builtin(name: &str) -> Value {
        json!({"mtls": {"enabledBackend": name, "backends": [{"name": name, "type": "builtin"}]}})
    }

    #[tokio::test]
    async fn the_ca_cannot_change_under_mtls() {
        let on = write(&World::empty(), builtin("a")).await.unwrap();
        assert_eq!(
            write(&on, builtin("b"))
                .await
                .err()
                .unwrap()
                .into_violations()[0]
                .field,
            "mtls.enabledBackend"
        );
        let off = write(&on, json!({})).await.unwrap();
        assert_eq!(
            write(&off, builtin("b")).await.unwrap().len(),
            off.len() + 2
        );
    }

    #[tokio::test]
    async fn a_rotation_protects_its_secrets_and_ends_with_mtls() {
        let world = write(&World::empty(), builtin("ca")).await.unwrap();
        let mesh = SecuredMesh::of(&world, settings().mode, world.mesh("m").unwrap()).unwrap();
        let start = serde_json::from_value(json!({"step": "start"})).unwrap();
        let world = &apply(
            &world,
            mesh.step(&start, NOW, |_, _| Vec::new()).await.unwrap(),
        );
        for name in ["m.ca-rotation", "m.ca-builtin-key-ca-2"] {
            let secret = world.find(Kind::Secret, "m", name).unwrap();
            assert!(
                admit_deletion(
                    Context {
                        world,
                        ..Context::offline()
                    },
                    Origin::Rest,
                    secret
                )
                .is_err(),
                "{name}"
            );
        }
        assert!(Rotation::of(&write(world, json!({})).await.unwrap(), "m", "ca").is_none());
    }

    #[test]
    fn provided_backends_are_checked() {
        let spec = json!({
            "mtls": {
                "backends": [{
                    "name": "a",
                    "type": "provided",
                    "conf": {"cert": {"secret": "nope"}},
                }],
            },
        });
        let fields = |world: Option<&World>| {
            check_backends(world, "m", &spec)
                .into_iter()
                .map(|violation| violation.field)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            fields(Some(&World::empty())),
            ["mtls.backends[0].conf.cert", "mtls.backends[0].conf.key"]
        );
        assert_eq!(fields(None), ["mtls.backends[0].conf.key"]);
    }
}
