//! Starts the DNS server of a sidecar.

use super::{Counters, RecentLookups, Records, Server, Upstream};
use crate::xds::PartContext;
use ikada_dp_common::{
    dynamic::{Latest, Source},
    host,
};
use ikada_dp_firewall::config::{RESOLV_CONF, Redirect};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

const RESUME_TIMEOUT: Duration = Duration::from_secs(1);

pub struct DnsConfig<'a> {
    /// It is `None` if no DNS is served.
    pub port: Option<u16>,
    pub documents: Source,
    /// The firewall's settings, if the flags have them.
    pub redirect: Option<&'a Redirect>,
    pub is_transparent: bool,
    pub has_mesh_scope: bool,
    /// If it is empty, the machine's name servers are used.
    pub upstream: Vec<SocketAddr>,
    pub logs_queries: bool,
    /// A reload has started this program.
    pub is_resumed: bool,
}

/// What other parts read of the DNS server.
#[derive(Default)]
pub struct DnsState {
    pub counters: Arc<Counters>,
    /// The names of the mesh, where applications cannot do without them.
    pub needed_records: Option<Latest<Records>>,
}

#[tracing::instrument(name = "dns", level = "debug", skip_all)]
pub fn start(config: DnsConfig<'_>, context: &mut PartContext<'_>) -> DnsState {
    let PartContext { driver, tasks, .. } = context;
    let Some(port) = config.port else {
        return DnsState::default();
    };

    let redirect = config.redirect;
    let resolv_conf = redirect.map_or(RESOLV_CONF.into(), |it| it.dns.resolv_config_path.clone());
    let text = std::fs::read_to_string(&resolv_conf).unwrap_or_default();
    let mut records = config.documents.follow("/dns", tasks);
    let state = DnsState {
        counters: Arc::default(),
        needed_records: config.is_transparent.then(|| records.clone()),
    };
    *state.counters.lookups.lock() = RecentLookups::new(&text);

    let server = Server::new(
        Vec::new(),
        records.clone(),
        Upstream::new(config.upstream, resolv_conf),
        state.counters.clone(),
        driver.clone(),
        config.logs_queries,
        config.has_mesh_scope,
    );
    let addresses = listen_addresses(redirect, port);
    tasks.spawn(async move {
        // After a hot restart the previous Envoy has the names, and queries wait in the inherited
        // socket meanwhile.
        if config.is_resumed {
            let _ = tokio::time::timeout(RESUME_TIMEOUT, records.wait_for(Option::is_some)).await;
        }
        server.run(config.is_transparent, addresses).await;
    });
    state
}

/// Returns a function, because the bridge of a guest network may be created after the start.
fn listen_addresses(
    redirect: Option<&Redirect>,
    port: u16,
) -> impl Fn() -> Vec<SocketAddr> + use<> {
    let guests: Vec<_> = redirect
        .iter()
        .flat_map(|it| &it.vnet.networks.0)
        .map(|guests| guests.network)
        .collect();

    move || {
        let others = host::addresses().into_iter().filter(|ip| {
            *ip == Ipv6Addr::LOCALHOST || guests.iter().any(|network| network.contains(ip))
        });
        [IpAddr::from(Ipv4Addr::LOCALHOST)]
            .into_iter()
            .chain(others)
            .map(|ip| SocketAddr::new(ip, port))
            .collect()
    }
}
