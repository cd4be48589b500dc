//! Decides whether a sidecar can patch each outbound by itself, at its first use.
//!
//! It cannot if a modification lets one resource use the cluster of another outbound, or changes
//! whether an outbound can wait. No outbound exists yet to try that on, so this reads the
//! modifications, and gives up wherever it is in doubt.

use crate::{
    Generated,
    first_use::patches::{CHOOSING_FIELDS, CLUSTER_STATE, NAMING_TYPES},
    policies::proxy_patch::ORIGIN_OF_OUTBOUND,
    type_urls,
};
use ikada_model::{
    kinds::mesh_proxy_patch::{Change, Modification, Operation},
    yaml,
};
use ikada_policy::budget;
use serde_json::Value;

/// The fields of a listener or cluster that decide when it is loaded.
const LOADING_FIELDS: [&str; 7] = [
    "name",
    "address",
    "additionalAddresses",
    "bindToPort",
    "healthChecks",
    "type",
    "clusterType",
];

/// Returns the modifications that may change outbounds, with empty ones in place of the others.
/// `own` has the proxy's finished resources.
pub(crate) fn for_sidecar(
    mut modifications: Vec<Modification>,
    own: &[Generated],
) -> Option<Vec<Modification>> {
    // An added cluster or listener is one of the proxy's own.
    let whole = |operation: Operation, origin| Check {
        own,
        is_on_outbounds: operation != Operation::Add && may_be_outbound(origin),
        is_whole: true,
    };
    let part = |origin| Check {
        own,
        is_on_outbounds: may_be_outbound(origin),
        is_whole: false,
    };
    for modification in &mut modifications {
        // The pattern names every field, so that a new one cannot be forgotten.
        let Modification {
            cluster,
            listener,
            network_filter,
            http_filter,
            virtual_host,
        } = modification;
        keep(cluster, |operation, matching| {
            whole(operation, matching.origin)
        })?;
        keep(listener, |operation, matching| {
            whole(operation, matching.origin)
        })?;
        keep(network_filter, |_, matching| part(matching.origin))?;
        keep(http_filter, |_, matching| part(matching.origin))?;
        keep(virtual_host, |_, matching| part(matching.origin))?;
    }
    Some(modifications)
}

fn may_be_outbound(origin: Option<String>) -> bool {
    origin.is_none_or(|origin| origin == ORIGIN_OF_OUTBOUND)
}

/// Checks a change, and drops it if it concerns no outbound.
fn keep<'a, O: Copy, M: Clone + Default>(
    slot: &mut Option<Change<O, M>>,
    check: impl Fn(O, M) -> Check<'a>,
) -> Option<()> {
    let Some(change) = slot else { return Some(()) };
    let check = check(
        change.operation,
        change.matching.clone().unwrap_or_default(),
    );
    if let Some(text) = &change.value {
        budget::steps(2 * text.len());
        let value = yaml::parse_snippet(text).ok()?;
        check.allows(&mut Vec::new(), &value).then_some(())?;
    }
    for patch in change.json_patches.iter().flatten() {
        let is_index = |part: &str| part == "-" || part.parse::<usize>().is_ok();
        let mut path = patch
            .path
            .split('/')
            .skip(1)
            .filter(|part| !is_index(part))
            .collect();
        let value = patch.value.as_ref().unwrap_or(&Value::Null);
        (patch.from.is_none() && check.allows(&mut path, value)).then_some(())?;
    }
    slot.take_if(|_| !check.is_on_outbounds);
    Some(())
}

struct Check<'a> {
    own: &'a [Generated],
    is_on_outbounds: bool,
    /// Whether paths begin at a listener or cluster.
    is_whole: bool,
}

/// Whether a key is one of these fields, in either of protobuf's spellings.
fn is_any(key: &str, fields: &[&str]) -> bool {
    let key = key.replace('_', "");
    fields.iter().any(|field| key.eq_ignore_ascii_case(field))
}

impl Check<'_> {
    /// Whether this value may be written below these keys.
    fn allows<'v>(&self, path: &mut Vec<&'v str>, value: &'v Value) -> bool {
        let has = |fields: &[&str]| path.iter().any(|key| is_any(key, fields));
        let changes_loading =
            self.is_whole && path.first().is_some_and(|key| is_any(key, &LOADING_FIELDS));
        if has(&["edsClusterConfig"])
            || self.is_on_outbounds && (changes_loading || has(&CHOOSING_FIELDS))
        {
            return false;
        }
        match value {
            Value::Object(fields) => fields.iter().all(|(key, field)| {
                path.push(key);
                let is_allowed = self.allows(path, field);
                path.pop();
                is_allowed
            }),
            Value::Array(items) => items.iter().all(|item| self.allows(path, item)),
            Value::String(text) => self.allows_text(path, text),
            _ => true,
        }
    }

    fn allows_text(&self, path: &[&str], text: &str) -> bool {
        match path {
            // The proxy's own resources are checked when they are finished.
            [.., "@type"] => {
                let name = text.rsplit('/').next().unwrap_or(text);
                !self.is_on_outbounds || NAMING_TYPES.iter().any(|start| name.starts_with(start))
            }
            [.., "clusters", "name"] => self.is_always_loaded(text),
            [.., key] if key.to_ascii_lowercase().contains("cluster") => {
                self.is_always_loaded(text)
            }
            _ => text != CLUSTER_STATE,
        }
    }

    fn is_always_loaded(&self, cluster: &str) -> bool {
        self.own.iter().any(|resource| {
            resource.type_url == type_urls::CLUSTER
                && *resource.name == *cluster
                && ikada_first_use::unmark(&resource.bytes).is_none()
        })
    }
}
