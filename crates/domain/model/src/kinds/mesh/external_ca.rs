//! The `conf` of the CA backends `vault`, `acmpca` and `certmanager`, which is also the `config` of
//! the MeshIdentity extensions of these names.
//!
//! Every field with a credential is a data source, under a name that [`crate::hidden`] takes for
//! secret. No message quotes a value.

use super::{ca::source_error, parse_lifetime};
use crate::{
    go_template::{CallError, Data, Template, TemplateError},
    kinds::DataSource,
    url::RequestUri,
    violation::{Path, Violations},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The types of backends whose key is outside the control plane.
pub const TYPES: [&str; 3] = ["vault", "acmpca", CERT_MANAGER];
/// The type that only a zone on Kubernetes can call.
pub const CERT_MANAGER: &str = "certmanager";
const MAX_DNS_NAMES: usize = 32;
const DEFAULT_INTERMEDIATE_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
const DEFINED: &str = "has to be defined";
const FUNCTIONS: &[&str] = &["tag", "replace"];

/// The `conf` of an external backend.
pub enum ExternalConf {
    Vault(Box<Vault>),
    AcmPca(Box<AcmPca>),
    CertManager(Box<CertManager>),
}

/// What a backend uses of the node that calls it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeUse {
    /// It uses a file, the service account, the AWS identity or a Vault agent of the node.
    pub credentials: bool,
    /// The address that the backend makes the node call. It is `None` if the node chooses that.
    pub address: Option<String>,
}

impl NodeUse {
    /// Any address counts, because the node reaches servers that the writer does not. Some of them
    /// trust the caller, and a Vault agent cannot be told from Vault by its address.
    pub fn needs_administrator(&self) -> bool {
        self.credentials || self.address.is_some()
    }
}

/// `conf` of the type `vault`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Vault {
    pub from_cp: VaultServer,
    pub intermediate: Option<Intermediate>,
}

/// The CA signs one intermediate for each zone, which issues the proxies' certificates. Kong Mesh
/// lacks this field.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Intermediate {
    /// Its lifetime, such as `7d`.
    pub expiration: String,
}

/// `conf.fromCp`
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct VaultServer {
    pub address: String,
    /// A Vault agent, which is called in place of `address`.
    pub agent_address: String,
    pub namespace: String,
    /// The mount path of the PKI engine.
    pub pki: String,
    pub role: String,
    /// See [`common_name`].
    pub common_name: String,
    pub tls: VaultTls,
    /// Only an agent, which can add its own token, may be called without one.
    pub auth: Option<VaultAuth>,
}

/// `conf.fromCp.tls`
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct VaultTls {
    /// The default is the system's CAs.
    pub ca_cert: Option<DataSource>,
    pub skip_verify: bool,
    pub server_name: String,
}

/// `conf.fromCp.auth`. Each `path` is the mount path of the method, and defaults to Vault's.
#[derive(Deserialize)]
#[serde(
    deny_unknown_fields,
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
pub enum VaultAuth {
    Token(DataSource),
    Tls {
        client_cert: DataSource,
        client_key: DataSource,
        #[serde(default)]
        path: String,
    },
    Aws {
        #[serde(default, rename = "type")]
        kind: AwsLogin,
        #[serde(default)]
        role: String,
        #[serde(default)]
        iam_server_id_header: String,
        #[serde(default)]
        path: String,
    },
    AppRole {
        role_id: DataSource,
        secret_id: DataSource,
        #[serde(default)]
        path: String,
    },
    Kubernetes {
        role: String,
        /// The default is the token of the control plane's service account.
        token: Option<DataSource>,
        #[serde(default)]
        path: String,
    },
}

/// `conf.fromCp.auth.aws.type`
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum AwsLogin {
    #[default]
    Iam,
    Ec2,
}

/// `conf` of the type `acmpca`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct AcmPca {
    pub arn: String,
    /// Replaces the address of the ARN's region. Kong Mesh lacks this field.
    pub endpoint: String,
    /// See [`common_name`].
    pub common_name: String,
    /// The CA's chain. Without it, AWS is asked.
    pub ca_cert: Option<DataSource>,
    pub auth: AcmPcaAuth,
    pub intermediate: Option<Intermediate>,
}

/// `conf.auth`
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct AcmPcaAuth {
    /// The default is the credentials of the control plane's machine.
    pub aws_credentials: Option<AwsKeys>,
}

/// `conf.auth.awsCredentials`
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct AwsKeys {
    pub access_key: DataSource,
    pub access_key_secret: DataSource,
}

/// `conf` of the type `certmanager`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct CertManager {
    pub issuer_ref: IssuerRef,
    /// The CA's chain. Without it, the `status.ca` of a CertificateRequest is the root.
    pub ca_cert: Option<DataSource>,
    /// See [`common_name`].
    pub common_name: String,
    /// The DNS names of every proxy's certificate.
    pub dns_names: Vec<String>,
    pub intermediate: Option<Intermediate>,
}

/// `conf.issuerRef`. An Issuer is in the system namespace.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IssuerRef {
    pub name: String,
    /// The default is `Issuer`.
    pub kind: String,
    /// The default is `cert-manager.io`.
    pub group: String,
}

impl ExternalConf {
    /// Reads and validates the `conf` of one of the [`TYPES`]. It returns `None` if it has added a
    /// violation.
    pub fn read(kind: &str, conf: &Value, at: &Path, out: &mut Violations) -> Option<Self> {
        let mut found = Violations::new();
        let conf = Self::decode(kind, conf, at, &mut found)
            .inspect(|conf| conf.validate(at, &mut found))
            .filter(|_| found.is_empty());
        out.extend(found);
        conf
    }

    /// Reads a `conf` without validating its values.
    pub(super) fn decode(
        kind: &str,
        conf: &Value,
        at: &Path,
        out: &mut Violations,
    ) -> Option<Self> {
        match kind {
            "vault" => decode(conf, at, out).map(Self::Vault),
            "acmpca" => decode(conf, at, out).map(Self::AcmPca),
            CERT_MANAGER => decode(conf, at, out).map(Self::CertManager),
            _ => {
                out.add(at, "does not belong to an external CA");
                None
            }
        }
    }

    /// The lifetime of the intermediate, in that mode.
    pub fn intermediate(&self) -> Option<Duration> {
        let intermediate = match self {
            Self::Vault(vault) => &vault.intermediate,
            Self::AcmPca(pca) => &pca.intermediate,
            Self::CertManager(manager) => &manager.intermediate,
        };
        intermediate.as_ref().map(|i| {
            if i.expiration.is_empty() {
                DEFAULT_INTERMEDIATE_LIFETIME
            } else {
                parse_lifetime(&i.expiration).unwrap_or_default()
            }
        })
    }

    /// Each data source with its field. The most secret one is last.
    pub fn sources(&self) -> Vec<(&'static str, &DataSource)> {
        let mut all = Vec::new();
        match self {
            Self::Vault(vault) => {
                all.extend(
                    vault
                        .from_cp
                        .tls
                        .ca_cert
                        .iter()
                        .map(|source| ("fromCp.tls.caCert", source)),
                );
                match &vault.from_cp.auth {
                    Some(VaultAuth::Token(token)) => all.push(("fromCp.auth.token", token)),
                    Some(VaultAuth::Tls {
                        client_cert,
                        client_key,
                        ..
                    }) => {
                        all.extend([
                            ("fromCp.auth.tls.clientCert", client_cert),
                            ("fromCp.auth.tls.clientKey", client_key),
                        ]);
                    }
                    Some(VaultAuth::AppRole {
                        role_id, secret_id, ..
                    }) => {
                        all.extend([
                            ("fromCp.auth.appRole.roleId", role_id),
                            ("fromCp.auth.appRole.secretId", secret_id),
                        ]);
                    }
                    Some(VaultAuth::Kubernetes { token, .. }) => all.extend(
                        token
                            .iter()
                            .map(|source| ("fromCp.auth.kubernetes.token", source)),
                    ),
                    Some(VaultAuth::Aws { .. }) | None => {}
                }
            }
            Self::AcmPca(pca) => {
                all.extend(pca.ca_cert.iter().map(|source| ("caCert", source)));
                if let Some(keys) = &pca.auth.aws_credentials {
                    all.extend([
                        ("auth.awsCredentials.accessKey", &keys.access_key),
                        (
                            "auth.awsCredentials.accessKeySecret",
                            &keys.access_key_secret,
                        ),
                    ]);
                }
            }
            Self::CertManager(manager) => {
                all.extend(manager.ca_cert.iter().map(|source| ("caCert", source)))
            }
        }
        all
    }

    /// What it uses of the node. Access control decides by this answer, and the client takes its
    /// address from nowhere else.
    pub fn node_use(&self) -> NodeUse {
        let mut used = match self {
            // An agent may replace any token by the node's.
            Self::Vault(vault) if !vault.from_cp.agent_address.is_empty() => NodeUse {
                credentials: true,
                address: Some(vault.from_cp.agent_address.clone()),
            },
            Self::Vault(vault) => NodeUse {
                credentials: match &vault.from_cp.auth {
                    None | Some(VaultAuth::Aws { .. }) => true,
                    Some(VaultAuth::Kubernetes { token, .. }) => token.is_none(),
                    Some(
                        VaultAuth::Token(_) | VaultAuth::Tls { .. } | VaultAuth::AppRole { .. },
                    ) => false,
                },
                address: Some(vault.from_cp.address.clone()),
            },
            Self::AcmPca(pca) => NodeUse {
                credentials: pca.auth.aws_credentials.is_none(),
                address: (!pca.endpoint.is_empty()).then(|| pca.endpoint.clone()),
            },
            Self::CertManager(_) => NodeUse {
                credentials: true,
                address: None,
            },
        };
        used.credentials |= self
            .sources()
            .iter()
            .any(|(_, source)| source.file.is_some());
        used
    }

    fn validate(&self, at: &Path, out: &mut Violations) {
        for (field, source) in self.sources() {
            match source_error(&json!(source)) {
                Some(("", message)) => out.add(at.field(field), message),
                Some((inner, message)) => out.add(at.field(field).field(inner), message),
                None => {}
            }
        }
        let is_direct = self.intermediate().is_none();
        if self
            .intermediate()
            .is_some_and(|lifetime| lifetime < Duration::from_secs(10))
        {
            out.add(
                at.field("intermediate.expiration"),
                "has to be a lifetime such as 7d, of at least 10s",
            );
        }
        let (template, at) = match self {
            Self::Vault(vault) => {
                vault.from_cp.validate(is_direct, &at.field("fromCp"), out);
                (&vault.from_cp.common_name, at.field("fromCp.commonName"))
            }
            Self::AcmPca(pca) => {
                let parts: Vec<&str> = pca.arn.splitn(6, ':').collect();
                if !matches!(
                    parts[..],
                    [
                        "arn",
                        _,
                        "acm-pca",
                        region,
                        _,
                        id
                    ] if is_name(region) && id.starts_with("certificate-authority/")
                ) {
                    out.add(
                        at.field("arn"),
                        "has to be arn:aws:acm-pca:REGION:ACCOUNT:certificate-authority/ID",
                    );
                }
                check_address(&pca.endpoint, &at.field("endpoint"), out);
                (&pca.common_name, at.field("commonName"))
            }
            Self::CertManager(manager) => {
                manager.validate(is_direct, at, out);
                (&manager.common_name, at.field("commonName"))
            }
        };
        match Template::parse(template, FUNCTIONS) {
            Err(e) => out.add(at, format!("couldn't parse template: {e}")),
            Ok(_) if !is_direct && !template.is_empty() => out.add(
                at,
                "cannot be used with an intermediate, whose certificates have no common name",
            ),
            Ok(_) => {}
        }
    }
}

impl VaultServer {
    fn validate(&self, is_direct: bool, at: &Path, out: &mut Violations) {
        let has_agent = !self.agent_address.is_empty();
        for (field, is_missing) in [
            ("address", self.address.is_empty() && !has_agent),
            ("pki", self.pki.is_empty()),
            ("role", self.role.is_empty() && is_direct),
            ("auth", self.auth.is_none() && !has_agent),
        ] {
            if is_missing {
                out.add(at.field(field), DEFINED);
            }
        }
        check_address(&self.address, &at.field("address"), out);
        check_address(&self.agent_address, &at.field("agentAddress"), out);
        let login = match &self.auth {
            Some(VaultAuth::Tls { path, .. }) => Some(("auth.tls.path", path)),
            Some(VaultAuth::Aws { path, .. }) => Some(("auth.aws.path", path)),
            Some(VaultAuth::AppRole { path, .. }) => Some(("auth.appRole.path", path)),
            Some(VaultAuth::Kubernetes { path, .. }) => Some(("auth.kubernetes.path", path)),
            Some(VaultAuth::Token(_)) | None => None,
        };
        // These become parts of a URL, and must not lead to another endpoint of Vault.
        for (field, path) in [
            ("namespace", &self.namespace),
            ("pki", &self.pki),
            ("role", &self.role),
        ]
        .into_iter()
        .chain(login)
        {
            if !path.is_empty() && !path.trim_matches('/').split('/').all(is_name) {
                out.add(
                    at.field(field),
                    "has to be a path of letters, digits, '-', '_' and '.'",
                );
            }
        }
    }
}

impl CertManager {
    fn validate(&self, is_direct: bool, at: &Path, out: &mut Violations) {
        if self.issuer_ref.name.is_empty() {
            out.add(at.field("issuerRef.name"), DEFINED);
        }
        let is_dns_name =
            |name: &String| name.len() <= 253 && is_name(name.strip_prefix("*.").unwrap_or(name));
        if self.dns_names.len() > MAX_DNS_NAMES || !self.dns_names.iter().all(is_dns_name) {
            out.add(
                at.field("dnsNames"),
                format!("has to be at most {MAX_DNS_NAMES} DNS names"),
            );
        } else if !is_direct && !self.dns_names.is_empty() {
            out.add(
                at.field("dnsNames"),
                "cannot be used with an intermediate, whose certificates have no DNS names",
            );
        }
    }
}

fn is_name(text: &str) -> bool {
    !text.trim_matches('.').is_empty()
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

/// A user or a query could hold a credential that nothing hides.
fn check_address(address: &str, at: &Path, out: &mut Violations) {
    let is_plain = |url: RequestUri<'_>| {
        ["http", "https"].contains(&url.scheme)
            && !url.host.is_empty()
            && !address.contains(['@', '?', '#'])
    };
    if !address.is_empty() && !RequestUri::parse(address).is_some_and(is_plain) {
        out.add(
            at,
            "has to be an http or https URL without a user or a query",
        );
    }
}

fn decode<T: DeserializeOwned>(conf: &Value, at: &Path, out: &mut Violations) -> Option<T> {
    // Serde would take a list for the fields of a struct, and a credential in it would have no
    // secret name.
    fn has_list(value: &Value) -> bool {
        value.is_array()
            || value.as_object().is_some_and(|fields| {
                fields
                    .iter()
                    .any(|(name, field)| name != "dnsNames" && has_list(field))
            })
    }
    if !conf.is_object() || has_list(conf) {
        out.add(
            at,
            if conf.is_null() {
                DEFINED
            } else {
                "has to be an object without lists"
            },
        );
        return None;
    }
    let report = |e: serde_path_to_error::Error<serde_json::Error>| {
        let path = e.path().to_string();
        let text = e.inner().to_string();
        let message = match text.split_once("expected ") {
            _ if text.starts_with("missing field") => text.clone(),
            Some((_, known)) if text.starts_with("unknown field") => {
                format!("unknown field, expected {known}")
            }
            _ if path == "fromCp.auth" => {
                "has to have exactly one of token, tls, aws, appRole and kubernetes".to_owned()
            }
            _ if text.ends_with("DataSource") => {
                "has to be a data source, such as {secret: NAME}".to_owned()
            }
            _ => "has the wrong type or value".to_owned(),
        };
        out.add(
            at.field(&path.chars().take(100).collect::<String>()),
            message,
        );
    };
    serde_path_to_error::deserialize(conf).map_err(report).ok()
}

/// Renders a `commonName` template for a proxy. `tag "NAME"` is the first value of a tag, and
/// `replace OLD NEW` works in a pipe.
pub fn common_name(
    template: &str,
    tags: &BTreeMap<String, BTreeSet<String>>,
) -> Result<String, TemplateError> {
    struct Tags<'a>(&'a BTreeMap<String, BTreeSet<String>>);
    impl Data for Tags<'_> {
        fn field(&self, _: &str) -> Option<String> {
            None
        }
        fn call(&self, function: &str, arguments: &[String]) -> Result<String, CallError> {
            match (function, arguments) {
                ("tag", [name]) => Ok(self
                    .0
                    .get(name)
                    .and_then(BTreeSet::first)
                    .cloned()
                    .unwrap_or_default()),
                ("replace", [old, new, text]) if new.len() <= 64 => Ok(text.replace(old, new)),
                _ => Err(CallError::WrongArguments {
                    function: function.to_owned(),
                }),
            }
        }
    }
    Template::parse(template, FUNCTIONS)?.render(&Tags(tags))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hidden;

    fn errors(kind: &str, conf: &Value) -> Vec<String> {
        let mut out = Violations::new();
        assert_eq!(
            ExternalConf::read(kind, conf, &Path::of("conf"), &mut out).is_some(),
            out.is_empty()
        );
        out.into_iter().map(|v| v.to_string()).collect()
    }

    fn vault(auth: Value) -> Value {
        json!({
            "fromCp": {
                "address": "https://vault.test:8200",
                "pki": "mesh/pki",
                "role": "dp",
                "auth": auth,
            },
        })
    }

    #[test]
    fn every_inline_credential_is_hidden() {
        let secret = json!({"inlineString": "hunter2"});
        let public = json!({"secret": "public"});
        let keys = json!({"awsCredentials": {"accessKey": secret, "accessKeySecret": secret}});
        for (kind, conf) in [
            ("vault", vault(json!({"token": secret}))),
            (
                "vault",
                vault(json!({"tls": {"clientCert": public, "clientKey": secret}})),
            ),
            (
                "vault",
                vault(json!({"appRole": {"roleId": public, "secretId": secret}})),
            ),
            (
                "vault",
                vault(json!({"kubernetes": {"role": "cp", "token": secret}})),
            ),
            (
                "acmpca",
                json!({"arn": "arn:aws:acm-pca:eu-west-1:1:certificate-authority/a", "auth": keys}),
            ),
        ] {
            assert_eq!(errors(kind, &conf), [""; 0]);
            assert!(
                !hidden::masked(&conf.to_string()).contains("hunter2"),
                "{conf}"
            );
        }
    }

    #[test]
    fn cert_manager_needs_an_issuer_and_plain_dns_names() {
        let with = |name: &str, dns: &str| {
            json!({
                "issuerRef": {"name": name, "kind": "ClusterIssuer"},
                "dnsNames": [dns],
            })
        };
        assert_eq!(
            errors(CERT_MANAGER, &with("mesh", "*.example.org")),
            [""; 0]
        );
        assert_eq!(
            errors(CERT_MANAGER, &with("", "a b")),
            [
                "conf.issuerRef.name: has to be defined",
                "conf.dnsNames: has to be at most 32 DNS names"
            ]
        );
    }

    #[test]
    fn a_credential_in_the_wrong_place_is_rejected_and_not_quoted() {
        let mut in_address = vault(json!({"aws": {}}));
        in_address["fromCp"]["address"] = json!("https://cp:hunter2@vault.test");
        let auths = [
            json!("hunter2"),
            json!({"token": "hunter2"}),
            json!({"token": [null, null, null, "hunter2"]}),
            json!({"token": {"value": "hunter2"}}),
            json!({"aws": {"type": "hunter2"}}),
            json!({"aws": {"password": "hunter2"}}),
            json!({"aws": {}, "token": {"inlineString": "hunter2"}}),
        ];
        for conf in auths.map(vault).into_iter().chain([in_address]) {
            assert!(
                matches!(
                    &errors("vault", &conf)[..],
                    [only] if only.starts_with("conf") && !only.contains("hunter2")
                ),
                "{conf}"
            );
        }
    }

    #[test]
    fn only_the_direct_mode_needs_a_role_and_no_path_leaves_its_mount() {
        let mut conf =
            json!({"fromCp": {"agentAddress": "http://127.0.0.1:8100", "pki": "pki/../sys"}});
        let outside = "conf.fromCp.pki: has to be a path of letters, digits, '-', '_' and '.'";
        assert_eq!(
            errors("vault", &conf),
            ["conf.fromCp.role: has to be defined", outside]
        );
        conf["intermediate"] = json!({});
        assert_eq!(errors("vault", &conf), [outside]);
    }

    #[test]
    fn common_names_come_from_tags() {
        let tags = BTreeMap::from([(
            "kuma.io/service".to_owned(),
            BTreeSet::from(["web_shop".to_owned()]),
        )]);
        assert_eq!(
            common_name(
                r#"{{ tag "kuma.io/service" | replace "_" "-" }}.mesh"#,
                &tags
            )
            .unwrap(),
            "web-shop.mesh"
        );
    }
}
