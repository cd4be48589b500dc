//! The cases for a zone on Kubernetes: objects in, objects out.

mod inject;
mod webhooks;
mod workloads;

use crate::{corpus, functions::EvalError};
use anyhow::Context;
use ikada_config::{Config, Flags};
use ikada_k8s_resources::{Zone, webhooks::with_objects};
use ikada_model::yaml;
use ikada_world::World;
use serde_json::{Value, json};

/// One case.
pub struct Case {
    /// The function that it calls.
    pub function: String,
    /// The settings that differ from the defaults, in the form of the configuration file.
    pub settings: Value,
    /// The arguments of the function, and the rest of the cluster in `objects`.
    pub input: Value,
}

impl Case {
    /// Whether a case is of this corpus. The other corpus gives each case a `kind`.
    pub fn is_one(case: &corpus::Case) -> bool {
        case.field("kind").is_empty()
    }

    fn load(case: &corpus::Case) -> anyhow::Result<Case> {
        let file = case.dir.join("input.yaml");
        let text = std::fs::read_to_string(&file)
            .with_context(|| format!("cannot read {}", file.display()))?;
        let input = yaml::parse_file(&text).with_context(|| file.display().to_string())?;
        Ok(Case {
            function: case.field("function").to_owned(),
            settings: case.spec["settings"].clone(),
            input,
        })
    }

    /// The rest of the cluster.
    pub fn objects(&self) -> &[Value] {
        self.input["objects"].as_array().map_or(&[], Vec::as_slice)
    }

    /// The first of those objects with this kind and name.
    pub fn find(&self, kind: &str, name: &str) -> Option<&Value> {
        self.objects()
            .iter()
            .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
    }

    /// The control plane that the settings describe.
    pub fn zone(&self) -> Zone {
        Zone::of_config(&self.settings)
    }

    /// The case's settings over the defaults. Kuma has a default for the image, and Ikada has none.
    pub fn config(&self) -> anyhow::Result<Config> {
        let given = &self.settings;
        let settings = json!({
            "environment": "kubernetes",
            "runtime": given["runtime"],
            "bootstrapServer": given["bootstrapServer"],
            "experimental": {
                "deltaXds": given["experimental"]["deltaXds"],
                "inboundTagsDisabled": given["experimental"]["inboundTagsDisabled"],
            },
        });
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, settings.to_string())?;
        let image = (
            "KUMA_RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE".to_owned(),
            "ikada-dp".to_owned(),
        );
        Ok(Config::load(Some(file.path()), [image], &Flags::default())?.0)
    }

    /// The resources that the objects stand for.
    pub fn world(&self) -> World {
        with_objects(&self.zone(), &World::empty(), self.objects())
    }
}

/// What the implementation says to a case.
pub fn evaluate(case: &corpus::Case) -> Result<Value, EvalError> {
    let case = Case::load(case)?;
    let function: fn(&Case) -> anyhow::Result<Value> = match case.function.as_str() {
        "bypass" => workloads::bypass,
        "dataplane" | "zone-ingress" | "zone-egress" => workloads::proxy,
        "meshservice" | "meshzoneaddress" => workloads::of_service,
        "inject" => inject::inject,
        "owner-name" => workloads::owner_name,
        "workload" => workloads::workload,
        "default" => webhooks::default,
        "validate" | "validate-secret" => webhooks::validate,
        "validate-pod" => webhooks::validate_pod,
        other => return Err(anyhow::anyhow!("there is no function {other:?}").into()),
    };
    Ok(function(&case)?)
}
