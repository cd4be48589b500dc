//! `/debug/pprof/…` on the diagnostics port: profiles of this process, in Go's paths and format, off unless configured.

mod cpu;
pub mod dumps;
#[cfg(feature = "jemalloc")]
mod heap;
#[cfg(not(feature = "jemalloc"))]
#[path = "no_heap.rs"]
mod heap;
mod profile;
mod tasks;

pub use tasks::Tasks;

use crate::listen::{Reply, reply};
use http::{HeaderValue, StatusCode, header};
use ikada_config::DebugEndpoints;
use ikada_metrics::Line;
use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const TEXT: &str = "text/plain; charset=utf-8";

const INDEX: &str = "/debug/pprof/
profile?seconds=30   CPU: where the time goes in the next seconds (1 to 300)
heap                 memory that is in use; needs diagnostics.heapProfiling, or:
heap?seconds=30      memory that is allocated in the next seconds and in use at their end
goroutine            long-lived tasks, streams and proxies; ?debug=1 counts them as text, ?debug=2 lists them
cmdline              the program and its arguments, without secrets

go tool pprof http://localhost:5680/debug/pprof/profile?seconds=30
";

/// The endpoints.
pub struct Debug {
    settings: Option<DebugEndpoints>,
    /// One profile at a time.
    turn: Arc<Semaphore>,
    /// Named tasks.
    pub tasks: Tasks,
}

/// Why there is no profile.
struct Refusal(StatusCode, String);

impl From<String> for Refusal {
    fn from(text: String) -> Self {
        Refusal(StatusCode::INTERNAL_SERVER_ERROR, text)
    }
}

fn bad(text: impl Into<String>) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, text.into())
}

/// Makes a file off the threads that serve.
async fn file(make: impl FnOnce() -> Result<Vec<u8>, String> + Send + 'static) -> Result<Vec<u8>, Refusal> {
    tokio::task::spawn_blocking(make).await.map_err(|e| e.to_string())?.map_err(Refusal::from)
}

fn attachment(name: &str, bytes: Vec<u8>) -> Reply {
    let mut response = reply(StatusCode::OK, "application/octet-stream", bytes);
    if let Ok(value) = HeaderValue::from_str(&format!("attachment; filename=\"{name}.pb.gz\"")) {
        response.headers_mut().insert(header::CONTENT_DISPOSITION, value);
    }
    response
}

impl Debug {
    /// `None`: off.
    pub fn new(settings: Option<DebugEndpoints>) -> Debug {
        if settings.as_ref().is_some_and(|s| s.heap) {
            match (heap::available(), heap::set_active(true)) {
                (true, Ok(())) => tracing::info!("heap profiling is on at /debug/pprof/heap"),
                (true, Err(error)) => tracing::warn!("{error}"),
                (false, _) => tracing::warn!("memory is not sampled: {}", heap::MISSING),
            }
        }
        Debug { settings, turn: Arc::new(Semaphore::new(1)), tasks: Tasks::default() }
    }

    /// Answers what follows `/debug/pprof`. `known` tells of streams and proxies.
    pub async fn answer(&self, path: &str, query: &str, peer: Option<IpAddr>, known: impl FnOnce() -> Vec<Line>) -> Reply {
        let Some(settings) = &self.settings else {
            return reply(
                StatusCode::NOT_FOUND,
                TEXT,
                "debug endpoints are off: diagnostics.debugEndpoints (KUMA_DIAGNOSTICS_DEBUG_ENDPOINTS=true) opens them\n",
            );
        };
        if !peer.is_some_and(|ip| settings.allows(ip)) {
            let text =
                "debug endpoints accept only local requests and those from the networks in diagnostics.debugPeers (IKADA_DIAGNOSTICS_DEBUG_PEERS)\n";
            return reply(StatusCode::FORBIDDEN, TEXT, text);
        }
        let parameters: HashMap<&str, &str> = query.split('&').filter_map(|p| p.split_once('=')).collect();
        let made = match path {
            "" | "/" => return reply(StatusCode::OK, TEXT, INDEX),
            "/cmdline" => return reply(StatusCode::OK, TEXT, dumps::command_line(std::env::args_os().map(|a| a.to_string_lossy().into_owned()))),
            "/profile" => self.cpu(&parameters).await.map(|bytes| attachment("profile", bytes)),
            "/heap" => self.heap(settings, &parameters).await.map(|bytes| attachment("heap", bytes)),
            "/goroutine" => self.goroutine(&parameters, known()).await,
            _ => Err(Refusal(StatusCode::NOT_FOUND, format!("there is no {path} here\n\n{INDEX}"))),
        };
        made.unwrap_or_else(|Refusal(status, text)| reply(status, TEXT, text + "\n"))
    }

    fn turn(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        self.turn
            .clone()
            .try_acquire_owned()
            .map_err(|_| Refusal(StatusCode::CONFLICT, "another profile is being recorded; try again when it is done".into()))
    }

    async fn cpu(&self, parameters: &HashMap<&str, &str>) -> Result<Vec<u8>, Refusal> {
        let wait = seconds(parameters)?.unwrap_or(cpu::DEFAULT);
        let turn = self.turn()?;
        // When the client goes away this future is dropped, and the profile with it.
        let running = cpu::Running::begin()?;
        tokio::time::sleep(wait).await;
        file(move || {
            let _turn = turn;
            running.finish()
        })
        .await
    }

    async fn heap(&self, settings: &DebugEndpoints, parameters: &HashMap<&str, &str>) -> Result<Vec<u8>, Refusal> {
        let wait = seconds(parameters)?;
        let turn = self.turn()?;
        if !heap::available() {
            return Err(Refusal(StatusCode::NOT_IMPLEMENTED, heap::MISSING.into()));
        }
        let sampling = match wait {
            None if !settings.heap => {
                let text = "memory is not sampled: diagnostics.heapProfiling (IKADA_DIAGNOSTICS_HEAP_PROFILING=true) does it from the start, and \
                            ?seconds=N for so long";
                return Err(Refusal(StatusCode::CONFLICT, text.into()));
            }
            None => None,
            Some(_) if settings.heap => return Err(bad("memory is sampled all the time (diagnostics.heapProfiling): leave \"seconds\" out")),
            Some(wait) => {
                let sampling = heap::Sampling::begin()?;
                tokio::time::sleep(wait).await;
                Some(sampling)
            }
        };
        file(move || {
            let (_turn, _sampling) = (turn, sampling);
            heap::profile(wait.unwrap_or_default())
        })
        .await
    }

    async fn goroutine(&self, parameters: &HashMap<&str, &str>, known: Vec<Line>) -> Result<Reply, Refusal> {
        let mut lines = self.tasks.lines();
        lines.extend(known);
        match parameters.get("debug").copied().unwrap_or("0") {
            "0" => Ok(attachment("goroutine", file(move || tasks::profile(&lines)).await?)),
            "1" => Ok(reply(StatusCode::OK, TEXT, tasks::text(&lines, false))),
            "2" => Ok(reply(StatusCode::OK, TEXT, tasks::text(&lines, true))),
            _ => Err(bad("debug must be 0, 1 or 2")),
        }
    }
}

fn seconds(parameters: &HashMap<&str, &str>) -> Result<Option<Duration>, Refusal> {
    let Some(text) = parameters.get("seconds") else { return Ok(None) };
    let valid = text.parse().ok().filter(|s| cpu::SECONDS.contains(s));
    let wrong = || bad(format!("seconds must be a whole number from {} to {}", cpu::SECONDS.start(), cpu::SECONDS.end()));
    Ok(Some(Duration::from_secs(valid.ok_or_else(wrong)?)))
}

#[cfg(test)]
mod tests;
