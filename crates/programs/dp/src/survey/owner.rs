//! Who has a socket, and which flag of `join` selects its processes.

use ikada_text::escape::is_unsafe;
use serde::Serialize;

const SIDECAR_USER: &str = "ikada-dp";
const CONTROL_PLANE_USER: &str = "ikada";
const NOBODY: u32 = 65534;
/// These units run the programs of others, which must not share an identity.
const SHARED_UNITS: [&str; 10] = [
    "anacron",
    "atd",
    "cloud-final",
    "cron",
    "crond",
    "cronie",
    "rc-local",
    "runit",
    "supervisor",
    "supervisord",
];
const LOGIN_UNITS: [&str; 6] = ["dropbear", "getty", "serial-getty", "ssh", "sshd", "user"];
/// These processes hold the sockets of containers, or pull their images.
const ENGINE_PROCESSES: [&str; 5] = ["conmon", "containerd", "docker-proxy", "dockerd", "podman"];
const RESOLVERS: [&str; 4] = ["dnsmasq", "named", "systemd-resolved", "unbound"];

/// A process that has a socket. Each field is `None` if it does not apply or is unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SocketOwner {
    pub container: Option<String>,
    pub container_id: Option<String>,
    pub unit: Option<String>,
    pub user: Option<String>,
    pub uid: Option<u32>,
    pub process: Option<String>,
    /// Its parent is `ikada-dp`, as that of Envoy is.
    #[serde(skip)]
    pub is_child_of_sidecar: bool,
    /// Cron has started it. Some distributions give it a session, as they do a person.
    #[serde(skip)]
    pub is_cron_job: bool,
}

/// The processes that become a workload.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum WorkloadSelector {
    Unit(String),
    User(String),
    Container(String),
}

impl SocketOwner {
    /// `postgresql` of `postgresql@15-main.service`.
    pub fn unit_stem(&self) -> Option<&str> {
        let (name, _) = self.unit.as_deref()?.rsplit_once('.')?;
        name.split('@').next()
    }

    /// The name of a process in a container says nothing about the machine.
    fn runs(&self, names: &[&str]) -> bool {
        let is_named = |name: Option<&str>| name.is_some_and(|name| names.contains(&name));
        self.container_id.is_none() && is_named(self.process.as_deref())
    }

    /// A sidecar's connections are not listed, so a name counts only if root has chosen it.
    pub fn is_sidecar(&self) -> bool {
        (self.has_sidecars_name() && self.uid == Some(0))
            || self.user.as_deref() == Some(SIDECAR_USER)
            || self.unit_stem() == Some("ikada-dp")
    }

    fn has_sidecars_name(&self) -> bool {
        self.is_child_of_sidecar || self.runs(&["ikada-dp"])
    }

    /// The workload whose sidecar this is.
    pub fn sidecar_name(&self) -> Option<&str> {
        let instance = self.unit.as_deref()?.strip_prefix("ikada-dp@")?;
        instance.strip_suffix(".service")
    }

    pub fn is_ikada(&self) -> bool {
        self.is_installed_ikada()
            || self.has_sidecars_name()
            || self.runs(&["ikada-cp", "ikadactl"])
    }

    /// It has Ikada's user or unit. Unlike a process's name, only root can choose those.
    pub fn is_installed_ikada(&self) -> bool {
        matches!(
            self.user.as_deref(),
            Some(SIDECAR_USER | CONTROL_PLANE_USER)
        ) || matches!(self.unit_stem(), Some("ikada-cp" | "ikada-dp"))
    }

    pub fn is_ssh_server(&self) -> bool {
        let is_socket = matches!(self.unit_stem(), Some("ssh" | "sshd")) && self.process.is_none();
        is_socket || self.runs(&["dropbear", "sshd", "sshd-session"])
    }

    pub fn is_resolver(&self) -> bool {
        self.runs(&RESOLVERS) || self.unit_stem().is_some_and(|it| RESOLVERS.contains(&it))
    }

    pub fn is_engine(&self) -> bool {
        self.runs(&ENGINE_PROCESSES) && self.uid == Some(0)
    }

    pub fn is_systemd(&self) -> bool {
        self.unit.as_deref() == Some("init.scope")
    }

    /// Whether it belongs to a user's login, and is probably a person's.
    pub fn is_interactive(&self) -> bool {
        let stem = self.unit_stem().unwrap_or_default();
        let is_login = stem.starts_with("session-") || LOGIN_UNITS.contains(&stem);
        is_login && !self.is_cron_job
    }

    /// Whether the list has its unit, or the template of that.
    pub fn is_in_units(&self, units: &[String]) -> bool {
        let Some(unit) = &self.unit else {
            return false;
        };
        let template = unit
            .split_once('@')
            .map(|(stem, _)| format!("{stem}@.service"));
        units.contains(unit) || template.is_some_and(|it| units.contains(&it))
    }

    pub fn is_in_users(&self, users: &[u32]) -> bool {
        self.uid.is_some_and(|uid| users.contains(&uid))
    }

    pub fn is_in_containers(&self, containers: &[String]) -> bool {
        self.container
            .as_ref()
            .is_some_and(|it| containers.contains(it))
    }

    /// The service unit, if it has only this application and keeps its name.
    pub fn own_unit(&self) -> Option<&str> {
        let unit = self.unit.as_deref().filter(|it| it.ends_with(".service"))?;
        let stem = self.unit_stem()?;

        // `systemd-run` numbers its units, and `Accept=yes` puts addresses into their names.
        let is_transient = ["run-u", "run-r", "run-p"]
            .iter()
            .filter_map(|prefix| stem.strip_prefix(prefix))
            .any(|id| {
                id.chars()
                    .all(|c| c.is_ascii_hexdigit() || "-i".contains(c))
            });
        let is_per_connection = unit.split_once('@').is_some_and(|(_, it)| it.contains(':'));
        let is_shared = SHARED_UNITS.contains(&stem) || LOGIN_UNITS.contains(&stem);
        (!is_shared && !is_transient && !is_per_connection).then_some(unit)
    }

    /// The narrowest selector that stays valid after a restart. Root and nobody are never one,
    /// because unrelated programs run as them.
    pub fn selector(&self) -> Option<WorkloadSelector> {
        let selector = if self.container_id.is_some() {
            WorkloadSelector::Container(self.container.clone()?)
        } else if self.is_engine() || self.is_ikada() {
            return None;
        } else if let Some(unit) = self.own_unit() {
            WorkloadSelector::Unit(unit.to_owned())
        } else {
            // The user of an unknown process may have several units.
            let uid = self
                .uid
                .filter(|uid| ![0, NOBODY].contains(uid) && self.process.is_some())?;
            WorkloadSelector::User(self.user.clone().unwrap_or_else(|| uid.to_string()))
        };

        let is_unprintable = |c| is_unsafe(c) || c == char::REPLACEMENT_CHARACTER;
        (!selector.name().contains(is_unprintable)).then_some(selector)
    }

    pub fn user_text(&self) -> Option<String> {
        self.user.clone().or(self.uid.map(|uid| uid.to_string()))
    }

    /// The container or the unit.
    pub fn place(&self) -> Option<String> {
        let Some(id) = &self.container_id else {
            return self.unit.clone();
        };
        let short_id = id.get(..12).unwrap_or(id);
        let name = self.container.as_deref().unwrap_or(short_id);
        Some(format!("container {name}"))
    }

    /// The shortest text that tells an operator who this is.
    pub fn label(&self) -> String {
        match (self.place(), self.user_text()) {
            (Some(place), _) if self.container_id.is_some() || self.own_unit().is_some() => place,
            (_, Some(user)) => format!("user {user}"),
            (place, None) => place.unwrap_or_else(|| "unknown".to_owned()),
        }
    }
}

impl WorkloadSelector {
    pub fn name(&self) -> &str {
        match self {
            Self::Unit(name) | Self::User(name) | Self::Container(name) => name,
        }
    }

    pub fn kind(&self) -> &'static str {
        match self {
            Self::Unit(_) => "unit",
            Self::User(_) => "user",
            Self::Container(_) => "container",
        }
    }

    /// The flag of `join` with its value, quoted for a shell.
    pub fn flag(&self) -> String {
        let flag = match self {
            Self::Unit(_) => "--application-unit",
            Self::User(_) => "--user",
            Self::Container(_) => "--container",
        };
        let separator = if self.name().starts_with('-') {
            '='
        } else {
            ' '
        };

        // Only a NUL cannot be quoted, and no selector has one.
        let value = shlex::try_quote(self.name()).unwrap_or_default();
        format!("{flag}{separator}{value}")
    }
}
