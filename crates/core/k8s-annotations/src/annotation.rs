//! Reads and writes one annotation.

use crate::{AnnotationError, parse};
use ikada_model::Labels;
use std::{fmt, sync::Arc};

/// The annotations or the labels of an object.
pub trait StringMap {
    fn value(&self, key: &str) -> Option<&str>;
}

impl StringMap for Labels {
    fn value(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }
}

impl StringMap for Arc<Labels> {
    fn value(&self, key: &str) -> Option<&str> {
        Labels::value(self, key)
    }
}

impl StringMap for Option<Labels> {
    fn value(&self, key: &str) -> Option<&str> {
        self.as_ref()?.value(key)
    }
}

impl StringMap for serde_json::Value {
    fn value(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }
}

type Parser<T> = fn(key: &str, value: &str) -> Result<T, AnnotationError>;

/// An annotation or a label whose value is a `T`. It displays as its key.
pub struct Annotation<T = String> {
    pub key: &'static str,
    parser: Parser<T>,
}

pub(crate) const fn define<T>(key: &'static str, parser: Parser<T>) -> Annotation<T> {
    Annotation { key, parser }
}

pub(crate) fn read<T>(
    map: &impl StringMap,
    key: &str,
    parser: Parser<T>,
) -> Result<Option<T>, AnnotationError> {
    map.value(key).map(|value| parser(key, value)).transpose()
}

impl<T> Annotation<T> {
    /// Parses the value, if there is one.
    pub fn get(&self, map: &impl StringMap) -> Result<Option<T>, AnnotationError> {
        read(map, self.key, self.parser)
    }

    /// Returns the value as it is written.
    pub fn text<'a>(&self, map: &'a impl StringMap) -> Option<&'a str> {
        map.value(self.key)
    }

    /// Returns the value as it is written, unless it is empty.
    pub fn non_empty<'a>(&self, map: &'a impl StringMap) -> Option<&'a str> {
        self.text(map).filter(|value| !value.is_empty())
    }

    pub fn is_set(&self, map: &impl StringMap) -> bool {
        self.text(map).is_some()
    }

    pub fn set(&self, map: &mut Labels, value: impl fmt::Display) {
        map.insert(self.key.to_owned(), value.to_string());
    }
}

impl Annotation<bool> {
    /// Returns whether the value is `enabled`, `true` or `yes`. An invalid value counts as off.
    pub fn is_on(&self, map: &impl StringMap) -> bool {
        matches!(read(map, self.key, parse::enabled), Ok(Some(true)))
    }
}

impl Annotation<u16> {
    /// Parses a port for a resource, whose validation checks the range.
    pub fn get_u32(&self, map: &impl StringMap) -> Result<Option<u32>, AnnotationError> {
        read(map, self.key, parse::resource_port)
    }
}

impl Annotation<Vec<String>> {
    /// Returns the items of a list. Every string is a valid list.
    pub fn items(&self, map: &impl StringMap) -> Vec<String> {
        self.get(map).ok().flatten().unwrap_or_default()
    }
}

impl<T> fmt::Display for Annotation<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.key)
    }
}
