//! Services by the names of the clients that keep them. A look-up visits only the permissions that
//! name the client or apply to every client.

use super::{
    Audience, Service,
    inbounds::Guard,
    permission::{Effect, ItemClients, Permission, SPIFFE, TAG},
};
use crate::{budget, deadline};
use ikada_model::Kind;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

/// The services that a client keeps, each as its [`Service::kind`] and name.
pub type Kept<'a> = HashSet<(Option<Kind>, &'a str)>;

/// The position of a permission in the table, and of an item in that permission.
type ItemId = (usize, usize);

type Positions = Vec<(usize, usize)>;

/// The services of a mesh that have a virtual address, at one revision.
#[derive(Default)]
pub struct Table {
    /// The services that every client keeps.
    open: Vec<Service>,
    /// Each guard's [`Guard::by_rules`], and the services that have it.
    guards: Vec<(bool, Vec<Service>)>,
    /// Each permission with the guards that have it, and its position in each.
    permissions: Vec<(Arc<Permission>, Positions)>,
    /// Items by their first name or their prefix. The empty name has the items for every client.
    items: HashMap<String, Vec<ItemId>>,
    prefix_lengths: BTreeSet<usize>,
}

/// The items of one permission or guard that match a client.
#[derive(Clone, Copy, Default)]
struct Matches {
    /// The position of the permission with the last `from` item, and whether that item allows the
    /// client.
    from: Option<(usize, bool)>,
    allowed: bool,
    denied: bool,
}

impl Table {
    pub(super) fn new<'a>(
        services: impl IntoIterator<Item = (&'a Service, &'a Audience)>,
    ) -> Table {
        let mut table = Table::default();
        // A guard is hashed by the versions of its permissions, which never change.
        #[allow(clippy::mutable_key_type)]
        let mut guards = HashMap::new();
        let mut permissions = HashMap::new();
        for (service, audience) in services {
            deadline::check_time();
            table
                .open
                .extend((*audience == Audience::Everyone).then(|| service.clone()));
            for guard in audience.guards() {
                let id = *guards
                    .entry(guard)
                    .or_insert_with(|| table.add_guard(guard, &mut permissions));
                table.guards[id].1.push(service.clone());
            }
        }
        table
    }

    fn add_guard(&mut self, guard: &Guard, known: &mut HashMap<usize, usize>) -> usize {
        let guard_id = self.guards.len();
        self.guards.push((guard.by_rules, Vec::new()));
        for (position, permission) in guard.permissions.iter().enumerate() {
            let id = *known
                .entry(Arc::as_ptr(permission).addr())
                .or_insert_with(|| self.add_permission(permission));
            self.permissions[id].1.push((guard_id, position));
        }
        guard_id
    }

    fn add_permission(&mut self, permission: &Arc<Permission>) -> usize {
        let id = self.permissions.len();
        self.permissions.push((permission.clone(), Vec::new()));
        for (position, (clients, _)) in permission.items.iter().enumerate() {
            let name = match clients {
                // A service's name is rarer than other tags.
                ItemClients::Named(names) => names
                    .iter()
                    .find(|name| name.starts_with(SPIFFE))
                    .or(names.first())
                    .cloned()
                    .unwrap_or_default(),
                ItemClients::Prefix(prefix) => {
                    self.prefix_lengths.insert(prefix.len());
                    prefix.clone()
                }
            };
            self.items.entry(name).or_default().push((id, position));
        }
        id
    }

    /// The services that a client with these names in its certificate keeps.
    pub fn kept(&self, names: &[String]) -> Kept<'_> {
        self.kept_by(&self.matching(names))
    }

    /// All that the table needs to know of a client. Clients that are equal in this keep the same
    /// services.
    pub(super) fn matching(&self, names: &[String]) -> Matching {
        let prefixes = names.iter().flat_map(|name| {
            self.prefix_lengths
                .iter()
                .filter_map(move |length| name.get(..*length))
        });
        let keys: BTreeSet<&str> = names
            .iter()
            .map(String::as_str)
            .chain(prefixes)
            .chain([""])
            .collect();
        let matches = |(permission, item): &ItemId| {
            let (clients, _) = &self.permissions[*permission].0.items[*item];
            clients.includes(names)
        };
        let mut items: Vec<ItemId> = keys
            .into_iter()
            .filter_map(|key| self.items.get(key))
            .flatten()
            .copied()
            .filter(matches)
            .collect();
        items.sort_unstable();
        Matching {
            items,
            has_tags: [SPIFFE, TAG]
                .iter()
                .all(|scheme| names.iter().any(|name| name.starts_with(scheme))),
        }
    }

    pub(super) fn kept_by(&self, client: &Matching) -> Kept<'_> {
        let mut by_guard: HashMap<usize, Matches> = HashMap::new();
        for items in client.items.chunk_by(|a, b| a.0 == b.0) {
            let (permission, guards) = &self.permissions[items[0].0];
            let mut from = None;
            let mut allowed = false;
            let mut denied = false;
            for (_, item) in items {
                match permission.items[*item].1 {
                    Effect::From { allows } => from = Some(allows),
                    Effect::Rule { allows: true } => allowed = true,
                    Effect::Rule { allows: false } => denied = true,
                }
            }
            budget::steps(items.len() + guards.len());
            for (guard, position) in guards {
                let all = by_guard.entry(*guard).or_default();
                *all = Matches {
                    from: all.from.max(from.map(|f| (*position, f))),
                    allowed: all.allowed || allowed,
                    denied: all.denied || denied,
                };
            }
        }
        let allowed = by_guard.into_iter().filter(|(guard, matches)| {
            match (self.guards[*guard].0, matches.from) {
                (false, from) => from.is_some_and(|(_, allows)| allows),
                // Beside `rules`, a denial in `from` applies only to certificates of the mesh's CA.
                (true, Some((_, false))) if client.has_tags => false,
                (true, _) => matches.allowed && !matches.denied,
            }
        });
        allowed
            .flat_map(|(guard, _)| &self.guards[guard].1)
            .chain(&self.open)
            .map(|service| (service.kind, &*service.name))
            .collect()
    }
}

/// The items that match a client.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Matching {
    items: Vec<ItemId>,
    /// Whether its certificate is one of the mesh's CA.
    has_tags: bool,
}
