//! Finds the protective resources that do not protect.
//!
//! A resource's spec says what it is meant to stop (`intent`). For one proxy of each class of alike
//! proxies (`classes`), the listeners are generated with all patches (`generation`, `chains`), and
//! each resource that selects the proxy is held against them (`inspection`). The results stay with
//! the world (`cache`). `tally` turns them into gaps, and `change` compares two worlds.
//! The inspection also finds the policies of zones that weaken the global's (`zone_overrides`).

mod cache;
mod certificates;
mod chains;
mod change;
mod classes;
mod clients;
mod flaw;
mod generation;
mod inspection;
mod intent;
mod limits;
mod opa;
mod opened;
mod permissions;
mod survey;
mod tally;
mod zone_overrides;

pub use change::may_change_protection;
pub use intent::protects;

use crate::Explainer;
use ikada_api_types::protection::Protection;
use ikada_model::Resource;
use ikada_world::World;
use std::{sync::Arc, time::Instant};
use survey::Survey;
use tally::Tally;

impl Explainer {
    /// Finds the gaps of one mesh. What it cannot examine within the time limit is unknown, and the
    /// next call continues there.
    pub fn protection(&self, world: &World, mesh: &str) -> Protection {
        self.protection_within(world, mesh, usize::MAX)
    }

    /// The same, but it also stops before it would inspect more than this many proxies.
    pub fn protection_within(&self, world: &World, mesh: &str, inspections: usize) -> Protection {
        let Some(survey) = self.survey_of_stored(world, mesh) else {
            return Protection::default();
        };
        survey.inspections_left.set(inspections);
        let resources = Vec::from_iter(survey.protective());

        let mut tally = Tally::default();
        tally.add_resources(&survey, &resources);
        tally.add_proxies(&survey, survey.dataplanes(), |_| false);
        if !survey.has_timed_out() {
            survey.retain_classes(|class| tally.has_class(class));
        }

        Protection {
            gaps: tally::gaps(&survey, tally.findings(&survey, &resources)),
            unknown: survey.unexamined(),
            zone_overrides: tally.zone_overrides(),
        }
    }

    /// Finds the gaps of one stored resource of a mesh, on the proxies that it may select.
    pub fn protection_of(&self, world: &World, resource: &Arc<Resource>) -> Protection {
        let (Some(survey), true) = (
            self.survey_of_stored(world, resource.mesh()),
            intent::restricts(resource),
        ) else {
            return Protection::default();
        };

        let mut tally = Tally::default();
        tally.add_resources(&survey, &[resource]);
        tally.add_proxies(&survey, survey.candidates(resource), |_| false);
        let mut findings = tally.findings(&survey, &[resource]);
        findings.retain(|(key, _), _| *key == resource.key);

        Protection {
            gaps: tally::gaps(&survey, findings),
            unknown: survey.unexamined(),
            zone_overrides: Vec::new(),
        }
    }

    fn survey_of_stored<'w>(&'w self, world: &'w World, mesh: &str) -> Option<Survey<'w>> {
        let mut survey = Survey::new(self, world, mesh, Instant::now() + self.time_limit)?;
        survey.keeps_findings = true;
        survey.drop_surplus_classes();
        Some(survey)
    }
}
