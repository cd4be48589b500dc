//! Reads the DiscoveryRequest of a MADS client, with the error texts of Go's protobuf JSON.

use ikada_model::{go, go_json};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

const REQUEST: Message = Message {
    name: "envoy.service.discovery.v3.DiscoveryRequest",
    fields: &[
        "version_info",
        "node",
        "resource_names",
        "resource_locators",
        "type_url",
        "response_nonce",
        "error_detail",
    ],
};
const NODE: Message = Message {
    name: "envoy.config.core.v3.Node",
    fields: &[
        "id",
        "cluster",
        "metadata",
        "dynamic_parameters",
        "locality",
        "user_agent_name",
        "user_agent_version",
        "user_agent_build_version",
        "extensions",
        "client_features",
        "listening_addresses",
    ],
};

#[derive(Debug, Default, PartialEq, Eq)]
pub struct DiscoveryRequest {
    /// `node.id`.
    pub client: String,
    pub version: String,
    pub resource_names: BTreeSet<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("{0}")]
    Syntax(String),
    #[error("json: cannot unmarshal {found} into Go value of type {wanted}")]
    WrongType {
        found: &'static str,
        wanted: &'static str,
    },
    #[error("unknown field {} in {message}", go::quote(.field))]
    UnknownField {
        field: String,
        message: &'static str,
    },
}

struct Message {
    name: &'static str,
    fields: &'static [&'static str],
}

impl Message {
    /// Returns the fields under their protobuf names. JSON may also spell them in camel case.
    fn read(&self, value: Option<Value>) -> Result<Map<String, Value>, ParseError> {
        let fields = match value {
            None | Some(Value::Null) => Map::new(),
            Some(Value::Object(fields)) => fields,
            Some(other) => return Err(wrong_type(&other, "map[string]json.RawMessage")),
        };
        let rename = |(field, value): (String, Value)| match self
            .fields
            .iter()
            .find(|name| **name == field || camel_case(name) == field)
        {
            Some(name) => Ok(((*name).to_owned(), value)),
            None => Err(ParseError::UnknownField {
                field,
                message: self.name,
            }),
        };
        fields.into_iter().map(rename).collect()
    }
}

fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words
        .filter_map(|word| word.split_at_checked(1))
        .fold(first, |all, (initial, rest)| {
            format!("{all}{}{rest}", initial.to_uppercase())
        })
}

fn wrong_type(value: &Value, wanted: &'static str) -> ParseError {
    ParseError::WrongType {
        found: go::json_type(value),
        wanted,
    }
}

fn string(value: Option<Value>) -> Result<String, ParseError> {
    match value {
        None | Some(Value::Null) => Ok(String::new()),
        Some(Value::String(text)) => Ok(text),
        Some(other) => Err(wrong_type(&other, "string")),
    }
}

impl DiscoveryRequest {
    pub fn parse(body: &[u8]) -> Result<DiscoveryRequest, ParseError> {
        // Kuma reads the first JSON value and ignores the rest.
        let value = match serde_json::Deserializer::from_slice(body)
            .into_iter::<Value>()
            .next()
        {
            Some(Ok(value)) => value,
            None => return Err(ParseError::Syntax("EOF".to_owned())),
            Some(Err(e)) if e.is_eof() => {
                return Err(ParseError::Syntax("unexpected EOF".to_owned()));
            }
            Some(Err(e)) => {
                return Err(ParseError::Syntax(
                    go_json::syntax_error(body).map_or_else(|| e.to_string(), |go| go.to_string()),
                ));
            }
        };
        let mut fields = REQUEST.read(Some(value))?;
        let resource_names = match fields.remove("resource_names") {
            None | Some(Value::Null) => BTreeSet::new(),
            Some(Value::Array(names)) => names
                .into_iter()
                .map(|name| string(Some(name)))
                .collect::<Result<BTreeSet<_>, _>>()?,
            Some(other) => return Err(wrong_type(&other, "[]json.RawMessage")),
        };
        for unused in ["type_url", "response_nonce"] {
            string(fields.remove(unused))?;
        }
        let client = string(NODE.read(fields.remove("node"))?.remove("id"))?;
        Ok(DiscoveryRequest {
            client,
            version: string(fields.remove("version_info"))?,
            resource_names,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn errors_have_the_texts_of_kuma() {
        for (body, error) in [
            ("", "EOF"),
            ("{", "unexpected EOF"),
            (
                "{nope",
                "invalid character 'n' looking for beginning of object key string",
            ),
            (
                "[]",
                "json: cannot unmarshal array into Go value of type map[string]json.RawMessage",
            ),
            (
                r#"{"nothing": 1}"#,
                "unknown field \"nothing\" in envoy.service.discovery.v3.DiscoveryRequest",
            ),
            (
                r#"{"node": {"name": "a"}}"#,
                "unknown field \"name\" in envoy.config.core.v3.Node",
            ),
            (
                r#"{"versionInfo": 1}"#,
                "json: cannot unmarshal number into Go value of type string",
            ),
            (
                r#"{"resourceNames": "a"}"#,
                "json: cannot unmarshal string into Go value of type []json.RawMessage",
            ),
        ] {
            assert_eq!(
                DiscoveryRequest::parse(body.as_bytes())
                    .unwrap_err()
                    .to_string(),
                error
            );
        }
        assert!(DiscoveryRequest::parse("[".repeat(60_000).as_bytes()).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn both_spellings_are_read_and_damage_never_panics(client: String, version: String, names: [String; 2], at: usize, byte: u8) {
            let names = BTreeSet::from(names);
            for [version_info, resource_names] in [["version_info", "resource_names"], ["versionInfo", "resourceNames"]] {
                let mut body = serde_json::json!({
                    "node": {"id": client},
                    version_info: version,
                    resource_names: names,
                }).to_string().into_bytes();
                let expected = DiscoveryRequest { client: client.clone(), version: version.clone(), resource_names: names.clone() };
                prop_assert_eq!(DiscoveryRequest::parse(&body), Ok(expected));
                let at = at % body.len();
                prop_assert!(DiscoveryRequest::parse(&body[..at]).is_err());
                body[at] = byte;
                DiscoveryRequest::parse(&body).ok();
            }
        }
    }
}
