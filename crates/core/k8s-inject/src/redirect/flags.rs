//! Passes the redirection to the init container as flags. The Pod's annotations get the result
//! too, for the Dataplane and for the CNI plugin.

use super::{
    Arguments, DEFAULT_DNS, DEFAULT_INBOUND, DEFAULT_OUTBOUND, DEFAULT_UID, add_port, split,
};
use crate::{InjectError, Injector, Plan};
use ikada_k8s_annotations::{
    Annotation, DNS, DNS_LOGGING, DNS_PORT, DROP_INVALID_PACKETS, EXCLUDE_INBOUND_IPS,
    EXCLUDE_INBOUND_PORTS, EXCLUDE_OUTBOUND_IPS, EXCLUDE_OUTBOUND_PORTS,
    EXCLUDE_OUTBOUND_PORTS_FOR_UIDS, INBOUND_PORT, IP_FAMILY_MODE, IPTABLES_LOGS, OUTBOUND_PORT,
    SIDECAR_UID, TRANSPARENT_PROXYING, values,
};
use ikada_model::Labels;

fn list_flag(flag: &str, items: &[String]) -> Option<String> {
    (!items.is_empty()).then(|| format!("{flag}={}", items.join(",")))
}

/// Returns the list in a Pod's annotation, or else that of the settings, and records it.
fn plan_exclusions(
    plan: &mut Plan<'_>,
    annotations: &Labels,
    annotation: Annotation,
    setting: &[String],
) -> Result<Vec<String>, InjectError> {
    let list = annotation
        .get(annotations)?
        .unwrap_or_else(|| setting.join(","));
    if !list.is_empty() {
        annotation.set(&mut plan.annotations, &list);
    }
    Ok(split(&list))
}

impl Injector {
    pub(super) fn plan_flags(
        &self,
        plan: &mut Plan<'_>,
        annotations: &Labels,
        has_inbound: bool,
    ) -> Result<Arguments, InjectError> {
        let sidecar = &self.settings.sidecar_container;
        let mode = match IP_FAMILY_MODE.get(annotations)? {
            Some(mode) => mode,
            None => values::ip_family_mode(&sidecar.ip_family_mode)?.to_owned(),
        };
        TRANSPARENT_PROXYING.set(&mut plan.annotations, "enabled");
        SIDECAR_UID.set(&mut plan.annotations, sidecar.uid);
        IP_FAMILY_MODE.set(&mut plan.annotations, &mode);

        let mut flags = Vec::new();
        if sidecar.uid != DEFAULT_UID {
            flags.push(format!("--kuma-dp-user={}", sidecar.uid));
        }
        let mode_flag = format!("--ip-family-mode={}", mode.to_ascii_lowercase());
        if !mode.eq_ignore_ascii_case(values::DUAL_STACK) {
            flags.push(mode_flag.clone());
        }
        flags.extend(self.outbound_flags(plan, annotations)?);
        // A gateway gets the inbound annotations too.
        let inbound_flags = self.inbound_flags(plan, annotations)?;
        if has_inbound {
            flags.extend(inbound_flags);
        } else {
            flags.push("--redirect-inbound=false".to_owned());
        }
        flags.extend(self.dns_flags(plan, annotations)?);
        if DROP_INVALID_PACKETS.get(annotations)? == Some(true) {
            flags.push("--drop-invalid-packets".to_owned());
        }
        if IPTABLES_LOGS.get(annotations)? == Some(true) {
            flags.push("--iptables-logs".to_owned());
        }
        flags.push("--verbose".to_owned());
        Ok(Arguments {
            of_init: flags,
            of_validation: vec![
                mode_flag,
                format!("--validation-server-port={}", sidecar.redirect_port_inbound),
            ],
            mounts: Vec::new(),
            has_inbound,
        })
    }

    fn outbound_flags(
        &self,
        plan: &mut Plan<'_>,
        annotations: &Labels,
    ) -> Result<Vec<String>, InjectError> {
        let traffic = &self.settings.sidecar_traffic;
        let port = self.settings.sidecar_container.redirect_port_outbound;
        OUTBOUND_PORT.set(&mut plan.annotations, port);
        let ports = plan_exclusions(
            plan,
            annotations,
            EXCLUDE_OUTBOUND_PORTS,
            &traffic.exclude_outbound_ports,
        )?;
        let ips = plan_exclusions(
            plan,
            annotations,
            EXCLUDE_OUTBOUND_IPS,
            &traffic.exclude_outbound_ips,
        )?;

        let mut flags = Vec::new();
        if port != DEFAULT_OUTBOUND {
            flags.push(format!("--redirect-outbound-port={port}"));
        }
        flags.extend(list_flag("--exclude-outbound-ports", &ports));
        flags.extend(list_flag("--exclude-outbound-ips", &ips));
        for item in EXCLUDE_OUTBOUND_PORTS_FOR_UIDS.items(annotations) {
            flags.push(format!("--exclude-outbound-ports-for-uids={item}"));
        }
        Ok(flags)
    }

    fn inbound_flags(
        &self,
        plan: &mut Plan<'_>,
        annotations: &Labels,
    ) -> Result<Vec<String>, InjectError> {
        let traffic = &self.settings.sidecar_traffic;
        let port = self.settings.sidecar_container.redirect_port_inbound;
        INBOUND_PORT.set(&mut plan.annotations, port);
        let list = EXCLUDE_INBOUND_PORTS
            .get(annotations)?
            .unwrap_or_else(|| traffic.exclude_inbound_ports.join(","));
        let mut ports = split(&list);
        add_port(&mut ports, self.readiness_port());
        if !ports.is_empty() {
            EXCLUDE_INBOUND_PORTS.set(&mut plan.annotations, ports.join(","));
        }
        // The probe proxy's port has an annotation of its own.
        add_port(&mut ports, Some(plan.probing.proxy_port));
        let ips = plan_exclusions(
            plan,
            annotations,
            EXCLUDE_INBOUND_IPS,
            &traffic.exclude_inbound_ips,
        )?;

        let mut flags = Vec::new();
        if port != DEFAULT_INBOUND {
            flags.push(format!("--redirect-inbound-port={port}"));
        }
        flags.extend(list_flag("--exclude-inbound-ports", &ports));
        flags.extend(list_flag("--exclude-inbound-ips", &ips));
        Ok(flags)
    }

    fn dns_flags(
        &self,
        plan: &mut Plan<'_>,
        annotations: &Labels,
    ) -> Result<Vec<String>, InjectError> {
        let dns = &self.settings.dns;
        if !DNS.get(annotations)?.unwrap_or(dns.enabled) {
            return Ok(Vec::new());
        }
        let port = DNS_PORT.get(annotations)?.unwrap_or(dns.port);
        let logging = DNS_LOGGING.get(annotations)?.unwrap_or(dns.logging);
        DNS.set(&mut plan.annotations, "enabled");
        DNS_PORT.set(&mut plan.annotations, port);
        DNS_LOGGING.set(&mut plan.annotations, logging);

        let mut flags = vec!["--redirect-all-dns-traffic".to_owned()];
        if port != DEFAULT_DNS {
            flags.push(format!("--redirect-dns-port={port}"));
        }
        Ok(flags)
    }
}
