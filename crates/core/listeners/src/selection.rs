//! Translates the `filter_chain_match` of chains into a `filter_chain_matcher`, which can leave a
//! chain out without changing it.
//!
//! Envoy narrows the chains down by one criterion after the other. It takes the most specific value
//! that fits, or else the chains without a value, and it never goes back.

use crate::{chain::Chain, fields::pack};
use bytes::Bytes;
use envoy_types::pb::{
    envoy::{
        config::{core::v3 as core, listener::v3::FilterChainMatch},
        extensions::matching::common_inputs::network::v3::{
            ApplicationProtocolInput, DestinationIpInput, DestinationPortInput, ServerNameInput,
            SourceIpInput, TransportProtocolInput,
        },
    },
    google::protobuf::{Any, StringValue, UInt32Value},
    xds::{
        core::v3::{CidrRange, TypedExtensionConfig},
        r#type::matcher::v3::{
            Matcher, StringMatcher,
            matcher::{
                MatcherList, MatcherTree, MatcherType, OnMatch,
                matcher_list::{
                    FieldMatcher, Predicate,
                    predicate::{MatchType, SinglePredicate, single_predicate},
                },
                matcher_tree::TreeType,
                on_match,
            },
            string_matcher::MatchPattern,
        },
    },
};
use ikada_message::message;
use ipnet::IpNet;
use prost::Message;
use std::{cmp::Reverse, collections::BTreeMap, mem::take};

/// The lists of one chain multiply each other, so the branches are limited.
const MAX_BRANCHES: usize = 100_000;
/// No chain has this name, so Envoy closes the connection.
const NO_CHAIN: &str = "none";

#[derive(Clone, Copy, PartialEq)]
enum Criterion {
    Port,
    Address,
    ServerName,
    Transport,
    Application,
    Source,
}

const ORDER: [Criterion; 6] = [
    Criterion::Port,
    Criterion::Address,
    Criterion::ServerName,
    Criterion::Transport,
    Criterion::Application,
    Criterion::Source,
];

/// The more specific value of a criterion is the lesser.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Value {
    Exact(String),
    Suffix(Reverse<usize>, String),
    Contains(String),
    Range(IpNet),
}

struct Candidate<'a> {
    name: &'a str,
    /// They are in the [`ORDER`] of the criteria.
    values: [Vec<Value>; 6],
}

/// `xds.type.matcher.v3.IPMatcher`, which `envoy-types` lacks.
#[derive(Message)]
struct IpMatcher {
    #[prost(message, repeated, tag = "1")]
    range_matchers: Vec<IpRangeMatcher>,
}

#[derive(Message)]
struct IpRangeMatcher {
    #[prost(message, repeated, tag = "1")]
    ranges: Vec<CidrRange>,
    #[prost(message, optional, tag = "2")]
    on_match: Option<OnMatch>,
}

/// Encodes the matcher for chains with their names. It is `None` if it might choose differently.
pub fn matcher<'a>(chains: impl Iterator<Item = (&'a Chain, &'a str)>) -> Option<Bytes> {
    let candidates = chains.map(|(chain, name)| {
        let values = values(chain.conditions.clone()?)?;
        Some(Candidate { name, values })
    });
    let candidates: Vec<Candidate<'_>> = candidates.collect::<Option<_>>()?;
    let mut branches_left = MAX_BRANCHES;
    let choice = choose(&Vec::from_iter(&candidates), 0, &mut branches_left)?;
    let matcher = match choice.on_match {
        Some(on_match::OnMatch::Matcher(matcher)) => *matcher,
        _ => message!(Matcher {
            matcher_type: None,
            on_no_match: Some(Box::new(choice)),
        }),
    };
    Some(matcher.encode_to_vec().into())
}

pub fn network(range: &core::CidrRange) -> Option<IpNet> {
    let length = range.prefix_len.unwrap_or_default().value.try_into().ok()?;
    let network = IpNet::new(range.address_prefix.parse().ok()?, length).ok()?;
    Some(network.trunc())
}

fn ranges(list: &[core::CidrRange]) -> Option<Vec<Value>> {
    let values = list.iter().map(|range| network(range).map(Value::Range));
    values.collect()
}

fn values(mut conditions: FilterChainMatch) -> Option<[Vec<Value>; 6]> {
    let port = take(&mut conditions.destination_port).map(|port| port.value.to_string());
    let names = take(&mut conditions.server_names).into_iter().map(|name| {
        let name = name.to_ascii_lowercase();
        match name.strip_prefix("*.") {
            Some(domain) => Some(Value::Suffix(Reverse(name.len()), format!(".{domain}"))),
            None => (!name.is_empty() && !name.contains('*')).then_some(Value::Exact(name)),
        }
    });
    let transport = Some(take(&mut conditions.transport_protocol)).filter(|one| !one.is_empty());
    // Envoy's input has all protocols of the client, each in quotes.
    let protocols = take(&mut conditions.application_protocols).into_iter();
    let protocols = protocols.map(|protocol| Value::Contains(format!("'{protocol}'")));
    let values = [
        Vec::from_iter(port.map(Value::Exact)),
        ranges(&take(&mut conditions.prefix_ranges))?,
        names.collect::<Option<_>>()?,
        Vec::from_iter(transport.map(Value::Exact)),
        protocols.collect(),
        ranges(&take(&mut conditions.source_prefix_ranges))?,
    ];
    (conditions == FilterChainMatch::default()).then_some(values)
}

fn choose(candidates: &[&Candidate<'_>], level: usize, left: &mut usize) -> Option<OnMatch> {
    let Some(&criterion) = ORDER.get(level) else {
        let value = match candidates {
            [] => NO_CHAIN.to_owned(),
            [one] => one.name.to_owned(),
            _ => return None,
        };
        let action = extension("chain", pack(&message!(StringValue { value })));
        return Some(outcome(on_match::OnMatch::Action(action)));
    };
    let mut by_value: BTreeMap<&Value, Vec<&Candidate<'_>>> = BTreeMap::new();
    let mut without_value = Vec::new();
    for &candidate in candidates {
        let values = &candidate.values[level];
        *left = left.checked_sub(values.len())?;
        without_value.extend(values.is_empty().then_some(candidate));
        for value in values {
            by_value.entry(value).or_default().push(candidate);
        }
    }
    // Between two chains with application protocols, the client's order of those decides.
    if criterion == Criterion::Application && candidates.len() > without_value.len() + 1 {
        return None;
    }
    let otherwise = choose(&without_value, level + 1, left)?;
    if by_value.is_empty() {
        return Some(otherwise);
    }
    let mut branches = Vec::new();
    for (value, group) in by_value {
        branches.push((value, choose(&group, level + 1, left)?));
    }
    let matcher = message!(Matcher {
        matcher_type: Some(branch(criterion, branches)),
        on_no_match: Some(Box::new(otherwise)),
    });
    Some(outcome(on_match::OnMatch::Matcher(Box::new(matcher))))
}

fn branch(criterion: Criterion, branches: Vec<(&Value, OnMatch)>) -> MatcherType {
    let input = match criterion {
        Criterion::Port => pack(&message!(DestinationPortInput {})),
        Criterion::Address => pack(&message!(DestinationIpInput {})),
        Criterion::ServerName => pack(&message!(ServerNameInput {})),
        Criterion::Transport => pack(&message!(TransportProtocolInput {})),
        Criterion::Application => pack(&message!(ApplicationProtocolInput {})),
        Criterion::Source => pack(&message!(SourceIpInput {})),
    };
    let input = Some(extension("input", input));
    let mut matchers = Vec::new();
    let mut range_matchers = Vec::new();
    for (value, choice) in branches {
        let on_match = Some(choice);
        let pattern = match value {
            Value::Exact(text) => MatchPattern::Exact(text.clone()),
            Value::Suffix(_, text) => MatchPattern::Suffix(text.clone()),
            Value::Contains(text) => MatchPattern::Contains(text.clone()),
            Value::Range(range) => {
                let value = range.prefix_len().into();
                let ranges = vec![message!(CidrRange {
                    address_prefix: range.addr().to_string(),
                    prefix_len: Some(message!(UInt32Value { value })),
                })];
                range_matchers.push(IpRangeMatcher { ranges, on_match });
                continue;
            }
        };
        let single = message!(SinglePredicate {
            input: input.clone(),
            matcher: Some(single_predicate::Matcher::ValueMatch(message!(
                StringMatcher {
                    match_pattern: Some(pattern),
                    ignore_case: criterion == Criterion::ServerName,
                }
            ))),
        });
        let predicate = Some(message!(Predicate {
            match_type: Some(MatchType::SinglePredicate(single)),
        }));
        matchers.push(message!(FieldMatcher {
            predicate,
            on_match,
        }));
    }
    if !matches!(criterion, Criterion::Address | Criterion::Source) {
        return MatcherType::MatcherList(message!(MatcherList { matchers }));
    }
    let ranges = message!(Any {
        type_url: "type.googleapis.com/xds.type.matcher.v3.IPMatcher".to_owned(),
        value: IpMatcher { range_matchers }.encode_to_vec(),
    });
    MatcherType::MatcherTree(message!(MatcherTree {
        input,
        tree_type: Some(TreeType::CustomMatch(extension("ranges", ranges))),
    }))
}

fn extension(name: &str, config: Any) -> TypedExtensionConfig {
    message!(TypedExtensionConfig {
        name: name.to_owned(),
        typed_config: Some(config),
    })
}

fn outcome(on_match: on_match::OnMatch) -> OnMatch {
    message!(OnMatch {
        on_match: Some(on_match),
        keep_matching: false,
    })
}
