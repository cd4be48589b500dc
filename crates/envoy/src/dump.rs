//! The configuration dump of an Envoy. Envoy hides private keys in it, but not the token with which it speaks to its control plane.

use ikada_model::hidden;
use serde_json::Value;

const REDACTED: &str = "[redacted]";

/// Takes tokens out of a dump, and keys from where Envoy does not expect them, such as a script of a MeshProxyPatch.
pub fn redact(dump: &mut Value) {
    redact_tokens(dump);
    hidden::visit(dump, &mut |_, key, form| *key = hidden::write(REDACTED, form));
}

/// `authorization` in the initial metadata of every gRPC service.
fn redact_tokens(dump: &mut Value) {
    match dump {
        Value::Array(items) => items.iter_mut().for_each(redact_tokens),
        Value::Object(fields) => {
            for (name, value) in fields {
                match (name.as_str(), value) {
                    ("initial_metadata" | "initialMetadata", Value::Array(headers)) => headers.iter_mut().for_each(redact_header),
                    (_, value) => redact_tokens(value),
                }
            }
        }
        _ => {}
    }
}

fn redact_header(header: &mut Value) {
    if header["key"].as_str().is_some_and(|key| key.eq_ignore_ascii_case("authorization"))
        && let Some(value) = header.get_mut("value")
    {
        *value = REDACTED.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn tokens_of_every_service_go_and_nothing_else() {
        let dump = |token: &str| {
            let service = json!({"initial_metadata": [7, {"key": "Authorization", "value": token}, {"key": "team", "value": "a"}]});
            json!({"configs": [{"bootstrap": {"hds_config": {"grpc_services": [service]}, "dynamic_resources": {"ads_config": {"grpc_services": [{}, service]}}}}]})
        };
        let mut shown = dump("a.b.c");
        redact(&mut shown);
        assert_eq!(shown, dump("[redacted]"));
    }
}
