//! `--wait` and `--require-all` against the real API. Only the answers of the nodes are simulated.

use crate::support::{ApiServer, App, NoInspector, bundle, ikadactl, serve, text};
use async_trait::async_trait;
use axum::Router;
use ikada_api::{ApiOptions, ApiState, RolloutSource, handle};
use ikada_api_types::batch::{ProxyDigest, Rollout, ZoneRollout, ZoneRolloutState};
use ikada_fake_store::FakeStore;
use ikada_model::{Key, Kind, Mode, kinds::mesh_traffic_permission::DENIAL_FEATURE};
use ikada_world::{Expect, Op, Replicator};
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

const DENIAL: &str = "
type: MeshTrafficPermission
mesh: default
name: denial
spec:
  targetRef: {kind: Dataplane, labels: {app: db}}
  rules: [{default: {deny: [{spiffeID: {type: Exact, value: 'spiffe://default/web'}}]}}]
";
const ALLOW: &str = "
type: MeshTrafficPermission
mesh: default
name: allow
spec: {rules: [{default: {allow: [{spiffeID: {type: Prefix, value: 'spiffe://default'}}]}}]}
";
const TIMEOUT: &str = "
type: MeshTimeout
mesh: default
name: idle
spec: {to: [{targetRef: {kind: Mesh}, default: {idleTimeout: 1h}}]}
";
const APPLY: &str = "apply -f denial.yaml --wait";

/// What happens to `db`, which the denial selects. The other proxy, `web`, has never connected.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Confirms,
    /// It returns while the command waits.
    ConfirmsLate,
    Offline,
    /// Its stream has ended long after the write.
    LeftMuchLater,
    /// No node names it, while its insight still shows an open stream.
    JustDisconnected,
    Deleted,
    CannotCloseConnections,
    ZoneOffline,
    /// It confirms, in a mesh without mTLS.
    HasNoMtls,
}

struct SimulatedNodes {
    store: Arc<FakeStore>,
    is_global: bool,
    fate: Fate,
    questions: AtomicUsize,
}

#[async_trait]
impl RolloutSource for SimulatedNodes {
    async fn rollout(&self, revision: u64, _: Vec<String>) -> Rollout {
        let mut rollout = Rollout::default();
        if revision == 0 {
            return rollout;
        }

        let earlier = self.questions.fetch_add(1, SeqCst);
        let key = Key::new(Kind::Dataplane, "default", "db");
        if self.fate == Fate::Deleted && earlier == 0 {
            let expect = Expect::Any;
            self.store.apply(vec![Op::Delete { key, expect }]);
            rollout.pending = 1;
            return rollout;
        }

        if self.is_global {
            rollout.zones.push(ZoneRollout {
                name: "east".to_owned(),
                state: match self.fate {
                    Fate::ZoneOffline => ZoneRolloutState::Unreachable,
                    _ => ZoneRolloutState::Applied,
                },
                acknowledged: 0,
                pending: 0,
                reason: None,
            });
        }

        let has_acknowledged = match self.fate {
            Fate::Confirms | Fate::CannotCloseConnections | Fate::HasNoMtls => true,
            Fate::ConfirmsLate => earlier >= 2,
            _ => false,
        };
        if has_acknowledged {
            let world = self.store.world();
            let (zone, digest) = match self.is_global {
                true => ("east", ProxyDigest::on_global(world.get(&key).unwrap())),
                false => ("", ProxyDigest::in_zone("default", "db")),
            };
            rollout.confirmed.insert(zone.to_owned(), [digest].into());
        }
        rollout
    }
}

fn resources(is_global: bool, fate: Fate) -> String {
    let stream = "id: a, connectTime: '2026-01-01T00:00:00Z'";
    let end = match fate {
        Fate::Offline => ", disconnectTime: '2026-01-02T00:00:00Z'",
        Fate::LeftMuchLater => ", disconnectTime: '2200-01-01T00:00:00Z'",
        _ => "",
    };
    let feature = match fate {
        Fate::CannotCloseConnections => "",
        _ => DENIAL_FEATURE,
    };

    let mtls = match fate {
        Fate::HasNoMtls => "",
        _ => ", mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}",
    };

    let mut all = vec![
        format!("{{type: Mesh, name: default{mtls}}}"),
        format!(
            "{{type: DataplaneInsight, mesh: default, name: db, \
             subscriptions: [{{{stream}{end}}}], metadata: {{features: [{feature}]}}}}"
        ),
    ];
    for name in ["db", "web"] {
        all.push(format!(
            "{{type: Dataplane, mesh: default, name: {name}, \
             labels: {{app: {name}, kuma.io/zone: east, kuma.io/origin: zone}}, \
             networking: {{address: 192.0.2.1, inbound: [{{port: 80, \
             tags: {{kuma.io/service: {name}, kuma.io/protocol: http}}}}]}}}}"
        ));
    }
    if is_global {
        all.push("{type: Zone, name: east}".to_owned());
        all.push(format!(
            "{{type: ZoneInsight, name: east, subscriptions: [{{{stream}}}]}}"
        ));
    }
    all.join("\n---\n")
}

async fn app(is_global: bool, fate: Fate) -> App {
    // A zone's policy selects only the proxies of that zone.
    let mut options = ApiOptions {
        zone: "east".to_owned(),
        ..ApiOptions::default()
    };
    if is_global {
        options.mode = Mode::Global;
    }
    let store = FakeStore::new();
    let mut state = ApiState::new(store.clone(), Arc::new(NoInspector), options);
    state.rollouts = Some(Arc::new(SimulatedNodes {
        store: store.clone(),
        is_global,
        fate,
        questions: AtomicUsize::new(0),
    }));
    store.preload(bundle(&resources(is_global, fate))).await;

    let state = Arc::new(state);
    let router = Router::new().fallback(move |request| handle(state.clone(), request));
    App { store, router }
}

async fn zone(fate: Fate) -> ApiServer {
    serve(app(false, fate).await).await
}

/// Runs a command, and checks its exit code and a part of its output.
async fn expect(server: &ApiServer, command: &str, code: i32, part: &str) {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [("denial", DENIAL), ("allow", ALLOW), ("timeout", TIMEOUT)] {
        std::fs::write(dir.path().join(format!("{name}.yaml")), text).unwrap();
    }
    let words = command.split(' ').chain(["--address", &server.url]);

    let output = ikadactl(dir.path(), &Vec::from_iter(words.map(str::to_owned))).await;

    let printed = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{command}: {printed}");
    assert!(printed.contains(part), "{command}: {printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_for_a_denial_fails_for_a_proxy_that_lacks_it_or_cannot_enforce_it() {
    // The last two end the wait by themselves.
    let cases = [
        (Fate::Offline, "1ms", "until it is: db"),
        (Fate::JustDisconnected, "1ms", "cannot say: db"),
        (Fate::Deleted, "10m", "may keep its earlier policies: db"),
        (Fate::HasNoMtls, "10m", "in their Mesh: db"),
    ];
    for (fate, timeout, warning) in cases {
        for flag in ["", " --require-all"] {
            let command = format!("{APPLY} --timeout {timeout}{flag}");
            expect(&zone(fate).await, &command, 3, warning).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ack_of_a_stock_sidecar_is_enough_unless_the_wait_requires_all() {
    let server = zone(Fate::CannotCloseConnections).await;
    let warning = "until it sends a byte: db";

    expect(&server, APPLY, 0, warning).await;
    expect(&server, &format!("{APPLY} --require-all"), 3, warning).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offline_proxy_fails_only_the_waits_for_writes_that_take_access_away() {
    let server = zone(Fate::Offline).await;

    for (command, code) in [
        ("apply -f timeout.yaml", 0),
        ("apply -f allow.yaml", 0),
        ("apply -f denial.yaml", 3),
        ("delete -f denial.yaml", 0),
        ("rollback meshtrafficpermission denial", 3),
        ("delete -f allow.yaml", 3),
        ("delete -f allow.yaml --ignore-not-found", 3),
    ] {
        let command = format!("{command} --wait --timeout 1ms");
        expect(&server, &command, code, "until it is: db").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_prune_still_waits_for_what_the_first_has_deleted() {
    let server = zone(Fate::Offline).await;
    let prune = "apply -f timeout.yaml --prune repo=shop --wait --timeout 1ms";

    expect(&server, &format!("{prune} -f allow.yaml"), 0, "Created").await;
    expect(&server, prune, 3, "Deleted").await;
    expect(&server, prune, 3, "Nothing had to change").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_that_has_left_long_after_a_denial_has_it() {
    let server = zone(Fate::LeftMuchLater).await;

    expect(&server, APPLY, 0, "until it is: db").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_rollback_still_waits_for_the_first() {
    let server = zone(Fate::Offline).await;
    expect(&server, "apply -f denial.yaml", 0, "Created").await;
    let denied = server.app.store.world().revision();
    expect(&server, "delete -f denial.yaml", 0, "Deleted").await;

    for target in ["meshtrafficpermission denial", "--all --keep-mesh"] {
        let rollback = format!("rollback {target} --revision {denied} --wait --timeout 1ms");
        expect(&server, &rollback, 3, "until it is: db").await;
        expect(&server, "apply -f timeout.yaml", 0, "Created").await;
        let single = "rollback meshtrafficpermission denial --wait --timeout 1ms --revision";
        expect(&server, &format!("{single} {denied}"), 3, "Nothing had").await;
        expect(
            &server,
            "delete -f denial.yaml -f timeout.yaml",
            0,
            "Deleted",
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_that_has_never_connected_lacks_no_denial() {
    let server = zone(Fate::Confirms).await;

    expect(&server, "apply -f allow.yaml", 0, "Created").await;
    expect(
        &server,
        "delete -f allow.yaml --wait",
        0,
        "until it is: web",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_that_requires_all_ends_when_the_selected_proxies_have_confirmed() {
    let server = zone(Fate::ConfirmsLate).await;
    let confirmed = "Every selected proxy has confirmed it.";

    for command in [
        APPLY,
        "delete -f denial.yaml --wait",
        "rollback meshtrafficpermission denial --wait",
    ] {
        expect(&server, &format!("{command} --require-all"), 0, confirmed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_that_requires_all_says_that_a_policy_selects_no_proxy() {
    let app = app(false, Fate::Offline).await;
    app.store.apply(vec![Op::Delete {
        key: Key::new(Kind::Dataplane, "default", "db"),
        expect: Expect::Any,
    }]);
    let server = serve(app).await;

    let strict = format!("{APPLY} --require-all");
    expect(&server, &strict, 0, "The change selects no proxy.").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeating_an_unconfirmed_write_does_not_confirm_it() {
    let server = zone(Fate::Offline).await;
    let delete = "delete -f denial.yaml --ignore-not-found --wait";

    for command in [APPLY, APPLY, delete, delete] {
        let strict = format!("{command} --require-all --timeout 1ms");
        expect(&server, &strict, 3, "until it is: db").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_global_confirms_only_what_its_zones_confirm() {
    let global = async |fate| serve(app(true, fate).await).await;
    let impatient = format!("{APPLY} --timeout 1ms");
    let strict = format!("{impatient} --require-all");

    expect(&global(Fate::Confirms).await, APPLY, 0, "a change).\n").await;
    for command in [&impatient, &strict] {
        let server = global(Fate::JustDisconnected).await;
        expect(&server, command, 3, "cannot say: db").await;
    }
    expect(&global(Fate::ZoneOffline).await, &strict, 3, "* zone east").await;
    expect(
        &global(Fate::ZoneOffline).await,
        &impatient,
        1,
        "* zone east",
    )
    .await;
}
