//! Routes, retries and external services on real traffic. One client, one server and one egress
//! serve all cases of a zone.

use super::kinds::client_hello;
use crate::zones::traffic::{bare, behind_tls, egress, in_mesh, own_token, port};
use ikada_harness::{
    WAIT_LIMIT, Zone, answers,
    apps::{self, App},
    envoy,
    resources::{ADDRESS, dataplane, mesh, permission},
    wait_until,
};
use serde_json::{Value, json};
use std::{
    collections::{BTreeSet, HashSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpSocket, TcpStream},
};

pub const GREETING: &str = "220 ready";

/// Starts a server that speaks first, and returns its port on 127.0.0.1.
pub async fn greeter() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_all(GREETING.as_bytes()).await?;
                stream.read_to_end(&mut Vec::new()).await
            });
        }
    });
    port
}

/// Whether a client gets the greeting after it has sent these bytes. It gives up before Envoy's own
/// 15 s are over.
pub async fn is_greeted(from: &str, to: &str, port: u16, first_bytes: &[u8]) -> bool {
    let talk = async {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::new(from.parse().unwrap(), 0))?;
        let mut stream = socket
            .connect(SocketAddr::new(to.parse::<IpAddr>().unwrap(), port))
            .await?;
        stream.write_all(first_bytes).await?;
        let mut answer = [0; GREETING.len()];
        stream
            .read_exact(&mut answer)
            .await
            .map(|_| answer == GREETING.as_bytes())
    };
    matches!(
        tokio::time::timeout(Duration::from_secs(10), talk).await,
        Ok(Ok(true))
    )
}

/// Starts an HTTP server that answers the first request for `/ID/NAME/VALUE` with that header, and
/// later ones with the body `again`.
async fn fails_once() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let seen = Arc::new(Mutex::new(HashSet::new()));
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let seen = seen.clone();
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await? > 0 {}
                let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
                let is_first = seen.lock().unwrap().insert(path.clone());
                let (header, body) = match path.split('/').collect::<Vec<_>>()[..] {
                    [_, _, name, value] if is_first => (format!("{name}: {value}\r\n"), "first"),
                    _ => (String::new(), "again"),
                };
                stream
                    .write_all(
                        format!(
                            "HTTP/1.1 200 OK\r\n{header}connection: close\r\ncontent-length: \
                             5\r\n\r\n{body}"
                        )
                        .as_bytes(),
                    )
                    .await
            });
        }
    });
    port
}

/// The destinations of the client's outbounds.
const OUTBOUNDS: [(&str, &str); 7] = [
    ("MeshService", "web"),
    ("MeshService", "ledger"),
    ("MeshService", "stream"),
    ("MeshService", "mail"),
    ("MeshExternalService", "pay"),
    ("MeshExternalService", "queue"),
    ("MeshExternalService", "modern"),
];

struct Setup {
    zone: Zone,
    ports: [u16; OUTBOUNDS.len()],
    /// The server's inbound for the TCP service `mail`.
    mail: u16,
    /// The server's inbound for `ledger` and `stream`.
    flaky: u16,
}

impl Setup {
    fn out(&self, service: &str) -> u16 {
        self.ports[OUTBOUNDS
            .iter()
            .position(|(_, name)| *name == service)
            .unwrap()]
    }
    async fn apply(&self, kind: &str, name: &str, spec: Value) {
        self.zone
            .cp
            .api
            .apply(&in_mesh(kind, name, spec))
            .await
            .unwrap();
    }
    async fn apply_to(&self, kind: &str, service: &str, mut item: Value) {
        let (target, _) = OUTBOUNDS.iter().find(|(_, name)| *name == service).unwrap();
        item["targetRef"] = json!({"kind": target, "name": service});
        self.apply(kind, service, json!({"to": [item]})).await;
    }
}

#[tokio::test]
async fn policies_do_what_they_say() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let mut mesh = mesh();
    let setup = Setup {
        zone: Zone::start(dir.path(), "east", &[]).await.unwrap(),
        ports: OUTBOUNDS.map(|_| port()),
        mail: port(),
        flaky: port(),
    };
    let api = &setup.zone.cp.api;
    // The default MeshRetry would hide failed requests.
    mesh["skipCreatingInitialPolicies"] = json!(["*"]);
    api.apply(&mesh).await.unwrap();
    api.apply(&permission("Allow")).await.unwrap();
    let app = App::start("web").await.unwrap();
    let web = port();
    for (name, target, protocol) in [
        ("web", web, "http"),
        ("ledger", setup.flaky, "grpc"),
        ("stream", setup.flaky, "http2"),
        ("mail", setup.mail, "tcp"),
    ] {
        let ports = json!([{"port": 80, "targetPort": target, "appProtocol": protocol}]);
        setup
            .apply(
                "MeshService",
                name,
                json!({
                    "selector": {"dataplaneTags": {"kuma.io/service": "server"}},
                    "ports": ports,
                }),
            )
            .await;
    }
    let mut server = dataplane("server", web, app.port, &[]).unwrap();
    for (port, app, protocol) in [
        (setup.flaky, fails_once().await, "http"),
        (setup.mail, greeter().await, "tcp"),
    ] {
        let tags = json!({"kuma.io/service": "server", "kuma.io/protocol": protocol});
        server["networking"]["inbound"]
            .as_array_mut()
            .unwrap()
            .push(json!({
                "port": port,
                "servicePort": app,
                "serviceAddress": "127.0.0.1",
                "tags": tags,
            }));
    }
    let reference = |kind: &str, name: &str| {
        if kind == "MeshService" {
            json!({"kind": kind, "name": name, "port": 80})
        } else {
            json!({"kind": kind, "name": name})
        }
    };
    let outbounds = OUTBOUNDS
        .map(|(kind, name)| json!({"port": setup.out(name), "backendRef": reference(kind, name)}));
    let token = async |name| api.dataplane_token("default", name).await.unwrap();
    let _proxies = [
        bare(&setup.zone, &envoy, &server, &token("server").await).await,
        bare(
            &setup.zone,
            &envoy,
            &dataplane("cli", port(), app.port, &outbounds).unwrap(),
            &token("cli").await,
        )
        .await,
        bare(
            &setup.zone,
            &envoy,
            &egress("out"),
            &own_token(&setup.zone, "east", "egress").await,
        )
        .await,
    ];
    answers(setup.out("web"), 1, |a| a.app == "web")
        .await
        .unwrap();
    let log = setup.zone.cp.process.output();
    assert!(
        log.contains("MeshExternalService") && log.contains("does not listen on port"),
        "the log names outbounds that do not resolve: {log}"
    );

    routes_rewrite_by_segments_and_fail_without_a_backend(&setup, &app).await;
    retries_follow_their_conditions(&setup).await;
    external_services_fail_over_by_priority(&setup).await;
    external_servers_get_tls_13_and_their_own_host(&setup).await;
    only_admitted_addresses_hear_a_strict_server(&setup).await;
    a_server_that_speaks_first_is_heard_until_its_route_leads_nowhere(&setup).await;
}

async fn routes_rewrite_by_segments_and_fail_without_a_backend(setup: &Setup, app: &App) {
    let rule = |prefix: &str, conf: Value| {
        json!({
            "matches": [{"path": {"type": "PathPrefix", "value": prefix}}],
            "default": conf,
        })
    };
    let path = |by: &str| json!({"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": by}});
    let rewrite = |prefix: &str, by: &str| {
        rule(
            prefix,
            json!({"filters": [{"type": "URLRewrite", "urlRewrite": path(by)}]}),
        )
    };
    let backend = |name: &str, weight: u32| {
        json!({
            "kind": "MeshService",
            "name": name,
            "port": 80,
            "weight": weight,
        })
    };
    let rules = json!([
        rewrite("/", "/root"),
        rewrite("/old", "/v2"),
        rewrite("/strip", ""),
        rewrite("/relative", "a/b/"),
        rule("/missing", json!({"backendRefs": [backend("sandbox", 1)]})),
        rule("/drained", json!({"backendRefs": [backend("web", 0)]})),
        rule("/not-http", json!({"backendRefs": [backend("mail", 1)]})),
        rule(
            "/half",
            json!({"backendRefs": [backend("web", 1), backend("sandbox", 1)]})
        ),
    ]);
    setup
        .apply_to("MeshHTTPRoute", "web", json!({"rules": rules}))
        .await;
    let out = setup.out("web");
    answers(out, 1, |a| a.body.contains("GET /root/ "))
        .await
        .unwrap();
    for (asked, arrives) in [
        ("/old/items?q=1", "/v2/items?q=1"),
        ("/old?q=1", "/v2?q=1"),
        ("/older", "/root/older"),
        ("/strip/items", "/items"),
        ("/strip", "/"),
        ("/relative/c", "/a/b/c"),
    ] {
        let answer = apps::get(out, asked).await.unwrap();
        assert!(
            answer.body.contains(&format!("GET {arrives} ")),
            "{asked}: {answer:?}"
        );
    }
    let before = app.requests();
    for path in ["/missing", "/drained/x", "/not-http"] {
        assert_eq!(apps::get(out, path).await.unwrap().status, 500, "{path}");
    }
    assert_eq!(app.requests(), before);
    let mut statuses = BTreeSet::new();
    for _ in 0..40 {
        statuses.insert(apps::get(out, "/half").await.unwrap().status);
    }
    assert_eq!(statuses, BTreeSet::from([200, 500]));
}

async fn retries_follow_their_conditions(setup: &Setup) {
    setup
        .apply_to(
            "MeshRetry",
            "ledger",
            json!({
                "default": {
                    "grpc": {
                        "numRetries": 20,
                        "backOff": {"baseInterval": "1ms"},
                        "retryOn": ["Canceled", "Unavailable"],
                    },
                },
            }),
        )
        .await;
    let busy = json!([{"name": "x-busy", "value": "1"}]);
    setup
        .apply_to(
            "MeshRetry",
            "stream",
            json!({"default": {"http": {"numRetries": 1, "retriableResponseHeaders": busy}}}),
        )
        .await;
    let id = std::cell::Cell::new(0);
    let body = async |service: &str, header: &str| {
        let path = format!("/{}/{header}", id.replace(id.get() + 1));
        apps::get(setup.out(service), &path)
            .await
            .map(|answer| answer.body)
            .unwrap_or_default()
    };
    for (service, header) in [("ledger", "grpc-status/1"), ("stream", "x-busy/1")] {
        wait_until(header, WAIT_LIMIT, || async {
            body(service, header).await == "again"
        })
        .await
        .unwrap();
    }
    assert_eq!(
        body("ledger", "grpc-status/13").await,
        "first",
        "Internal is not listed"
    );

    // A second instance refuses connections, which gRPC callers see as Unavailable.
    let inbound = json!([{
        "port": setup.flaky,
        "tags": {"kuma.io/service": "server", "kuma.io/protocol": "http"},
    }]);
    let down = json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "down",
        "networking": {"address": "127.0.0.3", "inbound": inbound},
    });
    setup.zone.cp.api.apply(&down).await.unwrap();
    let is_known = || async {
        let clusters = setup
            .zone
            .cp
            .api
            .get("/meshes/default/dataplanes/cli/clusters")
            .await
            .unwrap()
            .text;
        clusters
            .lines()
            .any(|line| line.contains("ledger") && line.contains("127.0.0.3"))
    };
    wait_until("the client knows the second instance", WAIT_LIMIT, is_known)
        .await
        .unwrap();
    for _ in 0..10 {
        assert_eq!(
            apps::get(setup.out("ledger"), "/").await.unwrap().status,
            200
        );
    }
}

async fn external_services_fail_over_by_priority(setup: &Setup) {
    let standby = App::start("standby").await.unwrap();
    let last = App::start("last").await.unwrap();
    let endpoint = |port: u16, priority: u32| {
        json!({
            "address": "127.0.0.1",
            "port": port,
            "priority": priority,
        })
    };
    // Nothing listens on the ports of the first priority.
    let endpoints = [
        endpoint(port(), 0),
        endpoint(port(), 0),
        endpoint(standby.port, 3),
        endpoint(last.port, 7),
    ];
    setup
        .apply(
            "MeshExternalService",
            "pay",
            json!({"match": {"port": 80, "protocol": "http"}, "endpoints": endpoints}),
        )
        .await;
    answers(setup.out("pay"), 30, |a| a.app == "standby")
        .await
        .unwrap();
    let endpoints = [endpoint(port(), 0), endpoint(greeter().await, 1)];
    setup
        .apply(
            "MeshExternalService",
            "queue",
            json!({"match": {"port": 80, "protocol": "tcp"}, "endpoints": endpoints}),
        )
        .await;
    wait_until("the standby greets", WAIT_LIMIT, || {
        is_greeted("127.0.0.1", "127.0.0.1", setup.out("queue"), b"")
    })
    .await
    .unwrap();
}

async fn external_servers_get_tls_13_and_their_own_host(setup: &Setup) {
    let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hosts = Arc::new(Mutex::new(BTreeSet::new()));
    let (server, ca) =
        behind_tls(app.local_addr().unwrap().port(), &[&rustls::version::TLS13]).await;
    let seen = hosts.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = app.accept().await {
            let mut lines = BufReader::new(stream).lines();
            while let Ok(Some(line)) = lines.next_line().await
                && !line.is_empty()
            {
                seen.lock()
                    .unwrap()
                    .extend(line.strip_prefix("host: ").map(str::to_owned));
            }
        }
    });
    let tls = json!({
        "enabled": true,
        "verification": {"serverName": "localhost", "caCert": {"inlineString": ca}},
    });
    let endpoints = json!([{"address": "127.0.0.1", "port": server}]);
    setup
        .apply(
            "MeshExternalService",
            "modern",
            json!({"match": {"port": 80, "protocol": "http"}, "endpoints": endpoints, "tls": tls}),
        )
        .await;
    let set_host = json!({"set": [{"name": "host", "value": "status.example"}]});
    for (http, host) in [
        (json!({}), "localhost"),
        (json!({"requestHeadersToAdd": set_host}), "status.example"),
    ] {
        let to = json!([{
            "targetRef": {"kind": "MeshExternalService", "name": "modern"},
            "default": {"interval": "1s", "noTrafficInterval": "1s", "http": http},
        }]);
        setup
            .apply("MeshHealthCheck", "modern", json!({"to": to}))
            .await;
        wait_until(host, WAIT_LIMIT, || async {
            hosts.lock().unwrap().contains(host)
        })
        .await
        .unwrap();
    }
    assert_eq!(hosts.lock().unwrap().len(), 2, "{hosts:?}");
}

/// Whether a server begins a TLS handshake with a client that has outwaited the TLS inspector.
async fn takes_late_handshake(port: u16) -> std::io::Result<bool> {
    const HANDSHAKE_RECORD: u8 = 22;

    let mut stream = TcpStream::connect((ADDRESS, port)).await?;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    stream.write_all(&client_hello("mail")).await?;
    Ok(stream.read_u8().await? == HANDSHAKE_RECORD)
}

async fn only_admitted_addresses_hear_a_strict_server(setup: &Setup) {
    let conf = json!({
        "allow": [
            {"spiffeID": {"type": "Prefix", "value": "spiffe://default"}},
            {"plainTextFrom": "127.0.9.0/24"},
        ],
        "deny": [{"plainTextFrom": "127.0.9.9"}],
    });
    let spec = json!({"rules": [{"default": conf}]});
    setup.apply("MeshTrafficPermission", "legacy", spec).await;

    let silent = || is_greeted("127.0.9.1", ADDRESS, setup.mail, b"");
    wait_until("an admitted client is greeted", WAIT_LIMIT, silent)
        .await
        .unwrap();
    let hello = client_hello("mail");
    for first_bytes in [b"HELO legacy\r\n".as_slice(), hello.as_slice()] {
        assert!(is_greeted("127.0.9.1", ADDRESS, setup.mail, first_bytes).await);
        for rejected in ["127.0.9.9", "127.0.8.1"] {
            assert!(!is_greeted(rejected, ADDRESS, setup.mail, first_bytes).await);
        }
    }

    let through_mesh = || is_greeted("127.0.0.1", "127.0.0.1", setup.out("mail"), b"");
    wait_until("a client of the mesh is greeted", WAIT_LIMIT, through_mesh)
        .await
        .unwrap();
    wait_until("a late handshake begins", WAIT_LIMIT, || async {
        takes_late_handshake(setup.mail).await.unwrap_or(false)
    })
    .await
    .unwrap();
}

async fn a_server_that_speaks_first_is_heard_until_its_route_leads_nowhere(setup: &Setup) {
    setup
        .apply(
            "MeshTLS",
            "open",
            json!({"rules": [{"default": {"mode": "Permissive"}}]}),
        )
        .await;
    wait_until(
        "a client outside of the mesh is greeted",
        WAIT_LIMIT,
        || is_greeted("127.0.0.1", ADDRESS, setup.mail, b""),
    )
    .await
    .unwrap();
    let denied = is_greeted("127.0.9.9", ADDRESS, setup.mail, b"HELO legacy\r\n");
    assert!(!denied.await, "a denial holds on a permissive inbound");
    let through_mesh = || is_greeted("127.0.0.1", "127.0.0.1", setup.out("mail"), b"");
    wait_until("a client of the mesh is greeted", WAIT_LIMIT, through_mesh)
        .await
        .unwrap();
    let backends = json!([{"kind": "MeshService", "name": "mail", "port": 25}]);
    setup
        .apply_to(
            "MeshTCPRoute",
            "mail",
            json!({"rules": [{"default": {"backendRefs": backends}}]}),
        )
        .await;
    wait_until("the connection is closed", WAIT_LIMIT, || async {
        !through_mesh().await
    })
    .await
    .unwrap();
}
