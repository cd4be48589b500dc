//! `GET /_watch`: changes as server-sent events, none left out without saying so
//! (`docs/reference/rest.md`).

use crate::{
    base::{
        auth::Action,
        body,
        call::Call,
        caller::Caller,
        consistency::{Level, revision},
        error::ApiError,
        feed::Feed,
        interest::Interest,
        list::Query,
        reply::{Content, Describe, Prepared, Schemas},
    },
    handlers::reads::{read::render, watch_summary::Summary},
};
use axum::body::Body;
use bytes::Bytes;
use ikada_model::{Key, Kind, Resource};
use ikada_world::{Happened, Replicator, World};
use serde::Serialize;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};

/// A reader that takes nothing for so long is left.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// A watch ends after this time, so that who may not read any more does not; clients come back with
/// `Last-Event-ID`.
const LIFETIME: Duration = Duration::from_secs(3600);
/// How long a watch on a node that is behind waits for the revision that its client has seen
/// elsewhere.
const CATCH_UP: Duration = Duration::from_secs(30);
/// Events go out in pieces of about this size, in bytes, and so many pieces may be under way.
const CHUNK: usize = 64 << 10;
const CHUNKS: usize = 2;
/// Changes that are taken from the past at once.
const TAKE: usize = 256;
const TITLE: &str = "Could not watch resources";

#[derive(Serialize)]
struct Event<'a> {
    r#type: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    mesh: &'a str,
    name: &'a str,
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    resource: Option<body::Ordered>,
}

/// Why a watch ends: the client left or is too slow, or the node cannot vouch for being up to date.
struct Ended;

/// What is asked for: `kinds` (types or paths, separated by commas; all that the user may read) and
/// `mesh`.
fn wanted(caller: &Caller, query: &Query, is_summary: bool) -> Result<Interest, ApiError> {
    let mesh = query.non_empty("mesh");
    let named: Vec<&str> = query
        .all("kinds")
        .flat_map(|k| k.split(','))
        .map(str::trim)
        .filter(|k| !k.is_empty())
        .collect();
    let about_mesh =
        |kind: Kind| kind.is_mesh_scoped() || matches!(kind, Kind::Mesh | Kind::MeshInsight);
    // A ServiceInsight is not shown in the form in which it is stored.
    let shown = |kind: Kind| !kind.descriptor().path.is_empty() && kind != Kind::ServiceInsight;
    if named.is_empty() {
        let may = |kind: &Kind| {
            shown(*kind)
                && caller.may(Action::list(*kind, mesh))
                && (mesh.is_none() || about_mesh(*kind))
        };
        // A caller who may list nothing is refused.
        caller.require(Action::list(
            Kind::all().find(may).unwrap_or(Kind::Mesh),
            mesh,
        ))?;
        // This puts the reading of secrets into the audit log. A summary shows neither their names
        // nor their content.
        let mut secrets =
            Kind::all().filter(|kind| !is_summary && kind.descriptor().admin_only && may(kind));
        secrets.try_for_each(|kind| caller.require(Action::list(kind, mesh)))?;
        return Ok(Interest::new(Kind::all().filter(may), mesh));
    }
    let mut kinds = Vec::new();
    for name in named {
        let found = Kind::by_name(name)
            .or_else(|| Kind::by_path(name))
            .filter(|k| shown(*k));
        let kind = found.ok_or_else(|| {
            ApiError::bad_request(format!(
                "bad request: there is no kind {name:?} to watch: name types or paths as \
                 /_resources lists them"
            ))
        })?;
        caller.require(Action::list(kind, mesh))?;
        if mesh.is_some() && !about_mesh(kind) {
            return Err(ApiError::bad_request(format!(
                "bad request: {kind} does not live in a mesh: leave \"mesh\" out"
            )));
        }
        kinds.push(kind);
    }
    Ok(Interest::new(kinds, mesh))
}

/// A stream of server-sent events.
pub struct Events;

impl Describe for Events {
    fn describe(_: &mut Schemas) -> Vec<Content> {
        vec![Content::other("text/event-stream")]
    }
}

/// The stream of events. `Last-Event-ID` goes before `index`: browsers come back with the address
/// of their first request.
pub async fn answer(call: Call) -> Result<Prepared<Events>, ApiError> {
    let state = &*call.state;
    let headers = &call.parts.headers;
    let reading = &call.reading;
    let is_summary = call.flag("summary", false)?;
    let interest = Arc::new(wanted(&call.caller, &call.query, is_summary)?);
    let bad_id = || {
        ApiError::bad_request("bad request: Last-Event-ID must be the id of an event of this API")
    };
    let last = headers
        .get("last-event-id")
        .map(|v| v.to_str().ok().and_then(revision).ok_or_else(bad_id))
        .transpose()?;
    let from = last.or(reading.index).filter(|index| *index > 0);
    let slot = state.feed.slot()?;
    let world = reading.fresh(state, TITLE).await?;
    let index = world.index();
    let (out, pieces) = mpsc::channel(CHUNKS);
    let replicator = state.replicator.clone();
    let feed = state.feed.clone();
    let stop = state.stop.clone();
    let is_filtered = interest
        .kinds()
        .any(|kind| !call.caller.reads_all(kind, interest.mesh()));
    let watch = Watch {
        shown: is_filtered.then(BTreeSet::new),
        caller: call.caller.clone(),
        replicator,
        feed,
        interest,
        level: reading.level(),
        heartbeat: state.options.watch_heartbeat,
        out: out.clone(),
        piece: String::new(),
        next_beat: Instant::now(),
    };
    let stream = async move {
        if is_summary {
            let Watch {
                caller,
                replicator,
                feed,
                interest,
                heartbeat,
                out,
                ..
            } = watch;
            drop(world);
            Summary {
                caller,
                replicator,
                feed,
                interest,
                heartbeat,
                send_timeout: SEND_TIMEOUT,
                out,
            }
            .run(index)
            .await
        } else {
            watch.run(from, world).await.ok()
        }
    };
    tokio::spawn(async move {
        tokio::select! {
            _ = stream => {}
            () = out.closed() => {}
            () = stop.cancelled() => {}
            () = tokio::time::sleep(LIFETIME) => {}
        }
        drop(slot);
    });
    let events = ReceiverStream::new(pieces).map(Ok::<Bytes, !>);
    let mut response = body::event_stream(Body::from_stream(events));
    reading.label(state, index, &mut response);
    Ok(response.into())
}

struct Watch {
    caller: Caller,
    /// For a caller who may read only some resources: those that the client has. One that the
    /// caller may no longer read is sent as deleted.
    shown: Option<BTreeSet<Key>>,
    replicator: Arc<dyn Replicator>,
    feed: Arc<Feed>,
    interest: Arc<Interest>,
    level: Level,
    heartbeat: Duration,
    out: mpsc::Sender<Bytes>,
    /// What goes out next.
    piece: String,
    next_beat: Instant,
}

impl Watch {
    async fn run(mut self, from: Option<u64>, world: Arc<World>) -> Result<(), Ended> {
        self.piece.push_str("retry: 1000\n\n");
        let mut at = match from {
            Some(_) if self.shown.is_some() => {
                self.resync(
                    "a watch that is filtered by roles cannot resume: the full state follows",
                )
                .await?
            }
            Some(index) if self.reaches(index, &world).await => index,
            Some(index) => {
                let why = format!(
                    "revision {index} is ahead of this cluster, as after a restore: its full \
                     state follows"
                );
                self.resync(&why).await?
            }
            None => self.snapshot(&world).await?,
        };
        loop {
            let Some((happened, up_to)) = self.feed.after(at, &self.interest, TAKE) else {
                let why = format!(
                    "what happened after revision {at} is no longer fully known here: the full \
                     state follows"
                );
                at = self.resync(&why).await?;
                continue;
            };
            if !happened.is_empty() {
                self.events(&happened).await?;
            }
            at = up_to;
            self.flush().await?;
            let feed = self.feed.clone();
            if tokio::time::timeout_at(self.next_beat, feed.changed(at, &self.interest))
                .await
                .is_err()
            {
                self.beat(&mut at).await?;
            }
        }
    }

    /// Whether this node has what the client has. One that only lags gets some time.
    async fn reaches(&self, index: u64, world: &World) -> bool {
        let reached = async {
            while self.replicator.world().index() < index {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        // Everything that was acknowledged is in a linearizable world.
        world.index() >= index
            || (self.level != Level::Linearizable
                && tokio::time::timeout(CATCH_UP, reached).await.is_ok())
    }

    /// Everything, then `synced`. Gives the entry that it is the state of.
    async fn snapshot(&mut self, world: &World) -> Result<u64, Ended> {
        let interest = self.interest.clone();
        self.shown.iter_mut().for_each(BTreeSet::clear);
        for kind in interest.kinds() {
            let all: Vec<Arc<Resource>> = match interest.mesh().filter(|_| kind.is_mesh_scoped()) {
                Some(mesh) => world.list_in(kind, mesh).cloned().collect(),
                None => world
                    .list(kind)
                    .filter(|r| interest.wants(&r.key))
                    .cloned()
                    .collect(),
            };
            for r in all {
                if self.as_seen(&r.key, Some(r.clone())).flatten().is_none() {
                    continue;
                }
                self.event("sync", &r.key, r.version, Some((world, &r)), None)
                    .await?;
            }
        }
        let index = world.index();
        self.piece.push_str(&format!(
            "event: synced\nid: {index}\ndata: {{\"revision\":{index}}}\n\n"
        ));
        self.flush().await?;
        Ok(index)
    }

    async fn resync(&mut self, reason: &str) -> Result<u64, Ended> {
        let world = self.replicator.world();
        let data = serde_json::json!({"reason": reason, "revision": world.index()});
        self.piece
            .push_str(&format!("event: resync\ndata: {data}\n\n"));
        self.snapshot(&world).await
    }

    /// What the caller learns of a change: nothing, a deletion, or the resource.
    fn as_seen(
        &mut self,
        key: &Key,
        resource: Option<Arc<Resource>>,
    ) -> Option<Option<Arc<Resource>>> {
        let visible = resource.filter(|resource| self.caller.sees(resource));
        let is_told = match (&mut self.shown, &visible) {
            (Some(shown), Some(_)) => {
                shown.insert(key.clone());
                true
            }
            (Some(shown), None) => shown.remove(key),
            (None, Some(_)) => true,
            (None, None) => self.caller.reads_any_version(key),
        };
        is_told.then_some(visible)
    }

    /// Changes of whole entries. The id of an entry is on its last event alone, so that who comes
    /// back with it has all of the entry.
    async fn events(&mut self, happened: &[Happened]) -> Result<(), Ended> {
        let world = self.replicator.world();
        for entry in happened.chunk_by(|a, b| a.index == b.index) {
            let shown: Vec<(&Happened, Option<Arc<Resource>>)> = entry
                .iter()
                .filter_map(|h| Some((h, self.as_seen(&h.key, after(&world, h)?)?)))
                .collect();
            for (i, (h, resource)) in shown.iter().enumerate() {
                let id = (i + 1 == shown.len()).then_some(h.index);
                let name = if resource.is_some() { "put" } else { "delete" };
                self.event(
                    name,
                    &h.key,
                    h.index,
                    resource.as_deref().map(|r| (&*world, r)),
                    id,
                )
                .await?;
            }
        }
        Ok(())
    }

    async fn event(
        &mut self,
        name: &str,
        key: &Key,
        revision: u64,
        resource: Option<(&World, &Resource)>,
        id: Option<u64>,
    ) -> Result<(), Ended> {
        let event = Event {
            r#type: key.kind.name(),
            mesh: &key.mesh,
            name: &key.name,
            revision,
            resource: resource.map(|(w, r)| render(w, r)),
        };
        let data = serde_json::to_string(&event).map_err(|e| {
            tracing::error!(
                target: "ikada_api::watch",
                error = %e,
                "an event cannot be encoded as JSON"
            );
            Ended
        })?;
        let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
        self.piece
            .push_str(&format!("event: {name}\n{id}data: {data}\n\n"));
        if self.piece.len() >= CHUNK {
            self.flush().await
        } else {
            Ok(())
        }
    }

    async fn flush(&mut self) -> Result<(), Ended> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = Bytes::from(std::mem::take(&mut self.piece));
        self.next_beat = Instant::now() + self.heartbeat;
        self.out
            .send_timeout(piece, SEND_TIMEOUT)
            .await
            .map_err(|_| Ended)
    }

    /// A comment with an id: the client's `Last-Event-ID` moves on although nothing of interest
    /// happens.
    async fn beat(&mut self, at: &mut u64) -> Result<(), Ended> {
        if self.level != Level::Stale && !self.replicator.contact().is_recent() {
            tracing::info!(
                target: "ikada_api::watch",
                "a watch ends: this node lost contact with the leader"
            );
            return Err(Ended);
        }
        if let Some((happened, up_to)) = self.feed.after(*at, &self.interest, 1)
            && happened.is_empty()
        {
            *at = up_to;
        }
        self.piece.push_str(&format!(": alive\nid: {at}\n\n"));
        self.flush().await
    }
}

/// What a change shows: the resource, or that it is gone. `None` for a change of status of what is
/// gone, of which the deletion tells.
fn after(world: &World, h: &Happened) -> Option<Option<Arc<Resource>>> {
    if h.status && !h.key.kind.descriptor().insight {
        return h
            .after
            .as_ref()
            .and(world.get(&h.key))
            .map(|r| Some(r.clone()));
    }
    Some(h.after.clone())
}
