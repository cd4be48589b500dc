//! The steps of joining and leaving, and their order.
//!
//! Invariants, which the tests check for every sequence of orders to join and to leave:
//! - The machine is listed only while it intercepts, and intercepts before it is listed.
//! - Its clients change between plain text and mTLS only while its inbounds accept both.
//! - Only an order to leave opens all ports of a machine that has joined.

use ikada_model::dataplane::JoinStage;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt};

/// What `join` or `leave` asks of a sidecar. Each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Order {
    Status,
    /// It also turns an unfinished leave around.
    Join,
    /// It also turns an unfinished join around.
    Leave,
    /// Takes these ports of a joined machine out of the mesh, until [`Step::Changing`]. A reload
    /// can then add or remove them, and [`Order::Join`] takes back those that it has.
    Unlist(BTreeSet<u16>),
}

/// What a sidecar is doing or waiting for. The names are saved, so they never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Step {
    /// A first `join` has not committed yet.
    Waiting,
    Intercepting,
    Listing,
    /// Envoy may still accept plain text against its policies.
    Closing,
    Joined,
    /// Envoy may not accept plain text yet.
    Opening,
    Unlisting,
    /// It follows `Unlisting` if that concerns only some ports.
    Changing,
    Releasing,
    Draining,
    Left,
}

impl Step {
    /// The stage that the control plane is told.
    pub fn stage(self) -> JoinStage {
        use Step::*;
        match self {
            Waiting | Intercepting | Unlisting | Changing | Releasing | Draining | Left => {
                JoinStage::Unlisted
            }
            Listing | Opening => JoinStage::Listed,
            Closing | Joined => JoinStage::Joined,
        }
    }

    /// Whether clients may call the machine with mTLS, so that it has to intercept.
    pub fn intercepts(self) -> bool {
        self.stage().is_listed() || matches!(self, Step::Unlisting | Step::Changing)
    }

    /// Whether no call depends on the sidecar, so that it can stop without a drain.
    pub fn is_idle(self) -> bool {
        matches!(self, Step::Waiting | Step::Left)
    }

    /// The step after this one is done. One that only an order ends returns itself.
    pub fn next(self) -> Step {
        use Step::*;
        match self {
            Waiting => Waiting,
            Intercepting => Listing,
            Listing => Closing,
            Closing | Joined => Joined,
            Opening => Unlisting,
            Unlisting => Releasing,
            Changing => Intercepting,
            Releasing => Draining,
            Draining | Left => Left,
        }
    }

    /// The step after an order. A turn begins by undoing what this step may have done.
    pub fn after(self, order: &Order) -> Step {
        use Step::*;
        match (order, self) {
            (Order::Join, Waiting | Changing | Releasing | Draining | Left) => Intercepting,
            (Order::Join, Unlisting) => Listing,
            (Order::Join, Opening) => Closing,
            (Order::Leave, Waiting | Intercepting) => Releasing,
            (Order::Leave | Order::Unlist(_), Listing) => Unlisting,
            (Order::Unlist(_), Intercepting) => Changing,
            (Order::Leave | Order::Unlist(_), Closing | Joined) => Opening,
            _ => self,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Step::Waiting => "waiting for `ikada-dp join` to finish",
            Step::Intercepting => "waiting for Envoy, the control plane and the firewall's rules",
            Step::Listing => "waiting for its clients to begin using mTLS",
            Step::Closing => "waiting for Envoy to accept only what the policies allow",
            Step::Joined => "in the mesh",
            Step::Opening => "waiting for Envoy to accept plain text",
            Step::Unlisting => "waiting for its clients to stop using mTLS",
            Step::Changing => "waiting for `ikada-dp join` to change its ports",
            Step::Releasing => "waiting for the firewall to stop redirecting",
            Step::Draining => "waiting for the open connections to end",
            Step::Left => "out of the mesh, and waiting for `ikada-dp leave` to finish",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// What may be true of a machine. A step that is interrupted may or may not have had its
    /// effect, so both values of a fact can be possible.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    struct Machine {
        may_intercept: bool,
        may_bypass: bool,
        may_get_mtls: bool,
        may_get_plain_text: bool,
        may_be_strict: bool,
    }

    const UNTOUCHED: Machine = Machine {
        may_intercept: false,
        may_bypass: true,
        may_get_mtls: false,
        may_get_plain_text: true,
        may_be_strict: false,
    };
    const JOINED: Machine = Machine {
        may_intercept: true,
        may_bypass: false,
        may_get_mtls: true,
        may_get_plain_text: false,
        may_be_strict: true,
    };

    impl Machine {
        fn begin(mut self, step: Step) -> Machine {
            self.may_get_mtls |= step.stage().is_listed();
            self.may_get_plain_text |= !step.stage().is_listed();
            self.may_be_strict |= !step.stage().accepts_plain_text();
            self.may_intercept |= step == Step::Intercepting;
            self.may_bypass |= step == Step::Releasing;
            self
        }

        fn finish(mut self, step: Step) -> Machine {
            match step {
                Step::Intercepting => self.may_bypass = false,
                Step::Listing => self.may_get_plain_text = false,
                Step::Opening => self.may_be_strict = false,
                Step::Unlisting => self.may_get_mtls = false,
                Step::Releasing => self.may_intercept = false,
                _ => {}
            }
            self
        }
    }

    fn end_of(mut step: Step) -> Step {
        while step.next() != step {
            step = step.next();
        }
        step
    }

    /// Every state that any sequence of orders can lead to.
    fn reachable() -> Vec<(Step, Machine)> {
        let mut all = Vec::new();
        let mut seen = BTreeSet::new();
        let mut todo = vec![(Step::Waiting, UNTOUCHED), (Step::Joined, JOINED)];
        while let Some((step, before)) = todo.pop() {
            let machine = before.begin(step);
            if seen.insert((step as u8, machine)) {
                all.push((step, machine));
                todo.push((step.next(), machine.finish(step)));
                todo.push((step.after(&Order::Join), machine));
                todo.push((step.after(&Order::Leave), machine));
            }
        }
        all
    }

    #[test]
    fn no_sequence_of_orders_fails_a_call_in_a_strict_mesh() {
        let all = reachable();

        assert_eq!(
            BTreeSet::from_iter(all.iter().map(|it| it.0 as u8)).len(),
            10
        );
        for (step, machine) in all {
            let application_gets_mtls = machine.may_get_mtls && machine.may_bypass;
            let envoy_refuses = machine.may_get_plain_text && machine.may_be_strict;
            assert!(!application_gets_mtls, "{step:?}: {machine:?}");
            assert!(!envoy_refuses, "{step:?}: {machine:?}");
        }
    }

    #[test]
    fn a_restart_intercepts_wherever_mtls_may_come() {
        for (step, machine) in reachable() {
            assert_eq!(step.intercepts(), machine.may_get_mtls, "{step:?}");
        }
    }

    #[test]
    fn an_idle_sidecar_has_left_the_traffic_as_it_was() {
        for (step, machine) in reachable().into_iter().filter(|it| it.0.is_idle()) {
            assert_eq!(machine, UNTOUCHED, "{step:?}");
        }
    }

    #[test]
    fn an_order_reaches_its_goal_from_every_step_and_can_be_repeated() {
        for (step, _) in reachable() {
            assert_eq!(step.after(&Order::Status), step);
            for (order, goal) in [(Order::Join, Step::Joined), (Order::Leave, Step::Left)] {
                let ordered = step.after(&order);
                assert_eq!(end_of(ordered), goal);
                assert_eq!(ordered.after(&order), ordered);
                assert_eq!(ordered.next().after(&order), ordered.next());
            }
        }
    }

    #[test]
    fn only_a_leave_opens_a_machine_that_has_joined() {
        for step in [Step::Closing, Step::Joined] {
            assert_eq!(step.next().stage(), JoinStage::Joined);
            assert_eq!(step.after(&Order::Join).stage(), JoinStage::Joined);
        }
    }
}
