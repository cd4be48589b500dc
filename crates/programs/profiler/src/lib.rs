//! Serves profiles of this process below `/debug/pprof`, with Go's paths and in its format. The
//! endpoints are off unless they are configured.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

mod cpu;
mod dumps;
mod error;
#[cfg(feature = "jemalloc")]
mod heap;
#[cfg(not(feature = "jemalloc"))]
#[path = "no_heap.rs"]
mod heap;
mod profile;
mod tasks;

pub use dumps::allow_core_dumps;
pub use tasks::Tasks;

use bytes::Bytes;
use error::ProfileError;
use http::{HeaderValue, Response, StatusCode, header};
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

/// The endpoints below `/debug/pprof`.
pub struct Profiler {
    settings: Option<DebugEndpoints>,
    /// Only one profile is recorded at a time.
    recording: Arc<Semaphore>,
    /// Named tasks.
    pub tasks: Tasks,
}

/// Why a request gets no profile.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error(
        "debug endpoints are off: diagnostics.debugEndpoints (KUMA_DIAGNOSTICS_DEBUG_ENDPOINTS=true) opens them"
    )]
    Disabled,
    #[error(
        "debug endpoints accept only local requests and those from the networks in diagnostics.debugPeers (IKADA_DIAGNOSTICS_DEBUG_PEERS)"
    )]
    Forbidden,
    #[error("there is no {0} here\n\n{index}", index = INDEX)]
    UnknownPath(String),
    #[error("seconds must be a whole number from {} to {}", cpu::SECONDS.start(), cpu::SECONDS.end())]
    InvalidSeconds,
    #[error("debug must be 0, 1 or 2")]
    InvalidDebug,
    #[error("another profile is being recorded; try again when it is done")]
    Busy,
    #[error("{}", heap::MISSING)]
    HeapUnavailable,
    #[error(
        "memory is not sampled: diagnostics.heapProfiling (IKADA_DIAGNOSTICS_HEAP_PROFILING=true) does it from the start, and ?seconds=N for so long"
    )]
    NotSampling,
    #[error("memory is sampled all the time (diagnostics.heapProfiling): leave \"seconds\" out")]
    AlwaysSampling,
    #[error(transparent)]
    Profile(#[from] ProfileError),
    #[error(transparent)]
    Heap(#[from] heap::HeapError),
    #[error(transparent)]
    Panicked(#[from] tokio::task::JoinError),
}

impl Rejection {
    fn status(&self) -> StatusCode {
        match self {
            Rejection::Disabled | Rejection::UnknownPath(_) => StatusCode::NOT_FOUND,
            Rejection::Forbidden => StatusCode::FORBIDDEN,
            Rejection::InvalidSeconds | Rejection::InvalidDebug | Rejection::AlwaysSampling => {
                StatusCode::BAD_REQUEST
            }
            Rejection::Busy | Rejection::NotSampling => StatusCode::CONFLICT,
            Rejection::HeapUnavailable => StatusCode::NOT_IMPLEMENTED,
            Rejection::Profile(_) | Rejection::Heap(_) | Rejection::Panicked(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }
}

fn reply(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Encodes a profile on the blocking pool, and returns it as a download.
async fn attachment<E>(
    name: &str,
    encode: impl FnOnce() -> Result<Vec<u8>, E> + Send + 'static,
) -> Result<Response<Bytes>, Rejection>
where
    E: Into<Rejection> + Send + 'static,
{
    let encoding = tokio::task::spawn_blocking(move || {
        let encoded = encode();
        // The symbol tables take up to 40 MiB.
        backtrace::clear_symbol_cache();
        encoded
    });
    let bytes = encoding.await?.map_err(E::into)?;
    let mut response = reply(StatusCode::OK, "application/octet-stream", bytes);
    if let Ok(value) = HeaderValue::from_str(&format!("attachment; filename=\"{name}.pb.gz\"")) {
        response
            .headers_mut()
            .insert(header::CONTENT_DISPOSITION, value);
    }
    Ok(response)
}

impl Profiler {
    /// Without settings, the endpoints are off.
    pub fn new(settings: Option<DebugEndpoints>) -> Profiler {
        if settings.as_ref().is_some_and(|s| s.heap) {
            match (heap::available(), heap::set_active(true)) {
                (true, Ok(())) => tracing::info!("heap profiling is on at /debug/pprof/heap"),
                (true, Err(error)) => tracing::warn!("{error}"),
                (false, _) => tracing::warn!("memory is not sampled: {}", heap::MISSING),
            }
        }
        Profiler {
            settings,
            recording: Arc::new(Semaphore::new(1)),
            tasks: Tasks::default(),
        }
    }

    /// Answers a request for the path below `/debug/pprof`. `streams` lists the streams and
    /// proxies.
    pub async fn answer(
        &self,
        path: &str,
        query: &str,
        peer: Option<IpAddr>,
        streams: impl FnOnce() -> Vec<Line>,
    ) -> Response<Bytes> {
        self.route(path, query, peer, streams)
            .await
            .unwrap_or_else(|rejection| reply(rejection.status(), TEXT, format!("{rejection}\n")))
    }

    async fn route(
        &self,
        path: &str,
        query: &str,
        peer: Option<IpAddr>,
        streams: impl FnOnce() -> Vec<Line>,
    ) -> Result<Response<Bytes>, Rejection> {
        let settings = self.settings.as_ref().ok_or(Rejection::Disabled)?;
        if !peer.is_some_and(|ip| settings.allows(ip)) {
            return Err(Rejection::Forbidden);
        }
        let parameters: HashMap<&str, &str> =
            query.split('&').filter_map(|p| p.split_once('=')).collect();
        match path {
            "" | "/" => Ok(reply(StatusCode::OK, TEXT, INDEX)),
            "/cmdline" => Ok(reply(
                StatusCode::OK,
                TEXT,
                dumps::command_line(std::env::args_os().map(|a| a.to_string_lossy().into_owned())),
            )),
            "/profile" => self.cpu(&parameters).await,
            "/heap" => self.heap(settings, &parameters).await,
            "/goroutine" => self.goroutine(&parameters, streams()).await,
            _ => Err(Rejection::UnknownPath(path.to_owned())),
        }
    }

    fn permit(&self) -> Result<OwnedSemaphorePermit, Rejection> {
        self.recording
            .clone()
            .try_acquire_owned()
            .map_err(|_| Rejection::Busy)
    }

    async fn cpu(&self, parameters: &HashMap<&str, &str>) -> Result<Response<Bytes>, Rejection> {
        let wait = seconds(parameters)?.unwrap_or(cpu::DEFAULT);
        let permit = self.permit()?;
        // When the client goes away this future is dropped, and the profile with it.
        let running = cpu::Running::begin()?;
        tokio::time::sleep(wait).await;
        attachment("profile", move || {
            let _permit = permit;
            running.finish()
        })
        .await
    }

    async fn heap(
        &self,
        settings: &DebugEndpoints,
        parameters: &HashMap<&str, &str>,
    ) -> Result<Response<Bytes>, Rejection> {
        let wait = seconds(parameters)?;
        let permit = self.permit()?;
        if !heap::available() {
            return Err(Rejection::HeapUnavailable);
        }
        let sampling = match wait {
            None if !settings.heap => return Err(Rejection::NotSampling),
            None => None,
            Some(_) if settings.heap => return Err(Rejection::AlwaysSampling),
            Some(wait) => {
                let sampling = heap::Sampling::begin()?;
                tokio::time::sleep(wait).await;
                Some(sampling)
            }
        };
        attachment("heap", move || {
            let _permit = permit;
            let _sampling = sampling;
            heap::profile(wait.unwrap_or_default())
        })
        .await
    }

    async fn goroutine(
        &self,
        parameters: &HashMap<&str, &str>,
        streams: Vec<Line>,
    ) -> Result<Response<Bytes>, Rejection> {
        let mut lines = self.tasks.lines();
        lines.extend(streams);
        match parameters.get("debug").copied().unwrap_or("0") {
            "0" => attachment("goroutine", move || tasks::profile(&lines)).await,
            "1" => Ok(reply(StatusCode::OK, TEXT, tasks::text(&lines, false))),
            "2" => Ok(reply(StatusCode::OK, TEXT, tasks::text(&lines, true))),
            _ => Err(Rejection::InvalidDebug),
        }
    }
}

fn seconds(parameters: &HashMap<&str, &str>) -> Result<Option<Duration>, Rejection> {
    let Some(text) = parameters.get("seconds") else {
        return Ok(None);
    };
    let seconds = text
        .parse()
        .ok()
        .filter(|s| cpu::SECONDS.contains(s))
        .ok_or(Rejection::InvalidSeconds)?;
    Ok(Some(Duration::from_secs(seconds)))
}

#[cfg(test)]
mod tests;
