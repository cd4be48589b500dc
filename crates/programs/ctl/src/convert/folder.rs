//! The folder of a conversion: its plan, the files of each step, and how far it has come.

use crate::base::output;
use anyhow::{Context, Result, ensure};
use ikada_convert::steps::{Step, Writer};
use ikada_k8s_resources::{Zone, from_rest};
use ikada_model::Kind;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    fs,
    path::{Path, PathBuf},
};

const PLAN: &str = "plan.json";
const PROGRESS: &str = "progress.json";

#[derive(Serialize, Deserialize)]
pub struct SavedPlan {
    pub mesh: String,
    pub steps: Vec<Step>,
}

/// A step, or its undo.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Move {
    Step(usize),
    Undo(usize),
}

impl Move {
    pub fn number(self) -> usize {
        match self {
            Move::Step(number) | Move::Undo(number) => number,
        }
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Progress {
    /// All steps up to this one are in effect.
    Done(usize),
    /// This step, or its undo, may have reached only some proxies.
    Begun(usize),
}

impl Progress {
    /// Checks that a move comes next, or repeats the last one.
    pub fn check(self, next: Move) -> Result<()> {
        let number = next.number();
        match self {
            Progress::Done(done) => ensure!(
                number == done || number - 1 == done,
                "nothing was written, because the steps must keep their order, and {done} of them \
                 are done"
            ),
            Progress::Begun(begun) => ensure!(
                number == begun,
                "nothing was written, because step {begun} has not ended. Run --step {begun} or \
                 --undo {begun}"
            ),
        }
        Ok(())
    }
}

pub struct Folder<'a>(pub &'a Path);

impl Folder<'_> {
    /// The folder with the resources that a move writes.
    pub fn files(&self, of: Move) -> PathBuf {
        self.0.join(match of {
            Move::Step(number) => format!("step-{number}"),
            Move::Undo(number) => format!("undo-{number}"),
        })
    }

    pub fn ensure_empty(&self) -> Result<()> {
        ensure!(
            !fs::read_dir(self.0).is_ok_and(|mut entries| entries.next().is_some()),
            "{} is not empty. Name a new folder, or add --step to go on with the plan in it",
            self.0.display()
        );
        Ok(())
    }

    pub fn create(&self, plan: &SavedPlan) -> Result<()> {
        for (number, step) in (1..).zip(&plan.steps) {
            self.write_files(Move::Step(number), step)?;
            self.write_files(Move::Undo(number), &step.reversed())?;
        }
        write(&self.0.join(PLAN), &serde_json::to_string_pretty(plan)?)?;
        self.record(Progress::Done(0))
    }

    fn write_files(&self, of: Move, step: &Step) -> Result<()> {
        for change in &step.changes {
            let mut folder = self.files(of);
            if change.after.is_none() {
                folder.push("deleted");
            }
            let body = change.after.as_ref().or(change.before.as_ref());
            let Some((body, kind)) = body.zip(Kind::by_name(&change.id.kind)) else {
                continue;
            };
            let text = if step.writer == Writer::Kubernetes {
                output::yaml(&from_rest(
                    kind,
                    body.clone(),
                    &Zone::default().system_namespace,
                ))?
            } else {
                output::resource_yaml(body)?
            };
            let name = change.id.name.replace(['/', '\\'], "_");
            write(&folder.join(format!("{kind}-{name}.yaml")), &text)?;
        }
        Ok(())
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<T> {
        let path = self.0.join(name);
        let failed = || format!("cannot read {}", path.display());
        serde_json::from_slice(&fs::read(&path).with_context(failed)?).with_context(failed)
    }

    pub fn plan(&self) -> Result<SavedPlan> {
        self.read(PLAN)
    }

    pub fn progress(&self) -> Result<Progress> {
        self.read(PROGRESS)
    }

    pub fn record(&self, progress: Progress) -> Result<()> {
        write(&self.0.join(PROGRESS), &serde_json::to_string(&progress)?)
    }
}

fn write(path: &Path, text: &str) -> Result<()> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created
        .and_then(|()| fs::write(path, text))
        .with_context(|| format!("cannot write {}", path.display()))
}
