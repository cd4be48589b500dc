//! Chains and rules, in no firewall's language.

use super::{ClosedLinkPort, FilledSet, PortSet, Set, WorkloadKey};
use crate::values::{Protocol, Span};
use ipnet::IpNet;
use std::collections::BTreeMap;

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
    /// It is the SYN that opens a TCP connection. For iptables it must follow a test of TCP ports.
    Syn,
    /// No NAT rule has changed its destination.
    NotRedirected,
    Redirected,

    // Only nftables has the following tests.
    Carries(Protocol),
    /// NAT has changed the source address or port of its connection.
    SourceChanged,
    /// It is a SYN or a SYN-ACK.
    HasSynFlag,
    Listed(Set),
    NotListed(Set),
    PortIn(PortField, PortSet),
    /// Its socket's cgroup, or an ancestor of that, is in the set [`Set::CgroupKeys`].
    CgroupListed {
        set: &'static str,
        level: u32,
    },
    /// Its socket has a user, and that is another one.
    NotUser(u32),
    /// Its source address is not one of this machine's.
    FromElsewhere,
    /// The opposite of `StaysHere`.
    GoesElsewhere,
    /// The opposite of `EndsHere`.
    PassesOn,
    /// It is for a neighbour on the interface by which it has arrived.
    ReturnsByItsInterface,
    /// It comes from a container of a workload.
    HasLinkTag,
    /// Its socket may bind to any address (`IP_TRANSPARENT`). For an arriving SYN that is the
    /// listener, as in the next two tests.
    TransparentSocket,
    OrdinarySocket,
    HasSocket,
    /// Its connection was opened in this conntrack zone.
    InZone(u16),
    /// It comes from the side that opened the connection.
    Original,
    Reply,
    /// Connection tracking had its connection before it.
    WasTracked,
    /// Connection tracking has seen a reply on its connection.
    WasAnswered,
    /// The destination address of its connection before NAT.
    CalledAt(IpNet),
    /// Its connection ends at this port after NAT. This must follow a test of the protocol.
    FinalPort(u16),
}

/// A port of a packet, or the destination port of its connection before or after NAT. The last two
/// must follow a test of the protocol.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum PortField {
    Destination(Protocol),
    Original,
    Final,
}

/// What becomes of it.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Leave,
    Redirect(u16),
    /// To the same port of the loopback address.
    ToLoopback,
    Jump(String),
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
    /// Ends the evaluation of the base chain.
    Accept,
    /// Rejects it with ICMP.
    Reject,
    /// Continues in another chain, and does not return to this one.
    Goto(String),
    /// Goes to the chain that a map has for it, if there is one.
    Dispatch(Set),
    /// The same with the map [`Set::Cgroups`], for its socket's cgroup or an ancestor of that.
    DispatchCgroup {
        map: &'static str,
        level: u32,
    },
    /// If its port is enrolled, redirects its connection to the sidecar's inbound port at the same
    /// address.
    ToInbound,
    /// Redirects its connection to this port of 127.0.0.1.
    ToLocalhost(u16),
    /// Settles the source address of its connection, so that no later NAT rule changes it.
    KeepSource,
    /// Gives its connection a random source port of this range.
    ChangeSourcePort(Span<u16>),
    /// Ends the tracking of its TCP connection sooner after that is closed or reset.
    ExpireOnClose,
    /// Ends the tracking of its TCP connection a moment after that is reset.
    ExpireOnReset,
    AddTo(Set),
    RemoveFrom(Set),
    /// Changes this packet alone.
    Assign(Field, FieldValue),
    /// Changes this packet alone, and ends the evaluation of the base chain.
    Rewrite(Vec<(Field, FieldValue)>),
}

impl Action {
    pub fn jump(chain: &str) -> Action {
        Action::Jump(chain.to_owned())
    }

    pub fn goto(chain: &str) -> Action {
        Action::Goto(chain.to_owned())
    }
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
    OriginalSourcePort,
    OriginalDestination,
    OriginalPort,
    FinalSource,
    FinalDestination,
    FinalPort,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Rule(pub Vec<Test>, pub Action);

impl Rule {
    pub fn always(action: Action) -> Rule {
        Rule(Vec::new(), action)
    }
}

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
    pub name: String,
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
    /// For iptables, a chain that is jumped to comes first.
    pub chains: Vec<Chain>,
    /// Only the scope `mesh` has sets.
    pub sets: Vec<FilledSet>,
    /// The workload of each container's link, by its interface index. It is `None` unless a
    /// workload has containers.
    pub links: Option<BTreeMap<u32, WorkloadKey>>,
    pub closed_link_ports: Vec<ClosedLinkPort>,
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
    pub fn called(name: impl Into<String>, stage: Stage, rules: Vec<Rule>) -> Chain {
        Chain {
            name: name.into(),
            stage,
            hook: None,
            first: true,
            rules,
        }
    }
}
