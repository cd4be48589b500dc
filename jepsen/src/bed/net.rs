//! Hosts `n1`, `n2`, … and a switch `sw`, all in network namespaces. The hosts notice nothing of a
//! cut but silence.

use super::{run, sys::NetNs};
use anyhow::{Context, Result};
use std::{collections::BTreeSet, path::PathBuf};

/// No host has this hardware address.
const NOWHERE: &str = "02:00:00:00:00:00";

/// The network.
pub struct Net {
    hosts: Vec<NetNs>,
    cuts: BTreeSet<(usize, usize)>,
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

fn ip(line: &str) -> Result<()> {
    run("ip", line.split_whitespace())
}

impl Net {
    /// Builds it.
    pub fn build(hosts: usize) -> Result<Net> {
        ip("netns add sw")?;
        ip("-n sw link add br0 type bridge")?;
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
        }
        let hosts = (0..hosts)
            .map(|h| NetNs::open(&namespace(h)))
            .collect::<Result<_>>()?;
        Ok(Net {
            hosts,
            cuts: BTreeSet::new(),
        })
    }
    /// Namespace of a host.
    pub fn host(&self, host: usize) -> Result<&NetNs> {
        self.hosts.get(host).context("no such host")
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
