use crate::{
    AdmissionError, Context, Origin, WriteRequest, admit_blocking,
    table::{self, Rule},
};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_rego_evaluator as _;
use ikada_world::{Capabilities, Op, Put, World};
use serde_json::json;
use std::{fs, path::Path};

/// The functions of `model`, `policy` and `envoy` that are rows of the table, by module.
const RULES: [(&str, &[&str]); 12] = [
    ("decode", &["validate", "warnings", "default_spec"]),
    (
        "labels",
        &[
            "validate",
            "validate_delete",
            "check_immutable",
            "check_workload",
        ],
    ),
    ("ident", &["validate", "validate_new_mesh_name"]),
    ("dataplane", &["prepare_dataplane"]),
    ("envoy_rules", &["check", "warnings"]),
    ("ikada_policy", &["check_clients"]),
    ("no_effect", &["warnings", "conflicts"]),
    ("effect", &["idle"]),
    ("legacy", &["cautions"]),
    ("permission", &["with_other_form"]),
    (
        "ikada_envoy",
        &[
            "backend_tls_flaw",
            "client_ca_flaw",
            "credentials_flaw",
            "listener_flaw",
        ],
    ),
    ("trial", &["check"]),
];
/// The crates that define them.
const OWNERS: [&str; 3] = ["model", "policy", "envoy"];

/// The rules that source text calls by their path or imports.
fn rules_in(source: &str) -> Vec<String> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut found = Vec::new();
    for (module, functions) in RULES {
        for (at, prefix) in source
            .match_indices(&format!("{module}::"))
            .filter(|(at, _)| !source[..*at].ends_with(is_word))
        {
            let rest = &source[at + prefix.len()..];
            let names = if rest.starts_with('{') {
                rest.split('}').next()
            } else {
                rest.split(|c| !is_word(c)).next()
            };
            let used = names
                .unwrap_or_default()
                .split(|c| !is_word(c))
                .filter(|name| functions.contains(name));
            found.extend(used.map(|name| format!("{module}::{name}")));
        }
    }
    found
}

/// Adds each rule that the product code below a directory uses, with its file.
fn scan(dir: &Path, found: &mut Vec<(String, String)>) {
    for path in fs::read_dir(dir)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.file_stem().unwrap() != "tests")
    {
        if path.is_dir() {
            scan(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.extend(
                rules_in(&fs::read_to_string(&path).unwrap())
                    .into_iter()
                    .map(|rule| (rule, path.display().to_string())),
            );
        }
    }
}

#[test]
fn no_other_crate_calls_a_single_rule() {
    assert_eq!(
        rules_in(
            "use x::labels::{self, \
             validate};\nmy_ident::validate(ident::validate_name(trial::check()))"
        ),
        ["labels::validate", "trial::check"]
    );
    let mut own = Vec::new();
    let mut foreign = Vec::new();
    let folders = |dir| {
        fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let layers = folders(ikada_testkit::workspace().join("crates"));
    for dir in layers.flat_map(folders) {
        if !OWNERS.iter().any(|owner| dir.ends_with(owner)) {
            scan(
                &dir.join("src"),
                if dir.ends_with("admission") {
                    &mut own
                } else {
                    &mut foreign
                },
            );
        }
    }
    assert_eq!(
        foreign,
        [],
        "call `admit` with an origin, and exempt that origin in table.rs from what must not apply"
    );
    for rule in RULES.iter().flat_map(|(module, functions)| {
        functions
            .iter()
            .map(move |function| format!("{module}::{function}"))
    }) {
        assert!(
            own.iter().any(|(used, _)| *used == rule),
            "{rule} was renamed or removed"
        );
    }
}

#[test]
fn every_collected_violation_is_reported() {
    for rules in [table::METADATA, table::CONTENT] {
        for pair in rules.windows(2) {
            assert!(
                !matches!(
                    pair,
                    [Rule::Collect(..), Rule::Require(..) | Rule::Complete(..)]
                ),
                "a Stop is missing"
            );
        }
        assert!(matches!(rules.last(), Some(Rule::Stop(_))));
    }
}

#[test]
fn only_a_kds_peer_may_write_what_a_member_cannot_read() {
    let members = &[("node 7".to_owned(), Capabilities::of_kuma())]
        .into_iter()
        .collect();
    let allowed = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://m"}, "method": "GET"});
    let key = Key::new(Kind::MeshTrafficPermission, "m", "p");
    let spec = Json::from(json!({"rules": [{"default": {"allow": [allowed]}}]}));
    let error = |origin| {
        admit_blocking(
            Context {
                members,
                ..Context::offline()
            },
            WriteRequest::new(origin, &key, &Labels::new(), &spec),
        )
        .err()
    };
    for origin in [Origin::Rest, Origin::Batch, Origin::Import, Origin::Restore] {
        assert!(
            matches!(
                error(origin),
                Some(AdmissionError::Metadata(all)) if all[0].message.starts_with("node 7")
            ),
            "{origin:?}"
        );
    }
    assert_eq!(error(Origin::Sync), None);
}

#[test]
fn no_writer_sets_or_drops_the_tunnel_of_an_ingress() {
    let end = |digit: &str| json!({"key": digit.repeat(64)});
    let key = |name| Key::new(Kind::ZoneIngress, "", name);
    let networking = json!({"address": "192.0.2.1", "port": 10001, "closed": true});
    let stored = Json::from(json!({"networking": networking, "tunnel": end("a")}));
    let ops = vec![Op::Put(Put::new(key("stored"), Labels::new(), stored))];
    let world = &crate::warnings::applied(&World::empty(), ops, ikada_model::now());
    let cx = Context {
        world,
        ..Context::offline()
    };
    let admitted = |origin, name, mut spec: serde_json::Value| {
        spec["networking"] = networking.clone();
        let spec = Json::from(spec);
        let written = admit_blocking(
            cx,
            WriteRequest::new(origin, &key(name), &Labels::new(), &spec),
        );
        written.unwrap().put.spec.value()["tunnel"].clone()
    };

    for origin in [Origin::Rest, Origin::Batch, Origin::Proxy] {
        let chosen = json!({"tunnel": end("b")});
        assert_eq!(admitted(origin, "stored", json!({})), end("a"));
        assert_eq!(admitted(origin, "stored", chosen.clone()), end("a"));
        assert!(admitted(origin, "new", chosen).is_null());
    }

    let remote = json!({"zone": "site", "tunnel": end("b")});
    assert_eq!(admitted(Origin::Rest, "new", remote), end("b"));
}

#[test]
fn a_member_without_tunnels_stops_only_a_closed_ingress() {
    let members = &[("node 7".to_owned(), Capabilities::of_kuma())]
        .into_iter()
        .collect();
    let cx = Context {
        members,
        ..Context::offline()
    };
    let key = Key::new(Kind::ZoneIngress, "", "in");
    let error = |is_closed: bool| {
        let networking = json!({"address": "192.0.2.1", "port": 10001, "closed": is_closed});
        let spec = Json::from(json!({"networking": networking}));
        let labels = Labels::new();
        admit_blocking(cx, WriteRequest::new(Origin::Proxy, &key, &labels, &spec)).err()
    };

    assert_eq!(error(false), None);
    let message = error(true).unwrap().to_string();
    assert!(message.contains("not know networking.closed"), "{message}");
}

#[test]
fn a_secret_that_works_is_not_replaced_by_one_that_breaks_its_user() {
    let pair = || {
        ikada_pki::self_signed_server(
            &["shop.example".to_owned()],
            &[],
            std::time::SystemTime::now(),
        )
        .unwrap()
    };
    let old = pair();
    let new = pair();
    let secret = |name: &str, text: &str| {
        (
            Key::new(Kind::Secret, "m", name),
            ikada_world::secrets::spec(text.as_bytes()),
        )
    };
    let listener = json!({
        "port": 443,
        "protocol": "HTTPS",
        "tls": {"mode": "TERMINATE", "certificates": [{"secret": "site"}]},
    });
    let tls =
        json!({"enabled": true, "clientCert": {"secret": "cert"}, "clientKey": {"secret": "key"}});
    let stored = [
        (
            Key::new(Kind::MeshGateway, "m", "edge"),
            Json::from(json!({"conf": {"listeners": [listener]}})),
        ),
        (
            Key::new(Kind::ExternalService, "m", "bank"),
            Json::from(json!({"networking": {"address": "bank.example:443", "tls": tls}})),
        ),
        secret("site", &(old.cert_pem.clone() + &old.key_pem)),
        secret("cert", &old.cert_pem),
        secret("key", &old.key_pem),
        secret("unused", &old.key_pem),
    ];
    let put = |world, (key, spec)| {
        crate::warnings::applied(
            &world,
            vec![Op::Put(Put::new(key, Labels::new(), spec))],
            ikada_model::now(),
        )
    };
    let world = &stored.into_iter().fold(World::empty(), put);
    let cx = Context {
        world,
        ..Context::offline()
    };
    for (name, text, is_accepted) in [
        ("site", new.cert_pem.clone() + &new.key_pem, true),
        ("site", new.cert_pem.clone() + &old.key_pem, false),
        ("site", new.cert_pem.clone(), false),
        ("cert", new.cert_pem.clone(), true),
        ("key", new.cert_pem.clone(), false),
        ("unused", "anything".to_owned(), true),
    ] {
        let (key, spec) = secret(name, &text);
        let error = admit_blocking(
            cx,
            WriteRequest::new(Origin::Rest, &key, &Labels::new(), &spec),
        )
        .err();
        assert_eq!(error.is_none(), is_accepted, "{name}: {error:?}");
    }
    let deletion = crate::admit_deletion(
        cx,
        Origin::Rest,
        world.find(Kind::Secret, "m", "site").unwrap(),
    )
    .unwrap();
    assert!(deletion.warnings[0].message.contains("edge"));
}

#[test]
fn an_update_may_change_any_label_but_an_immutable_one() {
    let key = Key::new(Kind::ZoneIngress, "", "ingress");
    let spec = Json::from(json!({"networking": {"address": "192.0.2.1", "port": 10001}}));
    let labels = |all: serde_json::Value| serde_json::from_value::<Labels>(all).unwrap();
    let stored = labels(json!({"kuma.io/display-name": "edge", "team": "a"}));
    let ops = vec![Op::Put(Put::new(key.clone(), stored, spec.clone()))];
    let cx = Context {
        world: &crate::warnings::applied(&World::empty(), ops, ikada_model::now()),
        ..Context::offline()
    };
    let error = |written| {
        let written = labels(written);
        admit_blocking(cx, WriteRequest::new(Origin::Rest, &key, &written, &spec)).err()
    };

    let other_team = json!({"kuma.io/display-name": "edge", "team": "b"});
    assert_eq!(error(other_team), None);

    for written in [json!({"kuma.io/display-name": "door"}), json!({})] {
        assert!(matches!(error(written), Some(AdmissionError::Immutable(_))));
    }
}
