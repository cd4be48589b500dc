//! Makes one call through Envoy for `ikadactl why --send`.
//!
//! Envoy's admin listener passes the orders of the control plane to a private Unix socket. An order
//! names an address, and is carried out only if Envoy has the outbound listener of a service there.

mod call;
mod entrance;
mod outbound;

use crate::{
    envoy::bootstrap::EnvoyBootstrap,
    host::sockets::listen_for_questions,
    services::report::SidecarReporter,
    xds::{PartContext, RelayDriver},
};
use anyhow::{Context, Result};
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    net::{Stream, collect, serve_http, within},
};
use ikada_traffic::{
    send::{Counts, MAX_DURATION, Observation, Order, SIDECAR_BUSY},
    stat_name,
};
use outbound::Outbound;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::{TcpStream, UnixListener},
    sync::Semaphore,
    time::timeout,
};

/// The socket on which this program takes orders.
const ORDER_SOCKET: &str = "orders";

/// The largest order, in bytes.
const MAX_ORDER: usize = 256 << 10;
const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a call waits for the first use of its service.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

pub struct SendConfig {
    /// The address from which the application calls.
    pub own_address: Option<IpAddr>,
    pub reporter: SidecarReporter,
}

/// Takes the control plane's orders for calls and reports, if Envoy has an admin API.
#[tracing::instrument(name = "send", level = "debug", skip_all)]
pub fn start(
    config: SendConfig,
    bootstrap: &mut EnvoyBootstrap,
    context: &mut PartContext<'_>,
) -> Result<()> {
    let PartContext { dir, driver, tasks } = context;
    let Some(admin) = bootstrap.admin().cloned() else {
        return Ok(());
    };
    let listener = listen_for_questions(dir, ORDER_SOCKET)?;
    entrance::add_to(bootstrap, dir)?;

    let sender = Arc::new(Sender {
        admin,
        driver: driver.clone(),
        entrance: dir.socket(entrance::SOCKET),
        own_address: config.own_address,
        turn: Semaphore::new(1),
        reporter: config.reporter,
    });
    tasks.spawn(sender.serve(listener));
    Ok(())
}

/// Carries out orders.
struct Sender {
    admin: AdminAddress,
    driver: Arc<RelayDriver>,
    /// The socket that leads to the listeners of a transparent proxy.
    entrance: PathBuf,
    /// The address from which the application calls.
    own_address: Option<IpAddr>,
    /// Two calls at a time would appear in each other's counters.
    turn: Semaphore,
    /// Its requests come on the same socket.
    reporter: SidecarReporter,
}

async fn page(admin: &AdminAddress, path: &str) -> Result<Bytes> {
    let response = admin::fetch(admin, Request::get(path), ADMIN_TIMEOUT).await;
    Ok(response
        .context("cannot read Envoy's admin API")?
        .into_body())
}

impl Sender {
    /// Serves until dropped.
    async fn serve(self: Arc<Self>, listener: UnixListener) {
        let answer = move |request| self.clone().answer(request);
        serve_http(|| listener.accept(), answer).await;
    }

    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let report = async {
            let wants_report = request.uri().path() == ikada_envoy::REPORT_PATH;
            let body = collect(request.into_body(), MAX_ORDER).await?.to_bytes();
            if wants_report {
                let report = self.reporter.report(serde_json::from_slice(&body)?).await;
                return Ok(serde_json::to_vec(&report)?);
            }

            let order: Order = serde_json::from_slice(&body).context("the order cannot be read")?;
            Ok(serde_json::to_vec(&self.carry_out(&order).await?)?)
        };
        match within(MAX_DURATION, report).await {
            Ok(report) => Response::new(Full::from(report)),
            Err(e) => {
                let mut response = Response::new(Full::from(format!("{e:#}")));
                *response.status_mut() = StatusCode::CONFLICT;
                response
            }
        }
    }

    async fn carry_out(&self, order: &Order) -> Result<Observation> {
        order.validate()?;
        let _turn = self.turn.try_acquire().ok().context(SIDECAR_BUSY)?;
        if self.driver.is_on_first_use() || self.driver.is(|it| it.is_listed(order.listener)) {
            // Envoy's listeners say below whether this has succeeded.
            let _ = timeout(
                LOAD_TIMEOUT,
                self.driver.load_for_connection(order.listener),
            )
            .await;
        }
        let outbound = Outbound::find(&self.admin, order.listener).await?;
        let before = self.counts(order, true).await?;
        tracing::info!(
            listener = %order.listener,
            "sending a call for the control plane"
        );
        let limit = Duration::from_secs(order.seconds);
        let stream = self.connect(&outbound, order.listener).await;
        let stream = stream.context("cannot connect to Envoy's listener")?;
        let result = if outbound.is_http {
            call::request(stream, order, limit).await?
        } else if order.is_server_http {
            call::request(stream, order, limit).await?.passed_through()
        } else {
            let is_connecting = || async {
                let now = self.counts(order, false).await;
                now.is_ok_and(|now| now.pending > 0 || now.requests == before.requests)
            };
            call::connection(stream, limit, is_connecting).await
        };
        let after = self
            .counts(order, true)
            .await
            .context("the call was sent")?;
        Ok(Observation {
            listener: order.listener,
            endpoints: Vec::new(),
            is_http: outbound.is_http || order.is_server_http,
            is_transparent: !outbound.is_bound,
            answer: result.answer,
            body: result.body,
            milliseconds: u64::try_from(result.duration.as_millis()).unwrap_or(u64::MAX),
            counts: after.since(&before),
        })
    }

    async fn connect(&self, outbound: &Outbound, at: SocketAddr) -> Result<Box<dyn Stream>> {
        Ok(if outbound.is_bound {
            Box::new(TcpStream::connect(at).await?)
        } else {
            Box::new(entrance::connect(&self.entrance, self.own_address, at).await?)
        })
    }

    async fn counts(&self, order: &Order, with_endpoints: bool) -> Result<Counts> {
        let filter = utf8_percent_encode(Counts::CLIENT_FILTER, NON_ALPHANUMERIC);
        let stats = page(&self.admin, &format!("/stats?usedonly&filter={filter}")).await?;
        let clusters = if with_endpoints {
            page(&self.admin, "/clusters").await?
        } else {
            Bytes::new()
        };
        let wanted: BTreeSet<String> = order.clusters.iter().map(|name| stat_name(name)).collect();
        // The pages can have megabytes, and this thread answers DNS.
        let parse = move || {
            let stats = String::from_utf8_lossy(&stats);
            let clusters = String::from_utf8_lossy(&clusters);
            Counts::parse(&stats, &clusters, |name| wanted.contains(name))
        };
        Ok(tokio::task::spawn_blocking(parse).await?)
    }
}
