//! Takes the proxy out of its service while its application has stopped listening or answering.
//!
//! A zone ingress picks an instance per connection, so all retries of a remote client reach the
//! same sidecar. Only that sidecar can tell the client to go elsewhere. After `/healthcheck/fail`,
//! Envoy closes each inbound HTTP connection with its next response, and its health report makes
//! the inbounds `NotReady`.
//!
//! An application whose calls succeed gets no connection from here, because some log or block an
//! unknown client. An application that has never listened is not waited for, because a client may
//! have an inbound only for its identity.

mod answers;
mod counters;
mod listener;
mod overload;
mod port;
mod probe;
mod verdict;

use crate::{readiness::Readiness, resource::Identity, workdir::WorkDir};
use answers::AnswerWatch;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    logging::ThrottledWarning,
};
use ikada_traffic::report::ApplicationState;
use port::ApplicationPort;
use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

/// The default MeshRetry spreads its attempts over about 400 ms, so most calls outlast this.
const INTERVAL: Duration = Duration::from_millis(200);
/// Retries reach a stopped application for this long, in case that it only restarts.
const RESTART_TIME: Duration = Duration::from_secs(30);
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);
/// This file exists while Envoy may be out of service, so that a reload does not forget it.
const MARKER: &str = "application-stopped";

struct Application {
    addresses: Vec<SocketAddr>,
    has_listened: bool,
}

impl Application {
    /// Whether it has listened, and now refuses connections on all its ports.
    async fn is_stopped(&mut self) -> bool {
        if self.addresses.iter().copied().any(listener::is_open) {
            self.has_listened = true;
            return false;
        }
        for &address in &self.addresses {
            // What takes a connection without a listener here gets no second one.
            self.has_listened = self.has_listened && listener::is_refused(address).await;
        }
        self.has_listened
    }
}

async fn set_stopped(admin: &AdminAddress, is_stopped: bool) -> anyhow::Result<()> {
    let path = if is_stopped {
        "/healthcheck/fail"
    } else {
        "/healthcheck/ok"
    };
    let status = admin::call(admin, http::Method::POST, path, ADMIN_TIMEOUT).await?;
    anyhow::ensure!(status.is_success(), "{path} returned {status}");
    Ok(())
}

/// Watches the application until dropped. It ends at once if there is nothing to watch.
pub async fn watch(
    identity: &Identity,
    admin: &AdminAddress,
    readiness: &Readiness,
    dir: &WorkDir,
) {
    let Some(ports) = ApplicationPort::all(identity).filter(|all| !all.is_empty()) else {
        return;
    };
    let marker = dir.path().join(MARKER);
    let was_stopped = marker.exists();
    let mut application = Application {
        addresses: ports.iter().map(|port| port.address).collect(),
        has_listened: was_stopped,
    };
    let mut answers = AnswerWatch::new(ports);
    // It is `None` while Envoy's state is unknown.
    let mut applied = (!was_stopped).then_some(false);
    let mut last_open = Instant::now();
    let warning = ThrottledWarning::default();
    loop {
        let is_closed = application.is_stopped().await;
        // A verdict on answers can be wrong, so it must not be able to empty a service.
        let behaviour = readiness.watch_behaviour();
        if let Some(behaviour) = behaviour {
            answers.advance(admin, behaviour);
        }
        if is_closed || behaviour.is_none() {
            answers.forget_failures();
        }

        if !is_closed {
            last_open = Instant::now();
        }
        let is_failing = answers.is_failing() || (is_closed && last_open.elapsed() >= RESTART_TIME);
        readiness.set_application_failing(is_failing);
        readiness.set_application_state(if is_closed {
            Some(ApplicationState::Down)
        } else {
            behaviour.and(answers.state())
        });
        let is_stopped = is_closed || is_failing;
        // The watch must neither take over its owner's drain nor end it.
        if applied != Some(is_stopped)
            && (applied != Some(false) || !readiness.is_drained_by_owner().await)
        {
            readiness.set_application_stopped(true);
            if let Err(error) = dir.write_secret(MARKER, &[]) {
                warning.log(format_args!(
                    "a reload would forget that the application has stopped: {error:#}"
                ));
            }
            applied = match set_stopped(admin, is_stopped).await {
                Ok(()) if is_closed => {
                    tracing::warn!("the application has stopped listening, so it gets no traffic");
                    Some(true)
                }
                Ok(()) if is_stopped => {
                    tracing::warn!("the application hangs or fails every call, so calls avoid it");
                    Some(true)
                }
                Ok(()) => {
                    tracing::info!("the application gets traffic again");
                    fs::remove_file(&marker).ok();
                    readiness.set_application_stopped(false);
                    Some(false)
                }
                Err(error) => {
                    warning.log(format_args!(
                        "Envoy has not learned the application's state: {error:#}"
                    ));
                    None
                }
            };
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    fn listen(ip: &str) -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind((ip, 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, SocketAddr::from(([127, 0, 0, 1], port)))
    }

    #[tokio::test]
    async fn only_an_application_that_has_closed_all_its_ports_is_stopped() {
        let (first, first_address) = listen("127.0.0.1");
        let (second, second_address) = listen("0.0.0.0");
        let mut application = Application {
            addresses: vec![first_address, second_address],
            has_listened: false,
        };
        assert!(!application.is_stopped().await);
        assert!(first.accept().is_err(), "it got a connection");
        drop(first);
        assert!(!application.is_stopped().await);
        assert!(second.accept().is_err(), "it got a connection");
        drop(second);
        // A process that another test forks holds the sockets for a moment.
        let stops = async {
            while !application.is_stopped().await {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), stops)
            .await
            .unwrap();
        let again = TcpListener::bind(first_address).unwrap();
        again.set_nonblocking(true).unwrap();
        assert!(!application.is_stopped().await);
        assert!(again.accept().is_err(), "it got a connection");
    }

    #[tokio::test]
    async fn an_application_that_has_never_listened_is_not_stopped() {
        // A bound socket keeps the port from other tests.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let mut application = Application {
            addresses: vec![socket.local_addr().unwrap()],
            has_listened: false,
        };
        assert!(!application.is_stopped().await);
        application.has_listened = true;
        assert!(application.is_stopped().await);
    }
}
