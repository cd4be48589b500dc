//! Parses the values of annotations and labels, with Kuma's words for what is wrong.

use ikada_model::duration::GoDuration;
use std::{collections::BTreeMap, num::IntErrorKind};

pub type Strings = BTreeMap<String, String>;

#[derive(Clone, Copy)]
pub struct Annotations<'a>(pub &'a Strings);

impl<'a> Annotations<'a> {
    pub fn text(self, key: &str) -> Option<&'a str> {
        self.0.get(key).map(String::as_str)
    }

    /// A boolean that may also be `enabled` or `disabled`.
    pub fn switch(self, key: &str) -> Result<Option<bool>, String> {
        match self.text(key) {
            Some("enabled") => Ok(Some(true)),
            Some("disabled") => Ok(Some(false)),
            _ => self.boolean(key),
        }
    }

    pub fn boolean(self, key: &str) -> Result<Option<bool>, String> {
        match self.text(key) {
            None => Ok(None),
            Some("true" | "yes") => Ok(Some(true)),
            Some("false" | "no") => Ok(Some(false)),
            Some(other) => Err(format!("annotation {key:?} has wrong value {other:?}")),
        }
    }

    pub fn number<T: std::str::FromStr<Err = std::num::ParseIntError>>(
        self,
        key: &str,
    ) -> Result<Option<T>, String> {
        let parse = |text: &str| {
            text.parse().map_err(|e: std::num::ParseIntError| {
                let why = if *e.kind() == IntErrorKind::PosOverflow {
                    "value out of range"
                } else {
                    "invalid syntax"
                };
                format!(
                    "failed to parse annotation {key:?}: strconv.ParseUint: parsing {text:?}: \
                     {why}"
                )
            })
        };
        self.text(key).map(parse).transpose()
    }

    pub fn duration(self, key: &str) -> Result<Option<GoDuration>, String> {
        let parse = |text| match GoDuration::parse(text) {
            Ok(duration) if duration.to_std().is_some() => Ok(duration),
            Ok(_) => Err(format!("annotation {key:?} must not be negative")),
            Err(e) => Err(format!("failed to parse annotation {key:?}: {e}")),
        };
        self.text(key).map(parse).transpose()
    }

    /// The items between the separators, without empty ones.
    pub fn list(self, key: &str, separator: char) -> impl Iterator<Item = &'a str> + use<'a> {
        self.text(key)
            .unwrap_or_default()
            .split(separator)
            .filter(|item| !item.is_empty())
    }

    /// `a=1;b=2`
    pub fn map(self, key: &str) -> Result<Vec<(&'a str, &'a str)>, String> {
        let pair = |item: &'a str| {
            item.split_once('=')
                .filter(|(name, value)| !name.is_empty() && !value.contains('='))
        };
        let pairs: Option<_> = self.list(key, ';').map(pair).collect();
        pairs.ok_or_else(|| {
            format!(
                "invalid format. Map in {key:?} has to be provided in the following format: \
                 key1=value1;key2=value2"
            )
        })
    }
}
