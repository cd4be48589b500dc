//! Finds the machines whose workloads compete for the same CPUs and memory, and fail together.

use super::Focus;
use crate::{
    directory::{Directory, Proxy},
    graph::nodes_of,
};
use ikada_api_types::machines::{MachineWorkload, MachineWorkloads};
use ikada_model::{Dataplane, Kind, dataplane::machine::reported_processes};
use ikada_world::World;
use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr};

/// A token can register any number of proxies at its machine's address.
const MAX_WORKLOADS: usize = 256;

fn is_in_focus(directory: &Directory, focus: &Focus, index: usize) -> bool {
    if !focus.has_service() && !focus.has_client() {
        return true;
    }

    let mut nodes = nodes_of(&directory.proxies[index]).into_iter();
    let is_instance = focus.has_service() && nodes.any(|node| focus.is_serving(node));
    is_instance || (focus.has_client() && focus.is_client(index))
}

fn is_on_machine(proxy: &Proxy) -> bool {
    let dataplane = proxy.resource.view::<Dataplane>();
    dataplane.is_some_and(|it| it.machine_address(&proxy.resource.labels).is_some())
}

fn workload(world: &World, proxy: &Proxy) -> Option<MachineWorkload> {
    let resource = &proxy.resource;
    let insight = world.find(Kind::DataplaneInsight, resource.mesh(), resource.name());
    let processes = insight.and_then(|it| reported_processes(&it.spec.parsed()["metadata"]));

    Some(MachineWorkload::new(
        resource.name(),
        &resource.labels,
        resource.view()?,
        processes,
    ))
}

/// The first `limit` machines that have several workloads, of which the focus selects one. Those
/// with the most workloads come first. It also returns the number of the others.
pub fn shared_machines(
    directory: &Directory,
    world: &World,
    focus: &Focus,
    limit: usize,
) -> (Vec<MachineWorkloads>, usize) {
    let mut by_machine = BTreeMap::<(&str, IpAddr), Vec<usize>>::new();
    for (index, proxy) in directory.proxies.iter().enumerate() {
        let zone = directory.nodes[proxy.node].zone.as_str();
        let dataplane = proxy.resource.view::<Dataplane>();
        if let Some(Ok(address)) = dataplane.map(|it| it.networking.address.parse())
            && focus.covers(zone)
        {
            by_machine.entry((zone, address)).or_default().push(index);
        }
    }

    // Reading the proof of an address costs more, and few addresses are shared.
    by_machine.retain(|_, proxies| proxies.len() > 1);
    by_machine.retain(|_, proxies| {
        proxies.retain(|it| is_on_machine(&directory.proxies[*it]));
        proxies.len() > 1 && proxies.iter().any(|it| is_in_focus(directory, focus, *it))
    });

    let mut shared = Vec::from_iter(by_machine);
    shared.sort_by_key(|(_, proxies)| Reverse(proxies.len()));
    let omitted = shared.len().saturating_sub(limit);
    shared.truncate(limit);

    let describe = |((zone, address), proxies): ((&str, IpAddr), Vec<usize>)| MachineWorkloads {
        address: address.to_string(),
        zone: zone.to_owned(),
        workloads: proxies
            .into_iter()
            .take(MAX_WORKLOADS)
            .filter_map(|index| workload(world, &directory.proxies[index]))
            .collect(),
    };
    (shared.into_iter().map(describe).collect(), omitted)
}
