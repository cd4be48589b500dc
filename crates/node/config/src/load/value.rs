//! Parses and checks the value of one setting.

use crate::settings::{Setting, ValueKind};
use anyhow::{Context, Result, bail};
use ikada_model::duration::GoDuration;
use serde_json::{Map, Value};
use std::time::Duration;

pub(super) fn is_default(setting: &Setting, value: &Value) -> bool {
    match value {
        Value::String(s) => {
            s == setting.default
                || (setting.kind == ValueKind::Duration
                    && parse_duration(s).ok() == parse_duration(setting.default).ok())
        }
        Value::Array(a) => a.is_empty(),
        Value::Null => true,
        other => {
            let text = other.to_string();
            text == setting.default
        }
    }
}

/// A number or a switch that is written as text, in quotes, or as `yes` and `off`, which are
/// switches for Kuma; and a text that is written as a switch.
pub(super) fn as_meant(setting: &Setting, value: &Value) -> Value {
    let text = match value {
        Value::String(text) => text,
        Value::Bool(b) if setting.kind == ValueKind::Text => return Value::String(b.to_string()),
        Value::Array(all)
            if setting.key == "multizone.zone.globalAddress"
                && all.iter().all(Value::is_string) =>
        {
            return all
                .iter()
                .filter_map(Value::as_str)
                .collect::<Vec<_>>()
                .join(",")
                .into();
        }
        Value::Object(all) if setting.kind == ValueKind::Map => {
            let scalar = |value: &Value| {
                if value.is_number() || value.is_boolean() {
                    value.to_string().into()
                } else {
                    value.clone()
                }
            };
            return pairs(setting.default)
                .into_iter()
                .flatten()
                .chain(all.iter().map(|(key, value)| (key.clone(), scalar(value))))
                .collect();
        }
        Value::Object(all) if setting.key == "awsIAM.rolesToAssumeForAccounts" => {
            return all
                .iter()
                .map(|(account, role)| format!("{account}={}", role.as_str().unwrap_or_default()))
                .collect();
        }
        _ => return value.clone(),
    };
    match (setting.kind, text.trim().to_ascii_lowercase().as_str()) {
        (ValueKind::Bool, "true" | "yes" | "on" | "y") => Value::Bool(true),
        (ValueKind::Bool, "false" | "no" | "off" | "n") => Value::Bool(false),
        (ValueKind::Int, digits) => digits
            .parse::<u64>()
            .map_or_else(|_| value.clone(), Value::from),
        _ => value.clone(),
    }
}

pub(super) fn check(setting: &Setting, value: &Value) -> Result<()> {
    let ok = match (setting.kind, value) {
        (_, Value::Null) => true,
        (ValueKind::Int | ValueKind::Duration, Value::String(s))
            if s.is_empty() && setting.default.is_empty() =>
        {
            true
        }
        (ValueKind::Bool, Value::Bool(_)) => true,
        (ValueKind::Int, Value::Number(n)) => n.is_u64(),
        (ValueKind::Duration, Value::String(s)) => return parse_duration(s).map(|_| ()),
        (ValueKind::Text, Value::String(_) | Value::Number(_)) => true,
        (ValueKind::List, Value::Array(_)) => true,
        (ValueKind::Map, Value::Object(all)) => all.values().all(Value::is_string),
        _ => false,
    };
    if ok {
        return Ok(());
    }
    let wanted = match setting.kind {
        ValueKind::Bool => "true or false",
        ValueKind::Int => "a whole number",
        ValueKind::Duration => "a duration such as \"10s\"",
        ValueKind::Text => "text",
        ValueKind::List => "a list",
        ValueKind::Map => "a mapping of strings",
    };
    // A list, a mapping or a text of several words may have swallowed the next line, and a token
    // with it.
    match value {
        Value::Array(_) => bail!("must be {wanted}, not a list"),
        Value::Object(_) => bail!("must be {wanted}, not a mapping"),
        Value::String(text) if text.len() > 32 || text.contains(char::is_whitespace) => {
            bail!("must be {wanted}")
        }
        _ => bail!("must be {wanted}, not {value}"),
    }
}

/// `None`: the variable is empty, which counts as one that is not set: a unit may hand through a
/// variable that nobody filled. A list is the exception, since an empty one says something: nobody,
/// nothing.
pub(super) fn from_env(setting: &Setting, text: &str) -> Result<Option<Value>> {
    if text.trim().is_empty() && setting.kind != ValueKind::List {
        return Ok(None);
    }
    let value = match setting.kind {
        ValueKind::Bool => match text.trim() {
            "true" | "True" | "TRUE" | "t" | "T" | "1" => Value::Bool(true),
            "false" | "False" | "FALSE" | "f" | "F" | "0" => Value::Bool(false),
            other => bail!("must be true or false, not {other:?}"),
        },
        ValueKind::Int => Value::from(
            text.trim()
                .parse::<u64>()
                .map_err(|_| anyhow::anyhow!("must be a whole number, not {text:?}"))?,
        ),
        ValueKind::Duration | ValueKind::Text => Value::String(text.to_owned()),
        ValueKind::List if setting.key == crate::default_resources::KEY && !text.is_empty() => {
            serde_json::from_str(text).context("must be a list in JSON")?
        }
        ValueKind::List => split(text).collect(),
        ValueKind::Map => pairs(text)
            .context("must be KEY:VALUE pairs, separated by commas")?
            .into(),
    };
    check(setting, &value)?;
    Ok(Some(value))
}

pub(super) fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

pub(super) fn pairs(list: &str) -> Option<Map<String, Value>> {
    split(list)
        .map(|pair| {
            pair.split_once(':')
                .map(|(key, value)| (key.to_owned(), value.into()))
        })
        .collect()
}

/// A Go duration that is not negative. `0` is accepted without a unit.
pub(super) fn parse_duration(text: &str) -> Result<Duration> {
    let duration = GoDuration::parse(text).map_err(|e| anyhow::anyhow!("{e}"))?;
    duration
        .to_std()
        .with_context(|| format!("{text:?} must not be negative"))
}
