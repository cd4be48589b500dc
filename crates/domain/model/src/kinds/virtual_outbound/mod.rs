//! VirtualOutbound: host names and ports for services, made from their tags.

use super::{
    KindSpec,
    dataplane::Tags,
    mesh_gateway::Selector,
    selectors::{self, Needs},
};
use crate::{
    JsonExt,
    checks::{self, UNDEFINED},
    go,
    go_template::{CallError, Data, Template},
    kind::Kind,
    labels::TAG_SERVICE,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;
use std::collections::{HashMap, HashSet};

/// Gives services more host names and ports for transparent proxies. HostnameGenerator is its
/// successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.VirtualOutbound")]
pub struct VirtualOutbound {
    /// Selects the inbounds by their tags, and ExternalServices by their service.
    #[proto(1)]
    pub selectors: Vec<Selector>,
    /// The host name and port.
    #[proto(2)]
    pub conf: Conf,
}

impl View for VirtualOutbound {
    const KIND: Kind = Kind::VirtualOutbound;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// A host name and port that lead to the instances with the same values of the parameters.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.VirtualOutbound.Conf")]
pub struct Conf {
    /// A Go template of the host name, such as `{{.service}}.{{.version}}.mesh`.
    #[proto(1)]
    pub host: String,
    /// A Go template of the port.
    #[proto(2)]
    pub port: String,
    /// The tags that the templates can use. `kuma.io/service` must be among them.
    #[proto(3)]
    pub parameters: Vec<Parameter>,
}

/// A tag that the templates can use.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.VirtualOutbound.Conf.TemplateParameter")]
pub struct Parameter {
    /// Its name in the templates.
    #[proto(1)]
    pub name: String,
    /// The key of the tag. The default is `name`.
    #[proto(2)]
    pub tag_key: String,
}

/// The parsed templates of a VirtualOutbound.
pub struct Templates<'a> {
    host: Template,
    port: Template,
    parameters: &'a [Parameter],
}

impl Parameter {
    fn key(&self) -> &str {
        if self.tag_key.is_empty() {
            &self.name
        } else {
            &self.tag_key
        }
    }
}

impl Conf {
    /// `None` if a template cannot be parsed.
    pub fn templates(&self) -> Option<Templates<'_>> {
        Some(Templates {
            host: Template::parse(&self.host, &[]).ok()?,
            port: Template::parse(&self.port, &[]).ok()?,
            parameters: &self.parameters,
        })
    }

    /// The tags that are parameters. They select the instances behind the host name.
    pub fn subset(&self, tags: &Tags) -> Tags {
        self.parameters
            .iter()
            .filter_map(|p| tags.get_key_value(p.key()))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }
}

impl Templates<'_> {
    /// The host name and port of an instance. `None` if its tags give no valid ones, as when it
    /// lacks a tag.
    pub fn render(&self, tags: &Tags) -> Option<(String, u32)> {
        let values = Parameters(
            self.parameters
                .iter()
                .filter_map(|p| Some((p.name.as_str(), tags.get(p.key())?.as_str())))
                .collect(),
        );
        let host = self
            .host
            .render(&values)
            .ok()
            .filter(|host| host_error(host).is_none())?;
        Some((
            host,
            self.port
                .render(&values)
                .ok()
                .filter(|port| port_error(port).is_none())?
                .parse()
                .ok()?,
        ))
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::check(spec, "selectors", Needs::Tag, out);
        match spec.get("conf") {
            Some(conf) => self::conf(&Path::of("conf"), conf, out),
            None => out.add("conf", UNDEFINED),
        }
    },
    ..KindSpec::message::<VirtualOutbound>(Kind::VirtualOutbound)
};

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    let names = parameters(&at.field("parameters"), conf["parameters"].items(), out);
    // Values that any tag might have.
    let all = |value: &'static str| Parameters(names.iter().map(|name| (*name, value)).collect());
    try_template(
        &at.field("host"),
        conf["host"].text(),
        &all("dummy"),
        host_error,
        out,
    );
    try_template(
        &at.field("port"),
        conf["port"].text(),
        &all("1"),
        port_error,
        out,
    );
}

/// The values of the parameters, by name.
struct Parameters<'a>(HashMap<&'a str, &'a str>);

impl Data for Parameters<'_> {
    /// Go fills the template from a map, which has every field.
    fn field(&self, name: &str) -> Option<String> {
        Some(self.0.get(name).copied().unwrap_or("<no value>").to_owned())
    }
    fn optional_field(&self, name: &str) -> Option<String> {
        Some(self.0.get(name).copied().unwrap_or_default().to_owned())
    }
    fn call(&self, function: &str, _: &[String]) -> Result<String, CallError> {
        Err(CallError::UnknownFunction {
            function: function.to_owned(),
        })
    }
}

/// Renders a template and looks at the result.
fn try_template(
    at: &Path,
    template: &str,
    parameters: &Parameters<'_>,
    error_in: impl Fn(&str) -> Option<String>,
    out: &mut Violations,
) {
    if template.is_empty() {
        return out.add(at, UNDEFINED);
    }
    let error = match Template::parse(template, &[]).map(|t| t.render(parameters)) {
        Ok(Ok(result)) => error_in(&result),
        Ok(Err(error)) => Some(format!(
            "pre evaluation of template with parameters failed with error={}",
            go::quote(&error.to_string())
        )),
        Err(error) => Some(format!(
            "failed compiling gotemplate error={}",
            go::quote(&error.to_string())
        )),
    };
    if let Some(error) = error {
        out.add(
            at,
            format!(
                "template pre evaluation failed with error={}",
                go::quote(&error)
            ),
        );
    }
}

/// Their names.
fn parameters<'a>(at: &Path, parameters: &'a [Value], out: &mut Violations) -> HashSet<&'a str> {
    let mut names = HashSet::new();
    for (i, parameter) in parameters.iter().enumerate() {
        let at = at.index(i);
        let name = parameter["name"].text();
        let tag = parameter["tagKey"].text();
        if !names.insert(name) {
            out.add(at.field("name"), "name is already used");
        }
        if !checks::is_tag_name(tag) {
            out.add(at.field("tagKey"), "must be a valid tag name");
        } else if tag.is_empty() && !checks::is_tag_name(name) {
            out.add(
                at.field("name"),
                "must be a valid tag name if you are not setting tagKey",
            );
        }
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric()) {
            out.add(
                at.field("name"),
                "must consist of alphanumeric characters to be used as a gotemplate key",
            );
        }
    }
    if !parameters.iter().any(|p| p["tagKey"].text() == TAG_SERVICE) {
        out.add(
            at,
            format!("must contain a parameter with {TAG_SERVICE} as a tagKey"),
        );
    }
    names
}

fn host_error(host: &str) -> Option<String> {
    (!checks::is_dns_name(host)).then(|| {
        format!(
            "evaluation of template with parameters didn't return a valid dns name result={}",
            go::quote(host)
        )
    })
}

fn port_error(port: &str) -> Option<String> {
    match port.parse::<i64>() {
        Ok(1..=65535) => None,
        Ok(port) => Some(format!(
            "evaluation of template returned a port outside of the range [1..65535] result={port}"
        )),
        Err(_) => Some(format!(
            "evaluation of template with parameters didn't evaluate to a parsable number result={}",
            go::quote(port)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn parameters_and_templates() {
        let errors = |host: &str, port: &str, more: Value| {
            let mut parameters = vec![json!({"name": "service", "tagKey": "kuma.io/service"})];
            parameters.extend(more.as_array().unwrap().iter().cloned());
            conf_errors(
                &KIND,
                json!({"host": host, "port": port, "parameters": parameters}),
            )
        };
        assert!(
            errors(
                "{{.service}}.{{ .v }}.mesh",
                "80{{.v}}",
                json!([{"name": "v"}])
            )
            .is_empty()
        );
        assert_eq!(
            errors(
                "{{.service}}.mesh",
                "80",
                json!([{"name": "service", "tagKey": "a"}, {"name": "a*"}])
            ),
            [
                "conf.parameters[1].name: name is already used",
                "conf.parameters[2].name: must be a valid tag name if you are not setting tagKey",
                "conf.parameters[2].name: must consist of alphanumeric characters to be used as a \
                 gotemplate key",
            ]
        );
        assert_eq!(
            errors("{{.nobody}}.mesh", "{{.service}}00000", json!([])),
            [
                r#"conf.host: template pre evaluation failed with error="evaluation of template with parameters didn't return a valid dns name result=\"<no value>.mesh\"""#,
                r#"conf.port: template pre evaluation failed with error="evaluation of template returned a port outside of the range [1..65535] result=100000""#,
            ]
        );
        assert_eq!(
            errors("{{mesh", "{{.service 1}}", json!([])),
            [
                r#"conf.host: template pre evaluation failed with error="failed compiling gotemplate error=\"template: :1: function \\\"mesh\\\" not defined\"""#,
                r#"conf.port: template pre evaluation failed with error="pre evaluation of template with parameters failed with error=\"template: :1:2: executing \\\"\\\" at <.service 1>: service has arguments but cannot be invoked as function\"""#,
            ]
        );
        assert_eq!(
            errors("", "http", json!([])),
            [
                "conf.host: has to be defined",
                r#"conf.port: template pre evaluation failed with error="evaluation of template with parameters didn't evaluate to a parsable number result=\"http\"""#,
            ]
        );
    }
}
