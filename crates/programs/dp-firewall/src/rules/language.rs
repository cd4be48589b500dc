//! Chains, rules and sets, in no firewall's language.

use crate::{
    connections::OpenConnection,
    values::{Protocol, Span},
};
use ipnet::IpNet;
use std::net::SocketAddr;

/// What a packet must be like.
#[derive(Debug, Clone, PartialEq)]
pub enum Test {
    Ports(Protocol, Span<u16>),
    From(IpNet),
    To(IpNet),
    NotTo(IpNet),
    User(Span<u32>),
    ComesBy(String),
    GoesBy(String),
    /// The `TAG_BITS` of its mark have this value.
    Marked(u32),
    /// It goes to an address of this machine.
    StaysHere,
    /// It has arrived, and is not just passing through.
    EndsHere,
    /// Connection tracking cannot place it.
    Invalid,
    /// It is the SYN that opens a TCP connection. This test must follow a test of TCP ports.
    Syn,
    /// No NAT rule has changed its destination.
    NotRedirected,
    Redirected,

    // Only nftables has the following tests.
    Carries(Protocol),
    Listed(Set),
    NotListed(Set),
    /// Its source address is not one of this machine's.
    FromElsewhere,
    /// Its socket may bind to any address (`IP_TRANSPARENT`).
    TransparentSocket,
    /// Its connection was opened in this conntrack zone.
    InZone(u16),
    /// It comes from the side that opened the connection.
    Original,
    Reply,
    /// Its connection ends at this port after NAT. This must follow a test of the protocol.
    FinalPort(u16),
}

/// What becomes of it.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Leave,
    Redirect(u16),
    /// To the same port of the loopback address.
    ToLoopback,
    Jump(&'static str),
    /// Tracks the original direction of its connection in this conntrack zone.
    Zone(u16),
    /// Sets the `TAG_BITS` of its mark.
    Mark(u32),
    /// Gives it the address of the interface that it leaves by.
    Masquerade,
    Drop,
    /// Rejects a TCP connection with a reset.
    Reset,

    // Only nftables has the following actions.
    /// Redirects its connection to another port of the same address.
    ChangePort(u16),
    /// Settles the source address of its connection, so that no later NAT rule changes it.
    KeepSource,
    /// Gives its connection a random source port of this range.
    ChangeSourcePort(Span<u16>),
    AddTo(Set),
    /// Changes this packet alone, and ends the evaluation of the base chain.
    Rewrite(Vec<(Field, FieldValue)>),
}

/// A field of a packet's headers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Field {
    SourceAddress,
    DestinationAddress,
    SourcePort(Protocol),
    DestinationPort(Protocol),
}

/// A constant, or a part of the packet's connection as it is before NAT (original) or after it
/// (final). The source is the side that opened the connection.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum FieldValue {
    Localhost,
    Port(u16),
    OriginalSource,
    OriginalDestination,
    OriginalPort,
    FinalSource,
    FinalDestination,
    FinalPort,
}

/// A set of the scope `mesh`. Each is looked up by its own fields of a packet.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Set {
    /// The enrolled destination ports.
    InboundPorts,
    /// The listed destination addresses and ports.
    Destinations,
    /// See [`OpenConnection`].
    OpenConnections,
    /// The destinations that the proxy has called from a foreign address. The rules fill it.
    Called,
    /// The containers that have called an enrolled port, each with its bridge. The rules fill it.
    Containers,
}

/// The elements of the sets that the rules do not fill themselves.
#[derive(Debug, Default)]
pub struct SetElements {
    pub inbound_ports: Vec<u16>,
    pub destinations: Vec<SocketAddr>,
    pub open_connections: Vec<OpenConnection>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Rule(pub Vec<Test>, pub Action);

/// The netfilter hook at which the kernel evaluates a chain.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Stage {
    Raw,
    Mangle,
    Nat,
    Filter,
    /// Directly after the destination NAT, and before any filter. Only nftables has it.
    BeforeFilters,
    /// After every filter. Only nftables has it.
    AfterFilters,
}

#[derive(Debug)]
pub struct Chain {
    pub name: &'static str,
    pub stage: Stage,
    /// A hook such as `prerouting`. With `None`, other chains jump to it.
    pub hook: Option<&'static str>,
    /// Before the rules of others.
    pub first: bool,
    pub rules: Vec<Rule>,
}

/// All that one address family gets. The default is nothing.
#[derive(Debug, Default)]
pub struct Ruleset {
    /// A chain that is jumped to comes first.
    pub chains: Vec<Chain>,
    /// Only the scope `mesh` has sets.
    pub sets: Option<SetElements>,
}

impl Chain {
    /// Creates a chain that the kernel evaluates at a hook, before the rules of others.
    pub fn base(name: &'static str, stage: Stage, hook: &'static str, rules: Vec<Rule>) -> Chain {
        Chain {
            hook: Some(hook),
            ..Chain::called(name, stage, rules)
        }
    }

    /// Creates a chain that others jump to.
    pub fn called(name: &'static str, stage: Stage, rules: Vec<Rule>) -> Chain {
        Chain {
            name,
            stage,
            hook: None,
            first: true,
            rules,
        }
    }
}
