//! Decides what of a Pod's traffic is redirected, and builds the init container that installs or
//! validates the rules.
//!
//! That container gets the result as [`flags`]. With a ConfigMap in the settings it gets a
//! [`config_file`], which the downward API makes of an annotation.

mod config_file;
mod flags;

use crate::{
    Context, InjectError, Injector, PROGRAM, Plan,
    containers::{PULL_POLICY, tmp_mount, variable},
    sidecar,
};
use ikada_k8s_annotations::{
    CNI_NETWORK, CNI_NETWORKS, GATEWAY, TRANSPARENT_PROXY_CONFIG, TRANSPARENT_PROXY_CONFIG_MAP,
    values,
};
use ikada_model::Labels;
use k8s_openapi::api::core::v1::{Capabilities, Container, SecurityContext, VolumeMount};

pub const INIT_VOLUME: &str = "kuma-init-tmp";
pub const CONFIG_FILE: &str = "config.yaml";

// These are the defaults of `install transparent-proxy`, which need not be passed to it.
const DEFAULT_UID: u32 = 5678;
const DEFAULT_INBOUND: u16 = 15006;
const DEFAULT_OUTBOUND: u16 = 15001;
const DEFAULT_DNS: u16 = 15053;

fn split(list: &str) -> Vec<String> {
    values::split_list(list).map(str::to_owned).collect()
}

fn add_port(ports: &mut Vec<String>, port: Option<u16>) {
    if let Some(port @ 1..) = port
        && !ports.contains(&port.to_string())
    {
        ports.push(port.to_string());
    }
}

/// How the init container learns the rules.
struct Arguments {
    of_init: Vec<String>,
    of_validation: Vec<String>,
    mounts: Vec<VolumeMount>,
    has_inbound: bool,
}

impl Injector {
    pub(crate) fn plan_redirection(
        &self,
        plan: &mut Plan<'_>,
        annotations: &Labels,
        context: &Context,
    ) -> Result<(), InjectError> {
        let has_inbound = GATEWAY.get(annotations)? != Some(true);
        let arguments = match self.settings.config_map() {
            None => self.plan_flags(plan, annotations, has_inbound)?,
            Some(name) => {
                let base =
                    config_file::parse(context.redirect_config.as_deref()).map_err(|error| {
                        InjectError::ConfigMap {
                            name: name.to_owned(),
                            error,
                        }
                    })?;
                self.plan_config_file(plan, annotations, base, has_inbound)?
            }
        };
        if !self.settings.cni_enabled {
            plan.init = Some(self.init_container(arguments));
            return Ok(());
        }
        self.check_cni_support(annotations)?;
        CNI_NETWORKS.set(&mut plan.annotations, CNI_NETWORK);
        if arguments.has_inbound {
            plan.init = Some(self.validation_container(arguments));
        } else {
            plan.own_variables
                .push(("IKADA_DP_REQUIRE_RULES", "true".to_owned()));
        }
        Ok(())
    }

    /// The plugin cannot read a Pod's ConfigMap. It would also prefer a configuration that the Pod
    /// has brought to the annotations that injection sets.
    fn check_cni_support(&self, annotations: &Labels) -> Result<(), InjectError> {
        let own_config_map = TRANSPARENT_PROXY_CONFIG_MAP.non_empty(annotations);
        let unsupported = match self.settings.config_map() {
            Some(_) if own_config_map.is_some() => TRANSPARENT_PROXY_CONFIG_MAP,
            None if TRANSPARENT_PROXY_CONFIG.is_set(annotations) => TRANSPARENT_PROXY_CONFIG,
            _ => return Ok(()),
        };
        Err(InjectError::UnsupportedWithCni(unsupported.key))
    }

    /// Builds a container that runs `ikada-dp install COMMAND`.
    fn installer(
        &self,
        command: &str,
        tmp_volume: &str,
        mut mounts: Vec<VolumeMount>,
    ) -> Container {
        mounts.insert(0, tmp_mount(tmp_volume));
        Container {
            image: Some(self.settings.init_container.image.clone()),
            image_pull_policy: Some(PULL_POLICY.to_owned()),
            command: Some([PROGRAM, "install", command].map(str::to_owned).into()),
            volume_mounts: Some(mounts),
            ..Default::default()
        }
    }

    fn init_container(&self, arguments: Arguments) -> Container {
        let uid = self.settings.sidecar_container.uid;
        Container {
            name: "kuma-init".to_owned(),
            args: Some(arguments.of_init),
            security_context: Some(SecurityContext {
                run_as_user: Some(0),
                run_as_group: Some(0),
                capabilities: Some(Capabilities {
                    add: Some(vec!["NET_ADMIN".to_owned(), "NET_RAW".to_owned()]),
                    drop: Some(vec!["ALL".to_owned()]),
                }),
                read_only_root_filesystem: Some(true),
                ..Default::default()
            }),
            resources: Some(self.settings.init_container.resources.requirements()),
            // The image need not know the user, and a Pod has no SSH server to lock out.
            env: Some(vec![
                variable("XTABLES_LOCKFILE", "/tmp/xtables.lock"),
                variable("IKADA_TRANSPARENT_PROXY_KUMA_DP_USER", uid),
                variable("IKADA_TRANSPARENT_PROXY_REDIRECT_SSH", true),
            ]),
            ..self.installer("transparent-proxy", INIT_VOLUME, arguments.mounts)
        }
    }

    fn validation_container(&self, arguments: Arguments) -> Container {
        let mut args = vec!["--config-file=/tmp/.kumactl".to_owned()];
        args.extend(arguments.of_validation);
        Container {
            name: "kuma-validation".to_owned(),
            args: Some(args),
            security_context: Some(self.unprivileged()),
            resources: Some(self.settings.validation_container.resources.requirements()),
            ..self.installer(
                "transparent-proxy-validator",
                sidecar::VOLUME,
                arguments.mounts,
            )
        }
    }
}
