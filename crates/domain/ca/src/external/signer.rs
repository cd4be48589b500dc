//! The chain with which an external CA has last signed. Each control plane keeps its own in a
//! Config. Its root is the one to follow, and each of its certificates can expire.

use super::{External, as_stored, config_key, id};
use ikada_model::{Json, Key, Labels, Resource};
use ikada_world::{Op, Put, World};
use serde::{Deserialize, Serialize};
use serde_json::json;

const PART: &str = "signer";

#[derive(Serialize, Deserialize)]
struct Record {
    /// The certificate that signs and those above it, in PEM.
    chain: String,
    /// The [`External::configuration`] with which it was seen.
    configuration: String,
}

fn read(world: &World, key: &Key) -> Option<Record> {
    serde_json::from_str(world.get(key)?.spec.text()).ok()
}

/// The chain with which the external CA of a MeshIdentity has last signed, in PEM.
pub fn signer_of_identity(world: &World, identity: &Resource) -> Option<String> {
    let id = id(identity.kind(), identity.mesh(), identity.name());
    Some(read(world, &config_key(PART, &id))?.chain)
}

impl External {
    pub(super) fn signer_key(&self) -> Key {
        self.config_key(PART)
    }

    /// The certificate that signs and those above it in PEM, once they are known.
    pub fn signer(&self, world: &World) -> Option<String> {
        let record = read(world, &self.signer_key())?;
        (record.configuration == self.configuration()).then_some(record.chain)
    }

    /// Replaces the chain of this very world.
    pub fn store_signer(&self, world: &World, chain: &str) -> Op {
        let key = self.signer_key();
        let record = Record {
            chain: chain.to_owned(),
            configuration: self.configuration(),
        };
        Op::Put(Put {
            owner: Some(self.owner.clone()),
            expect: as_stored(world, &key),
            ..Put::new(key, Labels::new(), Json::from_value(&json!(record)))
        })
    }

    /// All certificates whose expiry stops it, in PEM: the chain that signs, and the root that
    /// proxies trust.
    pub fn certificates(&self, world: &World) -> Option<String> {
        let root = self.usable_root(world)?;
        let mut chain = self.signer(world).unwrap_or_default();
        if !chain.contains(&root) {
            chain.push_str(&root);
        }
        Some(chain)
    }
}
