//! What a generation looked at beside the proxy's own Dataplane, its Mesh and the policies that
//! select it.
//!
//! Whoever keeps proxies up to date wakes one when something that it read has changed, so every
//! look at other resources has to leave a trace here, in the functions that resolve references.
//! What proxies share keeps the trace of how it was made (`inputs.rs`) and leaves it with each of
//! them.

use crate::memo::inputs::Trace;
use ikada_model::{Kind, MeshService, Resource, Tags, mesh_service::SelectorRule};
use ikada_topology::is_from_global;
use std::{
    cell::RefCell,
    collections::BTreeSet,
    fmt,
    hash::{BuildHasher, RandomState},
    sync::{Arc, LazyLock},
};

/// One look at other resources of the proxy's mesh. What was not there counts as well: it may come.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Read {
    /// Inbounds with this `kuma.io/service`.
    Service(Arc<str>),
    /// A destination by name or display name.
    Destination(Kind, Arc<str>),
    /// Destinations by labels.
    Labelled(Kind, Tags),
    /// One Dataplane by name.
    Dataplane(Arc<str>),
    /// Dataplanes by labels.
    DataplaneLabels(Tags),
    /// Dataplanes by tags of an inbound, `kuma.io/service` not among them.
    DataplaneTags(Tags),
    /// Every Dataplane.
    EveryDataplane,
    /// Every destination with a virtual address, and its instances.
    EveryMeshService,
    /// The legacy virtual address of a service.
    Address(Arc<str>),
    /// All legacy virtual addresses, and the inbounds behind them.
    EveryAddress,
    /// Virtual addresses and host names of the destinations above.
    VirtualAddresses,
    /// Where the egresses of this zone and the ingresses of the others are dialled.
    ZoneProxies,
    /// The MeshZoneAddresses of the mesh, and its Dataplanes that are egresses with their
    /// identities.
    MeshZoneProxies,
    /// Other meshes, their CAs and their cross-mesh gateways.
    OtherMeshes,
    /// The permissions that decide whether the proxy may call an ExternalService.
    Permissions,
    /// A Secret by name.
    Secret(Arc<str>),
    /// No `to` item, because all its outbounds come from the catalogue.
    Catalogue,
    /// Which services the permissions leave to this client.
    Permitted(Arc<Client>),
}

/// A proxy whose reachable services are derived from the permissions.
#[derive(Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Client {
    /// The zone of its control plane.
    pub zone: String,
    /// The names in its certificate.
    pub names: Vec<String>,
    /// Whether the permissions choose its legacy services.
    pub for_legacy: bool,
    /// Whether they choose its MeshServices and other destination resources.
    pub for_resources: bool,
}

/// Looks, of which most were left by what many proxies share: they are put together when somebody
/// asks.
#[derive(Clone, Default)]
pub struct Reads {
    own: BTreeSet<Read>,
    memo: Vec<Arc<Trace>>,
}

impl Reads {
    pub(crate) fn new(own: BTreeSet<Read>, memo: Vec<Arc<Trace>>) -> Self {
        Reads { own, memo }
    }
    /// Equal ones are of equal looks. Not the same in another process.
    pub fn print(&self) -> u64 {
        self.memo
            .iter()
            .fold(print(&self.own), |p, t| p.wrapping_add(t.print))
    }
    /// Each look once.
    pub fn all(&self) -> BTreeSet<Read> {
        let mut all = self.own.iter().collect();
        self.memo.iter().for_each(|t| t.add_reads(&mut all));
        all.into_iter().cloned().collect()
    }
}

impl From<BTreeSet<Read>> for Reads {
    fn from(own: BTreeSet<Read>) -> Self {
        Reads {
            own,
            memo: Vec::new(),
        }
    }
}

/// The same looks, whoever left them.
impl PartialEq for Reads {
    fn eq(&self, other: &Self) -> bool {
        self.all() == other.all()
    }
}

impl fmt::Debug for Reads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all().fmt(f)
    }
}

/// Hash of looks, with a random key: nobody can choose others that look the same.
pub(crate) fn print<'r>(reads: impl IntoIterator<Item = &'r Read>) -> u64 {
    static STATE: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    reads
        .into_iter()
        .fold(0, |sum, r| sum.wrapping_add(STATE.hash_one(r)))
}

/// Everything that one generation read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reach {
    /// The single looks.
    pub reads: Reads,
    /// The generation ended early: what it would have read is not known, so everything in the mesh
    /// counts.
    pub unknown: bool,
}

/// Collects what is read.
#[derive(Default)]
pub(crate) struct Reader {
    reads: RefCell<BTreeSet<Read>>,
}

impl Reader {
    pub(crate) fn read(&self, read: Read) {
        self.reads.borrow_mut().insert(read);
    }
    pub(crate) fn service(&self, name: &str) {
        self.read(Read::Service(name.into()));
    }
    /// A destination by its name, or by labels when there are any.
    pub(crate) fn destination(&self, kind: Kind, name: &str, labels: &Tags) {
        self.read(if labels.is_empty() {
            Read::Destination(kind, name.into())
        } else {
            Read::Labelled(kind, labels.clone())
        });
    }
    /// A destination that was found: its own names, by which changes of it are known, and the
    /// Dataplanes that it selects.
    pub(crate) fn found(&self, resource: &Resource) {
        self.read(Read::Destination(
            resource.kind(),
            resource.key.name.clone(),
        ));
        // Rules are found by display name, which several may have.
        if resource.display_name() != resource.name() {
            self.read(Read::Destination(
                resource.kind(),
                resource.display_name().into(),
            ));
        }
        let Some(MeshService { selector, .. }) = resource.view() else {
            return;
        };
        match (selector.rule(), selector.service_tag()) {
            _ if is_from_global(resource) => {}
            (_, Some(service)) => self.service(service),
            (SelectorRule::Tags(tags), _) => self.read(Read::DataplaneTags(tags.clone())),
            (SelectorRule::Name(name), _) => self.read(Read::Dataplane(name.into())),
            (SelectorRule::Labels(wanted), _) => {
                self.read(Read::DataplaneLabels(wanted.match_labels.clone()));
            }
            (SelectorRule::Nothing, _) => {}
        }
    }
    /// What has been read.
    pub(crate) fn take(&self) -> BTreeSet<Read> {
        self.reads.take()
    }
}
