//! DataplaneInsight: its shape, as it is never written over REST, and a typed view of what the
//! control plane itself asks of it. The rest, which is most of it, stays text.

use super::KindSpec;
use crate::{
    kind::Kind,
    protobuf::{Message, Type, field},
    resource::View,
};
use serde::Deserialize;

/// What is known of a proxy.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct DataplaneInsight {
    /// Its streams, oldest first.
    pub subscriptions: Vec<Subscription>,
    /// Its certificate.
    #[serde(rename = "mTLS")]
    pub mtls: Option<Certificate>,
}

/// A stream.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Subscription {
    /// The process that serves it.
    pub control_plane_instance_id: Box<str>,
    /// When it began.
    pub connect_time: Option<Box<str>>,
    /// When it ended.
    pub disconnect_time: Option<Box<str>>,
}

/// `mTLS`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Certificate {
    /// How many it had.
    pub certificate_regenerations: u32,
    /// Who issued it.
    pub issued_backend: Box<str>,
    /// Whose certificates the proxy accepts: backends of the mesh by name, MeshTrusts by their identifier.
    pub supported_backends: Vec<Box<str>>,
    /// What its MeshIdentity calls it.
    pub spiffe_id: Option<Box<str>>,
    /// Which terms of MeshIdentities it knows.
    pub notices: Vec<Box<str>>,
}

impl View for DataplaneInsight {
    const KIND: Kind = Kind::DataplaneInsight;
}

impl DataplaneInsight {
    /// Some stream has begun and not ended.
    pub fn is_online(&self) -> bool {
        is_online(&self.subscriptions)
    }
    /// It has a certificate of a mesh's CA.
    pub fn has_certificate(&self) -> bool {
        self.mtls.as_ref().is_some_and(|m| !m.issued_backend.is_empty())
    }
}

pub(super) fn is_online(subscriptions: &[Subscription]) -> bool {
    subscriptions.iter().any(|s| s.connect_time.is_some() && s.disconnect_time.is_none())
}

static COUNTERS: Message = Message {
    name: "kuma.mesh.v1alpha1.DiscoveryServiceStats",
    fields: &[field(1, "responsesSent", Type::U64), field(2, "responsesAcknowledged", Type::U64), field(3, "responsesRejected", Type::U64)],
};

pub(super) static SUBSCRIPTION: Message = Message {
    name: "kuma.mesh.v1alpha1.DiscoverySubscription",
    fields: &[
        field(1, "id", Type::String),
        field(2, "controlPlaneInstanceId", Type::String),
        field(3, "connectTime", Type::Timestamp),
        field(4, "disconnectTime", Type::Timestamp),
        field(
            5,
            "status",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.DiscoverySubscriptionStatus",
                fields: &[
                    field(1, "lastUpdateTime", Type::Timestamp),
                    field(2, "total", Type::Message(&COUNTERS)),
                    field(3, "cds", Type::Message(&COUNTERS)),
                    field(4, "eds", Type::Message(&COUNTERS)),
                    field(5, "lds", Type::Message(&COUNTERS)),
                    field(6, "rds", Type::Message(&COUNTERS)),
                ],
            }),
        ),
        field(
            6,
            "version",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.Version",
                fields: &[
                    field(
                        1,
                        "kumaDp",
                        Type::Message(&Message {
                            name: "kuma.mesh.v1alpha1.KumaDpVersion",
                            fields: &[
                                field(1, "version", Type::String),
                                field(2, "gitTag", Type::String),
                                field(3, "gitCommit", Type::String),
                                field(4, "buildDate", Type::String),
                                field(5, "kumaCpCompatible", Type::Bool),
                            ],
                        }),
                    ),
                    field(
                        2,
                        "envoy",
                        Type::Message(&Message {
                            name: "kuma.mesh.v1alpha1.EnvoyVersion",
                            fields: &[field(1, "version", Type::String), field(2, "build", Type::String), field(3, "kumaDpCompatible", Type::Bool)],
                        }),
                    ),
                    field(3, "dependencies", Type::Map(&Type::String)),
                ],
            }),
        ),
        field(7, "generation", Type::U32),
    ],
};

static OTEL_SIGNAL: Message = Message {
    name: "kuma.mesh.v1alpha1.DataplaneInsight.OpenTelemetry.Signal",
    fields: &[
        field(1, "enabled", Type::Bool),
        field(2, "envAllowed", Type::Bool),
        field(3, "envInputPresent", Type::Bool),
        field(4, "state", Type::String),
        field(5, "overrideKinds", Type::List(&Type::String)),
        field(6, "missingFields", Type::List(&Type::String)),
        field(7, "blockedReasons", Type::List(&Type::String)),
    ],
};

static DATAPLANE_INSIGHT: Message = Message {
    name: "kuma.mesh.v1alpha1.DataplaneInsight",
    fields: &[
        field(1, "subscriptions", Type::List(&Type::Message(&SUBSCRIPTION))),
        field(
            2,
            "mTLS",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.DataplaneInsight.MTLS",
                fields: &[
                    field(1, "certificateExpirationTime", Type::Timestamp),
                    field(2, "lastCertificateRegeneration", Type::Timestamp),
                    field(3, "certificateRegenerations", Type::U32),
                    field(4, "issuedBackend", Type::String),
                    field(5, "supportedBackends", Type::List(&Type::String)),
                ],
            }),
        ),
        field(3, "metadata", Type::Struct),
        field(
            4,
            "openTelemetry",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.DataplaneInsight.OpenTelemetry",
                fields: &[field(
                    1,
                    "backends",
                    Type::List(&Type::Message(&Message {
                        name: "kuma.mesh.v1alpha1.DataplaneInsight.OpenTelemetry.Backend",
                        fields: &[
                            field(1, "name", Type::String),
                            field(2, "traces", Type::Message(&OTEL_SIGNAL)),
                            field(3, "logs", Type::Message(&OTEL_SIGNAL)),
                            field(4, "metrics", Type::Message(&OTEL_SIGNAL)),
                        ],
                    })),
                )],
            }),
        ),
    ],
};

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec::flat(Kind::DataplaneInsight, &DATAPLANE_INSIGHT);
