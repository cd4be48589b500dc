//! Writes and removes the file when the relay orders that.

use super::file::{Content, StateFile};
use crate::{
    control_plane::token::Token,
    plan::{Plan, PlanSettings, clone},
    xds::{DiskGuard, RelayDriver, SavingGuard},
};
use anyhow::{Context, anyhow};
use ikada_dp_common::{host, logging::ThrottledWarning};
use ikada_relay::{DiskOrder, DiskOutcome, RelayEvent, RemovalReason, SavedConfiguration};
use parking_lot::Mutex;
use prost::Message;
use std::{net::IpAddr, sync::Arc};
use tokio::task::spawn_blocking;

/// A reload has one relay after another, and a slow order of one must not overtake the next one's.
static FILE_ACCESS: Mutex<()> = Mutex::new(());

struct Writer {
    file: StateFile,
    /// It is `None` if this Envoy's configuration cannot be saved.
    plan: Option<Plan>,
    token: Option<Token>,
    own_address: Option<IpAddr>,
    warning: ThrottledWarning,
}

fn state_file(settings: &PlanSettings) -> Option<StateFile> {
    StateFile::of(settings).filter(|_| settings.save_configuration)
}

/// Keeps the configuration of the serving Envoy on disk, until the result is dropped. Returns
/// `None` if nothing is saved for this proxy.
pub fn start_saving(
    settings: &PlanSettings,
    plan: &Plan,
    driver: &Arc<RelayDriver>,
) -> Option<SavingGuard> {
    let mut file = state_file(settings)?;
    if !driver.has_relay() || plan.without_token().is_err() {
        let _access = FILE_ACCESS.lock();
        file.remove("it cannot be kept up to date for this Envoy");
        return None;
    }
    Some(driver.start_saving())
}

/// Carries out the orders of a relay that has just started, until the result is dropped.
pub(super) fn start_writer(
    settings: &PlanSettings,
    plan: &Plan,
    token: Option<Token>,
    driver: Arc<RelayDriver>,
) -> Option<DiskGuard> {
    let file = state_file(settings).filter(|_| driver.has_relay())?;
    // Behind NAT, only the recorded address tells this machine from its clones.
    let mut addresses = plan
        .address()
        .into_iter()
        .chain(clone::recorded_address(settings));
    let writer = Writer {
        file,
        own_address: addresses.find(|ip| host::has_address(*ip)),
        plan: plan.without_token().ok(),
        token,
        warning: ThrottledWarning::default(),
    };

    // The relay waits for the outcome of each order, so this task is never aborted.
    let (guard, mut orders) = driver.attach_disk();
    let writer = Arc::new(Mutex::new(writer));
    tokio::spawn(async move {
        while let Some(order) = orders.recv().await {
            let writer = writer.clone();
            let outcome = spawn_blocking(move || writer.lock().carry_out(order)).await;
            let outcome = outcome.unwrap_or(DiskOutcome::RemovalFailed);
            driver.handle(RelayEvent::Disk(outcome));
        }
    });
    Some(guard)
}

impl Writer {
    /// It blocks. A stop or a reload may end the orders after any one, so each is complete.
    fn carry_out(&mut self, order: DiskOrder) -> DiskOutcome {
        let _access = FILE_ACCESS.lock();
        match order {
            DiskOrder::Remove(reason) => self.remove(&reason),
            DiskOrder::Restrict(inbounds) => match self.file.restrict(&inbounds) {
                Ok(Some(bytes)) => DiskOutcome::Written { bytes },
                Ok(None) => DiskOutcome::Unchanged,
                Err(e) => self.remove(&RemovalReason::WriteFailed(e.to_string())),
            },
            DiskOrder::Write {
                configuration,
                has_new_policies,
            } => self.replace(*configuration, has_new_policies),
        }
    }

    fn remove(&mut self, reason: &RemovalReason) -> DiskOutcome {
        if self.file.remove(&reason.to_string()) {
            DiskOutcome::Removed
        } else {
            DiskOutcome::RemovalFailed
        }
    }

    fn replace(
        &mut self,
        configuration: SavedConfiguration,
        has_new_policies: bool,
    ) -> DiskOutcome {
        let body = self.encode(configuration);
        let write = |file: &mut StateFile| -> anyhow::Result<DiskOutcome> {
            let body = body.as_ref().map_err(|e| anyhow!("{e:#}"))?;
            file.write(body)?;
            let bytes = body.len() as u64;
            Ok(DiskOutcome::Written { bytes })
        };

        let error = match write(&mut self.file) {
            Ok(written) => return written,
            Err(error) => error,
        };
        if !has_new_policies {
            self.warn(&error);
            return DiskOutcome::Unchanged;
        }

        // The old file's space may be what is missing.
        let removal = self.remove(&RemovalReason::WriteFailed(error.to_string()));
        write(&mut self.file).unwrap_or_else(|error| {
            self.warn(&error);
            removal
        })
    }

    fn warn(&self, error: &anyhow::Error) {
        let path = &self.file;
        self.warning.log(format_args!(
            "cannot save the configuration in {path}, so the proxy may need the control plane for \
             its next start: {error:#}"
        ));
    }

    fn encode(&self, configuration: SavedConfiguration) -> anyhow::Result<Vec<u8>> {
        let mut plan = self.plan.clone().context("its plan cannot be saved")?;
        // The token's file may have been replaced since the start.
        plan.inputs = plan.inputs.with_token(self.token.as_ref());
        let content = Content {
            plan: serde_json::to_vec(&plan)?,
            own_address: self.own_address.as_ref().map(IpAddr::to_string),
            configuration: Some(configuration),
        };
        Ok(content.encode_to_vec())
    }
}
