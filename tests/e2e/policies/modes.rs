//! What a Mesh without labels does to real traffic, and what its other mode changes.

use super::own_fields::{echo_server, send};
use crate::zones::traffic::{in_mesh, port};
use ikada_harness::{
    NO_DEFAULT_MESH, Sidecar, WAIT_LIMIT, Zone, answers,
    apps::App,
    ctl_ok, envoy,
    resources::{dataplane, outbound, permission},
    wait_until,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n";

/// A client with an outbound to each of three HTTP ports of one server.
struct Calls {
    zone: Zone,
    app: App,
    web: u16,
    chat: u16,
    silent: u16,
    _silent_server: TcpListener,
    _sidecars: [Sidecar; 2],
    _dir: TempDir,
}

fn mesh_file() -> Value {
    json!({
        "type": "Mesh",
        "name": "default",
        "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    })
}

impl Calls {
    async fn start() -> Calls {
        let dir = tempfile::tempdir().unwrap();
        let zone = Zone::start(dir.path(), "east", &[NO_DEFAULT_MESH]).await;
        let zone = zone.unwrap();
        zone.cp.api.apply(&mesh_file()).await.unwrap();
        zone.cp.api.apply(&permission("Allow")).await.unwrap();

        let app = App::start("web").await.unwrap();
        let silent_server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent_port = silent_server.local_addr().unwrap().port();
        let mut server = dataplane("server", port(), app.port, &[]).unwrap();
        let inbounds = server["networking"]["inbound"].as_array_mut().unwrap();
        for application in [echo_server().await, silent_port] {
            let mut inbound = inbounds[0].clone();
            inbound["port"] = port().into();
            inbound["servicePort"] = application.into();
            inbounds.push(inbound);
        }

        let ports @ [web, chat, silent] = [port(), port(), port()];
        let outbound_to = |(local, inbound): (u16, &Value)| {
            let port = inbound["port"].as_u64().unwrap().try_into().unwrap();
            outbound(local, "east", "server", port)
        };
        let outbounds = Vec::from_iter(ports.into_iter().zip(&*inbounds).map(outbound_to));
        let client = dataplane("client", port(), app.port, &outbounds).unwrap();
        let sidecars = [
            zone.sidecar(&envoy(), &server).await.unwrap(),
            zone.sidecar(&envoy(), &client).await.unwrap(),
        ];
        answers(web, 1, |answer| answer.app == "web").await.unwrap();

        Calls {
            zone,
            app,
            web,
            chat,
            silent,
            _silent_server: silent_server,
            _sidecars: sidecars,
            _dir: dir,
        }
    }

    async fn apply(&self, resource: &Value) {
        self.zone.cp.api.apply(resource).await.unwrap();
    }

    async fn mode(&self) -> Value {
        let answer = self.zone.cp.api.get("/meshes/default").await.unwrap();
        let mesh: Value = serde_json::from_str(&answer.text).unwrap();
        mesh["labels"]["ikada.io/defaults"].clone()
    }

    /// How often one POST arrives at an application that answers 503.
    async fn deliveries_of_a_post(&self) -> u64 {
        let before = self.app.requests();
        self.app.answer_with(503);
        send(self.web, "POST /", "content-length: 0\r\n").await;
        self.app.answer_with(200);
        self.app.requests() - before
    }

    async fn answer_to_http10(&self) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.web)).await.unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    async fn upgrade_gets(&self, status: u16) {
        let has_status = || async { send(self.chat, "GET /", UPGRADE).await.0 == status };
        wait_until(&format!("an upgrade gets {status}"), WAIT_LIMIT, has_status)
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_new_mesh_is_safe_without_labels_and_keeps_its_mode() {
    let calls = Calls::start().await;

    assert_eq!(calls.mode().await, "ikada");
    assert_eq!(calls.deliveries_of_a_post().await, 1);
    assert!(calls.answer_to_http10().await.starts_with("HTTP/1.0 200"));
    calls.upgrade_gets(101).await;

    // Its name sorts after that of the initial policy.
    let conf = json!({"http": {"requestTimeout": "1s"}});
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]});
    let timeouts = in_mesh("MeshTimeout", "timeouts", spec);
    let file = calls.zone.dir.join("timeouts.json");
    std::fs::write(&file, timeouts.to_string()).unwrap();
    let arguments = ["apply", "--wait", "-f", file.to_str().unwrap()];
    ctl_ok(Some(&calls.zone.cp), &arguments).await;
    assert_eq!(send(calls.silent, "GET /", "").await.0, 504);

    let mut mesh = mesh_file();
    mesh["networking"] = json!({"webSockets": false});
    calls.apply(&mesh).await;
    calls.upgrade_gets(403).await;
    assert_eq!(calls.mode().await, "ikada");
    assert_eq!(calls.deliveries_of_a_post().await, 1);

    let mut mesh = mesh_file();
    mesh["labels"] = json!({"ikada.io/defaults": "kuma"});
    calls.apply(&mesh).await;
    calls.apply(&mesh_file()).await;
    let is_repeated = || async { calls.deliveries_of_a_post().await == 6 };
    wait_until("a POST is repeated as in Kuma", WAIT_LIMIT, is_repeated)
        .await
        .unwrap();
    assert_eq!(calls.mode().await, "kuma");
    assert!(calls.answer_to_http10().await.contains(" 426 "));
}
