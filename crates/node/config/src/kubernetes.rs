//! The Kubernetes cluster that a zone serves: `environment`, `runtime.kubernetes` and
//! `store.kubernetes`.

use super::{TlsRules, load::Values};
use anyhow::{Context, Result, bail, ensure};
use ikada_model::{Mode, ident::is_rfc1123_subdomain, url::RequestUri};
use std::{net::SocketAddr, path::PathBuf};

/// The settings of a zone with `environment: kubernetes`.
#[derive(Debug, Clone)]
pub struct Kubernetes {
    /// The namespace of the control plane, its Secrets and the policies for a whole mesh.
    pub system_namespace: String,
    /// The kubeconfig. Without one, the node uses the service account of its Pod.
    pub kubeconfig: Option<PathBuf>,
    /// The Service in front of the control plane.
    pub service_name: String,
    /// The URL of the DP server that injected sidecars get.
    pub control_plane_url: String,
    /// Where the webhooks listen.
    pub admission_address: SocketAddr,
    /// The TLS versions, the cipher suites and the accepted clients of the webhooks.
    pub admission_tls: TlsRules,
    /// The URL at which the API server reaches the webhooks. With it, the control plane registers
    /// them itself.
    pub admission_url: Option<String>,
    /// The name of the MutatingWebhookConfiguration and of the ValidatingWebhookConfiguration.
    pub webhook_configuration: String,
    /// Users whose writes the webhooks do not check.
    pub allowed_users: Vec<String>,
    /// The labels of a Pod that can name its Workload, in the order of preference.
    pub workload_labels: Vec<String>,
    /// A namespace may have the Pods of only one mesh.
    pub one_mesh_per_namespace: bool,
    /// The mirror's writes per second.
    pub mirror_rate: u32,
    /// The control plane deploys the gateways of MeshGatewayInstances and Gateway API.
    pub deploy_gateways: bool,
    /// Injected sidecars trust the CA in this file instead of that of the DP server.
    pub sidecar_ca_file: Option<PathBuf>,
    /// The labels of a Node that its Pods get.
    pub node_labels_to_copy: Vec<String>,
    /// The keys of a Service's selector that a Pod need not match to get an `Ignored` inbound.
    pub ignored_service_selector_labels: Vec<String>,
    /// Inbounds have no tags, and MeshServices select by labels.
    pub inbound_tags_disabled: bool,
    /// The Kuma control plane that this one replaces.
    pub takeover: Option<Takeover>,
}

/// A Kuma control plane whose running proxies know only its name and its CA.
#[derive(Debug, Clone)]
pub struct Takeover {
    /// Its Service in the system namespace.
    pub service: String,
    /// The directory with its `tls.crt`, `tls.key` and `ca.crt`.
    pub cert_dir: PathBuf,
    namespace: String,
}

impl Takeover {
    fn read(v: &Values, namespace: &str, own_service: &str) -> Result<Option<Takeover>> {
        const SERVICE: &str = "runtime.kubernetes.takeover.service";
        const CERT_DIR: &str = "runtime.kubernetes.takeover.certDir";
        let cert_dir = match (v.optional(SERVICE), v.optional(CERT_DIR)) {
            (None, None) => return Ok(None),
            (Some(_), Some(cert_dir)) => cert_dir.into(),
            _ => bail!("{SERVICE} and {CERT_DIR} must be set together"),
        };
        let service = name(v, SERVICE)?;
        ensure!(
            service != own_service,
            "{SERVICE}{}: must differ from runtime.kubernetes.controlPlaneServiceName",
            v.origin(SERVICE)
        );
        Ok(Some(Takeover {
            service,
            cert_dir,
            namespace: namespace.to_owned(),
        }))
    }

    /// Whether a host name is one of Kuma's Service, in any cluster domain.
    pub fn is_host(&self, host: &str) -> bool {
        let mut labels = host.split('.');
        let expected = [self.service.as_str(), &self.namespace, "svc"];
        expected.iter().all(|wanted| {
            labels
                .next()
                .is_none_or(|label| label.eq_ignore_ascii_case(wanted))
        })
    }

    /// Whether a URL leads to Kuma's Service.
    pub fn is_url(&self, url: &str) -> bool {
        RequestUri::parse(url).is_some_and(|url| self.is_host(url.host))
    }
}

fn name(v: &Values, key: &str) -> Result<String> {
    let name = v.text(key);
    ensure!(
        name.len() <= 63 && !name.contains('.') && is_rfc1123_subdomain(&name),
        "{key}{}: {name:?} is not an RFC 1123 label",
        v.origin(key)
    );
    Ok(name)
}

fn https_url(v: &Values, key: &str) -> Result<Option<String>> {
    let Some(text) = v.optional(key) else {
        return Ok(None);
    };
    let text = text.trim_end_matches('/');
    let is_plain = |url: RequestUri<'_>| {
        url.scheme == "https"
            && !url.host.is_empty()
            && url.user.is_none()
            && url.path.is_empty()
            && url.query.is_empty()
    };
    ensure!(
        RequestUri::parse(text).is_some_and(is_plain),
        "{key}{}: must be like https://HOST:PORT",
        v.origin(key)
    );
    Ok(Some(text.to_owned()))
}

impl Kubernetes {
    /// Returns `None` on Universal and on a global, which needs nothing of the cluster that it runs
    /// in.
    pub(super) fn read(v: &mut Values, mode: Mode, dp_port: u16) -> Result<Option<Kubernetes>> {
        const SERVER: &str = "runtime.kubernetes.admissionServer";
        match v.text("environment").as_str() {
            "universal" => return Ok(None),
            "kubernetes" if mode == Mode::Global => return Ok(None),
            "kubernetes" => {}
            other => bail!(
                "environment{}: {other:?} is not supported, use \"universal\" or \"kubernetes\"",
                v.origin("environment")
            ),
        }
        let unknown = std::mem::take(&mut v.unknown_kubernetes);
        v.warnings.extend(
            unknown
                .into_iter()
                .map(|key| format!("{key} is accepted but has no effect in this version")),
        );

        let system_namespace = name(v, "store.kubernetes.systemNamespace")?;
        let service_name = name(v, "runtime.kubernetes.controlPlaneServiceName")?;
        let address_key = format!("{SERVER}.address");
        let port = v.number(&format!("{SERVER}.port"))?;
        let admission_address = match v.optional(&address_key) {
            Some(ip) => SocketAddr::new(
                ip.parse().ok().with_context(|| {
                    format!(
                        "{address_key}{}: must be an IP address",
                        v.origin(&address_key)
                    )
                })?,
                port,
            ),
            None => crate::everywhere(port),
        };
        let admission_url = https_url(v, &format!("{SERVER}.url"))?;
        let control_plane_url = https_url(v, "runtime.kubernetes.controlPlaneUrl")?;
        ensure!(
            admission_url.is_none() || control_plane_url.is_some(),
            "{SERVER}.url needs runtime.kubernetes.controlPlaneUrl, the URL at which Pods reach \
             the DP server"
        );
        let mirror_rate = v.number("runtime.kubernetes.clientConfig.qps")?;
        ensure!(
            mirror_rate > 0,
            "runtime.kubernetes.clientConfig.qps{}: must be at least 1",
            v.origin("runtime.kubernetes.clientConfig.qps")
        );
        Ok(Some(Kubernetes {
            kubeconfig: v
                .optional("runtime.kubernetes.kubeconfig")
                .map(PathBuf::from),
            control_plane_url: control_plane_url
                .unwrap_or_else(|| format!("https://{service_name}.{system_namespace}:{dp_port}")),
            admission_address,
            admission_tls: TlsRules::read(v, SERVER)?
                .with_client_ca(v, &format!("{SERVER}.clientCaFile"))?,
            admission_url,
            webhook_configuration: name(v, &format!("{SERVER}.configurationName"))?,
            allowed_users: v
                .list("runtime.kubernetes.allowedUsers")
                .unwrap_or_default(),
            workload_labels: v
                .list("runtime.kubernetes.workloadLabels")
                .unwrap_or_default(),
            one_mesh_per_namespace: v.flag("runtime.kubernetes.disallowMultipleMeshesPerNamespace"),
            deploy_gateways: v.flag("runtime.kubernetes.deployGateways"),
            sidecar_ca_file: v
                .optional("runtime.kubernetes.injector.caCertFile")
                .map(PathBuf::from),
            node_labels_to_copy: v.list_or_default("runtime.kubernetes.injector.nodeLabelsToCopy"),
            ignored_service_selector_labels: v
                .list_or_default("runtime.kubernetes.injector.ignoredServiceSelectorLabels"),
            inbound_tags_disabled: v.flag("experimental.inboundTagsDisabled"),
            takeover: Takeover::read(v, &system_namespace, &service_name)?,
            mirror_rate,
            system_namespace,
            service_name,
        }))
    }

    /// The names by which the API server and Pods know the control plane.
    pub fn server_names(&self) -> Vec<String> {
        let service = &self.service_name;
        let namespace = &self.system_namespace;
        let of_service = ["", ".svc", ".svc.cluster.local"]
            .map(|suffix| format!("{service}.{namespace}{suffix}"));
        let urls = self.admission_url.iter().chain([&self.control_plane_url]);
        let hosts = urls.filter_map(|url| Some(RequestUri::parse(url)?.host.to_owned()));
        of_service.into_iter().chain(hosts).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, Flags};

    fn load(yaml: &str) -> anyhow::Result<(Config, Vec<String>)> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, yaml).unwrap();
        Config::load(Some(file.path()), [], &Flags::default())
    }

    #[test]
    fn kumas_file_is_read_and_what_has_no_effect_is_named_on_kubernetes_only() {
        let rest = "store: {kubernetes: {systemNamespace: mesh}}, runtime: {kubernetes: \
                    {leaderElection: {leaseDuration: 15s}}}";
        let (config, warnings) = load(&format!("{{environment: kubernetes, {rest}}}")).unwrap();
        assert_eq!(
            config.kubernetes.unwrap().control_plane_url,
            "https://kuma-control-plane.mesh:5678"
        );
        assert!(
            matches!(
                &warnings[..],
                [only] if only.starts_with("runtime.kubernetes.leaderElection in ")
            ),
            "{warnings:?}"
        );
        for other in [
            "environment: universal",
            "environment: kubernetes, mode: global",
        ] {
            let (config, warnings) = load(&format!("{{{other}, {rest}}}")).unwrap();
            assert!(
                config.kubernetes.is_none() && warnings.is_empty(),
                "{warnings:?}"
            );
        }
    }

    #[test]
    fn a_takeover_knows_the_names_of_kumas_service() {
        let yaml = "{environment: kubernetes, runtime: {kubernetes: {takeover: {service: kuma, \
                    certDir: /tls}}}}";
        let takeover = load(yaml).unwrap().0.kubernetes.unwrap().takeover.unwrap();
        for (url, is_kumas) in [
            ("https://kuma:5678", true),
            ("https://kuma.kuma-system:5678", true),
            ("https://Kuma.kuma-system.svc.example.org", true),
            ("https://kuma.shop:5678", false),
            ("https://kuma.kuma-system.example.org", false),
            ("https://ikada.kuma-system:5678", false),
            ("", false),
        ] {
            assert_eq!(takeover.is_url(url), is_kumas, "{url}");
        }
    }

    #[test]
    fn wrong_values_are_refused_by_their_key() {
        for (settings, key) in [
            (
                "admissionServer: {url: 'http://cp:5443'}",
                "admissionServer.url",
            ),
            (
                "admissionServer: {url: 'https://cp:5443'}",
                "controlPlaneUrl",
            ),
            ("admissionServer: {address: cp}", "admissionServer.address"),
            (
                "admissionServer: {clientCaFile: /nonexistent/ca.crt}",
                "admissionServer.clientCaFile",
            ),
            ("controlPlaneServiceName: a/b", "controlPlaneServiceName"),
            ("clientConfig: {qps: 0}", "qps"),
            ("takeover: {service: kuma}", "takeover.certDir"),
            (
                "takeover: {service: kuma-control-plane, certDir: /tls}",
                "must differ",
            ),
        ] {
            let error = load(&format!(
                "{{environment: kubernetes, runtime: {{kubernetes: {{{settings}}}}}}}"
            ))
            .unwrap_err()
            .to_string();
            assert!(error.contains(key), "{error}");
        }
    }
}
