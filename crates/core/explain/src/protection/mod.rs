//! Finds the protective resources that do not protect.
//!
//! A resource's spec says what it is meant to stop (`intent`). For one proxy of each class of alike
//! proxies (`classes`), the listeners are generated with all patches (`site`, `configuration`), and
//! each resource that selects the proxy is held against them (`inspection`). `tally` turns the
//! results into gaps, and `change` compares two worlds.

mod certificates;
mod change;
mod classes;
mod clients;
mod configuration;
mod flaw;
mod inspection;
mod intent;
mod limits;
mod opa;
mod opened;
mod permissions;
mod site;
mod survey;
mod tally;

pub use change::may_change_protection;
pub use intent::protects;

use crate::Explainer;
use ikada_api_types::protection::Protection;
use ikada_world::World;
use std::time::Instant;
use survey::Survey;
use tally::Tally;

impl Explainer {
    /// Finds the gaps of one mesh. What it cannot examine within the time limit is unknown.
    pub fn protection(&self, world: &World, mesh: &str) -> Protection {
        let deadline = Instant::now() + self.time_limit;
        let Some(survey) = Survey::new(self, world, mesh, deadline) else {
            return Protection::default();
        };
        let mut tally = Tally::default();
        tally.add_resources(&survey, |_| true);
        tally.add_proxies(&survey, survey.dataplanes(), |_| false);
        let findings = tally.findings(&survey, |_| true);
        Protection {
            gaps: tally::gaps(&survey, findings),
            unknown: survey.unexamined(),
        }
    }
}
