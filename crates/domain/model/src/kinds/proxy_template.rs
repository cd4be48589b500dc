//! ProxyTemplate: raw Envoy resources, and changes of those that are generated.

use super::{
    KindSpec,
    dataplane::Tags,
    mesh_gateway::Selector,
    mesh_proxy_patch::{self as successor, Change, FilterOperation, Operation},
    selectors::{self, Needs},
};
use crate::{
    JsonExt,
    checks::EMPTY,
    go,
    kind::Kind,
    meta::ValidateContext,
    native,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;

/// Changes or replaces a proxy's Envoy configuration. Only the closest match of a proxy applies.
/// MeshProxyPatch is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate")]
pub struct ProxyTemplate {
    /// Selects the proxies by the tags of their inbounds.
    #[proto(1)]
    pub selectors: Vec<Selector>,
    /// The configuration.
    #[proto(2)]
    pub conf: Conf,
}

impl View for ProxyTemplate {
    const KIND: Kind = Kind::ProxyTemplate;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// The parts of the configuration, in the order in which they apply.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Conf")]
pub struct Conf {
    /// `default-proxy` keeps what is generated for a sidecar, and `gateway-proxy` for a builtin
    /// gateway. Without them it is dropped.
    #[proto(1)]
    pub imports: Vec<String>,
    /// Envoy resources to add.
    #[proto(2)]
    pub resources: Vec<RawResource>,
    /// Changes of the resources, in order.
    #[proto(3)]
    pub modifications: Vec<Modification>,
}

/// An Envoy resource.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplateRawResource")]
pub struct RawResource {
    /// The name under which it is sent.
    #[proto(1)]
    pub name: String,
    /// It is required and has no effect.
    #[proto(2)]
    pub version: String,
    /// The resource in YAML or JSON, with its `@type`.
    #[proto(3)]
    pub resource: String,
}

/// One change. Set one field.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications")]
pub struct Modification {
    /// Changes clusters.
    #[proto(1, oneof = "type")]
    pub cluster: Option<Cluster>,
    /// Changes listeners.
    #[proto(2, oneof = "type")]
    pub listener: Option<Listener>,
    /// Changes network filters.
    #[proto(3, oneof = "type")]
    pub network_filter: Option<NetworkFilter>,
    /// Changes HTTP filters.
    #[proto(4, oneof = "type")]
    pub http_filter: Option<HttpFilter>,
    /// Changes virtual hosts.
    #[proto(5, oneof = "type")]
    pub virtual_host: Option<VirtualHost>,
}

/// A change of clusters.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.Cluster")]
pub struct Cluster {
    /// Selects the clusters. The default is all.
    #[serde(rename = "match")]
    #[proto(1)]
    pub matching: Option<ClusterMatch>,
    /// `add`, `patch` or `remove`.
    #[proto(2)]
    pub operation: String,
    /// Envoy's configuration to add or merge, in YAML or JSON.
    #[proto(3)]
    pub value: String,
}

/// A cluster must meet all of these conditions.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.Cluster.Match")]
pub struct ClusterMatch {
    /// What the resource was generated for, such as `inbound` or `outbound`.
    #[proto(1)]
    pub origin: String,
    /// The name of the cluster.
    #[proto(2)]
    pub name: String,
}

/// A change of listeners.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.Listener")]
pub struct Listener {
    /// Selects the listeners. The default is all.
    #[serde(rename = "match")]
    #[proto(1)]
    pub matching: Option<ListenerMatch>,
    /// `add`, `patch` or `remove`.
    #[proto(2)]
    pub operation: String,
    /// Envoy's configuration to add or merge, in YAML or JSON.
    #[proto(3)]
    pub value: String,
}

/// A listener must meet all of these conditions.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.Listener.Match")]
pub struct ListenerMatch {
    /// What the resource was generated for, such as `inbound` or `outbound`.
    #[proto(1)]
    pub origin: String,
    /// The name of the listener.
    #[proto(2)]
    pub name: String,
    /// The listener has these tags.
    #[proto(4)]
    pub tags: Tags,
}

/// A change of filters.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.NetworkFilter")]
pub struct NetworkFilter {
    /// Selects the filters. The default is all.
    #[serde(rename = "match")]
    #[proto(1)]
    pub matching: Option<NetworkFilterMatch>,
    /// `addFirst`, `addLast`, `addBefore`, `addAfter`, `patch` or `remove`.
    #[proto(2)]
    pub operation: String,
    /// Envoy's configuration to add or merge, in YAML or JSON.
    #[proto(3)]
    pub value: String,
}

/// A filter must meet all of these conditions.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.NetworkFilter.Match")]
pub struct NetworkFilterMatch {
    /// What the resource was generated for, such as `inbound` or `outbound`.
    #[proto(1)]
    pub origin: String,
    /// The name of the filter.
    #[proto(2)]
    pub name: String,
    /// The name of the listener.
    #[proto(3)]
    pub listener_name: String,
    /// The listener has these tags.
    #[proto(4)]
    pub listener_tags: Tags,
}

/// A change of filters.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.HttpFilter")]
pub struct HttpFilter {
    /// Selects the filters. The default is all.
    #[serde(rename = "match")]
    #[proto(1)]
    pub matching: Option<HttpFilterMatch>,
    /// `addFirst`, `addLast`, `addBefore`, `addAfter`, `patch` or `remove`.
    #[proto(2)]
    pub operation: String,
    /// Envoy's configuration to add or merge, in YAML or JSON.
    #[proto(3)]
    pub value: String,
}

/// A filter must meet all of these conditions.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.HttpFilter.Match")]
pub struct HttpFilterMatch {
    /// What the resource was generated for, such as `inbound` or `outbound`.
    #[proto(1)]
    pub origin: String,
    /// The name of the filter.
    #[proto(2)]
    pub name: String,
    /// The name of the listener.
    #[proto(3)]
    pub listener_name: String,
    /// The listener has these tags.
    #[proto(4)]
    pub listener_tags: Tags,
}

/// A change of virtual hosts.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.VirtualHost")]
pub struct VirtualHost {
    /// Selects the virtual hosts. The default is all.
    #[serde(rename = "match")]
    #[proto(1)]
    pub matching: Option<VirtualHostMatch>,
    /// `add`, `patch` or `remove`.
    #[proto(2)]
    pub operation: String,
    /// Envoy's configuration to add or merge, in YAML or JSON.
    #[proto(3)]
    pub value: String,
}

/// A virtual host must meet all of these conditions.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ProxyTemplate.Modifications.VirtualHost.Match")]
pub struct VirtualHostMatch {
    /// What the resource was generated for, such as `inbound` or `outbound`.
    #[proto(1)]
    pub origin: String,
    /// The name of the virtual host.
    #[proto(2)]
    pub name: String,
    /// The name of the route configuration.
    #[proto(3)]
    pub route_configuration_name: String,
}

impl Modification {
    /// The same in a MeshProxyPatch. It is empty if the operation is unknown.
    pub fn successor(&self) -> successor::Modification {
        fn change<O, M>(
            operation: Option<O>,
            matching: Option<M>,
            value: &str,
        ) -> Option<Change<O, M>> {
            Some(Change {
                operation: operation?,
                matching,
                value: given(value),
                json_patches: None,
            })
        }
        fn given(text: &str) -> Option<String> {
            (!text.is_empty()).then(|| text.to_owned())
        }
        let tags = |tags: &Tags| (!tags.is_empty()).then(|| tags.clone());
        let filter = |origin: &str, name: &str, listener: &str, listener_tags: &Tags| {
            successor::FilterMatch {
                origin: given(origin),
                name: given(name),
                listener_name: given(listener),
                listener_tags: tags(listener_tags),
            }
        };
        successor::Modification {
            cluster: self.cluster.as_ref().and_then(|c| {
                let matching = c.matching.as_ref().map(|m| successor::ClusterMatch {
                    origin: given(&m.origin),
                    name: given(&m.name),
                });
                change(operation(&c.operation), matching, &c.value)
            }),
            listener: self.listener.as_ref().and_then(|c| {
                let matching = c.matching.as_ref().map(|m| successor::ListenerMatch {
                    origin: given(&m.origin),
                    name: given(&m.name),
                    tags: tags(&m.tags),
                });
                change(operation(&c.operation), matching, &c.value)
            }),
            network_filter: self.network_filter.as_ref().and_then(|c| {
                let matching = c
                    .matching
                    .as_ref()
                    .map(|m| filter(&m.origin, &m.name, &m.listener_name, &m.listener_tags));
                change(filter_operation(&c.operation), matching, &c.value)
            }),
            http_filter: self.http_filter.as_ref().and_then(|c| {
                let matching = c
                    .matching
                    .as_ref()
                    .map(|m| filter(&m.origin, &m.name, &m.listener_name, &m.listener_tags));
                change(filter_operation(&c.operation), matching, &c.value)
            }),
            virtual_host: self.virtual_host.as_ref().and_then(|c| {
                let m = c.matching.clone().unwrap_or_default();
                let matching = successor::VirtualHostMatch {
                    origin: given(&m.origin),
                    name: given(&m.name),
                    route_configuration_name: given(&m.route_configuration_name),
                };
                change(operation(&c.operation), Some(matching), &c.value)
            }),
        }
    }
}

fn operation(name: &str) -> Option<Operation> {
    match name {
        "add" => Some(Operation::Add),
        "patch" => Some(Operation::Patch),
        "remove" => Some(Operation::Remove),
        _ => None,
    }
}

fn filter_operation(name: &str) -> Option<FilterOperation> {
    match name {
        "addFirst" => Some(FilterOperation::AddFirst),
        "addLast" => Some(FilterOperation::AddLast),
        "addBefore" => Some(FilterOperation::AddBefore),
        "addAfter" => Some(FilterOperation::AddAfter),
        "patch" => Some(FilterOperation::Patch),
        "remove" => Some(FilterOperation::Remove),
        _ => None,
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    ..KindSpec::message::<ProxyTemplate>(Kind::ProxyTemplate)
};

/// What a template can import: all that is generated for a type of proxy.
const PROFILES: [&str; 4] = [
    "default-proxy",
    "egress-proxy",
    "gateway-proxy",
    "ingress-proxy",
];

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    selectors::check_each(spec, "selectors", Needs::Service, out);
    let at = Path::of("conf");
    let Some(conf) = spec.get("conf") else { return };
    for (i, import) in conf["imports"].items().iter().enumerate() {
        match import.as_str().unwrap_or_default() {
            "" => out.add(at.field("imports").index(i), EMPTY),
            profile if PROFILES.contains(&profile) => {}
            _ => out.add(
                at.field("imports").index(i),
                format!(
                    "profile not found. Available profiles: {}",
                    PROFILES.join(",")
                ),
            ),
        }
    }
    for (i, resource) in conf["resources"].items().iter().enumerate() {
        let at = at.field("resources").index(i);
        for part in ["name", "version", "resource"]
            .into_iter()
            .filter(|part| resource[part].text().is_empty())
        {
            out.add(at.field(part), EMPTY);
        }
        let raw = resource["resource"].text();
        if !raw.is_empty() {
            native(&at.field("resource"), native::check_resource(raw), out);
        }
    }
    for (i, item) in conf["modifications"].items().iter().enumerate() {
        for (part, modification) in item.entries() {
            modify(
                &at.field("modifications").index(i).field(part),
                part,
                modification,
                out,
            );
        }
    }
}

fn native(at: &Path, checked: Result<(), native::NativeError>, out: &mut Violations) {
    if let Err(error) = checked {
        out.add(at, format!("native Envoy resource is not valid: {error}"));
    }
}

/// One modification of a `part`, which is a field of `Modifications`.
fn modify(at: &Path, part: &str, modification: &Value, out: &mut Violations) {
    const OPERATIONS: [&str; 3] = ["add", "patch", "remove"];
    const FILTER_OPERATIONS: [&str; 6] = [
        "addFirst",
        "addLast",
        "addBefore",
        "addAfter",
        "patch",
        "remove",
    ];
    let (message, operations) = match part {
        "cluster" => (&native::CLUSTER, &OPERATIONS[..]),
        "listener" => (&native::LISTENER, &OPERATIONS[..]),
        "virtualHost" => (&native::VIRTUAL_HOST, &OPERATIONS[..]),
        "networkFilter" => (&native::NETWORK_FILTER, &FILTER_OPERATIONS[..]),
        _ => (&native::HTTP_FILTER, &FILTER_OPERATIONS[..]),
    };
    let operation = modification["operation"].text();
    if !operations.contains(&operation) {
        let known: Vec<String> = operations.iter().map(|o| go::quote(o)).collect();
        return out.add(
            at.field("operation"),
            format!(
                "invalid operation. Available operations: {}",
                known.join(", ")
            ),
        );
    }
    let at_match = at.field("match");
    let matches = modification.get("match");
    let named = matches.is_some_and(|m| !m["name"].text().is_empty());
    match operation {
        // A new virtual host is added to the route configurations that match.
        "add" if part == "virtualHost" && named => {
            out.add(at_match.field("name"), "cannot be defined")
        }
        "add" if part != "virtualHost" && matches.is_some() => {
            out.add(at_match, "cannot be defined")
        }
        "addBefore" if !named => out.add(
            at_match.field("name"),
            format!("{EMPTY}. You need to pick a filter before which this one will be added"),
        ),
        "addAfter" if !named => out.add(
            at_match.field("name"),
            format!("{EMPTY}. You need to pick a filter after which this one will be added"),
        ),
        "patch" if !named && operations == FILTER_OPERATIONS => {
            out.add(at_match.field("name"), EMPTY)
        }
        _ => {}
    }
    let value = modification["value"].text();
    match operation {
        "remove" => {}
        "patch" => native(&at.field("value"), native::check_patch(message, value), out),
        _ => native(&at.field("value"), native::check(message, value), out),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    fn errors(part: &str, modification: Value) -> Vec<String> {
        let found = conf_errors(&KIND, json!({"modifications": [{part: modification}]}));
        found
            .into_iter()
            .map(|e| {
                e.strip_prefix(&format!("conf.modifications[0].{part}."))
                    .unwrap()
                    .to_owned()
            })
            .collect()
    }

    #[test]
    fn modifications() {
        let nameless = |message: &str| {
            [format!(
                "value: native Envoy resource is not valid: invalid {message}.Name: value length \
                 must be at least 1 runes"
            )]
        };
        assert_eq!(
            errors("cluster", json!({"operation": "add"})),
            nameless("Cluster")
        );
        assert_eq!(
            errors(
                "networkFilter",
                json!({"operation": "addLast", "value": "typedConfig: {}"})
            ),
            nameless("Filter")
        );
        assert_eq!(
            errors("listener", json!({"operation": "add", "match": {}})),
            ["match: cannot be defined"]
        );
        for part in ["cluster", "listener", "virtualHost"] {
            assert!(
                errors(part, json!({"operation": "patch"})).is_empty()
                    && errors(part, json!({"operation": "remove", "value": "{"})).is_empty()
            );
        }
        for part in ["networkFilter", "httpFilter"] {
            assert_eq!(
                errors(
                    part,
                    json!({"operation": "patch", "match": {"origin": "inbound"}})
                ),
                ["match.name: cannot be empty"]
            );
            assert_eq!(
                errors(part, json!({})),
                [
                    "operation: invalid operation. Available operations: \"addFirst\", \
                     \"addLast\", \"addBefore\", \"addAfter\", \"patch\", \"remove\""
                ]
            );
        }
    }
}
