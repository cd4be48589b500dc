//! `inspect dataplane`: the policies of one proxy, as kumactl writes them.

use super::{connections::list, holders::place};
use ikada_model::{Kind, escape::escape, labels::TAG_SERVICE};
use serde_json::Value;

fn text(value: &Value) -> String {
    escape(value.as_str().unwrap_or("")).into_owned()
}

/// Names of policies below their kind. A gateway has one of a kind, other proxies have lists.
fn policies(out: &mut String, indent: &str, by_kind: &Value) {
    for (kind, matched) in by_kind.as_object().into_iter().flatten() {
        out.push_str(&format!("{indent}{}\n", escape(kind)));
        let each = matched.as_array().map_or(std::slice::from_ref(matched), Vec::as_slice);
        each.iter().for_each(|policy| out.push_str(&format!("{indent}  {}\n", text(&policy["name"]))));
    }
}

fn gateway(reply: &Value) -> String {
    let mut out = "MESHGATEWAY:\n".to_owned();
    policies(&mut out, "  ", &reply["policies"]);
    for listener in list(reply, "listeners") {
        out.push_str(&format!("\nLISTENER ({}:{}):\n", text(&listener["protocol"]), listener["port"]));
        for host in list(listener, "hosts") {
            out.push_str(&format!("  {}:\n", text(&host["hostName"])));
            for route in list(host, "routes") {
                out.push_str(&format!("    ROUTE {}:\n", text(&route["route"])));
                for destination in list(route, "destinations") {
                    out.push_str(&format!("      SERVICE {}:\n", text(&destination["tags"][TAG_SERVICE])));
                    policies(&mut out, "        ", &destination["policies"]);
                    out.push('\n');
                }
            }
        }
    }
    out
}

/// The kinds of the policies of a sidecar.
pub fn kinds(reply: &Value) -> impl Iterator<Item = Kind> {
    Kind::all().filter(|kind| list(reply, "items").iter().any(|item| item["matchedPolicies"].get(kind.name()).is_some()))
}

/// A RateLimit is matched to an outbound.
pub fn limits_outbound(reply: &Value) -> bool {
    list(reply, "items").iter().any(|item| item["type"] == "outbound" && item["matchedPolicies"].get(Kind::RateLimit.name()).is_some())
}

/// The reply for people.
pub fn matched(reply: &Value) -> String {
    if reply["kind"] == "MeshGatewayDataplane" {
        return gateway(reply);
    }
    let mut out = String::new();
    for item in list(reply, "items") {
        let (what, which) = place(item);
        out.push_str(&format!("{}{which}:\n", what.to_uppercase()));
        policies(&mut out, "  ", &item["matchedPolicies"]);
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn gateways_show_their_listeners() {
        let reply = json!({"kind": "MeshGatewayDataplane", "policies": {"TrafficLog": {"name": "all"}}, "listeners": [
            {"port": 80, "protocol": "HTTP", "hosts": [{"hostName": "*", "routes": [{"route": "r", "destinations": [
                {"tags": {"kuma.io/service": "web"}, "policies": {"HealthCheck": {"name": "hc"}}},
                {"tags": {"kuma.io/service": "db"}, "policies": {}}]}]}]}]});
        assert_eq!(
            matched(&reply),
            "MESHGATEWAY:\n  TrafficLog\n    all\n\nLISTENER (HTTP:80):\n  *:\n    ROUTE r:\n      SERVICE web:\n        HealthCheck\n          \
             hc\n\n      SERVICE db:\n\n"
        );
    }

    #[test]
    fn names_cannot_forge_lines() {
        let reply = json!({"items": [{"type": "service", "name": "a\nb", "matchedPolicies": {"Retry": [{"name": "x\ny"}, {"name": "z"}]}}]});
        assert_eq!(matched(&reply), "SERVICE a\\nb:\n  Retry\n    x\\ny\n    z\n\n");
    }
}
