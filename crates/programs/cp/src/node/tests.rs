//! A whole node, started in this process.

use crate::{RunArgs, run_until};
use clap::Parser;
use ikada_testkit::free_port;
use std::{path::Path, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_util::sync::CancellationToken;

/// Returns the status of the answer, or `None` while nothing listens.
async fn status(port: u16, method: &str, path: &str, body: &str) -> Option<u16> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: \
         application/json"
    );
    stream
        .write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .await
        .ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.ok()?;
    answer.split(' ').nth(1)?.parse().ok()
}

/// Starts a node, calls `test` with its API port once it serves, and stops it. Returns the node's
/// error if it exits by itself.
async fn with_node(
    data: &Path,
    more: &[(&str, &str)],
    test: impl AsyncFnOnce(u16),
) -> anyhow::Result<()> {
    tokio_rustls::rustls::crypto::aws_lc_rs::default_provider()
        .install_default()
        .ok();
    let api = free_port()?;
    let mut env = vec![
        ("KUMA_API_SERVER_HTTP_PORT".to_owned(), api.to_string()),
        ("KUMA_DP_SERVER_PORT".to_owned(), free_port()?.to_string()),
        (
            "IKADA_RAFT_LISTEN".to_owned(),
            format!("127.0.0.1:{}", free_port()?),
        ),
    ];
    let off = [
        ("KUMA_API_SERVER_HTTPS_ENABLED", "false"),
        ("KUMA_DIAGNOSTICS_SERVER_PORT", "0"),
        ("KUMA_MONITORING_ASSIGNMENT_SERVER_PORT", "0"),
    ];
    env.extend(
        off.iter()
            .chain(more)
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned())),
    );
    let args = RunArgs::parse_from(["run", "--data-dir", data.to_str().unwrap()]);
    let stop = CancellationToken::new();
    let client = async {
        while status(api, "GET", "/meshes/default", "").await != Some(200) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        test(api).await;
        stop.cancel();
        std::future::pending().await
    };
    tokio::select! {
        result = Box::pin(run_until(&args, env, stop.clone())) => result,
        never = client => never,
        () = tokio::time::sleep(Duration::from_secs(60)) => panic!("the node did not serve"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_keeps_existing_data_and_still_detects_a_lost_store() {
    let dir = tempfile::tempdir().unwrap();
    let new = [("IKADA_RAFT_NEW_CLUSTER", "true")];
    let put = async |api| {
        assert_eq!(
            status(
                api,
                "PUT",
                "/meshes/kept",
                r#"{"type": "Mesh", "name": "kept"}"#
            )
            .await,
            Some(201)
        )
    };
    with_node(dir.path(), &new, put).await.unwrap();
    with_node(dir.path(), &new, async |api| {
        assert_eq!(status(api, "GET", "/meshes/kept", "").await, Some(200))
    })
    .await
    .unwrap();

    // Only the node's key is left.
    for entry in std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| !path.ends_with("peer"))
    {
        std::fs::remove_dir_all(&entry)
            .or_else(|_| std::fs::remove_file(&entry))
            .unwrap();
    }
    let error = with_node(dir.path(), &new, async |_| {
        panic!("a second cluster was created")
    })
    .await
    .unwrap_err();
    assert!(error.to_string().contains("no second cluster"), "{error:#}");
}
