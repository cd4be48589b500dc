//! A global control plane and its zones. KDS uses TLS and needs a token, as by default.

use crate::{
    Node, NodeConfig, Sidecar, WAIT_LIMIT, cluster, free_port, ikadactl, resources::ADDRESS, shows,
    wait_until,
};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// A node of a global control plane.
pub struct Global {
    pub cp: Node,
    /// The port to which zones connect.
    pub kds_port: u16,
}

impl Global {
    /// Starts a global of one node in `dir/global`.
    pub async fn start(dir: &Path, env: &[(&str, &str)]) -> Result<Global> {
        let kds_port = free_port()?;
        let config = Self::config(&dir.join("global"), kds_port)?;
        let cp = config.envs(env).start().await?;
        Ok(Global { cp, kds_port })
    }

    /// Starts a global of the voters `global-1`, `global-2` and so on.
    pub async fn start_cluster(
        dir: &Path,
        size: usize,
        env: &[(&str, &str)],
    ) -> Result<Vec<Global>> {
        let mut configs = Vec::new();
        let mut kds_ports = Vec::new();
        for number in 1..=size {
            let name = format!("global-{number}");
            let kds_port = free_port()?;
            let config = Self::config(&dir.join(&name), kds_port)?;
            configs.push(config.env("IKADA_RAFT_NAME", name).envs(env));
            kds_ports.push(kds_port);
        }
        let nodes = cluster::form(configs, size).await?.into_iter();
        Ok(nodes
            .zip(kds_ports)
            .map(|(cp, kds_port)| Global { cp, kds_port })
            .collect())
    }

    /// Adds the node `name` to this one's cluster, and waits until that has so many voters.
    pub async fn add_node(&self, dir: &Path, name: &str, voters: usize) -> Result<Global> {
        let kds_port = free_port()?;
        let token = self.cp.join_token(1).await?;
        let config = Self::config(&dir.join(name), kds_port)?.env("IKADA_RAFT_NAME", name);
        let config = config.join(std::slice::from_ref(&self.cp), &token)?;

        let cp = config.start().await?;
        cluster::wait_for_voters(&self.cp, voters).await?;
        Ok(Global { cp, kds_port })
    }

    fn config(dir: &Path, kds_port: u16) -> Result<NodeConfig> {
        Ok(NodeConfig::new(dir)?
            .env("KUMA_MODE", "global")
            .env("KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT", kds_port.to_string()))
    }

    /// Creates a token of a zone. The scope is `cp`, `ingress` or `egress`.
    pub async fn token(&self, zone: &str, scope: &str) -> Result<String> {
        ikadactl(
            &self.cp,
            &[
                "generate",
                "zone-token",
                "--zone",
                zone,
                "--scope",
                scope,
                "--valid-for",
                "8760h",
            ],
        )
        .await
    }

    /// Returns the path of the CA that signs the KDS certificate.
    pub async fn ca_file(&self) -> Result<String> {
        let ca = self.cp.data().join("tls/kuma-cp.crt");
        wait_until("the global has its CA", WAIT_LIMIT, || async {
            ca.exists()
        })
        .await?;
        Ok(ca.display().to_string())
    }

    /// The settings with which a zone finds this global. Its token is written to `dir/NAME.token`.
    pub async fn link(&self, dir: &Path, name: &str) -> Result<Vec<(&'static str, String)>> {
        let token = dir.join(format!("{name}.token"));
        fs::write(&token, self.token(name, "cp").await?)?;
        Ok(vec![
            (
                "KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS",
                format!("grpcs://localhost:{}", self.kds_port),
            ),
            (
                "KUMA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE",
                self.ca_file().await?,
            ),
            (
                "KUMA_MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH",
                token.display().to_string(),
            ),
        ])
    }

    /// Starts a new zone of this global in `dir/NAME`, and waits until it has the global's keys.
    pub async fn zone(&self, dir: &Path, name: &str, env: &[(&str, &str)]) -> Result<Zone> {
        let link = self.link(dir, name).await?;
        let all: Vec<_> = link
            .iter()
            .map(|(key, value)| (*key, value.as_str()))
            .chain(env.iter().copied())
            .collect();
        let zone = Zone::start(dir, name, &all).await?;
        shows(
            &zone.cp,
            "/global-secrets/zone-token-signing-public-key-1",
            |_| true,
        )
        .await?;
        Ok(zone)
    }
}

/// A zone of one node.
pub struct Zone {
    pub cp: Node,
    pub name: String,
    /// The directory with its files and those of its proxies.
    pub dir: PathBuf,
}

impl Zone {
    /// Starts it in `dir/NAME`; it has no global unless `env` names one.
    pub async fn start(dir: &Path, name: &str, env: &[(&str, &str)]) -> Result<Zone> {
        let dir = dir.join(name);
        let cp = Node::start(
            &dir,
            &[&[("KUMA_MULTIZONE_ZONE_NAME", name)], env].concat(),
            &[],
        )
        .await?;
        Ok(Zone {
            cp,
            name: name.to_owned(),
            dir,
        })
    }

    /// Starts the sidecar of a Dataplane as soon as its mesh is here.
    pub async fn sidecar(&self, envoy: &Path, dataplane: &Value) -> Result<Sidecar> {
        let (mesh, name) = dataplane["mesh"]
            .as_str()
            .zip(dataplane["name"].as_str())
            .context("a Dataplane has a mesh and a name")?;
        shows(
            &self.cp,
            &format!("/meshes/{mesh}/secrets/dataplane-token-signing-key-{mesh}-1"),
            |_| true,
        )
        .await?;
        let role = if dataplane["networking"]["listeners"].is_array() {
            "egress"
        } else {
            "dataplane"
        };
        let token = self
            .cp
            .api
            .request(
                "POST",
                "/tokens/dataplane",
                Some(&json!({"mesh": mesh, "name": name, "type": role})),
            )
            .await?;
        anyhow::ensure!(
            token.status == 200,
            "POST /tokens/dataplane: {}",
            token.text
        );
        Sidecar::start_with_token(
            &[&self.cp],
            envoy,
            &self.dir,
            name,
            &dataplane.to_string(),
            &token.text,
        )
    }

    /// Starts a zone ingress on a free port.
    pub async fn ingress(&self, global: &Global, envoy: &Path, name: &str) -> Result<Sidecar> {
        let port = free_port()?;
        let networking = json!({
            "address": ADDRESS,
            "port": port,
            "advertisedAddress": ADDRESS,
            "advertisedPort": port,
            "admin": {"port": free_port()?},
        });
        self.proxy(
            global,
            envoy,
            "ingress",
            &json!({"type": "ZoneIngress", "name": name, "networking": networking}),
        )
        .await
    }

    /// Starts a zone egress on a free port.
    pub async fn egress(&self, global: &Global, envoy: &Path, name: &str) -> Result<Sidecar> {
        let networking =
            json!({"address": ADDRESS, "port": free_port()?, "admin": {"port": free_port()?}});
        self.proxy(
            global,
            envoy,
            "egress",
            &json!({"type": "ZoneEgress", "name": name, "networking": networking}),
        )
        .await
    }

    /// Starts the `ingress` or `egress` of a resource.
    pub async fn proxy(
        &self,
        global: &Global,
        envoy: &Path,
        kind: &str,
        resource: &Value,
    ) -> Result<Sidecar> {
        let name = resource["name"].as_str().context("a proxy has a name")?;
        let token = global.token(&self.name, kind).await?;
        let mut command = Sidecar::command(&[&self.cp], envoy)?;
        command.args(["--proxy-type", kind]);
        Sidecar::spawn_with_files(command, &self.dir, name, &resource.to_string(), &token)
    }
}
