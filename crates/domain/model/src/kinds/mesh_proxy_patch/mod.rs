//! MeshProxyPatch.

mod rules;

use super::KindSpec;
use crate::{
    kind::Kind,
    policy::common,
    schema::{Describe, Property, Schema},
};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use std::{collections::BTreeMap, sync::LazyLock};

/// A MeshProxyPatch edits the generated Envoy configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Conf {
    /// The edits, in order. Those of several policies are combined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub append_modifications: Option<Vec<Modification>>,
}

/// `appendModifications[]`; one of the fields is set in every valid spec.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Modification {
    /// Edits clusters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Change<Operation, ClusterMatch>>,
    /// Edits listeners.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listener: Option<Change<Operation, ListenerMatch>>,
    /// Edits the network filters of listeners.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_filter: Option<Change<FilterOperation, FilterMatch>>,
    /// Edits HTTP filters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_filter: Option<Change<FilterOperation, FilterMatch>>,
    /// Edits virtual hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at("match", Property::required))]
    pub virtual_host: Option<Change<Operation, VirtualHostMatch>>,
}

/// What is done to which resources. `O`: the operations that there are; `M`: what tells the
/// resources from others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(
    rename_all = "camelCase",
    bound(deserialize = "O: Deserialize<'de>, M: Deserialize<'de>")
)]
pub struct Change<O, M> {
    /// What to do.
    pub operation: O,
    /// The conditions that a resource must meet. The default is all resources.
    #[serde(default, rename = "match", skip_serializing_if = "Option::is_none")]
    pub matching: Option<M>,
    /// The Envoy configuration to add or merge, as YAML or JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// JSON Patch operations on the resource, in place of `value`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub json_patches: Option<Vec<JsonPatch>>,
}

/// What can be done to resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum Operation {
    Add,
    Remove,
    Patch,
}

/// What can be done to filters, whose order matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum FilterOperation {
    Remove,
    Patch,
    AddFirst,
    AddBefore,
    AddAfter,
    AddLast,
}

/// Clusters; all that is given has to fit, here and in the other matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct ClusterMatch {
    /// What the cluster was generated for, such as `inbound` or `outbound`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The name of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// Listeners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct ListenerMatch {
    /// What the listener was generated for, such as `inbound` or `outbound`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The name of the listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The tags in the listener's metadata.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<BTreeMap<String, String>>,
}

/// Filters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct FilterMatch {
    /// What the listener was generated for, such as `inbound` or `outbound`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The name of the filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of the listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listener_name: Option<String>,
    /// The tags in the listener's metadata.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listener_tags: Option<BTreeMap<String, String>>,
}

/// Virtual hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct VirtualHostMatch {
    /// What the listener was generated for, such as `inbound` or `outbound`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The name of the virtual host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of the route configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route_configuration_name: Option<String>,
}

/// An operation of RFC 6902.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
pub struct JsonPatch {
    /// The operation, as in RFC 6902.
    pub op: PatchOperation,
    /// A JSON Pointer to the place to change.
    pub path: String,
    /// A JSON Pointer to the value to move or copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The value to write, which may be null.
    #[serde(
        default,
        deserialize_with = "given",
        skip_serializing_if = "Option::is_none"
    )]
    pub value: Option<Value>,
}

fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(deserializer).map(Some)
}

/// What can be done to a place in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum PatchOperation {
    Add,
    Remove,
    Replace,
    Move,
    Copy,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(common::single::<Conf>);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    warnings: rules::warnings,
    ..KindSpec::spec(Kind::MeshProxyPatch, || &SCHEMA)
};
