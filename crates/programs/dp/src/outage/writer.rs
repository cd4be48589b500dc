//! Keeps the file in step with the configuration that the serving Envoy has accepted.

use super::{
    REJECTED,
    file::{Content, StateFile},
};
use crate::{
    cli::Run,
    clone,
    delta_relay::{Saved, ServiceLoader, Unsaved},
    plan::Plan,
    prepare::Prepared,
    token::Token,
};
use ikada_dp_common::{host, logging::ThrottledWarning};
use prost::Message;
use std::{net::IpAddr, sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    task::spawn_blocking,
    time::{sleep, timeout},
};

/// A change of instances alone is written this long after the previous write.
const INSTANCE_INTERVAL: Duration = Duration::from_secs(60);
/// The responses of one change usually arrive within this time.
const GATHERING: Duration = Duration::from_millis(100);
/// A write waits this long for the secrets and routes that Envoy has asked for.
const SUBSCRIPTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a write has one second, and one more for each MiB, up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// A stop waits this long for the disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Writer {
    /// It is locked from reading the configuration until that is on disk, which orders the writes.
    file: Arc<Mutex<StateFile>>,
    loader: Arc<ServiceLoader>,
    plan: Plan,
    token: Option<Token>,
    own_address: Option<IpAddr>,
    warning: ThrottledWarning,
}

impl Writer {
    /// Returns `None` if nothing is saved for this proxy.
    pub fn new(args: &Run, prepared: &Prepared) -> Option<Arc<Writer>> {
        let mut file = StateFile::of(args).filter(|_| args.save_configuration)?;
        let loader = prepared.services.loader.clone();
        let has_session = loader.is_connected().is_some();
        let plan = prepared.plan.without_token().ok();
        let Some(plan) = plan.filter(|plan| has_session && plan.inputs.is_some()) else {
            file.remove("it cannot be kept up to date for this Envoy");
            return None;
        };
        // Behind NAT, only the recorded address tells this machine from its clones.
        let mut addresses = plan
            .address()
            .into_iter()
            .chain(clone::recorded_address(args));
        Some(Arc::new(Writer {
            file: Arc::new(Mutex::new(file)),
            loader,
            own_address: addresses.find(|ip| host::has_address(*ip)),
            plan,
            token: prepared.token.clone(),
            warning: ThrottledWarning::default(),
        }))
    }

    /// Writes each change, until dropped.
    pub async fn run(self: Arc<Self>) {
        let loader = &self.loader;
        let change = |least| loader.until(move || loader.has_unsaved(least));
        loop {
            let _ = timeout(INSTANCE_INTERVAL, change(Unsaved::Policies)).await;
            change(Unsaved::Instances).await;
            sleep(GATHERING).await;
            let is_whole = || !loader.lacks_subscribed();
            let _ = timeout(SUBSCRIPTION_TIMEOUT, loader.until(is_whole)).await;
            sleep(self.save().await).await;
        }
    }

    /// Writes what has not been written. Returns false if the disk takes too long.
    pub async fn flush(&self) -> bool {
        timeout(FLUSH_TIMEOUT, self.save()).await.is_ok()
    }

    /// Returns the pause before the next write.
    async fn save(&self) -> Duration {
        let mut file = self.file.clone().lock_owned().await;
        let unsaved = self.loader.take_unsaved();
        if unsaved == Unsaved::Nothing {
            return Duration::ZERO;
        }
        if unsaved == Unsaved::Rejection {
            let _ = spawn_blocking(move || file.remove(REJECTED)).await;
            return Duration::ZERO;
        }
        let Some(configuration) = self.loader.last_good() else {
            let reason = "it is out of date, and Envoy has rejected the current listeners";
            let _ = spawn_blocking(move || file.remove(reason)).await;
            self.loader.note_unsaved(unsaved);
            return LONGEST_PAUSE;
        };
        let path = file.to_string();
        match self.write(file, configuration, unsaved).await {
            Ok(bytes) => Duration::from_secs(1 + (bytes >> 20)).min(LONGEST_PAUSE),
            Err(e) => {
                self.warning.log(format_args!(
                    "cannot save the configuration in {path}, so the proxy may need the control \
                     plane for its next start: {e:#}"
                ));
                self.loader.note_unsaved(unsaved);
                LONGEST_PAUSE
            }
        }
    }

    fn encode(&self, configuration: Saved) -> serde_json::Result<Vec<u8>> {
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
    async fn write(
        &self,
        mut file: OwnedMutexGuard<StateFile>,
        configuration: Saved,
        unsaved: Unsaved,
    ) -> anyhow::Result<u64> {
        let body = self.encode(configuration)?;
        let write = move || {
            match file.write(&body) {
                // The old file may allow what is denied now. Its space may also be what is missing.
                Err(e) if unsaved == Unsaved::Policies => {
                    file.remove(&format!("it is out of date, and cannot be replaced: {e}"));
                    file.write(&body)?;
                }
                written => written?,
            }
            Ok(body.len() as u64)
        };
        spawn_blocking(write).await?
    }
}
