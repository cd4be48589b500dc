//! The listener on which Prometheus discovers proxies.

use super::{API_GRACE, NOT_YET, Node, Services, outside::shown};
use crate::listen::{self, ConnectionLimiter, Timeouts, text_reply, whole_body};
use anyhow::Result;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use ikada_config::Config;
use ikada_mads::{HTTP_SD_PATH, MADS_PATH, Options, Server};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::net::TcpListener;

const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUTS: Timeouts = Timeouts {
    idle: Duration::from_secs(120),
    write: Duration::from_secs(30),
};

/// Several nodes on one machine start without naming a port for MADS, so only a port that the
/// operator chose must be free.
pub(super) fn bind(config: &Config) -> Result<Option<TcpListener>> {
    let Some(mads) = &config.mads else {
        return Ok(None);
    };
    match listen::bind(
        mads.address,
        "MADS",
        "KUMA_MONITORING_ASSIGNMENT_SERVER_PORT",
    ) {
        Err(e) if !mads.is_port_set => {
            tracing::warn!(
                "MADS server not started; Prometheus cannot discover proxies through this node: \
                 {e:#}"
            );
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

impl Node {
    /// Answers 503 until the node is open, because Prometheus would drop the targets that a node
    /// still lacks.
    pub(super) fn serve_mads(
        &self,
        listener: Option<TcpListener>,
        services: &Services<'_>,
    ) -> Result<()> {
        let Some((listener, mads)) = listener.zip(self.config.mads.as_ref()) else {
            return Ok(());
        };
        let outside = services.outside;
        let is_open = services.is_open.clone();
        let (identity, tls) = outside
            .certificates
            .optional_tls(mads.tls_rules.as_ref(), mads.tls.as_ref())?;
        // Its clients get a share of their own, and take no connections from proxies or the API.
        let connections = (outside.connections / 16).clamp(8, 256);
        let limiter = ConnectionLimiter::new(connections, None);
        let limit_setting = "the MADS limits in docs/reference/limits.md";
        let options = listen::Options {
            name: "mads",
            tls,
            rejections: None,
            is_grpc: false,
            head: HEAD_TIMEOUT,
            timeouts: Some(TIMEOUTS),
            limiter,
            limit_setting,
            grace: API_GRACE,
            proxies: None,
        };
        let limits = Options {
            refresh_interval: mads.refresh_interval,
            default_fetch_timeout: mads.default_fetch_timeout,
            waiters: connections / 2,
        };
        let server = Arc::new(Server::new(
            self.store.clone(),
            limits,
            self.load.clone(),
            self.stop.clone(),
        ));
        let metrics = services.diagnostics.metrics.clone();
        let readers = services.diagnostics.readers.clone();
        let handler = move |request: Request<Incoming>| {
            let server = is_open.load(Ordering::Relaxed).then(|| server.clone());
            let path = [MADS_PATH, HTTP_SD_PATH]
                .into_iter()
                .find(|path| *path == request.uri().path());
            let measured = path.map(|path| metrics.mads_server.begin(path));
            let method = request.method().clone();
            let readers = readers.clone();
            async move {
                let Some(server) = server else {
                    return text_reply(StatusCode::SERVICE_UNAVAILABLE, NOT_YET);
                };
                let (mut head, body) = request.into_parts();
                if let Some(rejection) = readers.reject_scrape(&mut head).await {
                    return rejection;
                }

                let response = server.handle(Request::from_parts(head, body)).await;
                if let Some(measured) = measured {
                    measured.finish(
                        method.as_str(),
                        response.status().as_u16(),
                        Some(response.body().len() as u64),
                    );
                }
                response.map(whole_body)
            }
        };
        let served = listen::serve(listener, options, handler, self.stop.clone());
        if let Some(identity) = &identity {
            services
                .reporter
                .watch_certificate("the MADS server", identity.clone());
        }
        self.tracker.spawn(
            services
                .tasks()
                .named("listener mads", shown(identity, self.stop.clone(), served)),
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_config::Flags;

    fn config(env: &[(&str, &str)]) -> Config {
        let env = env
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Config::load(None, env, &Flags::default()).unwrap().0
    }

    const INTERFACE: (&str, &str) = ("KUMA_MONITORING_ASSIGNMENT_SERVER_INTERFACE", "127.0.0.1");

    #[tokio::test]
    async fn a_taken_mads_port_stops_the_start_only_if_it_was_set() {
        let holder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = holder.local_addr().unwrap().port().to_string();
        let mut taken = config(&[
            INTERFACE,
            ("KUMA_MONITORING_ASSIGNMENT_SERVER_PORT", port.as_str()),
        ]);
        let error = bind(&taken).unwrap_err().to_string();
        assert!(
            error.contains("KUMA_MONITORING_ASSIGNMENT_SERVER_PORT"),
            "{error}"
        );
        taken.mads.as_mut().unwrap().is_port_set = false;
        assert!(bind(&taken).unwrap().is_none());
    }
}
