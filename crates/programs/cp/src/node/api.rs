//! The listeners of the REST API and the GUI, and the state behind them.

use super::{
    API_GRACE, KUMA_VERSION, Node, Services, access, gui,
    outside::{ApiListeners, known_as, shown},
};
use crate::{
    cluster::{Admin, Enrollments, NodeKeys},
    envoy_admin::EnvoyAdmin,
    inspector::Inspector,
    listen::{self, ConnectionLimiter, LocalClient, Opener, Peer, Reply},
    socket,
    telemetry::{ApiRequest, Telemetry},
    tls::Identity,
};
use anyhow::Result;
use arc_swap::ArcSwap;
use axum::extract::ConnectInfo;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use ikada_api::{ApiOptions, ApiState, Checker, Index, OverTls, Unprivileged};
use ikada_controllers::{ServiceOptions, settle};
use std::sync::Arc;

impl Node {
    /// Serves the API on its HTTP port, its Unix socket and its HTTPS port.
    pub(super) fn serve_api(&self, listeners: ApiListeners, services: &Services<'_>) -> Result<()> {
        let c = &self.config.api;
        let tasks = services.tasks();
        let identity = listeners
            .https
            .as_ref()
            .map(|_| services.outside.certificates.of(c.tls.as_ref()))
            .transpose()?;
        let state = self.api_state(identity.as_ref(), services)?;
        services.diagnostics.readers.follow(&state);
        let telemetry = self.telemetry.clone();
        let handler = move |request: Request<Incoming>| {
            api_request(state.load_full(), telemetry.clone(), request)
        };
        // The API and the proxies each have a share of the connections, so that neither can lock
        // out the other.
        let limiter =
            ConnectionLimiter::new(services.outside.connections / 4, c.connections_per_address);
        let options = |name, tls| listen::Options {
            name,
            tls,
            rejections: None,
            is_grpc: false,
            head: c.read_header_timeout,
            timeouts: Some(listen::Timeouts {
                idle: c.idle_timeout,
                write: c.write_timeout,
            }),
            limiter: limiter.clone(),
            limit_setting: "apiServer.connectionsPerAddress",
            grace: API_GRACE,
            proxies: None,
        };
        if let Some(listener) = listeners.http {
            self.tracker.spawn(tasks.named(
                "listener api",
                listen::serve(
                    listener,
                    options("api", None),
                    handler.clone(),
                    self.stop.clone(),
                ),
            ));
        }
        if let Some(listener) = listeners.socket {
            self.tracker.spawn(tasks.named(
                "listener api-socket",
                socket::serve(listener, API_GRACE, handler.clone(), self.stop.clone()),
            ));
        }
        if let Some((listener, identity)) = listeners.https.zip(identity) {
            services
                .reporter
                .watch_certificate("the API", identity.clone());
            let served = listen::serve(
                listener,
                options("api-tls", Some(identity.server(&c.tls_rules)?)),
                handler,
                self.stop.clone(),
            );
            self.tracker.spawn(tasks.named(
                "listener api-tls",
                shown(Some(identity), self.stop.clone(), served),
            ));
        }
        Ok(())
    }

    /// The state of the API. Its options are replaced whenever the settings of the cluster change.
    fn api_state(
        &self,
        identity: Option<&Identity>,
        services: &Services<'_>,
    ) -> Result<Arc<ArcSwap<ApiState>>> {
        let c = &self.config;
        let Services {
            proxies,
            envoys,
            outside,
            ..
        } = services;
        let shown_names = identity
            .into_iter()
            .flat_map(Identity::names)
            .chain(c.api.public_names());
        let names: Vec<String> = shown_names.chain(known_as(c, &self.hostname)).collect();
        // Only half of the API's connections may wait for changes, so that there is always room for
        // other requests.
        let node = self.clone();
        let complete_dataplanes = !services.api_only;
        let waiters = (outside.connections / 8).min(4096);
        let options = move || ApiOptions {
            names: names.clone(),
            complete_dataplanes,
            waiters,
            ..node.api_options(node.agreement.instance())
        };
        let state = ApiState::new(
            self.store.clone(),
            Arc::new(Inspector(proxies.clone())),
            options(),
        )
        .until(self.stop.clone())
        .with_load(proxies.load());
        if let EnvoyAdmin::Global(_, zones) = &**envoys {
            services.reporter.zones.get_or_init(|| zones.clone());
        }
        if let EnvoyAdmin::Zone(.., zone) = &**envoys {
            let checker: Arc<dyn Checker> = services.reporter.clone();
            zone.checker.get_or_init(|| Arc::downgrade(&checker));
        }
        let mut state = state
            .with_envoys(envoys.envoys())
            .with_cluster(Arc::new(Admin(
                self.cluster.clone(),
                self.agreement.clone(),
                services.reporter.monitor.clone(),
            )));
        state.prober = Some(Arc::new(self.clone()));
        let service_options = self.service_options();
        state.settle = Arc::new(move |world, zone| {
            settle(
                world,
                &ServiceOptions {
                    zone: zone.to_owned(),
                    ..service_options.clone()
                },
            )
        });
        services.reporter.share_collector(&state);
        state.enroller = Some(Arc::new(Enrollments {
            cluster: self.cluster.clone(),
            agreement: self.agreement.clone(),
            proxies: proxies.clone(),
            identity: outside.certificates.for_clients(c)?,
        }));
        state.key_holders = Some(NodeKeys::start(
            self.cluster.clone(),
            proxies.clone(),
            outside.certificates.of(None)?,
            outside.certificates.for_clients(c)?,
        ));
        state.audit.clone_from(&self.audit);
        state.rollouts = Some(envoys.rollouts());
        state.checker = Some(services.reporter.clone());
        let state = Arc::new(ArcSwap::from_pointee(state));
        if !services.api_only {
            let state = state.clone();
            self.agreement.follow(move |_| {
                let mut next = ApiState::clone(&state.load());
                next.options = Arc::new(options());
                state.store(Arc::new(next));
            });
        }
        Ok(state)
    }

    pub(super) fn api_options(&self, instance_id: &str) -> ApiOptions {
        let c = self.agreement.current();
        ApiOptions {
            mode: c.mode,
            zone: c.zone.clone(),
            read_only: c.api.read_only,
            base_path: c.api.base_path.clone(),
            root_url: c.api.root_url.clone(),
            allowed_origins: c.api.allowed_origins.clone(),
            read_timeout: c.api.read_timeout,
            localhost_is_admin: c.api.localhost_is_admin,
            anonymous_access: c.api.anonymous_access,
            user_token_issuer: c.api.user_token_issuer,
            user_token_secrets: c.api.token_keys.secrets,
            user_token_public_keys: c
                .api
                .token_keys
                .fixed
                .iter()
                .map(|k| (k.kid.clone(), k.pem.clone()))
                .collect(),
            dataplane_token_issuer: c
                .dp
                .as_ref()
                .map_or(c.multizone.dp_token_issuer, |d| d.dp_token_issuer),
            zone_token_issuer: c
                .dp
                .as_ref()
                .map_or(c.multizone.zone_token_issuer, |d| d.zone_token_issuer),
            disable_origin_label_validation: c.disable_origin_label_validation,
            unsafe_delete: c.unsafe_delete,
            access: Arc::new(c.access.clone()),
            create_mesh_routing_resources: c.create_mesh_routing_resources,
            mesh_labels: c.mesh_labels.clone(),
            rbac: access::rbac(&c),
            token_lifetimes: c.access_control.token_lifetimes,
            oidc: c.access_control.oidc.clone(),
            service_names: (c.dns_domain.clone(), c.service_vip_port),
            gui: c.api.gui.clone(),
            index: Index {
                hostname: self.hostname.clone(),
                instance_id: instance_id.to_owned(),
                version: KUMA_VERSION.into(),
                ..ApiOptions::default().index
            },
            config: Arc::new(c.effective()),
            ..ApiOptions::default()
        }
    }
}

async fn api_request(
    state: Arc<ApiState>,
    telemetry: Arc<Telemetry>,
    mut request: Request<Incoming>,
) -> Reply {
    let observed = ApiRequest::begin(telemetry, &mut request);
    if let Some(reply) = gui::reply(&state.options, &request) {
        observed.finish(&reply);
        return reply;
    }
    let mut request = request.map(axum::body::Body::new);
    if let Some(peer) = request.extensions().get::<Peer>().copied() {
        request.extensions_mut().insert(ConnectInfo(peer.address));
        if peer.tls {
            request.extensions_mut().insert(OverTls);
        }
    }
    let could_be_admin = state.options.localhost_is_admin
        && !request.headers().contains_key(http::header::AUTHORIZATION);
    if let Some(client) = request
        .extensions()
        .get::<Arc<LocalClient>>()
        .filter(|_| could_be_admin)
        .cloned()
    {
        match client.opener().await {
            Opener::Owner => {}
            Opener::Unprivileged => {
                request.extensions_mut().insert(Unprivileged);
            }
            // An administrator's write must not run as an anonymous one. A retry with its
            // idempotency key would count as another write.
            Opener::Gone => {
                let reply = listen::text_reply(
                    StatusCode::BAD_REQUEST,
                    "the client has closed the connection",
                );
                observed.finish(&reply);
                return reply;
            }
        }
    }
    let response: Reply = ikada_api::handle(state, request)
        .await
        .map(|b| b.map_err(Into::into).boxed_unsync());
    observed.finish(&response);
    response
}
