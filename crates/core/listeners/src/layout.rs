//! The chains and routes that Envoy has for one listener, and how a change alters them.

mod following;

pub use following::with_permissions_of;

use crate::{
    DrainReason, GAUGE_PREFIX, ROUTES_PREFIX, Support,
    access::Budget,
    chain::{Chain, Names, SourceRanges},
    listener::{Listener, Role},
    manager::{self, Manager},
    plain_text, selection,
};
use bytes::Bytes;
use ikada_envoy::{encode::version, type_urls};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

/// The most retired versions of one chain, and their most bytes. Beyond that the oldest drains.
const MAX_RETIRED: usize = 128;
const MAX_RETIRED_BYTES: usize = 16 << 20;

/// Numbers that one Envoy never gets twice, so that a draining chain gets no later routes.
pub struct Ids(u64);

impl Ids {
    pub fn starting_at(first: u64) -> Ids {
        Ids(first)
    }

    pub fn take(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(1);
        self.0
    }
}

/// An encoded resource that a listener refers to: a `RouteConfiguration`, or the configuration of a
/// TCP inbound's filter.
#[derive(Debug, PartialEq)]
pub struct Routes {
    pub type_url: &'static str,
    pub name: String,
    pub version: String,
    pub body: Bytes,
}

impl Routes {
    pub(crate) fn new(type_url: &'static str, name: String, body: Bytes) -> Routes {
        Routes {
            type_url,
            name,
            version: format!("{:x}", version(&body)),
            body,
        }
    }
}

/// A chain that is kept only for its open connections.
pub struct RetiredChain {
    /// It is another one each time that a chain is retired.
    pub retirement: u64,
    /// The name of Envoy's gauge of those connections.
    pub gauge: String,
}

/// One program passes it to the next across a reload, so fields may only be added.
#[derive(Clone, PartialEq, Message)]
pub struct Layout {
    /// The listener as the control plane has sent it.
    #[prost(bytes = "bytes", tag = "1")]
    source: Bytes,
    /// There are none if Envoy has the source itself.
    #[prost(message, repeated, tag = "2")]
    histories: Vec<History>,
    /// The `filter_chain_matcher` that avoids the retired chains, if there are any.
    #[prost(bytes = "bytes", optional, tag = "3")]
    matcher: Option<Bytes>,
    /// See [`Chain::render_trial`].
    #[prost(bytes = "bytes", repeated, tag = "4")]
    trials: Vec<Bytes>,
    #[prost(message, required, tag = "5")]
    support: Support,
    /// The retired chains that have no successor. See [`Chain::outlives_removal`].
    #[prost(message, repeated, tag = "6")]
    removed: Vec<Version>,
    /// The port of an inbound with mTLS that reports all callers in [`plain_text`].
    #[prost(uint32, optional, tag = "7")]
    reporting_port: Option<u32>,
}

/// The versions of one chain. A retired one serves no call that the current one denies, unless
/// `ikada-dp` is about to close it.
#[derive(Clone, PartialEq, Message)]
struct History {
    #[prost(message, required, tag = "1")]
    current: Version,
    /// The oldest comes first.
    #[prost(message, repeated, tag = "2")]
    retired: Vec<Version>,
}

#[derive(Clone, PartialEq, Message)]
struct Version {
    /// These three are its [`Names`].
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    routes_name: String,
    #[prost(string, tag = "3")]
    gauge: String,
    /// The chain as the control plane last sent it while this version was current.
    #[prost(bytes = "bytes", tag = "4")]
    source: Bytes,
    /// The chain as Envoy has it. It never changes.
    #[prost(bytes = "bytes", tag = "5")]
    rendered: Bytes,
    /// The remaining fields count only while it is retired.
    #[prost(uint64, tag = "6")]
    retirement: u64,
    #[prost(bool, tag = "7")]
    ends_keep_alive: bool,
    /// The source of the last earlier successor that it has followed, or else its own.
    #[prost(bytes = "bytes", tag = "8")]
    followed: Bytes,
}

impl History {
    fn versions(&self) -> impl Iterator<Item = &Version> {
        [&self.current].into_iter().chain(&self.retired)
    }

    /// `chain` is the current version, and has this `manager`.
    fn http_routes(
        &self,
        chain: &Chain,
        manager: &Manager,
        newest: Option<&Chain>,
        parse: impl Fn(&Bytes) -> Option<Chain>,
    ) -> Vec<Routes> {
        let routes = |own: &Chain, version: &Version, mut configs| {
            if let Some(newest) = newest {
                own.follow(newest, &mut configs);
            }
            let body = manager.render_routes(&version.routes_name, configs);
            Routes::new(type_urls::ROUTE, version.routes_name.clone(), body)
        };
        let retired = self.retired.iter().filter_map(|retired| {
            let own = parse(&retired.source)?;
            let mut configs = own.configs_like(chain).or_else(|| {
                let followed = parse(&retired.followed)?;
                let mut configs = own.configs_like(&followed)?;
                own.restrict(&followed, chain, &mut configs);
                Some(configs)
            })?;
            manager.replace_faults_in(&mut configs);
            if retired.ends_keep_alive {
                manager::end_keep_alive(&mut configs);
            }
            Some(routes(&own, retired, configs))
        });
        let current = routes(chain, &self.current, manager.configs());
        [current].into_iter().chain(retired).collect()
    }

    /// A retired TCP chain follows too. It gets new connections until its successor is warm, and
    /// when it becomes current again.
    fn tcp_configs(
        &self,
        chain: &Chain,
        newest: Option<&Chain>,
        parse: impl Fn(&Bytes) -> Option<Chain>,
    ) -> Vec<Routes> {
        let newest = newest.unwrap_or(chain);
        let mut all = chain.tcp_configs(&self.current.routes_name, newest);
        for retired in &self.retired {
            if let Some(own) = parse(&retired.source) {
                all.extend(own.tcp_configs(&retired.routes_name, newest));
            }
        }
        all
    }
}

impl Version {
    fn names(&self, listener: &str) -> Names {
        Names {
            listener: listener.to_owned(),
            chain: self.name.clone(),
            routes: self.routes_name.clone(),
            gauge: self.gauge.clone(),
        }
    }

    /// See [`Chain::misses_denied`].
    fn misses_denied(&self, denied: &SourceRanges, support: &Support) -> bool {
        let chain = Chain::parse(&self.source, Role::Inbound, support);
        chain.is_none_or(|it| it.misses_denied(denied))
    }
}

/// The state of one change of a listener.
struct Update<'a> {
    ids: &'a mut Ids,
    listener: &'a str,
    role: Role,
    support: &'a Support,
    budget: Budget,
    /// Envoy keeps a statistic for as long as the listener, so the names of gauges are reused.
    free_gauges: &'a mut dyn Iterator<Item = String>,
    trials: Vec<Bytes>,
    drains: BTreeSet<DrainReason>,
}

impl Update<'_> {
    /// Returns the versions whose connections may stay open.
    fn survivors(&mut self, history: &History, old: &Chain, new: &Chain) -> Vec<Version> {
        if !old.takes_connections() {
            return Vec::new();
        }
        let mut versions = history.retired.clone();
        let Some(reason) = old.drain_reason(new, &mut self.budget) else {
            // A slice would keep the whole previous listener in memory.
            let source = Bytes::copy_from_slice(&old.encoded);
            for version in versions.iter_mut().filter(|_| old.manager.is_some()) {
                let retired = Chain::parse(&version.source, self.role, self.support);
                if retired.is_some_and(|retired| retired.configs_like(old).is_some()) {
                    version.followed = source.clone();
                }
            }
            versions.push(Version {
                followed: source.clone(),
                source,
                retirement: self.ids.take(),
                ends_keep_alive: false,
                ..history.current.clone()
            });
            return versions;
        };
        self.drains.insert(reason);
        // A retired HTTP chain may have had the permissions of its successors. A TCP chain has only
        // had its own.
        versions.retain(|version| {
            old.manager.is_none()
                && Chain::parse(&version.source, self.role, self.support)
                    .is_some_and(|retired| retired.drain_reason(new, &mut self.budget).is_none())
        });
        versions
    }

    fn new_version(&mut self, chain: &Chain) -> Version {
        let id = self.ids.take();
        let suffix = match chain.reports_plain_calls() {
            true => plain_text::CHAIN_SUFFIX,
            false => "",
        };
        let mut version = Version {
            name: format!("{}#{id:x}{suffix}", chain.name()),
            routes_name: format!("{ROUTES_PREFIX}_{id:x}"),
            gauge: self.free_gauges.next().unwrap_or_default(),
            ..Version::default()
        };
        let names = version.names(self.listener);
        version.rendered = chain.render(&names);
        self.trials.extend(chain.render_trial(&names));
        version
    }

    fn history(&mut self, previous: Option<(&History, Chain)>, chain: &Chain) -> History {
        let mut history = match previous {
            Some((history, old)) if old.encoded == chain.encoded => history.clone(),
            Some((history, old)) => {
                let survivors = self.survivors(history, &old, chain);
                self.succeed(survivors, chain)
            }
            None => self.succeed(Vec::new(), chain),
        };
        history.current.followed = Bytes::new();
        history.current.source = chain.encoded.clone();
        history
    }

    /// Drains the `removed` chains on which `ikada-dp` could not close a denied connection.
    fn drain_denied(&mut self, removed: &mut Vec<Version>, denied: &SourceRanges) {
        let count = removed.len();
        removed.retain(|version| !version.misses_denied(denied, self.support));
        if removed.len() < count {
            self.drains.insert(DrainReason::Denial);
        }
    }

    /// Makes one of the `versions` current if it fits the chain, and retires the others.
    fn succeed(&mut self, mut versions: Vec<Version>, chain: &Chain) -> History {
        let fits = |it: &Version| chain.render(&it.names(self.listener)) == it.rendered;
        let current = match versions.iter().rposition(fits) {
            Some(at) => versions.remove(at),
            None => self.new_version(chain),
        };
        let size = |version: &Version| version.source.len().max(chain.encoded.len());
        while versions.len() > MAX_RETIRED
            || versions.iter().map(size).sum::<usize>() > MAX_RETIRED_BYTES
        {
            versions.remove(0);
            self.drains.insert(DrainReason::TooManyRetired);
        }
        History {
            current,
            retired: versions,
        }
    }
}

/// The current chains of a layout with their histories, by their keys.
type PreviousChains<'a> = BTreeMap<Vec<u8>, (&'a History, Chain)>;

/// Takes the predecessor of each chain out of the `previous` ones. The same key counts first.
fn take_predecessors<'a>(
    previous: &mut PreviousChains<'a>,
    chains: &[Chain],
) -> Vec<Option<(&'a History, Chain)>> {
    let mut all = Vec::from_iter(chains.iter().map(|chain| previous.remove(&chain.key())));

    for (predecessor, chain) in all.iter_mut().zip(chains) {
        if predecessor.is_none() && chain.is_for_plain_text() {
            let mut similar = previous.extract_if(.., |_, (_, old)| old.is_succeeded_by(chain));
            *predecessor = similar.next().map(|(_, found)| found);
        }
    }
    all
}

impl Layout {
    /// The layout of a listener that Envoy gets as it is.
    pub fn unchanged(source: Bytes) -> Layout {
        Layout {
            source,
            ..Layout::default()
        }
    }

    /// The layout of a listener that Envoy does not have yet.
    pub fn first(source: &Bytes, support: &Support, ids: &mut Ids) -> Layout {
        Layout {
            trials: Vec::new(),
            ..Layout::default().update(source, support, ids).0
        }
    }

    /// The layout after a change, and why that change drains connections. The `support` counts only
    /// if no chain of this layout can stay.
    pub fn update(
        &self,
        source: &Bytes,
        support: &Support,
        ids: &mut Ids,
    ) -> (Layout, Option<DrainReason>) {
        if self.source == *source {
            return (self.clone(), None);
        }
        let unchanged = Layout::unchanged(source.clone());
        let old = Listener::parse(&self.source).unwrap_or_default();
        let Some(new) = Listener::parse(source) else {
            return (unchanged, Some(DrainReason::Filters));
        };
        let has_same_settings = old.settings() == new.settings();
        let kept = if has_same_settings { self } else { &unchanged };
        let has_chains = !kept.histories.is_empty();
        let support = if has_chains { &kept.support } else { support };
        let (layout, reason) = match kept.rewrite(source, &new, support, ids) {
            Some((layout, _)) if self.histories.is_empty() => (layout, Some(DrainReason::Filters)),
            Some(rewritten) => rewritten,
            None => {
                let drains = !self.histories.is_empty() || old.loses_chain(&new);
                (unchanged, drains.then_some(DrainReason::Filters))
            }
        };
        let of_settings = (!has_same_settings).then_some(DrainReason::ListenerSettings);
        // The access log is one of the listener's settings too.
        let of_log = (layout.reporting_port != self.reporting_port).then_some(DrainReason::Filters);
        let reason = of_settings.or(reason).or(of_log);
        (layout, reason.filter(|_| new.serves_applications()))
    }

    fn rewrite(
        &self,
        source: &Bytes,
        listener: &Listener,
        support: &Support,
        ids: &mut Ids,
    ) -> Option<(Layout, Option<DrainReason>)> {
        let role = listener.role()?;
        let chains = listener
            .chains()
            .map(|chain| Chain::parse(chain, role, support));
        let chains: Vec<Chain> = chains.collect::<Option<_>>()?;
        let mut previous = BTreeMap::new();
        for history in &self.histories {
            let chain = Chain::parse(&history.current.source, role, support)?;
            previous.insert(chain.key(), (history, chain));
        }
        let taken: BTreeSet<&String> = self.versions().map(|version| &version.gauge).collect();
        let hash = version(listener.name().as_bytes());
        let gauges = (0..u64::MAX).map(|number| format!("{GAUGE_PREFIX}_{hash:x}_{number}"));
        let mut update = Update {
            ids,
            listener: listener.name(),
            role,
            support,
            budget: Budget::default(),
            free_gauges: &mut gauges.filter(|gauge| !taken.contains(gauge)),
            trials: Vec::new(),
            drains: BTreeSet::new(),
        };
        let mut histories: Vec<History> = take_predecessors(&mut previous, &chains)
            .into_iter()
            .zip(&chains)
            .map(|(predecessor, chain)| update.history(predecessor, chain))
            .collect();

        let mut removed = self.removed.clone();
        for (history, gone) in previous.values() {
            if gone.outlives_removal() {
                removed.extend(history.versions().map(|version| Version {
                    retirement: update.ids.take(),
                    ..version.clone()
                }));
            } else if gone.takes_connections() {
                update.drains.insert(DrainReason::DestinationRemoved);
            }
        }
        update.drain_denied(&mut removed, &SourceRanges::denied_by(&chains));
        if removed.len() > MAX_RETIRED {
            removed.drain(..removed.len() - MAX_RETIRED);
            update.drains.insert(DrainReason::TooManyRetired);
        }

        let mut matcher = None;
        if !removed.is_empty() || histories.iter().any(|history| !history.retired.is_empty()) {
            let names = histories.iter().map(|history| &*history.current.name);
            matcher = selection::matcher(chains.iter().zip(names));
            if matcher.is_none() {
                histories.iter_mut().for_each(|one| one.retired.clear());
                removed.clear();
                update.drains.insert(DrainReason::Filters);
            }
        }

        let is_observed = role == Role::Inbound
            && !support.plain_text_reports.is_empty()
            && chains.iter().any(Chain::requires_client_certificate)
            && chains.iter().all(Chain::is_observed);
        let layout = Layout {
            reporting_port: listener.port().filter(|_| is_observed),
            source: source.clone(),
            histories,
            matcher,
            trials: update.trials,
            support: support.clone(),
            removed,
        };
        Some((layout, update.drains.pop_first()))
    }

    fn versions(&self) -> impl Iterator<Item = &Version> {
        let versions = self.histories.iter().flat_map(History::versions);
        versions.chain(&self.removed)
    }

    pub fn source(&self) -> &Bytes {
        &self.source
    }

    /// The encoded listener for Envoy.
    pub fn listener(&self) -> Bytes {
        let source = Listener::parse(&self.source).filter(|_| !self.histories.is_empty());
        let Some(source) = source else {
            return self.source.clone();
        };
        let chains = self.versions().map(|version| &version.rendered);
        let file = &self.support.plain_text_reports;
        let log = self.reporting_port.map(|_| plain_text::attempt_log(file));
        source.with_chains(chains.chain(&self.trials), self.matcher.as_ref(), log)
    }

    /// The port whose callers in plain text Envoy reports, if it does.
    pub fn observed_port(&self) -> Option<u16> {
        self.reporting_port?.try_into().ok()
    }

    /// The names of the chains that keep the connections of a join, unless their address is denied.
    pub fn removed_chains(&self) -> impl Iterator<Item = &str> {
        self.removed.iter().map(|version| &*version.name)
    }

    /// The routes for Envoy. A retired chain gets those of its successor, because the clusters of
    /// its own may go.
    pub fn routes(&self) -> Vec<Routes> {
        self.routes_with(|_| None)
    }

    /// `newest` returns the chain whose permissions a current one is to follow, if there is one.
    fn routes_with<'a>(&self, newest: impl Fn(&Chain) -> Option<&'a Chain>) -> Vec<Routes> {
        let role = Listener::parse(&self.source).and_then(|listener| listener.role());
        let parse = |source: &Bytes| Chain::parse(source, role?, &self.support);
        let mut all = Vec::new();
        for history in &self.histories {
            let Some(chain) = parse(&history.current.source) else {
                continue;
            };
            match &chain.manager {
                Some(manager) => {
                    all.extend(history.http_routes(&chain, manager, newest(&chain), parse));
                }
                None => all.extend(history.tcp_configs(&chain, newest(&chain), parse)),
            }
        }
        all
    }

    pub fn retired(&self) -> impl Iterator<Item = RetiredChain> {
        let retired = self.histories.iter().flat_map(|history| &history.retired);
        retired.chain(&self.removed).map(|version| RetiredChain {
            retirement: version.retirement,
            gauge: format!("connection_limit.{}.active_connections", version.gauge),
        })
    }

    /// Whether [`Layout::sweep`] may remove anything.
    pub fn has_leftovers(&self) -> bool {
        self.matcher.is_some() || !self.trials.is_empty()
    }

    /// Makes the HTTP clients of the chosen retirements reconnect after their next request, so that
    /// they get the current settings. Each chain costs Envoy 90 KB for each of its threads.
    pub fn end_keep_alive(&mut self, mut is_chosen: impl FnMut(u64) -> bool) {
        for version in self.histories.iter_mut().flat_map(|one| &mut one.retired) {
            version.ends_keep_alive = version.ends_keep_alive || is_chosen(version.retirement);
        }
    }

    /// Removes the trials, and the chains of the retirements that have no connections.
    pub fn sweep(&mut self, is_unused: impl Fn(u64) -> bool) {
        self.trials.clear();
        for history in &mut self.histories {
            history.retired.retain(|one| !is_unused(one.retirement));
        }
        self.removed.retain(|one| !is_unused(one.retirement));
        if self.retired().next().is_none() {
            self.matcher = None;
        }
    }
}
