//! `install`: prints manifests for Kubernetes. It renders the Helm chart in `deploy/helm`, and
//! contacts no cluster.

mod template;
mod values;

use crate::base::{lenient, output};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use ikada_k8s_resources::crds;
use ikada_model::yaml;
use serde_json::json;
use std::path::PathBuf;

macro_rules! chart {
    ($file:literal) => {
        include_str!(concat!("../../../../../deploy/helm/ikada/", $file))
    };
}

/// In the order in which they are applied.
const TEMPLATES: &[&str] = &[
    chart!("templates/_helpers.tpl"),
    chart!("templates/_config.tpl"),
    chart!("templates/_takeover.tpl"),
    chart!("templates/rbac.yaml"),
    chart!("templates/cni.yaml"),
    chart!("templates/control-plane.yaml"),
    chart!("templates/service-monitor.yaml"),
    chart!("templates/zone-proxies.yaml"),
    chart!("templates/gateways.yaml"),
    chart!("templates/webhooks.yaml"),
    chart!("templates/uninstall-notice.yaml"),
];

/// `install`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ikadactl install control-plane | kubectl apply --server-side -f -
  ikadactl install crds | kubectl apply --server-side -f -")]
pub struct Install {
    #[command(subcommand)]
    part: Part,
}

#[derive(Debug, Subcommand)]
enum Part {
    /// Print the Helm chart's manifests, with the namespace and the custom resource definitions
    #[command(after_help = "Examples:
  ikadactl install control-plane --set global.image.registry=registry.example.org | kubectl apply \
                            --server-side -f -
  ikadactl install control-plane --dump-values > values.yaml")]
    ControlPlane(ControlPlane),
    /// Print the custom resource definitions, which Helm does not upgrade
    #[command(
        after_help = "Examples:\n  ikadactl install crds | kubectl apply --server-side \
                      --force-conflicts -f -"
    )]
    Crds,
}

#[derive(Debug, Args)]
struct ControlPlane {
    /// Install into this namespace
    #[arg(long, short, default_value = "kuma-system")]
    namespace: String,
    /// Read values of the chart from a YAML file
    #[arg(long, short = 'f', value_name = "FILE")]
    values: Vec<PathBuf>,
    /// Set values of the chart, as Helm's flag does
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Print the default values, with their descriptions
    #[arg(long)]
    dump_values: bool,
}

impl ControlPlane {
    fn manifests(&self) -> Result<String> {
        let namespace = &self.namespace;
        let is_label =
            regex::Regex::new("^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$")?.is_match(namespace);
        ensure!(
            is_label,
            "{namespace:?} is not a namespace: use at most 63 lower-case letters, digits and \
             hyphens"
        );
        let mut all = yaml::parse(chart!("values.yaml"))?;
        for file in &self.values {
            let named = || format!("cannot read {}", file.display());
            let given =
                yaml::parse(&ikada_fs::read_text(file).with_context(named)?).with_context(named)?;
            ensure!(
                given.is_object() || given.is_null(),
                "{} must be a YAML mapping",
                file.display()
            );
            if given.is_object() {
                values::merge(&mut all, given);
            }
        }
        self.set
            .iter()
            .try_for_each(|assignments| values::set(&mut all, assignments))?;
        values::validate(
            &lenient::read(&serde_json::from_str(chart!("values.schema.json"))?),
            &all,
            "",
        )?;

        let mut parts = vec![format!(
            "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: \"{namespace}\""
        )];
        parts.extend((all["controlPlane"]["mode"] == "zone").then(crds::yaml));
        // The namespace and the CRDs are still Kuma's.
        if all["takeover"]["passive"] == true {
            parts.clear();
        }

        let data = json!({
            "Values": all,
            "Release": {"Namespace": namespace},
            "Chart": {"AppVersion": env!("CARGO_PKG_VERSION")},
        });
        let mut templates = template::Templates::default();
        for source in TEMPLATES {
            parts.push(templates.render(source, &data)?);
        }
        let parts = parts
            .iter()
            .map(|part| part.trim().trim_start_matches("---\n"))
            .filter(|part| !part.is_empty());
        Ok(parts.map(|part| format!("---\n{part}\n")).collect())
    }
}

pub fn run(args: &Install) -> Result<()> {
    match &args.part {
        Part::ControlPlane(args) if args.dump_values => {
            output::write(chart!("values.yaml").as_bytes())
        }
        Part::ControlPlane(args) => output::write(args.manifests()?.as_bytes()),
        Part::Crds => output::write(crds::yaml().as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_config::{Config, Flags};
    use ikada_model::{JsonExt, mesh::installed};
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    fn manifests(set: &str) -> Result<String> {
        ControlPlane {
            namespace: "mesh".into(),
            values: Vec::new(),
            set: vec![set.into()],
            dump_values: false,
        }
        .manifests()
    }

    #[test]
    fn the_chart_has_the_version_of_the_programs() {
        let chart = yaml::parse(chart!("Chart.yaml")).unwrap();
        assert_eq!(
            [&chart["version"], &chart["appVersion"]],
            [env!("CARGO_PKG_VERSION"); 2]
        );
    }

    /// The settings of the members, as `ikada-cp` reads them. Of their variables, it has only the
    /// mode and those of `defaults`.
    fn config(set: &str) -> Config {
        let objects = yaml::parse_documents(&manifests(set).unwrap()).unwrap();
        let text = objects.iter().find_map(|it| it["data"]["cp.yaml"].as_str());
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("cp.yaml");
        std::fs::write(&file, text.unwrap()).unwrap();

        let members = objects.iter().find(|it| it["kind"] == "StatefulSet");
        let container = &members.unwrap()["spec"]["template"]["spec"]["containers"][0];
        let variables = container["env"]
            .items()
            .iter()
            .map(|it| (it["name"].text().to_owned(), it["value"].text().to_owned()))
            .filter(|(name, _)| name == "IKADA_MODE" || name.starts_with("IKADA_DEFAULTS_"));
        let loaded = Config::load(Some(&file), variables, &Flags::default());
        loaded.unwrap().0
    }

    fn spec_of(config: &Config, name: &str) -> serde_json::Value {
        let mut resources = config.default_resources.iter();
        let found = resources.find(|resource| resource.name() == name);
        found.unwrap().spec.parsed()
    }

    #[test]
    fn a_plain_release_has_roles_an_audit_log_and_a_mesh_with_mtls() {
        let config = config("production=false");

        assert!(config.access_control.uses_rbac);
        assert_eq!(config.access_control.audit.backends.len(), 1);
        assert!(spec_of(&config, installed::AUDIT)["rules"].is_array());
        assert_eq!(spec_of(&config, installed::MESH), installed::mesh_spec());
    }

    #[test]
    fn the_manifest_for_an_existing_release_has_the_mesh_of_production() {
        let text = include_str!("../../../../../deploy/kubernetes/production-mesh.yaml");
        let objects = yaml::parse_documents(text).unwrap();
        let config = config("production=true");

        assert_eq!(objects[0]["spec"], spec_of(&config, installed::PERMISSION));
        assert_eq!(objects[1]["spec"], spec_of(&config, installed::MESH));
    }

    #[test]
    fn a_setting_wins_over_those_that_the_chart_adds() {
        let config = config("production=true,controlPlane.config.access.type=static");

        assert!(!config.access_control.uses_rbac);
        assert_eq!(config.access_control.audit.backends.len(), 1);
    }

    #[test]
    fn without_the_charts_backups_only_an_own_directory_gets_any() {
        let off = "controlPlane.backups.enabled=false";
        let own = format!("{off},controlPlane.config.backup.directory=/own");

        assert!(config(off).backup.is_none());
        assert!(config(&own).backup.is_some());
    }

    #[test]
    fn a_takeover_creates_no_mesh() {
        assert!(config("takeover.enabled=true").skip_mesh_creation);
    }

    #[test]
    fn a_global_has_nothing_outside_its_namespace() {
        let objects =
            yaml::parse_documents(&manifests("controlPlane.mode=global").unwrap()).unwrap();
        assert!(objects.iter().any(|object| object["kind"] == "StatefulSet"));
        assert!(objects.iter().all(
            |object| object["metadata"]["namespace"] == "mesh" || object["kind"] == "Namespace"
        ));
    }

    #[test]
    fn wrong_values_are_named() {
        for (set, error) in [
            (
                "controlPlane.replica=3",
                "the chart has no value controlPlane.replica;",
            ),
            (
                "controlPlane.replicas=2",
                "controlPlane.replicas must be one of [1,3,5,7]",
            ),
            ("ingress.replicas=0", "ingress.replicas must be at least 1"),
            (
                "ingress.enabled=yes",
                "ingress.enabled must be of type \"boolean\"",
            ),
            ("ingress", "KEY=VALUE"),
            (
                "controlPlane.mode=global,egress.enabled=true",
                "A global cannot have",
            ),
        ] {
            let found = manifests(set).unwrap_err().to_string();
            assert!(found.contains(error), "{set}: {found}");
        }
    }

    #[test]
    fn assignments_are_read_as_helm_reads_them() {
        let mut all = json!({"gone": 1});
        values::set(
            &mut all,
            r"a.b\.c=x\,y,list={1,b},zero=01,is=true,url=a=b,gone=null",
        )
        .unwrap();
        assert_eq!(
            all,
            json!({"a": {"b.c": "x,y"}, "list": [1, "b"], "zero": "01", "is": true, "url": "a=b"})
        );
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..2000 {
            let text: String = (0..12)
                .map(|_| ['a', 'é', '1', '.', ',', '=', '\\', '{', '}'][random.random_range(0..9)])
                .collect();
            let mut all = json!({});
            assert!(
                values::set(&mut all, &text).is_err()
                    || all.as_object().is_some_and(|all| !all.is_empty()),
                "{text}"
            );
        }
    }
}
