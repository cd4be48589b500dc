//! One health discovery stream of one proxy.

use super::{
    Entry,
    report::{Report, has_lasting_stop},
    specifier::{self, Subject},
};
use crate::{
    Proxies, ProxyId,
    authentication::unauthenticated,
    connect::open::{identify, read_resource},
    structs::struct_to_json,
};
use envoy_types::pb::envoy::{
    config::core::v3::Node,
    service::health::v3::{
        HealthCheckRequest, HealthCheckRequestOrEndpointHealthResponse, HealthCheckSpecifier,
        health_check_request_or_endpoint_health_response::RequestType,
    },
};
use ikada_envoy::ProxyMetadata;
use ikada_instance_health::{InstanceHealth, RESTART_TIME, Symptom};
use ikada_model::{Dataplane, Mesh, mesh::MeshServicesMode};
use ikada_xds::PeerAddr;
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

/// How long the first request may take.
const FIRST_REQUEST: Duration = Duration::from_secs(30);
/// How long the stream waits for its Dataplane, because it can open before the xDS stream that
/// registers it.
const REGISTRATION: Duration = Duration::from_secs(30);
/// How long a specifier may wait for the transport to take it.
const WRITE: Duration = Duration::from_secs(30);
/// An Envoy that has not been ready on its stream counts as starting for this long.
const STARTUP: Duration = Duration::from_secs(9);
/// How often a proxy whose report is overdue is evaluated again.
const OVERDUE_PAUSE: Duration = Duration::from_secs(2);

type Requests = Streaming<HealthCheckRequestOrEndpointHealthResponse>;
type Answers = mpsc::Sender<Result<HealthCheckSpecifier, Status>>;

/// Starts the task of a stream.
pub(super) fn start(
    proxies: Arc<Proxies>,
    id: u64,
    request: Request<Requests>,
) -> ReceiverStream<Result<HealthCheckSpecifier, Status>> {
    proxies.metrics.grpc.health.started();
    let (answers, rx) = mpsc::channel(1);
    let credential = credential(&request);
    let peer = request.extensions().get::<PeerAddr>().map(|peer| peer.0);
    let requests = request.into_inner();
    tokio::spawn(async move {
        let result = tokio::select! {
            () = answers.closed() => Ok(()),
            result = run(proxies, id, peer, credential, requests, &answers) => result,
        };
        if let Err(status) = result {
            tracing::debug!(
                code = ?status.code(),
                message = status.message(),
                "health discovery stream ended"
            );
            timeout(WRITE, answers.send(Err(status))).await.ok();
        }
    });
    ReceiverStream::new(rx)
}

fn credential<T>(request: &Request<T>) -> Result<Option<String>, Status> {
    let values: Vec<_> = request.metadata().get_all("authorization").iter().collect();
    match values.as_slice() {
        [] => Ok(None),
        [one] => one
            .to_str()
            .map(|t| Some(t.to_owned()))
            .map_err(|_| unauthenticated("the \"authorization\" header is not text")),
        more => Err(unauthenticated(format!(
            "request must have exactly 1 \"authorization\" header, got {}",
            more.len()
        ))),
    }
}

/// Ends with `Ok` when the client is gone.
async fn run(
    proxies: Arc<Proxies>,
    id: u64,
    peer: Option<SocketAddr>,
    credential: Result<Option<String>, Status>,
    mut requests: Requests,
    answers: &Answers,
) -> Result<(), Status> {
    let credential = credential?;
    let first = timeout(FIRST_REQUEST, requests.message())
        .await
        .map_err(|_| Status::deadline_exceeded("no first request in time"))??;
    let Some(first) = first else { return Ok(()) };
    proxies.metrics.grpc.health.received();
    let Some(RequestType::HealthCheckRequest(HealthCheckRequest {
        node: Some(node), ..
    })) = first.request_type
    else {
        return Err(Status::invalid_argument(
            "the first request must be a health check request with a node",
        ));
    };
    let mut session = Session::open(proxies, id, peer, &node, credential.as_deref()).await?;
    session.serve(&node.id, &mut requests, answers).await
}

/// A stream whose proxy is known.
struct Session {
    proxies: Arc<Proxies>,
    id: ProxyId,
    metadata: ProxyMetadata,
    entry: Arc<Entry>,
    sent: Option<HealthCheckSpecifier>,
    opened: Instant,
    has_reported: bool,
    has_been_ready: bool,
    /// The first of the latest reports that say that the application has stopped.
    stopped_at: Option<Instant>,
    /// When the proxy may count as hung, unless it reports before.
    overdue_at: Option<Instant>,
}

impl Session {
    async fn open(
        proxies: Arc<Proxies>,
        stream: u64,
        peer: Option<SocketAddr>,
        node: &Node,
        credential: Option<&str>,
    ) -> Result<Session, Status> {
        let node_metadata = node
            .metadata
            .as_ref()
            .map(struct_to_json)
            .unwrap_or(Value::Null);
        let metadata = ProxyMetadata::from_json(&node_metadata);
        let id = identify(&node.id, &node_metadata)?;
        if id.kind != ikada_model::ProxyKind::Dataplane {
            return Err(Status::invalid_argument(
                "a zone proxy has no application whose health it could report",
            ));
        }
        let principal = proxies.authenticate(&id, credential).await?;
        let sent = metadata
            .dataplane_resource
            .as_deref()
            .map(|text| read_resource(&id, text))
            .transpose()?;
        if sent.is_some() {
            // A credential that does not fit is rejected without waiting.
            proxies.authorize(&id, &principal, sent.as_ref())?;
        }
        timeout(REGISTRATION, registered(&proxies, &id)).await.ok();
        // The stream reports on the stored Dataplane from here on, so the credential has to fit
        // that too.
        proxies.authorize(&id, &principal, sent.as_ref())?;
        let entry = Arc::new(Entry {
            id: stream,
            grant: principal.grant,
            peer,
            reported: Mutex::new(Instant::now()),
            changed: Notify::new(),
            end: watch::channel(None).0,
        });
        let old = proxies
            .health
            .table
            .lock()
            .insert(id.clone(), entry.clone());
        if let Some(old) = old {
            old.end(Status::aborted(
                "another health discovery stream of this proxy took over",
            ));
        }
        // A revocation since the authentication did not find the stream in the table.
        if let Err(status) = proxies.check_grant(&id, &entry.grant) {
            entry.end(status);
        }
        if proxies.stopping.load(Ordering::Relaxed) {
            proxies.health.end_streams();
        }
        Ok(Session {
            proxies,
            id,
            metadata,
            entry,
            sent: None,
            opened: Instant::now(),
            has_reported: false,
            has_been_ready: false,
            stopped_at: None,
            overdue_at: None,
        })
    }

    async fn serve(
        &mut self,
        node_id: &str,
        requests: &mut Requests,
        answers: &Answers,
    ) -> Result<(), Status> {
        let mut end = self.entry.end.subscribe();
        self.send(answers).await?;
        loop {
            let overdue_at = self.overdue_at;
            tokio::select! {
                biased;
                status = ended(&mut end) => return Err(status),
                () = self.entry.changed.notified() => {
                    self.expect_report_only_in_service();
                    self.send(answers).await?;
                }
                request = requests.message() => match request?.inspect(|_| self.proxies.metrics.grpc.health.received()).map(|r| r.request_type) {
                    None => return Ok(()),
                    Some(Some(RequestType::EndpointHealthResponse(response))) => {
                        self.receive(Report::read(&response));
                    }
                    Some(Some(RequestType::HealthCheckRequest(HealthCheckRequest { node: Some(node), .. }))) if node.id != node_id => {
                        return Err(Status::invalid_argument(format!(
                            "stream was authenticated for ID {node_id}. Received request is for node with ID {}. Node ID cannot be changed after stream is initialized",
                            node.id
                        )));
                    }
                    Some(_) => {}
                },
                () = sleep_until(overdue_at.unwrap_or(self.opened)), if overdue_at.is_some() => {
                    self.miss_report();
                }
            }
        }
    }

    fn receive(&mut self, mut report: Report) {
        let now = Instant::now();
        *self.entry.reported.lock() = now;
        self.has_been_ready |= report.envoy_is_ready();
        // Only a report on Envoy itself could bring the inbounds back.
        if report.envoy_is_ready() || report.envoy_is_unready() {
            let limit = self.proxies.report_timeout();
            self.overdue_at = limit.and_then(|limit| now.checked_add(limit));
        }

        // A check from Envoy's start would take the proxy out just after it has become ready.
        let is_first = !std::mem::replace(&mut self.has_reported, true);
        let is_starting =
            !self.has_been_ready && now - self.opened < STARTUP && !report.is_drained_by_owner();
        if report.envoy_is_unready() && (is_first || is_starting) {
            return;
        }
        report.is_lasting_stop = self.is_lasting_stop(report.health(), now);
        self.proxies.found(&self.id, report);
    }

    fn is_lasting_stop(&mut self, health: Option<InstanceHealth>, now: Instant) -> bool {
        if health != Some(InstanceHealth::Stopped) {
            self.stopped_at = None;
            return false;
        }

        // An earlier stream may have seen the stop begin.
        let world = self.proxies.store.world();
        let is_known = !self.has_been_ready
            && world
                .get(&self.id.key())
                .is_some_and(|it| has_lasting_stop(it));
        is_known || now - *self.stopped_at.get_or_insert(now) >= RESTART_TIME
    }

    /// Silence must not make a drained proxy a last resort. It also counts only once, because the
    /// proxy may report to another node by now.
    fn expect_report_only_in_service(&mut self) {
        if self.proxies.has_unready_inbound(&self.id) {
            self.overdue_at = None;
        }
    }

    fn miss_report(&mut self) {
        self.overdue_at = Some(Instant::now() + OVERDUE_PAUSE);
        self.expect_report_only_in_service();
        if self.overdue_at.is_some() && self.proxies.is_hung(&self.id, self.entry.peer) {
            tracing::debug!(proxy = %self.id, "a connected proxy sends no health reports");
            self.proxies.found(
                &self.id,
                Report::of(InstanceHealth::Suspected(Symptom::Unknown)),
            );
        }
    }

    /// Sends the specifier when it is not the one that was sent last. Nothing changes for a proxy
    /// whose Dataplane is gone.
    async fn send(&mut self, answers: &Answers) -> Result<(), Status> {
        let Some(specifier) = self.specifier() else {
            return Ok(());
        };
        if self.sent.as_ref() == Some(&specifier) {
            return Ok(());
        }
        match timeout(WRITE, answers.send(Ok(specifier.clone()))).await {
            Ok(Ok(())) => {
                self.proxies.metrics.grpc.health.sent();
                self.sent = Some(specifier);
                Ok(())
            }
            // The client is gone: its requests end too.
            Ok(Err(_)) => Ok(()),
            Err(_) => Err(Status::deadline_exceeded(
                "a specifier was not taken in time",
            )),
        }
    }

    fn specifier(&self) -> Option<HealthCheckSpecifier> {
        let world = self.proxies.store.world();
        let dataplane = world.get(&self.id.key())?.view::<Dataplane>()?;
        let mesh = world.mesh(&self.id.mesh).and_then(|m| m.view::<Mesh>());
        let settings = self.proxies.configure.settings.load();
        let subject = Subject {
            dataplane,
            metadata: &self.metadata,
            exclusive: mesh.is_some_and(|m| m.mesh_services.mode == MeshServicesMode::Exclusive),
            hosts: &settings.hosts,
        };
        Some(specifier::specifier(&subject, &self.proxies.options.health))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut table = self.proxies.health.table.lock();
        if table.get(&self.id).is_some_and(|e| e.id == self.entry.id) {
            table.remove(&self.id);
        }
    }
}

async fn ended(end: &mut watch::Receiver<Option<Status>>) -> Status {
    // The entry keeps the sender, so this does not fail.
    let status = end
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|s| s.clone());
    status.unwrap_or_else(|| Status::aborted("the stream was ended"))
}

/// Waits until the Dataplane is stored.
async fn registered(proxies: &Proxies, id: &ProxyId) {
    loop {
        let created = proxies.health.created.notified();
        if proxies.store.world().get(&id.key()).is_some() {
            return;
        }
        created.await;
    }
}
