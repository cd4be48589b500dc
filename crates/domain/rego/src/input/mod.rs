//! The document `input`, in the form of OPA's Envoy plugin.

#[cfg(feature = "evaluator")]
mod body;
#[cfg(feature = "evaluator")]
mod multipart;
#[cfg(all(test, feature = "evaluator"))]
mod tests;
mod url;

#[cfg(feature = "evaluator")]
use crate::evaluator;
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use url::Segments;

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
const ESCAPED_IN_PATHS: &AsciiSet = &CONTROLS.add(b' ').add(b'#').add(b'%').add(b'?');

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

/// Why a request gets 400 without a decision. A module could miss what a lenient server reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("The path, the query or the form has an invalid percent escape.")]
    Escape,
    #[error("The query or the form has a semicolon that is not escaped.")]
    Semicolon,
    #[error("The path has a hidden segment \"..\".")]
    HiddenParent,
    #[error("The content type is invalid or ambiguous.")]
    ContentType,
    #[error("The encoding or the character set of the body is not supported.")]
    Encoding,
    #[error("The JSON of the body is not valid.")]
    Json,
    #[error("The multipart body is not valid.")]
    Multipart,
}

/// What modules see of a request.
pub struct Input {
    /// It has every field but `parsed_body`.
    document: Value,
    /// serde_json would round its numbers, and gives one key a meaning of its own.
    #[cfg(feature = "evaluator")]
    parsed_body: evaluator::Value,
    malformed: Option<Malformed>,
    lenient_path: Option<Vec<String>>,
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
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Whether the application may get more of the body than the modules do.
    ///
    /// Envoy's own header is not enough. It says that a body is whole if the client pauses after
    /// exactly the largest size, and Envoy reads no body of a request for an upgrade.
    fn is_truncated(&self) -> bool {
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
}

/// The parts of a request that need parsing.
struct Parsed {
    path: Segments,
    query: Value,
    #[cfg(feature = "evaluator")]
    body: evaluator::Value,
    is_truncated: bool,
}

impl Parsed {
    fn of(request: &Request) -> Result<Parsed, Malformed> {
        let (path, query) = request.path.split_once('?').unwrap_or((&request.path, ""));
        let is_truncated = request.is_truncated();
        Ok(Parsed {
            path: Segments::parse(path)?,
            query: url::form(query.as_bytes())?,
            #[cfg(feature = "evaluator")]
            body: if is_truncated {
                evaluator::Value::Null
            } else {
                request.parsed_body()?
            },
            is_truncated,
        })
    }
}

impl From<Request> for Input {
    fn from(request: Request) -> Input {
        let parsed = Parsed::of(&request);
        let malformed = parsed.as_ref().err().copied();
        let version = json!({"encoding": "protojson", "ext_authz": "v3"});
        let mut document = object([
            ("source_principal", request.source.principal.clone().into()),
            ("attributes", request.attributes()),
            ("version", version),
        ]);
        let parsed = parsed.ok();
        if let Some(parsed) = &parsed {
            document["parsed_path"] = parsed.path.exact.as_slice().into();
            document["parsed_query"] = parsed.query.clone();
            document["truncated_body"] = parsed.is_truncated.into();
        }
        Input {
            document,
            #[cfg(feature = "evaluator")]
            parsed_body: parsed
                .as_ref()
                .map_or(evaluator::Value::Null, |parsed| parsed.body.clone()),
            malformed,
            lenient_path: parsed.and_then(|parsed| parsed.path.lenient),
        }
    }
}

impl Input {
    /// The whole document, as the evaluator reads it.
    #[cfg(feature = "evaluator")]
    pub(crate) fn value(&self) -> evaluator::Value {
        let fields = self.document.as_object().into_iter().flatten();
        let mut fields: BTreeMap<evaluator::Value, evaluator::Value> = fields
            .map(|(name, value)| (name.as_str().into(), value.into()))
            .collect();
        fields.insert("parsed_body".into(), self.parsed_body.clone());
        fields.into()
    }

    /// Why the request must be rejected.
    pub fn malformed(&self) -> Option<Malformed> {
        self.malformed
    }

    /// The same request with the path that a lenient server reads, such as `/admin` for
    /// `/admin;x`. It is `None` if that is the same path. The modules must allow both.
    pub fn lenient(&self) -> Option<Input> {
        let segments = self.lenient_path.as_ref()?;
        let mut document = self.document.clone();
        let http = &mut document["attributes"]["request"]["http"];
        let mut path: String = segments
            .iter()
            .map(|segment| format!("/{}", utf8_percent_encode(segment, ESCAPED_IN_PATHS)))
            .collect();
        let exact = http["path"].as_str().unwrap_or_default();
        path.push_str(exact.find('?').map_or("", |start| &exact[start..]));
        if let Some(header) = http["headers"].get_mut(":path") {
            *header = path.as_str().into();
        }
        http["path"] = path.into();
        document["parsed_path"] = segments.as_slice().into();
        Some(Input {
            document,
            #[cfg(feature = "evaluator")]
            parsed_body: self.parsed_body.clone(),
            malformed: None,
            lenient_path: None,
        })
    }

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
