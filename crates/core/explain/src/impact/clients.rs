//! The clients of a mesh, and which of them a guard can tell apart.

use super::{
    formula::{Input, Test},
    guards::Guard,
};
use crate::{
    matchers::{Holds, any},
    zone::{Zone, service_name},
};
use ikada_model::Kind;
use std::{
    cell::RefCell,
    collections::{BTreeMap, HashMap, HashSet},
    time::Instant,
};

/// The most results of tests that are cached.
const MAX_CACHED_MATCHES: usize = 1 << 20;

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

/// The position of a client for which a test may hold, with its results in both worlds.
type ClientMatch = (usize, [Holds; 2]);

#[derive(Default)]
struct MatchCache {
    by_test: HashMap<Test, Vec<ClientMatch>>,
    size: usize,
}

pub(super) struct MeshClients {
    pub(super) all: Vec<NamedClient>,
    /// The names in all their certificates.
    pub(super) names: HashSet<String>,
    /// Some client gets a certificate with other names.
    pub(super) are_renamed: bool,
    /// The positions of the clients by each item of their joined names.
    by_item: HashMap<String, Vec<usize>>,
    /// For each client, a number below 4 for the worlds in which it has a certificate.
    certificate_classes: Vec<usize>,
    matches: RefCell<MatchCache>,
}

impl MeshClients {
    pub(super) fn of(zones: &[[Zone; 2]], mesh: &str) -> MeshClients {
        let mut proxies = BTreeMap::new();
        for [before, after] in zones {
            for proxy in after.world.list_in(Kind::Dataplane, mesh) {
                if let Some(stored) = before.world.get(&proxy.key) {
                    let names = [before.identities(stored), after.identities(proxy)];
                    proxies
                        .entry((service_name(proxy), names))
                        .or_insert(proxy.name());
                }
            }
        }

        let all: Vec<_> = proxies
            .into_iter()
            .map(|((service, names), proxy)| NamedClient {
                service,
                joined: names.each_ref().map(|names| names.join(",")),
                names,
                proxy: proxy.to_owned(),
            })
            .collect();
        let mut by_item = HashMap::<String, Vec<usize>>::new();
        for (at, client) in all.iter().enumerate() {
            let items: HashSet<&str> = client.joined.iter().flat_map(|it| it.split(',')).collect();
            for item in items {
                by_item.entry(item.to_owned()).or_default().push(at);
            }
        }

        MeshClients {
            by_item,
            certificate_classes: all
                .iter()
                .map(|it| {
                    usize::from(it.names[0].is_empty()) + 2 * usize::from(it.names[1].is_empty())
                })
                .collect(),
            names: all
                .iter()
                .flat_map(|it| it.names.iter().flatten())
                .cloned()
                .collect(),
            are_renamed: all.iter().any(NamedClient::is_renamed),
            all,
            matches: RefCell::default(),
        }
    }

    fn matches_of(&self, test: &Test) -> Vec<ClientMatch> {
        let candidates = match test.required_item() {
            Some(item) => self.by_item.get(item).cloned().unwrap_or_default(),
            None => (0..self.all.len()).collect(),
        };
        let results = candidates
            .into_iter()
            .map(|at| (at, self.all[at].results(test)));
        results.filter(|(_, it)| *it != [Some(false); 2]).collect()
    }

    /// A number for each client. The guards decide alike about clients with the same one. It is
    /// `None` if the time runs out.
    pub(super) fn classes(&self, guards: &[Guard; 2], deadline: Instant) -> Option<Vec<usize>> {
        let mut classes = self.certificate_classes.clone();
        let mut unused = 4;

        let MatchCache { by_test, size } = &mut *self.matches.borrow_mut();
        for test in tests_of_names(guards) {
            if Instant::now() >= deadline {
                return None;
            }
            if *size > MAX_CACHED_MATCHES {
                by_test.clear();
                *size = 0;
            }

            let matches = by_test.entry(test).or_insert_with_key(|test| {
                let found = self.matches_of(test);
                *size += 1 + found.len();
                found
            });

            let mut divided = HashMap::new();
            for (at, results) in matches {
                let next = unused + divided.len();
                classes[*at] = *divided.entry((classes[*at], *results)).or_insert(next);
            }
            unused += divided.len();
        }
        Some(classes)
    }
}

fn tests_of_names(guards: &[Guard; 2]) -> HashSet<Test> {
    let mut all = HashSet::new();
    for access in guards
        .iter()
        .flat_map(|it| it.with_certificate.iter().chain(&it.without))
    {
        access.allows.visit(&mut |tests| {
            if let [test] = tests
                && matches!(test.input, Input::Name | Input::Names)
            {
                all.insert(Test::clone(test));
            }
        });
    }
    all
}
