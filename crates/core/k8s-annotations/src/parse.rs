//! The parsers of annotations. Each takes the key only to name it in an error.

use crate::{
    AnnotationError, ValueError,
    values::{self, ReachableBackends},
};
use ikada_model::{GoDuration, Labels, Tags, yaml};
use std::{
    num::{IntErrorKind, ParseIntError},
    str::FromStr,
};

type Result<T> = std::result::Result<T, AnnotationError>;

pub fn text(_key: &str, value: &str) -> Result<String> {
    Ok(value.to_owned())
}

pub fn boolean(key: &str, value: &str) -> Result<bool> {
    match value {
        "true" | "yes" => Ok(true),
        "false" | "no" => Ok(false),
        _ => Err(AnnotationError::Boolean {
            key: key.to_owned(),
            value: value.to_owned(),
        }),
    }
}

/// Parses a boolean that may also be `enabled` or `disabled`.
pub fn enabled(key: &str, value: &str) -> Result<bool> {
    match value {
        "enabled" => Ok(true),
        "disabled" => Ok(false),
        _ => boolean(key, value),
    }
}

pub fn number<T: FromStr<Err = ParseIntError>>(key: &str, value: &str) -> Result<T> {
    T::from_str(value).map_err(|error| AnnotationError::Number {
        key: key.to_owned(),
        value: value.to_owned(),
        reason: match error.kind() {
            IntErrorKind::PosOverflow => "value out of range",
            _ => "invalid syntax",
        },
    })
}

pub fn resource_port(key: &str, value: &str) -> Result<u32> {
    value.parse().map_err(|_| AnnotationError::Port {
        key: key.to_owned(),
        value: value.to_owned(),
    })
}

pub fn duration(key: &str, value: &str) -> Result<GoDuration> {
    let key = key.to_owned();
    match GoDuration::parse(value) {
        Ok(duration) if duration.to_std().is_some() => Ok(duration),
        Ok(_) => Err(AnnotationError::NegativeDuration { key }),
        Err(error) => Err(AnnotationError::Duration {
            key,
            reason: error.to_string(),
        }),
    }
}

fn split(value: &str, separator: char) -> impl Iterator<Item = &str> {
    value.split(separator).filter(|item| !item.is_empty())
}

pub fn comma_list(_key: &str, value: &str) -> Result<Vec<String>> {
    Ok(split(value, ',').map(str::to_owned).collect())
}

pub fn semicolon_list(_key: &str, value: &str) -> Result<Vec<String>> {
    Ok(split(value, ';').map(str::to_owned).collect())
}

/// Parses `a=1;b=2`. The last value of a name wins.
pub fn map(key: &str, value: &str) -> Result<Labels> {
    let mut map = Labels::new();
    for item in split(value, ';') {
        let (name, value) = item
            .split_once('=')
            .filter(|(name, value)| !name.is_empty() && !value.contains('='))
            .ok_or_else(|| AnnotationError::Map {
                key: key.to_owned(),
            })?;
        map.insert(name.to_owned(), value.to_owned());
    }
    Ok(map)
}

pub fn tags(key: &str, value: &str) -> Result<Tags> {
    serde_json::from_str(value).map_err(|error| AnnotationError::Tags {
        key: key.to_owned(),
        error,
    })
}

pub fn reachable_backends(key: &str, value: &str) -> Result<ReachableBackends> {
    if value.trim().is_empty() {
        return Ok(ReachableBackends::default());
    }
    let invalid = || AnnotationError::Yaml {
        key: key.to_owned(),
    };
    let document = yaml::parse(value).map_err(|_| invalid())?;
    let backends: Option<ReachableBackends> =
        serde_json::from_value(document).map_err(|_| invalid())?;
    Ok(backends.unwrap_or_default())
}

fn invalid(key: &str, error: ValueError) -> AnnotationError {
    AnnotationError::Value {
        key: key.to_owned(),
        error,
    }
}

pub fn quantity(key: &str, value: &str) -> Result<String> {
    values::check_quantity(value).map_err(|error| invalid(key, error))?;
    Ok(value.to_owned())
}

pub fn ports(key: &str, value: &str) -> Result<String> {
    values::check_ports(value).map_err(|error| invalid(key, error))?;
    Ok(value.to_owned())
}

pub fn networks(key: &str, value: &str) -> Result<String> {
    values::check_networks(value).map_err(|error| invalid(key, error))?;
    Ok(value.to_owned())
}

pub fn ip_family_mode(key: &str, value: &str) -> Result<String> {
    let mode = values::ip_family_mode(value).map_err(|error| invalid(key, error))?;
    Ok(mode.to_owned())
}
