//! Installs and removes the node of a machine: `ikada-cp init`, `join` and `leave`. Each can be run
//! again, also after it was interrupted.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

mod agree;
mod args;
mod file;
mod first_start;
mod leave;
mod local_api;
mod restore;
mod snapshot_progress;

pub use args::{Init, Join, Leave};
pub use leave::leave;
pub use restore::{FormerCluster, ReadFormerCluster};
pub use snapshot_progress::SnapshotProgress;

use anyhow::{Context, Result, bail, ensure};
use file::{ConfigFile, JOIN_ADDRESSES};
use http::Method;
use ikada_api_types::cluster_status::MemberInfo;
use ikada_config::{Config, Flags, files::AddedFiles};
use ikada_enroll::{
    API_SOCKET, ClusterSettings, Environment, Invitation, Machine, MachineArgs, ZoneInvitation,
    fingerprint,
};
use local_api::LocalApi;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    io::Write,
    net::{SocketAddr, ToSocketAddrs, UdpSocket},
    process::Command,
};

const UNIT: &str = "ikada-cp.service";
const UNIT_FILE: &str = include_str!("../../../../deploy/systemd/ikada-cp.service");
const USERS: &str = include_str!("../../../../deploy/sysusers.d/ikada-cp.conf");
const DIRECTORIES: &str = include_str!("../../../../deploy/tmpfiles.d/ikada-cp.conf");
const ENVIRONMENT: &str = "/etc/ikada/cp.env";
const DATA: &str = "/var/lib/ikada-cp";
/// Holds the fingerprint of the zone token that was last stored in the cluster.
const ZONE_TOKEN_STORED: &str = "/etc/ikada/zone-token.sha256";
/// Exists from the start of the first `init` until its end. A later one finishes what is
/// left.
const UNFINISHED: &str = "/etc/ikada/init-unfinished";
/// The unit creates it when the node has started.
const MEMBER: &str = "/etc/ikada/cp.member";
const OTHER_DATA: &str = "the unit ikada-cp runs a node whose data is not in /var/lib/ikada-cp, \
                          and this command cannot manage such a node";
const ADVERTISE: &str = "IKADA_RAFT_ADVERTISE";
const JOIN_TOKEN: &str = "IKADA_RAFT_JOIN_TOKEN";

/// The node of this machine, with the files that it is to have.
struct Node {
    machine: Machine,
    file: ConfigFile,
    environment: Environment,
}

/// The address from which this machine reaches one of these. Nothing is sent.
fn address_towards(peers: &[String]) -> Option<String> {
    let source = |peer: SocketAddr| {
        let socket = UdpSocket::bind(if peer.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })
        .ok()?;
        socket.connect(peer).ok()?;
        let ip = socket.local_addr().ok()?.ip();
        Some(if ip.is_ipv6() {
            format!("[{ip}]")
        } else {
            ip.to_string()
        })
    };
    peers
        .iter()
        .filter_map(|peer| peer.to_socket_addrs().ok())
        .flatten()
        .find_map(source)
}

impl Node {
    /// Gives a new node of a zone the HTTP proxy of this command.
    fn keep_http_proxy(&mut self) {
        let variable = |name: &str| std::env::var(name).ok();
        let environment = &mut self.environment;
        environment.keep_http_proxy(&self.machine, "node", ENVIRONMENT, variable);
    }

    fn open(args: &MachineArgs) -> Result<Node> {
        let machine = Machine::open(args)?;
        let mut file = ConfigFile::parse(machine.read(file::PATH)?)?;
        for path in AddedFiles::of(&machine.path(file::PATH))?.settings {
            file.read_added(&path)?;
        }

        Ok(Node {
            file,
            environment: machine.environment(ENVIRONMENT)?,
            machine,
        })
    }

    fn has_data(&self) -> bool {
        // A unit with `DynamicUser` kept its data below /var/lib/private.
        [DATA, "/var/lib/private/ikada-cp"]
            .iter()
            .any(|data| self.machine.path(data).join("IDENTITY").exists())
    }

    /// Whether the files outside of the data directory tie this machine to a cluster.
    fn was_member(&self) -> bool {
        self.file.get(JOIN_ADDRESSES).is_some() || self.machine.path(MEMBER).exists()
    }

    /// The variables that the node will have. A background process also inherits those of this
    /// command.
    fn variables(&self) -> BTreeMap<String, String> {
        let inherited = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        inherited
            .filter(|_| !self.machine.has_systemd())
            .chain(self.environment.variables())
            .collect()
    }

    /// The configuration that the node will have.
    fn config(&self) -> Result<Config> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("cp.yaml");
        std::fs::write(&file, self.file.text()?)?;
        std::os::unix::fs::symlink(
            self.machine.path(file::DIRECTORY),
            ikada_config::files::directory_of(&file),
        )?;

        let flags = Flags {
            data_dir: Some(self.machine.path(DATA)),
            ..Flags::default()
        };
        let loaded = Config::load(Some(&file), self.variables(), &flags);
        let named = |e: anyhow::Error| {
            anyhow::anyhow!(
                format!("{e:#}").replace(&*folder.path().to_string_lossy(), "/etc/ikada")
            )
        };
        Ok(loaded
            .map_err(named)
            .context("the node's configuration would not be valid")?
            .0)
    }

    fn configure(
        &mut self,
        settings: &ClusterSettings,
        advertise: Option<&str>,
        peers: &[String],
    ) -> Result<()> {
        let has_data = self.has_data();
        self.file.apply(settings, has_data)?;
        self.place_audit_log()?;
        if !has_data {
            let is_global = self.file.get("mode").is_some_and(|mode| mode == "global");
            self.file
                .secure(is_global, &self.machine.path(API_SOCKET).to_string_lossy())?;
        }
        let is_set =
            self.environment.get(ADVERTISE).is_some() || self.file.get("raft.advertise").is_some();
        if let Some(address) = advertise {
            self.environment.set(ADVERTISE, address)?;
        } else if !has_data && !is_set {
            // A node that chose its address at each start could choose another one while the
            // network is still coming up.
            let raft = self.config()?.raft;
            let address = address_towards(peers)
                .filter(|_| raft.listen.ip().is_unspecified())
                .unwrap_or(raft.advertise);
            if address.starts_with("127.") {
                self.machine.say(
                    "Warning: this node advertises a loopback address, which other machines \
                     cannot reach; set --advertise",
                );
            }
            self.environment.set(ADVERTISE, &address)?;
        }
        Ok(())
    }

    /// Gives a new node the settings of the cluster that it joins.
    fn adopt(
        &mut self,
        settings: &ClusterSettings,
        advertise: Option<&str>,
        peers: &[String],
        allows_differences: bool,
    ) -> Result<()> {
        let missing = self.take_files(settings)?;
        // A certificate without its key is no valid configuration, so missing files come first.
        if !allows_differences {
            agree::require_none(&missing)?;
        }
        self.configure(settings, advertise, peers)?;
        if !allows_differences {
            agree::require_none(&self.disagreements(settings)?)?;
        }
        Ok(())
    }

    fn keep_comments(&self) -> Result<()> {
        if let Some(text) = self.file.replaced_text() {
            self.machine
                .write(&format!("{}.orig", file::PATH), text, 0o600)?;
        }
        Ok(())
    }

    /// The file may hold a secret of the operator's. With systemd, its directory gives it the group
    /// of the node.
    fn file_mode(&self) -> u32 {
        use std::os::unix::fs::PermissionsExt;
        let inherits_group = self
            .machine
            .path("/etc/ikada")
            .metadata()
            .is_ok_and(|directory| directory.permissions().mode() & 0o2000 != 0);
        if inherits_group || !self.machine.has_systemd() {
            0o640
        } else {
            0o644
        }
    }

    fn write_files(&self) -> Result<()> {
        let machine = &self.machine;
        self.keep_comments()?;
        machine.configure(UNIT, file::PATH, &self.file.text()?, self.file_mode())?;
        machine.configure(UNIT, ENVIRONMENT, &self.environment.text(), 0o600)?;
        std::fs::create_dir_all(machine.path(file::DIRECTORY))
            .with_context(|| format!("cannot create {}", file::DIRECTORY))
    }

    /// Writes the files, starts the node, and waits until it is ready.
    async fn start(&self) -> Result<LocalApi> {
        let machine = &self.machine;
        let api = LocalApi::new(&self.config()?)?;
        machine.create_users(USERS, DIRECTORIES)?;
        machine.install_unit(UNIT, UNIT_FILE, "/usr/bin/ikada-cp")?;
        self.write_files()?;
        if !machine.has_systemd() {
            std::fs::create_dir_all(machine.path(API_SOCKET).with_file_name(""))
                .context("cannot create the directory of the API's socket")?;
        }
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg("run")
            .arg("--config-file")
            .arg(machine.path(file::PATH))
            .arg("--data-dir")
            .arg(machine.path(DATA));
        machine.start(
            UNIT,
            Some(
                command
                    .env_remove("IKADA_ROOT")
                    .envs(self.environment.variables()),
            ),
        )?;
        let mut wait = machine.wait(UNIT);
        while let Err(reason) = api.check_ready().await {
            let reason = reason.to_string();
            if let Some(progress) = SnapshotProgress::find_in(&reason) {
                wait.note_progress(progress.mebibytes);
            }
            wait.pause(&reason)?;
        }
        wait.until_active()?;
        Ok(api)
    }

    /// Stores the global's addresses, CA and token in the cluster, as `ikadactl zone join` does.
    /// Nodes that join later need no files for them.
    async fn connect_to_global(&self, api: &LocalApi, zone: &ZoneInvitation) -> Result<()> {
        let is_synced = |status: &Value| {
            status["state"] == "member" && status["globalClusterId"] == zone.global_id
        };
        let stored = fingerprint(&zone.token);
        let status = api.get("/zone").await?;
        let is_member = is_synced(&status);
        let was_joining = status["state"] == "member"
            && self.machine.read(ZONE_TOKEN_STORED)?.as_ref() == Some(&stored);
        if is_member && was_joining {
            return Ok(());
        }
        let has_meshes = api.get("/meshes?size=1").await?["total"] != 0;
        ensure!(
            is_member || was_joining || !has_meshes,
            "this zone has meshes of its own: use `ikadactl zone join`, which shows what happens \
             to them"
        );
        let access =
            json!({"addresses": zone.addresses, "caPem": zone.ca_pem, "token": zone.token});
        let probed = api
            .call(
                Method::POST,
                "/zone/probe",
                Some(&json!({"global": access})),
            )
            .await?;
        let results = probed["items"].as_array().cloned().unwrap_or_default();
        let errors: Vec<String> = results
            .iter()
            .filter_map(|r| {
                Some(format!(
                    "\n* {}: {}",
                    r["address"].as_str()?,
                    r["error"].as_str()?
                ))
            })
            .collect();
        ensure!(
            errors.len() < results.len(),
            "the zone cannot connect to its global; fix that and run this command again{}",
            errors.concat()
        );
        let request = json!({
            "digest": api.get("/zone/export").await?["digest"],
            "globalClusterId": zone.global_id,
            "global": access,
        });
        api.call(Method::POST, "/zone/join", Some(&request)).await?;
        self.machine.write(ZONE_TOKEN_STORED, &stored, 0o644)?;
        let mut wait = self.machine.wait(UNIT);
        while !is_synced(&api.get("/zone").await?) {
            wait.pause("it has not synced with the global yet; see `ikadactl zone status`")?;
        }
        self.machine.changed(&format!(
            "The zone {} has synced with its global",
            zone.zone
        ));
        Ok(())
    }
}

/// Sets up the first node of a cluster, and prints the command for the others.
pub async fn init(args: &Init, read_former: ReadFormerCluster) -> Result<()> {
    let invitation = args.token.as_deref().map(Invitation::from_argument);
    let zone = match invitation.transpose()? {
        Some(Invitation::Zone(zone)) => Some(zone),
        Some(other) => bail!(other.wrong_command()),
        None => None,
    };
    let mut node = Node::open(&args.machine)?;

    let api = if let Some(backup) = &args.restore {
        node.restore(args, backup, read_former)?;
        let api = node.start().await?;
        node.machine.remove(restore::RESTORED_FROM)?;
        api
    } else {
        node.create_cluster(args, zone.as_ref()).await?
    };

    let request = json!({"type": "node", "uses": 2});
    let enrollment = api
        .call(Method::POST, "/enrollments", Some(&request))
        .await?;
    let token = enrollment["token"].as_str();
    let token = token.context("the node returned no token")?;
    node.machine
        .say("For high availability, run this on two more machines within an hour:");
    writeln!(std::io::stdout(), "ikada-cp join {token}")?;

    let advertise = node.config()?.raft.advertise;
    node.machine
        .finish(&format!("The node at {advertise} is ready."));
    Ok(())
}

impl Node {
    async fn create_cluster(
        &mut self,
        args: &Init,
        zone: Option<&ZoneInvitation>,
    ) -> Result<LocalApi> {
        let is_new = !self.has_data();
        ensure!(
            !is_new || !self.was_member(),
            "this machine has been in a cluster, but {DATA} has no data, and a second cluster must \
             not be created by accident: mount the disk, rejoin with `ikada-cp join`, restore a \
             backup with --restore, or start over with `ikada-cp leave --force`"
        );
        let is_foreign =
            is_new && !self.machine.path(UNFINISHED).exists() && self.machine.is_running(UNIT)?;
        ensure!(!is_foreign, OTHER_DATA);

        if is_new {
            self.schedule_backups()?;
            self.add_audit_log()?;
        }
        let name = zone.map(|zone| zone.zone.clone());
        let settings = ClusterSettings {
            is_global: args.global,
            zone: name.or_else(|| args.zone.clone()),
            tls_names: args.tls_name.clone(),
            profile: args.profile.clone(),
            ..ClusterSettings::default()
        };
        self.configure(&settings, args.advertise.as_deref(), &[])?;
        if is_new {
            self.choose_resources(args)?;
        } else if args.production || args.deny_by_default {
            self.machine
                .say("This cluster exists, so --production and --deny-by-default change nothing.");
        }
        if zone.is_some() && (is_new || self.machine.path(UNFINISHED).exists()) {
            self.keep_http_proxy();
        }

        let config = self.config()?;
        if is_new {
            self.machine.mark(UNFINISHED)?;
        }
        let api = self.start().await?;
        let is_unfinished = self.machine.path(UNFINISHED).exists();
        ensure!(self.has_data(), OTHER_DATA);

        if let Some(zone) = zone {
            self.connect_to_global(&api, zone).await?;
        } else if is_unfinished && !config.mode.is_federated() {
            self.report_resources(&api).await;
        }

        if is_unfinished {
            self.forbid_second_cluster()?;
            self.keep_comments()?;
            self.machine
                .write(file::PATH, &self.file.text()?, self.file_mode())?;
            std::fs::remove_file(self.machine.path(UNFINISHED))
                .with_context(|| format!("cannot remove {UNFINISHED}"))?;
        }
        Ok(api)
    }

    /// A node that has these addresses never creates a second cluster when its disk is lost.
    fn forbid_second_cluster(&mut self) -> Result<()> {
        let advertise = self.config()?.raft.advertise;
        self.file.set(JOIN_ADDRESSES, json!([advertise]))
    }
}

/// What to do about the members of a cluster that a node has just joined.
fn advice_on_members(members: &[MemberInfo]) -> Option<String> {
    if let Some(silent) = members.iter().find(|member| !member.reachable) {
        return Some(format!(
            "Node {} ({}) does not answer. If this node replaces it, run `ikadactl cluster remove \
             {0}`.",
            silent.id, silent.name
        ));
    }
    members.len().is_multiple_of(2).then(|| {
        "An even number of nodes tolerates no more failures than one node fewer, so add another."
            .to_owned()
    })
}

/// Sets up another node of a cluster.
pub async fn join(args: &Join) -> Result<()> {
    let invitation = match Invitation::from_argument(&args.token)? {
        Invitation::Node(invitation) => invitation,
        other => bail!(other.wrong_command()),
    };
    let mut node = Node::open(&args.machine)?;
    if node.has_data() {
        // The token may be for another cluster, so it changes no setting.
        node.configure(&ClusterSettings::default(), args.advertise.as_deref(), &[])?;
    } else {
        node.adopt(
            &invitation.settings,
            args.advertise.as_deref(),
            &invitation.peers,
            args.allow_differences,
        )?;
        for (key, value) in invitation
            .settings
            .shared
            .iter()
            .filter(|(key, value)| node.file.get(key) == Some(*value))
        {
            node.machine.say(&format!(
                "This node has {key}: {value}, as its cluster does"
            ));
        }
        if invitation.settings.has_global {
            node.keep_http_proxy();
        }
        node.schedule_backups()?;
        node.file.set(JOIN_ADDRESSES, json!(invitation.peers))?;
        node.environment.set(JOIN_TOKEN, &invitation.join_token)?;
        node.machine.remove(UNFINISHED)?;
        node.machine.remove(restore::RESTORED_FROM)?;
    }
    let started = node.start().await;
    if started.is_err() && !node.has_data() && !node.machine.is_running(UNIT)? {
        // systemd would retry a rejected token for ever.
        node.machine.disable(UNIT)?;
    }
    let status = started?.get("/cluster").await?;
    node.environment.remove(JOIN_TOKEN);
    node.machine
        .write(ENVIRONMENT, &node.environment.text(), 0o600)?;
    ensure!(
        status["cluster"] == invitation.cluster,
        "this machine is a node of another cluster, {}: run `ikada-cp leave` first",
        status["cluster"]
    );
    let members: Vec<MemberInfo> =
        serde_json::from_value(status["members"].clone()).unwrap_or_default();
    if let Some(advice) = advice_on_members(&members) {
        node.machine.say(&advice);
    }
    node.machine.finish(&format!(
        "The node at {} is ready.",
        node.config()?.raft.advertise
    ));
    Ok(())
}
