//! The Envoy resources that differ, and their changed fields.

use super::traffic;
use crate::zone::read;
use ikada_api_types::explain::{EnvoyChange, EnvoyOutcome, FieldChange, TrafficChange};
use ikada_envoy::{Generated, json_patch_diff, type_urls};
use ikada_model::JsonExt;
use serde_json::Value;
use std::{
    collections::{BTreeMap, HashMap},
    time::Instant,
};

/// The most distinct changes in one answer.
const MAX_CHANGES: usize = 50_000;
/// The most bytes of changed fields in one answer.
const MAX_FIELD_BYTES: usize = 4 << 20;
/// The most bytes of resources that one answer converts to JSON, to find their changed fields.
const MAX_CONVERTED_BYTES: usize = 12 << 20;
/// A patch cannot allow or deny a call with a field whose path has one of these parts.
const HARMLESS: [&str; 7] = [
    "imeout",
    "/circuitBreakers",
    "/accessLog",
    "/tracing",
    "BufferLimitBytes",
    "/upstreamConnectionOptions",
    "/dnsRefreshRate",
];

/// An Envoy resource before and after the change.
#[derive(Clone, Copy)]
pub(super) struct ResourcePair<'a> {
    pub(super) type_url: &'a str,
    pub(super) name: &'a str,
    pub(super) sides: [Option<&'a Generated>; 2],
    /// See [`EnvoyChange::similar_services`].
    pub(super) similar_services: usize,
}

impl ResourcePair<'_> {
    pub(super) fn is_of(&self, resource: &Generated) -> bool {
        self.type_url == resource.type_url && *self.name == *resource.name
    }

    /// Whether this change of a patch cannot allow or deny a call.
    pub(super) fn is_harmless(&self) -> bool {
        if self.type_url == type_urls::SECRET {
            return true;
        }

        match self.sides.map(|side| side.map(read)) {
            [Some(Some(old)), Some(Some(new))] => changed_fields(&old, &new)
                .iter()
                .all(|field| HARMLESS.iter().any(|part| field.path.contains(part))),
            [None, _] => self.type_url == type_urls::CLUSTER,
            _ => false,
        }
    }
}

/// The resources that differ, by type and name.
pub(super) fn differing<'r>(
    old: &'r [Generated],
    new: &'r [Generated],
    is_global: bool,
) -> Vec<ResourcePair<'r>> {
    let mut all: BTreeMap<(&str, &str), [Option<&Generated>; 2]> = BTreeMap::new();
    // Most resources keep their place in the list.
    let has_stayed = |at: usize| {
        old.get(at)
            .zip(new.get(at))
            .is_some_and(|(a, b)| (a.version, a.type_url) == (b.version, b.type_url))
    };
    for (side, resources) in [old, new].into_iter().enumerate() {
        for (_, resource) in resources
            .iter()
            .enumerate()
            .filter(|(at, _)| !has_stayed(*at))
        {
            all.entry((resource.type_url, &resource.name)).or_default()[side] = Some(resource);
        }
    }

    if is_global {
        // A global lacks the CAs that zones generate for MeshIdentities. Each world has made up
        // its own, so the bundles always differ.
        all.retain(|(_, name), [old, new]| {
            !name.starts_with("system_trust_bundle") || old.is_none() || new.is_none()
        });
    }

    all.retain(|_, [old, new]| old.map(|r| r.version) != new.map(|r| r.version));
    all.into_iter()
        .map(|((type_url, name), sides)| ResourcePair {
            type_url,
            name,
            sides,
            similar_services: 0,
        })
        .collect()
}

/// The distinct changes of one answer.
pub(super) struct ChangeList {
    pub(super) all: Vec<EnvoyChange>,
    /// The index of each change, by the versions before and after it.
    known: HashMap<[Option<u64>; 2], usize>,
    /// The change deletes a legacy policy, so it may be a conversion.
    compares_traffic: bool,
    deadline: Instant,
    field_bytes: usize,
    converted_bytes: usize,
}

impl ChangeList {
    pub(super) fn new(compares_traffic: bool, deadline: Instant) -> ChangeList {
        ChangeList {
            all: Vec::new(),
            known: HashMap::new(),
            compares_traffic,
            deadline,
            field_bytes: 0,
            converted_bytes: 0,
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.all.len() < MAX_CHANGES
    }

    /// Returns the index of a change, which is added if no other proxy has it.
    pub(super) fn add(&mut self, pair: &ResourcePair<'_>, shows_content: bool) -> usize {
        let versions = pair.sides.map(|resource| resource.map(|it| it.version));
        let index = *self.known.entry(versions).or_insert(self.all.len());
        if index == self.all.len() {
            let traffic = self.compare_traffic(pair, shows_content);
            self.all.push(EnvoyChange {
                kind: short_type(pair.type_url).to_owned(),
                name: pair.name.to_owned(),
                outcome: match pair.sides {
                    [None, _] => EnvoyOutcome::Added,
                    [_, None] => EnvoyOutcome::Removed,
                    _ => EnvoyOutcome::Changed,
                },
                fields: None,
                traffic,
                similar_services: 0,
            });
        }

        let change = &mut self.all[index];
        change.similar_services = change.similar_services.max(pair.similar_services);

        if let ([Some(old), Some(new)], None) = (pair.sides, &change.fields)
            && shows_content
            && pair.type_url != type_urls::SECRET
            && self.field_bytes < MAX_FIELD_BYTES
            && self.converted_bytes < MAX_CONVERTED_BYTES
            && let Some((before, after)) = read(old).zip(read(new))
        {
            let mut fields = changed_fields(&before, &after);
            // This limit follows from the largest document, and most parts lack the DNS table.
            if pair.name.ends_with("dynamicconfig") && fields.len() > 1 {
                fields.retain(|field| !field.path.ends_with("/maxDirectResponseBodySizeBytes"));
            }
            change.fields = Some(fields);
            self.field_bytes += serde_json::to_vec(&change.fields).map_or(0, |text| text.len());
            self.converted_bytes += old.bytes.len() + new.bytes.len();
        }
        index
    }

    fn compare_traffic(
        &mut self,
        pair: &ResourcePair<'_>,
        shows_content: bool,
    ) -> Option<Vec<TrafficChange>> {
        if !self.compares_traffic {
            return None;
        }

        let mut traffic = traffic::differences(pair, self.deadline)?;
        if !shows_content || self.field_bytes >= MAX_FIELD_BYTES {
            for change in &mut traffic {
                change.request = String::new();
                change.before = None;
                change.after = None;
            }
        }

        self.field_bytes += serde_json::to_vec(&traffic).map_or(0, |text| text.len());
        Some(traffic)
    }
}

pub(super) fn short_type(type_url: &str) -> &str {
    type_url.rsplit('.').next().unwrap_or_default()
}

/// The JSON Patch between two resources, with a removal and an addition at one place combined.
fn changed_fields(old: &Value, new: &Value) -> Vec<FieldChange> {
    let mut fields: Vec<FieldChange> = Vec::new();
    for mut step in json_patch_diff(old, new)
        .into_iter()
        .filter(|step| step["op"] != "test")
    {
        let path = step["path"].text().to_owned();
        let value = Some(step["value"].take());
        match fields.last_mut() {
            _ if step["op"] == "remove" => fields.push(FieldChange {
                path,
                before: value,
                after: None,
            }),
            Some(last) if last.path == path && last.after.is_none() => last.after = value,
            _ => fields.push(FieldChange {
                path,
                before: None,
                after: value,
            }),
        }
    }
    fields
}
