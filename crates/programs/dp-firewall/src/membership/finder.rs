//! Looks up the present members of all workloads, for the guard.

use super::{
    cgroups::{CgroupTree, OpenCgroup, StartedUnit, cgroup_of},
    engines::{ContainerEngine, ContainerNetwork, ContainerRecord, RECORD_DIRECTORY},
    links::BridgedLinks,
    trial,
};
use crate::{
    config::Workload,
    rules::{BridgedContainer, Cgroup, Members},
};
use ikada_dp_common::logging::ThrottledWarning;
use std::{
    collections::{BTreeMap, HashMap},
    fs, io,
    path::Path,
};

/// A template unit can have any number of instances, and each takes a descriptor of the guard.
const MAX_CGROUPS_PER_WORKLOAD: usize = 1024;

#[derive(Default)]
pub struct MemberFinder {
    /// The cgroups of the last result by id, which nftables can name only while they are open.
    open: HashMap<u64, OpenCgroup>,
    /// Those of the result before. They stay open during a search, so that two results have the
    /// same path only for the same cgroup.
    earlier: HashMap<u64, OpenCgroup>,
    kernel_matches_cgroups: bool,
    warning: ThrottledWarning,
}

pub fn sidecar_unit(workload: &str) -> String {
    format!("ikada-dp@{workload}.service")
}

/// Whether a process runs in the unit of a workload's sidecar.
pub fn runs_as_sidecar(pid: u32, workload: &str) -> bool {
    cgroup_of(pid).is_some_and(|it| it.ends_with(sidecar_unit(workload)))
}

/// `worker@.service` for `worker@a.service`.
fn template_of(unit: &str) -> Option<String> {
    let (prefix, rest) = unit.split_once('@')?;
    Some(format!("{prefix}@.{}", rest.rsplit_once('.')?.1))
}

/// Returns the workload that lists a unit, or else its template.
fn owner_of<'a>(unit: &str, listed: &HashMap<&str, &'a str>) -> Option<&'a str> {
    let of_template = || listed.get(template_of(unit)?.as_str());
    listed.get(unit).or_else(of_template).copied()
}

/// Reads what the followers have recorded of a workload's containers.
fn records_of(workload: &Workload, directory: &Path) -> Vec<ContainerRecord> {
    let mut records = Vec::new();
    for container in &workload.containers {
        for engine in ContainerEngine::ALL {
            let text = fs::read(engine.record_file(directory, container)).unwrap_or_default();
            records.extend(serde_json::from_slice::<ContainerRecord>(&text));
        }
    }
    records
}

impl MemberFinder {
    /// The cgroups of a result are valid until the next call. What cannot be looked up is left out,
    /// so that it cannot fail the other rules.
    pub fn find(
        &mut self,
        workloads: &[Workload],
        bridges: &[String],
    ) -> BTreeMap<String, Members> {
        let needs_cgroups = workloads.len() > 1
            || (workloads.iter()).any(|it| !it.units.is_empty() || !it.containers.is_empty());
        self.earlier = std::mem::take(&mut self.open);
        let mut members = BTreeMap::new();

        if needs_cgroups {
            match CgroupTree::find() {
                Some(tree) => {
                    self.add_units(&tree, workloads, &mut members);
                    let records = Path::new(RECORD_DIRECTORY);
                    self.add_containers(&tree, records, workloads, bridges, &mut members);
                }
                None => self.warning.log(format_args!(
                    "units and containers have no identity, because cgroups v2 are not mounted"
                )),
            }
        }
        self.earlier.clear();

        if let Err(e) = self.check_kernel() {
            self.warning.log(format_args!(
                "units have no identity, because the kernel rejects a rule for a cgroup: {e:#}"
            ));
            for found in members.values_mut() {
                found.cgroups.clear();
                found.sidecar = None;
            }
        }
        members
    }

    /// The machine may have booted another kernel since `join` has tried it.
    fn check_kernel(&mut self) -> anyhow::Result<()> {
        if !self.kernel_matches_cgroups
            && let Some(cgroup) = self.open.values().next()
        {
            trial::validate_rule(&cgroup.for_rules)?;
            self.kernel_matches_cgroups = true;
        }
        Ok(())
    }

    /// Returns `None` if the cgroup is gone.
    fn open_cgroup(&self, tree: &CgroupTree, cgroup: &Path) -> Option<OpenCgroup> {
        let opened = tree.open(cgroup);
        if let Err(e) = &opened
            && e.kind() != io::ErrorKind::NotFound
        {
            let cgroup = cgroup.display();
            self.warning
                .log(format_args!("the cgroup {cgroup} has no identity: {e}"));
        }
        opened.ok()
    }

    fn keep_open(&mut self, cgroup: OpenCgroup) -> Cgroup {
        let cgroup = self.earlier.remove(&cgroup.id).unwrap_or(cgroup);
        let kept = self.open.entry(cgroup.id).or_insert(cgroup);
        kept.for_rules.clone()
    }

    fn add_units(
        &mut self,
        tree: &CgroupTree,
        workloads: &[Workload],
        members: &mut BTreeMap<String, Members>,
    ) {
        let mut listed = HashMap::new();
        let mut sidecars = HashMap::new();
        for Workload { name, units, .. } in workloads {
            listed.extend(units.iter().map(|unit| (unit.as_str(), name.as_str())));
            // The only sidecar is known by its user, which every kernel can match.
            if workloads.len() > 1 {
                sidecars.insert(sidecar_unit(name), name);
            }
        }

        for StartedUnit { name, cgroup } in tree.units() {
            if let Some(workload) = sidecars.get(&name) {
                let sidecar = self.open_cgroup(tree, &cgroup).map(|it| self.keep_open(it));
                members.entry(workload.to_string()).or_default().sidecar = sidecar;
            } else if let Some(workload) = owner_of(&name, &listed) {
                let cgroups = &mut members.entry(workload.to_owned()).or_default().cgroups;
                if cgroups.len() < MAX_CGROUPS_PER_WORKLOAD {
                    cgroups.extend(self.open_cgroup(tree, &cgroup).map(|it| self.keep_open(it)));
                } else {
                    self.warning.log(format_args!(
                        "{name} has no identity, because {MAX_CGROUPS_PER_WORKLOAD} units of \
                         {workload} run already"
                    ));
                }
            }
        }
    }

    fn add_containers(
        &mut self,
        tree: &CgroupTree,
        record_directory: &Path,
        workloads: &[Workload],
        bridges: &[String],
        members: &mut BTreeMap<String, Members>,
    ) {
        let mut on_bridges = Vec::new();
        for workload in workloads {
            for record in records_of(workload, record_directory) {
                let cgroup = self.open_cgroup(tree, &record.cgroup);
                let Some(cgroup) = cgroup.filter(|it| it.id == record.cgroup_id) else {
                    continue;
                };

                if record.network == ContainerNetwork::Host {
                    let found = members.entry(workload.name.clone()).or_default();
                    found.cgroups.insert(self.keep_open(cgroup));
                } else {
                    on_bridges.push((&workload.name, record));
                }
            }
        }

        if let Err(e) = add_links(&on_bridges, bridges, members) {
            self.warning.log(format_args!(
                "containers on a bridge may have no identity: {e:#}"
            ));
        }
    }
}

fn add_links(
    containers: &[(&String, ContainerRecord)],
    bridges: &[String],
    members: &mut BTreeMap<String, Members>,
) -> anyhow::Result<()> {
    if containers.is_empty() {
        return Ok(());
    }

    let all = BridgedLinks::list(bridges)?;
    for (workload, record) in containers {
        let links = all.to_process(record.pid)?;
        // This comes last, because another process may have got the PID at any time before.
        if cgroup_of(record.pid).is_some_and(|it| it.starts_with(&record.cgroup)) {
            let found = members.entry(workload.to_string()).or_default();
            found.containers.push(BridgedContainer {
                links,
                addresses: record.addresses.clone(),
                published_ports: record.published_ports.clone(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use serde_json::{Value, json};
    use std::os::unix::fs::MetadataExt;

    /// The workloads `first` and `second`, with these values of one key.
    fn two_workloads(key: &str, first: &str, second: &str) -> Vec<Workload> {
        let workload = |name: &str, member: &str, port: u16| -> Value {
            let ports = json!({"inbound": port, "outbound": port + 1, "dns": port + 2});
            json!({"name": name, key: [member], "ports": ports})
        };
        let workloads = [workload("first", first, 10), workload("second", second, 20)];

        let config = Config::of(vec![json!({"scope": "mesh", "workloads": workloads})]);
        config.unwrap().workloads
    }

    #[test]
    fn a_template_has_the_instances_that_no_workload_lists() {
        let top = tempfile::tempdir().unwrap();
        let cgroups = [
            "system.slice/system-job.slice/job@a.service",
            "system.slice/system-job.slice/job@b.c.service",
            "system.slice/system-job.slice/job@own.service",
            "system.slice/job.service",
            "system.slice/ikada-dp@second.service",
        ];
        let tree = CgroupTree::of_directories(top.path(), &cgroups);
        let workloads = two_workloads("units", "job@.service", "job@own.service");
        let mut members = BTreeMap::new();

        MemberFinder::default().add_units(&tree, &workloads, &mut members);

        assert_eq!(members["first"].cgroups.len(), 2);
        assert_eq!(members["second"].cgroups.len(), 1);
        assert!(members["first"].sidecar.is_none());
        assert!(members["second"].sidecar.is_some());
    }

    #[test]
    fn a_record_does_not_apply_to_a_later_cgroup_of_the_same_path() {
        let top = tempfile::tempdir().unwrap();
        let tree = CgroupTree::of_directories(top.path(), &["current", "stale"]);
        for (name, error) in [("current", 0), ("stale", 1)] {
            let record = ContainerRecord {
                cgroup: name.into(),
                cgroup_id: top.path().join(name).metadata().unwrap().ino() + error,
                pid: 1,
                network: ContainerNetwork::Host,
                addresses: Vec::new(),
                published_ports: Vec::new(),
            };
            let file = ContainerEngine::Podman.record_file(top.path(), name);
            fs::write(file, serde_json::to_vec(&record).unwrap()).unwrap();
        }
        let workloads = two_workloads("containers", "current", "stale");
        let mut members = BTreeMap::new();

        MemberFinder::default().add_containers(&tree, top.path(), &workloads, &[], &mut members);

        assert_eq!(Vec::from_iter(members.keys()), ["first"]);
    }
}
