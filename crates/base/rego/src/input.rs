//! The document `input`, in the form of OPA's Envoy plugin.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// The headers whose values a decision log has. Any other may hold a credential.
const LOGGED_HEADERS: [&str; 10] = [
    ":authority",
    ":method",
    ":scheme",
    "accept",
    "content-length",
    "content-type",
    "traceparent",
    "user-agent",
    "x-forwarded-for",
    "x-request-id",
];
const MASK: &str = "[masked]";

/// One end of a connection.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// Its IP address and port.
    pub address: Option<(String, u32)>,
    /// The first name in its certificate. It is empty without mTLS.
    pub principal: String,
}

/// An HTTP request, as Envoy describes it.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs)]
pub struct Request {
    pub source: Peer,
    pub destination: Peer,
    /// Its arrival, in nanoseconds since 1970.
    pub time: i128,
    pub id: String,
    pub method: String,
    /// The path with its query.
    pub path: String,
    pub host: String,
    pub scheme: String,
    pub protocol: String,
    /// The names are in lower case.
    pub headers: BTreeMap<String, String>,
    /// The length of the whole body, or -1.
    pub size: i64,
    pub body: Vec<u8>,
    /// The input has the body in base64.
    pub is_raw: bool,
}

/// What modules see of a request.
pub struct Input {
    pub(crate) document: Value,
    /// The body is not what its content type says, or escaped slashes hide a segment `..`. A module
    /// could then miss what a lenient server reads.
    pub is_malformed: bool,
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// The values of a query or a form, by name.
fn form(text: &str) -> Value {
    let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for pair in text
        .replace('+', " ")
        .split('&')
        .filter(|pair| !pair.is_empty())
    {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        all.entry(decoded(name)).or_default().push(decoded(value));
    }
    Value::from_iter(all)
}

/// An object without its empty fields, as in protobuf's JSON.
fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    fields
        .into_iter()
        .filter(|(_, value)| !value.is_null() && *value != "")
        .collect()
}

impl Peer {
    fn json(self) -> Value {
        let address = self.address.map(
            |(address, port)| json!({"socketAddress": {"address": address, "portValue": port}}),
        );
        object([
            ("address", address.into()),
            ("principal", self.principal.into()),
        ])
    }
}

impl From<Request> for Input {
    fn from(request: Request) -> Input {
        let Request {
            source,
            destination,
            time,
            id,
            method,
            path,
            host,
            scheme,
            protocol,
            headers,
            size,
            body,
            is_raw,
        } = request;
        let is_truncated = headers
            .get("x-envoy-auth-partial-body")
            .is_some_and(|value| value == "true");
        let content_type = headers
            .get("content-type")
            .map(|value| value.to_ascii_lowercase())
            .unwrap_or_default();
        let parsed_body = match () {
            () if body.is_empty() || is_truncated => Some(Value::Null),
            () if content_type.contains("application/json") => serde_json::from_slice(&body).ok(),
            () if content_type.contains("application/x-www-form-urlencoded") => {
                Some(form(&String::from_utf8_lossy(&body)))
            }
            () if content_type.contains("+json") => {
                Some(serde_json::from_slice(&body).unwrap_or_default())
            }
            () => Some(Value::Null),
        };
        let (bare, query) = path.split_once('?').unwrap_or((&path, ""));
        let parsed_path = Value::from_iter(decoded(bare).trim_start_matches('/').split('/'));
        let parsed_query = form(query);
        let body = if is_raw {
            ("rawBody", BASE64.encode(&body).into())
        } else {
            ("body", String::from_utf8_lossy(&body).into())
        };
        let http = object([
            ("id", id.into()),
            ("method", method.into()),
            ("path", path.into()),
            ("host", host.into()),
            ("scheme", scheme.into()),
            ("protocol", protocol.into()),
            ("headers", Value::from_iter(headers)),
            ("size", (size != 0).then(|| size.to_string()).into()),
            body,
        ]);
        let time = OffsetDateTime::from_unix_timestamp_nanos(time)
            .ok()
            .and_then(|time| time.format(&Rfc3339).ok());
        let request = object([("time", time.into()), ("http", http)]);
        let is_malformed = parsed_body.is_none()
            || parsed_path
                .as_array()
                .is_some_and(|segments| segments.iter().any(|segment| segment == ".."));
        let document = Value::from_iter([
            (
                "attributes",
                object([
                    ("source", source.json()),
                    ("destination", destination.json()),
                    ("request", request),
                ]),
            ),
            ("parsed_path", parsed_path),
            ("parsed_query", parsed_query),
            ("parsed_body", parsed_body.unwrap_or_default()),
            ("truncated_body", is_truncated.into()),
            (
                "version",
                json!({"encoding": "protojson", "ext_authz": "v3"}),
            ),
        ]);
        Input {
            document,
            is_malformed,
        }
    }
}

impl Input {
    /// The attributes for a decision log. They lack the body, the query, and the values of most
    /// headers.
    pub fn masked(&self) -> Value {
        let attributes = &self.document["attributes"];
        let shown = |(name, value): (&String, &Value)| {
            let value = match (name.as_str(), value) {
                ("headers", Value::Object(headers)) => {
                    let shown = |name: &str, value: &Value| {
                        if LOGGED_HEADERS.contains(&name) {
                            value.clone()
                        } else {
                            MASK.into()
                        }
                    };
                    headers
                        .iter()
                        .map(|(name, value)| (name.as_str(), shown(name, value)))
                        .collect()
                }
                ("path", Value::String(path)) => path
                    .split_once('?')
                    .map_or(path.clone(), |(bare, _)| format!("{bare}?{MASK}"))
                    .into(),
                ("body" | "rawBody", _) => MASK.into(),
                _ => value.clone(),
            };
            (name.clone(), value)
        };
        let http: Map<String, Value> = attributes["request"]["http"]
            .as_object()
            .into_iter()
            .flatten()
            .map(shown)
            .collect();
        json!({
            "attributes": {
                "source": attributes["source"],
                "destination": attributes["destination"],
                "request": {"http": http},
            },
        })
    }
}
