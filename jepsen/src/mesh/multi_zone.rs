//! Writes the MeshMultiZoneServices of a failover run.
//!
//! A client that has ejected a service's only instance would still call it, as a last resort. So
//! the slow and the long-polling service also exist in the standby zone, where no call of theirs
//! may arrive. The instance of `orders` serves them there, which saves two sidecars.

use super::layout::{self, CallFlow, FAILOVER_SERVICE, PORT, STANDBY_ZONE, ServiceProtocol};
use crate::{
    cluster::{Cluster, READY},
    http::Ask,
};
use anyhow::Result;
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;

pub fn write_services(cluster: &mut Cluster) -> Result<()> {
    let topology = cluster.shared.topology.clone();
    let names: BTreeSet<&str> = layout::flows(&topology)
        .iter()
        .filter(|flow| flow.is_multi_zone)
        .map(|flow| flow.service.name)
        .collect();

    for name in names {
        let mut writes = vec![(&topology.main, put_service(name, ServiceProtocol::Http))];
        if name != FAILOVER_SERVICE {
            writes.push((&topology.zones[STANDBY_ZONE], put_standby_service(name)));
        }
        for (site, ask) in writes {
            cluster.until(site.hosts.start, READY, &ask, |a| a.status.is_success())?;
        }
    }
    Ok(())
}

/// For a flow to a MeshMultiZoneService, returns one to each of its MeshServices.
pub fn member_flows(flow: &CallFlow) -> Vec<CallFlow> {
    if !flow.is_multi_zone {
        return Vec::new();
    }

    let primary = CallFlow {
        is_multi_zone: false,
        ..*flow
    };
    let mut standby = primary;
    standby.service.zone = STANDBY_ZONE;
    vec![primary, standby]
}

/// The write of a MeshMultiZoneService that selects all MeshServices of its name.
pub fn put_service(name: &str, protocol: ServiceProtocol) -> Ask {
    let service = json!({
        "type": "MeshMultiZoneService",
        "mesh": "default",
        "name": name,
        "spec": {
            "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": name}}},
            "ports": [{"port": PORT, "appProtocol": protocol}],
        },
    });
    Ask::send(
        Method::PUT,
        format!("/meshes/default/meshmultizoneservices/{name}"),
        &service,
    )
}

fn put_standby_service(name: &str) -> Ask {
    let service = json!({
        "type": "MeshService",
        "mesh": "default",
        "name": name,
        "labels": {"kuma.io/origin": "zone"},
        "spec": {
            "selector": {"dataplaneTags": {"kuma.io/service": FAILOVER_SERVICE}},
            "ports": [{"port": PORT, "targetPort": PORT, "appProtocol": "http"}],
        },
    });
    Ask::send(
        Method::PUT,
        format!("/meshes/default/meshservices/{name}"),
        &service,
    )
}
