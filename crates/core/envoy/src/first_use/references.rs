//! Finds the clusters and secrets that an encoded resource names, in one pass over its strings.

use crate::{
    context::{Generated, type_urls},
    wire::encode::each_string,
};
use ikada_policy::budget;
use std::sync::Arc;

/// The clusters and secrets of a proxy, by their names.
pub(super) struct NameIndex<'n> {
    clusters: foldhash::HashMap<&'n [u8], &'n Generated>,
    secrets: &'n [Arc<str>],
    /// Longer fields are mostly whole messages, which need not be hashed.
    longest_cluster_name: usize,
}

/// What a resource names, in order and each once. A string that only equals such a name loads one
/// resource too many.
#[derive(Default)]
pub(super) struct References<'n> {
    pub(super) clusters: Vec<&'n Generated>,
    pub(super) secrets: Vec<String>,
}

impl<'n> NameIndex<'n> {
    pub(super) fn new(clusters: &'n [Generated], secrets: &'n [Arc<str>]) -> Self {
        let lengths = clusters.iter().map(|cluster| cluster.name.len());
        NameIndex {
            clusters: clusters.iter().map(|it| (it.name.as_bytes(), it)).collect(),
            secrets,
            longest_cluster_name: lengths.max().unwrap_or(0),
        }
    }

    pub(super) fn references_of(&self, resource: &Generated) -> References<'n> {
        let mut found = References::default();
        if resource.type_url == type_urls::ENDPOINT {
            return found;
        }

        budget::steps(1 + resource.bytes.len() / 256);
        each_string(&resource.bytes, |text| {
            if text.len() <= self.longest_cluster_name {
                found.clusters.extend(self.clusters.get(text).copied());
            }
            if let Some(secret) = self.secrets.iter().find(|name| name.as_bytes() == text) {
                found.secrets.push(secret.to_string());
            }
        });

        found.clusters.sort_by(|a, b| a.name.cmp(&b.name));
        found.clusters.dedup_by(|a, b| a.name == b.name);
        found.secrets.sort_unstable();
        found.secrets.dedup();
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::resources::{encoded, of_bytes};
    use envoy_types::pb::envoy::config::listener::v3::{FilterChain, Listener};
    use ikada_message::message;

    #[test]
    fn only_whole_strings_are_found_and_each_of_them_once() {
        let cluster = |name| of_bytes(type_urls::CLUSTER, name, Vec::new());
        let clusters = ["both", "longest-name", "we"].map(cluster);
        let secrets = ["identity", "both", "unused"].map(Arc::<str>::from);
        let strings = ["longest-name", "identity", "web", "both", "both"];
        let chain = |name: &str| message!(FilterChain { name: name.into() });
        let listener = message!(Listener {
            filter_chains: strings.map(chain).into(),
        });

        let index = NameIndex::new(&clusters, &secrets);
        let found = index.references_of(&encoded(type_urls::LISTENER, "l", &listener));

        assert_eq!(found.clusters, [&clusters[0], &clusters[1]]);
        assert_eq!(found.secrets, ["both", "identity"]);
    }
}
