//! Limits how often the global logs and stores that it has rejected a zone. Such callers are not
//! authenticated, and retry every few seconds.

use parking_lot::Mutex;
use std::{collections::HashMap, time::Duration};
use tokio::time::Instant;

/// How long a zone's reason stands before the same reason is reported again, and before another one
/// is.
const SAME_REASON: Duration = Duration::from_secs(60);
const OTHER_REASON: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Rejections(Mutex<HashMap<Option<String>, (Instant, String)>>);

impl Rejections {
    /// Whether to report this rejection. `zone` is `None` for all names that the global does not
    /// know, so callers cannot grow the table.
    pub fn is_due(&self, zone: Option<&str>, reason: &str) -> bool {
        let mut reported = self.0.lock();
        let key = zone.map(str::to_owned);
        if reported.get(&key).is_some_and(|(at, last)| {
            at.elapsed()
                < if last == reason {
                    SAME_REASON
                } else {
                    OTHER_REASON
                }
        }) {
            return false;
        }
        reported.retain(|_, (at, _)| at.elapsed() < SAME_REASON);
        reported.insert(key, (Instant::now(), reason.to_owned()));
        true
    }

    /// The zone has connected, so its next rejection is news.
    pub fn clear(&self, zone: &str) {
        self.0.lock().remove(&Some(zone.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_rejections_are_reported_rarely_and_per_zone() {
        let rejections = Rejections::default();
        assert!(rejections.is_due(Some("west"), "no token"));
        assert!(
            !rejections.is_due(Some("west"), "expired")
                && rejections.is_due(Some("east"), "no token")
        );
        tokio::time::advance(OTHER_REASON).await;
        assert!(
            !rejections.is_due(Some("west"), "no token")
                && rejections.is_due(Some("west"), "expired")
        );
        rejections.clear("west");
        assert!(rejections.is_due(Some("west"), "expired"));
        tokio::time::advance(SAME_REASON).await;
        assert!(rejections.is_due(Some("east"), "no token"));
    }
}
