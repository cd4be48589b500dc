//! Finds the Dataplanes that the selector of a Kubernetes Service may select, without reading the
//! others.
//!
//! Such a selector has a namespace and any labels, so each label and tag of a Dataplane in a
//! namespace is indexed.

use crate::{World, derived::record_subset, subsets::ResourceSubset};
use ikada_model::{Dataplane, Kind, Labels, Resource, kri::fnv1a64, labels::NAMESPACE};
use std::{collections::BTreeSet, sync::Arc};

/// The hash of a namespace with the key and the value of one label or tag. A collision only adds a
/// candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespacedTag(u64);

/// A mesh, a tag, and the name of a Dataplane that has it.
pub(crate) type IndexKey = (Arc<str>, NamespacedTag, Arc<str>);

impl NamespacedTag {
    fn each(tags: &Labels) -> impl Iterator<Item = NamespacedTag> {
        let hash = |namespace: &str, key: &str, value: &str| {
            NamespacedTag(fnv1a64(&[namespace, "/", key, "=", value]))
        };
        tags.get(NAMESPACE).into_iter().flat_map(move |namespace| {
            tags.iter()
                .map(move |(key, value)| hash(namespace, key, value))
        })
    }

    /// Those of a Dataplane's labels and of its inbounds' tags. It has none unless these name a
    /// namespace.
    pub fn of(dataplane: &Resource) -> BTreeSet<NamespacedTag> {
        let inbounds = dataplane
            .view::<Dataplane>()
            .into_iter()
            .flat_map(|spec| &spec.networking.inbound);
        inbounds
            .map(|inbound| &inbound.tags)
            .chain([&*dataplane.labels])
            .flat_map(NamespacedTag::each)
            .collect()
    }
}

pub(crate) fn index_keys(dataplane: &Resource) -> impl Iterator<Item = IndexKey> {
    NamespacedTag::of(dataplane)
        .into_iter()
        .map(|tag| (dataplane.key.mesh.clone(), tag, dataplane.key.name.clone()))
}

impl World {
    /// The entry of a selector that the fewest Dataplanes have as a label or tag. It is `None` if
    /// the selector names no namespace.
    pub fn rarest_tag(&self, mesh: &str, selector: &Labels) -> Option<NamespacedTag> {
        let mut rarest: Option<(usize, NamespacedTag)> = None;
        // Every Dataplane of the namespace has the namespace itself.
        for (_, tag) in selector
            .keys()
            .zip(NamespacedTag::each(selector))
            .filter(|(key, _)| *key != NAMESPACE || selector.len() == 1)
        {
            let fewest = rarest.map_or(usize::MAX, |(count, _)| count);
            let count = self.names_with_tag(mesh, tag).take(fewest).count();
            if count < fewest {
                rarest = Some((count, tag));
            }
        }
        rarest.map(|(_, tag)| tag)
    }

    /// The Dataplanes of a mesh that may have this label or tag, ordered by name.
    pub fn dataplanes_with_tag<'a>(
        &'a self,
        mesh: &str,
        tag: NamespacedTag,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        self.names_with_tag(mesh, tag)
            .filter_map(|(mesh, _, name)| self.find(Kind::Dataplane, mesh, name))
    }

    fn names_with_tag<'a>(
        &'a self,
        mesh: &str,
        tag: NamespacedTag,
    ) -> impl Iterator<Item = &'a IndexKey> + use<'a> {
        record_subset(Kind::Dataplane, mesh, ResourceSubset::All);
        let mesh: Arc<str> = mesh.into();
        let from: IndexKey = (mesh.clone(), tag, "".into());
        self.by_namespaced_tag
            .range(from..)
            .take_while(move |(of, has, _)| *has == tag && *of == mesh)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, EntryMeta, Expect, Op, Put};
    use ikada_model::{Json, Key, Timestamp};
    use serde_json::json;

    #[test]
    fn a_selector_with_a_namespace_reads_only_the_dataplanes_of_its_rarest_tag() {
        let tags = |namespace: &str, app: &str| {
            Labels::from(
                [(NAMESPACE, namespace), ("app", app), ("a", "b")]
                    .map(|(k, v)| (k.into(), v.into())),
            )
        };
        let key = |name: &str| Key::new(Kind::Dataplane, "m", name);
        let tagged = |name: &str, tags: Labels| {
            Op::Put(Put::new(
                key(name),
                Labels::new(),
                Json::from_value(&json!({"networking": {"inbound": [{"port": 1, "tags": tags}]}})),
            ))
        };
        let apply = |world: &World, index: u8, ops| {
            world
                .apply(
                    EntryMeta {
                        index: index.into(),
                        time: Timestamp::ZERO,
                    },
                    &Command {
                        id: [index; 16],
                        ops,
                    },
                )
                .0
        };
        let found = |world: &World| {
            world
                .dataplanes_with_tag("m", world.rarest_tag("m", &tags("shop", "web")).unwrap())
                .map(|r| r.name())
                .collect::<String>()
        };
        let labelled = Op::Put(Put::new(key("d"), tags("shop", "web"), Json::default()));
        let all = vec![
            tagged("a", tags("shop", "web")),
            tagged("b", tags("shop", "db")),
            tagged("c", tags("other", "web")),
            labelled,
        ];
        let world = apply(&World::empty(), 1, all);
        assert_eq!(found(&world), "ad");
        assert_eq!(
            world.rarest_tag("m", &Labels::from([("app".into(), "web".into())])),
            None
        );
        let world = apply(
            &world,
            2,
            vec![
                tagged("a", Labels::new()),
                Op::Delete {
                    key: key("d"),
                    expect: Expect::Any,
                },
            ],
        );
        assert_eq!(
            (found(&world).as_str(), world.by_namespaced_tag.len()),
            ("", 6)
        );
    }
}
