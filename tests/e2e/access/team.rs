//! A team's daily work under RBAC, with real traffic.

use super::{audited, permission, start_cluster};
use ikada_harness::{
    Node, Sidecar, answers,
    apps::App,
    ctl, ctl_ok, envoy, free_port,
    resources::{dataplane, mesh},
    shows,
};
use serde_json::json;
use std::fs;

/// Runs `ikadactl` with a token, and returns its exit code and all that it printed.
async fn run(node: &Node, token: &str, args: &[&str]) -> (i32, String) {
    let output = ctl(Some(node), &[args, &["--token", token.trim()]].concat()).await;
    (
        output.status.code().unwrap(),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_team_changes_only_its_own_policies_and_rolls_back_a_predicted_outage() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = start_cluster(dir.path(), &[]).await;
    nodes[0].api.apply(&mesh()).await.unwrap();
    let ann = ctl_ok(
        Some(&nodes[0]),
        &[
            "generate",
            "user-token",
            "--name",
            "ann",
            "--group",
            "web",
            "--valid-for",
            "1h",
        ],
    )
    .await;
    let file = |dataplane: &str, action: &str| {
        let path = dir.path().join(format!("{dataplane}-{action}.json"));
        fs::write(&path, permission(dataplane, action).to_string()).unwrap();
        path.display().to_string()
    };

    let app = App::start("web").await.unwrap();
    let port = free_port().unwrap();
    let outbound = free_port().unwrap();
    let to_web = json!({
        "port": outbound,
        "backendRef": {"kind": "MeshService", "name": "web", "port": port},
    });
    let mut proxies = Vec::new();
    for (node, name, port, outbounds) in [
        (&nodes[1], "web", port, Vec::new()),
        (&nodes[2], "client", free_port().unwrap(), vec![to_web]),
    ] {
        let resource = dataplane(name, port, app.port, &outbounds)
            .unwrap()
            .to_string();
        proxies.push(
            Sidecar::start(node, &envoy(), dir.path(), "default", name, &resource)
                .await
                .unwrap(),
        );
    }

    // The team may change the policies of its own service, and no others.
    let (code, text) = run(&nodes[1], &ann, &["apply", "-f", &file("web", "Allow")]).await;
    assert_eq!(code, 0, "{text}");
    answers(outbound, 3, |answer| answer.app == "web")
        .await
        .unwrap();
    assert_eq!(
        run(
            &nodes[1],
            &ann,
            &["auth", "can-i", "-f", &file("client", "Allow")]
        )
        .await
        .0,
        2
    );
    let (code, text) = run(&nodes[1], &ann, &["apply", "-f", &file("client", "Allow")]).await;
    assert!(code == 1 && text.contains("Access Denied"), "{text}");
    assert_eq!(
        audited(&nodes[1], "ann", 2).await,
        ["CREATE web allowed", "CREATE client denied"]
    );

    // `diff` predicts the outage. The leader takes the write, and dies right after it.
    let (_, text) = run(&nodes[2], &ann, &["diff", "-f", &file("web", "Deny")]).await;
    assert!(
        text.contains("client -> web in mesh default: allowed now, then denied"),
        "{text}"
    );
    let (code, text) = run(&nodes[0], &ann, &["apply", "-f", &file("web", "Deny")]).await;
    assert_eq!(code, 0, "{text}");
    nodes[0].process.kill();
    answers(outbound, 3, |answer| answer.status == 403)
        .await
        .unwrap();

    shows(&nodes[2], "/meshes/default", |_| true).await.unwrap();
    let (code, text) = run(
        &nodes[2],
        &ann,
        &["rollback", "meshtrafficpermission", "web"],
    )
    .await;
    assert_eq!(code, 0, "{text}");
    answers(outbound, 3, |answer| answer.app == "web")
        .await
        .unwrap();

    // Every node has each change once, with its author: also the former leader, which applies its
    // log again.
    nodes[0].restart().await.unwrap();
    for node in [&nodes[2], &nodes[0]] {
        assert_eq!(
            audited(node, "ann", 3).await,
            [
                "CREATE web allowed",
                "UPDATE web allowed",
                "UPDATE web allowed"
            ]
        );
    }
    drop(proxies);
}
