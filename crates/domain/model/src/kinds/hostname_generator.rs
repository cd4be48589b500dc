//! HostnameGenerator. What it gives: [`crate::hostname`].

use super::{
    KindSpec,
    extension::{self, Extension},
    label_selector::LabelSelector,
};
use crate::{
    go,
    go_template::{CallError, Data, Template, TemplateError},
    hostname::{FUNCTIONS, label_key},
    kind::Kind,
    meta::ValidateContext,
    policy::common,
    schema::{Describe, Schema},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A HostnameGenerator gives host names to the services that it selects.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct HostnameGenerator {
    /// The services to name. Exactly one field is set.
    #[schema(always)]
    pub selector: Selector,
    /// A Go template for the host name.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(omit_empty)]
    pub template: String,
    /// An extension that generates the names instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extension: Option<Extension>,
}

/// Services of one kind, by their labels. Exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Selector {
    /// Selects MeshServices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mesh_service: Option<LabelSelector>,
    /// Selects MeshExternalServices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mesh_external_service: Option<LabelSelector>,
    /// Selects MeshMultiZoneServices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mesh_multi_zone_service: Option<LabelSelector>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(HostnameGenerator::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    later: &["extension"],
    ..KindSpec::spec(Kind::HostnameGenerator, || &SCHEMA)
};

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<HostnameGenerator>(spec, out) else {
        return;
    };
    let at = Path::of("spec");
    let Selector {
        mesh_service,
        mesh_external_service,
        mesh_multi_zone_service,
    } = &spec.selector;
    if [mesh_service, mesh_external_service, mesh_multi_zone_service]
        .into_iter()
        .flatten()
        .count()
        != 1
    {
        out.add(
            at.field("selector"),
            "exact one selector (meshService, meshExternalService) must be defined",
        );
    }
    if let Err(e) = check_template(&spec.template) {
        out.add(at.field("template"), e);
    }
    if let Some(e) = &spec.extension {
        extension::validate(e, &at.field("extension"), out);
    }
}

/// A service whose fields are their own names.
struct Stub;

impl Data for Stub {
    fn field(&self, name: &str) -> Option<String> {
        ["Name", "DisplayName", "Namespace", "Mesh", "Zone"]
            .contains(&name)
            .then(|| name.to_ascii_lowercase())
    }
    fn call(&self, function: &str, arguments: &[String]) -> Result<String, CallError> {
        label_key(arguments).map(|_| function.to_owned())
    }
}

/// Why the template of a generator is rejected.
#[derive(Debug, thiserror::Error)]
enum InvalidTemplate {
    #[error("must not be empty")]
    Empty,
    #[error("couldn't parse template: {cause}")]
    Parse { cause: TemplateError },
    #[error("couldn't render template with stub values: {cause}")]
    Render { cause: TemplateError },
    #[error("template renders to {} which is not a valid DNS name: {rule}", go::quote(.name))]
    NotADnsName { name: String, rule: &'static str },
}

/// The name of a service must be one of DNS, whatever the service is called.
fn check_template(template: &str) -> Result<(), InvalidTemplate> {
    if template.is_empty() {
        return Err(InvalidTemplate::Empty);
    }
    let template =
        Template::parse(template, FUNCTIONS).map_err(|cause| InvalidTemplate::Parse { cause })?;
    let name = template
        .render(&Stub)
        .map_err(|cause| InvalidTemplate::Render { cause })?;
    crate::ident::dns1123_subdomain(&name).map_err(|rule| InvalidTemplate::NotADnsName {
        name: name.to_owned(),
        rule,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn found(spec: Value) -> Vec<String> {
        let mut out = Violations::new();
        validate(
            &ValidateContext::default(),
            &KIND.canonical(&spec).unwrap(),
            &mut out,
        );
        out.into_iter().map(|v| v.to_string()).collect()
    }

    #[test]
    fn templates_give_names() {
        let with =
            |template: &str| found(json!({"selector": {"meshService": {}}, "template": template}));
        for good in [
            "{{ label \"k8s.kuma.io/service-name\" }}.{{ .Namespace }}.svc.{{ .Zone }}.mesh.local",
            "one",
        ] {
            assert_eq!(with(good), Vec::<String>::new(), "{good}");
        }
        assert_eq!(
            with("{{ .Nope }}.x"),
            [
                "spec.template: couldn't render template with stub values: template: :1:3: \
                 executing \"\" at <.Nope>: can't evaluate field Nope"
            ]
        );
        assert!(with(&"a".repeat(254))[0].ends_with("must be no more than 253 characters"));
    }

    #[test]
    fn what_is_missing() {
        assert_eq!(
            found(json!({"extension": {"type": ""}})),
            [
                "spec.selector: exact one selector (meshService, meshExternalService) must be \
                 defined",
                "spec.template: must not be empty",
                "spec.extension.type: must not be empty",
            ]
        );
    }
}
