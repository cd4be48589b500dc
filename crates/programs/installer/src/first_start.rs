//! The settings that a node gets before its first start. It then creates the resources of a new
//! cluster by itself.

use crate::{Init, Node, local_api::LocalApi};
use anyhow::{Result, ensure};
use ikada_config::{AUDIT_LOG, shared::AUDIT_BACKENDS};
use ikada_model::{Kind, Mode, mesh::installed};
use serde_json::{Value, json};

/// It is a variable, because the release before rejects the setting in a file.
pub(crate) const CERTIFICATE_LIFETIME: &str = "IKADA_DEFAULTS_CERTIFICATE_LIFETIME";
/// Calls go on for half of this without a control plane, which covers a weekend.
const PRODUCTION_CERTIFICATE_LIFETIME: &str = "120h";
const BACKUPS: &str = "/var/backups/ikada";
const BACKUP_DIRECTORY: &str = "backup.directory";

impl Node {
    /// An operator who has left the directory empty wants no backups.
    pub(crate) fn schedule_backups(&mut self) -> Result<()> {
        if self.file.mentions(BACKUP_DIRECTORY) {
            return Ok(());
        }
        self.file
            .set(BACKUP_DIRECTORY, json!(self.machine.path(BACKUPS)))
    }

    /// The files take at most 240 MiB.
    pub(crate) fn add_audit_log(&mut self) -> Result<()> {
        let rotation = json!({
            "enabled": true,
            "maxSizeMb": 20,
            "maxRetainedFiles": 10,
            "maxAgeDays": 90,
        });
        let backend = json!({"type": "file", "file": {"path": AUDIT_LOG, "rotation": rotation}});
        self.file.set_if_missing(AUDIT_BACKENDS, json!([backend]))
    }

    /// Moves the usual audit log below `--root`. Other nodes name it without theirs.
    pub(crate) fn place_audit_log(&mut self) -> Result<()> {
        let path = json!(self.machine.path(AUDIT_LOG));
        let Some(Value::Array(given)) = self.file.get(AUDIT_BACKENDS) else {
            return Ok(());
        };

        let mut backends = given.clone();
        for backend in &mut backends {
            if backend["file"]["path"] == AUDIT_LOG {
                backend["file"]["path"] = path.clone();
            }
        }

        if backends == *given {
            return Ok(());
        }
        self.file.set(AUDIT_BACKENDS, backends.into())
    }

    /// Turns the flags into the settings by which the node creates its first resources.
    pub(crate) fn choose_resources(&mut self, args: &Init) -> Result<()> {
        if args.token.is_some() {
            // The zone is standalone until it has started, and then gets the global's meshes.
            return self.file.set("defaults.skipMeshCreation", json!(true));
        }

        if args.production {
            self.environment
                .set(CERTIFICATE_LIFETIME, PRODUCTION_CERTIFICATE_LIFETIME)?;
        }
        if args.deny_by_default {
            self.omit_permission()?;
        }
        Ok(())
    }

    fn omit_permission(&mut self) -> Result<()> {
        let mut resources = vec![installed::audit()];
        if self.config()?.mode == Mode::Global {
            resources.extend(installed::hostname_generators());
        }
        self.file
            .set_if_missing("defaults.resources", resources.into())?;

        let given = self.config()?.default_resources;
        ensure!(
            given
                .iter()
                .all(|it| it.kind() != Kind::MeshTrafficPermission),
            "--deny-by-default contradicts the MeshTrafficPermission in your defaults.resources"
        );
        Ok(())
    }

    /// Says what the node has created.
    pub(crate) async fn report_resources(&self, api: &LocalApi) {
        let Ok(mesh) = api.get("/meshes/default").await else {
            self.machine
                .say("The cluster has no mesh default. See the setting defaults.skipMeshCreation");
            return;
        };
        let mtls = if mesh["mtls"].is_object() {
            "with"
        } else {
            "without"
        };
        self.machine
            .changed(&format!("Created the mesh default, {mtls} mTLS"));

        let permission = api.get("/meshes/default/meshtrafficpermissions/allow-mesh");
        if permission.await.is_ok() {
            self.machine.changed(
                "Created the MeshTrafficPermission allow-mesh, which lets its services call each \
                 other",
            );
        }
    }
}
