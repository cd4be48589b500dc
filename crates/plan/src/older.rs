//! Older policies: a change concerns the proxies with an inbound among its destinations, before or after.

use crate::{Planner, Wake, index::Fact};
use ikada_model::{Key, Kind};
use ikada_policy::legacy::destinations;
use ikada_world::{Change, World};

impl Planner {
    pub(crate) fn older_policy(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        // The first and the last one change what everybody's requests say.
        let marks = |world: &World| key.kind != Kind::TrafficPermission && world.list_in(key.kind, &key.mesh).next().is_some();
        if marks(wake.before) != marks(wake.after) {
            return self.mesh(wake, &key.mesh);
        }
        for selector in change.before.iter().chain(&change.after).flat_map(|policy| destinations(policy)) {
            let named = selector.iter().filter(|(_, value)| *value != "*");
            let having = named.map(|(k, v)| self.index.of(&Fact::Tag(key.mesh.clone(), k.as_str().into(), v.as_str().into())));
            match having.min_by_key(|proxies| proxies.len()) {
                Some(fewest) => wake.add(fewest),
                None => self.mesh(wake, &key.mesh),
            }
        }
    }
}
