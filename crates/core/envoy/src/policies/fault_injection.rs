//! MeshFaultInjection: HTTP requests that come to an inbound fail or wait, as if something were
//! broken.

use super::{
    conf::{self, decimal, duration, fraction},
    gateway::Listening,
    traffic_permission::matches::client_matches,
};
use crate::{
    budget,
    view::ProxyView,
    wire::{
        encode::pack,
        naming::SENDER,
        proto::{header_with, matching},
        resources::{Chain, ListenerItem, ProxyPart, ResourceSet, http_filter},
    },
};
use envoy_types::pb::{
    envoy::{
        config::{core::v3::TypedExtensionConfig, route::v3::HeaderMatcher},
        extensions::{
            common::matching::v3::ExtensionWithMatcher,
            filters::{
                common::{
                    fault::v3::{
                        FaultDelay, FaultRateLimit,
                        fault_delay::FaultDelaySecifier,
                        fault_rate_limit::{FixedLimit, LimitType},
                    },
                    matcher::action::v3::SkipFilter,
                },
                http::fault::v3::{FaultAbort, HttpFault, fault_abort::ErrorType},
                network::http_connection_manager::v3::HttpFilter,
            },
        },
    },
    xds::{
        core::v3::TypedExtensionConfig as MatchedAction,
        r#type::matcher::v3::{
            Matcher,
            matcher::{
                MatcherList, MatcherType, OnMatch,
                matcher_list::{FieldMatcher, Predicate, predicate::MatchType},
                on_match,
            },
        },
    },
};
use ikada_message::message;
use ikada_model::{
    Kind, Kri, Match,
    envoy_rules::kbps,
    kinds::mesh_fault_injection::{Conf, Fault},
};
use ikada_policy::{ClientRules, InboundRule, SubsetTag, TypedMatch};

pub(super) const FILTER: &str = "envoy.filters.http.fault";
/// Statuses that Envoy answers with.
const STATUSES: std::ops::Range<u32> = 200..600;

/// Edits listeners of inbounds. Where there are `rules`, `from` says nothing.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    for item in set.listeners.values_mut() {
        let ProxyPart::Inbound(key, _) = &item.part else {
            continue;
        };
        if set.older.contains(&(Kind::FaultInjection, key.clone())) {
            continue;
        }
        let by_match = rules.inbound.get(key).map_or(&[][..], |r| r.as_slice());
        let from = rules.from.get(key);
        let filters = |is_tls: bool| match from {
            Some(from) if by_match.is_empty() => by_tags(from),
            // Without TLS, Envoy cannot evaluate a condition on the client's certificate, and would
            // run the filter for everybody.
            _ => of_rules(
                proxy.mesh_name,
                by_match.iter().filter(|rule| {
                    is_tls || rule.r#match.as_ref().is_none_or(|m| m.spiffe_id.is_none())
                }),
            ),
        };
        let is_http = item
            .chains
            .iter_mut()
            .any(|chain| chain.hcms_mut().next().is_some());
        if is_http
            && by_match
                .iter()
                .filter_map(|r| r.r#match.as_ref())
                .any(|m| m.sni.is_some())
        {
            // Without it Envoy does not know the name.
            item.inspect_tls();
        }
        for is_tls in [false, true] {
            add_to(
                item.chains
                    .iter_mut()
                    .filter(|chain| chain.is_tls() == is_tls),
                &filters(is_tls),
            );
        }
    }
}

pub(super) fn add(item: &mut ListenerItem, faults: &[HttpFilter]) {
    add_to(item.chains.iter_mut(), faults);
}

fn add_to<'c>(chains: impl Iterator<Item = &'c mut Chain>, faults: &[HttpFilter]) {
    for hcm in chains.flat_map(|c| c.hcms_mut()) {
        faults.iter().for_each(budget::copy_packed);
        let filters = &mut hcm.manager.http_filters;
        let router = filters.len().saturating_sub(1);
        filters.splice(router..router, faults.iter().cloned());
    }
}

fn faults(conf: &serde_json::Value) -> Vec<HttpFault> {
    conf::read::<Conf>(conf)
        .http
        .iter()
        .flatten()
        .filter_map(fault)
        .collect()
}

/// `None` when nothing is left that Envoy can do: it has no answers below 200, no delay of nothing
/// and no bandwidth of nothing, and would refuse the listener.
pub(super) fn fault(conf: &Fault) -> Option<HttpFault> {
    let percentage = |p| Some(fraction(decimal(Some(p)).unwrap_or_default()));
    let fault = message!(HttpFault {
        abort: conf.abort.as_ref().and_then(|a| {
            let status = u32::try_from(a.http_status)
                .ok()
                .filter(|s| STATUSES.contains(s))?;
            Some(message!(FaultAbort {
                percentage: percentage(&a.percentage),
                error_type: Some(ErrorType::HttpStatus(status)),
            }))
        }),
        delay: conf
            .delay
            .as_ref()
            .filter(|d| d.value.nanos() > 0)
            .map(|d| message!(FaultDelay {
                percentage: percentage(&d.percentage),
                fault_delay_secifier: duration(Some(d.value)).map(FaultDelaySecifier::FixedDelay),
            })),
        response_rate_limit: conf.response_bandwidth.as_ref().and_then(|b| {
            let limit_kbps = kbps(&b.limit)?;
            Some(message!(FaultRateLimit {
                percentage: percentage(&b.percentage),
                limit_type: Some(LimitType::FixedLimit(message!(FixedLimit { limit_kbps }))),
            }))
        }),
    });
    (fault != HttpFault::default()).then_some(fault)
}

/// Everything that is said about a client happens to it, not only the most specific.
fn of_rules<'r>(mesh: &str, rules: impl Iterator<Item = &'r InboundRule>) -> Vec<HttpFilter> {
    let mut out = Vec::new();
    for rule in rules {
        let Some(matcher) = others_skip(mesh, rule.r#match.as_ref()) else {
            continue;
        };
        let name = Kri::of(&rule.origin.policy).to_string();
        out.extend(faults(&rule.conf.tree()).iter().map(|fault| {
            let extension = message!(TypedExtensionConfig {
                name: FILTER.to_owned(),
                typed_config: Some(pack(fault)),
            });
            let config = message!(ExtensionWithMatcher {
                xds_matcher: Some(matcher.clone()),
                extension_config: Some(extension),
            });
            http_filter(&name, &config)
        }));
    }
    out
}

/// Whom a match does not mean passes by the filter. `None`: it can mean nobody.
fn others_skip(mesh: &str, r#match: Option<&Match>) -> Option<Matcher> {
    let Some(r#match) = r#match.filter(|m| m.spiffe_id.is_some() || m.sni.is_some()) else {
        return Some(Matcher::default());
    };
    let meant = client_matches(mesh, r#match)?;
    let skip = message!(MatchedAction {
        name: "skip".to_owned(),
        typed_config: Some(pack(&message!(SkipFilter {}))),
    });
    let others = message!(FieldMatcher {
        predicate: Some(message!(Predicate {
            match_type: Some(MatchType::NotMatcher(Box::new(meant))),
        })),
        on_match: Some(message!(OnMatch {
            on_match: Some(on_match::OnMatch::Action(skip)),
        })),
    });
    Some(message!(Matcher {
        matcher_type: Some(MatcherType::MatcherList(message!(MatcherList {
            matchers: vec![others],
        }))),
    }))
}

fn by_tags(from: &ClientRules) -> Vec<HttpFilter> {
    let of_rule = |rule: &ikada_policy::SubsetRule| {
        let headers = headers(&rule.subset);
        faults(&rule.conf).into_iter().map(move |fault| {
            http_filter(
                FILTER,
                &message!(HttpFault {
                    headers: headers.clone(),
                    ..fault
                }),
            )
        })
    };
    from.subsets.iter().flat_map(of_rule).collect()
}

/// What a request of such a client says: all of the tags that it has, none of those that it has
/// not.
fn headers(subset: &[SubsetTag]) -> Vec<HeaderMatcher> {
    let mut has: Vec<&SubsetTag> = subset.iter().filter(|t| !t.not).collect();
    has.sort_by_key(|t| &t.key);
    let header = |tags: &[&SubsetTag], invert_match| {
        message!(HeaderMatcher {
            invert_match,
            ..header_with(SENDER, matching(&regex(tags)))
        })
    };
    let positive = (!has.is_empty()).then(|| header(&has, false));
    positive
        .into_iter()
        .chain(subset.iter().filter(|t| t.not).map(|t| header(&[t], true)))
        .collect()
}

/// Escapes the characters that have a meaning in a regular expression, except for the dot, which
/// Kuma leaves as it is in keys.
fn quoted(text: &str) -> String {
    text.chars()
        .flat_map(|c| {
            r"\+*?()|[]{}^$"
                .contains(c)
                .then_some('\\')
                .into_iter()
                .chain([c])
        })
        .collect()
}

pub(super) fn regex(tags: &[&SubsetTag]) -> String {
    let tag = |t: &&SubsetTag| match t.value.as_str() {
        "*" => format!("&{}=.*", quoted(&t.key)),
        value => format!(
            "&{}=[^&]*{}[,&].*",
            quoted(&t.key),
            quoted(value).replace('.', "\\.")
        ),
    };
    format!(".*{}", tags.iter().map(tag).collect::<String>())
}

/// Every request through a listener of a gateway.
pub(super) fn gateway(item: &mut ListenerItem, port: &Listening<'_>) {
    let faults: Vec<HttpFilter> = port
        .to_mesh()
        .map(faults)
        .unwrap_or_default()
        .iter()
        .map(|fault| http_filter(FILTER, fault))
        .collect();
    add(item, &faults);
}

#[cfg(test)]
mod tests {
    use super::*;
    use envoy_types::pb::envoy::{
        config::route::v3::header_matcher::HeaderMatchSpecifier,
        r#type::matcher::v3::{StringMatcher, string_matcher::MatchPattern},
    };
    use serde_json::json;

    #[test]
    fn what_envoy_would_refuse_is_left_out() {
        let of = |fault| faults(&json!({"http": [fault]}));
        assert!(
            of(json!({
                "abort": {"httpStatus": 150, "percentage": 1},
                "delay": {"value": "0s", "percentage": 1},
            }))
            .is_empty()
        );
        assert!(of(json!({"responseBandwidth": {"limit": "0 kbps", "percentage": 1}})).is_empty());
        let all = of(json!({
            "abort": {"httpStatus": 150, "percentage": 1},
            "delay": {"value": "1s", "percentage": "0.5"},
        }));
        assert!(
            all[0].abort.is_none()
                && all[0].delay.as_ref().unwrap().percentage == Some(fraction(0.5))
        );
    }

    #[test]
    fn bandwidths() {
        assert_eq!(
            ["10kbps", "5 Mbps", "2Gbps", "kbps", "1 mbps"].map(kbps),
            [Some(10), Some(5000), Some(2_000_000), None, Some(1000)]
        );
    }

    #[test]
    fn clients_are_told_apart_by_what_they_have_and_have_not() {
        let tag = |key: &str, value: &str, not| SubsetTag {
            key: key.to_owned(),
            value: value.to_owned(),
            not,
        };
        let subset = [
            tag("version", "1.0", false),
            tag("kuma.io/service", "web", false),
            tag("a", "x", true),
            tag("a", "y", true),
            tag("b", "*", true),
        ];
        let seen: Vec<(bool, String)> = headers(&subset)
            .into_iter()
            .map(|h| match h.header_match_specifier {
                Some(HeaderMatchSpecifier::StringMatch(StringMatcher {
                    match_pattern: Some(MatchPattern::SafeRegex(r)),
                    ..
                })) => (h.invert_match, r.regex),
                other => panic!("{other:?}"),
            })
            .collect();
        let expected = [
            (
                false,
                r".*&kuma.io/service=[^&]*web[,&].*&version=[^&]*1\.0[,&].*",
            ),
            (true, ".*&a=[^&]*x[,&].*"),
            (true, ".*&a=[^&]*y[,&].*"),
            (true, ".*&b=.*"),
        ];
        assert_eq!(seen, expected.map(|(not, regex)| (not, regex.to_owned())));
    }
}
