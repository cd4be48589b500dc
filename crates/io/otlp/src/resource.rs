//! Describes this process to the collector, and converts attributes and times to OTLP.

use opentelemetry_proto::tonic::{
    common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value::Value},
    resource::v1 as proto,
};
use std::{collections::BTreeMap, time::SystemTime};

/// The attributes that all spans and metrics of a process share.
#[derive(Clone, Debug, Default)]
pub struct Resource(BTreeMap<String, String>);

impl Resource {
    /// `configured` has the operator's attributes, which replace those of `defaults`.
    pub fn new(defaults: &[(&str, &str)], configured: &[(String, String)]) -> Resource {
        let defaults = defaults
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Resource(defaults.chain(configured.iter().cloned()).collect())
    }

    pub(crate) fn encode(&self) -> proto::Resource {
        let attributes = self
            .0
            .iter()
            .map(|(key, value)| attribute(key, Value::StringValue(value.clone())))
            .collect();
        proto::Resource {
            attributes,
            ..proto::Resource::default()
        }
    }
}

pub(crate) fn scope() -> InstrumentationScope {
    InstrumentationScope {
        name: "ikada".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..InstrumentationScope::default()
    }
}

pub(crate) fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}

pub(crate) fn unix_nanos(time: SystemTime) -> u64 {
    u64::try_from(
        time.duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos(),
    )
    .unwrap_or(u64::MAX)
}
