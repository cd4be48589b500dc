//! Envoy resources that people write into specs: whether they are what they say.

mod rules;

use crate::json::{self, JsonError};
use ikada_model::go;
use prost_reflect::{DeserializeOptions, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value};

const ANY: &str = "google.protobuf.Any";
const DURATION: &str = "google.protobuf.Duration";

/// Whether JSON is a message of this type, and keeps Envoy's rules for it. Of a part, which is merged into another message, only the first is
/// asked. Fields that the type does not have are left out, as in Kuma.
///
/// # Errors
/// What is wrong, for people.
pub fn check(message: &str, value: &Value, part: bool) -> Result<(), String> {
    let known = json::descriptor(message).map_err(|e| e.to_string())?;
    let value = plain_message(&known, value)?;
    let read = DynamicMessage::deserialize_with_options(known, value, &DeserializeOptions::new().deny_unknown_fields(false));
    let message = read.map_err(|e| e.to_string())?;
    if part { Ok(()) } else { rules::check(&message) }
}

/// [`check`] of a resource that says in `@type` what it is.
///
/// # Errors
/// What is wrong, for people.
pub fn check_resource(value: &Value) -> Result<(), String> {
    let url = value.get("@type").and_then(Value::as_str).unwrap_or_default();
    let mut value = value.clone();
    if let Some(fields) = value.as_object_mut() {
        fields.remove("@type");
    }
    check(url, &value, false).map_err(|e| match json::descriptor(url) {
        Err(JsonError::UnknownType(url)) => format!("could not resolve Any message type: {url}"),
        _ => e,
    })
}

/// As protobuf's JSON has it. Durations may be all that Go takes, `250ms`; names of enums that are not there are left out when it is read, and are
/// errors here.
fn plain_message(message: &MessageDescriptor, value: &Value) -> Result<Value, String> {
    let fields = match value {
        Value::Object(fields) => fields,
        Value::String(text) if message.full_name() == DURATION => {
            return go::parse_duration(text).map(|nanos| go::format_proto_duration(nanos).into()).map_err(|e| format!("bad Duration: {e}"));
        }
        _ => return Ok(value.clone()),
    };
    let named = fields.get("@type").and_then(Value::as_str).filter(|_| message.full_name() == ANY).and_then(|url| json::descriptor(url).ok());
    let message = named.as_ref().unwrap_or(message);
    let field = |name: &str| message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name));
    let plain = |(name, value): (&String, &Value)| Ok((name.clone(), field(name).map_or_else(|| Ok(value.clone()), |f| plain_field(&f, value))?));
    fields.iter().map(plain).collect::<Result<Map<_, _>, String>>().map(Value::Object)
}

fn plain_field(field: &FieldDescriptor, value: &Value) -> Result<Value, String> {
    match (field.kind(), value) {
        (Kind::Message(entry), Value::Object(entries)) if field.is_map() => {
            let of = entry.map_entry_value_field().kind();
            entries.iter().map(|(k, v)| Ok((k.clone(), plain_value(&of, v)?))).collect::<Result<Map<_, _>, String>>().map(Value::Object)
        }
        (kind, Value::Array(items)) if field.is_list() => {
            items.iter().map(|v| plain_value(&kind, v)).collect::<Result<Vec<_>, _>>().map(Value::Array)
        }
        (kind, _) => plain_value(&kind, value),
    }
}

fn plain_value(kind: &Kind, value: &Value) -> Result<Value, String> {
    match (kind, value) {
        (Kind::Message(message), _) => plain_message(message, value),
        (Kind::Enum(of), Value::String(name)) if of.get_value_by_name(name).is_none() => {
            Err(format!("unknown value {} for enum {}", go::quote(&go::quote(name)), of.full_name()))
        }
        _ => Ok(value.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const CLUSTER: &str = "envoy.config.cluster.v3.Cluster";

    #[test]
    fn types_of_fields_are_checked_to_the_last() {
        let tls = |more: Value| {
            let mut context = json!({"@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"});
            context.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            json!({"name": "a", "connect_timeout": "250ms", "transportSocket": {"name": "tls", "typedConfig": context}})
        };
        assert_eq!(check(CLUSTER, &tls(json!({"sni": "x"})), false), Ok(()));
        assert_eq!(check(CLUSTER, &tls(json!({"unheardOf": 1})), false), Ok(()), "as in Kuma");
        for wrong in [tls(json!({"sni": 5})), json!({"name": "a", "type": "NOTHING"}), json!({"name": "a", "connectTimeout": "soon"})] {
            assert!(check(CLUSTER, &wrong, false).is_err() && check(CLUSTER, &wrong, true).is_err(), "{wrong}");
        }
        let nowhere = json!({"name": "a", "transportSocket": {"name": "tls", "typedConfig": {"@type": "x/envoy.Nothing"}}});
        assert!(check(CLUSTER, &nowhere, true).is_err());
    }

    #[test]
    fn rules_of_envoy_hold_for_what_stands_for_itself() {
        for (value, error) in [
            (json!({}), "invalid Cluster.Name: value length must be at least 1 runes"),
            (json!({"name": "a", "connectTimeout": "0s"}), "invalid Cluster.ConnectTimeout: value must be greater than 0s"),
            (
                json!({"name": "a", "loadAssignment": {"endpoints": []}}),
                "invalid Cluster.LoadAssignment: embedded message failed validation | caused by: invalid ClusterLoadAssignment.ClusterName: value length \
                 must be at least 1 runes",
            ),
            (
                json!({"name": "a", "healthChecks": [{"timeout": "1s", "interval": "1s", "unhealthyThreshold": 1, "healthyThreshold": 1}]}),
                "invalid Cluster.HealthChecks[0]: embedded message failed validation | caused by: invalid HealthCheck.HealthChecker: value is required",
            ),
            (
                json!({"name": "a", "healthChecks": [{"timeout": "1s", "interval": "1s", "tcpHealthCheck": {}}]}),
                "invalid Cluster.HealthChecks[0]: embedded message failed validation | caused by: invalid HealthCheck.UnhealthyThreshold: value is required",
            ),
            (
                json!({"name": "a", "lbSubsetConfig": {"fallbackPolicy": 9}}),
                "invalid Cluster.LbSubsetConfig: embedded message failed validation | caused by: invalid Cluster_LbSubsetConfig.FallbackPolicy: value must be \
                 one of the defined enum values",
            ),
        ] {
            assert_eq!(check(CLUSTER, &value, false), Err(error.to_owned()), "{value}");
            assert_eq!(check(CLUSTER, &value, true), Ok(()), "a part need not stand for itself: {value}");
        }
        let host = |domains: Value| check("envoy.config.route.v3.VirtualHost", &json!({"name": "a", "domains": domains}), false);
        assert_eq!(host(json!(["*"])), Ok(()));
        assert_eq!(host(json!([])), Err("invalid VirtualHost.Domains: value must contain at least 1 item(s)".to_owned()));
        assert!(host(json!(["a\nb"])).unwrap_err().starts_with("invalid VirtualHost.Domains[0]: value does not match regex pattern"));
    }

    #[test]
    fn resources_say_what_they_are() {
        let of = |kind: &str| check_resource(&json!({"@type": format!("type.googleapis.com/{kind}"), "name": "a"}));
        assert_eq!(of(CLUSTER), Ok(()));
        assert_eq!(of("envoy.Nothing"), Err("could not resolve Any message type: type.googleapis.com/envoy.Nothing".to_owned()));
    }
}
