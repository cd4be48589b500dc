//! Decides whether a call is repeated after its response. A request that got no response may have
//! had its effect, so only its caller can know whether to send it again.

use crate::backoff::Backoff;
use http::{HeaderMap, Method, StatusCode, header::RETRY_AFTER};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

const MAX_RETRIES: u32 = 3;
/// No retry starts later than this after the first attempt.
const WINDOW: Duration = Duration::from_secs(5);
const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(200), Duration::from_secs(1)).with_jitter(0.5..=1.5);

/// Reads `Retry-After`, which holds either seconds or a date.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?;
    if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(Duration::from_secs(value.parse().unwrap_or(u64::MAX)));
    }
    let date = httpdate::parse_http_date(value).ok()?;
    Some(date.duration_since(SystemTime::now()).unwrap_or_default())
}

/// The retries of one call.
pub struct Retries {
    is_read: bool,
    started: Instant,
    count: u32,
}

impl Retries {
    /// Call it before the first attempt.
    pub fn start(method: &Method) -> Retries {
        Retries {
            is_read: method.is_safe(),
            started: Instant::now(),
            count: 0,
        }
    }

    /// Returns how long to wait before the next attempt, or `None` if this response is the result.
    ///
    /// With 429, the server has not acted on the request. With a server error it may have, so only
    /// a read is repeated, and only if the server asks for that.
    pub fn delay_after(&mut self, status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
        let asked = retry_after(headers);
        let is_repeatable = status == StatusCode::TOO_MANY_REQUESTS
            || (status.is_server_error() && self.is_read && asked.is_some());
        let delay = BACKOFF.nth_delay(self.count).max(asked.unwrap_or_default());
        let is_in_time = self.started.elapsed().saturating_add(delay) <= WINDOW;
        if !is_repeatable || !is_in_time || self.count == MAX_RETRIES {
            return None;
        }
        self.count += 1;
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The delays of a call whose every attempt gets the same response.
    async fn delays(method: Method, status: u16, retry_after: Option<&str>) -> Vec<Duration> {
        let status = StatusCode::from_u16(status).unwrap();
        let header = retry_after.map(|value| (RETRY_AFTER, value.parse().unwrap()));
        let headers = HeaderMap::from_iter(header);
        let mut retries = Retries::start(&method);
        let mut delays = Vec::new();
        while let Some(delay) = retries.delay_after(status, &headers) {
            tokio::time::sleep(delay).await;
            delays.push(delay);
        }
        delays
    }

    #[tokio::test(start_paused = true)]
    async fn only_what_had_no_effect_is_repeated() {
        assert_eq!(delays(Method::POST, 429, None).await.len(), 3);
        assert_eq!(delays(Method::GET, 503, Some("0")).await.len(), 3);
        assert!(delays(Method::POST, 503, Some("0")).await.is_empty());
        assert!(delays(Method::PUT, 504, Some("0")).await.is_empty());
        assert!(delays(Method::GET, 503, None).await.is_empty());
        assert!(delays(Method::GET, 403, Some("0")).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn retry_after_is_obeyed_or_ends_the_call() {
        let throttled = |value| delays(Method::GET, 429, Some(value));
        assert_eq!(throttled("2").await, [Duration::from_secs(2); 2]);
        for far in [
            "6",
            "99999999999999999999999",
            "Fri, 31 Dec 9999 23:59:59 GMT",
        ] {
            assert!(throttled(far).await.is_empty(), "{far}");
        }
        for now in ["Sun, 06 Nov 1994 08:49:37 GMT", "soon", "-1"] {
            assert_eq!(throttled(now).await.len(), 3, "{now}");
        }
    }
}
