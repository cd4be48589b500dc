use super::*;
use crate::{Command, EntryMeta, Expect};
use ikada_model::{Json, Labels, Timestamp};
use serde_json::{Value, json};

fn put(kind: Kind, name: &str, spec: &Value) -> Op {
    let key = Key::new(kind, "m", name);
    Op::Put(Put::new(key, Labels::new(), Json::from_value(spec)))
}

fn secret(name: &str, bytes: usize) -> Op {
    put(Kind::Secret, name, &json!({"data": "A".repeat(bytes)}))
}

fn permission(name: &str, action: &str, clients: usize) -> Op {
    let id = "spiffe://default.east.mesh.local/workload/client";
    let clients = vec![json!({"spiffeID": {"type": "Exact", "value": id}}); clients];
    let spec = json!({"rules": [{"default": {action: clients}}]});
    put(Kind::MeshTrafficPermission, name, &spec)
}

fn delete(op: &Op) -> Op {
    Op::Delete {
        key: op.key().clone(),
        expect: Expect::Any,
    }
}

struct TestStore {
    world: World,
    quota: Quota,
}

impl TestStore {
    fn with(ops: Vec<Op>, limit: u64) -> TestStore {
        let mut store = TestStore {
            world: World::empty(),
            quota: Quota::unlimited(),
        };
        assert!(store.write(ops));
        store.quota.set_limit(Some(limit));
        store
    }

    fn write(&mut self, ops: Vec<Op>) -> bool {
        let Ok(_permit) = self.quota.admit(&self.world, &ops) else {
            return false;
        };
        let entry = EntryMeta {
            index: self.world.index() + 1,
            time: Timestamp::ZERO,
        };
        let id = u128::from(entry.index).to_be_bytes();
        self.world.advance(entry, &Command { id, ops }).1.unwrap();
        true
    }
}

#[test]
fn a_store_far_above_its_quota_takes_all_but_more_data() {
    let large = secret("large", 3 << 20);
    let stored = vec![large.clone(), secret("a", 100), permission("p", "allow", 1)];
    let mut store = TestStore::with(stored, 100_000);

    assert!(!store.write(vec![secret("b", 1)]));
    assert!(!store.write(vec![secret("a", 101)]));
    assert!(!store.write(vec![permission("q", "allow", 1)]));
    assert!(!store.write(vec![permission("q", "deny", 0)]));
    assert!(!store.write(vec![permission("q", "deny", 1), secret("b", 1)]));

    assert!(store.write(vec![secret("a", 100)]));
    assert!(store.write(vec![secret("a", 50)]));
    assert!(store.write(vec![delete(&secret("a", 0)), secret("renamed", 50)]));
    assert!(store.write(vec![permission("q", "deny", 1)]));
    assert!(store.write(vec![permission("p", "allow", 2)]));
    assert!(store.write(vec![secret("dataplane-token-revocations-m", 40)]));
    assert!(store.write(vec![secret("dataplane-token-signing-key-m-2", 2000)]));
    assert!(store.write(vec![put(Kind::Config, "session", &json!({}))]));

    assert!(store.write(vec![delete(&large)]));
    assert!(store.write(vec![secret("b", 1)]));
}

#[test]
fn the_reserve_is_bounded_and_large_writes_leave_half_of_it() {
    let mut store = TestStore::with(vec![secret("a", 100)], 1);
    let mut fill = |clients: usize| {
        let denials = (0..100).map(|n| permission(&format!("d{clients}-{n}"), "deny", clients));
        denials
            .take_while(|op| store.write(vec![op.clone()]))
            .count()
    };

    assert_eq!(fill(500), 3);
    assert!((5..15).contains(&fill(100)));

    assert!(store.world.size.protective <= MIN_RESERVE_BYTES);
    assert!(store.write(vec![delete(&permission("d500-0", "deny", 0))]));
    assert!(store.write(vec![permission("next", "deny", 100)]));
}

#[test]
fn a_flood_of_new_permissions_leaves_room_for_stricter_writes() {
    let mut store = TestStore::with(vec![permission("p", "allow", 1)], 1);
    let items = ["Deny", "Allow"].map(|action| json!({"default": {"action": action}}));
    let spec = json!({"from": items});

    let mut mixed = (0..2000).map(|n| put(Kind::MeshTrafficPermission, &format!("m{n}"), &spec));
    assert!(mixed.any(|op| !store.write(vec![op])));
    assert!(store.write(vec![permission("d", "deny", 9)]));

    let mut denials = (0..2000).map(|n| permission(&format!("d{n}"), "deny", 1));
    assert!(denials.any(|op| !store.write(vec![op])));
    assert!(store.write(vec![permission("p", "deny", 9)]));
    assert!(store.write(vec![secret("dataplane-token-revocations-m", 9000)]));
}

#[test]
fn a_stored_secret_may_grow_a_little_at_the_quota() {
    let mut store = TestStore::with(vec![secret("certificate", 2000)], 1);

    assert!(store.write(vec![secret("certificate", 2100)]));
    assert!(!store.write(vec![secret("certificate", 20_000)]));
}

#[test]
fn concurrent_writes_do_not_take_the_same_bytes() {
    let TestStore { world, quota } = TestStore::with(Vec::new(), 30_000);

    let first = quota.admit(&world, &[secret("a", 10_000)]).unwrap();
    assert!(quota.check(&world, &[secret("b", 10_000)]).is_err());

    drop(first);
    assert!(quota.check(&world, &[secret("b", 10_000)]).is_ok());
}

#[test]
fn a_repeated_deletion_frees_its_bytes_once() {
    let stored = secret("a", 10_000);
    let mut store = TestStore::with(vec![stored.clone()], 1);

    assert!(!store.write(vec![delete(&stored), delete(&stored), secret("b", 15_000)]));
}

#[test]
fn the_size_follows_writes_and_is_the_same_after_a_restart() {
    let mut store = TestStore::with(vec![secret("a", 9), permission("p", "allow", 3)], 1 << 20);
    assert!(store.write(vec![delete(&secret("a", 0)), permission("p", "allow", 20)]));

    let mut restored = World::empty();
    for record in store.world.resource_records() {
        restored.restore_resource(&record).unwrap();
    }

    assert_eq!(restored.size(), store.world.size());
    // A heap profile shows 28 KB for a permission with 20 clients.
    assert!((25_000..31_000).contains(&restored.size()));
}
