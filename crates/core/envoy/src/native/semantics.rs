//! Rules that Envoy enforces in its code and not in its message types, for the messages that
//! patches commonly set.

use super::error::RuleError;
use ikada_model::envoy_rules::{self, format};
use prost_reflect::{DynamicMessage, ReflectMessage};

fn text(message: &DynamicMessage, field: &str) -> String {
    message
        .get_field_by_name(field)
        .and_then(|value| Some(value.as_str()?.to_owned()))
        .unwrap_or_default()
}

fn part(message: &DynamicMessage, field: &str) -> Option<DynamicMessage> {
    message
        .get_field_by_name(field)
        .filter(|_| message.has_field_by_name(field))?
        .as_message()
        .cloned()
}

/// The nanoseconds of a `google.protobuf.Duration`.
pub(super) fn nanos(duration: &DynamicMessage) -> f64 {
    let seconds = duration
        .get_field_by_name("seconds")
        .and_then(|value| value.as_i64())
        .unwrap_or_default();
    seconds as f64 * 1e9
        + f64::from(
            duration
                .get_field_by_name("nanos")
                .and_then(|value| value.as_i32())
                .unwrap_or_default(),
        )
}

/// Checks the fields of one message, not those of the messages in it. The error names the field.
pub(super) fn check(message: &DynamicMessage) -> Result<(), (&'static str, RuleError)> {
    match message.descriptor().full_name() {
        "envoy.type.matcher.v3.RegexMatcher" => envoy_rules::regex(&text(message, "regex"))
            .map_err(|why| ("regex", RuleError::Value(why))),
        "envoy.config.route.v3.Route"
        | "envoy.config.route.v3.VirtualHost"
        | "envoy.config.route.v3.RouteConfiguration" => headers(message),
        "envoy.config.route.v3.RetryPolicy.RetryBackOff" => match (
            part(message, "base_interval"),
            part(message, "max_interval"),
        ) {
            (Some(base), Some(max)) if nanos(&max) < nanos(&base) => {
                Err(("max_interval", RuleError::BelowBaseInterval))
            }
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

fn headers(message: &DynamicMessage) -> Result<(), (&'static str, RuleError)> {
    let list = |field: &str| {
        message
            .get_field_by_name(field)
            .and_then(|value| Some(value.as_list()?.to_vec()))
            .unwrap_or_default()
    };
    for field in ["request_headers_to_add", "response_headers_to_add"] {
        for header in list(field)
            .iter()
            .filter_map(|option| part(option.as_message()?, "header"))
        {
            let value = text(&header, "value");
            envoy_rules::header_name(&text(&header, "key"))
                .and_then(|()| format::check(&value))
                .map_err(|why| (field, RuleError::Value(why)))?;
            if format::has_stray_percent(&value) {
                return Err((field, RuleError::StrayPercent));
            }
        }
    }
    for field in ["request_headers_to_remove", "response_headers_to_remove"] {
        list(field)
            .iter()
            .try_for_each(|name| envoy_rules::removable_header(name.as_str().unwrap_or_default()))
            .map_err(|why| (field, RuleError::Value(why)))?;
    }
    Ok(())
}
