//! `leave`: undoes `init` or `join`, and keeps what they did not create.

use crate::{
    ADVERTISE, DATA, ENVIRONMENT, JOIN_TOKEN, Leave, MEMBER, Node, OTHER_DATA, UNFINISHED, UNIT,
    ZONE_TOKEN_STORED, file, first_start::CERTIFICATE_LIFETIME, local_api::LocalApi,
    restore::RESTORED_FROM,
};
use anyhow::{Context, Result, ensure};
use http::Method;
use serde_json::json;

/// The names that a node and a recovery create in the data directory, without their suffixes.
const OWN_DATA: [&str; 10] = [
    "IDENTITY",
    "LOCK",
    "MAKING",
    "hosts.json",
    "kubernetes-keys.json",
    "log",
    "peer",
    "snapshots",
    "state",
    "tls",
];

/// Removes this machine's node from its cluster, and deletes its data.
pub async fn leave(args: &Leave) -> Result<()> {
    let node = Node::open(&args.machine)?;
    let machine = &node.machine;
    if node.has_data() && machine.is_running(UNIT)? {
        let api = LocalApi::new(&node.config()?)?;
        let status = api
            .get("/cluster")
            .await
            .context("cannot ask the node for its cluster; stop it to leave with --force")?;
        if status["members"]
            .as_array()
            .is_some_and(|members| members.len() > 1)
        {
            let path = format!("/cluster/members/{}:remove", status["node"]);
            api.call(Method::POST, &path, Some(&json!({"force": args.force})))
                .await
                .context("the node was not removed, and keeps its data")?;
            machine.changed(&format!("Removed node {} from its cluster", status["node"]));
        } else {
            ensure!(
                args.force,
                "this is the last node, so leaving deletes all meshes and keys: give --force to \
                 do that"
            );
        }
    } else if node.has_data() || node.was_member() {
        ensure!(
            args.force,
            "the node does not run, so it cannot leave by itself: run `ikadactl cluster remove` \
             on a member, then give --force here"
        );
    } else if machine.is_running(UNIT)? {
        ensure!(args.force, OTHER_DATA);
    }
    machine.disable(UNIT)?;
    node.remove_data()?;
    node.remove_settings()?;
    machine.uninstall_unit(UNIT)?;
    machine.finish("This machine runs no node.");
    Ok(())
}

fn is_own_data(name: &str) -> bool {
    // A write that was cut off leaves `NAME.tmp` or `.NAME.RANDOM`.
    let unfinished = name
        .strip_suffix(".tmp")
        .or_else(|| Some(name.strip_prefix('.')?.rsplit_once('.')?.0));
    OWN_DATA.contains(&unfinished.unwrap_or(name)) || name.starts_with("before-recovery-")
}

impl Node {
    /// The directory stays, because it may be a mount point.
    fn remove_data(&self) -> Result<()> {
        // A unit with `DynamicUser` kept its data below /var/lib/private.
        for directory in [DATA, "/var/lib/private/ikada-cp"] {
            let entries = std::fs::read_dir(self.machine.path(directory));
            for entry in entries.into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                let path = format!("{directory}/{name}");
                if is_own_data(&name) {
                    self.machine.remove(&path)?;
                } else if !ikada_raft::KEPT_DIRS.contains(&name.as_str()) {
                    self.machine.say(&format!(
                        "Keeping {path}, which no node created. Move it before you set up another"
                    ));
                }
            }
        }
        Ok(())
    }

    fn remove_settings(&self) -> Result<()> {
        let own = [ADVERTISE, CERTIFICATE_LIFETIME, JOIN_TOKEN];
        let is_own = |(name, _): (String, String)| own.contains(&name.as_str());
        if !self.environment.variables().all(is_own) {
            self.keep_copy(ENVIRONMENT)?;
        }
        if self.file.has_operators_settings() {
            self.keep_copy(file::PATH)?;
        }

        for path in [
            RESTORED_FROM,
            ZONE_TOKEN_STORED,
            UNFINISHED,
            MEMBER,
            ENVIRONMENT,
            file::PATH,
        ] {
            self.machine.remove(path)?;
        }
        Ok(())
    }

    /// The file itself must go, because it ties the machine to the cluster that it has left.
    fn keep_copy(&self, path: &str) -> Result<()> {
        if let Some(text) = self.machine.read(path)? {
            self.machine
                .say(&format!("{path} may have settings of your own"));
            self.machine.write(&format!("{path}.saved"), &text, 0o600)?;
        }
        Ok(())
    }
}
