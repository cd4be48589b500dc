//! `ikada-dp firewall` and `dns-fallback` on a machine whose sidecar is down or starts later, and
//! beside a container engine.

use crate::proxies::mesh::{mesh, permission};
use anyhow::Result;
use ikada_harness::{
    Node, envoy,
    machines::{Machine, PROXY_USER, in_own_network, shared_directory},
    wait_until,
};
use serde_json::json;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const REFUSED: &str = "curl: (7)";

#[tokio::test]
#[ignore = "needs root"]
async fn the_rules_survive_a_flush_and_dns_survives_the_sidecar() -> Result<()> {
    let Some(envoy) = in_own_network()?.then(envoy) else {
        return Ok(());
    };
    let shared = shared_directory(&envoy)?;
    let dir = shared.path();
    let web = Machine::start(dir, "web-1", 3).await?;
    let outside = Machine::start(dir, "outside", 9).await?;
    let is_closed = || {
        outside
            .get("http://10.77.0.3")
            .is_ok_and(|answer| answer.starts_with(REFUSED))
    };
    let guard = async |flags: &str| {
        let guard = web.spawn(
            "firewall",
            &format!("TMPDIR=$PWD exec ikada-dp firewall --config-file redirect.yaml {flags}"),
        )?;
        wait_until("the rules are installed", TIMEOUT, || async {
            guard.output().contains("installed the")
        })
        .await?;
        anyhow::Ok(guard)
    };
    outside.gets("http://10.77.0.3", "web-1 answers").await?;

    std::fs::write(dir.join("redirect.yaml"), "redirect: {inbound: [")?;
    let running = guard("--firewall iptables").await?;
    assert!(
        is_closed(),
        "a damaged file must not leave the application open"
    );
    web.run("iptables -t nat -F")?;
    wait_until("the rules are reinstalled", TIMEOUT, || async {
        is_closed()
    })
    .await?;
    drop(running);

    std::fs::write(
        dir.join("redirect.yaml"),
        json!({"kumaDPUser": PROXY_USER, "redirect": {"dns": {"enabled": true}}}).to_string(),
    )?;
    let running = guard("--firewall nftables").await?;
    // A stopped process cannot reinstall anything, so only the kernel keeps these rules.
    running.signal(nix::sys::signal::Signal::SIGSTOP)?;
    web.run("nft flush ruleset")?;
    assert!(is_closed());
    running.signal(nix::sys::signal::Signal::SIGCONT)?;
    assert!(
        web.run("ikada-dp uninstall transparent-proxy")
            .is_err_and(|e| e.to_string().contains("ikada-dp-firewall"))
    );
    wait_until("the ordinary table is back", TIMEOUT, || async {
        web.run("nft list table ip ikada").is_ok()
    })
    .await?;
    drop(running);
    wait_until("the held table is gone", TIMEOUT, || async {
        web.run("nft list table ip ikada_held").is_err()
    })
    .await?;
    assert!(is_closed());

    let _running = guard("--firewall nftables").await?;
    let resolves = |name: &str| web.run(&format!("getent hosts {name}")).is_ok();
    assert!(!resolves("outside.test"));
    let _fallback = web.spawn(
        "dns",
        &format!(
            "exec setpriv --reuid {PROXY_USER} --regid {PROXY_USER} --clear-groups ikada-dp \
             dns-fallback"
        ),
    )?;
    wait_until("the fallback answers", TIMEOUT, || async {
        resolves("outside.test")
    })
    .await?;
    let cp = Node::start(dir, &[], &[]).await?;
    cp.api.apply(&mesh("default")).await?;
    cp.api.apply(&permission("Allow")).await?;
    let dataplane = json!({
        "type": "Dataplane",
        "networking": {"inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}]},
    });
    let mut sidecar = web
        .sidecar(&cp, &dataplane, "--transparent-proxy-config redirect.yaml")
        .await?;
    web.gets("http://web.svc.mesh.local", "web-1 answers")
        .await?;
    let wrong_port = web.get("http://web.svc.mesh.local:8080")?;
    assert!(
        ["curl: (52)", "curl: (56)"]
            .iter()
            .any(|closed| wrong_port.starts_with(closed)),
        "{wrong_port}"
    );
    // The proxy's own attempt is rejected, so it does not wait for its connect timeout.
    let unknown = web.run(&format!(
        "setpriv --reuid {PROXY_USER} --regid {PROXY_USER} --clear-groups curl -qsS -m 20 \
         241.0.0.99:8080 2>&1 || true"
    ))?;
    assert!(unknown.starts_with(REFUSED), "{unknown}");
    sidecar.kill();
    assert!(resolves("outside.test") && !resolves("web.svc.mesh.local"));
    Ok(())
}

/// The rules with which Docker publishes port 80 of a container as port 8080, in both families.
fn published_with(iptables: &str) -> String {
    let rules = |(program, container): (String, &str)| {
        format!(
            "{program} -t nat -N DOCKER; {program} -t nat -A DOCKER -p tcp --dport 8080 -j DNAT \
             --to-destination {container}:80
             for chain in PREROUTING OUTPUT; do {program} -t nat -I $chain -m addrtype --dst-type \
             LOCAL -j DOCKER; done; {program} -I FORWARD -j ACCEPT"
        )
    };
    [
        (iptables.to_owned(), "172.17.0.2"),
        (iptables.replace("ip", "ip6"), "[fd17::2]"),
    ]
    .map(rules)
    .join("\n")
}

/// The same in a table of its own, and for one address of each family only.
const PUBLISHED_WITH_NFTABLES: &str = "nft 'table inet engine {
    chain ports { ip daddr 10.77.0.3 tcp dport 8080 dnat ip to 172.17.0.2:80; ip6 daddr fd77::3 \
                                       tcp dport 8080 dnat ip6 to [fd17::2]:80; }
    chain arriving { type nat hook prerouting priority -100; jump ports; }
    chain leaving { type nat hook output priority -100; jump ports; }
}'";

/// The engine starts after our rules, and puts its own in front.
async fn a_published_port_is_served_by_the_sidecar_only(
    firewall: &str,
    publish: &str,
    address: &str,
) -> Result<()> {
    let Some(envoy) = in_own_network()?.then(envoy) else {
        return Ok(());
    };
    let shared = shared_directory(&envoy)?;
    let dir = shared.path();
    let web = Machine::start(dir, "web-1", 3).await?;
    let outside = Machine::start(dir, "outside", 9).await?;
    let answers = |caller: &Machine, url: &str| {
        caller
            .run(&format!("curl -qgsf --max-time 1 '{url}'"))
            .is_ok()
    };
    std::fs::write(
        dir.join("redirect.yaml"),
        json!({"kumaDPUser": PROXY_USER, "redirect": {"dns": {"enabled": true}}}).to_string(),
    )?;
    let guard = web.spawn(
        "firewall",
        &format!(
            "TMPDIR=$PWD exec ikada-dp firewall --config-file redirect.yaml --firewall {firewall}"
        ),
    )?;
    wait_until("the rules are installed", TIMEOUT, || async {
        guard.output().contains("installed the")
    })
    .await?;

    // A stopped process cannot move its rules to the front.
    guard.signal(nix::sys::signal::Signal::SIGSTOP)?;
    let container = web.container("docker0").await?;
    web.run(publish)?;
    outside.run("ip route add 172.17.0.0/16 via 10.77.0.3")?;
    outside
        .gets("http://172.17.0.2", "container-of-web-1 answers")
        .await?;
    let published = ["http://10.77.0.3:8080", "http://[fd77::3]:8080"];
    assert!(!published.iter().any(|url| answers(&outside, url)));
    guard.signal(nix::sys::signal::Signal::SIGCONT)?;

    let cp = Node::start(dir, &[], &[]).await?;
    cp.api.apply(&mesh("default")).await?;
    cp.api.apply(&permission("Allow")).await?;
    let inbound =
        json!({"port": 8080, "tags": {"kuma.io/service": "web", "kuma.io/protocol": "http"}});
    let dataplane =
        json!({"type": "Dataplane", "networking": {"address": address, "inbound": [inbound]}});
    let _sidecar = web
        .sidecar(&cp, &dataplane, "--transparent-proxy-config redirect.yaml")
        .await?;
    let answer = web
        .gets(
            "http://web.svc.mesh.local:8080",
            "container-of-web-1 answers",
        )
        .await?;
    assert!(answer.contains("URI=spiffe://default/web"), "{answer}");
    for url in published.into_iter().chain(["http://172.17.0.2"]) {
        assert!(!answers(&outside, url), "{url}");
    }
    // The bridge now routes loopback addresses, which must not open the machine's own services to
    // the container.
    container.run(
        "ip address del 127.0.0.1/8 dev lo; echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet",
    )?;
    let attempt = container.run("curl -qsS --max-time 1 127.0.0.1:15001 2>&1 || true")?;
    assert!(attempt.starts_with("curl: (28)"), "{attempt}");

    web.run("iptables -t raw -A PREROUTING -p tcp --dport 81 -j NOTRACK")?;
    assert!(
        !answers(&outside, "http://10.77.0.3:81"),
        "a connection that skips NAT is dropped"
    );
    wait_until("the rule is reported", TIMEOUT, || async {
        guard.output().contains("--dport 81")
    })
    .await?;
    drop(guard);
    wait_until("the rules are removed", TIMEOUT, || async {
        web.run("ikada-dp uninstall transparent-proxy").is_ok()
    })
    .await?;
    assert_eq!(
        web.run("cat /proc/sys/net/ipv4/conf/docker0/route_localnet")?,
        "0\n"
    );
    for url in published {
        outside.gets(url, "container-of-web-1 answers").await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn nftables_serves_a_port_that_legacy_iptables_publishes_over_ipv6() -> Result<()> {
    a_published_port_is_served_by_the_sidecar_only(
        "nftables",
        &published_with("iptables-legacy"),
        "fd77::3",
    )
    .await
}

#[tokio::test]
#[ignore = "needs root"]
async fn iptables_serves_a_port_that_iptables_publishes() -> Result<()> {
    a_published_port_is_served_by_the_sidecar_only(
        "iptables",
        &published_with("iptables"),
        "10.77.0.3",
    )
    .await
}

#[tokio::test]
#[ignore = "needs root"]
async fn nftables_serves_a_port_that_nftables_publishes_on_one_address() -> Result<()> {
    a_published_port_is_served_by_the_sidecar_only("nftables", PUBLISHED_WITH_NFTABLES, "10.77.0.3")
        .await
}
