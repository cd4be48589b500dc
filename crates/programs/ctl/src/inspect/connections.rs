//! The columns about the connections of a proxy or a zone.

use crate::base::table::age;
use ikada_api_types::overview::{Insight, Responses, Subscription};
use time::OffsetDateTime;

/// The titles of the columns.
pub const HEADER: [&str; 4] = [
    "LAST CONNECTED AGO",
    "LAST UPDATED AGO",
    "TOTAL UPDATES",
    "TOTAL ERRORS",
];

/// The last connection, or an empty one.
pub fn last(insight: &Insight) -> Subscription {
    insight.subscriptions.last().cloned().unwrap_or_default()
}

/// The cells of [`HEADER`].
pub fn cells(insight: &Insight, now: OffsetDateTime) -> [String; 4] {
    let all = || insight.subscriptions.iter();
    let sum = |count: fn(&Responses) -> u64| {
        all()
            .map(|stream| count(&stream.status.total))
            .fold(0, u64::saturating_add)
            .to_string()
    };
    [
        age(
            all()
                .filter_map(|stream| stream.connect_time.as_deref())
                .max(),
            now,
        ),
        age(
            all()
                .filter_map(|stream| stream.status.last_update_time.as_deref())
                .max(),
            now,
        ),
        sum(|total| total.responses_sent),
        sum(|total| total.responses_rejected),
    ]
}
