//! What clients send, well-meaning and not.

use crate::common::{App, HOST, LOCAL, REMOTE};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_api::{ApiOptions, auth::StaticAccess};
use ikada_model::{Json, Key, Kind, Labels, Resource};
use ikada_world::{Capabilities, ProposeError, Replicator};
use serde_json::{Value, json};
use std::sync::Arc;

fn secret(name: &str) -> Value {
    json!({"type": "Secret", "mesh": "default", "name": name, "data": "dGVzdA=="})
}

#[tokio::test]
async fn unknown_paths_methods_and_types_get_the_texts_of_the_framework() {
    let app = App::started(ApiOptions::default()).await;
    let a = app.get("/nothing").await;
    assert_eq!(
        (a.status, a.text.as_str(), a.header("content-type")),
        (404, "404: Page Not Found", "text/plain; charset=utf-8")
    );
    let a = app.send("POST", "/meshes/default", Some(b"{}")).await;
    assert_eq!(
        (a.status, a.text.as_str(), a.header("allow")),
        (405, "405: Method Not Allowed", "GET, PUT, DELETE")
    );
    for content_type in [
        "text/plain",
        "application/x-yaml",
        "multipart/form-data; boundary=x",
        "",
    ] {
        let a = app
            .request(
                "PUT",
                "/meshes/default",
                &[("content-type", content_type)],
                b"{}".to_vec(),
                LOCAL,
            )
            .await;
        assert_eq!(
            (a.status, a.text.as_str()),
            (415, "415: Unsupported Media Type"),
            "{content_type}"
        );
    }
    let body = secret("s").to_string().into_bytes();
    let a = app
        .request(
            "PUT",
            "/meshes/default/secrets/s",
            &[("content-type", "application/json; charset=utf-8")],
            body,
            LOCAL,
        )
        .await;
    assert_eq!(
        (a.status, a.text.as_str(), a.header("content-type")),
        (201, "{}\n", "application/json"),
        "{}",
        a.text
    );
}

#[tokio::test]
async fn odd_paths() {
    let app = App::started(ApiOptions::default()).await;
    for (path, status) in [
        ("/meshes/default/", 200),
        ("/meshes/%64efault", 200),
        ("/meshes/default%2Fdataplanes", 404),
        ("/meshes/%ff%fe", 404),
        ("/meshes/%zz", 404),
        ("/meshes/%", 404),
        ("//meshes//default", 404),
        ("/meshes/../meshes/default", 404),
        ("/meshes/%E7%AD%8F", 404),
        ("/meshes/default/dataplanes/%F0%9F%90%8D", 404),
        ("/_kri/%00", 400),
        ("/_kri/kri_m____default_", 200),
        ("/meshes/default?format=universal", 200),
        ("/meshes/default?format=k8s", 200),
        ("/meshes/default?format=x", 400),
        ("/meshes/default/secrets?size=%ZZ", 400),
        ("/meshes?filter[", 400),
        ("/meshes?&&==&", 200),
        ("/meshes/default/dataplanes/d/_layout", 404),
        ("/meshes/default/zones/d/_hostnames", 400),
        ("/meshes/nope/meshservices/d/_hostnames", 404),
        ("/meshes/default/meshgateways/d/_rules", 404),
    ] {
        let a = app.get(path).await;
        assert_eq!(a.status, status, "{path}: {}", a.text);
    }
    let long = format!("/meshes/{}", "a".repeat(20_000));
    assert_eq!(app.get(&long).await.status, 404);
    let body = json!({"type": "Secret", "mesh": "default", "name": "筏", "data": ""});
    let a = app.put("/meshes/default/secrets/%E7%AD%8F", &body).await;
    assert_eq!(a.status, 400, "{}", a.text);
}

#[tokio::test]
async fn odd_bodies() {
    let app = App::started(ApiOptions::default()).await;
    let path = "/meshes/default/secrets/s";
    for body in [
        b"" as &[u8],
        b"{",
        b"null",
        b"[]",
        b"\"x\"",
        b"1",
        b"{\"type\":\"Secret\"",
        b"\xff\xfe{}",
        b"{\"type\":\"Secret\",\"mesh\":\"default\",\"name\":\"s\",\"data\":5}",
        b"{\"type\":\"Secret\",\"mesh\":\"default\",\"name\":\"s\",\"data\":\"***\"}",
        b"{\"type\":\"Secret\",\"mesh\":\"default\",\"name\":\"s\",\"labels\":[]}",
        b"{\"type\":\"Secret\",\"mesh\":\"default\",\"name\":\"s\",\"labels\":{\"a b\":\"c\"}}",
        b"{\"type\":\"Secret\",\"mesh\":\"default\",\"name\":\"s\",\"creationTime\":\"yesterday\"}",
        b"{}",
    ] {
        let a = app.send("PUT", path, Some(body)).await;
        let shown = String::from_utf8_lossy(body);
        // An empty body carries no content type here.
        let want = if body.is_empty() {
            [400, 415]
        } else {
            [400, 400]
        };
        assert!(want.contains(&a.status), "{shown}: {} {}", a.status, a.text);
        if a.status == 400 {
            assert_eq!(a.json()["type"], "/std-errors", "{shown}");
        }
    }
    let deep = [
        b"{\"a\":".repeat(100_000),
        b"1".to_vec(),
        b"}".repeat(100_000),
    ]
    .concat();
    assert_eq!(app.send("PUT", path, Some(&deep)).await.status, 400);
    let many = format!(
        "{{\"type\":\"Secret\",\"mesh\":\"default\",\"name\":\"s\",\"x\":[{}1]}}",
        "1,".repeat(500_000)
    );
    assert_eq!(
        app.send("PUT", path, Some(many.as_bytes())).await.status,
        201,
        "unknown fields are ignored"
    );
    assert!(!app.get(path).await.text.contains("\"x\""));
}

#[tokio::test]
async fn a_body_that_is_too_large_is_named() {
    let app = App::started(ApiOptions::default()).await;
    let a = app
        .send(
            "PUT",
            "/meshes/default/secrets/s",
            Some(&vec![b' '; 10 * 1024 * 1024]),
        )
        .await;
    assert_eq!(a.status, 413);
    assert_eq!(
        a.json()["detail"],
        "the body is larger than the limit of 8388608 bytes"
    );
    let a = app
        .send(
            "POST",
            "/tokens/dataplane",
            Some(&vec![b' '; 10 * 1024 * 1024]),
        )
        .await;
    assert_eq!(a.status, 413);
}

#[tokio::test]
async fn pages_of_thousands() {
    let app = App::started(ApiOptions::default()).await;
    let make = |i: usize| {
        Resource::new(
            Key::new(Kind::Secret, "default", &format!("bulk-{i:05}")),
            Json::default(),
        )
        .with_labels(Labels::new())
    };
    app.store.preload((0..5000).map(make).collect()).await;
    let mut path = "/meshes/default/secrets?name=bulk-&size=1000".to_owned();
    let mut names = Vec::new();
    for _ in 0..5 {
        let v = app.get(&path).await.json();
        assert_eq!(v["total"], 5000);
        names.extend(
            v["items"]
                .as_array()
                .unwrap()
                .iter()
                .map(|i| i["name"].as_str().unwrap().to_owned()),
        );
        match v["next"].as_str() {
            Some(next) => {
                path = next
                    .strip_prefix("http://localhost:5681")
                    .unwrap()
                    .to_owned()
            }
            None => path.clear(),
        }
    }
    assert_eq!((names.len(), path.as_str()), (5000, ""));
    assert!(names.is_sorted());
    let v = app
        .get("/meshes/default/secrets?name=bulk-&offset=6000")
        .await
        .json();
    assert_eq!(
        (v["items"].as_array().unwrap().len(), &v["next"]),
        (0, &Value::Null)
    );
}

#[tokio::test]
async fn secrets_are_for_administrators() {
    let app = App::started(ApiOptions::default()).await;
    let anonymous = |method: &'static str, path: &'static str, body: Vec<u8>| {
        app.request(
            method,
            path,
            &[("content-type", "application/json")],
            body,
            REMOTE,
        )
    };
    for path in [
        "/meshes/default/secrets",
        "/global-secrets",
        "/globalsecrets/admin-user-token",
    ] {
        let a = anonymous("GET", path, vec![]).await;
        assert_eq!(
            (a.status, a.json()["title"].as_str().unwrap()),
            (403, "Access Denied"),
            "{path}"
        );
    }
    let a = anonymous(
        "PUT",
        "/meshes/default/secrets/s",
        secret("s").to_string().into_bytes(),
    )
    .await;
    assert_eq!(a.status, 403);
    assert_eq!(
        anonymous("DELETE", "/meshes/default/secrets/nope", vec![])
            .await
            .status,
        403
    );
    assert_eq!(anonymous("GET", "/meshes", vec![]).await.status, 200);

    let data = app.get("/global-secrets/admin-user-token").await.json();
    let token =
        String::from_utf8(STANDARD.decode(data["data"].as_str().unwrap()).unwrap()).unwrap();
    let bearer = format!("Bearer {token}");
    let a = app
        .request(
            "GET",
            "/who-am-i",
            &[("authorization", &bearer)],
            vec![],
            REMOTE,
        )
        .await;
    assert_eq!(
        a.json(),
        json!({
            "name": "mesh-system:admin",
            "groups": ["mesh-system:admin", "mesh-system:authenticated"],
        })
    );
    let a = app
        .request(
            "GET",
            "/meshes/default/secrets",
            &[("authorization", &bearer)],
            vec![],
            REMOTE,
        )
        .await;
    assert_eq!(a.status, 200);
    for bad in ["Bearer x", "Bearer a.b.c", &format!("{bearer}x")] {
        let a = app
            .request("GET", "/meshes", &[("authorization", bad)], vec![], REMOTE)
            .await;
        assert_eq!(
            (a.status, a.json()["title"].as_str().unwrap().to_owned()),
            (401, "Invalid authentication data".to_owned()),
            "{bad}"
        );
        assert_eq!(
            app.request("GET", "/", &[("authorization", bad)], vec![], REMOTE)
                .await
                .status,
            200
        );
    }
    assert_eq!(
        app.request(
            "GET",
            "/meshes",
            &[("authorization", "Basic eDp5")],
            vec![],
            REMOTE
        )
        .await
        .status,
        200
    );
    let proxied = app
        .request(
            "GET",
            "/global-secrets",
            &[("x-forwarded-for", "203.0.113.9")],
            vec![],
            LOCAL,
        )
        .await;
    assert_eq!(
        proxied.status, 403,
        "a reverse proxy on this machine lends nobody its rights"
    );
}

#[tokio::test]
async fn credentials_that_are_sent_decide() {
    let app = App::started(ApiOptions::default()).await;
    let ask = |headers: Vec<(&'static str, &'static str)>| {
        let app = &app;
        async move {
            app.request("GET", "/global-secrets", &headers, vec![], LOCAL)
                .await
                .status
        }
    };
    assert_eq!(ask(vec![]).await, 200);
    for (header, status) in [
        ("Bearer nonsense", 401),
        ("Bearer a.b.c", 401),
        ("Bearer", 401),
        ("Basic eDp5", 403),
        ("nonsense", 403),
    ] {
        assert_eq!(
            ask(vec![("authorization", header)]).await,
            status,
            "{header}"
        );
    }
    let user = app
        .send(
            "POST",
            "/tokens/user",
            Some(br#"{"name": "jane", "validFor": "1h"}"#),
        )
        .await
        .text;
    let bearer = format!("Bearer {user}");
    let a = app
        .request(
            "GET",
            "/who-am-i",
            &[("authorization", &bearer)],
            vec![],
            LOCAL,
        )
        .await;
    assert_eq!(
        a.json()["name"],
        "jane",
        "not the administrator that this machine would be"
    );
    for proxy in [
        "via",
        "forwarded",
        "x-forwarded-host",
        "x-forwarded-proto",
        "x-real-ip",
    ] {
        assert_eq!(ask(vec![(proxy, "x")]).await, 403, "{proxy}");
    }
}

#[tokio::test]
async fn a_page_under_a_foreign_name_writes_nothing() {
    let app = App::started(ApiOptions {
        names: vec!["cp.example.org".into()],
        ..ApiOptions::default()
    })
    .await;
    let put = |host: &'static str, more: Vec<(&'static str, String)>| {
        let app = &app;
        async move {
            let mut headers = vec![
                ("host", host),
                ("content-type", "application/json"),
                ("origin", "http://evil.example:5681"),
            ];
            headers.extend(more.iter().map(|(k, v)| (*k, v.as_str())));
            app.request_to(
                "PUT",
                "/meshes/m",
                &headers,
                br#"{"type": "Mesh", "name": "m"}"#.to_vec(),
                LOCAL,
            )
            .await
        }
    };
    let a = put("evil.example:5681", vec![]).await;
    assert_eq!(
        (a.status, a.json()["title"].as_str().unwrap()),
        (403, "Access Denied")
    );
    assert!(
        a.json()["detail"]
            .as_str()
            .unwrap()
            .contains("evil.example:5681"),
        "{}",
        a.text
    );
    assert!(app.store.world().mesh("m").is_none());
    assert_eq!(put("cp.example.org", vec![]).await.status, 201);
    assert_eq!(put("192.0.2.1:5681", vec![]).await.status, 200);
    let token = app
        .send(
            "POST",
            "/tokens/user",
            Some(br#"{"name": "jane", "validFor": "1h"}"#),
        )
        .await
        .text;
    assert_eq!(
        put(
            "mesh.behind.a.proxy",
            vec![("authorization", format!("Bearer {token}"))]
        )
        .await
        .status,
        200,
        "a page of somebody else has no token"
    );
}

#[tokio::test]
async fn tokens() {
    let app = App::started(ApiOptions::default()).await;
    let post = |path: &'static str, body: Value| {
        let app = &app;
        async move {
            app.send("POST", path, Some(body.to_string().as_bytes()))
                .await
        }
    };
    let ok = post(
        "/tokens/dataplane",
        json!({
            "name": "d",
            "mesh": "default",
            "tags": {"kuma.io/service": ["web"]},
            "validFor": "24h0m0s",
        }),
    )
    .await;
    assert_eq!(
        (
            ok.status,
            ok.header("content-type"),
            ok.text.split('.').count()
        ),
        (200, "text/plain", 3),
        "{}",
        ok.text
    );
    assert!(!ok.text.ends_with('\n'));
    let payload = |t: &str| -> Value {
        let part = t.split('.').nth(1).unwrap();
        serde_json::from_slice(
            &base64::engine::general_purpose::URL_SAFE_NO_PAD
                .decode(part)
                .unwrap(),
        )
        .unwrap()
    };
    let claims = payload(&ok.text);
    assert_eq!(
        (&claims["Name"], &claims["Mesh"], &claims["Tags"]),
        (
            &json!("d"),
            &json!("default"),
            &json!({"kuma.io/service": ["web"]})
        )
    );
    assert_eq!(
        claims["exp"].as_u64().unwrap() - claims["iat"].as_u64().unwrap(),
        24 * 3600 + 5
    );

    let field = |a: &crate::common::Answer| {
        (
            a.status,
            a.json()["title"].as_str().unwrap().to_owned(),
            a.json()["invalid_parameters"][0].clone(),
        )
    };
    let want = |f: &str, r: &str| {
        (
            400,
            "Invalid request".to_owned(),
            json!({"field": f, "reason": r}),
        )
    };
    assert_eq!(
        field(&post("/tokens/dataplane", json!({})).await),
        want("mesh", "cannot be empty")
    );
    assert_eq!(
        field(&post("/tokens/dataplane", json!({"mesh": "default", "type": "x"})).await),
        want("type", "x is not a valid proxy type")
    );
    let a = post(
        "/tokens/dataplane",
        json!({"mesh": "default", "validFor": "x"}),
    )
    .await;
    assert_eq!(
        field(&a),
        want("validFor", "is invalid: time: invalid duration \"x\"")
    );
    assert_eq!(
        field(&post("/tokens/zone", json!({})).await),
        want("scope", "cannot be empty")
    );
    assert_eq!(
        field(&post("/tokens/user", json!({"validFor": "1h"})).await),
        want("name", "cannot be empty")
    );
    assert_eq!(
        field(&post("/tokens/user", json!({"name": "x"})).await),
        want("validFor", "cannot be empty")
    );
    assert_eq!(
        field(&post("/tokens/user", json!({"name": "x", "validFor": "0s"})).await),
        want("validFor", "cannot be empty or nil")
    );
    assert_eq!(
        post("/tokens/zone", json!({"zone": "east", "scope": []}))
            .await
            .status,
        200
    );
    let a = app.send("POST", "/tokens/user", Some(b"{,")).await;
    assert_eq!((a.status, a.text.as_str()), (400, ""));
    let a = post("/tokens/dataplane", json!({"mesh": "nope"})).await;
    assert_eq!(
        (a.status, a.json()["title"].as_str().unwrap()),
        (404, "Signing Key not found")
    );
    let want_detail = "there is no signing key with KID 1. Secret of name \
                       \"dataplane-token-signing-key-nope-1\" in mesh \"nope\" is not found. If \
                       signing key was rotated, regenerate the token";
    assert_eq!(a.json()["detail"], want_detail);

    // The user of an issued token, until it is revoked.
    let user = post(
        "/tokens/user",
        json!({"name": "jane", "groups": ["dev"], "validFor": "1h"}),
    )
    .await
    .text;
    let bearer = format!("Bearer {user}");
    let who = |bearer: String| {
        let app = &app;
        async move {
            app.request(
                "GET",
                "/who-am-i",
                &[("authorization", &bearer)],
                vec![],
                REMOTE,
            )
            .await
        }
    };
    assert_eq!(
        who(bearer.clone()).await.json(),
        json!({"name": "jane", "groups": ["dev", "mesh-system:authenticated"]})
    );
    let a = app
        .request(
            "POST",
            "/tokens/user",
            &[
                ("authorization", &bearer),
                ("content-type", "application/json"),
            ],
            b"{}".to_vec(),
            REMOTE,
        )
        .await;
    assert_eq!(
        (a.status, a.json()["detail"].as_str().unwrap()),
        (403, "action not allowed")
    );
    let data = STANDARD.encode(format!("{}\n", payload(&user)["jti"].as_str().unwrap()));
    app.store(
        "/global-secrets/user-token-revocations",
        &json!({"type": "GlobalSecret", "name": "user-token-revocations", "data": data}),
    )
    .await;
    assert_eq!(who(bearer).await.status, 401);
}

#[tokio::test]
async fn inline_keys_are_stored_and_shown_only_to_administrators() {
    let app = App::started(ApiOptions::default()).await;
    let anonymous_get = async |path: &str| app.request("GET", path, &[], vec![], REMOTE).await;
    let pair = |name: &str| {
        ikada_pki::builtin_ca(
            name,
            0,
            std::time::Duration::from_secs(3600),
            std::time::SystemTime::now(),
        )
        .unwrap()
    };
    let a = pair("a");
    let b = pair("b");
    for (mesh, pair, source) in [
        ("m", &a, json!({"inline": STANDARD.encode(&a.key_pem)})),
        ("n", &b, json!({"inlineString": b.key_pem})),
    ] {
        let conf = json!({"cert": {"inlineString": pair.cert_pem}, "key": source});
        let backends = json!([{"name": "own", "type": "provided", "conf": conf}]);
        let path = format!("/meshes/{mesh}");
        app.store(
            &path,
            &json!({
                "type": "Mesh",
                "name": mesh,
                "mtls": {"enabledBackend": "own", "backends": backends},
            }),
        )
        .await;
        let stored = || app.store.world().mesh(mesh).unwrap().spec.clone();
        let first = stored();
        assert_eq!(first.value()["mtls"]["backends"][0]["conf"]["key"], source);
        let secrets = [
            STANDARD.encode(&pair.key_pem),
            pair.key_pem.lines().nth(1).unwrap().to_owned(),
        ];
        for path in [
            path.clone(),
            "/meshes".to_owned(),
            format!("/_kri/kri_m____{mesh}_"),
            format!("/meshes?name={mesh}"),
        ] {
            let shown = anonymous_get(&path).await;
            assert_eq!(shown.status, 200, "{path}");
            assert!(
                secrets.iter().all(|s| !shown.text.contains(s))
                    && shown.text.contains("BEGIN CERTIFICATE"),
                "{path}: {}",
                shown.text
            );
        }
        assert_eq!(
            app.get(&path).await.json()["mtls"]["backends"][0]["conf"]["key"],
            source,
            "an export is whole"
        );
        let mut read = anonymous_get(&path).await.json();
        assert_eq!(app.put(&path, &read).await.status, 200);
        assert_eq!(stored(), first, "a PUT of what was read changes nothing");
        read["mtls"]["backends"][0]["dpCert"] = json!({"rotation": {"expiration": "1h"}});
        app.store(&path, &read).await;
        assert_eq!(
            stored().value()["mtls"]["backends"][0]["conf"]["key"],
            source,
            "the key stays when what is around it changes"
        );
    }
    let read = anonymous_get("/meshes/m").await.json();
    let elsewhere = app
        .put(
            "/meshes/o",
            &json!({"type": "Mesh", "name": "o", "mtls": read["mtls"]}),
        )
        .await;
    assert_eq!(
        (
            elsewhere.status,
            &elsewhere.json()["invalid_parameters"][0]["field"]
        ),
        (400, &json!("mtls.backends[0].conf.key.inline"))
    );
}

#[tokio::test]
async fn revocations_take_effect_as_written_or_are_refused() {
    let app = App::started(ApiOptions::default()).await;
    let mut all = Vec::new();
    for _ in 0..2 {
        let token = app
            .send(
                "POST",
                "/tokens/user",
                Some(br#"{"name": "jane", "validFor": "1h"}"#),
            )
            .await
            .text;
        let payload = base64::engine::general_purpose::URL_SAFE_NO_PAD
            .decode(token.split('.').nth(1).unwrap())
            .unwrap();
        all.push((
            format!("Bearer {token}"),
            serde_json::from_slice::<Value>(&payload).unwrap()["jti"]
                .as_str()
                .unwrap()
                .to_owned(),
        ));
    }
    let path = "/global-secrets/user-token-revocations";
    let list = |text: String| {
        json!({
            "type": "GlobalSecret",
            "name": "user-token-revocations",
            "data": STANDARD.encode(text),
        })
    };
    for between in [", ", "\r\n", "\n"] {
        app.store(
            path,
            &list(format!(
                "x{between}{}{between}{}{between}",
                all[0].1, all[1].1
            )),
        )
        .await;
        for (bearer, _) in &all {
            assert_eq!(
                app.request(
                    "GET",
                    "/meshes",
                    &[("authorization", bearer)],
                    vec![],
                    REMOTE
                )
                .await
                .status,
                401,
                "{between:?}"
            );
        }
    }
    let refused = app
        .put(path, &list(format!("{};{}", all[0].1, all[1].1)))
        .await;
    assert_eq!(
        (
            refused.status,
            &refused.json()["invalid_parameters"][0]["field"]
        ),
        (400, &json!("data")),
        "{}",
        refused.text
    );
    for (path, body) in [
        (
            "/global-secrets/dataplane-token-revocations-m",
            json!({
                "type": "GlobalSecret",
                "name": "dataplane-token-revocations-m",
                "data": "YTti",
            }),
        ),
        (
            "/meshes/default/secrets/dataplane-token-revocations-default",
            json!({
                "type": "Secret",
                "mesh": "default",
                "name": "dataplane-token-revocations-default",
                "data": "YTti",
            }),
        ),
    ] {
        assert_eq!(app.put(path, &body).await.status, 400, "{path}");
    }
    app.store(
        "/global-secrets/notes",
        &json!({"type": "GlobalSecret", "name": "notes", "data": "YTti"}),
    )
    .await;
}

#[tokio::test]
async fn a_repeated_write_is_one_write() {
    let app = App::started(ApiOptions::default()).await;
    let send = |method: &'static str, body: Vec<u8>, key: &'static str| {
        let headers = [
            ("content-type", "application/json"),
            ("idempotency-key", key),
        ];
        let app = &app;
        async move {
            app.request(method, "/meshes/default/secrets/s", &headers, body, LOCAL)
                .await
                .status
        }
    };
    let body = secret("s").to_string().into_bytes();
    assert_eq!(send("PUT", body.clone(), "k1").await, 201);
    let version = app
        .store
        .world()
        .find(Kind::Secret, "default", "s")
        .unwrap()
        .version;
    assert_eq!(
        send("PUT", body.clone(), "k1").await,
        201,
        "the answer of the first"
    );
    assert_eq!(
        app.store
            .world()
            .find(Kind::Secret, "default", "s")
            .unwrap()
            .version,
        version
    );
    assert_eq!(send("PUT", body.clone(), "k2").await, 200);
    // The same key for another write is a mistake, and it says so. For another resource or user it
    // is another key.
    let other = json!({"type": "Secret", "mesh": "default", "name": "s", "data": "b3RoZXI="})
        .to_string()
        .into_bytes();
    assert_eq!(send("PUT", other.clone(), "k2").await, 422);
    assert_ne!(
        app.store
            .world()
            .find(Kind::Secret, "default", "s")
            .unwrap()
            .spec
            .value()["data"],
        "b3RoZXI="
    );
    let headers = [
        ("content-type", "application/json"),
        ("idempotency-key", "k2"),
    ];
    let elsewhere = app
        .request(
            "PUT",
            "/meshes/default/secrets/t",
            &headers,
            secret("t").to_string().into_bytes(),
            LOCAL,
        )
        .await;
    assert_eq!(elsewhere.status, 201);
    assert_eq!(send("DELETE", vec![], "k3").await, 200);
    assert_eq!(send("DELETE", vec![], "k3").await, 200);
    assert_eq!(send("DELETE", vec![], "k4").await, 404);
    assert_eq!(send("DELETE", vec![], "").await, 404);
    // The answer of the first also when everything around it is gone by now.
    let headers = [
        ("content-type", "application/json"),
        ("idempotency-key", "m"),
    ];
    let retry = json!({
        "type": "MeshTimeout",
        "mesh": "gone",
        "name": "t",
        "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "1s"}}]},
    });
    app.store("/meshes/gone", &json!({"type": "Mesh", "name": "gone"}))
        .await;
    let put = || {
        app.request(
            "PUT",
            "/meshes/gone/meshtimeouts/t",
            &headers,
            retry.to_string().into_bytes(),
            LOCAL,
        )
    };
    let first = put().await;
    assert_eq!(first.status, 201, "{}", first.text);
    assert_eq!(app.send("DELETE", "/meshes/gone", None).await.status, 200);
    let again = put().await;
    assert_eq!(
        (
            again.status,
            again.text.as_str(),
            again.header("ikada-revision")
        ),
        (201, first.text.as_str(), first.header("ikada-revision"))
    );
    assert!(
        app.store
            .world()
            .find(Kind::MeshTimeout, "gone", "t")
            .is_none(),
        "and it is not done again"
    );
}

#[tokio::test]
async fn preconditions_are_checked_by_the_store() {
    let app = App::started(ApiOptions::default()).await;
    let path = "/meshes/default/secrets/s";
    let send = |method: &'static str, extra: Vec<(&'static str, String)>| {
        let app = &app;
        async move {
            let mut headers = vec![("content-type", "application/json")];
            headers.extend(extra.iter().map(|(k, v)| (*k, v.as_str())));
            let body = if method == "PUT" {
                secret("s").to_string().into_bytes()
            } else {
                Vec::new()
            };
            app.request(method, path, &headers, body, LOCAL).await
        }
    };
    let tag = |t: &str| vec![("if-match", t.to_owned())];
    let absent = || vec![("if-none-match", "*".to_owned())];
    assert_eq!(
        send("PUT", tag("*")).await.status,
        412,
        "nothing to change yet"
    );
    assert_eq!(send("PUT", tag("\"1\"")).await.status, 412);
    let created = send("PUT", absent()).await;
    assert_eq!(created.status, 201);
    let first = created.header("etag").to_owned();
    assert_eq!(app.get(path).await.header("etag"), first);
    assert_eq!(first, format!("\"{}\"", created.header("ikada-revision")));
    assert_eq!(send("PUT", absent()).await.status, 412);
    let second = send("PUT", tag(&first)).await;
    assert_eq!(second.status, 200);
    assert_eq!(
        send("PUT", tag(&first)).await.status,
        412,
        "it was changed in between"
    );
    assert_eq!(send("PUT", tag("*")).await.status, 200);
    let current = app.get(path).await.header("etag").to_owned();
    // Repeated with its key it is still the same write, although its own effect made the condition
    // untrue.
    let keyed = |t: &str| {
        vec![
            ("if-match", t.to_owned()),
            ("idempotency-key", "k".to_owned()),
        ]
    };
    let once = send("PUT", keyed(&current)).await;
    assert_eq!(once.status, 200);
    let again = send("PUT", keyed(&current)).await;
    assert_eq!(
        (again.status, again.header("etag")),
        (200, once.header("etag"))
    );
    assert_eq!(
        send("PUT", keyed(&first)).await.status,
        412,
        "another condition is another request"
    );
    assert_eq!(send("DELETE", tag(&first)).await.status, 412);
    for bad in ["W/\"1\"", "1", "\"1\", \"2\"", "\"x\""] {
        assert_eq!(send("PUT", tag(bad)).await.status, 400, "{bad}");
    }
    assert_eq!(
        send("PUT", vec![("if-none-match", "\"1\"".to_owned())])
            .await
            .status,
        400
    );
    assert_eq!(send("DELETE", tag(again.header("etag"))).await.status, 200);
    assert_eq!(send("DELETE", tag("*")).await.status, 404);
}

#[tokio::test]
async fn what_the_store_says() {
    let app = App::started(ApiOptions::default()).await;
    let fail = |e: ProposeError| app.store.conditions().failures.push(e);
    for (e, status) in [
        (ProposeError::Unavailable("no leader".into()), 503),
        (ProposeError::Unknown, 504),
        (ProposeError::TooLarge { size: 9, limit: 8 }, 413),
    ] {
        let text = e.to_string();
        fail(e);
        let a = app.put("/meshes/default/secrets/s", &secret("s")).await;
        assert_eq!(
            (a.status, a.json()["detail"].as_str().unwrap()),
            (status, text.as_str())
        );
        assert_eq!(a.json()["title"], "Failed to create a resource");
    }
    // Somebody else was faster, once: the write is built again. Always: 409.
    let conflict = || {
        let key = Key::new(Kind::Secret, "default", "s");
        ProposeError::Rejected(ikada_world::Rejection {
            key,
            reason: ikada_world::Reason::Conflict,
        })
    };
    fail(conflict());
    assert_eq!(
        app.put("/meshes/default/secrets/s", &secret("s"))
            .await
            .status,
        201
    );
    (0..5).for_each(|_| fail(conflict()));
    let a = app.put("/meshes/default/secrets/s", &secret("s")).await;
    assert_eq!(
        (a.status, a.json()["detail"].as_str().unwrap()),
        (
            409,
            "resource conflict: type=\"Secret\" name=\"s\" mesh=\"default\""
        )
    );
}

#[tokio::test]
async fn a_write_and_its_preview_name_the_member_that_cannot_read_it() {
    let app = App::started(ApiOptions::default()).await;
    app.store.conditions().members = [("node 7 (cp-7)".to_owned(), Capabilities::of_kuma())]
        .into_iter()
        .collect();
    let mesh = json!({"type": "Mesh", "name": "chat", "networking": {"webSockets": true}});
    let role = json!({"type": "AccessRole", "name": "reader", "rules": [{"access": ["CREATE"]}]});
    let proposals = app.store.proposals();
    for (path, body, lacks) in [
        ("/meshes/chat", mesh, "networking.webSockets of a Mesh"),
        ("/access-roles/reader", role, "the kind AccessRole"),
    ] {
        let preview = json!({"resources": [body], "dryRun": true}).to_string();
        for answer in [
            app.put(path, &body).await,
            app.send("POST", "/_batch", Some(preview.as_bytes())).await,
        ] {
            assert_eq!(answer.status, 400, "{}", answer.text);
            assert!(
                answer.text.contains(&format!(
                    "node 7 (cp-7) runs a release that does not know {lacks}"
                )),
                "{}",
                answer.text
            );
        }
    }
    assert_eq!(app.store.proposals(), proposals);
}

#[tokio::test]
async fn revisions() {
    let app = App::started(ApiOptions::default()).await;
    let before: u64 = app
        .get("/meshes")
        .await
        .header("ikada-revision")
        .parse()
        .unwrap();
    let a = app.put("/meshes/default/secrets/s", &secret("s")).await;
    let written: u64 = a.header("ikada-revision").parse().unwrap();
    assert!(written > before);
    assert_eq!(
        app.get("/meshes/default/secrets/s")
            .await
            .header("ikada-revision"),
        written.to_string()
    );
    assert!(
        !app.get("/nothing")
            .await
            .header("ikada-revision")
            .is_empty()
    );
}

#[tokio::test]
async fn writes_of_this_kind_are_refused_here() {
    let app = App::started(ApiOptions::default()).await;
    let insight = json!({"type": "DataplaneInsight", "mesh": "default", "name": "d"});
    let a = app
        .put("/meshes/default/dataplane-insights/d", &insight)
        .await;
    assert_eq!(
        (a.status, a.json()["title"].as_str().unwrap()),
        (405, "Method not allowed")
    );
    assert!(
        a.json()["detail"]
            .as_str()
            .unwrap()
            .starts_with("On zone control plane")
    );
    let conf = json!({"thresholds": {"maxRetries": 3}});
    let selector = json!([{"match": {"kuma.io/service": "*"}}]);
    let body = json!({
        "type": "CircuitBreaker",
        "mesh": "default",
        "name": "c",
        "sources": selector,
        "destinations": selector,
        "conf": conf,
    });
    let a = app.put("/meshes/default/circuit-breakers/c", &body).await;
    assert_eq!(
        (a.status, a.json()),
        (201, json!({})),
        "the answer is that of a kind with an effect"
    );
    assert!(
        a.header("ikada-warning")
            .starts_with("CircuitBreaker: it has no effect"),
        "{}",
        a.header("ikada-warning")
    );
    let a = app.put("/meshes/nope/secrets/s", &secret("s")).await;
    assert_eq!(
        (a.status, a.json()["title"].as_str().unwrap()),
        (404, "Failed to retrieve Mesh")
    );
    let read_only = App::new(ApiOptions {
        read_only: true,
        ..ApiOptions::default()
    });
    assert_eq!(
        read_only
            .put("/zones/z", &json!({"type": "Zone", "name": "z"}))
            .await
            .status,
        405
    );
}

#[tokio::test]
async fn deletions_that_are_refused() {
    let app = App::started(ApiOptions::default()).await;
    let a = app
        .send(
            "DELETE",
            "/meshes/default/meshtimeouts/mesh-timeout-all-default",
            None,
        )
        .await;
    assert_eq!((a.status, a.text.as_str()), (200, "{}\n"));
    let dp = Resource::new(
        Key::new(Kind::Dataplane, "default", "d"),
        Json::from_value(&json!({"networking": {}})),
    );
    app.store.preload(vec![dp]).await;
    let a = app.send("DELETE", "/meshes/default", None).await;
    assert_eq!(a.status, 400);
    let want = json!([{
        "field": "mesh",
        "reason": "unable to delete mesh, there are still some dataplanes attached",
    }]);
    assert_eq!(a.json()["invalid_parameters"], want);
    assert_eq!(
        app.send("DELETE", "/meshes/default/dataplanes/d", None)
            .await
            .status,
        200
    );
    assert_eq!(
        app.send("DELETE", "/meshes/default", None).await.status,
        200
    );
    assert_eq!(app.get("/meshes/default/meshretries").await.status, 404);
    assert_eq!(app.store.world().list(Kind::Secret).count(), 0);
}

#[tokio::test]
async fn configuration_of_a_proxy() {
    let app = App::started(ApiOptions::default()).await;
    let a = app
        .get("/meshes/default/dataplanes/shown/_config?shadow=true&include=diff")
        .await;
    assert_eq!(
        a.json(),
        json!({"mesh": "default", "shadow": true, "diff": true})
    );
    let a = app.get("/meshes/default/dataplanes/nobody/_config").await;
    assert_eq!(
        (a.status, a.json()["title"].as_str().unwrap()),
        (404, "Could not retrieve a resource")
    );
    assert_eq!(
        app.get("/meshes/default/dataplanes/shown/_config?shadow=maybe")
            .await
            .json()["detail"],
        "bad request: unsupported value for query parameter 'shadow'"
    );
    assert_eq!(
        app.get("/meshes/default/dataplanes/shown/_config?include=all")
            .await
            .json()["detail"],
        "bad request: unsupported value for query parameter 'include'"
    );
    assert_eq!(
        app.get("/meshes/nope/dataplanes/shown/_config")
            .await
            .status,
        404
    );
    let a = app.get("/meshes/default/dataplanes/boom/_config").await;
    assert_eq!(
        (a.status, a.json()["detail"].as_str().unwrap()),
        (500, "Internal Server Error"),
        "a panic is an answer"
    );
}

#[tokio::test]
async fn base_path_and_links() {
    let app = App::new(ApiOptions {
        base_path: "/api".into(),
        ..ApiOptions::default()
    });
    let zone = |n: &str| Resource::new(Key::new(Kind::Zone, "", n), Json::default());
    app.store.preload(vec![zone("a"), zone("b")]).await;
    assert_eq!(app.get("/zones").await.status, 404);
    assert_eq!(
        app.get("/api/zones?size=1").await.json()["next"],
        "http://localhost:5681/api/zones?offset=1&size=1"
    );
    assert_eq!(
        app.send("POST", "/tokens/user", Some(b"{}")).await.status,
        400,
        "at the root whatever the base path is"
    );
}

#[tokio::test]
async fn own_configuration() {
    let config = Arc::new(json!({"mode": "zone", "apiServer": {"http": {"port": 5681}}}));
    let open = App::new(ApiOptions {
        config: config.clone(),
        ..ApiOptions::default()
    });
    let a = open.get("/config").await;
    assert_eq!(
        (a.status, a.header("content-type")),
        (200, "application/json")
    );
    assert_eq!(a.text, config.to_string());
    assert_eq!(open.put("/config", &json!({})).await.status, 405);
    let access = StaticAccess::default();
    let admins = access.admin_resources.clone();
    let access = Arc::new(StaticAccess {
        control_plane_metadata: admins.clone(),
        view_config_dump: admins,
        ..access
    });
    let app = App::new(ApiOptions {
        config,
        localhost_is_admin: false,
        access,
        ..ApiOptions::default()
    });
    for path in ["/config", "/meshes/default/dataplanes/web-1/_config"] {
        let a = app.get(path).await;
        assert_eq!(
            (a.status, a.json()["title"].as_str().unwrap()),
            (403, "Access Denied"),
            "{path}"
        );
    }
}

#[tokio::test]
async fn who_may_not_write_is_told_before_the_body_is_read() {
    use axum::{body::Body, extract::ConnectInfo};
    use tower::ServiceExt;
    let app = App::started(ApiOptions::default()).await;
    for (method, path) in [
        ("PUT", "/meshes/default/secrets/s"),
        ("POST", "/tokens/user"),
        ("POST", "/tokens/dataplane"),
        ("POST", "/cluster/join-tokens"),
    ] {
        let endless =
            Body::from_stream(tokio_stream::pending::<Result<bytes::Bytes, std::io::Error>>());
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("host", HOST)
            .header("content-type", "application/json");
        let mut request = request.body(endless).unwrap();
        request
            .extensions_mut()
            .insert(ConnectInfo(REMOTE.parse::<std::net::SocketAddr>().unwrap()));
        let answer = tokio::time::timeout(
            std::time::Duration::from_secs(5),
            app.router.clone().oneshot(request),
        )
        .await;
        assert_eq!(answer.expect(path).unwrap().status(), 403, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_bodies_hold_nobody_up() {
    // The budget has room for all three at once.
    let app = std::sync::Arc::new(App::started(ApiOptions::default()).await.with_memory(4096));
    let fields = r#"{"port":1},"#.repeat(60_000);
    let writes: Vec<_> = (0..3)
        .map(|n| {
            let app = app.clone();
            let body = format!(
                r#"{{"type":"Dataplane","mesh":"default","name":"d{n}","networking":{{"address":"10.0.0.1","inbound":[{fields}{{"port":1}}]}}}}"#
            );
            tokio::spawn(async move { app.send("PUT", &format!("/meshes/default/dataplanes/d{n}"), Some(body.as_bytes())).await })
        })
        .collect();
    // Each of them keeps a processor busy for long; two threads serve, and both stay free.
    let mut meanwhile = 0;
    let done = || writes.iter().any(tokio::task::JoinHandle::is_finished);
    while !done() {
        let app = app.clone();
        let read = tokio::spawn(async move { app.get("/meshes/default").await.status });
        assert_eq!(read.await.unwrap(), 200);
        meanwhile += i32::from(!done());
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    assert!(meanwhile > 1, "{meanwhile}");
    for write in writes {
        // With the zone tag on each inbound, they are larger than a resource may be.
        let answer = write.await.unwrap();
        assert!(
            answer.status == 400 && answer.json().to_string().contains("split it into several"),
            "{}",
            answer.status
        );
    }
}

#[tokio::test]
async fn rate_limits_tell_external_services_by_their_name_alone() {
    let app = App::started(ApiOptions::default()).await;
    let external = |service: &str| {
        let networking = json!({"address": "example.com:443"});
        json!({
            "type": "ExternalService",
            "mesh": "default",
            "name": service,
            "networking": networking,
            "tags": {"kuma.io/service": service},
        })
    };
    let limit = |name: &str, destination: Value| {
        let http = json!({"requests": 1, "interval": "1s"});
        json!({
            "type": "RateLimit",
            "mesh": "default",
            "name": name,
            "sources": [{"match": {"kuma.io/service": "*"}}],
            "destinations": [{"match": destination}],
            "conf": {"http": http},
        })
    };
    let put = async |kind: &str, body: &Value| {
        app.put(
            &format!("/meshes/default/{kind}/{}", body["name"].as_str().unwrap()),
            body,
        )
        .await
    };
    let v1 = |service: &str| json!({"kuma.io/service": service, "version": "1"});
    assert_eq!(
        put("rate-limits", &limit("all-v1", v1("*"))).await.status,
        201,
        "there is no external service yet"
    );
    let refused = put("external-services", &external("search")).await;
    let why = "ExternalService would match RateLimit 'all-v1' which includes incompatible \
               destination matches";
    assert_eq!(
        (refused.status, &refused.json()["invalid_parameters"]),
        (400, &json!([{"field": "externalservice", "reason": why}]))
    );
    assert_eq!(
        put("rate-limits", &limit("all-v1", v1("web"))).await.status,
        200
    );
    assert_eq!(
        put("external-services", &external("search")).await.status,
        201
    );
    for service in ["search", "*"] {
        let refused = put("rate-limits", &limit("other", v1(service))).await;
        let why = "RateLimit applied to external service only supports kuma.io/service as \
                   destination match";
        assert_eq!(
            (refused.status, &refused.json()["invalid_parameters"]),
            (400, &json!([{"field": "ratelimit", "reason": why}]))
        );
    }
    assert_eq!(
        put(
            "rate-limits",
            &limit("other", json!({"kuma.io/service": "search"}))
        )
        .await
        .status,
        201
    );
}

#[tokio::test]
async fn envoy_resources_in_specs_have_to_be_some() {
    let app = App::started(ApiOptions::default()).await;
    let patch = |operation: &str, value: &str| {
        let spec = json!({
            "default": {
                "appendModifications": [{"cluster": {"operation": operation, "value": value}}],
            },
        });
        json!({"type": "MeshProxyPatch", "mesh": "default", "name": "p", "spec": spec})
    };
    let put = async |body: &Value| app.put("/meshes/default/meshproxypatches/p", body).await;
    assert_eq!(
        put(&patch(
            "Add",
            "name: a\nconnectTimeout: 250ms\ntype: STATIC"
        ))
        .await
        .status,
        201
    );
    // A patch need not be complete, but the values that it sets have to be valid.
    assert_eq!(put(&patch("Patch", "connectTimeout: 1s")).await.status, 200);
    assert_eq!(put(&patch("Patch", "connectTimeout: 0s")).await.status, 400);
    for (operation, value, why) in [
        (
            "Add",
            "name: a\nconnectTimeout: 0s",
            "invalid Cluster.ConnectTimeout: value must be greater than 0s",
        ),
        (
            "Patch",
            "type: NOTHING",
            "unknown value \"\\\"NOTHING\\\"\" for enum \
             envoy.config.cluster.v3.Cluster.DiscoveryType",
        ),
    ] {
        let refused = put(&patch(operation, value)).await;
        let field = "spec.default.appendModifications[0].cluster.value";
        let why = format!("native Envoy resource is not valid: {why}");
        assert_eq!(
            (refused.status, &refused.json()["invalid_parameters"]),
            (400, &json!([{"field": field, "reason": why}]))
        );
    }
    let resource = json!({
        "name": "a",
        "version": "1",
        "resource": "'@type': type.googleapis.com/envoy.config.cluster.v3.Cluster\nname: \
                     a\nlbPolicy: 77",
    });
    let template = json!({
        "type": "ProxyTemplate",
        "mesh": "default",
        "name": "t",
        "selectors": [{"match": {"kuma.io/service": "*"}}],
        "conf": {"resources": [resource]},
    });
    let refused = app.put("/meshes/default/proxytemplates/t", &template).await;
    assert_eq!(
        (
            refused.status,
            &refused.json()["invalid_parameters"][0]["field"]
        ),
        (400, &json!("conf.resources[0].resource"))
    );
}

/// Not through a router, which would do it too.
#[tokio::test]
async fn an_answer_to_head_has_the_length_and_no_body() {
    let state = Arc::new(App::new(ApiOptions::default()).state);
    let ask = async |method: &str| {
        let request = http::Request::builder()
            .method(method)
            .uri("/nothing")
            .body(axum::body::Body::empty())
            .unwrap();
        let (parts, body) = ikada_api::handle(state.clone(), request).await.into_parts();
        (parts, axum::body::to_bytes(body, usize::MAX).await.unwrap())
    };
    let (get, text) = ask("GET").await;
    let (head, nothing) = ask("HEAD").await;
    assert!(get.status == head.status && !text.is_empty() && nothing.is_empty());
    assert_eq!(head.headers["content-length"], text.len().to_string());
}

#[tokio::test]
async fn references_without_effect_are_named_in_a_bounded_header() {
    let app = App::started(ApiOptions::default()).await;
    let route = |backends: Vec<serde_json::Value>| {
        let rule = json!({"default": {"backendRefs": backends}});
        json!({
            "type": "MeshTCPRoute",
            "mesh": "default",
            "name": "r",
            "spec": {"to": [{"targetRef": {"kind": "MeshService", "name": "db"}, "rules": [rule]}]},
        })
    };
    let backend = json!({"kind": "MeshService", "labels": {"app": "caf\u{e9}\n; x"}, "port": 80});
    let a = app
        .put(
            "/meshes/default/meshtcproutes/r",
            &route(vec![backend.clone()]),
        )
        .await;
    let warnings: Vec<String> = a
        .header("ikada-warning")
        .split("; ")
        .map(str::to_owned)
        .collect();
    assert_eq!((a.status, warnings.len()), (201, 2), "{warnings:?}");
    assert_eq!(a.header("ikada-lasting-warnings"), "0");
    assert!(
        warnings[0].starts_with(r"spec.to[0].rules[0].default.backendRefs[0]: no MeshService has the labels app=caf\u{e9}\n, x."),
        "{warnings:?}"
    );
    assert_eq!(
        warnings[1],
        "spec.to[0].targetRef: MeshService \"db\" does not exist"
    );
    let a = app
        .put("/meshes/default/meshtcproutes/r", &route(vec![backend; 60]))
        .await;
    let header = a.header("ikada-warning");
    assert!(
        header.len() < 3100 && header.ends_with("more warnings are not shown"),
        "{header}"
    );
}
