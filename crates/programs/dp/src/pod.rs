//! What `ikada-dp` does only in a Pod: it listens on all addresses, and drains when the kubelet's
//! preStop hook asks for it.
//!
//! The kubelet runs that hook as soon as the Pod is to end, and sends SIGTERM to a native sidecar
//! only after the application has ended. In between, the inbounds drain and the outbounds work.

use crate::prepare::listen_privately;
use anyhow::Context;
use clap::Args;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    flags::Switch,
    net::accept_all,
};
use nix::sys::signal::{Signal, kill};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};
use tokio::io::AsyncReadExt;

/// The longest wait for the responses that the application has left in Envoy's buffers. An idle
/// connection looks the same.
const LAST_RESPONSES: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);
const OPEN_CONNECTIONS: &str = "/stats?filter=%5Elistener%5C..*%5C.downstream_cx_active$";

/// The variables that injection gives a proxy.
#[derive(Debug, Clone, Args)]
pub struct Pod {
    #[arg(long, hide = true, env = "POD_NAME")]
    pod_name: Option<String>,
    #[arg(long, hide = true, env = "POD_NAMESPACE")]
    pod_namespace: Option<String>,
    #[arg(long, hide = true, env = "INSTANCE_IP")]
    pub pod_ip: Option<String>,
    #[arg(
        long,
        hide = true,
        env = "KUMA_APPLICATION_PROBE_PROXY_PORT",
        default_value_t = 0
    )]
    pub application_probe_proxy_port: u16,
    /// The only paths that the probe proxy serves.
    #[arg(long, hide = true, env = "IKADA_DP_PROBES", value_delimiter = ',')]
    pub probes: Vec<String>,
    /// The proxy does not start unless the CNI plugin has installed the Pod's rules.
    #[arg(long, hide = true, env = "IKADA_DP_REQUIRE_RULES", switch = false)]
    pub require_rules: bool,
}

impl crate::cli::Run {
    /// The name of the Pod's Dataplane, `POD.NAMESPACE`. A proxy with a name or a definition of its
    /// own is that of a machine, wherever it runs.
    pub fn pod_proxy(&self) -> Option<String> {
        let (name, namespace) = self
            .pod
            .pod_name
            .as_ref()
            .zip(self.pod.pod_namespace.as_ref())?;
        (self.name.is_none() && self.dataplane_file.is_none() && self.dataplane.is_none())
            .then(|| format!("{name}.{namespace}"))
    }

    /// The port of the probe proxy.
    pub fn probe_port(&self) -> Option<u16> {
        Some(self.pod.application_probe_proxy_port)
            .filter(|port| *port != 0 && self.pod_proxy().is_some())
    }
}

/// All addresses, of both families where there is IPv6.
pub fn everywhere(port: u16) -> SocketAddr {
    let has_ipv6 = std::net::TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
    SocketAddr::new(
        if has_ipv6 {
            IpAddr::from(Ipv6Addr::UNSPECIFIED)
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        },
        port,
    )
}

/// The temporary directory is the sidecar's own volume, so the application cannot reach it.
fn drain_socket() -> PathBuf {
    std::env::temp_dir().join("ikada-dp-drain.sock")
}

/// Turns each call of [`drain`] into the SIGUSR2 that `kuma-dp` gets from `killall`.
pub fn listen_for_drain() -> anyhow::Result<impl Future<Output = ()>> {
    let listener = listen_privately(&drain_socket())?;
    Ok(async move {
        accept_all(
            || listener.accept(),
            |_stream| {
                std::future::ready(kill(nix::unistd::getpid(), Signal::SIGUSR2).map_err(Into::into))
            },
        )
        .await
    })
}

/// `ikada-dp drain`. It returns when the proxy has taken the order.
pub async fn drain() -> anyhow::Result<()> {
    let socket = drain_socket();
    let mut stream = tokio::net::UnixStream::connect(&socket)
        .await
        .with_context(|| format!("no proxy listens on {}", socket.display()))?;
    ikada_dp_common::net::within(LAST_RESPONSES, async {
        Ok(stream.read(&mut [0]).await.map(drop)?)
    })
    .await
}

/// Waits a little for Envoy's connections to close.
pub async fn finish_responses(admin: &AdminAddress) {
    let is_open = |line: &str| !line.starts_with("listener.admin.") && !line.ends_with(": 0");
    let closed = async {
        while let Ok(answer) =
            admin::fetch(admin, http::Request::get(OPEN_CONNECTIONS), LAST_RESPONSES).await
            && String::from_utf8_lossy(answer.body()).lines().any(is_open)
        {
            tokio::time::sleep(POLL).await;
        }
    };
    let _ = tokio::time::timeout(LAST_RESPONSES, closed).await;
}
