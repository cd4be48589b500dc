//! Kuma's Helm release. `helm uninstall` deletes each object of the manifest that Helm has stored,
//! and reads `helm.sh/resource-policy` only there. So an object stays only if it leaves the
//! manifest.

use super::{
    cluster::{Cluster, Data},
    kuma::Kuma,
};
use crate::base::lenient;
use anyhow::{Context, Result, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use ikada_model::{JsonExt, Labels, yaml};
use serde_json::Value;
use std::io::Read;

const MAX_RECORD_BYTES: u64 = 256 << 20;
const SEPARATOR: &str = "\n---\n";
/// The kinds of which Kuma's programs consist.
const OF_PROGRAMS: [&str; 13] = [
    "ClusterRole",
    "ClusterRoleBinding",
    "ConfigMap",
    "DaemonSet",
    "Deployment",
    "HorizontalPodAutoscaler",
    "Ingress",
    "PodDisruptionBudget",
    "Role",
    "RoleBinding",
    "Service",
    "ServiceAccount",
    "ServiceMonitor",
];

/// The last revision of a release.
pub struct Release {
    pub name: String,
    /// The Secret in which Helm keeps it.
    secret: Value,
    /// It stays JSON, because it is written back with Helm's other fields.
    record: Value,
}

fn decode(secret: &Value) -> Result<Value> {
    let packed = STANDARD.decode(STANDARD.decode(secret["data"]["release"].text())?)?;
    let unpacked = GzDecoder::new(&packed[..]).take(MAX_RECORD_BYTES);
    Ok(serde_json::from_reader(std::io::BufReader::new(unpacked))?)
}

fn encode(record: &Value) -> Result<String> {
    let mut packer = GzEncoder::new(Vec::new(), Compression::best());
    serde_json::to_writer(&mut packer, record)?;
    Ok(STANDARD.encode(STANDARD.encode(packer.finish()?)))
}

/// Names the object of a document unless it is part of Kuma's control plane, its zone proxies or
/// its CNI plugin. What is not recognised stays.
fn in_use(kuma: &Kuma, document: &str) -> Option<String> {
    let Ok(object) = yaml::parse(document) else {
        return Some("an object that cannot be read".to_owned());
    };
    let kind = object["kind"].as_str()?;
    let name = object["metadata"]["name"].text();
    let part = name.strip_prefix(kuma.prefix()).unwrap_or_default();
    let is_program = matches!(part, "-ingress" | "-egress")
        || part.starts_with("-control-plane")
        || part.starts_with("-cni")
        || name == kuma.service_name();
    // A parent chart may have the webhooks of other programs.
    let is_webhook = kind.ends_with("WebhookConfiguration")
        && (part.starts_with("-admission") || part.starts_with("-validating"));
    let is_kumas = is_webhook || (OF_PROGRAMS.contains(&kind) && is_program);
    (!is_kumas).then(|| format!("{kind} {name}"))
}

impl Release {
    /// Returns `None` if Helm has not installed Kuma.
    pub fn of(cluster: &Cluster, kuma: &Kuma) -> Result<Option<Release>> {
        let annotations = &kuma.deployment.metadata.annotations;
        let Some(name) = annotations.get("meta.helm.sh/release-name") else {
            return Ok(None);
        };
        let selector = format!("--selector=owner=helm,name={name}");
        let revision = |secret: &Value| {
            let labels = lenient::read::<Data>(secret).metadata.labels;
            labels.get("version")?.parse::<u64>().ok()
        };
        let secrets: Vec<Value> = cluster.list(&["secrets", &selector])?;
        let Some(secret) = secrets.into_iter().max_by_key(revision) else {
            return Ok(None);
        };
        let unreadable = || format!("cannot read Helm's record of the release {name}");
        let record = decode(&secret).with_context(unreadable)?;
        ensure!(record["manifest"].is_string(), unreadable());
        Ok(Some(Release {
            name: name.clone(),
            secret,
            record,
        }))
    }

    fn documents(&self) -> impl Iterator<Item = &str> {
        self.record["manifest"].text().split(SEPARATOR)
    }

    /// The annotations that the release has given to one of its Services.
    pub fn service_annotations(&self, name: &str) -> Labels {
        let mut objects = self.documents().filter_map(|text| yaml::parse(text).ok());
        let service = objects.find(|it| it["kind"] == "Service" && it["metadata"]["name"] == name);
        lenient::read::<Data>(&service.unwrap_or_default())
            .metadata
            .annotations
    }

    /// The objects that must outlive the release.
    pub fn in_use(&self, kuma: &Kuma) -> Vec<String> {
        let documents = self.documents();
        documents.filter_map(|text| in_use(kuma, text)).collect()
    }

    /// Returns the release's Secret without those objects.
    pub fn without_objects_in_use(&self, kuma: &Kuma) -> Result<Value> {
        let documents = self.documents();
        let others: Vec<&str> = documents.filter(|it| in_use(kuma, it).is_none()).collect();
        let mut record = self.record.clone();
        record["manifest"] = others.join(SEPARATOR).into();
        let mut secret = self.secret.clone();
        secret["data"]["release"] = encode(&record)?.into();
        Ok(secret)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::values::tests::kuma, *};
    use serde_json::json;

    #[test]
    fn the_annotations_of_a_service_are_read_from_the_manifest() {
        let manifest = "kind: Deployment\nmetadata: {name: a, annotations: {of: pods}}\n---\n\
                        kind: Service\nmetadata: {name: a, annotations: {pool: edge}}\n";
        let release = Release {
            name: "kuma".to_owned(),
            secret: json!({}),
            record: json!({"manifest": manifest}),
        };

        assert_eq!(
            json!(release.service_annotations("a")),
            json!({"pool": "edge"})
        );
        assert!(release.service_annotations("b").is_empty());
    }

    #[test]
    fn only_kumas_programs_stay_in_the_release() {
        let kept = [
            "Namespace kuma-system",
            "Secret kuma-control-plane-keys",
            "ConfigMap kuma-transparent-proxy-config",
            "CustomResourceDefinition meshes.kuma.io",
            "Mesh kuma-ingress",
            "Deployment kuma-default-ingress",
            "GatewayClass kuma",
            "ValidatingWebhookConfiguration cert-manager-webhook",
            "MutatingWebhookConfiguration kuma-cert-manager-webhook",
        ];
        let deleted = [
            "Deployment kuma-control-plane",
            "Service kuma-ingress",
            "DaemonSet kuma-cni-node",
            "MutatingWebhookConfiguration kuma-admission-mutating-webhook-configuration",
            "ValidatingWebhookConfiguration kuma-validating-webhook-configuration",
        ];
        let document = |object: &&str| {
            let (kind, name) = object.split_once(' ').unwrap();
            format!("---\n# Source: a.yaml\nkind: {kind}\nmetadata:\n  name: {name}\n")
        };
        let manifest: String = kept.iter().chain(&deleted).map(document).collect();
        let mut release = Release {
            name: "kuma".to_owned(),
            secret: json!({}),
            record: json!({"manifest": manifest, "version": 7}),
        };
        let kuma = kuma(&[]);
        assert_eq!(release.in_use(&kuma), kept);
        release.record = decode(&release.without_objects_in_use(&kuma).unwrap()).unwrap();
        assert_eq!(release.in_use(&kuma), [""; 0]);
        assert_eq!(release.documents().count(), deleted.len());
        assert_eq!(release.record["version"], 7);
    }
}
