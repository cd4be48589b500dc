//! Tells the control plane which incoming connections the firewall lets past the sidecar.

use ikada_dp_firewall::config::Flow;
use std::ops::RangeInclusive;

/// Returns the value for [`EXCLUSIONS_KEY`](ikada_model::dataplane::exclusions::EXCLUSIONS_KEY).
pub fn describe(inbound: &Flow) -> String {
    let mut ranges: Vec<RangeInclusive<u16>> = Vec::new();
    for port in (1..=u16::MAX).filter(|port| !inbound.takes(*port)) {
        match ranges.last_mut() {
            Some(range) if *range.end() == port - 1 => *range = *range.start()..=port,
            _ => ranges.push(port..=port),
        }
    }

    let ports = ranges
        .iter()
        .map(|it| format!("{}-{}", it.start(), it.end()));
    let clients = inbound.exclude_networks.0.iter().map(ToString::to_string);
    Vec::from_iter(ports.chain(clients)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_dp_firewall::config::Config;
    use serde_json::json;

    #[test]
    fn each_way_to_exclude_a_connection_is_described() {
        for (inbound, expected) in [
            (json!({}), ""),
            (json!({"excludePorts": [22, "80-90", 91]}), "22-22,80-91"),
            (json!({"includePorts": [80]}), "1-79,81-65535"),
            (json!({"excludePortsForIPs": "10.0.0.5"}), "10.0.0.5/32"),
            (json!({"enabled": false}), "1-65535"),
        ] {
            let config = Config::of(vec![json!({"redirect": {"inbound": inbound}})]).unwrap();

            assert_eq!(describe(&config.redirect.inbound), expected);
        }
    }
}
