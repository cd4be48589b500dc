//! Envoy's own resources as people write them into specs, in YAML or JSON. What can be said of them
//! without Envoy's types: whether they can be read, and have the fields that Envoy cannot do
//! without.
//!
//! A text that stands for one with a private key ([`hidden`]) passes: it is checked again once the
//! stored text is back in its place.

use crate::{
    UnmarshalError, go_json, hidden,
    protobuf::{self, Field, Message, Type, field},
    yaml,
};
use serde_json::Value;

const NAME: Field = field(1, "name", Type::String);

// Only fields that must have a value. Reading skips the others.
pub static CLUSTER: Message = Message {
    name: "envoy.config.cluster.v3.Cluster",
    fields: &[NAME],
};
pub static LISTENER: Message = Message {
    name: "envoy.config.listener.v3.Listener",
    fields: &[],
};
pub static VIRTUAL_HOST: Message = Message {
    name: "envoy.config.route.v3.VirtualHost",
    fields: &[NAME, field(2, "domains", Type::List(&Type::String))],
};
pub static NETWORK_FILTER: Message = Message {
    name: "envoy.config.listener.v3.Filter",
    fields: &[NAME],
};
pub static HTTP_FILTER: Message = Message {
    name: "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter",
    fields: &[NAME],
};
static ASSIGNMENT: Message = Message {
    name: "envoy.config.endpoint.v3.ClusterLoadAssignment",
    fields: &[field(1, "clusterName", Type::String)],
};
static ROUTES: Message = Message {
    name: "envoy.config.route.v3.RouteConfiguration",
    fields: &[],
};
static SECRET: Message = Message {
    name: "envoy.extensions.transport_sockets.tls.v3.Secret",
    fields: &[],
};
static RUNTIME: Message = Message {
    name: "envoy.service.runtime.v3.Runtime",
    fields: &[],
};

/// What Envoy asks control planes for.
static RESOURCES: [&Message; 7] = [
    &CLUSTER,
    &ASSIGNMENT,
    &LISTENER,
    &ROUTES,
    &VIRTUAL_HOST,
    &SECRET,
    &RUNTIME,
];

/// Why Kuma's validator rejects an Envoy message in a policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NativeError {
    #[error(transparent)]
    Yaml(#[from] yaml::YamlError),
    #[error(transparent)]
    Json(#[from] go_json::SyntaxError),
    #[error("unexpected EOF")]
    UnexpectedEof,
    #[error(transparent)]
    Unmarshal(#[from] UnmarshalError),
    #[error("Any JSON doesn't have '@type'")]
    MissingType,
    #[error("could not resolve Any message type: {url}")]
    UnknownType { url: String },
    #[error("invalid {message}.{field}: {rule}")]
    MissingField {
        message: &'static str,
        field: String,
        rule: &'static str,
    },
}

/// Part of a message, to be merged into one that is there.
///
/// # Errors
/// What is wrong, in the words of Go's decoder.
pub fn check_patch(message: &Message, text: &str) -> Result<(), NativeError> {
    check_with(text, |value| {
        protobuf::canonicalize(message, &value)?;
        Ok(())
    })
}

/// A message that has to stand for itself.
///
/// # Errors
/// What is wrong, in the words of Go's decoder and validator.
pub fn check(message: &Message, text: &str) -> Result<(), NativeError> {
    check_with(text, |value| check_value(message, &value))
}

/// A resource that says in `@type` what it is.
///
/// # Errors
/// As [`check`].
pub fn check_resource(text: &str) -> Result<(), NativeError> {
    check_with(text, |value| {
        // Errors of anything that is no object come from here.
        protobuf::canonicalize(&LISTENER, &value)?;
        let url = match value.get("@type") {
            None => return Err(NativeError::MissingType),
            Some(url) => url.as_str().unwrap_or_default(),
        };
        let name = url.rsplit('/').next().unwrap_or(url);
        let message =
            RESOURCES
                .iter()
                .find(|m| m.name == name)
                .ok_or_else(|| NativeError::UnknownType {
                    url: url.to_owned(),
                })?;
        check_value(message, &value)
    })
}

fn check_with(
    text: &str,
    check: impl FnOnce(Value) -> Result<(), NativeError>,
) -> Result<(), NativeError> {
    if hidden::as_stand_in(text).is_some() {
        Ok(())
    } else {
        check(parse(text)?)
    }
}

fn check_value(message: &Message, value: &Value) -> Result<(), NativeError> {
    let value = protobuf::canonicalize(message, value)?;
    let Some(missing) = message.fields.iter().find(|f| value.get(f.json).is_none()) else {
        return Ok(());
    };
    let rule = match missing.ty {
        Type::List(_) => "value must contain at least 1 item(s)",
        _ => "value length must be at least 1 runes",
    };
    let short = message.name.rsplit('.').next().unwrap_or(message.name);
    let (first, rest) = missing.json.split_at(1);
    Err(NativeError::MissingField {
        message: short,
        field: first.to_ascii_uppercase() + rest,
        rule,
    })
}

/// What is no YAML is taken for JSON, and errors are about that.
fn parse(text: &str) -> Result<Value, NativeError> {
    yaml::parse_snippet(text).map_err(|error| match go_json::syntax_error(text.as_bytes()) {
        Some(json) if error.message != yaml::NO_ALIASES => match json {
            go_json::SyntaxError::UnexpectedEnd => NativeError::UnexpectedEof,
            other => NativeError::Json(other),
        },
        _ => NativeError::Yaml(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hidden::Form;

    #[test]
    fn whole_messages_and_patches() {
        assert_eq!(check(&VIRTUAL_HOST, "name: a\ndomains: ['*']"), Ok(()));
        for (text, error) in [
            (
                "",
                "invalid VirtualHost.Name: value length must be at least 1 runes",
            ),
            (
                "domains: ['*']",
                "invalid VirtualHost.Name: value length must be at least 1 runes",
            ),
            (
                r#"{"name": "a", "domains": []}"#,
                "invalid VirtualHost.Domains: value must contain at least 1 item(s)",
            ),
        ] {
            assert_eq!(
                check(&VIRTUAL_HOST, text).unwrap_err().to_string(),
                error,
                "{text}"
            );
            assert_eq!(check_patch(&VIRTUAL_HOST, text), Ok(()), "{text}");
        }
        for (text, error) in [
            ("{", "unexpected EOF"),
            (
                "a: b: c",
                "invalid character 'a' looking for beginning of value",
            ),
            (
                "name",
                "json: cannot unmarshal string into Go value of type map[string]json.RawMessage",
            ),
            (
                "name: &a b\nx: *a",
                "yaml: line 2: aliases are not supported here",
            ),
            (
                "name: 5",
                "json: cannot unmarshal number into Go value of type string",
            ),
        ] {
            assert_eq!(
                check(&VIRTUAL_HOST, text).unwrap_err().to_string(),
                error,
                "{text}"
            );
            assert_eq!(
                check_patch(&VIRTUAL_HOST, text).unwrap_err().to_string(),
                error,
                "{text}"
            );
        }
    }

    #[test]
    fn resources_say_what_they_are() {
        assert_eq!(
            check_resource("'@type': type.googleapis.com/envoy.config.listener.v3.Listener"),
            Ok(())
        );
        assert_eq!(
            check_resource(
                "'@type': x/envoy.config.endpoint.v3.ClusterLoadAssignment\ncluster_name: a"
            ),
            Ok(())
        );
        for (text, error) in [
            ("name: a", "Any JSON doesn't have '@type'"),
            (
                "[]",
                "json: cannot unmarshal array into Go value of type map[string]json.RawMessage",
            ),
            (
                "'@type': x/envoy.Nothing",
                "could not resolve Any message type: x/envoy.Nothing",
            ),
            (
                "'@type': x/envoy.config.endpoint.v3.ClusterLoadAssignment",
                "invalid ClusterLoadAssignment.ClusterName: value length must be at least 1 runes",
            ),
        ] {
            assert_eq!(
                check_resource(text).unwrap_err().to_string(),
                error,
                "{text}"
            );
        }
    }

    #[test]
    fn texts_that_stand_for_hidden_ones_pass() {
        let shown = format!("{}0123456789abcdef", hidden::MARK);
        for text in [
            hidden::write(&shown, Form::Text),
            hidden::write(&shown, Form::Base64),
            format!(" {shown}\n"),
        ] {
            assert_eq!(check(&VIRTUAL_HOST, &text), Ok(()), "{text}");
            assert_eq!(check_patch(&VIRTUAL_HOST, &text), Ok(()), "{text}");
            assert_eq!(check_resource(&text), Ok(()), "{text}");
        }
        assert!(check(&VIRTUAL_HOST, &format!("domains: ['{shown}']")).is_err());
    }
}
