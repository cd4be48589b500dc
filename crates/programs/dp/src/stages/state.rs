//! The step that a sidecar is in, and the file that keeps it.

use super::{Order, Step};
use crate::{control_plane::CurrentStage, host::lasting};
use anyhow::{Context, ensure};
use ikada_model::dataplane::{JoinStage, JoinState};
use serde::{Deserialize, Serialize, de::IntoDeserializer};
use std::{
    collections::BTreeSet,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};
use tokio::sync::watch;

/// This file in the state directory has the name of the step and then its ports, as in
/// `listing 8080`, unless the machine has joined.
pub const FILE: &str = "join-stage";
/// A first `join` writes this into [`FILE`] before it starts the sidecar.
pub const WAITING: &str = "waiting";
/// The content of [`FILE`] when the machine has left.
pub const LEFT: &str = "left";

/// The answer to an [`Order`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    pub step: Step,
    /// The step concerns only these ports, or else the whole machine.
    pub ports: BTreeSet<u16>,
    /// The redirected connections that a stop would close. They are counted from the drain on.
    pub open_connections: usize,
    /// What could not be done since the last order that changed the step.
    pub warnings: Vec<String>,
}

impl Progress {
    /// Whether both have the same step for the same ports.
    pub(super) fn is_at(&self, other: &Progress) -> bool {
        self.step == other.step && self.ports == other.ports
    }
}

pub struct StageState {
    /// Without a state directory, each start counts as joined.
    file: Option<PathBuf>,
    pub(super) progress: watch::Sender<Progress>,
    stage: CurrentStage,
}

/// A step, and the ports that it concerns.
#[derive(Clone, PartialEq)]
struct Position {
    step: Step,
    ports: BTreeSet<u16>,
}

impl Position {
    fn of_machine(step: Step) -> Position {
        let ports = BTreeSet::new();
        Position { step, ports }
    }

    fn of(progress: &Progress) -> Position {
        Position {
            step: progress.step,
            ports: progress.ports.clone(),
        }
    }

    fn with_step(&self, step: Step) -> Position {
        let ports = self.ports.clone();
        if step.stage().accepts_plain_text() {
            Position { step, ports }
        } else {
            Position::of_machine(step)
        }
    }

    fn next(&self) -> Position {
        match self.step {
            Step::Unlisting if !self.ports.is_empty() => self.with_step(Step::Changing),
            step => self.with_step(step.next()),
        }
    }

    fn after(&self, order: &Order) -> Position {
        let step = self.step.after(order);
        match order {
            // The other ports have joined.
            Order::Leave if !self.ports.is_empty() => Position::of_machine(Step::Opening),
            Order::Unlist(ports) if self.step.stage() == JoinStage::Joined => {
                let ports = ports.clone();
                Position { step, ports }
            }
            // The machine or other ports must finish first.
            Order::Unlist(ports) if *ports != self.ports => self.clone(),
            _ => self.with_step(step),
        }
    }

    fn for_nodes(&self) -> JoinState {
        JoinState {
            stage: self.step.stage(),
            ports: self.ports.clone(),
        }
    }

    fn read(file: &Path) -> anyhow::Result<Position> {
        let text = match fs::read_to_string(file) {
            Err(e) if e.kind() == ErrorKind::NotFound => {
                return Ok(Position::of_machine(Step::Joined));
            }
            text => text?,
        };

        let mut words = text.split_whitespace();
        let step: Result<Step, serde::de::value::Error> =
            Step::deserialize(words.next().unwrap_or_default().into_deserializer());
        Ok(Position {
            step: step?,
            ports: words.map(str::parse).collect::<Result<_, _>>()?,
        })
    }

    fn save(&self, file: &Path) -> anyhow::Result<()> {
        if !self.step.stage().accepts_plain_text() {
            return lasting::remove(file);
        }

        let mut text = serde_json::to_string(&self.step)?.replace('"', "");
        text.extend(self.ports.iter().map(|port| format!(" {port}")));
        lasting::save(file, text.as_bytes(), Some(file))
    }
}

impl StageState {
    /// Fails if the file cannot be read: a guess could either cut the machine off or open it.
    pub fn load(state_dir: Option<&Path>) -> anyhow::Result<StageState> {
        let file = state_dir.map(|dir| dir.join(FILE));
        let position = match &file {
            Some(file) => Position::read(file).with_context(|| {
                format!(
                    "cannot read {}; run `ikada-dp leave`, and join again",
                    file.display()
                )
            })?,
            None => Position::of_machine(Step::Joined),
        };

        Ok(StageState {
            file,
            stage: CurrentStage::new(position.for_nodes().into()),
            progress: watch::Sender::new(Progress {
                step: position.step,
                ports: position.ports,
                open_connections: 0,
                warnings: Vec::new(),
            }),
        })
    }

    pub fn step(&self) -> Step {
        self.progress.borrow().step
    }

    /// It follows the step.
    pub fn stage(&self) -> CurrentStage {
        self.stage.clone()
    }

    /// An order fails unless it is saved. Only a leave, and the return of unlisted ports, must work
    /// on a full disk too.
    pub(super) fn obey(&self, order: &Order) -> anyhow::Result<Progress> {
        if let Order::Unlist(ports) = order {
            let limit = JoinState::MAX_PORTS;
            let is_valid = (1..=limit).contains(&ports.len());
            ensure!(is_valid, "an order can name 1 to {limit} ports");
        }

        let mut outcome = Ok(());
        self.progress.send_if_modified(|progress| {
            let present = Position::of(progress);
            let ordered = present.after(order);
            if ordered == present {
                return false;
            }
            let needs_no_file =
                *order == Order::Leave || (*order == Order::Join && !present.ports.is_empty());
            match self.save(&ordered) {
                Err(error) if !needs_no_file => outcome = Err(error),
                saved => {
                    progress.warnings.clear();
                    self.enter(progress, ordered, saved);
                }
            }
            outcome.is_ok()
        });
        outcome.map(|()| self.progress.borrow().clone())
    }

    /// Goes on from the step of `done`, unless an order has ended that first.
    pub(super) fn finish(&self, done: &Progress) {
        self.progress.send_modify(|progress| {
            if progress.is_at(done) {
                let next = Position::of(progress).next();
                let saved = self.save(&next);
                self.enter(progress, next, saved);
            }
        });
    }

    pub(super) fn warn(&self, warning: String) {
        tracing::warn!("{warning}");
        self.progress
            .send_modify(|progress| progress.warnings.push(warning));
    }

    fn save(&self, position: &Position) -> anyhow::Result<()> {
        self.file.iter().try_for_each(|file| position.save(file))
    }

    fn enter(&self, progress: &mut Progress, position: Position, saved: anyhow::Result<()>) {
        *self.stage.lock() = position.for_nodes();

        let Position { step, ports } = position;
        tracing::info!(?step, ?ports, "the machine is {step}");
        if let Err(error) = saved {
            tracing::warn!("a restart would repeat an earlier step: {error:#}");
        }
        progress.step = step;
        progress.ports = ports;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_join() -> (tempfile::TempDir, StageState) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), WAITING).unwrap();
        let state = StageState::load(Some(dir.path())).unwrap();
        (dir, state)
    }

    fn after_restart(dir: &tempfile::TempDir) -> Step {
        StageState::load(Some(dir.path())).unwrap().step()
    }

    fn finish(state: &StageState) {
        state.finish(&state.obey(&Order::Status).unwrap());
    }

    #[test]
    fn only_the_ordered_ports_leave_and_join_again_also_through_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let load = || StageState::load(Some(dir.path())).unwrap();
        let reported = || load().stage().lock().to_string();

        load().obey(&Order::Unlist([80, 81].into())).unwrap();
        assert_eq!(reported(), "listed.80.81");

        (0..2).for_each(|_| finish(&load()));
        assert_eq!(after_restart(&dir), Step::Changing);
        assert_eq!(reported(), "unlisted.80.81");

        load().obey(&Order::Join).unwrap();
        finish(&load());
        assert_eq!(reported(), "listed.80.81");

        finish(&load());
        assert_eq!(reported(), "joined");
    }

    #[test]
    fn a_leave_takes_the_whole_machine_through_its_steps_while_ports_change() {
        let state = StageState::load(None).unwrap();
        let of_ports = state.obey(&Order::Unlist([80].into())).unwrap();

        state.obey(&Order::Leave).unwrap();
        state.finish(&of_ports);

        assert_eq!(state.step(), Step::Opening);
        assert_eq!(*state.stage().lock(), JoinStage::Listed.into());
    }

    #[test]
    fn ports_turn_around_at_every_step_and_wait_for_any_others() {
        let state = StageState::load(None).unwrap();
        let unlist = Order::Unlist([80].into());
        let step_after = |order: &Order| state.obey(order).unwrap().step;
        state.obey(&unlist).unwrap();
        finish(&state);

        assert_eq!(step_after(&Order::Join), Step::Listing);
        assert_eq!(step_after(&Order::Unlist([81].into())), Step::Listing);
        assert_eq!(step_after(&unlist), Step::Unlisting);
        finish(&state);
        assert_eq!(step_after(&Order::Join), Step::Intercepting);
        assert_eq!(step_after(&unlist), Step::Changing);
    }

    #[test]
    fn without_a_writable_file_unlisted_ports_return() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), "changing 80").unwrap();
        let state = StageState::load(Some(dir.path())).unwrap();
        fs::remove_file(dir.path().join(FILE)).unwrap();
        fs::create_dir_all(dir.path().join(FILE).join("in-the-way")).unwrap();

        assert_eq!(state.obey(&Order::Join).unwrap().step, Step::Intercepting);
    }

    #[test]
    fn an_order_without_ports_does_not_open_the_machine() {
        let state = StageState::load(None).unwrap();

        assert!(state.obey(&Order::Unlist([].into())).is_err());
        assert_eq!(state.step(), Step::Joined);
    }

    #[test]
    fn a_restart_goes_on_from_the_saved_step() {
        let (dir, state) = first_join();
        assert_eq!(after_restart(&dir), Step::Waiting);
        assert_eq!(state.stage().lock().stage, JoinStage::Unlisted);

        state.obey(&Order::Join).unwrap();
        assert_eq!(after_restart(&dir), Step::Intercepting);

        finish(&state);
        assert_eq!(after_restart(&dir), Step::Listing);
        assert_eq!(state.stage().lock().stage, JoinStage::Listed);

        finish(&state);
        assert!(!dir.path().join(FILE).exists());
        assert_eq!(after_restart(&dir), Step::Joined);

        state.obey(&Order::Leave).unwrap();
        assert_eq!(after_restart(&dir), Step::Opening);
    }

    #[test]
    fn a_step_that_an_order_has_ended_does_not_advance_the_next() {
        let (_dir, state) = first_join();
        let intercepting = state.obey(&Order::Join).unwrap();
        state.obey(&Order::Leave).unwrap();

        state.finish(&intercepting);

        assert_eq!(state.step(), Step::Releasing);
    }

    #[test]
    fn without_a_writable_file_a_join_fails_and_a_leave_goes_on() {
        let (dir, state) = first_join();
        fs::remove_file(dir.path().join(FILE)).unwrap();
        fs::create_dir_all(dir.path().join(FILE).join("in-the-way")).unwrap();

        assert!(state.obey(&Order::Join).is_err());
        assert_eq!(state.step(), Step::Waiting);
        assert_eq!(state.obey(&Order::Leave).unwrap().step, Step::Releasing);
    }

    #[test]
    fn a_damaged_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), "").unwrap();

        assert!(StageState::load(Some(dir.path())).is_err());
    }
}
