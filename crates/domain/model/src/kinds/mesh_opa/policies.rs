//! Combines the OPA policies of one proxy, so that no writer can read or weaken those of another.
//!
//! Policies with the same [`Scope`] and the same Secrets merge into one set. Each set is a program
//! of its own, and each program must allow a request.

use super::{AuthConfig, Conf, DEFAULT_TIMEOUT, Document, Item, MAX_MODULES, Scope, groups};
use crate::{Kind, Resource, kinds::opa_policy::OpaPolicy};
use std::collections::BTreeSet;

/// Policies whose modules merge.
pub(super) struct Set {
    pub(super) names: Vec<String>,
    /// An OPAPolicy has none.
    scope: Option<Scope>,
    /// The Secrets that have its modules.
    pub(super) secrets: BTreeSet<String>,
    pub(super) conf: Conf,
    pub(super) enforces: bool,
}

impl Set {
    fn new(policy: &Resource, conf: Conf) -> Set {
        let secrets = conf.items().iter().filter_map(|item| item.rego.secret());
        Set {
            names: vec![format!("{} {:?}", policy.kind(), policy.name())],
            scope: (policy.kind() == Kind::MeshOPA).then(|| Scope::of(policy)),
            secrets: secrets.map(str::to_owned).collect(),
            enforces: conf.enforces(),
            conf,
        }
    }

    fn merge(&mut self, stronger: Set) {
        self.names.extend(stronger.names);
        self.enforces |= stronger.enforces;
        let conf = &mut self.conf;
        conf.agent_config = stronger.conf.agent_config.or(conf.agent_config.take());
        conf.append_policies
            .get_or_insert_default()
            .extend(stronger.conf.append_policies.unwrap_or_default());
    }

    pub(super) fn kind(&self) -> Kind {
        match self.scope {
            Some(_) => Kind::MeshOPA,
            None => Kind::OPAPolicy,
        }
    }

    /// Whether `other` may use the modules of this set.
    pub(super) fn encloses(&self, other: &Set) -> bool {
        let scopes = self.scope.as_ref().zip(other.scope.as_ref());
        scopes.is_some_and(|(wide, narrow)| wide.encloses(narrow))
    }
}

/// The OPA policies of one proxy.
pub struct Policies {
    sets: Vec<Set>,
    /// An enforced policy has found no room among the sets.
    is_overfull: bool,
    auth_config: AuthConfig,
}

/// Whether an enforced MeshOPA switches off the OPAPolicy of its proxies. A team's policy must not
/// do that to one for the whole mesh.
pub fn replaces(policy: &Resource, legacy: &Resource) -> bool {
    let is_for_all = legacy.view::<OpaPolicy>().is_some_and(|spec| {
        spec.selectors
            .iter()
            .any(|selector| selector.tags.values().all(|value| value == "*"))
    });
    let scope = Scope::of(policy);
    scope.is_mesh_wide() || !(is_for_all || scope.is_of_tenant())
}

impl Policies {
    /// `policies` are the MeshOPAs with their confs, from the weakest to the strongest. `legacy` is
    /// the OPAPolicy that matches best.
    pub fn new(policies: Vec<(&Resource, Conf)>, mut legacy: Option<&Resource>) -> Policies {
        let has_modules = policies.iter().any(|(_, conf)| !conf.items().is_empty());
        let mut singles = Vec::new();
        let mut auth_configs = Vec::new();
        for (policy, mut conf) in policies {
            auth_configs.extend(
                conf.auth_config
                    .take()
                    .map(|auth| (Scope::of(policy), auth)),
            );
            let mut set = Set::new(policy, conf);
            // A policy without modules denies everything only if no other policy has one.
            set.enforces &= !has_modules || !set.conf.items().is_empty();
            legacy = legacy.filter(|legacy| !(set.enforces && replaces(policy, legacy)));
            singles.push(set);
        }
        // A trial does not change how an OPAPolicy is asked.
        if legacy.is_some() && singles.iter().all(|set| !set.enforces) {
            auth_configs.clear();
        }
        // Earlier sets get room first, and their edits of a request hold.
        singles.sort_by_key(|set| set.scope.as_ref().is_some_and(Scope::is_of_tenant));
        let mut sets = Vec::from_iter(legacy.map(|legacy| {
            // One that cannot be read has no modules, and so denies everything.
            let conf = legacy.view::<OpaPolicy>().map(|spec| spec.conf.successor());
            Set::new(legacy, conf.unwrap_or_default())
        }));
        let mut is_overfull = false;
        for set in singles {
            let is_alike = |known: &Set| known.scope == set.scope && known.secrets == set.secrets;
            match sets.iter().position(is_alike) {
                Some(at) => sets[at].merge(set),
                None if sets.len() < MAX_MODULES => sets.push(set),
                None => is_overfull |= set.enforces,
            }
        }
        let mut auth_config = common_auth_config(&sets, &auth_configs);
        if is_overfull {
            auth_config.on_agent_failure = None;
        }
        Policies {
            sets,
            is_overfull,
            auth_config,
        }
    }

    /// Whether they can deny a request.
    pub fn enforces(&self) -> bool {
        self.is_overfull || self.sets.iter().any(|set| set.enforces)
    }

    /// Whether a module is asked about requests, at least in shadow mode.
    pub fn has_effect(&self) -> bool {
        let mut items = self.sets.iter().flat_map(|set| set.conf.items());
        self.enforces() || items.any(Item::decides)
    }

    /// How Envoy asks for the decision of all of them.
    pub fn auth_config(&self) -> &AuthConfig {
        &self.auth_config
    }

    /// The names of the Secrets that they read.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.sets.iter().flat_map(|set| set.conf.secrets())
    }

    /// What the proxy is sent. `find` looks up a Secret of the mesh.
    pub fn document<'w>(&self, find: impl Fn(&str) -> Option<&'w Resource>) -> Document {
        let read = |set: &Set| Document::of(set.kind(), &set.conf, &find);
        match self.sets.as_slice() {
            [only] => read(only),
            sets => Document {
                only_observes: !self.enforces(),
                ..groups::combine(sets, sets.iter().map(read).collect(), self.is_overfull)
            },
        }
    }
}

/// Envoy has one filter for all sets. Its settings merge as those of any policy do, but each
/// enforced set gets at least what its own and the wider policies say.
fn common_auth_config(sets: &[Set], of_policies: &[(Scope, AuthConfig)]) -> AuthConfig {
    let of_legacy = sets.first().and_then(|set| set.conf.auth_config.as_ref());
    let all = of_policies.iter().map(|(_, auth)| auth);
    let mut common = merged(of_legacy.into_iter().chain(all));
    for set in sets.iter().rev().filter(|set| set.enforces) {
        let needed = match &set.scope {
            Some(scope) => {
                let wider = of_policies.iter().filter(|(wide, _)| wide.encloses(scope));
                merged(wider.map(|(_, auth)| auth))
            }
            None => merged(of_legacy),
        };
        tighten(&mut common, needed);
    }
    common
}

fn merged<'a>(weakest_first: impl IntoIterator<Item = &'a AuthConfig>) -> AuthConfig {
    let mut all = AuthConfig::default();
    for auth in weakest_first {
        all.status_on_error = auth.status_on_error.or(all.status_on_error);
        all.on_agent_failure = auth.on_agent_failure.clone().or(all.on_agent_failure);
        all.timeout = auth.timeout.or(all.timeout);
        if let Some(stronger) = &auth.request_body {
            let body = all.request_body.get_or_insert_default();
            body.max_size = stronger.max_size.or(body.max_size);
            body.send_raw_body = stronger.send_raw_body.or(body.send_raw_body);
        }
    }
    all
}

fn tighten(common: &mut AuthConfig, needed: AuthConfig) {
    let timeout = |auth: &AuthConfig| auth.timeout.unwrap_or(DEFAULT_TIMEOUT);
    if !needed.fails_open() {
        common.on_agent_failure = None;
    } else if timeout(common) < timeout(&needed) {
        // A timeout of a nanosecond would let every request pass.
        common.timeout = needed.timeout;
    }
    if let Some(needed) = needed.request_body.filter(|body| body.max_size > Some(0)) {
        let body = common.request_body.get_or_insert_default();
        body.max_size = body.max_size.max(needed.max_size);
        body.send_raw_body = needed.send_raw_body;
    }
}
