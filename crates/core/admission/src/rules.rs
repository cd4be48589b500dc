//! The rows of [`crate::table::METADATA`] and [`crate::table::CONTENT`].

use crate::{
    AdmissionError, Origin, certificates, dataplane, external_services, hidden, import,
    limits::Limits, mesh, pipeline::Draft, revocations, semantics,
};
use ikada_model::{
    Kind, Labels, Mesh, Mode, Resource, Violation, Violations,
    dataplane::prepare_dataplane,
    decode, envoy_rules, ident, kinds, labels,
    labels::Rules,
    mesh::{asks_for_v3, make_exclusive},
    policy::reach::{self, Owned},
};
use ikada_zone_state::sync::canonical::canonical;
use serde_json::{Value, json};
use std::borrow::Cow;

type Outcome = Result<(), AdmissionError>;

fn invalid(violation: Violation) -> AdmissionError {
    AdmissionError::Invalid(vec![violation])
}

/// The dropped labels are computed again where the control plane has a value.
pub(crate) fn drop_computed_labels(draft: &mut Draft<'_>) -> Outcome {
    draft
        .labels
        .to_mut()
        .retain(|name, _| !labels::interpreted::is_dropped_at_registration(name));
    Ok(())
}

/// Only a controller writes the `tunnel` of this zone's ZoneIngresses. Other zones trust its key,
/// and close the connections of a key that vanishes for even a moment. An operator may describe an
/// ingress of another zone, which no proxy can register.
pub(crate) fn keep_tunnel(draft: &mut Draft<'_>) -> Outcome {
    const FIELD: &str = "tunnel";

    let is_remote = || {
        let zone = draft.spec()["zone"].as_str();
        zone.is_some_and(|zone| !zone.is_empty() && zone != draft.cx.settings.zone)
    };
    if draft.key.kind != Kind::ZoneIngress || is_remote() {
        return Ok(());
    }

    let stored = draft.current.and_then(|it| it.spec.value().get(FIELD));
    if stored != draft.spec().get(FIELD)
        && let Some(fields) = draft.spec_mut().as_object_mut()
    {
        fields.remove(FIELD);
        fields.extend(stored.map(|end| (FIELD.to_owned(), end.clone())));
    }
    Ok(())
}

/// Whether a running proxy reconnects. What is stored of it is not checked again, because an
/// earlier version may have accepted more.
fn is_reconnecting(draft: &Draft<'_>) -> bool {
    draft.request.origin == Origin::Proxy && draft.current.is_some()
}

/// The labels, without those that a reconnecting proxy has stored already.
fn unchecked_labels<'d>(draft: &'d Draft<'_>) -> Cow<'d, Labels> {
    let Some(stored) = draft.current.filter(|_| is_reconnecting(draft)) else {
        return Cow::Borrowed(&draft.labels);
    };
    let mut all = Labels::clone(&draft.labels);
    all.retain(|name, value| {
        [labels::ZONE, labels::MESH].contains(&name.as_str())
            || stored.label(name) != Some(value.as_str())
    });
    Cow::Owned(all)
}

/// The mesh and the name as the body has them.
fn written_names<'d>(draft: &'d Draft<'_>) -> (&'d str, &'d str) {
    draft
        .request
        .body
        .map_or((&*draft.key.mesh, &*draft.key.name), |body| {
            (body.mesh.as_deref().unwrap_or(""), body.name.as_str())
        })
}

/// The body matches its path, and a zone can prefix the name with its own. Kuma lists the
/// violations in this order.
pub(crate) fn path_and_name_length(draft: &Draft<'_>, out: &mut Violations) {
    let key = draft.key;
    let settings = draft.cx.settings;
    let (mesh, name) = written_names(draft);
    if *name != *key.name {
        out.add("name", "name from the URL has to be the same as in body");
    }
    if settings.mode.is_federated()
        && settings.zone.len() + 1 + name.len() >= ident::MAX_LEN
        && !is_reconnecting(draft)
    {
        out.add("name", "the length of the name must be shorter");
    }
    if draft
        .request
        .body
        .is_some_and(|body| body.type_name != key.kind.name())
    {
        out.add("type", "type from the URL has to be the same as in body");
    }
    if key.kind.is_mesh_scoped() && *mesh != *key.mesh {
        out.add("mesh", "mesh from the URL has to be the same as in body");
    }
}

pub(crate) fn label_syntax_and_origin(draft: &Draft<'_>, out: &mut Violations) {
    let mut rules = draft.cx.settings.label_rules();
    if draft.request.origin == Origin::File {
        // A file may be meant for any zone, or for a global.
        rules = Rules {
            zone: draft.labels.get(labels::ZONE).map_or("", String::as_str),
            disable_origin_validation: true,
            ..rules
        };
    }
    let mut given = unchecked_labels(draft);
    // A name may be longer than the value of a label, and clients send back what they have read.
    if semantics::has_computed_display_name(draft.key, &given) {
        given.to_mut().remove(labels::DISPLAY_NAME);
    }
    labels::validate(&rules, draft.key.kind, &draft.key.mesh, &given, out);
}

pub(crate) fn names(draft: &Draft<'_>, out: &mut Violations) {
    if !is_reconnecting(draft) {
        let (mesh, name) = written_names(draft);
        ident::validate(draft.key.kind, mesh, name, out);
    }
}

pub(crate) fn writable_kind(draft: &Draft<'_>, out: &mut Violations) {
    if !import::is_copied(draft.key.kind) {
        out.add("", format!("a {} cannot be written", draft.key.kind));
    }
}

pub(crate) fn readable_by_older_versions(draft: &Draft<'_>, out: &mut Violations) {
    let cx = &draft.cx;
    if let Err(unreadable) = cx.members.check_spec(cx.world, draft.key, draft.encoded()) {
        out.add("spec", unreadable.to_string());
    }
}

pub(crate) fn no_stand_in(draft: &Draft<'_>) -> Outcome {
    if hidden::may_stand_in(draft.encoded().text()) && hidden::has_stand_in(draft.spec()) {
        Err(AdmissionError::HiddenKey)
    } else {
        Ok(())
    }
}

/// Does for a copy what decoding has done for a body.
pub(crate) fn decode_copy(draft: &mut Draft<'_>) -> Outcome {
    let kind = draft.key.kind;
    if kind.descriptor().is_plugin() {
        let body = json!({"type": kind.name(), "name": "synced", "spec": draft.spec()});
        decode::stored(kind, &body).map_err(|e| AdmissionError::Malformed(e.to_string()))?;
    }
    let canonical =
        canonical(kind, draft.spec()).map_err(|e| AdmissionError::Malformed(e.to_string()))?;
    draft.set_spec(canonical);
    Ok(())
}

pub(crate) fn compute_labels(draft: &mut Draft<'_>) -> Outcome {
    let settings = draft.cx.settings;
    let all = settings.computed_labels(draft.key, &draft.labels, draft.request.spec);
    draft.labels = std::borrow::Cow::Owned(all);
    Ok(())
}

/// Kuma checks the label when a client creates the Dataplane, and not when it updates it.
pub(crate) fn workload_label(draft: &Draft<'_>) -> Outcome {
    if draft.key.kind != Kind::Dataplane || draft.current.is_some() && !is_reconnecting(draft) {
        return Ok(());
    }
    labels::check_workload(draft.cx.settings.mode, &unchecked_labels(draft))
        .map_err(AdmissionError::Workload)
}

pub(crate) fn immutable_labels(draft: &Draft<'_>, out: &mut Violations) {
    let differs = |stored: &&Resource| {
        let mut names = labels::IMMUTABLE.into_iter();
        names.any(|name| stored.labels.get(name) != draft.labels.get(name))
    };
    if let Some(stored) = draft.current.filter(differs) {
        // No immutable label is computed from the spec.
        labels::check_immutable(
            &draft
                .cx
                .settings
                .computed_labels(draft.key, &stored.labels, &Value::Null),
            &draft.labels,
            out,
        );
    }
}

pub(crate) fn restore_hidden_keys(draft: &mut Draft<'_>) -> Outcome {
    if !hidden::may_stand_in(draft.encoded().text()) {
        return Ok(());
    }
    let stored = draft.current.map(|stored| stored.spec.parsed());
    hidden::restore(draft.spec_mut(), stored).map_err(AdmissionError::Invalid)
}

/// A spec as admission would store it. The mutating webhook of Kubernetes needs that before
/// anything is validated.
pub fn with_defaults<'a>(kind: Kind, labels: &Labels, spec: &'a Value) -> Cow<'a, Value> {
    let mut filled = decode::default_spec(kind, spec);
    if kind == Kind::Mesh && asks_for_v3(labels) && spec.get("meshServices").is_none() {
        make_exclusive(filled.to_mut());
    }
    filled
}

pub(crate) fn fill_defaults(draft: &mut Draft<'_>) -> Outcome {
    if let Cow::Owned(spec) = with_defaults(draft.key.kind, &draft.labels, draft.spec()) {
        draft.set_spec(spec);
    }
    Ok(())
}

/// Older resources, and those that control planes generate, have `_` and capitals in their names.
pub(crate) fn lenient_names(draft: &Draft<'_>, out: &mut Violations) {
    let key = draft.key;
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.:".contains(&b);
    if key.name.len() > ident::MAX_LEN
        || !key.name.bytes().all(is_plain)
        || key.name.bytes().all(|b| b == b'.')
    {
        ident::validate_name(&key.name, out);
    }
    if key.kind.is_mesh_scoped() {
        ident::validate_mesh(&key.mesh, out);
    }
}

pub(crate) fn schema(draft: &Draft<'_>, out: &mut Violations) {
    out.extend(decode::validate(
        draft.key.kind,
        &draft.key.mesh,
        &draft.key.name,
        &draft.labels,
        draft.spec(),
    ));
}

pub(crate) fn schema_of_writes(draft: &Draft<'_>, out: &mut Violations) {
    if !is_reconnecting(draft) {
        (kinds::spec_of(draft.key.kind).validate_write)(draft.request.spec, out);
    }
}

pub(crate) fn new_mesh_name(draft: &Draft<'_>, out: &mut Violations) {
    if draft.key.kind == Kind::Mesh && draft.current.is_none() {
        ident::validate_new_mesh_name(&draft.key.name, out);
        // Kuma's REST API accepts such a name, so there the proxies are told instead.
        if draft.request.origin == Origin::Kubernetes && draft.key.name.contains('.') {
            let reason = "cannot contain a dot, because no proxy could join: its xDS node id has \
                          the form <mesh>.<name>";
            out.add("name", reason);
        }
    }
}

pub(crate) fn client_subsets(draft: &Draft<'_>, out: &mut Violations) {
    if draft
        .key
        .kind
        .descriptor()
        .policy
        .is_some_and(|policy| policy.from)
    {
        ikada_policy::check_clients(draft.spec()).unwrap_or_else(|e| out.add("spec.from", e));
    }
}

pub(crate) fn envoy_values(draft: &Draft<'_>, out: &mut Violations) {
    envoy_rules::check(draft.key.kind, draft.spec(), out);
}

pub(crate) fn producer_reach(draft: &Draft<'_>, out: &mut Violations) {
    let kind = draft.key.kind;
    if let Some(owned) = Owned::by_producer(kind, &draft.labels) {
        for violation in reach::violations(kind, draft.spec(), owned) {
            out.add(violation.field, violation.message);
        }
    }
}

/// What the labels of a synced resource must keep to, and therefore those of every written one.
pub(crate) fn label_limits(draft: &Draft<'_>, out: &mut Violations) {
    if !Limits::of(draft.request.origin).check_labels(&draft.labels, out) {
        return;
    }
    for (name, value) in draft.labels.iter() {
        // Proxies bring labels that REST would reject.
        let errors = if draft.key.kind.descriptor().is_proxy() {
            Vec::new()
        } else {
            labels::qualified_name_errors(name)
        };
        let control = [name, value]
            .iter()
            .any(|text| text.contains(char::is_control))
            .then(|| "must not have control characters".to_owned());
        for error in errors.into_iter().chain(control) {
            out.add("labels", format!("{name:?}: {error}"));
        }
    }
}

pub(crate) fn revocation_list(draft: &Draft<'_>) -> Outcome {
    revocations::check(draft.key, draft.spec()).map_err(invalid)
}

pub(crate) fn rate_limits_of_external_services(draft: &Draft<'_>) -> Outcome {
    external_services::check(
        draft.cx.world,
        draft.key.kind,
        &draft.key.mesh,
        draft.spec(),
    )
    .map_err(invalid)
}

/// The mesh of a Dataplane, or `None` for another kind.
fn mesh_of_dataplane<'a>(draft: &Draft<'a>) -> Option<&'a Mesh> {
    (draft.key.kind == Kind::Dataplane)
        .then(|| draft.cx.world.mesh(&draft.key.mesh))??
        .view::<Mesh>()
}

pub(crate) fn complete_dataplane(draft: &mut Draft<'_>) -> Outcome {
    let settings = draft.cx.settings;
    let is_new = draft.current.is_none();
    if let Some(mesh) = mesh_of_dataplane(draft)
        .filter(|_| settings.complete_dataplanes && matches!(settings.mode, Mode::Zone { .. }))
    {
        let spec = draft.spec_mut();
        *spec = prepare_dataplane(&settings.zone, mesh.mesh_services.mode, is_new, spec.take());
    }
    Ok(())
}

/// A controller writes a MeshService's identities and state into its spec. If an update took them
/// away, clients would accept no instance until that controller had run again.
pub(crate) fn keep_service_identities(draft: &mut Draft<'_>) -> Outcome {
    let Some(current) = draft.current.filter(|it| it.kind() == Kind::MeshService) else {
        return Ok(());
    };
    let stored = current.spec.value();
    if stored["identities"].is_null() || !draft.spec()["identities"].is_null() {
        return Ok(());
    }
    if let Some(spec) = draft.spec_mut().as_object_mut() {
        for field in ["identities", "state"] {
            spec.extend(
                stored
                    .get(field)
                    .map(|value| (field.to_owned(), value.clone())),
            );
        }
    }
    Ok(())
}

pub(crate) fn mesh_membership(draft: &Draft<'_>) -> Outcome {
    let Some(mesh) = mesh_of_dataplane(draft) else {
        return Ok(());
    };
    dataplane::check_membership(&draft.key.mesh, mesh, draft.spec())
        .map_err(AdmissionError::Membership)
}

pub(crate) fn size(draft: &Draft<'_>, out: &mut Violations) {
    Limits::of(draft.request.origin).check_size(draft.key, &draft.labels, draft.encoded(), out);
}

pub(crate) fn same_ca_under_mtls(draft: &Draft<'_>) -> Outcome {
    let Some(stored) = draft.current.filter(|_| draft.key.kind == Kind::Mesh) else {
        return Ok(());
    };
    mesh::check_enabled_backend(draft.cx.world, stored, draft.spec()).map_err(invalid)
}

pub(crate) fn provided_cas(draft: &Draft<'_>, out: &mut Violations) {
    if draft.key.kind == Kind::Mesh && !draft.has_unknown_key() {
        let secrets = (draft.request.origin != Origin::File).then_some(draft.cx.world);
        out.extend(mesh::check_backends(secrets, &draft.key.name, draft.spec()));
    }
}

/// A Secret has no history, so the content that works must not be replaced by one that does not.
pub(crate) fn secret_fits_its_users(draft: &Draft<'_>, out: &mut Violations) {
    if let Some(stored) = draft
        .current
        .filter(|stored| stored.kind() == Kind::Secret && stored.spec != *draft.encoded())
    {
        certificates::broken_user(draft.cx, stored, draft.encoded())
            .into_iter()
            .for_each(|reason| out.add("data", reason));
    }
}
