//! What the relay is told, and what it asks for.

use crate::{
    CatalogueError, FirewallRules, SavedConfiguration, StreamFault,
    wire::{Request, Response},
};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, SystemTime},
};

/// When an event happens.
#[derive(Clone, Copy, Debug)]
pub struct RelayTime {
    /// The time since any fixed instant. It never goes back, and deadlines refer to it.
    pub elapsed: Duration,
    /// Certificates and the last known instances are compared with it.
    pub wall: SystemTime,
}

/// Which Envoy a session serves. A proxy never has a predecessor and a lingering Envoy at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EnvoyRole {
    /// The Envoy that this program starts, or keeps after a failed reload.
    Own,
    /// The old Envoy of a reload, until the new one has taken over.
    Predecessor,
    /// The old Envoy after that. It has no stream to a node, and gets only permissions.
    Lingering,
}

// Nearly all are messages, and a box would cost each one an allocation.
#[allow(clippy::large_enum_variant)]
pub enum RelayEvent {
    /// It is ignored if that Envoy has no session.
    Session(EnvoyRole, SessionEvent),
    /// The application has used these addresses for the first time. The node is asked for the
    /// changes that it holds back.
    FirstUsesAnnounced(BTreeSet<IpAddr>),
    /// The node has not answered that in time.
    FirstUseAnswerOverdue,
    /// Envoy is to get the services on these addresses.
    FirstUsesDue(BTreeSet<IpAddr>),
    /// A connection waits for this listed address. The node holds back no change of those.
    ListedAddressUsed(SocketAddr),
    /// No node serves the own Envoy. It gets an earlier configuration, unless it has one or the
    /// proxy was rejected.
    FallbackDue(FallbackSource),
    /// The control plane has refused the proxy's login.
    LoginRefused,
    /// The own Envoy alone accepts connections. After a reload, the old one lingers from now on.
    TookOver,
    LingeringExited,
    /// It must be repeated at each [`ikada_listeners::REPORT_INTERVAL`] while it lasts.
    StreamsUnchecked(StreamFault),
    /// The proxy may have a saved configuration, so from now on new permissions have to reach it.
    DiskAttached,
    /// From now on the own Envoy's configuration replaces that.
    SavingStarted,
    SavingStopped,
    /// The proxy stops, so what is unsaved is written now. See
    /// [`crate::SidecarRelay::is_flushing`].
    FlushRequested,
    /// The answer to the last [`DiskOrder`].
    Disk(DiskOutcome),
    /// The proxy's certificate is to be compared with the wall clock.
    CertificateCheckDue,
    /// [`crate::SidecarRelay::next_deadline`] has come.
    TimePassed,
}

pub enum SessionEvent {
    /// Envoy has opened its delta ADS stream. An earlier one must have been closed.
    EnvoyConnected(ConnectionClosing),
    EnvoyRequest(Request),
    /// Envoy's stream has ended. The stream to the node ends with it.
    EnvoyClosed,
    /// A stream to a node takes requests, although it may have no connection yet.
    NodeStreamOpened,
    /// The node has sent the headers of its response.
    NodeAccepted(NodeFeatures),
    NodeResponse(Response),
    NodeStreamClosed,
    /// The node has ended the last stream because it does not accept this proxy.
    ProxyRejected,
    /// It is true once no node has answered for longer than a move to another one takes.
    OutageChanged(bool),
    /// Whether the next streams ask for the catalogue. The present one is replaced.
    CatalogueWanted(bool),
    /// The node may be told what is loaded. See [`crate::EnvoySession::has_new_report`].
    ReportDue,
    /// Continues while [`crate::RelayState::is_generating`].
    GenerationDue,
    /// Envoy's admin API has listed these clusters.
    ClustersActive(Vec<ActiveCluster>),
    /// A [`crate::WARMING_TICK`] has passed while [`crate::RelayState::is_warming`].
    WarmingTick,
    /// The open connections of the chains of [`crate::ListenerStage::retired`], by retirement.
    ConnectionsCounted(BTreeMap<u64, u64>),
    /// These of [`crate::RelayState::withdrawn_addresses`] have no connection.
    WithdrawnIdle(Vec<SocketAddr>),
    Hold(HoldEvent),
    Firewall(FirewallEvent),
    /// From now on a listener with Rego modules is ACKed only when the evaluator has them.
    EvaluatorStarted,
    /// The answer to [`SessionAction::ApplyModules`].
    ModulesApplied(ModulesOutcome),
}

/// How the connections of a denied client can be closed in one Envoy.
#[derive(Clone, Debug)]
pub enum ConnectionClosing {
    /// It is no sidecar, or gets no more listeners.
    Unused,
    /// It lacks the library, so a denial drains its inbound. It reports only its callers in plain
    /// text to this FIFO.
    Drain { reports: String },
    /// It also reports its open streams, and its library closes them.
    Library { reports: String },
}

/// What a node says of itself in the headers of its response. Kuma knows none of them.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeFeatures {
    pub knows_first_use: bool,
    pub knows_catalogue: bool,
    pub knows_listed_addresses: bool,
}

#[derive(Clone, Debug)]
pub struct ActiveCluster {
    pub name: String,
    pub version: String,
}

/// What happens to the library that holds connections. All but the first need the first.
#[derive(Clone, Copy, Debug)]
pub enum HoldEvent {
    /// Envoy has the library, which reads lists of addresses.
    ListsKept,
    /// The answers to [`SessionAction::WriteHoldLists`].
    ListsWritten,
    ListsUnwritable,
    /// Somebody has deleted a list.
    ListsDeleted,
    /// The next plan holds no connections, so Envoy is to get the detour too.
    DetourNeeded,
    /// The lists were removed, so the library lets every connection pass.
    LibrarySuspended,
    /// Undoes those two.
    LibraryResumed,
}

/// What happens to the firewall of a sidecar with the scope `mesh`.
#[derive(Clone, Debug)]
pub enum FirewallEvent {
    /// From now on it is given each [`crate::EnvoySession::firewall_list`], one at a time.
    Started,
    /// The kernel has the list with these parts.
    Delivered { revision: u64, rules: FirewallRules },
    /// It is given no more lists, so nothing waits for it.
    Released,
}

#[derive(Clone, Debug)]
pub enum ModulesOutcome {
    InForce,
    /// `can_serve` says that the evaluator has a complete policy nevertheless.
    Failed {
        reason: String,
        can_serve: bool,
    },
}

/// Where a new Envoy can get its configuration during an outage.
pub enum FallbackSource {
    File(Box<SavedConfiguration>),
    /// The previous Envoy of a hot restart has it.
    Predecessor,
}

#[derive(Clone, Copy, Debug)]
pub enum DiskOutcome {
    /// The file was replaced and synced.
    Written {
        bytes: u64,
    },
    /// There is no file that a start would use, it needs no restriction, or it lacks only
    /// instances.
    Unchanged,
    Removed,
    /// The earlier file may still be there.
    RemovalFailed,
}

// Nearly all are messages, and a box would cost each one an allocation.
#[allow(clippy::large_enum_variant)]
pub enum RelayAction {
    Session(EnvoyRole, SessionAction),
    /// There is one at a time, and each needs a [`RelayEvent::Disk`].
    Disk(DiskOrder),
}

pub enum SessionAction {
    SendToEnvoy(Response),
    SendToNode(Request),
    /// The stream to the node counts as closed. The next one is to be opened at once.
    ReopenNodeStream,
    /// The stream to the node counts as closed. The next one may bring the same page, so it is to
    /// be opened after a backoff.
    AbortNodeStream(CatalogueError),
    /// The library's lists are to be written from the session's [`crate::RelayState`] at once. The
    /// session sends nothing until a [`HoldEvent`] has answered.
    WriteHoldLists,
    /// The evaluator is to decide by this JSON of Rego modules, or by none. There is one at a time,
    /// and the end of Envoy's stream cancels it.
    ApplyModules(Option<Bytes>),
    Warn(SessionWarning),
}

/// These repeat, so the program limits how often it logs them.
#[derive(Debug)]
pub enum SessionWarning {
    /// The node does not know services on first use, so it sends all.
    FirstUseUnknown,
    CannotGenerate {
        ip: IpAddr,
        error: String,
    },
}

pub enum DiskOrder {
    Write {
        configuration: Box<SavedConfiguration>,
        /// The earlier file may allow a denied client. If the write fails, that file is removed as
        /// a part of this order, and the write is tried again in its space.
        has_new_policies: bool,
    },
    /// The file is to get [`SavedConfiguration::restrict`] with these inbounds, or is removed if
    /// that fails.
    Restrict(BTreeMap<String, Bytes>),
    Remove(RemovalReason),
}

/// Why no start may use the saved configuration any more.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum RemovalReason {
    #[error("the control plane has rejected the proxy")]
    ProxyRejected,
    #[error("it is out of date, and Envoy has rejected the current listeners")]
    ListenersRejected,
    #[error("it is out of date, and cannot be replaced: {0}")]
    WriteFailed(String),
}

/// The time of the event that is being handled, and the actions that follow from it so far.
pub(crate) struct Effects {
    pub now: RelayTime,
    pub actions: Vec<RelayAction>,
}

impl Effects {
    pub fn at(now: RelayTime) -> Effects {
        Effects {
            now,
            actions: Vec::new(),
        }
    }
}
