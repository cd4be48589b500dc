//! Rules of MeshProxyPatch beyond its schema, and its warnings.

use super::{
    Change, Conf, FilterMatch, FilterOperation, JsonPatch, Modification, Operation, PatchOperation,
};
use crate::{
    meta::ValidateContext,
    native,
    policy::{
        common::{self, SingleSpec},
        target_ref::{self, TopLevel},
    },
    protobuf::Message,
    violation::{Path, Violations},
};
use serde_json::Value;

const TOP: TopLevel<'_> = TopLevel {
    gateway_tags: false,
    ..TopLevel::USUAL
};

const UNDEFINED: &str = "must be defined";
const DEFINED: &str = "must not be defined";

/// The validator of the kind.
pub(super) fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<SingleSpec<Conf>>(spec, out) else {
        return;
    };
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, false, out);
    let at = Path::of("spec.default.appendModifications");
    let modifications = spec.default.append_modifications.unwrap_or_default();
    if modifications.is_empty() {
        out.add(&at, "must not be empty");
    }
    for (i, modification) in modifications.iter().enumerate() {
        validate_modification(modification, &at.index(i), out);
    }
}

fn validate_modification(m: &Modification, at: &Path, out: &mut Violations) {
    let given = [
        m.cluster.is_some(),
        m.listener.is_some(),
        m.network_filter.is_some(),
        m.http_filter.is_some(),
        m.virtual_host.is_some(),
    ];
    let count = given.iter().filter(|g| **g).count();
    if count != 1 {
        return out.add(
            at,
            format!(
                "exactly one modification can be defined at a time. Currently, {count} \
                 modifications are defined"
            ),
        );
    }
    if let Some(change) = &m.cluster {
        validate_change(
            change,
            &native::CLUSTER,
            change.matching.as_ref().map(|_| "match"),
            &at.field("cluster"),
            out,
        );
    }
    if let Some(change) = &m.listener {
        validate_change(
            change,
            &native::LISTENER,
            change.matching.as_ref().map(|_| "match"),
            &at.field("listener"),
            out,
        );
    }
    if let Some(change) = &m.virtual_host {
        // The rest of the match says where a new one goes.
        let name = change.matching.as_ref().and_then(|m| m.name.as_ref());
        validate_change(
            change,
            &native::VIRTUAL_HOST,
            name.map(|_| "match.name"),
            &at.field("virtualHost"),
            out,
        );
    }
    if let Some(change) = &m.network_filter {
        validate_filter(
            change,
            &native::NETWORK_FILTER,
            &at.field("networkFilter"),
            out,
        );
    }
    if let Some(change) = &m.http_filter {
        validate_filter(change, &native::HTTP_FILTER, &at.field("httpFilter"), out);
    }
}

/// `picks`: the field that picks among resources that are there, if it is given.
fn validate_change<M>(
    change: &Change<Operation, M>,
    message: &Message,
    picks: Option<&str>,
    at: &Path,
    out: &mut Violations,
) {
    match change.operation {
        Operation::Add => {
            if let Some(field) = picks {
                out.add(at.field(field), DEFINED);
            }
            validate_new(change, message, at, out);
        }
        Operation::Patch => validate_patch(change, message, at, out),
        Operation::Remove => validate_removal(change, at, out),
    }
}

fn validate_filter(
    change: &Change<FilterOperation, FilterMatch>,
    message: &Message,
    at: &Path,
    out: &mut Violations,
) {
    let nameless = match change.operation {
        FilterOperation::AddBefore => {
            Some("must be defined. You need to pick a filter before which this one will be added")
        }
        FilterOperation::AddAfter => {
            Some("must be defined. You need to pick a filter after which this one will be added")
        }
        FilterOperation::Patch => Some(UNDEFINED),
        FilterOperation::AddFirst | FilterOperation::AddLast | FilterOperation::Remove => None,
    };
    if let Some(why) = nameless
        && change.matching.as_ref().is_none_or(|m| m.name.is_none())
    {
        out.add(at.field("match").field("name"), why);
    }
    match change.operation {
        FilterOperation::Patch => validate_patch(change, message, at, out),
        FilterOperation::Remove => validate_removal(change, at, out),
        _ => validate_new(change, message, at, out),
    }
}

fn validate_new<O, M>(change: &Change<O, M>, message: &Message, at: &Path, out: &mut Violations) {
    let at = at.field("value");
    match change
        .value
        .as_deref()
        .map(|text| native::check(message, text))
    {
        None => out.add(at, UNDEFINED),
        Some(Err(error)) => out.add(at, format!("native Envoy resource is not valid: {error}")),
        Some(Ok(())) => {}
    }
}

fn validate_removal<O, M>(change: &Change<O, M>, at: &Path, out: &mut Violations) {
    if change.value.is_some() {
        out.add(at.field("value"), DEFINED);
    }
}

fn validate_patch<O, M>(change: &Change<O, M>, message: &Message, at: &Path, out: &mut Violations) {
    let patches = change.json_patches.as_deref().unwrap_or_default();
    let name = at.as_str().rsplit('.').next().unwrap_or_default();
    match &change.value {
        Some(_) if !patches.is_empty() => out.add(
            at,
            format!("{name} must have only one type defined: value, jsonPatches"),
        ),
        None if patches.is_empty() => out.add(
            at,
            format!("{name} must have exactly one defined: value, jsonPatches"),
        ),
        Some(text) => {
            if let Err(error) = native::check_patch(message, text) {
                out.add(
                    at.field("value"),
                    format!("native Envoy resource is not valid: {error}"),
                );
            }
        }
        None => {
            for (i, patch) in patches.iter().enumerate() {
                validate_json_patch(patch, &at.field("jsonPatches").index(i), out);
            }
        }
    }
}

fn validate_json_patch(patch: &JsonPatch, at: &Path, out: &mut Violations) {
    let (from, value) = match patch.op {
        PatchOperation::Move | PatchOperation::Copy => (true, false),
        PatchOperation::Add | PatchOperation::Replace => (false, true),
        PatchOperation::Remove => (false, false),
    };
    for (name, needed, given, operations) in [
        ("from", from, patch.from.is_some(), r#"["move", "copy"]"#),
        (
            "value",
            value,
            patch.value.is_some(),
            r#"["add", "replace"]"#,
        ),
    ] {
        if needed != given {
            let what = if needed {
                "must not be empty"
            } else {
                "is allowed only"
            };
            out.add(
                at.field(name),
                format!(r#""{name}" {what} when "op" is one of {operations}"#),
            );
        }
    }
    if patch.op == PatchOperation::Remove && matches!(patch.path.as_str(), "" | "/") {
        out.add(at.field("path"), "root path cannot be removed");
    }
}

/// The warnings of the kind.
pub(super) fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<SingleSpec<Conf>>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    target_ref::top_level_warning(spec.target_ref.as_ref())
        .into_iter()
        .collect()
}
