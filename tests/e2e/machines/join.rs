//! One command per machine. Each machine is a root directory with its own ports, and its services
//! are background processes.

mod closed;
mod keys;
mod lock_outs;
mod machine_life;
mod only_calls;
mod production;

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_enroll::{Invitation, ProxyInvitation, ProxyRole};
use ikada_harness::{
    Api,
    apps::{App, get},
    envoy, free_port, init, program, wait_until,
};
use ikada_pki::token::unverified_claims;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    process::Command,
};

const TIMEOUT: Duration = Duration::from_secs(120);
const UNCHANGED: &str = "Nothing was changed.";
const PORTS: [&str; 8] = [
    "KUMA_MONITORING_ASSIGNMENT_SERVER_PORT",
    "KUMA_DP_SERVER_PORT",
    "KUMA_DIAGNOSTICS_SERVER_PORT",
    "KUMA_API_SERVER_HTTP_PORT",
    "KUMA_API_SERVER_HTTPS_PORT",
    "KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT",
    "KUMA_READINESS_PORT",
    "IKADA_DATAPLANE_ADMIN_PORT",
];
/// A busy machine must not cause elections.
const SETTINGS: &str = "IKADA_RAFT_PROFILE=custom IKADA_RAFT_HEARTBEAT=200ms \
                        IKADA_RAFT_ELECTION_MIN=4s IKADA_RAFT_ELECTION_MAX=5s \
                        IKADA_RAFT_PROPOSAL_DEADLINE=30s IKADA_RAFT_NEW_CLUSTER=true \
                        KUMA_DATAPLANE_RUNTIME_CONCURRENCY=1 KUMA_DATAPLANE_DRAIN_TIME=0s";

struct Host {
    root: PathBuf,
    variables: BTreeMap<&'static str, String>,
}

struct Printed {
    stdout: String,
    stderr: String,
}

impl Host {
    fn new(dir: &Path, name: &str) -> Result<Host> {
        let mut variables: BTreeMap<_, _> = SETTINGS
            .split(' ')
            .filter_map(|pair| pair.split_once('='))
            .map(|(k, v)| (k, v.to_owned()))
            .collect();
        for name in PORTS {
            variables.insert(name, free_port()?.to_string());
        }
        variables.insert("IKADA_RAFT_LISTEN", format!("127.0.0.1:{}", free_port()?));
        fs::create_dir(dir.join(name))?;
        symlink(envoy(), dir.join(name).join("envoy"))?;
        Ok(Host {
            root: dir.join(name),
            variables,
        })
    }

    /// The error has what the command printed.
    async fn run(&self, line: &str) -> Result<Printed> {
        let mut words = line.split(' ');
        let mut command = Command::new(program(words.next().context("no program")?)?);
        command
            .args(words)
            .current_dir(&self.root)
            .env_clear()
            .envs(&self.variables)
            .env("IKADA_ROOT", &self.root)
            .env("HOME", &self.root);
        let output = command.output().await?;
        let [stdout, stderr] = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
        ensure!(output.status.success(), "{line:.40} failed: {stderr}");
        Ok(Printed { stdout, stderr })
    }

    async fn fails(&self, line: &str, expected: &str) {
        let error = self.run(line).await.err().map(|e| e.to_string());
        assert!(
            error.as_ref().is_some_and(|error| error.contains(expected)),
            "{line:.40}: {error:?} lacks {expected:?}"
        );
    }

    async fn apply(&self, resource: serde_json::Value) -> Result<()> {
        fs::write(self.root.join("resource.json"), resource.to_string())?;
        self.run("ikadactl apply -f resource.json").await.map(drop)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.root.join(path)).unwrap_or_default()
    }

    fn kill_all(&self) {
        let files = fs::read_dir(self.root.join("run"))
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        for file in
            files.filter(|file| file.extension().is_some_and(|extension| extension == "pid"))
        {
            let pid = fs::read_to_string(&file)
                .ok()
                .and_then(|text| text.lines().next()?.parse().ok());
            pid.into_iter()
                .for_each(|pid| _ = kill(Pid::from_raw(pid), Signal::SIGKILL));
            fs::remove_file(file).ok();
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.kill_all();
    }
}

/// A node, a TCP service, and a client that reaches it on `port`.
struct Mesh {
    node: Host,
    server: Host,
    client: Host,
    /// The command that joins the client.
    join_client: String,
    /// The command that joins another node.
    join_node: String,
    port: u16,
    _app: App,
}

impl Mesh {
    async fn start(dir: &Path, client_flags: &str) -> Result<Mesh> {
        init();
        let node = Host::new(dir, "cp-1")?;
        let server = Host::new(dir, "web-1")?;
        let client = Host::new(dir, "app-1")?;
        let join_node = node.run("ikada-cp init").await?.stdout;
        let app = App::start("web").await?;
        let inbound = free_port()?;
        let port = free_port()?;
        let token = node
            .run(&format!(
                "ikadactl enroll web --port {inbound} --protocol tcp"
            ))
            .await?
            .stdout;
        server
            .run(&format!(
                "ikada-dp join {token} --name web-1 --address 127.0.0.1 --service-port {}",
                app.port
            ))
            .await?;
        let token = node
            .run(&format!(
                "ikadactl enroll app --port {}{client_flags}",
                free_port()?
            ))
            .await?
            .stdout;
        let join_client = format!(
            "ikada-dp join {token} --name app-1 --address 127.0.0.1 --service-port 1 --outbound \
             {port}:web:{inbound}"
        );
        client.run(&join_client).await?;
        let mesh = Mesh {
            node,
            server,
            client,
            join_client,
            join_node,
            port,
            _app: app,
        };
        mesh.until_requests(true).await?;
        Ok(mesh)
    }

    async fn until_requests(&self, pass: bool) -> Result<()> {
        let is_so = || async {
            get(self.port, "/")
                .await
                .is_ok_and(|answer| answer.app == "web")
                == pass
        };
        let log = || self.client.read("var/log/ikada-dp@app.service.log");
        wait_until(&format!("requests pass: {pass}"), TIMEOUT, is_so)
            .await
            .map(drop)
            .with_context(log)
    }
}

#[tokio::test]
async fn sidecars_outlive_the_only_node_that_their_token_names() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mesh = Mesh::start(dir.path(), "").await?;
    let first = &mesh.node;
    let second = Host::new(dir.path(), "cp-2")?;
    let third = Host::new(dir.path(), "cp-3")?;
    let api = Api::new(first.variables["KUMA_API_SERVER_HTTP_PORT"].parse()?)?;
    assert_eq!(
        api.get("/meshes").await?.status,
        403,
        "the API is closed, also to other users of the machine"
    );
    second
        .fails(
            &mesh.join_node.replace("ikada-cp", "ikada-dp"),
            "run `ikada-cp join TOKEN`",
        )
        .await;
    second
        .fails(&mesh.join_node[..mesh.join_node.len() - 5], "incomplete")
        .await;
    first.fails("ikada-cp init --global", "start over").await;
    first.fails("ikada-cp leave", "last node").await;
    first
        .fails(
            "ikadactl enroll web --port 80 --mesh other",
            "there is no mesh",
        )
        .await;
    for node in [&second, &third] {
        node.run(&mesh.join_node).await?;
        let [joined, created] = [node, first].map(|host| {
            host.read("etc/ikada/cp.yaml")
                .replace(&*host.root.to_string_lossy(), "")
        });
        assert_eq!(joined, created);
        assert!(!node.read("etc/ikada/cp.env").contains("TOKEN"));
    }
    for (host, line) in [
        (first, "ikada-cp init"),
        (&third, &mesh.join_node),
        (&mesh.client, &mesh.join_client),
    ] {
        let printed = host.run(line).await?.stderr;
        assert!(printed.ends_with(UNCHANGED), "{printed}");
    }
    assert_eq!(
        mesh.client
            .root
            .join("etc/ikada/dp/app.token")
            .metadata()?
            .permissions()
            .mode()
            & 0o777,
        0o600
    );

    // A proxy asks for the nodes once a minute, and whenever it connects.
    for (host, service) in [(&mesh.server, "web"), (&mesh.client, "app")] {
        host.run(&format!(
            "ikada-dp reload --work-dir run/ikada-dp-{service}"
        ))
        .await?;
        let knows_all = || async {
            host.read(&format!("var/lib/ikada-dp/{service}/nodes.json"))
                .contains(&third.variables["KUMA_DP_SERVER_PORT"])
        };
        wait_until("the proxy knows the new nodes", TIMEOUT, knows_all).await?;
    }
    let has_voters = || async {
        third
            .run("ikadactl cluster status")
            .await
            .is_ok_and(|printed| printed.stdout.contains("3 of 3 voters"))
    };
    wait_until("all nodes vote", TIMEOUT, has_voters).await?;
    first.run("ikada-cp leave --force").await?;
    assert_eq!(
        fs::read_dir(first.root.join("var/lib/ikada-cp"))?.count(),
        0
    );
    // The client starts without that node, and the server gets a change without it.
    mesh.client
        .run("ikada-dp reload --work-dir run/ikada-dp-app")
        .await?;
    mesh.until_requests(true).await?;
    second
        .run("ikadactl delete meshtrafficpermission allow-mesh")
        .await?;
    mesh.until_requests(false).await?;

    third.kill_all();
    fs::remove_dir_all(third.root.join("var/lib/ikada-cp"))?;
    third.fails("ikada-cp init", "second cluster").await;
    mesh.client.run("ikada-dp leave").await?;
    assert_eq!(
        fs::read_dir(mesh.client.root.join("etc/ikada/dp"))?.count(),
        0
    );
    assert!(
        mesh.client
            .run("ikada-dp leave")
            .await?
            .stderr
            .ends_with(UNCHANGED)
    );
    Ok(())
}

async fn request_on(connection: &mut TcpStream) -> Result<()> {
    connection
        .write_all(b"GET / HTTP/1.1\r\nhost: end\r\n\r\n")
        .await?;
    let mut answer = Vec::new();
    while !answer.ends_with(b"host: end\r\n\r\n") {
        ensure!(
            tokio::time::timeout(TIMEOUT, connection.read_buf(&mut answer)).await?? > 0,
            "the connection was closed"
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_token_is_renewed_for_one_name_until_its_id_is_revoked() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mesh = Mesh::start(dir.path(), " --renew-for 100s").await?;
    let joined = mesh.client.read("etc/ikada/dp/app.token");
    let renewed = || mesh.client.read("var/lib/ikada-dp/app/token");
    wait_until("the token is renewed", TIMEOUT, || async {
        !renewed().is_empty()
    })
    .await?;
    let [before, after] = [&joined, &renewed()].map(|token| unverified_claims(token).unwrap());
    assert!(
        after["exp"].as_u64() > before["exp"].as_u64()
            && after["jti"] == before["jti"]
            && after["Name"] == "app-1",
        "{after}"
    );

    let trust = ikada_pki::tls::client_config(ikada_pki::tls::Trust::Bundle(
        &mesh.client.read("etc/ikada/dp/app.ca.pem"),
    ))?;
    let client = reqwest::Client::builder()
        .no_proxy()
        .use_preconfigured_tls(trust)
        .build()?;
    let url = format!(
        "https://127.0.0.1:{}/ikada/check-in",
        mesh.node.variables["KUMA_DP_SERVER_PORT"]
    );
    let renew = async |token: &str, name: &str| {
        client
            .post(&url)
            .header("authorization", token)
            .json(&json!({"renewAs": name}))
            .send()
            .await
            .unwrap()
            .status()
            .as_u16()
    };
    let ordinary = mesh
        .node
        .run("ikadactl generate dataplane-token --name app-1 --valid-for 1h")
        .await?
        .stdout;
    let token = renewed();
    let altered = format!("{}AAAA", renewed());
    let statuses = [
        renew(&token, "app-1").await,
        renew(&token, "app-2").await,
        renew(&ordinary, "app-1").await,
        renew(&altered, "app-1").await,
    ];
    assert_eq!(statuses, [200, 403, 403, 401]);

    let revoked = STANDARD.encode(before["jti"].as_str().context("no id")?);
    mesh.node
        .apply(json!({
            "type": "Secret",
            "mesh": "default",
            "name": "dataplane-token-revocations-default",
            "data": revoked,
        }))
        .await?;
    assert_eq!(
        [
            renew(&joined, "app-1").await,
            renew(&renewed(), "app-1").await
        ],
        [401, 401]
    );
    let other = Host::new(dir.path(), "app-2")?;
    other.fails(&mesh.join_client, "token is revoked").await;
    assert!(!other.root.join("etc").exists());
    Ok(())
}

#[tokio::test]
async fn an_unused_mesh_neither_opens_the_first_zone_nor_replaces_its_ca() -> Result<()> {
    join_without_permission("--global", "--zone default --deny-by-default").await
}

#[tokio::test]
async fn an_unused_zone_does_not_open_a_global_that_denies_by_default() -> Result<()> {
    join_without_permission("--global --deny-by-default", "--zone default").await
}

/// Joins a zone to a global, of which only one has `allow-mesh`. Afterwards neither has it.
async fn join_without_permission(global_flags: &str, zone_flags: &str) -> Result<()> {
    const GET_CA: &str = "ikadactl get secret default.ca-builtin-cert-ca-1 -o json";
    init();
    let dir = tempfile::tempdir()?;
    let global = Host::new(dir.path(), "global-1")?;
    let zone = Host::new(dir.path(), "cp-1")?;
    global.run(&format!("ikada-cp init {global_flags}")).await?;
    zone.run(&format!("ikada-cp init {zone_flags}")).await?;
    let ca: serde_json::Value = serde_json::from_str(&zone.run(GET_CA).await?.stdout)?;
    let ca = ca["data"].as_str().context("the Secret has no data")?;
    let token = global
        .run("ikadactl generate user-token --name join --group mesh-system:admin --valid-for 1h")
        .await?;
    fs::write(zone.root.join("admin.token"), token.stdout)?;
    let certificate = global.read("var/lib/ikada-cp/tls/kuma-cp.crt");
    fs::write(zone.root.join("global.crt"), certificate)?;

    // Without `--yes`, the join fails if any policy or key of the global would reach the zone.
    zone.run(&format!(
        "ikadactl zone join --global https://127.0.0.1:{} --global-ca-cert-file global.crt \
         --global-token-file admin.token",
        global.variables["KUMA_API_SERVER_HTTPS_PORT"]
    ))
    .await?;

    for host in [&global, &zone] {
        let permissions = host.run("ikadactl get meshtrafficpermissions").await?;
        assert!(!permissions.stdout.contains("allow-mesh"));
        assert!(host.run(GET_CA).await?.stdout.contains(ca));
    }
    Ok(())
}

#[tokio::test]
async fn a_zone_enrolls_its_own_zone_proxies_and_a_name_needs_the_certificate() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let global = Host::new(dir.path(), "global-1")?;
    let west = Host::new(dir.path(), "west-1")?;
    let edge = Host::new(dir.path(), "edge-1")?;
    global.run("ikada-cp init --global").await?;
    assert!(global.read("etc/ikada/cp.yaml").contains("zoneToken"));
    global
        .fails("ikadactl enroll --egress", "node of their zone")
        .await;
    let init_zone = format!(
        "ikada-cp init {}",
        global.run("ikadactl enroll --zone west").await?.stdout
    );
    west.run(&init_zone).await?;
    assert!(west.run(&init_zone).await?.stderr.ends_with(UNCHANGED));

    let key = global.run("ikadactl generate signing-key").await?.stdout;
    global
        .apply(
            json!({"type": "GlobalSecret", "name": "zone-token-signing-key-1", "data": key.trim()}),
        )
        .await?;
    let is_refused = || async {
        west.run("ikadactl zone status")
            .await
            .is_ok_and(|printed| printed.stdout.contains("repeat that instead"))
    };
    wait_until("the zone is told to enroll again", TIMEOUT, is_refused).await?;
    west.run(&format!(
        "ikada-cp init {}",
        global.run("ikadactl enroll --zone west").await?.stdout
    ))
    .await?;

    // The server listens on this loopback address too, but no interface has it, so the certificate
    // lacks it.
    let shared_name = format!(
        "https://127.0.0.9:{}",
        west.variables["KUMA_DP_SERVER_PORT"]
    );
    let token = west
        .run(&format!(
            "ikadactl enroll --egress --port {} --cp-address {shared_name}",
            free_port()?
        ))
        .await?
        .stdout;
    let join = format!("ikada-dp join {token} --name egress-1 --address 127.0.0.1");
    edge.fails(&join, "general.tlsNames").await;
    west.run("ikada-cp init --tls-name 127.0.0.9").await?;
    edge.run(&join).await?;
    let is_known = || async {
        global
            .run("ikadactl get zoneegresses")
            .await
            .is_ok_and(|printed| printed.stdout.contains("egress-1"))
    };
    wait_until("the global knows the egress", TIMEOUT, is_known)
        .await
        .map(drop)
}

#[tokio::test]
async fn a_joining_node_does_not_lock_out_the_zones_and_users_of_its_cluster() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let first = Host::new(dir.path(), "global-1")?;
    let second = Host::new(dir.path(), "global-2")?;
    let settings = json!({
        "apiServer": {"authn": {"anonymousAccess": "read"}},
        "multizone": {"global": {"kds": {"auth": {"type": "none"}}}},
        "access": {
            "type": "static",
            "static": {"adminResources": {"groups": ["mesh-system:admin", "ops"]}},
        },
    });
    fs::create_dir_all(first.root.join("etc/ikada"))?;
    fs::write(first.root.join("etc/ikada/cp.yaml"), settings.to_string())?;
    let printed = second
        .run(&first.run("ikada-cp init --global").await?.stdout)
        .await?
        .stderr;
    let file = second.read("etc/ikada/cp.yaml");
    assert!(!file.contains("rbac"), "{file}");
    assert!(
        file.contains("ops") && !file.contains("zoneToken") && printed.contains("anonymousAccess"),
        "{file}{printed}"
    );
    assert_eq!(
        Api::new(second.variables["KUMA_API_SERVER_HTTP_PORT"].parse()?)?
            .get("/meshes")
            .await?
            .status,
        200
    );
    Ok(())
}

#[tokio::test]
async fn joining_again_keeps_an_edited_definition_and_replaces_no_other_proxy() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "cp-1")?;
    let host = Host::new(dir.path(), "web-1")?;
    node.run("ikada-cp init").await?;
    let token = node
        .run(&format!("ikadactl enroll web --port {}", free_port()?))
        .await?
        .stdout;
    let join = format!("ikada-dp join {token} --name web-1 --address 127.0.0.1 --service-port 1");
    let file = host.root.join("etc/ikada/dp/web.yaml");
    fs::create_dir_all(host.root.join("etc/ikada/dp"))?;
    fs::write(&file, "{type: Dataplane, mesh: other}")?;
    host.fails(&join, "has the mesh \"other\"").await;
    fs::write(&file, "{type: Dataplane, mesh: default}")?;
    host.run(&join).await?;
    assert_eq!(
        host.read("etc/ikada/dp/web.yaml.orig"),
        "{type: Dataplane, mesh: default}"
    );
    host.run("ikada-dp leave").await?;
    assert_eq!(fs::read_dir(host.root.join("etc/ikada/dp"))?.count(), 0);

    fs::write(&file, "{type: Dataplane, mesh: default}")?;
    host.run("ikada-dp leave").await?;
    assert!(file.with_extension("yaml.saved").exists());
    assert!(!file.exists());
    Ok(())
}

#[tokio::test]
async fn a_failed_join_changes_nothing_and_a_second_one_keeps_what_it_is_not_told() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "cp-1")?;
    let host = Host::new(dir.path(), "web-1")?;
    node.run("ikada-cp init").await?;
    let app = App::start("web").await?;
    let inbound = free_port()?;
    let outbound = free_port()?;
    let enroll = format!("ikadactl enroll web --port {inbound}");
    let token = node.run(&format!("{enroll}/http")).await?.stdout;
    let join = format!(
        "ikada-dp join {token} --name web-1 --address 127.0.0.1 --service-port {} --outbound \
         {outbound}:web:{inbound}",
        app.port
    );

    // A real Envoy could be ready before a stalled `join` looks for the first time.
    host.install_envoy("exec sleep 600")?;
    host.fails(&format!("{join} --timeout 1ms"), "the machine is as it was")
        .await;
    assert!(!host.root.join("etc").exists());
    assert!(!host.root.join("var/lib/ikada-dp").exists());

    host.install_envoy(":")?;
    host.run(&join).await?;
    let definition = host.read("etc/ikada/dp/web.yaml");
    let process = host.read("run/ikada-dp@web.service.pid");
    let token = node.run(&enroll).await?.stdout;

    host.run(&format!("ikada-dp join {token}")).await?;

    assert_eq!(host.read("etc/ikada/dp/web.yaml"), definition);
    assert_eq!(host.read("run/ikada-dp@web.service.pid"), process);
    let answers = || async { get(outbound, "/").await.is_ok() };
    wait_until("the application answers", TIMEOUT, answers).await?;
    Ok(())
}

#[tokio::test]
async fn a_port_without_a_protocol_is_tcp_unless_its_service_has_one() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "cp-1")?;
    node.run("ikada-cp init").await?;
    let tags = json!({"kuma.io/service": "web", "kuma.io/protocol": "http"});
    node.apply(json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "web-1",
        "networking": {"address": "192.0.2.1", "inbound": [{"port": 80, "tags": tags}]},
    }))
    .await?;
    node.apply(json!({
        "type": "MeshService",
        "mesh": "default",
        "name": "stock",
        "spec": {"selector": {}, "ports": [{"port": 80, "targetPort": 80, "appProtocol": "grpc"}]},
    }))
    .await?;

    for (arguments, expected) in [
        ("db --port 80", "tcp"),
        ("web --port 80", "http"),
        ("web --port 81", "tcp"),
        ("web --port 80/tcp", "tcp"),
        ("stock --port 80", "grpc"),
    ] {
        let token = node.run(&format!("ikadactl enroll {arguments}")).await?;

        let Invitation::Proxy(ProxyInvitation {
            role: ProxyRole::Sidecar { ports, .. },
            ..
        }) = Invitation::decode(&token.stdout)?
        else {
            bail!("the token is not for a sidecar");
        };
        assert_eq!(ports.all()[0].protocol, expected, "{arguments}");
    }
    Ok(())
}

#[tokio::test]
async fn a_first_join_refuses_an_application_that_listens_on_all_addresses() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "cp-1")?;
    let host = Host::new(dir.path(), "web-1")?;
    node.run("ikada-cp init").await?;
    let enroll = format!("ikadactl enroll web --port {}", free_port()?);
    let token = node.run(&enroll).await?.stdout;
    let application = std::net::TcpListener::bind("0.0.0.0:0")?;
    let port = application.local_addr()?.port();
    let join =
        format!("ikada-dp join {token} --name web-1 --address 127.0.0.1 --service-port {port}");

    host.fails(&join, "give --allow-bypass").await;
    assert!(!host.root.join("etc/ikada").exists());

    host.run(&format!("{join} --allow-bypass")).await?;
    let again = host.run(&join).await?.stderr;
    assert!(again.contains("callers can bypass the sidecar"), "{again}");
    Ok(())
}

#[tokio::test]
async fn a_service_with_two_ports_gets_calls_on_both() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "cp-1")?;
    let host = Host::new(dir.path(), "shop-1")?;
    node.run("ikada-cp init").await?;
    let front = App::start("front").await?;
    let admin = App::start("admin").await?;
    let first = free_port()?;
    let second = free_port()?;

    let enroll = format!("ikadactl enroll shop --port {first} --port");
    node.fails(&format!("{enroll} {first}"), "different ports")
        .await;
    node.fails(&format!("{enroll} {second}/udp"), "9090/grpc")
        .await;
    let token = node.run(&format!("{enroll} {second}/tcp")).await?.stdout;

    let to_front = free_port()?;
    let to_admin = free_port()?;
    let join = format!(
        "ikada-dp join {token} --name shop-1 --address 127.0.0.1 --outbound \
         {to_front}:shop:{first} --outbound {to_admin}:shop:{second} --service-port {}",
        front.port
    );
    host.fails(&join, &format!("in this order: {first}, {second}"))
        .await;
    let join = format!("{join} --service-port {}", admin.port);
    host.fails(
        &format!("{join} --binary-path no-envoy"),
        "Envoy 1.38 to 1.40 from https",
    )
    .await;
    host.run(&join).await?;

    for (port, app) in [(to_front, "front"), (to_admin, "admin")] {
        let answers = || async { get(port, "/").await.is_ok_and(|answer| answer.app == app) };
        wait_until(&format!("{app} answers"), TIMEOUT, answers).await?;
    }
    Ok(())
}
