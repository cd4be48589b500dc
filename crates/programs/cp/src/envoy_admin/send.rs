//! Passes the order for a real call to the `ikada-dp` of a proxy in this zone, through the mTLS of
//! its Envoy's admin listener.

use super::local::{LocalEnvoys, metadata};
use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use ikada_envoy::{SEND_FEATURE, SEND_PATH};
use ikada_explain::{Explainer, Question, Request};
use ikada_model::{Kind, Resource};
use ikada_pki::Ca;
use ikada_traffic::send::{MAX_DURATION, Observation, Order, ZONE_BUSY};
use std::{net::SocketAddr, time::Duration};
use tokio::{sync::Semaphore, time::timeout};
use tokio_util::task::AbortOnDropHandle;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for finding the listener of a global's order.
const PREDICTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest that a zone works on an order.
pub(super) const TIMEOUT: Duration = MAX_DURATION
    .saturating_add(CONNECT_TIMEOUT)
    .saturating_add(PREDICTION_TIMEOUT);
/// The largest observation, in bytes.
const MAX_ANSWER: usize = 2 << 20;
/// The characters of a sidecar's error that are passed on.
const MAX_ERROR: usize = 500;

/// The global's orders share a stream with its questions, and may take half of its places.
static ORDERS: Semaphore = Semaphore::const_new(4);

impl LocalEnvoys {
    /// A global predicts with virtual IPs of its own, which may belong to another service here. So
    /// the zone takes the listener and the clusters from its own prediction.
    pub(super) async fn send_for_global(
        &self,
        proxy: &Resource,
        mut order: Order,
    ) -> Result<Observation> {
        let _turn = ORDERS.try_acquire().context(ZONE_BUSY)?;
        order.validate()?;
        let explainer = Explainer {
            settings: self.proxies.generation_settings(),
            time_limit: PREDICTION_TIMEOUT,
            ..Explainer::default()
        };
        let question = Question {
            mesh: proxy.mesh().to_owned(),
            client: proxy.name().to_owned(),
            service: order.service.clone(),
            listener: Some(order.listener.port().into()),
            request: Request {
                method: order.method.clone(),
                path: order.path.clone(),
                headers: order.headers.clone(),
            },
            ..Question::default()
        };
        let world = self.store.world();
        let why = ikada_shares::spawn_blocking(move || explainer.why(&world, &question)).await??;
        let calls = why.calls.into_iter();
        let (listener, call) = calls
            .filter(|call| call.destination == order.destination)
            .filter_map(|call| Some((call.listener.as_ref()?.parse::<SocketAddr>().ok()?, call)))
            .min_by_key(|(listener, call)| {
                // Only the clusters tell apart the services of one name in two namespaces.
                let clusters = call.backends.iter().map(|backend| &backend.cluster);
                (clusters.ne(&order.clusters), *listener != order.listener)
            })
            .with_context(|| {
                format!(
                    "nothing was sent, because the client has no listener for {} there",
                    order.destination
                )
            })?;
        order.set_call(listener, &call);
        let mut seen = self.pass_on(proxy, &order).await?;
        let backends = call.backends.into_iter();
        seen.endpoints = backends.flat_map(|backend| backend.endpoints).collect();
        Ok(seen)
    }

    pub(super) async fn pass_on(&self, proxy: &Resource, order: &Order) -> Result<Observation> {
        let name = proxy.name();
        let metadata = metadata(&self.store.world(), proxy)
            .with_context(|| format!("the proxy {name:?} has never connected"))?;
        ensure!(
            proxy.kind() == Kind::Dataplane && metadata.has_feature(SEND_FEATURE),
            "the sidecar of {name:?} cannot send calls: it is kuma-dp"
        );
        let (host, port) = self.address(proxy)?;
        ensure!(
            host != "127.0.0.1",
            "a proxy at 127.0.0.1 has no admin listener with mTLS, so it takes no orders: give it \
             another address, such as 127.0.0.2"
        );
        let connected = timeout(CONNECT_TIMEOUT, self.connect(&host, port)).await;
        let (tls, identities) = connected
            .unwrap_or_else(|_| Err(anyhow!("no answer within {CONNECT_TIMEOUT:?}")))
            .with_context(|| format!("cannot reach the sidecar {name:?} at {host}, port {port}"))?;
        ensure!(
            identities == [Ca::admin_identity(proxy.kind().name(), proxy.mesh(), name)],
            "the Envoy at the address of {name:?} is another proxy"
        );
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(tls)).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let request = http::Request::post(SEND_PATH)
            .header("host", "envoy")
            .body(Full::<Bytes>::from(serde_json::to_vec(order)?))?;
        let exchange = async {
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, MAX_ANSWER).collect().await;
            anyhow::Ok((head.status, body.map_err(|e| anyhow!(e))?.to_bytes()))
        };
        let (status, body) = timeout(MAX_DURATION, exchange)
            .await
            .unwrap_or_else(|_| Err(anyhow!("no answer within {MAX_DURATION:?}")))
            .with_context(|| format!("the sidecar {name:?} may have sent the call"))?;
        match status {
            StatusCode::OK => serde_json::from_slice(&body)
                .map_err(|_| anyhow!("the report of the sidecar {name:?} cannot be read")),
            _ => {
                let text = String::from_utf8_lossy(&body);
                let text: String = text.chars().take(MAX_ERROR).collect();
                bail!("the sidecar {name:?} answered: {text}")
            }
        }
    }
}
