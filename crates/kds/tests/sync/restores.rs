//! A side that comes back from a backup.

use crate::site::{GLOBAL, PROTOCOLS, Site, Stream, policy, secret, service};
use ikada_admission::zones::{self, GlobalAccess, Peer};
use ikada_kds::{
    Catalog, Direction,
    Protocol::{Ikada, Kuma},
};
use ikada_model::Kind;
use serde_json::{Value, json};

fn restored(site: &Site) -> Site {
    let mut new = Site::new(&site.name);
    new.world = site.world.clone();
    new
}

fn has(site: &Site, kind: Kind, text: &str) -> bool {
    site.world.list(kind).any(|r| r.spec.text().contains(text))
}

fn labelled(mut body: Value, labels: Value) -> Value {
    body["labels"] = labels;
    body
}

#[test]
fn a_restored_global_takes_no_policy_back_and_revives_no_key() {
    let (mut global, mut east) = (Site::global(), Site::new("east"));
    let retired = json!({"type": "Secret", "mesh": "default", "name": "retired", "data": "AAAA"});
    global.put([policy("changed", 11), labelled(policy("tried", 1), json!({"kuma.io/effect": "shadow"})), retired]);
    let mut old = restored(&global);
    global.put([policy("changed", 22), policy("tried", 1)]);
    global.delete(Kind::Secret, "retired");
    Stream::open(Ikada, &mut global, &mut east);

    let mut stream = Stream::open(Ikada, &mut old, &mut east);
    assert_eq!(stream.held(), 3);
    assert!(has(&east, Kind::MeshTimeout, "22s") && east.names(Kind::Secret).is_empty());
    old.put([json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}})]);
    stream.settle(&mut old, &mut east).unwrap();
    assert!(stream.held() == 4 && !has(&east, Kind::Mesh, "Exclusive"), "it may need the secret");
    assert!(east.confirm(GLOBAL));
    stream.settle(&mut old, &mut east).unwrap();
    assert!(stream.held() == 0 && has(&east, Kind::MeshTimeout, "11s") && has(&east, Kind::Secret, "AAAA"));
}

#[test]
fn services_of_other_zones_only_go_forward_whoever_reconnects_first() {
    for is_west_first in [true, false] {
        let (mut global, mut east, mut west) = (Site::global(), Site::new("east"), Site::new("west"));
        west.put([service("web", 8001)]);
        Stream::open(Ikada, &mut west, &mut global);
        let mut old = restored(&global);
        west.put([service("web", 8002)]);
        Stream::open(Ikada, &mut west, &mut global);
        Stream::open(Ikada, &mut global, &mut east);
        west.put([service("web", 8003)]);

        let early = (!is_west_first).then(|| Stream::open(Ikada, &mut old, &mut east));
        assert!(has(&east, Kind::MeshService, "8002"));
        Stream::open(Ikada, &mut west, &mut old);
        let mut stream = early.unwrap_or_else(|| Stream::open(Ikada, &mut old, &mut east));
        stream.settle(&mut old, &mut east).unwrap();
        assert!(stream.held() == 0 && has(&east, Kind::MeshService, "8003"), "{is_west_first}");
    }
}

#[test]
fn an_older_disk_does_not_take_services_of_other_zones_back() {
    let (mut global, mut east, mut west) = (Site::global(), Site::new("east"), Site::new("west"));
    west.put([service("web", 8001)]);
    Stream::open(Ikada, &mut west, &mut global);
    let mut old = global.copy();
    west.put([service("web", 8002)]);
    Stream::open(Ikada, &mut west, &mut global);
    Stream::open(Ikada, &mut global, &mut east);
    for _link in 0..2 {
        assert!(Stream::open(Ikada, &mut old, &mut east).held() == 1 && has(&east, Kind::MeshService, "8002"));
    }
}

#[test]
fn of_a_doubted_kuma_only_what_decides_about_trust_waits() {
    let tls = |mode| json!({"type": "MeshTLS", "mesh": "default", "name": "all", "spec": {"rules": [{"default": {"mode": mode}}]}});
    let (mut global, mut east) = (Site::global(), Site::new("east"));
    global.put([tls("Permissive"), policy("p", 11)]);
    let mut old = restored(&global);
    global.put([tls("Strict"), policy("p", 22), json!({"type": "Mesh", "name": "later"})]);
    Stream::open(Kuma, &mut global, &mut east);
    assert_eq!(Stream::open(Kuma, &mut old, &mut east).held(), 2);
    assert!(has(&east, Kind::MeshTLS, "Strict") && has(&east, Kind::MeshTimeout, "11s"));
}

#[test]
fn changes_do_not_wait_for_other_zones_to_join() {
    let (mut global, mut zone) = (Site::global(), Site::new("east"));
    zone.put([labelled(service("web", 80), json!({"kuma.io/origin": "global", "kuma.io/zone": "west"}))]);
    zone.apply(zones::join(GlobalAccess::default()));
    for seconds in [11, 22] {
        global.put([policy("p", seconds)]);
        assert_eq!(Stream::open(Ikada, &mut global, &mut zone).held(), 1);
    }
    assert!(has(&zone, Kind::MeshTimeout, "22s"));
}

#[test]
fn a_kuma_hears_nothing_of_a_restored_side_until_somebody_confirms() {
    for (mut ours, mut kuma) in [(Site::global(), Site::new("east")), (Site::new("east"), Site::global())] {
        ours.put([policy("a", 1), policy("b", 1)]);
        Stream::open(Kuma, &mut kuma, &mut ours);
        let mut old = restored(&ours);
        ours.put([policy("later", 1)]);
        Stream::open(Kuma, &mut ours, &mut kuma);

        let mut stream = Stream::open(Kuma, &mut old, &mut kuma);
        kuma.put([policy("theirs", 1)]);
        Stream::open(Kuma, &mut kuma, &mut old);
        stream.settle(&mut old, &mut kuma).unwrap();
        let progress = stream.sender.progress();
        assert!(progress.is_withheld && progress.waiting.is_none() && stream.sender.events().is_empty());
        assert!(kuma.names(Kind::MeshTimeout).contains(&"later") && old.names(Kind::MeshTimeout).contains(&"theirs"));

        let mut catalog = Catalog::new(Direction::ToGlobal, "east", Vec::new());
        catalog.advance(&old.world);
        assert!(!old.confirm("east"), "to take the other side as it is says nothing about this one");
        assert!(old.apply(Vec::from_iter(zones::release(&old.world))) && zones::release(&old.world).is_none());
        assert!(catalog.advance(&old.world), "open streams are woken");
        stream.settle(&mut old, &mut kuma).unwrap();
        assert_eq!(kuma.names(Kind::MeshTimeout), ["a", "b", "theirs"]);
        assert!(Stream::open(Kuma, &mut restored(&old), &mut kuma).sender.progress().is_withheld, "it counts for one restore");
    }
}

#[test]
fn a_kuma_that_the_backup_does_not_know_waits_too_whatever_is_confirmed_of_an_ikada() {
    let (mut global, mut west) = (Site::global(), Site::new("west"));
    west.put([service("web", 80)]);
    Stream::open(Ikada, &mut west, &mut global);
    let mut old = restored(&global);
    Stream::open(Ikada, &mut Site::new("west"), &mut old);
    assert!(old.confirm("west"));
    assert!(Stream::open(Kuma, &mut old, &mut Site::new("east")).sender.progress().is_withheld);
}

#[test]
fn deletions_do_not_wait_for_other_zones_to_join() {
    for protocol in PROTOCOLS {
        let (mut global, mut zone) = (Site::global(), Site::new("east"));
        zone.put([labelled(service("web", 80), json!({"kuma.io/origin": "global", "kuma.io/zone": "west"}))]);
        zone.apply(zones::join(GlobalAccess::default()));
        global.put(["a", "b", "c", "d"].map(|name| policy(name, 1)));
        Stream::open(protocol, &mut global, &mut zone);
        global.delete(Kind::MeshTimeout, "d");
        assert_eq!(Stream::open(protocol, &mut global, &mut zone).held(), 1);
        assert_eq!(zone.names(Kind::MeshTimeout), ["a", "b", "c"]);
    }
}

#[test]
fn a_restored_global_revives_no_policy() {
    let (mut global, mut east) = (Site::global(), Site::new("east"));
    global.put([policy("deleted", 1)]);
    let mut old = restored(&global);
    global.delete(Kind::MeshTimeout, "deleted");
    Stream::open(Ikada, &mut global, &mut east);
    let mut stream = Stream::open(Ikada, &mut old, &mut east);
    assert!(stream.held() == 1 && east.names(Kind::MeshTimeout).is_empty());
    assert!(east.confirm(GLOBAL));
    stream.settle(&mut old, &mut east).unwrap();
    assert_eq!(east.names(Kind::MeshTimeout), ["deleted"]);
}

#[test]
fn a_hold_that_nobody_confirms_does_not_catch_what_happens_between_later_links() {
    let (mut global, mut east) = (Site::global(), Site::new("east"));
    global.put([policy("changed", 1), policy("deleted", 1), policy("older", 11)]);
    let mut old = restored(&global);
    global.put([policy("lost", 1), policy("older", 22)]);
    Stream::open(Ikada, &mut global, &mut east);
    assert_eq!(Stream::open(Ikada, &mut old, &mut east).held(), 2);

    old.put([policy("changed", 33), policy("new", 1)]);
    old.delete(Kind::MeshTimeout, "deleted");
    assert_eq!(Stream::open(Ikada, &mut old, &mut east).held(), 2);
    assert_eq!(east.names(Kind::MeshTimeout), ["changed", "lost", "new", "older"]);
    assert!(has(&east, Kind::MeshTimeout, "33s") && has(&east, Kind::MeshTimeout, "22s"));

    let mut again = restored(&old);
    again.delete(Kind::MeshTimeout, "new");
    assert_eq!(Stream::open(Ikada, &mut again, &mut east).held(), 3, "a second restore is doubted as the first was");
}

#[test]
fn a_second_older_disk_takes_nothing_back_either() {
    let (mut global, mut east) = (Site::global(), Site::new("east"));
    global.put([policy("p", 11)]);
    let mut oldest = global.copy();
    global.put([policy("p", 22), secret("retired", 1)]);
    let mut older = global.copy();
    global.put([policy("p", 33)]);
    global.delete(Kind::Secret, "retired");
    Stream::open(Ikada, &mut global, &mut east);
    assert_eq!([&mut oldest, &mut older].map(|disk| Stream::open(Ikada, disk, &mut east).held()), [1, 2]);
    assert!(has(&east, Kind::MeshTimeout, "33s") && east.names(Kind::Secret).is_empty());
}

#[test]
fn a_service_that_is_as_in_the_backup_again_arrives_when_its_zone_has_synced() {
    let (mut global, mut east, mut west) = (Site::global(), Site::new("east"), Site::new("west"));
    west.put([service("web", 8001)]);
    Stream::open(Ikada, &mut west, &mut global);
    let mut old = restored(&global);
    west.put([service("web", 8002)]);
    Stream::open(Ikada, &mut west, &mut global);
    Stream::open(Ikada, &mut global, &mut east);
    west.put([service("web", 8001)]);

    let mut stream = Stream::open(Ikada, &mut old, &mut east);
    assert_eq!(stream.held(), 1);
    let mut catalog = Catalog::new(Direction::ToZone, GLOBAL, Vec::new());
    catalog.advance(&old.world);
    Stream::open(Ikada, &mut west, &mut old);
    assert!(catalog.advance(&old.world), "open streams are woken");
    stream.settle(&mut old, &mut east).unwrap();
    assert!(stream.held() == 0 && has(&east, Kind::MeshService, "8001"));
}

#[test]
fn a_member_that_joins_again_still_notices_a_restore() {
    let (mut global, mut east) = (Site::global(), Site::new("east"));
    global.put([secret("retired", 1)]);
    let mut old = restored(&global);
    global.delete(Kind::Secret, "retired");
    let mut stream = Stream::open(Ikada, &mut global, &mut east);
    let deployment = Peer::read(&east.world, None).unwrap().deployment;
    assert!(east.apply(zones::join_deployment(&east.world, GlobalAccess::default(), deployment)));
    assert!(stream.settle(&mut global, &mut east).is_err(), "the next link has the new token");
    assert!(Stream::open(Ikada, &mut old, &mut east).held() == 1 && east.names(Kind::Secret).is_empty());
}
