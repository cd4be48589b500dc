//! What clients do while things break.

pub mod register;
pub mod set;
pub mod sync;
pub mod watch;

use crate::{
    edn::Edn,
    history::Type,
    http::{Answer, Ask, Client, Reply, Route},
    record::{CONFLICT_KEY, Extra, Recorder},
    rng::{self, Rng},
    topology::Topology,
};
use http::{Method, StatusCode};
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering},
    },
    time::Duration,
};

/// How long a client waits for an answer; shorter than the deadline of the store, so that some
/// writes get their answer from nobody.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);

/// What all clients share.
pub struct Shared {
    /// The history.
    pub recorder: Recorder,
    /// Clusters and their hosts.
    pub topology: Topology,
    /// How clients reach the node of each host.
    pub hosts: Vec<Arc<Route>>,
    /// How often each node was started.
    pub boots: Vec<AtomicI64>,
    /// Clients end.
    pub stop: AtomicBool,
    /// Shared by the writers of sync during a step; who takes it alone holds them.
    pub sync_writers: tokio::sync::RwLock<()>,
    /// Watchers end.
    pub watched: AtomicBool,
    /// Randomness; clients fork it.
    pub rng: Rng,
    /// Clients take stale reads for linearizable ones.
    pub stale_reads: bool,
    /// Answers that no fault explains.
    pub odd: Mutex<Vec<String>>,
    /// The factor by which the store's clients lengthen their pauses.
    pub slowdown: AtomicU32,
    probes: AtomicI64,
    /// Part of each idempotency key. A cluster remembers the keys of earlier runs, and would repeat
    /// their answers without writing anything.
    run_id: u64,
}

impl Shared {
    /// Starts the history of a run.
    pub fn new(
        history: &Path,
        topology: Topology,
        routes: Vec<Route>,
        rng: Rng,
        stale_reads: bool,
    ) -> anyhow::Result<Arc<Shared>> {
        Ok(Arc::new(Shared {
            recorder: Recorder::create(history)?,
            topology,
            boots: routes.iter().map(|_| AtomicI64::new(0)).collect(),
            hosts: routes.into_iter().map(Arc::new).collect(),
            stop: AtomicBool::new(false),
            sync_writers: Default::default(),
            watched: AtomicBool::new(false),
            rng,
            stale_reads,
            odd: Mutex::new(Vec::new()),
            slowdown: AtomicU32::new(1),
            probes: AtomicI64::new(1),
            run_id: rng::unique_number(),
        }))
    }
    /// Whether clients are to end.
    pub fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
    /// Waits between two operations of a client.
    async fn pause(&self, millis: u64) {
        let mut times = 0;
        while times < self.slowdown.load(Ordering::Relaxed) && !self.stopped() {
            tokio::time::sleep(Duration::from_millis(millis)).await;
            times += 1;
        }
    }
    /// Returns a harmless write for the node of a host. Each changes a value.
    pub fn probe(&self, host: usize) -> Ask {
        let name = format!("probe-{}", crate::bed::net::name(host));
        let value = self.probes.fetch_add(1, Ordering::Relaxed);
        if self.topology.main.hosts.contains(&host) {
            put(register::MESH, &name, value)
        } else {
            sync::put_dataplane(&name, value)
        }
    }
    /// Notes an answer that no fault explains.
    pub fn odd_answer(&self, what: String) {
        self.odd
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(what);
    }
    /// Which start of a node it is.
    fn boot(&self, host: usize) -> i64 {
        self.boots
            .get(host)
            .map_or(0, |b| b.load(Ordering::Relaxed))
    }
}

/// Connections of one client: its own node, and the others for repeated requests.
pub struct Connections<'a> {
    shared: &'a Shared,
    clients: Vec<Client>,
    own: usize,
}

impl<'a> Connections<'a> {
    /// None is open yet.
    pub fn new(shared: &'a Shared, own: usize) -> Self {
        let clients = shared
            .hosts
            .iter()
            .map(|h| Client::new(h.clone()))
            .collect();
        Connections {
            shared,
            clients,
            own,
        }
    }
    /// One request to a node. Also says who answered: node, and which start of it, when it was the
    /// same all the time.
    async fn ask(&mut self, host: usize, ask: &Ask) -> (Reply, Extra) {
        let before = self.shared.boot(host);
        let reply = match self.clients.get_mut(host) {
            Some(client) => client.ask(ask, CLIENT_TIMEOUT).await,
            None => Reply::NotSent("no such host".into()),
        };
        let mut extra = vec![("node".to_owned(), Edn::text(crate::bed::net::name(host)))];
        if self.shared.boot(host) == before {
            extra.push(("boot".to_owned(), Edn::Int(before)));
        }
        if let Reply::Answer(a) = &reply
            // That something is not there is an answer at a revision too.
            && (a.status.is_success() || (ask.method == Method::GET && a.status == 404))
            && let Some(revision) = a.number("ikada-revision")
        {
            extra.push(("revision".to_owned(), Edn::Int(revision)));
        }
        (reply, extra)
    }
    /// A read from the own node: its answer when it is 200 or 404.
    pub async fn read(&mut self, ask: &Ask) -> (Result<Answer, String>, Extra) {
        let unlabelled = !ask.headers.iter().any(|(k, _)| *k == "ikada-read");
        let ask = &if self.shared.stale_reads && unlabelled {
            ask.clone().with("ikada-read", "stale")
        } else {
            ask.clone()
        };
        match self.ask(self.own, ask).await {
            (Reply::Answer(a), extra) if matches!(a.status.as_u16(), 200 | 404) => (Ok(a), extra),
            (Reply::Answer(a), extra) => {
                if !matches!(a.status.as_u16(), 503 | 504) {
                    self.shared
                        .odd_answer(format!("{} {}: {}", ask.method, ask.path, a.error()));
                }
                (Err(a.error()), extra)
            }
            (Reply::NotSent(e) | Reply::Lost(e), extra) => (Err(e), extra),
        }
    }
    /// A write. With `key` it is repeated under this idempotency key, also at other nodes, until
    /// its outcome is known or `tries` are over; without it goes to the own node once.
    pub async fn write(
        &mut self,
        ask: &Ask,
        key: Option<String>,
        tries: usize,
        rng: &mut Rng,
    ) -> Written {
        let mut ask = ask.clone();
        if let Some(key) = &key {
            ask = ask.with("idempotency-key", format!("{}-{key}", self.shared.run_id));
        }
        let tries = if key.is_some() { tries } else { 1 };
        // Whether some attempt may have had an effect.
        let mut open = false;
        let mut last = Written {
            kind: Type::Fail,
            why: String::new(),
            version: None,
            extra: Vec::new(),
        };
        let hosts = &self.shared.topology.site_of(self.own).hosts;
        for attempt in 0..tries {
            let host = if attempt == 0 {
                self.own
            } else {
                hosts.start + rng.index(hosts.len())
            };
            let (reply, mut extra) = self.ask(host, &ask).await;
            let why = match reply {
                Reply::Answer(a) => match a.status.as_u16() {
                    200 | 201 => {
                        return Written {
                            kind: Type::Ok,
                            why: String::new(),
                            version: a.number("etag"),
                            extra,
                        };
                    }
                    // The store has decided, also about the earlier attempts: they are the same
                    // command.
                    409 | 412 => {
                        if a.status == StatusCode::PRECONDITION_FAILED {
                            extra.push((CONFLICT_KEY.to_owned(), Edn::Bool(true)));
                        }
                        return Written {
                            kind: Type::Fail,
                            why: a.error(),
                            version: None,
                            extra,
                        };
                    }
                    // Certainly not accepted, this time.
                    503 => a.error(),
                    500 | 504 => {
                        open = true;
                        a.error()
                    }
                    _ => {
                        self.shared.odd_answer(format!(
                            "{} {}: {}",
                            ask.method,
                            ask.path,
                            a.error()
                        ));
                        a.error()
                    }
                },
                Reply::NotSent(e) => e,
                Reply::Lost(e) => {
                    open = true;
                    e
                }
            };
            last = Written {
                kind: if open { Type::Info } else { Type::Fail },
                why,
                version: None,
                extra,
            };
            if attempt + 1 < tries {
                tokio::time::sleep(Duration::from_millis(rng.between(50, 400))).await;
            }
        }
        last
    }
}

/// Outcome of a write.
pub struct Written {
    /// What is known.
    pub kind: Type,
    /// Why it is not [`Type::Ok`].
    pub why: String,
    /// Version of the resource after it.
    pub version: Option<i64>,
    /// Who answered, and the revision.
    pub extra: Extra,
}

impl Written {
    /// Keys of the event.
    pub fn into_extra(self) -> (Type, Extra) {
        let mut extra = self.extra;
        if self.kind != Type::Ok {
            extra.retain(|(k, _)| k != "revision");
            extra.push(("error".to_owned(), Edn::text(self.why)));
        }
        (self.kind, extra)
    }
}

/// Path of a resource that holds a number.
pub fn path(mesh: &str, name: &str) -> String {
    format!("/meshes/{mesh}/meshcircuitbreakers/{name}")
}

/// A PUT of a number: a real policy, since those are what the control plane keeps. The number is
/// its connection limit.
pub fn put(mesh: &str, name: &str, value: i64) -> Ask {
    let body = json!({
        "type": "MeshCircuitBreaker",
        "mesh": mesh,
        "name": name,
        "spec": {
            "targetRef": {"kind": "Mesh"},
            "to": [{
                "targetRef": {"kind": "Mesh"},
                "default": {"connectionLimits": {"maxConnections": value}},
            }],
        },
    });
    Ask::send(Method::PUT, path(mesh, name), &body)
}

/// The number that a resource holds.
pub fn number_of(resource: &Value) -> Option<i64> {
    resource
        .pointer("/spec/to/0/default/connectionLimits/maxConnections")
        .and_then(Value::as_i64)
}

/// The name that a resource was written under: one that came from another cluster is stored under a
/// longer one.
pub fn display_name(resource: &Value) -> Option<&str> {
    resource["labels"]["kuma.io/display-name"]
        .as_str()
        .or_else(|| resource["name"].as_str())
}

/// A PUT of a mesh.
pub fn put_mesh(name: &str) -> Ask {
    Ask::send(
        Method::PUT,
        format!("/meshes/{name}"),
        &json!({"type": "Mesh", "name": name}),
    )
}
