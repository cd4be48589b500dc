//! The default retries of calls through an ingress.

use super::traffic::port;
use ikada_harness::{
    Global, WAIT_LIMIT, answers,
    apps::{self, App},
    envoy,
    resources::{dataplane, mesh, outbound, permission},
    wait_until,
};
use tokio::net::TcpStream;

#[tokio::test]
async fn a_retry_reaches_another_instance_and_a_post_runs_once() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let global = Global::start(dir.path(), &[]).await.unwrap();
    global.cp.api.apply(&mesh()).await.unwrap();
    global.cp.api.apply(&permission("Allow")).await.unwrap();
    let (east, west) = tokio::try_join!(
        global.zone(dir.path(), "east", &[]),
        global.zone(dir.path(), "west", &[]),
    )
    .unwrap();

    let [web, out, late_port] = [(); 3].map(|()| port());
    let instance = |name: &str, address: &str, app_port: u16| {
        let mut instance = dataplane("web", web, app_port, &[]).unwrap();
        instance["name"] = name.into();
        instance["networking"]["address"] = address.into();
        instance
    };
    let steady = App::start("steady").await.unwrap();
    let steady_instance = instance("steady", "127.0.0.2", steady.port);
    let late_instance = instance("late", "127.0.0.3", late_port);
    let client = dataplane("cli", port(), port(), &[outbound(out, "west", "web", web)]).unwrap();
    let _proxies = tokio::try_join!(
        west.sidecar(&envoy, &steady_instance),
        west.sidecar(&envoy, &late_instance),
        west.ingress(&global, &envoy, "in"),
        east.sidecar(&envoy, &client),
    )
    .unwrap();

    // The ingress would eject an instance that is called before its Envoy listens.
    for address in ["127.0.0.2", "127.0.0.3"] {
        let listens = || async { TcpStream::connect((address, web)).await.is_ok() };
        wait_until("the sidecar listens", WAIT_LIMIT, listens)
            .await
            .unwrap();
    }
    answers(out, 1, |a| a.app == "steady").await.unwrap();

    let http = reqwest::Client::new();
    let post = async || {
        let request = http.post(format!("http://127.0.0.1:{out}/"));
        request.send().await.unwrap().status().as_u16()
    };

    // The client renews its connection twice, and so meets the instance that does not listen yet.
    for _ in 0..110 {
        assert_eq!(post().await, 200);
    }

    let late = App::start_on("late", late_port).await.unwrap();
    answers(out, 1, |a| a.app == "late").await.unwrap();
    late.answer_with(504);
    assert_eq!(apps::get(out, "/").await.unwrap().app, "steady");

    // A retry would reach the other instance, and succeed.
    late.answer_with(200);
    steady.answer_with(504);
    assert_eq!(post().await, 504);
}
