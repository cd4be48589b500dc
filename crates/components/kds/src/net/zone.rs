//! The leader of a zone holds the link to the global.

use super::{
    diagnosis,
    dial::{self, Connection},
    global_nodes::NodeLearner,
    history::begin_history,
    node::{Node, Options, TICK, now, ticks},
    receiving::receive,
    rounds::{AddressSource, Outage, REMINDER, Rounds},
    sending::{Caller, Sending},
    stream::{AdminRpc, OPENING_SILENCE, Pipe, Wire},
    tokens,
};
use crate::{
    insight::{self, Insight},
    machine::{End, LinkError},
    protocol::Protocol,
    rules::Direction,
};
use bytes::Bytes;
use ikada_config_types::kds::Dialing;
use ikada_model::{
    GoDuration, Timestamp,
    protobuf::{Message, Type, field, wire},
};
use ikada_pki::token::key_id;
use ikada_world::World;
use ikada_zone_state::{
    global_nodes::learned_addresses,
    zones::{self, GlobalAccess, Membership, Peer},
};
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};
use tokio::{
    sync::{Notify, broadcast::error::RecvError, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::Code;

/// The limit for connecting to an address that keeps sending.
const MAX_CONNECT: Duration = Duration::from_secs(60);
/// How long the configured addresses are dialled alone.
const HEAD_START: Duration = Duration::from_millis(250);
/// The least time between two looks at a store that changes.
const STORE_PAUSE: Duration = Duration::from_millis(100);
/// The time between two looks at the token and at Kuma, and before a stream is opened again.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a zone checks its standing although neither the store nor its settings have changed.
const RECHECK: Duration = Duration::from_secs(10);
/// A link that has lasted so long was a success.
const STEADY: Duration = Duration::from_secs(5);
/// Between two health checks, where Kuma asks for nothing else.
const HEALTH_INTERVAL: Duration = Duration::from_secs(300);
const NOT_JOINED: &str = "this zone has meshes of its own and does not sync with its global, \
                          which would replace them: see `ikadactl zone join --help`";
const NO_ADDRESS: &str = "this zone has synced with a global, but multizone.zone.globalAddress is \
                          not set on its leader, so sync has stopped: set it on every node, or \
                          run `ikadactl zone leave`";
const KUMA_RUNS: &str = "this zone connects to its global when Kuma has stopped";
const INCOMPLETE: &str = "this zone receives from its global, but sends nothing until it knows \
                          its own proxies: it must have read its Kubernetes cluster, replaced Kuma \
                          in a takeover, and had proxies for a minute after a restore";

static HEALTH: Message = Message {
    name: "kuma.mesh.v1alpha1.ZoneHealthCheckResponse",
    fields: &[field(1, "interval", Type::Duration)],
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Alone,
    /// It has synced before, and no node has an address any more.
    NoAddress,
    NotJoined,
    Member,
}

/// A connection that has passed the global's health check.
struct Opened {
    connection: Connection,
    /// The token that it sends.
    token: String,
    protocol: Protocol,
    health: Bytes,
}

struct Zone<'a> {
    name: &'a str,
    node: Node,
    dialing: &'a watch::Receiver<Dialing>,
}

/// Runs on every node of a zone, and acts while that leads and the zone has a global.
pub async fn run_zone(
    options: Options,
    name: String,
    dialing: watch::Receiver<Dialing>,
    stop: CancellationToken,
) {
    let mut leads = options.store.leadership();
    let terms = async {
        while leads.wait_for(|leads| *leads).await.is_ok() {
            let zone = Zone {
                name: &name,
                node: Node::new(options.clone(), Direction::ToGlobal, &name),
                dialing: &dialing,
            };
            let standing = zone.standing(&options.store.world());
            tokio::select! {
                _ = leads.wait_for(|leads| !*leads) => {}
                () = zone.leaves(standing) => {}
                never = zone.act(standing) => match never {},
            }
        }
    };
    stop.run_until_cancelled(terms).await;
}

/// Kuma can be told to end links whose zone does not call.
async fn check_health(connection: &Connection, mut answer: Bytes) -> Result<!, LinkError> {
    loop {
        let asked = wire::decode(&HEALTH, &answer).ok().and_then(|answer| {
            GoDuration::parse(answer["interval"].as_str()?)
                .ok()?
                .to_std()
        });
        sleep(
            asked
                .filter(|interval| !interval.is_zero())
                .map_or(HEALTH_INTERVAL, |interval| interval.max(TICK)),
        )
        .await;
        answer = connection.clone().check_health().await?.1;
    }
}

impl Zone<'_> {
    fn standing(&self, world: &World) -> Standing {
        let has_address = self.dialing.borrow().has_address();
        match zones::membership(world) {
            Some(Membership::Left) => Standing::Alone,
            None if !has_address && Peer::read(world, None).is_some() => Standing::NoAddress,
            None if !has_address => Standing::Alone,
            _ if zones::may_sync(world) => Standing::Member,
            _ => Standing::NotJoined,
        }
    }

    fn access(&self) -> Result<GlobalAccess, LinkError> {
        let dialing = self.dialing.borrow().clone();
        dial::access(&dialing, &self.node.options.store.world())
    }

    /// Until it has another standing.
    async fn leaves(&self, standing: Standing) {
        let store = &self.node.options.store;
        let mut changes = store.subscribe();
        let mut dialing = self.dialing.clone();
        while self.standing(&store.world()) == standing {
            let is_closed = tokio::select! {
                change = timeout(RECHECK, changes.recv()) => matches!(
                    change,
                    Ok(Err(RecvError::Closed))
                ),
                // The address may also come from the settings of another node, without a change of
                // the store.
                Ok(()) = dialing.changed() => false,
            };
            if is_closed {
                std::future::pending::<()>().await;
            }
            // A busy store is not followed entry by entry.
            sleep(STORE_PAUSE).await;
            changes = changes.resubscribe();
        }
    }

    async fn act(&self, standing: Standing) -> ! {
        match standing {
            Standing::Alone => {
                self.note_offline("").await;
                // A zone that has left is no longer frozen.
                self.node
                    .edit_insight(self.name, false, |insight| insight.note("held", ""))
                    .await
                    .ok();
            }
            Standing::NoAddress | Standing::NotJoined => {
                let why = if standing == Standing::NoAddress {
                    NO_ADDRESS
                } else {
                    NOT_JOINED
                };
                tracing::warn!("{why}");
                self.note_offline(why).await;
            }
            Standing::Member => tokio::select! {
                () = self.node.follow() => {}
                () = self.keep_linked() => {}
            },
        }
        std::future::pending().await
    }

    /// Also ends what an earlier leader has left open.
    async fn note_offline(&self, why: &str) {
        let world = self.node.options.store.world();
        let open = insight::open_subscription(&world, self.name)
            .and_then(|open| open["id"].as_str())
            .unwrap_or_default();
        let note = |insight: &mut Insight| {
            insight.close(open, why, now());
            insight.note_error(why, now());
        };
        self.node.edit_insight(self.name, false, note).await.ok();
    }

    /// The configured and the learned addresses are dialled side by side, so a learned one that the
    /// zone cannot reach delays nothing.
    async fn keep_linked(&self) {
        let mut configured = Rounds::new(AddressSource::Configured);
        let mut learned = Rounds::new(AddressSource::Learned);
        let outage = Mutex::new(Outage::default());
        loop {
            let (source, opened) = self.dial_both(&mut configured, &mut learned, &outage).await;
            let (used, unused) = match source {
                AddressSource::Configured => (&mut configured, &mut learned),
                AddressSource::Learned => (&mut learned, &mut configured),
            };

            let began = Instant::now();
            let address = opened.connection.address.clone();
            let why = self.link(opened).await;
            if began.elapsed() <= STEADY {
                used.note_failure(&address, &Connection::hinted(&address, why));
                continue;
            }

            tracing::warn!(
                address = &*address,
                "the KDS connection to the global has closed: {why}"
            );
            used.note_failure(&address, &why);
            used.reset_backoff();
            *unused = Rounds::new(unused.source);
            *outage.lock() = Outage::after_connection();
        }
    }

    async fn dial_both(
        &self,
        configured: &mut Rounds,
        learned: &mut Rounds,
        outage: &Mutex<Outage>,
    ) -> (AddressSource, Opened) {
        let has_learned = self
            .access()
            .is_ok_and(|access| !self.addresses(learned.source, &access).is_empty());
        if !has_learned {
            outage.lock().note_round(learned.source, String::new());
        }

        let to_learned = async {
            sleep(HEAD_START).await;
            self.dial(learned, outage).await
        };
        tokio::select! {
            biased;
            opened = self.dial(configured, outage) => (AddressSource::Configured, opened),
            opened = to_learned, if has_learned => (AddressSource::Learned, opened),
        }
    }

    fn addresses(&self, source: AddressSource, access: &GlobalAccess) -> Vec<String> {
        match source {
            AddressSource::Configured => access.addresses.clone(),
            // Only its certificate shows that the server at a learned address is the global.
            AddressSource::Learned if access.skip_verify => Vec::new(),
            AddressSource::Learned => {
                let world = self.node.options.store.world();
                let mut learned = learned_addresses(&world, &access.addresses);
                learned.retain(|address| !access.addresses.contains(address));
                learned.into_iter().collect()
            }
        }
    }

    /// Dials one list of addresses until a node of the global accepts the zone.
    async fn dial(&self, rounds: &mut Rounds, outage: &Mutex<Outage>) -> Opened {
        loop {
            rounds.pause().await;
            let failures = match self.round(rounds).await {
                Ok(Some(opened)) => return opened,
                Ok(None) => rounds.finish(),
                Err(why) => {
                    rounds.finish();
                    why.0
                }
            };

            outage.lock().note_round(rounds.source, failures);
            let reason = outage.lock().report();
            if let Some(reason) = reason {
                self.note_offline(&reason).await;
            }
        }
    }

    /// Dials the remaining addresses of a round. It fails if the settings are unusable.
    async fn round(&self, rounds: &mut Rounds) -> Result<Option<Opened>, LinkError> {
        loop {
            self.wait_until_kuma_has_stopped().await;
            self.wait_until_able_to_sync().await;
            let access = self.access()?;
            if access.addresses.is_empty() {
                return Err("multizone.zone.globalAddress is not set".into());
            }

            let addresses = self.addresses(rounds.source, &access);
            let Some(address) = rounds.next(&addresses) else {
                return Ok(None);
            };

            let connecting = self.connect(address, &access, rounds.silence_limit());
            let why = match timeout(MAX_CONNECT, connecting).await {
                Ok(Ok(opened)) => return Ok(Some(opened)),
                Ok(Err(why)) => why,
                Err(_) => diagnosis::NO_ANSWER.into(),
            };
            rounds.note_failure(address, &Connection::hinted(address, why));
        }
    }

    /// A leader that cannot commit may already have a successor, whose link it must not take over.
    async fn wait_until_able_to_sync(&self) {
        loop {
            let fitness = self.node.options.store.fitness();
            if fitness.stale.is_none() && fitness.overdue_sync.is_none() {
                return;
            }
            sleep(TICK).await;
        }
    }

    async fn wait_until_kuma_has_stopped(&self) {
        let may_kuma_run = &self.node.options.may_kuma_run;
        if may_kuma_run() {
            self.note_offline(KUMA_RUNS).await;
        }

        while may_kuma_run() {
            sleep(TICK).await;
        }
    }

    async fn end_when_kuma_runs(&self) -> Result<!, LinkError> {
        while !(self.node.options.may_kuma_run)() {
            sleep(POLL_INTERVAL).await;
        }

        Err(KUMA_RUNS.into())
    }

    async fn wait_for_complete_store(&self) {
        if self.node.is_store_complete() {
            return;
        }
        tracing::info!("{INCOMPLETE}");
        self.note_offline(INCOMPLETE).await;
        while !self.node.is_store_complete() {
            sleep(TICK).await;
        }
    }

    async fn connect(
        &self,
        address: &str,
        access: &GlobalAccess,
        silence_limit: Duration,
    ) -> Result<Opened, LinkError> {
        begin_history(&*self.node.options.store, &self.node.options.cluster).await?;
        let end = self.node.end(Direction::ToGlobal, self.name);
        let own = (self.node.options.incarnation)();
        let mut connection = Connection::open(address, access, &end, own, silence_limit).await?;

        let activity = connection.activity.clone();
        let answer = activity.unless_silent(silence_limit, connection.check_health());
        let (protocol, health) = match answer.await.ok_or(diagnosis::NO_ANSWER)? {
            Ok(health) => health,
            Err(status) => return Err(connection.explain(status).await),
        };

        if let Some((known, offered)) =
            Peer::read(&self.node.options.store.world(), None).zip(connection.incarnation.as_ref())
        {
            known
                .check_incarnation(offered, None)
                .map_err(|why| LinkError(why.to_string()))?;
        }
        Ok(Opened {
            connection,
            token: access.token.clone(),
            protocol,
            health,
        })
    }

    /// All streams of a connection, until one of those of sync ends.
    async fn link(&self, opened: Opened) -> LinkError {
        let Opened {
            connection,
            token,
            protocol,
            health,
        } = opened;
        let connection = &connection;
        let address = &*connection.address;
        let node = &self.node;
        let known = Notify::new();
        let wire = |direction| {
            let (tx, opened) =
                connection.stream(protocol.path(direction), node.options.sync_intake(protocol));
            Wire::new(protocol, connection.activity.clone(), tx, opened)
        };
        let caller = Caller {
            cluster: node.options.cluster.clone(),
            has_token: !token.is_empty(),
            ..Caller::default()
        };
        let sending = Sending::new(node, self.name, protocol, caller);
        let complete = || {
            tracing::info!(
                address,
                protocol = protocol.name(),
                "in sync with the global"
            )
        };
        let giving = async {
            // An Ikada global ends a stream that stays unanswered. Kuma's stream has to open now,
            // because nothing is stored until Kuma has named its release there.
            if protocol == Protocol::Ikada {
                self.wait_for_complete_store().await;
            }
            let rpcs = AdminRpc::ALL
                .into_iter()
                .filter(|rpc| protocol == Protocol::Ikada || !matches!(rpc, AdminRpc::Rollout));
            let admin = futures::future::select_all(
                rpcs.map(|rpc| Box::pin(self.serve_admin(connection, rpc))),
            );
            tokio::select! {
                biased;
                ended = sending.run(wire(Direction::ToGlobal)) => ended,
                (never, ..) = admin => never,
            }
        };
        let renewal_key = AtomicU64::new(0);
        let learner = NodeLearner {
            node,
            connection,
            dialing: self.dialing,
            renewal_key: &renewal_key,
        };
        let once_known = async {
            // Another global than this zone's own is given nothing, and teaches it nothing.
            known.notified().await;
            tokio::select! {
                biased;
                ended = giving => ended,
                never = learner.run(), if protocol == Protocol::Ikada => Ok(never),
            }
        };
        let end = End {
            incarnation: connection.incarnation.clone(),
            ..node.end(Direction::ToZone, self.name)
        };
        let taking = receive(
            node,
            end,
            protocol,
            wire(Direction::ToZone),
            Some(sending.is_peer_supported()),
            || known.notify_one(),
            complete,
        );
        let Err(why) = tokio::select! {
            ended = taking => ended,
            ended = once_known => ended,
            ended = self.end_when_kuma_runs() => ended,
            ended = check_health(connection, health), if protocol == Protocol::Kuma => ended,
            ended = self.watch_token(connection, token.clone(), &renewal_key), if !token.is_empty() => ended,
        };
        sending.close(&why).await;
        why
    }

    async fn serve_admin(&self, connection: &Connection, rpc: AdminRpc) -> ! {
        while let Some(admin) = &self.node.options.admin {
            let (tx, opened) = connection.stream(rpc.path(), self.node.options.intake());
            match opened.await {
                Ok(rx) => admin.on_zone(rpc, Pipe { tx, rx }).await,
                Err(status) if status.code() == Code::Unimplemented => break,
                Err(status) => tracing::debug!(
                    stream = rpc.name(),
                    "cannot be opened: {}",
                    status.message()
                ),
            }
            sleep(POLL_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Exchanges the token for one with a later end, and stores that in the cluster for all nodes.
    async fn renew_token(&self, connection: &Connection, token: &str) -> Result<String, LinkError> {
        let renewed = timeout(OPENING_SILENCE, connection.clone().renew_token())
            .await
            .map_err(|_| diagnosis::NO_ANSWER)??;
        if !tokens::is_renewal(&renewed, token) {
            return Err(
                "the global's token is not newer than the present one: compare the clocks".into(),
            );
        }
        self.node
            .propose(vec![zones::write_renewed_token(&renewed)])
            .await?;
        connection.use_token(&renewed);
        tracing::info!("renewed the zone's token");
        Ok(renewed)
    }

    /// Renews the token or warns before it ends. It ends the link when there is another one: so a
    /// wrong one shows while the operator looks.
    async fn watch_token(
        &self,
        connection: &Connection,
        mut token: String,
        renewal_key: &AtomicU64,
    ) -> Result<!, LinkError> {
        let mut ticks = ticks();
        let mut warned = None::<Instant>;
        let mut failed = None::<Instant>;
        loop {
            ticks.tick().await;
            ticks.reset_after(POLL_INTERVAL);
            if self.access().is_ok_and(|access| {
                !access.token.is_empty()
                    && access.token != token
                    && !tokens::is_renewal(&token, &access.token)
            }) {
                return Err("there is a new token".into());
            }
            let is_due =
                |interval: Duration| failed.is_none_or(|at| at.elapsed() > interval.min(REMINDER));
            let interval = if tokens::has_older_key(&token, renewal_key.load(Ordering::Relaxed)) {
                Some(RECHECK)
            } else {
                tokens::renewal_interval(&token, now().seconds().unsigned_abs())
            };
            if interval.is_some_and(is_due) {
                match self.renew_token(connection, &token).await {
                    // The open streams have the former token, and would end with its key.
                    Ok(renewed) if key_id(&renewed) != key_id(&token) => {
                        return Err("the zone's token was renewed with a new signing key".into());
                    }
                    Ok(renewed) => {
                        token = renewed;
                        failed = None;
                    }
                    Err(why) => {
                        tracing::warn!("cannot renew the zone's token, trying again: {why}");
                        failed = Some(Instant::now());
                    }
                }
            }
            if let Some(end) = tokens::ends_soon(&token, now().seconds().unsigned_abs())
                .filter(|_| warned.is_none_or(|at| at.elapsed() > REMINDER))
            {
                let end = Timestamp::from_millis(end.saturating_mul(1000));
                tracing::warn!(
                    "{}",
                    tokens::with_advice(
                        &format!(
                            "the token of this zone expires at {end}, and it cannot reconnect \
                             after that"
                        ),
                        self.name
                    )
                );
                warned = Some(Instant::now());
            }
        }
    }
}
