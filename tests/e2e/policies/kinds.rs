//! What single kinds of policies do to traffic.

use crate::{
    policies::traffic::{greeter, is_greeted},
    proxies::mesh::{LIMIT, certificate_for, dataplane, mesh, permission, with_outbound},
};
use ikada_harness::{
    Node,
    apps::{self, App},
    envoy, free_port,
    machines::in_own_network,
    stock::{Features, StockEnvoy},
    wait_until,
};
use rustls::version::{TLS12, TLS13};
use serde_json::{Value, json};
use std::{collections::BTreeSet, path::Path, process::Command, time::Duration};

/// A control plane, and a client that reaches a server by way of both their sidecars.
pub struct Pair {
    pub cp: Node,
    app: App,
    /// Port of the server's sidecar.
    pub server: u16,
    /// Where the client sends its requests.
    pub out: u16,
    _sidecars: [StockEnvoy; 2],
}

impl Pair {
    pub async fn start(dir: &Path, envoy: &Path) -> Pair {
        let cp = Node::start(dir, &[], &[]).await.unwrap();
        cp.api.apply(&mesh("default")).await.unwrap();
        cp.api.apply(&permission("Allow")).await.unwrap();
        let app = App::start("web").await.unwrap();
        let server = free_port().unwrap();
        let out = free_port().unwrap();
        let web = dataplane("web", server, app.port);
        let cli = with_outbound(
            dataplane("cli", free_port().unwrap(), app.port),
            out,
            "web",
            server,
        );
        let start = async |name: &str, dataplane: &Value| {
            let token = cp.api.dataplane_token("default", name).await.unwrap();
            StockEnvoy::start(
                &cp,
                envoy,
                &dir.join(name),
                dataplane,
                &token,
                Features::Delta,
            )
            .await
            .unwrap()
        };
        let sidecars = [start("web", &web).await, start("cli", &cli).await];
        let pair = Pair {
            app,
            server,
            out,
            _sidecars: sidecars,
            cp,
        };
        pair.answers("a request through the mesh", |status| status == 200)
            .await;
        pair
    }
    pub async fn answers(&self, what: &str, expected: impl Fn(u16) -> bool) {
        wait_until(what, LIMIT, || async {
            apps::get(self.out, "/")
                .await
                .is_ok_and(|a| expected(a.status))
        })
        .await
        .unwrap();
    }
    pub async fn apply(&self, kind: &str, spec: Value) {
        self.cp
            .api
            .apply(&json!({"type": kind, "mesh": "default", "name": "p", "spec": spec}))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn plain_text_gets_in_and_old_tls_does_not() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(dir.path(), &envoy).await;
    let plain = || async {
        apps::get(pair.server, "/")
            .await
            .is_ok_and(|a| a.status == 200)
    };
    assert!(!plain().await);
    assert!(certificate_for(pair.server, &[&TLS12]).await.is_some());

    let policy = |mode: &str| {
        json!({
            "rules": [{"default": {"mode": mode, "tlsVersion": {"min": "TLS13"}}}],
        })
    };
    pair.apply("MeshTLS", policy("Permissive")).await;
    wait_until("plain text gets in", LIMIT, plain)
        .await
        .unwrap();
    assert!(certificate_for(pair.server, &[&TLS12]).await.is_none());
    assert!(certificate_for(pair.server, &[&TLS13]).await.is_some());
    // The client's side has learned it too.
    pair.answers("the mesh speaks TLS 1.3", |status| status == 200)
        .await;

    pair.apply("MeshTLS", policy("Strict")).await;
    wait_until("plain text is refused again", LIMIT, || async {
        !plain().await
    })
    .await
    .unwrap();
    pair.answers("the mesh goes on", |status| status == 200)
        .await;
}

/// From here on the test below runs in a network of its own, where connections from this address
/// are redirected to the sidecar.
const REDIRECTED: &str = "127.0.0.7";
const RULES: &str = "nft add table ip nat && nft add chain ip nat out '{ type nat hook output \
                     priority -100; }' && nft add rule ip nat out ip saddr 127.0.0.7 ip protocol \
                     tcp redirect to :15001";

/// Nothing listens on this address, so a connection to it succeeds only if the sidecar sends it
/// elsewhere.
const ELSEWHERE: &str = "127.0.0.9";

/// The first bytes of a TLS client that asks for this server name.
pub(super) fn client_hello(name: &str) -> Vec<u8> {
    let config = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::aws_lc_rs::default_provider().into(),
    )
    .with_safe_default_protocol_versions()
    .unwrap()
    .with_root_certificates(rustls::RootCertStore::empty())
    .with_no_client_auth();
    let mut bytes = Vec::new();
    rustls::ClientConnection::new(config.into(), name.to_owned().try_into().unwrap())
        .unwrap()
        .write_tls(&mut bytes)
        .unwrap();
    bytes
}

/// Status and body of a request for a host, on a redirected connection.
async fn redirected(address: &str, port: u16, host: &str) -> Option<(u16, String)> {
    let client = reqwest::Client::builder()
        .timeout(Duration::from_secs(5))
        .local_address(REDIRECTED.parse().ok())
        .pool_max_idle_per_host(0);
    let request = client
        .build()
        .unwrap()
        .get(format!("http://{address}:{port}/"))
        .header("host", host);
    let answer = request.send().await.ok()?;
    Some((answer.status().as_u16(), answer.text().await.ok()?))
}

#[tokio::test]
#[ignore = "needs root"]
async fn strangers_are_reached_as_a_policy_says() {
    let envoy = envoy();
    if !in_own_network().unwrap() {
        return;
    }
    let installed = Command::new("sh").args(["-c", RULES]).status().unwrap();
    assert!(installed.success());
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    cp.api.apply(&mesh("default")).await.unwrap();
    let stranger = App::start("stranger").await.unwrap();
    let mut cli = dataplane("cli", free_port().unwrap(), stranger.port);
    cli["networking"]["transparentProxying"] =
        json!({"redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"});
    let token = cp.api.dataplane_token("default", "cli").await.unwrap();
    let _sidecar = StockEnvoy::start(
        &cp,
        &envoy,
        &dir.path().join("cli"),
        &cli,
        &token,
        Features::Delta,
    )
    .await
    .unwrap();
    let policy = async |conf: Value| {
        cp.api
            .apply(&json!({
                "type": "MeshPassthrough",
                "mesh": "default",
                "name": "p",
                "spec": {"default": conf},
            }))
            .await
            .unwrap();
    };
    let status = async |host: &str| {
        redirected("127.0.0.1", stranger.port, host)
            .await
            .map(|(status, _)| status)
    };
    wait_until("everybody is reached", LIMIT, || async {
        status("a.example").await == Some(200)
    })
    .await
    .unwrap();

    policy(json!({"passthroughMode": "None"})).await;
    wait_until("nobody is reached", LIMIT, || async {
        status("a.example").await.is_none()
    })
    .await
    .unwrap();

    // The names `localhost` and `*.localhost` resolve to 127.0.0.1. No name server is reachable for
    // the others.
    let mail = greeter().await;
    let secure = greeter().await;
    let domain = |name: &str, protocol: &str, port: u16| {
        json!({
            "type": "Domain",
            "value": name,
            "protocol": protocol,
            "port": port,
        })
    };
    let mut allowed =
        vec![json!({"type": "IP", "value": "127.0.0.1", "protocol": "tcp", "port": mail})];
    for name in ["localhost", "*.wild.localhost", "a.example", "*.b.example"] {
        allowed.extend([
            domain(name, "http", stranger.port),
            domain(name, "tls", secure),
        ]);
    }
    policy(json!({"passthroughMode": "Matched", "appendMatch": allowed})).await;
    let elsewhere = async |port: u16, host: &str| {
        redirected(ELSEWHERE, port, host)
            .await
            .map(|(status, _)| status)
    };
    for name in ["localhost", "x.wild.localhost"] {
        wait_until("a request reaches its host", LIMIT, || async {
            elsewhere(stranger.port, name).await == Some(200)
        })
        .await
        .unwrap();
        let hello = client_hello(name);
        wait_until("a handshake reaches its server name", LIMIT, || {
            is_greeted(REDIRECTED, ELSEWHERE, secure, &hello)
        })
        .await
        .unwrap();
    }
    for name in ["a.example", "x.b.example"] {
        assert_ne!(
            status(name).await,
            Some(200),
            "{name} is allowed, but the address is not one of its own"
        );
        assert!(
            !is_greeted(REDIRECTED, "127.0.0.1", secure, &client_hello(name)).await,
            "{name}"
        );
    }
    let (refused, why) = redirected("127.0.0.1", stranger.port, "c.example")
        .await
        .unwrap();
    assert!(
        refused == 503 && why.contains("MeshPassthrough"),
        "{refused} {why}"
    );
    assert!(
        is_greeted(REDIRECTED, "127.0.0.1", mail, b"").await,
        "a server that speaks first is heard"
    );

    // These matches apply to every port, so the inspector runs on the mail port too.
    allowed.extend(
        ["http", "tls"].map(
            |protocol| json!({"type": "Domain", "value": "any.localhost", "protocol": protocol}),
        ),
    );
    policy(json!({"passthroughMode": "Matched", "appendMatch": allowed})).await;
    let other_app = App::start("other").await.unwrap();
    let other_server = greeter().await;
    let hello = client_hello("any.localhost");
    wait_until("a name keeps the port", LIMIT, || async {
        elsewhere(other_app.port, "any.localhost").await == Some(200)
    })
    .await
    .unwrap();
    assert!(is_greeted(REDIRECTED, ELSEWHERE, other_server, &hello).await);
    assert_eq!(
        elsewhere(other_app.port, "any.localhost:1.other.localhost").await,
        Some(404)
    );
    for first_bytes in [&b""[..], b"EHLO", &hello] {
        assert!(
            is_greeted(REDIRECTED, "127.0.0.1", mail, first_bytes).await,
            "a TCP match takes every protocol"
        );
    }
}

#[tokio::test]
async fn faults_hit_whom_they_are_for() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(dir.path(), &envoy).await;
    let fault =
        |status: u16| json!({"http": [{"abort": {"httpStatus": status, "percentage": 100}}]});
    let of = |id: &str| {
        json!([{
            "spiffeID": {"type": "Exact", "value": format!("spiffe://default/{id}")},
        }])
    };
    pair.apply(
        "MeshFaultInjection",
        json!({"rules": [{"matches": of("cli"), "default": fault(418)}]}),
    )
    .await;
    pair.answers("the client is hit", |status| status == 418)
        .await;
    pair.apply(
        "MeshFaultInjection",
        json!({"rules": [{"matches": of("other"), "default": fault(418)}]}),
    )
    .await;
    pair.answers("another would be hit", |status| status == 200)
        .await;

    let by_tags = |service: &str, fault: Value| {
        let item = json!({
            "targetRef": {"kind": "MeshSubset", "tags": {"kuma.io/service": service}},
            "default": fault,
        });
        json!({"targetRef": {"kind": "Mesh", "proxyTypes": ["Sidecar"]}, "from": [item]})
    };
    pair.apply("MeshFaultInjection", by_tags("cli", fault(420)))
        .await;
    pair.answers("the client is known by its tags", |status| status == 420)
        .await;
    pair.apply("MeshFaultInjection", by_tags("other", fault(420)))
        .await;
    pair.answers("another would be known", |status| status == 200)
        .await;

    pair.apply(
        "MeshFaultInjection",
        by_tags(
            "cli",
            json!({"http": [{"delay": {"value": "700ms", "percentage": 100}}]}),
        ),
    )
    .await;
    let waits = || async {
        let begin = std::time::Instant::now();
        apps::get(pair.out, "/")
            .await
            .is_ok_and(|a| a.status == 200)
            && begin.elapsed() >= Duration::from_millis(700)
    };
    wait_until("the client waits", LIMIT, waits).await.unwrap();
}

#[tokio::test]
async fn users_change_what_was_generated() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(dir.path(), &envoy).await;
    let route = json!({
        "match": {"prefix": "/patched"},
        "directResponse": {"status": 202, "body": {"inlineString": "by a patch"}},
    });
    let operations = json!([{"op": "add", "path": "/routes/0", "value": route}]);
    let host = json!({
        "virtualHost": {
            "operation": "Patch",
            "match": {"origin": "outbound"},
            "jsonPatches": operations,
        },
    });
    pair.apply(
        "MeshProxyPatch",
        json!({"default": {"appendModifications": [host]}}),
    )
    .await;
    wait_until("the new route answers", LIMIT, || async {
        apps::get(pair.out, "/patched")
            .await
            .is_ok_and(|a| a.status == 202 && a.body == "by a patch")
    })
    .await
    .unwrap();
    let requests = pair.app.requests();
    assert_eq!(
        apps::get(pair.out, "/").await.unwrap().app,
        "web",
        "the others lead where they led"
    );
    assert_eq!(pair.app.requests(), requests + 1);
}

#[tokio::test]
async fn requests_with_the_same_header_meet_the_same_instance() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(dir.path(), &envoy).await;
    let another = App::start("another").await.unwrap();
    let mut web = dataplane("web", pair.server, another.port);
    web["name"] = "web-2".into();
    web["networking"]["address"] = "127.0.0.2".into();
    let token = pair
        .cp
        .api
        .dataplane_token("default", "web-2")
        .await
        .unwrap();
    let _sidecar = StockEnvoy::start(
        &pair.cp,
        &envoy,
        &dir.path().join("web-2"),
        &web,
        &token,
        Features::Delta,
    )
    .await
    .unwrap();
    let met = async |user: &str| {
        let mut apps = BTreeSet::new();
        for _ in 0..8 {
            apps.insert(
                apps::get_with(pair.out, "/", &[("x-user", user)])
                    .await
                    .map_or_else(|_| String::new(), |a| a.app),
            );
        }
        apps
    };
    wait_until("both are met", LIMIT, || async {
        met("a").await == BTreeSet::from(["web".to_owned(), "another".to_owned()])
    })
    .await
    .unwrap();
    let by_user = json!({
        "hashPolicies": [{"type": "Header", "header": {"name": "x-user"}}],
        "loadBalancer": {"type": "RingHash"},
    });
    pair.apply(
        "MeshLoadBalancingStrategy",
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": by_user}]}),
    )
    .await;
    wait_until("each user has one", LIMIT, || async {
        let mut all = BTreeSet::new();
        for user in 'a'..='z' {
            let apps = met(&user.to_string()).await;
            if apps.len() != 1 {
                return false;
            }
            all.extend(apps);
        }
        all.len() == 2
    })
    .await
    .unwrap();
}
