//! Serves `/ready` on a port of its own. Each request is answered by asking Envoy.

use super::dns::Records;
use crate::{
    host::descriptors,
    xds::{FirewallFault, Interceptor, RelayDriver},
};
use anyhow::Context;
use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    dynamic::Latest,
    net::serve_http,
    tasks::TaskSet,
};
use ikada_dp_opa::Authorizer;
use ikada_instance_health::InstanceHealth;
use ikada_model::dataplane::{ANSWERS_PATH, LAST_RESORT_PATH};
use ikada_relay::ListenerStart;
use parking_lot::Mutex;
use std::{
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::net::TcpListener;

/// Envoy's answer is waited for this long.
const ENVOY_TIMEOUT: Duration = Duration::from_secs(1);
/// One slow answer must not decide against a reload, so [`is_soon_ready`] asks for this long.
const PATIENCE: Duration = Duration::from_secs(5);
const ASKING_INTERVAL: Duration = Duration::from_millis(100);
/// Once Envoy is ready, the names of the mesh are waited for this long.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(15);

/// Envoy asks for [`LAST_RESORT_PATH`] every second, until a node of Kuma replaces its checks.
const LAST_RESORT_CHECK_EXPIRY: Duration = Duration::from_secs(30);

/// Envoy's counts of the listener updates that it has applied and rejected.
const LISTENER_UPDATES: &str =
    "/stats?filter=%5Elistener_manager%5C.lds%5C.update_(success%7Crejected)$";

/// Whether the proxy may get traffic.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ReadyState {
    Ready,
    NotReady,
    /// Envoy has rejected the listeners of a new proxy.
    ListenersRejected,
    /// The OPA policy of a new proxy is not compiled.
    PolicyMissing,
    /// Envoy is ready, but the firewall may not redirect what it serves.
    Firewall(FirewallFault),
    Terminating,
}

impl ReadyState {
    /// The response to `/ready`.
    fn answer(self) -> (StatusCode, &'static str) {
        let text = match self {
            ReadyState::Ready => return (StatusCode::OK, "READY"),
            ReadyState::NotReady => "NOT_READY",
            ReadyState::ListenersRejected => "NOT_READY: Envoy has rejected its listeners",
            ReadyState::PolicyMissing => "NOT_READY: the OPA policy is not compiled",
            ReadyState::Firewall(FirewallFault::GuardUnreachable) => {
                "NOT_READY: ikada-dp-firewall cannot be reached"
            }
            ReadyState::Firewall(FirewallFault::ListUndelivered) => {
                "NOT_READY: ikada-dp-firewall has not taken the ports and addresses to redirect"
            }
            ReadyState::Terminating => "TERMINATING",
        };
        (StatusCode::SERVICE_UNAVAILABLE, text)
    }
}

/// Whether an answer to Envoy's `/ready` is that of an Envoy which serves, but fails its health
/// check.
pub fn is_draining(answer: &Response<Bytes>) -> bool {
    answer.body().trim_ascii() == b"DRAINING"
}

pub struct ReadinessConfig {
    pub listen: SocketAddr,
    /// An Envoy without an admin API counts as ready.
    pub admin: Option<AdminAddress>,
    /// A new proxy waits a while for these names, if it needs them.
    pub records: Option<Latest<Records>>,
    /// A new proxy is not ready before this has compiled its OPA policy.
    pub authorizer: Option<Arc<Authorizer>>,
    pub interceptor: Option<Arc<Interceptor>>,
}

/// Serves the readiness port. It may be reachable from outside, so it has only `/ready`,
/// [`LAST_RESORT_PATH`], [`ANSWERS_PATH`] and the counts of `/services`.
#[tracing::instrument(name = "readiness", level = "debug", skip_all)]
pub fn start(
    config: ReadinessConfig,
    driver: &Arc<RelayDriver>,
    tasks: &mut TaskSet,
) -> anyhow::Result<Arc<Readiness>> {
    let listener = bind(config.listen)?;
    let readiness = Arc::new(Readiness {
        address: listener.local_addr()?,
        admin: config.admin,
        records: config.records,
        authorizer: config.authorizer,
        interceptor: config.interceptor,
        driver: driver.clone(),
        has_policy: AtomicBool::new(false),
        envoy_ready: OnceLock::new(),
        has_listeners: AtomicBool::new(false),
        terminating: AtomicBool::new(false),
        is_inherited: AtomicBool::new(false),
        is_admin_lost: AtomicBool::new(false),
        last_resort_check: Mutex::new(None),
        watched_health: Mutex::new(None),
    });

    tasks.spawn(serve(listener, readiness.clone()));
    Ok(readiness)
}

/// What the readiness port answers from.
pub struct Readiness {
    pub address: SocketAddr,
    admin: Option<AdminAddress>,
    records: Option<Latest<Records>>,
    authorizer: Option<Arc<Authorizer>>,
    interceptor: Option<Arc<Interceptor>>,
    /// A new proxy is not ready before Envoy has accepted the routes of the relay's listeners.
    driver: Arc<RelayDriver>,
    /// The proxy has had no OPA policy, or a compiled one. A later policy never takes it out of
    /// service.
    has_policy: AtomicBool,
    envoy_ready: OnceLock<Instant>,
    /// Envoy has applied a listener update in full.
    has_listeners: AtomicBool,
    terminating: AtomicBool,
    is_inherited: AtomicBool,
    /// The serving Envoy may have given the TCP port of its admin API to a successor. It counts as
    /// ready for as long as it runs.
    is_admin_lost: AtomicBool,
    /// When Envoy last asked for [`LAST_RESORT_PATH`].
    last_resort_check: Mutex<Option<Instant>>,
    /// It is `None` if the application is not watched.
    watched_health: Mutex<Option<InstanceHealth>>,
}

impl Readiness {
    /// From now on the answer is 503 `TERMINATING`.
    pub fn terminate(&self) {
        self.terminating.store(true, Ordering::Relaxed);
    }

    /// The proxy was ready under the previous program. What keeps a new proxy from being ready does
    /// not apply to it.
    pub fn inherit(&self) {
        self.is_inherited.store(true, Ordering::Relaxed);
    }

    pub fn set_admin_lost(&self, is_lost: bool) {
        self.is_admin_lost.store(is_lost, Ordering::Relaxed);
    }

    pub fn set_watched_health(&self, health: InstanceHealth) {
        *self.watched_health.lock() = Some(health);
    }

    pub fn watched_health(&self) -> Option<InstanceHealth> {
        *self.watched_health.lock()
    }

    /// The health for which the watch has made Envoy fail its check, if it has.
    fn fault_of_application(&self) -> Option<InstanceHealth> {
        self.watched_health()
            .filter(|health| *health != InstanceHealth::Ready)
    }

    /// Whether the node keeps the proxy as a last resort when Envoy fails its check.
    pub fn has_last_resorts(&self) -> bool {
        let check = *self.last_resort_check.lock();
        check.is_some_and(|time| time.elapsed() < LAST_RESORT_CHECK_EXPIRY)
    }

    /// The watch's result, unless the owner has stopped the proxy or has drained it through Envoy's
    /// admin API.
    pub async fn health(&self) -> InstanceHealth {
        if self.terminating.load(Ordering::Relaxed) {
            return InstanceHealth::Drained;
        }
        if let Some(health) = self.fault_of_application() {
            return health;
        }
        let Some(admin) = &self.admin else {
            return InstanceHealth::Ready;
        };

        let answer = admin::fetch(admin, http::Request::get("/ready"), ENVOY_TIMEOUT).await;
        match self.fault_of_application() {
            Some(health) => health,
            None if answer.as_ref().is_ok_and(is_draining) => InstanceHealth::Drained,
            None => InstanceHealth::Ready,
        }
    }

    async fn answer_last_resort_check(&self) -> (StatusCode, &'static str) {
        *self.last_resort_check.lock() = Some(Instant::now());
        check_result(self.health().await.encode().is_last_resort, "DRAINING")
    }

    async fn lacks_policy(&self) -> bool {
        let Some(authorizer) = self
            .authorizer
            .as_ref()
            .filter(|_| !self.has_policy.load(Ordering::Relaxed))
        else {
            return false;
        };
        let is_ready = authorizer.is_ready().await;
        self.has_policy.fetch_or(is_ready, Ordering::Relaxed);
        !is_ready
    }

    fn waits_for_records(&self) -> bool {
        self.envoy_ready.get_or_init(Instant::now).elapsed() < RECORDS_TIMEOUT
            && self
                .records
                .as_ref()
                .is_some_and(|records| records.borrow().is_none())
    }

    /// Envoy calls itself ready after its first listener update, also when it has rejected that
    /// update. A proxy that has listeners already keeps them when it rejects a later update, and
    /// stays ready.
    async fn lacks_listeners(&self, admin: &AdminAddress) -> bool {
        if self.driver.listener_start() == Some(ListenerStart::Rejected) {
            return true;
        }
        if self.has_listeners.load(Ordering::Relaxed) {
            return false;
        }
        let Ok(answer) =
            admin::fetch(admin, http::Request::get(LISTENER_UPDATES), ENVOY_TIMEOUT).await
        else {
            return true;
        };
        let stats = String::from_utf8_lossy(answer.body());
        let happened = |counter: &str| {
            stats.lines().any(|line| {
                line.split_once(counter)
                    .is_some_and(|(_, count)| count != "0")
            })
        };
        let applied = happened("update_success: ");
        self.has_listeners.fetch_or(applied, Ordering::Relaxed);
        !applied && happened("update_rejected: ")
    }

    async fn is_envoy_ready(&self, admin: &AdminAddress) -> bool {
        let answer = admin::fetch(admin, http::Request::get("/ready"), ENVOY_TIMEOUT).await;
        answer.is_ok_and(|answer| {
            // The proxy stays ready, because the application's next start may wait for that.
            let is_drained_by_watch = is_draining(&answer) && self.fault_of_application().is_some();
            answer.status() == StatusCode::OK || is_drained_by_watch
        })
    }

    pub async fn state(&self) -> ReadyState {
        let state = self.envoy_state().await;
        match self.interceptor.as_ref().and_then(|it| it.fault()) {
            Some(fault) if state == ReadyState::Ready => ReadyState::Firewall(fault),
            _ => state,
        }
    }

    /// The state without regard to the firewall, which a hot restart does not need.
    pub async fn envoy_state(&self) -> ReadyState {
        if self.terminating.load(Ordering::Relaxed) {
            return ReadyState::Terminating;
        }
        let admin = match &self.admin {
            Some(admin) if !self.is_admin_lost.load(Ordering::Relaxed) => admin,
            _ => return ReadyState::Ready,
        };

        if !self.is_envoy_ready(admin).await {
            ReadyState::NotReady
        } else if self.lacks_policy().await {
            ReadyState::PolicyMissing
        } else if self.is_inherited.load(Ordering::Relaxed) {
            ReadyState::Ready
        } else if self.driver.listener_start() == Some(ListenerStart::Pending) {
            ReadyState::NotReady
        } else if self.lacks_listeners(admin).await {
            ReadyState::ListenersRejected
        } else if self.waits_for_records() {
            ReadyState::NotReady
        } else {
            ReadyState::Ready
        }
    }
}

/// Whether `is_ready` holds now, or within [`PATIENCE`].
pub async fn is_soon_ready<Answer: Future<Output = bool>>(is_ready: impl Fn() -> Answer) -> bool {
    let end = Instant::now() + PATIENCE;
    while !is_ready().await {
        if Instant::now() >= end {
            return false;
        }
        tokio::time::sleep(ASKING_INTERVAL).await;
    }
    true
}

fn check_result(passes: bool, failure: &'static str) -> (StatusCode, &'static str) {
    if passes {
        (StatusCode::OK, "OK")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, failure)
    }
}

fn bind(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let open = || {
        std::net::TcpListener::bind(address)
            .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
    };
    descriptors::inherit_or_open(&format!("readiness-{address}"), open)
        .and_then(TcpListener::from_std)
        .with_context(|| {
            format!(
                "cannot listen on {address} for readiness: give every proxy of this machine its \
                 own port with --readiness-port (KUMA_READINESS_PORT)"
            )
        })
}

async fn serve(listener: TcpListener, readiness: Arc<Readiness>) {
    let answer = move |request: http::Request<_>| answer(request.uri().clone(), readiness.clone());
    serve_http(|| listener.accept(), answer).await;
}

async fn answer(uri: http::Uri, readiness: Arc<Readiness>) -> Response<Full<Bytes>> {
    if uri.path() == "/services" {
        let status = serde_json::json!(readiness.driver.status());
        let mut response = Response::new(Full::from(status.to_string()));
        response.headers_mut().insert(
            "content-type",
            http::HeaderValue::from_static("application/json"),
        );
        return response;
    }
    let (status, text) = match uri.path() {
        "/ready" => readiness.state().await.answer(),
        ANSWERS_PATH => check_result(readiness.health().await.encode().has_answers, "FAILING"),
        LAST_RESORT_PATH => readiness.answer_last_resort_check().await,
        _ => (StatusCode::NOT_FOUND, "404 page not found\n"),
    };
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert("content-type", http::HeaderValue::from_static("text/plain"));
    headers.insert(
        "cache-control",
        http::HeaderValue::from_static("no-cache, max-age=0"),
    );
    headers.insert("x-powered-by", http::HeaderValue::from_static("kuma-dp"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_on(
        port: u16,
        admin: Option<AdminAddress>,
        tasks: &mut TaskSet,
    ) -> anyhow::Result<Arc<Readiness>> {
        let config = ReadinessConfig {
            listen: ([127, 0, 0, 1], port).into(),
            admin,
            records: None,
            authorizer: None,
            interceptor: None,
        };
        start(config, &Arc::default(), tasks)
    }

    async fn get(port: u16, path: &str) -> StatusCode {
        let at = AdminAddress::Tcp("127.0.0.1".parse().unwrap(), port);
        admin::call(&at, http::Method::GET, path, Duration::from_secs(2))
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn a_drain_is_the_owners_unless_the_watch_began_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let answer = |_| async { Response::new(Full::from("DRAINING\n")) };
            serve_http(|| listener.accept(), answer).await;
        });
        let mut tasks = TaskSet::default();
        let admin = AdminAddress::Tcp(address.ip(), address.port());
        let readiness = start_on(0, Some(admin), &mut tasks).unwrap();

        assert_eq!(readiness.health().await, InstanceHealth::Drained);
        readiness.set_watched_health(InstanceHealth::Stopped);
        assert_eq!(readiness.health().await, InstanceHealth::Stopped);
    }

    #[tokio::test]
    async fn asks_envoy_and_ends_with_terminating() {
        // Another reporter plays Envoy's admin: ready, then not.
        let mut tasks = TaskSet::default();
        let envoy = start_on(0, None, &mut tasks).unwrap();
        let admin = AdminAddress::Tcp(envoy.address.ip(), envoy.address.port());
        let readiness = start_on(0, Some(admin), &mut tasks).unwrap();
        let port = readiness.address.port();

        assert_eq!(get(port, "/ready").await, StatusCode::OK);
        assert_eq!(get(port, "/config_dump").await, StatusCode::NOT_FOUND);
        assert!(!readiness.has_last_resorts());
        assert_eq!(get(port, LAST_RESORT_PATH).await, StatusCode::OK);
        assert!(readiness.has_last_resorts());

        envoy.terminate();
        assert_eq!(
            readiness.state().await.answer(),
            (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY")
        );

        readiness.terminate();
        assert!(get(port, LAST_RESORT_PATH).await.is_server_error());
        assert_eq!(readiness.state().await.answer().1, "TERMINATING");

        let taken = start_on(port, None, &mut tasks).err().unwrap();
        assert!(taken.to_string().contains("--readiness-port"));

        let nobody = AdminAddress::Pipe("/nonexistent.sock".into());
        let readiness = start_on(0, Some(nobody), &mut tasks).unwrap();
        assert_eq!(readiness.state().await, ReadyState::NotReady);
    }
}
