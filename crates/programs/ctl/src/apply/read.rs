//! Reads the resources of one document, and checks them as far as that needs no control plane.

use crate::base::{fields::meta, output};
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_cli::{MustacheError, render_checked, text_field};
use ikada_k8s_resources::kind_of;
use ikada_model::{
    DecodeError, Decoded, Key, Kind, Resource, Violation, blame, decode, go,
    yaml::{AliasBudget, Document},
};
use serde_json::Value;
use std::borrow::Cow;

/// A resource ready to be sent.
#[derive(Clone)]
pub struct PreparedResource {
    pub kind: Kind,
    pub mesh: String,
    pub name: String,
    pub body: Value,
    /// What in it has no effect.
    pub warnings: Vec<String>,
    /// Whether it was written in Kubernetes' form.
    pub is_object: bool,
}

impl PreparedResource {
    pub fn key(&self) -> Key {
        Key::new(self.kind, &self.mesh, &self.name)
    }
}

/// A resource that has passed the checks of kumactl.
pub struct ValidResource {
    pub resource: PreparedResource,
    pub decoded: Decoded,
}

impl ValidResource {
    /// The resource as if it were stored, without what a control plane adds.
    pub fn to_stored(&self) -> Resource {
        Resource::new(self.resource.key(), self.decoded.spec.clone())
            .with_labels(self.decoded.labels.clone())
    }
}

/// Prints resources as YAML documents.
pub fn print_resources(all: &[PreparedResource]) -> anyhow::Result<()> {
    let documents = all.iter().map(|it| output::resource_yaml(&it.body));
    let documents = documents.collect::<anyhow::Result<Vec<_>>>()?;
    output::write(documents.join("---\n").as_bytes())
}

/// Why a document cannot be read, with the line of the mistake where it is known.
pub(super) struct Unreadable {
    pub line: Option<usize>,
    pub text: String,
}

/// A document with its variables filled in, and the name of one that has no value.
fn rendered<'d>(
    document: &'d Document,
    vars: &Value,
) -> Result<(Cow<'d, Document>, Option<String>), Unreadable> {
    let rendered = render_checked(&document.text, vars);
    // Without -v nothing is rendered, as in kumactl. A name with a leading dot is then part of a Go
    // template, such as a MeshIdentity's. Other punctuation is code, such as a set of sets in Rego.
    if vars.is_null() {
        let undefined = rendered.ok().and_then(|text| text.undefined);
        let variable = undefined.filter(|name| is_variable_name(name));
        return Ok((Cow::Borrowed(document), variable));
    }

    let rendered = rendered.map_err(|e: MustacheError| Unreadable {
        line: Some(document.line + e.line - 1),
        text: format!("template: {}", e.reason),
    })?;
    let filled = Document {
        line: document.line,
        text: rendered.text,
    };
    Ok((Cow::Owned(filled), rendered.undefined))
}

/// A document with its variables filled in, and its resources.
pub(super) fn resources<'d>(
    document: &'d Document,
    vars: &Value,
    aliases: &mut AliasBudget,
) -> Result<(Cow<'d, Document>, Vec<Value>), Unreadable> {
    let (document, undefined) = rendered(document, vars)?;
    let all = document.resources_within(aliases).map_err(|e| Unreadable {
        line: e.line,
        text: invalid(&format!("error converting YAML to JSON: {e}")),
    })?;

    let kind_of_body = |body| kind_of(body).or_else(|| Kind::by_name(&meta(body).r#type));
    let mut kinds = all.iter().filter_map(kind_of_body);
    if let Some(name) = undefined
        && let Some(kind) = kinds.find(|kind| decides_access(*kind))
    {
        return Err(Unreadable {
            line: None,
            text: format!(
                "template: the variable {name:?} has no value, which could open a {kind}: set it \
                 with -v"
            ),
        });
    }
    Ok((document, all))
}

fn is_variable_name(name: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '/');
    name.starts_with(|c: char| c.is_alphabetic() || c == '_') && name.chars().all(is_part)
}

/// Whether an empty value in such a resource can allow what its author meant to deny.
fn decides_access(kind: Kind) -> bool {
    use Kind::{
        AccessAudit, AccessRole, AccessRoleBinding, Mesh, MeshIdentity, MeshPassthrough, MeshTrust,
        TrafficPermission,
    };
    kind.guards_inbounds()
        || matches!(
            kind,
            TrafficPermission
                | MeshPassthrough
                | Mesh
                | MeshIdentity
                | MeshTrust
                | AccessRole
                | AccessRoleBinding
                | AccessAudit
        )
}

/// Begins what is said of a resource that does not decode.
pub(super) const UNPARSED: &str = "failed to parse resource: ";

fn invalid(e: &str) -> String {
    format!("{UNPARSED}invalid meta type: {}", go::quote(e))
}

fn unknown_type(name: &str) -> String {
    let meant = ikada_model::spelling::closest(name.trim(), Kind::all().map(Kind::name));
    let hint = meant
        .map(|kind| format!("; did you mean {kind}?"))
        .unwrap_or_default();
    format!("{UNPARSED}invalid resource type {}{hint}", go::quote(name))
}

/// A line for each violation, and for each misspelt field, which is often why another one seems to
/// be missing.
fn described(kind: Kind, body: &Value, violations: &[Violation]) -> Vec<String> {
    let is_misspelt =
        |field: &Violation| field.message.ends_with(" is known") && !violations.contains(field);
    let misspelt = Vec::from_iter(
        ikada_model::kinds::spec_of(kind)
            .unknown(body)
            .violations()
            .into_iter()
            .filter(is_misspelt),
    );
    violations
        .iter()
        .chain(&misspelt)
        .map(ToString::to_string)
        .collect()
}

/// Reads the type, mesh and name of a resource. Each mistake is one line.
pub(super) fn identify(
    mut body: Value,
    default_mesh: &str,
) -> Result<PreparedResource, Vec<String>> {
    let one = |line: String| vec![line];
    let Some(fields) = body.as_object_mut() else {
        return Err(one(invalid("a resource must be an object")));
    };
    if fields.contains_key("kind")
        && fields.contains_key("metadata")
        && !fields.contains_key("name")
    {
        return Err(one("apiVersion: must be defined, because the document \
                        has the form of a Kubernetes object"
            .to_owned()));
    }
    let type_name = text_field(fields, "type")
        .map_err(|error| one(error.to_string()))?
        .to_owned();
    let Some(kind) = Kind::by_name(&type_name).filter(|k| !k.descriptor().path.is_empty()) else {
        return Err(one(unknown_type(&type_name)));
    };
    let name = text_field(fields, "name")
        .map_err(|error| one(error.to_string()))?
        .to_owned();
    if name.is_empty() {
        return Err(one("name: cannot be empty".to_owned()));
    }
    let mut mesh = String::new();
    if kind.is_mesh_scoped() {
        let given = text_field(fields, "mesh").map_err(|error| one(error.to_string()))?;
        mesh = if given.is_empty() {
            default_mesh
        } else {
            given
        }
        .to_owned();
        fields.insert("mesh".to_owned(), Value::String(mesh.clone()));
    }
    Ok(PreparedResource {
        kind,
        mesh,
        name,
        body,
        warnings: Vec::new(),
        is_object: false,
    })
}

/// Checks a resource as kumactl does before it sends one, and adds its warnings. Each mistake is
/// one line.
pub(super) fn validate(mut resource: PreparedResource) -> Result<ValidResource, Vec<String>> {
    let PreparedResource { kind, body, .. } = &resource;
    let decoded = decode::decode(*kind, body).map_err(|error| match error {
        DecodeError::Malformed(reason) => {
            let reason = blame::with_field(*kind, body, &reason);
            vec![format!("{UNPARSED}{reason}")]
        }
        DecodeError::Invalid(violations) => described(*kind, body, &violations),
    })?;

    let key = resource.key();
    let request = WriteRequest::decoded(Origin::Preflight, &key, &decoded);
    let admitted = admit_blocking(Context::offline(), request)
        .map_err(|error| described(*kind, body, &error.into_violations()))?;

    resource.warnings = admitted.warnings.into_iter().map(|it| it.message).collect();
    Ok(ValidResource { resource, decoded })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_cli::variables;
    use serde_json::json;

    fn read(text: &str, vars: &Value) -> Result<Vec<Value>, Unreadable> {
        resources(
            &Document {
                line: 10,
                text: text.to_owned(),
            },
            vars,
            &mut AliasBudget::default(),
        )
        .map(|(_, all)| all)
    }

    fn ready(text: &str, mesh: &str) -> Result<PreparedResource, Vec<String>> {
        let mut all = read(text, &Value::Null).map_err(|e| vec![e.text])?;
        assert_eq!(all.len(), 1);
        Ok(validate(identify(all.remove(0), mesh)?)?.resource)
    }

    fn errors(text: &str) -> Vec<String> {
        ready(text, "default").err().unwrap_or_default()
    }

    #[test]
    fn resources_are_checked_before_they_are_sent() {
        let mesh = ready("type: Mesh\nname: a\n", "default").ok().unwrap();
        assert_eq!(
            (mesh.kind, mesh.mesh.as_str(), mesh.name.as_str()),
            (Kind::Mesh, "", "a")
        );
        assert!(mesh.body.get("mesh").is_none());
        let secret = ready("type: Secret\nname: a\ndata: dGVzdAo=\n", "demo")
            .ok()
            .unwrap();
        assert_eq!(secret.body["mesh"], "demo");
        assert_eq!(
            errors("type: Foo\nname: bam\n"),
            ["failed to parse resource: invalid resource type \"Foo\""]
        );
        assert!(errors("\"gewfew\n")[0].starts_with(
            "failed to parse resource: invalid meta type: \"error converting YAML to JSON: yaml: \
             line 1"
        ));
        assert_eq!(errors("type: Mesh\n"), ["name: cannot be empty"]);
        let timeout = "type: MeshTimeout\nname: a\nspec: {to: [{targetRef: {kind: Mesh}, default: \
                       {idleTimeout: soon}}]}\n";
        assert!(!errors(timeout).is_empty());
        assert!(
            errors(&timeout.replace("soon", "1h")).is_empty(),
            "{:?}",
            errors(&timeout.replace("soon", "1h"))
        );
        assert!(
            errors(
                &timeout
                    .replace("soon", "1h")
                    .replace("name: a", "name: A b")
            )[0]
            .starts_with("name: ")
        );
        let nothing =
            "type: MeshTimeout\nname: a\nspec: {to: [{targetRef: {kind: Mesh}, default: {}}]}\n";
        assert!(
            errors(nothing)[0].starts_with("spec.to[0].default: "),
            "{:?}",
            errors(nothing)
        );
    }

    #[test]
    fn mistakes_that_would_go_unseen_are_told() {
        assert_eq!(
            errors("type: mesh\nname: a\n"),
            ["failed to parse resource: invalid resource type \"mesh\"; did you mean Mesh?"]
        );
        // Without quotes these are a boolean and a number, and the default mesh would take their
        // place.
        assert_eq!(
            errors("type: Secret\nname: a\nmesh: no\n"),
            ["mesh: must be a string, not false: put it in quotes"]
        );
        assert_eq!(
            errors("type: Mesh\nname: 12\n"),
            ["name: must be a string, not 12: put it in quotes"]
        );
        let extra = ready("type: Mesh\nname: a\nremarks: checked\n", "default")
            .ok()
            .unwrap();
        assert_eq!(extra.warnings, ["remarks: unknown field, it has no effect"]);
    }

    #[test]
    fn variables_are_rendered() {
        let vars = variables([("dp.name", "web-1")]);
        assert_eq!(
            read("type: Mesh\nname: {{ dp.name }}\n", &vars)
                .ok()
                .unwrap()[0]["name"],
            "web-1"
        );
    }

    #[test]
    fn lines_are_those_of_the_file() {
        let line = |text: &str| read(text, &json!({})).err().unwrap().line;
        assert_eq!(line("type: Mesh\nname: a: b\n"), Some(11));
        assert_eq!(line("type: Mesh\nname: {{ a\n"), Some(11));
        assert_eq!(line("type: Mesh\nname: a\nname: b\n"), Some(12));
    }

    #[test]
    fn an_undefined_variable_is_an_error_only_where_it_decides_access() {
        let read = |text: &str, vars: &Value| {
            let document = ikada_model::yaml::documents(text).remove(0);
            resources(&document, vars, &mut AliasBudget::default())
                .err()
                .map(|e| e.text)
        };
        let none = Value::Null;
        let some = variables([("team", "shop")]);
        for vars in [&none, &some] {
            assert!(
                read("{type: MeshTrafficPermission, name: '{{ teem }}'}", vars)
                    .unwrap()
                    .contains("\"teem\" has no value")
            );
            assert_eq!(read("{type: MeshTimeout, name: 't{{ teem }}'}", vars), None);
        }
        assert_eq!(
            read(
                "{type: AccessRole, name: '{{ team }}{{#suffix}}-x{{/suffix}}'}",
                &some
            ),
            None
        );
        assert_eq!(
            read(
                "{type: MeshIdentity, name: i, spec: {path: '{{ .Workload }}'}}",
                &none
            ),
            None
        );
        for sets in [r#"{{"a"},{"b"}}"#, r#"{{"a":1}}"#, "{{1}}", "{{a},{b}}"] {
            let policy = format!("{{type: MeshOPA, name: p, spec: {{rego: 'x := {sets}'}}}}");
            assert_eq!(read(&policy, &none), None, "{sets}");
            let misspelt = policy.replace("name: p", "name: '{{ teem }}'");
            assert!(read(&misspelt, &none).is_some(), "{sets}");
        }
    }
}
