//! No release of Kuma reads what it is sent as more open than it was written.

mod openings;
mod recorded;
mod schema;
mod stock;

use crate::site::Site;
use ikada_kds::{Direction, Item, Protocol, kuma::codec};
use ikada_model::{
    Json, JsonExt, Key, Kind, Labels, Resource, decode, release::Release, rest, yaml,
};
use ikada_zone_state::sync::{
    export::{Exporter, FEATURES},
    forms::{self, MeshFacts},
    reader::Reader,
    view::ZoneView,
};
use serde_json::{Value, json};
use stock::{Subscriber, node, node_without_optional_target};

/// A mesh that every release reads alike. It allows `web` and `crawler`, but not `guest`.
const BASE: &str = "
{type: Mesh, name: default, meshServices: {mode: Exclusive}}
---
type: MeshIdentity
name: all
spec:
  selector: {dataplane: {matchLabels: {}}}
  provider: {type: Bundled, bundled: {autogenerate: {enabled: true}}}
---
type: MeshTrafficPermission
name: base
spec:
  targetRef: {kind: Mesh}
  rules:
  - default:
      allow:
      - spiffeID: {type: Exact, value: 'spiffe://shop/web'}
      - spiffeID: {type: Exact, value: 'spiffe://shop/crawler'}
";

fn examples() -> Vec<Value> {
    let mut all = yaml::parse_documents(include_str!("examples.yaml")).unwrap();
    all.retain(Value::is_object);
    all
}

fn peer(example: &Value) -> Release {
    Release::known(example["peer"].text()).unwrap()
}

fn site_with(example: &Value) -> Site {
    let mut site = if example["toGlobal"].is_true() {
        Site::new("east")
    } else {
        Site::global()
    };
    site.put(yaml::parse_documents(BASE).unwrap());
    site.put(example["resources"].items().to_vec());
    site
}

fn plain(resource: &Resource) -> Value {
    json!({
        "type": resource.kind().name(),
        "name": resource.name(),
        "labels": Labels::clone(&resource.labels),
        "spec": resource.spec.value(),
    })
}

fn written(site: &Site) -> Vec<Value> {
    site.world.iter().map(|(_, it)| plain(it)).collect()
}

/// The peer stores all that it is sent. It drops fields only of Meshes and Dataplanes.
fn assert_readable(release: Release, sent: &[Value]) {
    for resource in sent {
        let stored = schema::stored(release, resource)
            .unwrap_or_else(|| panic!("{release} rejects {resource}"));
        let kind = Kind::by_name(resource["type"].text()).unwrap();
        if !matches!(kind, Kind::Mesh | Kind::Dataplane) {
            assert_eq!(stored, *resource, "{release}");
        }
        if kind.is_target_ref_policy() {
            let violations =
                decode::validate(kind, "default", "p", &Labels::new(), &resource["spec"]);
            assert!(violations.is_empty(), "{resource}: {violations:?}");
        }
    }
}

fn assert_no_more_open(release: Release, global: &Site, sent: &[Value]) {
    let written = written(global);
    let opened = &openings::as_read_by(release, sent) - &openings::as_written(&written);
    assert!(
        opened.is_empty(),
        "{release}: {opened:?}\nwritten: {}\nsent: {}",
        json!(written),
        json!(sent)
    );
}

/// Checks an example against a peer that subscribes with this `node`.
fn check(example: &Value, node: &Value) {
    let release = peer(example);
    let mut site = site_with(example);
    let mut subscriber = Subscriber::new(&site, node, Kind::all());
    let sent = subscriber.sync(&mut site);
    let notes = subscriber.notes();
    let text = Json::from_value(&json!(sent)).text().to_owned();
    assert_readable(release, &sent);
    assert!(text.contains(example["sent"].text()), "{example}: {text}");
    assert!(notes.contains(example["told"].text()), "{example}: {notes}");
    assert_eq!(
        notes.is_empty(),
        example["told"].is_null(),
        "{example}: {notes}"
    );
    if example["toGlobal"].is_true() {
        return;
    }
    assert_no_more_open(release, &site, &sent);
    let meant = openings::as_written(&written(&site));
    if notes.is_empty() {
        assert_eq!(openings::as_read_by(release, &sent), meant, "{example}");
    }
    // This shows that the model can see the hole.
    let untranslated = openings::as_read_by(release, &written(&site));
    assert_eq!(
        !untranslated.is_subset(&meant),
        example["opens"].is_true(),
        "{example}"
    );
}

#[test]
fn every_form_has_an_example_that_uses_it() {
    let examples = examples();
    for form in forms::ALL {
        let uses_it = |example: &Value| {
            let site = site_with(example);
            let reader = Reader::silent(example["peer"].text(), &FEATURES, "").unwrap();
            let inputs = MeshFacts::inputs(&Exporter::of_global(&[]), &site.world, "default", None);
            let facts = MeshFacts::of(&reader, &inputs);
            example["resources"]
                .items()
                .iter()
                .any(|it| form.is_used_by(&reader, &facts, &item(it)))
        };
        let own = Vec::from_iter(examples.iter().filter(|it| it["form"] == form.name));
        assert!(
            !own.is_empty() && own.into_iter().all(uses_it),
            "{}",
            form.name
        );
    }
}

#[test]
fn a_peer_reads_each_example_alike_or_more_strictly() {
    for example in examples() {
        check(&example, &node(peer(&example)));
    }
}

#[test]
fn no_release_opens_a_mesh_that_changes_from_example_to_example() {
    let mut examples = examples();
    examples.retain(|example| !example["toGlobal"].is_true());
    for release in Release::SYNCED {
        for (index, first) in examples.iter().enumerate() {
            let mut global = site_with(first);
            let node = node(release);
            let mut subscriber = Subscriber::new(&global, &node, Kind::all());
            let mut sent = subscriber.sync(&mut global);
            for step in [7, 19, 31] {
                assert_no_more_open(release, &global, &sent);
                let next = &examples[(index + step) % examples.len()];
                global.put(next["resources"].items().to_vec());
                sent = subscriber.sync(&mut global);
            }
            assert_no_more_open(release, &global, &sent);
            assert_readable(release, &sent);

            // The view translates everything at once.
            let streams = json!([{"version": node["metadata"]["version"]}]);
            global.put([json!({"type": "ZoneInsight", "name": "east", "subscriptions": streams})]);
            let view = ZoneView::of(&global.world, global.world.iter(), "east", &[]);
            assert_eq!(view.world.len(), sent.len());
            for (_, viewed) in view
                .world
                .iter()
                .filter(|(_, it)| it.kind().is_target_ref_policy())
            {
                assert!(
                    sent.contains(&plain(viewed)),
                    "{release}: {}",
                    plain(viewed)
                );
            }
        }
    }
}

#[test]
fn proxies_are_closed_before_they_lose_their_identity() {
    let example = examples()
        .into_iter()
        .find(|it| it["form"] == "the identity provider Extension")
        .unwrap();
    let mut global = site_with(&Value::Null);
    let mut subscriber = Subscriber::new(&global, &node(Release::V2_13), Kind::all());
    let open = subscriber.sync(&mut global);
    subscriber.answered.clear();
    global.put(example["resources"].items().to_vec());
    subscriber.slow = Some(Kind::MeshProxyPatch);
    subscriber.sync(&mut global);
    assert_eq!(subscriber.answered, [Kind::MeshProxyPatch]);
    let closed = subscriber.sync(&mut global);
    assert_no_more_open(Release::V2_13, &global, &closed);
    assert_eq!(
        subscriber.answered,
        [Kind::MeshProxyPatch, Kind::MeshIdentity]
    );
    global.put([yaml::parse_documents(BASE).unwrap().remove(1)]);
    subscriber.slow = Some(Kind::MeshIdentity);
    subscriber.sync(&mut global);
    assert_eq!(subscriber.answered[2..], [Kind::MeshIdentity]);
    assert_eq!(subscriber.sync(&mut global), open);
    assert_eq!(
        subscriber.answered[2..],
        [Kind::MeshIdentity, Kind::MeshProxyPatch]
    );
}

#[test]
fn a_zone_of_an_unknown_version_gets_every_denial() {
    for (version, release) in [("2.15.0", Release::V2_14), ("2.8.0", Release::V2_13)] {
        let node = node_without_optional_target(version);
        let mut global = site_with(&examples()[0]);
        let mut subscriber = Subscriber::new(&global, &node, Kind::all());
        let sent = subscriber.sync(&mut global);
        assert_eq!(subscriber.release(), release);
        assert_no_more_open(release, &global, &sent);
        let lacks_target =
            |it: &Value| it["spec"]["rules"].is_array() && it["spec"]["targetRef"].is_null();
        assert!(!sent.iter().any(lacks_target));
    }
}

#[test]
fn a_zone_or_a_global_of_kuma_3_is_refused_and_sent_nothing() {
    for (mut site, direction, peer) in [
        (site_with(&Value::Null), Direction::ToZone, "zone"),
        (Site::new("east"), Direction::ToGlobal, "global"),
    ] {
        for version in ["3.0.0", "4.1.0", "0.0.0-preview.v348b6528bc"] {
            let node = node_without_optional_target(version);
            let request = json!({"node": node, "typeUrl": "MeshTrafficPermission"});
            let request = codec::encode_request(&request).unwrap();
            let mut sender = Protocol::Kuma.sender(site.end(direction, "east"));

            let why = sender.receive(request, &site.world).unwrap_err().0;

            let expected = format!("the {peer} runs Kuma {version}: Ikada does not sync with");
            assert!(why.starts_with(&expected), "{why}");
            assert_eq!(sender.poll(site.snapshot()), None);
        }
    }
}

#[test]
fn a_zone_stores_nothing_until_the_release_of_its_global_is_known() {
    let mesh = item(&json!({"type": "Mesh", "name": "shop"}));
    let secret = item(&json!({"type": "GlobalSecret", "name": "key", "data": "a2V5"}));

    let zone = stock::zone_under(&[mesh, secret]);

    assert_eq!(zone.names(Kind::Mesh), ["shop"]);
    assert_eq!(zone.names(Kind::GlobalSecret).len(), 1);
}

fn item(resource: &Value) -> Item {
    let resource = rest::from_value_verbatim(resource).unwrap();
    Item {
        key: Key::clone(&resource.key),
        labels: Labels::clone(&resource.labels),
        spec: resource.spec.clone(),
        status: None,
    }
}
