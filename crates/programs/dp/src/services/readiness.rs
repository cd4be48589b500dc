//! Serves `/ready` on a port of its own. Each request is answered by asking Envoy.

use super::dns::Records;
use crate::{host::descriptors, xds::RelayDriver};
use anyhow::Context;
use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    dynamic::Latest,
    net::{accept_all, serve_http},
};
use ikada_dp_opa::Authorizer;
use ikada_instance_health::InstanceHealth;
use ikada_model::dataplane::{ANSWERS_PATH, LAST_RESORT_PATH};
use ikada_relay::ListenerStart;
use parking_lot::Mutex;
use std::{
    net::SocketAddr,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::net::TcpListener;

/// Envoy's answer is waited for this long.
const ENVOY_TIMEOUT: Duration = Duration::from_secs(1);
/// Once Envoy is ready, the names of the mesh are waited for this long.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(15);

/// Envoy asks for [`LAST_RESORT_PATH`] every second, until a node of 0.4.0 replaces its checks.
const LAST_RESORT_CHECK_EXPIRY: Duration = Duration::from_secs(30);

/// Envoy's counts of the listener updates that it has applied and rejected.
const LISTENER_UPDATES: &str =
    "/stats?filter=%5Elistener_manager%5C.lds%5C.update_(success%7Crejected)$";

/// The answer of a new proxy whose listeners Envoy has rejected.
pub const LISTENERS_REJECTED: &str = "NOT_READY: Envoy has rejected its listeners";

/// The answer of a new proxy whose OPA policy is not compiled.
const NO_POLICY: &str = "NOT_READY: the OPA policy is not compiled";

/// Whether an answer to Envoy's `/ready` is that of an Envoy which serves, but fails its health
/// check.
pub fn is_draining(answer: &Response<Bytes>) -> bool {
    answer.body().trim_ascii() == b"DRAINING"
}

/// Shared state of the reporter.
#[derive(Debug)]
pub struct Readiness {
    /// `None`: Envoy has no admin; it counts as ready.
    admin: Option<AdminAddress>,
    /// `None`: nobody needs them.
    records: Option<Latest<Records>>,
    authorizer: OnceLock<Arc<Authorizer>>,
    driver: OnceLock<Weak<RelayDriver>>,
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
    /// Not terminating.
    pub fn new(admin: Option<AdminAddress>, records: Option<Latest<Records>>) -> Arc<Readiness> {
        Arc::new(Readiness {
            admin,
            records,
            authorizer: OnceLock::new(),
            driver: OnceLock::new(),
            has_policy: AtomicBool::new(false),
            envoy_ready: OnceLock::new(),
            has_listeners: AtomicBool::new(false),
            terminating: AtomicBool::new(false),
            is_inherited: AtomicBool::new(false),
            is_admin_lost: AtomicBool::new(false),
            last_resort_check: Mutex::new(None),
            watched_health: Mutex::new(None),
        })
    }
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
    /// A new proxy is not ready before this has compiled its OPA policy.
    pub fn wait_for(&self, authorizer: Arc<Authorizer>) {
        self.authorizer.get_or_init(|| authorizer);
    }
    /// A new proxy is not ready before Envoy has accepted the routes of the relay's listeners.
    pub fn wait_for_routes(&self, driver: &Arc<RelayDriver>) {
        self.driver.get_or_init(|| Arc::downgrade(driver));
    }
    fn start(&self) -> Option<ListenerStart> {
        self.driver.get()?.upgrade()?.listener_start()
    }
    async fn lacks_policy(&self) -> bool {
        let Some(authorizer) = self
            .authorizer
            .get()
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
        if self.start() == Some(ListenerStart::Rejected) {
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
    async fn envoy_status(&self, admin: &AdminAddress) -> anyhow::Result<StatusCode> {
        let answer = admin::fetch(admin, http::Request::get("/ready"), ENVOY_TIMEOUT).await?;
        // The proxy stays ready, because the application's next start may wait for that.
        if is_draining(&answer) && self.fault_of_application().is_some() {
            return Ok(StatusCode::OK);
        }
        Ok(answer.status())
    }
    /// Status and text.
    pub async fn state(&self) -> (StatusCode, &'static str) {
        if self.terminating.load(Ordering::Relaxed) {
            return (StatusCode::SERVICE_UNAVAILABLE, "TERMINATING");
        }
        let Some(admin) = self
            .admin
            .as_ref()
            .filter(|_| !self.is_admin_lost.load(Ordering::Relaxed))
        else {
            return (StatusCode::OK, "READY");
        };
        match self.envoy_status(admin).await {
            Ok(status) if status == StatusCode::OK && self.lacks_policy().await => {
                (StatusCode::SERVICE_UNAVAILABLE, NO_POLICY)
            }
            Ok(status) if status == StatusCode::OK && self.is_inherited.load(Ordering::Relaxed) => {
                (StatusCode::OK, "READY")
            }
            Ok(_) if self.start() == Some(ListenerStart::Pending) => {
                (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY")
            }
            Ok(status) if status == StatusCode::OK && self.lacks_listeners(admin).await => {
                (StatusCode::SERVICE_UNAVAILABLE, LISTENERS_REJECTED)
            }
            Ok(status) if status == StatusCode::OK && !self.waits_for_records() => {
                (StatusCode::OK, "READY")
            }
            _ => (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY"),
        }
    }
}

fn check_result(passes: bool, failure: &'static str) -> (StatusCode, &'static str) {
    if passes {
        (StatusCode::OK, "OK")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, failure)
    }
}

/// Binds the port; serving starts with [`serve`].
///
/// # Errors
/// The port is taken.
pub async fn bind(address: SocketAddr) -> anyhow::Result<TcpListener> {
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

/// Serves until dropped. The port may be reachable from outside, so it has only `/ready`,
/// [`LAST_RESORT_PATH`], [`ANSWERS_PATH`] and the counts of `/services`.
pub async fn serve(listener: TcpListener, readiness: Arc<Readiness>, driver: Arc<RelayDriver>) {
    let serve = |stream| {
        let readiness = readiness.clone();
        let driver = driver.clone();
        serve_http(stream, move |request| {
            answer(request.uri().clone(), readiness.clone(), driver.clone())
        })
    };
    accept_all(|| listener.accept(), serve).await;
}

async fn answer(
    uri: http::Uri,
    readiness: Arc<Readiness>,
    driver: Arc<RelayDriver>,
) -> Response<Full<Bytes>> {
    if uri.path() == "/services" {
        let mut response =
            Response::new(Full::from(serde_json::json!(driver.status()).to_string()));
        response.headers_mut().insert(
            "content-type",
            http::HeaderValue::from_static("application/json"),
        );
        return response;
    }
    let (status, text) = match uri.path() {
        "/ready" => readiness.state().await,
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
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve_http(stream, |_| async {
                    Response::new(Full::from("DRAINING\n"))
                }));
            }
        });
        let readiness = Readiness::new(Some(AdminAddress::Tcp(address.ip(), address.port())), None);

        assert_eq!(readiness.health().await, InstanceHealth::Drained);
        readiness.set_watched_health(InstanceHealth::Stopped);
        assert_eq!(readiness.health().await, InstanceHealth::Stopped);
    }

    #[tokio::test]
    async fn asks_envoy_and_ends_with_terminating() {
        // Another reporter plays Envoy's admin: ready, then not.
        let envoy = Readiness::new(None, None);
        let listener = bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let envoy_port = listener.local_addr().unwrap().port();
        tokio::spawn(serve(listener, envoy.clone(), Arc::default()));
        let readiness = Readiness::new(
            Some(AdminAddress::Tcp("127.0.0.1".parse().unwrap(), envoy_port)),
            None,
        );
        let listener = bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(serve(listener, readiness.clone(), Arc::default()));
        assert_eq!(get(port, "/ready").await, StatusCode::OK);
        assert_eq!(get(port, "/config_dump").await, StatusCode::NOT_FOUND);
        assert!(!readiness.has_last_resorts());
        // A node of 0.5.0 adds this query.
        assert_eq!(
            get(port, "/last-resort?defaults=0.5.0").await,
            StatusCode::OK
        );
        assert!(readiness.has_last_resorts());
        envoy.terminate();
        assert_eq!(
            readiness.state().await,
            (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY")
        );
        readiness.terminate();
        assert!(get(port, LAST_RESORT_PATH).await.is_server_error());
        assert_eq!(readiness.state().await.1, "TERMINATING");
        assert!(
            bind(([127, 0, 0, 1], port).into())
                .await
                .unwrap_err()
                .to_string()
                .contains("--readiness-port")
        );
        let nobody = Readiness::new(Some(AdminAddress::Pipe("/nonexistent.sock".into())), None);
        assert_eq!(nobody.state().await.1, "NOT_READY");
    }
}
