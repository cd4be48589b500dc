//! The name and labels of a resource that a proxy brings along. They are validated as on REST, and the proxy cannot choose the labels that
//! the control plane computes.

use crate::{Refusal, Settings};
use ikada_model::{Key, Kind, Labels, Resource, Violations, ident, labels};

/// A proxy could use these to pass for another proxy, or for one of another zone, and so escape the policies that select it. They are
/// removed, and computed again where the control plane has a value. A wrong zone or mesh is rejected, as on REST.
const COMPUTED: [&str; 6] = [labels::ORIGIN, labels::ENV, labels::DISPLAY_NAME, labels::MANAGED_BY, labels::GRACE_PERIOD, labels::PROXY_TYPE];

/// The labels that the proxy may set. `stored` is the resource that it replaces.
///
/// A name or label that is stored already is not checked for its syntax, so a running proxy that an earlier version accepted can reconnect.
pub(crate) fn labels(settings: &Settings, key: &Key, brought: &Labels, stored: Option<&Resource>) -> Result<Labels, Refusal> {
    let mut own = brought.clone();
    own.retain(|name, _| !COMPUTED.contains(&name.as_str()));
    let mut checked = own.clone();
    checked
        .retain(|name, value| [labels::ZONE, labels::MESH].contains(&name.as_str()) || stored.is_none_or(|r| r.label(name) != Some(value.as_str())));
    let mut out = Violations::new();
    labels::validate(&settings.label_rules(), key.kind, &key.mesh, &checked, &mut out);
    if stored.is_none() {
        ident::validate(key.kind, &key.mesh, &key.name, &mut out);
        if settings.mode.is_federated() && settings.zone.len() + 1 + key.name.len() >= ident::MAX_LEN {
            out.add("name", "the length of the name must be shorter");
        }
    }
    if !out.is_empty() {
        return Err(Refusal::Invalid(out.into_vec()));
    }
    if key.kind == Kind::Dataplane {
        labels::check_workload(settings.mode, &checked).map_err(Refusal::Workload)?;
    }
    Ok(own)
}
