//! Hosts `n1`, `n2`, … and a switch `sw`, all in network namespaces. The hosts notice nothing of a
//! cut but silence.

use super::{nat::NatRouter, output, run, sys::NetNs};
use anyhow::{Context, Result};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

/// The switch's namespace.
pub const SWITCH: &str = "sw";
/// The hosts' gateway, which forwards nothing.
pub const SWITCH_ADDRESS: &str = "10.77.0.1";

/// No host has this hardware address.
const NOWHERE: &str = "02:00:00:00:00:00";

/// The network.
pub struct Net {
    pub switch: Arc<NetNs>,
    hosts: Vec<Arc<NetNs>>,
    cuts: BTreeSet<(usize, usize)>,
    routers: BTreeMap<usize, NatRouter>,
}

/// Address of a host in the network; hosts are numbered from 0.
pub fn address(host: usize) -> String {
    format!("10.77.0.{}", 11 + host)
}

/// Name of a host: `n1` is the first.
pub fn name(host: usize) -> String {
    format!("n{}", host + 1)
}

/// File of a host's namespace.
pub fn namespace(host: usize) -> PathBuf {
    PathBuf::from("/run/netns").join(name(host))
}

pub(super) fn ip(line: &str) -> Result<()> {
    run("ip", line.split_whitespace())
}

/// Returns a command that runs in the network namespace of this name.
pub fn command(namespace: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net=/run/netns/{namespace}"))
        .arg("--")
        .arg(program);
    command
}

/// Applies a rule of nftables to the packets that a namespace receives and sends.
pub fn add_filter(namespace: &str, table: &str, rule: &str) -> Result<()> {
    let chains = ["input", "output"]
        .map(|hook| format!("chain {hook} {{ type filter hook {hook} priority 0; {rule}; }};"));
    let script = format!("table ip {table} {{ {} }}", chains.concat());
    output(command(namespace, "nft").arg(script)).map(drop)
}

pub fn delete_filter(namespace: &str, table: &str) -> Result<()> {
    output(command(namespace, "nft").args(["delete", "table", "ip", table])).map(drop)
}

/// Lists the peer of each connection that a host has accepted on a port, as `IP:PORT`.
pub fn accepted_connections(host: usize, port: u16) -> Result<Vec<String>> {
    let listing = output(&mut socket_list(host, port))?;
    Ok(listing
        .lines()
        .filter_map(|line| Some(line.split_whitespace().last()?.to_owned()))
        .collect())
}

/// Returns true if a host has a connection to a port of another.
pub fn is_connected(from: usize, to: usize, port: u16) -> Result<bool> {
    let peer = format!("{}:{port}", address(to));
    let mut list = command(&name(from), "ss");
    list.args(["-Htn", "state", "established", "dst", &peer]);
    Ok(!output(&mut list)?.is_empty())
}

/// Resets the connections that a host has accepted on a port.
pub fn reset_connections(host: usize, port: u16) -> Result<()> {
    let before = accepted_connections(host, port)?;
    output(socket_list(host, port).arg("--kill"))?;

    let after = accepted_connections(host, port)?;
    anyhow::ensure!(
        !after.iter().any(|peer| before.contains(peer)),
        "`ss --kill` has no effect: the kernel needs CONFIG_INET_DIAG_DESTROY"
    );
    Ok(())
}

fn socket_list(host: usize, port: u16) -> Command {
    let mut command = command(&name(host), "ss");
    command.args(["-Htn", "state", "established", &format!("sport = :{port}")]);
    command
}

impl Net {
    /// Builds it.
    pub fn build(hosts: usize) -> Result<Net> {
        ip("link set lo up")?;
        ip("netns add sw")?;
        ip("-n sw link add br0 address 02:00:00:00:00:01 type bridge")?;
        ip(&format!("-n sw addr add {SWITCH_ADDRESS}/24 dev br0"))?;
        ip("-n sw link set br0 up")?;
        for host in 0..hosts {
            let n = name(host);
            let a = address(host);
            ip(&format!("netns add {n}"))?;
            ip(&format!("-n {n} link set lo up"))?;
            ip(&format!(
                "-n sw link add sw-{n} type veth peer name eth0 netns {n}"
            ))?;
            ip(&format!("-n sw link set sw-{n} master br0 up"))?;
            ip(&format!("-n {n} addr add {a}/24 dev eth0"))?;
            ip(&format!("-n {n} link set eth0 up"))?;
            ip(&format!("-n {n} route add default via {SWITCH_ADDRESS}"))?;
        }
        let hosts = (0..hosts)
            .map(|h| NetNs::open(&namespace(h)).map(Arc::new))
            .collect::<Result<_>>()?;
        Ok(Net {
            switch: Arc::new(NetNs::open(&namespace(0).with_file_name(SWITCH))?),
            hosts,
            cuts: BTreeSet::new(),
            routers: BTreeMap::new(),
        })
    }
    /// Puts the hosts of a zone behind NAT.
    pub fn add_router(&mut self, zone: usize, hosts: &[usize]) -> Result<()> {
        self.routers.insert(zone, NatRouter::build(zone, hosts)?);
        Ok(())
    }
    pub fn router(&mut self, zone: usize) -> Result<&mut NatRouter> {
        self.routers.get_mut(&zone).context("the zone has no NAT")
    }
    /// Namespace of a host.
    pub fn host(&self, host: usize) -> Result<&Arc<NetNs>> {
        self.hosts.get(host).context("no such host")
    }
    /// Sends a datagram over each of these links (from, to), and returns true if any arrives.
    pub fn delivers_any(&self, links: &[(usize, usize)]) -> Result<bool> {
        self.delivers_any_of_size(links, 1)
    }
    /// Like [`Net::delivers_any`], with so many bytes of payload.
    pub fn delivers_any_of_size(&self, links: &[(usize, usize)], bytes: usize) -> Result<bool> {
        let mut receivers = Vec::new();
        for &(from, to) in links {
            let receiver = self.host(to)?.udp_socket()?;
            let port = receiver.local_addr()?.port();
            self.host(from)?
                .udp_socket()?
                .send_to(&vec![0; bytes], (address(to), port))?;
            receivers.push(receiver);
        }

        std::thread::sleep(Duration::from_millis(50));
        Ok(receivers
            .iter()
            .any(|receiver| receiver.recv(&mut [0]).is_ok()))
    }
    /// Connects from the switch to a host. Returns `None` if that fails.
    pub fn time_to_connect(
        &self,
        host: usize,
        port: u16,
        limit: Duration,
    ) -> Result<Option<Duration>> {
        let to = SocketAddr::new(address(host).parse()?, port);
        let began = Instant::now();
        let connected = self
            .switch
            .visit(|| TcpStream::connect_timeout(&to, limit))?;
        Ok(connected.ok().map(|_| began.elapsed()))
    }
    /// Cuts exactly these links (from, to), each in one direction. The sender addresses its frames
    /// to nobody, so no firewall is needed.
    pub fn cut(&mut self, cuts: &BTreeSet<(usize, usize)>) -> Result<()> {
        for &(from, to) in cuts.difference(&self.cuts) {
            ip(&format!(
                "-n {} neighbour replace {} lladdr {NOWHERE} nud permanent dev eth0",
                name(from),
                address(to)
            ))?;
        }
        for &(from, to) in self.cuts.difference(cuts) {
            ip(&format!(
                "-n {} neighbour delete {} dev eth0",
                name(from),
                address(to)
            ))?;
        }
        self.cuts.clone_from(cuts);
        Ok(())
    }
}
