mod absent;

use super::*;
use crate::{
    rotation::{KEY_RECEIPT, KeyReceipt, KeyVersions},
    zone_proxy_key,
};
use ikada_model::labels;
use ikada_world::{Command, EntryMeta};
use ikada_zone_state::global_nodes::{self, ZoneReport};
use serde_json::Value;

const NOW: Timestamp = Timestamp(1_700_000_000_000_000_000);
const STANDALONE: Mode = Mode::Zone { federated: false };
const OLD_KEY: &str = "dataplane-token-signing-key-m-1";
const NEW_KEY: &str = "dataplane-token-signing-key-m-2";
const JOIN_TOKEN: &str = "ikada-cluster-token-1";

/// A cluster with one mesh, whose nodes follow every step at once.
struct Cluster {
    world: World,
    mode: Mode,
    nodes: NodeProgress,
    now: Timestamp,
    /// What the latest step has said of those whom it skipped.
    left_behind: Vec<String>,
}

impl Cluster {
    /// Its old signing keys are never read, so they are any text.
    fn new(mode: Mode) -> Cluster {
        let mut cluster = Cluster {
            world: World::empty(),
            mode,
            nodes: NodeProgress {
                serves_own_ca: true,
                ..NodeProgress::default()
            },
            now: NOW,
            left_behind: Vec::new(),
        };
        cluster.put(Kind::Mesh, "", "m", json!({}));
        cluster.put(Kind::Secret, "m", OLD_KEY, secrets::spec(b"old").parsed());
        for role in [NodeCaRole::Peers, NodeCaRole::Servers] {
            let ca = NodeCa::new(ikada_pki::server_ca("old", NOW.system_time()).unwrap());
            cluster.apply(vec![ca.write(&cluster.world, role)]);
        }
        cluster
    }

    fn apply(&mut self, ops: Vec<Op>) {
        let index = self.world.index() + 1;
        let id = u128::from(index).to_le_bytes();
        let entry = EntryMeta {
            index,
            time: self.now,
        };
        self.world.advance(entry, &Command { id, ops }).1.unwrap();
    }

    fn put(&mut self, kind: Kind, mesh: &str, name: &str, spec: Value) {
        let put = Put::new(Key::new(kind, mesh, name), Labels::new(), spec.into());
        self.apply(vec![Op::Put(put)]);
    }

    fn report(&mut self, name: &str, receipt: KeyReceipt) {
        let insight = json!({
            "subscriptions": [{"connectTime": NOW.to_string()}],
            "metadata": {KEY_RECEIPT: receipt},
        });
        self.put(Kind::Dataplane, "m", name, json!({}));
        self.put(Kind::DataplaneInsight, "m", name, insight);
    }

    /// The proxy `web` has saved the present server CAs, and has a token of this key.
    fn acknowledge(&mut self, key: &str) {
        let receipt = KeyReceipt {
            signed_by: Some(key.to_owned()),
            renews: true,
            follows_ca: true,
            server_cas: Some(self.ca(NodeCaRole::Servers).for_clients().id()),
            ..KeyReceipt::default()
        };
        self.report("web", receipt);
    }

    fn keys(&self) -> ClusterKeys<'_> {
        ClusterKeys {
            world: &self.world,
            mode: self.mode,
            nodes: self.nodes.clone(),
            now: self.now,
        }
    }

    fn ca(&self, role: NodeCaRole) -> NodeCa {
        NodeCa::read(&self.world, role).unwrap()
    }

    fn has_secret(&self, name: &str) -> bool {
        self.world.find(Kind::Secret, "m", name).is_some()
    }

    async fn ask(&mut self, request: &RotationRequest) -> Result<(), String> {
        let planned = self.keys().step(request).await;
        let planned = planned.map_err(|obstacle| obstacle.to_string())?;
        if !planned.ops.is_empty() {
            self.apply(planned.ops);
        }
        self.left_behind = planned.left_behind;
        Ok(())
    }

    async fn step(&mut self, step: Step, skip: Option<Skip>) -> Result<(), String> {
        self.ask(&RotationRequest::of(step, skip)).await
    }

    /// The request of a command that has just read the status.
    fn due_request(&self) -> RotationRequest {
        let status = self.keys().status();
        let due = status.rotation.map_or(Step::Start, |it| it.next_step);
        RotationRequest {
            position: status.position,
            ..RotationRequest::of(due, None)
        }
    }

    /// Takes the steps that are due, until one fails or the rotation has ended.
    async fn rotate_without(&mut self, skip: Option<Skip>, names: &[&str]) -> Result<(), String> {
        loop {
            let request = RotationRequest {
                skip,
                skip_names: names.iter().map(|name| (*name).to_owned()).collect(),
                ..self.due_request()
            };
            self.ask(&request).await?;
            if ClusterRotation::read(&self.world).is_none() {
                return Ok(());
            }
        }
    }

    async fn rotate(&mut self, skip: Option<Skip>) -> Result<(), String> {
        self.rotate_without(skip, &[]).await
    }
}

#[tokio::test]
async fn no_secret_of_the_cluster_is_left_after_a_rotation() {
    let mut cluster = Cluster::new(STANDALONE);
    let stolen = secrets::spec(b"stolen").parsed();
    for name in [
        "user-token-signing-key",
        "user-token-signing-key-7",
        "zone-token-signing-key-1",
        ADMIN_USER_TOKEN,
        ENVOY_ADMIN_CA,
    ] {
        cluster.put(Kind::GlobalSecret, "", name, stolen.clone());
    }
    for key in [version_key::key(), zone_proxy_key::key(1)] {
        cluster.put(Kind::Config, "", &key.name, stolen.clone());
    }
    cluster.put(Kind::Config, "", JOIN_TOKEN, stolen.clone());
    let old_cas = [NodeCaRole::Peers, NodeCaRole::Servers].map(|role| (role, cluster.ca(role)));
    let doomed = cluster.keys().status().deletes;

    cluster.rotate(None).await.unwrap();

    assert_eq!(
        doomed,
        [
            "GlobalSecret user-token-signing-key",
            "GlobalSecret user-token-signing-key-7",
            "GlobalSecret zone-token-signing-key-1",
            "Secret dataplane-token-signing-key-m-1",
        ]
    );
    let kinds = [Kind::Secret, Kind::GlobalSecret, Kind::Config];
    for resource in kinds.into_iter().flat_map(|kind| cluster.world.list(kind)) {
        assert_ne!(resource.spec.parsed(), stolen, "{}", resource.key);
    }
    for (kind, name) in [
        (Kind::GlobalSecret, "user-token-signing-key-8"),
        (Kind::GlobalSecret, "zone-token-signing-key-2"),
        (Kind::Config, "ikada-cluster-enrollment-key-2"),
    ] {
        assert!(cluster.world.find(kind, "", name).is_some(), "{name}");
    }
    assert!(!cluster.has_secret(OLD_KEY));
    assert!(cluster.has_secret(NEW_KEY));
    for (role, old) in old_cas {
        let new = cluster.ca(role);
        assert_ne!(new.key, old.key);
        assert_eq!(new.idle(), None);
        assert_eq!(new.withdrawn, [old.cert.as_str()]);
        assert_eq!(new.first, Some(old.cert));
    }
}

#[tokio::test]
async fn a_proxy_is_awaited_for_the_new_ca_for_its_token_and_for_the_end_of_the_old_ca() {
    let mut cluster = Cluster::new(STANDALONE);
    cluster.acknowledge(OLD_KEY);
    let old = cluster.ca(NodeCaRole::Servers).cert;
    let waits = Err("the last step is not acknowledged by 1 connected (web)".to_owned());

    assert_eq!(cluster.rotate(None).await, waits);
    assert_eq!(cluster.ca(NodeCaRole::Servers).cert, old);
    assert!(!cluster.has_secret(NEW_KEY));

    cluster.acknowledge(NEW_KEY);
    assert_eq!(cluster.rotate(Some(Skip::Offline)).await, waits);
    assert_ne!(cluster.ca(NodeCaRole::Servers).cert, old);

    cluster.acknowledge(OLD_KEY);
    assert_eq!(cluster.rotate(None).await, waits);
    assert!(cluster.has_secret(OLD_KEY));

    cluster.acknowledge(NEW_KEY);
    cluster.rotate(None).await.unwrap();
    assert!(!cluster.has_secret(OLD_KEY));
}

#[tokio::test]
async fn no_flag_changes_the_peer_ca_without_every_node() {
    let mut cluster = Cluster::new(STANDALONE);
    cluster.nodes.silent = vec!["node cp-3".to_owned()];

    let error = cluster.rotate(Some(Skip::All)).await.unwrap_err();

    assert!(error.starts_with("no answer from node cp-3"), "{error}");
    assert_eq!(cluster.ca(NodeCaRole::Peers).idle(), None);
}

#[tokio::test]
async fn with_force_an_old_and_a_new_signing_key_are_never_valid_together() {
    let mut cluster = Cluster::new(STANDALONE);
    cluster.acknowledge(OLD_KEY);

    while !cluster.has_secret(NEW_KEY) {
        let due = ClusterRotation::read(&cluster.world).map_or(Step::Start, |it| it.next_step);
        cluster.step(due, Some(Skip::All)).await.unwrap();
    }

    assert!(!cluster.has_secret(OLD_KEY));
}

#[tokio::test]
async fn an_abort_withdraws_a_ca_that_has_not_issued_and_no_other() {
    let mut cluster = Cluster::new(STANDALONE);
    let old = cluster.ca(NodeCaRole::Peers).cert;
    for step in [Step::Start, Step::Start, Step::Abort] {
        cluster.step(step, None).await.unwrap();
    }
    assert_eq!(cluster.ca(NodeCaRole::Peers).cert, old);
    assert_eq!(cluster.ca(NodeCaRole::Peers).idle(), None);

    for step in [Step::Start, Step::Start, Step::Switch] {
        cluster.step(step, None).await.unwrap();
    }
    for step in [Step::Abort, Step::Start, Step::Switch] {
        assert!(cluster.step(step, None).await.is_err(), "{step:?}");
    }
}

#[tokio::test]
async fn a_waiting_command_does_not_begin_an_aborted_rotation_again() {
    let mut cluster = Cluster::new(STANDALONE);
    let first = cluster.due_request();
    cluster.ask(&first).await.unwrap();
    let waiting = cluster.due_request();

    cluster.step(Step::Abort, None).await.unwrap();

    for request in [&first, &waiting] {
        let error = cluster.ask(request).await.unwrap_err();
        assert!(error.starts_with("the rotation was aborted"), "{error}");
    }
    assert!(ClusterRotation::read(&cluster.world).is_none());

    cluster.step(Step::Start, None).await.unwrap();
    assert!(cluster.ask(&waiting).await.is_err());
}

#[tokio::test]
async fn of_two_commands_that_begin_together_the_second_stops() {
    let mut cluster = Cluster::new(STANDALONE);
    let [first, second] = [(); 2].map(|()| cluster.due_request());

    cluster.ask(&first).await.unwrap();
    let error = cluster.ask(&second).await.unwrap_err();

    assert!(error.starts_with("another command has begun"), "{error}");
}

#[tokio::test]
async fn each_step_changes_the_key_versions_and_its_repetition_changes_nothing() {
    let mut cluster = Cluster::new(STANDALONE);
    assert_eq!(KeyVersions::of(&cluster.world), KeyVersions::default());

    loop {
        let request = cluster.due_request();
        cluster.ask(&request).await.unwrap();
        let index = cluster.world.index();
        assert_eq!(KeyVersions::of(&cluster.world).newest, index);

        cluster.ask(&request).await.unwrap();

        assert_eq!(cluster.world.index(), index);
        if ClusterRotation::read(&cluster.world).is_none() {
            break;
        }
    }
}

#[tokio::test]
async fn the_receipt_of_a_pod_counts_only_if_it_saves_the_ca_outside_its_state_directory() {
    let mut cluster = Cluster::new(STANDALONE);
    let report = |cluster: &mut Cluster, has_ca_dir| {
        let receipt = KeyReceipt {
            follows_ca: true,
            has_ca_dir,
            server_cas: Some(cluster.ca(NodeCaRole::Servers).for_clients().id()),
            ..KeyReceipt::default()
        };
        cluster.report("pod", receipt);
        let labels = Labels::from([(labels::KUBERNETES_UID.to_owned(), "1".to_owned())]);
        let key = Key::new(Kind::Dataplane, "m", "pod");
        cluster.apply(vec![Op::Put(Put::new(key, labels, json!({}).into()))]);
    };
    report(&mut cluster, false);
    assert!(cluster.keys().status().obstacles[0].ends_with("create the Pod again: pod"));
    cluster.rotate(None).await.unwrap_err();

    report(&mut cluster, false);
    cluster.step(Step::Switch, None).await.unwrap_err();

    report(&mut cluster, true);
    cluster.step(Step::Switch, None).await.unwrap();
}

#[tokio::test]
async fn a_zone_replaces_its_own_keys_and_not_those_of_its_global() {
    let mut cluster = Cluster::new(Mode::Zone { federated: true });
    for (name, origin) in [(OLD_KEY, "zone"), (NEW_KEY, "global")] {
        let labels = Labels::from([(labels::ORIGIN.to_owned(), origin.to_owned())]);
        let key = Key::new(Kind::Secret, "m", name);
        cluster.apply(vec![Op::Put(Put::new(key, labels, secrets::spec(b"old")))]);
    }

    cluster.rotate(None).await.unwrap();

    assert!(!cluster.has_secret(OLD_KEY));
    assert!(cluster.has_secret(NEW_KEY));
    let own = "dataplane-token-signing-key-m-3";
    let own = cluster.world.find(Kind::Secret, "m", own).unwrap();
    assert_eq!(own.label(labels::ORIGIN), Some("zone"));
}

#[test]
fn whoever_cannot_follow_is_named_before_a_rotation() {
    let mut zone = Cluster::new(STANDALONE);
    zone.acknowledge(OLD_KEY);
    assert!(zone.keys().status().obstacles.is_empty());

    let of_stock_proxy = KeyReceipt {
        signed_by: Some(OLD_KEY.to_owned()),
        ..KeyReceipt::default()
    };
    zone.report("stock", of_stock_proxy);
    zone.put(Kind::Dataplane, "m", "unseen", json!({}));
    zone.nodes.silent = vec!["node cp-3".to_owned()];

    let obstacles = zone.keys().status().obstacles;
    let names: Vec<_> = obstacles
        .iter()
        .flat_map(|it| it.rsplit(": ").next())
        .collect();
    assert_eq!(names, ["node cp-3", "unseen", "stock", "stock"]);

    let mut global = Cluster::new(Mode::Global);
    for name in ["current", "former"] {
        global.put(Kind::Zone, "", name, json!({}));
    }
    let report = ZoneReport {
        follows_cas: true,
        ..ZoneReport::default()
    };
    let write = global_nodes::write_report(&global.world, "current", &report);
    global.apply(Vec::from_iter(write));

    let obstacles = global.keys().status().obstacles;
    assert_eq!(obstacles.len(), 1);
    assert!(obstacles[0].ends_with(": zone former"), "{obstacles:?}");
}
