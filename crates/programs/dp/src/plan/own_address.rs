//! Chooses the address of a proxy whose definition has none.

use anyhow::{Context, bail};
use ikada_dp_common::{
    host::{Family, addresses, has_address},
    logging::ThrottledWarning,
};
use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

/// Like [`address_towards`], but the name of the control plane or the route to it may have gone in
/// an outage. The proxy then keeps its `last` address, if the machine still has that.
pub fn choose(urls: &str, timeout: Duration, last: Option<IpAddr>) -> anyhow::Result<IpAddr> {
    match last.filter(|ip| has_address(*ip)) {
        Some(last) => Ok(address_towards(urls, Duration::ZERO).unwrap_or(last)),
        None => address_towards(urls, timeout),
    }
}

/// The address from which this machine reaches one of a list of URLs; where that is loopback, its
/// only other address. Blocks for up to `timeout` while the name or the route is missing.
pub fn address_towards(urls: &str, timeout: Duration) -> anyhow::Result<IpAddr> {
    let parse = |url: String| {
        reqwest::Url::parse(&url).with_context(|| format!("{url} is not a valid URL"))
    };
    let all = crate::control_plane::addresses(urls)
        .into_iter()
        .map(parse)
        .collect::<anyhow::Result<Vec<_>>>()?;
    let source = || {
        all.iter()
            .map(source_towards)
            .reduce(Result::or)
            .unwrap_or_else(|| Err(anyhow::anyhow!("no address is given")))
    };
    let start = Instant::now();
    let warning = ThrottledWarning::default();
    loop {
        match source().with_context(|| {
            format!(
                "networking.address is not set, and there is no route to {urls} to derive it from"
            )
        }) {
            Ok(ip) if ip.is_loopback() => return only_address(addresses()),
            Err(e) if start.elapsed() < timeout => {
                warning.log(format_args!("waiting for the network: {e:#}"))
            }
            result => return result,
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

fn source_towards(url: &reqwest::Url) -> anyhow::Result<IpAddr> {
    let source = |server: SocketAddr| {
        // This sends nothing: it has the kernel choose a route.
        let socket = UdpSocket::bind(Family::of(server.ip()).anywhere())?;
        socket.connect(server)?;
        Ok(socket.local_addr()?.ip())
    };
    url.socket_addrs(|| None)?
        .into_iter()
        .map(source)
        .reduce(Result::or)
        .context("the host name has no address")?
}

fn only_address(mut all: Vec<IpAddr>) -> anyhow::Result<IpAddr> {
    all.retain(|ip| match ip {
        IpAddr::V4(v4) => !v4.is_loopback() && !v4.is_link_local(),
        IpAddr::V6(v6) => {
            !v6.is_loopback() && !v6.is_unicast_link_local() && *ip != Family::V6.passing_source()
        }
    });
    if all.iter().any(IpAddr::is_ipv4) {
        all.retain(IpAddr::is_ipv4);
    }
    match all[..] {
        [one] => Ok(one),
        [] => bail!("this machine has no address that others can reach: set networking.address"),
        _ => bail!(
            "this machine has the addresses {all:?}: set networking.address to the one that other \
             proxies can reach"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_not_guessed() {
        let of = |text: &str| {
            only_address(text.split(' ').map(|ip| ip.parse().unwrap()).collect())
                .map_or_else(|e| e.to_string(), |ip| ip.to_string())
        };
        assert_eq!(of("127.0.0.1 fd00::1 10.0.0.7"), "10.0.0.7");
        assert_eq!(of("::1 ::6 fe80::1 fd00::1"), "fd00::1");
        assert!(of("10.0.0.7 172.17.0.1").contains("[10.0.0.7, 172.17.0.1]"));
        assert!(of("127.0.0.1").contains("no address"));
    }
}
