//! SIGHUP, which `systemctl reload ikada-cp` sends.

use anyhow::{Context, Result};
use ikada_harness::{Node, NodeConfig, init, wait_until};
use nix::sys::signal::Signal;
use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

/// Writes `server.crt` and `server.key`, and returns the certificate as DER.
fn write_certificate(dir: &Path) -> Result<Vec<u8>> {
    let pair = ikada_pki::self_signed_server(&["localhost".to_owned()], &[], SystemTime::now())?;
    fs::write(dir.join("server.crt"), &pair.cert_pem)?;
    fs::write(dir.join("server.key"), &pair.key_pem)?;
    Ok(ikada_pki::certificates_der(&pair.cert_pem)?[0].to_vec())
}

/// The certificate that a new connection of a proxy gets.
async fn presented(node: &Node) -> Result<Vec<u8>> {
    let client = reqwest::Client::builder()
        .no_proxy()
        .danger_accept_invalid_certs(true)
        .tls_info(true)
        .build()?;
    let url = format!("https://127.0.0.1:{}/", node.ports.dp);
    let response = client.get(url).send().await?;

    let info = response.extensions().get::<reqwest::tls::TlsInfo>();
    let certificate = info.and_then(|info| info.peer_certificate());
    Ok(certificate.context("no certificate")?.to_vec())
}

/// Sends the signal, and returns what the node logs until it has logged `outcome`.
async fn reload(node: &Node, outcome: &str) -> Result<String> {
    let before = node.process.output().len();
    node.process.signal(Signal::SIGHUP)?;

    let is_logged = || async { node.process.output()[before..].contains(outcome) };
    wait_until(outcome, Duration::from_secs(60), is_logged).await?;
    Ok(node.process.output()[before..].to_owned())
}

/// Whether the node's checks mention a text.
async fn is_reported(node: &Node, text: &str) -> Result<bool> {
    let report = node.api.get("/_check").await?;
    Ok(report.text.contains(text))
}

#[tokio::test]
async fn a_reload_applies_what_it_can_names_the_rest_and_survives_mistakes() -> Result<()> {
    init();
    let folder = tempfile::tempdir()?;
    let dir = folder.path();
    let added = dir.join("cp.d/added.yaml");
    let first = write_certificate(dir)?;
    let settings = serde_json::json!({
        "log": {"level": "warn"},
        "general": {"tlsCertFile": dir.join("server.crt"), "tlsKeyFile": dir.join("server.key")},
    });
    fs::write(dir.join("cp.yaml"), settings.to_string())?;
    fs::create_dir(dir.join("cp.d"))?;
    let config = NodeConfig::new(dir)?.flag("--config-file", dir.join("cp.yaml"));
    let node = config.start().await?;
    assert!(
        !node.process.output().contains("INFO"),
        "{}",
        node.process.output()
    );

    let second = write_certificate(dir)?;
    fs::write(&added, "log: {levle: info}")?;
    let log = reload(&node, "the settings are invalid").await?;
    assert!(log.contains("added.yaml, line 1"), "{log}");
    assert!(is_reported(&node, "added.yaml, line 1").await?);
    assert_eq!(presented(&node).await?, first);

    fs::write(&added, "log: {level: info}\ndnsServer: {domain: other}")?;
    let log = reload(&node, "need a restart").await?;
    assert!(log.contains("get the new server certificate"), "{log}");
    assert!(log.contains("need a restart: dnsServer.domain\n"), "{log}");
    assert!(!is_reported(&node, "reload-failed").await?);
    assert_eq!(presented(&node).await?, second);

    fs::write(dir.join("server.crt"), "half a certificate")?;
    let log = reload(&node, "the settings are invalid").await?;
    assert!(log.contains("server.crt"), "{log}");
    assert_eq!(presented(&node).await?, second);
    Ok(())
}
