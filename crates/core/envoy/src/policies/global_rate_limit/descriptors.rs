//! What Envoy tells the rate limit service about a request: one descriptor for each limit that
//! applies to it.

use super::Limited;
use crate::wire::{
    encode::pack,
    proto::{header_with, matching, u32v},
    resources::http_filter,
};
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::TypedExtensionConfig,
            route::v3::{
                RateLimit,
                rate_limit::{
                    Action, Override,
                    action::{ActionSpecifier, GenericKey, HeaderValueMatch, MaskedRemoteAddress},
                    r#override::{DynamicMetadata, OverrideSpecifier},
                },
            },
        },
        extensions::{
            filters::{
                http::set_metadata::v3 as set_metadata,
                network::http_connection_manager::v3::HttpFilter,
            },
            rate_limit_descriptors::expr::v3::{Descriptor, descriptor::ExprSpecifier},
        },
        r#type::metadata::v3::{
            MetadataKey,
            metadata_key::{PathSegment, path_segment::Segment},
        },
    },
    google::protobuf::{Struct, Value, value::Kind},
};
use ikada_message::message;
use ikada_model::{
    kinds::{
        mesh_global_rate_limit::{
            Algorithm, CLIENT_ENTRY, Key, KeyKind, LIMIT_ENTRY, OnRequest, SHADOW_ENTRY, Server,
            ValueLimit,
        },
        mesh_rate_limit::Rate,
    },
    labels::TAG_SERVICE,
};
use ikada_policy::budget;
use prost::Message;
use std::collections::BTreeSet;

/// The namespace of the dynamic metadata that has the limits for Envoy's own service.
const METADATA: &str = "ikada.global_rate_limit";
/// The intervals of that service, in milliseconds.
const UNITS: [(&str, i64); 4] = [
    ("SECOND", 1000),
    ("MINUTE", 60_000),
    ("HOUR", 3_600_000),
    ("DAY", 86_400_000),
];

fn millis(rate: &Rate) -> i64 {
    (rate.interval.nanos() / 1_000_000).max(1)
}

/// Each rate, with the header that it depends on.
fn limits(limited: &Limited) -> impl Iterator<Item = (&Rate, Option<(&OnRequest, &ValueLimit)>)> {
    let by_header = limited.http.ratelimit_on_request.iter().flatten();
    let by_header = by_header.flat_map(|header| {
        header
            .limits
            .iter()
            .map(move |limit| (&limit.request_rate, Some((header, limit))))
    });
    limited
        .http
        .request_rate
        .iter()
        .map(|rate| (rate, None))
        .chain(by_header)
}

/// Envoy may read a `%` in a value as the start of a command.
fn literal(value: &str) -> String {
    value.replace('%', "_25")
}

fn constant(key: &str, value: &str) -> ActionSpecifier {
    ActionSpecifier::GenericKey(message!(GenericKey {
        descriptor_key: key.to_owned(),
        descriptor_value: literal(value),
    }))
}

fn expression(text: String, skip_if_error: bool) -> ActionSpecifier {
    let descriptor = message!(Descriptor {
        descriptor_key: CLIENT_ENTRY.to_owned(),
        skip_if_error,
        expr_specifier: Some(ExprSpecifier::Text(text)),
    });
    ActionSpecifier::Extension(message!(TypedExtensionConfig {
        name: "envoy.rate_limit_descriptors.expr".to_owned(),
        typed_config: Some(pack(&descriptor)),
    }))
}

/// Envoy drops a descriptor that lacks an entry, so all clients without a usable key get the same
/// one.
fn client(key: &Key) -> Option<ActionSpecifier> {
    Some(match key.kind {
        KeyKind::Service => return None,
        KeyKind::Identity => expression(
            "connection.mtls ? connection.uri_san_peer_certificate : '-'".to_owned(),
            false,
        ),
        // The action `request_headers` takes the first value of a repeated header, and the
        // application may take the last. Here they are joined by commas, which the pattern
        // excludes.
        KeyKind::Header => {
            let name = format!("{:?}", key.name.as_deref()?);
            let value = format!("request.headers[{name}]");
            let text = format!(
                "{name} in request.headers && {value}.matches('^[ -+.-~-]+$') && size({value}) <= \
                 4096 ? {value} : '-'"
            );
            expression(text, false)
        }
        // One IPv6 client has a whole /64.
        KeyKind::Address => ActionSpecifier::MaskedRemoteAddress(message!(MaskedRemoteAddress {
            v4_prefix_mask_len: u32v(32),
            v6_prefix_mask_len: u32v(64),
        })),
    })
}

/// All addresses such as `::ffff:192.0.2.1` are in one /64, so a further entry tells them apart.
/// Only one from `X-Forwarded-For` has the port 0. For any other the division leaves the entry out.
fn mapped_address(key: &Key) -> Option<ActionSpecifier> {
    let text = "source.address.matches('^.::ffff:[0-9.]+.:0$') ? source.address : 1 / 0";
    (key.kind == KeyKind::Address).then(|| expression(text.to_owned(), true))
}

/// Newer Envoys read a pattern and a header as Latin-1, and older ones as UTF-8. A character that
/// is not escaped matches its UTF-8 in both.
fn quote(character: char) -> String {
    let escaped = format!("\\x{{{:x}}}", u32::from(character));
    match character {
        '0'..='9' | 'A'..='Z' | 'a'..='z' => character.to_string(),
        '\u{80}'..='\u{ff}' => format!("(?:{character}|{escaped})"),
        _ if character.is_ascii() => escaped,
        _ => character.to_string(),
    }
}

/// It holds if any value of a repeated header is this one, whether or not Envoy joins them. `\C`
/// also matches bytes that are not UTF-8.
fn has_value(name: &str, value: &str) -> ActionSpecifier {
    let quoted: String = value.chars().map(quote).collect();
    let regex = format!(r"(\C*,[ \t]*)?{quoted}([ \t]*,\C*)?");
    let header = header_with(name, matching(&regex));
    let descriptor_key = format!("header:{name}");
    let descriptor_value = literal(value);
    ActionSpecifier::HeaderValueMatch(message!(HeaderValueMatch {
        descriptor_key,
        descriptor_value,
        headers: vec![header],
    }))
}

fn metadata_name(rate: &Rate) -> String {
    format!("{}/{}", rate.num, millis(rate))
}

/// The `rate_limits` of a virtual host.
pub(super) fn all(limited: &Limited) -> Vec<RateLimit> {
    let algorithm = if limited.http.algorithm == Some(Algorithm::SlidingWindow) {
        "sliding"
    } else {
        "fixed"
    };
    let descriptor = |(rate, header): (&Rate, Option<(&OnRequest, &ValueLimit)>)| {
        let mut actions = vec![constant(TAG_SERVICE, &limited.service)];
        actions.extend(limited.port.map(|port| constant("port", &port.to_string())));
        actions.extend(limited.policy.iter().map(|name| constant("policy", name)));
        actions.extend(header.map_or_else(
            || client(limited.http.key.as_ref()?),
            |(header, limit)| Some(has_value(&header.name, &limit.value)),
        ));
        let key = limited.http.key.as_ref().filter(|_| header.is_none());
        actions.extend(key.and_then(mapped_address));
        let mut limit = None;
        if matches!(limited.server, Server::Mesh(_)) {
            actions.push(constant(
                LIMIT_ENTRY,
                &format!("{}/{}/{algorithm}", rate.num, millis(rate)),
            ));
            actions.extend(limited.is_shadow.then(|| constant(SHADOW_ENTRY, "true")));
        } else {
            let key = message!(MetadataKey {
                key: METADATA.to_owned(),
                path: vec![message!(PathSegment {
                    segment: Some(Segment::Key(metadata_name(rate))),
                })],
            });
            limit = Some(message!(Override {
                override_specifier: Some(OverrideSpecifier::DynamicMetadata(message!(
                    DynamicMetadata {
                        metadata_key: Some(key),
                    }
                ))),
            }));
        }
        let made = message!(RateLimit {
            actions: actions
                .into_iter()
                .map(|action| message!(Action {
                    action_specifier: Some(action),
                }))
                .collect(),
            limit,
            stage: u32v(limited.stage).filter(|stage| stage.value > 0),
        });
        budget::bytes(
            size_of::<RateLimit>() + made.actions.len() * size_of::<Action>() + made.encoded_len(),
        );
        made
    };
    limits(limited).map(descriptor).collect()
}

/// The same rate in the shortest unit that is not shorter than its interval, or else in days.
fn in_unit(rate: &Rate) -> (&'static str, u32) {
    let (unit, length) = UNITS
        .into_iter()
        .find(|(_, length)| *length >= millis(rate))
        .unwrap_or(UNITS[3]);
    (
        unit,
        u32::try_from(i64::from(rate.num) * length / millis(rate))
            .unwrap_or(u32::MAX)
            .max(1),
    )
}

/// The filter that gives Envoy's own service the limits. Envoy 1.38 takes the limit of a descriptor
/// only from dynamic metadata.
pub(super) fn overrides<'l>(all: impl IntoIterator<Item = &'l Limited>) -> Option<HttpFilter> {
    let is_external = |limited: &&Limited| !matches!(limited.server, Server::Mesh(_));
    let mut external = all.into_iter().filter(is_external).peekable();
    external.peek()?;
    let value = |kind| message!(Value { kind: Some(kind) });
    let mut seen = BTreeSet::new();
    let fields = external
        .flat_map(limits)
        .filter(|(rate, _)| seen.insert(metadata_name(rate)))
        .map(|(rate, _)| {
            let (unit, num) = in_unit(rate);
            let fields = [
                ("unit", Kind::StringValue(unit.to_owned())),
                ("requests_per_unit", Kind::NumberValue(num.into())),
            ];
            let fields = fields
                .into_iter()
                .map(|(name, kind)| (name.to_owned(), value(kind)))
                .collect();
            (
                metadata_name(rate),
                value(Kind::StructValue(message!(Struct { fields }))),
            )
        });
    let metadata = message!(set_metadata::Metadata {
        metadata_namespace: METADATA.to_owned(),
        value: Some(message!(Struct {
            fields: fields.collect(),
        })),
    });
    Some(http_filter(
        "envoy.filters.http.set_metadata",
        &message!(set_metadata::Config {
            metadata: vec![metadata],
        }),
    ))
}
