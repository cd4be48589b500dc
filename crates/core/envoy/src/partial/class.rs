//! All that the outbounds of a sidecar depend on in the proxy itself.

use super::{ClientOverrides, RuleSummary, fingerprint, overrides::ReplacedParts, with_sidecar};
use crate::{
    Memo, POLICIES, Policy, ProxyContext,
    catalogue::Edition,
    memo::Receipt,
    policies::{matching, outbound_rules::OutboundPolicies},
    sidecar::outbounds::Virtual,
    view::ProxyView,
};
use ikada_model::Kind;
use ikada_policy::Matched;
use std::sync::Arc;

/// In a larger memo, a class no longer keeps its rules.
const MAX_MEMO_BYTES: usize = 48 << 20;

/// Nothing but the listeners and clusters of outbounds depends on the `to` items of these kinds,
/// and they change no call's path. Teams often have their own.
pub const TUNING_KINDS: [Kind; 3] = [Kind::MeshTimeout, Kind::MeshRetry, Kind::MeshCircuitBreaker];

/// The `to` items of one kind that apply to a proxy.
pub struct KindRules {
    pub summary: Arc<RuleSummary>,
    /// The policies that `summary` lacks.
    pub overrides: ClientOverrides,
}

impl KindRules {
    /// Equal for equal rules.
    pub fn content(&self) -> [u64; 2] {
        [self.summary.content, self.overrides.content]
    }
}

/// Describes the proxies that get the same outbounds.
pub struct ClientClass {
    pub edition: Edition,
    /// The fingerprint of what applies to every outbound, apart from `rules`.
    pub settings: u64,
    /// The `to` rules of each kind that edits outbounds, always in the same order.
    pub rules: Vec<KindRules>,
    /// Whether the proxy may prefer the endpoints that share some of its tags.
    pub has_affinity: bool,
    /// Keeps the merged rules in the memo for the other proxies of the class.
    _rules_in_memo: Option<Receipt>,
}

/// What the policies say about the outbounds of a sidecar.
struct MatchedRules {
    matched: Matched,
    rules: Vec<KindRules>,
}

fn matched_rules(proxy: &ProxyView<'_>) -> MatchedRules {
    let mut matched = matching::of_some_kinds(proxy, |policy| {
        (policy.edits_outbounds() && !TUNING_KINDS.contains(&policy.kind))
            || matches!(policy.kind, Kind::MeshTLS | Kind::MeshProxyPatch)
    });

    let mut rules = Vec::new();
    for policy in POLICIES.iter().filter(|policy| policy.edits_outbounds()) {
        let mut overrides = Vec::new();
        if TUNING_KINDS.contains(&policy.kind) {
            let (shared, own) = matching::apart_from_overrides(proxy, policy.kind);
            matched.insert(policy.kind, shared);
            overrides = own;
        }

        let of_kind = matched.of(policy.kind);
        rules.push(KindRules {
            summary: RuleSummary::of(proxy, policy, of_kind),
            overrides: match &of_kind.single {
                Some(rule) => ClientOverrides::of_conf(&rule.conf),
                None => ClientOverrides::of(proxy, &overrides),
            },
        });
    }
    MatchedRules { matched, rules }
}

impl ClientClass {
    pub fn of(context: &ProxyContext<'_>, memo: &Memo) -> Option<ClientClass> {
        with_sidecar(context, memo, "class", |proxy, edition| {
            let (MatchedRules { matched, rules }, receipt) = if memo.bytes() < MAX_MEMO_BYTES {
                let (found, receipt) = Receipt::of(|| matched_rules(proxy));
                (found, Some(receipt))
            } else {
                (matched_rules(proxy), None)
            };
            let client = OutboundPolicies::of(proxy, &matched)
                .with_legacy(proxy, &matched)
                .client;

            let patch = matched.of(Kind::MeshProxyPatch).single.as_ref();
            let metadata = context.metadata;
            let settings = fingerprint((
                &edition,
                client.without_names(),
                patch.map(|rule| &rule.conf),
                proxy.membership.identity(),
                Virtual::of_edition(proxy).taken_by(proxy),
                &metadata.features,
                metadata.missing_extensions.names(),
                metadata.ipv6_enabled,
                metadata.dns_port,
            ));

            Some(ClientClass {
                edition,
                settings,
                rules,
                _rules_in_memo: receipt,
                has_affinity: client.has_affinity(),
            })
        })
    }

    /// Equal for proxies whose outbounds differ only by policies of other kinds than these.
    pub fn fingerprint(&self, has_kind: impl Fn(Kind) -> bool) -> u64 {
        let rules = self
            .rules
            .iter()
            .filter(|rules| has_kind(rules.summary.kind));
        let contents = Vec::from_iter(rules.map(KindRules::content));
        fingerprint((self.settings, contents))
    }

    /// Equal for clients whose outbounds change in the same fields, from and to the same values.
    /// Only the targetRef policies of the `changed` kinds may change outbounds, and there must be
    /// no patch, which could copy any value.
    pub fn fingerprint_of_change([before, after]: [&Self; 2], changed: &[Kind]) -> u64 {
        // A timeout changes its own fields, and nothing else.
        let others = changed.iter().filter(|kind| **kind != Kind::MeshTimeout);
        let others = Vec::from_iter(others.filter_map(|kind| Policy::of(*kind)));

        let has_tcp_routes = before.has_tcp_routes() || after.has_tcp_routes();
        let replaced = if others.is_empty() {
            ReplacedParts::Fields
        } else if has_tcp_routes && others.iter().any(|policy| policy.routes()) {
            ReplacedParts::Filters
        } else {
            ReplacedParts::Routes
        };
        let edits_clusters = others.iter().any(|policy| policy.shapes_clusters());

        let kinds = before.rules.iter().zip(&after.rules).map(|(old, new)| {
            let sides = [&old.overrides, &new.overrides];
            let overrides = match old.summary.kind {
                Kind::MeshTimeout => ClientOverrides::fingerprint_of_timeouts(sides, replaced),
                // A cluster that comes or goes is shown without its fields.
                Kind::MeshCircuitBreaker if !edits_clusters => 0,
                _ => fingerprint(sides.map(|side| side.content)),
            };
            [old.summary.content, new.summary.content, overrides]
        });
        fingerprint((before.settings, after.settings, Vec::from_iter(kinds)))
    }

    fn has_tcp_routes(&self) -> bool {
        let mut summaries = self.rules.iter().map(|rules| &rules.summary);
        summaries.any(|it| {
            it.kind == Kind::MeshTCPRoute && (it.for_mesh.content != 0 || !it.by_service.is_empty())
        })
    }
}
