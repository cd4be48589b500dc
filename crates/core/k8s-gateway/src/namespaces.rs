//! Decides from which namespaces a route or a ListenerSet may attach.

use crate::{
    Id, Objects,
    spec::gateway::{FromNamespaces, Namespaces},
};
use ikada_k8s_resources::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};

/// Whether an object matches a label selector of Kubernetes.
fn selects(selector: &LabelSelector, object: &Metadata) -> bool {
    let holds = |expression: &LabelSelectorRequirement| {
        let value = object.labels.get(&expression.key);
        let listed = expression.values.as_deref().unwrap_or_default();
        let is_listed = value.is_some_and(|value| listed.contains(value));
        match expression.operator.as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    };
    let mut exact = selector.match_labels.iter().flatten();
    exact.all(|(name, value)| object.labels.get(name) == Some(value))
        && selector.match_expressions.iter().flatten().all(holds)
}

impl Namespaces {
    /// Whether `child` may attach to `parent`, whose spec has this field.
    pub(crate) fn allow(&self, objects: &Objects, parent: &Id, child: &Id) -> bool {
        let default = if child.of.is_route() {
            FromNamespaces::Same
        } else {
            FromNamespaces::None
        };
        match (self.from.unwrap_or(default), &self.selector) {
            (FromNamespaces::All, _) => true,
            (FromNamespaces::Same, _) => child.namespace == parent.namespace,
            (FromNamespaces::Selector, Some(selector)) => objects
                .namespace(&child.namespace)
                .is_some_and(|namespace| selects(selector, namespace)),
            (FromNamespaces::Selector, None) | (FromNamespaces::None, _) => false,
        }
    }
}
