//! Plain clients take the local instances in turn, and retry only a refused connection.

use super::{AttemptOutcome, CLIENT, CallHop, CallRouting, Tick};
use crate::harm::{
    layout::{ChainLayout, InstanceSet},
    scenario::HarmStep,
};

pub struct PlainRouting<'a> {
    layout: &'a ChainLayout,
    /// Where each caller continues for each service.
    turns: [[usize; 3]; CLIENT + 1],
}

impl PlainRouting<'_> {
    pub fn new(step: &HarmStep) -> PlainRouting<'_> {
        PlainRouting {
            layout: &step.layout,
            turns: Default::default(),
        }
    }

    fn untried(&self, hop: &CallHop) -> InstanceSet {
        let local = self.layout.local[hop.service].without(hop.tried);
        if local.is_empty() || hop.is_to_standby {
            self.layout.standby_of(hop.service).without(hop.tried)
        } else {
            local
        }
    }
}

impl CallRouting for PlainRouting<'_> {
    fn pick(&mut self, hop: &CallHop, _now: Tick) -> Option<usize> {
        let untried = self.untried(hop);
        if hop.attempts > 0 {
            return Some(untried.next_from(hop.instance));
        }

        let turn = &mut self.turns[hop.caller][hop.service];
        let instance = untried.next_from(*turn);
        *turn = instance + 1;
        Some(instance)
    }

    fn end_attempt(&mut self, hop: &CallHop, outcome: AttemptOutcome, _now: Tick) -> bool {
        matches!(outcome, AttemptOutcome::Refused) && !self.untried(hop).is_empty()
    }
}
