//! ZoneIngressInsight and ZoneEgressInsight: as a DataplaneInsight without a certificate, and like it never written over REST.

use super::{
    KindSpec,
    dataplane_insight::{SUBSCRIPTION, Subscription, is_online},
};
use crate::{
    kind::Kind,
    protobuf::{Field, Message, Type, field},
    resource::View,
};
use serde::Deserialize;

/// What is known of a zone proxy.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ZoneProxyInsight {
    /// Its streams, oldest first.
    pub subscriptions: Vec<Subscription>,
}

impl View for ZoneProxyInsight {
    const KIND: Kind = Kind::ZoneIngressInsight;
    fn reads(kind: Kind) -> bool {
        matches!(kind, Kind::ZoneIngressInsight | Kind::ZoneEgressInsight)
    }
}

impl ZoneProxyInsight {
    /// Some stream has begun and not ended.
    pub fn is_online(&self) -> bool {
        is_online(&self.subscriptions)
    }
}

static FIELDS: &[Field] = &[field(1, "subscriptions", Type::List(&Type::Message(&SUBSCRIPTION))), field(2, "metadata", Type::Struct)];
static INGRESS_INSIGHT: Message = Message { name: "kuma.mesh.v1alpha1.ZoneIngressInsight", fields: FIELDS };
static EGRESS_INSIGHT: Message = Message { name: "kuma.mesh.v1alpha1.ZoneEgressInsight", fields: FIELDS };

pub static INGRESS: KindSpec = KindSpec::flat(Kind::ZoneIngressInsight, &INGRESS_INSIGHT);
pub static EGRESS: KindSpec = KindSpec::flat(Kind::ZoneEgressInsight, &EGRESS_INSIGHT);
