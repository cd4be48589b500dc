//! The arithmetic of fixed and sliding windows. Times are milliseconds since the Unix epoch, and
//! windows begin at multiples of their length.

use ikada_model::kinds::mesh_global_rate_limit::MAX_INTERVAL;

/// At most `num` requests in `interval`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    pub num: u32,
    pub interval: u64,
    /// The previous window counts with the share of it that lies within the last `interval`.
    pub is_sliding: bool,
}

/// The allowed requests of one window, and of the one before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub current: u32,
    pub previous: u32,
}

/// What one limit says about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub is_allowed: bool,
    /// The requests that are left after this one.
    pub remaining: u32,
    /// The time until the window ends or, for a denied request, until the next one is allowed.
    pub reset: u64,
}

impl Limit {
    /// Reads `NUM/MILLISECONDS/fixed` or `NUM/MILLISECONDS/sliding`.
    pub fn parse(text: &str) -> Option<Limit> {
        let (num, rest) = text.split_once('/')?;
        let (interval, algorithm) = rest.split_once('/')?;
        let limit = Limit {
            num: num.parse().ok()?,
            interval: interval.parse().ok()?,
            is_sliding: algorithm == "sliding",
        };
        let longest = MAX_INTERVAL.secs().unsigned_abs() * 1000;
        (limit.num > 0
            && (1..=longest).contains(&limit.interval)
            && (limit.is_sliding || algorithm == "fixed"))
            .then_some(limit)
    }

    /// For how long a window's count matters after the window has ended.
    pub fn retention(self) -> u64 {
        if self.is_sliding { self.interval } else { 0 }
    }

    /// Judges one more request. The script of `redis_store` has the same condition.
    pub fn judge(self, counts: Counts, now: u64) -> Verdict {
        let scale = |value: u32, by: u64, over: u64| {
            u64::try_from(u128::from(value) * u128::from(by) / u128::from(over.max(1)))
                .unwrap_or(u64::MAX)
        };
        let left = self.interval - now % self.interval;
        let previous = if self.is_sliding { counts.previous } else { 0 };
        let used = scale(previous, left, self.interval) + u64::from(counts.current);
        let free = u32::try_from(used).map_or(0, |used| self.num.saturating_sub(used));
        let reset = match self.num.saturating_sub(counts.current) {
            _ if free > 0 || !self.is_sliding => left,
            0 => left + 1,
            room => left.saturating_sub(scale(room, self.interval, previous.into())) + 1,
        };
        Verdict {
            is_allowed: free > 0,
            remaining: free.saturating_sub(1),
            reset,
        }
    }
}
