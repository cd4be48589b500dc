//! Two users preview and confirm random writes in random order. The whole store before and after
//! each write is compared with what its preview showed.

use super::{Snapshot, User, delete_mesh, guarded, list, name_of, snapshot, timeout, timeout_id};
use crate::common::App;
use ikada_api::ApiOptions;
use ikada_model::{Json, Key, Kind, Labels};
use ikada_world::{Command, Op, Put, Replicator};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const SEEDS: u64 = 3;
const STEPS: usize = 400;
const MESH: &str = "shop";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Write,
    Delete,
    Prune,
    Undo,
    RollBackResource,
    RollBackMesh,
    DeleteMesh,
}

const ACTIONS: [Action; 7] = [
    Action::Write,
    Action::Delete,
    Action::Prune,
    Action::Undo,
    Action::RollBackResource,
    Action::RollBackMesh,
    Action::DeleteMesh,
];

/// The labels and spec of a resource before and after a change.
type Sides = [Option<(Value, Value)>; 2];
type Changes = BTreeMap<String, Sides>;

fn difference(before: &Snapshot, after: &Snapshot) -> Changes {
    let names = before.keys().chain(after.keys());
    names
        .map(|name| {
            (
                name.clone(),
                [before, after].map(|it| it.get(name).cloned()),
            )
        })
        .filter(|(_, [before, after])| before != after)
        .collect()
}

/// The changes that a user reads in a preview. For a companion that is the one stored by then.
fn shown(preview: &Value, store: &Snapshot) -> Changes {
    let content = |resource: &Value| {
        let is_shown = !resource.is_null();
        is_shown.then(|| (resource["labels"].clone(), resource["spec"].clone()))
    };
    let all = list(&preview["resources"])
        .iter()
        .chain(list(&preview["companions"]));
    all.filter(|item| item["outcome"] != "unchanged")
        .map(|item| {
            let before = store.get(&name_of(item)).cloned();
            (name_of(item), [before, content(&item["after"])])
        })
        .collect()
}

/// A write that its user has previewed, and has not confirmed yet.
struct Pending {
    action: Action,
    /// `batch` or `rollback`.
    endpoint: &'static str,
    request: Value,
    preview: Value,
    shown: Changes,
}

/// The actions to which something has happened at least once.
#[derive(Default)]
struct Tally {
    written: BTreeSet<Action>,
    refused: BTreeSet<Action>,
    /// With the first write that changed something else than its preview showed.
    surprises: BTreeMap<Action, String>,
}

struct Run<'a> {
    app: &'a App,
    seed: u64,
    random: StdRng,
    sends_preview_id: bool,
    /// The revision at which the mesh was last created.
    created: u64,
    tally: &'a mut Tally,
}

impl Run<'_> {
    /// The API would make keys for the mesh, which takes longer than all the rest.
    async fn ensure_mesh(&mut self) {
        let store = &self.app.store;
        if store.world().mesh(MESH).is_none() {
            let put = Put::new(
                Key::new(Kind::Mesh, "", MESH),
                Labels::new(),
                Json::default(),
            );
            let command = Command {
                id: store.new_id(),
                ops: vec![Op::Put(put)],
            };
            self.created = store.propose(command).await.unwrap().index;
        }
    }

    fn name(&mut self) -> &'static str {
        ["a", "b", "c"].choose(&mut self.random).unwrap()
    }

    fn policy(&mut self) -> Value {
        let mut policy = timeout(MESH, self.name(), self.random.random_range(1..=3));
        if self.random.random_bool(0.6) {
            policy["labels"] = json!({"repo": "shop"});
        }
        policy
    }

    fn request(&mut self, action: Action) -> (&'static str, Value) {
        let newest = self.app.store.world().index();
        let revision = self.random.random_range(self.created..=newest);
        let id = timeout_id(MESH, self.name());
        let prune = json!({"labels": {"repo": "shop"}, "mesh": MESH});
        match action {
            Action::Write => ("batch", json!({"resources": [self.policy()]})),
            Action::Delete => ("batch", json!({"delete": [id]})),
            Action::Prune => (
                "batch",
                json!({"resources": [self.policy()], "prune": prune}),
            ),
            Action::DeleteMesh => ("batch", delete_mesh(MESH)),
            Action::Undo => ("rollback", json!({"resource": id})),
            Action::RollBackResource => ("rollback", json!({"resource": id, "revision": revision})),
            Action::RollBackMesh => ("rollback", json!({"mesh": MESH, "revision": revision})),
        }
    }

    /// It is `None` if the write is not possible, such as the undo of a creation.
    async fn preview(&mut self, user: &User<'_>) -> Option<Pending> {
        let action = if self.random.random_bool(0.3) {
            Action::Write
        } else {
            *ACTIONS.choose(&mut self.random).unwrap()
        };
        let (endpoint, request) = self.request(action);
        let store = snapshot(self.app);

        let question = json!({endpoint: request, "skipImpact": true});
        let answer = user.post("/_preview", &question).await;

        assert_eq!(snapshot(self.app), store);
        assert!(answer.status < 500, "{}", answer.text);
        let preview = (answer.status == 200).then(|| answer.json())?;
        Some(Pending {
            action,
            endpoint,
            request,
            shown: shown(&preview, &store),
            preview,
        })
    }

    async fn confirm(&mut self, user: &User<'_>, pending: Pending) {
        let Pending {
            action,
            endpoint,
            request,
            ..
        } = &pending;
        let case = format!("seed {}, {action:?} {request}", self.seed);
        let mut path = format!("/_{endpoint}");
        if self.sends_preview_id {
            path = guarded(&path, &pending.preview);
        }
        let before = snapshot(self.app);

        let answer = user.post(&path, request).await;

        let after = snapshot(self.app);
        let changes = difference(&before, &after);
        assert!(answer.status == 200 || changes.is_empty(), "{case}");
        if answer.status == 409 {
            self.tally.refused.insert(*action);
            let question = json!({*endpoint: request, "skipImpact": true});
            let new = user.ok("/_preview", &question).await;
            assert_eq!(
                answer.json()["preview"]["previewId"],
                new["previewId"],
                "{case}"
            );
            assert_ne!(
                shown(&new, &after),
                pending.shown,
                "{case} was not outdated"
            );
        }
        if changes.is_empty() {
            return;
        }

        self.tally.written.insert(*action);
        if changes != pending.shown {
            let surprise = format!("{case} showed {:?}, and did {changes:?}", pending.shown);
            self.tally.surprises.entry(*action).or_insert(surprise);
        }
        let again = user.post(&path, request).await;
        assert_eq!(snapshot(self.app), after, "{case} was repeated");
        assert_eq!(again.status, 200, "{case} was repeated: {}", again.text);
    }
}

async fn play(sends_preview_id: bool) -> Tally {
    let mut tally = Tally::default();
    for seed in 0..10 * SEEDS {
        // Further seeds run only until each kind of write has met a conflict.
        if seed >= SEEDS && tally.refused.len() == ACTIONS.len() {
            break;
        }

        let app = App::started(ApiOptions::default()).await;
        let users = [
            User::named(&app, "ann").await,
            User::named(&app, "bob").await,
        ];
        // Each step reads the whole store.
        users[0].ok("/_batch", &delete_mesh("default")).await;
        let mut pending: [Option<Pending>; 2] = [None, None];
        let mut run = Run {
            app: &app,
            seed,
            random: StdRng::seed_from_u64(seed),
            sends_preview_id,
            created: 0,
            tally: &mut tally,
        };

        for _ in 0..STEPS {
            if run.tally.surprises.len() == ACTIONS.len() {
                return tally;
            }
            run.ensure_mesh().await;
            let who = run.random.random_range(0..users.len());
            match pending[who].take() {
                Some(write) => run.confirm(&users[who], write).await,
                None => pending[who] = run.preview(&users[who]).await,
            }
        }
    }
    tally
}

#[tokio::test]
async fn no_write_changes_something_that_its_preview_did_not_show() {
    let tally = play(true).await;

    assert_eq!(tally.surprises, BTreeMap::new());
    assert_eq!(tally.written, BTreeSet::from(ACTIONS));
    assert_eq!(tally.refused, BTreeSet::from(ACTIONS));
}

#[tokio::test]
async fn without_the_preview_id_every_kind_of_write_does() {
    let tally = play(false).await;

    assert_eq!(Vec::from_iter(tally.surprises.into_keys()), ACTIONS);
}
