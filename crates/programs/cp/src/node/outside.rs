//! What is there before the store is open: listeners, signals, the diagnostics port, and the
//! certificates that servers show.

use super::API_GRACE;
use crate::{
    cluster::ReloadError,
    diagnostics::Diagnostics,
    listen::{self, ConnectionLimiter},
    socket::{self, Socket},
    tls::{Certificate, CertificateFiles, Identity, Issuer},
};
use anyhow::{Context, Result};
use http::Request;
use hyper::body::Incoming;
use ikada_config::{Config, DiagnosticsTls, TlsFiles, TlsRules};
use ikada_raft::RaftStore;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
};
use tokio_rustls::rustls::ServerConfig;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

const USUAL_KDS_PORT: u16 = 5685;

pub(super) struct ApiListeners {
    pub http: Option<TcpListener>,
    pub https: Option<TcpListener>,
    pub socket: Option<Socket>,
}

pub(super) struct Listeners {
    pub api: ApiListeners,
    pub dp: Option<TcpListener>,
    pub kds: Option<TcpListener>,
    pub diagnostics: Option<TcpListener>,
    pub mads: Option<TcpListener>,
    #[cfg(feature = "kubernetes")]
    pub webhooks: Option<TcpListener>,
}

/// Globals that share a machine and name no port for zones started before there was one, and still
/// have to.
fn bind_kds(address: Option<SocketAddr>, usual_port: u16) -> Result<Option<TcpListener>> {
    let Some(address) = address else {
        return Ok(None);
    };
    match listen::bind(
        address,
        "sync of zones",
        "KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT",
    ) {
        Err(e) if address.port() == usual_port => {
            tracing::error!("KDS server not started; zones cannot connect to this node: {e:#}");
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

impl Listeners {
    /// All of them or none, before anything is opened or written.
    pub fn bind(c: &Config) -> Result<Listeners> {
        let one = |address: Option<SocketAddr>, what, setting| {
            address.map(|a| listen::bind(a, what, setting)).transpose()
        };
        Ok(Listeners {
            api: ApiListeners {
                http: one(c.api.http, "REST API", "KUMA_API_SERVER_HTTP_PORT")?,
                https: one(
                    c.api.https,
                    "REST API over TLS",
                    "KUMA_API_SERVER_HTTPS_PORT",
                )?,
                socket: c.api.socket.as_deref().map(socket::bind).transpose()?,
            },
            dp: one(
                c.dp.as_ref().map(|d| d.address),
                "DP server",
                "KUMA_DP_SERVER_PORT",
            )?,
            kds: bind_kds(
                c.multizone.server.as_ref().map(|s| s.address),
                USUAL_KDS_PORT,
            )?,
            diagnostics: one(c.diagnostics, "diagnostics", "KUMA_DIAGNOSTICS_SERVER_PORT")?,
            mads: super::mads::bind(c)?,
            #[cfg(feature = "kubernetes")]
            webhooks: one(
                c.kubernetes.as_ref().map(|k| k.admission_address),
                "webhooks",
                "KUMA_RUNTIME_KUBERNETES_ADMISSION_SERVER_PORT",
            )?,
        })
    }
}

/// What tells the node to stop.
pub(super) enum StopSignals {
    Process { term: Signal, int: Signal },
    Token(CancellationToken),
}

impl StopSignals {
    pub fn new() -> Result<Self> {
        let on = |kind| signal(kind).context("cannot handle signals");
        Ok(StopSignals::Process {
            term: on(SignalKind::terminate())?,
            int: on(SignalKind::interrupt())?,
        })
    }
    pub async fn wait(&mut self) -> &'static str {
        match self {
            StopSignals::Process { term, int } => tokio::select! {
                _ = term.recv() => "SIGTERM",
                _ = int.recv() => "SIGINT",
            },
            StopSignals::Token(token) => {
                token.cancelled().await;
                "none"
            }
        }
    }
}

/// What is there before and after the store.
pub(super) struct Outside {
    pub tracker: TaskTracker,
    pub stop: CancellationToken,
    /// How many connections to take at a time.
    pub connections: usize,
    pub certificates: Certificates,
    pub reload_error: ReloadError,
}

/// What servers show: files of the operator, their own or those for all, else what this node issues
/// itself.
pub(super) struct Certificates {
    general: Option<TlsFiles>,
    pub files: CertificateFiles,
    issued: Identity,
    /// Gives `issued` its certificates.
    shown: watch::Sender<Option<Arc<Certificate>>>,
}

impl Certificates {
    pub fn new(c: &Config) -> Certificates {
        let (shown, issued) = Identity::pending();
        Certificates {
            general: c.tls.clone(),
            // The host name counts only if a client dials it.
            files: CertificateFiles::new(known_as(c, "")),
            issued,
            shown,
        }
    }

    /// Of a server with these files of its own.
    pub fn of(&self, own: Option<&TlsFiles>) -> Result<Identity> {
        own.or(self.general.as_ref()).map_or_else(
            || Ok(self.issued.clone()),
            |files| self.files.identity(files),
        )
    }

    /// The identity and the configuration of a server that speaks TLS only if it has `rules`.
    pub fn optional_tls(
        &self,
        rules: Option<&TlsRules>,
        own: Option<&TlsFiles>,
    ) -> Result<(Option<Identity>, Option<Arc<ServerConfig>>)> {
        let Some(rules) = rules else {
            return Ok((None, None));
        };
        let identity = self.of(own)?;
        let server = identity.server(rules)?;
        Ok((Some(identity), Some(server)))
    }

    /// Of the server for proxies, or on a global of the one for zones.
    pub fn for_clients(&self, c: &Config) -> Result<Option<Identity>> {
        let for_zones = c
            .multizone
            .server
            .as_ref()
            .filter(|server| server.tls_rules.is_some())
            .map(|server| server.tls.as_ref());
        for_zones
            .or(c.dp.as_ref().map(|dp| dp.tls.as_ref()))
            .map(|files| self.of(files))
            .transpose()
    }

    /// What issues the certificate of servers for which the operator gave none; `None` when there
    /// is no such server.
    pub fn issuer(
        &self,
        c: &Config,
        store: Arc<RaftStore>,
        hostname: &str,
    ) -> Result<Option<Issuer>> {
        let without = [
            c.api.https.is_some() && c.api.tls.is_none(),
            c.kubernetes.is_some(),
            c.dp.as_ref().is_some_and(|dp| dp.tls.is_none()),
            c.multizone
                .server
                .as_ref()
                .is_some_and(|s| s.tls_rules.is_some() && s.tls.is_none()),
            c.diagnostics_tls
                .as_ref()
                .is_some_and(|d| d.files.is_none()),
            c.mads
                .as_ref()
                .is_some_and(|mads| mads.tls_rules.is_some() && mads.tls.is_none()),
        ];
        if self.general.is_some() || !without.contains(&true) {
            return Ok(None);
        }
        let directory = c.certificate_dir();
        Issuer::start(store, directory, known_as(c, hostname), self.shown.clone()).map(Some)
    }
}

/// Names and addresses under which others know this node; some may be empty.
pub(super) fn known_as(c: &Config, hostname: &str) -> Vec<String> {
    let advertised = c
        .raft
        .advertise
        .rsplit_once(':')
        .map_or("", |(host, _)| host);
    let in_cluster = c
        .kubernetes
        .iter()
        .flat_map(ikada_config::Kubernetes::server_names);
    [hostname, advertised, &c.bootstrap.xds_host]
        .map(str::to_owned)
        .into_iter()
        .chain(c.tls_names.clone())
        .chain(in_cluster)
        .collect()
}

impl Outside {
    pub fn diagnostics(
        &self,
        listener: TcpListener,
        diagnostics: Arc<Diagnostics>,
        tls: Option<&DiagnosticsTls>,
    ) -> Result<()> {
        let rules = tls.map(|tls| &tls.rules);
        let files = tls.and_then(|tls| tls.files.as_ref());
        let (identity, server) = self.certificates.optional_tls(rules, files)?;
        // Few, and of their own: a probe must get through when clients of the API have taken all of
        // theirs.
        let limiter = ConnectionLimiter::new((self.connections / 16).clamp(8, 256), None);
        let limit_setting = "no setting: probes need few";
        let options = listen::Options {
            name: "diagnostics",
            tls: server,
            rejections: None,
            is_grpc: false,
            head: Duration::from_secs(1),
            timeouts: None,
            limiter,
            limit_setting,
            grace: API_GRACE,
            proxies: None,
        };
        let own = diagnostics.clone();
        let handler = move |request: Request<Incoming>| diagnostics.clone().handle(request);
        let served = listen::serve(listener, options, handler, self.stop.clone());
        self.tracker.spawn(own.debug.tasks.named(
            "listener diagnostics",
            shown(identity, self.stop.clone(), served),
        ));
        Ok(())
    }
}

/// Serves as soon as there is a certificate to show; until then clients wait. Only a node that has
/// just joined has none.
pub(super) async fn shown(
    identity: Option<Identity>,
    stop: CancellationToken,
    served: impl Future<Output = ()>,
) {
    if let Some(identity) = identity
        && stop.run_until_cancelled(identity.given()).await != Some(true)
    {
        return;
    }
    served.await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_taken_port_for_zones_stops_the_start_unless_it_is_the_usual_one() {
        let global = Config::load(
            None,
            [("KUMA_MODE".into(), "global".into())],
            &ikada_config::Flags::default(),
        )
        .unwrap()
        .0;
        assert_eq!(
            global.multizone.server.unwrap().address.port(),
            USUAL_KDS_PORT
        );

        let first = bind_kds(Some(([127, 0, 0, 1], 0).into()), 0)
            .unwrap()
            .expect("a free port is taken");
        let taken = first.local_addr().unwrap();
        assert!(bind_kds(Some(taken), taken.port()).unwrap().is_none());
        let error = bind_kds(Some(taken), USUAL_KDS_PORT)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT"),
            "{error}"
        );
    }
}
