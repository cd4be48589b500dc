//! MeshServices, MeshExternalServices and MeshMultiZoneServices: a change concerns those that reach
//! it, or looked for it.

use crate::{
    Planner, Wake,
    index::{About, Fact, Slot},
    mesh::tls_is_optional,
};
use ikada_envoy::Read;
use ikada_model::{JsonExt, Key, MeshService, Resource, labels};
use ikada_world::World;
use std::{collections::BTreeSet, sync::Arc};

/// What generation reads of a status.
#[derive(Debug, Default, PartialEq)]
struct Status {
    vips: Vec<String>,
    host_names: Vec<String>,
    tls: Option<String>,
}

impl Status {
    fn of(world: &World, resource: &Resource) -> Status {
        let status = world.status_of(resource);
        let addresses = status["addresses"].items().iter();
        let host_names = addresses
            .filter_map(|a| a.get("hostname")?.as_str())
            .map(str::to_owned)
            .collect();
        let tls = status["tls"]["status"].as_str().map(str::to_owned);
        let vips = status["vips"].items().iter().chain(status.get("vip"));
        let vips = vips
            .filter_map(|vip| vip.get("ip")?.as_str())
            .map(str::to_owned)
            .collect();
        Status {
            vips,
            host_names,
            tls,
        }
    }
}

/// Something that generation reads of the resource itself differs.
fn differs(before: &Resource, after: &Resource) -> bool {
    if before.labels != after.labels || before.creation_time != after.creation_time {
        return true;
    }
    match (before.view::<MeshService>(), after.view::<MeshService>()) {
        // Of another zone only the state says whether there are instances.
        (Some(b), Some(a))
            if b.state != a.state && after.label(labels::ORIGIN) == Some("global") =>
        {
            true
        }
        (Some(b), Some(a)) => {
            b.selector != a.selector || b.ports != a.ports || b.identities != a.identities
        }
        _ => before.spec != after.spec,
    }
}

impl Planner {
    pub(crate) fn destination(&self, wake: &mut Wake<'_>, key: &Key) {
        let before = wake.before.get(key);
        let after = wake.after.get(key);
        let changed = match (before, after) {
            (None, None) => return,
            (Some(b), Some(a)) => !Arc::ptr_eq(b, a) && differs(b, a),
            _ => true,
        };
        let was = before
            .map(|r| Status::of(wake.before, r))
            .unwrap_or_default();
        let is = after.map(|r| Status::of(wake.after, r)).unwrap_or_default();
        let read = |r: Read| Fact::Read(key.mesh.clone(), r);
        let addresses = was.vips != is.vips || was.host_names != is.host_names;
        let tls = was.tls != is.tls && tls_is_optional(wake.after, &key.mesh);
        if !changed && !addresses && !tls {
            return;
        }
        if changed {
            wake.add(self.index.of(&Fact::Unknown(key.mesh.clone())));
        }
        if !(was.vips.is_empty() && is.vips.is_empty()) {
            wake.add(self.index.of(&read(Read::EveryMeshService)));
        }
        let reaching = self.looking_for(key, [before, after]);
        if changed || tls {
            wake.slots.extend(reaching);
        } else {
            let transparent = self.index.of(&read(Read::VirtualAddresses));
            wake.slots.extend(reaching.intersection(transparent));
        }
    }

    /// Those that reach one of these, or looked for it by a name or labels that it had or has.
    pub(crate) fn looking_for(
        &self,
        key: &Key,
        sides: [Option<&Arc<Resource>>; 2],
    ) -> BTreeSet<Slot> {
        let names: BTreeSet<&str> = sides
            .iter()
            .flatten()
            .map(|r| r.display_name())
            .chain([&*key.name])
            .collect();
        let by_name = |name: &&str| {
            self.index.of(&Fact::Read(
                key.mesh.clone(),
                Read::Destination(key.kind, (*name).into()),
            ))
        };
        let mut found: BTreeSet<Slot> = names.iter().flat_map(by_name).copied().collect();
        for side in sides.into_iter().flatten() {
            found.extend(self.index.selecting(
                &key.mesh,
                About::Destination(key.kind),
                &side.labels,
            ));
        }
        found
    }
}
