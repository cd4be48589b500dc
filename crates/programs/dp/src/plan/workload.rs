//! Finds a sidecar's own entry among the workloads of its machine.

use anyhow::Context;
use ikada_dp_firewall::config::{Config, Workload};
use nix::unistd::{Uid, User};

/// Returns the workload of this name, and makes the configuration that of its sidecar alone.
pub fn select(config: &mut Config, name: Option<&str>) -> anyhow::Result<Workload> {
    let name = name.unwrap_or_default();
    let workload = config.workload(name).cloned().with_context(|| {
        let names = Vec::from_iter(config.workloads.iter().map(|it| it.name.as_str()));
        format!(
            "the transparent proxy configuration has no workload {name:?}, but only {names:?}: \
             set --workload"
        )
    })?;

    let redirect = &mut config.redirect;
    redirect.inbound.port = workload.ports.inbound;
    redirect.outbound.port = workload.ports.outbound;
    redirect.dns.port = workload.ports.dns;
    if !workload.whole_machine {
        redirect.vnet.networks.0.clear();
    }
    Ok(workload)
}

/// Names each unit, user and container, as in `unit web.service`. It may ask a directory service.
pub fn describe_members(workload: &Workload) -> Vec<String> {
    let mut members = Vec::from_iter(workload.units.iter().map(|it| format!("unit {it}")));
    for uid in &workload.users {
        let user = User::from_uid(Uid::from_raw(*uid)).ok().flatten();
        let name = user.map_or_else(|| uid.to_string(), |user| user.name);
        members.push(format!("user {name}"));
    }
    let containers = workload.containers.iter();
    members.extend(containers.map(|it| format!("container {it}")));
    members
}

/// The line by which `inspect` and the GUI show a workload's processes.
pub fn describe_processes(workload: &Workload) -> String {
    if workload.whole_machine {
        return "whole machine".to_owned();
    }
    describe_members(workload).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn shared_machine() -> Config {
        let ports = |first: u16| json!({"inbound": first, "outbound": first + 1, "dns": first + 2});
        let layer = json!({
            "scope": "mesh",
            "redirect": {"vnet": {"networks": ["docker0:172.17.0.0/16"]}},
            "workloads": [
                {"name": "host", "wholeMachine": true, "ports": ports(100)},
                {"name": "shop", "units": ["shop.service"], "users": [0], "ports": ports(200)},
            ],
        });
        Config::of(vec![layer]).unwrap()
    }

    #[test]
    fn the_control_plane_learns_only_the_ports_and_guests_of_this_sidecar() {
        let mut config = shared_machine();

        let workload = select(&mut config, Some("shop")).unwrap();

        let reported = &config.for_control_plane(true)["redirect"];
        assert_eq!(reported["inbound"]["port"], 200);
        assert_eq!(reported["outbound"]["port"], 201);
        assert_eq!(reported["dns"]["port"], 202);
        assert_eq!(reported["vnet"]["networks"], json!([]));
        assert_eq!(
            describe_processes(&workload),
            "unit shop.service, user root"
        );
    }

    #[test]
    fn a_sidecar_that_is_not_listed_takes_no_other_entry() {
        for name in [None, Some("db")] {
            let error = select(&mut shared_machine(), name).unwrap_err().to_string();

            assert!(error.contains(r#"only ["host", "shop"]"#), "{error}");
        }
    }

    #[test]
    fn a_file_without_a_list_stays_as_it_is() {
        let before = Config::of(vec![json!({"redirect": {"dns": {"port": 7}}})]).unwrap();
        let mut config = before.clone();

        let workload = select(&mut config, None).unwrap();

        assert_eq!(config, before);
        assert_eq!(describe_processes(&workload), "whole machine");
    }
}
