//! Traffic through real sidecars.

use ikada_harness::{
    Node, Sidecar,
    apps::{self, App},
    envoy, free_port,
    stock::{Features, StockEnvoy},
    wait_until,
};
use nix::sys::signal::Signal;
use rustls::{
    DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

pub const LIMIT: Duration = Duration::from_secs(60);

pub fn mesh(name: &str) -> Value {
    let mut mesh = ikada_harness::resources::mesh();
    mesh["name"] = name.into();
    mesh
}
pub fn permission(action: &str) -> Value {
    json!({
        "type": "MeshTrafficPermission",
        "mesh": "default",
        "name": "all",
        "spec": {
            "targetRef": {"kind": "Mesh"},
            "from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": action}}],
        },
    })
}
pub fn dataplane(name: &str, port: u16, app: u16) -> Value {
    json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "networking": {
            "address": "127.0.0.1",
            "inbound": [{
                "port": port,
                "servicePort": app,
                "serviceAddress": "127.0.0.1",
                "tags": {"kuma.io/service": name, "kuma.io/protocol": "http"},
            }],
        },
    })
}
pub fn with_outbound(mut dataplane: Value, local: u16, service: &str, port: u16) -> Value {
    dataplane["networking"]["outbound"] = json!([{
        "port": local,
        "backendRef": {"kind": "MeshService", "name": service, "port": port},
    }]);
    dataplane
}

/// Takes any server certificate and remembers it.
#[derive(Debug, Default)]
struct Remember(Mutex<Option<Vec<u8>>>);

impl ServerCertVerifier for Remember {
    fn verify_server_cert(
        &self,
        end: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        *self.0.lock().unwrap() = Some(end.to_vec());
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![
            SignatureScheme::ECDSA_NISTP256_SHA256,
            SignatureScheme::RSA_PSS_SHA256,
            SignatureScheme::RSA_PKCS1_SHA256,
        ]
    }
}

/// The certificate that a TLS server shows.
pub async fn peer_certificate(port: u16) -> ikada_pki::CertInfo {
    certificate_for(port, rustls::ALL_VERSIONS)
        .await
        .expect("a certificate")
}

/// The same for a client that speaks these versions of TLS; `None` when the server does not.
pub async fn certificate_for(
    port: u16,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> Option<ikada_pki::CertInfo> {
    let remember = Arc::new(Remember::default());
    let builder = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::aws_lc_rs::default_provider().into(),
    )
    .with_protocol_versions(versions)
    .unwrap();
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(remember.clone())
        .with_no_client_auth();
    config.alpn_protocols = vec![b"kuma".to_vec()];
    let stream = tokio::net::TcpStream::connect(("127.0.0.1", port))
        .await
        .unwrap();
    // Without a client certificate the server ends the connection, after it has shown its own.
    tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect("server".try_into().unwrap(), stream)
        .await
        .ok();
    let der = remember.0.lock().unwrap().clone()?;
    Some(ikada_pki::parse_certificate(&der).unwrap())
}

fn names(dump: &Value, section: &str, kind: &str) -> Vec<String> {
    let configs = dump["configs"].as_array().unwrap();
    let section = configs
        .iter()
        .find(|c| c["@type"].as_str().unwrap().ends_with(section))
        .unwrap_or(&Value::Null);
    let mut all: Vec<String> = section[kind]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|c| {
            c["cluster"]["name"]
                .as_str()
                .or(c["name"].as_str())
                .or(c["active_state"]["listener"]["name"].as_str())
        })
        .map(str::to_owned)
        .collect();
    all.sort();
    all
}

/// A request fails, and the server's Envoy counts a denial: its client sees a denied connection as
/// it sees any outage.
async fn is_denied(port: u16, server: &StockEnvoy) -> bool {
    let denials = async || -> u64 {
        let stats = server.admin("/stats?filter=rbac").await.unwrap();
        stats
            .lines()
            .filter_map(|line| line.split_once("rbac.denied: ")?.1.parse::<u64>().ok())
            .sum()
    };
    let before = denials().await;
    apps::get(port, "/")
        .await
        .is_ok_and(|a| a.status == 403 || a.status == 503)
        && denials().await > before
}

async fn two_stock_sidecars(dir: &Path, envoy: &Path, features: Features) {
    let mut cp = Node::start(dir, &[], &[]).await.unwrap();
    cp.api.apply(&mesh("default")).await.unwrap();
    cp.api.apply(&permission("Allow")).await.unwrap();
    let app = App::start("web").await.unwrap();
    let own = App::start("cli").await.unwrap();
    let web_port = free_port().unwrap();
    let cli_port = free_port().unwrap();
    let out = free_port().unwrap();
    let web_dp = dataplane("web", web_port, app.port);
    let cli_dp = with_outbound(dataplane("cli", cli_port, own.port), out, "web", web_port);
    let token = cp.api.dataplane_token("default", "web").await.unwrap();
    let web = StockEnvoy::start(&cp, envoy, &dir.join("web"), &web_dp, &token, features)
        .await
        .unwrap();
    let token = cp.api.dataplane_token("default", "cli").await.unwrap();
    let mut cli = StockEnvoy::start(&cp, envoy, &dir.join("cli"), &cli_dp, &token, features)
        .await
        .unwrap();

    let through = wait_until("a request through the mesh", LIMIT, || async {
        apps::get(out, "/hello")
            .await
            .is_ok_and(|a| a.status == 200 && a.app == "web")
    })
    .await;
    assert!(
        through.is_ok(),
        "{through:?}\n{}\n{}\n{}",
        cp.process.output(),
        web.process.output(),
        cli.process.output()
    );
    let answer = apps::get(out, "/hello").await.unwrap();
    assert!(
        answer.body.contains("x-forwarded-client-cert: ")
            && answer.body.contains("URI=spiffe://default/cli"),
        "the server sees the client's identity: {}",
        answer.body
    );
    assert_eq!(
        peer_certificate(web_port).await.uris[..2],
        [
            "spiffe://default/web".to_owned(),
            "kuma://kuma.io/protocol/http".to_owned()
        ]
    );

    // Names and filters of the contract.
    let dump = web.config_dump().await.unwrap();
    let inbound = format!("inbound:127.0.0.1:{web_port}");
    assert_eq!(
        names(&dump, "ListenersConfigDump", "dynamic_listeners"),
        std::slice::from_ref(&inbound)
    );
    assert!(
        names(&dump, "ClustersConfigDump", "dynamic_active_clusters")
            .contains(&format!("localhost:{}", app.port))
    );
    let text = dump.to_string();
    for filter in [
        "envoy.filters.network.rbac",
        "envoy.filters.network.http_connection_manager",
        "envoy.filters.http.router",
    ] {
        assert!(text.contains(filter), "{filter}");
    }
    let dump = cli.config_dump().await.unwrap();
    let outbound = format!("outbound:127.0.0.1:{out}");
    assert!(names(&dump, "ListenersConfigDump", "dynamic_listeners").contains(&outbound));
    assert!(
        names(&dump, "ClustersConfigDump", "dynamic_active_clusters")
            .contains(&format!("default_web__default_msvc_{web_port}"))
    );
    let secrets = names(&dump, "SecretsConfigDump", "dynamic_active_secrets");
    assert_eq!(
        secrets,
        ["identity_cert:secret:default", "mesh_ca:secret:default"]
    );
    assert!(
        !dump.to_string().contains("error_state"),
        "nothing was rejected"
    );

    // The insight tells it all.
    let seen = wait_until("insight", LIMIT, || async {
        let Ok(i) = cp
            .api
            .get("/meshes/default/dataplanes/cli/_overview")
            .await
            .unwrap()
            .json()
        else {
            return false;
        };
        let sub = &i["dataplaneInsight"]["subscriptions"][0];
        i["dataplaneInsight"]["mTLS"]["issuedBackend"] == "ca-1"
            && sub["status"]["total"]["responsesAcknowledged"].is_string()
            && sub["disconnectTime"].is_null()
    })
    .await;
    assert!(
        seen.is_ok(),
        "{}",
        cp.api
            .get("/meshes/default/dataplanes/cli/_overview")
            .await
            .unwrap()
            .text
    );

    // A policy acts, and acts back.
    cp.api.apply(&permission("Deny")).await.unwrap();
    wait_until("denied", LIMIT, || is_denied(out, &web))
        .await
        .unwrap();
    let revision = cp.api.apply(&permission("Allow")).await.unwrap();
    wait_until("allowed", LIMIT, || async {
        apps::get(out, "/").await.is_ok_and(|a| a.status == 200)
    })
    .await
    .unwrap();
    assert!(cp.propagation_ms(revision).await.unwrap() < 15_000.0);

    // The control plane dies: traffic goes on. It comes back: the proxies reconnect, nothing is
    // torn down.
    cp.process.kill();
    for _ in 0..50 {
        assert_eq!(apps::get(out, "/").await.unwrap().status, 200);
    }
    cp.restart().await.unwrap();
    wait_until("reconnected", LIMIT, || async {
        cp.propagation(1).await.is_ok_and(|r| {
            r["proxies"].as_array().is_some_and(|p| p.len() == 2) && r["synced"] == true
        })
    })
    .await
    .unwrap();
    assert_eq!(apps::get(out, "/").await.unwrap().status, 200);
    cp.api.apply(&permission("Deny")).await.unwrap();
    wait_until("denied after the restart", LIMIT, || is_denied(out, &web))
        .await
        .unwrap();

    // A proxy that leaves is deregistered.
    cli.process.kill();
    wait_until("deregistered", LIMIT, || async {
        cp.api
            .get("/meshes/default/dataplanes/cli")
            .await
            .is_ok_and(|a| a.status == 404)
    })
    .await
    .unwrap();
    assert_eq!(
        cp.api
            .get("/meshes/default/dataplanes/web")
            .await
            .unwrap()
            .status,
        200
    );
}

#[tokio::test]
#[ignore = "long"]
async fn stock_envoys_speak_delta() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    two_stock_sidecars(dir.path(), &envoy, Features::Delta).await;
}

#[tokio::test]
async fn stock_envoys_speak_state_of_the_world() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    two_stock_sidecars(dir.path(), &envoy, Features::Sotw).await;
}

#[tokio::test]
async fn too_many_requests_are_refused_and_clients_told_apart() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    cp.api.apply(&mesh("default")).await.unwrap();
    cp.api.apply(&permission("Allow")).await.unwrap();
    let app = App::start("web").await.unwrap();
    let port = free_port().unwrap();
    let mut sidecars = Vec::new();
    let mut ports = Vec::new();
    for name in ["web", "cli", "other"] {
        let out = free_port().unwrap();
        let own = if name == "web" {
            dataplane(name, port, app.port)
        } else {
            dataplane(name, free_port().unwrap(), app.port)
        };
        let token = cp.api.dataplane_token("default", name).await.unwrap();
        let own = if name == "web" {
            own
        } else {
            with_outbound(own, out, "web", port)
        };
        sidecars.push(
            StockEnvoy::start(
                &cp,
                &envoy,
                &dir.path().join(name),
                &own,
                &token,
                Features::Delta,
            )
            .await
            .unwrap(),
        );
        ports.push(out);
    }
    let statuses = |out: u16| async move {
        let mut all = Vec::new();
        for _ in 0..6 {
            all.push(apps::get(out, "/").await.map_or(0, |a| a.status));
        }
        all
    };
    for out in &ports[1..] {
        wait_until("requests pass", LIMIT, || async {
            statuses(*out).await == [200; 6]
        })
        .await
        .unwrap();
    }
    let limit = |num: u32, status: u16| {
        json!({
            "local": {
                "http": {
                    "requestRate": {"num": num, "interval": "600s"},
                    "onRateLimit": {"status": status},
                },
            },
        })
    };
    let policy = |rules: Value| {
        json!({
            "type": "MeshRateLimit",
            "mesh": "default",
            "name": "r",
            "spec": {"targetRef": {"kind": "Dataplane"}, "rules": rules},
        })
    };
    // Everybody.
    cp.api
        .apply(&policy(json!([{"default": limit(2, 429)}])))
        .await
        .unwrap();
    wait_until("limited", LIMIT, || async {
        statuses(ports[1]).await == [429; 6]
    })
    .await
    .unwrap();
    // The server counts, whoever asks; connections that were open before are served as before until
    // they are drained.
    wait_until("everybody is limited", LIMIT, || async {
        statuses(ports[2]).await == [429; 6]
    })
    .await
    .unwrap();
    // One client.
    let one = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://default/cli"}}]);
    cp.api
        .apply(&policy(json!([{"matches": one, "default": limit(1, 423)}])))
        .await
        .unwrap();
    wait_until("one client is limited", LIMIT, || async {
        statuses(ports[1]).await == [423; 6]
    })
    .await
    .unwrap();
    wait_until("the others are not", LIMIT, || async {
        statuses(ports[2]).await == [200; 6]
    })
    .await
    .unwrap();
    assert_eq!(statuses(ports[1]).await, [423; 6]);
}

#[tokio::test]
async fn launcher_waits_drains_and_restarts() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let mut cp = Node::start(
        dir.path(),
        &[("KUMA_XDS_DATAPLANE_DEREGISTRATION_DELAY", "0s")],
        &[],
    )
    .await
    .unwrap();
    cp.api.apply(&mesh("default")).await.unwrap();
    cp.api.apply(&permission("Allow")).await.unwrap();
    let app = App::start("web").await.unwrap();
    let port = free_port().unwrap();
    let out = free_port().unwrap();
    let yaml = with_outbound(dataplane("web", port, app.port), out, "web", port).to_string();
    // The launcher starts before the control plane: it waits.
    let mut dp = {
        let token = cp.api.dataplane_token("default", "web").await.unwrap();
        cp.process.kill();
        let started =
            Sidecar::start_with_token(&[&cp], &envoy, dir.path(), "web", &yaml, &token).unwrap();
        tokio::time::sleep(Duration::from_millis(500)).await;
        started
    };
    assert!(dp.process.is_running(), "{}", dp.process.output());
    cp.restart().await.unwrap();
    let works = || async { apps::get(out, "/").await.is_ok_and(|a| a.status == 200) };
    let through = wait_until("a request through the mesh", LIMIT, works).await;
    assert!(through.is_ok(), "{through:?}\n{}", dp.process.output());

    dp.process.signal(Signal::SIGTERM).unwrap();
    let status = dp.process.wait(LIMIT).await.unwrap();
    assert!(status.success(), "{status} {}", dp.process.output());
    wait_until("deregistered", LIMIT, || async {
        cp.api
            .get("/meshes/default/dataplanes/web")
            .await
            .is_ok_and(|a| a.status == 404)
    })
    .await
    .unwrap();
    // Again in the same directory.
    let dp = Sidecar::start(&cp, &envoy, dir.path(), "default", "web", &yaml)
        .await
        .unwrap();
    let through = wait_until("a request after a restart", LIMIT, works).await;
    assert!(through.is_ok(), "{through:?}\n{}", dp.process.output());
}

#[tokio::test]
async fn a_dns_name_is_an_address() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    cp.api.apply(&mesh("default")).await.unwrap();
    cp.api.apply(&permission("Allow")).await.unwrap();
    let app = App::start("web").await.unwrap();
    let port = free_port().unwrap();
    let out = free_port().unwrap();
    let mut dp = with_outbound(dataplane("web", port, app.port), out, "web", port);
    dp["networking"]["address"] = "localhost".into();
    let token = cp.api.dataplane_token("default", "web").await.unwrap();
    let web = StockEnvoy::start(
        &cp,
        &envoy,
        &dir.path().join("web"),
        &dp,
        &token,
        Features::Delta,
    )
    .await
    .unwrap();
    let through = wait_until("a request through the mesh", LIMIT, || async {
        apps::get(out, "/")
            .await
            .is_ok_and(|a| a.status == 200 && a.app == "web")
    })
    .await;
    assert!(
        through.is_ok(),
        "{through:?}\n{}\n{}",
        cp.process.output(),
        web.process.output()
    );
}

#[tokio::test]
async fn certificates_of_a_few_seconds_are_replaced_under_traffic() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(
        dir.path(),
        &[("KUMA_METRICS_DATAPLANE_SUBSCRIPTION_LIMIT", "0")],
        &[],
    )
    .await
    .unwrap();
    let mut short = mesh("default");
    short["mtls"]["backends"][0]["dpCert"] = json!({"rotation": {"expiration": "5s"}});
    cp.api.apply(&short).await.unwrap();
    cp.api.apply(&permission("Allow")).await.unwrap();
    let app = App::start("web").await.unwrap();
    let port = free_port().unwrap();
    let out = free_port().unwrap();
    let web = with_outbound(dataplane("web", port, app.port), out, "web", port);
    let token = cp.api.dataplane_token("default", "web").await.unwrap();
    let proxy = StockEnvoy::start(
        &cp,
        &envoy,
        &dir.path().join("web"),
        &web,
        &token,
        Features::Delta,
    )
    .await
    .unwrap();
    let through = wait_until("a request through the mesh", LIMIT, || async {
        apps::get(out, "/").await.is_ok_and(|a| a.status == 200)
    })
    .await;
    assert!(through.is_ok(), "{through:?}\n{}", proxy.process.output());
    let first = peer_certificate(port).await.not_after;
    // Two lives, nothing else happens, every request succeeds.
    let end = std::time::Instant::now() + Duration::from_secs(10);
    while std::time::Instant::now() < end {
        let answer = apps::get(out, "/").await.unwrap();
        assert_eq!(
            answer.status,
            200,
            "{}\n{}",
            answer.body,
            cp.process.output()
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let last = peer_certificate(port).await.not_after;
    assert!(
        last > std::time::SystemTime::now() && last > first,
        "{first:?} {last:?}"
    );
    // Without insights, too, it can be asked what the connected proxy gets.
    assert_eq!(
        cp.api
            .get("/meshes/default/dataplane-insights")
            .await
            .unwrap()
            .json()
            .unwrap()["total"],
        0
    );
    let config = cp
        .api
        .get("/meshes/default/dataplanes/web/_config")
        .await
        .unwrap();
    assert_eq!(config.status, 200, "{}", config.text);
}
