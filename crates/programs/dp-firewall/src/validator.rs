//! `install transparent-proxy-validator`: fails unless a CNI plugin has installed the rules of this
//! Pod. It runs as the proxy's user.

use crate::{
    config::{self, Config, FamilyMode},
    watch,
};
use anyhow::{Context, bail};
use clap::Args;
use ikada_dp_common::{
    host::{self, Family},
    net::within,
};
use serde_json::json;
use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    time::Duration,
};

const ATTEMPTS: u32 = 10;
const PAUSE: Duration = Duration::from_secs(1);
const ADVICE: &str = "the Pod started without the CNI plugin. ikada-cni in kube-system replaces it \
                      when it is ready on its node. Delete the Pod then if it has no controller";

/// The flags of `kuma-validation`.
#[derive(Debug, Args)]
pub struct Validate {
    /// Accepted for compatibility with kumactl
    #[arg(long)]
    config_file: Option<PathBuf>,
    /// Read the port and the families from this file
    #[arg(long, value_name = "FILE")]
    transparent_proxy_config: Vec<PathBuf>,
    /// Expect rules for both IPv4 and IPv6, or for IPv4 only
    #[arg(long, value_parser = ["dualstack", "ipv4"], value_name = "MODE")]
    ip_family_mode: Option<String>,
    /// Expect inbound connections to be redirected to this port
    #[arg(long, value_name = "PORT")]
    validation_server_port: Option<u16>,
}

/// The proxy's own connection to the Pod's address goes to the inbound port, whichever port it was
/// for.
fn check(address: IpAddr, config: &Config) -> anyhow::Result<()> {
    let inbound = &config.redirect.inbound;
    let any = if address.is_ipv4() {
        IpAddr::from([0; 4])
    } else {
        IpAddr::from([0; 16])
    };
    let listener = TcpListener::bind((any, inbound.port))
        .with_context(|| format!("cannot listen on port {}", inbound.port))?;
    listener.set_nonblocking(true)?;
    for _ in 0..ATTEMPTS {
        let unused = TcpListener::bind((address, 0))?.local_addr()?.port();
        // A socket that happens to get this port connects to itself, so only the listener can tell.
        if TcpStream::connect_timeout(&SocketAddr::new(address, unused), PAUSE).is_ok()
            && listener.accept().is_ok()
        {
            return Ok(());
        }
        std::thread::sleep(PAUSE);
    }
    bail!(
        "connections to {address} are not redirected to port {}: {ADVICE}",
        inbound.port
    )
}

/// The check of a gateway's sidecar. Nothing inbound is redirected there, so its Pod has no
/// `kuma-validation`.
pub async fn require_rules() -> anyhow::Result<()> {
    anyhow::ensure!(
        within(PAUSE * ATTEMPTS, watch::are_in_force()).await?,
        "the Pod's connections are not redirected: {ADVICE}"
    );
    Ok(())
}

pub async fn validate(args: &Validate) -> anyhow::Result<()> {
    let mut layers = config::layers(&args.transparent_proxy_config)?;
    layers.push(json!({
        "ipFamilyMode": args.ip_family_mode,
        "redirect": {"inbound": {"port": args.validation_server_port}},
    }));
    let config = Config::of(layers)?;
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let mut addresses = host::addresses();
    // Our rules for IPv6 come with this address.
    let has_ipv6_rules = addresses.contains(&Family::V6.passing_source());
    addresses
        .retain(|ip| !ip.is_loopback() && !is_link_local(ip) && *ip != Family::V6.passing_source());
    addresses.retain(|ip| ip.is_ipv4() || config.ip_family_mode == FamilyMode::Dualstack);
    anyhow::ensure!(
        !addresses.is_empty(),
        "the Pod has no address whose connections could be redirected"
    );
    // A Pod may exclude the address or the port that `check` would try, so that is left for the
    // rules of another plugin, such as Kuma's.
    if within(PAUSE * ATTEMPTS, watch::are_in_force())
        .await
        .unwrap_or(false)
    {
        addresses.retain(|ip| ip.is_ipv6() && !has_ipv6_rules);
    }
    addresses
        .into_iter()
        .try_for_each(|address| check(address, &config))
}
