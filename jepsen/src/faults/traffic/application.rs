//! An application dies, while its sidecar and its machine are healthy.

use super::{
    FaultScope::{AllInstances, OneInstance, Proxy},
    TrafficFault, expecting_failures,
};
use crate::{
    cluster::Cluster,
    faults::{FaultEvidence, FaultRepair, PlacedFault},
    mesh::{
        ApplicationState,
        layout::{self, LOCAL_CLIENT},
    },
};
use anyhow::Result;

const STATUSES: &[&str] = &["500", "502", "503", "504"];
const CLOSES: &[&str] = &["at once", "after the request"];

pub static EXITED: [TrafficFault; 2] = [
    TrafficFault::new(
        "exited-application",
        "One application exits",
        OneInstance,
        exit,
    ),
    TrafficFault::new(
        "exited-applications",
        "All applications exit",
        AllInstances,
        exit,
    ),
];

pub static HUNG: [TrafficFault; 2] = [
    TrafficFault::new(
        "hung-application",
        "One application freezes",
        OneInstance,
        freeze,
    ),
    TrafficFault::new(
        "hung-applications",
        "All applications freeze",
        AllInstances,
        freeze,
    ),
];

pub static DEADLOCKED: [TrafficFault; 2] = [
    TrafficFault::new(
        "deadlocked-application",
        "One application deadlocks",
        OneInstance,
        deadlock,
    )
    .tried_by_calls(),
    TrafficFault::new(
        "deadlocked-applications",
        "All applications deadlock",
        AllInstances,
        deadlock,
    )
    .tried_by_calls(),
];

pub static FAILING: [TrafficFault; 2] = [
    TrafficFault::new(
        "failing-application",
        "One application answers only errors",
        OneInstance,
        fail,
    )
    .with_variants(STATUSES)
    .tried_by_calls(),
    TrafficFault::new(
        "failing-applications",
        "All applications answer only errors",
        AllInstances,
        fail,
    )
    .with_variants(STATUSES)
    .tried_by_calls(),
];

pub static CLOSING: [TrafficFault; 2] = [
    TrafficFault::new(
        "closing-application",
        "One application accepts and closes",
        OneInstance,
        close,
    )
    .with_variants(CLOSES)
    .tried_by_calls(),
    TrafficFault::new(
        "closing-applications",
        "All applications accept and close",
        AllInstances,
        close,
    )
    .with_variants(CLOSES)
    .tried_by_calls(),
];

pub static DATABASE: [TrafficFault; 1] = [TrafficFault::incident(
    "closing-database",
    "A TCP application accepts and closes",
    Proxy(layout::DATABASE),
    close_database,
)
.with_variants(CLOSES)];

fn exit(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    set_state(cluster, hit, ApplicationState::Exited)
}

fn freeze(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    set_state(cluster, hit, ApplicationState::Frozen)
}

fn deadlock(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    set_state(cluster, hit, ApplicationState::Deadlocked)
}

fn fail(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let status = STATUSES[hit.fault.variant].parse()?;
    set_state(cluster, hit, ApplicationState::Failing(status))
}

fn close(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let states = [
        ApplicationState::ClosingAtAccept,
        ApplicationState::ClosingAfterRequest,
    ];
    set_state(cluster, hit, states[hit.fault.variant])
}

fn close_database(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    // A TCP application cannot tell which clients it serves, so the evidence is the client's.
    let repair = close(cluster, hit)?;
    expecting_failures(cluster, |cluster| repair(cluster).map(drop))
}

fn set_state(cluster: &Cluster, hit: &PlacedFault, state: ApplicationState) -> Result<FaultRepair> {
    let applications = cluster.running_mesh()?.applications_on(&hit.hosts);
    for application in &applications {
        application.set_state(state);
    }

    Ok(Box::new(move |_| {
        let mut is_serving = false;
        for application in applications {
            is_serving |= application.is_serving(LOCAL_CLIENT);
            application.set_state(ApplicationState::Healthy);
        }
        Ok(FaultEvidence::of(
            !is_serving,
            "no more calls succeeded there",
        ))
    }))
}
