//! Ikada's additions to Kuma's policies, on one pair of real Envoys. `why` must agree with what the
//! Envoys do.

use crate::zones::traffic::{bare, in_mesh, port};
use ikada_harness::{
    WAIT_LIMIT, Zone, answers,
    apps::App,
    ctl, ctl_ok, envoy,
    resources::{dataplane, mesh},
    wait_until,
};
use serde_json::{Value, json};
use std::{io, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

const OUTBOUNDS: [(&str, &str); 4] = [
    ("MeshService", "web"),
    ("MeshService", "chat"),
    ("MeshService", "raw"),
    ("MeshExternalService", "outside"),
];

async fn head(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await? > 0 {}
    Ok(head)
}

/// Sends a request exactly as it is written. Returns the status, which is 0 if the connection is
/// closed, and the connection.
pub(super) async fn send(port: u16, request: &str, headers: &str) -> (u16, BufReader<TcpStream>) {
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
    let _ = stream
        .write_all(format!("{request} HTTP/1.1\r\nhost: app\r\n{headers}\r\n").as_bytes())
        .await;
    let head = tokio::time::timeout(Duration::from_secs(20), head(&mut stream))
        .await
        .unwrap()
        .unwrap_or_default();
    (
        head.split(' ')
            .nth(1)
            .map_or(0, |status| status.parse().unwrap()),
        stream,
    )
}

/// Starts a server that accepts every upgrade and then echoes.
pub(super) async fn echo_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                head(&mut stream).await?;
                let response = b"HTTP/1.1 101 Switching Protocols\r\n\
                                 connection: upgrade\r\nupgrade: websocket\r\n\r\n";
                stream.write_all(response).await?;
                let (mut from, mut to) = tokio::io::split(stream);
                tokio::io::copy(&mut from, &mut to).await
            });
        }
    });
    port
}

fn permission(conf: Value) -> Value {
    in_mesh(
        "MeshTrafficPermission",
        "server",
        json!({"rules": [{"default": conf}]}),
    )
}

fn client() -> Value {
    json!({"type": "Exact", "value": "spiffe://default/cli"})
}

#[tokio::test]
async fn they_act_on_real_traffic() {
    let dir = tempfile::tempdir().unwrap();
    let mut mesh = mesh();
    let zone = Zone::start(dir.path(), "east", &[]).await.unwrap();
    let app = App::start("web").await.unwrap();
    let api = &zone.cp.api;
    mesh["skipCreatingInitialPolicies"] = json!(["*"]);
    api.apply(&mesh).await.unwrap();
    api.apply(&permission(json!({"allow": [{"spiffeID": client()}]})))
        .await
        .unwrap();
    let mut server = dataplane("server", port(), app.port, &[]).unwrap();
    let mut inbounds = Vec::new();
    for (name, app, protocol) in [
        ("web", app.port, "http"),
        ("chat", echo_server().await, "http"),
        ("raw", app.port, "tcp"),
    ] {
        let inbound = port();
        let tags = json!({"kuma.io/service": "server", "kuma.io/protocol": protocol});
        inbounds.push(json!({
            "port": inbound,
            "servicePort": app,
            "serviceAddress": "127.0.0.1",
            "tags": tags,
        }));
        let ports = json!([{"port": 80, "targetPort": inbound, "appProtocol": protocol}]);
        api.apply(&in_mesh(
            "MeshService",
            name,
            json!({"selector": {"dataplaneTags": {"kuma.io/service": "server"}}, "ports": ports}),
        ))
        .await
        .unwrap();
    }
    server["networking"]["inbound"] = inbounds.into();
    let outside = json!({
        "match": {"port": 80, "protocol": "http"},
        "endpoints": [{"address": "127.0.0.1", "port": app.port}],
        "direct": true,
    });
    api.apply(&in_mesh("MeshExternalService", "outside", outside))
        .await
        .unwrap();
    let ports @ [web, chat, raw, outside] = OUTBOUNDS.map(|_| port());
    let outbound = |(port, (kind, name))| {
        json!({
            "port": port,
            "backendRef": {"kind": kind, "name": name, "port": 80},
        })
    };
    let outbounds: Vec<Value> = ports.into_iter().zip(OUTBOUNDS).map(outbound).collect();
    let token = async |name| api.dataplane_token("default", name).await.unwrap();
    let _proxies = [
        bare(&zone, &envoy(), &server, &token("server").await).await,
        bare(
            &zone,
            &envoy(),
            &dataplane("cli", port(), app.port, &outbounds).unwrap(),
            &token("cli").await,
        )
        .await,
    ];
    for port in [web, raw, outside] {
        answers(port, 1, |answer| answer.app == "web")
            .await
            .unwrap();
    }

    let upgrade = async || {
        send(
            chat,
            "GET /",
            "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n",
        )
        .await
    };
    mesh["routing"] = json!({"defaultForbidMeshExternalServiceAccess": true});
    api.apply(&mesh).await.unwrap();
    wait_until("the upgrade passes", WAIT_LIMIT, || async {
        upgrade().await.0 == 101
    })
    .await
    .unwrap();
    let mut socket = upgrade().await.1;
    let mut echo = [0; 4];
    socket.write_all(b"ping").await.unwrap();
    socket.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"ping");
    answers(outside, 1, |answer| answer.status == 503)
        .await
        .unwrap();

    a_retry_budget_limits_retries(&zone, &app, web).await;
    permissions_read_the_path_and_the_method(&zone, web, raw).await;
}

async fn a_retry_budget_limits_retries(zone: &Zone, app: &App, web: u16) {
    let to_web = |kind, conf| {
        in_mesh(
            kind,
            "web",
            json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "default": conf}]}),
        )
    };
    let attempts = async || {
        let before = app.requests();
        send(web, "GET /", "").await;
        app.requests() - before
    };
    app.answer_with(503);
    zone.cp
        .api
        .apply(&to_web(
            "MeshRetry",
            json!({"http": {"numRetries": 2, "retryOn": ["5xx"]}}),
        ))
        .await
        .unwrap();
    wait_until("a request is retried twice", WAIT_LIMIT, || async {
        attempts().await == 3
    })
    .await
    .unwrap();
    let budget = json!({"connectionLimits": {"retryBudget": {"percent": 0, "minConcurrency": 0}}});
    zone.cp
        .api
        .apply(&to_web("MeshCircuitBreaker", budget))
        .await
        .unwrap();
    wait_until("the budget allows no retry", WAIT_LIMIT, || async {
        attempts().await == 1
    })
    .await
    .unwrap();
    app.answer_with(200);
}

async fn permissions_read_the_path_and_the_method(zone: &Zone, web: u16, raw: u16) {
    let path = |kind, value| json!({"type": kind, "value": value});
    let allow =
        json!([{"spiffeID": client(), "method": "GET", "path": path("PathPrefix", "/api")}]);
    let deny = json!([{"spiffeID": client(), "path": path("Exact", "/api/admin")}]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &file,
        permission(json!({"allow": allow, "deny": deny, "ambiguousSlashes": "Normalize"}))
            .to_string(),
    )
    .unwrap();
    let predicted = ctl_ok(
        Some(&zone.cp),
        &["diff", "-f", file.path().to_str().unwrap()],
    )
    .await;
    assert!(
        predicted.contains("2 of 2 proxies")
            && predicted.contains("cli -> server in mesh default: allowed now, then conditional"),
        "{predicted}"
    );
    ctl_ok(
        Some(&zone.cp),
        &["apply", "--wait", "-f", file.path().to_str().unwrap()],
    )
    .await;
    answers(web, 20, |answer| answer.status == 403)
        .await
        .unwrap();
    let expect = async |requests: &[(&str, u16)]| {
        for (request, status) in requests {
            assert_eq!(send(web, request, "").await.0, *status, "{request}");
            let (method, path) = request.split_once(' ').unwrap();
            let why = ctl(
                Some(&zone.cp),
                &["why", "cli", "web", "--method", method, "--path", path],
            )
            .await;
            assert_eq!(
                why.status.code(),
                Some(if *status == 200 { 0 } else { 2 }),
                "{request}: {why:?}"
            );
        }
    };
    expect(&[
        ("GET /api", 200),
        ("GET /api/orders?next=//a%2Fb", 200),
        ("GET //api/administrators", 200),
        ("POST /api/orders", 403),
        ("GET /apiary", 403),
        ("GET /api/admin/?x", 403),
        ("GET /api/admin;x", 403),
        ("GET /api//%61dmin", 403),
        ("GET /api/../secret", 403),
        ("GET /api/%2e%2e;/secret", 403),
        ("GET /api/..%3Bx/secret", 403),
        ("GET /api/..%2fsecret", 307),
    ])
    .await;
    wait_until("a TCP port allows nobody", WAIT_LIMIT, || async {
        send(raw, "GET /api", "").await.0 == 0
    })
    .await
    .unwrap();

    let apply = async |conf: Value| {
        std::fs::write(&file, permission(conf).to_string()).unwrap();
        ctl_ok(
            Some(&zone.cp),
            &["apply", "--wait", "-f", file.path().to_str().unwrap()],
        )
        .await;
    };
    let deny = json!([
        {
            "spiffeID": client(),
            "path": path("PathPrefix", "/teams/{team}/billing"),
            "methods": ["GET", "DELETE"],
        },
        {"spiffeID": client(), "path": path("Exact", "/%7eops/m%C3%BCller@x%2Fy")},
        {"spiffeID": client(), "path": path("Exact", "/files/{**}/{name}.key")},
    ]);
    let allow = json!([{"spiffeID": client()}]);
    apply(json!({"allow": allow, "deny": deny, "ambiguousSlashes": "Normalize"})).await;
    answers(web, 20, |answer| answer.status == 200)
        .await
        .unwrap();
    expect(&[
        ("DELETE /teams/7/billing/2", 403),
        ("HEAD /teams;a/7;b/billing;c", 403),
        ("GET /;a/teams/7/billing", 403),
        ("OPTIONS /teams/7/billing", 200),
        ("GET /teams/7/8/billing", 200),
        ("GET /~ops/m%c3%bcller%40x/y", 403),
        ("GET /~ops/muller@x/y", 200),
        ("GET /files/a/b/tls%2Ekey", 403),
        ("GET /files/a/tls-key", 200),
    ])
    .await;

    // No item with a path concerns DELETE, so by default its slashes reach the application.
    let allow = json!([
        {"spiffeID": client(), "path": path("PathPrefix", "/v/{id}:raw")},
        {"spiffeID": client(), "methods": ["DELETE", "OPTIONS"]},
    ]);
    let deny =
        json!([{"spiffeID": client(), "path": path("Exact", "/locked"), "method": "OPTIONS"}]);
    apply(json!({"allow": allow, "deny": deny})).await;
    answers(web, 20, |answer| answer.status == 403)
        .await
        .unwrap();
    expect(&[
        ("GET /v/7%3araw/a", 200),
        ("GET /v/7:raw/..%2F..%2Fsecret", 403),
        ("GET /v/7:raw//a", 403),
        ("DELETE /bucket/a%2Fb//c", 200),
        ("OPTIONS /open", 200),
        ("OPTIONS //locked", 403),
    ])
    .await;
}
