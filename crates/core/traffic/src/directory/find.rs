//! Finds the nodes that a user's reference to a service means.

use super::Directory;
use crate::{
    destinations::Destination,
    reference::{ServiceKind, ServiceReference},
};
use ikada_api_types::{batch::ResourceId, service_map::MapNode};
use std::collections::BTreeSet;

/// The default of `dnsServer.domain`.
const DNS_DOMAIN: &str = "mesh";

fn has_name(node: &MapNode, name: &str) -> bool {
    let short = node.name.strip_suffix(&node.namespace);
    node.name == name || short.and_then(|rest| rest.strip_suffix('.')) == Some(name)
}

impl Directory {
    /// The nodes that the text of a [`ServiceReference`] means. It is empty if there is none.
    pub fn find(&self, reference: &str) -> BTreeSet<usize> {
        if let Some(node) = self.node_by_id(reference) {
            return [node].into();
        }
        let reference = ServiceReference::parse(reference);
        if reference.kind == ServiceKind::Tag {
            return self.node_of_tag(reference.name).into_iter().collect();
        }

        let named = self.select(&reference, |_, node| has_name(node, &reference.name));
        if !named.is_empty() {
            return named;
        }

        let resources = self.aliases.resources(&reference.name).into_iter();
        let resources = BTreeSet::from_iter(resources.map(|it| ResourceId::from(&it.key)));
        let tags = self.aliases.tags(&reference.name, DNS_DOMAIN).into_iter();
        let tagged = Vec::from_iter(tags.filter_map(|tag| self.node_of_tag(tag)));
        self.select(&reference, |index, node| {
            tagged.contains(&index)
                || node
                    .resource
                    .as_ref()
                    .is_some_and(|id| resources.contains(id))
        })
    }

    fn node_of_tag(&self, tag: String) -> Option<usize> {
        Some(self.target(&Destination::Service(tag))?.node)
    }

    /// The named nodes that have the kind and the zone of a reference.
    fn select(
        &self,
        reference: &ServiceReference,
        is_named: impl Fn(usize, &MapNode) -> bool,
    ) -> BTreeSet<usize> {
        let found = self.nodes.iter().enumerate().filter(|(index, node)| {
            let zone = reference.zone.as_deref();
            let is_accepted = match reference.kind {
                // Only the id has the zone of an external service, and a multi-zone one has none.
                ServiceKind::Resource(kind) => {
                    let own = node.id.split('/').nth(1);
                    node.resource
                        .as_ref()
                        .is_some_and(|id| id.kind == kind.name())
                        && (zone.is_none()
                            || zone == own
                            || own == Some("") && zone == self.own_zone.as_deref())
                }
                _ => zone.is_none_or(|zone| zone == node.zone),
            };
            is_accepted && is_named(*index, node)
        });
        found.map(|(index, _)| index).collect()
    }
}
