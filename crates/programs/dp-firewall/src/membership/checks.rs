//! Validates the units, users and containers that `join` is given. It changes nothing.

use super::{
    cgroups::cgroup_of,
    engines::{ContainerEngine, ContainerNetwork, InspectedContainer},
    hook,
    links::BridgedLinks,
    output_of,
};
use crate::containers;
use anyhow::{Context, bail, ensure};
use nix::unistd::{Uid, User};
use std::{fs, ops::RangeInclusive, os::unix::fs::MetadataExt, path::Path, time::Duration};

/// systemd gives these to one unit after another.
const DYNAMIC_USERS: RangeInclusive<u32> = 61184..=65519;
/// systemd shows no template, so it is asked about this instance.
const SAMPLE_INSTANCE: &str = "@x.";
const PROPERTIES: &str = "--property=Id,LoadState,Triggers,User,MainPID,ControlGroup,\
                          PrivateNetwork,NetworkNamespacePath,RootDirectory,RootImage,\
                          RootDirectoryStartOnly,Environment,EnvironmentFiles,TimeoutStartUSec";
/// These can keep a unit from running the hook, or from reaching the guard's socket.
const SANDBOX_PROPERTIES: [&str; 6] = [
    "RestrictAddressFamilies",
    "SystemCallFilter",
    "NoExecPaths",
    "InaccessiblePaths",
    "AppArmorProfile",
    "SELinuxContext",
];

pub struct CheckedUnit {
    /// Its full name, which is that of its cgroup. That of a template ends in `@.service`.
    pub name: String,
    /// The text of the drop-in that gives it its identity at each start.
    pub drop_in: String,
}

pub struct CheckedContainer {
    pub engine: ContainerEngine,
    /// It does not have the host's network, so its calls pass the host's input chains.
    pub is_on_bridge: bool,
    /// The user of its first process. It is not known while the container does not run.
    pub user: Option<u32>,
}

/// The output of `systemctl show`.
struct UnitProperties(String);

impl UnitProperties {
    fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let values = self.0.lines().filter_map(|line| line.split_once('='));
        values.filter_map(move |(key, value)| (key == name && !value.is_empty()).then_some(value))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    fn is_on(&self, name: &str) -> bool {
        self.get(name) == Some("yes")
    }
}

pub fn check_unit(given: &str) -> anyhow::Result<CheckedUnit> {
    let missing = || format!("systemd has no unit {given:?}: install the application first");
    // systemctl would take other characters as a pattern, or as a path.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:@\\".contains(c);
    ensure!(
        !given.is_empty() && given.chars().all(is_allowed),
        missing()
    );

    let stem = given.strip_suffix(".service").unwrap_or(given);
    let template = stem.strip_suffix('@');
    let asked = template.map_or(given.to_owned(), |it| {
        format!("{it}{SAMPLE_INSTANCE}service")
    });
    let wanted = format!("{PROPERTIES},{}", SANDBOX_PROPERTIES.join(","));
    let shown = output_of(&["systemctl", "show", &wanted, "--", &asked]);

    let properties = UnitProperties(shown.with_context(missing)?);
    ensure!(properties.get("LoadState") == Some("loaded"), missing());
    validate_unit(&properties, template.is_some())
}

fn validate_unit(properties: &UnitProperties, is_template: bool) -> anyhow::Result<CheckedUnit> {
    let mut name = properties.get("Id").unwrap_or_default().to_owned();
    if is_template {
        name = name.replace(SAMPLE_INSTANCE, "@.");
    }

    ensure!(
        name.ends_with(".service"),
        "{name} has no processes of its own: name {} instead",
        properties.get("Triggers").unwrap_or("a service")
    );
    ensure!(
        !name.starts_with("ikada-dp") && properties.get("User") != Some("ikada-dp"),
        "{name} runs as part of the sidecars, whose traffic is not redirected"
    );
    ensure!(
        !properties.is_on("PrivateNetwork") && properties.get("NetworkNamespacePath").is_none(),
        "{name} has a network of its own, in which the machine's rules do not apply"
    );
    let has_root =
        properties.get("RootDirectory").is_some() || properties.get("RootImage").is_some();
    ensure!(
        !has_root || properties.is_on("RootDirectoryStartOnly"),
        "{name} has a root directory of its own, so it cannot run ikada-dp at its start: use --user"
    );
    ensure!(
        !has_left_its_cgroup(properties),
        "the main process of {name} runs outside its unit, as after a login by PAM or su: use \
         --user, or --container for a container"
    );

    let as_root = has_sandbox(properties) && is_environment_of_root(properties, is_template);
    let drop_in = hook::drop_in(as_root, hook_timeout(properties))?;
    Ok(CheckedUnit { name, drop_in })
}

/// systemd shows an empty list of what is denied as `~`.
fn has_sandbox(properties: &UnitProperties) -> bool {
    let mut values = SANDBOX_PROPERTIES.iter().flat_map(|it| properties.all(it));
    values.any(|value| value != "~")
}

fn has_left_its_cgroup(properties: &UnitProperties) -> bool {
    let pid = properties.get("MainPID").and_then(|it| it.parse().ok());
    let both = pid.and_then(cgroup_of).zip(properties.get("ControlGroup"));
    both.is_some_and(|(actual, own)| !actual.starts_with(own.trim_start_matches('/')))
}

/// The hook gets the unit's environment. Whoever can set `LD_PRELOAD` there, or write to a
/// directory of `LD_LIBRARY_PATH`, would become root by it.
fn is_environment_of_root(properties: &UnitProperties, is_template: bool) -> bool {
    let is_safe_file = |entry: &str| {
        let path = entry.rsplit_once(" (").map_or(entry, |(path, _)| path);
        // Each instance of a template may have another file.
        !is_template
            && is_written_only_by_root(Path::new(path))
            && !sets_library_path(&String::from_utf8_lossy(
                &fs::read(path).unwrap_or_default(),
            ))
    };

    !properties.all("Environment").any(sets_library_path)
        && properties.all("EnvironmentFiles").all(is_safe_file)
}

fn sets_library_path(variables: &str) -> bool {
    let mut words = variables.split(|c: char| c.is_whitespace() || "\"'".contains(c));
    words.any(|word| word.starts_with("LD_") || word.starts_with("GCONV_PATH"))
}

/// Outside /etc, a directory that is missing now may be created for the unit's user at its start.
fn is_written_only_by_root(file: &Path) -> bool {
    let is_pattern = file.to_string_lossy().contains(['*', '?', '[']);
    let real = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let is_protected = |path: &Path| match path.metadata() {
        Ok(it) => it.uid() == 0 && it.mode() & 0o022 == 0,
        Err(_) => !path.is_symlink(),
    };

    !is_pattern
        && real.starts_with("/etc")
        && file.ancestors().chain(real.ancestors()).all(is_protected)
}

/// systemd fails a unit whose hook outlasts `TimeoutStartSec`. It prints that as `1min 30s`,
/// `2.5s`, `1s 500ms` or `infinity`.
fn hook_timeout(properties: &UnitProperties) -> Duration {
    let text = properties.get("TimeoutStartUSec").unwrap_or_default();
    let largest_part = text.split(' ').next().unwrap_or_default();
    let seconds = match largest_part.strip_suffix("ms") {
        Some(millis) => millis.parse::<f64>().ok().map(|it| it / 1000.0),
        None => largest_part
            .strip_suffix('s')
            .and_then(|it| it.parse().ok()),
    };

    let limit = seconds.and_then(|it| Duration::try_from_secs_f64(it).ok());
    limit.map_or(hook::DEFAULT_TIMEOUT, |it| {
        hook::DEFAULT_TIMEOUT.min(it / 2)
    })
}

/// Returns the UID of a name or a number.
pub fn check_user(given: &str) -> anyhow::Result<u32> {
    let user = match given.parse() {
        Ok(id) => User::from_uid(Uid::from_raw(id)),
        Err(_) => User::from_name(given),
    };
    let user = user.ok().flatten();
    let user = user.with_context(|| format!("there is no user {given:?}"))?;
    let id = user.uid.as_raw();

    ensure!(
        crate::user_named("ikada-dp") != Some(id),
        "{given} is the user of the sidecars, whose traffic is not redirected: run the application \
         as another one"
    );
    ensure!(
        !DYNAMIC_USERS.contains(&id),
        "{given} is a temporary user, whose UID another unit may get: use --application-unit"
    );
    Ok(id)
}

/// The container must exist, but need not run.
pub fn check_container(name: &str) -> anyhow::Result<CheckedContainer> {
    let engines = ContainerEngine::running();
    let mut found = Vec::new();
    for engine in &engines {
        found.extend(engine.inspect(name)?.map(|container| (*engine, container)));
    }
    if found.iter().any(|(_, it)| it.name() == name) {
        found.retain(|(_, it)| it.name() == name);
    }

    let (engine, container) = match found.as_slice() {
        [one] => one,
        [] if engines.is_empty() => bail!(
            "there is no container {name:?}, because Docker does not run as docker.service, and \
             Podman is not installed. For a rootless container, use --user"
        ),
        [] => bail!(
            "there is no container {name:?} among those of root. For a rootless container, use \
             --user with its owner"
        ),
        _ => bail!("both Docker and Podman have a container {name}: rename one"),
    };
    ensure!(
        container.name() == name,
        "there is no container {name:?}. An id changes when a container is created again, so give \
         its name: --container {}",
        container.name()
    );

    validate_container(container)?;
    if *engine == ContainerEngine::Podman {
        let logger = engine.run(&["info", "--format={{.Host.EventLogger}}"])?;
        ensure!(
            logger.trim() != "none",
            "Podman reports no events, so {name} would lose its identity at a restart: change \
             events_logger in containers.conf"
        );
    }
    crate::check_container_rules()?;
    Ok(CheckedContainer {
        engine: *engine,
        is_on_bridge: container.network() == ContainerNetwork::Own,
        user: container.user(),
    })
}

fn validate_container(container: &InspectedContainer) -> anyhow::Result<()> {
    let name = container.name();
    if let Some(owner) = container.network_owner() {
        bail!(
            "the container {name} shares the network of {owner}, so its calls cannot be told \
             apart: name the container that owns that network, or the pod's infra container"
        );
    }
    if !container.is_running() {
        return Ok(());
    }

    let record = container.record().with_context(|| {
        format!(
            "the container {name} has no cgroup v2 of its own: use --application-unit with the \
             unit that runs it"
        )
    })?;
    if record.network == ContainerNetwork::Own {
        let links = BridgedLinks::list(&containers::bridges())?.to_process(record.pid)?;
        ensure!(
            !links.is_empty(),
            "the container {name} is on no bridge whose traffic passes this machine's rules: give \
             it a network of the driver bridge, or the host's"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(properties: &str) -> anyhow::Result<CheckedUnit> {
        validate_unit(
            &UnitProperties(format!("{properties}\nId=web.service\nRootImage=\n")),
            false,
        )
    }

    #[test]
    fn a_unit_that_cannot_have_an_identity_is_rejected_with_the_reason() {
        for (properties, expected) in [
            ("Id=job.timer\nTriggers=job.service", "name job.service"),
            ("Id=multi-user.target", "has no processes of its own"),
            ("User=ikada-dp", "part of the sidecars"),
            ("PrivateNetwork=yes", "a network of its own"),
            ("RootDirectory=/srv/jail", "a root directory of its own"),
        ] {
            let error = web(properties).err().unwrap().to_string();
            assert!(error.contains(expected), "{properties}: {error}");
        }
    }

    #[test]
    fn a_template_keeps_its_name() {
        let properties = UnitProperties("Id=job@x.service".to_owned());

        let unit = validate_unit(&properties, true).unwrap();

        assert_eq!(unit.name, "job@.service");
    }

    #[test]
    fn the_hook_of_a_unit_without_a_sandbox_has_no_privileges() {
        let unit = web("SystemCallFilter=~\nNoExecPaths=").unwrap();

        assert!(unit.drop_in.contains("ExecCondition=-/"));
    }

    #[test]
    fn the_hook_leaves_a_sandbox_only_if_nobody_else_chooses_its_libraries() {
        for (properties, as_root) in [
            ("Environment=BUILD_ID=7", true),
            ("EnvironmentFiles=/etc/absent/web (ignore_errors=yes)", true),
            ("Environment=A=1 \"LD_LIBRARY_PATH=/srv/my web\"", false),
            ("EnvironmentFiles=/run/web/env (ignore_errors=yes)", false),
            ("EnvironmentFiles=/etc/web/*.env (ignore_errors=no)", false),
        ] {
            let unit = web(&format!("NoExecPaths=/\n{properties}")).unwrap();
            assert_eq!(unit.drop_in.contains("=-+/"), as_root, "{properties}");
        }
    }

    #[test]
    fn the_hook_ends_before_the_timeout_of_its_unit() {
        for (timeout, millis) in [
            ("infinity", 20_000),
            ("1min 30s", 20_000),
            ("3s", 1500),
            ("1s 500ms", 500),
            ("500ms", 250),
        ] {
            let drop_in = web(&format!("TimeoutStartUSec={timeout}")).unwrap().drop_in;
            assert!(drop_in.ends_with(&format!(" {millis}\n")), "{timeout}");
        }
    }

    #[test]
    fn a_user_is_found_by_name_or_number() {
        assert_eq!(check_user("root").unwrap(), 0);
        assert_eq!(check_user("0").unwrap(), 0);
        for wrong in ["", "no such user", "4000000123", "a\0"] {
            let error = check_user(wrong).unwrap_err().to_string();
            assert!(error.contains("there is no user"), "{error}");
        }
    }
}
