//! Writes and removes the file when the relay orders that.

use super::file::{Content, StateFile};
use crate::{
    control_plane::token::Token,
    plan::{Plan, PlanSettings, clone},
    xds::{RelayDriver, SavingGuard},
};
use ikada_dp_common::{host, logging::ThrottledWarning};
use ikada_relay::{DiskOrder, DiskOutcome, RelayEvent, SavedConfiguration};
use parking_lot::Mutex;
use prost::Message;
use std::{net::IpAddr, sync::Arc};
use tokio::task::spawn_blocking;

struct Writer {
    file: Arc<Mutex<StateFile>>,
    plan: Plan,
    token: Option<Token>,
    own_address: Option<IpAddr>,
    warning: ThrottledWarning,
}

/// Keeps the configuration of the serving Envoy on disk, until the result is dropped. Returns
/// `None` if nothing is saved for this proxy.
pub fn start_saving(
    settings: &PlanSettings,
    plan: &Plan,
    token: Option<Token>,
    driver: Arc<RelayDriver>,
) -> Option<SavingGuard> {
    let mut file = StateFile::of(settings).filter(|_| settings.save_configuration)?;
    let plan = plan.without_token().ok();
    let Some(plan) = plan.filter(|plan| driver.has_relay() && plan.inputs.is_some()) else {
        file.remove("it cannot be kept up to date for this Envoy");
        return None;
    };
    // Behind NAT, only the recorded address tells this machine from its clones.
    let mut addresses = plan
        .address()
        .into_iter()
        .chain(clone::recorded_address(settings));
    let writer = Writer {
        file: Arc::new(Mutex::new(file)),
        own_address: addresses.find(|ip| host::has_address(*ip)),
        plan,
        token,
        warning: ThrottledWarning::default(),
    };

    // The relay waits for the outcome of each order, so this task is never aborted.
    let (guard, mut orders) = driver.start_saving();
    tokio::spawn(async move {
        while let Some(order) = orders.recv().await {
            let outcome = writer.carry_out(order).await;
            driver.handle(RelayEvent::Disk(outcome));
        }
    });
    Some(guard)
}

impl Writer {
    async fn carry_out(&self, order: DiskOrder) -> DiskOutcome {
        match order {
            DiskOrder::Remove(reason) => {
                let file = self.file.clone();
                let _ = spawn_blocking(move || file.lock().remove(&reason.to_string())).await;
                DiskOutcome::Removed
            }
            DiskOrder::Write {
                configuration,
                is_last_attempt,
            } => match self.write(*configuration).await {
                Ok(bytes) => DiskOutcome::Written { bytes },
                Err(e) => {
                    if is_last_attempt {
                        self.warn(&e);
                    }
                    let error = e.to_string();
                    DiskOutcome::WriteFailed { error }
                }
            },
        }
    }

    fn warn(&self, error: &anyhow::Error) {
        let path = self.file.lock().to_string();
        self.warning.log(format_args!(
            "cannot save the configuration in {path}, so the proxy may need the control plane for \
             its next start: {error:#}"
        ));
    }

    fn encode(&self, configuration: SavedConfiguration) -> serde_json::Result<Vec<u8>> {
        let mut plan = self.plan.clone();
        // The token's file may have been replaced since the start.
        plan.inputs = plan
            .inputs
            .map(|inputs| inputs.with_token(self.token.as_ref()));
        let content = Content {
            plan: serde_json::to_vec(&plan)?,
            own_address: self.own_address.as_ref().map(IpAddr::to_string),
            configuration: Some(configuration),
        };
        Ok(content.encode_to_vec())
    }

    /// Returns the number of bytes.
    async fn write(&self, configuration: SavedConfiguration) -> anyhow::Result<u64> {
        let body = self.encode(configuration)?;
        let bytes = body.len() as u64;
        let file = self.file.clone();
        spawn_blocking(move || file.lock().write(&body)).await??;
        Ok(bytes)
    }
}
