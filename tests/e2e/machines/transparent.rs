//! Machines whose traffic `ikada-dp` redirects, with applications that know nothing of it.

use crate::proxies::mesh::{mesh, permission};
use anyhow::Result;
use ikada_harness::{
    Global, Node, envoy,
    machines::{HUB, Machine, OUTSIDE, PROXY_USER, in_own_network, shared_directory},
    shows, wait_until,
};
use serde_json::{Value, json};
use std::{path::PathBuf, time::Duration};

const INSTALL: &str = "ikada-dp install transparent-proxy";
/// The rules of all firewalls.
const RULES: &str = "(nft list tables | grep ikada; for t in iptables ip6tables; do $t-save; \
                     $t-legacy-save; done) | grep -E '^-|ikada|IKADA' || true";
/// How curl begins a complaint.
const NO_ANSWER: &str = "curl: (";
const REFUSED: &str = "curl: (7)";

/// Envoy, in the process that is to run the test.
fn envoy_in_own_network() -> Option<PathBuf> {
    in_own_network().unwrap().then(envoy)
}

/// Name and address are the machine's.
fn dataplane(service: &str) -> Value {
    json!({
        "type": "Dataplane",
        "networking": {
            "inbound": [{
                "port": 80,
                "tags": {"kuma.io/service": service, "kuma.io/protocol": "http"},
            }],
        },
    })
}

/// `web_address` is given where it is not the machine's IPv4 address.
async fn redirected_by(firewall: &str, web_address: Option<&str>) -> Result<()> {
    let Some(envoy) = envoy_in_own_network() else {
        return Ok(());
    };
    let shared = shared_directory(&envoy)?;
    let dir = shared.path();
    let cli = Machine::start(dir, "cli-1", 2).await?;
    let web = Machine::start(dir, "web-1", 3).await?;
    let outside = Machine::start(dir, "outside", 9).await?;
    let guest = cli.guest().await?;
    let cp = Node::start(dir, &[], &[]).await?;
    let mut mesh = mesh("default");
    mesh["metrics"] = json!({
        "enabledBackend": "p",
        "backends": [{
            "name": "p",
            "type": "prometheus",
            "conf": {"aggregate": [{"name": "app", "port": 80}]},
        }],
    });
    cp.api.apply(&mesh).await?;
    cp.api.apply(&permission("Allow")).await?;

    let redirect = json!({
        "dns": {"enabled": true, "port": 5300},
        "outbound": {"port": 16001, "excludePorts": [2222]},
        "vnet": {"networks": ["gue+:10.78.0.0/24"]},
    });
    std::fs::write(
        dir.join("redirect.yaml"),
        json!({"kumaDPUser": PROXY_USER, "redirect": redirect}).to_string(),
    )?;
    cli.run(&format!(
        "{INSTALL} --firewall {firewall} --config-file redirect.yaml"
    ))?;
    web.run(&format!(
        "{INSTALL} --firewall {firewall} --user {PROXY_USER} --redirect-all-dns-traffic \
         --exclude-inbound-ports 22,2222"
    ))?;
    let mut client = dataplane("cli");
    let mut server = dataplane("web");
    client["networking"]["transparentProxying"] =
        json!({"directAccessServices": ["dataplane-metrics"]});
    if let Some(address) = web_address {
        server["networking"]["address"] = address.into();
    }
    let sidecars = [
        cli.sidecar(&cp, &client, "--transparent-proxy-config redirect.yaml")
            .await?,
        web.sidecar(&cp, &server, "--transparent-proxy").await?,
    ];

    for (caller, identity) in [(&cli, "cli"), (&guest, "cli"), (&web, "web")] {
        let answer = caller
            .gets("http://web.svc.mesh.local", "web-1 answers")
            .await
            .unwrap();
        assert!(
            answer.contains(&format!("URI=spiffe://default/{identity}")),
            "{answer}"
        );
    }
    assert_eq!(
        cp.api
            .get("/meshes/default/dataplanes/cli-1")
            .await?
            .json()?["networking"]["address"],
        "10.77.0.2"
    );
    let web_host = web_address.map_or("10.77.0.3".to_owned(), |ip| format!("[{ip}]"));
    cli.gets(
        &format!("http://{web_host}:5670/metrics"),
        "jobs_total{otel_scope_name=\"app\"} 3",
    )
    .await
    .unwrap();
    // Who is not in the mesh reaches only what is excluded.
    outside
        .gets(&format!("http://{web_host}:2222"), "web-1 answers")
        .await
        .unwrap();
    for url in [
        format!("http://{web_host}"),
        format!("http://{web_host}:5670/metrics"),
        "http://10.77.0.3:81".into(),
        "http://[fd77::3]:81".into(),
    ] {
        assert!(outside.get(&url)?.starts_with(NO_ANSWER), "{url}");
    }
    // One of these is not the address of the inbound.
    for url in ["http://10.77.0.3", "http://[fd77::3]"] {
        assert!(outside.get(url)?.starts_with(NO_ANSWER), "{url}");
    }
    own_ports_are_closed(&outside, &web, &web_host)?;
    a_firewall_rule_on_the_original_port_admits_only_that_port(&cp, &cli, &outside, firewall)
        .await?;
    // What a machine only forwards is not the proxy's business.
    web.run("echo 1 > /proc/sys/net/ipv4/ip_forward")?;
    outside.run("ip route add 10.78.0.0/24 via 10.77.0.3")?;
    web.guest()
        .await?
        .gets("http://outside.test:81", "outside answers ::ffff:10.78.0.2")
        .await
        .unwrap();
    passes_through_as_allowed(&cp, &cli).await.unwrap();

    cli.run("ikada-dp uninstall transparent-proxy")?;
    cli.gets("http://outside.test:81", "outside answers")
        .await?;
    cli.gets("http://web.svc.mesh.local", "Could not resolve")
        .await?;
    let says = |which: usize, text: &str| sidecars[which].output().contains(text);
    wait_until(
        "the proxy misses its rules",
        Duration::from_secs(20),
        || async { says(0, "rules are gone") },
    )
    .await?;
    assert!(says(1, "rules are in force") && !says(1, "bypasses the mesh"));
    Ok(())
}

/// Envoy would forward such a connection to itself, again and again.
fn own_ports_are_closed(outside: &Machine, web: &Machine, web_host: &str) -> Result<()> {
    for port in [15001, 15006] {
        for (caller, host) in [
            (outside, web_host),
            (web, web_host),
            (web, "127.0.0.1"),
            (web, "[::1]"),
        ] {
            let answer = caller.get(&format!("http://{host}:{port}"))?;
            assert!(answer.starts_with(REFUSED), "{host}:{port}: {answer}");
        }
    }
    Ok(())
}

/// The rule that the manual advises for a machine that filters incoming connections. Without strict
/// mTLS, Envoy forwards every port.
async fn a_firewall_rule_on_the_original_port_admits_only_that_port(
    cp: &Node,
    host: &Machine,
    outside: &Machine,
    firewall: &str,
) -> Result<()> {
    let (filter, undo) = match firewall {
        "nftables" => (
            "nft 'table inet host { chain input { type filter hook input priority 0; iifname eth0 \
             jump outside; }; chain outside {
                ct state established,related accept; meta l4proto tcp ct original proto-dst 81 \
             accept; meta l4proto tcp reject with tcp reset; }; }'"
                .to_owned(),
            "nft delete table inet host".to_owned(),
        ),
        program => {
            let rules = [
                "-m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
                "-m conntrack --ctorigdstport 81 -j ACCEPT",
                "-j REJECT --reject-with tcp-reset",
            ];
            let script = |verb: &str| {
                rules
                    .map(|rule| format!("{program} {verb} INPUT -i eth0 -p tcp {rule}"))
                    .join("; ")
            };
            (script("-A"), script("-D"))
        }
    };
    let tls = |mode: &str| {
        json!({
            "type": "MeshTLS",
            "mesh": "default",
            "name": "tls",
            "spec": {"rules": [{"default": {"mode": mode}}]},
        })
    };
    cp.api.apply(&tls("Permissive")).await?;
    outside
        .gets("http://10.77.0.2:2222", "cli-1 answers")
        .await?;
    host.run(&filter)?;
    outside
        .gets("http://10.77.0.2:81", "cli-1 answers ::ffff:127.0.0.6")
        .await?;
    assert!(outside.get("http://10.77.0.2:2222")?.starts_with(REFUSED));
    host.run(&undo)?;
    cp.api.apply(&tls("Strict")).await.map(drop)
}

/// Needs no proxy: a redirected packet would find no listener, and the connection would be reset.
#[tokio::test]
#[ignore = "needs root"]
async fn installing_the_rules_leaves_open_connections_alone() -> Result<()> {
    const CLIENT: &str = "import socket, subprocess, sys
open_before = [socket.create_connection((host, 80), 30) for host in ('10.77.0.9', 'fd77::9')]
subprocess.run(sys.argv[1:], check=True)
for connection in open_before:
    connection.sendall(b'GET / HTTP/1.0\\r\\n\\r\\n')
    print(connection.makefile().read())";
    let Some(envoy) = envoy_in_own_network() else {
        return Ok(());
    };
    let dir = shared_directory(&envoy)?;
    std::fs::write(dir.path().join("client.py"), CLIENT)?;
    let _outside = Machine::start(dir.path(), "outside", 9).await?;
    // Each firewall needs a machine that has never tracked connections.
    for (number, firewall) in (2..).zip(["nftables", "iptables", "iptables-legacy"]) {
        let machine = Machine::start(dir.path(), firewall, number).await?;
        machine.gets("http://[fd77::9]", "outside answers").await?;
        let answers = machine.run(&format!(
            "python3 client.py {INSTALL} --user {PROXY_USER} --firewall {firewall}"
        ))?;
        assert_eq!(
            answers.matches("outside answers").count(),
            2,
            "{firewall}: {answers}"
        );
        assert!(
            machine.get("http://10.77.0.9")?.starts_with(REFUSED),
            "{firewall}: a new connection is redirected"
        );
    }
    Ok(())
}

async fn passes_through_as_allowed(cp: &Node, cli: &Machine) -> Result<()> {
    let policy = async |conf: Value| {
        cp.api
            .apply(&json!({
                "type": "MeshPassthrough",
                "mesh": "default",
                "name": "p",
                "spec": {"default": conf},
            }))
            .await
    };
    for (mode, expected) in [("All", "outside answers"), ("None", NO_ANSWER)] {
        policy(json!({"passthroughMode": mode})).await?;
        cli.gets("http://outside.test", expected).await?;
        cli.gets("http://[fd77::9]", expected).await?;
        cli.gets("http://outside.test:2222", "outside answers")
            .await?;
    }
    policy(json!({
        "appendMatch": [{
            "type": "Domain",
            "value": "outside.test",
            "protocol": "http",
            "port": 80,
        }],
    }))
    .await?;
    cli.gets("http://outside.test", "outside answers").await?;
    assert!(
        cli.get(&format!("http://{OUTSIDE}"))?
            .contains("MeshPassthrough")
    );
    assert!(cli.get("http://outside.test:81")?.starts_with(NO_ANSWER));
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn nftables_leads_applications_through_the_mesh() -> Result<()> {
    redirected_by("nftables", None).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn iptables_leads_applications_through_the_mesh() -> Result<()> {
    redirected_by("iptables", None).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn legacy_iptables_leads_them_to_a_server_with_ipv6() -> Result<()> {
    redirected_by("iptables-legacy", Some("fd77::3")).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn rules_replace_each_other_and_leave_those_of_others() -> Result<()> {
    let Some(envoy) = envoy_in_own_network() else {
        return Ok(());
    };
    let dir = shared_directory(&envoy)?;
    let machine = Machine::start(dir.path(), "web-1", 2).await?;
    machine.run("iptables -t nat -A OUTPUT -p tcp --dport 7 -j ACCEPT")?;
    let before = machine.run(RULES)?;
    let install = format!(
        "{INSTALL} --user 5 --redirect-dns --drop-invalid-packets --exclude-inbound-ips \
         10.1.2.3/8,fd00::1 --exclude-outbound-ips 10.0.0.1 --exclude-outbound-ports-for-uids \
         tcp:80-90,443:7-9 --exclude-outbound-ports-for-uids 0"
    );
    for firewall in ["nftables", "iptables", "iptables-legacy"] {
        let script = machine.run(&format!("{install} --firewall {firewall} --dry-run"))?;
        assert_eq!(machine.run(RULES)?, before, "a dry run changes nothing");
        machine.run(&script)?;
        let once = machine.run(RULES)?;
        assert_ne!(once, before);
        for next in [
            "iptables --ip-family-mode ipv4",
            "nftables",
            firewall,
            firewall,
        ] {
            machine.run(&format!("{install} --firewall {next}"))?;
        }
        let refusal = machine
            .run("setpriv --reuid 5 ikada-dp uninstall transparent-proxy")
            .unwrap_err()
            .to_string();
        assert!(refusal.contains("run this as root"), "{refusal}");
        assert_eq!(machine.run(RULES)?, once, "{firewall}");
        assert_eq!(
            machine.run("ikada-dp uninstall transparent-proxy")?,
            "The rules are removed.\n"
        );
    }
    assert_eq!(machine.run(RULES)?, before);
    assert!(!machine.run("ip address show lo")?.contains("::6"));
    assert_eq!(
        machine.run("ikada-dp uninstall transparent-proxy")?,
        "There were no rules to remove.\n"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn bound_outbounds_need_no_firewall() -> Result<()> {
    let Some(envoy) = envoy_in_own_network() else {
        return Ok(());
    };
    let dir = shared_directory(&envoy)?;
    let machine = Machine::start(dir.path(), "web-1", 2).await?;
    let cp = Node::start(
        dir.path(),
        &[("KUMA_IPAM_MESH_SERVICE_CIDR", "127.1.0.0/16")],
        &[],
    )
    .await?;
    cp.api.apply(&mesh("default")).await?;
    cp.api.apply(&permission("Allow")).await?;
    let mut web = dataplane("web");
    web["networking"]["inbound"][0]["port"] = 8080.into();
    web["networking"]["inbound"][0]["servicePort"] = 80.into();
    let _sidecar = machine
        .sidecar(
            &cp,
            &web,
            "--bind-outbounds --unified-resource-naming --work-dir work",
        )
        .await?;
    machine
        .gets("http://127.1.172.212:8080", "URI=spiffe://default/web")
        .await
        .unwrap();
    let listeners = machine
        .run("curl -sS --unix-socket work/kuma-envoy-admin.sock http://localhost/listeners")?;
    assert!(
        listeners.contains("kri_msvc_default_default__web_8080::127.1.172.212:8080"),
        "{listeners}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_service_of_another_zone_is_called_by_its_name() -> Result<()> {
    let Some(envoy) = envoy_in_own_network() else {
        return Ok(());
    };
    let shared = shared_directory(&envoy)?;
    let dir = shared.path();
    let cli = Machine::start(dir, "cli-1", 2).await?;
    let web = Machine::start(dir, "web-1", 3).await?;
    let _outside = Machine::start(dir, "outside", 9).await?;
    let global = Global::start(dir, &[]).await?;
    global.cp.api.apply(&mesh("default")).await?;
    global.cp.api.apply(&permission("Allow")).await?;
    let (east, west) =
        tokio::try_join!(global.zone(dir, "east", &[]), global.zone(dir, "west", &[]))?;
    let networking =
        json!({"address": HUB, "port": 9000, "advertisedAddress": HUB, "advertisedPort": 9000});
    let _ingress = west
        .proxy(
            &global,
            &envoy,
            "ingress",
            &json!({"type": "ZoneIngress", "name": "ingress", "networking": networking}),
        )
        .await?;
    let mut sidecars = Vec::new();
    for (machine, zone, service) in [(&cli, &east, "cli"), (&web, &west, "web")] {
        shows(
            &zone.cp,
            "/meshes/default/secrets/dataplane-token-signing-key-default-1",
            |_| true,
        )
        .await?;
        machine.run(&format!("{INSTALL} --user {PROXY_USER} --redirect-dns"))?;
        sidecars.push(
            machine
                .sidecar(&zone.cp, &dataplane(service), "--transparent-proxy")
                .await?,
        );
    }
    let answer = cli
        .gets("http://web.svc.west.mesh.local", "web-1 answers")
        .await
        .unwrap();
    assert!(answer.contains("URI=spiffe://default/cli"), "{answer}");
    Ok(())
}
