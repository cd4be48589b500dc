//! What the library and `ikada-dp` agree on. After a reload, an Envoy keeps the library of the
//! previous release, so this may only be added to.

use core::{
    cmp::Ordering,
    ffi::{CStr, c_int},
    net::{IpAddr, SocketAddr},
};

/// The variable with the path of `ikada-dp`'s stream socket. For each held connection the library
/// connects once, and sends the [`Record`] of the destination with the connection's descriptor.
pub const SOCKET: &CStr = c"IKADA_HOLD_SOCKET";
/// If this variable is set, a connection that no firewall has redirected has its local address as
/// its destination.
pub const TRIAL: &CStr = c"IKADA_HOLD_TRIAL";

/// The variable with the path of an existing file. The library locks it once it can close
/// connections.
pub const CLOSER_LOCK: &CStr = c"IKADA_CLOSER_LOCK";
/// The variable with the path of a file of sorted [`Connection`]s, which the library is to close.
pub const CLOSE_LIST: &CStr = c"IKADA_CLOSE_LIST";
/// The same for those that the library leaves open. When Envoy closes one, the kernel is to reset
/// it, and to discard what is unsent.
pub const DISCARD_LIST: &CStr = c"IKADA_DISCARD_LIST";
/// This is `SIGWINCH`. A process without the library ignores it.
pub const CLOSE_SIGNAL: c_int = 28;

/// Each address family has a passthrough listener, and a queue of released connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    pub fn of(address: SocketAddr) -> Family {
        match address {
            SocketAddr::V4(_) => Family::Ipv4,
            SocketAddr::V6(_) => Family::Ipv6,
        }
    }

    /// The variable with the descriptor of the queue. Each datagram in it carries one connection.
    pub fn queue_variable(self) -> &'static CStr {
        match self {
            Family::Ipv4 => c"IKADA_HOLD_QUEUE_IPV4",
            Family::Ipv6 => c"IKADA_HOLD_QUEUE_IPV6",
        }
    }
}

/// A file of sorted [`Record`]s and then a [`Stamp`], which `ikada-dp` replaces in one step. A
/// missing file is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum List {
    /// The addresses of the outbound passthrough listeners.
    Passthrough,
    /// The addresses of the services that can wait for their first use.
    Known,
    /// The addresses of the listeners that Envoy has.
    Loaded,
    /// The addresses at which Envoy may have the listener of a call by address.
    Called,
}

impl List {
    pub const ALL: [List; 4] = [List::Passthrough, List::Known, List::Loaded, List::Called];

    /// The variable with the path of the file.
    pub fn variable(self) -> &'static CStr {
        match self {
            List::Passthrough => c"IKADA_HOLD_PASSTHROUGH",
            List::Known => c"IKADA_HOLD_KNOWN",
            List::Loaded => c"IKADA_HOLD_LOADED",
            List::Called => c"IKADA_HOLD_CALLED",
        }
    }
}

/// It differs each time that a list is written.
pub type Stamp = [u8; 8];

/// An IPv6 or IPv4-mapped address and a port, in network byte order.
pub type Record = [u8; 18];

/// The peer's address, and the socket's own.
pub type Connection = [Record; 2];

pub fn encode(address: SocketAddr) -> Record {
    let mut record = Record::default();
    let [ip @ .., high, low] = &mut record;
    *ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    [*high, *low] = address.port().to_be_bytes();
    record
}

pub fn decode(record: Record) -> SocketAddr {
    let [ip @ .., high, low] = record;
    let port = u16::from_be_bytes([high, low]);
    SocketAddr::new(IpAddr::from(ip).to_canonical(), port)
}

/// Searches a sorted list of `count` items, of which `read` returns one by its index.
pub(crate) fn contains<T: Ord, E>(
    count: usize,
    read: impl Fn(usize) -> Result<T, E>,
    wanted: &T,
) -> Result<bool, E> {
    let mut range = 0..count;
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        match read(middle)?.cmp(wanted) {
            Ordering::Less => range.start = middle + 1,
            Ordering::Equal => return Ok(true),
            Ordering::Greater => range.end = middle,
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_contains_exactly_its_addresses() {
        let all = [
            "241.0.0.1:80",
            "[::]:15001",
            "241.0.0.1:20480",
            "[fd00::1]:80",
            "0.0.0.0:15001",
            "10.96.0.1:65535",
        ];
        let all = all.map(|text| text.parse::<SocketAddr>().unwrap());
        for count in 0..=all.len() {
            let mut list: Vec<Record> = all[..count].iter().copied().map(encode).collect();
            list.sort_unstable();
            for (index, address) in all.into_iter().enumerate() {
                let read = |at| list.get(at).copied().ok_or(at);
                let found = contains(count, read, &encode(address));
                assert_eq!(found, Ok(index < count), "{address} among {count}");
                assert_eq!(decode(encode(address)), address);
            }
        }
    }
}
