//! Whether an inbound accepts a client, and which policy is responsible.

use crate::{
    rbac::{self, Caller, Decision},
    reader::{ChainView, ListenerView, ProxyConfig, is_inbound, listener_at},
    zone::Zone,
};
use ikada_api_types::{
    batch::ResourceId,
    explain::{CallEnd, PermissionDecision, Verdict},
};
use ikada_model::{Dataplane, Key, Kind, Kri, Resource, dataplane::Inbound, labels::TAG_SERVICE};
use ikada_policy::{
    ClientRules, InboundKey, MatchOptions, Proxy, TypedMatch, index::candidate_policies,
    legacy::best_for_inbound, match_kind,
};
use std::{collections::BTreeSet, sync::Arc};

const MAX_CANDIDATES: usize = 10;
pub(crate) const NO_CERTIFICATE: &str =
    "The service requires mTLS, and the client has no certificate.";

/// The listener of an inbound.
pub(crate) fn listener_of<'c>(
    config: &'c ProxyConfig,
    inbound: &Inbound,
) -> Option<&'c ListenerView> {
    let listeners = config.listeners(|it| is_inbound(&it.name));
    listener_at(listeners, &inbound.address, inbound.port)
}

/// The filter chain that a client gets. There is none if only one side uses mTLS.
fn chain_for<'a>(listener: &'a ListenerView, caller: Caller<'_>) -> Option<&'a ChainView> {
    match listener.tls_chain() {
        Some(chain) if !caller.identities.is_empty() => Some(chain),
        _ => listener.plain_chain(),
    }
}

/// What an inbound's listener decides about a client.
pub(crate) fn verdict(listener: &ListenerView, caller: Caller<'_>) -> Verdict {
    chain_for(listener, caller).map_or(Verdict::Denied, |chain| rbac::decide(chain, caller).verdict)
}

/// What the permissions of an inbound decide, with the reason. `config` is the server's.
pub(crate) fn of_inbound(
    zone: &Zone,
    server: &Resource,
    config: &ProxyConfig,
    inbound: &Inbound,
    caller: Caller<'_>,
) -> PermissionDecision {
    let Some(listener) = listener_of(config, inbound) else {
        return plain(
            server,
            Verdict::Unreachable,
            format!("The proxy has no listener on port {}.", inbound.port),
        );
    };
    match chain_for(listener, caller) {
        Some(chain) => explained(
            zone,
            server,
            Some(inbound),
            chain.tls.is_some(),
            rbac::decide(chain, caller),
            caller,
        ),
        None => plain(server, Verdict::Denied, NO_CERTIFICATE.to_owned()),
    }
}

pub(crate) fn plain(proxy: &Resource, verdict: Verdict, reason: String) -> PermissionDecision {
    PermissionDecision {
        verdict,
        policy: None,
        reason,
        candidates: Vec::new(),
        proxies: vec![proxy.name().to_owned()],
        standby: false,
        end: CallEnd::default(),
    }
}

/// The decision of a filter chain with its reason.
pub(crate) fn explained(
    zone: &Zone,
    server: &Resource,
    inbound: Option<&Inbound>,
    terminates_tls: bool,
    decision: Decision<'_>,
    caller: Caller<'_>,
) -> PermissionDecision {
    if !terminates_tls && decision.verdict == Verdict::Allowed {
        return plain(
            server,
            Verdict::Allowed,
            "The call does not use mTLS, so no permission applies.".to_owned(),
        );
    }
    let policy = responsible(zone, server, inbound, &decision, caller);
    let reason = match (
        decision.verdict,
        policy.as_ref().map(|key| zone.shown_key(key)),
    ) {
        (Verdict::Allowed, Some(policy)) => {
            format!("{} {} allows the client.", policy.kind, policy.name)
        }
        (Verdict::Denied, Some(policy)) => {
            format!("{} {} denies the client.", policy.kind, policy.name)
        }
        (_, Some(policy)) => format!(
            "{} {} has a condition that cannot be evaluated without a real request.",
            policy.kind, policy.name
        ),
        (Verdict::Allowed, None) => "Nothing denies the client.".to_owned(),
        (Verdict::Denied, None) => "No permission allows the client. Add it to a \
                                    MeshTrafficPermission that selects the service."
            .to_owned(),
        (_, None) => "An RBAC filter has a condition that cannot be evaluated without a real \
                      request."
            .to_owned(),
    };
    let lacks_permission = decision.verdict == Verdict::Denied && policy.is_none();
    let candidates = inbound
        .filter(|_| lacks_permission)
        .and_then(|inbound| candidates(zone, server, inbound))
        .unwrap_or_default();
    let verdict = if decision.verdict == Verdict::Depends {
        Verdict::Unknown
    } else {
        decision.verdict
    };
    PermissionDecision {
        policy: policy.as_ref().map(|key| zone.stored_id(key)),
        candidates,
        ..plain(server, verdict, reason)
    }
}

/// The MeshTrafficPermissions of a proxy, and the key under which they have the rules of one
/// inbound.
fn permissions_of(
    zone: &Zone,
    server: &Resource,
    inbound: &Inbound,
) -> Option<(TypedMatch, InboundKey)> {
    let proxy = Proxy::new(&zone.world, server)?;
    let policies = candidate_policies(&zone.world, Kind::MeshTrafficPermission, &proxy);
    let matched = match_kind(&zone.world, &proxy, policies, &MatchOptions::default());

    let address = server
        .view::<Dataplane>()?
        .networking
        .inbound_address(inbound)
        .to_owned();
    Some((
        matched,
        InboundKey {
            address,
            port: inbound.port,
        },
    ))
}

/// The form of the permissions that can allow a client on an inbound. A permission of an earlier
/// form displaces those of the later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    Rules,
    From,
    Legacy,
}

/// The permissions that can allow a client on an inbound. It is `None` if any form would do.
pub(crate) fn governing(
    zone: &Zone,
    server: &Resource,
    inbound: &Inbound,
) -> Option<(Form, BTreeSet<ResourceId>)> {
    let (matched, key) = permissions_of(zone, server, inbound)?;
    let rules = matched
        .inbound
        .get(&key)
        .into_iter()
        .flat_map(|rules| rules.iter());
    let rules: BTreeSet<ResourceId> = rules
        .map(|rule| zone.stored_id(&rule.origin.policy.key))
        .collect();
    if !rules.is_empty() || zone.has_mesh_identity(server) {
        return Some((Form::Rules, rules));
    }
    if let Some(from) = matched
        .from
        .get(&key)
        .filter(|from| from.items().next().is_some())
    {
        return Some((
            Form::From,
            from.policies
                .iter()
                .map(|policy| zone.stored_id(&policy.key))
                .collect(),
        ));
    }
    let legacy = best_for_inbound(
        zone.world
            .list_in(Kind::TrafficPermission, server.mesh())
            .map(|policy| &**policy),
        &inbound.tags,
    )?;
    Some((Form::Legacy, [zone.stored_id(&legacy.key)].into()))
}

/// The permissions to which a client could be added. Where there are `rules`, a `from` item allows
/// nobody.
fn candidates(zone: &Zone, server: &Resource, inbound: &Inbound) -> Option<Vec<ResourceId>> {
    let (matched, key) = permissions_of(zone, server, inbound)?;
    let mut keys: BTreeSet<&Key> = matched
        .inbound
        .get(&key)
        .into_iter()
        .flat_map(|rules| rules.iter())
        .map(|rule| &rule.origin.policy.key)
        .collect();
    if keys.is_empty() {
        keys.extend(
            matched
                .from
                .get(&key)
                .into_iter()
                .flat_map(|from| &from.policies)
                .map(|policy| &policy.key),
        );
    }
    let selecting = matched
        .policies
        .iter()
        .rev()
        .filter(|policy| keys.contains(&policy.key));
    Some(
        selecting
            .take(MAX_CANDIDATES)
            .map(|policy| zone.stored_id(&policy.key))
            .collect(),
    )
}

/// The MeshTrafficPermission with this KRI.
fn permission_by_kri<'z>(zone: &'z Zone, text: &str) -> Option<&'z Arc<Resource>> {
    let kind = Kind::MeshTrafficPermission;
    let kri: Kri = text.parse().ok()?;
    let likely = zone.world.with_display_name(kind, &kri.mesh, &kri.name);

    // A KRI whose parts have underscores is parsed wrongly.
    let mut all = likely.chain(zone.world.list(kind));
    all.find(|policy| text.contains(policy.display_name()) && Kri::of(policy).to_string() == text)
}

/// Envoy's rules are named after a policy's KRI, after a TrafficPermission, or, for all `from`
/// items together, after the kind.
pub(crate) fn responsible(
    zone: &Zone,
    server: &Resource,
    inbound: Option<&Inbound>,
    decision: &Decision<'_>,
    caller: Caller<'_>,
) -> Option<Key> {
    if let Some(rule) = decision.rule {
        let by_kri = permission_by_kri(zone, rule);
        if let Some(policy) = by_kri.or_else(|| {
            zone.world
                .find(Kind::TrafficPermission, server.mesh(), rule)
        }) {
            return Some(policy.key.clone());
        }
    }
    let (matched, key) = permissions_of(zone, server, inbound?)?;
    let from = matched.from.get(&key)?;
    let is_client = |(tag, value): (&String, &String)| {
        caller.identities.contains(&if tag == TAG_SERVICE {
            format!("spiffe://{}/{value}", server.mesh())
        } else {
            format!("kuma://{tag}/{value}")
        })
    };
    // The last item that matches a client decides.
    let (policy, denies) = from.policies.iter().rev().find_map(|policy| {
        let alone = ClientRules {
            policies: vec![policy.clone()],
            subsets: Vec::new(),
        };
        let last = alone
            .items()
            .filter(|(tags, _)| tags.iter().all(is_client))
            .last()?;
        Some((policy, ikada_policy::permission::denies(last.1)))
    })?;
    (denies == (decision.verdict == Verdict::Denied)).then(|| policy.key.clone())
}
