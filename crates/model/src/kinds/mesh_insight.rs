//! MeshInsight: its shape. It is counted when somebody asks for it, so that only what others have written is ever stored.

use super::KindSpec;
use crate::{
    kind::Kind,
    protobuf::{Message, Type, field},
};

static PROXIES: Message = Message {
    name: "kuma.mesh.v1alpha1.MeshInsight.DataplaneStat",
    fields: &[field(1, "total", Type::U32), field(2, "online", Type::U32), field(3, "offline", Type::U32), field(4, "partiallyDegraded", Type::U32)],
};
const BY_NAME: Type = Type::Map(&Type::Message(&PROXIES));

static MESH_INSIGHT: Message = Message {
    name: "kuma.mesh.v1alpha1.MeshInsight",
    fields: &[
        field(2, "dataplanes", Type::Message(&PROXIES)),
        field(
            3,
            "policies",
            Type::Map(&Type::Message(&Message { name: "kuma.mesh.v1alpha1.MeshInsight.PolicyStat", fields: &[field(1, "total", Type::U32)] })),
        ),
        field(
            4,
            "dpVersions",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.MeshInsight.DpVersions",
                fields: &[field(1, "kumaDp", BY_NAME), field(2, "envoy", BY_NAME)],
            }),
        ),
        field(
            5,
            "mTLS",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.MeshInsight.MTLS",
                fields: &[field(1, "issuedBackends", BY_NAME), field(2, "supportedBackends", BY_NAME)],
            }),
        ),
        field(
            6,
            "services",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.MeshInsight.ServiceStat",
                fields: &[field(1, "total", Type::U32), field(2, "internal", Type::U32), field(3, "external", Type::U32)],
            }),
        ),
        field(
            7,
            "dataplanesByType",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.MeshInsight.DataplanesByType",
                fields: &[
                    field(1, "standard", Type::Message(&PROXIES)),
                    field(2, "gateway", Type::Message(&PROXIES)),
                    field(3, "gatewayBuiltin", Type::Message(&PROXIES)),
                    field(4, "gatewayDelegated", Type::Message(&PROXIES)),
                ],
            }),
        ),
        field(
            8,
            "resources",
            Type::Map(&Type::Message(&Message { name: "kuma.mesh.v1alpha1.MeshInsight.ResourceStat", fields: &[field(1, "total", Type::U32)] })),
        ),
    ],
};

pub static KIND: KindSpec = KindSpec::flat(Kind::MeshInsight, &MESH_INSIGHT);
