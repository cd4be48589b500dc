//! A global control plane with zones, as real processes: the link is over TLS and needs a token, as
//! in the example files.

use crate::{
    apps,
    process::{ControlPlane, Dataplane, Process, eventually, free_port, program},
};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// How long anything may take on a busy machine.
pub const WAIT_LIMIT: Duration = Duration::from_secs(90);
/// Where proxies listen. One at 127.0.0.1 would have no listener for its admin.
pub const ADDRESS: &str = "127.0.0.2";

fn home(dir: &Path, name: &str) -> Result<PathBuf> {
    let home = dir.join(name);
    fs::create_dir_all(&home)?;
    Ok(home)
}

/// What `ikadactl` prints when it talks to this control plane. The error of a command that fails
/// has all that it printed.
pub async fn ikadactl(cp: &ControlPlane, args: &[&str]) -> Result<String> {
    let mut command = tokio::process::Command::new(program("ikadactl")?);
    let out = command
        .args(["--no-config", "--address", &api_url(cp)])
        .args(args)
        .stdin(Stdio::null())
        .output()
        .await?;
    let printed = String::from_utf8_lossy(&out.stdout).into_owned();
    ensure!(
        out.status.success(),
        "ikadactl {}: {printed}{}",
        args.join(" "),
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(printed)
}

/// Where the REST API of a control plane is.
pub fn api_url(cp: &ControlPlane) -> String {
    format!("http://127.0.0.1:{}", cp.api.port)
}

/// Waits until a path answers with something that is `wanted`.
pub async fn shows(
    cp: &ControlPlane,
    path: &str,
    wanted: impl Fn(&Value) -> bool,
) -> Result<Duration> {
    let seen = || async {
        let seen = cp
            .api
            .get(path)
            .await
            .is_ok_and(|a| a.status == 200 && a.json().is_ok_and(|v| wanted(&v)));
        if !seen {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        seen
    };
    let waited = eventually(path, WAIT_LIMIT, seen).await;
    let last = cp.api.get(path).await.map(|a| a.text).unwrap_or_default();
    waited.with_context(|| format!("the last answer: {last}\n{}", cp.process.output()))
}

/// The mesh `default` with mTLS and MeshServices.
pub fn mesh() -> Value {
    json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]}})
}

/// A permission that says `Allow` or `Deny` to all traffic of that mesh.
pub fn permission(action: &str) -> Value {
    json!({
        "type": "MeshTrafficPermission",
        "mesh": "default",
        "name": "all",
        "spec": {
            "targetRef": {"kind": "Mesh"},
            "from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": action}}],
        },
    })
}

/// The Dataplane of an HTTP service in that mesh, named as the service. `app` is the port of the
/// application.
pub fn dataplane(service: &str, port: u16, app: u16, outbounds: &[Value]) -> Result<Value> {
    let tags = json!({"kuma.io/service": service, "kuma.io/protocol": "http"});
    Ok(json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": service,
        "networking": {
            "address": ADDRESS,
            "admin": {"port": free_port()?},
            "inbound": [{
                "port": port,
                "servicePort": app,
                "serviceAddress": "127.0.0.1",
                "tags": tags,
            }],
            "outbound": outbounds,
        },
    }))
}

/// An outbound on port `local` to the MeshService of a zone.
pub fn outbound(local: u16, zone: &str, service: &str, port: u16) -> Value {
    json!({
        "port": local,
        "backendRef": {
            "kind": "MeshService",
            "labels": {"kuma.io/zone": zone, "kuma.io/display-name": service},
            "port": port,
        },
    })
}

/// A node of a global control plane.
pub struct Global {
    /// The process.
    pub cp: ControlPlane,
    /// Where zones connect.
    pub kds_port: u16,
}

impl Global {
    /// Starts it in `dir/global`.
    pub async fn start(dir: &Path, env: &[(&str, &str)]) -> Result<Global> {
        let mut global = Self::launch(dir, "global", env, &[])?;
        global.cp.ready().await?;
        Ok(global)
    }

    /// Starts it in `dir/NAME` with further arguments, and does not wait.
    pub fn launch(dir: &Path, name: &str, env: &[(&str, &str)], args: &[&str]) -> Result<Global> {
        let kds_port = free_port()?;
        let port = kds_port.to_string();
        let own = [
            ("KUMA_MODE", "global"),
            ("KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT", &port),
            ("KUMA_MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "zoneToken"),
        ];
        Ok(Global {
            cp: ControlPlane::launch(&home(dir, name)?, &[&own, env].concat(), args)?,
            kds_port,
        })
    }

    /// A token of a zone; the scope is `cp`, `ingress` or `egress`.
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

    /// The file with the CA of its certificate.
    pub async fn ca_file(&self) -> Result<String> {
        let ca = self.cp.data().join("tls/kuma-cp.crt");
        eventually("the global has its CA", WAIT_LIMIT, || async {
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
    /// The process.
    pub cp: ControlPlane,
    /// Its name.
    pub name: String,
    /// Where its files and those of its proxies are.
    pub dir: PathBuf,
}

impl Zone {
    /// Starts it in `dir/NAME`; it has no global unless `env` names one.
    pub async fn start(dir: &Path, name: &str, env: &[(&str, &str)]) -> Result<Zone> {
        let dir = home(dir, name)?;
        let cp = ControlPlane::start(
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
    pub async fn sidecar(&self, envoy: &Path, dataplane: &Value) -> Result<Dataplane> {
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
        Dataplane::start_with_token(
            &self.cp,
            envoy,
            &self.dir,
            name,
            &dataplane.to_string(),
            &token.text,
        )
        .await
    }

    /// Starts a zone ingress on a free port.
    pub async fn ingress(&self, global: &Global, envoy: &Path, name: &str) -> Result<Dataplane> {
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
    pub async fn egress(&self, global: &Global, envoy: &Path, name: &str) -> Result<Dataplane> {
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
    ) -> Result<Dataplane> {
        let name = resource["name"].as_str().context("a proxy has a name")?;
        let file = |ending: &str| self.dir.join(format!("{name}.{ending}"));
        fs::write(file("yaml"), resource.to_string())?;
        fs::write(file("token"), global.token(&self.name, kind).await?)?;
        let workdir = home(&self.dir, name)?;
        let mut command = Command::new(program("ikada-dp")?);
        command.args([
            "run",
            "--proxy-type",
            kind,
            "--cp-address",
            &format!("https://localhost:{}", self.cp.dp_port),
            "--skip-verify",
        ]);
        command
            .args([
                "--dns-enabled=false",
                "--concurrency",
                "1",
                "--drain-time",
                "1s",
            ])
            .env("KUMA_READINESS_PORT", free_port()?.to_string());
        command
            .arg("--dataplane-file")
            .arg(file("yaml"))
            .arg("--dataplane-token-file")
            .arg(file("token"));
        command
            .arg("--binary-path")
            .arg(envoy)
            .arg("--work-dir")
            .arg(&workdir);
        Ok(Dataplane {
            process: Process::start(&format!("ikada-dp {name}"), &mut command, &file("log"))?,
            workdir,
        })
    }
}

/// Waits until so many requests in a row to a port get an answer that is `wanted`.
pub async fn answers(
    port: u16,
    in_a_row: usize,
    wanted: impl Fn(&apps::Answer) -> bool,
) -> Result<()> {
    let start = std::time::Instant::now();
    let mut good = 0;
    while good < in_a_row {
        let answer = apps::get(port, "/").await;
        good = if answer.as_ref().is_ok_and(&wanted) {
            good + 1
        } else {
            0
        };
        ensure!(
            start.elapsed() < WAIT_LIMIT,
            "after {WAIT_LIMIT:?} port {port} still answers {answer:?}"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

/// Requests to a port, one after another, while something else happens.
pub struct Traffic {
    stop: CancellationToken,
    task: AbortOnDropHandle<(usize, Vec<String>)>,
}

impl Traffic {
    /// Begins.
    pub fn to(port: u16) -> Traffic {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut sent = 0;
            let mut failed = Vec::new();
            while sent == 0 || !stopped.is_cancelled() {
                sent += 1;
                match apps::get(port, "/").await {
                    Ok(answer) if answer.status == 200 => {}
                    other => failed.push(format!("{other:?}")),
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            (sent, failed)
        });
        Traffic {
            stop,
            task: AbortOnDropHandle::new(task),
        }
    }

    /// How many were sent, and what those got that failed.
    pub async fn end(self) -> Result<(usize, Vec<String>)> {
        self.stop.cancel();
        Ok(self.task.await?)
    }
}
