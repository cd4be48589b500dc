//! What only Ikada's MeshHTTPRoutes can say, on a real gateway and a real sidecar. The mesh has its
//! default timeouts and retries.

use crate::zones::traffic::{in_mesh, port};
use ikada_harness::{
    WAIT_LIMIT, Zone,
    apps::{Answer, App, get_with},
    ctl, ctl_ok, envoy,
    resources::{dataplane, mesh, permission},
    wait_until,
};
use ikada_model::yaml;
use serde_json::{Value, json};
use std::{cell::Cell, collections::BTreeSet, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

const HOST: &str = "a.example.test";
const WEB: &str = "kind: MeshService, name: web, port: 80";
const CANARY: &str = "kind: MeshService, name: canary, port: 80";
/// The test itself accepts the connections of these two. The second has no protocol.
const SILENT: &str = "kind: MeshService, name: silent, port: 80";
const RAW: &str = "kind: MeshService, name: raw, port: 80";

/// A proxy that routes requests.
struct Router<'z> {
    zone: &'z Zone,
    name: &'static str,
    port: u16,
}

fn rule(prefix: &str, conf: &str) -> Value {
    json!({
        "matches": [{"path": {"type": "PathPrefix", "value": prefix}}],
        "default": yaml::parse(&format!("{{{conf}}}")).unwrap(),
    })
}

impl Router<'_> {
    async fn route(&self, rules: &[Value]) {
        self.apply(vec![json!({"rules": rules})]).await;
    }

    async fn apply(&self, mut items: Vec<Value>) {
        let mut spec = json!({});
        let mut target = json!({"kind": "MeshService", "name": "web"});
        if self.name == "edge" {
            spec["targetRef"] = json!({"kind": "MeshGateway", "name": "edge"});
            target = json!({"kind": "Mesh"});
        }
        for item in &mut items {
            item["targetRef"] = target.clone();
        }
        spec["to"] = items.into();
        let file = self.zone.dir.join("route.json");
        std::fs::write(&file, in_mesh("MeshHTTPRoute", self.name, spec).to_string()).unwrap();
        let args = ["apply", "--wait", "-f", file.to_str().unwrap()];
        ctl_ok(Some(&self.zone.cp), &args).await;
    }

    async fn get(&self, path: &str) -> Answer {
        get_with(self.port, path, &[("host", HOST)]).await.unwrap()
    }

    async fn reaches(&self, path: &str, app: &str) {
        let is_reached = || async {
            let answer = get_with(self.port, path, &[("host", HOST)]).await;
            answer.is_ok_and(|answer| answer.app == app)
        };
        let what = format!("{} sends {path} to {app}", self.name);
        wait_until(&what, WAIT_LIMIT, is_reached).await.unwrap();
    }

    async fn why(&self, service: &str, path: &str) -> String {
        let args = ["why", self.name, service, "--path", path];
        String::from_utf8(ctl(Some(&self.zone.cp), &args).await.stdout).unwrap()
    }
}

/// Writes a MeshService for each application, and returns the Dataplane that has them all.
async fn server(zone: &Zone, apps: [(&str, u16); 4]) -> Value {
    let mut inbounds = Vec::new();
    for (name, app) in apps {
        let protocol = if name == "raw" { "tcp" } else { "http" };
        let inbound = port();
        inbounds.push(json!({
            "port": inbound,
            "servicePort": app,
            "serviceAddress": "127.0.0.1",
            "tags": {"kuma.io/service": "server", "kuma.io/protocol": protocol},
        }));
        let spec = json!({
            "selector": {"dataplaneTags": {"kuma.io/service": "server"}},
            "ports": [{"port": 80, "targetPort": inbound, "appProtocol": protocol}],
        });
        zone.cp
            .api
            .apply(&in_mesh("MeshService", name, spec))
            .await
            .unwrap();
    }
    let mut server = dataplane("server", 0, 0, &[]).unwrap();
    server["networking"]["inbound"] = inbounds.into();
    server
}

#[tokio::test]
async fn gateways_and_sidecars_follow_the_fields_of_a_rule() {
    let dir = tempfile::tempdir().unwrap();
    let zone = &Zone::start(dir.path(), "east", &[]).await.unwrap();
    let [edge, client] = ["edge", "client"].map(|name| Router {
        zone,
        name,
        port: port(),
    });
    let tags = json!({"kuma.io/service": "edge"});
    let gateway = json!({
        "type": "MeshGateway",
        "mesh": "default",
        "name": "edge",
        "selectors": [{"match": tags}],
        "conf": {"listeners": [{"port": edge.port, "protocol": "HTTP"}]},
    });
    for resource in [mesh(), permission("Allow"), gateway] {
        zone.cp.api.apply(&resource).await.unwrap();
    }
    let web = App::start("web").await.unwrap();
    let canary = App::start("canary").await.unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let raw = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let apps = [
        ("web", web.port),
        ("canary", canary.port),
        ("silent", silent.local_addr().unwrap().port()),
        ("raw", raw.local_addr().unwrap().port()),
    ];
    let mut replica = json!({"type": "Dataplane", "mesh": "default", "name": "edge"});
    replica["networking"] = json!({
        "address": "127.0.0.1",
        "admin": {"port": port()},
        "gateway": {"type": "BUILTIN", "tags": tags},
    });
    let to_web = json!({
        "port": client.port,
        "backendRef": {"kind": "MeshService", "name": "web", "port": 80},
    });
    let caller = dataplane("client", port(), web.port, &[to_web]).unwrap();
    let mut proxies = Vec::new();
    for proxy in [server(zone, apps).await, replica, caller] {
        proxies.push(zone.sidecar(&envoy(), &proxy).await.unwrap());
    }
    for router in [&edge, &client] {
        a_rule_overrides_the_policies(router, &web).await;
        each_backend_has_its_own_filters(router).await;
        edits_fail_no_request(router).await;
        a_port_without_a_protocol_gets_http2(router, &raw).await;
    }
    the_host_name_and_the_rank_have_precedence(&edge).await;
}

async fn a_rule_overrides_the_policies(router: &Router<'_>, web: &App) {
    let to = |backend: &str, path: &str, conf: &str| {
        rule(path, &format!("backendRefs: [{{{backend}}}], {conf}"))
    };
    let rules = [
        to(WEB, "/twice", "retry: {codes: [500], attempts: 2}"),
        to(WEB, "/never", "retry: {codes: [503], attempts: 0}"),
        to(WEB, "/long", "timeouts: {request: 2h}"),
        to(WEB, "/endless", "timeouts: {request: 0s}"),
        to(WEB, "/plain", "gatewayApi: {rejectUnmatched: true}"),
        to(SILENT, "/total", "timeouts: {request: 50ms}"),
        to(
            SILENT,
            "/each",
            "timeouts: {request: 0s, backendRequest: 50ms}, retry: {}",
        ),
        to(SILENT, "/once", "timeouts: {backendRequest: 50ms}"),
    ];
    router.route(&rules).await;
    router.reaches("/plain", "web").await;
    // A sidecar rejects only if all its rules ask for that.
    let unmatched = if router.name == "edge" { 404 } else { 200 };
    assert_eq!(router.get("/plainer").await.status, unmatched);
    for (path, status, requests) in [
        ("/twice", 500, 3),
        ("/twice", 503, 1),
        ("/never", 503, 1),
        ("/plain", 503, 2),
    ] {
        web.answer_with(status);
        let before = web.requests();
        assert_eq!(router.get(path).await.status, status);
        assert_eq!(web.requests() - before, requests, "{path} on {status}");
    }
    web.answer_with(200);
    for path in ["/total", "/each", "/once"] {
        assert_eq!(router.get(path).await.status, 504, "{path}");
    }
    for (path, expected) in [
        ("/long", "7200s (set by MeshHTTPRoute"),
        ("/long", "7202s"),
        ("/endless", "3600s"),
        ("/twice", "2 (set by MeshHTTPRoute"),
    ] {
        let why = router.why("web", path).await;
        assert!(why.contains(expected), "{why}");
        assert!(!why.contains("for each attempt"), "{why}");
    }
}

async fn each_backend_has_its_own_filters(router: &Router<'_>) {
    let conf = format!(
        "gatewayApi: {{rejectUnmatched: true}}, filters: [{{type: RequestHeaderModifier, \
           requestHeaderModifier: {{set: [{{name: x-rule, value: a}}]}}}}], \
         backendRefs: [{{{WEB}, filters: [ \
           {{type: RequestHeaderModifier, requestHeaderModifier: {{remove: [x-rule]}}}}, \
           {{type: ResponseHeaderModifier, \
             responseHeaderModifier: {{set: [{{name: x-app, value: filtered}}]}}}}, \
           {{type: URLRewrite, urlRewrite: {{hostname: inner, \
             path: {{type: ReplacePrefixMatch, replacePrefixMatch: /new}}}}}}]}}, \
         {{{CANARY}, weight: 0}}, {{kind: MeshService, name: gone, port: 80}}, {{{WEB}}}]"
    );
    router.route(&[rule("/old", &conf)]).await;
    router.reaches("/old", "filtered").await;
    assert_eq!(router.get("/older").await.status, 404);
    let mut seen = BTreeSet::new();
    for rest in ["", "/a"].repeat(30) {
        let answer = router.get(&format!("/old{rest}")).await;
        let has = |text: &str| answer.body.contains(text);
        let is_right = match answer.app.as_str() {
            "filtered" => has(&format!("GET /new{rest} ")) && has("host: inner") && !has("x-rule"),
            "web" => has(&format!("GET /old{rest} ")) && has(HOST) && has("x-rule: a"),
            _ => answer.status == 500,
        };
        assert!(is_right, "{answer:?}");
        seen.insert(answer.app);
    }
    assert_eq!(Vec::from_iter(seen), ["", "filtered", "web"]);
    let why = router.why("web", "/old").await;
    assert!(why.contains("DEPENDS") && why.contains("500"), "{why}");
}

/// Sends a request on an open connection, which must stay open.
async fn succeeds(stream: &mut BufReader<TcpStream>) {
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
    assert!(
        head.starts_with("HTTP/1.1 200") && !head.contains("close"),
        "{head}"
    );
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap().parse().unwrap()];
    stream.read_exact(&mut body).await.unwrap();
}

async fn edits_fail_no_request(router: &Router<'_>) {
    let lead_to = async |app: &str, backends: &str| {
        // A retry would hide a failure.
        let conf = format!("gatewayApi: {{}}, retry: {{attempts: 0}}, backendRefs: [{backends}]");
        router.route(&[rule("/", &conf)]).await;
        router.reaches("/", app).await;
    };
    lead_to("web", &format!("{{{WEB}}}")).await;
    let is_done = Cell::new(false);
    let edits = async {
        let rewrite = "filters: [{type: URLRewrite, urlRewrite: {hostname: inner}}]";
        for (app, backends) in [
            ("canary", format!("{{{CANARY}}}")),
            ("web", format!("{{{WEB}}}, {{{CANARY}, weight: 0}}")),
            ("canary", format!("{{{WEB}}}, {{{CANARY}, {rewrite}}}")),
            ("web", format!("{{{WEB}}}")),
        ] {
            lead_to(app, &backends).await;
        }
        is_done.set(true);
    };
    let traffic = async {
        let stream = TcpStream::connect(("127.0.0.1", router.port)).await;
        let mut stream = BufReader::new(stream.unwrap());
        while !is_done.get() {
            succeeds(&mut stream).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::join!(edits, traffic);
}

async fn a_port_without_a_protocol_gets_http2(router: &Router<'_>, raw: &TcpListener) {
    let conf =
        format!("gatewayApi: {{http2: true}}, retry: {{attempts: 0}}, backendRefs: [{{{RAW}}}]");
    router
        .route(&[
            rule("/raw", &conf),
            rule("/mark", &format!("backendRefs: [{{{CANARY}}}]")),
        ])
        .await;
    router.reaches("/mark", "canary").await;
    let preface = async {
        let mut bytes = [0; 14];
        // The sidecar's health checks connect too, and send nothing.
        loop {
            let (mut stream, _) = raw.accept().await.unwrap();
            if stream.read_exact(&mut bytes).await.is_ok() {
                return bytes;
            }
        }
    };
    tokio::select! {
        bytes = preface => assert_eq!(&bytes, b"PRI * HTTP/2.0"),
        answer = router.get("/raw") => panic!("{answer:?}"),
    }
}

async fn the_host_name_and_the_rank_have_precedence(edge: &Router<'_>) {
    let ranked = |path: &str, rank: &str, backend: &str| {
        rule(
            path,
            &format!("gatewayApi: {{rank: {rank}}}, backendRefs: [{{{backend}}}]"),
        )
    };
    let with_query = |mut rule: Value, name: &str| {
        rule["matches"][0]["queryParams"] = json!([{"type": "Exact", "name": name, "value": "1"}]);
        rule
    };
    let mut exact = with_query(ranked("/a", "c", CANARY), "exact");
    exact["matches"][0]["path"]["type"] = "Exact".into();
    let own = [
        ranked("/a", "b", WEB),
        exact,
        with_query(ranked("/tie", "c", CANARY), "x"),
        with_query(ranked("/tie", "b", WEB), "y"),
    ];
    let wider = [ranked("/a/b", "a", CANARY), ranked("/c", "a", CANARY)];
    let mut items = vec![
        json!({"hostnames": [HOST], "rules": own}),
        json!({"hostnames": ["*.example.test"], "rules": wider}),
    ];
    edge.apply(items.clone()).await;
    for (path, app) in [
        ("/c", "canary"),
        ("/a/b", "web"),
        ("/a", "web"),
        ("/a?exact=1", "canary"),
        ("/tie?x=1&y=1", "web"),
    ] {
        edge.reaches(path, app).await;
    }
    // A rule without `gatewayApi` keeps the requests that it has in Kuma.
    items.push(json!({"rules": [rule("/a/admin", &format!("backendRefs: [{{{CANARY}}}]"))]}));
    edge.apply(items).await;
    edge.reaches("/a/admin", "canary").await;
}
