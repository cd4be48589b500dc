//! Finds the denied calls that a write allows, although no written permission says so. An
//! address that may call in plain text counts even if one does, because it proves no identity.

use super::{
    chains::{caller, verdict},
    flaw::Obstacle,
    generation::{BATCH_SIZE, ConfigFailure},
    inspection::key_of,
    survey::Survey,
};
use crate::{
    permission::responsible,
    rbac,
    reader::{ChainView, ProxyConfig},
    zone::service_name,
};
use ikada_api_types::{batch::ResourceId, explain::Verdict, protection::OpenedCall};
use ikada_model::{Dataplane, Key, Resource, dataplane::Inbound};
use ikada_policy::{
    budget,
    plain_text::{AddressRules, PlainTextPolicies},
};
use ipnet::IpNet;
use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

/// The most calls that are listed for one mesh.
const MAX_CALLS: usize = 20;

/// An inbound in one world.
struct Side<'a, 'w> {
    survey: &'a Survey<'w>,
    server: &'a Resource,
    inbound: &'a Inbound,
    secured: Option<&'a ChainView>,
    accepts_plain_text: bool,
}

impl<'a, 'w> Side<'a, 'w> {
    fn all(survey: &'a Survey<'w>, server: &'a Resource, config: &'a ProxyConfig) -> Vec<Self> {
        let Some(dataplane) = server.view::<Dataplane>() else {
            return Vec::new();
        };
        let Ok(incoming) = survey
            .incoming(server, config)
            .inspect_err(|obstacle| survey.note(*obstacle))
        else {
            return Vec::new();
        };

        let side = |inbound: &'a Inbound| {
            let chains = incoming.chains(&key_of(dataplane, inbound));
            Side {
                survey,
                server,
                inbound,
                secured: chains.iter().copied().find(|chain| chain.has_mtls()),
                accepts_plain_text: chains
                    .iter()
                    .any(|chain| !chain.has_mtls() && !chain.is_for_admitted),
            }
        };
        dataplane.networking.inbound.iter().map(side).collect()
    }

    /// The names in a client's certificate, if it has one.
    fn names(&self, client: &Key) -> Option<Vec<String>> {
        let client = self.survey.world.get(client)?;
        let names = self.survey.certificate(client).names(client);
        (!names.is_empty()).then_some(names)
    }

    /// What its permissions say about addresses, and the ranges that may call in plain text.
    fn plain_text(&self) -> Option<(AddressRules, Vec<IpNet>)> {
        let site = self.survey.site(self.server);
        let port = u16::try_from(self.inbound.port).ok()?;
        let find = || {
            let policies = PlainTextPolicies::new(&site.zone.world, self.server, site.zone.name())?;
            let rules = policies.address_rules(port);
            let ranges = rules.accepted_ranges(policies.mode(port)?);
            Some((rules, ranges))
        };
        budget::run(self.survey.explainer.settings.budget, find).ok()?
    }

    /// The stored permission that decides about a client.
    fn responsible(&self, names: &[String]) -> Option<Key> {
        let site = self.survey.site(self.server);
        let decision = rbac::decide(self.secured?, caller(names));
        let find = || {
            responsible(
                &site.zone,
                self.server,
                Some(self.inbound),
                &decision,
                caller(names),
            )
        };
        let key = budget::run(self.survey.explainer.settings.budget, find).ok()??;
        Some(site.zone.stored_key(&key).clone())
    }
}

fn generate(survey: &Survey<'_>, server: &Resource) -> Option<ProxyConfig> {
    let generated = survey.generate(server).map(ProxyConfig::new);
    if let Err(ConfigFailure::Unknown(obstacle)) = &generated {
        survey.note(*obstacle);
    }
    generated.ok()
}

/// `servers` are Dataplanes of the later world.
pub(super) fn calls<'w>(
    old: &Survey<'w>,
    new: &Survey<'w>,
    servers: &[&Arc<Resource>],
) -> Vec<OpenedCall> {
    let mut found = BTreeSet::new();
    let mut classes = HashSet::new();
    let batches = servers.chunks(BATCH_SIZE).inspect(|batch| {
        old.begin_batch(batch.iter().filter_map(|it| old.world.get(&it.key)));
        new.begin_batch(batch.iter().copied());
    });

    for server in batches.flatten().take_while(|_| new.has_time()) {
        if let Some(stored) = old.world.get(&server.key)
            && !server
                .view::<Dataplane>()
                .is_some_and(Dataplane::is_gateway)
            && classes.insert([old.class(stored), new.class(server)])
            && let Some(earlier) = generate(old, stored)
            && let Some(later) = generate(new, server)
        {
            let before = Side::all(old, stored, &earlier);
            for after in Side::all(new, server, &later) {
                let on_port = || {
                    before
                        .iter()
                        .filter(|it| it.inbound.port == after.inbound.port)
                };
                let same = on_port().find(|it| it.inbound.address == after.inbound.address);
                if let Some(before) = same.or_else(|| on_port().next()) {
                    compare(before, &after, &mut found);
                }
            }
        }
        if found.len() > MAX_CALLS {
            new.note(Obstacle::TooManyCalls);
            break;
        }
    }
    found.into_iter().take(MAX_CALLS).collect()
}

fn compare(before: &Side<'_, '_>, after: &Side<'_, '_>, found: &mut BTreeSet<OpenedCall>) {
    let survey = after.survey;
    let call = |client: String, denied_by: Option<&Key>| OpenedCall {
        mesh: survey.name().to_owned(),
        client,
        plain_text_from: None,
        service: after
            .inbound
            .service()
            .map_or_else(|| service_name(after.server), str::to_owned),
        denied_by: denied_by.map(ResourceId::from),
    };
    let Some(earlier) = before.secured else {
        return;
    };
    if after.accepts_plain_text && !before.accepts_plain_text {
        found.insert(call(String::new(), None));
    } else {
        for (network, denied_by) in opened_networks(before, after) {
            found.insert(OpenedCall {
                plain_text_from: Some(as_written(network)),
                ..call(String::new(), denied_by.as_ref())
            });
        }
    }
    let Some(later) = after.secured else { return };
    let mut clients = BTreeSet::new();
    clients.extend(
        before
            .survey
            .clients()
            .sample_for(earlier)
            .iter()
            .map(|it| it.proxy.key.clone()),
    );
    clients.extend(
        survey
            .clients()
            .sample_for(later)
            .iter()
            .map(|it| it.proxy.key.clone()),
    );
    let is_written = |key: Option<&Key>| key.is_some_and(|key| survey.written.contains(key));
    for client in &clients {
        if found.len() > MAX_CALLS || !survey.has_time() {
            return;
        }
        let Some((old_names, new_names)) = before.names(client).zip(after.names(client)) else {
            continue;
        };
        let is_opened = matches!(
            (verdict(earlier, &old_names), verdict(later, &new_names)),
            (Verdict::Denied, Verdict::Allowed | Verdict::Depends)
                | (Verdict::Depends, Verdict::Allowed)
        );
        if !is_opened {
            continue;
        }
        let denied_by = before.responsible(&old_names);
        let escapes_denial = denied_by.is_some() && old_names != new_names;
        let is_meant = is_written(denied_by.as_ref())
            || (!escapes_denial && is_written(after.responsible(&new_names).as_ref()));
        if !is_meant && let Some(client) = survey.world.get(client) {
            found.insert(call(service_name(client), denied_by.as_ref()));
        }
    }
}

/// The networks of permissions from which more addresses may call in plain text, each with the
/// stored permission that has denied it.
fn opened_networks(before: &Side<'_, '_>, after: &Side<'_, '_>) -> Vec<(IpNet, Option<Key>)> {
    let (Some((old_rules, old_ranges)), Some((new_rules, mut gained))) =
        (before.plain_text(), after.plain_text())
    else {
        return Vec::new();
    };
    // The ranges are sorted, and as wide as they can be.
    let was_accepted = |range: &IpNet| {
        let end = old_ranges.partition_point(|old| old.network() <= range.network());
        old_ranges[..end]
            .last()
            .is_some_and(|it| it.contains(range))
    };
    gained.retain(|range| !was_accepted(range));

    let is_opened = |network: &IpNet| {
        let mut ranges = gained.iter();
        !was_accepted(network) && ranges.any(|it| it.contains(network) || network.contains(it))
    };
    let site = before.survey.site(before.server);
    let stored = |policy: &Resource| site.zone.stored_key(&policy.key).clone();
    let no_longer_denied = old_rules.denied.iter().filter(|(it, _)| is_opened(it));
    let no_longer_denied = no_longer_denied.map(|(it, policy)| (*it, Some(stored(policy))));

    let is_new = |network: &IpNet| old_rules.allowed.iter().all(|(old, _)| old != network);
    let allowed = new_rules.allowed.iter().map(|(network, _)| *network);
    let newly_allowed = allowed.filter(|it| is_opened(it) && is_new(it));

    no_longer_denied
        .chain(newly_allowed.map(|network| (network, None)))
        .take(MAX_CALLS + 1)
        .collect()
}

fn as_written(network: IpNet) -> String {
    if network.prefix_len() == network.max_prefix_len() {
        network.addr().to_string()
    } else {
        network.to_string()
    }
}
