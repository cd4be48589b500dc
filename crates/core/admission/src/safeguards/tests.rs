use super::{Intent, harm_between};
use crate::Settings;
use ikada_model::{Json, Mode, Resource, Timestamp, rest};
use ikada_pki::PemPair;
use ikada_world::{World, secrets};
use serde_json::{Value, json};
use std::time::Duration;

const NOW: Timestamp = Timestamp(1_700_000_000_000_000_000);
const OLD_IDS: &str = "spiffe://m";
const NEW_IDS: &str = "spiffe://apps.example.org";

/// The resources of the mesh `m`.
#[derive(Clone, Default)]
struct Stored(Vec<Resource>);

impl Stored {
    fn with(&self, bodies: &[Value]) -> Stored {
        let mut all = self.0.clone();
        for body in bodies {
            let resource = rest::from_value_verbatim(body).unwrap();
            all.retain(|it| it.key != resource.key);
            all.push(resource);
        }
        Stored(all)
    }

    fn without(&self, names: &[&str]) -> Stored {
        let kept = self.0.iter().filter(|it| !names.contains(&it.name()));
        Stored(kept.cloned().collect())
    }

    fn world(&self) -> World {
        let all = self.0.iter().cloned();
        all.fold(World::empty(), World::with_resource)
    }

    fn error_in(&self, mode: Mode, intent: Intent, after: &Stored) -> Option<String> {
        let settings = Settings {
            mode,
            ..Settings::default()
        };
        let harm = harm_between(&settings, &self.world(), &after.world(), intent, NOW)?;
        Some(harm.into_error(true).to_string())
    }

    fn error(&self, after: &Stored) -> Option<String> {
        self.error_in(Settings::default().mode, Intent::Change, after)
    }

    #[track_caller]
    fn accepts(&self, after: &Stored) {
        assert_eq!(self.error(after), None);
    }

    #[track_caller]
    fn rejects(&self, after: &Stored, expected: &str) {
        let error = self.error(after).expect("the write is accepted");
        assert!(error.contains(expected), "{error}");
    }
}

fn mesh(mtls: Option<Value>) -> Value {
    let mut mesh = json!({"type": "Mesh", "name": "m", "meshServices": {"mode": "Exclusive"}});
    if let Some(mtls) = mtls {
        mesh["mtls"] = mtls;
    }
    mesh
}

fn builtin(mode: &str) -> Value {
    let backend = json!({"name": "ca", "type": "builtin", "mode": mode});
    mesh(Some(json!({"enabledBackend": "ca", "backends": [backend]})))
}

/// The backend is still listed.
fn disabled() -> Value {
    let backend = json!({"name": "ca", "type": "builtin", "mode": "PERMISSIVE"});
    mesh(Some(json!({"backends": [backend]})))
}

fn proxy(service: &str) -> Value {
    let inbound = json!({"port": 80, "tags": {"kuma.io/service": service, "team": service}});
    json!({
        "type": "Dataplane",
        "mesh": "m",
        "name": service,
        "labels": {"app": service},
        "networking": {"address": "192.0.2.1", "inbound": [inbound]},
    })
}

fn policy(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "m", "name": name, "spec": spec})
}

fn rule(name: &str, list: &str, item: Value) -> Value {
    let spec = json!({"rules": [{"default": {list: [item]}}]});
    policy("MeshTrafficPermission", name, spec)
}

fn allow(name: &str, prefix: &str) -> Value {
    let id = json!({"type": "Prefix", "value": prefix});
    rule(name, "allow", json!({"spiffeID": id}))
}

fn deny(name: &str, domain: &str, path: &str) -> Value {
    let id = json!({"type": "Exact", "value": format!("{domain}{path}")});
    rule(name, "deny", json!({"spiffeID": id}))
}

fn only_for(app: &str, mut policy: Value) -> Value {
    policy["spec"]["targetRef"] = json!({"kind": "Dataplane", "labels": {"app": app}});
    policy
}

fn tls(mode: &str) -> Value {
    let spec = json!({"rules": [{"default": {"mode": mode}}]});
    policy("MeshTLS", "tls", spec)
}

fn identity() -> Value {
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "apps.example.org", "path": "/app/{{ label \"app\" }}"},
        "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}},
    });
    policy("MeshIdentity", "apps", spec)
}

fn edited(mut resource: Value, pointer: &str, value: Value) -> Value {
    *resource.pointer_mut(pointer).unwrap() = value;
    resource
}

/// A strict mesh that allows all clients, by their old and by their new IDs.
fn open() -> Stored {
    Stored::default().with(&[
        builtin("STRICT"),
        proxy("web"),
        proxy("batch"),
        allow("old-ids", OLD_IDS),
        allow("new-ids", NEW_IDS),
    ])
}

fn denying() -> Stored {
    open().with(&[deny("not-batch", OLD_IDS, "/batch")])
}

#[test]
fn a_mesh_that_omits_its_mtls_or_its_enabled_backend_is_rejected() {
    for stored in [open(), denying()] {
        stored.rejects(&stored.with(&[mesh(None)]), "mtls: this would turn off");
        stored.rejects(&stored.with(&[disabled()]), "mode: PERMISSIVE");
    }

    let permissive = open().with(&[builtin("PERMISSIVE")]);
    permissive.rejects(&permissive.with(&[mesh(None)]), "would turn off mTLS");
}

#[test]
fn mtls_is_turned_off_through_the_permissive_mode_and_without_denials() {
    let permissive = denying().with(&[builtin("PERMISSIVE")]);
    denying().accepts(&permissive);

    let off = permissive.with(&[disabled()]);
    permissive.rejects(&off, "\"not-batch\" has a denial");
    permissive.accepts(&off.without(&["not-batch"]));

    let off = off.without(&["not-batch"]);
    off.accepts(&off.with(&[mesh(None)]));
}

#[test]
fn a_denied_address_keeps_mtls_and_hides_no_escape_of_a_client() {
    let address = rule("not-legacy", "deny", json!({"plainTextFrom": "10.0.0.5"}));

    let permissive = open().with(&[builtin("PERMISSIVE"), address.clone()]);
    permissive.rejects(
        &permissive.with(&[disabled()]),
        "\"not-legacy\" has a denial",
    );

    let both = denying().with(&[address]);
    both.rejects(&both.with(&[identity()]), "\"not-batch\" denies");
}

#[test]
fn without_proxies_only_a_restricting_permission_keeps_mtls() {
    let unused = open().without(&["web", "batch"]);
    unused.accepts(&unused.with(&[mesh(None)]));

    for permission in [
        deny("not-batch", OLD_IDS, "/batch"),
        allow("only-web", "spiffe://m/web"),
    ] {
        let awaited = unused.with(&[permission]);
        awaited.rejects(&awaited.with(&[mesh(None)]), "would turn off mTLS");
        // A folder for a mesh without mTLS may replace the unused one.
        unused.accepts(&awaited.with(&[mesh(None)]));
    }
}

#[test]
fn the_undo_of_a_failure_may_turn_off_mtls_and_voids_no_other_denial() {
    let mode = Settings::default().mode;
    let off = denying().with(&[mesh(None)]);
    assert_eq!(denying().error_in(mode, Intent::UndoOfFailure, &off), None);

    let moved = open().with(&[identity(), deny("by-id", NEW_IDS, "/app/batch")]);
    let error = moved.error_in(mode, Intent::UndoOfFailure, &moved.without(&["apps"]));
    assert!(error.unwrap().contains("by-id"));
}

#[test]
fn mtls_may_go_once_an_identity_names_every_proxy() {
    let moved = open().with(&[identity()]);
    moved.accepts(&moved.with(&[mesh(None)]));

    let unnamed = moved.with(&[edited(proxy("web"), "/labels", json!({}))]);
    unnamed.rejects(&unnamed.with(&[mesh(None)]), "would turn off mTLS");

    let mut failed = moved.clone();
    let conditions = [("SpiffeIDProvider", "True"), ("Ready", "False")]
        .map(|(kind, status)| json!({"type": kind, "status": status}));
    failed.0.last_mut().unwrap().status = Json::from_value(&json!({"conditions": conditions}));
    failed.rejects(&failed.with(&[mesh(None)]), "would turn off mTLS");
}

#[test]
fn a_mesh_that_omits_its_mode_does_not_turn_off_its_identities() {
    let moved = open().with(&[mesh(None), identity(), tls("Permissive")]);
    let plain = json!({"type": "Mesh", "name": "m"});
    moved.rejects(&moved.with(&[plain]), "meshServices.mode: ");
}

#[test]
fn a_proxy_loses_its_only_certificate_only_if_it_is_permissive_and_denies_nobody() {
    let moved = open().with(&[mesh(None), identity()]);
    let labels = "/spec/selector/dataplane/matchLabels";
    let narrowed = edited(identity(), labels, json!({"app": "web"}));
    moved.rejects(&moved.with(&[narrowed]), "Dataplane \"batch\" is one");
    moved.rejects(&moved.without(&["apps"]), "would lose their certificates");

    let permissive = moved.with(&[tls("Permissive")]);
    permissive.accepts(&permissive.without(&["apps"]));

    let denying = permissive.with(&[deny("by-id", NEW_IDS, "/app/batch")]);
    denying.rejects(&denying.without(&["apps"]), "\"by-id\" has a denial");
}

#[test]
fn a_proxy_does_not_fall_back_to_a_permissive_ca_unasked() {
    let moved = open().with(&[builtin("PERMISSIVE"), identity()]);
    moved.rejects(&moved.without(&["apps"]), "is PERMISSIVE");

    for mode in ["Strict", "Permissive"] {
        moved.accepts(&moved.without(&["apps"]).with(&[tls(mode)]));
    }
}

#[test]
fn an_identity_is_rejected_until_the_denial_is_repeated_or_removed() {
    let moved = denying().with(&[identity()]);
    denying().rejects(
        &moved,
        "\"not-batch\" denies spiffe://m/batch, which would be allowed as \
         spiffe://apps.example.org/app/batch",
    );

    denying().accepts(&moved.with(&[deny("by-id", NEW_IDS, "/app/batch")]));
    denying().accepts(&moved.without(&["not-batch"]));
    // Nothing allows the new ID.
    denying().accepts(&moved.without(&["new-ids"]));
}

#[test]
fn a_repetition_must_cover_the_same_client_servers_and_requests() {
    let by_id = deny("by-id", NEW_IDS, "/app/batch");
    let mut shadow = by_id.clone();
    shadow["labels"] = json!({"kuma.io/effect": "shadow"});
    let mut only_posts = by_id.clone();
    only_posts["spec"]["rules"][0]["default"]["deny"][0]["method"] = json!("POST");

    let moved = denying().with(&[identity()]);
    for weaker in [
        deny("by-id", NEW_IDS, "/app/web"),
        only_for("batch", by_id),
        shadow,
        only_posts.clone(),
    ] {
        denying().rejects(&moved.with(&[weaker]), "not-batch");
    }

    let mut old_posts = deny("not-batch", OLD_IDS, "/batch");
    old_posts["spec"]["rules"][0]["default"]["deny"][0]["method"] = json!("POST");
    let stored = open().with(&[old_posts]);
    stored.rejects(&stored.with(&[identity()]), "not-batch");
    stored.accepts(&stored.with(&[identity(), only_posts]));
}

#[test]
fn a_denial_by_tags_counts_unless_a_later_item_allows_the_client() {
    let item = |action: &str| {
        let batch = json!({"kind": "MeshSubset", "tags": {"team": "batch"}});
        json!({"targetRef": batch, "default": {"action": action}})
    };
    let from = |items: Value| policy("MeshTrafficPermission", "by-tags", json!({"from": items}));

    let denied = open().with(&[from(json!([item("Deny")]))]);
    denied.rejects(&denied.with(&[identity()]), "by-tags");

    let allowed = open().with(&[from(json!([item("Deny"), item("Allow")]))]);
    allowed.accepts(&allowed.with(&[identity()]));
}

#[test]
fn no_change_of_an_identity_or_of_its_mesh_voids_a_denial_by_its_ids() {
    let other_ids = allow("other-ids", "spiffe://other.example.org");
    let moved = open().with(&[identity(), other_ids, deny("by-id", NEW_IDS, "/app/batch")]);
    let exemption = json!({"selector": {"dataplane": {"matchLabels": {"app": "batch"}}}});
    let domain = "/spec/spiffeID/trustDomain";

    for write in [
        edited(identity(), domain, json!("other.example.org")),
        edited(identity(), "/spec/spiffeID/path", json!("/all")),
        policy("MeshIdentity", "exempt", exemption),
        edited(builtin("STRICT"), "/meshServices/mode", json!("Everywhere")),
    ] {
        moved.rejects(&moved.with(&[write]), "by-id");
    }
    moved.rejects(&moved.without(&["apps"]), "by-id");

    let repeated = moved.with(&[deny("not-batch", OLD_IDS, "/batch")]);
    repeated.accepts(&repeated.without(&["apps"]));
}

#[test]
fn a_denial_counts_while_its_client_or_its_server_does_not_run() {
    let of_server = open().with(&[only_for("db", deny("not-batch", OLD_IDS, "/batch"))]);
    for stored in [
        denying().without(&["batch"]),
        denying().without(&["batch", "web"]),
        of_server,
    ] {
        let moved = stored.with(&[identity()]);
        stored.rejects(&moved, "not-batch");
        stored.accepts(&moved.with(&[deny("by-id", NEW_IDS, "/app/batch")]));
    }
}

#[test]
fn a_denial_of_a_service_repeats_that_of_a_workload_which_does_not_run() {
    let by_id = deny("by-id", NEW_IDS, "/app/batch-v2");
    let moved = open().with(&[identity(), by_id]);
    moved.rejects(&moved.without(&["apps"]), "by-id");

    let repeated = moved.with(&[deny("not-batch", OLD_IDS, "/batch")]);
    let repeated = repeated.with(&[deny("running", NEW_IDS, "/app/batch")]);
    repeated.accepts(&repeated.without(&["apps"]));
}

#[test]
fn a_global_names_each_client_as_its_zone_would() {
    let of_zone = |service: &str, zone: &str| {
        let labels = json!({"app": service, "kuma.io/origin": "zone", "kuma.io/zone": zone});
        edited(proxy(service), "/labels", labels)
    };
    let stored = denying().with(&[
        of_zone("web", "east"),
        of_zone("batch", "west"),
        allow("new-ids", "spiffe://west.example.org"),
    ]);
    let domain = json!("{{ .Zone }}.example.org");
    let moved = stored.with(&[edited(identity(), "/spec/spiffeID/trustDomain", domain)]);

    let error = stored.error_in(Mode::Global, Intent::Change, &moved);
    assert!(error.unwrap().contains("west.example.org/app/batch"));

    let repeated = moved.with(&[deny("by-id", "spiffe://west.example.org", "/app/batch")]);
    let error = stored.error_in(Mode::Global, Intent::Change, &repeated);
    assert_eq!(error, None);
}

#[test]
fn a_mesh_keeps_the_label_that_a_denial_by_display_name_needs() {
    let with_label = |value: &str| {
        let mut mesh = builtin("STRICT");
        mesh["labels"] = json!({ikada_model::labels::SEMANTICS: value});
        mesh
    };
    let mut denial = deny("not-batch", OLD_IDS, "/batch");
    denial["spec"]["targetRef"] =
        json!({"kind": "Dataplane", "labels": {"kuma.io/display-name": "web"}});
    let stored = open().with(&[with_label("v3"), denial]);

    stored.rejects(&stored.with(&[builtin("STRICT")]), "by display name");
    stored.accepts(&stored.with(&[with_label("v2")]));
}

fn secret(name: &str, text: &str) -> Value {
    let data = secrets::spec(text.as_bytes()).parsed()["data"].take();
    json!({"type": "Secret", "mesh": "m", "name": name, "data": data})
}

fn new_ca() -> PemPair {
    ikada_pki::identity_ca("m", NOW.system_time()).unwrap()
}

fn provided(cert: &Value) -> Value {
    let conf = json!({"cert": cert, "key": {"secret": "key"}});
    let backend = json!({"name": "ca", "type": "provided", "conf": conf});
    mesh(Some(json!({"enabledBackend": "ca", "backends": [backend]})))
}

fn with_ca(ca: &PemPair) -> Stored {
    open().with(&[
        provided(&json!({"secret": "cert"})),
        secret("cert", &ca.cert_pem),
        secret("key", &ca.key_pem),
    ])
}

#[test]
fn the_ca_in_use_is_not_replaced_in_place() {
    let stored = with_ca(&new_ca());
    let other = new_ca();
    let inline = provided(&json!({"inlineString": other.cert_pem}));

    stored.rejects(&with_ca(&other), "data: this would replace the CA");
    stored.rejects(&stored.with(&[inline]), "mtls.backends[0]: ");
    stored.rejects(&stored.with(&[builtin("STRICT")]), "ikadactl ca rotate");
    stored.rejects(&stored.with(&[secret("key", &other.key_pem)]), "would fail");

    let proxies = ["web", "batch"];
    let unused = stored.without(&proxies);
    unused.accepts(&with_ca(&other).without(&proxies));
    unused.accepts(&with_ca(&other));
}

#[test]
fn the_ca_in_use_may_move_and_be_repaired() {
    let ca = new_ca();
    let stored = with_ca(&ca);
    stored.accepts(&stored.with(&[provided(&json!({"inlineString": ca.cert_pem}))]));

    let mismatched = stored.with(&[secret("key", &new_ca().key_pem)]);
    mismatched.accepts(&stored);

    let day = Duration::from_secs(86_400);
    let expired = ikada_pki::builtin_ca("m", 0, day, NOW.system_time() - 2 * day).unwrap();
    with_ca(&expired).accepts(&stored);

    let chain = secret("cert", &(ca.cert_pem + &expired.cert_pem));
    stored.rejects(&stored.with(&[chain]), "has expired");
}

#[test]
fn the_secrets_of_an_identitys_own_ca_stay() {
    let source =
        |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
    let ca = json!({"ca": {"certificate": source("cert"), "privateKey": source("key")}});
    let stored = open().with(&[
        edited(identity(), "/spec/provider/bundled", ca),
        secret("cert", "a"),
        secret("key", "b"),
    ]);

    stored.rejects(&stored.without(&["key"]), "needs this Secret");
    stored.accepts(&stored.without(&["apps", "cert", "key"]));
}

#[test]
fn of_two_writes_that_rely_on_each_others_certificates_only_the_first_commits() {
    use ikada_world::{Command, EntryMeta, Expect, Op, Put};

    let commit = |world: &World, ops: Vec<Op>| {
        let index = world.index() + 1;
        let id = u128::from(index).to_be_bytes();
        let (next, _, outcome) = world.apply(EntryMeta { index, time: NOW }, &Command { id, ops });
        outcome.map(|_| next)
    };
    let put = |body: Value| {
        let resource = rest::from_value_verbatim(&body).unwrap();
        Op::Put(Put::new(resource.key, Default::default(), resource.spec))
    };
    let world = commit(
        &World::empty(),
        vec![put(builtin("STRICT")), put(identity())],
    )
    .unwrap();
    let deletion = Op::Delete {
        key: put(identity()).key().clone(),
        expect: Expect::Any,
    };
    let writes = [put(mesh(None)), deletion].map(|op| {
        let mut ops = vec![op];
        ops.extend(super::preconditions(&world, &ops));
        ops
    });

    for [first, second] in [[0, 1], [1, 0]] {
        let next = commit(&world, writes[first].clone()).unwrap();
        assert!(commit(&next, writes[second].clone()).is_err());
    }
}
