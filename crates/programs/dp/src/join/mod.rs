//! `ikada-dp join` and `leave`. Everything that can be checked is checked before the first file is
//! written.
//!
//! It has flags of its own. It may ask a node, write a proxy's files and units, and run systemd's
//! and the firewall's commands. A running proxy uses none of it but two defaults.

pub mod args;
mod aws;
mod cloud;
mod definition;
mod exchange;
mod exposure;
mod ordering;
mod outbounds;
mod transparent;

use crate::{
    control_plane::{
        SERVER_CAS_FILE, check_in::LEAVING_FILE, read_saved_cas, token, without_trusted_cas,
    },
    envoy,
    plan::{clone, own_address::address_towards},
};
use anyhow::{Context, bail, ensure};
use args::{Join, Leave};
use exchange::{Credentials, Stored};
use exposure::Exposure;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    host,
    input::read_file,
};
use ikada_enroll::{Environment, Invitation, Machine, check_in::original_name, to_yaml};
use ikada_log::LogLevel;
use ikada_model::{dataplane::Inbound, ident::name_error};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener},
    path::PathBuf,
    process::Command,
    time::Duration,
};

const PROGRAM: &str = "/usr/bin/ikada-dp";
const UNIT: (&str, &str) = (
    "ikada-dp@.service",
    include_str!("../../../../../deploy/systemd/ikada-dp@.service"),
);
const USERS: &str = include_str!("../../../../../deploy/sysusers.d/ikada-dp.conf");
const DIRECTORY: &str = "/etc/ikada/dp";
const FIRST_READINESS_PORT: u16 = 9902;
/// Each worker has its own connection pools, so one for each CPU would waste memory and connections
/// on a large machine.
const DEFAULT_SIDECAR_WORKERS: u32 = 2;

const BINARY: &str = "KUMA_DATAPLANE_RUNTIME_BINARY_PATH";
const CONCURRENCY: &str = "KUMA_DATAPLANE_RUNTIME_CONCURRENCY";
/// Holds the default of [`CONCURRENCY`]. A value for that variable in the environment file would
/// override the operator's `Environment=` in a drop-in of the unit.
const DEFAULT_CONCURRENCY: &str = "IKADA_DP_DEFAULT_CONCURRENCY";
/// Holds Envoy's log level for a proxy whose own is `info`. It is a default for the same reason.
const DEFAULT_ENVOY_LOG_LEVEL: &str = "IKADA_DP_DEFAULT_ENVOY_LOG_LEVEL";
const CA_FILE: &str = "KUMA_CONTROL_PLANE_CA_CERT_FILE";
const FOLLOW_NODES: &str = "IKADA_CONTROL_PLANE_FOLLOW_NODES";
const READINESS_PORT: &str = "KUMA_READINESS_PORT";
const LOAD_SERVICES: &str = "IKADA_DP_LOAD_SERVICES";
const ENVOY_LIBRARY: &str = "IKADA_DP_ENVOY_LIBRARY";
const RATE_LIMIT_SERVICE: &str = "IKADA_DP_RATE_LIMIT_SERVICE";
const REDIS_URL_FILE: &str = "IKADA_DP_REDIS_URL_FILE";
const REDIRECT: &str = "IKADA_DATAPLANE_RUNTIME_TRANSPARENT_PROXY_CONFIG";

/// One proxy of the machine.
struct Instance<'a> {
    machine: &'a Machine,
    name: &'a str,
}

impl Instance<'_> {
    fn unit(&self) -> String {
        format!("ikada-dp@{}.service", self.name)
    }

    fn file(&self, extension: &str) -> String {
        format!("{DIRECTORY}/{}.{extension}", self.name)
    }

    /// systemd keeps the state of a unit with `DynamicUser` below `/var/lib/private`, and links to
    /// it.
    fn remove_state(&self) -> anyhow::Result<()> {
        for parent in ["/var/lib/private/ikada-dp", "/var/lib/ikada-dp"] {
            self.machine.remove(&format!("{parent}/{}", self.name))?;
        }
        Ok(())
    }

    /// Whether `join` has written the proxy's files, and not the operator. Every release of it
    /// sets these variables. `packaging/scripts/ikada-dp.purged.sh` has the same rule.
    fn has_joined(&self, environment: &Environment) -> bool {
        let ca_file = environment.get(CA_FILE).unwrap_or_default();
        ca_file.ends_with(&self.file("ca.pem")) && environment.get(FOLLOW_NODES).is_some()
    }

    fn state_file(&self, name: &str) -> String {
        format!("/var/lib/ikada-dp/{}/{name}", self.name)
    }

    /// A file that cannot be read counts as missing.
    fn stored(&self) -> Stored {
        let saved_cas_file = self.state_file(SERVER_CAS_FILE);
        let [ca_pem, token, renewed, saved_cas] = [
            self.file("ca.pem"),
            self.file("token"),
            self.state_file(token::RENEWED_FILE),
            saved_cas_file.clone(),
        ]
        .map(|file| self.machine.read(&file).ok().flatten());

        Stored {
            ca_pem: ca_pem.map(|pem| self.follow_rotations(pem)),
            token,
            renewed,
            saved_cas: saved_cas.unwrap_or_default(),
            saved_cas_file,
        }
    }

    /// Returns what the proxy would trust with this CA file.
    fn follow_rotations(&self, ca_pem: String) -> String {
        let saved = self.machine.read(&self.state_file(SERVER_CAS_FILE));
        let cas = (saved.ok().flatten()).and_then(|text| read_saved_cas(&text, &ca_pem));
        cas.and_then(|cas| cas.apply_to(&ca_pem).ok())
            .unwrap_or(ca_pem)
    }

    /// Writes what has changed of the credentials, also over a file that is damaged.
    fn store(&self, credentials: &Credentials) -> anyhow::Result<()> {
        let write = |extension: &str, content: &str, mode: u32| {
            if self.machine.read(&self.file(extension)).is_err() {
                self.machine.remove(&self.file(extension))?;
            }
            self.machine
                .configure(&self.unit(), &self.file(extension), content, mode)
        };
        // A join that is repeated after a rotation changes nothing either.
        let is_followed = credentials.token.is_none()
            && self.stored().ca_pem.as_ref() == Some(&credentials.ca_pem);
        if !is_followed {
            write("ca.pem", &credentials.ca_pem, 0o644)?;
        }
        if let Some(token) = &credentials.token {
            // The proxy might prefer the renewed token that was not accepted. It must not write
            // that again either.
            let renewed = self.state_file(token::RENEWED_FILE);
            if self.machine.path(&renewed).exists() {
                self.machine.stop(&self.unit())?;
                self.machine.remove(&renewed)?;
            }

            // The holder of a stolen CA may have added one. Withdrawals stay.
            let cas_file = self.state_file(SERVER_CAS_FILE);
            let saved = self.machine.read(&cas_file).ok().flatten();
            let kept = saved.and_then(|text| without_trusted_cas(&text, &credentials.ca_pem));
            if let Some(text) = kept {
                self.machine.stop(&self.unit())?;
                self.machine.write(&cas_file, &text, 0o644)?;
            }
            write("token", token, 0o600)?;
        }
        Ok(())
    }

    /// What the unit runs, for a machine without systemd.
    fn command(&self, environment: &Environment) -> anyhow::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        let path = |path: String| self.machine.path(&path);
        command
            .args(["run", "--hot-restart"])
            .envs(environment.variables());
        command
            .arg("--dataplane-file")
            .arg(path(self.file("yaml")))
            .arg("--dataplane-token-file")
            .arg(path(self.file("token")));
        command
            .arg("--work-dir")
            .arg(path(format!("/run/ikada-dp-{}", self.name)));
        command
            .arg("--state-dir")
            .arg(path(format!("/var/lib/ikada-dp/{}", self.name)));
        let machine_id = self.machine.path("/etc/machine-id");
        if machine_id.exists() {
            command.arg("--machine-id-file").arg(machine_id);
        }
        Ok(command)
    }

    async fn wait_until_ready(&self, port: u16) -> anyhow::Result<()> {
        let unit = self.unit();
        let mut wait = self.machine.wait(&unit);
        loop {
            let mut reason = "it is starting".to_owned();
            for ip in [
                IpAddr::from(Ipv4Addr::LOCALHOST),
                Ipv6Addr::LOCALHOST.into(),
            ] {
                match admin::fetch(
                    &AdminAddress::Tcp(ip, port),
                    http::Request::get("/ready"),
                    Duration::from_secs(5),
                )
                .await
                {
                    Ok(answer) if answer.status().is_success() => return Ok(wait.until_active()?),
                    Ok(answer) => {
                        reason = format!(
                            "Envoy has no configuration yet ({})",
                            String::from_utf8_lossy(answer.body())
                        )
                    }
                    Err(_) => {}
                }
            }
            wait.pause(&reason)?;
        }
    }
}

/// The proxies that have a file here, with their variables.
fn instances(machine: &Machine) -> anyhow::Result<BTreeMap<String, Environment>> {
    let files = std::fs::read_dir(machine.path(DIRECTORY))
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    let names = files.filter_map(|file| {
        Some(
            file.strip_suffix(".yaml")
                .or(file.strip_suffix(".env"))?
                .to_owned(),
        )
    });
    names
        .map(|name| {
            Ok((
                name.clone(),
                machine.environment(&format!("{DIRECTORY}/{name}.env"))?,
            ))
        })
        .collect()
}

fn readiness_port_of(environment: &Environment) -> Option<u16> {
    environment
        .get(READINESS_PORT)?
        .parse()
        .ok()
        .filter(|port| *port > 1)
}

/// The first readiness port that is free together with the admin port below it. A stopped proxy
/// keeps its ports.
fn free_readiness_port(others: &BTreeMap<String, Environment>) -> anyhow::Result<u16> {
    let is_claimed = |port: u16| {
        others
            .values()
            .any(|other| readiness_port_of(other).unwrap_or(FIRST_READINESS_PORT) == port)
    };
    let is_free = |port: u16| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok();
    let found = (FIRST_READINESS_PORT..9999)
        .step_by(2)
        .find(|port| !is_claimed(*port) && is_free(*port) && is_free(port - 1));
    found.context("no port from 9902 to 9998 is free: set --readiness-port")
}

async fn find_envoy(
    machine: &Machine,
    args: &Join,
    environment: &Environment,
) -> anyhow::Result<PathBuf> {
    let named = args
        .binary_path
        .clone()
        .unwrap_or_else(|| environment.get(BINARY).unwrap_or("envoy").into());
    let binary = std::path::absolute(envoy::find(&named)?)?;
    machine.check_visible(&binary)?;
    let version = envoy::version(&binary).await?;
    if let Some(warning) = version.warning() {
        ensure!(
            args.allow_old_envoy || !version.is_too_old(),
            "{}: {warning}; upgrade it, or give --allow-old-envoy",
            binary.display()
        );
        machine.say(&format!("Warning: {warning}"));
    }
    Ok(binary)
}

fn proxy_name(args: &Join, instance: &str) -> anyhow::Result<String> {
    let name = match &args.name {
        Some(name) => name.clone(),
        None => {
            let host = host::name()?;
            ensure!(
                host.split('.').next() != Some("localhost"),
                "this machine has no host name that could name the proxy: set --name"
            );
            if host.starts_with(&format!("{instance}-")) {
                host
            } else {
                format!("{instance}-{host}")
            }
        }
    };
    name_error(&name).map_or(Ok(name.clone()), |problem| {
        bail!("{name:?} cannot name a proxy ({problem}): set --name")
    })
}

/// The inbounds of a definition that lead to an application.
fn application_inbounds(definition: &serde_json::Value, args: &Join) -> Vec<Inbound> {
    if args.rate_limit_service {
        return Vec::new();
    }
    Vec::deserialize(&definition["networking"]["inbound"]).unwrap_or_default()
}

/// Fails if the sidecar would protect nothing, unless the flags ask for such a setup.
fn refuse_bypass(
    exposure: &Exposure<'_>,
    definition: &serde_json::Value,
    args: &Join,
) -> anyhow::Result<()> {
    let forwards_to_loopback = args.service_address.is_none_or(|ip| ip.is_loopback());
    if args.allow_bypass || args.transparent_proxy || !forwards_to_loopback {
        return Ok(());
    }

    for inbound in application_inbounds(definition, args) {
        if let Some(open) = exposure.open_listener(&inbound) {
            let bypass = exposure.describe_bypass(open);
            bail!("{bypass}. To accept that, give --allow-bypass");
        }
    }
    Ok(())
}

/// Checks each port on which the proxy of this definition receives calls.
fn exposure_warnings(
    exposure: &Exposure<'_>,
    definition: &serde_json::Value,
    args: &Join,
) -> Vec<String> {
    let networking = &definition["networking"];
    let inbounds = Vec::<Inbound>::deserialize(&networking["inbound"]).unwrap_or_default();
    let zone_proxy_port = u16::deserialize(&networking["port"]).ok();

    let mut warnings: Vec<String> = application_inbounds(definition, args)
        .iter()
        .filter_map(|inbound| exposure.bypass_warning(inbound))
        .collect();

    let inbound_ports = inbounds.iter().filter_map(|it| it.port.try_into().ok());
    let ports = inbound_ports.chain(zone_proxy_port);
    warnings.extend(ports.filter_map(|port| exposure.firewall_warning(port)));
    warnings
}

/// The default of `run --concurrency`, which `join` has chosen. Without a join it is 0.
pub fn default_concurrency() -> u32 {
    std::env::var(DEFAULT_CONCURRENCY)
        .ok()
        .and_then(|workers| workers.parse().ok())
        .unwrap_or(0)
}

/// The default of `run --envoy-log-level`. Without a join it is the proxy's own level.
pub fn default_envoy_log_level(own: LogLevel) -> String {
    match std::env::var(DEFAULT_ENVOY_LOG_LEVEL) {
        Ok(level) if own == LogLevel::Info => level,
        _ => own.name().to_owned(),
    }
}

/// Reads `--ca-cert-file`, as the rotations that this machine has followed have changed it. A
/// script may give the same file at every boot.
fn read_given_ca(args: &Join, machine: &Machine) -> anyhow::Result<Option<String>> {
    let Some(file) = &args.ca_cert_file else {
        return Ok(None);
    };

    let mut ca_pem = read_file(file, "CA certificate")?;
    for name in instances(machine)?.keys() {
        ca_pem = Instance { machine, name }.follow_rotations(ca_pem);
    }
    Ok(Some(ca_pem))
}

pub async fn join(args: &Join) -> anyhow::Result<()> {
    let given = args.token.as_deref().map(Invitation::from_argument);
    let given = match given.transpose()? {
        Some(Invitation::Proxy(invitation)) => Some(invitation),
        Some(other) => bail!(other.wrong_command()),
        None => None,
    };
    let machine = &Machine::open(&args.machine)?;
    let given_ca = read_given_ca(args, machine)?;
    let invitation = match given {
        Some(invitation) => invitation,
        None => cloud::invitation(args, given_ca.as_deref()).await?,
    };
    let role = &invitation.role;
    let is_sidecar = matches!(role, ikada_enroll::ProxyRole::Sidecar { .. });
    let instance = Instance {
        machine,
        name: definition::instance(role),
    };
    ensure!(
        name_error(instance.name).is_none(),
        "the token's service {:?} cannot name a file",
        instance.name
    );
    definition::check_flags(role, args)?;
    let mut others = instances(machine)?;
    let mut environment = others.remove(instance.name).unwrap_or_default();
    if let Some((other, _)) = others
        .iter()
        .find(|(_, other)| other.get(REDIRECT).is_some())
    {
        ensure!(
            !is_sidecar,
            "this machine's traffic is redirected to the sidecar of {other}, so it cannot have a \
             second one. For a second port with the same identity, run `ikadactl enroll {other} \
             --port PORT --port PORT` and join again. For a service with its own identity, run \
             `ikada-dp leave {other}` and join both without --transparent-proxy, or use another \
             machine"
        );
        machine.say(&format!(
            "Warning: inbound connections go to the sidecar of {other}; exclude this proxy's \
             ports in {}",
            transparent::CONFIG
        ));
    }
    if let Some(other) = others.keys().next().filter(|_| args.transparent_proxy) {
        machine.say(&format!(
            "Warning: inbound connections to the proxy of {other} are redirected too, unless \
             --exclude-inbound-ports has its ports"
        ));
    }
    let was_transparent = environment.get(REDIRECT).is_some();
    ensure!(
        args.transparent_proxy || !was_transparent,
        "this sidecar is transparent: give --transparent-proxy again, or run `ikada-dp leave` \
         first"
    );

    let application_units = ordering::resolve(&instance, &args.application_unit)?;
    let name = proxy_name(args, instance.name)?;
    let urls = invitation.addresses.join(",");
    let binary = find_envoy(machine, args, &environment).await?;
    let readiness_port = args
        .readiness_port
        .or(readiness_port_of(&environment))
        .map_or_else(|| free_readiness_port(&others), Ok)?;
    let address = args.address.map_or_else(
        || address_towards(&urls, Duration::ZERO).context("give --address"),
        Ok,
    )?;
    // The first proxy of a machine takes the admin port that the control plane has chosen.
    let admin_port = args
        .admin_port
        .or((readiness_port != FIRST_READINESS_PORT).then(|| readiness_port - 1));
    let definition = definition::build(role, args, &name, address, admin_port)?;
    let previous = machine.read(&instance.file("yaml"))?;
    let text = to_yaml(&definition)?;
    let present = previous
        .as_deref()
        .and_then(|text| ikada_cli::parse_yaml(text).ok())
        .unwrap_or_default();
    if let Some(field) = ["type", "mesh"]
        .into_iter()
        .find(|field| present[*field].is_string() && present[*field] != definition[*field])
    {
        bail!(
            "this machine's proxy {0} has the {field} {1}: run `ikada-dp leave {0}` to replace it",
            instance.name,
            present[field]
        );
    }
    let redirection = args
        .transparent_proxy
        .then(|| transparent::configuration(machine, args, &invitation.addresses))
        .transpose()?;

    let unit = instance.unit();
    let exposure = Exposure {
        address,
        redirection: redirection.as_ref().map(|it| &it.config),
        is_running: machine.is_running(&unit)?,
    };
    // A machine that has joined must be able to get a new token or port.
    if previous.is_none() {
        refuse_bypass(&exposure, &definition, args)?;
    }

    let real = |path: &str| machine.path(path).to_string_lossy().into_owned();
    environment.set("KUMA_CONTROL_PLANE_URL", &urls)?;
    environment.set(CA_FILE, &real(&instance.file("ca.pem")))?;
    environment.set(FOLLOW_NODES, &invitation.follows_nodes.to_string())?;
    environment.set("KUMA_DATAPLANE_PROXY_TYPE", definition::kind(role).as_str())?;
    environment.set(BINARY, &binary.to_string_lossy())?;
    environment.set(READINESS_PORT, &readiness_port.to_string())?;
    let redis_url = args
        .redis_url_file
        .as_deref()
        .map(crate::services::rate_limit::read_redis_url)
        .transpose()?
        .map(|(url, _)| url);
    let redis_file = redis_url.as_ref().map(|_| real(&instance.file("redis")));
    for (name, value) in [
        (
            RATE_LIMIT_SERVICE,
            args.rate_limit_service.then_some("true"),
        ),
        (REDIS_URL_FILE, redis_file.as_deref()),
    ] {
        match value {
            Some(value) => environment.set(name, value)?,
            None => environment.remove(name),
        }
    }

    // A proxy that has joined before keeps its workers and its mode.
    if let Some(workers) = args.concurrency {
        environment.set(CONCURRENCY, &workers.to_string())?;
    } else if is_sidecar && previous.is_none() && environment.get(CONCURRENCY).is_none() {
        environment.set(DEFAULT_CONCURRENCY, &DEFAULT_SIDECAR_WORKERS.to_string())?;
    }
    if previous.is_none() && environment.get(LOAD_SERVICES).is_none() {
        environment.set(LOAD_SERVICES, "on-first-use")?;
    }
    if let Some(is_enabled) = args.envoy_library {
        environment.set(ENVOY_LIBRARY, &is_enabled.to_string())?;
    }
    // At the level `info`, Envoy's start alone has more than 100 lines.
    if previous.is_none() {
        environment.set(DEFAULT_ENVOY_LOG_LEVEL, "warning")?;
    }

    if args.transparent_proxy {
        environment.set(REDIRECT, &real(transparent::CONFIG))?;
    }
    cloud::configure(&args.auth, machine, &mut environment)?;
    let credentials = match given_ca {
        Some(ca_pem) if args.token.is_none() => Credentials {
            ca_pem,
            token: None,
        },
        _ => {
            exchange::exchange(
                &invitation,
                &name,
                given_ca.as_deref(),
                &instance.stored(),
                |warning| machine.say(warning),
            )
            .await?
        }
    };

    let warnings = exposure_warnings(&exposure, &definition, args);
    machine.create_users(USERS, "")?;
    machine.install_unit(UNIT.0, UNIT.1, PROGRAM)?;
    machine.configure(&unit, &instance.file("env"), &environment.text(), 0o644)?;
    if let Some(previous) = previous.filter(|previous| *previous != text) {
        machine.say(
            "Warning: the proxy's definition is replaced, so changes that you made in it are only \
             in the .orig file",
        );
        machine.write(&instance.file("yaml.orig"), &previous, 0o600)?;
    }
    machine.configure(&unit, &instance.file("yaml"), &text, 0o644)?;
    match &redis_url {
        Some(url) => machine.configure(&unit, &instance.file("redis"), url, 0o600)?,
        None => machine.remove(&instance.file("redis"))?,
    }
    instance.store(&credentials)?;
    if args.token.is_none() {
        // An earlier enrollment must not leave its secrets.
        [
            instance.file("token"),
            instance.state_file(token::RENEWED_FILE),
        ]
        .iter()
        .try_for_each(|file| machine.remove(file))?;
    }
    let start = async {
        if let Some(redirection) = &redirection {
            transparent::set_up(machine, redirection)?;
        }
        machine.start(&unit, Some(&mut instance.command(&environment)?))?;
        ordering::set_up(&instance, &application_units)?;
        // An application that has Envoy's port keeps the proxy from becoming ready.
        warnings.iter().for_each(|warning| machine.say(warning));
        instance.wait_until_ready(readiness_port).await
    };
    start.await.with_context(|| {
        format!(
            "the proxy is set up but not ready (join again, or undo it with `ikada-dp leave {}`)",
            instance.name
        )
    })?;
    for warning in args.outbound.iter().filter_map(outbounds::warning) {
        machine.say(&warning);
    }
    let id = token::id(&invitation.token).unwrap_or_default();
    let recorded = machine
        .read(&instance.state_file(clone::RECORD_FILE))
        .ok()
        .flatten()
        .and_then(|text| clone::recorded_name(&text));
    let name = recorded
        .filter(|recorded| original_name(recorded) == name)
        .unwrap_or(name);
    machine.finish(&format!(
        "The proxy {name} at {address} is ready. Its token has the id {id}."
    ));
    Ok(())
}

/// Renames a file that may be the operator's, so that it has no effect on the next `join`.
fn set_aside(machine: &Machine, file: &str) -> anyhow::Result<()> {
    if !machine.path(file).exists() {
        return Ok(());
    }

    let mut saved = format!("{file}.saved");
    while machine.path(&saved).exists() {
        saved.push('~');
    }
    std::fs::rename(machine.path(file), machine.path(&saved))
        .with_context(|| format!("cannot rename {file}"))?;
    machine.changed(&format!(
        "Kept {file} as {saved}, because it may be your own"
    ));
    Ok(())
}

pub fn leave(args: &Leave) -> anyhow::Result<()> {
    let machine = &Machine::open(&args.machine)?;
    let mut all = instances(machine)?;
    let names = all.keys().cloned().collect::<Vec<_>>();
    ensure!(
        args.service.is_some() || names.len() < 2,
        "this machine has several proxies: name one of {}",
        names.join(", ")
    );
    let Some((name, environment)) = args
        .service
        .as_ref()
        .or(names.first())
        .and_then(|name| all.remove_entry(name))
    else {
        let present = if names.is_empty() {
            "none".to_owned()
        } else {
            names.join(", ")
        };
        machine.finish(&format!(
            "There is no such proxy to remove; this machine has {present}."
        ));
        return Ok(());
    };
    let instance = Instance {
        machine,
        name: &name,
    };
    let work_dir = format!("/run/ikada-dp-{name}");
    if machine.is_running(&instance.unit())? && machine.path(&work_dir).is_dir() {
        machine.write(&format!("{work_dir}/{LEAVING_FILE}"), "", 0o644)?;
    } else {
        machine.say(
            "The proxy does not run, so the control plane does not learn that it has left. If a \
             rotation of its keys waits for it, give that --skip NAME.",
        );
    }
    machine.disable(&instance.unit())?;
    ordering::remove(&instance, all.is_empty())?;
    if environment.get(REDIRECT).is_some() {
        transparent::remove(machine)?;
    }
    instance.remove_state()?;
    machine.remove(&work_dir)?;
    if all.is_empty() {
        machine.uninstall_unit(UNIT.0)?;
    }
    if instance.has_joined(&environment) {
        // The variables go last, so that an interrupted command can be run again.
        for extension in ["token", "redis", "ca.pem", "yaml.orig", "yaml", "env"] {
            machine.remove(&instance.file(extension))?;
        }
    } else {
        for extension in ["yaml", "env"] {
            set_aside(machine, &instance.file(extension))?;
        }
    }
    machine.finish(&format!("The proxy of {name} has left the mesh."));
    Ok(())
}
