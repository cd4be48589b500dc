//! FaultInjection: each policy becomes one filter of an inbound.

use super::{Legacy, OnInbounds, sent_by, spec};
use crate::{
    policies::fault_injection as successor,
    wire::resources::{ListenerItem, http_filter},
};
use envoy_types::pb::envoy::extensions::filters::http::fault::v3::HttpFault;
use ikada_message::message;
use ikada_model::{Kind, Resource, kinds::fault_injection::FaultInjection};

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    marks_requests: true,
    inbound: OnInbounds::Each(inbound),
    ..Legacy::of(Kind::FaultInjection)
};

fn inbound(item: &mut ListenerItem, policy: &Resource) {
    if let Some(fault) =
        spec::<FaultInjection>(policy).and_then(|spec| successor::fault(&spec.conf.successor()))
    {
        successor::add(
            item,
            &[http_filter(
                successor::FILTER,
                &message!(HttpFault {
                    headers: sent_by(policy),
                    ..fault
                }),
            )],
        );
    }
}
