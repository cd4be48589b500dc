//! Examines permissions, by asking the generated RBAC filters about the clients that they deny.

use super::{
    cache::ExtraInput,
    certificates::is_made_permissive,
    chains::verdict,
    clients::Clients,
    flaw::{Flaw, Outcome},
    inspection::{Inspection, Port, unless_wide},
    intent::{
        SPIFFE, TAG, Target, Who, allows_everyone, denied_networks, restricts_clients, targets,
    },
};
use crate::{
    rbac::{self, Caller},
    reader::ChainView,
};
use ikada_api_types::explain::Verdict;
use ikada_model::{Kind, Resource};
use ikada_policy::{PolicySpec, permission::denies, spec::tags_of};
use ipnet::IpNet;
use std::{cell::OnceCell, net::IpAddr};

/// A name that no policy can have, because SPIFFE IDs and tags have no spaces.
const UNNAMED: &str = "any other";

/// A filter chain, with the clients that stand for those which it names.
struct ExaminedChain<'c, 'w> {
    view: &'c ChainView,
    sample: OnceCell<Clients<'w>>,
}

pub(super) fn examine(
    inspection: &Inspection<'_, '_>,
    policy: &Resource,
    port: &Port<'_>,
) -> Vec<Outcome> {
    let mut all = Vec::new();
    if restricts_clients(policy) {
        all.extend(of_clients(inspection, policy, port));
    }

    let networks = denied_networks(policy);
    if !networks.is_empty() {
        all.push(of_denied_networks(policy, port, &networks));
    }
    all
}

/// A denial of addresses also holds on a permissive inbound, and while a machine joins.
fn of_denied_networks(policy: &Resource, port: &Port<'_>, denied: &[IpNet]) -> Outcome {
    if port.inbound.is_none() {
        return unless_wide(policy, Flaw::OnGateway);
    }
    if port.why_open() == Some(Flaw::NoCertificate) {
        return Outcome::Fails(Flaw::NoCertificate);
    }

    // A listener gets calls only from the family of its own address.
    let own: Option<IpAddr> = port.key.address.parse().ok();
    let may_call = |it: &IpNet| own.is_some_and(|own| own.is_ipv6() == it.addr().is_ipv6());
    let is_denied = |range: &IpNet| {
        let mut all = denied.iter();
        all.any(|network| network.contains(range) || range.contains(network))
    };
    let takes_denied = |chain: &&ChainView| match chain.sources.as_slice() {
        _ if chain.has_mtls() => false,
        [] => denied.iter().any(may_call),
        ranges => ranges.iter().any(is_denied),
    };
    if port.chains.iter().any(takes_denied) {
        Outcome::Fails(Flaw::NoFilter)
    } else {
        Outcome::Holds
    }
}

fn of_clients(inspection: &Inspection<'_, '_>, policy: &Resource, port: &Port<'_>) -> Vec<Outcome> {
    let denials = targets(policy);
    match port.why_open() {
        Some(Flaw::AcceptsPlainText)
            if denials.is_empty() && is_made_permissive(inspection, port) =>
        {
            return vec![unless_wide(policy, Flaw::AcceptsPlainText)];
        }
        Some(flaw) => return vec![Outcome::Fails(flaw)],
        None => {}
    }
    if denials.is_empty() {
        return vec![of_allow_list(inspection, policy, port)];
    }
    let mut all = Vec::new();
    let chains = Vec::from_iter(port.common_chains().map(|view| ExaminedChain {
        view,
        sample: OnceCell::new(),
    }));
    for denial in denials.iter().take_while(|_| inspection.survey.has_time()) {
        all.extend(
            chains
                .iter()
                .map(|chain| of_denial(inspection, policy, port, chain, denial)),
        );
    }
    all
}

/// Permissions add up, so one that allows more clients is no gap in another.
fn of_allow_list(inspection: &Inspection<'_, '_>, policy: &Resource, port: &Port<'_>) -> Outcome {
    let newer = || inspection.on_port(Kind::MeshTrafficPermission, port);
    if policy.kind() == Kind::TrafficPermission && newer().into_iter().any(allows_everyone) {
        return Outcome::Fails(Flaw::Overridden);
    }
    let lets_strangers_in = port.lets_strangers_in.get_or_init(|| {
        let stranger = [format!("{SPIFFE}{UNNAMED}")];
        port.common_chains()
            .any(|chain| verdict(chain, &stranger) == Verdict::Allowed)
            && !newer().into_iter().any(allows_everyone)
    });
    if *lets_strangers_in {
        Outcome::Fails(Flaw::NoFilter)
    } else {
        Outcome::Holds
    }
}

fn of_denial<'w>(
    inspection: &Inspection<'_, 'w>,
    policy: &Resource,
    port: &Port<'_>,
    chain: &ExaminedChain<'_, 'w>,
    denial: &Target,
) -> Outcome {
    let survey = inspection.survey;
    let field = denial.field.clone();
    let passes = |names: &[String]| {
        let caller = Caller {
            identities: names,
            server_name: denial.server_name.as_deref(),
            request: denial.request.as_ref(),
        };
        match rbac::decide(chain.view, caller).verdict {
            Verdict::Denied => false,
            Verdict::Allowed => true,
            _ => denial.request.is_none(),
        }
    };
    let exception =
        |names: &[String]| later_allow(inspection, policy, port, denial.in_from?, names);
    let typical = typical_names(policy.mesh(), &denial.who, denial.in_from.is_some());
    if passes(&typical) {
        return match exception(&typical) {
            // An exception for exactly these clients was written on purpose.
            Some(allowed) if allowed == denial.who => {
                Outcome::Exempt(Flaw::DenialOverridden { field })
            }
            Some(_) => Outcome::Fails(Flaw::DenialOverridden { field }),
            None => Outcome::Fails(Flaw::NoFilter),
        };
    }
    if !survey.has(Kind::MeshIdentity) {
        return Outcome::Holds;
    }

    survey.depend_on(ExtraInput::Clients);
    let others = Clients::outside_of(survey, &denial.who);
    let mut renamed = survey.clients().renamed(&denial.who);
    renamed.extend(others.renamed(&denial.who));
    if !renamed.is_empty() {
        let sample = || survey.clients().indexed_sample_for(chain.view);
        renamed.extend(chain.sample.get_or_init(sample).all_renamed(&denial.who));
    }
    let has_escaped = renamed
        .into_iter()
        .filter(|client| {
            !client.former_names.is_empty() && denial.who.includes(&client.former_names)
        })
        .take_while(|_| survey.has_time())
        .any(|client| passes(&client.names) && exception(&client.former_names).is_none());
    if has_escaped {
        Outcome::Fails(Flaw::ClientHasIdentity { field })
    } else {
        Outcome::Holds
    }
}

/// The names of a client that a denial is about, and that nothing else singles out.
pub(super) fn typical_names(mesh: &str, who: &Who, has_tags: bool) -> Vec<String> {
    let mut names = who.texts().to_vec();
    if !names.iter().any(|name| name.starts_with(SPIFFE)) {
        names.push(format!("{SPIFFE}{mesh}/{UNNAMED}"));
    }
    if has_tags {
        names.push(format!("{TAG}{UNNAMED}"));
    }
    // A certificate begins with its SPIFFE IDs.
    names.sort_by_key(|name| !name.starts_with(SPIFFE));
    names
}

/// The clients of the last item of `from` that matches a client, if it comes after the item at
/// `position` and allows them.
fn later_allow(
    inspection: &Inspection<'_, '_>,
    policy: &Resource,
    port: &Port<'_>,
    position: usize,
    names: &[String],
) -> Option<Who> {
    let policies = inspection.on_port(policy.kind(), port).into_iter();
    let specs = policies
        .skip_while(|other| other.key != policy.key)
        .filter_map(|other| other.view::<PolicySpec>());
    let later: Vec<_> = specs
        .flat_map(|spec| &spec.from)
        .skip(position + 1)
        .collect();
    let (who, item) = later.into_iter().rev().find_map(|item| {
        let who = Who::of_tags(policy.mesh(), &tags_of(&item.target_ref)?);
        who.includes(names).then_some((who, item))
    })?;
    (!denies(&item.conf)).then_some(who)
}
