//! The part of a node in the sync between zones and their global (`crates/components/kds`).

use super::{
    KUMA_VERSION, Node,
    outside::{Outside, shown},
};
use crate::{
    cluster::{Instances, Rollouts},
    diagnostics::Diagnostics,
    envoy_admin::{EnvoyAdmin, GlobalRollouts, LocalEnvoys, RemoteEnvoys, ZoneRollouts},
    listen::{self, ConnectionLimiter, Peer},
    telemetry::count_call,
    tls::Identity,
};
use anyhow::Result;
use async_trait::async_trait;
use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use ikada_access::audit::{Activity, Actor, Outcome, Record, Token};
use ikada_api::{GlobalProber, ProbeError};
use ikada_config::{Config, KdsServer};
use ikada_kds::{
    AdminStreams, Global, Introduction, NodesSource, Observer, Options, ZoneTokens,
    proto::ikada::GlobalNodes,
};
use ikada_model::{Mode, kinds::access::Access};
use ikada_proxies::Proxies;
use ikada_world::{Replicator, World};
use ikada_zone_state::zones::{GlobalAccess, ProbeResult};
use serde_json::json;
use std::{net::Ipv4Addr, sync::Arc, time::Duration};
use tokio::{net::TcpListener, sync::watch};

/// How long a zone may take for its first request, and its streams to end at shutdown.
const HEAD: Duration = Duration::from_secs(10);
const GRACE: Duration = Duration::from_secs(2);
/// The zones of a node that the leader has not heard for so long count as offline.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type CompletenessCheck = Box<dyn Fn(&World) -> bool + Send + Sync>;

fn zone_tokens(config: &Config, server: &KdsServer) -> ZoneTokens {
    let longest_renewal = config.multizone.zone_token_issuer.then(|| {
        config
            .access_control
            .token_lifetimes
            .renew_for
            .shorten(Duration::MAX)
    });
    let public_keys = server
        .token_keys
        .fixed
        .iter()
        .map(|key| (key.kid.clone(), key.pem.clone()))
        .collect();
    ZoneTokens {
        required: server.requires_token,
        exemptions: server.exemptions.clone(),
        use_secrets: server.token_keys.secrets,
        public_keys,
        longest_renewal,
    }
}

#[async_trait]
impl GlobalProber for Node {
    async fn probe(
        &self,
        offered: GlobalAccess,
        may_register: bool,
    ) -> Result<Vec<ProbeResult>, ProbeError> {
        let c = self.agreement.current();
        let options = self.sync_options(Arc::new(|_, _| ()), None);
        ikada_kds::probe(
            options,
            &c.zone,
            &c.multizone.dialing,
            offered,
            may_register,
        )
        .await
        .map_err(|e| ProbeError(e.0))
    }
}

impl Node {
    /// A part of the configuration that follows the settings of the cluster. `None` keeps the last
    /// value.
    fn watched<T: Send + Sync + 'static>(
        &self,
        first: T,
        part: fn(&Config) -> Option<T>,
    ) -> watch::Receiver<T> {
        let (sender, receiver) = watch::channel(first);
        self.agreement.follow(move |config| {
            part(config)
                .into_iter()
                .for_each(|value| _ = sender.send_replace(value))
        });
        receiver
    }

    /// Tells whether the store has all that the zone's Kubernetes cluster has.
    pub(super) fn completeness_check(&self) -> CompletenessCheck {
        if self.config.kubernetes.is_none() || self.config.mode == Mode::Global {
            return Box::new(|_| true);
        }
        let kubernetes = self.kubernetes.clone();
        Box::new(move |world| {
            let runtime = kubernetes.get().and_then(std::sync::Weak::upgrade);
            runtime.is_some_and(|runtime| runtime.is_store_complete(world))
        })
    }

    fn kuma_check(&self) -> Arc<dyn Fn() -> bool + Send + Sync> {
        let settings = self.config.kubernetes.as_ref();
        let is_takeover = settings.is_some_and(|settings| settings.takeover.is_some());
        let kubernetes = self.kubernetes.clone();

        Arc::new(move || {
            let runtime = kubernetes.get().and_then(std::sync::Weak::upgrade);
            runtime.map_or(is_takeover, |runtime| runtime.may_kuma_run())
        })
    }

    fn sync_options(&self, observer: Observer, admin: Option<Arc<dyn AdminStreams>>) -> Options {
        let c = &self.config;
        let agreement = self.agreement.clone();
        let cluster = self.cluster.clone();
        let is_global = c.mode == Mode::Global;
        let is_store_complete = self.completeness_check();
        Options {
            store: self.store.clone(),
            cluster: self.store.cluster_id().to_string(),
            incarnation: Arc::new(move || cluster.incarnation()),
            is_store_complete: Arc::new(move |world| {
                let awaits_proxies = ikada_world::restore::pending_since(world).is_some();
                (is_global || !awaits_proxies) && is_store_complete(world)
            }),
            may_kuma_run: self.kuma_check(),
            introduction: self.introduction(self.agreement.instance()),
            max_message: c.multizone.max_message,
            max_stored: Arc::new(move || agreement.current().multizone.max_stored),
            load: self.load.clone(),
            patience: c.multizone.send_timeout,
            skip_prefixes: c.multizone.skip_prefixes.clone(),
            flush_interval: c.multizone.flush_interval,
            subscription_limit: c.multizone.subscription_limit,
            observer,
            tracer: if c.mode != Mode::Global || c.telemetry.traces_kds {
                self.telemetry.tracer.clone()
            } else {
                Default::default()
            },
            admin,
        }
    }

    /// A global takes zones; a zone links to its global whenever it has one. Not before the node
    /// has caught up.
    pub(super) fn run_sync(
        &self,
        listener: Option<TcpListener>,
        outside: &Outside,
        diagnostics: &Diagnostics,
        admin: Arc<EnvoyAdmin>,
    ) -> Result<()> {
        let c = &self.config;
        let tasks = &diagnostics.debug.tasks;
        let metrics = diagnostics.kds_metrics.clone();
        let is_global = c.mode == Mode::Global;
        let options = self.sync_options(
            Arc::new(move |zone, event| metrics.observe(is_global, zone, event)),
            Some(admin.clone()),
        );
        let history = ikada_kds::keep_history(options.store.clone(), options.cluster.clone());
        self.spawn_until_stop(tasks, "history of the log", history);
        if !is_global {
            let dialing = self.watched(c.multizone.dialing.clone(), |c| {
                Some(c.multizone.dialing.clone())
            });
            let link = ikada_kds::run_zone(options, c.zone.clone(), dialing, self.stop.clone());
            self.tracker.spawn(tasks.named("link to the global", link));
        } else if let Some((listener, server)) = listener.zip(c.multizone.server.as_ref()) {
            let global = self.take_zones(listener, server, options, outside, diagnostics)?;
            if let EnvoyAdmin::Global(_, rollouts) = &*admin {
                rollouts.follow(&global);
            }
        }
        if let EnvoyAdmin::Zone(.., rollouts) = &*admin {
            self.spawn_until_stop(tasks, "revisions of the global", rollouts.clone().follow());
        }
        Ok(())
    }

    pub(super) fn envoy_admin(&self, proxies: &Arc<Proxies>) -> Arc<EnvoyAdmin> {
        let c = &self.config;
        Arc::new(match c.mode {
            Mode::Global => {
                let envoys = RemoteEnvoys::new(self.cluster.clone());
                EnvoyAdmin::Global(
                    envoys.clone(),
                    GlobalRollouts::new(self.store.clone(), envoys),
                )
            }
            Mode::Zone { .. } => {
                let rollouts = ZoneRollouts::new(
                    self.store.clone(),
                    Rollouts::start(self.cluster.clone(), proxies.clone()),
                );
                EnvoyAdmin::Zone(
                    LocalEnvoys::new(self.store.clone(), proxies.clone(), c.bootstrap.admin_port),
                    c.multizone.max_message,
                    rollouts,
                )
            }
        })
    }

    fn introduction(&self, instance_id: &str) -> Introduction {
        let mut config = self.config.effective();
        // Kuma reads it, and knows no other durable store.
        config["store"]["type"] = "postgres".into();
        Introduction {
            instance: instance_id.to_owned(),
            version: json!({
                "version": KUMA_VERSION,
                "gitTag": concat!("ikada-cp-", env!("CARGO_PKG_VERSION")),
                "gitCommit": "unknown",
                "buildDate": "unknown",
            }),
            config: if self.config.mode == Mode::Global {
                String::new()
            } else {
                config.to_string()
            },
        }
    }

    fn audit_renewals(&self) -> ikada_kds::RenewalObserver {
        let audit = self.audit.clone();
        let store = self.store.clone();
        Box::new(move |token, address| {
            let Some(audit) = &audit else { return };
            let user = Some(Actor {
                name: "mesh-system:zone",
                groups: &[],
            });
            let address = address.to_canonical().to_string();
            let issued = Record::new(
                Activity::Access(Access::GenerateZoneToken),
                Outcome::Allowed,
            );
            audit.record(
                &store.world(),
                Record {
                    user,
                    address: &address,
                    reason: "a token was renewed",
                    token: Token::of(token),
                    ..issued
                },
            );
        })
    }

    /// What this node tells zones about the global's nodes. Certificates of the operator may differ
    /// from node to node, so it announces no CA for them.
    fn global_nodes(&self, server: &KdsServer, identity: Option<Identity>) -> NodesSource {
        let agreement = self.agreement.clone();
        let is_issued = server.tls.is_none() && self.config.tls.is_none();
        let issued = if is_issued { identity } else { None };

        Box::new(move || {
            let certificate = issued.as_ref().and_then(Identity::current);
            GlobalNodes {
                addresses: agreement.client_urls(),
                ca_pem: certificate
                    .map(|it| it.anchor_pem.clone())
                    .unwrap_or_default(),
                ..GlobalNodes::default()
            }
        })
    }

    fn take_zones(
        &self,
        listener: TcpListener,
        server: &KdsServer,
        options: Options,
        outside: &Outside,
        diagnostics: &Diagnostics,
    ) -> Result<Arc<Global>> {
        let tasks = &diagnostics.debug.tasks;
        let tokens = self.watched(zone_tokens(&self.config, server), |c| {
            Some(zone_tokens(c, c.multizone.server.as_ref()?))
        });
        let (identity, tls) = outside
            .certificates
            .optional_tls(server.tls_rules.as_ref(), server.tls.as_ref())?;
        let store = self.store.clone();
        let global = Global::new(
            options,
            tokens,
            self.audit_renewals(),
            Box::new(move || store.has_fit_peer()),
            self.global_nodes(server, identity.clone()),
            self.stop.clone(),
        );
        let instances = Instances(self.store.clone());
        self.tracker.spawn(
            tasks.named(
                "sync of zones",
                global
                    .clone()
                    .run(move |world| instances.living(world, NODE_TIMEOUT)),
            ),
        );

        let limiter = ConnectionLimiter::new(outside.connections / 2, None);
        let limit_setting = "no setting: a zone needs one";
        let service = global.clone();
        let grpc = self.telemetry.metrics.grpc.clone();
        let handler = move |request: Request<Incoming>| {
            let address = request
                .extensions()
                .get::<Peer>()
                .map_or(Ipv4Addr::UNSPECIFIED.into(), |peer| peer.address.ip());
            let counts = grpc.method(request.uri().path());
            let global = service.clone();
            let response = count_call(
                counts,
                request.map(tonic::body::Body::new),
                move |request| global.handle(request, address),
            );
            async {
                response
                    .await
                    .map(|body| body.map_err(Into::into).boxed_unsync())
            }
        };
        let options = listen::Options {
            name: "kds",
            tls,
            rejections: None,
            is_grpc: true,
            head: HEAD,
            timeouts: None,
            limiter,
            limit_setting,
            grace: GRACE,
            proxies: None,
        };
        let served = listen::serve(listener, options, handler, self.stop.clone());
        self.tracker
            .spawn(tasks.named("listener kds", shown(identity, self.stop.clone(), served)));
        tracing::info!(
            address = %server.address,
            tls = server.tls_rules.is_some(),
            tokens = server.requires_token,
            "taking zones"
        );
        Ok(global)
    }
}
