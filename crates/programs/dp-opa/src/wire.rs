//! The messages of `envoy.service.auth.v3.Authorization`, with the fields that the evaluator uses.

use ikada_rego::{Decision, Request};
use prost::Message;
use prost_types::{ListValue, Struct, value::Kind};
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};

const PERMISSION_DENIED: i32 = 7;
const MAX_METADATA_DEPTH: usize = 24;

#[derive(Clone, PartialEq, Message)]
pub struct CheckRequest {
    #[prost(message, optional, tag = "1")]
    attributes: Option<Attributes>,
}

#[derive(Clone, PartialEq, Message)]
struct Attributes {
    #[prost(message, optional, tag = "1")]
    source: Option<Peer>,
    #[prost(message, optional, tag = "2")]
    destination: Option<Peer>,
    #[prost(message, optional, tag = "4")]
    request: Option<Arrival>,
}

#[derive(Clone, PartialEq, Message)]
struct Peer {
    #[prost(message, optional, tag = "1")]
    address: Option<Address>,
    #[prost(string, tag = "4")]
    principal: String,
}

#[derive(Clone, PartialEq, Message)]
struct Address {
    #[prost(message, optional, tag = "1")]
    socket: Option<SocketAddress>,
}

#[derive(Clone, PartialEq, Message)]
struct SocketAddress {
    #[prost(string, tag = "2")]
    address: String,
    #[prost(uint32, tag = "3")]
    port: u32,
}

#[derive(Clone, PartialEq, Message)]
struct Arrival {
    #[prost(message, optional, tag = "1")]
    time: Option<Timestamp>,
    #[prost(message, optional, tag = "2")]
    http: Option<Http>,
}

#[derive(Clone, PartialEq, Message)]
struct Timestamp {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

/// What the client controls is read as bytes. Otherwise invalid UTF-8 would be a failure, which a
/// policy may allow.
#[derive(Clone, PartialEq, Message)]
struct Http {
    #[prost(bytes = "vec", tag = "1")]
    id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    method: Vec<u8>,
    #[prost(message, repeated, tag = "3")]
    headers: Vec<Pair>,
    #[prost(bytes = "vec", tag = "4")]
    path: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    host: Vec<u8>,
    #[prost(bytes = "vec", tag = "6")]
    scheme: Vec<u8>,
    #[prost(int64, tag = "9")]
    size: i64,
    #[prost(string, tag = "10")]
    protocol: String,
    #[prost(bytes = "vec", tag = "11")]
    body: Vec<u8>,
    #[prost(bytes = "vec", tag = "12")]
    raw_body: Vec<u8>,
}

/// An entry of a map, a `HeaderValue` or a `QueryParameter`.
#[derive(Clone, PartialEq, Message)]
struct Pair {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct CheckResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<Number>,
    #[prost(message, optional, tag = "2")]
    denied: Option<Denied>,
    #[prost(message, optional, tag = "3")]
    allowed: Option<Allowed>,
    #[prost(message, optional, tag = "4")]
    metadata: Option<Struct>,
}

/// A `Status`, an `HttpStatus` or a `BoolValue`.
#[derive(Clone, PartialEq, Message)]
struct Number {
    #[prost(int32, tag = "1")]
    value: i32,
}

#[derive(Clone, PartialEq, Message)]
struct Denied {
    #[prost(message, optional, tag = "1")]
    status: Option<Number>,
    #[prost(message, repeated, tag = "2")]
    headers: Vec<HeaderOption>,
    #[prost(string, tag = "3")]
    body: String,
}

#[derive(Clone, PartialEq, Message)]
struct Allowed {
    #[prost(message, repeated, tag = "2")]
    headers: Vec<HeaderOption>,
    #[prost(string, repeated, tag = "5")]
    headers_to_remove: Vec<String>,
    #[prost(message, repeated, tag = "6")]
    response_headers: Vec<HeaderOption>,
    #[prost(message, repeated, tag = "7")]
    query: Vec<Pair>,
    #[prost(string, repeated, tag = "8")]
    query_to_remove: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct HeaderOption {
    #[prost(message, optional, tag = "1")]
    header: Option<Pair>,
    #[prost(message, optional, tag = "2")]
    append: Option<Number>,
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned())
}

impl From<CheckRequest> for Request {
    fn from(check: CheckRequest) -> Request {
        let Attributes {
            source,
            destination,
            request,
        } = check.attributes.unwrap_or_default();
        let [source, destination] = [source, destination].map(Option::unwrap_or_default).map(
            |Peer { address, principal }| ikada_rego::Peer {
                address: address
                    .and_then(|address| address.socket)
                    .map(|socket| (socket.address, socket.port)),
                principal,
            },
        );
        let Arrival { time, http } = request.unwrap_or_default();
        let time = time.unwrap_or_default();
        let http = http.unwrap_or_default();
        let is_raw = !http.raw_body.is_empty();
        Request {
            source,
            destination,
            time: i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanos),
            id: text(http.id),
            method: text(http.method),
            path: text(http.path),
            host: text(http.host),
            scheme: text(http.scheme),
            protocol: http.protocol,
            headers: http
                .headers
                .into_iter()
                .map(|Pair { key, value }| (text(key), text(value)))
                .collect::<BTreeMap<_, _>>(),
            size: http.size,
            body: if is_raw { http.raw_body } else { http.body },
            is_raw,
            max_body: None,
        }
    }
}

fn pair((key, value): (String, String)) -> Pair {
    Pair {
        key: key.into(),
        value: value.into(),
    }
}

/// The first value of a name replaces what the client has sent, and further ones are added.
fn replacing(headers: Vec<(String, String)>) -> Vec<HeaderOption> {
    let mut seen = BTreeSet::new();
    let option = |header: (String, String)| {
        let append = (!seen.insert(header.0.clone())).then_some(Number { value: 1 });
        HeaderOption {
            header: Some(pair(header)),
            append,
        }
    };
    headers.into_iter().map(option).collect()
}

/// Envoy rejects a response that is nested too deeply, so such a value is left out.
fn metadata_struct(fields: Vec<(String, String)>) -> Option<Struct> {
    let convert = |(name, json): (String, String)| {
        let value = serde_json::from_str(&json).ok()?;
        Some((name, protobuf_value(value, MAX_METADATA_DEPTH)?))
    };
    let fields: BTreeMap<_, _> = fields.into_iter().filter_map(convert).collect();
    (!fields.is_empty()).then_some(Struct { fields })
}

fn protobuf_value(json: Json, depth: usize) -> Option<prost_types::Value> {
    let depth = depth.checked_sub(1)?;
    let kind = match json {
        Json::Null => Kind::NullValue(0),
        Json::Bool(value) => Kind::BoolValue(value),
        Json::Number(number) => Kind::NumberValue(number.as_f64()?),
        Json::String(text) => Kind::StringValue(text),
        Json::Array(items) => {
            let values = items.into_iter().map(|item| protobuf_value(item, depth));
            Kind::ListValue(ListValue {
                values: values.collect::<Option<_>>()?,
            })
        }
        Json::Object(fields) => {
            let convert = |(name, value)| Some((name, protobuf_value(value, depth)?));
            Kind::StructValue(Struct {
                fields: fields.into_iter().map(convert).collect::<Option<_>>()?,
            })
        }
    };
    Some(prost_types::Value { kind: Some(kind) })
}

impl From<Decision> for CheckResponse {
    fn from(decision: Decision) -> CheckResponse {
        let Decision {
            allowed,
            package: _,
            status,
            body,
            headers,
            headers_to_remove,
            response_headers,
            query,
            query_to_remove,
            metadata,
        } = decision;
        let metadata = metadata_struct(metadata);
        let headers = replacing(headers);
        if !allowed {
            let denied = Denied {
                status: Some(Number {
                    value: status.into(),
                }),
                headers,
                body,
            };
            return CheckResponse {
                status: Some(Number {
                    value: PERMISSION_DENIED,
                }),
                denied: Some(denied),
                allowed: None,
                metadata,
            };
        }
        let added = |header| HeaderOption {
            header: Some(pair(header)),
            append: Some(Number { value: 1 }),
        };
        let response_headers = response_headers.into_iter().map(added).collect();
        let query = query.into_iter().map(pair).collect();
        let allowed = Allowed {
            headers,
            headers_to_remove,
            response_headers,
            query,
            query_to_remove,
        };
        CheckResponse {
            status: Some(Number::default()),
            denied: None,
            allowed: Some(allowed),
            metadata,
        }
    }
}
