//! Warnings about policies that have no effect.

use crate::base::{
    client::{Answer, Client},
    output::warn,
};
use ikada_api_types::inspection::Effect;
use ikada_model::Kind;

/// Whether a resource of this kind can be idle, or have a gap in its protection.
pub fn can_be_idle(kind: Kind) -> bool {
    use Kind::{MeshIdentity, OPAPolicy, RateLimit, TrafficPermission};
    kind.is_target_ref_policy()
        || matches!(
            kind,
            MeshIdentity | OPAPolicy | RateLimit | TrafficPermission
        )
}

/// Asks the control plane for the effect of the resource at a path.
pub async fn effect(client: &Client, path: &str) -> anyhow::Result<Effect> {
    client.read(&format!("{path}/_effect")).await
}

/// Splits the header `Ikada-Warning` into the warnings that hold for good and those that a later
/// write may resolve.
pub fn split_warnings(answer: &Answer) -> (Vec<&str>, Vec<String>) {
    let mut lasting: Vec<&str> = answer
        .warning
        .as_deref()
        .unwrap_or_default()
        .split("; ")
        .filter(|warning| !warning.is_empty())
        .collect();

    let count = answer
        .lasting_warnings
        .map_or(lasting.len(), |count| count.min(lasting.len()));
    let current = lasting.split_off(count);
    (lasting, current.into_iter().map(str::to_owned).collect())
}

/// Prints warnings about the parts of a resource.
pub fn warn_of_parts<'a>(kind: Kind, name: &str, warnings: impl Iterator<Item = &'a str>) {
    warnings.for_each(|warning| warn(&format!("{kind} {name:?}: {warning}")));
}

/// Warns of the parts of the resource at a path that have no effect now, and of a policy that does
/// nothing at all. It is only advice: if the control plane cannot tell, the warnings from the time
/// of the write are printed.
pub async fn warn_if_idle(
    client: &Client,
    kind: Kind,
    name: &str,
    path: &str,
    at_write: &[String],
) {
    if !kind.is_target_ref_policy() && at_write.is_empty() {
        return;
    }
    let Ok(answer) = effect(client, path).await else {
        return warn_of_parts(kind, name, at_write.iter().map(String::as_str));
    };
    if answer.unexamined.is_some() {
        let missed = at_write.iter().filter(|it| !answer.warnings.contains(it));
        warn_of_parts(kind, name, missed.map(String::as_str));
    }
    warn_of_parts(kind, name, answer.warnings.iter().map(String::as_str));
    if let Some(why) = answer.message {
        warn(&format!("{kind} {name:?} has no effect now: {why}"));
    }
}

/// Warns of a kind that is stored and matched, and changes no proxy yet.
pub fn warn_if_inert(kind: Kind) {
    if let Some(why) = ikada_model::kinds::spec_of(kind).inert {
        warn(&format!("{kind} in Ikada: {why}"));
    }
}

/// Warns of a RateLimit that is shown on an outbound, as Kuma shows it.
pub fn warn_of_outbound_limits() {
    warn("RateLimit in Ikada: acts on the inbounds of the destination, not on outbounds");
}
