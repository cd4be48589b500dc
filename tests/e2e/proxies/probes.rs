//! HTTP probes: those that Envoy makes, and those that it lets through.

use crate::proxies::mesh::{LIMIT, dataplane, mesh};
use ikada_harness::{
    Node,
    apps::{self, App},
    envoy, free_port,
    stock::{Features, StockEnvoy},
    wait_until,
};
use serde_json::json;

#[tokio::test]
async fn probes_pass_without_mtls_and_their_status_decides() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[("KUMA_DP_SERVER_HDS_INTERVAL", "1s")], &[])
        .await
        .unwrap();
    cp.api.apply(&mesh("default")).await.unwrap();
    let app = App::start("web").await.unwrap();
    let other = App::start("other").await.unwrap();
    let [port, probes, second] = [(); 3].map(|()| free_port().unwrap());
    let mut web = dataplane("web", port, app.port);
    web["probes"] = json!({
        "port": probes,
        "endpoints": [
            {"path": "/alive", "inboundPort": app.port, "inboundPath": "/healthz"},
            {"path": "/other", "inboundPort": other.port, "inboundPath": "/up"},
        ],
    });
    // The port of the probes is an application that knows some paths and not others.
    let probed = json!({
        "port": second,
        "servicePort": probes,
        "tags": {"kuma.io/service": "probed"},
        "serviceProbe": {"http": {"path": "/alive"}},
    });
    web["networking"]["inbound"]
        .as_array_mut()
        .unwrap()
        .push(probed);
    let token = cp.api.dataplane_token("default", "web").await.unwrap();
    let _proxy = StockEnvoy::start(
        &cp,
        &envoy,
        &dir.path().join("web"),
        &web,
        &token,
        Features::Delta,
    )
    .await
    .unwrap();

    let arrives = async |path: &str, line: &str| {
        apps::get(probes, path)
            .await
            .is_ok_and(|a| a.body.contains(line))
    };
    wait_until("a probe at the application", LIMIT, || {
        arrives("/alive?deep=1", "web\nGET /healthz?deep=1 ")
    })
    .await
    .unwrap();
    assert!(arrives("/other", "other\nGET /up ").await);
    assert_eq!(apps::get(probes, "/alive/more").await.unwrap().status, 404);
    assert!(
        apps::get(port, "/healthz").await.is_err(),
        "the inbound itself wants mTLS"
    );

    let is_ready = async || {
        cp.api
            .get("/meshes/default/dataplanes/web")
            .await
            .unwrap()
            .json()
            .unwrap()["networking"]["inbound"][1]["state"]
            != "NotReady"
    };
    wait_until("ready by status 200", LIMIT, || async { is_ready().await })
        .await
        .unwrap();
    web["networking"]["inbound"][1]["serviceProbe"]["http"]["path"] = json!("no slash");
    assert!(
        cp.api
            .apply(&web)
            .await
            .unwrap_err()
            .to_string()
            .contains("must begin with /")
    );
    web["networking"]["inbound"][1]["serviceProbe"]["http"]["path"] = json!("/unknown");
    cp.api.apply(&web).await.unwrap();
    wait_until("not ready by status 404", LIMIT, || async {
        !is_ready().await
    })
    .await
    .unwrap();
}
