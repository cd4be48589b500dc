//! Traffic through zone ingresses and egresses.

use ikada_harness::{
    Global, WAIT_LIMIT, Zone, answers,
    apps::{self, App},
    envoy, free_port,
    resources::{ADDRESS, dataplane, mesh, outbound, permission},
    shows,
    stock::{Features, StockEnvoy},
    wait_until,
};
use ikada_pki::Ca;
use nix::sys::signal::Signal;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::net::{TcpListener, TcpStream};

const QUICK_DEPARTURE: [(&str, &str); 1] = [("KUMA_XDS_DATAPLANE_DEREGISTRATION_DELAY", "100ms")];

pub fn port() -> u16 {
    free_port().unwrap()
}

fn ingress(name: &str) -> Value {
    let at = port();
    let networking = json!({
        "address": ADDRESS,
        "port": at,
        "advertisedAddress": ADDRESS,
        "advertisedPort": at,
        "admin": {"port": port()},
    });
    json!({"type": "ZoneIngress", "name": name, "networking": networking})
}

pub fn egress(name: &str) -> Value {
    json!({
        "type": "ZoneEgress",
        "name": name,
        "networking": {"address": ADDRESS, "port": port(), "admin": {"port": port()}},
    })
}

pub fn in_mesh(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

/// A proxy without a launcher, so that a signal reaches Envoy itself.
pub async fn bare(zone: &Zone, envoy: &Path, resource: &Value, token: &str) -> StockEnvoy {
    StockEnvoy::start(
        &zone.cp,
        envoy,
        &zone.dir.join(resource["name"].as_str().unwrap()),
        resource,
        token.trim(),
        Features::Delta,
    )
    .await
    .unwrap()
}

pub async fn own_token(zone: &Zone, of: &str, scope: &str) -> String {
    zone.cp
        .api
        .request(
            "POST",
            "/tokens/zone",
            Some(&json!({"zone": of, "scope": [scope], "validFor": "1h"})),
        )
        .await
        .unwrap()
        .text
}

/// Waits until a statistic is above a number, while requests go to a port.
async fn counts(proxy: &StockEnvoy, statistic: &str, above: u64, out: u16) {
    let counted = || async {
        tokio::time::timeout(Duration::from_secs(2), apps::get(out, "/"))
            .await
            .ok();
        let text = proxy
            .admin(&format!("/stats?filter={statistic}"))
            .await
            .unwrap_or_default();
        text.lines()
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .any(|n| n > above)
    };
    wait_until(statistic, WAIT_LIMIT, counted).await.unwrap();
}

async fn two_zones(dir: &Path, mesh: &Value) -> (Global, Zone, Zone) {
    let global = Global::start(dir, &[]).await.unwrap();
    global.cp.api.apply(mesh).await.unwrap();
    global.cp.api.apply(&permission("Allow")).await.unwrap();
    let (east, west) =
        tokio::try_join!(global.zone(dir, "east", &[]), global.zone(dir, "west", &[])).unwrap();
    (global, east, west)
}

#[tokio::test]
#[ignore = "long"]
async fn own_zone_first_then_others_and_never_a_dead_ingress() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let (mut global, mut east, mut west) = two_zones(dir.path(), &mesh()).await;
    let near = App::start("east").await.unwrap();
    let far = App::start("west").await.unwrap();
    let web = port();
    let to_west = port();
    let to_any = port();
    let named = json!({"kuma.io/display-name": "web"});
    let everywhere = json!({
        "selector": {"meshService": {"matchLabels": named}},
        "ports": [{"port": web, "appProtocol": "http"}],
    });
    global
        .cp
        .api
        .apply(&in_mesh("MeshMultiZoneService", "web", everywhere))
        .await
        .unwrap();
    let quick = json!({
        "to": [{
            "targetRef": {"kind": "MeshService", "labels": named},
            "default": {"connectionTimeout": "1s"},
        }],
    });
    global
        .cp
        .api
        .apply(&in_mesh("MeshTimeout", "quick", quick))
        .await
        .unwrap();

    let _far = west
        .sidecar(&envoy, &dataplane("web", web, far.port, &[]).unwrap())
        .await
        .unwrap();
    let _steady = west.ingress(&global, &envoy, "steady").await.unwrap();
    let mut doomed = bare(
        &west,
        &envoy,
        &ingress("doomed"),
        &global.token("west", "ingress").await.unwrap(),
    )
    .await;
    let outbounds = [
        outbound(to_west, "west", "web", web),
        json!({
            "port": to_any,
            "backendRef": {"kind": "MeshMultiZoneService", "labels": named, "port": web},
        }),
    ];
    let token = async |name| east.cp.api.dataplane_token("default", name).await.unwrap();
    let client = bare(
        &east,
        &envoy,
        &dataplane("cli", port(), near.port, &outbounds).unwrap(),
        &token("cli").await,
    )
    .await;
    answers(to_west, 5, |a| a.app == "west").await.unwrap();
    answers(to_any, 5, |a| a.app == "west").await.unwrap();
    let has_name = |s: &Value| {
        s["status"]["addresses"][0]["hostname"] == "web.svc.west.mesh.local"
            && s["status"]["vips"][0]["ip"].is_string()
    };
    shows(&east.cp, "/meshes/default/meshservices", |all| {
        all["items"].as_array().unwrap().iter().any(has_name)
    })
    .await
    .unwrap();

    let mut local = dataplane("web", web, near.port, &[]).unwrap();
    local["networking"]["address"] = "127.0.0.3".into();
    let mut local = bare(&east, &envoy, &local, &token("web").await).await;
    answers(to_any, 20, |a| a.app == "east").await.unwrap();
    counts(&doomed, "west_msvc.*upstream_cx_active", 0, to_west).await;

    // No control plane is left to tell the client anything.

    [&mut global.cp, &mut west.cp, &mut east.cp]
        .into_iter()
        .for_each(|cp| cp.process.kill());
    local.process.kill();
    answers(to_any, 20, |a| a.app == "west").await.unwrap();
    doomed.process.signal(Signal::SIGSTOP).unwrap();
    counts(&client, "west_msvc.*ejections_active", 0, to_west).await;
    answers(to_west, 20, |a| a.app == "west").await.unwrap();
    doomed.process.kill();
}

#[tokio::test]
async fn services_by_tags_cross_zones_with_and_without_an_egress() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let mut mesh = mesh();
    mesh["meshServices"]["mode"] = "Disabled".into();
    let (global, east, west) = two_zones(dir.path(), &mesh).await;
    let v1 = App::start("v1").await.unwrap();
    let v2 = App::start("v2").await.unwrap();
    let to_web = port();
    let to_outside = port();
    let mut web = dataplane("web", port(), v1.port, &[]).unwrap();
    let mut second =
        dataplane("web", port(), v2.port, &[]).unwrap()["networking"]["inbound"][0].take();
    second["tags"]["version"] = "v2".into();
    web["networking"]["inbound"]
        .as_array_mut()
        .unwrap()
        .push(second);
    let _web = west.sidecar(&envoy, &web).await.unwrap();
    let _ingress = west.ingress(&global, &envoy, "in").await.unwrap();
    let outbounds = [(to_web, "web"), (to_outside, "outside")]
        .map(|(port, service)| json!({"port": port, "tags": {"kuma.io/service": service}}));
    let to_bound = port();
    let outbounds = [
        &outbounds[..],
        &[json!({
            "port": to_bound,
            "backendRef": {"kind": "MeshExternalService", "name": "bound"},
        })],
    ]
    .concat();
    let _client = east
        .sidecar(
            &envoy,
            &dataplane("cli", port(), v1.port, &outbounds).unwrap(),
        )
        .await
        .unwrap();
    answers(to_web, 5, |a| a.status == 200).await.unwrap();
    // The ingress picks an instance per connection, and the client's only worker renews its
    // connection.
    answers(to_web, 1, |a| a.app == "v1").await.unwrap();
    answers(to_web, 1, |a| a.app == "v2").await.unwrap();

    let subset = json!({
        "backendRefs": [{"kind": "MeshServiceSubset", "name": "web", "tags": {"version": "v2"}}],
        "filters": [{
            "type": "RequestHeaderModifier",
            "requestHeaderModifier": {"set": [{"name": "routed", "value": "1"}]},
        }],
    });
    let rules =
        json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": subset}]);
    let route =
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": rules}]});
    global
        .cp
        .api
        .apply(&in_mesh("MeshHTTPRoute", "v2", route))
        .await
        .unwrap();
    answers(to_web, 10, |a| a.app == "v2" && a.body.contains("routed"))
        .await
        .unwrap();

    mesh["routing"] = json!({"zoneEgress": true});
    global.cp.api.apply(&mesh).await.unwrap();
    answers(to_web, 1, |a| a.status == 503).await.unwrap();
    let _egress = east.egress(&global, &envoy, "out").await.unwrap();
    answers(to_web, 10, |a| a.app == "v2").await.unwrap();

    // Only the egress of west may call this service, although that of east could reach it.
    let endpoints = json!([{"address": "127.0.0.1", "port": v2.port}]);
    let mut bound = in_mesh(
        "MeshExternalService",
        "bound",
        json!({"match": {"port": 80, "protocol": "http"}, "endpoints": endpoints}),
    );
    bound["labels"] = json!({"kuma.io/zone": "west"});
    global.cp.api.apply(&bound).await.unwrap();
    answers(to_bound, 5, |a| a.status == 503).await.unwrap();
    let _far_egress = west.egress(&global, &envoy, "out").await.unwrap();
    answers(to_bound, 5, |a| a.app == "v2").await.unwrap();

    // Through the egress of east, the ingress of west, and its egress.
    let outside = json!({
        "type": "ExternalService",
        "mesh": "default",
        "name": "outside",
        "networking": {"address": format!("127.0.0.1:{}", v1.port)},
        "tags": {"kuma.io/service": "outside", "kuma.io/protocol": "http", "kuma.io/zone": "west"},
    });
    global.cp.api.apply(&outside).await.unwrap();
    answers(to_outside, 5, |a| a.app == "v1").await.unwrap();
    for (kind, conf, status) in [
        (
            "MeshRateLimit",
            json!({"local": {"http": {"requestRate": {"num": 1, "interval": "100s"}}}}),
            429,
        ),
        (
            "MeshFaultInjection",
            json!({"http": [{"abort": {"httpStatus": 418, "percentage": 100}}]}),
            418,
        ),
        ("MeshTrafficPermission", json!({"action": "Deny"}), 403),
    ] {
        let spec = json!({
            "targetRef": {"kind": "MeshService", "name": "outside"},
            "from": [{"targetRef": {"kind": "Mesh"}, "default": conf}],
        });
        global
            .cp
            .api
            .apply(&in_mesh(kind, "outside", spec))
            .await
            .unwrap();
        answers(to_outside, 3, |a| a.status == status)
            .await
            .unwrap();
    }
    answers(to_web, 3, |a| a.app == "v2").await.unwrap();
}

/// Puts TLS for the name `localhost` in front of a port. Gives the new port and the CA.
pub async fn behind_tls(
    app: u16,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> (u16, String) {
    let ca = ikada_pki::server_ca("outside", SystemTime::now()).unwrap();
    let own = Ca::from_pair(&ca)
        .unwrap()
        .server_certificate(
            &["localhost".to_owned()],
            &[],
            Duration::from_secs(3600),
            SystemTime::now(),
        )
        .unwrap();
    let chain = CertificateDer::from_pem_slice(own.cert_pem.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(own.key_pem.as_bytes()).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(
        rustls::crypto::aws_lc_rs::default_provider().into(),
    )
    .with_protocol_versions(versions)
    .unwrap()
    .with_no_client_auth()
    .with_single_cert(vec![chain], key)
    .unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let handshake = acceptor.accept(stream);
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(
                    &mut handshake.await?,
                    &mut TcpStream::connect(("127.0.0.1", app)).await?,
                )
                .await
            });
        }
    });
    (port, ca.cert_pem)
}

#[tokio::test]
async fn an_egress_calls_a_mesh_external_service() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let mut mesh = mesh();
    let zone = Zone::start(dir.path(), "east", &[]).await.unwrap();
    let apply = async |resource: &Value| zone.cp.api.apply(resource).await.unwrap();
    mesh["mtls"]["backends"][0]["dpCert"] = json!({"rotation": {"expiration": "5s"}});
    apply(&mesh).await;
    let app = App::start("outside").await.unwrap();
    let out = port();
    let (server, ca) = behind_tls(app.port, rustls::ALL_VERSIONS).await;
    let service = |verification: Value| {
        let spec = json!({
            "match": {"port": 80, "protocol": "http"},
            "endpoints": [{"address": "localhost", "port": server}],
            "tls": {"enabled": true, "version": {"min": "TLS13"}, "verification": verification},
        });
        in_mesh("MeshExternalService", "outside", spec)
    };
    let egress = bare(
        &zone,
        &envoy,
        &egress("out"),
        &own_token(&zone, "east", "egress").await,
    )
    .await;
    let outbound = json!({
        "port": out,
        "backendRef": {"kind": "MeshExternalService", "name": "outside", "port": 80},
    });
    let _client = zone
        .sidecar(
            &envoy,
            &dataplane("cli", port(), app.port, &[outbound]).unwrap(),
        )
        .await
        .unwrap();
    let damaged = json!({"inlineString": ca.replacen("MII", "AII", 1)});
    let ca = json!({"inlineString": ca});
    let other = ikada_pki::identity_ca("client", SystemTime::now()).unwrap();
    let own = Ca::from_pair(&other)
        .unwrap()
        .admin_client_certificate()
        .unwrap();
    let with_key = |key: &str| {
        json!({
            "caCert": ca,
            "clientCert": {"inlineString": own.cert_pem},
            "clientKey": {"inlineString": key},
        })
    };
    for (verification, status) in [
        (json!({"caCert": ca}), 200),
        (json!({"caCert": ca, "serverName": "other.example"}), 503),
        (
            json!({"caCert": ca, "serverName": "other.example", "mode": "SkipSAN"}),
            200,
        ),
        (json!({"caCert": {"secret": "missing"}}), 503),
        // An Envoy that rejected its clusters would go on with the last ones, and answer 200.
        (with_key(&own.key_pem), 200),
        (
            json!({
                "caCert": ca,
                "clientCert": {"inlineString": other.cert_pem},
                "clientKey": {"inlineString": other.key_pem},
            }),
            503,
        ),
        (with_key(&own.key_pem), 200),
        (json!({"caCert": damaged}), 503),
        (json!({"mode": "SkipCA"}), 200),
    ] {
        apply(&service(verification)).await;
        answers(out, 2, |a| a.status == status).await.unwrap();
    }
    let mut unfit = service(with_key(&other.key_pem));
    unfit["name"] = "unfit".into();
    apply(&unfit).await;
    wait_until("the log says why", WAIT_LIMIT, || async {
        zone.cp
            .process
            .output()
            .contains("clientKey: is not the key")
    })
    .await
    .unwrap();
    apply(&service(with_key(&other.key_pem))).await;
    answers(out, 2, |a| a.status == 503).await.unwrap();
    apply(&service(with_key(&own.key_pem))).await;
    answers(out, 2, |a| a.status == 200).await.unwrap();
    let check = json!({
        "to": [{
            "targetRef": {"kind": "MeshExternalService", "name": "outside"},
            "default": {"http": {"path": "/health"}},
        }],
    });
    apply(&in_mesh("MeshHealthCheck", "outside", check)).await;
    counts(&egress, "health_check.success", 0, out).await;
    // Its certificate is renewed.
    counts(&egress, "identity_cert.*update_success", 1, out).await;
    mesh["routing"] = json!({"defaultForbidMeshExternalServiceAccess": true});
    apply(&mesh).await;
    answers(out, 2, |a| a.status == 403).await.unwrap();
}

#[tokio::test]
async fn an_ingress_needs_its_token_and_leaves_with_its_stream() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let zone = Zone::start(dir.path(), "east", &QUICK_DEPARTURE)
        .await
        .unwrap();
    let own = ingress("in");
    let mut foreign = ingress("in");
    let token = own_token(&zone, "east", "ingress").await;
    foreign["zone"] = "west".into();
    let is_gone = || async { zone.cp.api.get("/zoneingresses/in").await.unwrap().status == 404 };
    for (resource, token, reason) in [
        (
            &own,
            &own_token(&zone, "east", "egress").await,
            "out of token's scope",
        ),
        (
            &own,
            &own_token(&zone, "west", "ingress").await,
            "is different than in token",
        ),
        (&foreign, &token, "belongs to another zone"),
    ] {
        let refused = bare(&zone, &envoy, resource, token).await;
        wait_until(reason, WAIT_LIMIT, || async {
            refused
                .process
                .output()
                .replace("%20", " ")
                .contains(reason)
        })
        .await
        .unwrap();
        assert!(is_gone().await);
    }
    let mut proxy = bare(&zone, &envoy, &own, &token).await;
    let is_connected =
        |o: &Value| o["zoneIngressInsight"]["subscriptions"][0]["connectTime"].is_string();
    shows(&zone.cp, "/zoneingresses/in/_overview", is_connected)
        .await
        .unwrap();
    let address = format!("{ADDRESS}:{}", own["networking"]["port"]);
    wait_until("it listens without any service", WAIT_LIMIT, || async {
        TcpStream::connect(&address).await.is_ok()
    })
    .await
    .unwrap();
    proxy.process.kill();
    wait_until("it is deregistered", WAIT_LIMIT, is_gone)
        .await
        .unwrap();
}
