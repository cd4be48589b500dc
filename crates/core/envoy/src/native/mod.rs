//! Envoy resources that people write into specs: whether they are what they say.

mod error;
mod rules;
mod semantics;

pub use error::{InvalidField, NativeError};

use crate::{
    json::{self, JsonError},
    policies::proxy_patch::json_patch,
    wire::lenient::{self, Reader},
};
use ikada_policy::budget::{self, MAX_DEPTH};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, prost::Message};
use rules::Complete;
use serde_json::{Value, json};

/// Each level of free-form JSON (`google.protobuf.Struct`) is three levels of messages, and some
/// lead to it.
const MAX_STRUCT_DEPTH: usize = MAX_DEPTH / 3 - 3;

/// What does not stop a write.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Fields that Envoy's messages do not have, each as `Message.field`. They are left out, as in
    /// Kuma.
    pub unknown: Vec<String>,
    /// What a `typedConfig` lacks. Kuma's contract accepts that, and a later modification may add
    /// it.
    pub incomplete: Option<String>,
}

/// Whether JSON is a message of this type and keeps Envoy's rules for it. A part, which is merged
/// into another message, may leave out required fields, except in the elements of lists, which are
/// appended as they are.
pub fn check(message: &str, value: &Value, part: bool) -> Result<Findings, NativeError> {
    let known = json::descriptor(message)?;
    check_as(
        &known,
        value,
        Complete {
            itself: !part,
            elements: true,
            packed: false,
        },
    )
}

fn check_as(
    known: &MessageDescriptor,
    value: &Value,
    complete: Complete,
) -> Result<Findings, NativeError> {
    let mut reader = Reader::default();
    let message = reader.read(known, value)?;
    DynamicMessage::decode(known.clone(), message.encode_to_vec().as_slice())
        .map_err(|_| NativeError::TooDeep)?;
    rules::check(&message, complete)?;
    let incomplete = complete
        .itself
        .then(|| {
            rules::check(
                &message,
                Complete {
                    packed: true,
                    ..complete
                },
            )
            .err()
        })
        .flatten()
        .map(|error| error.to_string());
    Ok(Findings {
        unknown: reader.unknown.into_iter().collect(),
        incomplete,
    })
}

/// [`check`] of a resource that says in `@type` what it is.
pub fn check_resource(value: &Value) -> Result<Findings, NativeError> {
    let url = value
        .get("@type")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let mut value = value.clone();
    if let Some(fields) = value.as_object_mut() {
        fields.remove("@type");
    }
    check(url, &value, false).map_err(|e| match json::descriptor(url) {
        Err(JsonError::UnknownType(url)) => NativeError::UnresolvedAny { url },
        _ => e,
    })
}

/// Whether a JSON patch may put `value` (null for none) at `path` of a message. `message` is `None`
/// when only the proxy tells the type; the same holds below a `typedConfig` on the path. Then only
/// the path is checked.
pub fn check_at(message: Option<&str>, path: &str, value: &Value) -> Result<Findings, NativeError> {
    if MAX_DEPTH
        .checked_sub(path.matches('/').count())
        .is_none_or(|levels| budget::is_deeper(value, levels))
    {
        return Err(NativeError::TooDeep);
    }
    let tokens = json_patch::tokens(path)?;
    let any = Complete {
        itself: false,
        elements: false,
        packed: false,
    };
    let Some(mut message) = message.and_then(|name| json::descriptor(name).ok()) else {
        return Ok(Findings::default());
    };
    let mut path = tokens.as_slice();
    while let [name, below @ ..] = path {
        let Some(field) = lenient::field(&message, name) else {
            let mut reader = Reader::default();
            reader.leave_out(&message, name);
            return Ok(Findings {
                unknown: reader.unknown.into_iter().collect(),
                incomplete: None,
            });
        };
        let (kind, below) = match (field.kind(), below) {
            (_, []) => return check_as(&message, &json!({ name: value }), any),
            (_, [_]) if field.is_list() => {
                return check_as(&message, &json!({ name: [value] }), any);
            }
            (_, [key]) if field.is_map() => {
                return check_as(&message, &json!({ name: { key: value } }), any);
            }
            (Kind::Message(entry), [_, below @ ..]) if field.is_map() => {
                (entry.map_entry_value_field().kind(), below)
            }
            (kind, [_, below @ ..]) if field.is_list() => (kind, below),
            other => other,
        };
        match kind {
            Kind::Message(inner) if !lenient::is_well_known(&inner) => {
                message = inner;
                path = below;
            }
            Kind::Message(inner) if inner.name() == "Struct" => {
                let too_deep = MAX_STRUCT_DEPTH
                    .checked_sub(below.len())
                    .is_none_or(|levels| budget::is_deeper(value, levels));
                return if too_deep {
                    Err(NativeError::TooDeep)
                } else {
                    Ok(Findings::default())
                };
            }
            _ => return Ok(Findings::default()),
        }
    }
    check_as(&message, value, any)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "envoy.config.cluster.v3.Cluster";

    #[test]
    fn types_of_fields_are_checked_to_the_last() {
        let tls = |more: Value| {
            let mut context = json!({
                "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
            });
            context
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            json!({
                "name": "a",
                "connect_timeout": "250ms",
                "transportSocket": {"name": "tls", "typedConfig": context},
            })
        };
        assert_eq!(
            check(CLUSTER, &tls(json!({"sni": "x"})), false).unwrap(),
            Findings::default()
        );
        assert_eq!(
            check(CLUSTER, &tls(json!({"unheardOf": 1})), false)
                .unwrap()
                .unknown,
            ["UpstreamTlsContext.unheardOf"],
            "as in Kuma"
        );
        for wrong in [
            tls(json!({"sni": 5})),
            json!({"name": "a", "type": "NOTHING"}),
            json!({"name": "a", "connectTimeout": "soon"}),
        ] {
            assert!(
                check(CLUSTER, &wrong, false).is_err() && check(CLUSTER, &wrong, true).is_err(),
                "{wrong}"
            );
        }
        let nowhere = json!({
            "name": "a",
            "transportSocket": {"name": "tls", "typedConfig": {"@type": "x/envoy.Nothing"}},
        });
        assert!(check(CLUSTER, &nowhere, true).is_err());
    }

    #[test]
    fn rules_of_envoy_hold_for_what_stands_for_itself() {
        for (value, error) in [
            (
                json!({}),
                "invalid Cluster.Name: value length must be at least 1 runes",
            ),
            (
                json!({"name": "a", "connectTimeout": "0s"}),
                "invalid Cluster.ConnectTimeout: value must be greater than 0s",
            ),
            (
                json!({"name": "a", "loadAssignment": {"endpoints": []}}),
                "invalid Cluster.LoadAssignment: embedded message failed validation | caused by: \
                 invalid ClusterLoadAssignment.ClusterName: value length must be at least 1 runes",
            ),
            (
                json!({
                    "name": "a",
                    "healthChecks": [{
                        "timeout": "1s",
                        "interval": "1s",
                        "unhealthyThreshold": 1,
                        "healthyThreshold": 1,
                    }],
                }),
                "invalid Cluster.HealthChecks[0]: embedded message failed validation | caused by: \
                 invalid HealthCheck.HealthChecker: value is required",
            ),
            (
                json!({
                    "name": "a",
                    "healthChecks": [{"timeout": "1s", "interval": "1s", "tcpHealthCheck": {}}],
                }),
                "invalid Cluster.HealthChecks[0]: embedded message failed validation | caused by: \
                 invalid HealthCheck.UnhealthyThreshold: value is required",
            ),
            (
                json!({"name": "a", "lbSubsetConfig": {"fallbackPolicy": 9}}),
                "invalid Cluster.LbSubsetConfig: embedded message failed validation | caused by: \
                 invalid Cluster_LbSubsetConfig.FallbackPolicy: value must be one of the defined \
                 enum values",
            ),
        ] {
            assert_eq!(
                check(CLUSTER, &value, false).unwrap_err().to_string(),
                error,
                "{value}"
            );
            let lacks_a_field = error.ends_with("at least 1 runes");
            assert_eq!(
                check(CLUSTER, &value, true).is_ok(),
                lacks_a_field,
                "a part may lack fields, but what it sets must be valid: {value}"
            );
        }
        let host = |domains: Value| {
            check(
                "envoy.config.route.v3.VirtualHost",
                &json!({"name": "a", "domains": domains}),
                false,
            )
        };
        assert_eq!(host(json!(["*"])).unwrap(), Findings::default());
        assert_eq!(
            host(json!([])).unwrap_err().to_string(),
            "invalid VirtualHost.Domains: value must contain at least 1 item(s)"
        );
        assert!(
            host(json!(["a\nb"]))
                .unwrap_err()
                .to_string()
                .starts_with("invalid VirtualHost.Domains[0]: value does not match regex pattern")
        );
    }

    #[test]
    fn rules_in_envoys_code_hold_inside_of_typed_configs() {
        const HCM: &str = "type.googleapis.com/envoy.extensions.filters.network.\
                           http_connection_manager.v3.HttpConnectionManager";
        let patch = |route: Value| {
            let config = json!({
                "@type": HCM,
                "routeConfig": {
                    "virtualHosts": [{"name": "a", "domains": ["a"], "routes": [route]}],
                },
            });
            check(
                "envoy.config.listener.v3.Filter",
                &json!({"typedConfig": config}),
                true,
            )
        };
        let adding = |key: &str, value: &str| {
            json!({
                "match": {"prefix": "/"},
                "route": {"cluster": "c"},
                "requestHeadersToAdd": [{"header": {"key": key, "value": value}}],
            })
        };
        assert_eq!(
            patch(adding("a", "%PROTOCOL% 5%%")).unwrap(),
            Findings::default()
        );
        for wrong in [
            adding("host", "a"),
            adding("a", "5%"),
            json!({"match": {"safeRegex": {"regex": "*"}}, "route": {"cluster": "c"}}),
            json!({"match": {"prefix": "/"}, "route": {"cluster": "c", "timeout": "-1s"}}),
            json!({"match": {"prefix": "/"}}),
        ] {
            assert!(patch(wrong.clone()).is_err(), "{wrong}");
        }
        let added = check(
            "envoy.config.listener.v3.Filter",
            &json!({"name": "a", "typedConfig": {"@type": HCM}}),
            false,
        )
        .unwrap();
        assert!(added.incomplete.unwrap().contains("StatPrefix"));
    }

    #[test]
    fn json_patches_are_checked_where_their_path_leads() {
        let at = |path: &str, value: Value| check_at(Some(CLUSTER), path, &value);
        assert_eq!(
            at("/connectTimeout", json!("250ms")).unwrap(),
            Findings::default()
        );
        assert_eq!(
            at("/healthChecks/-", json!({"timeout": "1s"})).unwrap(),
            Findings::default()
        );
        assert_eq!(
            at("/transportSocket/typedConfig/sni", json!(5)).unwrap(),
            Findings::default()
        );
        assert_eq!(
            at("/circuitBreakers/thresholds/0/most", json!(1))
                .unwrap()
                .unknown,
            ["Thresholds.most"]
        );
        let deep = format!("/metadata/filterMetadata/x{}", "/a".repeat(40));
        for (path, value) in [
            ("/connectTimeout", json!("0s")),
            ("/healthChecks/0/interval", json!("soon")),
            ("name", json!("a")),
            (&deep, json!(1)),
        ] {
            assert!(at(path, value).is_err(), "{path}");
        }
        assert!(check_at(None, &"/a".repeat(20_000), &Value::Null).is_err());
    }

    #[test]
    fn resources_say_what_they_are() {
        let of = |kind: &str| {
            check_resource(&json!({"@type": format!("type.googleapis.com/{kind}"), "name": "a"}))
        };
        assert_eq!(of(CLUSTER).unwrap(), Findings::default());
        assert_eq!(
            of("envoy.Nothing").unwrap_err().to_string(),
            "could not resolve Any message type: type.googleapis.com/envoy.Nothing"
        );
    }
}
