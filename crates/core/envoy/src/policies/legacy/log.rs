//! TrafficLog. It logs only outgoing traffic, beside whatever a MeshAccessLog logs.

use super::{Call, Legacy, outbound::connections};
use crate::{
    policies::{Reporter, access_log as successor},
    view::ProxyView,
    wire::resources::{Chain, ResourceSet},
};
use ikada_model::{Kind, Mesh, Resource, kinds::traffic_log::TrafficLog};
use ikada_policy::{budget, legacy::PASS_THROUGH};

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    chain: Some(chain),
    ..Legacy::of(Kind::TrafficLog)
};

/// Logs the traffic of a chain. A policy whose backend the mesh lacks logs nothing.
pub(crate) fn add(
    mesh: &Mesh,
    chain: &mut Chain,
    policy: &Resource,
    reporter: &Reporter,
    destination: &str,
    direction: &'static str,
) {
    if let Some(backend) = policy
        .view::<TrafficLog>()
        .and_then(|spec| spec.conf.successor(mesh))
    {
        budget::for_kind(Kind::TrafficLog, || {
            successor::add_lines(chain, &backend, reporter, destination, direction)
        });
    }
}

fn chain(chain: &mut Chain, policy: Option<&Resource>, call: &Call<'_>) {
    if let (Some(policy), Some(reporter)) = (policy, call.reporter) {
        add(call.mesh, chain, policy, reporter, call.service, "OUTBOUND");
    }
}

/// Logs the redirected traffic that goes to no outbound. This needs no TrafficRoute in the mesh.
pub(crate) fn pass_through(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    if proxy
        .world
        .list_in(Kind::TrafficLog, proxy.mesh_name)
        .next()
        .is_none()
    {
        return;
    }
    let Some(policy) = connections(proxy)
        .winner(Kind::TrafficLog, PASS_THROUGH)
        .cloned()
    else {
        return;
    };
    let reporter = Reporter::of_legacy(proxy);
    let passthrough = ["ipv4", "ipv6"].map(|family| proxy.naming.passthrough("outbound", family));
    for (name, item) in &mut set.listeners {
        let (destination, direction) = match name {
            name if passthrough.contains(name) => ("external", "UNSPECIFIED"),
            name if name.starts_with("direct_access_") => (name.as_str(), "OUTBOUND"),
            _ => continue,
        };
        item.chains.iter_mut().for_each(|chain| {
            add(
                proxy.mesh,
                chain,
                &policy,
                &reporter,
                destination,
                direction,
            )
        });
    }
}
