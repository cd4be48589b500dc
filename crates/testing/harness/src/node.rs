//! One node of a control plane: `ikada-cp run` as a process.

use crate::{Api, Process, Program, WAIT_LIMIT, Wait, free_port, resources};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::{
    ffi::{OsStr, OsString},
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

const SKIP_MESH_CREATION: &str = "KUMA_DEFAULTS_SKIP_MESH_CREATION";
/// With this setting, a node creates the mesh `default` by itself, as `ikada-cp run` does.
pub const INSTALLED_MESH: (&str, &str) = (SKIP_MESH_CREATION, "");
/// With this setting, a node creates the mesh `default` as Kuma does: empty, and in Kuma's mode.
pub const KUMA_DEFAULT_MESH: (&str, &str) = (
    "KUMA_DEFAULTS_RESOURCES",
    r#"[{"type": "Mesh", "name": "default", "labels": {"ikada.io/defaults": "kuma"}}]"#,
);
/// With this setting, a node starts without a mesh.
pub const NO_DEFAULT_MESH: (&str, &str) = (SKIP_MESH_CREATION, "true");

/// The ports on which a node listens.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    /// The REST API, over plain HTTP.
    pub api: u16,
    /// The DP server, to which proxies connect.
    pub dp: u16,
    pub diagnostics: u16,
    /// MADS and HTTP service discovery.
    pub mads: u16,
    /// Raft, to which the other nodes connect.
    pub peer: u16,
}

impl Ports {
    const DEFAULT: Ports = Ports {
        api: 5681,
        dp: 5678,
        diagnostics: 5680,
        mads: 5676,
        peer: 5690,
    };

    /// Reserves ports that no other test uses.
    pub fn free() -> Result<Ports> {
        Ok(Ports {
            api: free_port()?,
            dp: free_port()?,
            diagnostics: free_port()?,
            mads: free_port()?,
            peer: free_port()?,
        })
    }
}

/// The command line and the environment of a node. The last value of a variable wins.
pub struct NodeConfig {
    program: Program,
    dir: PathBuf,
    is_dir_current: bool,
    /// Whether the harness creates the mesh `default`, as `ikada-cp init` does.
    installs_mesh: bool,
    ports: Ports,
    env: Vec<(String, OsString)>,
    args: Vec<OsString>,
}

impl NodeConfig {
    /// Configures the usual node of a test: the built program on free ports, with its data in
    /// `dir/data`. If it founds a cluster that has no global, it gets the installed mesh.
    pub fn new(dir: &Path) -> Result<NodeConfig> {
        let mut config = NodeConfig::bare(Program::built()?, dir)
            .ports(Ports::free()?)
            .env("KUMA_API_SERVER_HTTPS_ENABLED", "false")
            .env("KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT", "0")
            .env("IKADA_RAFT_NEW_CLUSTER", "true")
            // A large write can take an unoptimized node longer than the default.
            .env("IKADA_RAFT_PROPOSAL_DEADLINE", "60s")
            .env("IKADA_DATA_DIR", dir.join("data"))
            .envs(&[NO_DEFAULT_MESH]);
        config.installs_mesh = true;
        Ok(config)
    }

    /// Leaves every setting at the program's default. The log and a join token go into `dir`.
    pub fn bare(program: Program, dir: &Path) -> NodeConfig {
        NodeConfig {
            program,
            dir: dir.to_owned(),
            is_dir_current: false,
            installs_mesh: false,
            ports: Ports::DEFAULT,
            env: Vec::new(),
            args: Vec::new(),
        }
    }

    pub fn ports(mut self, ports: Ports) -> NodeConfig {
        self.ports = ports;
        self.env("KUMA_API_SERVER_HTTP_PORT", ports.api.to_string())
            .env("KUMA_DP_SERVER_PORT", ports.dp.to_string())
            .env(
                "KUMA_DIAGNOSTICS_SERVER_PORT",
                ports.diagnostics.to_string(),
            )
            .env(
                "KUMA_MONITORING_ASSIGNMENT_SERVER_PORT",
                ports.mads.to_string(),
            )
            .env("IKADA_RAFT_LISTEN", format!("127.0.0.1:{}", ports.peer))
    }

    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> NodeConfig {
        if name == KUMA_DEFAULT_MESH.0 {
            self.installs_mesh = false;
            self.env.push((SKIP_MESH_CREATION.to_owned(), "".into()));
        }
        self.installs_mesh &= name != SKIP_MESH_CREATION;
        self.env.push((name.to_owned(), value.as_ref().to_owned()));
        self
    }

    pub fn envs(self, env: &[(&str, impl AsRef<OsStr>)]) -> NodeConfig {
        env.iter()
            .fold(self, |config, (name, value)| config.env(name, value))
    }

    /// Adds arguments after `run`.
    pub fn args(mut self, args: &[&str]) -> NodeConfig {
        self.args.extend(args.iter().map(OsString::from));
        self
    }

    /// Adds a flag and its value after `run`.
    pub fn flag(mut self, name: &str, value: impl AsRef<OsStr>) -> NodeConfig {
        self.args.extend([name.into(), value.as_ref().to_owned()]);
        self
    }

    /// Makes the node's directory the working directory of its process.
    pub fn run_in_dir(mut self) -> NodeConfig {
        self.is_dir_current = true;
        self
    }

    /// Lets the node join the cluster of `members`.
    pub fn join(self, members: &[Node], token: &str) -> Result<NodeConfig> {
        let addresses: Vec<String> = members
            .iter()
            .map(|member| format!("127.0.0.1:{}", member.ports.peer))
            .collect();
        let file = self.file("join-token")?;
        fs::write(&file, token)?;
        Ok(self
            .flag("--join", addresses.join(","))
            .flag("--join-token-file", file))
    }

    /// Returns the command, for a caller that supervises the [`Process`] itself.
    pub fn command(&self) -> Command {
        let mut command = self.program.command();
        command.arg("run").args(&self.args).envs(self.env.clone());
        if self.is_dir_current {
            command.current_dir(&self.dir);
        }
        command
    }

    /// Starts the node, and waits until it is ready.
    pub async fn start(self) -> Result<Node> {
        let mut node = self.launch()?;
        node.ready().await?;
        Ok(node)
    }

    /// Starts the node without waiting.
    pub fn launch(self) -> Result<Node> {
        Ok(Node {
            lacks_mesh: self.installs_mesh && self.founds_cluster_without_global(),
            process: self.spawn()?,
            api: Api::new(self.ports.api)?,
            ports: self.ports,
            config: self,
        })
    }

    fn founds_cluster_without_global(&self) -> bool {
        let is_set = |setting: &str| self.env.iter().any(|(name, _)| name.ends_with(setting));
        let joins = is_set("RAFT_JOIN_ADDRESSES") || self.args.iter().any(|it| it == "--join");
        !joins && !is_set("ZONE_GLOBAL_ADDRESS") && !self.dir.join("data").exists()
    }

    fn spawn(&self) -> Result<Process> {
        Process::start("ikada-cp", &mut self.command(), &self.file("cp.log")?)
    }

    fn file(&self, name: &str) -> Result<PathBuf> {
        fs::create_dir_all(&self.dir)
            .with_context(|| format!("cannot create {}", self.dir.display()))?;
        Ok(self.dir.join(name))
    }
}

/// A node that was started, and that listens on 127.0.0.1.
pub struct Node {
    pub process: Process,
    pub api: Api,
    pub ports: Ports,
    config: NodeConfig,
    /// Whether the harness has yet to create the mesh `default`.
    lacks_mesh: bool,
}

impl Node {
    /// Starts the node of [`NodeConfig::new`] with more settings, and waits until it is ready.
    pub async fn start(dir: &Path, env: &[(&str, &str)], args: &[&str]) -> Result<Node> {
        NodeConfig::new(dir)?.envs(env).args(args).start().await
    }

    /// Returns the status and the text of `/ready`. It fails if the port is closed.
    pub async fn readiness(&self) -> Result<(u16, String)> {
        let response = self
            .api
            .http
            .get(format!("http://127.0.0.1:{}/ready", self.ports.diagnostics))
            .send()
            .await?;
        Ok((response.status().as_u16(), response.text().await?))
    }

    /// Waits until the node is ready. It fails at once if the process has exited.
    pub async fn ready(&mut self) -> Result<()> {
        let wait = Wait::new("the node is ready", WAIT_LIMIT);
        while !matches!(self.readiness().await, Ok((200..300, _))) {
            ensure!(
                self.process.is_running(),
                "the node has exited:\n{}",
                self.process.output()
            );
            wait.retry("")
                .await
                .with_context(|| self.process.describe())?;
        }

        if std::mem::take(&mut self.lacks_mesh) {
            let mesh = resources::mesh_with("default", json!({}));
            self.api.apply(&mesh).await.context(
                "cannot create the installed mesh; if the node rejects such writes, start it with \
                 KUMA_DEFAULT_MESH or NO_DEFAULT_MESH",
            )?;
        }
        Ok(())
    }

    /// Starts a node that has exited on the same ports and data, and waits until it is ready.
    pub async fn restart(&mut self) -> Result<()> {
        self.relaunch()?;
        self.ready().await
    }

    /// Does what [`Node::restart`] does, without waiting.
    pub fn relaunch(&mut self) -> Result<()> {
        self.process = self.config.spawn()?;
        Ok(())
    }

    /// Sets an environment variable for the next starts.
    pub fn set(&mut self, name: &str, value: &str) {
        self.config.env.push((name.to_owned(), value.into()));
    }

    /// Returns the directory that has the node's log.
    pub fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// Returns the data directory that [`NodeConfig::new`] sets.
    pub fn data(&self) -> PathBuf {
        self.dir().join("data")
    }

    /// Creates a token with which `uses` nodes can join this node's cluster.
    pub async fn join_token(&self, uses: usize) -> Result<String> {
        let request = json!({"validFor": "1h", "uses": uses});
        let answer = self
            .api
            .request("POST", "/cluster/join-tokens", Some(&request))
            .await?;
        let token = answer.json()?["token"].as_str().map(str::to_owned);
        token.with_context(|| format!("no join token in {answer:?}"))
    }

    /// Reports how long after the commit of a revision each connected proxy had ACKed it.
    pub async fn propagation(&self, revision: u64) -> Result<Value> {
        self.propagation_within(revision, "50s").await
    }

    /// Returns the report of [`Node::propagation`], for which the node waits at most `wait`.
    pub async fn propagation_within(&self, revision: u64, wait: &str) -> Result<Value> {
        let url = format!(
            "http://127.0.0.1:{}/propagation?revision={revision}&wait={wait}",
            self.ports.diagnostics
        );
        Ok(self
            .api
            .http
            .get(url)
            .timeout(Duration::from_secs(60))
            .send()
            .await?
            .json()
            .await?)
    }

    /// Returns the time of the slowest proxy. It fails if a proxy has not ACKed the revision.
    pub async fn propagation_ms(&self, revision: u64) -> Result<f64> {
        let report = self.propagation(revision).await?;
        if report["synced"] != true {
            bail!("not acknowledged by all proxies: {report}");
        }
        let times = report["proxies"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|p| p["ms"].as_f64());
        Ok(times.fold(0.0, f64::max))
    }
}
