//! The forms of resources that some releases of Kuma lack, and what they are sent instead.
//!
//! Kuma drops the fields that it does not know, and skips a resource that is invalid afterwards.
//! Either can allow a call that was denied. A form is therefore translated to one that the peer
//! reads alike. If there is none, the peer gets one that allows less.
//!
//! The translations edit JSON, because they run on many kinds and must keep all other fields.

mod draft;
mod facts;
mod meshes;
mod rules;
mod selection;
mod services;
mod telemetry;

pub(super) use draft::Draft;
pub use facts::{MeshFacts, mesh_of};

use super::{item::Item, reader::Reader, rules::Direction};
use ikada_model::{
    Kind,
    release::{
        OPTIONAL_TARGET,
        Release::{self, V2_13},
    },
};

pub(super) const CLOSED: &str = "the proxies that it may select there deny all inbound connections";

/// What a translation has done.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The resource does not have the form.
    Unused,
    /// The peer acts as was written.
    Alike,
    /// The peer acts as this clause says.
    Differs(&'static str),
}

impl Outcome {
    fn only_if(self, is_used: bool) -> Outcome {
        if is_used { self } else { Outcome::Unused }
    }
}

/// The peers that lack a form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lacking {
    /// One release of Kuma.
    Kuma(Release),
    /// Those that lack the meanings of a v3 mesh, as Kuma 2.x does.
    BeforeV3,
    /// Those that do not list a feature.
    Feature(&'static str),
}

/// A way to write a resource that only some peers read.
pub struct Form {
    /// Its name in messages, which is unique.
    pub name: &'static str,
    /// Who lacks it.
    pub lacking: Lacking,
    /// The kinds that have it, or [`POLICIES`].
    kinds: &'static [Kind],
    pub(super) translate: fn(&mut Draft<'_>) -> Outcome,
}

/// Stands for all policies with a `targetRef`.
const POLICIES: &[Kind] = &[];
const PERMISSION: &[Kind] = &[Kind::MeshTrafficPermission];

/// Every such form, in the order of translation. A test fails if a row has no example.
pub static ALL: &[Form] = &[
    Form {
        name: "a policy without a targetRef",
        lacking: Lacking::Feature(OPTIONAL_TARGET),
        kinds: POLICIES,
        translate: selection::absent_target,
    },
    Form {
        name: "sni in allow",
        lacking: Lacking::Kuma(V2_13),
        kinds: PERMISSION,
        translate: rules::allowed_sni,
    },
    Form {
        name: "sni in deny",
        lacking: Lacking::Kuma(V2_13),
        kinds: PERMISSION,
        translate: rules::denied_sni,
    },
    Form {
        name: "sni in the matches of a fault",
        lacking: Lacking::Kuma(V2_13),
        kinds: &[Kind::MeshFaultInjection],
        translate: rules::fault_sni,
    },
    Form {
        name: "rules[].matches",
        lacking: Lacking::Kuma(V2_13),
        kinds: &[Kind::MeshTimeout, Kind::MeshAccessLog],
        translate: rules::matches,
    },
    Form {
        name: "the matches of a rate limit",
        lacking: Lacking::Kuma(V2_13),
        kinds: &[Kind::MeshRateLimit],
        translate: rules::rate_limit_matches,
    },
    Form {
        name: "openTelemetry.backendRef",
        lacking: Lacking::Kuma(V2_13),
        kinds: &[Kind::MeshAccessLog, Kind::MeshTrace, Kind::MeshMetric],
        translate: telemetry::backend_ref,
    },
    Form {
        name: "the priority of an endpoint",
        lacking: Lacking::Kuma(V2_13),
        kinds: &[Kind::MeshExternalService],
        translate: services::priority,
    },
    Form {
        name: "the identity provider Extension",
        lacking: Lacking::Kuma(V2_13),
        kinds: &[Kind::MeshIdentity],
        translate: meshes::extension,
    },
    Form {
        name: "selector.dataplaneLabels",
        lacking: Lacking::Kuma(V2_13),
        kinds: &[Kind::MeshService],
        translate: services::dataplane_labels,
    },
    Form {
        name: "a Dataplane without a service tag",
        lacking: Lacking::Kuma(V2_13),
        kinds: &[Kind::Dataplane],
        translate: services::without_service_tag,
    },
    Form {
        name: "networking.listeners or inbound[].protocol",
        lacking: Lacking::Kuma(V2_13),
        kinds: &[Kind::Dataplane],
        translate: services::listeners_or_protocol,
    },
    Form {
        name: "the label ikada.io/semantics",
        lacking: Lacking::BeforeV3,
        kinds: &[Kind::Mesh],
        translate: meshes::semantics,
    },
    Form {
        name: "a policy for the display name of a Dataplane",
        lacking: Lacking::BeforeV3,
        kinds: POLICIES,
        translate: selection::display_name,
    },
    Form {
        name: "an identity for the display name of a Dataplane",
        lacking: Lacking::BeforeV3,
        kinds: &[Kind::MeshIdentity],
        translate: selection::display_name,
    },
    Form {
        name: "the display name that another policy selects by",
        lacking: Lacking::BeforeV3,
        kinds: &[Kind::MeshTLS, Kind::MeshPassthrough],
        translate: selection::precedence,
    },
    Form {
        name: "load balancing for a MeshExternalService",
        lacking: Lacking::BeforeV3,
        kinds: &[Kind::MeshLoadBalancingStrategy],
        translate: services::balanced_external_service,
    },
    Form {
        name: "a circuit breaker with both rules and to",
        lacking: Lacking::BeforeV3,
        kinds: &[Kind::MeshCircuitBreaker],
        translate: rules::split,
    },
];

impl Form {
    pub(super) fn is_of(&self, kind: Kind) -> bool {
        self.kinds.contains(&kind) || (self.kinds == POLICIES && kind.is_target_ref_policy())
    }

    /// Whether a peer lacks it.
    pub fn is_lacked_by(&self, reader: &Reader) -> bool {
        match self.lacking {
            Lacking::Kuma(release) => reader.release == release,
            Lacking::BeforeV3 => !reader.knows_v3(),
            Lacking::Feature(feature) => !reader.features.contains(&feature),
        }
    }

    /// Whether a resource has it.
    pub fn is_used_by(&self, reader: &Reader, facts: &MeshFacts, item: &Item) -> bool {
        self.is_of(item.key.kind) && {
            let mut draft = Draft::new(Direction::ToZone, reader, facts, item);
            (self.translate)(&mut draft) != Outcome::Unused
        }
    }
}

/// The forms of a kind that a peer lacks.
pub fn lacked_by(reader: &Reader, kind: Kind) -> impl Iterator<Item = &'static Form> {
    ALL.iter()
        .filter(move |form| form.is_of(kind) && form.is_lacked_by(reader))
}
