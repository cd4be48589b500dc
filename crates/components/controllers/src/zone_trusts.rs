//! Trust between zones, on the leader of a global. A MeshTrust of a zone reaches the global and no
//! further; one of the global reaches every zone, stock ones too. So the global keeps a copy of its
//! own of what a zone publishes for the trust domains that are this zone's.

use ikada_ca::identity_ca;
use ikada_model::{
    Json, Key, Kind, Labels, Resource,
    kinds::{
        mesh_identity::{MeshIdentity, MeshTrustCreation},
        mesh_trust::MeshTrust,
    },
    labels::{DISPLAY_NAME, MESH, ORIGIN, TRUST_OF_ZONE, ZONE},
};
use ikada_policy::identity::add_pem;
use ikada_world::{ChangeSet, Expect, Op, Put, Replicator, World};
use ikada_zone_state::trust::ZoneTrust;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio_util::sync::CancellationToken;

/// A copied certificate outlives its source by so long: a zone that changes its CA or trust domain
/// needs up to a minute until nobody uses the old one.
const GRACE: Duration = Duration::from_secs(180);
/// The controller runs again after this long while it has unfinished work.
const AGAIN: Duration = Duration::from_secs(2);
/// Bytes of certificates in a copy, and as many again of those that are leaving it: every proxy of
/// every zone gets them.
const LARGEST_COPY: usize = 64 << 10;
/// Reasons for not copying that are logged.
const MOST_OBJECTIONS: usize = 100;

/// What a zone publishes for one trust domain.
struct Published<'w> {
    zone: &'w str,
    domain: &'w str,
    certificates: String,
}

fn is_of_zone(resource: &Resource) -> bool {
    resource.label(ORIGIN) == Some("zone")
}

/// The certificates of a text in the form that `MeshTrust::authorities` has.
fn each(certificates: &str) -> impl Iterator<Item = &str> {
    certificates.split_inclusive("-----END CERTIFICATE-----\n")
}

/// The one zone that an identity selects.
fn only_zone(identity: &MeshIdentity) -> Option<&String> {
    identity
        .selector
        .as_ref()?
        .dataplane
        .as_ref()?
        .match_labels
        .get(ZONE)
}

/// Which CAs a zone may have the others accept for a trust domain.
enum Right {
    Any,
    /// Those that the global has handed out itself.
    Only(String),
}

/// A zone speaks for the domain with its name, and for those that a MeshIdentity of the global
/// gives it; never for another zone's.
fn right(world: &World, mesh: &str, zone: &str, domain: &str) -> Option<Right> {
    let named = domain
        .strip_prefix(&format!("{mesh}."))
        .and_then(|rest| rest.strip_suffix(".mesh.local"));
    if let Some(owner) = named.filter(|name| world.find(Kind::Zone, "", name).is_some()) {
        return (owner == zone).then_some(Right::Any);
    }
    let identities = || {
        world
            .list_in(Kind::MeshIdentity, mesh)
            .filter(|r| !is_of_zone(r))
            .filter_map(|r| Some((r, r.view::<MeshIdentity>()?)))
    };
    let gives = |r: &Resource, identity: &MeshIdentity, zone: &str| {
        identity.trust_domain(r, zone).is_ok_and(|d| d == domain)
    };
    // A zone chooses its name. What a template makes of that gives way to a domain that an operator
    // has spelt out.
    let another = format!("not-{zone}");
    let spells_out = |r: &Resource, identity: &MeshIdentity| {
        gives(r, identity, only_zone(identity).unwrap_or(&another))
    };
    let is_reserved = domain == mesh
        || identities().any(|(r, identity)| {
            spells_out(r, identity) && only_zone(identity).is_none_or(|only| only != zone)
        });
    let mut handed_out = None::<String>;
    for (r, identity) in identities() {
        if only_zone(identity).is_some_and(|only| only != zone)
            || !gives(r, identity, zone)
            || (is_reserved && !spells_out(r, identity))
        {
            continue;
        }
        // Each zone reads the root of an external CA itself.
        if identity.external().is_some() {
            return Some(Right::Any);
        }
        let Some(bundled) = identity
            .bundled()
            .filter(|b| b.mesh_trust_creation == MeshTrustCreation::Enabled)
        else {
            continue;
        };
        match identity_ca::load(world, r, identity, bundled) {
            Ok(ca) if !bundled.makes_ca() => {
                handed_out.get_or_insert_default().push_str(&ca.cert_pem)
            }
            // Each zone makes one, or has Secrets of its own.
            _ => return Some(Right::Any),
        }
    }
    handed_out.map(Right::Only)
}

fn copy_key(mesh: &str, zone: &str, domain: &str) -> Key {
    let hash = hex::encode(&ikada_pki::sha256(format!("{zone} {domain}").as_bytes())[..8]);
    Key::new(Kind::MeshTrust, mesh, &format!("zone-{hash}"))
}

/// What is to be copied, by the key of the copy, and why the rest is not.
fn published(world: &World) -> (BTreeMap<Key, Published<'_>>, BTreeSet<String>) {
    let mut all = BTreeMap::new();
    let mut objections = BTreeSet::new();
    let mut object = |mesh: &str, zone: &str, domain: &str, why: &str| {
        if objections.len() < MOST_OBJECTIONS {
            objections.insert(format!(
                "CAs of zone {zone:?} for the trust domain {domain:?} in mesh {mesh:?} are not \
                 distributed to other zones: {why}"
            ));
        }
    };
    let copied = |key: &Key| {
        world
            .get(key)
            .and_then(|r| r.view::<MeshTrust>())
            .map_or("", MeshTrust::authorities)
    };
    for resource in world
        .list(Kind::MeshTrust)
        .filter(|r| is_of_zone(r) && world.mesh(r.mesh()).is_some())
    {
        let Some(trust) = resource.view::<MeshTrust>() else {
            continue;
        };
        let mesh = resource.mesh();
        let zone = resource.zone();
        let zone_trust = ZoneTrust::of(world, zone);
        if zone_trust == ZoneTrust::Withdrawn {
            continue;
        }

        let domain = trust.trust_domain.as_str();
        let key = copy_key(mesh, zone, domain);
        let mut allowed = match right(world, mesh, zone, domain) {
            Some(Right::Any) => trust.authorities().to_owned(),
            // The CA before the present one stays for as long as the zone publishes it.
            Some(Right::Only(given)) => each(trust.authorities())
                .filter(|ca| given.contains(ca) || copied(&key).contains(ca))
                .collect(),
            None => String::new(),
        };
        if allowed != trust.authorities() {
            object(
                mesh,
                zone,
                domain,
                "no MeshIdentity of the global gives it that right; to accept them, write a \
                 MeshTrust on the global",
            );
        }
        if zone_trust == ZoneTrust::Distributed {
            allowed = each(&allowed)
                .filter(|ca| copied(&key).contains(ca))
                .collect();
        }

        add_pem(
            &mut all
                .entry(key)
                .or_insert_with(|| Published {
                    zone,
                    domain,
                    certificates: String::new(),
                })
                .certificates,
            &allowed,
        );
    }
    for (key, source) in all
        .iter_mut()
        .filter(|(_, source)| source.certificates.len() > LARGEST_COPY)
    {
        object(
            &key.mesh,
            source.zone,
            source.domain,
            &format!("they exceed {LARGEST_COPY} bytes"),
        );
        source.certificates = each(copied(key))
            .filter(|ca| source.certificates.contains(ca))
            .collect();
    }
    (all, objections)
}

/// Writes or deletes a copy, unless it is as it should be, or somebody has made it his own by
/// taking the label away.
fn put(world: &World, key: &Key, source: &Published<'_>) -> Option<Op> {
    let stored = world.get(key);
    let is_equal = |t: &MeshTrust| {
        t.trust_domain == source.domain
            && t.authorities() == source.certificates
            && !source.certificates.is_empty()
    };
    if stored.is_some_and(|r| r.label(TRUST_OF_ZONE).is_none() || r.view().is_some_and(is_equal)) {
        return None;
    }
    if source.certificates.is_empty() {
        return stored.map(|copy| Op::Delete {
            key: key.clone(),
            expect: Expect::Version(copy.version),
        });
    }
    let labels = [
        (TRUST_OF_ZONE, source.zone),
        (MESH, &*key.mesh),
        (DISPLAY_NAME, &*key.name),
    ];
    let labels: Labels = labels.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
    let spec = json!({
        "trustDomain": source.domain,
        "caBundles": [{"type": "Pem", "pem": {"value": source.certificates}}],
    });
    Some(Op::Put(Put {
        owner: Some(Key::new(Kind::Mesh, "", &key.mesh)),
        expect: stored.map_or(Expect::Absent, |r| Expect::Version(r.version)),
        ..Put::new(key.clone(), labels, Json::from_value(&spec))
    }))
}

/// What has to be written, and what is objected to. `orphans`: since when the certificates of
/// copies have no source.
fn plan(
    world: &World,
    orphans: &mut HashMap<(Key, String), Instant>,
    now: Instant,
) -> (Vec<Op>, BTreeSet<String>) {
    let (mut wanted, objections) = published(world);
    let before = std::mem::take(orphans);
    for copy in world.list(Kind::MeshTrust).filter(|r| !is_of_zone(r)) {
        let Some((zone, trust)) = copy.label(TRUST_OF_ZONE).zip(copy.view::<MeshTrust>()) else {
            continue;
        };
        let next = wanted.entry(copy.key.clone()).or_insert_with(|| Published {
            zone,
            domain: &trust.trust_domain,
            certificates: String::new(),
        });
        if ZoneTrust::of(world, zone) == ZoneTrust::Withdrawn || next.domain != trust.trust_domain {
            continue;
        }
        let leaving: Vec<&str> = each(trust.authorities())
            .filter(|ca| !next.certificates.contains(ca))
            .collect();
        for ca in leaving {
            let orphan = (copy.key.clone(), ca.to_owned());
            let since = before.get(&orphan).copied().unwrap_or(now);
            orphans.insert(orphan, since);
            if now < since + GRACE && next.certificates.len() + ca.len() <= 2 * LARGEST_COPY {
                next.certificates.push_str(ca);
            }
        }
    }
    (
        wanted
            .iter()
            .filter_map(|(key, source)| put(world, key, source))
            .collect(),
        objections,
    )
}

/// The writes that a new leader makes, which has not yet seen any CA lose its source.
pub fn plan_copies(world: &World) -> Vec<Op> {
    plan(world, &mut HashMap::new(), Instant::now()).0
}

/// Waits for a change of what is read here. False: the store has ended.
async fn news(bus: &mut Receiver<Arc<ChangeSet>>) -> bool {
    let is_read = |key: &Key| {
        matches!(
            key.kind,
            Kind::MeshTrust | Kind::MeshIdentity | Kind::Zone | Kind::Mesh | Kind::Secret
        )
    };
    loop {
        match bus.recv().await {
            Ok(changes) if !changes.policy.iter().filter_map(|c| c.key()).any(is_read) => {}
            other => return !matches!(other, Err(RecvError::Closed)),
        }
    }
}

/// Keeps the copies as they should be, while this node leads.
pub async fn run(store: Arc<dyn Replicator>, stop: CancellationToken) {
    let mut leads = store.leadership();
    let mut orphans = HashMap::new();
    let mut said = BTreeSet::new();
    loop {
        let mut bus = store.subscribe();
        let mut failed = false;
        let (ops, objections) = if *leads.borrow_and_update() {
            plan(&store.world(), &mut orphans, Instant::now())
        } else {
            Default::default()
        };
        for objection in objections.difference(&said) {
            tracing::warn!("{objection}");
        }
        said = objections;
        for op in ops {
            if let Err(error) = store.propose_ops(vec![op]).await {
                tracing::warn!(
                    %error,
                    "cannot copy a zone's MeshTrust for the other zones; retrying"
                );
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
    use crate::testing::{apply, labelled, put};
    use ikada_model::labels::UNTRUSTED;
    use ikada_zone_state::trust::{drain_warning, dropped_label_warning};

    fn of_east(op: Op) -> Op {
        let Op::Put(put) = op else {
            panic!("it is put")
        };
        Op::Put(Put {
            labels: [(ORIGIN, "zone"), (ZONE, "east")]
                .map(|(k, v)| (k.to_owned(), v.to_owned()))
                .into(),
            ..put
        })
    }

    fn trust(name: &str, domain: &str) -> Op {
        let ca = ikada_pki::identity_ca(domain, std::time::SystemTime::now())
            .unwrap()
            .cert_pem;
        of_east(put(
            Kind::MeshTrust,
            "m",
            name,
            json!({"trustDomain": domain, "caBundles": [{"type": "Pem", "pem": {"value": ca}}]}),
        ))
    }

    fn identity(name: &str, domain: &str) -> Op {
        put(
            Kind::MeshIdentity,
            "m",
            name,
            json!({
                "spiffeID": {"trustDomain": domain},
                "provider": {"type": "Bundled", "bundled": {}},
            }),
        )
    }

    #[test]
    fn a_zone_is_trusted_for_its_own_domains_until_that_is_withdrawn() {
        let mut orphans = HashMap::new();
        let began = Instant::now();
        let mut world = apply(
            &World::empty(),
            vec![
                put(Kind::Mesh, "", "m", json!({})),
                put(Kind::Zone, "", "east", json!({})),
            ],
        );
        let mut copies_after = |ops: Vec<Op>, time: Duration| {
            world = apply(&world, ops);
            world = apply(&world, plan(&world, &mut orphans, began + time).0);
            assert_eq!(plan(&world, &mut orphans, began + time).0, []);
            let copies = world.list(Kind::MeshTrust).filter(|r| !is_of_zone(r));
            let mut domains: Vec<String> = copies
                .map(|r| r.view::<MeshTrust>().unwrap().trust_domain.clone())
                .collect();
            domains.sort();
            domains
        };
        let claims = [
            "m.east.mesh.local",
            "m.west.mesh.local",
            "m",
            "east.corp",
            "west.corp",
        ]
        .map(|domain| trust(domain, domain));
        assert_eq!(
            copies_after(claims.into(), Duration::ZERO),
            ["m.east.mesh.local"]
        );
        let of_west = json!({
            "selector": {"dataplane": {"matchLabels": {ZONE: "west"}}},
            "spiffeID": {"trustDomain": "west.corp"},
            "provider": {"type": "Bundled", "bundled": {}},
        });
        let others = vec![
            put(Kind::Zone, "", "west", json!({})),
            identity("fixed", "m.west.mesh.local"),
            put(Kind::MeshIdentity, "m", "west", of_west),
        ];
        assert_eq!(copies_after(others, Duration::ZERO), ["m.east.mesh.local"]);
        let identities = vec![
            identity("all", "{{ .Zone }}.corp"),
            of_east(identity("own", "west.corp")),
        ];
        assert_eq!(
            copies_after(identities, Duration::ZERO),
            ["east.corp", "m.east.mesh.local"]
        );
        assert_eq!(
            copies_after(vec![trust("east.corp", "other")], Duration::ZERO).len(),
            2
        );
        assert_eq!(copies_after(Vec::new(), GRACE), ["m.east.mesh.local"]);
        assert!(copies_after(vec![labelled(east(true), &[(UNTRUSTED, "true")])], GRACE).is_empty());
    }

    /// A global with the zone `east`.
    struct Global {
        world: World,
        orphans: HashMap<(Key, String), Instant>,
        now: Instant,
    }

    impl Global {
        fn with(ops: Vec<Op>) -> Global {
            let world = apply(
                &World::empty(),
                vec![
                    put(Kind::Mesh, "", "m", json!({})),
                    put(Kind::Zone, "", "east", json!({})),
                ],
            );
            Global {
                world: apply(&world, ops),
                orphans: HashMap::new(),
                now: Instant::now(),
            }
        }

        /// The zone publishes these CAs. Gives those that the others get, and whether the log
        /// objects.
        fn publish(&mut self, domain: &str, cas: &str) -> (String, bool) {
            let spec = json!({
                "trustDomain": domain,
                "caBundles": [{"type": "Pem", "pem": {"value": cas}}],
            });
            self.world = apply(
                &self.world,
                vec![of_east(put(Kind::MeshTrust, "m", "own", spec))],
            );
            let (ops, objections) = plan(&self.world, &mut self.orphans, self.now);
            self.world = apply(&self.world, ops);
            assert_eq!(plan(&self.world, &mut self.orphans, self.now).0, []);
            let copies = self.world.list(Kind::MeshTrust).filter(|r| !is_of_zone(r));
            (
                copies
                    .map(|r| r.view::<MeshTrust>().unwrap().authorities())
                    .collect(),
                !objections.is_empty(),
            )
        }
    }

    fn ca() -> String {
        ikada_pki::identity_ca("corp", std::time::SystemTime::now())
            .unwrap()
            .cert_pem
    }

    fn of_corp(bundled: &serde_json::Value) -> Op {
        put(
            Kind::MeshIdentity,
            "m",
            "corp",
            json!({
                "spiffeID": {"trustDomain": "corp"},
                "provider": {"type": "Bundled", "bundled": bundled},
            }),
        )
    }

    const EAST_DOMAIN: &str = "m.east.mesh.local";

    fn east(is_enabled: bool) -> Op {
        put(Kind::Zone, "", "east", json!({"enabled": is_enabled}))
    }

    fn has_drain_warning(world: &World) -> bool {
        drain_warning(world, world.find(Kind::Zone, "", "east").unwrap()).is_some()
    }

    #[test]
    fn a_drained_zone_stays_trusted_until_it_is_labelled_untrusted() {
        let mut global = Global::with(Vec::new());
        let own = ca();
        global.publish(EAST_DOMAIN, &own);
        assert!(!has_drain_warning(&global.world));

        global.world = apply(&global.world, vec![east(false)]);
        assert!(has_drain_warning(&global.world));
        for _ in 0..2 {
            assert_eq!(global.publish(EAST_DOMAIN, &own).0, own);
            global.now += GRACE;
        }

        for is_enabled in [false, true] {
            let untrusted = labelled(east(is_enabled), &[(UNTRUSTED, "true")]);
            global.world = apply(&global.world, vec![untrusted]);
            assert!(!has_drain_warning(&global.world));
            assert_eq!(global.publish(EAST_DOMAIN, &own).0, "");
        }
    }

    #[test]
    fn a_write_that_drops_the_label_of_an_untrusted_zone_gets_a_warning() {
        let before = Global::with(vec![labelled(east(false), &[(UNTRUSTED, "true")])]).world;
        let after = apply(&before, vec![east(true)]);
        let written = after.find(Kind::Zone, "", "east").unwrap();

        assert!(dropped_label_warning(&before, written).is_some());
        assert!(dropped_label_warning(&after, written).is_none());
    }

    #[test]
    fn a_disabled_zone_regains_no_trust_until_it_is_enabled() {
        let mut global = Global::with(vec![east(false)]);
        let own = ca();

        assert_eq!(global.publish(EAST_DOMAIN, &own).0, "");
        assert!(!has_drain_warning(&global.world));

        global.world = apply(&global.world, vec![east(true)]);
        assert_eq!(global.publish(EAST_DOMAIN, &own).0, own);
    }

    #[test]
    fn each_certificate_leaves_a_copy_after_its_grace() {
        let mut global = Global::with(Vec::new());
        let domain = "m.east.mesh.local";
        let [old, new] = [ca(), ca()];
        global.publish(domain, &old);
        assert_eq!(global.publish(domain, &new), (format!("{new}{old}"), false));
        global.now += GRACE;
        let too_many = format!("{new}{}", ca().repeat(200));
        assert_eq!(
            global.publish(domain, &too_many),
            (new, true),
            "also while the zone publishes too much"
        );
        for _ in 0..5 {
            assert!(global.publish(domain, &ca().repeat(70)).0.len() <= 2 * LARGEST_COPY);
        }
    }

    #[test]
    fn the_name_of_a_zone_wins_it_no_domain_of_others() {
        let of_west = json!({
            "selector": {"dataplane": {"matchLabels": {ZONE: "west"}}},
            "spiffeID": {"trustDomain": "east.corp"},
            "provider": {"type": "Bundled", "bundled": {}},
        });
        for other in [
            of_west,
            json!({"spiffeID": {"trustDomain": "east.corp"}, "provider": {"type": "Spire"}}),
        ] {
            let mut global = Global::with(vec![
                identity("all", "{{ .Zone }}.corp"),
                put(Kind::MeshIdentity, "m", "other", other),
            ]);
            assert_eq!(global.publish("east.corp", &ca()), (String::new(), true));
        }
    }

    #[test]
    fn a_shared_domain_takes_only_the_cas_that_its_identity_provides_for() {
        let [first, second, own] = [ca(), ca(), ca()];
        let made = |creation: &str| {
            Global::with(vec![of_corp(
                &json!({"autogenerate": {"enabled": true}, "meshTrustCreation": creation}),
            )])
        };
        assert_eq!(made("Enabled").publish("corp", &own), (own.clone(), false));
        assert_eq!(
            made("Disabled").publish("corp", &own),
            (String::new(), true)
        );

        let inline =
            |text: &str| json!({"type": "InsecureInline", "insecureInline": {"value": text}});
        let given = |ca: &str| {
            vec![of_corp(
                &json!({"ca": {"certificate": inline(ca), "privateKey": inline("key")}}),
            )]
        };
        let mut global = Global::with(given(&first));
        assert_eq!(
            global.publish("corp", &format!("{own}{first}")),
            (first.clone(), true)
        );
        global.world = apply(&global.world, given(&second));
        let both = format!("{first}{second}");
        assert_eq!(global.publish("corp", &both), (both, false));
    }
}
