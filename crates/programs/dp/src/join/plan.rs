//! Decides how a proxy will run on this machine, and checks that it can. It writes nothing.

use super::{
    args::Join,
    definition::{self, DefinitionBuilder},
    exposure::Exposure,
    instance::{Instance, instances},
    ordering,
    ports::{self, FIRST_READINESS_PORT, PortClaims, readiness_port_of},
    redirection::{RedirectFile, Redirection, RedirectionInputs, TransparentProxies},
    variables::{BINARY, RATE_LIMIT_SERVICE, REDIRECT, REDIS_URL_FILE},
};
use crate::{envoy, plan::own_address::address_towards};
use anyhow::{Context, bail, ensure};
use ikada_dp_common::host;
use ikada_enroll::{Environment, Machine, ProxyInvitation, ProxyRole, to_yaml};
use ikada_model::{ident::name_error, labels::METRICS_PORT};
use ikada_pki::token::unverified_claims;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{net::IpAddr, path::PathBuf, time::Duration};

/// A proxy of the machine other than the one that joins.
struct OtherProxy {
    instance: String,
    /// It is null if its file cannot be read.
    definition: Value,
    readiness_port: u16,
    is_transparent: bool,
}

/// The proxies that the machine already has.
pub struct ExistingProxies {
    /// The variables of the proxy that joins. They are empty at its first join.
    pub own: Environment,
    /// The definition that an earlier join has written, with the operator's edits.
    pub definition: Option<Value>,
    others: Vec<OtherProxy>,
}

impl ExistingProxies {
    pub fn read(instance: &Instance<'_>) -> anyhow::Result<Self> {
        let machine = instance.machine;
        let mut all = instances(machine)?;
        let own = all.remove(instance.name).unwrap_or_default();
        let others = all.iter().map(|(name, environment)| OtherProxy {
            instance: name.clone(),
            definition: Instance { machine, name }.definition().unwrap_or_default(),
            readiness_port: readiness_port_of(environment).unwrap_or(FIRST_READINESS_PORT),
            is_transparent: environment.get(REDIRECT).is_some(),
        });

        let definition = instance.definition().filter(|_| instance.has_joined(&own));
        Ok(ExistingProxies {
            own,
            definition,
            others: others.collect(),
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

    /// Rules without a list of workloads send everything to one sidecar. This fails if the join
    /// would add another, and warns if they take the connections of another kind of proxy.
    pub fn check_redirection(&self, machine: &Machine, role: &ProxyRole) -> anyhow::Result<()> {
        let Some(other) = self.others.iter().find(|it| it.is_transparent) else {
            return Ok(());
        };
        let other = &other.instance;
        if RedirectFile::read(machine).is_ok_and(|file| file.listed().next().is_some()) {
            return Ok(());
        }

        if matches!(role, ProxyRole::Sidecar { .. }) {
            RedirectFile::read(machine)?;
            bail!(
                "this machine redirects all traffic to the sidecar of {other}, so it cannot have a \
                 second one yet: enroll {other} with all ports that need mTLS, and join with that \
                 token first"
            );
        }
        machine.say(&format!(
            "Warning: all inbound connections go to the sidecar of {other}, also those to this \
             proxy, until that sidecar joins again"
        ));
        Ok(())
    }

    fn transparent_proxies(&self) -> TransparentProxies {
        TransparentProxies {
            this: self.is_transparent(),
            other: self.others.iter().any(|it| it.is_transparent),
        }
    }

    fn port_claims(&self, instance: &Instance<'_>) -> PortClaims {
        let mut claims = PortClaims::default();
        for other in &self.others {
            let ports = ports::used_by(&other.definition, other.readiness_port);
            claims.add(&other.instance, other.is_transparent, ports);
        }

        // A join that depends on the file reports its errors later.
        if let Ok(file) = RedirectFile::read(instance.machine) {
            for workload in file.listed().filter(|it| it.name != instance.name) {
                claims.add(&workload.name, true, workload.ports.all());
            }
        }
        claims
    }

    /// The name of a Dataplane that another proxy of this machine has registered is not free.
    fn has_dataplane(&self, role: &ProxyRole, name: &str) -> bool {
        let mut others = self.others.iter().map(|it| &it.definition);
        others.any(|it| it["name"] == name && it["mesh"] == mesh_of(role))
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
        let role = &invitation.role;
        let earlier = existing.definition.as_ref().unwrap_or(&Value::Null);
        definition::check_without_ports(role, args, earlier)?;
        definition::check_stays_closed(role, earlier)?;
        let application_units = ordering::resolve(instance, &args.application_unit)?;
        let name = proxy_name(args, instance.name, |it| existing.has_dataplane(role, it))?;
        let envoy = find_envoy(machine, args, &existing.own).await?;

        let mut port_claims = existing.port_claims(instance);
        port_claims.reserve(definition::token_ports(role).iter().map(|it| it.port));
        let readiness_port = match args.readiness_port.or(readiness_port_of(&existing.own)) {
            Some(port) => port,
            None => port_claims.choose_readiness_port()?,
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

        let claims = unverified_claims(&invitation.token).unwrap_or_default();
        let builder = DefinitionBuilder {
            role,
            claims: serde_json::from_value(claims).unwrap_or_default(),
            args,
            earlier,
            address,
        };
        if let Some(previous) = instance.definition() {
            check_same_type_and_mesh(instance, &previous, role)?;
        }
        let mut definition = builder.build(&name, admin_port)?;
        let used_ports = ports::used_by(&definition, readiness_port);
        port_claims.check(&used_ports, args.transparent_proxy)?;

        let mut redirection = None;
        if args.transparent_proxy {
            port_claims.reserve(used_ports);
            let inputs = RedirectionInputs {
                args,
                control_plane: &invitation.addresses,
                inbound_ports: definition::inbound_ports(&definition),
                claims: &port_claims,
                joined: existing.transparent_proxies(),
            };
            let rules = redirection.insert(Redirection::new(instance, inputs)?);
            if let Some(port) = rules.metrics_port {
                definition["labels"][METRICS_PORT] = json!(port.to_string());
            }
        }

        let changes_identity = definition["name"] != earlier["name"]
            || definition["networking"]["admin"] != earlier["networking"]["admin"];

        let previous_definition = machine.read(&instance.file("yaml"))?;
        let definition_text = match &previous_definition {
            // It may have comments.
            Some(text) if definition == *earlier => text.clone(),
            _ => to_yaml(&definition)?,
        };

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

    /// Whether the rules get a port or a container that they did not have.
    pub fn redirects_more(&self, existing: &ExistingProxies) -> bool {
        let earlier = existing.definition.as_ref().map(definition::inbound_ports);
        self.redirection.as_ref().is_some_and(|rules| {
            rules.adds_container() || !rules.inbound_ports.is_subset(&earlier.unwrap_or_default())
        })
    }

    /// How the calls of other machines would reach the proxy and its application.
    pub(super) fn exposure(&self, instance: &Instance<'_>) -> anyhow::Result<Exposure<'_>> {
        let rules = self.redirection.as_ref();
        let with_containers = rules.filter(|it| it.hooks.has_bridged_container);
        Ok(Exposure {
            address: self.address,
            redirection: rules.map(|it| &it.file.config),
            container_ports: with_containers.map(|it| it.workload.ports),
            is_running: instance.machine.is_running(&instance.unit())?,
        })
    }
}

/// It is empty for a zone proxy.
fn mesh_of(role: &ProxyRole) -> &str {
    match role {
        ProxyRole::Sidecar { workload, .. } | ProxyRole::Gateway { workload } => &workload.mesh,
        ProxyRole::Ingress { .. } | ProxyRole::ClosedIngress { .. } | ProxyRole::Egress { .. } => {
            ""
        }
    }
}

fn check_same_type_and_mesh(
    instance: &Instance<'_>,
    previous: &Value,
    role: &ProxyRole,
) -> anyhow::Result<()> {
    let resource = definition::kind(role).resource();

    for (field, value) in [("type", resource.name()), ("mesh", mesh_of(role))] {
        ensure!(
            !previous[field].is_string() || previous[field] == value,
            "this machine's proxy {0} has the {field} {1}: run `ikada-dp leave {0}` to replace it",
            instance.name,
            previous[field]
        );
    }
    Ok(())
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

fn proxy_name(
    args: &Join,
    instance: &str,
    is_taken: impl Fn(&str) -> bool,
) -> anyhow::Result<String> {
    let name = match &args.name {
        Some(name) => name.clone(),
        None => {
            let host = host::name()?;
            ensure!(
                host.split('.').next() != Some("localhost"),
                "this machine has no host name that could name the proxy: set --name"
            );
            if host.starts_with(&format!("{instance}-")) && !is_taken(&host) {
                host
            } else {
                format!("{instance}-{host}")
            }
        }
    };
    ensure!(
        !is_taken(&name),
        "another proxy of this machine has the name {name}: set --name"
    );
    name_error(&name).map_or(Ok(name.clone()), |problem| {
        bail!("{name:?} cannot name a proxy ({problem}): set --name")
    })
}
