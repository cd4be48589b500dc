//! `selectors` of gateways and their routes.

use super::Selector;
use crate::{
    checks::{self, TagValues},
    kinds::{
        dataplane::Tags,
        selectors::{self, Needs},
    },
    violation::{Path, Violations},
};

pub fn pairs(tags: &Tags) -> Vec<(&str, &str)> {
    tags.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect()
}

/// At least one, each with a service.
pub fn validate(selectors: &[Selector], out: &mut Violations) {
    let at = Path::of("selectors");
    if selectors.is_empty() {
        out.add(&at, "must have at least one element");
    }
    for (i, selector) in selectors.iter().enumerate() {
        service(&selector.tags, &at.index(i).field("match"), out);
    }
}

/// Tags that name a service.
pub fn service(tags: &Tags, at: &Path, out: &mut Violations) {
    selectors::tags(at, &pairs(tags), Needs::Service, out);
}

/// Tags of a gateway or listener. Some say what it is, and cannot be said here.
pub fn own_tags(tags: &Tags, at: &Path, out: &mut Violations) {
    checks::tags(at, &pairs(tags), TagValues::Selector, out);
    for key in [
        "kuma.io/external-service-name",
        "kuma.io/protocol",
        "kuma.io/service",
        "kuma.io/zone",
    ] {
        if tags.contains_key(key) {
            out.add(at.key(key), format!("tag name must not be \"{key}\""));
        }
    }
}
