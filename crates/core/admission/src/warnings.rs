//! Typed warnings, and the rows of [`crate::table::WARNINGS`].

use crate::{
    Context, Origin, Settings, WriteRequest, certificates, display_name, mesh_labels,
    native::PatchRemarks, opa, own_fields, permissions, revocations, semantics, shares,
    signing_keys, table,
};
use ikada_model::{
    Decoded, Json, Key, Kind, Labels, Mode, Resource, Timestamp, Violations, decode, envoy_rules,
    kind::kds, kinds,
};
use ikada_policy::{
    PolicySpec,
    effect::{Idle, idle},
    legacy,
    no_effect::{self, Finding},
    permission,
};
use ikada_world::{Command, EntryMeta, Expect, Op, Put, ResourceTrait, World};
use ikada_zone_state::{
    kuma,
    sync::{export::Exporter, view},
    trust,
};
use serde_json::Value;
use std::{borrow::Cow, cell::RefCell, collections::HashMap};

/// What a warning is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WarningKind {
    /// Kuma has deprecated a field or a name.
    Deprecated,
    /// A field of the body, or of an Envoy resource in it, is unknown or only stored.
    IgnoredField,
    /// A list of revoked tokens does not revoke what it seems to.
    RevocationList,
    /// A signing key of tokens has a wrong name or value, or is in the wrong place.
    SigningKey,
    /// A policy reads the Secret that is deleted.
    SecretInUse,
    /// Frozen zones will not get the change.
    FrozenZones,
    /// A Zone that is disabled stays trusted, or an untrusted one loses its label.
    TrustedZone,
    /// A Zone that is deleted can register again.
    ReturningZone,
    /// Zones that run Kuma or an older Ikada ignore a part of the resource.
    IgnoredByZones,
    /// Zones that run Kuma may not enforce a denial.
    UnenforcedDenial,
    /// MeshTrafficPermissions with `from` and with `rules` meet.
    MixedPermissions,
    /// A permission allows tags that a Pod of any namespace can give itself.
    UnprovenTags,
    /// Ikada stores this kind and does not act on it.
    InertKind,
    /// A legacy policy does something else than it seems to say.
    LegacyPolicy,
    /// A certificate or a key will make requests fail.
    Certificate,
    /// Another resource has the same display name, so only one is synced.
    DisplayName,
    /// A TCP health check can make a database block its clients.
    TcpHealthCheck,
    /// A known field has no effect as it is written.
    UnusedField,
    /// Envoy rejects a value, or takes it for plain text.
    EnvoyValue,
    /// A patch adds an Envoy resource that is incomplete, or patches a field that does not exist.
    IncompletePatch,
    /// Its writer adds more to the proxies of others than its share of their budget.
    OverShare,
    /// The write switches off another resource, or another policy undoes it.
    Conflict,
    /// A part of the resource has no effect with the resources that exist now.
    NoEffect,
    /// The whole policy has no effect with the resources that exist now.
    Idle(Idle),
}

impl WarningKind {
    /// Whether the answer to a PUT has it in its body. The others go into a header, because
    /// programs may compare the body with Kuma's.
    pub fn is_in_body(&self) -> bool {
        use WarningKind::{
            Deprecated, FrozenZones, IgnoredByZones, IgnoredField, MixedPermissions,
            RevocationList, SecretInUse, TrustedZone, UnenforcedDenial,
        };
        matches!(
            self,
            Deprecated
                | IgnoredField
                | RevocationList
                | FrozenZones
                | IgnoredByZones
                | MixedPermissions
                | SecretInUse
                | TrustedZone
                | UnenforcedDenial
        )
    }

    pub(crate) fn of(self, messages: impl IntoIterator<Item = String>) -> Vec<Warning> {
        messages
            .into_iter()
            .map(|message| Warning {
                kind: self.clone(),
                message,
                sources: Vec::new(),
            })
            .collect()
    }

    /// Whether a later write may resolve it.
    pub fn is_transient(&self) -> bool {
        matches!(self, WarningKind::NoEffect | WarningKind::Idle(_))
    }

    /// Warnings that tell something about the resources of these kinds in a mesh.
    pub(crate) fn about(
        self,
        mesh: &str,
        kinds: &[Kind],
        messages: impl IntoIterator<Item = String>,
    ) -> Vec<Warning> {
        let sources = || kinds.iter().map(|kind| (*kind, mesh.to_owned())).collect();
        self.of_findings(messages.into_iter().map(|text| Finding {
            text,
            sources: sources(),
        }))
    }

    fn of_findings(self, findings: impl IntoIterator<Item = Finding>) -> Vec<Warning> {
        findings
            .into_iter()
            .map(|Finding { text, sources }| Warning {
                kind: self.clone(),
                message: text,
                sources,
            })
            .collect()
    }
}

/// Something that the writer of a resource should know. It does not stop the write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// What it is about.
    pub kind: WarningKind,
    /// The text for people.
    pub message: String,
    /// The kinds of resources that the text may tell something about, each with its mesh.
    pub sources: Vec<(Kind, String)>,
}

impl Warning {
    /// The warning for a user who `reads` only some kinds in some meshes. One about a reference is
    /// left out, or the user could probe for names. Any other is replaced by a text that names no
    /// resource.
    pub fn shown_to(self, reads: impl Fn(Kind, &str) -> bool) -> Option<Warning> {
        if self.sources.iter().all(|(kind, mesh)| reads(*kind, mesh)) {
            return Some(self);
        }
        let (kind, message) = match self.kind {
            WarningKind::Idle(Idle::Overridden(_)) => (
                WarningKind::Idle(Idle::Overridden([].into())),
                "policies that you may not read override it",
            ),
            WarningKind::NoEffect | WarningKind::Idle(_) => return None,
            kind => (
                kind,
                "this write may conflict with resources that you may not read. Ask an \
                 administrator to run `ikadactl diff` on it",
            ),
        };
        Some(Warning {
            kind,
            message: message.to_owned(),
            sources: Vec::new(),
        })
    }

    /// Its text in the answer to a write of this kind.
    pub fn into_answer(self, kind: Kind) -> String {
        match self.kind {
            WarningKind::InertKind => format!("{kind}: {}", self.message),
            WarningKind::Idle(_) => format!("it has no effect: {}", self.message),
            _ => self.message,
        }
    }
}

/// What does not work about a stored resource now.
pub fn stored_warnings(world: &World, mode: Mode, resource: &Resource) -> Vec<Warning> {
    StoredWarnings::new(world, mode).evaluate(resource)
}

/// The warnings of one resource, as they are kept with the world.
#[derive(Clone)]
struct CachedWarnings {
    mode: Mode,
    warnings: Box<[Warning]>,
}

/// The views of all zones that the policies of one world share, by mesh and by the adapted kinds.
type ZoneViews = RefCell<HashMap<(Key, Vec<Kind>), World>>;

/// [`stored_warnings`] for many resources of one world. Those of a resource are kept with the world
/// until something changes that was read for them.
pub struct StoredWarnings<'w> {
    world: &'w World,
    settings: Settings,
    views: ZoneViews,
}

impl<'w> StoredWarnings<'w> {
    pub fn new(world: &'w World, mode: Mode) -> Self {
        let settings = Settings {
            mode,
            ..Settings::default()
        };
        StoredWarnings {
            world,
            settings,
            views: ZoneViews::default(),
        }
    }

    /// The warnings of a resource that is in the world. It is `None` if they are not known and
    /// `may_evaluate` returns false, so a pass that runs out of time continues in the next one.
    pub fn of(
        &self,
        resource: &Resource,
        may_evaluate: impl FnOnce() -> bool,
    ) -> Option<Vec<Warning>> {
        let mode = self.settings.mode;
        let cached = match self.world.cached::<CachedWarnings>(&resource.key) {
            Some(cached) if cached.mode == mode => cached,
            _ if may_evaluate() => self.world.derive(&resource.key, || CachedWarnings {
                mode,
                warnings: self.evaluate(resource).into(),
            }),
            _ => return None,
        };
        Some(cached.warnings.into())
    }

    fn evaluate(&self, resource: &Resource) -> Vec<Warning> {
        let cx = Context {
            settings: &self.settings,
            world: self.world,
            ..Context::offline()
        };
        let subject = Subject {
            cx,
            origin: Origin::Stored,
            resource,
            given: &resource.spec,
            body: None,
            after: None,
            views: Some(&self.views),
        };
        subject.warnings()
    }
}

/// The resource that the warnings are about.
pub(crate) struct Subject<'a> {
    cx: Context<'a>,
    origin: Origin,
    /// It has computed labels and defaults.
    resource: &'a Resource,
    /// Its spec without defaults.
    given: &'a Json,
    body: Option<&'a Decoded>,
    /// The world after the whole batch that it is part of.
    after: Option<&'a World>,
    views: Option<&'a ZoneViews>,
}

impl<'a> Subject<'a> {
    pub(crate) fn of_write(
        cx: Context<'a>,
        request: &WriteRequest<'a>,
        resource: &'a Resource,
        after: Option<&'a World>,
    ) -> Self {
        Subject {
            cx,
            origin: request.origin,
            resource,
            given: request.encoded.unwrap_or(&resource.spec),
            body: request.body,
            after,
            views: None,
        }
    }

    pub(crate) fn warnings(&self) -> Vec<Warning> {
        table::WARNINGS
            .iter()
            .filter(|(exempt, _)| !self.origin.is_in(*exempt))
            .flat_map(|(_, advice)| advice(self))
            .collect()
    }

    /// The world with the resources beside which this one will be stored.
    fn world(&self) -> &'a World {
        self.after.unwrap_or(self.cx.world)
    }

    /// The same with this one in it, if it is a MeshGateway. The world decides which of them a
    /// gateway follows.
    fn world_with_gateway(&self) -> Cow<'a, World> {
        let Resource {
            key, labels, spec, ..
        } = self.resource;
        if key.kind != Kind::MeshGateway || self.after.is_some() || self.origin == Origin::Stored {
            return Cow::Borrowed(self.world());
        }
        Cow::Owned(applied(
            self.cx.world,
            vec![Op::Put(Put::new(
                key.clone(),
                Labels::clone(labels),
                spec.clone(),
            ))],
            self.cx.now,
        ))
    }

    /// The world in which this resource acts. On a global that is the one of its zones, in which
    /// the global's own resources have other labels or are missing.
    fn in_zones(&self, world: Cow<'a, World>) -> Cow<'a, World> {
        if self.cx.settings.mode != Mode::Global {
            return world;
        }
        let Resource { key, spec, .. } = self.resource;
        let is_policy = key.kind.is_target_ref_policy();
        let has_local_rivals =
            is_policy && world.has_any_with(key.kind, &key.mesh, ResourceTrait::KeptLocal);

        // A reference names the kind of its target, so the other kinds need no work.
        let mut kinds: Vec<Kind> = spec
            .text()
            .split('"')
            .filter(|word| word.starts_with(|first: char| first.is_ascii_uppercase()))
            .filter_map(Kind::by_name)
            .chain(has_local_rivals.then_some(key.kind))
            .collect();
        kinds.sort_unstable();
        kinds.dedup();
        kinds.retain(|kind| {
            kind.descriptor().has(kds::PROVIDED_BY_GLOBAL)
                && world.has_any_with(*kind, &key.mesh, ResourceTrait::NotOfZone)
        });
        if kinds.is_empty() {
            return world;
        }

        // The checks of a policy do not look it up, so its view need not spare it.
        let (Some(views), true) = (self.views, is_policy) else {
            return Cow::Owned(view::all_zones(&world, key, kinds, &[]));
        };
        // Reading the stamps makes these kinds inputs of the warnings, also if the view is reused.
        for kind in &kinds {
            world.stamp(*kind, &key.mesh);
        }
        let mut views = views.borrow_mut();
        let view = views
            .entry((Key::new(key.kind, &key.mesh, ""), kinds))
            .or_insert_with_key(|(nobody, kinds)| {
                view::all_zones(&world, nobody, kinds.iter().copied(), &[])
            });
        Cow::Owned(view.clone())
    }

    /// The spec with defaults. Most kinds have none, and their given spec is parsed already.
    fn spec(&self) -> &'a Value {
        if self.resource.spec == *self.given {
            self.given.value()
        } else {
            self.resource.spec.value()
        }
    }
}

/// The world as it would be after these operations. If they are rejected, its resources stay.
pub fn applied(world: &World, ops: Vec<Op>, time: Timestamp) -> World {
    let index = world.index() + 1;
    let id = uuid::Uuid::new_v4().into_bytes();
    world
        .apply(EntryMeta { index, time }, &Command { id, ops })
        .0
}

/// The first `limit` names and the number of the others, as in `a, b and 3 more`.
pub(crate) fn listed(names: &[impl std::borrow::Borrow<str>], limit: usize) -> String {
    let first = names[..names.len().min(limit)].join(", ");
    match names.len().saturating_sub(limit) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Kuma's warnings about deprecated fields and names. They need no other resource, so a webhook can
/// show them to any tenant.
pub fn deprecations(key: &Key, labels: &Labels, spec: &Value) -> Vec<String> {
    decode::warnings(key.kind, &key.mesh, &key.name, labels, spec)
}

pub(crate) fn deprecated(s: &Subject<'_>) -> Vec<Warning> {
    WarningKind::Deprecated.of(deprecations(&s.resource.key, &s.resource.labels, s.spec()))
}

pub(crate) fn ignored_fields(s: &Subject<'_>) -> Vec<Warning> {
    WarningKind::IgnoredField.of(s
        .body
        .into_iter()
        .flat_map(|body| body.unheeded.iter().cloned()))
}

pub(crate) fn revocation_list(s: &Subject<'_>) -> Vec<Warning> {
    let meshes = (s.origin != Origin::File).then(|| s.world());
    WarningKind::RevocationList.of(revocations::warnings(meshes, &s.resource.key, s.spec()))
}

pub(crate) fn signing_key(s: &Subject<'_>) -> Vec<Warning> {
    WarningKind::SigningKey.of(signing_keys::warning(
        s.cx.settings.mode,
        &s.resource.key,
        s.spec(),
    ))
}

pub(crate) fn tcp_health_check(s: &Subject<'_>) -> Vec<Warning> {
    if s.resource.kind() != Kind::MeshHealthCheck {
        return Vec::new();
    }

    let items = s.spec()["to"].as_array().into_iter().flatten();
    let mut checks = items.filter_map(|item| item["default"].get("tcp"));
    let is_enabled = checks.any(|check| check["disabled"] != true);
    WarningKind::TcpHealthCheck.of(is_enabled.then(|| {
        "each TCP check opens a connection to the application, without a login. MySQL and \
         MariaDB then block the address that they see after max_connect_errors checks, so give \
         them skip_name_resolve, or leave the check out: clients avoid a stopped application \
         without it"
            .to_owned()
    }))
}

pub(crate) fn trusted_zone(s: &Subject<'_>) -> Vec<Warning> {
    let dropped = trust::dropped_label_warning(s.cx.world, s.resource);
    WarningKind::TrustedZone.of(dropped.or_else(|| trust::drain_warning(s.world(), s.resource)))
}

pub(crate) fn frozen_zones(s: &Subject<'_>) -> Vec<Warning> {
    of_frozen_zones(s.cx, s.resource.kind())
}

/// The warning for a write or a deletion on a global that some zones will not get.
pub(crate) fn of_frozen_zones(cx: Context<'_>, kind: Kind) -> Vec<Warning> {
    /// The most zones that the warning names.
    const NAMED: usize = 10;
    if cx.settings.mode != Mode::Global || !kind.descriptor().has(kds::CONSUMED_BY_ZONE) {
        return Vec::new();
    }
    let frozen: Vec<&str> = ikada_zone_state::holds::frozen_zones(cx.world).collect();
    let names = listed(&frozen, NAMED);
    WarningKind::FrozenZones.of((!frozen.is_empty()).then(|| {
        format!(
            "frozen zones will not get this change: {names}. The global has lost data; \
             `ikadactl inspect zones` shows how to go on"
        )
    }))
}

pub(crate) fn ignored_by_zones(s: &Subject<'_>) -> Vec<Warning> {
    let exporter = match s.cx.settings.mode {
        Mode::Global => Exporter::of_global(&[]),
        Mode::Zone { federated: true } => Exporter::of_zone(&s.cx.settings.zone),
        Mode::Zone { federated: false } => return Vec::new(),
    };
    WarningKind::IgnoredByZones.of(own_fields::warnings(&exporter, s.world(), s.resource))
}

pub(crate) fn unenforced_denial(s: &Subject<'_>) -> Vec<Warning> {
    let is_global = s.cx.settings.mode == Mode::Global;
    let message = is_global.then(|| kuma::unenforced(s.world(), s.resource));
    WarningKind::UnenforcedDenial.about(
        s.resource.mesh(),
        &[Kind::MeshTrafficPermission],
        message.flatten(),
    )
}

pub(crate) fn mixed_permissions(s: &Subject<'_>) -> Vec<Warning> {
    let is_permission = s.resource.kind() == Kind::MeshTrafficPermission;
    WarningKind::MixedPermissions.about(
        s.resource.mesh(),
        &[Kind::MeshTrafficPermission],
        is_permission
            .then(|| permission::with_other_form(s.world(), s.resource))
            .flatten(),
    )
}

fn opa_conf(s: &Subject<'_>) -> Option<kinds::mesh_opa::Conf> {
    opa::KINDS
        .contains(&s.resource.kind())
        .then(|| kinds::mesh_opa::Conf::of(s.resource.kind(), s.spec()))?
}

pub(crate) fn opa_settings(s: &Subject<'_>) -> Vec<Warning> {
    WarningKind::UnusedField.of(opa_conf(s)
        .into_iter()
        .flat_map(|conf| opa::unused(s.world(), s.resource, &conf)))
}

pub(crate) fn opa_modules(s: &Subject<'_>) -> Vec<Warning> {
    let (Some(conf), mesh) = (opa_conf(s), s.resource.mesh()) else {
        return Vec::new();
    };
    let of_secrets = if conf.secrets().next().is_some() {
        &[Kind::Secret][..]
    } else {
        &[]
    };
    let mut all = WarningKind::NoEffect.about(
        mesh,
        of_secrets,
        opa::of_modules(s.world(), s.resource, &conf),
    );
    // Only a writer is told of conflicts.
    if s.origin == Origin::Stored {
        return all;
    }

    all.extend(WarningKind::Conflict.about(
        mesh,
        &[Kind::Dataplane, Kind::MeshOPA],
        opa::of_proxies(s.world(), s.resource, &conf),
    ));
    all
}

pub(crate) fn over_share(s: &Subject<'_>) -> Vec<Warning> {
    shares::warnings(s.cx.world, s.world(), s.resource)
}

pub(crate) fn inert_kind(s: &Subject<'_>) -> Vec<Warning> {
    WarningKind::InertKind.of(kinds::spec_of(s.resource.kind()).inert.map(str::to_owned))
}

pub(crate) fn legacy_policy(s: &Subject<'_>) -> Vec<Warning> {
    let key = &s.resource.key;
    // The first TrafficRoute of a mesh is recognized by a world that has none, but a batch has
    // applied it already.
    let is_new_route = key.kind == Kind::TrafficRoute && s.cx.world.get(key).is_none();
    let without = s.after.filter(|_| is_new_route).map(|after| {
        applied(
            after,
            vec![Op::Delete {
                key: key.clone(),
                expect: Expect::Any,
            }],
            s.cx.now,
        )
    });
    // A caution quotes the name of another resource only of these kinds.
    let named: &[Kind] = match key.kind {
        Kind::TrafficPermission | Kind::ExternalService | Kind::TrafficRoute => {
            &[Kind::TrafficPermission, Kind::ExternalService]
        }
        Kind::Timeout => &[Kind::MeshTimeout],
        Kind::Retry => &[Kind::MeshRetry],
        Kind::HealthCheck => &[Kind::MeshHealthCheck],
        Kind::CircuitBreaker => &[Kind::MeshCircuitBreaker],
        _ => &[],
    };
    WarningKind::LegacyPolicy.about(
        &key.mesh,
        named,
        legacy::cautions(without.as_ref().unwrap_or(s.world()), key, s.given),
    )
}

/// The kinds that a warning about the certificate in a resource of this kind may name.
pub(crate) fn users_of(kind: Kind) -> &'static [Kind] {
    if kind == Kind::Secret {
        &[
            Kind::MeshGateway,
            Kind::ExternalService,
            Kind::MeshExternalService,
        ]
    } else {
        &[]
    }
}

pub(crate) fn certificates(s: &Subject<'_>) -> Vec<Warning> {
    let messages = match s.origin {
        Origin::Stored => Vec::from_iter(certificates::of_service(s.cx.world, s.resource)),
        _ => certificates::of_write(s.cx, s.after, &s.resource.key, s.given),
    };
    WarningKind::Certificate.about(s.resource.mesh(), users_of(s.resource.kind()), messages)
}

pub(crate) fn display_name(s: &Subject<'_>) -> Vec<Warning> {
    let is_new = s.cx.world.get(&s.resource.key).is_none();
    WarningKind::DisplayName.about(
        s.resource.mesh(),
        &[s.resource.kind()],
        display_name::collision(s.cx.settings.mode, s.world(), s.resource, is_new),
    )
}

pub(crate) fn mesh_labels(s: &Subject<'_>) -> Vec<Warning> {
    if s.resource.kind() != Kind::Mesh {
        return Vec::new();
    }
    let stored = s.cx.world.get(&s.resource.key).map(|mesh| &*mesh.labels);
    WarningKind::UnusedField.of(mesh_labels::warnings(&s.resource.labels, stored))
}

pub(crate) fn remaining_permission(s: &Subject<'_>) -> Vec<Warning> {
    let message = crate::defaults::fate_of_permission(s.cx.world, s.after, s.resource);
    WarningKind::Conflict.about(s.resource.name(), &[Kind::MeshTrafficPermission], message)
}

pub(crate) fn other_meaning_in_v3(s: &Subject<'_>) -> Vec<Warning> {
    let messages = [
        semantics::lost_setting(s.cx.world, s.resource),
        semantics::would_be_producer(s.world(), s.resource, s.spec()),
    ];
    let mut all = WarningKind::UnusedField.of(messages.into_iter().flatten());
    let of_switch = semantics::gained_setting(s.cx.world, s.resource);
    all.extend(WarningKind::Conflict.about(s.resource.name(), &[Kind::Dataplane], of_switch));
    all
}

pub(crate) fn unused_fields(s: &Subject<'_>) -> Vec<Warning> {
    WarningKind::UnusedField.of((kinds::spec_of(s.resource.kind()).unused)(s.given.value()))
}

pub(crate) fn log_format(s: &Subject<'_>) -> Vec<Warning> {
    WarningKind::EnvoyValue.of(envoy_rules::warnings(s.resource.kind(), s.given.value()))
}

pub(crate) fn left_out_values(s: &Subject<'_>) -> Vec<Warning> {
    let mut rejected = Violations::new();
    envoy_rules::check(s.resource.kind(), s.given.value(), &mut rejected);
    let message = |violation| {
        format!("Ikada leaves out a value that Envoy rejects, and applies the rest: {violation}")
    };
    WarningKind::EnvoyValue.of(rejected.into_vec().into_iter().map(message))
}

pub(crate) fn confined_values(s: &Subject<'_>) -> Vec<Warning> {
    let spec = s.resource.view::<PolicySpec>();
    let confined = spec.into_iter().flat_map(|spec| &spec.confined);
    WarningKind::NoEffect.of(confined.map(|value| format!("{value}. It does not apply as written")))
}

pub(crate) fn unproven_tags(s: &Subject<'_>) -> Vec<Warning> {
    WarningKind::UnprovenTags.of(permissions::unproven_tags(s.world(), s.resource))
}

pub(crate) fn patches(s: &Subject<'_>) -> Vec<Warning> {
    let PatchRemarks { warnings, cautions } = PatchRemarks::of(s.resource.kind(), s.given.value());
    // An incomplete patch is no difference from Kuma.
    let cautions = cautions.into_iter().filter(|_| s.origin != Origin::Import);
    [
        WarningKind::IgnoredField.of(warnings),
        WarningKind::IncompletePatch.of(cautions),
    ]
    .concat()
}

pub(crate) fn parts_without_effect(s: &Subject<'_>) -> Vec<Warning> {
    if !no_effect::is_checked(s.resource.kind()) {
        return Vec::new();
    }
    WarningKind::NoEffect.of_findings(no_effect::warnings(
        &s.in_zones(s.world_with_gateway()),
        s.cx.settings.mode,
        s.resource,
    ))
}

pub(crate) fn conflicts(s: &Subject<'_>) -> Vec<Warning> {
    WarningKind::Conflict.of_findings(no_effect::conflicts(
        s.cx.world,
        &s.world_with_gateway(),
        s.cx.settings.mode,
        s.resource,
    ))
}

pub(crate) fn idle_policy(s: &Subject<'_>) -> Vec<Warning> {
    /// The most stronger policies that the warning names.
    const NAMED: usize = 5;
    let Some(reason) = s
        .resource
        .kind()
        .is_target_ref_policy()
        .then(|| idle(&s.in_zones(Cow::Borrowed(s.world())), s.resource))
        .flatten()
    else {
        return Vec::new();
    };
    let message = match &reason {
        Idle::SelectsNobody => {
            "its targetRef selects no proxy that this control plane knows".to_owned()
        }
        Idle::NoDestination => {
            "its `to` items name no service, port or route that this control plane knows".to_owned()
        }
        Idle::NoMtls => "its mesh has neither mtls nor a working MeshIdentity".to_owned(),
        Idle::Overridden(by) => {
            let more = (by.len() > NAMED).then(|| format!("{} more", by.len() - NAMED));
            let names = by
                .iter()
                .take(NAMED)
                .cloned()
                .chain(more)
                .collect::<Vec<_>>()
                .join(", ");
            format!(
                "each of its fields is overridden by {names} (the narrower target wins, then the \
                 name that sorts first)"
            )
        }
    };
    let kinds: &[Kind] = match &reason {
        Idle::SelectsNobody => &[Kind::Dataplane],
        Idle::NoDestination => &[
            Kind::Dataplane,
            Kind::MeshService,
            Kind::MeshExternalService,
            Kind::MeshMultiZoneService,
        ],
        Idle::NoMtls => &[],
        Idle::Overridden(_) => &[s.resource.kind()],
    };
    WarningKind::Idle(reason).about(s.resource.mesh(), kinds, [message])
}
