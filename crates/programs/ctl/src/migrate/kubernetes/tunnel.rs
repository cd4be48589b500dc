//! Reaches the APIs of both control planes through `kubectl`.
//!
//! Ikada's API needs a token outside of its Pods, and a passive Ikada has published none. So
//! `ikadactl takeover relay` runs in a member, and passes one line of JSON for each request to the
//! member's socket. Kuma's image has no such program, so its port is forwarded.

use super::{cluster::Cluster, ikada::STATEFUL_SET, kuma::Kuma};
use crate::base::{
    args::Root,
    client::{Answer, Client},
    config::ApiServer,
    input, output,
};
use anyhow::{Context, Result, anyhow, bail};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    fs::File,
    io::{BufRead, Read, Seek},
    net::SocketAddr,
    path::Path,
    process::Stdio,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdout},
    sync::Mutex,
    time::timeout,
};

/// The API of either control plane.
pub trait ControlPlaneApi {
    async fn get(&self, path: &str) -> Result<Value>;
}

/// A `kubectl` that runs until it is dropped.
struct KubectlProcess {
    child: Child,
    errors: File,
}

impl KubectlProcess {
    fn start(cluster: &Cluster, arguments: &[&str]) -> Result<(Self, BufReader<ChildStdout>)> {
        let errors = tempfile::tempfile()?;
        let mut child = cluster
            .command(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors.try_clone()?)
            .spawn()
            .context("cannot run kubectl")?;
        let lines = BufReader::new(child.stdout.take().context("kubectl has no output")?);
        Ok((KubectlProcess { child, errors }, lines))
    }

    /// Fails with the errors of `kubectl` if it has ended.
    async fn read_line(&mut self, lines: &mut BufReader<ChildStdout>) -> Result<String> {
        let mut line = String::new();
        if lines.read_line(&mut line).await? == 0 {
            self.errors.rewind()?;
            self.errors.read_to_string(&mut line)?;
            bail!("kubectl has ended: {}", line.trim());
        }
        Ok(line)
    }
}

/// A POST if it has a body, and otherwise a GET.
#[derive(Serialize, Deserialize)]
struct RelayRequest {
    path: String,
    body: Option<Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum RelayResponse {
    Body(String),
    Error(String),
}

/// `ikadactl takeover relay`. It ends with its input.
pub async fn relay(root: &Root) -> Result<()> {
    for line in input::stdin().lines() {
        let RelayRequest { path, body } = serde_json::from_str(&line?)?;
        let method = body.as_ref().map_or(Method::GET, |_| Method::POST);
        // Reading blocks the runtime, so a kept connection would not notice that it was closed.
        let answer = Client::new(root)?.call(method, &path, body.as_ref()).await;
        let response = match answer.and_then(Answer::ok) {
            Ok(answer) => RelayResponse::Body(answer.body),
            Err(error) => RelayResponse::Error(format!("{error:#}")),
        };
        output::line(&serde_json::to_string(&response)?)?;
    }
    Ok(())
}

/// Ikada's API, one request at a time. A request after a broken one starts a new relay.
pub struct IkadaApi<'a> {
    cluster: &'a Cluster,
    timeout: Duration,
    relay: Mutex<Option<(KubectlProcess, BufReader<ChildStdout>)>>,
}

impl<'a> IkadaApi<'a> {
    pub fn new(root: &Root, cluster: &'a Cluster) -> Self {
        IkadaApi {
            cluster,
            timeout: root.api_timeout,
            relay: Mutex::default(),
        }
    }

    pub async fn call(&self, path: &str, body: Option<Value>) -> Result<Value> {
        let path = path.to_owned();
        let request = serde_json::to_string(&RelayRequest { path, body })? + "\n";
        let response = self.exchange(&request).await;
        match response.context("cannot reach Ikada's API with `kubectl exec`")? {
            RelayResponse::Body(body) => Ok(serde_json::from_str(&body)?),
            RelayResponse::Error(error) => Err(anyhow!(error)),
        }
    }

    async fn exchange(&self, request: &str) -> Result<RelayResponse> {
        let mut idle = self.relay.lock().await;
        let (mut process, mut lines) = match idle.take() {
            Some(relay) => relay,
            None => {
                let member = format!("statefulset/{STATEFUL_SET}");
                let exec = ["exec", "--stdin", "--container=control-plane", &member];
                let relay = ["--", "ikadactl", "takeover", "relay"];
                KubectlProcess::start(self.cluster, &[exec, relay].concat())?
            }
        };

        let exchange = async {
            if let Some(input) = &mut process.child.stdin {
                // If this fails, reading gives the reason.
                input.write_all(request.as_bytes()).await.ok();
            }
            process.read_line(&mut lines).await
        };
        let line = timeout(self.timeout, exchange).await;
        let response = serde_json::from_str(&line.context("no answer within --api-timeout")??)?;
        *idle = Some((process, lines));
        Ok(response)
    }
}

impl ControlPlaneApi for IkadaApi<'_> {
    async fn get(&self, path: &str) -> Result<Value> {
        self.call(path, None).await
    }
}

/// Kuma's API. `kubectl port-forward` ends when a connection breaks, and is then started again.
pub struct KumaApi<'a> {
    cluster: &'a Cluster,
    kuma: &'a Kuma,
    token: Option<String>,
    timeout: Duration,
    forward: Mutex<Option<(KubectlProcess, Arc<Client>)>>,
}

impl<'a> KumaApi<'a> {
    pub fn new(
        root: &Root,
        cluster: &'a Cluster,
        kuma: &'a Kuma,
        token_file: Option<&Path>,
    ) -> Result<Self> {
        let token = token_file.map(ikada_fs::read_text).transpose();
        Ok(KumaApi {
            cluster,
            kuma,
            token: token.context("cannot read --kuma-token-file")?,
            timeout: root.api_timeout,
            forward: Mutex::default(),
        })
    }

    pub async fn client(&self) -> Result<Arc<Client>> {
        let mut forward = self.forward.lock().await;
        if let Some((process, client)) = &mut *forward
            && process.child.try_wait()?.is_none()
        {
            return Ok(client.clone());
        }
        let started = self.start_forward().await;
        let started = started.context("cannot reach Kuma's API with `kubectl port-forward`")?;
        Ok(forward.insert(started).1.clone())
    }

    async fn start_forward(&self) -> Result<(KubectlProcess, Arc<Client>)> {
        let (scheme, default_port) = match self.kuma.setting("apiServer.http.enabled").as_deref() {
            Some("false") => ("https", "5682"),
            _ => ("http", "5681"),
        };
        let port = self.kuma.setting(&format!("apiServer.{scheme}.port"));
        let port = format!(":{}", port.as_deref().unwrap_or(default_port));
        let deployment = format!("deployment/{}", self.kuma.deployment.metadata.name);
        let arguments = ["port-forward", "--address=127.0.0.1", &deployment, &port];
        let (mut process, mut lines) = KubectlProcess::start(self.cluster, &arguments)?;

        let line = timeout(self.timeout, process.read_line(&mut lines)).await??;
        let address = line.split(' ').find_map(|word| word.parse().ok());
        let address: SocketAddr = address.with_context(|| format!("kubectl printed {line:?}"))?;
        // It prints a line for each connection.
        tokio::spawn(async move { tokio::io::copy(&mut lines, &mut tokio::io::sink()).await });

        let base_path = self.kuma.setting("apiServer.basePath").unwrap_or_default();
        let mut api = ApiServer {
            url: format!("{scheme}://{address}{base_path}"),
            // The API server has identified the Pod, whose certificate lacks this address.
            skip_verify: scheme == "https",
            ..ApiServer::default()
        };
        if let Some(token) = &self.token {
            api.auth_type = "tokens".to_owned();
            api.auth_conf
                .insert("token".to_owned(), token.trim().to_owned());
        }
        Ok((process, Arc::new(Client::to(api, self.timeout)?)))
    }
}

impl ControlPlaneApi for KumaApi<'_> {
    async fn get(&self, path: &str) -> Result<Value> {
        let answer = self.client().await?.get(path).await?;
        if matches!(answer.status.as_u16(), 401 | 403) {
            bail!("Kuma denies the request: pass an administrator's --kuma-token-file");
        }
        answer.ok()?.json()
    }
}
