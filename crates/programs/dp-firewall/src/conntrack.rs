//! Reads the kernel's table of connections, and deletes the proxy's entries from it.
//!
//! Only the original direction of such an entry has a zone. Its reply direction can equal that of a
//! client's later direct connection, whose SYN the kernel drops unless a NAT chain exists. That
//! also happens with an expired entry, until a listing of the table removes it.
//!
//! Entries are deleted one by one, because Linux before 6.8 ignores the zone of a flush.

use crate::rules::PROXY_ZONES;
use nix::{
    errno::Errno,
    libc::{IPPROTO_TCP, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR},
    sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType},
};
use std::{
    net::{IpAddr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
};

const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_STATUS: u16 = 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_TUPLE_ZONE: u16 = 3;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
/// The status of a TCP connection whose handshake was completed.
const IPS_ASSURED: u32 = 1 << 2;
/// The other bits of an attribute's type are flags.
const ATTRIBUTE_TYPE_BITS: u16 = 0x3fff;
const NETLINK_HEADER_BYTES: usize = 16;
/// The header of netfilter and that of an attribute both have this size.
const SHORT_HEADER_BYTES: usize = 4;

/// Call it when no proxy runs, and before the last rules are removed.
pub(crate) fn delete_proxy_entries() -> nix::Result<()> {
    let netlink = open()?;
    let mut entries = Vec::new();
    for_each_entry(&netlink, |body| entries.extend(proxy_entry(body)))?;

    // The only answer would be the error for an entry that has expired meanwhile.
    for entry in entries {
        send(&netlink, IPCTNL_MSG_CT_DELETE, NLM_F_REQUEST, &entry)?;
    }
    Ok(())
}

/// Calls `visit` with the source and the destination, from before any NAT, of each TCP connection
/// that was accepted. A closed one stays for up to two minutes. The table is empty unless a rule of
/// this network namespace needs it.
///
/// # Errors
/// The kernel has no such table, or this process may not read it.
pub fn for_each_tcp_connection(mut visit: impl FnMut(SocketAddr, SocketAddr)) -> nix::Result<()> {
    for_each_entry(&open()?, |body| {
        if let Some((source, destination)) = tcp_connection(body) {
            visit(source, destination);
        }
    })
}

fn open() -> nix::Result<OwnedFd> {
    socket::socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkNetFilter,
    )
}

fn send(netlink: &OwnedFd, kind: u16, flags: i32, body: &[u8]) -> nix::Result<()> {
    let length = (NETLINK_HEADER_BYTES + body.len()) as u32;
    let mut message = Vec::from(length.to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend((flags as u16).to_ne_bytes());
    message.resize(NETLINK_HEADER_BYTES, 0);
    message.extend(body);

    socket::send(netlink.as_raw_fd(), &message, MsgFlags::empty()).map(drop)
}

/// Calls `visit` with the body of each entry's message.
fn for_each_entry(netlink: &OwnedFd, mut visit: impl FnMut(&[u8])) -> nix::Result<()> {
    let all_families = [0; SHORT_HEADER_BYTES];
    let flags = NLM_F_REQUEST | NLM_F_DUMP;
    send(netlink, IPCTNL_MSG_CT_GET, flags, &all_families)?;

    let mut buffer = vec![0; 1 << 16];
    loop {
        let length = socket::recv(netlink.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let mut messages = &buffer[..length];

        while let Some((&[a, b, c, d, e, f], _)) = messages.split_first_chunk() {
            let length = u32::from_ne_bytes([a, b, c, d]) as usize;
            let body = messages.get(NETLINK_HEADER_BYTES..length);
            let body = body.ok_or(Errno::EBADMSG)?;
            match i32::from(u16::from_ne_bytes([e, f])) {
                NLMSG_DONE => return Ok(()),
                NLMSG_ERROR => {
                    let code = body.first_chunk().ok_or(Errno::EBADMSG)?;
                    return Err(Errno::from_raw(-i32::from_ne_bytes(*code)));
                }
                _ => visit(body),
            }
            messages = messages
                .get(length.next_multiple_of(4)..)
                .unwrap_or_default();
        }
    }
}

/// Returns the header and the original tuple of an entry that is in a zone of the proxy. A request
/// without that tuple would delete every entry.
fn proxy_entry(body: &[u8]) -> Option<Vec<u8>> {
    let (header, attributes) = body.split_at_checked(SHORT_HEADER_BYTES)?;
    let tuple = attribute(attributes, CTA_TUPLE_ORIG)?;
    let zone = attribute(&tuple[SHORT_HEADER_BYTES..], CTA_TUPLE_ZONE)?;
    let zone = u16::from_be_bytes(*zone[SHORT_HEADER_BYTES..].first_chunk()?);

    PROXY_ZONES
        .contains(&zone)
        .then(|| [header, tuple].concat())
}

/// Returns the original source and destination of an entry, if it is an accepted TCP connection.
fn tcp_connection(body: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let attributes = body.get(SHORT_HEADER_BYTES..)?;
    let status = u32::from_be_bytes(*value(attributes, CTA_STATUS)?.first_chunk()?);
    let tuple = value(attributes, CTA_TUPLE_ORIG)?;
    let addresses = value(tuple, CTA_TUPLE_IP)?;
    let ports = value(tuple, CTA_TUPLE_PROTO)?;
    if status & IPS_ASSURED == 0 || value(ports, CTA_PROTO_NUM)? != [IPPROTO_TCP as u8] {
        return None;
    }

    let end = |v4: u16, v6: u16, port: u16| {
        let ip = match value(addresses, v4) {
            Some(octets) => IpAddr::from(*octets.first_chunk::<4>()?),
            None => IpAddr::from(*value(addresses, v6)?.first_chunk::<16>()?),
        };
        let port = u16::from_be_bytes(*value(ports, port)?.first_chunk()?);
        Some(SocketAddr::new(ip, port))
    };
    let source = end(CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_PROTO_SRC_PORT);
    source.zip(end(CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT))
}

/// Returns an attribute without its header.
fn value(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    attribute(attributes, kind)?.get(SHORT_HEADER_BYTES..)
}

/// Returns an attribute with its header.
fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let &[a, b, c, d] = attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        if length < SHORT_HEADER_BYTES {
            return None;
        }
        if u16::from_ne_bytes([c, d]) & ATTRIBUTE_TYPE_BITS == kind {
            return attributes.get(..length);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encode(kind: u16, value: &[u8]) -> Vec<u8> {
        let length = (SHORT_HEADER_BYTES + value.len()) as u16;
        let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn entry(zone: Option<u16>) -> Vec<u8> {
        let mut tuple = encode(1, b"address");
        if let Some(zone) = zone {
            tuple.extend(encode(CTA_TUPLE_ZONE, &zone.to_be_bytes()));
        }
        [vec![2, 0, 0, 0], encode(0x8000 | CTA_TUPLE_ORIG, &tuple)].concat()
    }

    #[test]
    fn only_an_entry_of_the_proxys_zones_is_deleted() {
        let with_more = [entry(Some(15006)), encode(2, b"reply")].concat();

        assert_eq!(proxy_entry(&with_more), Some(entry(Some(15006))));
        assert_eq!(proxy_entry(&entry(Some(7))), None);
        assert_eq!(proxy_entry(&entry(None)), None);
    }

    #[test]
    fn only_an_accepted_tcp_connection_is_listed() {
        let read = |protocol: u8, status: u32| {
            let addresses = [
                encode(CTA_IP_V4_SRC, &[192, 0, 2, 9]),
                encode(CTA_IP_V4_DST, &[192, 0, 2, 1]),
            ];
            let ports = [
                encode(CTA_PROTO_NUM, &[protocol]),
                encode(CTA_PROTO_SRC_PORT, &40000_u16.to_be_bytes()),
                encode(CTA_PROTO_DST_PORT, &5432_u16.to_be_bytes()),
            ];
            let tuple = [
                encode(0x8000 | CTA_TUPLE_IP, &addresses.concat()),
                encode(0x8000 | CTA_TUPLE_PROTO, &ports.concat()),
            ];
            let body = [
                vec![2, 0, 0, 0],
                encode(0x8000 | CTA_TUPLE_ORIG, &tuple.concat()),
                encode(CTA_STATUS, &status.to_be_bytes()),
            ];
            tcp_connection(&body.concat()).map(|(from, to)| format!("{from} {to}"))
        };

        assert_eq!(
            read(6, IPS_ASSURED).unwrap(),
            "192.0.2.9:40000 192.0.2.1:5432"
        );
        assert_eq!(read(6, 0), None);
        assert_eq!(read(17, IPS_ASSURED), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            cases: 1000,
            failure_persistence: None,
            ..Default::default()
        })]
        #[test]
        fn no_damaged_entry_becomes_a_request_without_a_tuple(at in 0..28usize, byte: u8) {
            let mut damaged = entry(Some(15006));
            damaged[at] = byte;

            if let Some(request) = proxy_entry(&damaged) {
                prop_assert!(attribute(&request[SHORT_HEADER_BYTES..], CTA_TUPLE_ORIG).is_some());
            }
        }
    }
}
