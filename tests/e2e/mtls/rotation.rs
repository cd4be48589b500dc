//! The CA of a mesh is replaced while real sidecars talk.

use crate::{
    mtls::identities::Traffic,
    proxies::mesh::{LIMIT, dataplane, mesh, permission, with_outbound},
};
use ikada_harness::{
    Node,
    apps::{self, App},
    ctl, ctl_ok, envoy, free_port,
    stock::{Features, StockEnvoy},
    wait_until,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::time::SystemTime;

/// Its clients make a connection for every request, and so a handshake.
pub fn plain_tcp(mut dataplane: Value) -> Value {
    dataplane["networking"]["inbound"][0]["tags"]["kuma.io/protocol"] = json!("tcp");
    dataplane
}

/// The CAs that an Envoy accepts, as it has them.
async fn accepted(proxy: &StockEnvoy) -> Value {
    let dump: Value = serde_json::from_str(
        &proxy
            .admin("/config_dump?resource=dynamic_active_secrets")
            .await
            .unwrap(),
    )
    .unwrap();
    dump["configs"]
        .as_array()
        .unwrap()
        .iter()
        .find_map(|s| s.pointer("/secret/validation_context/trusted_ca"))
        .unwrap()
        .clone()
}

#[tokio::test]
async fn a_ca_is_replaced_without_a_failed_request() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let own = ikada_pki::identity_ca("corp", SystemTime::now()).unwrap();
    let mut provided = mesh("default");
    let conf =
        json!({"cert": {"inlineString": own.bundle()}, "key": {"inlineString": own.key_pem}});
    provided["mtls"]["backends"][0] = json!({"name": "ca-1", "type": "provided", "conf": conf});
    cp.api.apply(&provided).await.unwrap();
    cp.api.apply(&permission("Allow")).await.unwrap();
    let app = App::start("web").await.unwrap();
    let [server, client, out] = [(); 3].map(|()| free_port().unwrap());
    let start = async |name: &str, spec: Value| {
        let token = cp.api.dataplane_token("default", name).await.unwrap();
        StockEnvoy::start(
            &cp,
            &envoy,
            &dir.path().join(name),
            &spec,
            &token,
            Features::Delta,
        )
        .await
        .unwrap()
    };
    let web = start("web", plain_tcp(dataplane("web", server, app.port))).await;
    let _cli = start(
        "cli",
        with_outbound(dataplane("cli", client, app.port), out, "web", server),
    )
    .await;
    wait_until("a request with a provided CA", LIMIT, || async {
        apps::get(out, "/").await.is_ok_and(|a| a.status == 200)
    })
    .await
    .unwrap();
    let first = accepted(&web).await;

    // A proxy that does not answer holds the rotation up.
    web.process.signal(Signal::SIGSTOP).unwrap();
    ctl_ok(Some(&cp), &["ca", "start"]).await;
    let early = ctl(Some(&cp), &["ca", "switch", "--timeout", "0s"]).await;
    assert!(
        !early.status.success() && String::from_utf8_lossy(&early.stderr).contains("web"),
        "{early:?}"
    );
    assert!(
        ctl_ok(Some(&cp), &["ca", "status"])
            .await
            .contains("from ca-1 to ca-2: started")
    );
    web.process.signal(Signal::SIGCONT).unwrap();

    let traffic = Traffic::through(out);
    // The last three are between two builtin CAs, which have the same subject and serial number.
    for step in ["switch", "finish", "start", "switch", "abort"] {
        ctl_ok(Some(&cp), &["ca", step]).await;
        traffic.goes_on().await;
    }
    assert_ne!(accepted(&web).await, first);
    let file = dir.path().join("own.pem").display().to_string();
    std::fs::write(&file, own.bundle()).unwrap();
    ctl_ok(
        Some(&cp),
        &[
            "ca",
            "rotate",
            "--name",
            "corp",
            "--cert-file",
            &file,
            "--key-file",
            &file,
        ],
    )
    .await;
    wait_until("the provided CA and no other", LIMIT, || async {
        accepted(&web).await == first
    })
    .await
    .unwrap();
    assert_eq!(traffic.failures().await, [""; 0], "{}", cp.process.output());
    assert!(
        !cp.api
            .get("/meshes/default/secrets")
            .await
            .unwrap()
            .text
            .contains("ca-builtin")
    );
}
