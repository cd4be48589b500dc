//! The listener on which Prometheus discovers proxies.

use super::{
    API_GRACE, NOT_YET, Node,
    outside::{Outside, shown},
};
use crate::{
    diagnostics::Diagnostics,
    listen::{self, Places, Timeouts, reply},
    tls::Identity,
};
use anyhow::Result;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use ikada_config::Mads;
use ikada_mads::{HTTP_SD_PATH, MADS_PATH, Options, Server};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::net::TcpListener;

const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUTS: Timeouts = Timeouts { idle: Duration::from_secs(120), write: Duration::from_secs(30) };

/// Several nodes on one machine start without naming a port for MADS, so only a port that the operator chose must be free.
pub(super) fn bind(mads: Option<&Mads>) -> Result<Option<TcpListener>> {
    let Some(mads) = mads else { return Ok(None) };
    match listen::bind(mads.address, "MADS", "KUMA_MONITORING_ASSIGNMENT_SERVER_PORT") {
        Err(e) if !mads.is_port_set => {
            tracing::warn!("MADS server not started; Prometheus cannot discover proxies through this node: {e:#}");
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

impl Node {
    /// Answers 503 until `open` is set, because Prometheus would drop the targets that a node still lacks. Returns the server's certificate.
    pub(super) fn serve_mads(
        &self,
        listener: Option<TcpListener>,
        outside: &Outside,
        diagnostics: &Diagnostics,
        open: Arc<AtomicBool>,
    ) -> Result<Option<Identity>> {
        let Some((listener, mads)) = listener.zip(self.config.mads.as_ref()) else { return Ok(None) };
        let identity = mads.tls_rules.as_ref().map(|_| outside.certificates.of(mads.tls.as_ref())).transpose()?;
        let tls = identity.as_ref().zip(mads.tls_rules.as_ref()).map(|(identity, rules)| identity.server(rules)).transpose()?;
        // The port has no authentication, so its clients get a share of their own and cannot take connections from proxies or the API.
        let connections = (outside.connections / 16).clamp(8, 256);
        let places = Places::new(connections, None, "the MADS limits in docs/reference/limits.md");
        let options = listen::Options { name: "mads", tls, is_grpc: false, head: HEAD_TIMEOUT, timeouts: Some(TIMEOUTS), places, grace: API_GRACE };
        let limits = Options { refresh_interval: mads.refresh_interval, default_fetch_timeout: mads.default_fetch_timeout, waiters: connections / 2 };
        let server = Arc::new(Server::new(self.store.clone(), limits, self.load.clone(), self.stop.clone()));
        let metrics = diagnostics.metrics.clone();
        let handler = move |request: Request<Incoming>| {
            let server = open.load(Ordering::Relaxed).then(|| server.clone());
            let path = [MADS_PATH, HTTP_SD_PATH].into_iter().find(|path| *path == request.uri().path());
            let (measured, method) = (path.map(|path| metrics.mads_server.begin(path)), request.method().clone());
            async move {
                let Some(server) = server else { return reply(StatusCode::SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", NOT_YET) };
                let response = server.handle(request).await;
                if let Some(measured) = measured {
                    measured.finish(method.as_str(), response.status().as_u16(), Some(response.body().len() as u64));
                }
                response.map(|body| Full::new(body).map_err(|never| match never {}).boxed_unsync())
            }
        };
        let served = listen::serve(listener, options, handler, self.stop.clone());
        self.tracker.spawn(diagnostics.debug.tasks.named("listener mads", shown(identity.clone(), self.stop.clone(), served)));
        Ok(identity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_config::{Config, Flags};

    #[tokio::test]
    async fn a_taken_mads_port_stops_the_start_only_if_it_was_set() {
        let holder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let default = Config::load(None, Vec::new(), &Flags::default()).unwrap().0.mads.unwrap();
        let taken = Mads { address: holder.local_addr().unwrap(), ..default };
        assert!(bind(Some(&taken)).unwrap().is_none());
        let error = bind(Some(&Mads { is_port_set: true, ..taken })).unwrap_err().to_string();
        assert!(error.contains("KUMA_MONITORING_ASSIGNMENT_SERVER_PORT"), "{error}");
    }
}
