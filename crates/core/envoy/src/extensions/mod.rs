//! Fits finished resources to the extensions that a proxy's Envoy has. One that only observes is
//! left out. Any other fails the generation with its name, so the proxy keeps its configuration.

mod prune;
mod table;

use crate::{
    context::{GenerateError, Generated},
    memo::{Memo, Remembered, weight},
    wire::resources::of_bytes,
};
use prune::{Pruner, TCP_PROXY_CONFIG};
use table::{EXTENSIONS, Extension};

/// The key under which a node adds the names of [`MissingExtensions`] to a proxy's metadata. Other
/// nodes read them from its insight.
pub const MISSING_EXTENSIONS_KEY: &str = "missingExtensions";

/// The extensions that an Envoy lacks, with one bit for each row of the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MissingExtensions(u64);

const ALL: u64 = (1 << EXTENSIONS.len()) - 1;

fn bit_of(is_wanted: impl Fn(&Extension) -> bool) -> u64 {
    let row = EXTENSIONS.iter().position(is_wanted);
    row.map_or(0, |row| 1 << row)
}

/// The bytes of a resource after the pruning, so that proxies share one copy.
#[derive(PartialEq, Eq, Hash)]
struct PrunedKey(Vec<u8>);

impl Remembered for PrunedKey {
    type Value = Generated;
    const NAME: &'static str = "pruned_resources";
    fn weight(&self, pruned: &Generated) -> usize {
        weight::of_resource(pruned)
    }
}

impl MissingExtensions {
    /// Compares the configuration types that an Envoy lists with the table. Every usable Envoy has
    /// the TCP proxy, so a list without it says nothing.
    pub fn of_listed<'a>(configs: impl Iterator<Item = &'a [u8]>) -> MissingExtensions {
        let mut missing = ALL;
        let mut is_complete = false;
        for config in configs {
            missing &= !bit_of(|extension| extension.config.as_bytes() == config);
            is_complete |= config == TCP_PROXY_CONFIG;
        }
        MissingExtensions(if is_complete { missing } else { 0 })
    }

    /// Reads the result of [`MissingExtensions::names`], and ignores those of a later release.
    pub fn of_names<'a>(names: impl IntoIterator<Item = &'a str>) -> MissingExtensions {
        let mut missing = 0;
        for name in names {
            missing |= bit_of(|extension| extension.name == name);
        }
        MissingExtensions(missing)
    }

    /// Envoy's names of the extensions.
    pub fn names(self) -> Vec<String> {
        self.rows().map(|row| row.name.to_owned()).collect()
    }

    fn rows(self) -> impl Iterator<Item = &'static Extension> {
        let rows = EXTENSIONS.iter().enumerate();
        rows.filter(move |(row, _)| self.0 & (1 << row) != 0)
            .map(|(_, extension)| extension)
    }

    /// Removes these extensions from the resources. Returns a warning for each logger and tracer
    /// that was left out.
    pub(crate) fn leave_out(
        self,
        memo: &Memo,
        resources: &mut [Generated],
    ) -> Result<Vec<String>, GenerateError> {
        if self.0 == 0 {
            return Ok(Vec::new());
        }
        let mut pruner = Pruner::new(self.rows().collect());
        for resource in resources {
            if let Some(bytes) = pruner.prune(resource)? {
                *resource = memo.intern(PrunedKey(bytes.clone()), || {
                    of_bytes(resource.type_url, &resource.name, bytes)
                });
            }
        }
        let warning = |name| {
            format!(
                "this proxy's Envoy lacks the extension {name}, so the logs or traces that need \
                 it are left out"
            )
        };
        Ok(pruner.lost_telemetry.into_iter().map(warning).collect())
    }
}
