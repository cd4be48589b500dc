//! Reads the small messages that occur in every kind of Envoy resource.

use envoy_types::pb::{
    envoy::{
        config::core::v3::{
            Address, DataSource, Metadata, address, data_source, socket_address::PortSpecifier,
        },
        r#type::v3::{FractionalPercent, fractional_percent::DenominatorType},
    },
    google::protobuf::{Duration, Struct, value::Kind},
};
use ikada_envoy::{encode::encode, json};
use prost::{Message, Name};
use serde_json::Value;
use std::collections::BTreeMap;

/// The values of one namespace of Envoy's metadata.
pub(crate) type MetadataTags = BTreeMap<String, String>;

pub(super) fn tags_of(fields: &Struct) -> MetadataTags {
    let tags = fields.fields.iter().map(|(name, value)| match &value.kind {
        Some(Kind::StringValue(text)) => (name.clone(), text.clone()),
        _ => (name.clone(), fingerprint(value)),
    });
    tags.collect()
}

pub(super) fn tags_in(metadata: &Option<Metadata>, namespace: &str) -> Option<MetadataTags> {
    metadata
        .as_ref()?
        .filter_metadata
        .get(namespace)
        .map(tags_of)
}

/// A text that only equal messages share. It stands for a message that is not understood.
pub(super) fn fingerprint<M: Message + Name>(message: &M) -> String {
    format!("{} {}", M::NAME, encode(message).escape_ascii())
}

/// A string field that is set.
pub(super) fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

pub(super) fn inline_text(source: &DataSource) -> Option<&str> {
    match &source.specifier {
        Some(data_source::Specifier::InlineString(text)) => Some(text),
        _ => None,
    }
}

/// The host and the port. They are empty for an address of another kind, such as a pipe.
pub(super) fn socket_of(address: Option<&Address>) -> (&str, u32) {
    let Some(address::Address::SocketAddress(socket)) = address.and_then(|it| it.address.as_ref())
    else {
        return ("", 0);
    };
    match socket.port_specifier {
        Some(PortSpecifier::PortValue(port)) => (&socket.address, port),
        _ => (&socket.address, 0),
    }
}

/// A duration as protobuf's JSON has it, with 0, 3, 6 or 9 decimals.
pub(crate) fn duration_text(Duration { seconds, nanos, .. }: Duration) -> String {
    let decimals = format!(".{:09}", nanos.unsigned_abs());
    let decimals = decimals.trim_end_matches("000").trim_end_matches('.');
    format!("{seconds}{decimals}s")
}

/// A percentage as a number from 0 to 1.
pub(crate) fn share_of(percentage: Option<FractionalPercent>) -> f64 {
    let percentage = percentage.unwrap_or_default();
    let denominator = match percentage.denominator() {
        DenominatorType::TenThousand => 1e4,
        DenominatorType::Million => 1e6,
        _ => 1e2,
    };
    f64::from(percentage.numerator) / denominator
}

/// A message as an answer shows it.
pub(crate) fn to_json<M: Message + Name>(message: &M) -> Value {
    json::to_value(&M::full_name(), &message.encode_to_vec()).unwrap_or_default()
}

/// Reads a part of a resource that is compared as JSON.
pub(crate) fn from_json<M: Message + Name + Default>(value: &Value) -> Option<M> {
    M::decode(json::from_value(&M::full_name(), value).ok()?.as_slice()).ok()
}
