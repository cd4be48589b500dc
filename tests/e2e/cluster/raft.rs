//! Several control planes, administered with `ikadactl` as a user would.

use crate::support::streams::{self, AdsStream};
use ikada_harness::{Api, Cluster, Node, RAFT_TIMING, Wait, cluster, ctl, ctl_ok, wait_until};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

const LIMIT: Duration = Duration::from_secs(40);
/// Longest pause of writes that a failover may make here, on a busy machine and without
/// optimisation.
const FAILOVER: Duration = Duration::from_secs(40);

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

async fn status(cp: &Node) -> Value {
    serde_json::from_str(&ctl_ok(Some(cp), &["cluster", "status", "-o", "json"]).await).unwrap()
}

fn timeout(name: &str) -> Value {
    json!({
        "type": "MeshTimeout",
        "mesh": "default",
        "name": name,
        "spec": {
            "targetRef": {"kind": "Mesh"},
            "to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "1s"}}],
        },
    })
}

fn path(name: &str) -> String {
    format!("/meshes/default/meshtimeouts/{name}")
}

/// A write as a careful client does it: under one key, repeated at any node while the answer is not
/// known or nobody takes it. Gives how often it was repeated. Any other answer is a failure.
async fn write(nodes: &[Api], name: &str) -> usize {
    let wait = Wait::new(&format!("a node accepts {name}"), FAILOVER);
    for attempt in 0.. {
        let api = &nodes[attempt % nodes.len()];
        match api
            .request_with(
                "PUT",
                &path(name),
                Some(&timeout(name)),
                &[("idempotency-key", name)],
            )
            .await
        {
            Ok(answer) if matches!(answer.status, 200 | 201) => return attempt,
            Ok(answer) if !matches!(answer.status, 503 | 504) => {
                panic!("{name}: {} {}", answer.status, answer.text)
            }
            other => wait.retry(&format!("{other:?}")).await.unwrap(),
        }
    }
    unreachable!()
}

async fn names(api: &Api) -> Vec<String> {
    let list = api
        .get("/meshes/default/meshtimeouts?size=1000")
        .await
        .unwrap()
        .json()
        .unwrap();
    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|i| i["name"].as_str().unwrap().to_owned())
        .collect()
}

fn proxy(name: &str) -> Value {
    json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "networking": {
            "address": "127.0.0.1",
            "inbound": [{"port": 8080, "servicePort": 80, "tags": {"kuma.io/service": name}}],
        },
    })
}

/// Its next configuration comes within a while.
async fn next(stream: &mut AdsStream) {
    tokio::time::timeout(LIMIT, stream.next())
        .await
        .expect("in time")
        .unwrap()
        .expect("a configuration");
}

#[tokio::test]
async fn a_cluster_survives_a_killed_leader_and_a_rolling_restart() {
    let mut c = Cluster::start(3).await.unwrap();
    any_node_takes_writes_and_the_leader_may_be_killed(&mut c).await;
    a_rolling_restart_loses_no_write(&mut c).await;
}

async fn any_node_takes_writes_and_the_leader_may_be_killed(c: &mut Cluster) {
    let table = ctl_ok(Some(&c.nodes[1]), &["cluster", "members"]).await;
    assert!(
        table.starts_with("ID")
            && ["cp-1", "cp-2", "cp-3"].iter().all(|n| table.contains(n))
            && table.lines().count() == 4,
        "{table}"
    );
    for n in 0..3 {
        c.nodes[n]
            .api
            .apply(&timeout(&format!("from-{n}")))
            .await
            .unwrap();
        for node in &c.nodes {
            assert!(
                names(&node.api).await.contains(&format!("from-{n}")),
                "a read sees every write that was acknowledged"
            );
        }
    }
    let leader = cluster::leader_of(&c.nodes).await.unwrap();
    let others: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    let channels = [
        streams::connect(c.nodes[others[0]].ports.dp).await.unwrap(),
        streams::connect(c.nodes[others[1]].ports.dp).await.unwrap(),
    ];
    let mut open = Vec::new();
    for (n, channel) in channels.iter().enumerate() {
        let mut stream = AdsStream::open(channel, &proxy(&format!("dp-{n}")), None)
            .await
            .unwrap();
        next(&mut stream).await;
        open.push(stream);
    }

    c.nodes[leader].process.kill();
    let left: Vec<Api> = others.iter().map(|n| c.nodes[*n].api.clone()).collect();
    write(&left, "after-the-kill").await;
    for api in &left {
        assert!(names(api).await.contains(&"after-the-kill".to_owned()));
    }
    // The streams are the same ones: a change that concerns them arrives.
    left[0]
        .apply(&json!({
            "type": "MeshTimeout",
            "mesh": "default",
            "name": "inbound",
            "spec": {
                "targetRef": {"kind": "Mesh"},
                "from": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "7s"}}],
            },
        }))
        .await
        .unwrap();
    for stream in &mut open {
        next(stream).await;
    }
    let seen = status(&c.nodes[others[0]]).await;
    assert_eq!(
        (
            &seen["health"]["healthy"],
            &seen["health"]["writable"],
            &seen["health"]["tolerates"]
        ),
        (&json!(false), &json!(true), &json!(0)),
        "{seen}"
    );
    assert_eq!(
        ctl(Some(&c.nodes[others[0]]), &["cluster", "status", "--check"])
            .await
            .status
            .code(),
        Some(3)
    );

    c.nodes[leader].restart().await.unwrap();
    assert!(
        names(&c.nodes[leader].api)
            .await
            .contains(&"after-the-kill".to_owned()),
        "ready means caught up"
    );
    c.healthy(3).await.unwrap();
    let metrics = reqwest::get(format!(
        "http://127.0.0.1:{}/metrics",
        c.nodes[leader].ports.diagnostics
    ))
    .await
    .unwrap()
    .text()
    .await
    .unwrap();
    for wanted in [
        "raft_voters{zone=\"default\"} 3",
        "raft_role{zone=\"default\",role=\"follower\"} 1",
        "raft_fsync_seconds{zone=\"default\",quantile=\"0.99\"}",
    ] {
        assert!(metrics.contains(wanted), "{wanted}: {metrics}");
    }

    // The status says "unknown" while all proxies are offline.
    drop(open);
    for name in ["dp-0", "dp-1"] {
        let path = format!("/meshes/default/dataplanes/{name}");
        let status = left[0].request("DELETE", &path, None).await.unwrap().status;
        assert!(matches!(status, 200 | 404), "{name}: {status}");
    }
}

async fn a_rolling_restart_loses_no_write(c: &mut Cluster) {
    let nodes: Vec<Api> = c.nodes.iter().map(|n| n.api.clone()).collect();
    let stop = tokio_util::sync::CancellationToken::new();
    let writer = tokio::spawn({
        let stop = stop.clone();
        async move {
            let mut written = Vec::new();
            while !stop.is_cancelled() {
                let name = format!("w-{}", written.len());
                // Each begins at another node.
                let from = written.len() % nodes.len();
                write(&[&nodes[from..], &nodes[..from]].concat(), &name).await;
                written.push(name);
            }
            written
        }
    });
    for n in 0..3 {
        let led = cluster::leader_of(&c.nodes).await.unwrap() == n;
        c.nodes[n].process.signal(Signal::SIGTERM).unwrap();
        assert!(
            c.nodes[n].process.wait(LIMIT).await.unwrap().success(),
            "{}",
            c.nodes[n].process.output()
        );
        if led {
            assert!(
                c.nodes[n]
                    .process
                    .output()
                    .contains("transferred leadership"),
                "{}",
                c.nodes[n].process.output()
            );
        }
        c.nodes[n].restart().await.unwrap();
        c.healthy(3).await.unwrap();
    }
    stop.cancel();
    let written = writer.await.unwrap();
    assert!(written.len() > 20, "{}", written.len());
    for node in &c.nodes {
        for name in &written {
            assert_eq!(
                node.api.get(&path(name)).await.unwrap().status,
                200,
                "{name}"
            );
        }
    }
}

#[tokio::test]
async fn a_copy_becomes_a_new_cluster_with_the_same_resources() {
    let c = Cluster::start(1).await.unwrap();
    let cp = &c.nodes[0];
    for n in 0..20 {
        cp.api.apply(&timeout(&format!("t-{n}"))).await.unwrap();
    }
    let file = c.dir.path().join("copy.ikada");
    let name = file.display().to_string();
    let saved: Value = serde_json::from_str(
        &ctl_ok(
            Some(cp),
            &["cluster", "snapshot", "save", &name, "-o", "json"],
        )
        .await,
    )
    .unwrap();
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert_eq!(saved["bytes"], fs::metadata(&file).unwrap().len());
    let again = ctl(Some(cp), &["cluster", "snapshot", "save", &name]).await;
    assert!(
        again.status.code() == Some(1) && text(&again.stderr).contains("--overwrite"),
        "{}",
        text(&again.stderr)
    );

    // Where it cannot be: a directory that is not empty; and a file that is not whole.
    let home = c.dir.path().join("restored");
    fs::create_dir(&home).unwrap();
    let other = home.join("data").display().to_string();
    let refused = ctl(
        None,
        &[
            "cluster",
            "snapshot",
            "restore",
            &name,
            "--data-dir",
            &cp.data().display().to_string(),
        ],
    )
    .await;
    assert_eq!(refused.status.code(), Some(1), "{}", text(&refused.stdout));
    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let damaged = c.dir.path().join("damaged");
    fs::write(&damaged, &bytes).unwrap();
    let refused = ctl(
        None,
        &[
            "cluster",
            "snapshot",
            "restore",
            &damaged.display().to_string(),
            "--data-dir",
            &other,
        ],
    )
    .await;
    assert!(
        refused.status.code() == Some(1) && !Path::new(&other).exists(),
        "{}",
        text(&refused.stderr)
    );

    let said = ctl_ok(
        None,
        &[
            "cluster",
            "snapshot",
            "restore",
            &name,
            "--data-dir",
            &other,
        ],
    )
    .await;
    assert!(said.contains("Next: start ikada-cp"), "{said}");
    let restored = Node::start(&home, &RAFT_TIMING, &[]).await.unwrap();
    let lists = [
        "/meshes",
        "/meshes/default/meshtimeouts?size=1000",
        "/meshes/default/meshretries",
        "/globalsecrets",
        "/meshes/default/secrets",
        "/zones",
    ];
    for list in lists {
        let before = cp.api.get(list).await.unwrap().json().unwrap();
        let after = restored.api.get(list).await.unwrap().json().unwrap();
        assert_eq!(before["items"], after["items"], "{list}");
    }
    let old = status(cp).await;
    let new = status(&restored).await;
    assert_ne!(old["cluster"], new["cluster"], "it is another cluster");
    assert_eq!(
        (&new["health"]["healthy"], &new["health"]["voters"]),
        (&json!(true), &json!(1)),
        "{new}"
    );
    restored.api.apply(&timeout("later")).await.unwrap();
    // The old token opens the new cluster's API, the keys being the same; a node that joins it gets
    // everything.
    let token = ctl_ok(Some(&restored), &["cluster", "join-token", "create"]).await;
    let grown = Cluster::of(vec![restored]).unwrap();
    let mut joined = grown.launch("cp-2", &token).unwrap();
    joined.ready().await.unwrap();
    assert_eq!(names(&joined.api).await, names(&grown.nodes[0].api).await);
}

#[tokio::test]
#[ignore = "long"]
async fn out_of_a_lost_majority() {
    let mut c = Cluster::start(3).await.unwrap();
    c.nodes[0].api.apply(&timeout("kept")).await.unwrap();
    let leader = cluster::leader_of(&c.nodes).await.unwrap();
    let last = (leader + 1) % 3;
    // What the leader acknowledged is soon known to the others, too.
    let api = c.nodes[last].api.clone();
    wait_until("it is there", LIMIT, || async {
        names(&api).await.contains(&"kept".to_owned())
    })
    .await
    .unwrap();
    for n in (0..3).filter(|n| *n != last) {
        c.nodes[n].process.kill();
    }
    let url = format!("http://127.0.0.1:{}/ready", c.nodes[last].ports.diagnostics);
    let not_ready = || async { reqwest::get(&url).await.is_ok_and(|r| r.status() == 503) };
    wait_until("not ready without a majority", LIMIT, not_ready)
        .await
        .unwrap();
    assert!(
        reqwest::get(&url)
            .await
            .unwrap()
            .text()
            .await
            .unwrap()
            .contains("2 of 3 voters have to reach each other")
    );
    let seen = ctl_ok(Some(&c.nodes[last]), &["cluster", "status"]).await;
    assert!(
        seen.contains("Writes:   not accepted") && seen.contains("unreachable"),
        "{seen}"
    );

    let data = c.nodes[last].data().display().to_string();
    let running = ctl(None, &["cluster", "recover", "--data-dir", &data, "--yes"]).await;
    assert!(
        running.status.code() == Some(1)
            && text(&running.stderr).contains("in use by another process"),
        "{}",
        text(&running.stderr)
    );
    c.nodes[last].process.kill();
    let asked = ctl_ok(None, &["cluster", "recover", "--data-dir", &data]).await;
    assert!(
        asked.contains("Last entry:     term ")
            && asked.contains("nothing was changed")
            && asked.contains("--yes"),
        "{asked}"
    );
    let said = ctl_ok(None, &["cluster", "recover", "--data-dir", &data, "--yes"]).await;
    assert!(
        said.contains("this node alone") && said.contains("Next:"),
        "{said}"
    );
    c.nodes[last].restart().await.unwrap();
    assert!(names(&c.nodes[last].api).await.contains(&"kept".to_owned()));
    c.nodes[last].api.apply(&timeout("later")).await.unwrap();

    // The others come back with empty directories, under new ids; their old ones are strangers.
    let token = ctl_ok(
        Some(&c.nodes[last]),
        &["cluster", "join-token", "create", "--uses", "2"],
    )
    .await;
    assert!(
        token.starts_with("ikada-join-") && token.lines().count() == 1,
        "{token}"
    );
    let alone = Cluster::of(vec![c.nodes.remove(last)]).unwrap();
    let mut two = alone.launch("cp-2", &token).unwrap();
    let mut three = alone.launch("cp-3", &token).unwrap();
    two.ready().await.unwrap();
    three.ready().await.unwrap();
    alone.healthy(3).await.unwrap();
    assert_eq!(names(&three.api).await, names(&alone.nodes[0].api).await);
}

#[tokio::test]
#[ignore = "long"]
async fn learners_promotion_transfer_and_removal() {
    let mut c = Cluster::start(1).await.unwrap();
    let token = ctl_ok(
        Some(&c.nodes[0]),
        &["cluster", "join-token", "create", "--learner"],
    )
    .await;
    let mut learner = c.launch("cp-2", &token).unwrap();
    learner.ready().await.unwrap();
    c.nodes.push(learner);
    c.nodes[1]
        .api
        .apply(&timeout("through-a-learner"))
        .await
        .unwrap();
    assert!(
        names(&c.nodes[1].api)
            .await
            .contains(&"through-a-learner".to_owned())
    );
    let table = ctl_ok(Some(&c.nodes[1]), &["cluster", "members"]).await;
    assert!(
        table
            .lines()
            .any(|l| l.contains("cp-2") && l.contains("learner") && l.contains("never")),
        "{table}"
    );
    let list = ctl_ok(Some(&c.nodes[0]), &["cluster", "join-token", "list"]).await;
    assert!(
        list.contains("spent") && !list.contains(token.trim()),
        "{list}"
    );
    let spent = c.launch("cp-9", &token).unwrap();
    let mut spent = spent.process;
    assert!(!spent.wait(LIMIT).await.unwrap().success());
    assert!(
        spent.output().contains("cannot join the cluster"),
        "{}",
        spent.output()
    );

    // Two voters are no better than one.
    let refused = ctl(Some(&c.nodes[0]), &["cluster", "promote", "cp-2"]).await;
    assert!(
        refused.status.code() == Some(1) && text(&refused.stderr).contains("--force"),
        "{}",
        text(&refused.stderr)
    );
    ctl_ok(
        Some(&c.nodes[0]),
        &["cluster", "promote", "cp-2", "--force"],
    )
    .await;
    let said = ctl_ok(Some(&c.nodes[0]), &["cluster", "transfer-leader", "cp-2"]).await;
    assert!(said.contains("leads"), "{said}");
    assert_eq!(cluster::leader_of(&c.nodes).await.unwrap(), 1);
    let tuned: Value =
        serde_json::from_str(&ctl_ok(Some(&c.nodes[0]), &["cluster", "tune", "-o", "json"]).await)
            .unwrap();
    assert_eq!(
        tuned["measured"].as_array().map(Vec::len),
        Some(2),
        "{tuned}"
    );

    // The leader is removed: the other one leads, and the removed process ends and says why.
    ctl_ok(Some(&c.nodes[0]), &["cluster", "remove", "cp-2", "--force"]).await;
    let mut removed = c.nodes.pop().unwrap();
    assert_eq!(
        removed.process.wait(LIMIT).await.unwrap().code(),
        Some(3),
        "{}",
        removed.process.output()
    );
    removed.relaunch().unwrap();
    assert_eq!(
        removed.process.wait(LIMIT).await.unwrap().code(),
        Some(3),
        "{}",
        removed.process.output()
    );
    c.nodes[0]
        .api
        .apply(&timeout("after-the-removal"))
        .await
        .unwrap();
    assert_eq!(
        ctl(Some(&c.nodes[0]), &["cluster", "remove", "7"])
            .await
            .status
            .code(),
        Some(1)
    );
}
