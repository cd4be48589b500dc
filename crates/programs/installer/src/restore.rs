//! `init --restore`: makes a backup the first node of a new cluster, with the settings that the
//! members of the old one had published in it.

use crate::{DATA, DIRECTORIES, Init, Node, OTHER_DATA, UNFINISHED, UNIT, USERS, file};
use anyhow::{Context, Result, anyhow, ensure};
use ikada_api_types::zone::GlobalAccess;
use ikada_config::{
    joining,
    shared::{ENCRYPTION, GLOBAL_ADDRESS, SharedValues},
};
use ikada_enroll::ClusterSettings;
use ikada_fs::owner::Owner;
use ikada_raft::{Contents, Keys, Options, Start};
use ikada_world::World;
use serde_json::json;
use std::{collections::BTreeMap, path::Path};

/// Names the backup until the restored node has started, so that an interrupted command can be run
/// again.
pub(crate) const RESTORED_FROM: &str = "/etc/ikada/restored-from";
const ENCRYPTION_KEYS: &str = "/etc/ikada/encryption-keys";
const GLOBAL_CA: &str = "/etc/ikada/global-ca.pem";
const ZONE_TOKEN: &str = "/etc/ikada/zone-token";

/// What a backup says about the cluster that wrote it.
#[derive(Default)]
pub struct FormerCluster {
    /// Its mode and zone, and what its last started member had besides the shared values.
    pub settings: ClusterSettings,
    /// The shared values of each member, the last started one first. Release 0.2.0 published none.
    pub members: Vec<SharedValues>,
    /// How its settings reached the global. A zone that was enrolled has this in its data instead.
    pub global_access: GlobalAccess,
    /// The hosts at which proxies or zones reached its members.
    pub hosts: Vec<String>,
}

/// Reads the records of the members with these ids. Only the node's program knows their form.
pub type ReadFormerCluster = fn(&World, &[u64]) -> FormerCluster;

struct Backup {
    archive: Vec<u8>,
    contents: Contents,
    former: FormerCluster,
}

impl Backup {
    fn open(file: &Path, keys: Option<&Keys>, read: ReadFormerCluster) -> Result<Backup> {
        let failed = || format!("cannot read {}", file.display());
        let archive = ikada_raft::read_backup(keys, file).with_context(failed)?;
        let (contents, world) =
            ikada_raft::read_world(&mut archive.as_slice()).with_context(failed)?;

        Ok(Backup {
            former: read(&world, &contents.members),
            archive,
            contents,
        })
    }

    fn id(&self, is_copy: bool) -> String {
        let Contents { cluster, index, .. } = &self.contents;
        format!("cluster={cluster} index={index} copy={is_copy}\n")
    }
}

impl Node {
    /// Writes the node's settings and its data. It first reads the whole backup.
    pub(crate) fn restore(
        &mut self,
        args: &Init,
        file: &Path,
        read: ReadFormerCluster,
    ) -> Result<()> {
        let keys = match &args.encryption_key_file {
            Some(file) => Some(Keys::read(file)?.0),
            None => self.config()?.encryption,
        };
        self.machine.say(&format!("Reading {}", file.display()));
        let backup = Backup::open(file, keys.as_ref(), read)?;

        if self.has_data() {
            ensure!(
                self.machine.read(RESTORED_FROM)? == Some(backup.id(args.copy)),
                "nothing was restored, because this machine has the data of a node: stop {UNIT}, \
                 move the content of {DATA} away, and run this command again"
            );
            return self.configure(&ClusterSettings::default(), args.advertise.as_deref(), &[]);
        }
        ensure!(!self.machine.is_running(UNIT)?, OTHER_DATA);

        self.take_settings(args, &backup.former)?;
        self.machine.create_users(USERS, DIRECTORIES)?;
        self.take_encryption_keys(args.encryption_key_file.as_deref())?;
        self.take_global_access(&backup.former.global_access)?;
        self.report_differences(&backup.former)?;
        if !args.copy {
            self.report_unknown_address(&backup.former.hosts)?;
        }

        // systemd may be retrying a node that has lost its disk.
        self.machine.stop(UNIT)?;
        self.forbid_second_cluster()?;
        self.machine.remove(UNFINISHED)?;
        self.write_files()?;
        self.machine
            .write(RESTORED_FROM, &backup.id(args.copy), 0o644)?;
        self.write_data(&backup, keys, args.copy)
    }

    fn take_settings(&mut self, args: &Init, former: &FormerCluster) -> Result<()> {
        let mut settings = former.settings.clone();
        let latest = former.members.first().cloned().unwrap_or_default();
        settings.shared = joining::unusual(latest, settings.is_global)?;
        settings.tls_names.extend(args.tls_name.clone());
        settings.profile = args.profile.clone().or(settings.profile);
        if args.encryption_key_file.is_some() {
            settings.files.remove(ENCRYPTION);
            settings.shared.remove(ENCRYPTION);
        }

        let missing = self.take_files(&settings)?;
        require_files(
            args,
            missing.keys().map(|key| (key, settings.files.get(key))),
        )?;
        self.configure(&settings, args.advertise.as_deref(), &[])?;
        self.schedule_backups()?;

        // Release 0.5.0 published that it had a file, but not its path.
        let own = self.config()?.shared_values();
        let unnamed = settings.shared.iter().filter(|(key, value)| {
            *value == "set" && own.get(*key) != Some(value) && !self.has_credential_for(key)
        });
        require_files(args, unnamed.map(|(key, _)| (key, None)))?;

        self.take_strictest_access(former)
    }

    /// The old cluster enforced the strictest value of any member.
    fn take_strictest_access(&mut self, former: &FormerCluster) -> Result<()> {
        let members: Vec<&SharedValues> = former.members.iter().collect();
        for (key, value) in self.config()?.weaker_access(&members) {
            self.file.set(&key, value)?;
        }

        let overridden: Vec<String> = self.config()?.weaker_access(&members).into_keys().collect();
        ensure!(
            overridden.is_empty(),
            "nothing was restored, because this node would allow more than the backup's cluster \
             did: remove {} from cp.env and {}",
            overridden.join(", "),
            file::DIRECTORY
        );
        Ok(())
    }

    /// The node may be unable to read the operator's file, so it gets a copy.
    fn take_encryption_keys(&mut self, given: Option<&Path>) -> Result<()> {
        let has_keys = self.has_credential_for(ENCRYPTION) || self.config()?.encryption.is_some();
        match given {
            Some(given) if !has_keys => {
                let keys = ikada_fs::read_text(given)?;
                self.write_secret(ENCRYPTION, ENCRYPTION_KEYS, &keys)
            }
            _ => Ok(()),
        }
    }

    fn take_global_access(&mut self, access: &GlobalAccess) -> Result<()> {
        if access.addresses.is_empty() || self.config()?.mode.is_federated() {
            return Ok(());
        }

        self.file
            .set(GLOBAL_ADDRESS, json!(access.addresses.join(",")))?;
        if access.skip_verify {
            self.file
                .set("multizone.zone.kds.tlsSkipVerify", json!(true))?;
        }
        if !access.ca_pem.is_empty() {
            self.write_secret("multizone.zone.kds.rootCaFile", GLOBAL_CA, &access.ca_pem)?;
        }
        if !access.token.is_empty() {
            let key = "multizone.zone.kds.auth.tokenPath";
            self.write_secret(key, ZONE_TOKEN, &access.token)?;
        }
        Ok(())
    }

    /// Writes a file for the node alone, and names it in a setting. It replaces no other content.
    fn write_secret(&mut self, key: &str, path: &str, content: &str) -> Result<()> {
        ensure!(
            self.machine.read(path)?.is_none_or(|own| own == content),
            "{path} has other content than the backup needs for {key}: move it away"
        );
        self.machine.write(path, content, 0o640)?;
        self.file.set(key, json!(self.machine.path(path)))
    }

    fn report_differences(&self, former: &FormerCluster) -> Result<()> {
        let own = self.config()?.shared_values();
        match former.members.first() {
            None => self.machine.say(
                "Warning: this backup has no settings, so add those of its cluster yourself, above \
                 all access.type",
            ),
            Some(latest) => {
                for (key, was) in latest {
                    if let Some(now) = own.get(key).filter(|now| *now != was) {
                        self.machine
                            .say(&format!("Warning: {key} was {was}, and is {now} here"));
                    }
                }
            }
        }
        Ok(())
    }

    fn report_unknown_address(&self, hosts: &[String]) -> Result<()> {
        let config = self.config()?;
        let advertised = config.raft.advertise.rsplit_once(':').unwrap_or_default().0;
        let is_known = |host: &String| host == advertised || config.tls_names.contains(host);
        if !hosts.is_empty() && !hosts.iter().any(is_known) {
            self.machine.say(&format!(
                "Warning: proxies and zones know the cluster as {}, and this node is {advertised}. \
                 Give a node one of those addresses, or enroll them again",
                hosts.join(", ")
            ));
        }
        Ok(())
    }

    fn write_data(&self, backup: &Backup, keys: Option<Keys>, is_copy: bool) -> Result<()> {
        let config = self.config()?;
        let directory = self.machine.path(DATA);
        let mut options = Options::new(&directory);
        options.is_copy = is_copy;
        options.encryption = config.encryption.or(keys);
        options.start = Start::Create {
            address: config.raft.advertise,
            name: config.raft.name,
        };

        let owner = Owner::of(&directory);
        let restored = ikada_raft::restore(&mut backup.archive.as_slice(), &options);
        if let Some(owner) = owner {
            owner
                .take_files(&directory)
                .with_context(|| format!("cannot change the owner of the files in {DATA}"))?;
        }

        let restored = restored.map_err(|e| anyhow!("nothing was restored: {e}"))?;
        self.machine.changed(&format!(
            "Restored {} resources as of {}",
            restored.from.resources, restored.from.time
        ));
        if restored.awaits_proxies && !is_copy && !backup.former.settings.is_global {
            self.machine.say(
                "Running proxies keep their configuration until a minute after the first of them \
                 has connected.",
            );
        }
        Ok(())
    }
}

/// Fails with a line for each setting whose file this machine lacks. The path may be unknown.
fn require_files<'a>(
    args: &Init,
    missing: impl Iterator<Item = (&'a String, Option<&'a String>)>,
) -> Result<()> {
    let missing: BTreeMap<_, _> = missing.collect();
    let line = |(key, path): (&&String, &Option<&String>)| match path {
        Some(path) => format!("\n* {key}: copy {path} to this machine"),
        None => format!("\n* {key}: name the file in {}", file::DIRECTORY),
    };

    ensure!(
        missing.is_empty() || args.allow_differences,
        "nothing was restored, because the backup's cluster had keys or certificates that no \
         backup contains. Add them and run this command again, or give --allow-differences{}",
        missing.iter().map(line).collect::<String>()
    );
    Ok(())
}
