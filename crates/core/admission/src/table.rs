//! Every rule of admission, in the order in which it is checked.
//!
//! A row applies to all origins except those that it names, so a new rule or origin is covered
//! unless somebody exempts it. Each exemption is one of the constants below, whose comment gives
//! the reason. The order of the rows and the places of [`Stop`] are Kuma's, and clients compare
//! them.

use crate::{
    AdmissionError, addresses, delete, mesh_labels,
    origin::{Origin, Origins},
    pipeline::Draft,
    rules, semantics, shares,
    warnings::{self, Subject, Warning},
    writer,
};
use Rule::{Collect, Complete, Require, Stop};
use ikada_model::{Resource, Violation, Violations};

const REST: Origins = Origin::Rest.bit();
const BATCH: Origins = Origin::Batch.bit();
const PROXY: Origins = Origin::Proxy.bit();
const KUBERNETES: Origins = Origin::Kubernetes.bit();
const SYNC: Origins = Origin::Sync.bit();
const IMPORT: Origins = Origin::Import.bit();
const RESTORE: Origins = Origin::Restore.bit();
const STORED: Origins = Origin::Stored.bit();
const FILE: Origins = Origin::File.bit();
const PREFLIGHT: Origins = Origin::Preflight.bit();

/// Nobody is exempt.
const NONE: Origins = 0;
/// A control plane has admitted and completed this resource before. That may have been Kuma or an
/// earlier Ikada, whose rules were looser.
pub(crate) const COPY: Origins = SYNC | IMPORT | RESTORE | STORED;
/// The rule stands in for one that a [`COPY`] is exempt from. The other origins get the strict one,
/// or have decoded the body themselves.
const NOT_A_COPY: Origins = !COPY;
/// The rule needs stored resources or the control plane's settings, which `ikadactl` does not have.
pub(crate) const OFFLINE: Origins = FILE | PREFLIGHT;
/// kumactl leaves this to the control plane, which may be of another version.
const LEFT_TO_SERVER: Origins = PREFLIGHT;
/// It is in the store already, so rejecting it would only block the control plane's own work.
const ALREADY_STORED: Origins = STORED;
/// The peer cannot correct it. Rejecting it would keep an outdated version in force here.
const PEER_DECIDES: Origins = SYNC;
/// Only a proxy's labels are corrected silently. Everybody else is told that a label is wrong.
const NOT_A_PROXY: Origins = !PROXY;
/// A proxy cannot set these labels, and the control plane replaces them when the proxy has moved.
const RELABELLED: Origins = PROXY;
/// The sender has the real key, and nothing stored gives a meaning to a stand-in. A client may send
/// one to keep the stored key.
const MAY_STAND_IN: Origins = !(IMPORT | RESTORE | KUBERNETES);
/// The API server has checked the labels, and the control plane has computed its own afresh. Some
/// of those are longer than REST allows.
const LABELLED_BY_KUBERNETES: Origins = KUBERNETES;
/// A Dataplane is complete as its Pod describes it, and the kubelet runs the probes.
const FROM_A_POD: Origins = KUBERNETES;
/// A proxy has to prove its addresses, and those of a Pod are recorded when it is converted.
const NOT_AN_OPERATOR: Origins = PROXY | KUBERNETES;
/// Kubernetes does not own what a peer sends: KDS removes the label that says so.
const NEVER_OF_KUBERNETES: Origins = SYNC;
/// Decoding the body has checked this. A batch can be a rollback, which is read from the history,
/// and a proxy may be reconnecting.
const DECODED: Origins = REST | OFFLINE | KUBERNETES;
/// Only `validate` can meet such a kind. REST answers 405 before it reads the body, and copies
/// include insights.
const KIND_IS_CHECKED: Origins = !FILE;
/// KDS measures the resource together with its status, after it has attributed it to its zone.
const MEASURED_BY_KDS: Origins = SYNC;

/// A row of [`METADATA`] or [`CONTENT`]. Its first field has the origins that are exempt.
pub(crate) enum Rule {
    /// Adds violations to those that the next [`Stop`] reports together.
    Collect(Origins, fn(&Draft<'_>, &mut Violations)),
    /// Rejects the resource if violations were collected.
    Stop(fn(Vec<Violation>) -> AdmissionError),
    /// Rejects the resource at once.
    Require(Origins, fn(&Draft<'_>) -> Result<(), AdmissionError>),
    /// Changes the resource into what is stored.
    Complete(Origins, fn(&mut Draft<'_>) -> Result<(), AdmissionError>),
}

/// The rules that REST checks before it looks at the caller's roles and at preconditions.
pub(crate) static METADATA: &[Rule] = &[
    Complete(NOT_A_PROXY, rules::drop_computed_labels),
    Complete(COPY | OFFLINE, rules::keep_tunnel),
    Collect(COPY | OFFLINE, rules::path_and_name_length),
    Collect(
        COPY | LEFT_TO_SERVER | LABELLED_BY_KUBERNETES,
        rules::label_syntax_and_origin,
    ),
    Collect(COPY, rules::names),
    Collect(KIND_IS_CHECKED, rules::writable_kind),
    Collect(
        PEER_DECIDES | ALREADY_STORED | OFFLINE,
        rules::readable_by_older_versions,
    ),
    Stop(AdmissionError::Metadata),
];

/// The rules that follow.
pub(crate) static CONTENT: &[Rule] = &[
    Require(
        NEVER_OF_KUBERNETES | LEFT_TO_SERVER | ALREADY_STORED,
        writer::one_writer,
    ),
    Require(MAY_STAND_IN, rules::no_stand_in),
    Complete(NOT_A_COPY, rules::decode_copy),
    Complete(COPY | OFFLINE, rules::compute_labels),
    Complete(COPY | OFFLINE, mesh_labels::complete),
    Complete(
        PEER_DECIDES | ALREADY_STORED | OFFLINE,
        mesh_labels::store_mode,
    ),
    // A controller gives a copy its display name.
    Complete(COPY | OFFLINE, semantics::compute_display_name),
    Complete(COPY | OFFLINE | RELABELLED, semantics::keep_display_name),
    Require(
        COPY | LEFT_TO_SERVER | LABELLED_BY_KUBERNETES,
        rules::workload_label,
    ),
    Collect(
        COPY | OFFLINE | RELABELLED | LABELLED_BY_KUBERNETES,
        rules::immutable_labels,
    ),
    Stop(AdmissionError::Immutable),
    Complete(COPY | OFFLINE, rules::restore_hidden_keys),
    Complete(COPY, rules::fill_defaults),
    Collect(NOT_A_COPY | ALREADY_STORED, rules::lenient_names),
    Collect(NONE, rules::schema),
    Collect(COPY | DECODED, rules::schema_of_writes),
    Collect(COPY | LEFT_TO_SERVER, rules::new_mesh_name),
    Collect(COPY | LEFT_TO_SERVER, semantics::check_setting),
    Collect(COPY | LEFT_TO_SERVER, mesh_labels::check_mode),
    Collect(LEFT_TO_SERVER, rules::client_subsets),
    Stop(AdmissionError::Invalid),
    // Generation leaves such a value of a copy out, and applies the rest of the policy.
    Collect(COPY | LEFT_TO_SERVER, rules::envoy_values),
    Collect(COPY | LEFT_TO_SERVER, rules::producer_reach),
    Collect(ALREADY_STORED | LEFT_TO_SERVER, rules::label_limits),
    Stop(AdmissionError::Invalid),
    Require(COPY | LEFT_TO_SERVER, rules::revocation_list),
    Require(COPY | OFFLINE, rules::rate_limits_of_external_services),
    Complete(COPY | OFFLINE | FROM_A_POD, rules::complete_dataplane),
    Complete(COPY | OFFLINE | NOT_AN_OPERATOR, addresses::record),
    Complete(COPY | OFFLINE, rules::keep_service_identities),
    Require(COPY | OFFLINE, rules::mesh_membership),
    Collect(
        MEASURED_BY_KDS | ALREADY_STORED | LEFT_TO_SERVER,
        rules::size,
    ),
    Stop(AdmissionError::Invalid),
    Require(COPY | OFFLINE, rules::same_ca_under_mtls),
    Collect(COPY | LEFT_TO_SERVER, rules::provided_cas),
    Collect(COPY | OFFLINE, rules::secret_fits_its_users),
    // Generation leaves out what a copy takes beyond its share.
    Collect(COPY | OFFLINE, shares::check),
    Stop(AdmissionError::Invalid),
];

/// The exemptions from the last rule, which is slow: Envoy's types accept the spec, and a proxy can
/// be generated from it within the budget.
pub(crate) const ENVOY_TRIAL: Origins = LEFT_TO_SERVER;
/// These are exempt from it if the resource is stored exactly so, because they do not write it
/// again.
pub(crate) const ENVOY_TRIAL_IF_STORED: Origins = BATCH;
/// The exemptions from another slow rule: the Rego modules of an OPA policy compile. A copy is
/// stored even so, and its proxies fail closed.
pub(crate) const REGO_TRIAL: Origins = COPY | LEFT_TO_SERVER;
/// The exemptions from the last step, which is slow too: a Mesh gets its CAs, its signing key and
/// its default policies.
pub(crate) const MESH_RESOURCES: Origins = COPY | OFFLINE;
/// The default policies of a Mesh from Kubernetes are created there, as custom resources that its
/// users can change.
pub(crate) const DEFAULT_POLICIES: Origins = KUBERNETES;

/// Nobody reads an answer of these origins. The writer got the warnings where the resource was
/// written.
const NO_READER: Origins = PROXY | SYNC | RESTORE;
/// A report on stored resources says only what does not work now.
const REPORT: Origins = STORED;
/// The dry run of a migration says only what differs from Kuma.
const AS_IN_KUMA: Origins = IMPORT;
/// The other origins are rejected for this, or have no reader.
const NOT_AN_IMPORT: Origins = !IMPORT;
/// The check matches the policy against all proxies, which would make a PUT slow. Clients ask
/// `_effect` after their last write.
const TOO_SLOW: Origins = REST | KUBERNETES;
/// The exemptions of advice on a write.
const NOT_WRITING: Origins = NO_READER | REPORT | AS_IN_KUMA;

/// These origins ask for [`crate::warnings()`] later: a batch when its world is final, and a
/// migration in its dry run.
pub(crate) const WARNED_LATER: Origins = BATCH | IMPORT | STORED;

type Advice = fn(&Subject<'_>) -> Vec<Warning>;

/// The warnings about a resource that is admitted. Those that a later write may resolve come last.
pub(crate) static WARNINGS: &[(Origins, Advice)] = &[
    (NOT_WRITING, warnings::deprecated),
    (NO_READER | REPORT, warnings::ignored_fields),
    (NOT_WRITING | LEFT_TO_SERVER, warnings::revocation_list),
    (NOT_WRITING | LEFT_TO_SERVER, warnings::signing_key),
    (NOT_WRITING | OFFLINE, warnings::frozen_zones),
    (NOT_WRITING | OFFLINE, warnings::trusted_zone),
    (NOT_WRITING | OFFLINE, warnings::ignored_by_zones),
    (NOT_WRITING | OFFLINE, warnings::unenforced_denial),
    (NOT_WRITING | OFFLINE, warnings::mixed_permissions),
    (NO_READER | REPORT | LEFT_TO_SERVER, warnings::inert_kind),
    (NOT_WRITING | OFFLINE, warnings::legacy_policy),
    (NO_READER | AS_IN_KUMA | OFFLINE, warnings::certificates),
    (NOT_WRITING | OFFLINE, warnings::display_name),
    (NOT_WRITING | LEFT_TO_SERVER, warnings::mesh_labels),
    (NOT_WRITING | OFFLINE, warnings::remaining_permission),
    (NOT_WRITING | OFFLINE, warnings::tcp_health_check),
    (NOT_WRITING | OFFLINE, warnings::other_meaning_in_v3),
    (NOT_WRITING | LEFT_TO_SERVER, warnings::unused_fields),
    (NO_READER | REPORT | LEFT_TO_SERVER, warnings::opa_settings),
    (NO_READER | OFFLINE, warnings::opa_modules),
    (NOT_WRITING | LEFT_TO_SERVER, warnings::log_format),
    (NOT_AN_IMPORT, warnings::left_out_values),
    (NO_READER | LEFT_TO_SERVER, warnings::confined_values),
    (
        NO_READER | AS_IN_KUMA | LEFT_TO_SERVER,
        warnings::unproven_tags,
    ),
    (NO_READER | REPORT | LEFT_TO_SERVER, warnings::patches),
    (NO_READER | OFFLINE, warnings::over_share),
    (NOT_WRITING | OFFLINE, warnings::conflicts),
    (
        NO_READER | AS_IN_KUMA | OFFLINE,
        warnings::parts_without_effect,
    ),
    (
        NO_READER | AS_IN_KUMA | OFFLINE | TOO_SLOW,
        warnings::idle_policy,
    ),
];

/// A restore has chosen the resource among the global's own, and may replace its users in the same
/// command.
const REPLACED_TOGETHER: Origins = RESTORE;

type DeletionRule = fn(&crate::Context<'_>, &Resource, &mut Violations);

/// The rules of a deletion. The first one that is broken is reported. Sync and import do not ask:
/// their source has deleted the resource, and what depends on it follows in any order.
pub(crate) static DELETION: &[(Origins, DeletionRule)] = &[
    (KUBERNETES, writer::not_of_kubernetes),
    (!KUBERNETES, writer::of_kubernetes),
    (
        REPLACED_TOGETHER | LABELLED_BY_KUBERNETES,
        delete::origin_label,
    ),
    (NONE, delete::mesh_has_no_dataplanes),
    (NONE, delete::zone_is_offline),
    (REPLACED_TOGETHER, delete::secret_is_unused),
];
