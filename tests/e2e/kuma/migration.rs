//! `ikadactl migrate`: between two Ikadas under traffic, and from the recorded answers of a stock
//! Kuma.

use crate::support::recordings::Recording;
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_harness::{
    Global, INSTALLED_MESH, KUMA_DEFAULT_MESH, Node, Sidecar, Traffic, WAIT_LIMIT, Zone, answers,
    api_url, apps::App, ctl, ctl_ok, envoy, free_port, resources, shows, wait_until,
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, path::Path, time::SystemTime};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

/// Writes a self-signed server certificate, as Kuma does, and returns the settings that name it.
fn server_certificate(dir: &Path) -> [(&'static str, String); 2] {
    let pair = ikada_pki::self_signed_server(
        &["localhost".to_owned()],
        &[[127, 0, 0, 1].into()],
        SystemTime::now(),
    )
    .unwrap();
    [
        ("KUMA_GENERAL_TLS_CERT_FILE", "kuma-cp.crt", pair.cert_pem),
        ("KUMA_GENERAL_TLS_KEY_FILE", "kuma-cp.key", pair.key_pem),
    ]
    .map(|(setting, name, pem)| {
        fs::write(dir.join(name), pem).unwrap();
        (setting, dir.join(name).display().to_string())
    })
}

async fn start(dir: &Path, name: &str, env: &[(&str, &str)]) -> Node {
    let env = [env, &[KUMA_DEFAULT_MESH]].concat();
    Node::start(&dir.join(name), &env, &[]).await.unwrap()
}

async fn migrate(from: &str, to: &Node, flags: &[&str]) -> Value {
    serde_json::from_str(
        &ctl_ok(
            Some(to),
            &[&["migrate", "--from", from, "-o", "json"], flags].concat(),
        )
        .await,
    )
    .unwrap()
}

async fn refusal(from: &str, to: &Node, flags: &[&str]) -> String {
    let out = ctl(Some(to), &[&["migrate", "--from", from], flags].concat()).await;
    assert!(!out.status.success());
    String::from_utf8_lossy(&out.stderr).into_owned()
}

fn changes(report: &Value) -> u64 {
    report["kinds"]
        .as_object()
        .unwrap()
        .values()
        .flat_map(|counts| {
            ["create", "update", "onlyOnTarget"].map(|n| counts[n].as_u64().unwrap())
        })
        .sum()
}

async fn get(cp: &Node, path: &str) -> Value {
    cp.api.get(path).await.unwrap().json().unwrap()
}

fn is_online(insight: &Value) -> bool {
    insight["subscriptions"]
        .as_array()
        .and_then(|all| all.last())
        .is_some_and(|last| last["disconnectTime"].is_null())
}

#[tokio::test]
async fn running_proxies_move_without_a_failed_request() {
    let dir = tempfile::tempdir().unwrap();
    let envoy = envoy();
    let certificate = server_certificate(dir.path());
    let env: Vec<(&str, &str)> = certificate
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    let mut old = start(dir.path(), "old", &env).await;
    let mut new = start(dir.path(), "new", &env).await;
    old.api.apply(&resources::kuma_mesh()).await.unwrap();
    old.api
        .apply(&resources::permission("Allow"))
        .await
        .unwrap();
    let app = App::start("web").await.unwrap();
    let [web_port, cli_port, out] = [(); 3].map(|()| free_port().unwrap());
    let web = resources::dataplane("web", web_port, app.port, &[]).unwrap();
    let cli = resources::dataplane(
        "cli",
        cli_port,
        app.port,
        &[resources::outbound(out, "default", "web", web_port)],
    )
    .unwrap();
    // The server comes first, so its virtual IP is not the one that an empty control plane would
    // give it.
    let _web = Sidecar::start(&old, &envoy, dir.path(), "default", "web", &web.to_string())
        .await
        .unwrap();
    shows(&old, "/meshes/default/meshservices/web", |service| {
        service["status"]["vips"][0]["ip"].is_string()
    })
    .await
    .unwrap();
    let _cli = Sidecar::start(&old, &envoy, dir.path(), "default", "cli", &cli.to_string())
        .await
        .unwrap();
    let late_token = old.api.dataplane_token("default", "late").await.unwrap();
    answers(out, 5, |answer| answer.status == 200)
        .await
        .unwrap();
    let traffic = Traffic::to(out);
    let from = api_url(&old);

    assert!(changes(&migrate(&from, &new, &["--dry-run"]).await) > 0);
    assert_eq!(
        new.api
            .get("/meshes/default/dataplanes/web")
            .await
            .unwrap()
            .status,
        404
    );
    migrate(&from, &new, &[]).await;
    let deleted = "/meshes/default/meshretries/mesh-retry-all-default";
    assert_eq!(
        old.api
            .request("DELETE", deleted, None)
            .await
            .unwrap()
            .status,
        200
    );
    assert!(refusal(&from, &new, &[]).await.contains("--prune"));
    migrate(&from, &new, &["--prune"]).await;
    assert_eq!(new.api.get(deleted).await.unwrap().status, 404);
    assert_eq!(changes(&migrate(&from, &new, &[]).await), 0);
    let vips = get(&old, "/meshes/default/meshservices/web").await["status"]["vips"].clone();

    // The new control plane takes the address of the old one.
    old.process.kill();
    new.process.kill();
    new.ports.dp = old.ports.dp;
    new.set("KUMA_DP_SERVER_PORT", &old.ports.dp.to_string());
    new.restart().await.unwrap();
    for name in ["web", "cli"] {
        shows(
            &new,
            &format!("/meshes/default/dataplane-insights/{name}"),
            is_online,
        )
        .await
        .unwrap();
    }
    // A proxy that starts now has a token of the old control plane, and a certificate of the new
    // one.
    let late_port = free_port().unwrap();
    let late_out = free_port().unwrap();
    let late = resources::dataplane(
        "late",
        late_port,
        app.port,
        &[resources::outbound(late_out, "default", "web", web_port)],
    )
    .unwrap();
    let _late = Sidecar::start_with_token(
        &[&new],
        &envoy,
        dir.path(),
        "late",
        &late.to_string(),
        &late_token,
    )
    .unwrap();
    answers(late_out, 5, |answer| answer.status == 200)
        .await
        .unwrap();
    let (sent, failed) = traffic.end().await.unwrap();
    assert!(
        sent > 20 && failed.is_empty(),
        "of {sent} requests these failed: {failed:?}"
    );
    assert_eq!(
        get(&new, "/meshes/default/meshservices/web").await["status"]["vips"],
        vips
    );

    new.api.apply(&resources::permission("Deny")).await.unwrap();
    answers(out, 3, |answer| answer.status != 200)
        .await
        .unwrap();
    // Running it again by mistake would now undo that write.
    old.set("KUMA_DP_SERVER_PORT", &free_port().unwrap().to_string());
    old.restart().await.unwrap();
    assert!(refusal(&from, &new, &["--prune"]).await.contains("--force"));
}

#[tokio::test]
#[ignore = "long"]
async fn a_global_and_then_its_zone_are_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let certificate = server_certificate(dir.path());
    let env: Vec<(&str, &str)> = certificate
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .chain([KUMA_DEFAULT_MESH])
        .collect();
    let mut old = Global::start(&dir.path().join("old"), &env).await.unwrap();
    let mut new = Global::start(&dir.path().join("new"), &env).await.unwrap();
    let token = dir.path().join("west.token");
    let address = format!("grpcs://localhost:{}", old.kds_port);
    fs::write(&token, old.token("west", "cp").await.unwrap()).unwrap();
    let link = [
        ("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", address.as_str()),
        ("KUMA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE", env[0].1),
        (
            "KUMA_MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH",
            token.to_str().unwrap(),
        ),
    ];
    let mut west = Zone::start(&dir.path().join("old"), "west", &link)
        .await
        .unwrap();
    old.cp.api.apply(&resources::kuma_mesh()).await.unwrap();
    old.cp
        .api
        .apply(&resources::permission("Allow"))
        .await
        .unwrap();
    let action = |wanted: &'static str| {
        move |list: &Value| {
            list["total"] == 1 && list["items"][0]["spec"]["from"][0]["default"]["action"] == wanted
        }
    };
    let permissions = "/meshes/default/meshtrafficpermissions";
    shows(&west.cp, permissions, action("Allow")).await.unwrap();
    west.cp
        .api
        .apply(&resources::dataplane("web", 8080, 80, &[]).unwrap())
        .await
        .unwrap();
    shows(&old.cp, "/meshes/default/meshservices", |list| {
        list["total"] == 1
    })
    .await
    .unwrap();

    assert!(
        refusal(&api_url(&west.cp), &new.cp, &[])
            .await
            .contains("the same mode")
    );
    migrate(&api_url(&old.cp), &new.cp, &[]).await;
    assert_eq!(
        get(&new.cp, "/meshes/default/dataplanes").await["items"],
        get(&old.cp, "/meshes/default/dataplanes").await["items"]
    );
    old.cp.process.kill();
    new.cp.process.kill();
    new.cp.set(
        "KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT",
        &old.kds_port.to_string(),
    );
    new.cp.restart().await.unwrap();
    shows(&new.cp, "/zone-insights/west", is_online)
        .await
        .unwrap();
    // The zone notices that its global has another history. It does not stay frozen, because both
    // sides are equal.
    let in_sync = || async {
        ctl(Some(&west.cp), &["zone", "status", "--check"])
            .await
            .status
            .success()
    };
    wait_until("the zone is in sync", WAIT_LIMIT, in_sync)
        .await
        .unwrap();
    new.cp
        .api
        .apply(&resources::permission("Deny"))
        .await
        .unwrap();
    shows(&west.cp, permissions, action("Deny")).await.unwrap();

    let next = Zone::start(&dir.path().join("new"), "west", &[KUMA_DEFAULT_MESH])
        .await
        .unwrap();
    migrate(&api_url(&west.cp), &next.cp, &["--prune"]).await;
    let vips = get(&west.cp, "/meshes/default/meshservices/web").await["status"]["vips"].clone();
    west.cp.process.kill();
    shows(&new.cp, "/zone-insights/west", |insight| {
        !is_online(insight)
    })
    .await
    .unwrap();
    ctl_ok(Some(&new.cp), &["delete", "zone", "west"]).await;
    ctl_ok(
        Some(&next.cp),
        &[
            "zone",
            "join",
            "--global",
            &api_url(&new.cp),
            "--sync-address",
            &address,
            "--global-ca-cert-file",
            env[0].1,
            "--yes",
        ],
    )
    .await;
    new.cp
        .api
        .apply(&resources::permission("Allow"))
        .await
        .unwrap();
    shows(&next.cp, permissions, action("Allow")).await.unwrap();
    assert_eq!(
        get(&next.cp, "/meshes/default/meshservices/web").await["status"]["vips"],
        vips
    );
}

/// Answers GET requests with these bodies. Lists come in pages of at most 100, with `next` links as
/// Kuma writes them.
pub async fn replay(bodies: BTreeMap<String, Value>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
            let target = head
                .strip_prefix("GET ")
                .expect("a migration only reads its source")
                .split(' ')
                .next()
                .unwrap();
            let (path, query) = target.split_once('?').unwrap_or((target, ""));
            let number = |name: &str| {
                query
                    .split('&')
                    .find_map(|pair| pair.strip_prefix(name)?.parse::<usize>().ok())
            };
            let offset = number("offset=").unwrap_or(0);
            let size = number("size=").unwrap_or(100).min(100);
            let (status, body) = match bodies
                .get(path)
                .map(|body| (body, body["items"].as_array()))
            {
                Some((_, Some(all))) => {
                    let next = (offset + size < all.len()).then(|| {
                        format!(
                            "http://kuma.test:5681{path}?offset={}&size={size}",
                            offset + size
                        )
                    });
                    (
                        200,
                        json!({
                            "total": all.len(),
                            "items": all.iter().skip(offset).take(size).collect::<Vec<_>>(),
                            "next": next,
                        })
                        .to_string(),
                    )
                }
                Some((body, None)) => (200, body.to_string()),
                None => (404, "404: Page Not Found".to_owned()),
            };
            let answer = format!(
                "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    url
}

fn list(items: &[Value]) -> Value {
    json!({"items": items})
}

#[tokio::test]
async fn long_lists_are_copied_and_what_cannot_be_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let cp = start(dir.path(), "new", &[]).await;
    let secrets: Vec<Value> = (0..1100)
        .map(|n| json!({"type": "Secret", "mesh": "m", "name": format!("s-{n}"), "data": "eA=="}))
        .collect();
    let from_file = json!({
        "enabledBackend": "ca",
        "backends": [{
            "name": "ca",
            "type": "provided",
            "conf": {"cert": {"file": "/c"}, "key": {"file": "/k"}},
        }],
    });
    let service = json!({
        "type": "MeshExternalService",
        "mesh": "m",
        "name": "db",
        "status": {"vip": {"ip": "242.253.137.206"}},
        "spec": {
            "match": {"port": 1, "protocol": "tcp"},
            "endpoints": [{"address": "192.0.2.1", "port": 1}],
        },
    });
    let transparent = json!({
        "type": "Dataplane",
        "mesh": "m",
        "name": "web",
        "networking": {
            "address": "192.0.2.2",
            "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}],
            "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
        },
    });
    let listener = json!({
        "address": {"socketAddress": {"address": "240.0.0.77", "portValue": 80}},
        "bindToPort": false,
        "trafficDirection": "OUTBOUND",
        "metadata": {"filterMetadata": {"io.kuma.tags": {"kuma.io/service": "web"}}},
    });
    let bodies = [
        ("/", json!({"instanceId": "kuma", "clusterId": "the-id"})),
        (
            "/config",
            json!({
                "mode": "zone",
                "multizone": {"zone": {"name": "default"}},
                "dnsServer": {"domain": "other"},
            }),
        ),
        (
            "/_resources",
            json!({
                "resources": [{"name": "MeshUnknown", "path": "meshunknowns", "scope": "Mesh"}],
            }),
        ),
        (
            "/meshes",
            list(&[json!({"type": "Mesh", "name": "m", "mtls": from_file})]),
        ),
        ("/global-secrets", list(&[])),
        ("/meshes/m/secrets", list(&secrets)),
        ("/meshes/m/meshunknowns", list(&[json!({"name": "a"})])),
        (
            "/meshes/m/meshexternalservices",
            list(std::slice::from_ref(&service)),
        ),
        (
            "/meshes/m/meshtimeouts",
            list(&[json!({"type": "MeshTimeout", "mesh": "m", "name": "bad", "spec": {"to": 1}})]),
        ),
        ("/meshes/m/dataplanes", list(&[transparent])),
        (
            "/meshes/m/dataplanes/web/_config",
            json!({
                "xds": {"type.googleapis.com/envoy.config.listener.v3.Listener": {"l": listener}},
            }),
        ),
    ];
    let from = replay(
        bodies
            .into_iter()
            .map(|(path, body)| (path.to_owned(), body))
            .collect(),
    )
    .await;
    let report = migrate(&from, &cp, &["--dry-run"]).await;
    for (part, text) in [
        ("invalid", "MeshUnknown"),
        ("invalid", "files of the control plane"),
        ("invalid", "bad"),
        ("differences", "dnsServer.domain"),
    ] {
        assert!(
            report[part].to_string().contains(text),
            "{text}: {report:#}"
        );
    }
    assert!(
        refusal(&from, &cp, &["--keep-extra"])
            .await
            .contains("--skip-invalid")
    );

    // This service has the address that the source's brings along, and the next one must get
    // neither.
    let own = |name: &str| {
        json!({
            "type": "MeshExternalService",
            "mesh": "default",
            "name": name,
            "spec": service["spec"],
        })
    };
    cp.api.apply(&own("before")).await.unwrap();
    shows(&cp, "/meshes/default/meshexternalservices/before", |s| {
        s["status"]["vip"]["ip"] == "242.253.137.206"
    })
    .await
    .unwrap();
    migrate(&from, &cp, &["--keep-extra", "--skip-invalid"]).await;
    shows(&cp, "/meshes/default/meshexternalservices/before", |s| {
        s["status"]["vip"]["ip"] == "242.100.185.134"
    })
    .await
    .unwrap();
    assert_eq!(
        get(&cp, "/meshes/m/meshexternalservices/db").await["status"]["vip"]["ip"],
        "242.253.137.206"
    );
    assert_eq!(
        (
            &get(&cp, "/meshes/m/secrets").await["total"],
            &get(&cp, "/").await["clusterId"]
        ),
        (&json!(1100), &json!("the-id"))
    );
    let backup = dir.path().join("backup");
    ctl_ok(
        Some(&cp),
        &["cluster", "snapshot", "save", backup.to_str().unwrap()],
    )
    .await;
    assert!(
        String::from_utf8_lossy(&fs::read(backup).unwrap()).contains("240.0.0.77"),
        "the legacy virtual IP is not stored"
    );
}

/// A Kuma with one mesh that has no mTLS, and a TLS server that it does not verify.
async fn replay_plain_kuma(mesh: &str, global_secrets: Value) -> String {
    let created = "2020-01-01T00:00:00Z";
    let external = json!({
        "type": "ExternalService",
        "mesh": mesh,
        "name": "pay",
        "tags": {"kuma.io/service": "pay"},
        "networking": {"address": "pay.example.test:443", "tls": {"enabled": true}},
    });
    let bodies = [
        ("/".to_owned(), json!({"instanceId": "kuma"})),
        ("/config".to_owned(), json!({"mode": "zone"})),
        (
            "/meshes".to_owned(),
            list(&[json!({"type": "Mesh", "name": mesh, "creationTime": created})]),
        ),
        ("/global-secrets".to_owned(), global_secrets),
        (format!("/meshes/{mesh}/secrets"), list(&[])),
        (format!("/meshes/{mesh}/meshtrafficpermissions"), list(&[])),
        (
            format!("/meshes/{mesh}/external-services"),
            list(&[external]),
        ),
    ];
    replay(bodies.into()).await
}

/// Also returns its GlobalSecrets, because every Kuma has some of the same names.
async fn installed_target(dir: &Path) -> (Node, Value) {
    let cp = Node::start(dir, &[INSTALLED_MESH], &[]).await.unwrap();
    let secrets = get(&cp, "/global-secrets").await;
    (cp, secrets)
}

#[tokio::test]
async fn a_mesh_of_kuma_keeps_its_behaviour_and_gets_nothing_of_the_targets_mesh() {
    let dir = tempfile::tempdir().unwrap();
    let (cp, secrets) = installed_target(dir.path()).await;
    let permission = "/meshes/default/meshtrafficpermissions/allow-mesh";
    shows(&cp, permission, |it| it["spec"].is_object())
        .await
        .unwrap();
    let from = replay_plain_kuma("default", secrets).await;

    let report = migrate(&from, &cp, &[]).await;

    assert_eq!(cp.api.get(permission).await.unwrap().status, 404);
    let mesh = get(&cp, "/meshes/default").await;
    assert_eq!(mesh["labels"], json!({"ikada.io/defaults": "kuma"}));
    let service = get(&cp, "/meshes/default/external-services/pay").await;
    assert_eq!(service["labels"]["ikada.io/tls-verification"], "skip");
    for named in ["tls-verification", "apiServer.authn.anonymousAccess"] {
        assert!(
            report["differences"].to_string().contains(named),
            "{report}"
        );
    }
    assert_eq!(changes(&migrate(&from, &cp, &[]).await), 0);
}

#[tokio::test]
async fn only_what_somebody_has_written_on_the_target_needs_a_decision() {
    let dir = tempfile::tempdir().unwrap();
    let (cp, secrets) = installed_target(dir.path()).await;
    let from = replay_plain_kuma("other", secrets).await;

    migrate(&from, &cp, &[]).await;
    cp.api.apply(&resources::permission("Deny")).await.unwrap();

    assert!(refusal(&from, &cp, &[]).await.contains("--prune"));
}

#[tokio::test]
async fn host_names_keep_their_virtual_ips() {
    let dir = tempfile::tempdir().unwrap();
    let cp = start(dir.path(), "new", &[]).await;
    let tags = json!({"kuma.io/service": "pay"});
    let transparent = json!({
        "type": "Dataplane",
        "mesh": "m",
        "name": "web",
        "networking": {
            "address": "192.0.2.2",
            "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}],
            "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
        },
    });
    let external = json!({
        "type": "ExternalService",
        "mesh": "m",
        "name": "pay",
        "tags": tags,
        "networking": {"address": "pay.example.test:80"},
    });
    let alias = json!({
        "type": "VirtualOutbound",
        "mesh": "m",
        "name": "alias",
        "selectors": [{"match": tags}],
        "conf": {
            "host": "{{.service}}.test",
            "port": "80",
            "parameters": [{"name": "service", "tagKey": "kuma.io/service"}],
        },
    });
    let addresses = [
        ("pay.mesh", "240.0.0.71"),
        ("pay.example.test", "240.0.0.72"),
        ("pay.test", "240.0.0.73"),
    ];
    let body = json!({"records": addresses.map(|(name, ip)| json!({"name": name, "ips": [ip]}))})
        .to_string();
    let route =
        json!({"match": {"path": "/dns"}, "directResponse": {"body": {"inlineString": body}}});
    let mut listeners = json!({
        "dns": {
            "filterChains": [{
                "filters": [{
                    "typedConfig": {"routeConfig": {"virtualHosts": [{"routes": [route]}]}},
                }],
            }],
        },
    });
    for (_, ip) in addresses {
        listeners[ip] = json!({
            "address": {"socketAddress": {"address": ip, "portValue": 80}},
            "bindToPort": false,
            "trafficDirection": "OUTBOUND",
            "metadata": {"filterMetadata": {"io.kuma.tags": tags}},
        });
    }
    let bodies = [
        ("/", json!({"instanceId": "kuma"})),
        ("/config", json!({"mode": "zone"})),
        ("/meshes", list(&[json!({"type": "Mesh", "name": "m"})])),
        ("/global-secrets", list(&[])),
        ("/meshes/m/secrets", list(&[])),
        ("/meshes/m/external-services", list(&[external])),
        ("/meshes/m/virtual-outbounds", list(&[alias])),
        ("/meshes/m/dataplanes", list(&[transparent])),
        (
            "/meshes/m/dataplanes/web/_config",
            json!({"xds": {"type.googleapis.com/envoy.config.listener.v3.Listener": listeners}}),
        ),
    ];
    let from = replay(
        bodies
            .into_iter()
            .map(|(path, body)| (path.to_owned(), body))
            .collect(),
    )
    .await;
    migrate(&from, &cp, &["--keep-extra"]).await;
    let has_all = |why: &Value| {
        addresses
            .iter()
            .all(|(_, ip)| why.to_string().contains(&format!("{ip}:80")))
    };
    shows(&cp, "/meshes/m/_why?client=web&service=pay", has_all)
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "needs shared"]
async fn the_recorded_kuma_is_copied_and_answers_the_same() {
    let dir = tempfile::tempdir().unwrap();
    let recorded = ikada_testkit::shared("live").join("01-defaults/rest");
    let mut bodies = BTreeMap::new();
    for file in fs::read_dir(recorded).unwrap() {
        let recording = Recording::read(&file.unwrap().path()).unwrap();
        if let (true, Ok(body)) = (
            recording.method == "GET" && recording.status == 200,
            serde_json::from_str::<Value>(&recording.body),
        ) {
            bodies.insert(recording.path, body);
        }
    }
    // The recording has one Dataplane by name, no list of GlobalSecrets, and masks the data of
    // Secrets.
    bodies.insert(
        "/meshes/default/dataplanes".to_owned(),
        list(&[bodies["/meshes/default/dataplanes/cli"].clone()]),
    );
    bodies.insert("/globalsecrets".to_owned(), list(&[]));
    let ca = ikada_pki::identity_ca("default", SystemTime::now()).unwrap();
    let secrets = bodies.get_mut("/meshes/default/secrets").unwrap()["items"]
        .as_array_mut()
        .unwrap();
    for (secret, pem) in secrets.iter_mut().zip([
        ikada_pki::token::generate_signing_key().unwrap(),
        ca.cert_pem,
        ca.key_pem,
    ]) {
        secret["data"] = STANDARD.encode(pem).into();
    }
    let from = replay(bodies.clone()).await;
    let cp = start(dir.path(), "new", &[]).await;

    let report = migrate(&from, &cp, &["--keep-extra"]).await;
    let subjects: Vec<&Value> = report["differences"]
        .as_array()
        .unwrap()
        .iter()
        .map(|difference| &difference["subjects"][0])
        .collect();
    let expected = [
        "apiServer.authn.anonymousAccess",
        "access.type",
        "apiServer.http.interface",
        "diagnostics.publicMetrics",
        "general.tlsCertFile",
    ];
    assert_eq!(subjects, expected, "{report:#}");
    bodies.get_mut("/meshes").unwrap()["items"][0]["labels"]["ikada.io/defaults"] = "kuma".into();
    for path in ["meshes", "hostnamegenerators"]
        .map(|kind| format!("/{kind}"))
        .into_iter()
        .chain(
            [
                "secrets",
                "dataplanes",
                "meshtimeouts",
                "meshretries",
                "meshcircuitbreakers",
                "meshtrafficpermissions",
            ]
            .map(|kind| format!("/meshes/default/{kind}")),
        )
    {
        let without_times = |list: &Value| {
            let mut items = list["items"].as_array().unwrap().clone();
            items.iter_mut().for_each(|item| {
                item.as_object_mut()
                    .unwrap()
                    .retain(|field, _| !field.ends_with("Time"))
            });
            items
        };
        assert_eq!(
            without_times(&get(&cp, &path).await),
            without_times(&bodies[&path]),
            "{path}"
        );
    }
    for service in bodies["/meshes/default/meshservices"]["items"]
        .as_array()
        .unwrap()
    {
        let path = format!(
            "/meshes/default/meshservices/{}",
            service["name"].as_str().unwrap()
        );
        assert_eq!(
            get(&cp, &path).await["status"]["vips"],
            service["status"]["vips"]
        );
    }
    let again = migrate(&from, &cp, &["--keep-extra"]).await;
    assert_eq!(again["replaced"], json!([]), "{again:#}");
}
