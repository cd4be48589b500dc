//! Tells the writer of a batch which proxies it drains, and which callers in plain text it locks
//! out. The search runs beside the commit, so proxies never wait for it.

use super::Checked;
use crate::{
    base::{call::Call, endpoint::Param},
    handlers::inspection::explain,
};
use ikada_api_types::explain::Impact;
use ikada_world::World;
use std::{sync::Arc, time::Duration};
use tokio::{task::JoinSet, time::timeout};

/// The parameter of `/_batch` that asks for it.
pub const FORECAST: Param = Param::flag(
    "forecast",
    "Adds the proxies that drain a listener, and the affected callers in plain text. The search \
     stops after a second.",
);

/// How long the answer to a write waits for its turn and its forecast.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// The search for one batch. Dropping it ends the search.
#[derive(Default)]
pub(super) struct PendingForecast(JoinSet<Option<Impact>>);

impl PendingForecast {
    pub(super) fn start(call: &Arc<Call>, before: &World, checked: &Checked) -> PendingForecast {
        let mut task = JoinSet::new();
        if !checked.parts.is_empty() {
            let holder = call.caller.holder();
            let search = explain::forecast(call.clone(), before.clone(), checked.after.clone());
            task.spawn(holder.scope(async { timeout(MAX_WAIT, search).await.ok()?.ok() }));
        }
        PendingForecast(task)
    }

    pub(super) async fn finish(mut self) -> Option<Box<Impact>> {
        self.0.join_next().await?.ok()?.map(Box::new)
    }
}
