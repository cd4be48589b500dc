//! Reads the redirection of a Pod from the annotations that injection has set. A Pod's owner can
//! write them too, and the plugin runs as the node's root, so nothing in them may name a file or a
//! user of the node, or cost it much memory.

use anyhow::{Context, ensure};
use ikada_dp_firewall::config::Config;
use ikada_k8s_annotations::{
    CNI_NETWORK, CNI_NETWORKS, DNS, DNS_PORT, DROP_INVALID_PACKETS, EXCLUDE_INBOUND_IPS,
    EXCLUDE_INBOUND_PORTS, EXCLUDE_OUTBOUND_IPS, EXCLUDE_OUTBOUND_PORTS,
    EXCLUDE_OUTBOUND_PORTS_FOR_UIDS, GATEWAY, INBOUND_PORT, INJECTED, IP_FAMILY_MODE,
    OUTBOUND_PORT, PROBE_PROXY_PORT, SIDECAR_UID, TRANSPARENT_PROXY_CONFIG,
};
use ikada_model::yaml::parse_snippet;
use serde_json::{Value, json};

const MAX_EXCLUSIONS: usize = 2000;

/// It is false for a Pod that has no sidecar, or has the init container `kuma-init`.
pub fn needs_plugin(annotations: &Value) -> bool {
    let networks = CNI_NETWORKS.items(annotations);
    let is_ours = networks.iter().any(|name| name.trim() == CNI_NETWORK);
    is_ours && INJECTED.text(annotations) == Some("true")
}

/// Returns `None` for a Pod that does not need the plugin.
pub fn redirection(annotations: &Value) -> anyhow::Result<Option<(Config, u32)>> {
    if !needs_plugin(annotations) {
        return Ok(None);
    }
    // A snippet has no aliases, with which a short text could become gigabytes of exclusions before
    // they are counted.
    let layer = TRANSPARENT_PROXY_CONFIG
        .text(annotations)
        .map_or_else(|| Ok(of_single_annotations(annotations)), parse_snippet)?;
    // The Pod's resolv.conf does not exist yet, so its queries to all name servers are redirected.
    let mut config = Config::of(vec![json!({"kumaDPUser": "5678"}), layer])?;
    config.redirect.dns.capture_all = config.redirect.dns.enabled;
    let count = exclusions(&config);
    ensure!(
        count <= MAX_EXCLUSIONS,
        "the Pod has {count} exclusions, and at most {MAX_EXCLUSIONS} are allowed"
    );
    ensure!(
        config.redirect.vnet.networks.0.is_empty(),
        "the CNI plugin does not support redirect.vnet"
    );
    let user = config
        .user
        .parse::<u32>()
        .with_context(|| format!("the sidecar's user {:?} is not a number", config.user))?;
    Ok(Some((config, user)))
}

fn of_single_annotations(annotations: &Value) -> Value {
    let inbound_ports = [
        EXCLUDE_INBOUND_PORTS.text(annotations),
        PROBE_PROXY_PORT
            .text(annotations)
            .filter(|port| *port != "0"),
    ];
    let inbound = json!({
        "enabled": !GATEWAY.is_on(annotations),
        "port": INBOUND_PORT.text(annotations),
        "excludePorts": Vec::from_iter(inbound_ports.into_iter().flatten()),
        "excludePortsForIPs": EXCLUDE_INBOUND_IPS.text(annotations),
    });
    let outbound = json!({
        "port": OUTBOUND_PORT.text(annotations),
        "excludePorts": EXCLUDE_OUTBOUND_PORTS.text(annotations),
        "excludePortsForIPs": EXCLUDE_OUTBOUND_IPS.text(annotations),
        "excludePortsForUIDs": EXCLUDE_OUTBOUND_PORTS_FOR_UIDS.text(annotations),
    });
    let has_dns = DNS.is_on(annotations);
    let dns = json!({"enabled": has_dns, "port": DNS_PORT.text(annotations).filter(|_| has_dns)});
    json!({
        "kumaDPUser": SIDECAR_UID.text(annotations),
        "ipFamilyMode": IP_FAMILY_MODE.text(annotations).map(str::to_ascii_lowercase),
        "dropInvalidPackets": DROP_INVALID_PACKETS.is_on(annotations),
        "redirect": {"inbound": inbound, "outbound": outbound, "dns": dns},
    })
}

/// Counts the items of all lists. An exclusion of users becomes a rule for each of its protocols,
/// ports and users.
fn exclusions(config: &Config) -> usize {
    let redirect = &config.redirect;
    let of_flows = [&redirect.inbound, &redirect.outbound].map(|flow| {
        flow.exclude_ports.0.len() + flow.include_ports.0.len() + flow.exclude_networks.0.len()
    });
    let of_users = redirect
        .outbound
        .exclude_users
        .0
        .iter()
        .map(|item| item.protocols.len() * item.ports.len() * item.users.len());
    redirect.virtual_ips.0.len() + of_flows.into_iter().chain(of_users).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "traffic.kuma.io/transparent-proxy-config";

    fn read(mut annotations: Value) -> anyhow::Result<(Config, u32)> {
        annotations["k8s.v1.cni.cncf.io/networks"] = json!("kuma-cni");
        annotations["kuma.io/sidecar-injected"] = json!("true");
        redirection(&annotations).map(Option::unwrap)
    }

    #[test]
    fn only_pods_that_were_injected_for_the_plugin_get_rules() {
        for annotations in [
            json!(null),
            json!({"kuma.io/sidecar-injected": "true"}),
            json!({"k8s.v1.cni.cncf.io/networks": "kuma-cni"}),
        ] {
            assert_eq!(redirection(&annotations).unwrap(), None);
        }
    }

    #[test]
    fn both_forms_describe_the_same_rules() {
        let single = json!({
            "kuma.io/sidecar-uid": "7",
            "kuma.io/transparent-proxying-inbound-port": "15055",
            "kuma.io/transparent-proxying-ip-family-mode": "IPV4",
            "kuma.io/application-probe-proxy-port": "9001",
            "traffic.kuma.io/exclude-inbound-ports": "80,9902",
            "kuma.io/builtin-dns": "enabled",
            "traffic.kuma.io/exclude-outbound-ports-for-uids": "tcp:1:2;3",
            "traffic.kuma.io/exclude-outbound-ips": "10.0.0.0/8",
        });
        let file = "{kumaDPUser: 7, ipFamilyMode: ipv4, cniMode: true, redirect: {inbound: {port: \
                    15055, excludePorts: [80, 9902, 9001]}, outbound: {excludePortsForUIDs: \
                    ['tcp:1:2', '3'], excludePortsForIPs: 10.0.0.0/8}, dns: {enabled: true}}}";
        let (config, user) = read(single).unwrap();
        assert!(
            user == 7 && config.redirect.dns.capture_all && config.redirect.inbound.takes(8080)
        );
        assert_eq!(read(json!({CONFIG: file})).unwrap(), (config, user));
        assert!(
            !read(
                json!({"kuma.io/gateway": "enabled", "kuma.io/application-probe-proxy-port": "0"})
            )
            .unwrap()
            .0
            .redirect
            .inbound
            .enabled
        );
    }

    #[test]
    fn what_would_involve_the_node_is_rejected() {
        let many = vec!["1"; 100].join(",");
        for (key, value, expected) in [
            ("kuma.io/sidecar-uid", "root", "not a number"),
            (
                CONFIG,
                "redirect: {vnet: {networks: 'docker0:172.17.0.0/16'}}",
                "redirect.vnet",
            ),
            (
                CONFIG,
                "redirect: {outbound: {excludePortsForUIDs: [&many '1;2', *many]}}",
                "aliases",
            ),
            (
                "traffic.kuma.io/exclude-outbound-ports-for-uids",
                format!("{many}:{many}").as_str(),
                "at most 2000",
            ),
        ] {
            let error = read(json!({key: value})).unwrap_err().to_string();
            assert!(error.contains(expected), "{key}: {error}");
        }
    }
}
