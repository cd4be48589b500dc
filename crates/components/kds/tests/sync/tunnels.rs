//! Other zones have the key of an ingress under its true zone, and only while it may have tunnels.

use crate::site::{PROTOCOLS, Site, Stream};
use ikada_kds::Protocol;
use ikada_model::{Key, Kind};
use ikada_world::{Capabilities, Capability, Expect, Op, World, secrets};
use ikada_zone_state::sync::view::ZoneView;
use serde_json::{Value, json};

const TIME: &str = "2027-01-01T00:00:00Z";

fn only_key() -> Value {
    json!({"key": "a".repeat(64)})
}

fn closed_ingress(port: u16) -> Value {
    json!({
        "type": "ZoneIngress",
        "name": "in",
        "networking": {"address": "10.0.0.1", "port": 10001, "closed": true},
        "availableServices": [{"mesh": "default", "tags": {"kuma.io/service": "db"}}],
        "tunnel": {"key": "a".repeat(64), "ports": {"other": port}, "tokenId": "of-ingress"},
    })
}

fn revocations(ids: &str) -> Value {
    let mut list = secrets::spec(ids.as_bytes()).parsed();
    list["type"] = "GlobalSecret".into();
    list["name"] = "zone-token-revocations".into();
    list
}

/// The insight of a zone that has connected with these tokens, the newest last.
fn zone_insight(token_ids: &[&str], is_online: bool) -> Value {
    let mut stream = json!({"connectTime": TIME, "authTokenProvided": true});
    if !is_online {
        stream["disconnectTime"] = TIME.into();
    }
    json!({
        "type": "ZoneInsight",
        "name": "site",
        "subscriptions": [stream],
        "sync": {"tokenIds": token_ids},
    })
}

fn without_tunnels() -> Capabilities {
    let is_of_ingress =
        |it: &Capability| matches!(it, Capability::Field(field) if field.kind == Kind::ZoneIngress);
    Capabilities::default().without(Capability::all().filter(is_of_ingress))
}

/// The spec of the only ingress, or null.
fn ingress_in(world: &World) -> Value {
    let ingress = world.list(Kind::ZoneIngress).next();
    ingress.map(|it| it.spec.parsed()).unwrap_or_default()
}

/// A closed site and a cloud, whose stream from the global stays open.
struct Deployment {
    site: Site,
    global: Site,
    cloud: Site,
    to_cloud: Stream,
}

impl Deployment {
    fn new() -> Deployment {
        let mut global = Site::global();
        let mut cloud = Site::new("cloud");
        let to_cloud = Stream::open(Protocol::Ikada, &mut global, &mut cloud);
        let mut deployment = Deployment {
            site: Site::new("site"),
            global,
            cloud,
            to_cloud,
        };

        deployment.put_in_site(closed_ingress(23000));
        assert_eq!(deployment.in_cloud()["tunnel"], only_key());
        deployment
    }

    fn sync_site(&mut self) {
        Stream::open(Protocol::Ikada, &mut self.site, &mut self.global);
    }

    fn put_in_site(&mut self, resource: Value) {
        self.site.put([resource]);
        self.sync_site();
    }

    fn in_cloud(&mut self) -> Value {
        let settled = self.to_cloud.settle(&mut self.global, &mut self.cloud);
        settled.unwrap();
        ingress_in(&self.cloud.world)
    }

    fn tunnel_after(&mut self, on_global: Value) -> Value {
        self.global.put([on_global]);
        self.in_cloud()["tunnel"].take()
    }
}

fn delete(kind: Kind, name: &str) -> Vec<Op> {
    vec![Op::Delete {
        key: Key::new(kind, "", name),
        expect: Expect::Exists,
    }]
}

#[test]
fn the_ports_of_an_ingress_reach_the_global_and_no_other_zone() {
    let mut d = Deployment::new();
    let revision = |d: &Deployment| {
        let copy = d.cloud.world.list(Kind::ZoneIngress).next();
        copy.unwrap().version
    };
    let before = revision(&d);

    d.put_in_site(closed_ingress(23001));

    let copy = d.in_cloud();
    assert_eq!(copy["tunnel"], only_key());
    assert_eq!(copy["networking"]["closed"], true);
    assert_eq!(copy["availableServices"][0]["mesh"], "default");
    assert_eq!(revision(&d), before);

    let view = ZoneView::of(&d.global.world, d.global.world.iter(), "site", &[]);
    assert_eq!(ingress_in(&view.world)["tunnel"]["ports"]["other"], 23001);
}

#[test]
fn a_zone_cannot_publish_a_key_for_another() {
    let mut d = Deployment::new();
    let mut forged = closed_ingress(23000);
    forged["zone"] = "bank".into();
    forged["labels"] = json!({"kuma.io/zone": "bank"});

    d.put_in_site(forged);

    assert_eq!(d.in_cloud()["zone"], "site");
    let copies = d.cloud.world.list(Kind::ZoneIngress);
    assert_eq!(Vec::from_iter(copies.map(|it| it.zone())), ["site"]);
}

#[test]
fn a_key_goes_with_its_ingress() {
    let mut d = Deployment::new();

    assert!(d.site.apply(delete(Kind::ZoneIngress, "in")));
    d.sync_site();

    assert_eq!(d.in_cloud(), Value::Null);
}

#[test]
fn a_key_goes_with_a_disabled_or_deleted_zone() {
    let mut d = Deployment::new();
    let zone = |is_enabled: bool| json!({"type": "Zone", "name": "site", "enabled": is_enabled});

    assert_eq!(d.tunnel_after(zone(false)), Value::Null);
    assert_eq!(d.tunnel_after(zone(true)), only_key());

    assert!(d.global.apply(delete(Kind::Zone, "site")));
    assert_eq!(d.in_cloud(), Value::Null);
}

#[test]
fn the_global_withdraws_the_key_of_a_revoked_ingress_without_its_zone() {
    let mut d = Deployment::new();

    assert_eq!(d.tunnel_after(revocations("another")), only_key());
    assert_eq!(d.tunnel_after(revocations("of-ingress")), Value::Null);
}

#[test]
fn a_zone_has_no_keys_from_its_revocation_until_it_connects_with_another_token() {
    let mut d = Deployment::new();
    d.global.put([zone_insight(&["old"], true)]);
    d.global.put([revocations("old")]);
    d.in_cloud();

    assert_eq!(d.tunnel_after(zone_insight(&["old"], false)), Value::Null);

    for is_online in [true, false] {
        let insight = zone_insight(&["old", "new"], is_online);
        assert_eq!(d.tunnel_after(insight), only_key());
    }
}

#[test]
fn a_zone_that_was_away_during_a_revocation_loses_the_key() {
    let mut d = Deployment::new();
    d.global.put([revocations("of-ingress")]);
    d.global.restart();

    Stream::open(Protocol::Ikada, &mut d.global, &mut d.cloud);

    assert_eq!(ingress_in(&d.cloud.world)["tunnel"], Value::Null);
}

#[test]
fn a_zone_without_tunnels_gets_an_ingress_without_an_address() {
    for protocol in PROTOCOLS {
        let mut d = Deployment::new();
        let mut old = Site::new("old");
        old.capabilities = without_tunnels();

        let stream = Stream::open(protocol, &mut d.global, &mut old);

        let copy = ingress_in(&old.world);
        let networking = json!({"address": "10.0.0.1", "port": 10001});
        assert_eq!(copy["networking"], networking);
        assert_eq!(copy["tunnel"], Value::Null);
        assert_eq!(stream.sender.progress().adapted.0, 0);
        assert_eq!(stream.receiver.report().refused_count, 0);
    }
}

#[test]
fn a_global_without_tunnels_is_named_only_for_a_closed_ingress() {
    for protocol in PROTOCOLS {
        let notes = |ingress: Value| {
            let mut global = Site::global();
            global.capabilities = without_tunnels();
            let mut site = Site::new("site");
            site.put([ingress]);
            let stream = Stream::open(protocol, &mut site, &mut global);
            stream.sender.progress().adapted.1.concat()
        };
        let ordinary = json!({"type": "ZoneIngress", "name": "in", "networking": {"port": 1}});

        assert_eq!(notes(ordinary), "");
        assert!(notes(closed_ingress(23000)).contains("no other zone can reach this ingress"));
    }
}

#[test]
fn a_report_reaches_the_global_only_in_ikadas_protocol() {
    let link = json!({"zone": "cloud", "key": "b".repeat(64), "state": "up", "since": TIME});
    let report = json!({"key": "a".repeat(64), "links": [link]});
    let synced = |protocol| {
        let insight = json!({"type": "ZoneIngressInsight", "name": "in", "tunnels": report});
        let mut global = Site::global();
        let mut site = Site::new("site");
        site.put([closed_ingress(23000), insight]);
        Stream::open(protocol, &mut site, &mut global);

        let copy = global.world.list(Kind::ZoneIngressInsight).next().unwrap();
        copy.spec.value()["tunnels"].clone()
    };

    assert_eq!(synced(Protocol::Ikada), report);
    assert_eq!(synced(Protocol::Kuma), Value::Null);
}
