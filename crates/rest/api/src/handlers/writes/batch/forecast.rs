//! Tells the writer of a batch which proxies it drains, and which callers in plain text it locks
//! out. The warning comes before the write, whose answer may never arrive.

use super::Checked;
use crate::{
    base::{call::Call, endpoint::Param},
    handlers::inspection::explain,
};
use ikada_api_types::explain::{Impact, PlainTextEffect};
use ikada_world::World;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::time::timeout;

/// The parameter of `/_batch` that asks for it.
pub const FORECAST: Param = Param::flag(
    "forecast",
    "Adds the proxies that drain a listener, and the affected callers in plain text. The search \
     stops after a second, or after up to 30 for thousands of resources. If it finds a drain or a \
     lockout, nothing is written: repeat the request without this parameter.",
);

/// How long a write waits for its turn, beyond the time of its forecast.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Each written resource may change the inbounds of another service.
const TIME_PER_RESOURCE: Duration = Duration::from_millis(2);
/// The attempts of a write share it, to stay below the minute for which `ikadactl` waits.
const MAX_TIME: Duration = Duration::from_secs(30);

fn time_limit(resources: usize, spent: Duration) -> Duration {
    let resources = u32::try_from(resources).unwrap_or(u32::MAX);
    let wanted = explain::DRAINS_TIME_LIMIT + TIME_PER_RESOURCE * resources;
    let left = MAX_TIME.saturating_sub(spent);
    wanted.min(left).max(explain::DRAINS_TIME_LIMIT)
}

fn closes_connections(impact: &Impact) -> bool {
    let mut callers = impact.plain_text.iter();
    impact.proxies.iter().any(|it| !it.drains.is_empty())
        || callers.any(|it| it.effect == PlainTextEffect::LockedOut)
}

/// Adds the forecast to a batch that was checked against `before`. A write that closes connections
/// loses its operations. `began` is the start of its first attempt.
pub(super) async fn add_to(
    checked: &mut Checked,
    call: &Arc<Call>,
    before: World,
    dry_run: bool,
    began: Instant,
) {
    if checked.parts.is_empty() {
        return;
    }

    let limit = time_limit(checked.parts.iter().map(Vec::len).sum(), began.elapsed());
    let search = explain::forecast(call.clone(), before, checked.after.clone(), limit);
    let search = call.abandoned.run_until_cancelled(search);
    let Ok(Some(Ok(impact))) = timeout(MAX_WAIT + limit, search).await else {
        return;
    };

    if !dry_run && closes_connections(&impact) {
        checked.parts.clear();
    }
    checked.result.forecast = Some(Box::new(impact));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_attempts_of_a_large_batch_share_the_longest_time() {
        let seconds =
            |resources, spent| time_limit(resources, Duration::from_secs(spent)).as_secs();

        assert_eq!(seconds(1, 0), 1);
        assert_eq!(seconds(5_000, 0), 11);
        assert_eq!(seconds(50_000, 0), 30);
        assert_eq!(seconds(50_000, 25), 5);
        assert_eq!(seconds(50_000, 40), 1);
    }
}
