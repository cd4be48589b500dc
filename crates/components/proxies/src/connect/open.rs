//! Handles the first request of a stream: it identifies and authenticates the proxy, and registers
//! its Dataplane.

use crate::structs::struct_to_json;
use crate::{
    CONFLICT_PAUSE, CONFLICT_RETRIES, Proxies, Proxy, ProxyId, State,
    authentication::{Grant, check_exists, is_of_service_account},
    certificates::Holder,
    configure::catalogues::Usage,
    connect::{
        addresses::AddressEvidence, deregistration::PendingDeregistration,
        disconnect::deregistered, name_conflict, session::ProxySession, stages::write_stage,
    },
    health,
    progress::{insight::Subscription, sync},
    stopping,
};
use async_trait::async_trait;
use ikada_admission::{Context, Origin, WriteRequest, admit};
use ikada_envoy::{MISSING_EXTENSIONS_KEY, MissingExtensions, ProxyMetadata};
use ikada_model::{
    Json, ProxyKind, Resource,
    dataplane::JoinState,
    decode::{self, DecodeError},
    now,
};
use ikada_request_budget::cost;
use ikada_world::{Op, ProposeError, Put, Reason, World};
use ikada_xds::{Source, StreamOpen};
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::sync::watch;
use tonic::Status;

/// The largest Dataplane that is read from the node metadata, in bytes.
const MAX_RESOURCE: usize = 1024 * 1024;

/// The field of a ZoneIngress that the control plane writes.
const AVAILABLE_SERVICES: &str = "availableServices";

/// How long a write can still be in flight after its client has disconnected.
const ABANDONED_DELAY: Duration = Duration::from_secs(2);

/// Undoes a first registration whose client has disconnected before the outcome was known.
struct Abandoned(Option<(Arc<Proxies>, ProxyId)>);

impl Drop for Abandoned {
    fn drop(&mut self) {
        if let Some((proxies, id)) = self.0.take() {
            let delay = proxies
                .options
                .insights
                .deregistration_delay
                .max(ABANDONED_DELAY);
            proxies.deregister(PendingDeregistration::of_unopened(id), delay);
        }
    }
}

/// The proxies of a node as the source of their streams.
pub struct ProxySource(pub Arc<Proxies>);

#[async_trait]
impl Source for ProxySource {
    type Session = ProxySession;

    async fn check_credential(&self, credential: Option<&str>) -> Result<(), Status> {
        self.0.check_credential(credential).await
    }

    async fn open(&self, open: StreamOpen) -> Result<ProxySession, Status> {
        let node_metadata = open
            .node
            .metadata
            .as_ref()
            .map(struct_to_json)
            .unwrap_or(Value::Null);
        let metadata = ProxyMetadata::from_json(&node_metadata);
        let id = identify(&open.node.id, &node_metadata)?;
        let mut principal = None;
        let credential = open.credential.as_deref();
        let peer = open.peer;
        let report = |status: &Status, is_pod| {
            tracing::info!(proxy = %id, reason = status.message(), "stream refused");
            self.0
                .report_rejection(Some(&id), credential, peer, status, is_pod);
        };
        let refused = |status: &Status| report(status, false);
        let sent = match metadata.dataplane_resource.clone() {
            Some(text) => {
                // A large resource is parsed only after authentication. The stream's first message
                // holds the memory for that.
                if text.len() > ikada_request_budget::SMALL {
                    principal = Some(
                        self.0
                            .authenticate(&id, credential)
                            .await
                            .inspect_err(refused)?,
                    );
                    let of = id.clone();
                    let read =
                        ikada_shares::spawn_blocking(move || read_resource(&of, &text)).await;
                    Some(read.map_err(|e| Status::internal(e.to_string()))??)
                } else {
                    Some(read_resource(&id, &text)?)
                }
            }
            None => None,
        };
        if !credential.is_some_and(is_of_service_account) {
            let world = self.0.store.world();
            check_exists(&world, &id, sent.as_ref())
                .map_err(|error| {
                    if open.returns && !self.0.is_store_complete(&world) {
                        Status::unavailable(self.0.reason_to_hold(&world).to_string())
                    } else {
                        error.into()
                    }
                })
                .inspect_err(refused)?;
        }
        let principal = match principal {
            Some(principal) => principal,
            None => self
                .0
                .authenticate(&id, credential)
                .await
                .inspect_err(refused)?,
        };
        let is_pod = principal.grant.pod.is_some();
        let refused = |status: &Status| report(status, is_pod);
        if let Some(uid) = principal.grant.pod.as_deref().filter(|_| sent.is_none()) {
            self.0.await_listing_of_pod(&id).await;
            self.0.await_pod(&id, Some(uid)).await;
        }
        self.0
            .authorize(&id, &principal, sent.as_ref())
            .inspect_err(refused)?;
        self.0.check_arrival(&id, &open).await?;
        if let Some(text) = metadata
            .dataplane_resource
            .as_deref()
            .filter(|_| open.returns)
        {
            self.0
                .check_name(&id, text, open.peer)
                .inspect_err(refused)?;
        }
        let mut subscription = Subscription::new(&self.0.options.instance_id, &node_metadata);
        if let Some(insight) = self.0.store.world().get(&id.insight()) {
            subscription.begin_after_open(insight);
        }
        if let Some((resource, text)) = sent.as_ref().zip(metadata.dataplane_resource.as_deref()) {
            let source = peer.map(|peer| peer.ip());
            let evidence = AddressEvidence::of_stream(source, &principal.grant, &metadata);
            self.0
                .register(&id, resource, text, &open, evidence, &mut subscription)
                .await
                .inspect_err(refused)?;
            self.0.audit_registration(&id, credential, peer);
        }
        let session = self.0.admit(
            id.clone(),
            open,
            (node_metadata, subscription),
            (sent.is_some(), principal.grant),
        );
        if sent.is_some()
            && self.0.store.world().get(&id.key()).is_none()
            && let Some(proxy) = self.0.connected(&id)
        {
            proxy.handle.end(deregistered());
        }
        Ok(session)
    }
}

fn unsupported(kind: &str) -> Status {
    Status::unimplemented(format!(
        "proxies of type {kind:?} are not supported in this version"
    ))
}

/// Finds the proxy that an xDS node stands for.
pub(crate) fn identify(node_id: &str, node_metadata: &Value) -> Result<ProxyId, Status> {
    let kind = ProxyMetadata::proxy_kind(node_metadata).map_err(|e| unsupported(&e.0))?;

    let malformed = || {
        Status::invalid_argument(format!(
            "node id {node_id:?} must have the form <mesh>.<name>"
        ))
    };
    let id = ProxyId::from_node_id(kind, node_id).ok_or_else(malformed)?;
    // A zone proxy is in no mesh, whichever its node id names.
    Ok(if kind == ProxyKind::Dataplane {
        id
    } else {
        ProxyId {
            mesh: "".into(),
            ..id
        }
    })
}

/// Decodes and validates the resource that a proxy has sent.
pub(crate) fn read_resource(id: &ProxyId, text: &str) -> Result<Resource, Status> {
    let invalid = |t: String| {
        Status::invalid_argument(format!(
            "could not register proxy passed in kuma-dp run: {t}"
        ))
    };
    if text.len() > MAX_RESOURCE {
        return Err(invalid(format!(
            "the dataplane has {} bytes, the limit is {MAX_RESOURCE}",
            text.len()
        )));
    }
    cost::of_json(text.as_bytes(), 0)
        .check_resources(MAX_RESOURCE)
        .map_err(|e| invalid(e.to_string()))?;
    let body: Value = serde_json::from_str(text)
        .map_err(|e| invalid(format!("the dataplane is not JSON: {e}")))?;
    let kind = id.kind.resource();
    if body.get("type").and_then(Value::as_str) != Some(&kind.to_string()) {
        return Err(invalid(format!("the resource must have type \"{kind}\"")));
    }
    let decoded = decode::stored(kind, &body).map_err(|e| match e {
        DecodeError::Malformed(t) => invalid(t),
        DecodeError::Invalid(v) => invalid(
            v.iter()
                .map(|v| format!("{}: {}", v.field, v.message))
                .collect::<Vec<_>>()
                .join("; "),
        ),
    })?;
    let mesh = if kind.is_mesh_scoped() {
        decoded.mesh.as_deref().unwrap_or("default")
    } else {
        ""
    };
    if decoded.name != *id.name || mesh != &*id.mesh {
        return Err(invalid(format!(
            "proxyId {id} does not match proxy resource {mesh}.{}",
            decoded.name
        )));
    }
    Ok(Resource::new(id.key(), decoded.spec).with_labels(decoded.labels))
}

/// A ZoneIngress that registers again keeps the services that it offered.
fn keep_services(stored: &Value, sent: &mut Value) {
    if let (Some(services), Some(fields)) = (stored.get(AVAILABLE_SERVICES), sent.as_object_mut()) {
        fields.insert(AVAILABLE_SERVICES.to_owned(), services.clone());
    }
}

impl Proxies {
    /// Returns the write for a registration, or `None` if the same resource is stored already.
    async fn registration(
        &self,
        world: &World,
        id: &ProxyId,
        sent: &Resource,
        open: &StreamOpen,
        evidence: AddressEvidence<'_>,
    ) -> Result<Option<Put>, Status> {
        let invalid = |t: String| {
            Status::failed_precondition(format!(
                "could not register proxy passed in kuma-dp run: {t}"
            ))
        };
        if id.kind == ProxyKind::Dataplane && world.mesh(&id.mesh).is_none() {
            return Err(invalid(format!("mesh {:?} does not exist", id.mesh)));
        }
        let stored = world.get(&id.key());
        let with_states = stored
            .filter(|stored| stored.spec != sent.spec)
            .map(|stored| {
                let mut value = sent.spec.parsed();
                let keep = if id.kind == ProxyKind::Dataplane {
                    health::keep_states
                } else {
                    keep_services
                };
                keep(&stored.spec.parsed(), &mut value);
                Json::from(value)
            });
        let spec = with_states.as_ref().unwrap_or(&sent.spec);
        let key = id.key();
        let settings = ikada_admission::Settings {
            mode: self.options.mode,
            zone: self.options.zone.clone(),
            ..Default::default()
        };
        let cx = Context {
            settings: &settings,
            members: &self.store.member_capabilities(),
            world,
            now: now(),
        };
        let mut put = admit(
            cx,
            WriteRequest::new(Origin::Proxy, &key, &sent.labels, spec),
        )
        .await
        .map_err(|e| invalid(e.to_string()))?
        .put;
        if id.kind == ProxyKind::Dataplane
            && let Some(stage) = open.stage.as_deref().and_then(JoinState::parse)
        {
            write_stage(&stage, &mut put.labels);
        }
        evidence.record_registration(world, sent, &mut put.labels);
        if open.returns
            && let Some(stored) = stored
        {
            health::keep_last_resort(stored, &mut put);
        }
        Ok(Some(put)
            .filter(|put| stored.is_none_or(|r| r.spec != put.spec || r.labels != put.labels)))
    }

    /// Stores the resource that a proxy has sent as `text`.
    async fn register(
        self: &Arc<Self>,
        id: &ProxyId,
        sent: &Resource,
        text: &str,
        open: &StreamOpen,
        evidence: AddressEvidence<'_>,
        subscription: &mut Subscription,
    ) -> Result<(), Status> {
        for attempt in 0..CONFLICT_RETRIES {
            let world = self.store.world();
            let Some(put) = self.registration(&world, id, sent, open, evidence).await? else {
                return Ok(());
            };
            let is_first = world.get(&id.key()).is_none();
            let mut abandoned = Abandoned(is_first.then(|| (self.clone(), id.clone())));
            let has_insights = self.options.insights.subscription_limit > 0;
            let done = match has_insights
                .then(|| name_conflict::claim(&world, id, &put, text, subscription))
                .flatten()
            {
                Some(claim) => self
                    .store
                    .propose_ops(vec![Op::Put(put), claim])
                    .await
                    .map(drop),
                None => self.connect.registrations.put(&self.store, put).await,
            };
            if !matches!(done, Err(ProposeError::Unknown)) {
                abandoned.0 = None;
            }
            match done {
                Ok(_) => {
                    self.connect
                        .no_effect
                        .check(&self.store.world(), self.options.mode, &sent.key);
                    return Ok(());
                }
                Err(ProposeError::Rejected(r))
                    if matches!(r.reason, Reason::Conflict | Reason::AlreadyExists)
                        && attempt + 1 < CONFLICT_RETRIES =>
                {
                    tokio::time::sleep(CONFLICT_PAUSE).await;
                }
                Err(e) => {
                    return Err(Status::unavailable(format!(
                        "could not register proxy passed in kuma-dp run: {e}"
                    )));
                }
            }
        }
        Err(Status::unavailable(
            "could not register proxy passed in kuma-dp run: the dataplane is being changed by \
             others, try again",
        ))
    }

    /// Puts the stream into the table, and closes an older stream of the same proxy.
    fn admit(
        self: &Arc<Self>,
        id: ProxyId,
        open: StreamOpen,
        (mut node_metadata, subscription): (Value, Subscription),
        (registered, grant): (bool, Grant),
    ) -> ProxySession {
        let missing = MissingExtensions::of_listed(open.extensions.config_types()).names();
        if let Some(fields) = node_metadata.as_object_mut()
            && !missing.is_empty()
        {
            fields.insert(MISSING_EXTENSIONS_KEY.to_owned(), missing.into());
        }
        let node_metadata = self.connect.metadata.keep(node_metadata);
        let shared_metadata = node_metadata.shared().clone();
        let is_on_first_use = shared_metadata
            .metadata
            .has_feature(ikada_first_use::FEATURE);
        let report = open
            .report
            .filter(|_| is_on_first_use && id.kind == ProxyKind::Dataplane);
        let is_configured =
            open.returns || report.as_ref().is_some_and(|it| !it.endpoints.is_empty());
        // With deltas, `ikada-dp` applies new routes to open connections.
        let drains_routes =
            open.extensions.is_envoy() && !(open.delta && subscription.is_of_ikada_dp());
        let state = State {
            subscription,
            pushed: None,
            took: None,
            node_metadata,
            insight_dirty: true,
            insight_counted: false,
            assignments: None,
            first_use: None,
            loaded: None,
            usage: report.as_ref().and_then(Usage::new),
            no_catalogue: None,
            error: None,
            warnings: Vec::new(),
            omissions: Vec::new(),
            name_conflict: None,
            plain_text: None,
            tunnels: None,
            permit: open.permit,
        };
        let proxy = Arc::new_cyclic(|me| Proxy {
            me: me.clone(),
            id: id.clone(),
            stream_id: open.stream_id,
            handle: open.handle,
            shared_metadata,
            peer: open.peer.map(|p| p.ip().to_canonical()),
            peer_port: open.peer.map_or(0, |p| p.port()),
            moves_itself: open.revision.is_some(),
            is_configured: is_configured.into(),
            snapshot: watch::channel(None).0,
            registered,
            certificates: Holder::new(
                id.clone(),
                open.stream_id,
                grant.is_bound,
                grant.proof(registered),
                open.resumes,
            ),
            grant,
            renewable_validity: Mutex::new(
                open.credential
                    .as_deref()
                    .and_then(crate::authentication::renewable_validity),
            ),
            token_origin: crate::authentication::TokenOrigin::of(open.credential.as_deref()),
            token_validity: open
                .credential
                .as_deref()
                .and_then(crate::authentication::validity),
            state: Mutex::new(state),
            sync: Mutex::new(sync::State::default()),
        });
        if let Some(report) = report {
            self.reported(&proxy, report);
        }
        let old = {
            let mut table = self.table.lock();
            let old = table.insert(id.clone(), proxy.clone());
            self.certificates.attach(
                &proxy.certificates,
                old.as_ref().map(|old| &*old.certificates),
            );
            self.metrics.streams(table.len());
            old
        };
        if self.stopping.load(Ordering::Relaxed) {
            proxy.handle.end(stopping());
        }
        // A revocation since the authentication did not find the proxy in the table.
        self.enforce_grant(&proxy);
        self.record_stream_address(&proxy);
        if let Some(old) = old {
            old.handle
                .end(Status::aborted("another stream of this proxy took over"));
        }
        tracing::debug!(proxy = %id, delta = open.delta, "connected");
        self.mark([id]);
        self.progress.insight_wake.notify_one();
        ProxySession::new(self.clone(), proxy, drains_routes)
    }
}
