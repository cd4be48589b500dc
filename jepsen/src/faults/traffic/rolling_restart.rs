//! The applications restart as under a deployment script, which waits only until the port of one is
//! open before it stops the next. That repeats for as long as the fault lasts.

use super::{FaultScope::AllInstances, TrafficFault};
use crate::{
    cluster::Cluster,
    faults::{FaultEvidence, FaultRepair, PlacedFault},
    mesh::{ApplicationState, EchoApplication},
};
use anyhow::Result;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

/// Long enough for the control plane to learn that the application has stopped.
const DOWNTIME: Duration = Duration::from_secs(6);
const NEXT_INSTANCE_DELAY: Duration = Duration::from_millis(200);
const NEXT_ROUND_DELAY: Duration = Duration::from_secs(3);

pub static APPLICATIONS: [TrafficFault; 1] = [TrafficFault::new(
    "rolling-restart",
    "The applications restart one after another",
    AllInstances,
    begin,
)];

fn begin(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let applications = cluster.running_mesh()?.applications_on(&hit.hosts);
    let (end, ended) = oneshot::channel();
    let task = cluster.runtime.spawn(keep_restarting(applications, ended));

    Ok(Box::new(move |cluster| {
        drop(end);
        let restarts = cluster.runtime.block_on(task)?;
        Ok(FaultEvidence::of(
            restarts > 1,
            format!("{restarts} restarts"),
        ))
    }))
}

/// Completes the round that it has begun, and returns the number of restarts.
async fn keep_restarting(
    applications: Vec<Arc<EchoApplication>>,
    mut ended: oneshot::Receiver<()>,
) -> usize {
    let mut restarts = 0;
    loop {
        for application in &applications {
            application.set_state(ApplicationState::Stopping);
            sleep(DOWNTIME).await;
            application.set_state(ApplicationState::Healthy);
            sleep(NEXT_INSTANCE_DELAY).await;
            restarts += 1;
        }

        if timeout(NEXT_ROUND_DELAY, &mut ended).await.is_ok() {
            return restarts;
        }
    }
}
