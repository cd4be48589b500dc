//! Every path of a write and every preview gives the same answer, unless admission's table exempts
//! its origin.

use crate::{
    kuma::migration::replay,
    support::streams::{self, AdsStream},
};
use Route::{
    Apply, Atomic, Batch, Diff, DryRun, Import, Kds, Migrate, Preview, Proxy, Put as RestPut,
    Restore, Rollback, RollbackPreview, Validate,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_harness::{Global, Node, api_url, ctl, path_of};
use ikada_kds::{Catalog, Direction, End, Introduction, Protocol, Step};
use ikada_model::{Key, Kind, Timestamp, rest};
use ikada_world::{Command, EntryMeta, Op, Put, World, versions::is_versioned_kind};
use serde_json::{Value, json};
use std::{fs, path::PathBuf};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Route {
    Put,
    Batch,
    DryRun,
    /// The GUI's editor asks for this.
    Preview,
    Rollback,
    RollbackPreview,
    Apply,
    Atomic,
    Diff,
    Validate,
    Proxy,
    Kds,
    Import,
    Restore,
    Migrate,
}

const ROUTES: [Route; 15] = [
    RestPut,
    Batch,
    DryRun,
    Preview,
    Rollback,
    RollbackPreview,
    Apply,
    Atomic,
    Diff,
    Validate,
    Proxy,
    Kds,
    Import,
    Restore,
    Migrate,
];
/// These bring what another control plane has accepted.
const COPIES: [Route; 4] = [Kds, Import, Restore, Migrate];

#[derive(Debug)]
struct Answer {
    is_accepted: bool,
    text: String,
}

struct Bed {
    zone: Node,
    global: Node,
    file: PathBuf,
}

async fn post(cp: &Node, path: &str, body: Value) -> Answer {
    let answer = cp.api.request("POST", path, Some(&body)).await.unwrap();
    Answer {
        is_accepted: answer.status == 200,
        text: answer.text,
    }
}

async fn delete(cp: &Node, resource: &Value) {
    cp.api
        .request("DELETE", &path_of(resource).unwrap(), None)
        .await
        .unwrap();
}

fn advance(world: &mut World, ops: Vec<Op>) {
    let index = world.index() + 1;
    world
        .advance(
            EntryMeta {
                index,
                time: Timestamp::from_millis(index),
            },
            &Command {
                id: u128::from(index).to_be_bytes(),
                ops,
            },
        )
        .1
        .unwrap();
}

/// The sender is in this process, because a real control plane would not store what it has to send.
fn sync(resource: &Value, kind: Kind) -> Answer {
    let direction = if kind == Kind::Dataplane {
        Direction::ToGlobal
    } else {
        Direction::ToZone
    };
    let mut from = World::empty();
    let mut to = World::empty();
    let stored = [
        &json!({"type": "Config", "name": "kuma-cluster-id", "config": "id"}),
        &json!({"type": "Mesh", "name": "default"}),
        resource,
    ]
    .map(|body| {
        rest::from_value_verbatim(body)
            .map(|r| Op::Put(Put::new(r.key, r.labels.clone(), r.spec)))
            .unwrap()
    });
    advance(&mut from, stored.into());
    let mut catalog = Catalog::new(direction, "east", Vec::new());
    catalog.advance(&from);
    let end = |name: &str| {
        let introduction = Introduction {
            instance: name.to_owned(),
            version: json!({"version": "2.14.3"}),
            config: String::new(),
        };
        let zone = "east".to_owned();
        let cluster = name.to_owned();
        let session = name.to_owned();
        End {
            direction,
            zone,
            cluster,
            lineage: Vec::new(),
            incarnation: None,
            session,
            introduction,
            max_message: 1 << 20,
            max_resource_cost: 448 << 20,
            capabilities: Default::default(),
        }
    };
    let mut sender = Protocol::Kuma.sender(end("sender"));
    let mut receiver = Protocol::Kuma.receiver(end("receiver"));
    loop {
        match receiver.step(&to).unwrap() {
            Step::Propose(ops) => {
                advance(&mut to, ops);
                receiver.committed();
            }
            Step::Send(message) => sender.receive(message, &from).unwrap(),
            Step::Idle => match sender.poll(catalog.snapshot()) {
                Some(message) => receiver.receive(message, &to).unwrap(),
                None => {
                    return Answer {
                        is_accepted: to.list(kind).next().is_some(),
                        text: receiver.report().refused.concat(),
                    };
                }
            },
        }
    }
}

impl Bed {
    async fn put(&self, resource: &Value) -> Answer {
        let url = api_url(&self.zone) + &path_of(resource).unwrap();
        let response = reqwest::Client::new()
            .put(url)
            .json(resource)
            .send()
            .await
            .unwrap();
        let header = response
            .headers()
            .get("ikada-warning")
            .map(|value| value.to_str().unwrap().to_owned())
            .unwrap_or_default();
        Answer {
            is_accepted: response.status().is_success(),
            text: header + &response.text().await.unwrap(),
        }
    }

    async fn ctl(&self, args: &[&str], resource: &Value) -> Answer {
        fs::write(&self.file, resource.to_string()).unwrap();
        let out = ctl(
            Some(&self.zone),
            &[args, &["-f", self.file.to_str().unwrap()]].concat(),
        )
        .await;
        // `diff` exits with 3 for an accepted change whose effect on permissions is unknown.
        Answer {
            is_accepted: matches!(out.status.code(), Some(0 | 3)),
            text: String::from_utf8_lossy(&out.stderr).into_owned(),
        }
    }

    /// An import puts the resource into the history, if it can be stored at all.
    async fn rollback_request(&self, resource: &Value, key: &Key) -> Option<Value> {
        let imported = post(&self.zone, "/_import", json!({"resources": [resource]})).await;
        delete(&self.zone, resource).await;
        let revision = serde_json::from_str::<Value>(&imported.text).unwrap()["revision"]
            .as_u64()
            .filter(|_| is_versioned_kind(key.kind))?;
        Some(json!({
            "resource": {"type": key.kind.name(), "mesh": "default", "name": &*key.name},
            "revision": revision,
        }))
    }

    async fn register(&self, resource: &Value, key: &Key) -> Answer {
        let token = self
            .zone
            .api
            .dataplane_token("default", &key.name)
            .await
            .unwrap();
        let channel = streams::connect(self.zone.ports.dp).await.unwrap();
        let first = async {
            AdsStream::open(&channel, resource, Some(&token))
                .await?
                .next()
                .await
        }
        .await;
        Answer {
            is_accepted: first.is_ok(),
            text: first
                .err()
                .map(|status| status.message().to_owned())
                .unwrap_or_default(),
        }
    }

    async fn restore(&self, resource: &Value, key: &Key) -> Answer {
        let id = self
            .global
            .api
            .get("/zone/synced")
            .await
            .unwrap()
            .json()
            .unwrap()["globalClusterId"]
            .clone();
        let spec = rest::from_value_verbatim(resource).unwrap().spec.parsed();
        let change =
            json!({"type": key.kind.name(), "mesh": "default", "name": &*key.name, "spec": spec});
        let answer = post(
            &self.global,
            "/zone/restore",
            json!({"globalClusterId": id, "changes": [change]}),
        )
        .await;
        delete(&self.global, resource).await;
        answer
    }

    async fn migrate(&self, resource: &Value, key: &Key) -> Answer {
        let source = [
            (
                "/".to_owned(),
                json!({"instanceId": "kuma", "clusterId": "id"}),
            ),
            (
                "/config".to_owned(),
                json!({"mode": "zone", "multizone": {"zone": {"name": "default"}}}),
            ),
            ("/_resources".to_owned(), json!({"resources": []})),
            (
                "/meshes".to_owned(),
                json!({"items": [{"type": "Mesh", "name": "default"}]}),
            ),
            ("/global-secrets".to_owned(), json!({"items": []})),
            ("/meshes/default/secrets".to_owned(), json!({"items": []})),
            (
                format!("/meshes/default/{}", key.kind.descriptor().path),
                json!({"items": [resource]}),
            ),
        ];
        let from = replay(source.into_iter().collect()).await;
        let out = ctl(
            Some(&self.zone),
            &["migrate", "--from", &from, "--dry-run", "-o", "json"],
        )
        .await;
        let report: Value =
            serde_json::from_slice(&out.stdout).unwrap_or_else(|e| panic!("{e}: {out:?}"));
        Answer {
            is_accepted: report["invalid"].as_array().unwrap().is_empty(),
            text: report.to_string(),
        }
    }

    /// The answer of a route, or `None` if no resource of this kind takes it.
    async fn send(&self, route: Route, resource: &Value) -> Option<Answer> {
        let zone = &self.zone;
        let key = &rest::from_value_verbatim(resource).unwrap().key;
        let answer = match route {
            RestPut => self.put(resource).await,
            Batch => post(zone, "/_batch", json!({"resources": [resource]})).await,
            DryRun => {
                post(
                    zone,
                    "/_batch",
                    json!({"resources": [resource], "dryRun": true}),
                )
                .await
            }
            Preview => {
                post(
                    zone,
                    "/_preview",
                    json!({"batch": {"resources": [resource]}, "skipImpact": true}),
                )
                .await
            }
            Rollback => {
                post(
                    zone,
                    "/_rollback",
                    self.rollback_request(resource, key).await?,
                )
                .await
            }
            RollbackPreview => {
                post(
                    zone,
                    "/_preview",
                    json!({"rollback": self.rollback_request(resource, key).await?}),
                )
                .await
            }
            Apply => self.ctl(&["apply"], resource).await,
            Atomic => self.ctl(&["apply", "--atomic"], resource).await,
            Diff => self.ctl(&["diff"], resource).await,
            Validate => self.ctl(&["validate"], resource).await,
            Proxy if key.kind == Kind::Dataplane => self.register(resource, key).await,
            Kds => sync(resource, key.kind),
            Import => post(zone, "/_import", json!({"resources": [resource]})).await,
            Restore if key.kind != Kind::Dataplane => self.restore(resource, key).await,
            Migrate => self.migrate(resource, key).await,
            Proxy | Restore => return None,
        };
        delete(zone, resource).await;
        Some(answer)
    }
}

fn policy(kind: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": "subject", "spec": spec})
}

fn timeout(default: Value) -> Value {
    policy(
        "MeshTimeout",
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": default}]}),
    )
}

fn dataplane(name: &str, service: &str, labels: Value) -> Value {
    let inbound = json!({"port": 80, "tags": {"kuma.io/service": service}});
    let outbound = json!({"port": 81, "tags": {"kuma.io/service": "web"}});
    json!({"type": "Dataplane", "mesh": "default", "name": name, "labels": labels,
        "networking": {"address": "192.0.2.1", "inbound": [inbound], "outbound": [outbound]}})
}

fn revocations(list: &str) -> Value {
    json!({
        "type": "Secret",
        "mesh": "default",
        "name": "dataplane-token-revocations-default",
        "data": STANDARD.encode(list),
    })
}

fn route(default: Value) -> Value {
    let rule =
        json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": default});
    policy(
        "MeshHTTPRoute",
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": [rule]}]}),
    )
}

#[tokio::test]
async fn every_route_gives_the_same_errors_and_warnings() {
    let dir = tempfile::tempdir().unwrap();
    let (zone, global) = tokio::join!(
        Node::start(dir.path(), &[], &[]),
        Global::start(dir.path(), &[])
    );
    let bed = Bed {
        zone: zone.unwrap(),
        global: global.unwrap().cp,
        file: dir.path().join("resource.yaml"),
    };
    let constraints =
        json!({"dataplaneProxy": {"restrictions": [{"tags": {"kuma.io/service": "banned"}}]}});
    bed.zone
        .api
        .apply(&json!({"type": "Mesh", "name": "default", "constraints": constraints}))
        .await
        .unwrap();
    let mut rival = timeout(json!({"http": {"requestTimeout": "3s"}}));
    rival["name"] = "rival".into();
    bed.zone.api.apply(&rival).await.unwrap();
    bed.zone
        .api
        .apply(&dataplane("web", "web", json!({})))
        .await
        .unwrap();

    let none = &[][..];
    let copies = &COPIES[..];
    let offline = &[&COPIES[..], &[Validate]].concat()[..];
    let patch = json!({
        "default": {
            "appendModifications": [{
                "cluster": {"operation": "Add", "value": "connectTimeout: [1]"},
            }],
        },
    });
    let adds_host = route(json!({
        "filters": [{
            "type": "RequestHeaderModifier",
            "requestHeaderModifier": {"add": [{"name": "host", "value": "a"}]},
        }],
    }));
    let bad = [
        (
            timeout(json!({"idleTimeout": "-1s"})),
            "must not be negative",
            none,
        ),
        (
            policy("MeshProxyPatch", patch),
            "native Envoy resource is not valid",
            none,
        ),
        (
            adds_host.clone(),
            "Envoy does not modify these headers",
            copies,
        ),
        (
            revocations(&"0e120ec9-6b42-495d-9758-07b59fe86fb9".repeat(2)),
            "without a separator",
            copies,
        ),
        (
            dataplane("subject", "a", json!({"kuma.io/workload": "Not_DNS"})),
            "must be a valid DNS-1035 label",
            copies,
        ),
        (
            dataplane("subject", "a", json!({"team": "two words"})),
            "a valid label must be",
            copies,
        ),
        (
            dataplane("subject", "banned", json!({})),
            "cannot be a member of mesh",
            offline,
        ),
    ];
    let service = |name: &str| json!([{"match": {"kuma.io/service": name}}]);
    let first_route = json!({
        "type": "TrafficRoute",
        "mesh": "default",
        "name": "subject",
        "sources": service("web"),
        "destinations": service("web"),
        "conf": {"destination": {"kuma.io/service": "web"}},
    });
    let not_in_body = &[Rollback, RollbackPreview, Kds, Import, Restore][..];
    let too_slow = &[offline, &[RestPut]].concat()[..];
    let doubtful = [
        (
            timeout(json!({"idleTimeout": "1s", "idelTimeout": "1s"})),
            "idelTimeout: unknown field",
            not_in_body,
        ),
        (revocations("name-of-a-proxy"), "is not a UUID", copies),
        (
            route(json!({"backendRefs": [{"kind": "MeshService", "name": "gone", "port": 80}]})),
            "backendRefs[0]: MeshService",
            offline,
        ),
        (first_route, "this is the first one in the mesh", offline),
        (
            timeout(json!({"http": {"requestTimeout": "7s"}})),
            "overridden by rival",
            too_slow,
        ),
    ];

    let mut taken = Vec::new();
    let mut wrong = Vec::new();
    for (is_bad, (resource, text, exempt)) in bad
        .iter()
        .map(|case| (true, case))
        .chain(doubtful.iter().map(|case| (false, case)))
    {
        for route in ROUTES {
            let Some(answer) = bed.send(route, resource).await else {
                continue;
            };
            let applies = !exempt.contains(&route);
            // A migration also mentions a value that it accepts and that generation will leave out.
            let is_mentioned = applies || route == Migrate && *resource == adds_host;
            if answer.is_accepted == (is_bad && applies)
                || answer.text.contains(text) != is_mentioned
            {
                wrong.push(format!("{route:?}, {text:?}: {answer:?}"));
            }
            taken.extend((is_bad && applies).then_some(route));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(
        ROUTES
            .into_iter()
            .filter(|route| !taken.contains(route))
            .collect::<Vec<_>>(),
        [],
        "these routes have rejected nothing"
    );
}
