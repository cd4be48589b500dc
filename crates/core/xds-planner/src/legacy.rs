//! Legacy policies: a change affects the proxies that its selectors match, before or after.

use crate::{Planner, Wake, index::Fact};
use ikada_envoy::Read;
use ikada_model::{Key, Kind, Tags};
use ikada_policy::{
    external::selects_server,
    legacy::{destinations, sources},
};
use ikada_world::{Change, World};

impl Planner {
    pub(crate) fn legacy_policy(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        // The first and the last of these change every outbound of the mesh: how it is generated,
        // or what its requests say.
        let shapes_mesh = matches!(
            key.kind,
            Kind::TrafficRoute | Kind::FaultInjection | Kind::RateLimit
        );
        let is_present = |world: &World| world.list_in(key.kind, &key.mesh).next().is_some();
        if shapes_mesh && is_present(wake.before) != is_present(wake.after) {
            return self.mesh(wake, &key.mesh);
        }
        // A gateway is also selected by the tags of its listeners.
        wake.add(self.index.of(&Fact::Gateway(key.mesh.clone())));
        wake.add(self.index.of(&Fact::Unknown(key.mesh.clone())));
        if key.kind == Kind::TrafficPermission {
            self.permission_of_servers(wake, key, change);
        }
        let on_servers = matches!(
            key.kind,
            Kind::TrafficPermission | Kind::FaultInjection | Kind::RateLimit
        );
        let on_clients = !matches!(key.kind, Kind::TrafficPermission | Kind::FaultInjection);
        for policy in change.before.iter().chain(&change.after) {
            if on_clients && sources(policy).next().is_none() {
                return self.mesh(wake, &key.mesh);
            }
            for selector in sources(policy)
                .filter(|_| on_clients)
                .chain(destinations(policy).filter(|_| on_servers))
            {
                self.with_tags(wake, key, selector);
            }
        }
    }

    /// Wakes the proxies that call an ExternalService themselves, if a permission selects one.
    pub(crate) fn permission_of_servers(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        let mut versions = change.before.iter().chain(&change.after);
        if versions.any(|policy| selects_server(wake.after, policy)) {
            let fact = Fact::Read(key.mesh.clone(), Read::Permissions);
            wake.add(self.index.of(&fact));
        }
    }

    /// Wakes at least the proxies that have these tags.
    fn with_tags(&self, wake: &mut Wake<'_>, key: &Key, selector: &Tags) {
        let named = selector.iter().filter(|(_, value)| *value != "*");
        let having = named.map(|(k, v)| {
            self.index.of(&Fact::Tag(
                key.mesh.clone(),
                k.as_str().into(),
                v.as_str().into(),
            ))
        });
        match having.min_by_key(|proxies| proxies.len()) {
            Some(fewest) => wake.add(fewest),
            None => self.mesh(wake, &key.mesh),
        }
    }
}
