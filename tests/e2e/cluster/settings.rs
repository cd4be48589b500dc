//! Nodes of one cluster whose configuration files differ.

use anyhow::Result;
use ikada_harness::{
    Global, Node, RAFT_TIMING, WAIT_LIMIT, Zone, cluster, free_port, ikadactl,
    resources::permission, shows, wait_until,
};
use serde_json::json;
use std::path::Path;

const NAME: &str = "KUMA_MULTIZONE_ZONE_NAME";
const PERMISSIONS: &str = "/meshes/default/meshtrafficpermissions";

/// Launches a further node of the cluster of `first`.
async fn member(dir: &Path, name: &str, first: &Node, env: &[(&str, &str)]) -> Result<Node> {
    let token = ikadactl(first, &["cluster", "join-token", "create"]).await?;
    let peer = format!("127.0.0.1:{}", first.ports.peer);
    cluster::member(dir, name)?
        .envs(env)
        .flag("--join", peer)
        .flag("--join-token", token.trim())
        .launch()
}

async fn warns(cp: &Node, text: &str) -> Result<()> {
    shows(cp, "/cluster", |status| {
        status["warnings"].as_array().is_some_and(|all| {
            all.iter()
                .any(|w| w.as_str().is_some_and(|w| w.contains(text)))
        })
    })
    .await
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_address_ca_and_token_syncs_with_those_of_the_others() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &[]).await?;
    let first = global.zone(dir.path(), "west", &RAFT_TIMING).await?.cp;
    let mut bare = member(
        dir.path(),
        "bare",
        &first,
        &[
            (NAME, "west"),
            ("KUMA_DP_SERVER_AUTHN_DP_PROXY_TYPE", "none"),
        ],
    )
    .await?;
    let mut strict = member(
        dir.path(),
        "strict",
        &first,
        &[
            (NAME, "west"),
            ("KUMA_API_SERVER_AUTHN_TOKENS_ENABLE_ISSUER", "false"),
        ],
    )
    .await?;
    tokio::try_join!(bare.ready(), strict.ready())?;
    shows(&first, "/cluster", |status| status["health"]["voters"] == 3).await?;
    warns(&first, "multizone.zone.globalAddress differs").await?;
    warns(&first, "\"none\" on node").await?;

    // The first node ran before the strict one joined, and was not restarted.
    let user = json!({"name": "jane", "groups": [], "validFor": "1h"});
    let is_refused = || async {
        first
            .api
            .request("POST", "/tokens/user", Some(&user))
            .await
            .is_ok_and(|answer| answer.status != 200)
    };
    wait_until(
        "the first node issues no user tokens",
        WAIT_LIMIT,
        is_refused,
    )
    .await?;
    let request = json!({"mesh": "default", "name": "web", "proxyType": "dataplane"});
    let client = reqwest::Client::builder()
        .danger_accept_invalid_certs(true)
        .build()?;
    let answer = client
        .post(format!("https://127.0.0.1:{}/bootstrap", bare.ports.dp))
        .json(&request)
        .send()
        .await?
        .text()
        .await?;
    assert!(answer.contains("Token is required"), "{answer}");

    wait_until("the bare node leads", WAIT_LIMIT, || async {
        ikadactl(&bare, &["cluster", "transfer-leader", "bare"])
            .await
            .is_ok()
    })
    .await?;
    drop(first);
    global.cp.api.apply(&permission("Deny")).await?;
    shows(&bare, PERMISSIONS, |all| all["total"] == 1).await?;
    assert!(
        bare.api
            .apply(&json!({"type": "Mesh", "name": "own"}))
            .await
            .is_err(),
        "meshes are the global's on this node too"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_the_global_that_would_take_any_zone_requires_tokens_too() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &RAFT_TIMING).await?;
    let port = free_port()?.to_string();
    let mut lax = member(
        dir.path(),
        "lax",
        &global.cp,
        &[
            ("KUMA_MODE", "global"),
            ("KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT", &port),
            ("KUMA_MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "none"),
        ],
    )
    .await?;
    lax.ready().await?;
    let address = format!("grpcs://localhost:{port}");
    let ca = global.ca_file().await?;
    let link = [
        ("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", address.as_str()),
        ("KUMA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE", &ca),
    ];
    let zone = Zone::start(dir.path(), "west", &link).await?;
    shows(&zone.cp, "/zone", |zone| {
        zone["zoneInsight"]["sync"]["error"]
            .to_string()
            .contains("a token is required")
    })
    .await?;
    warns(&lax, "multizone.global.kds.auth.type differs").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_is_renamed_with_its_policies_when_all_nodes_have_the_name() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut first = Zone::start(dir.path(), "default", &RAFT_TIMING).await?.cp;
    let mut deny = permission("Deny");
    deny["spec"]["from"][0]["targetRef"] =
        json!({"kind": "MeshSubset", "tags": {"kuma.io/zone": "default"}});
    first.api.apply(&deny).await?;

    let mut second = member(dir.path(), "second", &first, &[(NAME, "west")]).await?;
    let waits = || async {
        second.readiness().await.is_ok_and(|(status, why)| {
            status == 503 && why.contains("its cluster is zone \"default\"")
        })
    };
    wait_until(
        "the second node says why it does not serve",
        WAIT_LIMIT,
        waits,
    )
    .await?;
    warns(&first, "multizone.zone.name differs").await?;
    assert_eq!(
        first.api.get(&format!("{PERMISSIONS}/all")).await?.json()?["labels"]["kuma.io/zone"],
        "default"
    );

    first.process.kill();
    first.set(NAME, "west");
    tokio::try_join!(first.restart(), second.ready())?;
    let renamed = second
        .api
        .get(&format!("{PERMISSIONS}/all"))
        .await?
        .json()?;
    assert_eq!(
        [
            &renamed["labels"]["kuma.io/zone"],
            &renamed["spec"]["from"][0]["targetRef"]["tags"]["kuma.io/zone"]
        ],
        ["west", "west"]
    );
    second.api.apply(&permission("Allow")).await.map(drop)
}
