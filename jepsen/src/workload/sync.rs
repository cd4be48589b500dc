//! Numbers that one cluster writes and others read, on each of the three ways that sync has.

use super::{Connections, Shared, display_name, number_of, put};
use crate::{
    check::sync::State, edn::Edn, history::Type, http::Ask, record::Actor, rng::Rng, topology::Site,
};
use http::Method;
use ikada_harness::{WAIT_LIMIT, Wait};
use serde_json::{Value, json};
use std::time::Duration;

/// Mesh that the slots are in.
pub const MESH: &str = "sync";
const SLOTS: u64 = 8;
/// How long sync may take when all is healed. Less than the time after which a stalled link
/// reconnects, so that a stall is found.
const CATCH_UP: Duration = Duration::from_secs(30);

/// What the numbers are kept in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cargo {
    /// Of two kinds, from the global to the zones.
    Policies,
    /// From a zone to the global.
    Dataplanes,
    /// From a zone through the global to the other zones.
    Services,
}

/// Slots that have one writer.
#[derive(Clone)]
pub struct Source {
    site: Site,
    cargo: Cargo,
}

impl Source {
    fn name(&self) -> String {
        format!(
            "{}{}",
            self.site.name,
            if self.cargo == Cargo::Services {
                "-services"
            } else {
                ""
            }
        )
    }
}

/// None without zones.
pub fn sources(shared: &Shared) -> Vec<Source> {
    let global = &shared.topology.main;
    let zones = &shared.topology.zones;
    let of_zones = zones
        .iter()
        .flat_map(|zone| [(zone, Cargo::Dataplanes), (zone, Cargo::Services)]);
    let all = zones
        .first()
        .map(|_| (global, Cargo::Policies))
        .into_iter()
        .chain(of_zones);
    all.map(|(site, cargo)| Source {
        site: site.clone(),
        cargo,
    })
    .collect()
}

/// A PUT of a number that a zone takes.
pub fn put_dataplane(name: &str, value: i64) -> Ask {
    let tags = json!({"kuma.io/service": "slots", "value": value.to_string()});
    let networking = json!({"address": "127.0.0.2", "inbound": [{"port": 8000, "tags": tags}]});
    let body = json!({"type": "Dataplane", "mesh": MESH, "name": name, "networking": networking});
    Ask::send(
        Method::PUT,
        format!("/meshes/{MESH}/dataplanes/{name}"),
        &body,
    )
}

fn set_slot(cargo: Cargo, slot: i64, value: i64) -> Ask {
    let name = format!("slot-{slot}");
    if cargo == Cargo::Dataplanes {
        put_dataplane(&name, value)
    } else if cargo == Cargo::Services {
        let spec = json!({
            "selector": {"dataplaneTags": {"number": value.to_string()}},
            "ports": [{"port": 80}],
        });
        let body = json!({
            "type": "MeshService",
            "mesh": MESH,
            "name": name,
            "labels": {"kuma.io/origin": "zone"},
            "spec": spec,
        });
        Ask::send(
            Method::PUT,
            format!("/meshes/{MESH}/meshservices/{name}"),
            &body,
        )
    } else if slot % 2 == 0 {
        put(MESH, &name, value)
    } else {
        let to = json!([{
            "targetRef": {"kind": "Mesh"},
            "default": {"tcp": {"maxConnectAttempt": value}},
        }]);
        let body = json!({"type": "MeshRetry", "mesh": MESH, "name": name, "spec": {"to": to}});
        Ask::send(
            Method::PUT,
            format!("/meshes/{MESH}/meshretries/{name}"),
            &body,
        )
    }
}

fn slot_of(resource: &Value) -> Option<(i64, i64)> {
    let value = number_of(resource)
        .or_else(|| {
            resource
                .pointer("/spec/to/0/default/tcp/maxConnectAttempt")?
                .as_i64()
        })
        .or_else(|| {
            resource
                .pointer("/spec/selector/dataplaneTags/number")?
                .as_str()?
                .parse()
                .ok()
        })
        .or_else(|| {
            resource
                .pointer("/networking/inbound/0/tags/value")?
                .as_str()?
                .parse()
                .ok()
        });
    Some((
        display_name(resource)?
            .strip_prefix("slot-")?
            .parse()
            .ok()?,
        value?,
    ))
}

/// Sets and empties slots of a cluster until the run stops, each step until it is acknowledged.
pub async fn writer(shared: &Shared, source: &Source, mut rng: Rng) {
    let mut actor = Actor::new(&shared.recorder, "sync");
    let mut connections = Connections::new(shared, source.site.hosts.start);
    let mut state = State::new();
    for n in (1..).take_while(|_| !shared.stopped()) {
        let slot = rng.below(SLOTS).cast_signed();
        let value = (state.remove(&slot).is_none() || rng.chance(75)).then_some(n);
        state.extend(value.map(|value| (slot, value)));
        let set = set_slot(source.cargo, slot, n);
        let ask = if value.is_some() {
            set
        } else {
            Ask {
                method: Method::DELETE,
                ..Ask::get(set.path)
            }
        };
        let step = Edn::Vector(vec![
            Edn::text(source.name()),
            Edn::Int(slot),
            Edn::option(value),
        ]);
        let writing = shared.sync_writers.read().await;
        actor.invoke("step", step.clone());
        while connections
            .write(&ask, Some(format!("sync-{n}")), 6, &mut rng)
            .await
            .kind
            != Type::Ok
        {
            if shared.stopped() {
                return actor.end(Type::Info, "step", step, Vec::new());
            }
        }
        actor.end(Type::Ok, "step", step, Vec::new());
        drop(writing);
        shared.pause(rng.between(0, 300)).await;
    }
}

/// The slots of a source as a node has them; at one revision, unless its writer is `held`.
async fn slots(
    connections: &mut Connections<'_>,
    source: &Source,
    held: bool,
) -> Result<State, String> {
    let kinds: &[&str] = match source.cargo {
        Cargo::Policies => &["meshcircuitbreakers", "meshretries"],
        Cargo::Dataplanes => &["dataplanes"],
        Cargo::Services => &["meshservices"],
    };
    let mut state = State::new();
    let mut revisions = Vec::new();
    for kind in kinds {
        // A mesh that has vanished has no slots, which the checker notices.
        let answer = connections
            .read(&Ask::get(format!("/meshes/{MESH}/{kind}")))
            .await
            .0?;
        revisions.push(answer.number("ikada-revision"));
        let page: Value = serde_json::from_slice(&answer.body).map_err(|e| e.to_string())?;
        let items = page["items"].as_array().into_iter().flatten();
        state.extend(
            items
                .filter(|item| {
                    source.cargo == Cargo::Policies
                        || item["labels"]["kuma.io/zone"] == source.site.name
                })
                .filter_map(slot_of),
        );
    }
    if held || revisions.first() == revisions.last() {
        Ok(state)
    } else {
        Err("written to between two lists".into())
    }
}

fn note(
    actor: &mut Actor<'_>,
    f: &str,
    source: &Source,
    viewer: &Site,
    read: Result<State, String>,
) {
    match read {
        Ok(state) => {
            let slots = state
                .into_iter()
                .map(|(slot, value)| Edn::Vector(vec![Edn::Int(slot), Edn::Int(value)]))
                .collect();
            actor.end(
                Type::Ok,
                f,
                Edn::Vector(vec![
                    Edn::text(source.name()),
                    Edn::text(viewer.name),
                    Edn::Vector(slots),
                ]),
                Vec::new(),
            );
        }
        Err(e) => actor.end(
            Type::Fail,
            f,
            Edn::Nil,
            vec![("error".to_owned(), Edn::text(e))],
        ),
    }
}

/// Every host with every other cluster whose slots it is to get.
pub fn viewers(shared: &Shared) -> Vec<(usize, Source)> {
    let mut all = Vec::new();
    for source in sources(shared) {
        let gets = |site: &&Site| {
            **site != source.site
                && (**site == shared.topology.main) == (source.cargo == Cargo::Dataplanes)
        };
        all.extend(
            shared
                .topology
                .sites()
                .filter(gets)
                .flat_map(|site| site.hosts.clone())
                .map(|host| (host, source.clone())),
        );
    }
    all
}

/// Reads the slots of a source on a host until the run stops.
pub async fn reader(shared: &Shared, host: usize, source: &Source, mut rng: Rng) {
    let mut actor = Actor::new(&shared.recorder, "sync");
    let mut connections = Connections::new(shared, host);
    while !shared.stopped() {
        actor.invoke("see", Edn::Nil);
        note(
            &mut actor,
            "see",
            source,
            shared.topology.site_of(host),
            slots(&mut connections, source, false).await,
        );
        shared.pause(rng.between(50, 400)).await;
    }
}

/// Holds the writers, and notes what each host shows once it has what the source has, or when time
/// is over.
pub async fn last_reads(shared: &Shared) {
    let Ok(_held) = tokio::time::timeout(CATCH_UP, shared.sync_writers.write()).await else {
        return shared.odd_answer(format!(
            "all is healed, and a step of sync was not acknowledged within {CATCH_UP:?}"
        ));
    };
    let mut actor = Actor::new(&shared.recorder, "sync");
    let wait = Wait::new("all hosts catch up", CATCH_UP).every(Duration::from_millis(100));
    // A read without an answer shows nothing about sync, so it is repeated for longer.
    let unanswered = Wait::new("all hosts answer", WAIT_LIMIT);
    for (host, source) in viewers(shared) {
        let mut here = Connections::new(shared, host);
        let mut there = Connections::new(shared, source.site.hosts.start);
        actor.invoke("see-last", Edn::Nil);
        let read = loop {
            let read = slots(&mut here, &source, true).await;
            let wait = if read.is_ok() { &wait } else { &unanswered };
            if (read.is_ok() && read == slots(&mut there, &source, true).await)
                || wait.retry("").await.is_err()
            {
                break read;
            }
        };
        note(
            &mut actor,
            "see-last",
            &source,
            shared.topology.site_of(host),
            read,
        );
    }
}
