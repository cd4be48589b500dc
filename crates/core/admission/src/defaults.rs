//! Resources that have to exist.

use crate::{
    AdmissionError, Origin, Settings, WriteRequest, create, mesh::create_mesh,
    mesh::default_policies,
};
use ikada_ca::{ADMIN_USER_TOKEN, ENVOY_ADMIN_CA, generate, version_key};
use ikada_model::{
    Json, Key, Kind, Labels, Mesh, Mode, Resource, Timestamp, labels, mesh::installed,
};
use ikada_pki::{
    ADMIN_CA_COMMON_NAME, DEFAULT_CA_EXPIRY, PemPair,
    token::{KeyScope, SigningKey, generate_signing_key},
};
use ikada_world::{Expect, Op, Put, World, secrets};
use ikada_zone_state::CLUSTER_ID;
use serde_json::{Value, json};

/// The internal Config that exists once the cluster has had its first AccessAudits.
const HAD_AUDIT_RULES: &str = "ikada-had-audit-rules";

/// What is wanted at start.
#[derive(Clone, Debug)]
pub struct DefaultsOptions {
    /// The control plane.
    pub settings: Settings,
    /// `defaults.skipTenantResources`: do not create the default Mesh and the other default
    /// resources.
    pub skip_tenant_resources: bool,
    /// `defaults.skipMeshCreation`.
    pub skip_mesh_creation: bool,
    /// `defaults.resources`, or the installed ones. Each is created at most once.
    pub resources: Vec<Resource>,
    /// `defaults.SkipHostnameGenerators`.
    pub skip_hostname_generators: bool,
    /// `apiServer.authn.type` is `tokens`.
    pub user_tokens: bool,
    /// `apiServer.authn.tokens.bootstrapAdminToken` and the issuer is enabled.
    pub bootstrap_admin_token: bool,
}

/// Operations that make something exist; to be proposed as one command. A rejection with
/// `AlreadyExists` or `Conflict` means that somebody else was faster: look again.
#[derive(Clone, Debug, PartialEq)]
pub struct Ensure {
    /// For the log.
    pub what: String,
    /// Operations.
    pub ops: Vec<Op>,
}

/// What is missing in `world`, in the order in which it has to be made. Only the leader runs it;
/// empty when nothing is missing.
///
/// # Errors
/// Keys cannot be made.
pub async fn ensure_defaults(
    o: &DefaultsOptions,
    world: &World,
    now: Timestamp,
) -> Result<Vec<Ensure>, AdmissionError> {
    let mut all = Vec::new();
    let mut add = |what: &str, ops: Vec<Op>| {
        if !ops.is_empty() {
            all.push(Ensure {
                what: what.to_owned(),
                ops,
            });
        }
    };
    let s = &o.settings;
    let zone = matches!(s.mode, Mode::Zone { .. });
    let federated = s.mode.is_federated();
    let missing = |kind: Kind, name: &str| world.find(kind, "", name).is_none();
    if !federated && missing(Kind::Config, CLUSTER_ID) {
        let spec = Json::from_value(&json!({"config": uuid::Uuid::new_v4().to_string()}));
        let key = Key::new(Kind::Config, "", CLUSTER_ID);
        let mut ops = vec![create(key, Labels::new(), spec, None)];
        ops.extend(first_resources(o, world, now).await?);
        add("cluster id and first resources", ops);
    }
    if !o.skip_tenant_resources {
        if zone {
            for ensure in ensure_internal_keys(world, now)? {
                add(&ensure.what, ensure.ops);
            }
            add("zone", ensure_zone(world, &s.zone));
        }
        if !federated && !o.skip_mesh_creation {
            add("labels of default policies", heal_labels(s, world));
        }
        if !federated && !has_key(world, &KeyScope::Zone) {
            let name = KeyScope::Zone.default_secret_name();
            add(
                "zone token signing key",
                vec![global_secret(
                    &name,
                    generate(generate_signing_key).await?.as_bytes(),
                )],
            );
        }
        if !o.skip_hostname_generators {
            add("hostname generators", hostname_generators(zone, world));
        }
    }
    add("rules of the audit log", audit_rules(o, world));
    if o.user_tokens {
        add(
            "user token signing key and admin token",
            admin_token(o, world, now).await?,
        );
    }
    Ok(all)
}

/// Creates a resource with the labels and defaults that a client's write would get.
fn creation(settings: &Settings, world: &World, wanted: &Resource) -> Put {
    let request = WriteRequest::new(Origin::Rest, &wanted.key, &wanted.labels, &wanted.spec);
    let complete = request.resource(settings, world);
    Put {
        expect: Expect::Absent,
        ..Put::new(
            complete.key.clone(),
            Labels::clone(&complete.labels),
            complete.spec.clone(),
        )
    }
}

/// The mesh with its permissions, and the HostnameGenerators. They are created only with the id of
/// a cluster that has no mesh. So an upgrade opens no mesh and gives no service another name, and
/// what was deleted does not come back.
async fn first_resources(
    o: &DefaultsOptions,
    world: &World,
    now: Timestamp,
) -> Result<Vec<Op>, AdmissionError> {
    let mut ops = Vec::new();
    if o.skip_tenant_resources || world.list(Kind::Mesh).next().is_some() {
        return Ok(ops);
    }
    let missing = |kind: Kind| {
        let given = o.resources.iter();
        given
            .filter(move |it| it.kind() == kind && world.get(&it.key).is_none())
            .map(|it| creation(&o.settings, world, it))
    };

    if !o.skip_mesh_creation
        && let Some(mesh) = missing(Kind::Mesh).next()
    {
        ops = create_mesh(&o.settings, world, mesh, now).await?;
        ops.extend(missing(Kind::MeshTrafficPermission).map(Op::Put));
    }
    if !o.skip_hostname_generators {
        ops.extend(missing(Kind::HostnameGenerator).map(Op::Put));
    }
    Ok(ops)
}

/// An audit log records nothing without rules, so a cluster of any age gets them, but only once.
fn audit_rules(o: &DefaultsOptions, world: &World) -> Vec<Op> {
    let marker = Key::new(Kind::Config, "", HAD_AUDIT_RULES);
    let is_audit = |resource: &&Resource| resource.kind() == Kind::AccessAudit;
    let audits: Vec<&Resource> = o.resources.iter().filter(is_audit).collect();
    if audits.is_empty() || world.get(&marker).is_some() {
        return Vec::new();
    }

    let mut ops = vec![create(marker, Labels::new(), Json::default(), None)];
    if world.list(Kind::AccessAudit).next().is_none() {
        for audit in audits {
            ops.push(Op::Put(creation(&o.settings, world, audit)));
        }
    }
    ops
}

/// Whether this is the installed mesh, unedited and without proxies. Its user may not know of it,
/// and writes a Mesh of that name as if it were new.
pub(crate) fn is_unused_mesh(world: &World, mesh: &Resource) -> bool {
    mesh.kind() == Kind::Mesh
        && mesh.name() == installed::MESH
        && !world.has_any(Kind::Dataplane, installed::MESH)
        && installed::is_mesh_spec(mesh.spec.value())
}

/// The permission that was installed with the stored Mesh, if both are unedited and unused.
fn unused_permission<'w>(world: &'w World, mesh: &Key) -> Option<&'w Resource> {
    world.get(mesh).filter(|it| is_unused_mesh(world, it))?;
    let mut permissions = world.list_in(Kind::MeshTrafficPermission, installed::MESH);
    let is_installed = |permission: &&std::sync::Arc<Resource>| {
        permission.display_name() == installed::PERMISSION
            && *permission.spec.value() == installed::permission_spec()
    };
    permissions.find(is_installed).map(|it| &**it)
}

/// The same, if `written` declines it. An export of a mesh that denies by default must also do so
/// in a new cluster. A zone's copy and an object of Kubernetes have other names, and stay.
pub(crate) fn declined_permission<'w>(
    world: &'w World,
    key: &Key,
    written: &Mesh,
) -> Option<&'w Resource> {
    let permission = unused_permission(world, key)?;
    let is_declined = crate::mesh::skips(written, Kind::MeshTrafficPermission);
    (is_declined && permission.name() == installed::PERMISSION).then_some(permission)
}

/// Tells the writer of such a mesh what becomes of its permission. `after` is the world after the
/// whole batch.
pub(crate) fn fate_of_permission(
    world: &World,
    after: Option<&World>,
    written: &Resource,
) -> Option<String> {
    let permission = unused_permission(world, &written.key)?;
    let is_declined = declined_permission(world, &written.key, written.view()?).is_some();
    let stays = after.map_or(!is_declined, |after| after.get(&permission.key).is_some());

    let fate = match (is_declined, stays) {
        (true, false) => "is deleted, because this Mesh skips its initial policies",
        (false, true) => {
            "still lets all its services call each other. Delete it to deny by default"
        }
        // The batch itself writes or deletes it.
        _ => return None,
    };
    Some(format!(
        "the MeshTrafficPermission {}, which was installed with this mesh, {fate}",
        permission.name()
    ))
}

/// Creates or renews the keys that a zone needs to configure its proxies. Unlike the other
/// defaults, these are of no use to delete, so the leader restores them at any time.
///
/// # Errors
/// Keys cannot be made.
pub fn ensure_internal_keys(world: &World, now: Timestamp) -> Result<Vec<Ensure>, AdmissionError> {
    let mut all = Vec::new();
    let admin_ca = match world.find(Kind::GlobalSecret, "", ENVOY_ADMIN_CA) {
        Some(stored) => renew_admin_ca(stored, now),
        None => {
            let pair = ikada_pki::envoy_admin_ca(now.system_time())?;
            Some(global_secret(ENVOY_ADMIN_CA, pair.bundle().as_bytes()))
        }
    };
    all.extend(admin_ca.map(|op| Ensure {
        what: "Envoy admin CA".to_owned(),
        ops: vec![op],
    }));

    if world.get(&version_key::key()).is_none() {
        all.push(Ensure {
            what: "key for the versions of certificates".to_owned(),
            ops: vec![version_key::create()?],
        });
    }
    Ok(all)
}

/// Renews a CA that Ikada or Kuma has generated. Whatever else an operator has stored stays, and
/// `ikadactl check` reports on it.
fn renew_admin_ca(stored: &Resource, now: Timestamp) -> Option<Op> {
    let pair = PemPair::from_bundle(&String::from_utf8(secrets::data(stored)?).ok()?).ok()?;
    let chain = ikada_pki::parse_chain(&pair.cert_pem).ok()?;
    let is_generated = matches!(&chain[..], [ca] if ca.subject.ends_with(ADMIN_CA_COMMON_NAME));
    if !is_generated || stored.kubernetes_uid().is_some() {
        return None;
    }

    let renewed = pair
        .renewed_ca(DEFAULT_CA_EXPIRY, now.system_time())
        .ok()??;
    let spec = secrets::spec(renewed.bundle().as_bytes());
    Some(Op::Put(Put::replacing(stored, spec)))
}

fn global_secret(name: &str, data: &[u8]) -> Op {
    create(
        Key::new(Kind::GlobalSecret, "", name),
        Labels::new(),
        secrets::spec(data),
        None,
    )
}

fn has_key(world: &World, scope: &KeyScope) -> bool {
    world
        .list(Kind::GlobalSecret)
        .any(|r| scope.serial_of(r.name()).is_some())
}

/// The zone exists and is the only one.
fn ensure_zone(world: &World, name: &str) -> Vec<Op> {
    let others = world.list(Kind::Zone).filter(|z| z.name() != name);
    let mut ops: Vec<Op> = others
        .map(|z| Op::Delete {
            key: z.key.clone(),
            expect: Expect::Any,
        })
        .collect();
    if world.find(Kind::Zone, "", name).is_none() {
        ops.insert(
            0,
            create(
                Key::new(Kind::Zone, "", name),
                Labels::new(),
                Json::default(),
                None,
            ),
        );
    }
    ops
}

/// Default policies of all meshes that miss labels a new one would get. Deleted ones stay deleted.
fn heal_labels(s: &Settings, world: &World) -> Vec<Op> {
    let mut ops = Vec::new();
    for mesh in world.list(Kind::Mesh) {
        for (kind, name, _) in default_policies(mesh.name(), &mesh.labels, true) {
            let Some(r) = world.find(kind, mesh.name(), &name) else {
                continue;
            };
            let mut wanted = r.labels.clone();
            labels::compute(
                s.mode,
                &s.zone,
                kind,
                mesh.name(),
                r.spec.value(),
                &mut wanted,
            );
            if r.labels != wanted {
                ops.push(Op::Put(Put {
                    expect: Expect::Version(r.version),
                    ..Put::new(r.key.clone(), wanted, r.spec.clone())
                }));
            }
        }
    }
    ops
}

fn hostname_generators(zone: bool, world: &World) -> Vec<Op> {
    let origin = |o: &str| json!({"kuma.io/origin": o});
    let kube = |headless: &str| {
        json!({
            "kuma.io/origin": "global",
            "k8s.kuma.io/is-headless-service": headless,
            "kuma.io/env": "kubernetes",
        })
    };
    let all: Vec<(&str, &str, Value, &str)> = if zone {
        vec![
            (
                "local-mesh-external-service",
                "meshExternalService",
                origin("zone"),
                "{{ .DisplayName }}.extsvc.mesh.local",
            ),
            (
                "local-universal-mesh-service",
                "meshService",
                origin("zone"),
                "{{ .DisplayName }}.svc.mesh.local",
            ),
        ]
    } else {
        vec![
            (
                "synced-mesh-multi-zone-service",
                "meshMultiZoneService",
                origin("global"),
                "{{ .DisplayName }}.mzsvc.mesh.local",
            ),
            (
                "synced-kube-mesh-service",
                "meshService",
                kube("false"),
                "{{ .DisplayName }}.{{ .Namespace }}.svc.{{ .Zone }}.mesh.local",
            ),
            (
                "synced-headless-kube-mesh-service",
                "meshService",
                kube("true"),
                "{{ label \"statefulset.kubernetes.io/pod-name\" }}.{{ label \
                 \"k8s.kuma.io/service-name\" }}.{{ .Namespace }}.svc.{{ .Zone }}.mesh.local",
            ),
            (
                "synced-universal-mesh-service",
                "meshService",
                json!({"kuma.io/origin": "global", "kuma.io/env": "universal"}),
                "{{ .DisplayName }}.svc.{{ .Zone }}.mesh.local",
            ),
            (
                "synced-mesh-external-service",
                "meshExternalService",
                origin("global"),
                "{{ .DisplayName }}.extsvc.mesh.local",
            ),
        ]
    };
    let own = if zone {
        Labels::from([(labels::ORIGIN.to_owned(), "zone".to_owned())])
    } else {
        Labels::new()
    };
    all.into_iter()
        .filter(|(name, ..)| world.find(Kind::HostnameGenerator, "", name).is_none())
        .map(|(name, selector, match_labels, template)| {
            let spec = json!({
                "selector": {selector: {"matchLabels": match_labels}},
                "template": template,
            });
            create(
                Key::new(Kind::HostnameGenerator, "", name),
                own.clone(),
                Json::from_value(&spec),
                None,
            )
        })
        .collect()
}

/// The signing key of user tokens and, signed with it, the first administrator's token; in one
/// command, so that the token is never signed with a key that lost a race.
async fn admin_token(
    o: &DefaultsOptions,
    world: &World,
    now: Timestamp,
) -> Result<Vec<Op>, AdmissionError> {
    let mut ops = Vec::new();
    let mut keys = secrets::all(world, "");
    if !has_key(world, &KeyScope::User) && !o.skip_tenant_resources {
        let name = KeyScope::User.default_secret_name();
        let pem = generate(generate_signing_key).await?;
        ops.push(global_secret(&name, pem.as_bytes()));
        keys.push((name, pem.into_bytes()));
    }
    if o.bootstrap_admin_token
        && world
            .find(Kind::GlobalSecret, "", ADMIN_USER_TOKEN)
            .is_none()
    {
        let key = SigningKey::latest(
            &KeyScope::User,
            keys.iter().map(|(n, d)| (n.as_str(), d.as_slice())),
        )?;
        if let Some(key) = key {
            let token = ikada_ca::admin_token(&key, now)?;
            ops.push(global_secret(ADMIN_USER_TOKEN, token.as_bytes()));
        }
    }
    Ok(ops)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::mesh::MeshMode;
    use ikada_world::{Command, EntryMeta};

    fn options(mode: Mode) -> DefaultsOptions {
        DefaultsOptions {
            settings: Settings {
                mode,
                zone: "east".into(),
                ..Settings::default()
            },
            skip_tenant_resources: false,
            skip_mesh_creation: false,
            resources: installed_resources(),
            skip_hostname_generators: false,
            user_tokens: true,
            bootstrap_admin_token: true,
        }
    }
    const NOW: Timestamp = Timestamp(1_700_000_000_000_000_000);

    fn run(mut world: World, all: Vec<Ensure>) -> World {
        for e in all {
            let index = world.index() + 1;
            let (next, _, outcome) = world.apply(
                EntryMeta { index, time: NOW },
                &Command {
                    id: [index as u8; 16],
                    ops: e.ops,
                },
            );
            outcome.unwrap_or_else(|r| panic!("{}: {r}", e.what));
            world = next;
        }
        world
    }

    fn installed_resources() -> Vec<Resource> {
        let audit = json!({"rules": [{"accessAll": true}]});
        vec![
            Resource::new(mesh_key(), installed::mesh_spec().into()),
            Resource::new(permission_key(), installed::permission_spec().into()),
            Resource::new(audit_key(), audit.into()),
        ]
    }

    fn mesh_key() -> Key {
        Key::new(Kind::Mesh, "", "default")
    }

    fn permission_key() -> Key {
        Key::new(Kind::MeshTrafficPermission, "default", "allow-mesh")
    }

    fn audit_key() -> Key {
        Key::new(Kind::AccessAudit, "", "all")
    }

    async fn started(o: &DefaultsOptions, world: World) -> World {
        let missing = ensure_defaults(o, &world, NOW).await.unwrap();
        run(world, missing)
    }

    #[tokio::test]
    async fn what_was_installed_and_deleted_does_not_come_back() {
        let o = options(Mode::Global);
        let mut world = started(&o, World::empty()).await;

        let ca = "default.ca-builtin-key-ca-1";
        assert!(world.find(Kind::Secret, "default", ca).is_some());
        assert_eq!(
            MeshMode::named_by(&world.get(&mesh_key()).unwrap().labels),
            Some(MeshMode::Ikada)
        );
        for key in [permission_key(), audit_key(), mesh_key()] {
            assert!(world.get(&key).is_some(), "{key}");
            let deletion = Ensure {
                what: "deletion".to_owned(),
                ops: vec![Op::Delete {
                    key,
                    expect: Expect::Any,
                }],
            };
            world = run(world, vec![deletion]);

            assert_eq!(ensure_defaults(&o, &world, NOW).await.unwrap(), []);
        }
    }

    #[tokio::test]
    async fn an_existing_mesh_is_unchanged_and_its_cluster_gets_only_the_audit_rules() {
        let mesh = Resource::new(mesh_key(), Json::default());
        let before = World::empty().with_resource(mesh);

        let after = started(&options(Mode::Global), before.clone()).await;

        assert_eq!(after.get(&mesh_key()), before.get(&mesh_key()));
        assert!(after.get(&permission_key()).is_none());
        assert!(after.get(&audit_key()).is_some());
    }

    #[tokio::test]
    async fn an_own_mesh_replaces_the_unused_one_and_is_told_of_the_permission() {
        let o = options(Mode::Zone { federated: false });
        let unused = started(&o, World::empty()).await;
        let proxy = Key::new(Kind::Dataplane, "default", "web");
        let used = unused
            .clone()
            .with_resource(Resource::new(proxy, Json::default()));
        let backends = json!([{"name": "own", "type": "builtin"}]);
        let spec = Json::from(json!({"mtls": {"enabledBackend": "own", "backends": backends}}));
        let key = mesh_key();
        let labels = Labels::new();
        let request = || WriteRequest::new(Origin::Rest, &key, &labels, &spec);
        let context = |world| crate::Context {
            settings: &o.settings,
            world,
            now: NOW,
            ..crate::Context::offline()
        };

        crate::admit(context(&unused), request()).await.unwrap();
        let warnings = crate::warnings(context(&unused), request(), None);
        let rejection = crate::admit(context(&used), request()).await.err();

        assert!(warnings.iter().any(|it| it.message.contains("allow-mesh")));
        assert!(format!("{rejection:?}").contains("Changing CA"));
    }

    #[tokio::test]
    async fn an_exported_mesh_takes_the_unused_permission_away() {
        let o = options(Mode::Zone { federated: false });
        let world = started(&o, World::empty()).await;
        let mut spec = installed::mesh_spec();
        spec["skipCreatingInitialPolicies"] = json!(["*"]);
        let spec = Json::from(spec);
        let key = mesh_key();
        let labels = Labels::new();
        let cx = crate::Context {
            settings: &o.settings,
            world: &world,
            now: NOW,
            ..crate::Context::offline()
        };

        let request = WriteRequest::new(Origin::Rest, &key, &labels, &spec);
        let admitted = crate::admit(cx, request).await.unwrap();

        assert!(admitted.warnings[0].message.contains("is deleted"));
        assert!(
            matches!(&admitted.companions[..], [Op::Delete { key, .. }] if &*key.name == "allow-mesh")
        );
    }

    #[tokio::test]
    async fn a_zone_starts_from_nothing_and_then_misses_nothing() {
        let o = options(Mode::Zone { federated: false });
        let stale = Put::new(
            Key::new(Kind::Zone, "", "old"),
            Labels::new(),
            Json::default(),
        );
        let (start, _, _) = World::empty().apply(
            EntryMeta {
                index: 1,
                time: NOW,
            },
            &Command {
                id: [99; 16],
                ops: vec![Op::Put(stale)],
            },
        );
        let world = run(
            start.clone(),
            ensure_defaults(&o, &start, NOW).await.unwrap(),
        );
        assert_eq!(ensure_defaults(&o, &world, NOW).await.unwrap(), []);
        let zones: Vec<_> = world
            .list(Kind::Zone)
            .map(|z| z.name().to_owned())
            .collect();
        assert_eq!(zones, ["east"]);
        assert_eq!(world.list(Kind::HostnameGenerator).count(), 2);
        assert!(world.mesh("default").is_some());
        let names: Vec<_> = world
            .list(Kind::GlobalSecret)
            .map(|s| s.name().to_owned())
            .collect();
        assert_eq!(
            names,
            [
                "admin-user-token",
                "envoy-admin-ca",
                "user-token-signing-key-1",
                "zone-token-signing-key-1"
            ]
        );
    }

    #[tokio::test]
    async fn skipping() {
        let mut o = options(Mode::Zone { federated: true });
        o.skip_tenant_resources = true;
        o.resources.clear();
        assert_eq!(ensure_defaults(&o, &World::empty(), NOW).await.unwrap(), []);
    }

    #[tokio::test]
    async fn the_given_generators_are_created_only_in_a_new_cluster() {
        let key = Key::new(Kind::HostnameGenerator, "", "given");
        let spec = json!({"selector": {"meshService": {}}, "template": "{{ .Name }}.example"});
        let mut o = options(Mode::Global);
        o.skip_mesh_creation = true;
        o.user_tokens = false;
        let missing = ensure_defaults(&o, &World::empty(), NOW).await.unwrap();
        let existing = run(World::empty(), missing);

        o.resources = vec![Resource::new(key.clone(), spec.into())];
        let missing = ensure_defaults(&o, &World::empty(), NOW).await.unwrap();

        assert!(run(World::empty(), missing).get(&key).is_some());
        assert_eq!(ensure_defaults(&o, &existing, NOW).await.unwrap(), []);
    }

    #[test]
    fn each_name_with_a_zone_has_an_installed_generator_for_the_own_zone() {
        let mut expected = Vec::new();
        for op in hostname_generators(false, &World::empty()) {
            if let Op::Put(put) = op
                && put.spec.text().contains(".Zone")
            {
                let mut spec = put.spec.parsed();
                spec["selector"]["meshService"]["matchLabels"][labels::ORIGIN] = "zone".into();
                expected.push(spec);
            }
        }

        let installed = installed::hostname_generators();

        assert_eq!(installed.len(), expected.len());
        for generator in installed {
            assert!(expected.contains(&generator["spec"]), "{generator}");
        }
    }

    #[test]
    fn a_global_has_five_generators() {
        assert_eq!(hostname_generators(false, &World::empty()).len(), 5);
    }
}
