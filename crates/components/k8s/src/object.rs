//! Names the objects of a cluster.

use crate::api::{Collection, SECRETS};
use ikada_k8s_resources::{API_VERSION, Metadata, custom_kinds, plural};
use ikada_model::Kind;
use std::{collections::BTreeMap, sync::LazyLock};

pub const CONTAINER_PATCHES: Collection =
    Collection::new(API_VERSION, "ContainerPatch", "containerpatches");
pub const MESHES: Collection = Collection::new(API_VERSION, "Mesh", "meshes");

/// The collection that has the objects of a kind, if any has.
pub fn collection(kind: Kind) -> Option<Collection> {
    static PLURALS: LazyLock<BTreeMap<Kind, String>> =
        LazyLock::new(|| custom_kinds().map(|kind| (kind, plural(kind))).collect());
    match kind {
        Kind::Secret | Kind::GlobalSecret => Some(SECRETS),
        _ => PLURALS
            .get(&kind)
            .map(|plural| Collection::new(API_VERSION, kind.name(), plural)),
    }
}

/// Where an object is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectId {
    pub collection: Collection,
    pub namespace: String,
    pub name: String,
}

impl ObjectId {
    pub fn of(collection: Collection, metadata: &Metadata) -> ObjectId {
        ObjectId {
            collection,
            namespace: metadata.namespace.clone(),
            name: metadata.name.clone(),
        }
    }
}

/// One object, which a later one of the same name does not replace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    pub id: ObjectId,
    pub uid: String,
}

impl Reference {
    pub fn of(collection: Collection, metadata: &Metadata) -> Reference {
        Reference {
            id: ObjectId::of(collection, metadata),
            uid: metadata.uid.clone(),
        }
    }
}
