//! ZoneIngressInsight and ZoneEgressInsight: as a DataplaneInsight without a certificate, and like
//! it never written over REST.

use super::{
    KindSpec,
    dataplane_insight::{Subscription, is_online},
};
use crate::{
    kind::Kind,
    protobuf::{Message, Proto, Unread, message},
    resource::{Resource, View},
    tunnel::TunnelReport,
};
use serde::Deserialize;

/// The insight of a zone ingress or egress holds what the control plane has observed of it.
#[derive(Clone, Debug, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.ZoneIngressInsight")]
pub struct ZoneProxyInsight {
    /// Its recent xDS streams, oldest first.
    #[proto(1)]
    pub subscriptions: Vec<Subscription>,
    /// What the proxy reported about itself.
    #[proto(2)]
    pub metadata: Unread<Option<serde_json::Value>>,
    /// The state of its tunnels, which is current only while it is online. Only an ingress with
    /// `ikada-dp` reports it.
    #[proto(json_only)]
    pub tunnels: Option<Box<TunnelReport>>,
    /// The id of the token with which it has reported that. It stays in the zone.
    #[serde(rename = "tunnelsTokenId")]
    #[proto(json_only)]
    pub tunnels_token_id: Option<Box<str>>,
}

impl View for ZoneProxyInsight {
    const KIND: Kind = Kind::ZoneIngressInsight;
    fn reads(kind: Kind) -> bool {
        matches!(kind, Kind::ZoneIngressInsight | Kind::ZoneEgressInsight)
    }

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

impl ZoneProxyInsight {
    /// Some stream has begun and not ended.
    pub fn is_online(&self) -> bool {
        is_online(&self.subscriptions)
    }
}

pub static INGRESS: KindSpec = KindSpec::message::<ZoneProxyInsight>(Kind::ZoneIngressInsight);

/// The insight of an egress has the same fields under another message name.
static EGRESS_MESSAGE: Message = Message {
    name: "kuma.mesh.v1alpha1.ZoneEgressInsight",
    fields: message::<ZoneProxyInsight>().fields,
};
pub static EGRESS: KindSpec = KindSpec {
    about: ZoneProxyInsight::ABOUT,
    ..KindSpec::flat(Kind::ZoneEgressInsight, &EGRESS_MESSAGE)
};
