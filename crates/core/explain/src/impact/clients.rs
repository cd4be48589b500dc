//! The clients of a mesh, and which of them a guard can tell apart.

use super::{
    formula::{Input, Test},
    groups::split,
    guards::Guard,
};
use crate::{
    matchers::{Holds, any},
    name_index::NameIndex,
    zone::{Zone, service_name},
};
use ikada_model::{
    Dataplane, Kind, Resource,
    labels::{TAG_SERVICE, WORKLOAD},
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    rc::Rc,
    time::Instant,
};

/// The most clients in all cached partitions.
const MAX_CACHED_CLIENTS: usize = 1 << 20;

/// The clients of one service that have the same names in their certificates.
pub(super) struct NamedClient {
    pub(super) service: String,
    /// Before and after the change.
    pub(super) names: [Vec<String>; 2],
    /// The same, joined by commas.
    joined: [String; 2],
    /// One of their proxies.
    pub(super) proxy: String,
}

impl NamedClient {
    pub(super) fn is_renamed(&self) -> bool {
        self.names[0] != self.names[1]
    }

    fn results(&self, test: &Test) -> [Holds; 2] {
        [0, 1].map(|side| match test.input {
            Input::Names => test.holds_for(&self.joined[side]),
            _ => any(self.names[side].iter().map(|name| test.holds_for(name))),
        })
    }
}

/// All clients of a mesh, divided by some tests.
struct ClientPartition {
    class_of: Vec<usize>,
    /// The positions of the clients of each class.
    members: Vec<Vec<usize>>,
}

/// The clients of a mesh, divided so that some guards decide alike about those of a class. Building
/// it costs only as much as the clients that the guards name.
pub(super) struct ClientClasses {
    /// By the tests that name no client.
    unnamed: Rc<ClientPartition>,
    /// The positions of the clients that the other tests take out of those classes.
    named: HashSet<usize>,
    named_classes: Vec<Vec<usize>>,
}

impl ClientClasses {
    /// The positions of the clients of each class.
    pub(super) fn iter(&self) -> impl Iterator<Item = impl Iterator<Item = usize>> {
        let named = self.named_classes.iter().map(|class| (class, true));
        let unnamed = self.unnamed.members.iter().map(|class| (class, false));
        named.chain(unnamed).map(move |(class, is_named)| {
            let members = class.iter().copied();
            members.filter(move |at| is_named || !self.named.contains(at))
        })
    }
}

pub(super) struct MeshClients {
    pub(super) all: Vec<NamedClient>,
    /// Some client gets a certificate with other names.
    pub(super) are_renamed: bool,
    /// Each client is found by the items of its joined names.
    index: NameIndex,
    /// Many guards have the same tests without an item, such as a prefix for the whole mesh.
    partitions: RefCell<HashMap<BTreeSet<Test>, Rc<ClientPartition>>>,
}

impl MeshClients {
    /// With `keeps_names`, no Dataplane and no name in a certificate changes.
    pub(super) fn of(zones: &[[Zone; 2]], mesh: &str, keeps_names: bool) -> MeshClients {
        let mut proxies = BTreeMap::new();
        for [before, after] in zones {
            let is_named_by_tags = keeps_names && !after.world.has_any(Kind::MeshIdentity, mesh);
            let mut dataplanes = Vec::from_iter(after.world.list_in(Kind::Dataplane, mesh));
            if is_named_by_tags {
                dataplanes.dedup_by(|a, b| are_instances_of_one_client(a, b));
            }

            for proxy in dataplanes {
                ikada_policy::deadline::check();
                let former_names = if keeps_names {
                    None
                } else if let Some(stored) = before.world.get(&proxy.key) {
                    Some(before.identities(stored))
                } else {
                    continue;
                };

                let names = after.identities(proxy);
                let former_names = former_names.filter(|former| *former != names);
                proxies
                    .entry((service_name(proxy), names, former_names))
                    .or_insert(proxy.name());
            }
        }

        let all: Vec<_> = proxies
            .into_iter()
            .map(|((service, names, former_names), proxy)| {
                let names = [former_names.unwrap_or_else(|| names.clone()), names];
                NamedClient {
                    service,
                    joined: names.each_ref().map(|names| names.join(",")),
                    names,
                    proxy: proxy.to_owned(),
                }
            })
            .collect();
        let items = all.iter().map(|client| {
            let mut items = Vec::from_iter(client.joined.iter().flat_map(|it| it.split(',')));
            items.sort_unstable();
            items.dedup();
            Some(items)
        });

        MeshClients {
            index: NameIndex::new(items),
            are_renamed: all.iter().any(NamedClient::is_renamed),
            all,
            partitions: RefCell::default(),
        }
    }

    /// Whether the certificate of some client has this name, before or after the change.
    pub(super) fn has_name(&self, name: &str) -> bool {
        let item = name.split(',').next().unwrap_or_default();
        let mut names = self
            .index
            .with_item(item)
            .flat_map(|at| &self.all[at].names);
        names.any(|names| names.iter().any(|it| it == name))
    }

    /// It is `None` if the time runs out.
    pub(super) fn classes(&self, guards: [&Guard; 2], deadline: Instant) -> Option<ClientClasses> {
        let (with_item, without): (BTreeSet<Test>, _) = tests_of_names(guards)
            .into_iter()
            .partition(|test| test.required_item().is_some());
        let unnamed = self.partition(without, deadline)?;

        let mut matches = BTreeMap::<usize, Vec<(usize, [Holds; 2])>>::new();
        for (number, test) in with_item.iter().enumerate() {
            let candidates = test.required_item().map(|item| self.index.with_item(item));
            for at in candidates.into_iter().flatten() {
                let results = self.all[at].results(test);
                if results != [Some(false); 2] {
                    matches.entry(at).or_default().push((number, results));
                }
            }
            has_time(deadline)?;
        }

        let named = Vec::from_iter(matches.keys().copied());
        Some(ClientClasses {
            named: named.iter().copied().collect(),
            named_classes: split(named, |at| (unnamed.class_of[at], &matches[&at])),
            unnamed,
        })
    }

    /// Divides the clients by these tests, and by the worlds in which they have a certificate.
    fn partition(&self, tests: BTreeSet<Test>, deadline: Instant) -> Option<Rc<ClientPartition>> {
        let mut known = self.partitions.borrow_mut();
        if let Some(partition) = known.get(&tests) {
            return Some(Rc::clone(partition));
        }

        let mut members = split(Vec::from_iter(0..self.all.len()), |at| {
            self.all[at].names.each_ref().map(Vec::is_empty)
        });
        for test in &tests {
            has_time(deadline)?;
            let divide = |class: Vec<usize>| split(class, |at| self.all[at].results(test));
            members = members.into_iter().flat_map(divide).collect();
        }

        let mut class_of = vec![0; self.all.len()];
        for (class, positions) in members.iter().enumerate() {
            positions.iter().for_each(|at| class_of[*at] = class);
        }

        if known.len() * self.all.len() > MAX_CACHED_CLIENTS {
            known.clear();
        }
        let partition = Rc::new(ClientPartition { class_of, members });
        known.insert(tests, Rc::clone(&partition));
        Some(partition)
    }
}

/// Whether two proxies have the same service and get the same names from the mesh's CA.
fn are_instances_of_one_client(a: &Resource, b: &Resource) -> bool {
    let Some((one, other)) = a.view::<Dataplane>().zip(b.view::<Dataplane>()) else {
        return false;
    };
    let [own, others] = [one, other].map(|dataplane| {
        let inbounds = dataplane.networking.inbound.iter().map(|it| &it.tags);
        inbounds.chain(dataplane.networking.gateway.iter().map(|it| &it.tags))
    });

    // A proxy without a service or a workload is known by its own name.
    let has_service = own.clone().any(|tags| tags.contains_key(TAG_SERVICE));
    let has_same_workload = || {
        let workload = a.label(WORKLOAD);
        workload.is_some_and(|it| !it.is_empty()) && workload == b.label(WORKLOAD)
    };
    own.eq(others) && (has_service || has_same_workload())
}

fn has_time(deadline: Instant) -> Option<()> {
    ikada_policy::deadline::check();
    (Instant::now() < deadline).then_some(())
}

fn tests_of_names(guards: [&Guard; 2]) -> HashSet<Test> {
    let mut all = HashSet::new();
    for access in guards
        .iter()
        .flat_map(|it| it.with_certificate.iter().chain(&it.without))
    {
        access.allows.visit(&mut |tests| {
            if let [test] = tests
                && test.is_about_names()
            {
                all.insert(Test::clone(test));
            }
        });
    }
    all
}
