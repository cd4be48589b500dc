//! Counters in Redis or Valkey, which outlive an instance. No error and no log line has the URL,
//! because that may contain a password.

use crate::{
    question::Counter,
    window::{Counts, Verdict},
};
use parking_lot::Mutex;
use redis::{AsyncConnectionConfig, Client, RedisResult, aio::MultiplexedConnection};
use std::time::Duration;
use tokio::sync::Notify;

/// A decision waits this long, which leaves time to answer from memory within a policy's default
/// timeout.
const TIMEOUT: Duration = Duration::from_millis(150);
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// It counts a request against all keys or against none, by the clock of Redis. Each key has three
/// arguments: the limit, the interval, and the retention. It returns the time, and then the two
/// counts of each key before the request.
const SCRIPT: &str = "
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local result, windows, allowed = {now}, {}, true
for i, key in ipairs(KEYS) do
  local num, interval, retention = tonumber(ARGV[3 * i - 2]), tonumber(ARGV[3 * i - 1]), \
                      tonumber(ARGV[3 * i])
  local window, stored = math.floor(now / interval), redis.call('HMGET', key, 'w', 'c', 'p')
  local last, current, previous = tonumber(stored[1]) or -2, 0, 0
  if last >= window then
    window, current, previous = last, tonumber(stored[2]), tonumber(stored[3])
  elseif last == window - 1 and retention > 0 then
    previous = tonumber(stored[2])
  end
  allowed = allowed and math.floor(previous * (interval - now % interval) / interval) + current < \
                      num
  windows[i], result[2 * i], result[2 * i + 1] = window, current, previous
end
if allowed then
  for i, key in ipairs(KEYS) do
    redis.call('HSET', key, 'w', windows[i], 'c', result[2 * i] + 1, 'p', result[2 * i + 1])
    redis.call('PEXPIREAT', key, string.format('%d', (windows[i] + 1) * ARGV[3 * i - 1] + ARGV[3 * \
                      i]))
  end
end
return result";

/// The text is not a URL of Redis.
#[derive(Debug, thiserror::Error)]
#[error(
    "the URL must have the form redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] or \
     redis+unix:///PATH; TLS is not supported"
)]
pub struct RedisUrlError;

/// A server, and the connection to it.
pub struct Redis {
    client: Client,
    /// The connection, and the hash by which the server knows the script.
    connected: Mutex<Option<(MultiplexedConnection, String)>>,
    lost: Notify,
}

impl Redis {
    /// It does not connect yet.
    ///
    /// # Errors
    /// The URL is not valid.
    pub fn new(url: &str) -> Result<Redis, RedisUrlError> {
        Ok(Redis {
            client: Client::open(url.trim()).map_err(|_| RedisUrlError)?,
            connected: Mutex::default(),
            lost: Notify::new(),
        })
    }

    /// The trial request shows that the server takes writes, which a replica does not. Its keys
    /// are in different slots, as those of a real request are, so Redis Cluster rejects it too.
    async fn connect(&self) -> RedisResult<(MultiplexedConnection, String)> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(CONNECT_TIMEOUT))
            .set_response_timeout(Some(CONNECT_TIMEOUT));
        let mut connection = self
            .client
            .get_multiplexed_async_connection_with_config(&config)
            .await?;
        let hash: String = redis::cmd("SCRIPT")
            .arg("LOAD")
            .arg(SCRIPT)
            .query_async(&mut connection)
            .await?;
        redis::cmd("EVALSHA")
            .arg(&hash)
            .arg(2)
            .arg("ikada:rl:trial:{a}")
            .arg("ikada:rl:trial:{b}")
            .arg(&[u32::MAX, 1000, 0, u32::MAX, 1000, 0])
            .exec_async(&mut connection)
            .await?;
        Ok((connection, hash))
    }

    /// Connects whenever there is no connection, so that no decision waits for one.
    pub(crate) async fn stay_connected(&self) {
        let mut is_reported = false;
        loop {
            match self.connect().await {
                Ok(connected) => {
                    tracing::info!("the rate limit service counts in Redis");
                    *self.connected.lock() = Some(connected);
                    is_reported = false;
                    self.lost.notified().await;
                }
                Err(e) => {
                    if !std::mem::replace(&mut is_reported, true) {
                        // The text of a server's error can quote the arguments of AUTH.
                        let error = match e.code().unwrap_or(e.category()) {
                            "CROSSSLOT" | "CLUSTERDOWN" | "MOVED" => {
                                "Redis Cluster is not supported"
                            }
                            code => code,
                        };
                        tracing::warn!(
                            error,
                            "the rate limit service cannot use Redis, and counts in memory"
                        );
                    }
                }
            }
            // A server that passes the trial can still fail every request.
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }

    /// `None` if Redis does not answer.
    pub(crate) async fn count(&self, counters: &[Counter]) -> Option<Vec<Verdict>> {
        let (mut connection, hash) = self.connected.lock().clone()?;
        let mut command = redis::cmd("EVALSHA");
        command.arg(hash).arg(counters.len());
        for counter in counters {
            command.arg(format!("ikada:rl:{:032x}", counter.key));
        }
        for Counter { limit, .. } in counters {
            command
                .arg(limit.num)
                .arg(limit.interval)
                .arg(limit.retention());
        }
        let answer =
            tokio::time::timeout(TIMEOUT, command.query_async::<Vec<u64>>(&mut connection))
                .await
                .ok()
                .and_then(Result::ok);
        let Some((now, counts)) = answer
            .as_deref()
            .and_then(<[u64]>::split_first)
            .filter(|(_, counts)| counts.len() == 2 * counters.len())
        else {
            if self.connected.lock().take().is_some() {
                tracing::warn!(
                    "Redis has failed to answer, so the rate limit service counts in memory until \
                     it has connected again"
                );
                self.lost.notify_one();
            }
            return None;
        };
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let judge = |(counter, &[current, previous]): (&Counter, &[u64; 2])| {
            counter.limit.judge(
                Counts {
                    current: narrow(current),
                    previous: narrow(previous),
                },
                *now,
            )
        };
        Some(
            counters
                .iter()
                .zip(counts.as_chunks().0)
                .map(judge)
                .collect(),
        )
    }
}
