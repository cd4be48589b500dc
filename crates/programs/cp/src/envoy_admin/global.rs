//! The global's end of the admin streams. A node that does not have the stream of a zone asks the
//! others.

use super::{
    error::AdminError,
    send,
    wire::{AdminRequest, AdminResponse, EVENTS_ID, Forwarded, operation},
};
use crate::events::ZoneCopies;
use async_trait::async_trait;
use ikada_api::{EnvoyError, EnvoyPage, EnvoyQuestion, Envoys};
use ikada_cluster::{ClusterNode, Relay};
use ikada_kds::Pipe;
use ikada_model::{JsonExt, Kind, Resource};
use ikada_send_sync::SendSync;
use ikada_traffic::report::ReportRequest;
use ikada_traffic::send::{Observation, Order};
use ikada_world::{Replicator, World};
use parking_lot::Mutex;
use prost::Message;
use serde_json::Value;
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::sync::{mpsc, oneshot};

/// How long a zone may take; it gives up after 10 s itself.
const ZONE_TIMEOUT: Duration = Duration::from_secs(12);
/// What the way through another node may add.
const FORWARDING: Duration = Duration::from_secs(3);
/// Requests on one stream that wait for their answers.
const OPEN_REQUESTS: usize = 64;

/// A request, and who waits for its answer.
type Call = (AdminRequest, oneshot::Sender<AdminResponse>);

/// The Envoys of all zones.
#[derive(SendSync)]
pub struct RemoteEnvoys {
    cluster: Arc<ClusterNode>,
    /// The newest stream of each zone and operation.
    streams: Mutex<HashMap<(String, String), mpsc::Sender<Call>>>,
}

fn zone_timeout(asked: &Forwarded) -> Duration {
    if asked.request.order.is_empty() {
        ZONE_TIMEOUT
    } else {
        send::TIMEOUT + FORWARDING
    }
}

/// Pairs requests and responses until the stream ends or is replaced. A response that nobody waits
/// for is dropped, unless it has events.
async fn carry(
    mut calls: mpsc::Receiver<Call>,
    Pipe { tx, mut rx }: Pipe,
    events: Option<&ZoneCopies>,
) {
    let mut waiting: HashMap<String, oneshot::Sender<AdminResponse>> = HashMap::new();
    loop {
        tokio::select! {
            call = async { Some((tx.reserve().await.ok()?, calls.recv().await?)) } => {
                let Some((place, (request, caller))) = call else { return };
                waiting.retain(|_, caller| !caller.is_closed());
                if waiting.len() < OPEN_REQUESTS {
                    place.send(request.encode_to_vec().into());
                    waiting.insert(request.id, caller);
                } else {
                    caller.send(AdminResponse::of(request.id, Err(AdminError::TooManyRequests))).ok();
                }
            }
            message = rx.message() => {
                let Some(Ok(response)) = message.ok().flatten().map(AdminResponse::decode) else { return };
                if let Some(caller) = waiting.remove(&response.id) {
                    caller.send(response).ok();
                } else if let Some(events) = events.filter(|_| response.id == EVENTS_ID) {
                    events.receive(&response.page);
                }
            }
        }
    }
}

/// What a proxy is called in its zone. `subscription` is the zone's last.
fn name_in_zone(proxy: &Resource, subscription: &Value) -> String {
    let config: Value = serde_json::from_str(subscription["config"].text()).unwrap_or_default();
    let prefixed = proxy
        .name()
        .strip_prefix(proxy.zone())
        .is_some_and(|rest| rest.starts_with('.'));
    // A zone of Ikada's has its store in Raft, also on Kubernetes.
    let is_on_kubernetes =
        config["store"]["type"] == "kubernetes" || config["environment"] == "kubernetes";
    if is_on_kubernetes && !prefixed && !proxy.namespace().is_empty() {
        return format!("{}.{}", proxy.display_name(), proxy.namespace());
    }
    proxy.display_name().to_owned()
}

/// The spec of a ZoneInsight, or null if the zone has none.
pub(super) fn zone_insight(world: &World, zone: &str) -> Value {
    let insight = world.find(Kind::ZoneInsight, "", zone);
    insight.map(|it| it.spec.parsed()).unwrap_or_default()
}

fn unreachable(operation: &str, subscription: &Value) -> String {
    if subscription["connectTime"].is_string() && subscription["disconnectTime"].is_null() {
        return format!("stream to execute {operation} operations is not yet connected");
    }
    format!("couldn't execute {operation} operation, zone is offline")
}

impl RemoteEnvoys {
    pub fn new(cluster: Arc<ClusterNode>) -> Arc<RemoteEnvoys> {
        let envoys = Arc::new(RemoteEnvoys {
            cluster,
            streams: Mutex::default(),
        });
        envoys
            .cluster
            .answer_with(Arc::<RemoteEnvoys>::downgrade(&envoys));
        envoys
    }

    /// Serves a stream of a zone that has been let in.
    pub(super) async fn serve(&self, zone: &str, operation: &str, pipe: Pipe) {
        let (caller, calls) = mpsc::channel(1);
        self.streams.lock().retain(|_, calls| !calls.is_closed());
        self.streams
            .lock()
            .insert((zone.to_owned(), operation.to_owned()), caller);
        if operation != super::rollout::OPERATION {
            return carry(calls, pipe, None).await;
        }
        let store: Arc<dyn Replicator> = self.cluster.store();
        let events = ZoneCopies::new(&store, zone);
        tokio::select! {
            () = carry(calls, pipe, Some(&events)) => {}
            () = events.run() => {}
        }
    }

    /// Asks over the zone's stream, whichever node has it. `None` if no node has it.
    pub(super) async fn call(&self, asked: &Forwarded) -> Option<Result<Vec<u8>, AdminError>> {
        if let Some(response) = self.ask_here(asked).await {
            return Some(response.result());
        }
        let answer = self
            .cluster
            .ask_others(&asked.encode_to_vec(), zone_timeout(asked) + FORWARDING)
            .await?;
        let response =
            AdminResponse::decode(answer.as_slice()).map_err(AdminError::UnreadableRelay);
        Some(response.and_then(AdminResponse::result))
    }

    /// `None`: this node does not have the stream.
    async fn ask_here(&self, asked: &Forwarded) -> Option<AdminResponse> {
        let calls = self
            .streams
            .lock()
            .get(&(asked.zone.clone(), asked.operation.clone()))
            .filter(|calls| !calls.is_closed())?
            .clone();
        let (caller, answer) = oneshot::channel();
        let answer = async {
            calls.send((asked.request.clone(), caller)).await.ok();
            answer.await
        };
        let why = match tokio::time::timeout(zone_timeout(asked), answer).await {
            Ok(Ok(response)) => return Some(response),
            Ok(Err(_)) => AdminError::StreamEnded(asked.zone.clone()),
            Err(_) => AdminError::Timeout {
                zone: asked.zone.clone(),
                timeout: zone_timeout(asked),
            },
        };
        Some(AdminResponse::of(asked.request.id.clone(), Err(why)))
    }
}

#[async_trait]
impl Relay for RemoteEnvoys {
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        Some(
            self.ask_here(&Forwarded::decode(question).ok()?)
                .await?
                .encode_to_vec(),
        )
    }
}

#[async_trait]
impl Envoys for RemoteEnvoys {
    async fn ask(&self, proxy: &Resource, question: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError> {
        self.ask_zone(proxy, question.page, AdminRequest::of(question))
            .await
    }

    async fn read_traffic(
        &self,
        proxy: &Resource,
        ingresses: &[std::net::SocketAddr],
    ) -> Result<Vec<u8>, EnvoyError> {
        let report = ReportRequest {
            ingresses: ingresses.to_vec(),
        };
        let request = AdminRequest {
            report: serde_json::to_vec(&report).unwrap_or_default(),
            ..AdminRequest::of(EnvoyQuestion::TRAFFIC)
        };

        self.ask_zone(proxy, EnvoyPage::Stats, request).await
    }

    async fn send(&self, proxy: &Resource, order: &Order) -> Result<Observation, EnvoyError> {
        let request = AdminRequest {
            id: uuid::Uuid::new_v4().to_string(),
            order: serde_json::to_vec(order).unwrap_or_default(),
            ..AdminRequest::default()
        };
        let zone = proxy.zone();
        let answer = self.ask_zone(proxy, EnvoyPage::Clusters, request).await;
        let answer = answer.map_err(|error| EnvoyError::Zone(format!("zone {zone}: {error}")))?;
        serde_json::from_slice(&answer)
            .map_err(|_| EnvoyError::Zone(format!("zone {zone} cannot send calls: it runs Kuma")))
    }
}

impl RemoteEnvoys {
    /// Sends a request about a proxy to its zone, on the stream of a page.
    async fn ask_zone(
        &self,
        proxy: &Resource,
        page: EnvoyPage,
        request: AdminRequest,
    ) -> Result<Vec<u8>, EnvoyError> {
        let insight = zone_insight(&self.cluster.store().world(), proxy.zone());
        let subscription = insight["subscriptions"]
            .items()
            .last()
            .unwrap_or(&Value::Null);
        let kind = proxy.kind().to_string();
        let name = name_in_zone(proxy, subscription);
        let mesh = proxy.mesh().to_owned();
        let request = AdminRequest {
            kind,
            name,
            mesh,
            ..request
        };
        let asked = Forwarded {
            zone: proxy.zone().to_owned(),
            operation: operation(page).to_owned(),
            request,
        };
        self.call(&asked)
            .await
            .ok_or_else(|| EnvoyError::Zone(unreachable(&asked.operation, subscription)))?
            .map_err(|error| EnvoyError::Zone(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, labels};
    use serde_json::json;

    #[test]
    fn a_kubernetes_zone_knows_its_proxies_with_their_namespace() {
        let all = [
            (labels::ZONE, "west"),
            (labels::DISPLAY_NAME, "web"),
            (labels::NAMESPACE, "shop"),
        ]
        .map(|(k, v)| (k.to_owned(), v.to_owned()));
        let named = |name: &str, store: &str| {
            let proxy = Resource::new(Key::new(Kind::Dataplane, "default", name), Json::default())
                .with_labels(all.clone().into());
            name_in_zone(
                &proxy,
                &json!({"config": json!({"store": {"type": store}}).to_string()}),
            )
        };
        assert_eq!(
            [
                named("web-4x", "kubernetes"),
                named("web-4x", "postgres"),
                named("west.web", "kubernetes")
            ],
            ["web.shop", "web", "web"]
        );
    }
}
