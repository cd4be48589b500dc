//! ZoneInsight: its shape only, it is never written over REST.

use super::KindSpec;
use crate::{
    kind::Kind,
    protobuf::{Message, Type, field},
};

static KDS_STREAM: Message = Message {
    name: "kuma.system.v1alpha1.KDSStream",
    fields: &[field(1, "globalInstanceId", Type::String), field(2, "connectTime", Type::Timestamp)],
};

static KDS_COUNTERS: Message = Message {
    name: "kuma.system.v1alpha1.KDSServiceStats",
    fields: &[field(1, "responsesSent", Type::U64), field(2, "responsesAcknowledged", Type::U64), field(3, "responsesRejected", Type::U64)],
};

static KDS_SUBSCRIPTION: Message = Message {
    name: "kuma.system.v1alpha1.KDSSubscription",
    fields: &[
        field(1, "id", Type::String),
        field(2, "globalInstanceId", Type::String),
        field(3, "connectTime", Type::Timestamp),
        field(4, "disconnectTime", Type::Timestamp),
        field(
            5,
            "status",
            Type::Message(&Message {
                name: "kuma.system.v1alpha1.KDSSubscriptionStatus",
                fields: &[
                    field(1, "lastUpdateTime", Type::Timestamp),
                    field(2, "total", Type::Message(&KDS_COUNTERS)),
                    field(3, "stat", Type::Map(&Type::Message(&KDS_COUNTERS))),
                ],
            }),
        ),
        field(
            6,
            "version",
            Type::Message(&Message {
                name: "kuma.system.v1alpha1.Version",
                fields: &[field(
                    1,
                    "kumaCp",
                    Type::Message(&Message {
                        name: "kuma.system.v1alpha1.KumaCpVersion",
                        fields: &[
                            field(1, "version", Type::String),
                            field(2, "gitTag", Type::String),
                            field(3, "gitCommit", Type::String),
                            field(4, "buildDate", Type::String),
                            field(5, "kumaCpGlobalCompatible", Type::Bool),
                        ],
                    }),
                )],
            }),
        ),
        field(7, "generation", Type::U32),
        field(8, "config", Type::String),
        field(9, "authTokenProvided", Type::Bool),
        field(10, "zoneInstanceId", Type::String),
    ],
};

static ZONE_INSIGHT: Message = Message {
    name: "kuma.system.v1alpha1.ZoneInsight",
    fields: &[
        field(1, "subscriptions", Type::List(&Type::Message(&KDS_SUBSCRIPTION))),
        field(
            2,
            "envoyAdminStreams",
            Type::Message(&Message {
                name: "kuma.system.v1alpha1.EnvoyAdminStreams",
                fields: &[
                    field(1, "configDumpGlobalInstanceId", Type::String),
                    field(2, "statsGlobalInstanceId", Type::String),
                    field(3, "clustersGlobalInstanceId", Type::String),
                ],
            }),
        ),
        field(3, "healthCheck", Type::Message(&Message { name: "kuma.system.v1alpha1.HealthCheck", fields: &[field(1, "time", Type::Timestamp)] })),
        field(
            4,
            "kdsStreams",
            Type::Message(&Message {
                name: "kuma.system.v1alpha1.KDSStreams",
                fields: &[
                    field(1, "clusters", Type::Message(&KDS_STREAM)),
                    field(2, "configDump", Type::Message(&KDS_STREAM)),
                    field(3, "stats", Type::Message(&KDS_STREAM)),
                    field(4, "globalToZone", Type::Message(&KDS_STREAM)),
                    field(5, "zoneToGlobal", Type::Message(&KDS_STREAM)),
                ],
            }),
        ),
    ],
};

pub static KIND: KindSpec = KindSpec::flat(Kind::ZoneInsight, &ZONE_INSIGHT);
