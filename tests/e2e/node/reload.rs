//! SIGHUP, which `systemctl reload ikada-cp` sends.

use anyhow::{Context, Result};
use ikada_harness::{Node, NodeConfig, init, wait_until};
use nix::sys::signal::Signal;
use std::{
    fs,
    net::IpAddr,
    path::Path,
    time::{Duration, SystemTime},
};

/// Writes `server.crt` and `server.key`, and returns the certificate as DER.
fn write_certificate(dir: &Path) -> Result<Vec<u8>> {
    write_certificate_for(dir, "localhost", SystemTime::now())
}

/// The same, with these names and addresses and this time of issue.
fn write_certificate_for(dir: &Path, hosts: &str, issued_at: SystemTime) -> Result<Vec<u8>> {
    let hosts = hosts.split(' ').map(str::to_owned);
    let (addresses, names): (Vec<_>, Vec<_>) = hosts.partition(|it| it.parse::<IpAddr>().is_ok());
    let addresses = Vec::from_iter(addresses.iter().flat_map(|it| it.parse::<IpAddr>()));

    let pair = ikada_pki::self_signed_server(&names, &addresses, issued_at)?;
    fs::write(dir.join("server.crt"), &pair.cert_pem)?;
    fs::write(dir.join("server.key"), &pair.key_pem)?;
    Ok(ikada_pki::certificates_der(&pair.cert_pem)?[0].to_vec())
}

/// The certificate that a new connection of a proxy gets.
async fn presented(node: &Node) -> Result<Vec<u8>> {
    presented_at("127.0.0.1", node).await
}

async fn presented_at(host: &str, node: &Node) -> Result<Vec<u8>> {
    let client = reqwest::Client::builder()
        .no_proxy()
        .danger_accept_invalid_certs(true)
        .tls_info(true)
        .build()?;
    let url = format!("https://{host}:{}/", node.ports.dp);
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

#[tokio::test]
async fn a_reload_keeps_a_working_certificate_if_clients_would_reject_the_new_one() -> Result<()> {
    init();
    let folder = tempfile::tempdir()?;
    let dir = folder.path();
    let now = SystemTime::now();
    let day = Duration::from_secs(86_400);
    let long_ago = now - ikada_pki::DEFAULT_CA_EXPIRY - day;
    let working = write_certificate_for(dir, "127.0.0.1 192.0.2.9 localhost retired", now)?;
    let settings = serde_json::json!({
        "log": {"level": "info"},
        "general": {"tlsCertFile": dir.join("server.crt"), "tlsKeyFile": dir.join("server.key")},
    });
    fs::write(dir.join("cp.yaml"), settings.to_string())?;
    let config = NodeConfig::new(dir)?.flag("--config-file", dir.join("cp.yaml"));
    let mut check = config.command();
    check.arg("--check");
    let node = config.start().await?;

    for (hosts, issued_at, reason) in [
        ("127.0.0.1 localhost", long_ago, "has expired"),
        ("127.0.0.1 localhost", now + day, "is not valid yet"),
        ("localhost", now, "lacks 127.0.0.1"),
    ] {
        write_certificate_for(dir, hosts, issued_at)?;

        let error = String::from_utf8(check.output()?.stderr)?;
        assert!(error.contains(reason), "{error}");
        reload(&node, reason).await?;
        assert_eq!(presented_at("localhost", &node).await?, working);
    }

    // Only its clients have told the node of this name.
    write_certificate_for(dir, "127.0.0.1", now)?;
    reload(&node, "lacks localhost").await?;

    // A client that dials one address does not keep the other in use.
    assert_eq!(presented(&node).await?, working);
    let renewed = write_certificate_for(dir, "127.0.0.1 localhost", now)?;
    assert!(check.output()?.status.success());
    reload(&node, "get the new server certificate").await?;
    assert_eq!(presented(&node).await?, renewed);
    Ok(())
}
