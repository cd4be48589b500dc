//! Decides how a proxy will run on this machine, and checks that it can. It writes nothing.

use super::{
    args::Join,
    definition::{self, DefinitionBuilder},
    exposure::Exposure,
    instance::{Instance, instances},
    ordering,
    transparent::{self, Redirection},
    variables::{BINARY, RATE_LIMIT_SERVICE, READINESS_PORT, REDIRECT, REDIS_URL_FILE},
};
use crate::{envoy, plan::own_address::address_towards};
use anyhow::{Context, bail, ensure};
use ikada_dp_common::host;
use ikada_dp_firewall::config::Scope;
use ikada_enroll::{Environment, Machine, ProxyInvitation, ProxyRole, to_yaml};
use ikada_model::ident::name_error;
use ikada_pki::token::unverified_claims;
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, TcpListener},
    path::PathBuf,
    time::Duration,
};

const FIRST_READINESS_PORT: u16 = 9902;

/// The proxies that the machine already has.
pub struct ExistingProxies {
    /// The variables of the proxy that joins. They are empty at its first join.
    pub own: Environment,
    /// The definition that an earlier join has written, with the operator's edits.
    pub definition: Option<Value>,
    others: BTreeMap<String, Environment>,
}

impl ExistingProxies {
    pub fn read(instance: &Instance<'_>) -> anyhow::Result<Self> {
        let mut others = instances(instance.machine)?;
        let own = others.remove(instance.name).unwrap_or_default();
        let definition = instance.definition().filter(|_| instance.has_joined(&own));
        Ok(ExistingProxies {
            own,
            definition,
            others,
        })
    }

    pub fn is_transparent(&self) -> bool {
        self.own.get(REDIRECT).is_some()
    }

    /// Gives the flags that were left out their values of the earlier join. The definition and the
    /// variables keep the remaining ones by themselves.
    pub fn complete_flags(&self, instance: &Instance<'_>, args: &mut Join) {
        args.transparent_proxy |= self.is_transparent();
        let Some(earlier) = &self.definition else {
            return;
        };

        let networking = &earlier["networking"];
        let name = earlier["name"]
            .as_str()
            .filter(|it| name_error(it).is_none());
        args.name = args.name.take().or(name.map(str::to_owned));
        args.address = args
            .address
            .or(IpAddr::deserialize(&networking["address"]).ok());
        if args.readiness_port.is_none() || args.readiness_port == readiness_port_of(&self.own) {
            let admin_port = u16::deserialize(&networking["admin"]["port"]).ok();
            args.admin_port = args.admin_port.or(admin_port);
        }
        args.allow_old_envoy |= args.binary_path.is_none();

        let names_application = args.transparent_proxy
            || !args.service_port.is_empty()
            || args.service_address.is_some()
            || args.service_probe.is_some();
        let was_limiter = self.own.get(RATE_LIMIT_SERVICE).is_some();
        if was_limiter && !args.rate_limit_service && !names_application {
            args.rate_limit_service = true;
            if self.own.get(REDIS_URL_FILE).is_some() {
                args.redis_url_file = Some(instance.machine.path(&instance.file("redis")));
            }
        }
    }

    /// A machine has one set of redirection rules. This fails if the join conflicts with them, and
    /// warns if they take the connections of another proxy.
    pub fn check_redirection(&self, machine: &Machine, role: &ProxyRole) -> anyhow::Result<()> {
        if let Some((other, _)) = self
            .others
            .iter()
            .find(|(_, other)| other.get(REDIRECT).is_some())
        {
            ensure!(
                !matches!(role, ProxyRole::Sidecar { .. }),
                "this machine's traffic is redirected to the sidecar of {other}, so it cannot have \
                 a second one. For a second port with the same identity, run `ikadactl enroll \
                 {other} --port PORT --port PORT` and join again. For a service with its own \
                 identity, run `ikada-dp leave {other}` and join both without --transparent-proxy, \
                 or use another machine"
            );
            if transparent::configured_scope(machine) != Some(Scope::Mesh) {
                machine.say(&format!(
                    "Warning: all inbound connections go to the sidecar of {other}, also those to \
                     this proxy, until that sidecar joins again"
                ));
            }
        }
        Ok(())
    }
}

/// What a join will set up.
pub struct JoinPlan {
    /// The name of the proxy's resource.
    pub name: String,
    /// The address at which other proxies call this one.
    pub address: IpAddr,
    pub readiness_port: u16,
    pub envoy: PathBuf,
    /// The proxy's Dataplane, ZoneIngress or ZoneEgress.
    pub definition: Value,
    pub definition_text: String,
    /// The text that an earlier join has written, which the operator may have edited.
    pub previous_definition: Option<String>,
    /// The proxy gets another name or admin port.
    pub changes_identity: bool,
    /// The rules of a transparent proxy.
    pub redirection: Option<Redirection>,
    /// The systemd units that start after the sidecar.
    pub application_units: Vec<String>,
}

impl JoinPlan {
    pub async fn new(
        instance: &Instance<'_>,
        invitation: &ProxyInvitation,
        existing: &ExistingProxies,
        args: &Join,
    ) -> anyhow::Result<Self> {
        let machine = instance.machine;
        let application_units = ordering::resolve(instance, &args.application_unit)?;
        let name = proxy_name(args, instance.name)?;
        let envoy = find_envoy(machine, args, &existing.own).await?;

        let readiness_port = match args.readiness_port.or(readiness_port_of(&existing.own)) {
            Some(port) => port,
            None => free_readiness_port(&existing.others)?,
        };
        let address = match args.address {
            Some(address) => address,
            None => address_towards(&invitation.addresses.join(","), Duration::ZERO)
                .context("give --address")?,
        };
        // The first proxy of a machine takes the admin port that the control plane has chosen.
        let admin_port = args
            .admin_port
            .or((readiness_port != FIRST_READINESS_PORT).then(|| readiness_port - 1));

        let earlier = existing.definition.as_ref().unwrap_or(&Value::Null);
        let claims = unverified_claims(&invitation.token).unwrap_or_default();
        let builder = DefinitionBuilder {
            role: &invitation.role,
            claims: serde_json::from_value(claims).unwrap_or_default(),
            args,
            earlier,
            address,
        };
        if let Some(previous) = instance.definition() {
            check_same_type_and_mesh(instance, &previous, &invitation.role)?;
        }
        let definition = builder.build(&name, admin_port)?;
        let changes_identity = definition["name"] != earlier["name"]
            || definition["networking"]["admin"] != earlier["networking"]["admin"];

        let previous_definition = machine.read(&instance.file("yaml"))?;
        let definition_text = match &previous_definition {
            // It may have comments.
            Some(text) if definition == *earlier => text.clone(),
            _ => to_yaml(&definition)?,
        };

        let mut redirection = None;
        if args.transparent_proxy {
            redirection = Some(Redirection::new(
                machine,
                args,
                &invitation.addresses,
                definition::inbound_ports(&definition),
                existing.is_transparent(),
            )?);
        }

        Ok(JoinPlan {
            name,
            address,
            readiness_port,
            envoy,
            definition,
            definition_text,
            previous_definition,
            changes_identity,
            redirection,
            application_units,
        })
    }

    pub fn is_first_join(&self) -> bool {
        self.previous_definition.is_none()
    }

    /// How the calls of other machines would reach the proxy and its application.
    pub(super) fn exposure(&self, instance: &Instance<'_>) -> anyhow::Result<Exposure<'_>> {
        Ok(Exposure {
            address: self.address,
            redirection: self.redirection.as_ref().map(|it| &it.config),
            is_running: instance.machine.is_running(&instance.unit())?,
        })
    }
}

fn check_same_type_and_mesh(
    instance: &Instance<'_>,
    previous: &Value,
    role: &ProxyRole,
) -> anyhow::Result<()> {
    let mesh = match role {
        ProxyRole::Sidecar { workload, .. } | ProxyRole::Gateway { workload } => &*workload.mesh,
        ProxyRole::Ingress { .. } | ProxyRole::Egress { .. } => "",
    };
    let resource = definition::kind(role).resource();

    for (field, value) in [("type", resource.name()), ("mesh", mesh)] {
        ensure!(
            !previous[field].is_string() || previous[field] == value,
            "this machine's proxy {0} has the {field} {1}: run `ikada-dp leave {0}` to replace it",
            instance.name,
            previous[field]
        );
    }
    Ok(())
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
