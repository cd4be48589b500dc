//! The listener to which proxies connect.

mod misdirected;

use super::{NOT_YET, Node, Services, outside::shown};
use crate::{
    cluster::Reporter,
    dp_server::DpServer,
    join_stages::StageReports,
    listen::{self, ConnectionLimiter, text_reply},
    login::Logins,
    telemetry::DpRequest,
};
use anyhow::Result;
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;
use ikada_enroll::check_in::CA_PATH;
use std::sync::{Arc, atomic::Ordering};
use tokio::net::TcpListener;

impl Node {
    /// Starts the DP server, and the rebalancing of its proxies. It answers 503 until the node is
    /// open.
    pub(super) fn serve_proxies(
        &self,
        listener: Option<TcpListener>,
        services: &Services<'_>,
    ) -> Result<()> {
        let c = &self.config;
        let metrics = services.diagnostics.metrics.clone();
        let Some((listener, dp)) = listener.zip(c.dp.as_ref()) else {
            return Ok(());
        };
        let takeover = c.kubernetes.as_ref().and_then(|k| k.takeover.as_ref());
        let own = services.outside.certificates.of(dp.tls.as_ref())?;
        let identity = own.with_takeover(takeover)?;
        services
            .reporter
            .watch_certificate(Reporter::DP_SERVER, identity.clone());
        let xds = ikada_xds::Options {
            identifier: self.agreement.instance().to_owned(),
            nack_backoff: dp.nack_backoff,
            delta_counts: metrics.grpc.delta_xds.clone(),
            full_counts: metrics.grpc.full_xds.clone(),
            load: self.load.clone(),
            ..ikada_xds::Options::default()
        };
        let server = Arc::new(DpServer::new(
            self.store.clone(),
            services.proxies.clone(),
            c.bootstrap.clone(),
            c.zone.clone(),
            xds,
            identity.clone(),
            self.agreement.clone(),
            Logins::new(
                services.proxies.clone(),
                self.agreement.clone(),
                identity.clone(),
                self.cloud_failures.clone(),
            ),
            StageReports::new(services.proxies.clone(), services.envoys.rollouts()),
        ));
        let is_open = services.is_open.clone();
        let cluster = self.cluster.clone();
        let proxies = services.proxies.clone();
        let handler = move |request: Request<Incoming>| {
            let server = is_open.load(Ordering::Relaxed).then(|| server.clone());
            let measured = DpRequest::begin(&metrics, &request);
            let incarnation = (request.uri().path() == CA_PATH && request.method() != Method::HEAD)
                .then(|| cluster.incarnation())
                .flatten();
            let cluster = cluster.clone();
            let proxies = proxies.clone();
            async move {
                let mut response = match server {
                    Some(server) => {
                        let answer = misdirected::answer(request.headers(), &cluster, &proxies);
                        let answer = answer.await;
                        match answer {
                            Some(answer) => answer,
                            None => server.handle(request).await,
                        }
                    }
                    None => text_reply(StatusCode::SERVICE_UNAVAILABLE, NOT_YET),
                };
                if let Some(value) =
                    incarnation.and_then(|incarnation| incarnation.header().parse().ok())
                {
                    response
                        .headers_mut()
                        .insert(ikada_api_types::incarnation::HEADER, value);
                }
                if let Some(measured) = measured {
                    measured.finish(&response);
                }
                response
            }
        };
        let options = listen::Options {
            name: "dp-server",
            tls: Some(identity.server(&dp.tls_rules)?),
            rejections: Some(services.reporter.monitor.rejections.clone()),
            is_grpc: false,
            head: dp.read_header_timeout,
            timeouts: None,
            limiter: ConnectionLimiter::new(
                services.outside.connections / 4 * 3,
                dp.connections_per_address,
            ),
            limit_setting: "dpServer.connectionsPerAddress",
            grace: dp.graceful_shutdown_timeout,
            proxies: Some(services.proxies.clone()),
        };
        self.run_rebalancing(
            services.diagnostics,
            &services.proxies,
            options.limiter.clone(),
            dp.rebalance_interval,
        );

        services
            .tasks()
            .add_runtime("proxies", self.proxy_runtime.clone());
        // The sockets and tasks of all connections belong to the runtime of their listener.
        let _runtime = self.proxy_runtime.enter();
        let listener = TcpListener::from_std(listener.into_std()?)?;
        let served = listen::serve(listener, options, handler, self.stop.clone());
        self.tracker.spawn(services.tasks().named(
            "listener dp-server",
            shown(Some(identity), self.stop.clone(), served),
        ));
        Ok(())
    }
}
