//! Measures what each destination of a proxy costs, by generating it within a budget of its own.

use super::{SHARE, SHARES, divided};
use crate::{
    destination::{Destination, Target},
    memo::weight,
    view::MeshView,
};
use ikada_model::Key;
use ikada_policy::{
    budget::{self, WHOLE_LOAD},
    writer::{Omission, Writer},
};
use std::{collections::BTreeMap, sync::Arc};

/// A survey gives up when it has taken this much.
const MAX_LOAD: usize = 8 * WHOLE_LOAD;
/// This stands for the load of a destination that exceeds a share alone.
const OVERSIZED: usize = SHARE + 1;
/// This stands for the load of a destination whose writer has already taken a whole budget.
const UNMEASURED: usize = SHARE;

/// Who is charged for a port.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Payer {
    pub(crate) writer: Option<Writer>,
    /// The service, as a finding names it.
    pub(super) service: Arc<str>,
}

impl Payer {
    pub(crate) fn of(mesh_view: &MeshView<'_>, destination: &Destination) -> Payer {
        match &destination.target {
            Target::Resource { resource, .. } => Payer {
                writer: Writer::of(resource),
                service: resource.key.to_string().into(),
            },
            Target::Legacy { .. } => Payer::of_legacy(mesh_view, destination.label()),
        }
    }

    pub(crate) fn of_legacy(mesh_view: &MeshView<'_>, service: &str) -> Payer {
        Payer {
            writer: Writer::of_legacy_service(service),
            service: format!("service {service:?} in mesh {:?}", mesh_view.mesh_name).into(),
        }
    }
}

/// One service with all its ports.
pub(super) struct Entry {
    pub(super) service: Arc<str>,
    load: usize,
    /// A large policy that names the service.
    policy: Option<Key>,
}

/// The services of a writer, or one service without a writer.
pub(super) struct Account {
    pub(super) writer: Option<Writer>,
    /// The cheapest comes first.
    entries: Vec<Entry>,
}

impl Account {
    /// Returns the services that remain when the cheapest have taken the allowance.
    pub(super) fn beyond(&self, allowance: usize) -> &[Entry] {
        let mut total = 0;
        let kept = self.entries.iter().take_while(|entry| {
            total += entry.load;
            total < allowance
        });
        &self.entries[kept.count()..]
    }

    pub(super) fn oversized(&self) -> &[Entry] {
        &self.entries[self.entries.partition_point(|entry| entry.load < OVERSIZED)..]
    }

    pub(super) fn omission(&self, excess: &[Entry]) -> Option<Omission> {
        let mut largest_first = excess.iter().rev();
        let largest = largest_first.find(|entry| entry.load != UNMEASURED)?;
        let service = &largest.service;
        let others = match excess.len() - 1 {
            0 => String::new(),
            count => format!(" and to {count} more"),
        };
        let payer = self.writer.as_ref();
        let payer = payer.map_or_else(|| "that service".to_owned(), Writer::to_string);
        let policy = largest.policy.as_ref();
        Some(Omission {
            resource: policy.map_or_else(|| service.to_string(), Key::to_string),
            message: format!(
                "calls to {service}{others} fail, because {payer} exceeds its share of the \
                 generation budget"
            ),
        })
    }
}

/// The accounts that exceed their share. It is empty if the proxy would not fit without them.
#[derive(Default)]
pub(crate) struct Survey {
    pub(super) overdrawn: Vec<Account>,
}

impl Survey {
    /// Calls `generate` with the ports of each service. The caller's budget is not charged.
    pub(crate) fn of<T>(
        mesh_view: &MeshView<'_>,
        ports: impl Iterator<Item = (Payer, T)>,
        generate: impl Fn(&[T]),
        large_policy: impl Fn(&[T]) -> Option<Key>,
    ) -> Survey {
        let limits = mesh_view.world.settings().budget;
        let measure = |ports: &[T]| {
            let work = || budget::measure(|| generate(ports));
            let measured = budget::run(divided(limits, SHARES), work);
            measured.map_or(OVERSIZED, |((), cost)| cost.load(limits).min(SHARE - 1))
        };
        let mut services = BTreeMap::<Payer, Vec<T>>::new();
        for (payer, port) in ports {
            services.entry(payer).or_default().push(port);
        }
        // The services with few ports go first, so that large ones do not leave them unmeasured.
        let mut services = Vec::from_iter(services);
        services.sort_by_cached_key(|(payer, ports)| (payer.writer.clone(), ports.len()));
        let mut overdrawn = Vec::new();
        let mut of_all = 0;
        let mut within_shares = 0;
        for own in services.chunk_by(|(a, _), (b, _)| a.writer.is_some() && a.writer == b.writer) {
            let mut spent = 0;
            let mut loads = vec![UNMEASURED; own.len()];
            for (load, (_, ports)) in loads.iter_mut().zip(own) {
                if spent <= WHOLE_LOAD {
                    *load = measure(ports);
                    spent += *load;
                }
            }
            of_all += spent;
            if spent <= SHARE {
                within_shares += spent;
            } else {
                let entries = own.iter().zip(loads).map(|((payer, ports), load)| Entry {
                    service: payer.service.clone(),
                    load,
                    policy: large_policy(ports),
                });
                let mut entries = Vec::from_iter(entries);
                entries.sort_by_key(|entry| entry.load);
                let writer = own.first().and_then(|(payer, _)| payer.writer.clone());
                overdrawn.push(Account { writer, entries });
            }
            // A backend of several routes is measured with each, so the sum can be too high.
            if within_shares > 2 * WHOLE_LOAD || of_all > MAX_LOAD {
                return Survey::default();
            }
        }
        Survey { overdrawn }
    }

    /// Returns the bytes that it takes in a cache.
    pub(crate) fn weight(&self) -> usize {
        let entries = self.overdrawn.iter().flat_map(|account| &account.entries);
        entries
            .map(|entry| size_of::<Entry>() + weight::ALLOCATION + entry.service.len())
            .sum()
    }
}
