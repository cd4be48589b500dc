//! A global knows of the machines that are away in its zones.

use crate::site::{PROTOCOLS, Site, Stream, dataplane, delete};
use ikada_ca::rotation::{ClusterKeys, KEY_RECEIPT, KeyReceipt, NodeProgress};
use ikada_model::{Json, Key, Kind, Labels, Mode, Timestamp};
use ikada_world::{Op, Put, secrets};
use serde_json::json;

const SIGNING_KEY: &str = "dataplane-token-signing-key-default-1";

fn put(kind: Kind, mesh: &str, name: &str, spec: Json) -> Op {
    Op::Put(Put::new(Key::new(kind, mesh, name), Labels::new(), spec))
}

fn register(zone: &mut Site, name: &str, never_returns: bool) {
    let receipt = KeyReceipt {
        signed_by: Some(SIGNING_KEY.to_owned()),
        token_expiry: Some(Timestamp(i64::MAX)),
        renews: true,
        follows_ca: true,
        never_returns,
        ..KeyReceipt::default()
    };
    let insight = json!({"metadata": {KEY_RECEIPT: receipt}});
    zone.put([dataplane(name, 80)]);
    zone.apply(vec![put(
        Kind::DataplaneInsight,
        "default",
        name,
        insight.into(),
    )]);
}

fn awaited(global: &Site) -> Option<String> {
    let keys = ClusterKeys {
        world: &global.world,
        mode: Mode::Global,
        nodes: NodeProgress::default(),
        now: ikada_model::now(),
    };
    let mut sentences = keys.status().absent.into_iter();
    let awaited = sentences.find(|it| it.starts_with("Away, and awaited"))?;
    awaited.rsplit(": ").next().map(str::to_owned)
}

#[test]
fn a_deregistered_proxy_is_awaited_until_it_returns_unless_it_has_left() {
    for protocol in PROTOCOLS {
        let mut global = Site::global();
        global.apply(vec![
            put(Kind::Mesh, "", "default", json!({}).into()),
            put(Kind::Secret, "default", SIGNING_KEY, secrets::spec(b"key")),
        ]);
        let mut east = Site::new("east");
        register(&mut east, "rebooting", false);
        register(&mut east, "leaving", true);
        let mut up = Stream::open(protocol, &mut east, &mut global);
        assert_eq!(awaited(&global), None);

        for name in ["rebooting", "leaving"] {
            let kinds = [Kind::Dataplane, Kind::DataplaneInsight];
            east.apply(kinds.map(|kind| delete(kind, name)).into());
        }
        up.settle(&mut east, &mut global).unwrap();
        assert_eq!(awaited(&global).as_deref(), Some("east/rebooting"));

        register(&mut east, "rebooting", false);
        up.settle(&mut east, &mut global).unwrap();
        assert_eq!(awaited(&global), None);
    }
}
