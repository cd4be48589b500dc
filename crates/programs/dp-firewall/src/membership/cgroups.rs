//! Reads the tree of cgroups v2. That needs no answer from systemd, so it also works early in a
//! boot, and while systemd waits for us.

use crate::rules::Cgroup;
use std::{
    fs::{self, File},
    io,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

/// The second is that of systemd's hybrid mode.
const MOUNT_POINTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// The mounted tree. The path of a cgroup is relative to its top.
pub struct CgroupTree {
    mount_point: PathBuf,
    /// The cgroup of systemd's root slice. A container may see its host's cgroups above it.
    root_slice: PathBuf,
}

/// A unit that has a cgroup.
#[derive(Debug, PartialEq)]
pub struct StartedUnit {
    pub name: String,
    pub cgroup: PathBuf,
}

/// A cgroup that nftables can name for as long as this value lasts, also if it is removed.
///
/// nftables 1.0 takes no id. It takes a path below /sys/fs/cgroup, and fails the whole script if
/// that does not exist. The link in /proc to an open directory always exists.
pub struct OpenCgroup {
    _directory: File,
    pub id: u64,
    pub for_rules: Cgroup,
}

impl CgroupTree {
    /// Returns `None` if the machine has only cgroups v1.
    pub fn find() -> Option<CgroupTree> {
        let mut mount_points = MOUNT_POINTS.into_iter().map(PathBuf::from);
        let mount_point = mount_points.find(|it| it.join("cgroup.controllers").exists())?;

        let of_systemd = cgroup_of(1).filter(|it| it.ends_with("init.scope"));
        let root_slice = of_systemd.and_then(|it| Some(it.parent()?.to_owned()));
        Some(CgroupTree {
            mount_point,
            root_slice: root_slice.unwrap_or_default(),
        })
    }

    /// Lists the units of the system's manager.
    ///
    /// Only slices are entered. The owner of a unit with `Delegate=yes` can create cgroups of any
    /// name below it, and must not pass for another unit.
    pub fn units(&self) -> Vec<StartedUnit> {
        let mut units = Vec::new();
        let mut slices = vec![self.root_slice.clone()];

        while let Some(slice) = slices.pop() {
            for directory in subdirectories(&self.mount_point.join(&slice)) {
                let cgroup = slice.join(&directory);
                if directory.ends_with(".slice") {
                    slices.push(cgroup);
                } else {
                    // systemd escapes a name such as cpu.service, which could be a controller's
                    // file.
                    let name = directory.strip_prefix('_').unwrap_or(&directory).to_owned();
                    units.push(StartedUnit { name, cgroup });
                }
            }
        }
        units
    }

    pub fn open(&self, cgroup: &Path) -> io::Result<OpenCgroup> {
        let directory = File::open(self.mount_point.join(cgroup))?;
        let process = fs::read_link("/proc/self")?;
        let link = format!("proc/{}/fd/{}", process.display(), directory.as_raw_fd());

        Ok(OpenCgroup {
            id: directory.metadata()?.ino(),
            for_rules: Cgroup {
                path: format!("../../../{link}"),
                level: cgroup.components().map(|_| 1).sum(),
            },
            _directory: directory,
        })
    }
}

/// A slice that was removed meanwhile has none.
fn subdirectories(directory: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir()))
        .filter_map(|entry| entry.file_name().into_string().ok())
}

/// Returns `None` if the process has exited, or is outside the tree that this one sees.
pub fn cgroup_of(pid: u32) -> Option<PathBuf> {
    unified_cgroup(&fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?)
}

fn unified_cgroup(listing: &str) -> Option<PathBuf> {
    let path = listing.lines().find_map(|it| it.strip_prefix("0::/"))?;
    let is_outside = path.split('/').any(|part| part == "..") || path.starts_with('/');
    (!is_outside).then(|| path.into())
}

#[cfg(test)]
impl CgroupTree {
    /// Creates plain directories in place of these cgroups.
    pub fn of_directories(top: &Path, cgroups: &[&str]) -> CgroupTree {
        for cgroup in cgroups {
            fs::create_dir_all(top.join(cgroup)).unwrap();
        }
        CgroupTree {
            mount_point: top.to_owned(),
            root_slice: PathBuf::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delegated_cgroup_cannot_pass_for_a_unit() {
        let top = tempfile::tempdir().unwrap();
        let cgroups = [
            "system.slice/_cpu.service",
            "user.slice/user-5.slice/user@5.service/app.slice/web.service",
        ];
        let tree = CgroupTree::of_directories(top.path(), &cgroups);

        let mut names = Vec::from_iter(tree.units().into_iter().map(|it| it.name));
        names.sort();

        assert_eq!(names, ["cpu.service", "user@5.service"]);
    }

    #[test]
    fn a_removed_cgroup_keeps_its_id_under_the_path_for_nftables() {
        let top = tempfile::tempdir().unwrap();
        let path = "system.slice/web.service";
        let tree = CgroupTree::of_directories(top.path(), &[path]);
        let cgroup = tree.open(Path::new(path)).unwrap();

        fs::remove_dir(top.path().join(path)).unwrap();

        let link = cgroup.for_rules.path.strip_prefix("../../..").unwrap();
        assert_eq!(fs::metadata(link).unwrap().ino(), cgroup.id);
        assert_eq!(cgroup.for_rules.level, 2);
    }

    #[test]
    fn only_a_cgroup_inside_the_unified_tree_is_read() {
        let hybrid = "1:name=systemd:/other\n0::/system.slice/web.service\n";

        assert_eq!(
            unified_cgroup(hybrid),
            Some("system.slice/web.service".into())
        );
        assert_eq!(unified_cgroup("1:name=systemd:/other\n"), None);
        assert_eq!(unified_cgroup("0::/../init.scope\n"), None);
    }
}
