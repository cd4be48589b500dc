//! Finds the host's ends of a container's veths.
//!
//! Only the host's view is read, because a container may be able to change its own.

use crate::firewall::Step;
use anyhow::Context;
use nix::{
    libc,
    sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType},
};
use serde::Deserialize;
use std::os::fd::AsRawFd;

const NETNSA_NSID: u16 = 1;
const NETNSA_PID: u16 = 2;
/// A netlink header, a padded `rtgenmsg`, and one attribute of four bytes.
const MESSAGE_BYTES: u32 = 16 + 4 + 8;

/// An entry of `ip -json link show`. Older versions print `{}` for a link of another type.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ListedLink {
    ifindex: u32,
    master: Option<String>,
    /// The host's number for the network namespace of the other end.
    link_netnsid: Option<i32>,
}

/// The veths whose host's end is on a bridge of containers.
pub struct BridgedLinks(Vec<ListedLink>);

impl BridgedLinks {
    pub fn list(bridges: &[String]) -> anyhow::Result<BridgedLinks> {
        let text = Step::new("ip -json link show type veth").run()?;
        let mut links: Vec<ListedLink> = serde_json::from_str(&text)?;

        links.retain(|link| link.master.as_ref().is_some_and(|it| bridges.contains(it)));
        Ok(BridgedLinks(links))
    }

    /// Returns the indexes of those that lead to the network namespace of a process.
    pub fn to_process(&self, pid: u32) -> anyhow::Result<Vec<u32>> {
        let Some(namespace) = namespace_id(pid).context("cannot ask for a network namespace")?
        else {
            return Ok(Vec::new());
        };

        let own = self
            .0
            .iter()
            .filter(|it| it.link_netnsid == Some(namespace));
        Ok(own.map(|it| it.ifindex).collect())
    }
}

/// Sends `RTM_GETNSID`, which `ip` offers only for named namespaces. The result is `None` if the
/// process has exited, or if no listed link leads to its namespace.
fn namespace_id(pid: u32) -> nix::Result<Option<i32>> {
    let request = [
        &MESSAGE_BYTES.to_ne_bytes()[..],
        &libc::RTM_GETNSID.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        // The sequence number, the sender and the address family.
        &[0; 12],
        &8_u16.to_ne_bytes(),
        &NETNSA_PID.to_ne_bytes(),
        &pid.to_ne_bytes(),
    ]
    .concat();

    let kernel = socket::socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkRoute,
    )?;
    socket::send(kernel.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut answer = [0; MESSAGE_BYTES as usize];
    socket::recv(kernel.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;

    let [.., a, b, c, d] = answer;
    let id = i32::from_ne_bytes([a, b, c, d]);
    let has_id = answer[4..6] == libc::RTM_NEWNSID.to_ne_bytes()
        && answer[22..24] == NETNSA_NSID.to_ne_bytes();
    Ok((has_id && id >= 0).then_some(id))
}
