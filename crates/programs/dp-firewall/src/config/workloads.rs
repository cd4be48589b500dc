//! The key `workloads`: which processes of a machine call through which sidecar.

use crate::values;
use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};
use std::{collections::HashMap, fmt};

pub const MAX_WORKLOADS: usize = 100;
/// The limit of one workload's units, users and containers together.
pub const MAX_MEMBERS: usize = 100;
/// The name of the only workload of a file without `workloads`. No listed workload can have it.
pub const UNLISTED_WORKLOAD: &str = "_machine";
const MAX_NAME_BYTES: usize = 255;

/// A sidecar, and the processes that call the mesh through it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Workload {
    /// The sidecar's instance, as in `ikada-dp@NAME`.
    #[serde(deserialize_with = "values::text")]
    pub name: String,
    /// Full names, such as `web.service`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub units: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<u32>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<String>,
    /// It has every process that no other workload has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub whole_machine: bool,
    pub ports: SidecarPorts,
}

/// The ports on which a sidecar accepts redirected traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SidecarPorts {
    #[serde(deserialize_with = "values::port")]
    pub inbound: u16,
    #[serde(deserialize_with = "values::port")]
    pub outbound: u16,
    #[serde(deserialize_with = "values::port")]
    pub dns: u16,
}

impl SidecarPorts {
    pub fn all(self) -> [u16; 3] {
        [self.inbound, self.outbound, self.dns]
    }
}

/// Something that only one workload can have.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum ExclusiveClaim<'a> {
    Unit(&'a str),
    User(u32),
    Container(&'a str),
    WholeMachine,
    SidecarPort(u16),
}

impl fmt::Display for ExclusiveClaim<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExclusiveClaim::Unit(unit) => write!(f, "the unit {unit}"),
            ExclusiveClaim::User(user) => write!(f, "the user {user}"),
            ExclusiveClaim::Container(container) => write!(f, "the container {container}"),
            ExclusiveClaim::WholeMachine => write!(f, "the whole machine"),
            ExclusiveClaim::SidecarPort(port) => write!(f, "the sidecar port {port}"),
        }
    }
}

impl Workload {
    /// Creates the workload of a file without `workloads`.
    pub(super) fn unlisted(ports: SidecarPorts) -> Workload {
        Workload {
            name: UNLISTED_WORKLOAD.to_owned(),
            units: Vec::new(),
            users: Vec::new(),
            containers: Vec::new(),
            whole_machine: true,
            ports,
        }
    }

    fn claims(&self) -> Vec<ExclusiveClaim<'_>> {
        let mut claims = Vec::from(self.ports.all().map(ExclusiveClaim::SidecarPort));
        claims.extend(self.units.iter().map(|it| ExclusiveClaim::Unit(it)));
        claims.extend(self.users.iter().map(|it| ExclusiveClaim::User(*it)));
        let containers = self.containers.iter();
        claims.extend(containers.map(|it| ExclusiveClaim::Container(it)));
        claims.extend(self.whole_machine.then_some(ExclusiveClaim::WholeMachine));
        claims
    }

    fn validate(&self) -> anyhow::Result<()> {
        let name = &self.name;
        ensure!(
            is_plain_name(name),
            "{name:?} is not a workload's name, which has letters, digits, and then also - _ ."
        );

        let members = self.units.len() + self.users.len() + self.containers.len();
        ensure!(
            members <= MAX_MEMBERS,
            "{name} has {members} units, users and containers, but the limit is {MAX_MEMBERS}"
        );
        ensure!(
            members > 0 || self.whole_machine,
            "{name} has no processes: give it units, users or containers, or set wholeMachine"
        );
        ensure!(
            members == 0 || !self.whole_machine,
            "{name} has wholeMachine, so it cannot also have units, users or containers"
        );

        if let Some(unit) = self.units.iter().find(|it| !is_unit_name(it)) {
            bail!(
                "{unit:?} of {name} is not the full name of a service or a scope, such as web.service"
            );
        }
        if let Some(container) = self.containers.iter().find(|it| !is_plain_name(it)) {
            bail!("{container:?} of {name} is not the name of a container");
        }
        ensure!(
            !self.users.contains(&u32::MAX),
            "{} of {name} is not a UID",
            u32::MAX
        );
        Ok(())
    }
}

fn has_only(name: &str, punctuation: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    name.len() <= MAX_NAME_BYTES && name.chars().all(is_allowed)
}

/// Such a name is safe in a path and as an argument of a command.
fn is_plain_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric()) && has_only(name, "-_.")
}

fn is_unit_name(name: &str) -> bool {
    let parts = name.rsplit_once('.');
    parts.is_some_and(|(stem, kind)| !stem.is_empty() && ["service", "scope"].contains(&kind))
        && !name.starts_with('-')
        && has_only(name, "-_.:@\\")
}

pub(super) fn validate(workloads: &[Workload]) -> anyhow::Result<()> {
    ensure!(
        workloads.len() <= MAX_WORKLOADS,
        "a machine can have {MAX_WORKLOADS} workloads, but this one would have {}",
        workloads.len()
    );

    let mut owners = HashMap::new();
    for (position, workload) in workloads.iter().enumerate() {
        workload.validate()?;
        let name = &workload.name;
        ensure!(
            workloads[..position].iter().all(|it| it.name != *name),
            "two workloads have the name {name}"
        );

        for claim in workload.claims() {
            match owners.insert(claim, name) {
                Some(owner) if owner == name => bail!("{name} lists {claim} twice"),
                Some(owner) => bail!("{claim} belongs to {owner}, so {name} cannot have it"),
                None => {}
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    /// Gives each workload the name and the ports that it lacks.
    fn read(mut workloads: Vec<Value>) -> anyhow::Result<Config> {
        for (number, workload) in workloads.iter_mut().enumerate() {
            let port = 15100 + 3 * number;
            let fields = workload.as_object_mut().unwrap();
            fields.entry("name").or_insert(json!(format!("w{number}")));
            fields
                .entry("ports")
                .or_insert(json!({"inbound": port, "outbound": port + 1, "dns": port + 2}));
        }
        Config::of(vec![json!({"scope": "mesh", "workloads": workloads})])
    }

    #[test]
    fn a_file_without_the_key_has_the_whole_machine_for_any_sidecar() {
        let config = Config::of(vec![json!({"redirect": {"inbound": {"port": 7}}})]).unwrap();

        let workload = config.workload("shop").unwrap();

        assert!(workload.whole_machine);
        assert_eq!(workload.ports.all(), [7, 15001, 15053]);
    }

    #[test]
    fn a_sidecar_finds_only_the_listed_workload_of_its_name() {
        let units = json!({"units": ["web@a\\x2db.service"], "users": [0]});
        let config = read(vec![json!({"wholeMachine": true}), units]).unwrap();

        assert_eq!(config.workload("w1").unwrap().ports.inbound, 15103);
        assert_eq!(config.workload("shop"), None);
    }

    #[test]
    fn a_list_whose_entries_were_deleted_gives_no_sidecar_the_whole_machine() {
        let layer = crate::config::layer("scope: mesh\nworkloads:\n# - name: shop\n").unwrap();

        assert_eq!(Config::of(vec![layer]).unwrap().workload("shop"), None);
    }

    #[test]
    fn the_scope_all_has_no_list() {
        let error = Config::of(vec![json!({"workloads": []})]).unwrap_err();

        assert!(error.to_string().contains("needs `scope: mesh`"));
    }

    #[test]
    fn mistakes_are_named() {
        let twice = |workload: Value| vec![workload.clone(), workload];
        let ports = json!({"inbound": 1, "outbound": 2, "dns": 15100});
        let many = (0..=MAX_WORKLOADS).map(|user| json!({"users": [user]}));

        for (workloads, expected) in [
            (vec![json!({})], "w0 has no processes"),
            (vec![json!({"unit": "a"})], "unknown field `unit`"),
            (vec![json!({"units": ["web"]})], "such as web.service"),
            (vec![json!({"units": ["a.timer"]})], "a service or a scope"),
            (vec![json!({"users": ["bob"]})], "workloads[0].users[0]"),
            (vec![json!({"users": [5, 5]})], "lists the user 5 twice"),
            (vec![json!({"containers": ["-a"]})], "name of a container"),
            (
                vec![json!({"users": [5], "wholeMachine": true})],
                "cannot also have",
            ),
            (
                vec![json!({"users": Vec::from_iter(0..=MAX_MEMBERS)})],
                "the limit is 100",
            ),
            (
                twice(json!({"units": ["a.service"]})),
                "the unit a.service belongs to w0, so w1 cannot",
            ),
            (
                twice(json!({"wholeMachine": true})),
                "the whole machine belongs to w0",
            ),
            (twice(json!({"name": "a", "users": [5]})), "the name a"),
            (
                vec![json!({"users": [5]}), json!({"users": [6], "ports": ports})],
                "the sidecar port 15100 belongs to w0",
            ),
            (many.collect(), "can have 100 workloads"),
        ] {
            let error = read(workloads).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            cases: 1000,
            failure_persistence: None,
            ..Default::default()
        })]
        #[test]
        fn no_name_breaks_out_of_a_path_or_a_script(name in "[ab./\"\n _-]{0,4}") {
            for workload in [
                json!({"name": name, "users": [5]}),
                json!({"units": [name]}),
                json!({"containers": [name]}),
            ] {
                if read(vec![workload]).is_ok() {
                    prop_assert!(!name.contains(['/', '"', '\n', ' ']));
                    prop_assert!(!["", ".", ".."].contains(&name.as_str()));
                    prop_assert!(!name.starts_with('-'));
                }
            }
        }
    }
}
