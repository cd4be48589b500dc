//! Reads the Kubernetes form of resources, as kubectl applies it.

use crate::base::{
    args::Root, client::Client, lenient, output::first_names, server_config::ServerConfig,
};
use anyhow::Context;
use ikada_k8s_resources::{FileObject, Refusal, Scope, Zone, kind_of, scope, to_rest};
use ikada_model::{JsonExt, escape::escape};
use serde_json::Value;

/// The control plane for which objects are read. The default is a zone outside Kubernetes.
#[derive(Default)]
pub struct Destination {
    zone: Zone,
    is_on_kubernetes: bool,
    /// Whether the resources are sent to it, and not only checked.
    is_reached: bool,
}

/// What becomes of an object.
pub enum Converted {
    /// A resource in REST form, and a warning if its namespace was assumed.
    Resource(Value, Option<String>),
    /// It is no resource of a mesh. The text names it.
    Skipped(String),
}

impl Destination {
    /// Asks the control plane where it runs. Without a `root`, nothing is sent.
    pub async fn of(root: Option<&Root>) -> anyhow::Result<Destination> {
        let Some(root) = root else {
            return Ok(Destination::default());
        };
        let config = Client::new(root)?
            .get("/config")
            .await?
            .ok()
            .context("cannot find out whether the control plane runs on Kubernetes")?
            .json()?;
        let settings: ServerConfig = lenient::read(&config);
        let is_on_kubernetes = settings.environment == "kubernetes" && !settings.is_global();
        Ok(Destination {
            zone: Zone::of_config(&config),
            is_on_kubernetes,
            is_reached: true,
        })
    }

    /// Converts one object. Each mistake is one line.
    pub fn convert(&self, object: &Value) -> Result<Converted, Vec<String>> {
        let line = |mistake: String| escape(&mistake).into_owned();
        let lines = |refusal| match refusal {
            Refusal::Invalid(all) => all.iter().map(ToString::to_string).map(line).collect(),
            other => vec![line(other.to_string())],
        };
        let metadata = &object["metadata"];
        let converted = to_rest(&self.zone, self.is_on_kubernetes, object).map_err(lines)?;
        let FileObject::Resource(resource) = converted else {
            return Ok(Converted::Skipped(format!(
                "{} {:?}",
                escape(object["kind"].text()),
                metadata["name"].text()
            )));
        };
        // kubectl would use the namespace of its context, in which a policy reaches fewer proxies.
        let policy = kind_of(object)
            .filter(|kind| kind.is_target_ref_policy() && scope(*kind) == Scope::Namespace);
        match policy.filter(|_| metadata["namespace"].text().is_empty()) {
            Some(kind) if kind.is_security_policy() && self.is_reached => Err(vec![format!(
                "metadata.namespace: must be defined, because it decides which proxies a {kind} \
                 applies to"
            )]),
            assumed => {
                let warning = assumed.map(|_| {
                    "it has no namespace, so it is read as a policy of the system namespace, for \
                     the whole mesh"
                        .to_owned()
                });
                Ok(Converted::Resource(resource, warning))
            }
        }
    }
}

/// The note about the objects that were skipped.
pub fn skipped_note(names: &[String]) -> String {
    const NAMED: usize = 10;
    let names = first_names(names.iter(), NAMED);
    format!("Skipped, because only Kubernetes stores them: {names}")
}
