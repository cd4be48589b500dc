//! Runs the rate limit service of MeshGlobalRateLimit behind this sidecar's gRPC inbounds.

use crate::host::{sockets::listen_privately, workdir::WorkDir};
use anyhow::Context;
use ikada_dp_common::{input::read_file, tasks::TaskSet};
use ikada_model::kinds::mesh_global_rate_limit::SOCKET;
use ikada_rate_limit::{Limiter, Redis};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

pub struct RateLimitSettings {
    /// Without it, the counters are in memory.
    pub redis_url_file: Option<PathBuf>,
}

/// The text of a file that has a URL of Redis, and that server.
pub fn read_redis_url(file: &Path) -> anyhow::Result<(String, Redis)> {
    let url = read_file(file, "Redis URL file")?;
    let redis = Redis::new(&url).with_context(|| format!("cannot use {}", file.display()))?;
    Ok((url, redis))
}

/// Starts the service if it has settings. It ends with the `tasks`.
#[tracing::instrument(name = "rate_limit", level = "debug", skip_all)]
pub fn start(
    settings: Option<&RateLimitSettings>,
    dir: &WorkDir,
    tasks: &mut TaskSet,
) -> anyhow::Result<Option<Arc<Limiter>>> {
    let Some(settings) = settings else {
        return Ok(None);
    };
    let redis = settings
        .redis_url_file
        .as_deref()
        .map(read_redis_url)
        .transpose()?
        .map(|(_, redis)| redis);
    let limiter = Arc::new(Limiter::new(redis));
    let listener = listen_privately(&dir.socket(SOCKET))?;
    let served = limiter.clone();
    tasks.spawn(async move {
        tokio::join!(
            served.maintain(),
            ikada_rate_limit::serve(served.clone(), &listener)
        );
    });
    Ok(Some(limiter))
}
