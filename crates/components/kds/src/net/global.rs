//! The gRPC service of a node of the global.

use super::{
    activity::Activity,
    global_nodes::{NodeAnnouncer, NodesSource},
    node::{Node, Options, now, ticks},
    receiving::receive,
    rejections::Rejections,
    sending::{Caller, ReceiverState, Sending},
    stream::{
        AdminRpc, BATCHES, CLUSTER, DEPLOYMENT, HEALTH_CHECK, LINEAGE, Messages, NODES, OUTGOING,
        PROBE, Pipe, RENEWED_TOKEN, Raw, Wire,
    },
    tokens::{self, ZoneTokens},
};
use crate::{
    insight::{self, Insight},
    machine::{End, LinkError, shortened},
    protocol::Protocol,
    rules::{self, Direction},
};
use bytes::Bytes;
use futures::{StreamExt, future::ready, stream::BoxStream};
use http::HeaderMap;
use http_body_util::BodyExt;
use ikada_model::{Kind, ident};
use ikada_world::World;
use ikada_zone_state::{
    history::MAX_LINEAGE,
    sync::reader::UnsupportedRelease,
    zones::{Incarnation, Peer, incarnation},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::{Arc, Weak},
    time::SystemTime,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{
    Code, Request, Response, Status, body::Body, codec::CompressionEncoding,
    metadata::MetadataValue, server::Grpc,
};

/// Zones that may appear by connecting.
const MAX_ZONES: usize = 1000;
/// Calls of one zone that are open on a node. A link has eight.
const MAX_CALLS: usize = 48;
/// The ticks between two searches for subscriptions that nobody serves.
const FINALIZER_TICKS: usize = 4;
/// The answer to a health check: an `interval` of zero.
const NO_INTERVAL: Bytes = Bytes::from_static(&[0x0a, 0]);
const NO_QUORUM: &str = "this node of the global has no contact with a quorum of its cluster";
const UNFIT: &str = "this node of the global is unfit: see `ikadactl cluster status` there";

#[derive(Clone, Copy)]
enum Method {
    Sync(Protocol, Direction),
    Admin(AdminRpc),
    Nodes,
}

impl Method {
    fn of(path: &str) -> Option<Method> {
        if path == NODES {
            return Some(Method::Nodes);
        }

        let mut syncs = [Protocol::Kuma, Protocol::Ikada]
            .into_iter()
            .flat_map(|p| [(p, Direction::ToZone), (p, Direction::ToGlobal)]);
        let sync = syncs
            .find(|(protocol, direction)| protocol.path(*direction) == path)
            .map(|(p, d)| Method::Sync(p, d));
        sync.or_else(|| {
            AdminRpc::ALL
                .into_iter()
                .find(|rpc| rpc.path() == path)
                .map(Method::Admin)
        })
    }

    fn name(self) -> &'static str {
        match self {
            Method::Sync(_, Direction::ToZone) => "globalToZone",
            Method::Sync(_, Direction::ToGlobal) => "zoneToGlobal",
            Method::Admin(rpc) => rpc.name(),
            Method::Nodes => "nodes",
        }
    }
}

/// What the open calls of one zone on this node share.
#[derive(Default)]
struct ZoneCalls {
    /// The calls take turns in entering themselves into the zone's insight.
    insight: tokio::sync::Mutex<()>,
    activity: Activity,
    receiver: watch::Sender<ReceiverState>,
}

/// A call that was let in.
struct Call {
    zone: String,
    caller: Caller,
    source: IpAddr,
    token: Option<String>,
    incarnation: Option<Incarnation>,
    opened: SystemTime,
    turn: Arc<ZoneCalls>,
}

/// Is told each renewed token, and the address that asked for it.
pub type RenewalObserver = Box<dyn Fn(&str, IpAddr) + Send + Sync>;

/// Whether another node of the cluster is known to be fit.
pub type FitPeerCheck = Box<dyn Fn() -> bool + Send + Sync>;

/// Takes zones.
pub struct Global {
    node: Node,
    has_fit_peer: FitPeerCheck,
    nodes: NodesSource,
    on_renewal: RenewalObserver,
    tokens: watch::Receiver<ZoneTokens>,
    rejections: Rejections,
    turns: Mutex<HashMap<String, Weak<ZoneCalls>>>,
    /// Ids of the subscriptions that this process serves.
    served: Mutex<BTreeSet<String>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

fn unauthenticated(why: &str) -> Status {
    Status::unauthenticated(format!("authentication failed: {}", shortened(why)))
}

/// Another Zone that the same cluster has filled.
fn former_name(world: &World, zone: &str, cluster: &str) -> Option<String> {
    let is_same = |name: &&str| {
        *name != zone
            && !cluster.is_empty()
            && Peer::read(world, Some(name)).is_some_and(|peer| peer.cluster == cluster)
    };
    world
        .list(Kind::Zone)
        .map(|r| r.name())
        .find(is_same)
        .map(str::to_owned)
}

impl Global {
    /// It needs [`Global::run`] beside it. All streams end with `stop`.
    pub fn new(
        options: Options,
        tokens: watch::Receiver<ZoneTokens>,
        on_renewal: RenewalObserver,
        has_fit_peer: FitPeerCheck,
        nodes: NodesSource,
        stop: CancellationToken,
    ) -> Arc<Global> {
        let node = Node::new(options, Direction::ToZone, "");
        Arc::new(Global {
            node,
            has_fit_peer,
            nodes,
            on_renewal,
            tokens,
            rejections: Rejections::default(),
            turns: Mutex::default(),
            served: Mutex::default(),
            tasks: TaskTracker::new(),
            stop,
        })
    }

    /// Follows the store, and closes subscriptions that nobody serves. `living`: the processes of
    /// this cluster, as its leader sees them.
    pub async fn run(self: Arc<Self>, living: impl Fn(&World) -> BTreeSet<String> + Sync) {
        tokio::select! {
            () = self.stop.cancelled() => {}
            () = self.node.follow() => {}
            () = self.finalize(&living) => {}
        }
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Whether the write with this revision may have changed something that zones are sent. If so,
    /// the position of each zone will reach it.
    pub async fn may_sync(&self, revision: u64) -> bool {
        let Ok(snapshots) = self.node.snapshots().await else {
            return true;
        };
        let position = snapshots.borrow().position();
        revision > position.index
            || position
                .last_change_bound
                .is_none_or(|bound| revision <= bound.index)
    }

    async fn finalize(&self, living: &(impl Fn(&World) -> BTreeSet<String> + Sync)) {
        let Options {
            store,
            introduction,
            ..
        } = &self.node.options;
        let mut ticks = ticks();
        // Seen so twice: a new leader has not heard everybody yet, and a new process is not
        // announced at once.
        let mut suspects = BTreeSet::new();
        loop {
            for _ in 0..FINALIZER_TICKS {
                ticks.tick().await;
            }
            let world = store.world();
            let leads = *store.leadership().borrow() && store.fitness().is_fit();
            let living = living(&world);
            let orphan = |zone: &str| {
                let open = insight::open_subscription(&world, zone)?;
                let id = open["id"].as_str()?;
                let instance = open["globalInstanceId"].as_str()?;
                let is_gone = if instance == introduction.instance {
                    !self.served.lock().contains(id)
                } else {
                    leads && !living.contains(instance)
                };
                is_gone.then(|| (zone.to_owned(), id.to_owned()))
            };
            let orphans: BTreeSet<(String, String)> = world
                .list(Kind::ZoneInsight)
                .filter_map(|r| orphan(r.name()))
                .collect();
            for (zone, id) in orphans.intersection(&suspects) {
                let why = "the global node that had this KDS connection has lost it";
                self.node
                    .edit_insight(zone, false, |insight| insight.close(id, why, now()))
                    .await
                    .ok();
            }
            suspects = orphans;
            if leads {
                self.drop_outdated(&world).await;
            }
        }
    }

    async fn drop_outdated(&self, world: &World) {
        let all: Vec<_> = world
            .list(Kind::ZoneInsight)
            .map(|r| (r.name(), insight::outdated(world, r, now())))
            .collect();
        for (zone, fields) in all {
            for field in fields {
                self.node
                    .edit_insight(zone, false, |insight| insight.note(field, ""))
                    .await
                    .ok();
            }
        }
    }

    fn turn(&self, zone: &str) -> Result<Arc<ZoneCalls>, Status> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(zone).and_then(Weak::upgrade).unwrap_or_default();
        if Arc::strong_count(&turn) > MAX_CALLS {
            return Err(Status::resource_exhausted(format!(
                "the zone has {MAX_CALLS} calls open"
            )));
        }
        turns.insert(zone.to_owned(), Arc::downgrade(&turn));
        Ok(turn)
    }

    /// Fails if zones are to use another node. A stale node can sync nothing, and cannot know
    /// whether another is fit. Any other unfit node keeps its zones unless one is.
    fn check_fitness(&self) -> Result<(), Status> {
        let fitness = self.node.options.store.fitness();
        if fitness.stale.is_some() {
            return Err(Status::unavailable(NO_QUORUM));
        }
        if !fitness.is_fit() && (self.has_fit_peer)() {
            // The caller may not be authenticated, so it gets no details.
            return Err(Status::unavailable(UNFIT));
        }
        Ok(())
    }

    fn let_in(&self, headers: &HeaderMap, address: IpAddr) -> Result<Call, Status> {
        let text = |name: &str| {
            headers
                .get(name)
                .map(|value| value.to_str().unwrap_or_default())
        };
        let zone = text("client-id")
            .ok_or_else(|| Status::invalid_argument("\"client-id\" is not present in metadata"))?;
        if let Some(reason) = ident::zone_error(zone) {
            return Err(Status::invalid_argument(format!("\"client-id\" {reason}")));
        }
        let store = &self.node.options.store;
        let opened = SystemTime::now();
        let world = store.world();
        self.check_fitness()?;
        if !store.contact().is_recent() || rules::deployment(&world).is_empty() {
            return Err(Status::unavailable(NO_QUORUM));
        }
        let token =
            text("authorization").map(|value| value.trim().rsplit(' ').next().unwrap_or_default());
        self.tokens
            .borrow()
            .check(&tokens::deciding(&world), (zone, address), token, opened)
            .map_err(|why| unauthenticated(&why))?;
        // The stream with a zone's resources names no version, but Kuma 3 marks all its calls.
        if text("zone-version") == Some("v3") {
            return Err(Status::failed_precondition(UnsupportedRelease.to_string()));
        }
        if world.find(Kind::Zone, "", zone).is_none() && world.list(Kind::Zone).count() >= MAX_ZONES
        {
            return Err(Status::resource_exhausted(format!(
                "the global has {MAX_ZONES} zones: delete one, or create this one by hand"
            )));
        }
        let incarnation = headers
            .get(incarnation::HEADER)
            .and_then(|value| Incarnation::from_header(value.as_bytes()));
        if let Some(((known, offered), own)) = Peer::read(&world, Some(zone))
            .zip(incarnation.as_ref())
            .zip((self.node.options.incarnation)())
        {
            known
                .check_incarnation(offered, Some(&own))
                .map_err(|why| Status::already_exists(why.to_string()))?;
        }
        let cluster = shortened(text(CLUSTER).unwrap_or_default());
        let lineage = text(LINEAGE)
            .unwrap_or_default()
            .split(',')
            .filter(|id| !id.is_empty() && !cluster.is_empty());
        let lineage = lineage.take(MAX_LINEAGE).map(shortened).collect();
        let caller = Caller {
            cluster,
            lineage,
            address: address.to_string(),
            has_token: token.is_some(),
        };
        Ok(Call {
            zone: zone.to_owned(),
            caller,
            source: address,
            token: token.map(str::to_owned),
            incarnation,
            opened,
            turn: self.turn(zone)?,
        })
    }

    /// Makes the Zone, and notes the call in its insight, unless another cluster has that name.
    async fn enter(&self, call: &Call, method: Option<Method>) -> Result<(), Status> {
        let Call { zone, caller, .. } = call;
        let Options {
            store,
            introduction,
            ..
        } = &self.node.options;
        let _turn = call.turn.insight.lock().await;

        // The zone may have been deleted, and its token revoked, while the call waited.
        let world = store.world();
        let appears = world.find(Kind::Zone, "", zone).is_none();
        if appears {
            let claimed = (zone.as_str(), call.source);
            let token = call.token.as_deref();
            self.tokens
                .borrow()
                .check(&tokens::deciding(&world), claimed, token, call.opened)
                .map_err(|why| unauthenticated(&why))?;
        }

        let former = method
            .is_none()
            .then(|| former_name(&world, zone, &caller.cluster))
            .flatten();
        if let Some(former) = &former {
            tracing::warn!(
                zone,
                "this zone was named {former} before; other zones get what it had then until \
                 `ikadactl delete zone {former}`"
            );
        }
        let token_id = call.token.as_deref().and_then(tokens::token_id);
        let note = |insight: &mut Insight| {
            insight.check_owner(
                &store.world(),
                &caller.cluster,
                &caller.lineage,
                &caller.address,
                now(),
            )?;
            insight
                .admit(&caller.cluster, &caller.address, now())
                .inspect(|()| token_id.iter().for_each(|id| insight.note_token(id)))
                .map(|()| match method {
                    // A ZoneInsight has no field for these streams.
                    Some(Method::Admin(AdminRpc::Rollout) | Method::Nodes) => {}
                    Some(method) => insight.stream(
                        method.name(),
                        matches!(method, Method::Admin(_)),
                        &introduction.instance,
                        now(),
                    ),
                    None => {
                        insight.checked(now());
                        insight.note("formerName", former.clone());
                    }
                })
        };
        self.node
            .edit_insight(zone, appears, note)
            .await
            .map_err(|e| Status::unavailable(e.0))?
            .map_err(|conflict| Status::already_exists(conflict.to_string()))
    }

    /// A zone that is about to join has to learn that its name is taken before it moves any keys.
    fn check_name_for_probe(&self, Call { zone, caller, .. }: &Call) -> Result<(), Status> {
        match Peer::read(&self.node.options.store.world(), Some(zone)) {
            Some(owner) if !owner.allows(&caller.cluster, &caller.lineage) => {
                Err(Status::already_exists(format!(
                    "the name {zone:?} belongs to another cluster. Give this zone another \
                     multizone.zone.name; if it replaces that cluster, run `ikadactl delete zone \
                     {zone}` on the global first, which revokes the token of that cluster"
                )))
            }
            _ => Ok(()),
        }
    }

    fn renew_token(&self, call: &Call) -> Result<String, Status> {
        if let Some(why) = self.node.options.store.fitness().doubtful_clock {
            return Err(Status::unavailable(why));
        }

        let deciding = tokens::deciding(&self.node.options.store.world());
        let token = call.token.as_deref().unwrap_or_default();
        let renewed = self
            .tokens
            .borrow()
            .renew(&deciding, &call.zone, token, call.opened)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        // A stolen token shows here as a second address for one zone.
        tracing::info!(
            zone = call.zone,
            address = call.caller.address,
            "renewed a zone's token"
        );
        (self.on_renewal)(&renewed, call.source);
        Ok(renewed)
    }

    /// Logs a rejected call. If a known zone of that name is offline, its insight gets the reason.
    async fn report_rejection(&self, zone: &str, address: IpAddr, status: &Status) {
        let world = self.node.options.store.world();
        let reason = status.message();
        let is_known = world.find(Kind::Zone, "", zone).is_some();
        if !self.rejections.is_due(is_known.then_some(zone), reason) {
            return;
        }
        tracing::warn!(zone, %address, "a zone is refused: {reason}");
        if is_known
            && matches!(
                status.code(),
                Code::Unauthenticated | Code::FailedPrecondition
            )
        {
            let text = format!("a call from {address} under this name was refused: {reason}");
            self.node
                .edit_insight(zone, false, |insight| insight.note_rejection(&text, now()))
                .await
                .ok();
        }
    }

    /// Answers a gRPC request from this address.
    pub async fn handle(
        self: Arc<Self>,
        request: http::Request<Body>,
        address: IpAddr,
    ) -> http::Response<Body> {
        let (head, body) = request.into_parts();
        let method = Method::of(head.uri.path()).filter(|method| {
            !matches!(method, Method::Admin(_)) || self.node.options.admin.is_some()
        });
        let is_probe = head.uri.path() == PROBE;
        if method.is_none() && !is_probe && head.uri.path() != HEALTH_CHECK {
            return Status::unimplemented("this port is for the sync of zones").into_http();
        }
        if !ikada_request_budget::grpc::has_grpc_content_type(&head.headers) {
            return ikada_request_budget::grpc::Rejection::of_content_type().into_http();
        }
        let entered = async {
            let call = self.let_in(&head.headers, address)?;
            if !is_probe {
                self.enter(&call, method).await?;
                self.rejections.clear(&call.zone);
            } else {
                self.check_name_for_probe(&call)?;
            }
            Ok::<_, Status>(call)
        };
        let call = match entered.await {
            Ok(call) => Arc::new(call),
            Err(status) => {
                let zone = shortened(
                    head.headers
                        .get("client-id")
                        .and_then(|name| name.to_str().ok())
                        .unwrap_or_default(),
                );
                if !is_probe {
                    self.report_rejection(&zone, address, &status).await;
                }
                return status.into_http();
            }
        };
        let renewed = match (is_probe && head.headers.contains_key(RENEWED_TOKEN))
            .then(|| self.renew_token(&call))
            .transpose()
        {
            Ok(renewed) => renewed,
            Err(status) => return status.into_http(),
        };
        let activity = call.turn.activity.clone();
        let body = Body::new(body.map_frame(move |frame| {
            activity.record(frame.data_ref().map_or(0, Bytes::len));
            frame
        }));
        let gzip = CompressionEncoding::Gzip;
        let request = http::Request::from_parts(head, body);
        let intake = match method {
            Some(Method::Sync(protocol, _)) => self.node.options.sync_intake(protocol),
            _ => self.node.options.intake(),
        };
        let request = match intake.accept(request) {
            Ok(request) => request,
            Err(rejection) => return rejection.into_http(),
        };
        let mut grpc = Grpc::new(Raw)
            .accept_compressed(gzip)
            .send_compressed(gzip)
            .max_decoding_message_size(self.node.options.max_message);
        let Some(method) = method else {
            let healthy = |_: Request<Bytes>| {
                let mut response = Response::new(NO_INTERVAL);
                response
                    .metadata_mut()
                    .insert("features", MetadataValue::from_static(BATCHES));
                if let Ok(id) = rules::deployment(&self.node.options.store.world()).parse() {
                    response.metadata_mut().insert(DEPLOYMENT, id);
                }
                let own = (self.node.options.incarnation)().map(|own| own.header());
                for (name, value) in [(incarnation::HEADER, &own), (RENEWED_TOKEN, &renewed)] {
                    if let Some(value) = value.as_ref().and_then(|value| value.parse().ok()) {
                        response.metadata_mut().insert(name, value);
                    }
                }
                ready(Ok(response))
            };
            return grpc
                .unary(tower::service_fn(healthy), request.map(Messages::into_body))
                .await;
        };
        // tonic only writes the responses, so it gets an empty body.
        let (head, messages) = request.into_parts();
        let mut responses = Some(self.open(call, method, messages));
        let respond = move |_| {
            ready(
                responses
                    .take()
                    .map(Response::new)
                    .ok_or_else(|| Status::internal("the stream was answered already")),
            )
        };
        grpc.streaming(
            tower::service_fn(respond),
            http::Request::from_parts(head, Body::empty()),
        )
        .await
    }

    /// Serves a stream in a task of its own. Gives its messages, and last why it has ended.
    fn open(
        self: &Arc<Self>,
        call: Arc<Call>,
        method: Method,
        mut rx: Messages,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        let (tx, messages) = mpsc::channel(OUTGOING);
        let (ended, why) = oneshot::channel();
        let global = self.clone();
        let mut rejection = rx.rejection();
        self.tasks.spawn(async move {
            let status = global.serve(&call, method, Pipe { tx, rx }).await;
            ended.send(rejection.try_recv().unwrap_or(status)).ok()
        });
        let last = async {
            Err(why
                .await
                .unwrap_or_else(|_| Status::internal("stream failed")))
        };
        futures::stream::select(
            ReceiverStream::new(messages).map(Ok),
            futures::stream::once(last),
        )
        .boxed()
    }

    async fn serve(&self, call: &Call, method: Method, pipe: Pipe) -> Status {
        let node = &self.node;
        let zone = &call.zone;
        let wire = |protocol, pipe: Pipe| {
            Wire::new(
                protocol,
                call.turn.activity.clone(),
                pipe.tx,
                ready(Ok(pipe.rx)),
            )
        };
        match method {
            Method::Sync(protocol, Direction::ToZone) => {
                let mut sending = Sending::new(node, zone, protocol, call.caller.clone());
                // A zone of Kuma that has nothing sends nothing.
                if protocol == Protocol::Ikada {
                    call.turn.receiver.send_replace(ReceiverState::Unopened);
                    sending = sending.with_receiver(call.turn.receiver.subscribe());
                }
                tracing::info!(
                    zone,
                    address = call.caller.address,
                    protocol = protocol.name(),
                    token = call.caller.has_token,
                    "a zone has connected"
                );
                self.served.lock().insert(sending.id().to_owned());
                let status = self
                    .supervise(call, sending.run(wire(protocol, pipe)))
                    .await;
                tracing::info!(zone, "a zone is disconnected: {}", status.message());
                sending.close(&status.message().into()).await;
                self.served.lock().remove(sending.id());
                status
            }
            Method::Sync(protocol, direction) => {
                let end = End {
                    lineage: call.caller.lineage.clone(),
                    incarnation: call.incarnation.clone(),
                    ..node.end(direction, zone)
                };
                call.turn.receiver.send_replace(ReceiverState::Receiving);
                let complete = || {
                    call.turn.receiver.send_replace(ReceiverState::Complete);
                };
                let status = self
                    .supervise(
                        call,
                        receive(
                            node,
                            end,
                            protocol,
                            wire(protocol, pipe),
                            None,
                            || (),
                            complete,
                        ),
                    )
                    .await;
                tracing::info!(
                    zone,
                    "no more resources are accepted from a zone: {}",
                    status.message()
                );
                status
            }
            Method::Admin(rpc) => {
                let served = async {
                    node.options
                        .admin
                        .as_ref()
                        .ok_or("not served")?
                        .on_global(zone, rpc, pipe)
                        .await;
                    Err("stream stopped".into())
                };
                self.supervise(call, served).await
            }
            Method::Nodes => {
                let announcer = NodeAnnouncer {
                    node,
                    zone,
                    token: call.token.as_deref(),
                    source: &self.nodes,
                    tokens: &self.tokens,
                };
                self.supervise(call, announcer.run(pipe)).await
            }
        }
    }

    async fn supervise(
        &self,
        call: &Call,
        stream: impl Future<Output = Result<!, LinkError>>,
    ) -> Status {
        tokio::select! {
            Err(why) = stream => Status::aborted(why.0),
            status = self.objection(call) => status,
            () = self.stop.cancelled() => Status::unavailable("the global's node that held the connection was shut down"),
        }
    }

    /// Until the token is revoked, or the zone is to use another node.
    async fn objection(&self, call: &Call) -> Status {
        let store = &self.node.options.store;
        let mut ticks = ticks();
        let mut checked = None;
        loop {
            ticks.tick().await;
            if let Err(status) = self.check_fitness() {
                return status;
            }

            let deciding = (
                self.tokens.borrow().clone(),
                tokens::deciding(&store.world()),
            );
            if checked.as_ref() != Some(&deciding)
                && let Err(why) = deciding.0.check(
                    &deciding.1,
                    (&call.zone, call.source),
                    call.token.as_deref(),
                    call.opened,
                )
            {
                return unauthenticated(&why);
            }
            checked = Some(deciding);
        }
    }
}
