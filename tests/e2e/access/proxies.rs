//! What proxies can do with the API and with their tokens, and what the audit log says about it.

use ikada_enroll::Invitation;
use ikada_harness::{
    Api, Node, Sidecar, WAIT_LIMIT, ctl, ctl_ok, envoy, free_port, resources::dataplane, shows,
    wait_until,
};
use ikada_pki::token::{key_id, unverified_claims};
use serde_json::{Value, json};
use std::fs;

/// A patch that adds a TCP listener on `port`, and leads it to `address`.
fn tunnel(port: u16, address: Value) -> Value {
    let name = format!("tunnel-{port}");
    let endpoints = json!({
        "clusterName": name,
        "endpoints": [{"lbEndpoints": [{"endpoint": {"address": address}}]}],
    });
    let proxy = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy",
        "statPrefix": "t",
        "cluster": name,
    });
    let listener = json!({
        "name": name,
        "address": {"socketAddress": {"address": "127.0.0.1", "portValue": port}},
        "filterChains": [{
            "filters": [{"name": "envoy.filters.network.tcp_proxy", "typedConfig": proxy}],
        }],
    });
    let add = |value: Value| json!({"operation": "Add", "value": value.to_string()});
    let changes = json!([
        {"cluster": add(json!({"name": name, "type": "STATIC", "loadAssignment": endpoints}))},
        {"listener": add(listener)},
    ]);
    json!({
        "type": "MeshProxyPatch",
        "name": name,
        "spec": {"default": {"appendModifications": changes}},
    })
}

#[tokio::test]
async fn no_path_through_a_proxy_leads_to_the_administrator_and_tokens_are_limited_and_audited() {
    let dir = tempfile::tempdir().unwrap();
    let [config, log, socket] =
        ["cp.json", "audit.log", "api.sock"].map(|name| dir.path().join(name));
    let access = json!({
        "audit": {"backends": [{"type": "file", "file": {"path": log}}]},
        "tokens": {"maxValidFor": "48h", "maxRenewFor": "2h"},
    });
    fs::write(
        &config,
        json!({"access": access, "apiServer": {"unixSocket": socket}}).to_string(),
    )
    .unwrap();
    let cp = Node::start(
        dir.path(),
        &[],
        &["--config-file", config.to_str().unwrap()],
    )
    .await
    .unwrap();
    cp.api
        .apply(&json!({"type": "AccessAudit", "name": "all", "rules": [{"accessAll": true}]}))
        .await
        .unwrap();

    let targets = [
        json!({"socketAddress": {"address": "127.0.0.1", "portValue": cp.api.port}}),
        json!({"pipe": {"path": socket}}),
    ];
    let ports = [free_port().unwrap(), free_port().unwrap()];
    for (port, target) in ports.into_iter().zip(targets) {
        cp.api.apply(&tunnel(port, target)).await.unwrap();
    }
    let web = dataplane("web", free_port().unwrap(), 1, &[])
        .unwrap()
        .to_string();
    let _web = Sidecar::start(&cp, &envoy(), dir.path(), "default", "web", &web)
        .await
        .unwrap();
    for api in ports.map(|port| Api::new(port).unwrap()) {
        wait_until("the tunnel", WAIT_LIMIT, || async {
            api.get("/").await.is_ok()
        })
        .await
        .unwrap();
        assert_eq!(
            api.get("/global-secrets/admin-user-token")
                .await
                .unwrap()
                .status,
            403
        );
    }
    assert_eq!(
        Api::new(cp.api.port)
            .unwrap()
            .get("/global-secrets/admin-user-token")
            .await
            .unwrap()
            .status,
        200
    );

    for too_long in [
        "generate user-token --name ann --valid-for 49h",
        "enroll --egress --valid-for 49h",
        "enroll --egress --renew-for 3h",
    ] {
        let output = ctl(Some(&cp), &too_long.split(' ').collect::<Vec<_>>()).await;
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("must be at most"),
            "{too_long}: {output:?}"
        );
    }
    let life = |token: &str| {
        unverified_claims(token).map(|claims| {
            (claims["exp"].as_u64().unwrap() - claims["iat"].as_u64().unwrap()) / 3600
        })
    };
    assert_eq!(
        life(
            &cp.api
                .request(
                    "POST",
                    "/tokens/dataplane",
                    Some(&json!({"mesh": "default"}))
                )
                .await
                .unwrap()
                .text
        ),
        Some(48)
    );

    let Ok(Invitation::Proxy(enrolled)) =
        Invitation::decode(ctl_ok(Some(&cp), &["enroll", "--egress"]).await.trim())
    else {
        panic!("no invitation")
    };
    let trust = ikada_pki::tls::client_config(ikada_pki::tls::Trust::Anything).unwrap();
    let client = reqwest::Client::builder()
        .no_proxy()
        .use_preconfigured_tls(trust)
        .build()
        .unwrap();
    let check_in = async |token: &str, body: Value| {
        let request = client
            .post(format!("https://127.0.0.1:{}/ikada/check-in", cp.ports.dp))
            .header("authorization", token)
            .json(&body);
        let answer = request.send().await.unwrap().error_for_status().ok()?;
        Some(
            answer.json::<Value>().await.unwrap()["token"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
        )
    };
    let old = check_in(&enrolled.token, json!({"renewAs": "egress-1"}))
        .await
        .unwrap();
    assert_eq!(
        (life(&old), check_in(&old, json!({})).await.as_deref()),
        (Some(2), Some(""))
    );
    ctl_ok(Some(&cp), &["enroll", "--rotate-key"]).await;
    let new = check_in(&old, json!({})).await.unwrap();
    assert_eq!(key_id(&new).as_deref(), Some("enrollment-2"));
    ctl_ok(Some(&cp), &["enroll", "--delete-old-keys"]).await;
    assert_eq!(
        [
            check_in(&old, json!({})).await,
            check_in(&new, json!({})).await
        ],
        [None, Some(String::new())]
    );

    cp.api
        .apply(&json!({"type": "Mesh", "name": "plain"}))
        .await
        .unwrap();
    let patch = json!({
        "cluster": {
            "operation": "Add",
            "value": "{name: c, metadata: {filterMetadata: {x: {password: {inlineString: \
                      hunter2}}}}}",
        },
    });
    cp.api
        .apply(&json!({
            "type": "MeshProxyPatch",
            "mesh": "plain",
            "name": "key",
            "spec": {"default": {"appendModifications": [patch]}},
        }))
        .await
        .unwrap();
    for path in ["/meshes/plain", "/meshes/plain/meshproxypatches/key"] {
        shows(&cp, path, |_| true).await.unwrap();
    }
    let has = |parts: &[&str]| {
        fs::read_to_string(&log)
            .unwrap()
            .lines()
            .any(|line| parts.iter().all(|part| line.contains(part)))
    };
    let proxy = "mesh-system:proxy";
    let address = r#""address":"127.0.0.1""#;
    let records: [&[&str]; 6] = [
        &["CREATE", "Dataplane", proxy],
        &["LOGIN", "allowed", r#""name":"web""#, "address"],
        &["GENERATE_ZONE_TOKEN", "exchanged", "egress-1", address],
        &["GENERATE_ZONE_TOKEN", "renewed", "egress-1", address],
        &["LOGIN", "denied", "claims the id", address],
        &["READ", "inline key", "meshproxypatches/key"],
    ];
    for parts in records {
        wait_until(&parts.join(" "), WAIT_LIMIT, || async { has(parts) })
            .await
            .unwrap_or_else(|e| panic!("{e}: {:?}", fs::read_to_string(&log)));
    }
    assert!(!has(&["inline key", r#"/meshes/plain""#]) && !has(&["hunter2"]));
}
