//! Finds and removes extensions in an encoded resource.
//!
//! Most builds of Envoy lack Kafka's filter, so this runs for nearly every proxy. It therefore
//! decodes nothing, reads only the fields that lead to an extension, and allocates only for a
//! resource that changes. All other bytes stay as they are, including the mark for a first use.

use super::table::{Extension, Purpose};
use crate::{
    context::{GenerateError, Generated, type_urls},
    policies::ROUTE_LOG_SCRIPT,
    wire::encode::{TYPE_PREFIX, fields},
};
use std::collections::BTreeSet;

pub(super) const TCP_PROXY_CONFIG: &[u8] =
    b"envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy";
const HCM_CONFIG: &[u8] =
    b"envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
const WITH_MATCHER_CONFIG: &[u8] = b"envoy.extensions.common.matching.v3.ExtensionWithMatcher";

/// The numbers of fields that are read by themselves.
const ANY_TYPE_URL: u32 = 1;
const ANY_VALUE: u32 = 2;
const HTTP_FILTER_IS_OPTIONAL: u32 = 6;
const LUA_DEFAULT_SOURCE_CODE: u32 = 3;
const DATA_SOURCE_INLINE_STRING: u32 = 3;

/// A patch can nest extensions. Deeper ones are left to Envoy.
const MAX_DEPTH: usize = 32;

/// The types of messages on the way to an extension.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Message {
    Cluster,
    ClusterType,
    Listener,
    ListenerFilter,
    FilterChain,
    NetworkFilter,
    TcpProxy,
    Hcm,
    HttpFilter,
    AccessLog,
    Tracing,
    Tracer,
    WithMatcher,
    TypedExtension,
    Any,
}

impl Message {
    /// The type of a field, if it can lead to an extension.
    fn field(self, number: u32) -> Option<Message> {
        use Message::*;
        Some(match (self, number) {
            (Cluster, 38) => ClusterType,
            (Listener, 3 | 25) => FilterChain,
            (Listener, 9) => ListenerFilter,
            (FilterChain, 3) => NetworkFilter,
            (Hcm, 5) => HttpFilter,
            (Hcm, 7) => Tracing,
            (Tracing, 9) => Tracer,
            (Listener, 22) | (Hcm, 13) | (TcpProxy, 5) => AccessLog,
            (WithMatcher, 2) => TypedExtension,
            (ClusterType | TypedExtension, 2)
            | (ListenerFilter | Tracer, 3)
            | (NetworkFilter | HttpFilter | AccessLog, 4) => Any,
            _ => return None,
        })
    }

    /// Whether it is still valid after one of those fields has been removed.
    fn outlives_its_fields(self) -> bool {
        use Message::*;
        matches!(self, Listener | FilterChain | TcpProxy | Hcm | Tracing)
    }
}

enum Outcome {
    Kept,
    Changed(Vec<u8>),
    Removed,
    /// The message cannot do without the missing extension of this name.
    Needs(&'static str),
}

pub(super) struct Pruner {
    missing: Vec<&'static Extension>,
    /// If so, neither clusters nor the configurations of filters have to be read.
    lacks_only_network_filters: bool,
    /// The names of the loggers and tracers that were removed.
    pub(super) lost_telemetry: BTreeSet<&'static str>,
}

fn content_of(message: &[u8], number: u32) -> &[u8] {
    let field = fields(message).find(|field| field.number == number);
    field.map_or(&[], |field| field.content)
}

/// Any other script may protect something.
fn is_route_log_script(config: &[u8]) -> bool {
    let source = content_of(config, LUA_DEFAULT_SOURCE_CODE);
    fields(config).count() == 1
        && content_of(source, DATA_SOURCE_INLINE_STRING) == ROUTE_LOG_SCRIPT.as_bytes()
}

impl Pruner {
    pub(super) fn new(missing: Vec<&'static Extension>) -> Pruner {
        Pruner {
            lacks_only_network_filters: missing
                .iter()
                .all(|extension| extension.name.starts_with("envoy.filters.network.")),
            missing,
            lost_telemetry: BTreeSet::new(),
        }
    }

    /// Returns the new bytes of a resource, if it changes.
    pub(super) fn prune(&mut self, resource: &Generated) -> Result<Option<Vec<u8>>, GenerateError> {
        let message = match resource.type_url {
            type_urls::LISTENER => Message::Listener,
            type_urls::CLUSTER if !self.lacks_only_network_filters => Message::Cluster,
            _ => return Ok(None),
        };
        match self.visit(message, &resource.bytes, 0) {
            Outcome::Kept | Outcome::Removed => Ok(None),
            Outcome::Changed(bytes) => Ok(Some(bytes)),
            // A service that is never used must not stop the proxy. Envoy rejects it when it is.
            Outcome::Needs(_) if ikada_first_use::unmark(&resource.bytes).is_some() => Ok(None),
            Outcome::Needs(extension) => Err(GenerateError::MissingExtension {
                resource: resource.name.to_string(),
                extension,
            }),
        }
    }

    fn visit(&mut self, message: Message, bytes: &[u8], depth: usize) -> Outcome {
        let is_optional = message == Message::HttpFilter
            && fields(bytes).any(|field| field.number == HTTP_FILTER_IS_OPTIONAL);
        if is_optional || depth > MAX_DEPTH {
            return Outcome::Kept;
        }
        let mut packed = None;
        if message == Message::Any {
            let url = content_of(bytes, ANY_TYPE_URL);
            let config = url.strip_prefix(TYPE_PREFIX.as_bytes()).unwrap_or(url);
            let mut missing = self.missing.iter().copied();
            if let Some(extension) = missing.find(|row| row.config.as_bytes() == config) {
                return self.remove(extension, content_of(bytes, ANY_VALUE));
            }
            packed = match config {
                WITH_MATCHER_CONFIG => Some(Message::WithMatcher),
                _ if self.lacks_only_network_filters => return Outcome::Kept,
                HCM_CONFIG => Some(Message::Hcm),
                TCP_PROXY_CONFIG => Some(Message::TcpProxy),
                _ => return Outcome::Kept,
            };
        }

        let mut changed = Vec::new();
        let mut copied = 0;
        for field in fields(bytes) {
            let value = packed.filter(|_| field.number == ANY_VALUE);
            let Some(inner) = value.or(message.field(field.number)) else {
                continue;
            };
            let replacement = match self.visit(inner, field.content, depth + 1) {
                Outcome::Kept => continue,
                Outcome::Changed(content) => Some(content),
                Outcome::Removed if message.outlives_its_fields() => None,
                outcome @ (Outcome::Removed | Outcome::Needs(_)) => return outcome,
            };
            changed.extend_from_slice(&bytes[copied..field.range.start]);
            copied = field.range.end;
            if let Some(content) = replacement {
                prost::encoding::bytes::encode(field.number, &content, &mut changed);
            }
        }
        if copied == 0 {
            return Outcome::Kept;
        }
        changed.extend_from_slice(&bytes[copied..]);
        Outcome::Changed(changed)
    }

    fn remove(&mut self, extension: &Extension, config: &[u8]) -> Outcome {
        let is_for_logs = extension.name == "envoy.filters.http.lua" && is_route_log_script(config);
        if extension.purpose == Purpose::Telemetry || is_for_logs {
            self.lost_telemetry.insert(extension.name);
        } else if extension.purpose == Purpose::Traffic {
            return Outcome::Needs(extension.name);
        }
        Outcome::Removed
    }
}
