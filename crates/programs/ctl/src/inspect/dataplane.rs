//! `inspect dataplane`: the policies of one proxy, as kumactl writes them.

use super::holders::place;
use ikada_api_types::attachments::{DataplanePolicies, GATEWAY, MeshAndName};
use ikada_model::{Kind, escape::escape, labels::TAG_SERVICE};
use std::collections::BTreeMap;

/// The names of policies below their kind.
fn policies(out: &mut String, indent: &str, kind: &str, matched: &[MeshAndName]) {
    out.push_str(&format!("{indent}{}\n", escape(kind)));
    matched
        .iter()
        .for_each(|policy| out.push_str(&format!("{indent}  {}\n", escape(&policy.name))));
}

/// A gateway has one policy of each kind.
fn single_policies(
    out: &mut String,
    indent: &str,
    by_kind: Option<&BTreeMap<String, MeshAndName>>,
) {
    by_kind
        .into_iter()
        .flatten()
        .for_each(|(kind, policy)| policies(out, indent, kind, std::slice::from_ref(policy)));
}

fn gateway(reply: &DataplanePolicies) -> String {
    let mut out = "MESHGATEWAY:\n".to_owned();
    single_policies(&mut out, "  ", reply.policies.as_ref());
    for listener in reply.listeners.iter().flatten() {
        out.push_str(&format!(
            "\nLISTENER ({}:{}):\n",
            escape(&listener.protocol),
            listener.port
        ));
        for host in listener.hosts.iter().flatten() {
            out.push_str(&format!("  {}:\n", escape(&host.host_name)));
            for route in host.routes.iter().flatten() {
                out.push_str(&format!("    ROUTE {}:\n", escape(&route.route)));
                for destination in route.destinations.iter().flatten() {
                    out.push_str(&format!(
                        "      SERVICE {}:\n",
                        escape(
                            destination
                                .tags
                                .0
                                .get(TAG_SERVICE)
                                .map_or("", String::as_str)
                        )
                    ));
                    single_policies(&mut out, "        ", destination.policies.as_ref());
                    out.push('\n');
                }
            }
        }
    }
    out
}

/// The kinds of the policies of a sidecar.
pub fn kinds(reply: &DataplanePolicies) -> impl Iterator<Item = Kind> {
    Kind::all().filter(|kind| {
        reply
            .items
            .iter()
            .flatten()
            .any(|item| item.matched_policies.contains_key(kind.name()))
    })
}

/// A RateLimit is matched to an outbound.
pub fn limits_outbound(reply: &DataplanePolicies) -> bool {
    reply.items.iter().flatten().any(|item| {
        item.part.r#type == "outbound" && item.matched_policies.contains_key(Kind::RateLimit.name())
    })
}

/// The reply for people.
pub fn matched(reply: &DataplanePolicies) -> String {
    if reply.kind == GATEWAY {
        return gateway(reply);
    }
    let mut out = String::new();
    for item in reply.items.iter().flatten() {
        let (what, which) = place(&item.part);
        out.push_str(&format!("{}{which}:\n", what.to_uppercase()));
        item.matched_policies
            .iter()
            .for_each(|(kind, matched)| policies(&mut out, "  ", kind, matched));
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;
    use serde_json::json;

    #[test]
    fn gateways_show_their_listeners() {
        let reply = json!({
            "kind": "MeshGatewayDataplane",
            "policies": {"TrafficLog": {"name": "all"}},
            "listeners": [{
                "port": 80,
                "protocol": "HTTP",
                "hosts": [{
                    "hostName": "*",
                    "routes": [{
                        "route": "r",
                        "destinations": [
                            {
                                "tags": {"kuma.io/service": "web"},
                                "policies": {"HealthCheck": {"name": "hc"}},
                            },
                            {"tags": {"kuma.io/service": "db"}, "policies": {}},
                        ],
                    }],
                }],
            }],
        });
        assert_eq!(
            matched(&example(reply)),
            "MESHGATEWAY:\n  TrafficLog\n    all\n\nLISTENER (HTTP:80):\n  *:\n    ROUTE r:\n      SERVICE web:\n        HealthCheck\n          \
             hc\n\n      SERVICE db:\n\n"
        );
    }

    #[test]
    fn names_cannot_forge_lines() {
        let reply = json!({
            "items": [{
                "type": "service",
                "name": "a\nb",
                "matchedPolicies": {"Retry": [{"name": "x\ny"}, {"name": "z"}]},
            }],
        });
        assert_eq!(
            matched(&example(reply)),
            "SERVICE a\\nb:\n  Retry\n    x\\ny\n    z\n\n"
        );
    }
}
