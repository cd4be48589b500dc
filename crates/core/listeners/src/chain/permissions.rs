//! How the RBAC filters of a chain change while the chain stays.

use super::{Chain, FILTERS, TRANSPORT_SOCKET};
use crate::{
    Routes, Support,
    access::{self, Budget, Guard, Permissions},
    fields::{Fields, put},
    filter::{self, Filter, Kind},
    listener::Role,
    manager::{self, FilterConfigs},
    reports, tcp,
};
use bytes::Bytes;
use ikada_envoy::encode::version;

/// What the rendered form of a chain can do. A chain without permissions can do nothing of it.
#[derive(Default)]
pub struct Abilities {
    /// It is an HTTP chain with slots for the permissions of a successor.
    pub has_successor_slots: bool,
    /// It is a TCP chain whose permissions travel by ECDS.
    pub has_tcp_slots: bool,
    pub decides_before_connecting: bool,
    /// The cluster of the application, if the chain closes connections while that has no listener.
    pub followed_cluster: Option<String>,
    /// The file to which it reports its streams.
    pub stream_reports: Option<String>,
}

impl Chain {
    pub(super) fn abilities_with(&self, support: &Support) -> Abilities {
        // The zone proxies of a Dataplane have a chain for each service.
        let is_sidecar_inbound = self.role == Role::Inbound && !self.matches_server_name();
        if !support.updates_permissions || !is_sidecar_inbound || !self.has_permissions() {
            return Abilities::default();
        }

        let tcp_proxy = self.tcp_proxy().filter(|it| {
            !it.has_any(&tcp::CONNECT_SETTINGS) && self.fields.has_any(&[TRANSPORT_SOCKET])
        });
        let has_tcp_slots = tcp_proxy.is_some();
        Abilities {
            has_successor_slots: self.manager.is_some(),
            has_tcp_slots,
            decides_before_connecting: has_tcp_slots && support.decides_before_connecting,
            followed_cluster: tcp_proxy
                .map(|it| it.text(tcp::CLUSTER).to_owned())
                .filter(|_| support.follows_closed_ports),
            stream_reports: Some(support.stream_reports.clone())
                .filter(|file| self.can_report() && !file.is_empty()),
        }
    }

    fn tcp_proxy(&self) -> Option<Fields> {
        let filter = self.filters.last().filter(|it| it.kind == Kind::TcpProxy)?;
        Fields::parse(&filter.config)
    }

    pub(super) fn can_report(&self) -> bool {
        match (&self.manager, self.tcp_proxy()) {
            (Some(manager), _) => manager.can_report(),
            (None, Some(proxy)) => reports::OF_TCP_PROXY.can_report(&proxy),
            (None, None) => false,
        }
    }

    fn rbac_filters(&self) -> impl Iterator<Item = &Filter> {
        self.all_filters().filter(|filter| filter.kind.is_rbac())
    }

    pub fn has_permissions(&self) -> bool {
        self.rbac_filters().next().is_some()
    }

    pub fn matches_server_name(&self) -> bool {
        let conditions = self.conditions.as_ref();
        conditions.is_some_and(|it| !it.server_names.is_empty())
    }

    /// Chains with the same value serve the same clients, also after a change of the mTLS mode.
    pub fn clients(&self) -> Vec<u8> {
        match self.matches_server_name() {
            true => self.key(),
            false => vec![self.fields.has_any(&[TRANSPORT_SOCKET]).into()],
        }
    }

    /// All chains of a listener for the same clients report their streams under this key.
    pub fn report_key(&self, listener: &str) -> String {
        let both = [listener.as_bytes(), &self.clients()].concat();
        format!("{:x}", version(&both))
    }

    pub fn permissions(&self) -> Permissions {
        let mut guards = self.guards();
        guards.retain(|guard| guard.kind.is_rbac());
        let is_logged_as_received = self.manager.as_ref().is_some_and(|it| it.keeps_requests);
        access::permissions(&guards, is_logged_as_received)
    }

    /// Whether `next` may deny a call that this chain would go on serving.
    pub fn misses_denial(&self, next: &Chain, budget: &mut Budget) -> bool {
        let mut old = self.guards();
        let mut new = next.guards();
        if old != new && self.can_enforce(next) {
            let is_other = |guard: &Guard<'_>| !guard.kind.is_rbac();
            old.retain(is_other);
            new.retain(is_other);
        }
        !access::denies_nobody(&old, &new, budget)
    }

    /// Whether the permissions of `next` reach new requests on this chain, and end its streams.
    fn can_enforce(&self, next: &Chain) -> bool {
        let reach_requests = match &self.manager {
            Some(_) => next.fits_successor_slots(),
            None => next.manager.is_none(),
        };
        self.abilities.stream_reports.is_some()
            && reach_requests
            && next.permissions().are_understood()
    }

    fn fits_successor_slots(&self) -> bool {
        self.rbac_filters().count() <= manager::SUCCESSOR_SLOTS
            && self
                .rbac_filters()
                .all(|it| manager::as_http_rbac(it).is_some())
    }

    /// Changes the `configs` of this HTTP chain so that it denies whom `newest` denies. If the
    /// permissions mean the same here, they replace its own.
    pub fn follow(&self, newest: &Chain, configs: &mut FilterConfigs) {
        let has_same_tls = self.fields.one(TRANSPORT_SOCKET) == newest.fields.one(TRANSPORT_SOCKET);
        match self.configs_like(newest).filter(|_| has_same_tls) {
            Some(theirs) => manager::replace_permissions(configs, theirs),
            None => self.restrict(self, newest, configs),
        }
    }

    /// Changes the `configs` of this HTTP chain, which have the permissions of `enforced`, so that
    /// a request needs that of the `successor` too. That never allows what one of them denies.
    pub fn restrict(&self, enforced: &Chain, successor: &Chain, configs: &mut FilterConfigs) {
        if !self.abilities.has_successor_slots {
            return;
        }
        manager::add_successor(configs, successor.rbac_filters());

        let managers = self.manager.as_ref().zip(successor.manager.as_ref());
        let denies_more = || {
            !access::denies_nobody(
                &enforced.guards(),
                &successor.guards(),
                &mut Budget::default(),
            )
        };
        if managers.is_some_and(|(own, newer)| !own.sees_paths_of(newer)) && denies_more() {
            manager::deny_paths_that_are_not_normal(configs);
        }
    }

    /// What the slots of this TCP chain get to enforce the permissions of `newest`.
    pub fn tcp_configs(&self, routes_name: &str, newest: &Chain) -> Vec<Routes> {
        if !self.abilities.has_tcp_slots {
            return Vec::new();
        }

        let slots = tcp::Slots { routes_name };
        let is_usable = newest.manager.is_none() && newest.has_permissions();
        let newest = if is_usable { newest } else { self };
        let decides = self.abilities.decides_before_connecting;
        let decision = decides.then(|| newest.permissions().connection_filter());

        // Spare slots repeat a filter. Filters without a slot are left to the decision.
        let count = self.rbac_filters().count();
        let fits = newest.rbac_filters().count() <= count || matches!(decision, Some(Some(_)));
        let filters = Vec::from_iter(if fits { newest } else { self }.rbac_filters());
        let filters = filters.iter().cycle().take(count).enumerate();
        let mut configs = Vec::from_iter(filters.map(|(at, filter)| slots.rbac(at, filter)));
        // Without a translation, the RBAC filter decides at the first byte.
        configs.extend(decision.map(|config| slots.decision(&config.unwrap_or_default())));
        configs
    }

    /// Encodes this chain in Kuma's form, with the RBAC filters of `newest` before its own.
    pub fn with_permissions_of(&self, newest: &Chain) -> Option<Bytes> {
        let mut chain = self.fields.without(&[FILTERS]);
        for filter in newest.filters.iter().filter(|it| it.kind.is_rbac()) {
            put(&mut chain, FILTERS, &filter.encoded);
        }
        for filter in &self.filters {
            match self.manager.as_ref().zip(newest.manager.as_ref()) {
                Some((manager, newer)) if filter.kind == Kind::Manager => {
                    let config = manager.with_permissions_of(newer);
                    put(&mut chain, FILTERS, filter::encode(&filter.name, &config));
                }
                _ => put(&mut chain, FILTERS, &filter.encoded),
            }
        }
        newest.has_permissions().then(|| chain.into())
    }
}
