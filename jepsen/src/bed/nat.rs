//! A router that puts some hosts behind NAT. They leave the switch for a bridge of the router, and
//! keep their addresses, which no other host can reach any more.

use super::{
    net::{self, Net, ip},
    output,
    sys::NetNs,
};
use anyhow::{Context, Result};
use std::{
    fs,
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

/// The hosts believe that all others are on their link, so the router answers for those.
const SETTINGS: [(&str, &str); 3] = [
    ("ip_forward", "1"),
    ("conf/br0/proxy_arp", "1"),
    ("neigh/br0/proxy_delay", "0"),
];

/// Linux would answer a packet of a forgotten connection with a reset, or even adopt the
/// connection. This router drops it.
const RULES: &str = r#"table ip router {
  chain generation { type filter hook prerouting priority raw; }
  chain input { type filter hook input priority 0; policy drop; }
  chain forward {
    type filter hook forward priority 0;
    iifname "uplink" ct state != established drop
    oifname "uplink" ct state invalid drop
    oifname "uplink" ct state new tcp flags & (syn | ack) != syn drop
  }
  chain postrouting { type nat hook postrouting priority srcnat; oifname "uplink" masquerade; }
}
"#;

const DATAGRAM_TIMEOUT: Duration = Duration::from_millis(200);

pub struct NatRouter {
    namespace: String,
    /// The conntrack zone in which it keeps its state.
    generation: u16,
}

impl NatRouter {
    /// `number` tells the routers of a network apart. No host may have sent anything yet.
    pub fn build(number: usize, hosts: &[usize]) -> Result<NatRouter> {
        let nat = format!("nat{number}");
        ip(&format!("netns add {nat}"))?;
        ip(&format!(
            "-n sw link add sw-{nat} type veth peer name uplink netns {nat}"
        ))?;
        ip(&format!("-n sw link set sw-{nat} master br0 up"))?;
        ip(&format!(
            "-n {nat} addr add 10.77.0.{}/24 dev uplink",
            200 + number
        ))?;
        ip(&format!("-n {nat} link set uplink up"))?;
        ip(&format!("-n {nat} link add br0 up type bridge"))?;

        for &host in hosts {
            let port = format!("sw-{}", net::name(host));
            ip(&format!("-n sw link set {port} netns {nat}"))?;
            ip(&format!("-n {nat} link set {port} master br0 up"))?;
            ip(&format!(
                "-n {nat} route add {} dev br0",
                net::address(host)
            ))?;
        }

        let network = NetNs::open(&net::namespace(0).with_file_name(&nat))?;
        for (name, value) in SETTINGS {
            let file = format!("/proc/sys/net/ipv4/{name}");
            network.visit(|| fs::write(&file, value))?.context(file)?;
        }

        let router = NatRouter {
            namespace: nat,
            generation: 0,
        };
        router.nft(RULES)?;
        Ok(router)
    }

    /// Forgets all connections at once, and tells neither end.
    pub fn drop_state(&mut self) -> Result<()> {
        self.generation += 1;
        self.nft(&format!(
            "flush chain ip router generation; add rule ip router generation ct zone set {}",
            self.generation
        ))
    }

    /// Drops the packets of these links (inside, outside), in both directions.
    pub fn cut(&self, table: &str, links: &[(usize, usize)]) -> Result<()> {
        let pairs: Vec<String> = links
            .iter()
            .flat_map(|&(inside, outside)| [(inside, outside), (outside, inside)])
            .map(|(from, to)| format!("{} . {}", net::address(from), net::address(to)))
            .collect();
        self.nft(&format!(
            "table ip {table} {{ chain forward {{ type filter hook forward priority -1; \
             ip saddr . ip daddr {{ {} }} drop; }}; }}",
            pairs.join(", ")
        ))
    }

    pub fn mend(&self, table: &str) -> Result<()> {
        net::delete_filter(&self.namespace, table)
    }

    fn nft(&self, script: &str) -> Result<()> {
        output(net::command(&self.namespace, "nft").arg(script)).map(drop)
    }
}

/// A flow of datagrams through a router, which shows whether the router still has its state.
pub struct NatProbe {
    inside: UdpSocket,
    outside: UdpSocket,
    /// The address that the router has given to `inside`.
    translated: SocketAddr,
}

impl NatProbe {
    /// Returns `None` if no datagram leaves the site.
    pub fn open(net: &Net, inside: usize, outside: usize) -> Result<Option<NatProbe>> {
        let destination = net::address(outside);
        let inside = blocking_socket(net, inside)?;
        let outside = blocking_socket(net, outside)?;

        inside.send_to(&[0], (destination, outside.local_addr()?.port()))?;
        let received = outside.recv_from(&mut [0]).ok();
        Ok(received.map(|(_, translated)| NatProbe {
            inside,
            outside,
            translated,
        }))
    }

    pub fn gets_answer(&self) -> Result<bool> {
        self.outside.send_to(&[0], self.translated)?;
        Ok(self.inside.recv(&mut [0]).is_ok())
    }
}

fn blocking_socket(net: &Net, host: usize) -> Result<UdpSocket> {
    let socket = net.host(host)?.udp_socket()?;
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
    Ok(socket)
}
