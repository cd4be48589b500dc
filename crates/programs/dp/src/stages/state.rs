//! The step that a sidecar is in, and the file that keeps it.

use super::{Order, Step};
use crate::{control_plane::CurrentStage, host::lasting};
use anyhow::Context;
use serde::{Deserialize, Serialize, de::IntoDeserializer};
use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};
use tokio::sync::watch;

/// This file in the state directory has the name of the step, unless the machine has joined.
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
    /// The redirected connections that a stop would close. They are counted from the drain on.
    pub open_connections: usize,
    /// What could not be done since the last order that changed the step.
    pub warnings: Vec<String>,
}

pub struct StageState {
    /// Without a state directory, each start counts as joined.
    file: Option<PathBuf>,
    pub(super) progress: watch::Sender<Progress>,
    stage: CurrentStage,
}

fn read(file: &Path) -> anyhow::Result<Step> {
    let text = match fs::read_to_string(file) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Step::Joined),
        text => text?,
    };
    let step: Result<Step, serde::de::value::Error> =
        Step::deserialize(text.trim().into_deserializer());
    Ok(step?)
}

fn save(file: &Path, step: Step) -> anyhow::Result<()> {
    if step.stage().accepts_plain_text() {
        let name = serde_json::to_string(&step)?;
        return lasting::save(file, name.trim_matches('"').as_bytes(), Some(file));
    }
    lasting::remove(file)
}

impl StageState {
    /// Fails if the file cannot be read: a guess could either cut the machine off or open it.
    pub fn load(state_dir: Option<&Path>) -> anyhow::Result<StageState> {
        let file = state_dir.map(|dir| dir.join(FILE));
        let step = match &file {
            Some(file) => read(file).with_context(|| {
                format!(
                    "cannot read {}; run `ikada-dp leave`, and join again",
                    file.display()
                )
            })?,
            None => Step::Joined,
        };

        Ok(StageState {
            file,
            progress: watch::Sender::new(Progress {
                step,
                open_connections: 0,
                warnings: Vec::new(),
            }),
            stage: CurrentStage::new(step.stage().into()),
        })
    }

    pub fn step(&self) -> Step {
        self.progress.borrow().step
    }

    /// It follows the step.
    pub fn stage(&self) -> CurrentStage {
        self.stage.clone()
    }

    /// A join fails unless it is saved. A leave must work on a full disk too.
    pub(super) fn obey(&self, order: Order) -> anyhow::Result<Progress> {
        let mut outcome = Ok(());
        self.progress.send_if_modified(|progress| {
            let step = progress.step.after(order);
            if step == progress.step {
                return false;
            }
            match self.save(step) {
                Err(error) if order == Order::Join => outcome = Err(error),
                saved => {
                    progress.warnings.clear();
                    self.enter(progress, step, saved);
                }
            }
            outcome.is_ok()
        });
        outcome.map(|()| self.progress.borrow().clone())
    }

    /// Goes on from a step that is done, unless an order has ended it first.
    pub(super) fn finish(&self, done: Step) {
        self.progress.send_modify(|progress| {
            if progress.step == done {
                self.enter(progress, done.next(), self.save(done.next()));
            }
        });
    }

    pub(super) fn warn(&self, warning: String) {
        tracing::warn!("{warning}");
        self.progress
            .send_modify(|progress| progress.warnings.push(warning));
    }

    fn save(&self, step: Step) -> anyhow::Result<()> {
        self.file.iter().try_for_each(|file| save(file, step))
    }

    fn enter(&self, progress: &mut Progress, step: Step, saved: anyhow::Result<()>) {
        tracing::info!(?step, "the machine is {step}");
        if let Err(error) = saved {
            tracing::warn!("a restart would repeat an earlier step: {error:#}");
        }
        progress.step = step;
        *self.stage.lock() = step.stage();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::dataplane::JoinStage;

    fn first_join() -> (tempfile::TempDir, StageState) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), WAITING).unwrap();
        let state = StageState::load(Some(dir.path())).unwrap();
        (dir, state)
    }

    fn after_restart(dir: &tempfile::TempDir) -> Step {
        StageState::load(Some(dir.path())).unwrap().step()
    }

    #[test]
    fn a_restart_goes_on_from_the_saved_step() {
        let (dir, state) = first_join();
        assert_eq!(after_restart(&dir), Step::Waiting);
        assert_eq!(*state.stage().lock(), JoinStage::Unlisted);

        state.obey(Order::Join).unwrap();
        assert_eq!(after_restart(&dir), Step::Intercepting);

        state.finish(Step::Intercepting);
        assert_eq!(after_restart(&dir), Step::Listing);
        assert_eq!(*state.stage().lock(), JoinStage::Listed);

        state.finish(Step::Listing);
        assert!(!dir.path().join(FILE).exists());
        assert_eq!(after_restart(&dir), Step::Joined);

        state.obey(Order::Leave).unwrap();
        assert_eq!(after_restart(&dir), Step::Opening);
    }

    #[test]
    fn a_step_that_an_order_has_ended_does_not_advance_the_next() {
        let (_dir, state) = first_join();
        state.obey(Order::Join).unwrap();
        state.obey(Order::Leave).unwrap();

        state.finish(Step::Intercepting);

        assert_eq!(state.step(), Step::Releasing);
    }

    #[test]
    fn without_a_writable_file_a_join_fails_and_a_leave_goes_on() {
        let (dir, state) = first_join();
        fs::remove_file(dir.path().join(FILE)).unwrap();
        fs::create_dir_all(dir.path().join(FILE).join("in-the-way")).unwrap();

        assert!(state.obey(Order::Join).is_err());
        assert_eq!(state.step(), Step::Waiting);
        assert_eq!(state.obey(Order::Leave).unwrap().step, Step::Releasing);
    }

    #[test]
    fn a_damaged_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), "").unwrap();

        assert!(StageState::load(Some(dir.path())).is_err());
    }
}
