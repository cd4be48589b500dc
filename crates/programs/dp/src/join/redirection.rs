//! Reads `/etc/ikada/redirect.yaml`, and works out how a join or a leave changes it. The file has
//! an entry for each transparent sidecar of the machine.

use super::{
    args::Join,
    files::FileChange,
    instance::Instance,
    members::MemberHooks,
    overlap,
    ports::PortClaims,
    selection,
    transparent::{self, FIREWALL},
};
use anyhow::{Context, bail, ensure};
use ikada_dp_firewall::config::{self, Config, Scope, SidecarPorts, UNLISTED_WORKLOAD, Workload};
use ikada_enroll::{Machine, to_yaml};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub const CONFIG: &str = crate::survey::REDIRECT_FILE;
/// The first line of a file that did not exist before `join`.
pub const OWN_FILE: &str = "# `ikada-dp join` wrote this file, and `ikada-dp leave` removes it.\n";
const CONTROL_PLANE_PORTS: [&str; 7] = ["5676", "5678", "5680", "5681", "5682", "5685", "5690"];

/// Adds to a list of the file, and keeps what the operator has put there.
fn extend(list: &mut Value, more: impl IntoIterator<Item = String>) {
    let mut items = match list.take() {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        one => vec![one],
    };
    for item in more.into_iter().collect::<BTreeSet<_>>() {
        let item = item
            .parse::<u16>()
            .map_or_else(|_| json!(item), |port| json!(port));
        if !items.contains(&item) {
            items.push(item);
        }
    }
    *list = items.into();
}

/// While a policy restricts calls to the outside, they pass the sidecar. Those to the control plane
/// must not depend on it: root joins again with a new token, and a local node reaches its peers.
fn exclude_control_plane(outbound: &mut Value, machine: &Machine, urls: &[String]) {
    let ports = urls
        .iter()
        .filter_map(|url| reqwest::Url::parse(url).ok()?.port_or_known_default());
    extend(
        &mut outbound["excludePortsForUIDs"],
        ports.map(|port| format!("tcp:{port}:0")),
    );

    if machine.path("/etc/ikada/cp.yaml").exists() {
        extend(
            &mut outbound["excludePorts"],
            CONTROL_PLANE_PORTS.map(str::to_owned),
        );
    }
}

/// The file as it is, or what `join` begins with on a machine that has none.
pub struct RedirectFile {
    text: Option<String>,
    layer: Value,
    pub config: Config,
}

impl RedirectFile {
    pub fn read(machine: &Machine) -> anyhow::Result<RedirectFile> {
        RedirectFile::parse(machine.read(CONFIG)?).with_context(|| format!("correct {CONFIG}"))
    }

    fn parse(text: Option<String>) -> anyhow::Result<RedirectFile> {
        let layer = match &text {
            Some(text) => config::layer(text)?,
            None => json!({"kumaDPUser": "ikada-dp", "redirect": {"dns": {"enabled": true}}}),
        };
        let config = Config::of(vec![layer.clone()])?;
        Ok(RedirectFile {
            text,
            layer,
            config,
        })
    }

    /// The entries of the key `workloads`.
    pub fn listed(&self) -> impl Iterator<Item = &Workload> {
        let workloads = self.config.workloads.iter();
        workloads.filter(|it| it.name != UNLISTED_WORKLOAD)
    }

    pub fn entry(&self, name: &str) -> Option<&Workload> {
        self.listed().find(|it| it.name == name)
    }

    fn default_ports(&self) -> SidecarPorts {
        let redirect = &self.config.redirect;
        SidecarPorts {
            inbound: redirect.inbound.port,
            outbound: redirect.outbound.port,
            dns: redirect.dns.port,
        }
    }

    /// The ports that only the `earlier` file redirects.
    fn newly_excluded(&self, earlier: &RedirectFile) -> BTreeSet<u16> {
        let takes = |file: &RedirectFile, port| file.config.redirect.inbound.takes(port);
        let ports = 1..=u16::MAX;
        (ports.filter(|port| takes(earlier, *port) && !takes(self, *port))).collect()
    }

    /// A file that stays the same keeps its comments.
    fn text_of(&self, layer: &Value) -> anyhow::Result<String> {
        Ok(match &self.text {
            Some(text) if self.layer == *layer => text.clone(),
            Some(text) if !text.starts_with(OWN_FILE) => to_yaml(layer)?,
            _ => format!("{OWN_FILE}{}", to_yaml(layer)?),
        })
    }

    /// Returns the file with this entry in place of the one of its name.
    fn with(&self, workload: &Workload) -> anyhow::Result<Value> {
        let mut layer = self.layer.clone();
        layer["scope"] = json!("mesh");

        // The new entry comes last, so that an error names the earlier owner of what both claim.
        if self.entry(&workload.name) != Some(workload) {
            let others = self.listed().filter(|it| it.name != workload.name);
            layer["workloads"] = serde_json::to_value(Vec::from_iter(others.chain([workload])))?;
        }
        Ok(layer)
    }

    /// Returns the file without the entry of this name.
    pub fn without(&self, name: &str) -> anyhow::Result<RedirectFile> {
        let mut layer = self.layer.clone();
        if self.entry(name).is_some() {
            let others = self.listed().filter(|it| it.name != name);
            layer["workloads"] = serde_json::to_value(Vec::from_iter(others))?;
        }
        RedirectFile::parse(Some(self.text_of(&layer)?))
    }

    pub fn change(&self) -> FileChange {
        FileChange::public(CONFIG.to_owned(), self.text.as_deref().unwrap_or_default())
    }
}

/// The rules that a machine has before a join.
#[derive(Clone, Copy, PartialEq)]
pub enum EarlierRules {
    None,
    /// They close an image until its machine has joined.
    Image,
    /// They send every process to this sidecar, as after a join with 0.6.0.
    Unlisted,
    /// They have the scope `mesh`, and lack this workload.
    Others,
    /// They have this workload.
    Own,
}

/// Which proxies of the machine have joined with `--transparent-proxy`.
#[derive(Clone, Copy)]
pub struct TransparentProxies {
    pub this: bool,
    pub other: bool,
}

/// What the plan of a join has decided before its rules.
pub struct RedirectionInputs<'a> {
    pub args: &'a Join,
    pub control_plane: &'a [String],
    pub inbound_ports: BTreeSet<u16>,
    pub claims: &'a PortClaims,
    pub joined: TransparentProxies,
}

/// The rules that a machine has after a join.
pub struct Redirection {
    pub file: RedirectFile,
    pub workload: Workload,
    pub earlier: EarlierRules,
    /// The rules get this workload with this join. The operator may have listed it before.
    pub is_new: bool,
    pub inbound_ports: BTreeSet<u16>,
    /// The workload before this join.
    earlier_entry: Option<Workload>,
    /// A new sidecar must serve its metrics here.
    pub metrics_port: Option<u16>,
    pub hooks: MemberHooks,
}

fn earlier_rules(
    instance: &Instance<'_>,
    file: &RedirectFile,
    joined: TransparentProxies,
) -> anyhow::Result<EarlierRules> {
    // An interrupted `leave` may have removed the rules and their file.
    let has_rules = ((joined.this || joined.other) && file.text.is_some())
        || instance.machine.is_running(FIREWALL.0)?;
    let is_unlisted = file.config.workload(UNLISTED_WORKLOAD).is_some();

    Ok(if !has_rules {
        EarlierRules::None
    } else if is_unlisted && joined.this {
        EarlierRules::Unlisted
    } else if file.config.scope == Scope::All {
        EarlierRules::Image
    } else if file.entry(instance.name).is_some() {
        EarlierRules::Own
    } else {
        EarlierRules::Others
    })
}

impl Redirection {
    /// Gives the machine's present configuration the scope `mesh`, and the entry of this sidecar.
    pub fn new(
        instance: &Instance<'_>,
        inputs: RedirectionInputs<'_>,
    ) -> anyhow::Result<Redirection> {
        let Instance { machine, name } = *instance;
        let args = inputs.args;
        ensure!(
            machine.has_systemd(),
            "--transparent-proxy needs systemd: without it, use `ikada-dp install \
             transparent-proxy` and `ikada-dp run`"
        );
        ikada_dp_firewall::check_tools(Scope::Mesh)?;

        let present = RedirectFile::read(machine)?;
        ensure!(
            present.config.scope == Scope::Mesh || present.layer["scope"].is_null(),
            "{CONFIG} has `scope: all`, but `join` redirects only the mesh's traffic: remove that \
             line, or use `ikada-dp run`"
        );
        let earlier = earlier_rules(instance, &present, inputs.joined)?;
        let earlier_entry = match earlier {
            EarlierRules::Unlisted => present.config.workload(name),
            _ => present.entry(name),
        };

        let (ports, metrics_port) = match earlier_entry {
            Some(entry) => (entry.ports, None),
            // Its DNS fallback listens on one of them.
            None if earlier == EarlierRules::Image => (present.default_ports(), None),
            None => {
                let chosen = inputs
                    .claims
                    .choose_sidecar_ports(present.default_ports())?;
                (chosen.sidecar, chosen.metrics)
            }
        };
        let inbound_ports = inputs.inbound_ports;
        if let Some(port) = ports.all().iter().find(|it| inbound_ports.contains(it)) {
            bail!("port {port} belongs to the sidecar itself: give it another one in {CONFIG}");
        }
        let workload = selection::workload(name, ports, args, earlier_entry, &inbound_ports)?;

        let mut layer = present.with(&workload)?;
        let redirect = &mut layer["redirect"];
        exclude_control_plane(&mut redirect["outbound"], machine, inputs.control_plane);
        if !args.exclude_inbound_ports.is_empty() {
            extend(
                &mut redirect["inbound"]["excludePorts"],
                args.exclude_inbound_ports.iter().cloned(),
            );
        }
        let file = RedirectFile::parse(Some(present.text_of(&layer)?))?;
        // The exclusions apply to all workloads.
        inputs.claims.check(&file.newly_excluded(&present), false)?;

        let all = &file.config.workloads;
        let is_new = earlier != EarlierRules::Own || !inputs.joined.this;
        if is_new || earlier_entry != Some(&workload) {
            selection::check_kernel(&workload, all.len() == 1)?;
            overlap::refuse(machine, &file, &workload)?;
        }
        Ok(Redirection {
            earlier_entry: earlier_entry.cloned(),
            hooks: MemberHooks::plan(machine, &workload, all),
            file,
            workload,
            earlier,
            is_new,
            inbound_ports,
            metrics_port,
        })
    }

    /// The files that the sidecar depends on too.
    pub fn files(&self, instance: &Instance<'_>) -> [FileChange; 2] {
        [self.file.change(), transparent::capability(instance)]
    }

    pub fn adds_container(&self) -> bool {
        let earlier = self.earlier_entry.as_ref();
        let is_kept = |name: &String| earlier.is_some_and(|it| it.containers.contains(name));
        !self.workload.containers.iter().all(is_kept)
    }

    /// Says who loses the identity, or a way to the application.
    pub fn losses(&self) -> Vec<String> {
        let has_ports = !self.inbound_ports.is_empty();
        let mut lines = selection::losses(self.earlier_entry.as_ref(), &self.workload, has_ports);

        if has_ports && self.hooks.has_bridged_container && self.adds_container() {
            lines.push(
                "Note: calls to a container's own address are plain text. With strict mTLS, other \
                 containers and this machine's processes must call its published port."
                    .to_owned(),
            );
        }
        lines
    }

    /// Says who has the identity.
    pub fn report(&self) -> Vec<String> {
        let is_alone = self.file.config.workloads.len() == 1;
        selection::report(&self.workload, &self.inbound_ports, is_alone)
    }
}

#[cfg(test)]
mod tests;
