//! The intermediate CA of a zone. It is a Config, so its key is in no answer of the API, and never
//! leaves the zone.

use super::{External, as_stored};
use ikada_model::{Json, Key, Labels, Timestamp};
use ikada_pki::Renewal;
use ikada_world::{Op, Put, World};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// An intermediate that an external CA has signed.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Intermediate {
    /// Its certificate and those above it, in PEM.
    pub chain: String,
    /// Its private key, in PEM.
    pub key: String,
    /// The root that it was verified with.
    pub root: String,
    /// The [`External::configuration`] that it was signed with.
    pub configuration: String,
    /// When it was signed.
    pub signed: Timestamp,
    /// When its chain expires.
    pub expires: Timestamp,
}

impl Intermediate {
    /// Whether it has to be replaced.
    pub fn is_due(&self, now: Timestamp) -> bool {
        Renewal::of_intermediate(self.signed.system_time(), self.expires.system_time())
            .is_due(now.system_time())
    }
}

impl External {
    /// Where its intermediate is stored.
    pub fn intermediate_key(&self) -> Key {
        self.config_key("intermediate")
    }

    /// The stored intermediate, if the backend has that mode.
    pub fn intermediate(&self, world: &World) -> Option<Intermediate> {
        self.backend.intermediate()?;
        serde_json::from_str(world.get(&self.intermediate_key())?.spec.text()).ok()
    }

    /// Replaces the intermediate of this very world.
    pub fn store_intermediate(&self, world: &World, intermediate: &Intermediate) -> Op {
        let key = self.intermediate_key();
        let owner = Some(self.owner.clone());
        let expect = as_stored(world, &key);
        Op::Put(Put {
            owner,
            expect,
            ..Put::new(key, Labels::new(), Json::from_value(&json!(intermediate)))
        })
    }
}
