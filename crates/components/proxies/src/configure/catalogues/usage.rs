//! The services of the catalogue that a sidecar reports to use.

use crate::Proxy;
use ikada_envoy::catalogue::GENERATOR;
use ikada_first_use::Report;
use ikada_xds::content_hash;
use std::{collections::BTreeSet, sync::Arc};
use tokio::sync::oneshot;

/// A sidecar that uses more services than this gets every change at once.
const MAX_SERVICES: usize = 1000;
/// The most bytes that the pinned names of a proxy take. Its sidecar generates further services.
const MAX_PINNED_BYTES: usize = 128 << 10;

/// Stands for the name of a service. A collision only pushes a change earlier than necessary.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServiceHash(u32);

impl ServiceHash {
    /// Stands for all services.
    pub(super) const ANY: ServiceHash = ServiceHash(0);

    pub(super) fn of(service: &str) -> ServiceHash {
        let hash = content_hash([service.as_bytes()]);
        ServiceHash((hash ^ (hash >> 32)) as u32)
    }
}

/// The state of a proxy that asks for the catalogue.
pub(crate) struct Usage {
    /// It is what the next turn starts with.
    next: Turn,
}

/// What one generation or push knows of a proxy's reports. Dropping it lets the stream answer them.
#[derive(Default)]
pub(crate) struct Turn {
    /// They are in order, and each is there once.
    pub(super) services: Arc<[ServiceHash]>,
    /// The services that the node generates, if the sidecar has another generator.
    pub(super) pinned: Option<Arc<BTreeSet<String>>>,
    /// New pages are not enough, and the proxy has to be generated.
    pub(crate) is_outdated: bool,
    /// It is set if the proxy waits for this turn with a report.
    pub(super) waiter: Option<oneshot::Sender<()>>,
}

impl Usage {
    /// Returns `None` if the report of a stream's first request does not ask for the catalogue.
    pub(crate) fn new(report: &Report) -> Option<Usage> {
        if report.generator.is_empty() {
            return None;
        }
        let next = Turn {
            pinned: (report.generator != GENERATOR).then(Arc::default),
            ..Turn::default()
        };
        let mut usage = Usage { next };
        usage.set_services(&report.services);
        Some(usage)
    }

    pub(crate) fn set_services(&mut self, services: &[String]) {
        let hashes: BTreeSet<_> = if services.len() > MAX_SERVICES {
            [ServiceHash::ANY].into()
        } else {
            services.iter().map(|name| ServiceHash::of(name)).collect()
        };
        if !hashes.iter().eq(self.next.services.iter()) {
            self.next.services = hashes.into_iter().collect();
        }
        if let Some(pinned) = &mut self.next.pinned {
            let mut bytes = 0;
            let fitting = services.iter().take(MAX_SERVICES).take_while(|name| {
                bytes += size_of::<String>() + name.len();
                bytes <= MAX_PINNED_BYTES
            });
            let names = Arc::new(fitting.cloned().collect());
            self.next.is_outdated |= *pinned != names;
            *pinned = names;
        }
    }

    /// The result closes at the end of the proxy's next turn.
    pub(crate) fn await_turn(&mut self) -> oneshot::Receiver<()> {
        let (waiter, outdated) = oneshot::channel();
        self.next.waiter = Some(waiter);
        outdated
    }
}

impl Proxy {
    pub(crate) fn wants_catalogue(&self) -> bool {
        self.state.lock().usage.is_some()
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.sync.lock().has_pages
    }

    /// Whether nothing may be published for it before its catalogue has followed the world.
    pub(crate) fn depends_on_catalogue(&self) -> bool {
        self.has_pages()
            || self
                .state
                .lock()
                .usage
                .as_ref()
                .is_some_and(|usage| usage.next.is_outdated)
    }

    /// Whether a report waits for a turn. The first generation comes without being asked for.
    pub(crate) fn awaits_turn(&self) -> bool {
        let state = self.state.lock();
        state.took.is_some()
            && state
                .usage
                .as_ref()
                .is_some_and(|usage| usage.next.waiter.is_some())
    }

    /// Makes its next turn a generation.
    pub(crate) fn outdate(&self) {
        if let Some(usage) = &mut self.state.lock().usage {
            usage.next.is_outdated = true;
        }
    }

    /// Returns `None` if it has not asked for the catalogue.
    pub(crate) fn begin_turn(&self) -> Option<Turn> {
        let mut state = self.state.lock();
        let next = &mut state.usage.as_mut()?.next;
        Some(Turn {
            services: next.services.clone(),
            pinned: next.pinned.clone(),
            is_outdated: std::mem::take(&mut next.is_outdated),
            waiter: next.waiter.take(),
        })
    }
}
