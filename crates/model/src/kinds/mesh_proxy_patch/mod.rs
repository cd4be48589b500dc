//! MeshProxyPatch.

mod rules;

use super::KindSpec;
use crate::{
    kind::Kind,
    policy::common,
    schema::{Property, Schema, anything, choice, field, list, object, required, text, text_map},
};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use std::{collections::BTreeMap, sync::LazyLock};

/// Conf of a MeshProxyPatch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Conf {
    /// Changes of what was generated, in this order. Those of several policies add up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub append_modifications: Option<Vec<Modification>>,
}

/// `appendModifications[]`; one of the fields is set in every valid spec.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Modification {
    /// Of clusters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Change<Operation, ClusterMatch>>,
    /// Of listeners.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listener: Option<Change<Operation, ListenerMatch>>,
    /// Of the filters of listeners.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_filter: Option<Change<FilterOperation, FilterMatch>>,
    /// Of the filters of HTTP connection managers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_filter: Option<Change<FilterOperation, FilterMatch>>,
    /// Of virtual hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub virtual_host: Option<Change<Operation, VirtualHostMatch>>,
}

/// What is done to which resources. `O`: the operations that there are; `M`: what tells the resources from others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", bound(deserialize = "O: Deserialize<'de>, M: Deserialize<'de>"))]
pub struct Change<O, M> {
    /// What is done.
    pub operation: O,
    /// To which; absent = to all.
    #[serde(default, rename = "match", skip_serializing_if = "Option::is_none")]
    pub matching: Option<M>,
    /// A resource to add, or fields to merge into one: Envoy's JSON, written as YAML or JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Changes of the JSON of a resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub json_patches: Option<Vec<JsonPatch>>,
}

/// What can be done to resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Operation {
    Add,
    Remove,
    Patch,
}

/// What can be done to filters, whose order matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterMatch {
    /// What they were generated for: `inbound`, `outbound` and so on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// Name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// Listeners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListenerMatch {
    /// What they were generated for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// Name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Tags in their metadata.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<BTreeMap<String, String>>,
}

/// Filters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FilterMatch {
    /// What their listener was generated for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// Name of the filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Name of the listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listener_name: Option<String>,
    /// Tags in the metadata of the listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listener_tags: Option<BTreeMap<String, String>>,
}

/// Virtual hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VirtualHostMatch {
    /// What their listener was generated for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// Name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Name of the route configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route_configuration_name: Option<String>,
}

/// An operation of RFC 6902.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JsonPatch {
    /// What is done.
    pub op: PatchOperation,
    /// Where.
    pub path: String,
    /// The place that is moved or copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// What is put there; a null is a value too.
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
}

fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(deserializer).map(Some)
}

/// What can be done to a place in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum PatchOperation {
    Add,
    Remove,
    Replace,
    Move,
    Copy,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let change = |operations: Schema, matching: Property| {
        use PatchOperation::{Add, Copy, Move, Remove, Replace};
        let patch = object(vec![
            required("op", choice(&[Add, Remove, Replace, Move, Copy])),
            required("path", text()),
            field("from", text()),
            field("value", anything()),
        ]);
        object(vec![required("operation", operations), matching, field("value", text()), field("jsonPatches", list(patch))])
    };
    let operations = || choice(&[Operation::Add, Operation::Remove, Operation::Patch]);
    let matching = |more: Vec<Property>| object([vec![field("origin", text()), field("name", text())], more].concat());
    let filter = || {
        use FilterOperation::{AddAfter, AddBefore, AddFirst, AddLast, Patch, Remove};
        let more = vec![field("listenerName", text()), field("listenerTags", text_map())];
        change(choice(&[Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast]), field("match", matching(more)))
    };
    let modification = object(vec![
        field("cluster", change(operations(), field("match", matching(Vec::new())))),
        field("listener", change(operations(), field("match", matching(vec![field("tags", text_map())])))),
        field("networkFilter", filter()),
        field("httpFilter", filter()),
        field("virtualHost", change(operations(), required("match", matching(vec![field("routeConfigurationName", text())])))),
    ]);
    common::single(object(vec![field("appendModifications", list(modification))]))
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec { validate: rules::validate, warnings: rules::warnings, ..KindSpec::spec(Kind::MeshProxyPatch, || &SCHEMA) };
