//! Keeps a directory usable for a service's user when root writes into it.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, lchown},
    path::Path,
};

const ROOT: u32 = 0;

/// A user other than root, and a group.
#[derive(Clone, Copy, Debug)]
pub struct Owner {
    /// The id of the user.
    pub user: u32,
    /// The id of the group.
    pub group: u32,
}

impl Owner {
    /// It is `None` if the directory is root's, or does not exist.
    pub fn of(directory: &Path) -> Option<Owner> {
        let found = fs::metadata(directory).ok()?;
        (found.uid() != ROOT).then(|| Owner {
            user: found.uid(),
            group: found.gid(),
        })
    }

    /// Gives root's files in the directory to this owner. Only the directory itself may be a link,
    /// as it is with systemd's DynamicUser.
    ///
    /// # Errors
    /// A file cannot be read or changed.
    pub fn take_files(self, directory: &Path) -> io::Result<()> {
        self.take(&fs::canonicalize(directory)?)
    }

    /// It follows no links, and skips files that also have a name elsewhere.
    fn take(self, path: &Path) -> io::Result<()> {
        let found = fs::symlink_metadata(path)?;
        if found.is_dir() && !path.ends_with("lost+found") {
            fs::read_dir(path)?.try_for_each(|entry| self.take(&entry?.path()))?;
        } else if !found.is_file() || found.nlink() > 1 {
            return Ok(());
        }

        if found.uid() == ROOT {
            lchown(path, Some(self.user), Some(self.group))
        } else {
            Ok(())
        }
    }
}
