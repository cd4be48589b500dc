//! The folder of a conversion: its plan, the files of each step, and how far it has come.

use crate::base::{output, progress};
use anyhow::{Context, Result, ensure};
use ikada_convert::steps::{Change, Step, Writer};
use ikada_k8s_resources::{Zone, from_rest};
use ikada_model::{Json, Kind};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, BufWriter, ErrorKind, Write},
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

/// Renders the resources of a plan. A step mostly begins with what an earlier one has written, so
/// the last text of each resource is cached.
#[derive(Default)]
struct ResourceTexts<'p>(HashMap<(Kind, &'p str), (&'p Json, String)>);

impl<'p> ResourceTexts<'p> {
    fn render(&mut self, kind: Kind, name: &'p str, body: &'p Json) -> Result<String> {
        if let Some((last, text)) = self.0.get(&(kind, name))
            && *last == body
        {
            return Ok(text.clone());
        }

        let text = output::resource_yaml(&body.parsed())?;
        self.0.insert((kind, name), (body, text.clone()));
        Ok(text)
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
        let changes = plan.steps.iter().map(|step| step.changes.len());
        let writing = progress::Step::counted("Writing the changes", changes.sum());
        let mut texts = ResourceTexts::default();
        for (number, step) in (1..).zip(&plan.steps) {
            for change in &step.changes {
                self.write_file(Move::Undo(number), step.writer, change, &mut texts)?;
                self.write_file(Move::Step(number), step.writer, change, &mut texts)?;
                writing.advance(1);
            }
        }

        write_with(&self.0.join(PLAN), |file| {
            let mut file = BufWriter::new(file);
            serde_json::to_writer_pretty(&mut file, plan)?;
            file.flush()
        })?;
        self.record(Progress::Done(0))
    }

    fn write_file<'p>(
        &self,
        of: Move,
        writer: Writer,
        change: &'p Change,
        texts: &mut ResourceTexts<'p>,
    ) -> Result<()> {
        let (old, new) = match of {
            Move::Step(_) => (change.before.as_ref(), change.after.as_ref()),
            Move::Undo(_) => (change.after.as_ref(), change.before.as_ref()),
        };
        let Some((body, kind)) = new.or(old).zip(Kind::by_name(&change.id.kind)) else {
            return Ok(());
        };

        let text = if writer == Writer::Kubernetes {
            let namespace = Zone::default().system_namespace;
            output::yaml(&from_rest(kind, body.parsed(), &namespace))?
        } else {
            texts.render(kind, &change.id.name, body)?
        };

        let mut folder = self.files(of);
        if new.is_none() {
            folder.push("deleted");
        }
        let name = change.id.name.replace(['/', '\\'], "_");
        write(&folder.join(format!("{kind}-{name}.yaml")), &text)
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
    write_with(path, |mut file| file.write_all(text.as_bytes()))
}

/// Creates a file, and its folder if that is missing.
fn write_with(path: &Path, fill: impl FnOnce(File) -> io::Result<()>) -> Result<()> {
    let file = File::create(path).or_else(|error| match path.parent() {
        Some(folder) if error.kind() == ErrorKind::NotFound => {
            fs::create_dir_all(folder)?;
            File::create(path)
        }
        _ => Err(error),
    });
    file.and_then(fill)
        .with_context(|| format!("cannot write {}", path.display()))
}
