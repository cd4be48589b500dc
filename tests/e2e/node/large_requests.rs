//! A node with 1 GiB rejects the worst request of each kind, also eight at once, and keeps serving.

use anyhow::{Context, Result, ensure};
use hyper::body::Bytes;
use ikada_harness::{Node, path_of, stock::bootstrap};
use ikada_model::Kind;
use ikada_request_budget::cost;
use ikada_testkit::shapes::{self, Shape};
use serde_json::json;
use std::{process::Command, time::Instant};
use tokio::task::JoinSet;

const AT_ONCE: usize = 8;
/// An allocation beyond this ends the node.
const DATA_LIMIT: &str = "--data=1073741824";
/// The node counts three quarters of that limit as its memory. Its budget exceeds this.
const AFFORDABLE_COST: usize = 280 << 20;
const MAX_RESIDENT_KIB: u64 = 600 << 10;
/// Below the limit of a resource, and below that of a body.
const LARGE_BYTES: usize = 1800 << 10;
const HUGE_BYTES: usize = 3900 << 10;

fn estimate(body: &str) -> usize {
    cost::of_json(body.as_bytes(), 0).bytes
}

fn worst_shape(kind: Kind) -> Result<Shape> {
    let all = shapes::of_schema(&kind.json_schema()).into_iter();
    let cost_of_a_byte = |shape: &Shape| {
        let [one, two] = [1, 2].map(|copies| shape.with_copies(copies));
        (estimate(&two) - estimate(&one)) / (two.len() - one.len())
    };
    all.max_by_key(cost_of_a_byte).context("no shape")
}

async fn capped_node(dir: &tempfile::TempDir) -> Result<Node> {
    let node = Node::start(dir.path(), &[("TOKIO_WORKER_THREADS", "2")], &[]).await?;
    let pid = node.process.id().to_string();
    let mut prlimit = Command::new("prlimit");
    ensure!(
        prlimit
            .args(["--pid", &pid, DATA_LIMIT])
            .status()?
            .success()
    );
    Ok(node)
}

/// The status and the text of each answer. `--nocapture` shows how long they took.
async fn send_at_once(
    node: &Node,
    method: &str,
    path: &str,
    body: String,
) -> Result<Vec<(u16, String)>> {
    let http = reqwest::Client::builder().no_proxy().build()?;
    let url = format!("http://127.0.0.1:{}{path}", node.api.port);
    let body = Bytes::from(body);

    let started = Instant::now();
    let mut calls = JoinSet::new();
    for _ in 0..AT_ONCE {
        let request = http.request(method.parse()?, &url).body(body.clone());
        let request = request.header("content-type", "application/json");
        calls.spawn(async move {
            let answer = request.send().await?;
            anyhow::Ok((answer.status().as_u16(), answer.text().await?))
        });
    }
    let answers: Result<_> = calls.join_all().await.into_iter().collect();
    println!("{:?} for {path}, {} bytes", started.elapsed(), body.len());
    answers.with_context(|| node.process.output())
}

async fn assert_rejected_unread(node: &Node, method: &str, path: &str, body: String) -> Result<()> {
    for (status, text) in send_at_once(node, method, path, body).await? {
        ensure!(matches!(status, 400 | 413), "{path}: {status} {text:.500}");
        ensure!(text.contains("split it"), "{path}: {text:.500}");
    }
    Ok(())
}

async fn assert_serves_within_its_memory(node: &Node) -> Result<()> {
    let secret = json!({"type": "GlobalSecret", "name": "after", "data": "AAAA"});
    node.api.apply(&secret).await?;

    let status = std::fs::read_to_string(format!("/proc/{}/status", node.process.id()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let peak = line.context("no peak")?.trim_end_matches("kB");
    let peak: u64 = peak.trim().parse()?;
    ensure!(peak < MAX_RESIDENT_KIB, "{peak} KiB");
    Ok(())
}

fn path_of_shape(kind: Kind) -> Result<String> {
    path_of(&json!({"type": kind.name(), "name": "shape"}))
}

/// Sends the worst shape of a kind at a size that the node still decodes.
async fn decodes_the_worst_put(node: &Node, kind: Kind) -> Result<()> {
    let shape = worst_shape(kind)?;
    let each = estimate(&shape.with_copies(2)) - estimate(&shape.with_copies(1));
    let body = shape.with_copies(AFFORDABLE_COST / each);

    let answers = send_at_once(node, "PUT", &path_of_shape(kind)?, body).await?;

    let is_decoded = |(status, text): &(u16, String)| *status < 500 && !text.contains("split it");
    ensure!(
        answers.iter().any(is_decoded),
        "{kind}: {:.500}",
        answers[0].1
    );
    Ok(())
}

#[tokio::test]
async fn a_node_with_1_gib_rejects_millions_of_empty_rules_on_every_way_in() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = capped_node(&dir).await?;
    let policy = json!({"type": "MeshTimeout", "name": "t", "spec": {"rules": [{}]}});
    let shape = Shape::of_collection(&policy, "/spec/rules");
    let large = shape.with_bytes(LARGE_BYTES);
    let batch = format!(r#"{{"resources":[{large}]}}"#);
    let nested = format!(r#"{{"batch":{batch}}}"#);
    let small = vec![shape.with_copies(1000); 500].join(",");
    let many = format!(r#"{{"resources":[{small}]}}"#);

    let path = path_of(&policy)?;
    assert_rejected_unread(&node, "PUT", &path, shape.with_bytes(HUGE_BYTES)).await?;
    for (path, body) in [
        ("/_batch", batch.clone()),
        ("/_import", many.clone()),
        ("/_import", batch),
        ("/_preview", nested.clone()),
        ("/_batch/watch", nested),
        ("/auth/can-i", shape.with_bytes(1000 << 10)),
    ] {
        assert_rejected_unread(&node, "POST", path, body).await?;
    }
    // A batch decodes one resource at a time. So it is read, unless its turn comes too late.
    let mut answers = send_at_once(&node, "POST", "/_batch", many).await?;
    answers.retain(|(status, text)| *status != 503 || !text.contains("too many large requests"));
    ensure!(!answers.is_empty(), "no batch was read");
    for (status, text) in answers {
        let names_mistakes = text.contains("resources[0]: spec");
        ensure!(status == 400 && names_mistakes, "{status} {text:.500}");
    }

    let token = node.api.dataplane_token("default", "web").await?;
    let dataplane = format!("[{}]", "a: ,".repeat(400_000));
    let request = json!({"name": "web", "dataplaneToken": token, "dataplaneResource": dataplane});
    assert_eq!(bootstrap(&node, &request).await?.0, 413);

    decodes_the_worst_put(&node, Kind::MeshTimeout).await?;
    assert_serves_within_its_memory(&node).await
}

#[tokio::test]
#[ignore = "long"]
async fn a_node_with_1_gib_survives_the_worst_request_of_each_kind() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = capped_node(&dir).await?;

    let is_writable = |kind: &Kind| {
        let descriptor = kind.descriptor();
        !descriptor.path.is_empty() && !descriptor.read_only && *kind != Kind::Zone
    };
    for (kind, number) in Kind::all().filter(is_writable).zip(ikada_testkit::seed()..) {
        let body = worst_shape(kind)?.with_bytes(LARGE_BYTES);
        assert_rejected_unread(&node, "PUT", &path_of_shape(kind)?, body).await?;
        // Decoding takes seconds, so the seed chooses some of the kinds.
        if number.is_multiple_of(5) {
            decodes_the_worst_put(&node, kind).await?;
        }
    }
    assert_serves_within_its_memory(&node).await
}
