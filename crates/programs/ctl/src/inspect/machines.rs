//! `inspect machines`: the workloads of each machine, with their processes.

use super::{OfflineZones, dataplanes};
use crate::base::{
    args::Format,
    client::{Client, collection, encode},
    names, output,
    pages::all_items,
    table::{self, or_dash},
    typed::{decode_items, print_report},
};
use ikada_api_types::{
    machines::{MachineWorkload, MachineWorkloads},
    overview::Overview,
};
use ikada_model::{Kind, dataplane::addresses::is_of_pod};
use serde::Serialize;
use std::{collections::BTreeMap, net::IpAddr};

const HEADER: [&str; 7] = [
    "MACHINE",
    "ZONE",
    "PROXY",
    "SERVICE",
    "PORTS",
    "STATUS",
    "PROCESSES",
];

/// The proxies of each machine, by its zone and address.
pub(super) struct MachineProxies<'a>(BTreeMap<(&'a str, IpAddr), Vec<&'a Overview>>);

#[derive(Serialize)]
struct MachineList {
    items: Vec<MachineWorkloads>,
}

fn machine_of(proxy: &Overview) -> Option<(&str, IpAddr)> {
    let address = proxy.dataplane.machine_address(&proxy.labels)?;
    Some((proxy.zone_name(), address))
}

fn workload(proxy: &Overview) -> MachineWorkload {
    let processes = proxy.insight.processes.clone();
    MachineWorkload::new(&proxy.name, &proxy.labels, &proxy.dataplane, processes)
}

impl<'a> MachineProxies<'a> {
    pub fn of(proxies: &'a [Overview]) -> Self {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for proxy in proxies {
            if let Some(machine) = machine_of(proxy) {
                all.entry(machine).or_default().push(proxy);
            }
        }
        MachineProxies(all)
    }

    /// The address of a proxy's machine, if another proxy runs there too.
    pub fn shared_by(&self, proxy: &'a Overview) -> Option<IpAddr> {
        let (zone, address) = machine_of(proxy)?;
        (self.0.get(&(zone, address))?.len() > 1).then_some(address)
    }

    fn list(&self) -> MachineList {
        let mut items = Vec::new();
        for ((zone, address), proxies) in &self.0 {
            items.push(MachineWorkloads {
                address: address.to_string(),
                zone: (*zone).to_owned(),
                workloads: proxies.iter().copied().map(workload).collect(),
            });
        }
        MachineList { items }
    }

    fn table(&self, offline: &OfflineZones) -> String {
        let mut rows = Vec::new();
        for ((zone, address), proxies) in &self.0 {
            for proxy in proxies {
                let workload = workload(proxy);
                let ports = Vec::from_iter(workload.ports.iter().map(u32::to_string));
                let (status, _) = dataplanes::status(proxy);
                rows.push(vec![
                    address.to_string(),
                    or_dash(zone),
                    workload.name,
                    or_dash(&workload.service),
                    or_dash(&ports.join(",")),
                    offline.status(proxy, status).to_owned(),
                    or_dash(&workload.processes.unwrap_or_default()),
                ]);
            }
        }
        table::render(&HEADER, &rows)
    }
}

/// Whether it is a sidecar outside of Kubernetes whose address is not proven.
fn has_unknown_machine(proxy: &Overview) -> bool {
    proxy.dataplane.takes_calls() && !is_of_pod(&proxy.labels) && machine_of(proxy).is_none()
}

pub(super) async fn run(client: &Client, mesh: &str, format: Format) -> anyhow::Result<()> {
    names::require_mesh(client, mesh).await?;
    let path = format!("{}/_overview", collection(Kind::Dataplane, mesh));
    let (_, items) = all_items(client, &path).await?;
    let proxies: Vec<Overview> = decode_items(&items)?;
    let offline = OfflineZones::read(client, &format!("/meshes/{}/_health", encode(mesh))).await;

    let machines = MachineProxies::of(&proxies);
    print_report(format, &machines.list(), |_| machines.table(&offline))?;

    let unknown = proxies.iter().filter(|it| has_unknown_machine(it)).count();
    if unknown > 0 {
        output::note_line(&format!(
            "The machine of {unknown} of the sidecars is unknown, because their address is not \
             proven. That needs a Mesh in Ikada's mode, and behind NAT `ikadactl enroll \
             --machine-address`."
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;
    use ikada_model::{Labels, dataplane::addresses::AddressRecord};
    use serde_json::json;

    fn proxy(name: &str, zone: &str, port: u32, is_proven: bool, processes: &str) -> Overview {
        let mut labels = Labels::from([("kuma.io/zone".to_owned(), zone.to_owned())]);
        AddressRecord::of([([192, 0, 2, 7].into(), is_proven)]).write(&mut labels);
        let inbound = json!({"port": port, "tags": {"kuma.io/service": name}});

        example(json!({
            "name": format!("{name}-1"),
            "labels": labels,
            "dataplane": {"networking": {"address": "192.0.2.7", "inbound": [inbound]}},
            "dataplaneInsight": {"metadata": {"dynamicMetadata": {"ikada.processes": processes}}},
        }))
    }

    #[test]
    fn a_machine_has_the_proxies_of_its_zone_that_have_proven_its_address() {
        let proxies = [
            proxy("batch", "east", 49151, true, "user batch\u{1b}[2J"),
            proxy("far", "west", 80, true, ""),
            proxy("liar", "east", 81, false, "whole machine"),
            proxy("shop", "east", 8080, true, "unit shop.service"),
        ];

        let machines = MachineProxies::of(&proxies);

        let is_shared = Vec::from_iter(proxies.iter().map(|it| machines.shared_by(it).is_some()));
        assert_eq!(is_shared, [true, false, false, true]);
        assert!(has_unknown_machine(&proxies[2]));

        let table = machines.table(&OfflineZones::default());
        let rows = table.lines().skip(1).map(str::split_whitespace);
        let rows = Vec::from_iter(rows.map(|cells| Vec::from_iter(cells).join(" ")));
        assert!(rows[0].starts_with("192.0.2.7 east batch-1 batch - Offline user batch"));
        assert!(!table.contains('\u{1b}'));
        assert_eq!(
            rows[1..],
            [
                "192.0.2.7 east shop-1 shop 8080 Offline unit shop.service",
                "192.0.2.7 west far-1 far 80 Offline -"
            ]
        );
    }
}
