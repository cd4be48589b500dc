//! A change of one file, which is worked out before any is made.

use super::UNIT_DIRECTORY;
use ikada_enroll::Machine;

pub struct FileChange {
    pub path: String,
    /// `None` removes the file.
    content: Option<String>,
    mode: u32,
}

impl FileChange {
    pub fn public(path: String, content: &str) -> FileChange {
        FileChange {
            path,
            content: Some(content.to_owned()),
            mode: 0o644,
        }
    }

    /// A file that only root can read.
    pub fn secret(path: String, content: &str) -> FileChange {
        FileChange {
            mode: 0o600,
            ..FileChange::public(path, content)
        }
    }

    pub fn removal(path: String) -> FileChange {
        FileChange {
            path,
            content: None,
            mode: 0,
        }
    }

    /// Whether the file differs. One that cannot be read does.
    pub fn is_needed(&self, machine: &Machine) -> bool {
        !machine.read(&self.path).is_ok_and(|it| it == self.content)
    }

    pub fn apply(&self, machine: &Machine) -> anyhow::Result<()> {
        if self.content.is_none() || machine.read(&self.path).is_err() {
            machine.remove(&self.path)?;
        }

        if let Some(content) = &self.content {
            machine.write(&self.path, content, self.mode)?;
        } else if let Some((drop_ins, _)) = self.path.rsplit_once('/')
            && (drop_ins.ends_with(".d") || drop_ins.ends_with(".wants"))
        {
            // It stays if the unit has other drop-ins or links.
            let _ = std::fs::remove_dir(machine.path(drop_ins));
        }
        Ok(())
    }
}

/// The units that have a drop-in of this name.
pub fn units_with_drop_in(machine: &Machine, file: &str) -> Vec<String> {
    let entries = std::fs::read_dir(machine.path(UNIT_DIRECTORY));
    (entries.into_iter().flatten().flatten())
        .filter(|entry| entry.path().join(file).exists())
        .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".d")?.to_owned()))
        .collect()
}

pub fn apply_all(machine: &Machine, changes: &[FileChange]) -> anyhow::Result<()> {
    changes.iter().try_for_each(|change| change.apply(machine))
}
