//! Trust between zones, on the leader of a global. A MeshTrust of a zone reaches the global and no further; one of the global reaches every zone,
//! stock ones too. So the global keeps a copy of its own of what a zone publishes for the trust domains that are this zone's.

use ikada_model::{
    Json, Key, Kind, Labels, Resource,
    kinds::{mesh_identity::MeshIdentity, mesh_trust::MeshTrust},
    labels::{DISPLAY_NAME, MESH, ORIGIN, ZONE},
};
use ikada_policy::identity::add_pem;
use ikada_world::{ChangeSet, Command, Expect, Op, Put, Replicator, World};
use serde_json::json;
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio_util::sync::CancellationToken;

/// Label of a copy: the zone that it is of.
const COPY_OF: &str = "ikada.io/trust-of-zone";
/// A copy outlives its source by so long: a zone that changes its trust domain needs up to a minute until nobody has a certificate of the old one.
const GRACE: Duration = Duration::from_secs(180);
/// Between two looks while something is left to do.
const AGAIN: Duration = Duration::from_secs(2);
/// Bytes of certificates in a copy: every proxy of every zone gets them.
const LARGEST_COPY: usize = 64 << 10;

/// What a zone publishes for one trust domain.
struct Published<'w> {
    zone: &'w str,
    domain: &'w str,
    certificates: String,
}

fn is_of_zone(resource: &Resource) -> bool {
    resource.label(ORIGIN) == Some("zone")
}

fn is_enabled(world: &World, zone: &str) -> bool {
    world.find(Kind::Zone, "", zone).is_some_and(|z| z.spec.value()["enabled"] != false)
}

/// A zone speaks for the domain with its name, and for those that a MeshIdentity of the global gives it; never for another zone's.
fn speaks_for(world: &World, mesh: &str, zone: &str, domain: &str) -> bool {
    let named = domain.strip_prefix(&format!("{mesh}.")).and_then(|rest| rest.strip_suffix(".mesh.local"));
    if let Some(owner) = named.filter(|name| world.find(Kind::Zone, "", name).is_some()) {
        return owner == zone;
    }
    let gives = |r: &Arc<Resource>| {
        let Some(identity) = r.view::<MeshIdentity>().filter(|i| i.bundled().is_some()) else { return false };
        let only = identity.selector.as_ref().and_then(|s| s.dataplane.as_ref()?.match_labels.get(ZONE));
        only.is_none_or(|only| only == zone) && identity.trust_domain(r, zone).is_ok_and(|d| d == domain)
    };
    world.list_in(Kind::MeshIdentity, mesh).filter(|r| !is_of_zone(r)).any(gives)
}

fn copy_key(mesh: &str, zone: &str, domain: &str) -> Key {
    let hash: String = ikada_pki::sha256(format!("{zone} {domain}").as_bytes()).iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    Key::new(Kind::MeshTrust, mesh, &format!("zone-{hash}"))
}

/// What is to be copied, by the key of the copy.
fn published(world: &World) -> BTreeMap<Key, Published<'_>> {
    let mut all = BTreeMap::new();
    for resource in world.list(Kind::MeshTrust).filter(|r| is_of_zone(r) && world.mesh(r.mesh()).is_some()) {
        let Some(trust) = resource.view::<MeshTrust>().filter(|t| !t.authorities().is_empty()) else { continue };
        let (mesh, zone, domain) = (resource.mesh(), resource.zone(), trust.trust_domain.as_str());
        if is_enabled(world, zone) && speaks_for(world, mesh, zone, domain) {
            let copy = all.entry(copy_key(mesh, zone, domain)).or_insert_with(|| Published { zone, domain, certificates: String::new() });
            add_pem(&mut copy.certificates, trust.authorities());
        }
    }
    all
}

/// Writes a copy, unless it is as it should be, or somebody has made it his own by taking the label away.
fn put(world: &World, key: &Key, source: &Published<'_>) -> Option<Op> {
    let stored = world.get(key);
    let is_equal = |t: &MeshTrust| t.trust_domain == source.domain && t.authorities() == source.certificates;
    if stored.is_some_and(|r| r.label(COPY_OF).is_none() || r.view().is_some_and(is_equal)) {
        return None;
    }
    if source.certificates.len() > LARGEST_COPY {
        tracing::warn!(zone = source.zone, domain = source.domain, "other zones are not told of these MeshTrusts: they exceed {LARGEST_COPY} bytes");
        return None;
    }
    let labels = [(COPY_OF, source.zone), (MESH, &*key.mesh), (DISPLAY_NAME, &*key.name)];
    let labels: Labels = labels.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
    let spec = json!({"trustDomain": source.domain, "caBundles": [{"type": "Pem", "pem": {"value": source.certificates}}]});
    Some(Op::Put(Put {
        owner: Some(Key::new(Kind::Mesh, "", &key.mesh)),
        expect: stored.map_or(Expect::Absent, |r| Expect::Version(r.version)),
        ..Put::new(key.clone(), labels, Json::from_value(&spec))
    }))
}

/// What has to be written. `orphans`: since when copies have no source.
fn plan(world: &World, orphans: &mut HashMap<Key, Instant>, now: Instant) -> Vec<Op> {
    let wanted = published(world);
    let mut ops: Vec<Op> = wanted.iter().filter_map(|(key, source)| put(world, key, source)).collect();
    let before = std::mem::take(orphans);
    for copy in world.list(Kind::MeshTrust).filter(|r| !is_of_zone(r) && !wanted.contains_key(&r.key)) {
        let Some(zone) = copy.label(COPY_OF) else { continue };
        let since = before.get(&copy.key).copied().unwrap_or(now);
        orphans.insert(copy.key.clone(), since);
        if now >= since + GRACE || !is_enabled(world, zone) {
            ops.push(Op::Delete { key: copy.key.clone(), expect: Expect::Version(copy.version) });
        }
    }
    ops
}

/// Waits for a change of what is read here. False: the store has ended.
async fn news(bus: &mut Receiver<Arc<ChangeSet>>) -> bool {
    let is_read = |key: &Key| matches!(key.kind, Kind::MeshTrust | Kind::MeshIdentity | Kind::Zone | Kind::Mesh);
    loop {
        match bus.recv().await {
            Ok(changes) if !changes.policy.iter().filter_map(|c| c.key()).any(is_read) => {}
            other => return !matches!(other, Err(RecvError::Closed)),
        }
    }
}

/// Keeps the copies as they should be, while this node leads.
pub async fn run(store: Arc<dyn Replicator>, stop: CancellationToken) {
    let (mut leads, mut orphans) = (store.leadership(), HashMap::new());
    loop {
        let (mut bus, mut failed) = (store.subscribe(), false);
        let ops = if *leads.borrow_and_update() { plan(&store.world(), &mut orphans, Instant::now()) } else { Vec::new() };
        for op in ops {
            if let Err(error) = store.propose(Command { id: store.new_id(), ops: vec![op] }).await {
                tracing::warn!(%error, "the MeshTrust of a zone is not copied for the others, trying again");
                failed = true;
                break;
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            changed = leads.changed() => if changed.is_err() { return } else { orphans.clear() },
            () = tokio::time::sleep(AGAIN), if failed || !orphans.is_empty() => {}
            open = news(&mut bus) => if !open { return },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controllers::testing::{apply, put};

    fn of_east(op: Op) -> Op {
        let Op::Put(put) = op else { panic!("it is put") };
        Op::Put(Put { labels: [(ORIGIN, "zone"), (ZONE, "east")].map(|(k, v)| (k.to_owned(), v.to_owned())).into(), ..put })
    }

    fn trust(name: &str, domain: &str) -> Op {
        let ca = ikada_pki::identity_ca(domain, std::time::SystemTime::now()).unwrap().cert_pem;
        of_east(put(Kind::MeshTrust, "m", name, json!({"trustDomain": domain, "caBundles": [{"type": "Pem", "pem": {"value": ca}}]})))
    }

    fn identity(name: &str, domain: &str) -> Op {
        put(Kind::MeshIdentity, "m", name, json!({"spiffeID": {"trustDomain": domain}, "provider": {"type": "Bundled", "bundled": {}}}))
    }

    #[test]
    fn a_zone_is_trusted_for_its_own_domains_while_it_is_enabled() {
        let (mut orphans, began) = (HashMap::new(), Instant::now());
        let mut world = apply(&World::empty(), vec![put(Kind::Mesh, "", "m", json!({})), put(Kind::Zone, "", "east", json!({}))]);
        let mut copies_after = |ops: Vec<Op>, time: Duration| {
            world = apply(&world, ops);
            world = apply(&world, plan(&world, &mut orphans, began + time));
            assert_eq!(plan(&world, &mut orphans, began + time), []);
            let copies = world.list(Kind::MeshTrust).filter(|r| !is_of_zone(r));
            let mut domains: Vec<String> = copies.map(|r| r.view::<MeshTrust>().unwrap().trust_domain.clone()).collect();
            domains.sort();
            domains
        };
        let claims = ["m.east.mesh.local", "m.west.mesh.local", "m", "east.corp", "west.corp"].map(|domain| trust(domain, domain));
        assert_eq!(copies_after(claims.into(), Duration::ZERO), ["m.east.mesh.local"]);
        let of_west = json!({"selector": {"dataplane": {"matchLabels": {ZONE: "west"}}}, "spiffeID": {"trustDomain": "west.corp"},
            "provider": {"type": "Bundled", "bundled": {}}});
        let others =
            vec![put(Kind::Zone, "", "west", json!({})), identity("fixed", "m.west.mesh.local"), put(Kind::MeshIdentity, "m", "west", of_west)];
        assert_eq!(copies_after(others, Duration::ZERO), ["m.east.mesh.local"]);
        let identities = vec![identity("all", "{{ .Zone }}.corp"), of_east(identity("own", "west.corp"))];
        assert_eq!(copies_after(identities, Duration::ZERO), ["east.corp", "m.east.mesh.local"]);
        assert_eq!(copies_after(vec![trust("east.corp", "other")], Duration::ZERO).len(), 2);
        assert_eq!(copies_after(Vec::new(), GRACE), ["m.east.mesh.local"]);
        assert!(copies_after(vec![put(Kind::Zone, "", "east", json!({"enabled": false}))], GRACE).is_empty());
    }
}
