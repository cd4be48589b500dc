//! The settings and resources that `init` writes beyond Kuma's defaults. They are ordinary ones, so
//! nothing remembers which profile was chosen.

use crate::{Node, local_api::LocalApi};
use anyhow::Result;
use http::Method;
use ikada_config::{AUDIT_LOG, shared::AUDIT_BACKENDS};
use ikada_model::{JsonExt, mesh::installed};
use serde_json::{Value, json};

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

    pub(crate) fn add_production_settings(&mut self) -> Result<()> {
        const ACCESS_TYPE: &str = "access.type";
        const MESH_LABELS: &str = "defaults.meshLabels";

        if self.has_data() && self.file.get(ACCESS_TYPE).is_none() {
            self.machine.say(
                "Warning: this turns on roles in the whole cluster. Users and pipelines other than \
                 administrators can then write only with an AccessRoleBinding",
            );
        }
        self.file.set_if_missing(ACCESS_TYPE, json!("rbac"))?;
        if !self.config()?.access_control.uses_rbac {
            self.machine.say(&format!(
                "Warning: your own {ACCESS_TYPE} keeps roles off, so every user's token may change \
                 every mesh"
            ));
        }
        self.file
            .set_if_missing(MESH_LABELS, json!(installed::production_labels()))
    }

    /// An audit log records nothing without an AccessAudit.
    pub(crate) async fn create_audit_rules(&self, api: &LocalApi) -> Result<()> {
        let has_log = !self.config()?.access_control.audit.backends.is_empty();
        if !has_log || api.get("/accessaudits?size=1").await?["total"] != 0 {
            return Ok(());
        }

        let path = format!("/accessaudits/{}", installed::AUDIT);
        api.call(Method::PUT, &path, Some(&installed::audit()))
            .await?;
        self.machine.changed(&format!(
            "Created the AccessAudit {}, which records every change and denial",
            installed::AUDIT
        ));
        Ok(())
    }

    pub(crate) async fn create_mesh(&self, api: &LocalApi, mesh: &Value) -> Result<()> {
        let present = api.get("/meshes/default").await;
        if present.is_ok_and(|present| present["mtls"]["enabledBackend"].is_string()) {
            return Ok(());
        }

        api.call(Method::PUT, "/meshes/default", Some(mesh)).await?;
        self.machine.changed("Created the mesh default, with mTLS");
        Ok(())
    }

    pub(crate) async fn create_hostname_generators(&self, api: &LocalApi) -> Result<()> {
        if self.config()?.skip_hostname_generators {
            return Ok(());
        }

        for generator in installed::hostname_generators() {
            let path = format!("/hostnamegenerators/{}", generator["name"].text());
            api.call(Method::PUT, &path, Some(&generator)).await?;
        }
        self.machine.changed(
            "Created HostnameGenerators, with which a service's name with its zone also works in \
             that zone",
        );
        Ok(())
    }

    pub(crate) async fn create_permission(&self, api: &LocalApi) -> Result<()> {
        let permission = json!({
            "type": "MeshTrafficPermission",
            "mesh": installed::MESH,
            "name": installed::PERMISSION,
            "spec": installed::permission_spec(),
        });
        let path = "/meshes/default/meshtrafficpermissions/allow-mesh";

        api.call(Method::PUT, path, Some(&permission)).await?;
        self.machine.changed(
            "Created the MeshTrafficPermission allow-mesh, which lets its services call each other",
        );
        Ok(())
    }
}
