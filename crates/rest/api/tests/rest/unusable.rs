//! What a write says of a Rego module or a certificate that cannot do its work.

use crate::{
    common::{Answer, App},
    rbac::path,
};
use ikada_api::ApiOptions;
use ikada_model::hidden::{self, Form};
use serde_json::{Value, json};

const GATE: &str = "package gate\nallow := true\ndeny if data.lists.closed[input.x]";
const LISTS: &str = "package lists\nclosed := {\"/admin\"}";
const UNDEFINED: &str = "line 3, refers to data.lists.closed, which is always undefined";

async fn put(app: &App, resource: &Value) -> Answer {
    app.put(&path(resource), resource).await
}

/// The warnings of a write that has to work.
pub async fn warnings(app: &App, resource: &Value) -> String {
    let answer = put(app, resource).await;
    assert!(matches!(answer.status, 200 | 201), "{}", answer.text);
    let headers = answer.headers.get_all("ikada-warning").iter();
    let mut all = String::from_iter(headers.map(|it| it.to_str().unwrap()));
    all += &answer.text;
    all
}

fn web() -> Value {
    let tags = json!({"kuma.io/service": "web", "kuma.io/protocol": "http"});
    json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "web",
        "labels": {"app": "web"},
        "networking": {"address": "192.0.2.1", "inbound": [{"port": 80, "tags": tags}]},
    })
}

fn mesh_opa(name: &str, target: &Value, module: &str) -> Value {
    let item = json!({"ignoreDecision": module == LISTS, "rego": {"inlineString": module}});
    let spec = json!({"targetRef": target, "default": {"appendPolicies": [item]}});
    json!({"type": "MeshOPA", "mesh": "default", "name": name, "spec": spec})
}

#[tokio::test]
async fn a_write_names_a_list_that_its_module_cannot_see() {
    let wide = &json!({"kind": "Mesh"});
    let narrow = &json!({"kind": "Dataplane", "labels": {"app": "web"}});
    for has_proxy in [false, true] {
        for (gate, lists, is_undefined) in [
            (wide, None, true),
            (wide, Some(narrow), true),
            (wide, Some(wide), false),
            (narrow, Some(wide), false),
        ] {
            let app = App::started(ApiOptions::default()).await;
            if has_proxy {
                warnings(&app, &web()).await;
            }
            if let Some(lists) = lists {
                warnings(&app, &mesh_opa("lists", lists, LISTS)).await;
            }

            let said = warnings(&app, &mesh_opa("gate", gate, GATE)).await;

            let case = format!("{gate} {lists:?} {has_proxy}: {said}");
            assert_eq!(said.contains(UNDEFINED), is_undefined, "{case}");
        }
    }
}

#[tokio::test]
async fn a_write_names_the_stored_data_of_a_legacy_policy() {
    let app = App::started(ApiOptions::default()).await;
    warnings(&app, &web()).await;
    let module = "package envoy.authz\n\nallow if not data.lists.closed[input.x]";
    let policy = json!({
        "type": "OPAPolicy",
        "mesh": "default",
        "name": "old",
        "selectors": [{"match": {"kuma.io/service": "*"}}],
        "conf": {"policies": [{"inlineString": module}]},
    });

    let said = warnings(&app, &policy).await;

    assert!(said.contains(UNDEFINED), "{said}");
}

/// A Secret with a key and its certificate.
fn site_secret(must_staple: bool) -> Value {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["shop.test".to_owned()]).unwrap();
    let tls_feature = [1, 3, 6, 1, 5, 5, 7, 1, 24];
    let extension = rcgen::CustomExtension::from_oid_content(&tls_feature, vec![0x30, 3, 2, 1, 5]);
    params
        .custom_extensions
        .extend(must_staple.then_some(extension));
    let pem = params.self_signed(&key).unwrap().pem() + &key.serialize_pem();
    let data = hidden::write(&pem, Form::Base64);
    json!({"type": "Secret", "mesh": "default", "name": "site", "data": data})
}

#[tokio::test]
async fn a_write_names_must_staple_and_keeps_a_certificate_that_works() {
    let app = App::started(ApiOptions::default()).await;
    let tls = json!({"mode": "TERMINATE", "certificates": [{"secret": "site"}]});
    let gateway = json!({
        "type": "MeshGateway",
        "mesh": "default",
        "name": "edge",
        "selectors": [{"match": {"kuma.io/service": "edge"}}],
        "conf": {"listeners": [{"port": 443, "protocol": "HTTPS", "tls": tls}]},
    });
    let expected = "close the connections to one host: conf.listeners[0].tls.certificates[0]: its \
                    certificate requires OCSP stapling (Must-Staple)";
    warnings(&app, &gateway).await;

    for resource in [&site_secret(true), &gateway] {
        let said = warnings(&app, resource).await;
        assert!(said.contains(expected), "{said}");
    }

    let said = warnings(&app, &site_secret(false)).await;
    assert!(!said.contains("Must-Staple"), "{said}");

    let replacement = put(&app, &site_secret(true)).await;
    assert_eq!(replacement.status, 400);
    assert!(
        replacement.text.contains("Must-Staple"),
        "{}",
        replacement.text
    );
}
