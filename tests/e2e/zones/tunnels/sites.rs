//! The zones and workloads of the tests of tunnels.

use super::{
    echo::EchoApp,
    ingress::{Entrance, Ingress, own_address},
};
use crate::zones::traffic::in_mesh;
use anyhow::Result;
use ikada_harness::{
    Global, Sidecar, Zone,
    apps::App,
    envoy, free_port,
    resources::{dataplane, mesh, outbound, permission},
};
use serde_json::{Value, json};
use tempfile::TempDir;

/// A global whose mesh has both MeshServices and services by tags.
pub struct Sites {
    pub global: Global,
    /// The port of the HTTP service `web` in every zone.
    pub web_port: u16,
    /// The port of each zone's TCP service `echo-ZONE`.
    echo_port: u16,
    dir: TempDir,
}

/// One sidecar with the applications of `web` and `echo-ZONE`.
pub struct Workload {
    pub web: App,
    pub echo: EchoApp,
    _sidecar: Sidecar,
}

impl Sites {
    pub async fn start() -> Result<Sites> {
        let dir = tempfile::tempdir()?;
        let global = Global::start(dir.path(), &[]).await?;
        let mut mesh = mesh();
        mesh["meshServices"]["mode"] = "Everywhere".into();
        // A busy machine can take longer than the default for a handshake through four Envoys.
        let rule = json!({"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "60s"}});
        let patient = in_mesh("MeshTimeout", "busy-machine", json!({"to": [rule]}));
        for resource in [mesh, permission("Allow"), patient] {
            global.cp.api.apply(&resource).await?;
        }
        Ok(Sites {
            global,
            web_port: free_port()?,
            echo_port: free_port()?,
            dir,
        })
    }

    pub async fn zone(&self, name: &str) -> Result<Zone> {
        // `check` reports a revoked ingress only until that is deregistered.
        let env = [("KUMA_XDS_DATAPLANE_DEREGISTRATION_DELAY", "600s")];
        self.global.zone(self.dir.path(), name, &env).await
    }

    /// Starts the ingress `edge`.
    pub async fn ingress(&self, zone: &Zone, entrance: Entrance) -> Result<Ingress> {
        Ingress::start(&self.global, zone, "edge", own_address()?, entrance).await
    }

    /// Starts the Dataplane `web`. Its HTTP application has the name of the zone.
    pub async fn workload(&self, zone: &Zone, outbounds: &[Value]) -> Result<Workload> {
        let web = App::start(&zone.name).await?;
        let echo = EchoApp::start().await?;

        let mut resource = dataplane("web", self.web_port, web.port, outbounds)?;
        let networking = &mut resource["networking"];
        networking["address"] = json!(own_address()?.ip());
        let tcp = json!({
            "port": self.echo_port,
            "servicePort": echo.port,
            "serviceAddress": "127.0.0.1",
            "tags": {"kuma.io/service": format!("echo-{}", zone.name), "kuma.io/protocol": "tcp"},
        });
        networking["inbound"] = json!([networking["inbound"][0], tcp]);

        Ok(Workload {
            web,
            echo,
            _sidecar: zone.sidecar(&envoy(), &resource).await?,
        })
    }

    pub fn to_web(&self, local: u16, zone: &str) -> Value {
        outbound(local, zone, "web", self.web_port)
    }

    pub fn to_echo(&self, local: u16, zone: &str) -> Value {
        outbound(local, zone, &format!("echo-{zone}"), self.echo_port)
    }
}
