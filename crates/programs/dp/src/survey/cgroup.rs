//! Reads the unit and the container of a process from the path of its cgroup.

#[derive(Debug, Default, PartialEq)]
pub struct CgroupPlace {
    pub unit: Option<String>,
    pub container_id: Option<String>,
}

/// The path in systemd's hierarchy, from the text of `/proc/PID/cgroup`.
pub fn systemd_path(text: &str) -> &str {
    let path_of = |controller: &str| {
        text.lines().find_map(|line| {
            let (_, rest) = line.split_once(':')?;
            rest.strip_prefix(controller)?.strip_prefix(':')
        })
    };
    let unified = path_of("").filter(|path| *path != "/");
    unified.or(path_of("name=systemd")).unwrap_or("/")
}

/// The first name that is no slice decides. A unit may name the cgroups below it as it likes, so a
/// rootless container counts as its user's.
pub fn place(path: &str) -> CgroupPlace {
    let names: Vec<&str> = path
        .split('/')
        .skip_while(|name| name.is_empty() || name.ends_with(".slice"))
        .collect();
    let Some(first) = names.first() else {
        return CgroupPlace::default();
    };

    // systemd puts an underscore before a name that the kernel might need.
    let is_unit = first.ends_with(".service") || first.ends_with(".scope");
    let unit = is_unit.then(|| first.strip_prefix('_').unwrap_or(first).to_owned());

    let container_id = if first.starts_with("user@") {
        None
    } else if first.ends_with(".service") {
        // Podman's Quadlet runs a container inside its unit.
        let payload = names.get(1).filter(|it| it.starts_with("libpod-payload-"));
        payload.and_then(|name| id_in(name))
    } else {
        names.iter().find_map(|name| id_in(name))
    };

    CgroupPlace {
        unit,
        container_id: container_id.map(str::to_owned),
    }
}

/// The id in a name such as `docker-ID.scope`. A container's monitor is not part of it.
fn id_in(name: &str) -> Option<&str> {
    let name = name.strip_suffix(".scope").unwrap_or(name);
    let (prefix, id) = name.rsplit_once('-').unwrap_or(("", name));

    let is_id = id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_id && !prefix.ends_with("conmon")).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_unit_is_the_first_name_that_is_no_slice() {
        for (path, unit) in [
            ("/system.slice/web.service", Some("web.service")),
            ("/system.slice/web.service/a.service", Some("web.service")),
            ("/a.slice/a-db.slice/db@1.service", Some("db@1.service")),
            ("/system.slice/_cpu.service", Some("cpu.service")),
            ("/user.slice/session-3.scope", Some("session-3.scope")),
            ("/../web.service", None),
            ("/", None),
        ] {
            assert_eq!(place(path).unit.as_deref(), unit, "{path}");
        }
    }

    #[test]
    fn containers_are_found_with_either_cgroup_driver() {
        let id = "0a".repeat(32);
        for path in [
            "/system.slice/docker-ID.scope",
            "/docker/ID",
            "/machine.slice/libpod-ID.scope/container",
            "/libpod_parent/libpod-ID",
            "/system.slice/db.service/libpod-payload-ID",
            "/kubepods.slice/cri-containerd-ID.scope",
        ] {
            let found = place(&path.replace("ID", &id));

            assert_eq!(found.container_id.as_ref(), Some(&id), "{path}");
        }
    }

    #[test]
    fn a_monitor_and_a_cgroup_that_a_user_has_named_are_no_containers() {
        for path in [
            "/machine.slice/libpod-conmon-ID.scope",
            "/user.slice/user@1000.service/libpod-payload-ID",
            "/system.slice/web.service/docker-ID.scope",
        ] {
            let found = place(&path.replace("ID", &"0a".repeat(32)));

            assert_eq!(found.container_id, None, "{path}");
        }
    }

    #[test]
    fn either_version_of_cgroups_gives_the_path() {
        assert_eq!(systemd_path("0::/a:b.service\n"), "/a:b.service");
        assert_eq!(systemd_path("2:cpu:/x\n1:name=systemd:/a\n0::/\n"), "/a");
        assert_eq!(systemd_path(""), "/");
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn any_path_gives_a_hexadecimal_id_or_none(
            text in "0::(/(docker-|-|_|é)?([0-9a-f]{63,65}|.{0,4})(\\.scope|\\.slice)?){0,3}",
        ) {
            if let Some(id) = place(systemd_path(&text)).container_id {
                prop_assert!(id.bytes().all(|byte| byte.is_ascii_hexdigit()));
            }
        }
    }
}
