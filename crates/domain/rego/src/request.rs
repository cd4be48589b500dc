//! A request, and its attributes in the form of OPA's Envoy plugin.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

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
const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// One end of a connection.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Peer {
    /// Its IP address and port.
    pub address: Option<(String, u32)>,
    /// The first name in its certificate. It is empty without mTLS.
    pub principal: String,
}

/// An HTTP request, as Envoy describes it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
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
    /// The most bytes of a body that Envoy sends. It is `None` if Envoy sends no body, or if the
    /// control plane is too old to say so.
    pub max_body: Option<usize>,
}

/// An object without its empty fields, as in protobuf's JSON.
fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    fields
        .into_iter()
        .filter(|(_, value)| !value.is_null() && *value != "" && *value != 0)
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

impl Request {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Whether the application may get more of the body than the modules do.
    ///
    /// Envoy's own header is not enough. It says that a body is whole if the client pauses after
    /// exactly the largest size, and Envoy reads no body of a request for an upgrade.
    pub fn is_truncated(&self) -> bool {
        if self.header("x-envoy-auth-partial-body") == Some("true") {
            return true;
        }
        let length = self.header("content-length");
        match (
            length.and_then(|text| text.parse::<usize>().ok()),
            self.max_body,
        ) {
            (Some(length), Some(_)) => length > self.body.len(),
            (Some(length), None) => !self.body.is_empty() && length > self.body.len(),
            (None, Some(largest)) => {
                let is_unread = self.header("x-envoy-auth-partial-body").is_none()
                    && self.header("transfer-encoding").is_some();
                is_unread || self.body.len() >= largest
            }
            (None, None) => false,
        }
    }

    fn attributes(self) -> Value {
        let body = if self.is_raw {
            ("rawBody", BASE64.encode(&self.body).into())
        } else {
            ("body", String::from_utf8_lossy(&self.body).into())
        };
        let http = object([
            ("id", self.id.into()),
            ("method", self.method.into()),
            ("path", self.path.into()),
            ("host", self.host.into()),
            ("scheme", self.scheme.into()),
            ("protocol", self.protocol.into()),
            ("headers", Value::from_iter(self.headers)),
            ("size", self.size.into()),
            body,
        ]);
        let seconds = self.time.div_euclid(NANOS_PER_SECOND) as i64;
        let nanos = self.time.rem_euclid(NANOS_PER_SECOND) as i64;
        let time = object([("seconds", seconds.into()), ("nanos", nanos.into())]);
        object([
            ("source", self.source.json()),
            ("destination", self.destination.json()),
            ("request", object([("time", time), ("http", http)])),
        ])
    }

    /// The document `input`, without the fields that need parsing.
    pub fn into_document(self) -> Value {
        let version = json!({"encoding": "protojson", "ext_authz": "v3"});
        object([
            ("source_principal", self.source.principal.clone().into()),
            ("attributes", self.attributes()),
            ("version", version),
        ])
    }

    /// The attributes for a decision log. They lack the body, the query, and the values of most
    /// headers.
    pub fn masked(self) -> Value {
        let attributes = self.attributes();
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
