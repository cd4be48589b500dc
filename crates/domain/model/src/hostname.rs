//! Host names that a HostnameGenerator gives.

use crate::{
    Labels, Resource, go,
    go_template::{CallError, Data, Template, TemplateError},
    ident, labels,
};
use serde_json::Value;

/// Functions of the templates that names of hosts and identities are made of.
pub const FUNCTIONS: &[&str] = &["label"];

/// Whether a generator's selector for this kind of service (`meshService`, `meshExternalService`,
/// `meshMultiZoneService`) matches the labels.
pub fn selects(generator: &Resource, field: &str, service_labels: &Labels) -> bool {
    let Some(selector) = generator
        .spec
        .value()
        .pointer(&format!("/selector/{field}"))
    else {
        return false;
    };
    match selector.get("matchLabels") {
        Some(Value::Object(wanted)) => wanted
            .iter()
            .all(|(k, v)| service_labels.get(k).map(String::as_str) == v.as_str()),
        _ => true,
    }
}

/// A service as templates see it.
struct Service<'a> {
    resource: &'a Resource,
    labels: &'a Labels,
}

impl Data for Service<'_> {
    fn field(&self, name: &str) -> Option<String> {
        let label = |key: &str| self.labels.get(key).cloned();
        Some(match name {
            "DisplayName" => {
                label(labels::DISPLAY_NAME).unwrap_or_else(|| self.resource.name().to_owned())
            }
            "Name" => self.resource.name().to_owned(),
            "Mesh" => self.resource.mesh().to_owned(),
            "Zone" => label(labels::ZONE).unwrap_or_default(),
            "Namespace" => label(labels::NAMESPACE).unwrap_or_default(),
            _ => return None,
        })
    }
    fn call(&self, _: &str, arguments: &[String]) -> Result<String, CallError> {
        let key = label_key(arguments)?;
        self.labels
            .get(key)
            .cloned()
            .ok_or_else(|| CallError::NotSet {
                what: "label",
                key: key.to_owned(),
            })
    }
}

/// What `label` is asked for.
///
/// # Errors
/// It takes one argument.
pub fn label_key(arguments: &[String]) -> Result<&str, CallError> {
    match arguments {
        [key] => Ok(key),
        _ => Err(CallError::ArgumentCount {
            function: "label",
            want: 1,
            got: arguments.len(),
        }),
    }
}

/// Why a template gives no host name for a service.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostnameError {
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error("generated hostname {} is not a valid DNS name: {rule}", go::quote(.name))]
    NotADnsName { name: String, rule: &'static str },
}

/// The name that a template gives to a service.
pub fn expand(
    template: &str,
    service: &Resource,
    service_labels: &Labels,
) -> Result<String, HostnameError> {
    let template = Template::parse(template, FUNCTIONS)?;
    let name = template.render(&Service {
        resource: service,
        labels: service_labels,
    })?;
    // Names are lower-case, so two that DNS takes for the same are equal, and collide.
    ident::dns1123_subdomain(&name).map_err(|rule| HostnameError::NotADnsName {
        name: name.to_owned(),
        rule,
    })?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Json, Key, Kind};
    use serde_json::json;

    #[test]
    fn selection_and_expansion() {
        let spec = json!({"selector": {"meshService": {"matchLabels": {"kuma.io/zone": "east"}}}});
        let generator = Resource::new(
            Key::new(Kind::HostnameGenerator, "", "g"),
            Json::from_value(&spec),
        );
        let east: Labels = [
            (labels::ZONE.to_owned(), "east".to_owned()),
            (labels::DISPLAY_NAME.to_owned(), "web".to_owned()),
        ]
        .into();
        assert!(selects(&generator, "meshService", &east));
        assert!(!selects(&generator, "meshService", &Labels::new()));
        assert!(!selects(&generator, "meshExternalService", &east));
        let service = Resource::new(Key::new(Kind::MeshService, "m", "web-x"), Json::default());
        let of = |t: &str| expand(t, &service, &east);
        assert_eq!(
            of("{{ .DisplayName }}.{{.Name}}.{{ .Mesh }}.{{ label \"kuma.io/zone\" }}"),
            Ok("web.web-x.m.east".into())
        );
        assert_eq!(
            of("{{ .Nope }}").unwrap_err().to_string(),
            "template: :1:3: executing \"\" at <.Nope>: can't evaluate field Nope"
        );
        assert_eq!(
            of("{{ .Name").unwrap_err().to_string(),
            "template: :1: unclosed action"
        );
        assert!(
            of("{{ label \"x\" }}")
                .unwrap_err()
                .to_string()
                .ends_with("error calling label: label \"x\" is not set")
        );
        assert!(
            of("{{ label }}")
                .unwrap_err()
                .to_string()
                .ends_with("wrong number of args for label: want 1 got 0")
        );
        assert_eq!(
            of("{{ .Name }}.{{ or .Namespace \"default\" }}{{ if .Zone }}.{{ .Zone }}{{ end }}"),
            Ok("web-x.default.east".into())
        );
        for name in ["WEB", "a..b", "a_b", "-a", ""] {
            let labels: Labels = [("team".to_owned(), name.to_owned())].into();
            let error = expand("{{ label \"team\" }}.mesh", &service, &labels)
                .unwrap_err()
                .to_string();
            assert!(
                error.starts_with(&format!(
                    "generated hostname \"{name}.mesh\" is not a valid DNS name: a lowercase RFC \
                     1123"
                )),
                "{error}"
            );
        }
        for hidden in [
            "{{ if eq .Name \"name\" }}a{{ else }}*{{ end }}.mesh",
            "{{ if .Namespace }}a{{ end }}",
        ] {
            assert!(
                of(hidden)
                    .unwrap_err()
                    .to_string()
                    .contains("not a valid DNS name"),
                "{hidden}"
            );
        }
    }
}
