//! Decides what of a Pod's traffic is redirected, and builds the init container that installs or
//! validates the rules.
//!
//! That container gets the result as flags. With a ConfigMap in the settings it gets a file, which
//! the downward API makes of an annotation.

use crate::{
    Context, Injector, PROGRAM, Plan, Settings,
    annotations::Annotations,
    json::{field, fields, items, list},
    sidecar,
};
use serde_json::{Value, json};
use std::net::IpAddr;

pub const INIT_VOLUME: &str = "kuma-init-tmp";
pub const GATEWAY: &str = "kuma.io/gateway";
pub const FAMILY_MODE: &str = "kuma.io/transparent-proxying-ip-family-mode";
pub const DNS: &str = "kuma.io/builtin-dns";
pub const DNS_PORT: &str = "kuma.io/builtin-dns-port";
pub const DNS_LOGGING: &str = "kuma.io/builtin-dns-logging";
const FOR_UIDS: &str = "traffic.kuma.io/exclude-outbound-ports-for-uids";
const DROP_INVALID: &str = "traffic.kuma.io/drop-invalid-packets";
const LOGS: &str = "traffic.kuma.io/iptables-logs";
const CONFIG: &str = "traffic.kuma.io/transparent-proxy-config";
const OWN_CONFIG_MAP: &str = "traffic.kuma.io/transparent-proxy-configmap-name";
/// The defaults of `install transparent-proxy`, which get no flag.
const DEFAULT_UID: u32 = 5678;
const DEFAULT_MODE: &str = "dualstack";
const DEFAULT_INBOUND: u16 = 15006;
const DEFAULT_OUTBOUND: u16 = 15001;
const DEFAULT_DNS: u16 = 15053;

/// A list of ports or addresses that are not redirected.
pub struct Exclusion {
    /// The end of the annotation is also the flag.
    pub annotation: &'static str,
    pub setting: &'static str,
    direction: &'static str,
    key: &'static str,
}

const PORTS: &str = "excludePorts";
const ADDRESSES: &str = "excludePortsForIPs";
pub const EXCLUSIONS: [Exclusion; 4] = [
    Exclusion {
        annotation: "traffic.kuma.io/exclude-outbound-ports",
        setting: "excludeOutboundPorts",
        direction: "outbound",
        key: PORTS,
    },
    Exclusion {
        annotation: "traffic.kuma.io/exclude-outbound-ips",
        setting: "excludeOutboundIPs",
        direction: "outbound",
        key: ADDRESSES,
    },
    Exclusion {
        annotation: "traffic.kuma.io/exclude-inbound-ports",
        setting: "excludeInboundPorts",
        direction: "inbound",
        key: PORTS,
    },
    Exclusion {
        annotation: "traffic.kuma.io/exclude-inbound-ips",
        setting: "excludeInboundIPs",
        direction: "inbound",
        key: ADDRESSES,
    },
];

fn split(list: &str) -> Vec<String> {
    list.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

fn add_port(ports: &mut Vec<String>, port: Option<u16>) {
    ports.extend(
        port.filter(|port| *port != 0)
            .map(|port| port.to_string())
            .filter(|port| !ports.contains(port)),
    );
}

impl Exclusion {
    pub fn in_settings(&self, settings: &Settings) -> String {
        settings
            .sidecar_traffic
            .get(self.setting)
            .map(|items| items.join(","))
            .unwrap_or_default()
    }

    /// A mistake would otherwise show only as an init container that fails again and again.
    pub fn check(&self, list: &str) -> Result<(), String> {
        let is_ports = |item: &str| {
            item.splitn(2, '-')
                .all(|port| port.trim().parse::<u16>().is_ok())
        };
        let is_network = |item: &str| {
            let (address, bits) = item.split_once('/').unwrap_or((item, "0"));
            address.parse::<IpAddr>().is_ok_and(|ip| {
                bits.parse::<u8>()
                    .is_ok_and(|bits| bits <= if ip.is_ipv4() { 32 } else { 128 })
            })
        };
        let is_valid = |item: &str| {
            if self.key == PORTS {
                is_ports(item)
            } else {
                is_network(item)
            }
        };
        let what = if self.key == PORTS {
            "a port"
        } else {
            "an address or a network"
        };
        split(list)
            .iter()
            .find(|item| !is_valid(item))
            .map_or(Ok(()), |item| Err(format!("{item:?} is not {what}")))
    }

    fn given<'a>(&self, given: Annotations<'a>) -> Result<Option<&'a str>, String> {
        given
            .text(self.annotation)
            .map(|list| {
                self.check(list)
                    .map(|()| list)
                    .map_err(|e| format!("annotation {:?}: {e}", self.annotation))
            })
            .transpose()
    }

    fn is_of_inbound_ports(&self) -> bool {
        (self.direction, self.key) == ("inbound", PORTS)
    }
}

pub fn family_mode(mode: &str) -> Result<&str, String> {
    match mode {
        "" => Ok(DEFAULT_MODE),
        _ if [DEFAULT_MODE, "ipv4"].contains(&mode.to_ascii_lowercase().as_str()) => Ok(mode),
        _ => Err(format!("{mode:?} is neither dualstack nor ipv4")),
    }
}

fn given_mode(given: Annotations<'_>) -> Result<Option<&str>, String> {
    given
        .text(FAMILY_MODE)
        .map(family_mode)
        .transpose()
        .map_err(|e| format!("annotation {FAMILY_MODE:?}: {e}"))
}

/// How the init container learns the rules.
struct Arguments {
    of_init: Vec<String>,
    of_validation: Vec<String>,
    mounts: Vec<Value>,
    has_inbound: bool,
}

impl Injector {
    pub(crate) fn plan_redirection(
        &self,
        plan: &mut Plan<'_>,
        given: Annotations<'_>,
        context: &Context,
    ) -> Result<(), String> {
        let settings = &self.settings;
        let has_inbound = given.switch(GATEWAY)? != Some(true);
        let Arguments {
            of_init,
            of_validation,
            mounts,
            has_inbound,
        } = match self.config_map() {
            None => self.as_flags(plan, given, has_inbound)?,
            Some(name) => {
                let text = context
                    .redirect_config
                    .as_deref()
                    .filter(|text| !text.trim().is_empty());
                let base = text
                    .ok_or_else(|| "it is missing, or has no config.yaml".to_owned())
                    .and_then(|text| match ikada_model::yaml::parse(text) {
                        Ok(base) if base.is_object() => Ok(base),
                        Ok(_) => Err("config.yaml is not a mapping".to_owned()),
                        Err(e) => Err(e.to_string()),
                    });
                let base = base.map_err(|e| {
                    format!(
                        "could not retrieve transparent proxy configuration from the ConfigMap \
                         {name}: {e}"
                    )
                })?;
                self.as_file(plan, given, base, has_inbound)?
            }
        };
        let container = |name: &str, command: &str, volume: &str, args: Vec<String>| {
            json!({
                "name": name,
                "image": settings.init_container.image,
                "imagePullPolicy": "IfNotPresent",
                "command": [PROGRAM, "install", command],
                "args": args,
                "volumeMounts": Vec::from_iter(
                    [
                        json!({"name": volume, "mountPath": "/tmp"})
                    ].into_iter().chain(mounts.iter().cloned())
                ),
            })
        };
        if settings.cni_enabled {
            // The plugin cannot read a Pod's ConfigMap, and would prefer a file that the Pod has
            // brought to the annotations that are set here.
            let unsupported = if self.config_map().is_some() {
                OWN_CONFIG_MAP
            } else {
                CONFIG
            };
            if given
                .text(unsupported)
                .is_some_and(|value| unsupported == CONFIG || !value.is_empty())
            {
                return Err(format!(
                    "annotation {unsupported:?} is not supported with the CNI plugin"
                ));
            }
            plan.own_variables
                .extend((!has_inbound).then(|| ("IKADA_DP_REQUIRE_RULES", "true".to_owned())));
            plan.annotations.insert(
                "k8s.v1.cni.cncf.io/networks".to_owned(),
                "kuma-cni".to_owned(),
            );
            let args = ["--config-file=/tmp/.kumactl".to_owned()]
                .into_iter()
                .chain(of_validation)
                .collect();
            let mut validation = container(
                "kuma-validation",
                "transparent-proxy-validator",
                sidecar::VOLUME,
                args,
            );
            validation["securityContext"] = self.unprivileged();
            validation["resources"] = settings.validation_container.resources.to_json();
            plan.init = has_inbound.then_some(validation);
            return Ok(());
        }
        let mut init = container("kuma-init", "transparent-proxy", INIT_VOLUME, of_init);
        let capabilities = json!({"add": ["NET_ADMIN", "NET_RAW"], "drop": ["ALL"]});
        init["securityContext"] = json!({
            "runAsUser": 0,
            "runAsGroup": 0,
            "capabilities": capabilities,
            "readOnlyRootFilesystem": true,
        });
        init["resources"] = settings.init_container.resources.to_json();
        // The image need not know the user, and a Pod has no SSH server to lock out.
        init["env"] = json!([
            {"name": "XTABLES_LOCKFILE", "value": "/tmp/xtables.lock"},
            {
                "name": "IKADA_TRANSPARENT_PROXY_KUMA_DP_USER",
                "value": settings.sidecar_container.uid.to_string(),
            },
            {"name": "IKADA_TRANSPARENT_PROXY_REDIRECT_SSH", "value": "true"},
        ]);
        plan.init = Some(init);
        Ok(())
    }

    /// The annotations get the result too, for the Dataplane and for the CNI plugin.
    fn as_flags(
        &self,
        plan: &mut Plan<'_>,
        given: Annotations<'_>,
        has_inbound: bool,
    ) -> Result<Arguments, String> {
        let settings = &self.settings;
        let sidecar = &self.settings.sidecar_container;
        let inbound = sidecar.redirect_port_inbound;
        let outbound = sidecar.redirect_port_outbound;
        let mode = given_mode(given)?.unwrap_or(family_mode(&sidecar.ip_family_mode)?);
        let probe_port = plan.probing.proxy_port;
        let mut set = |key: &str, value: &dyn ToString| {
            plan.annotations.insert(key.to_owned(), value.to_string())
        };
        set("kuma.io/transparent-proxying", &"enabled");
        set("kuma.io/sidecar-uid", &sidecar.uid);
        set("kuma.io/transparent-proxying-inbound-port", &inbound);
        set("kuma.io/transparent-proxying-outbound-port", &outbound);
        set(FAMILY_MODE, &mode);

        let mut exclusions = [const { None }; 4];
        for (exclusion, flag) in EXCLUSIONS.iter().zip(&mut exclusions) {
            let mut text = exclusion
                .given(given)?
                .map_or_else(|| exclusion.in_settings(settings), str::to_owned);
            let mut items = split(&text);
            if exclusion.is_of_inbound_ports() {
                add_port(&mut items, self.readiness_port());
                text = items.join(",");
                add_port(&mut items, Some(probe_port));
            }
            if !text.is_empty() {
                set(exclusion.annotation, &text);
            }
            *flag = (!items.is_empty()).then(|| {
                format!(
                    "--{}={}",
                    exclusion.annotation.trim_start_matches("traffic.kuma.io/"),
                    items.join(",")
                )
            });
        }
        let [
            outbound_ports,
            outbound_addresses,
            inbound_ports,
            inbound_addresses,
        ] = exclusions;

        let mut flags = Vec::from_iter(
            (sidecar.uid != DEFAULT_UID).then(|| format!("--kuma-dp-user={}", sidecar.uid)),
        );
        let mode_flag = format!("--ip-family-mode={}", mode.to_ascii_lowercase());
        flags.extend((!mode.eq_ignore_ascii_case(DEFAULT_MODE)).then(|| mode_flag.clone()));
        flags.extend(
            (outbound != DEFAULT_OUTBOUND).then(|| format!("--redirect-outbound-port={outbound}")),
        );
        flags.extend(outbound_ports.into_iter().chain(outbound_addresses));
        flags.extend(
            given
                .list(FOR_UIDS, ';')
                .map(|item| format!("--exclude-outbound-ports-for-uids={item}")),
        );
        if has_inbound {
            flags.extend(
                (inbound != DEFAULT_INBOUND).then(|| format!("--redirect-inbound-port={inbound}")),
            );
            flags.extend(inbound_ports.into_iter().chain(inbound_addresses));
        } else {
            flags.push("--redirect-inbound=false".to_owned());
        }
        if given.switch(DNS)?.unwrap_or(settings.dns.enabled) {
            let port = given.number(DNS_PORT)?.unwrap_or(settings.dns.port);
            set(DNS, &"enabled");
            set(DNS_PORT, &port);
            set(
                DNS_LOGGING,
                &given.switch(DNS_LOGGING)?.unwrap_or(settings.dns.logging),
            );
            flags.push("--redirect-all-dns-traffic".to_owned());
            flags.extend((port != DEFAULT_DNS).then(|| format!("--redirect-dns-port={port}")));
        }
        for (key, flag) in [
            (DROP_INVALID, "--drop-invalid-packets"),
            (LOGS, "--iptables-logs"),
        ] {
            flags.extend((given.boolean(key)? == Some(true)).then(|| flag.to_owned()));
        }
        flags.push("--verbose".to_owned());
        Ok(Arguments {
            of_init: flags,
            of_validation: vec![mode_flag, format!("--validation-server-port={inbound}")],
            mounts: Vec::new(),
            has_inbound,
        })
    }

    /// The last of settings, ConfigMap and annotations that has a value wins. The user and the
    /// ports come from the settings alone.
    fn merged(
        &self,
        mut config: Value,
        given: Annotations<'_>,
        has_inbound: bool,
        probe_port: u16,
    ) -> Result<Value, String> {
        let settings = &self.settings;
        let sidecar = &self.settings.sidecar_container;
        let base = config.clone();
        // A default is left out, and replaces what the ConfigMap has.
        let mut set = |path: &[&str], value: Value, default: Value| {
            let Some((last, parents)) = path.split_last() else {
                return;
            };
            if value != default {
                *path.iter().fold(&mut config, |at, name| field(at, name)) = value;
            } else if let Some(parent) = parents
                .iter()
                .try_fold(&mut config, |at, name| at.get_mut(name))
            {
                fields(parent).remove(*last);
            }
        };
        set(
            &["kumaDPUser"],
            sidecar.uid.to_string().into(),
            DEFAULT_UID.to_string().into(),
        );
        set(&["cniMode"], settings.cni_enabled.into(), false.into());
        let mode = given_mode(given)?
            .or(base["ipFamilyMode"].as_str())
            .unwrap_or(&sidecar.ip_family_mode);
        set(
            &["ipFamilyMode"],
            family_mode(mode)?.to_ascii_lowercase().into(),
            DEFAULT_MODE.into(),
        );
        set(
            &["redirect", "outbound", "port"],
            sidecar.redirect_port_outbound.into(),
            DEFAULT_OUTBOUND.into(),
        );
        set(
            &["redirect", "inbound", "port"],
            sidecar.redirect_port_inbound.into(),
            DEFAULT_INBOUND.into(),
        );
        set(
            &["redirect", "inbound", "enabled"],
            has_inbound.into(),
            true.into(),
        );
        let dns = &base["redirect"]["dns"];
        let in_config_map = (dns["captureAll"] == true)
            .then_some(true)
            .or(dns["enabled"].as_bool());
        let has_dns = given
            .switch(DNS)?
            .or(in_config_map)
            .unwrap_or(settings.dns.enabled);
        set(
            &["redirect", "dns", "enabled"],
            has_dns.into(),
            false.into(),
        );
        set(
            &["redirect", "dns", "captureAll"],
            (has_dns
                && dns["captureAll"]
                    .as_bool()
                    .unwrap_or(dns["enabled"] != true))
            .into(),
            false.into(),
        );
        set(
            &["redirect", "dns", "port"],
            if has_dns {
                settings.dns.port
            } else {
                DEFAULT_DNS
            }
            .into(),
            DEFAULT_DNS.into(),
        );
        for exclusion in EXCLUSIONS
            .iter()
            .filter(|exclusion| has_inbound || exclusion.direction == "outbound")
        {
            let listed = &base["redirect"][exclusion.direction][exclusion.key];
            let listed = if listed.is_array() || listed.is_null() {
                list(listed)
            } else {
                std::slice::from_ref(listed)
            };
            let listed: Vec<String> = listed
                .iter()
                .map(|item| {
                    item.as_str()
                        .map_or_else(|| item.to_string(), str::to_owned)
                })
                .collect();
            let layers = [
                exclusion.given(given)?.unwrap_or_default().to_owned(),
                listed.join(","),
                exclusion.in_settings(settings),
            ];
            let mut items = layers
                .iter()
                .map(|layer| split(layer))
                .find(|items| !items.is_empty())
                .unwrap_or_default();
            if exclusion.is_of_inbound_ports() {
                [self.readiness_port(), Some(probe_port)]
                    .into_iter()
                    .for_each(|port| add_port(&mut items, port));
            }
            let typed = items
                .into_iter()
                .map(|item| item.parse::<u16>().map_or(item.into(), Value::from));
            set(
                &["redirect", exclusion.direction, exclusion.key],
                typed.collect(),
                json!([]),
            );
        }
        if given.text(FOR_UIDS).is_some() {
            set(
                &["redirect", "outbound", "excludePortsForUIDs"],
                given.list(FOR_UIDS, ';').collect(),
                json!([]),
            );
        }
        for (key, path) in [
            (DROP_INVALID, &["dropInvalidPackets"][..]),
            (LOGS, &["log", "enabled"]),
        ] {
            given
                .boolean(key)?
                .into_iter()
                .for_each(|is_on| set(path, is_on.into(), false.into()));
        }
        Ok(config)
    }

    fn as_file(
        &self,
        plan: &mut Plan<'_>,
        given: Annotations<'_>,
        base: Value,
        has_inbound: bool,
    ) -> Result<Arguments, String> {
        let has_inbound = has_inbound && base["redirect"]["inbound"]["enabled"] != false;
        let config = self.merged(base, given, has_inbound, plan.probing.proxy_port)?;
        plan.annotations.insert(
            CONFIG.to_owned(),
            serde_saphyr::to_string(&config).map_err(|e| e.to_string())?,
        );
        let file = json!({
            "path": "config.yaml",
            "fieldRef": {"fieldPath": format!("metadata.annotations['{CONFIG}']")},
        });
        let own = given
            .text(OWN_CONFIG_MAP)
            .filter(|name| !name.is_empty())
            .map(|name| ("custom", "configMap", json!({"name": name})));
        let mut arguments = Arguments {
            of_init: Vec::new(),
            of_validation: Vec::new(),
            mounts: Vec::new(),
            has_inbound,
        };
        for (layer, kind, source) in [("base", "downwardAPI", json!({"items": [file]}))]
            .into_iter()
            .chain(own)
        {
            let name = format!("transparent-proxy-{layer}");
            let directory = format!("/tmp/transparent-proxy/{layer}");
            plan.volumes.push(json!({"name": name, kind: source}));
            arguments
                .mounts
                .push(json!({"name": name, "mountPath": directory, "readOnly": true}));
            arguments
                .of_init
                .push(format!("--config={directory}/config.yaml"));
            arguments.of_validation.push(format!(
                "--transparent-proxy-config={directory}/config.yaml"
            ));
        }
        items(&mut plan.sidecar, "args").extend(
            arguments
                .of_validation
                .iter()
                .map(|flag| flag.as_str().into()),
        );
        items(&mut plan.sidecar, "volumeMounts").splice(1..1, arguments.mounts.iter().cloned());
        Ok(arguments)
    }
}
