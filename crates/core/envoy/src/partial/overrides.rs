//! Reduces the overrides of a proxy to the fields that they set.
//!
//! An override selects only some proxies, and says the same about every destination. It is stronger
//! than the policies for the whole mesh, so its fields have its values in every rule of the proxy.

use super::{fingerprint, rules::fingerprint_of_items};
use crate::{policies::is_omissible_timeout, view::MeshView};
use ikada_model::Resource;
use ikada_policy::{
    PolicySpec,
    no_effect::is_default_policy,
    spec::{Role, is_shadow, role},
};
use serde_json::Value;
use std::{collections::BTreeMap, sync::Arc};

/// The values of a conf by their JSON Pointers.
type ConfFields = BTreeMap<String, Value>;

/// The timeouts of which each route has a copy.
const ROUTE_TIMEOUTS: [&str; 2] = ["/http/requestTimeout", "/http/streamIdleTimeout"];

/// The largest parts of an outbound's listener that a change may add or remove. A difference shows
/// such a part with all its timeouts.
#[derive(Clone, Copy)]
pub(super) enum ReplacedParts {
    Fields,
    Routes,
    /// A TCP proxy may take the place of a connection manager.
    Filters,
}

impl ReplacedParts {
    fn have_timeout(self, path: &str) -> bool {
        match self {
            ReplacedParts::Fields => false,
            ReplacedParts::Routes => ROUTE_TIMEOUTS.contains(&path),
            ReplacedParts::Filters => true,
        }
    }
}

/// The overrides of one kind that select a proxy.
pub struct ClientOverrides {
    /// Equal for overrides that give the same outbounds.
    pub content: u64,
    /// It is `None` if the order, the names or the labels of the policies may matter.
    fields: Option<ConfFields>,
}

impl ClientOverrides {
    pub(super) fn of(mesh_view: &MeshView<'_>, policies: &[Arc<Resource>]) -> Self {
        let fields = merged_fields(mesh_view, policies);
        let content = match &fields {
            Some(fields) => fingerprint(fields),
            None => {
                let each = policies.iter().filter_map(|it| fingerprint_of_items(it));
                fingerprint(Vec::from_iter(each))
            }
        };
        ClientOverrides { content, fields }
    }

    /// For a kind that has one conf for the whole proxy.
    pub(super) fn of_conf(conf: &Value) -> Self {
        ClientOverrides {
            content: fingerprint(conf),
            fields: None,
        }
    }

    /// Equal for overrides that hide the same fields of the other policies.
    pub fn fingerprint_of_fields(&self) -> u64 {
        match &self.fields {
            Some(fields) => fingerprint(Vec::from_iter(fields.keys())),
            None => self.content,
        }
    }

    /// Equal for the MeshTimeouts of clients whose outbounds change in the same fields, from and to
    /// the same values, if the clients are otherwise alike.
    ///
    /// A timeout adds nothing to an outbound but a field of its own. If it has the same length
    /// before and after the change, that length shows only within a part that is replaced.
    pub(super) fn fingerprint_of_timeouts(
        [before, after]: [&Self; 2],
        replaced: ReplacedParts,
    ) -> u64 {
        let (Some(old), Some(new)) = (&before.fields, &after.fields) else {
            return fingerprint([before.content, after.content]);
        };

        let sides = [old, new].map(|fields| {
            let lengths = fields.iter().map(|(path, length)| {
                let is_kept = old.get(path) == new.get(path);
                let matters =
                    !is_kept || replaced.have_timeout(path) || is_omissible_timeout(path, length);
                (path, matters.then_some(length))
            });
            Vec::from_iter(lengths)
        });
        fingerprint(sides)
    }
}

fn merged_fields(mesh_view: &MeshView<'_>, policies: &[Arc<Resource>]) -> Option<ConfFields> {
    let mut fields = ConfFields::new();
    for policy in policies {
        for item in &policy.view::<PolicySpec>()?.to {
            let may_not_apply =
                is_shadow(policy) || role(policy) == Role::Producer || mesh_view.leaves_out(policy);
            // Generation replaces some of a default policy's values.
            if may_not_apply || is_default_policy(policy) {
                return None;
            }
            add_fields(&mut fields, "", &item.conf)?;
        }
    }
    Some(fields)
}

/// It is `None` for a value that contradicts a known one, or that is no text, number or boolean.
fn add_fields(fields: &mut ConfFields, path: &str, conf: &Value) -> Option<()> {
    match conf {
        Value::Object(parts) if !parts.is_empty() => parts
            .iter()
            .try_for_each(|(name, part)| add_fields(fields, &format!("{path}/{name}"), part)),
        Value::Object(_) | Value::Array(_) | Value::Null => None,
        _ => {
            let entry = fields.entry(path.to_owned());
            let known = entry.or_insert_with(|| conf.clone());
            (*known == *conf).then_some(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn kept_idle_timeout(length: &str) -> u64 {
        let fields = ConfFields::from([("/idleTimeout".to_owned(), json!(length))]);
        let overrides = ClientOverrides {
            content: fingerprint(&fields),
            fields: Some(fields),
        };
        ClientOverrides::fingerprint_of_timeouts([&overrides; 2], ReplacedParts::Fields)
    }

    #[test]
    fn a_kept_timeout_tells_clients_apart_only_if_a_cluster_may_omit_it() {
        assert_eq!(kept_idle_timeout("10m"), kept_idle_timeout("20m"));
        assert_ne!(kept_idle_timeout("10m"), kept_idle_timeout("1h"));
    }
}
