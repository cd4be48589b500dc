//! Proxies that are generated one after another from what they share, as in a control plane.

use anyhow::{Context, Result};
use ikada_envoy::{
    Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate_shared,
};
use ikada_model::Kind;
use ikada_world::World;
use nix::sys::resource::{UsageWho, getrusage};
use serde_json::json;
use std::time::Instant;

/// What proxies are generated with.
pub struct Fleet {
    metadata: ProxyMetadata,
    settings: Settings,
    secrets: ProxySecrets,
    /// What they share.
    pub memo: Memo,
}

impl Fleet {
    /// Nothing is remembered.
    pub fn new() -> Self {
        let metadata = json!({
            "dataplane.admin.port": "9901",
            "dataplane.readinessReporter.port": "9902",
            "dataplane.dns.port": "15053",
        });
        Fleet {
            metadata: ProxyMetadata::from_json(&metadata),
            settings: Settings::default(),
            secrets: ProxySecrets::dummy(),
            memo: Memo::default(),
        }
    }

    /// Of one proxy.
    pub fn context<'a>(&'a self, world: &'a World, name: &str) -> Result<ProxyContext<'a>> {
        let dataplane = world
            .find(Kind::Dataplane, "default", name)
            .context("a dataplane is missing")?;
        Ok(ProxyContext {
            world,
            dataplane,
            metadata: &self.metadata,
            settings: &self.settings,
            secrets: &self.secrets,
            include_shadow: false,
        })
    }

    /// Everything that one proxy gets.
    pub fn generate(&self, world: &World, name: &str) -> Result<Vec<Generated>> {
        Ok(generate_shared(&self.context(world, name)?, &self.memo)?)
    }

    /// Microseconds that each of these takes.
    pub fn each(&self, world: &World, names: &[String]) -> Result<Vec<f64>> {
        names
            .iter()
            .map(|name| micros(|| self.generate(world, name)))
            .collect()
    }

    /// Seconds of CPU that all of these take.
    pub fn all(&self, world: &World, names: &[String]) -> Result<f64> {
        let start = cpu_seconds()?;
        self.each(world, names)?;
        Ok(cpu_seconds()? - start)
    }
}

/// Microseconds that some work takes.
pub fn micros<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let start = Instant::now();
    std::hint::black_box(work()?);
    Ok(start.elapsed().as_secs_f64() * 1e6)
}

fn cpu_seconds() -> Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    Ok([usage.user_time(), usage.system_time()]
        .iter()
        .map(|t| t.tv_sec() as f64 + t.tv_usec() as f64 / 1e6)
        .sum())
}
