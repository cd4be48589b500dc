//! An application dies, while its sidecar and its machine are healthy.

use super::{
    FaultInjection,
    FaultScope::{AllInstances, OneInstance, Proxy},
    TrafficFault, expecting_failures,
};
use crate::{
    cluster::Cluster,
    faults::{FaultEvidence, FaultRepair, PlacedFault},
    mesh::{
        ApplicationState,
        layout::{DATABASE, LOCAL_CLIENT, VAULT},
    },
};
use anyhow::Result;

const STATUSES: &[&str] = &["500", "502", "503", "504"];
const HANGS: &[&str] = &["frozen", "deadlocked"];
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

pub static CLOSING_END: [TrafficFault; 2] = [
    TrafficFault::incident(
        "closing-database",
        "A TCP application accepts and closes",
        Proxy(DATABASE),
        close_end,
    )
    .with_variants(CLOSES),
    TrafficFault::incident(
        "closing-vault",
        "The last HTTP application of a chain accepts and closes",
        Proxy(VAULT),
        close_end,
    )
    .with_variants(CLOSES),
];
pub static EXITED_END: [TrafficFault; 2] = [
    TrafficFault::incident(
        "exited-database",
        "A TCP application exits",
        Proxy(DATABASE),
        exit_end,
    ),
    TrafficFault::incident(
        "exited-vault",
        "The last HTTP application of a chain exits",
        Proxy(VAULT),
        exit_end,
    ),
];
pub static HUNG_DATABASE: [TrafficFault; 1] = [TrafficFault::incident(
    "hung-database",
    "A TCP application hangs",
    Proxy(DATABASE),
    hang_end,
)
.with_variants(HANGS)];
pub static HUNG_VAULT: [TrafficFault; 1] = [TrafficFault::incident(
    "hung-vault",
    "The last HTTP application of a chain hangs",
    Proxy(VAULT),
    hang_end,
)
.with_variants(HANGS)];
pub static FAILING_VAULT: [TrafficFault; 1] = [TrafficFault::incident(
    "failing-vault",
    "The last HTTP application of a chain answers only errors",
    Proxy(VAULT),
    fail_end,
)
.with_variants(STATUSES)];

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

fn close_end(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    break_end(cluster, hit, close)
}

fn exit_end(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    break_end(cluster, hit, exit)
}

fn hang_end(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let hangs: [FaultInjection; 2] = [freeze, deadlock];
    break_end(cluster, hit, hangs[hit.fault.variant])
}

fn fail_end(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    break_end(cluster, hit, fail)
}

/// The end of a chain cannot tell which clients it serves, so the evidence is the clients'.
fn break_end(
    cluster: &mut Cluster,
    hit: &PlacedFault,
    inject: FaultInjection,
) -> Result<FaultRepair> {
    let repair = inject(cluster, hit)?;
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
