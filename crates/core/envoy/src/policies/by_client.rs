//! What policies say about traffic of clients with a certain identity: routes of inbounds that
//! match on what the TLS handshake left in the filter state.

use super::conf;
use crate::wire::{
    encode::{pack, unpack},
    proto::{exact, inline_text, matching, prefix},
    resources::{Chain, ListenerItem, NetworkFilter, network_filter},
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{SubstitutionFormatString, substitution_format_string},
        listener::v3::filter::ConfigType,
        route::v3::{Route, route, route_action::ClusterSpecifier},
    },
    extensions::filters::{
        common::set_filter_state::v3::{FilterStateValue, filter_state_value},
        network::set_filter_state::v3::Config,
    },
    r#type::matcher::v3::{FilterStateMatcher, StringMatcher, filter_state_matcher},
};
use ikada_message::message;
use ikada_model::{Match, MatchType, ValueMatch};
use ikada_policy::{InboundRule, budget, merge};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::sync::Arc;

const SET_FILTER_STATE: &str = "envoy.filters.network.set_filter_state";

/// How a kind of policies speaks about clients.
pub(super) struct ByClient<C> {
    /// Key of the client's identity in the filter state.
    pub(super) id_key: &'static str,
    /// Key of the server name that it asked for.
    pub(super) sni_key: &'static str,
    /// Whether a conf says something that can hold for some clients alone.
    pub(super) speaks: fn(&C) -> bool,
    /// Changes the route of such clients.
    pub(super) edit: fn(&mut Route, &C),
}

/// A rule with everything that weaker rules say about the same clients merged in.
struct Effective<'a, C> {
    id: &'a ValueMatch,
    sni: Option<&'a ValueMatch>,
    conf: C,
}

impl<C: DeserializeOwned + Default> ByClient<C> {
    /// Adds the routes to every chain of an inbound, and tells whether there are any. `rules`: most
    /// specific first. `common`: what all of them start from.
    pub(super) fn apply(
        &self,
        mesh: &str,
        inbound: &mut ListenerItem,
        rules: &[InboundRule],
        common: Option<&Arc<Value>>,
    ) -> bool {
        let effective = self.effective(rules, common);
        if effective.is_empty() {
            return false;
        }
        let mut values = vec![state_value(self.id_key, "%DOWNSTREAM_PEER_URI_SAN%")];
        if effective.iter().any(|e| e.sni.is_some()) {
            values.push(state_value(self.sni_key, "%REQUESTED_SERVER_NAME%"));
            // Without it Envoy does not know the name.
            inbound.inspect_tls();
        }
        // A chain without filters closes its connections, and Envoy rejects one that has only this
        // filter.
        for chain in inbound
            .chains
            .iter_mut()
            .filter(|chain| !chain.filters.is_empty())
        {
            remember(chain, &values);
            for host in chain.hcms_mut().flat_map(|h| &mut h.routes.virtual_hosts) {
                self.condition(mesh, &mut host.routes, &effective);
            }
        }
        true
    }

    /// Does the same for routes that are kept apart from their listener.
    pub(super) fn apply_to_routes(
        &self,
        mesh: &str,
        routes: &mut Vec<Route>,
        rules: &[InboundRule],
    ) {
        let effective = self.effective(rules, None);
        if !effective.is_empty() {
            self.condition(mesh, routes, &effective);
        }
    }

    fn effective<'r>(
        &self,
        rules: &'r [InboundRule],
        common: Option<&Arc<Value>>,
    ) -> Vec<Effective<'r, C>> {
        let mut kept: Vec<(&ValueMatch, &Match, &InboundRule)> = rules
            .iter()
            .filter_map(|r| {
                let m = r.r#match.as_ref()?;
                let id = m.spiffe_id.as_ref()?;
                (self.speaks)(&conf::read(&r.conf.tree())).then_some((id, m, r))
            })
            .collect();
        // By specificity as all inbound rules; where that is equal, the longer prefix is the more
        // specific.
        kept.sort_by_key(|(id, m, _)| {
            let length = if id.kind == MatchType::Prefix {
                id.value.len()
            } else {
                0
            };
            (id.kind, m.sni.is_none(), std::cmp::Reverse(length))
        });
        // Each match is compared with all others.
        budget::steps(kept.len().saturating_mul(kept.len()) / 4);
        let mut out: Vec<Effective<'_, C>> = Vec::new();
        for (id, m, _) in &kept {
            if out.iter().any(|e| e.id == *id && e.sni == m.sni.as_ref()) {
                continue;
            }
            // Least specific first, so that the most specific has the last word.
            let of_clients = kept
                .iter()
                .rev()
                .filter(|(_, other, _)| subsumes(other, m))
                .map(|(_, _, rule)| rule.conf.tree());
            let confs: Vec<Arc<Value>> = common.cloned().into_iter().chain(of_clients).collect();
            out.push(Effective {
                id,
                sni: m.sni.as_ref(),
                conf: conf::read(&merge(&confs)),
            });
        }
        out
    }

    fn condition(&self, mesh: &str, routes: &mut Vec<Route>, effective: &[Effective<'_, C>]) {
        let originals = std::mem::take(routes);
        for original in originals {
            if leads_somewhere(&original) {
                routes.extend(
                    effective
                        .iter()
                        .map(|e| self.conditioned(mesh, &original, e)),
                );
            }
            routes.push(original);
        }
    }

    fn conditioned(&self, mesh: &str, original: &Route, e: &Effective<'_, C>) -> Route {
        let mut r = original.clone();
        let states = &mut r.r#match.get_or_insert_default().filter_state;
        states.push(matcher(self.id_key, identity(mesh, e.id)));
        states.extend(e.sni.map(|sni| matcher(self.sni_key, exact(&sni.value))));
        (self.edit)(&mut r, &e.conf);
        crate::budget::copy(&r);
        r
    }
}

/// The filter state has all names of a certificate with commas between them, and certificates of
/// this mesh have several: one of them has to fit. Those of other trust domains have one.
fn identity(mesh: &str, id: &ValueMatch) -> StringMatcher {
    let of_mesh = id
        .value
        .strip_prefix("spiffe://")
        .and_then(|r| r.strip_prefix(mesh))
        .is_some_and(|r| r.starts_with('/'));
    match (of_mesh, id.kind) {
        (false, MatchType::Exact) => exact(&id.value),
        (false, MatchType::Prefix) => prefix(&id.value),
        (true, kind) => {
            let end = if kind == MatchType::Exact {
                "(,.*)?"
            } else {
                ".*"
            };
            let mut regex = "(.*,)?".to_owned();
            for c in id.value.chars() {
                if c.is_ascii_punctuation() && !matches!(c, '/' | ':' | '-' | '_') {
                    regex.push('\\');
                }
                regex.push(c);
            }
            matching(&(regex + end))
        }
    }
}

/// Has a chain keep these values of the TLS handshake, beside those that other policies need.
pub(super) fn remember(chain: &mut Chain, values: &[FilterStateValue]) {
    let known = chain.filters.iter_mut().find_map(|f| match f {
        NetworkFilter::Other(f) if f.name == SET_FILTER_STATE => Some(f),
        _ => None,
    });
    let Some(filter) = known else {
        let config = message!(Config {
            on_downstream_tls_handshake: values.to_vec(),
        });
        return chain.filters.insert(
            0,
            NetworkFilter::Other(Box::new(network_filter(SET_FILTER_STATE, &config))),
        );
    };
    if let Some(ConfigType::TypedConfig(any)) = &mut filter.config_type
        && let Some(mut config) = unpack::<Config>(any)
    {
        let all = &mut config.on_downstream_tls_handshake;
        let missing: Vec<_> = values
            .iter()
            .filter(|v| all.iter().all(|known| known.key != v.key))
            .cloned()
            .collect();
        all.extend(missing);
        *any = pack(&config);
    }
}

/// Every client that `narrow` speaks about is one that `wide` speaks about.
fn subsumes(wide: &Match, narrow: &Match) -> bool {
    let ids = match (&wide.spiffe_id, &narrow.spiffe_id) {
        (Some(w), Some(n)) if w.kind == MatchType::Prefix => n.value.starts_with(&w.value),
        (Some(w), Some(n)) => n.kind == MatchType::Exact && w.value == n.value,
        (wide, _) => wide.is_none(),
    };
    ids && (wide.sni.is_none() || wide.sni == narrow.sni)
}

// Envoy deprecates read_only, as filter state becomes read-only by itself; proxies of the supported
// versions still need it.
#[expect(deprecated)]
pub(super) fn state_value(key: &str, format: &str) -> FilterStateValue {
    let source = inline_text(format);
    let format = message!(SubstitutionFormatString {
        format: Some(substitution_format_string::Format::TextFormatSource(source)),
    });
    message!(FilterStateValue {
        key: Some(filter_state_value::Key::ObjectKey(key.to_owned())),
        value: Some(filter_state_value::Value::FormatString(format)),
        factory_key: "envoy.string".to_owned(),
        read_only: true,
        skip_if_empty: true,
    })
}

fn matcher(key: &str, value: StringMatcher) -> FilterStateMatcher {
    message!(FilterStateMatcher {
        key: key.to_owned(),
        matcher: Some(filter_state_matcher::Matcher::StringMatch(value)),
    })
}

fn leads_somewhere(r: &Route) -> bool {
    let Some(route::Action::Route(action)) = &r.action else {
        return false;
    };
    match &action.cluster_specifier {
        Some(ClusterSpecifier::Cluster(name) | ClusterSpecifier::ClusterHeader(name)) => {
            !name.is_empty()
        }
        Some(ClusterSpecifier::WeightedClusters(w)) => !w.clusters.is_empty(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::{super::timeout::BY_CLIENT, *};
    use crate::wire::{
        hcm::{http, manager, prefix_route, to_cluster},
        proto::seconds,
        resources::{Hcm, ProxyPart},
    };
    use envoy_types::pb::envoy::r#type::matcher::v3::string_matcher::MatchPattern;
    use ikada_model::{Json, Key, Kind, Resource};
    use ikada_policy::RuleOrigin;
    use serde_json::json;

    fn rule(id: (MatchType, &str), sni: Option<&str>, conf: Value) -> InboundRule {
        let value = |kind, text: &str| ValueMatch {
            kind,
            value: text.to_owned(),
        };
        let policy = Arc::new(Resource::new(
            Key::new(Kind::MeshTimeout, "default", "t"),
            Json::default(),
        ));
        InboundRule {
            r#match: Some(Match {
                spiffe_id: Some(value(id.0, id.1)),
                sni: sni.map(|s| value(MatchType::Exact, s)),
            }),
            conf: json!({ "http": conf }).into(),
            origin: RuleOrigin { policy, index: 0 },
        }
    }

    #[test]
    fn a_server_name_goes_before_the_length_of_a_prefix() {
        let rules = [
            rule(
                (MatchType::Prefix, "spiffe://a/long"),
                None,
                json!({"requestTimeout": "1s"}),
            ),
            rule(
                (MatchType::Prefix, "spiffe://a"),
                Some("s"),
                json!({"requestTimeout": "2s"}),
            ),
            rule(
                (MatchType::Prefix, "spiffe://a/l"),
                None,
                json!({"requestTimeout": "3s"}),
            ),
        ];
        let ids: Vec<_> = BY_CLIENT
            .effective(&rules, None)
            .iter()
            .map(|e| (e.id.value.clone(), e.sni.is_some()))
            .collect();
        assert_eq!(
            ids,
            [
                ("spiffe://a".into(), true),
                ("spiffe://a/long".into(), false),
                ("spiffe://a/l".into(), false)
            ]
        );
    }

    #[test]
    fn narrow_rules_inherit_from_wide_ones() {
        let rules = [
            rule(
                (MatchType::Exact, "spiffe://a/b"),
                Some("s"),
                json!({"streamIdleTimeout": "6s"}),
            ),
            rule(
                (MatchType::Prefix, "spiffe://"),
                None,
                json!({"requestTimeout": "1s", "streamIdleTimeout": "1s"}),
            ),
            rule(
                (MatchType::Prefix, "spiffe://a/"),
                None,
                json!({"requestTimeout": "7s"}),
            ),
            rule(
                (MatchType::Prefix, "spiffe://a/long"),
                None,
                json!({"maxStreamDuration": "7s"}),
            ),
        ];
        let hcm: Hcm = manager(
            "x",
            &[],
            "",
            "",
            vec![prefix_route("/", to_cluster("local"))],
        );
        let chains = vec![Chain {
            filters: vec![http(hcm)],
            ..Default::default()
        }];
        let mut item = ListenerItem {
            listener: Default::default(),
            chains,
            part: ProxyPart::System,
        };
        assert!(BY_CLIENT.apply("default", &mut item, &rules, None));
        assert_eq!(
            item.listener.listener_filters.len(),
            1,
            "server names are looked at"
        );
        let chains = &mut item.chains;
        assert_eq!(chains[0].filters.len(), 2);
        let routes: Vec<_> = chains[0]
            .hcms_mut()
            .flat_map(|h| h.routes.virtual_hosts[0].routes.clone())
            .collect();
        let seen: Vec<_> = routes
            .iter()
            .map(|r| {
                let Some(route::Action::Route(a)) = &r.action else {
                    panic!("{r:?}")
                };
                (
                    r.r#match.as_ref().unwrap().filter_state.len(),
                    a.timeout,
                    a.idle_timeout,
                )
            })
            .collect();
        assert_eq!(
            seen,
            [
                (2, seconds(7), seconds(6)),
                (1, seconds(7), seconds(1)),
                (1, seconds(1), seconds(1)),
                (0, None, None)
            ]
        );
    }

    #[test]
    fn ids_of_the_mesh_are_looked_for_among_all_names() {
        let of = |kind, id: &str| match identity(
            "m",
            &ValueMatch {
                kind,
                value: id.to_owned(),
            },
        )
        .match_pattern
        .unwrap()
        {
            MatchPattern::SafeRegex(r) => r.regex,
            other => format!("{other:?}"),
        };
        assert_eq!(
            of(MatchType::Exact, "spiffe://m/a.b"),
            r"(.*,)?spiffe://m/a\.b(,.*)?"
        );
        assert_eq!(
            of(MatchType::Prefix, "spiffe://m/a"),
            "(.*,)?spiffe://m/a.*"
        );
        assert_eq!(
            of(MatchType::Exact, "spiffe://mother/a"),
            "Exact(\"spiffe://mother/a\")"
        );
        assert_eq!(
            of(MatchType::Prefix, "spiffe://m"),
            "Prefix(\"spiffe://m\")"
        );
    }
}
