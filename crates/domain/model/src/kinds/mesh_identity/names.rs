//! The SPIFFE ids that a MeshIdentity gives.

use super::MeshIdentity;
use crate::{
    go_template::{CallError, Data, Template, TemplateError},
    hostname::{FUNCTIONS, label_key},
    labels,
    labels::{Labels, interpreted::is_chosen_by_pod},
    policy::matches::spiffe_id,
    resource::Resource,
};
use std::{cell::RefCell, collections::BTreeSet};

const TRUST_DOMAIN: &str = "{{ .Mesh }}.{{ .Zone }}.mesh.local";
const PATH: &str = "/workload/{{ .Workload }}";
/// The default path of a Pod.
const POD_PATH: &str = "/ns/{{ .Namespace }}/sa/{{ .ServiceAccount }}";

/// What the templates are filled with, and which labels they looked for in vain.
struct Facts<'a> {
    mesh: &'a str,
    zone: &'a str,
    labels: &'a Labels,
    missing: RefCell<BTreeSet<String>>,
}

impl Facts<'_> {
    /// One part of a name: a slash in it would make two.
    fn label(&self, key: &str) -> String {
        match self
            .labels
            .get(key)
            .filter(|v| !v.is_empty() && !v.contains('/'))
        {
            Some(value) => value.clone(),
            None => {
                self.missing.borrow_mut().insert(key.to_owned());
                String::new()
            }
        }
    }
}

/// The fields that stand for labels.
const FIELDS: [(&str, &str); 3] = [
    ("Workload", labels::WORKLOAD),
    ("Namespace", labels::NAMESPACE),
    ("ServiceAccount", labels::SERVICE_ACCOUNT),
];

/// The label that a field stands for.
fn label_of(field: &str) -> Option<&'static str> {
    FIELDS
        .into_iter()
        .find_map(|(name, label)| (name == field).then_some(label))
}

/// Whether any branch of a template may read this label.
fn reads(template: &Template, name: &str) -> bool {
    template.may_call("label", name)
        || FIELDS
            .into_iter()
            .any(|(field, label)| label == name && template.may_read(field))
}

impl Data for Facts<'_> {
    fn field(&self, name: &str) -> Option<String> {
        match name {
            "Mesh" => Some(self.mesh.to_owned()),
            "Zone" => Some(self.zone.to_owned()),
            _ => label_of(name).map(|key| self.label(key)),
        }
    }
    /// A label is not missed where the template says what to do without it.
    fn optional_field(&self, name: &str) -> Option<String> {
        let is_unset =
            label_of(name).is_some_and(|key| self.labels.get(key).is_none_or(String::is_empty));
        if is_unset {
            Some(String::new())
        } else {
            self.field(name)
        }
    }
    fn call(&self, _: &str, arguments: &[String]) -> Result<String, CallError> {
        label_key(arguments).map(|key| self.label(key))
    }
}

/// Why the templates of a MeshIdentity give no trust domain or no SPIFFE ID.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpiffeIdError {
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error(
        "a trust domain with .Zone must not use eq, ne, lt, le, gt, ge, len, slice, index or \
         printf"
    )]
    InspectsZone,
    #[error("missing required label {key:?} for the template {template:?}")]
    MissingLabel { key: String, template: String },
    #[error("{domain:?} is no trust domain")]
    SlashInDomain { domain: String },
    #[error("{0}")]
    InvalidDomain(&'static str),
    #[error("the path {path:?} does not begin with a slash")]
    RelativePath { path: String },
    #[error("{id:?} is no SPIFFE ID: {rule}")]
    InvalidId { id: String, rule: &'static str },
}

/// Zones choose their names, and which domains are reserved is found by trying one other name: a
/// domain for certain names would be overlooked.
pub(super) fn check_domain(template: &Template) -> Result<(), SpiffeIdError> {
    let singles_out = template.may_read("Zone") && template.inspects_values();
    if singles_out {
        Err(SpiffeIdError::InspectsZone)
    } else {
        Ok(())
    }
}

fn render(
    template: &str,
    check: fn(&Template) -> Result<(), SpiffeIdError>,
    mesh: &str,
    zone: &str,
    labels: &Labels,
) -> Result<String, SpiffeIdError> {
    let facts = Facts {
        mesh,
        zone,
        labels,
        missing: RefCell::default(),
    };
    let parsed = Template::parse(template, FUNCTIONS)?;
    check(&parsed)?;
    let text = parsed.render(&facts)?;
    match facts.missing.into_inner().first() {
        Some(key) => Err(SpiffeIdError::MissingLabel {
            key: key.to_string(),
            template: template.to_owned(),
        }),
        None => Ok(text),
    }
}

impl MeshIdentity {
    fn own_path(&self) -> Option<&str> {
        self.spiffe_id.as_ref().and_then(|s| s.path.as_deref())
    }

    fn path(&self) -> &str {
        self.own_path().unwrap_or(PATH)
    }

    /// The template of the path for a Dataplane with these labels.
    fn path_of(&self, dataplane: &Labels) -> &str {
        let is_pod = dataplane
            .get(labels::ENV)
            .is_some_and(|env| env == "kubernetes")
            && dataplane.contains_key(labels::SERVICE_ACCOUNT);
        self.own_path()
            .unwrap_or(if is_pod { POD_PATH } else { PATH })
    }

    fn domain(&self) -> &str {
        self.spiffe_id
            .as_ref()
            .and_then(|s| s.trust_domain.as_deref())
            .unwrap_or(TRUST_DOMAIN)
    }
    /// Its ids with the templates as they are.
    pub fn pattern(&self) -> String {
        format!("spiffe://{}{}", self.domain(), self.path())
    }

    /// What comes after `spiffe://` in all its ids. `identity`: the resource that this is the view
    /// of.
    ///
    /// # Errors
    /// The template does not give one.
    pub fn trust_domain(&self, identity: &Resource, zone: &str) -> Result<String, SpiffeIdError> {
        let domain = render(
            self.domain(),
            check_domain,
            identity.mesh(),
            zone,
            &identity.labels,
        )?;
        if domain.contains('/') {
            return Err(SpiffeIdError::SlashInDomain { domain });
        }
        spiffe_id(&format!("spiffe://{domain}"))
            .map(|()| domain)
            .map_err(SpiffeIdError::InvalidDomain)
    }

    /// What it calls a Dataplane.
    ///
    /// # Errors
    /// The Dataplane lacks a label that a template needs, or the templates do not give a SPIFFE ID.
    pub fn spiffe_id(
        &self,
        identity: &Resource,
        dataplane: &Resource,
        zone: &str,
    ) -> Result<String, SpiffeIdError> {
        let domain = self.trust_domain(identity, zone)?;
        let path = render(
            self.path_of(&dataplane.labels),
            |_| Ok(()),
            identity.mesh(),
            zone,
            &dataplane.labels,
        )?;
        if !path.starts_with('/') {
            return Err(SpiffeIdError::RelativePath { path });
        }
        let id = format!("spiffe://{domain}{path}");
        spiffe_id(&id).map_err(|rule| SpiffeIdError::InvalidId {
            id: id.clone(),
            rule,
        })?;
        Ok(id)
    }

    /// Whether its ids say which workload a proxy is, as the label `kuma.io/workload` has it. They
    /// do if any branch may read that label.
    pub fn names_workload(&self) -> bool {
        self.path_reads(labels::WORKLOAD)
    }

    /// Whether the path of a proxy outside Kubernetes may read this label.
    pub fn path_reads(&self, name: &str) -> bool {
        Template::parse(self.path(), FUNCTIONS).is_ok_and(|path| reads(&path, name))
    }

    /// The value that its selector demands of this label.
    pub fn selected_value(&self, name: &str) -> Option<&str> {
        let selector = self.selector.as_ref()?.dataplane.as_ref()?;
        selector.match_labels.get(name).map(String::as_str)
    }

    /// The labels by which it selects or names a Dataplane, with their values. Whoever chooses one
    /// of them chooses the SPIFFE ID. There are none if a SPIRE agent attests the proxy.
    pub fn deciding_labels<'a>(&self, dataplane: &'a Labels) -> BTreeSet<(&'a str, &'a str)> {
        if !self.is_issued_by_control_plane() || !self.selects(dataplane) {
            return BTreeSet::new();
        }
        let path = Template::parse(self.path_of(dataplane), FUNCTIONS);
        dataplane
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .filter(|(name, _)| {
                self.selected_value(name).is_some()
                    || path.as_ref().is_ok_and(|path| reads(path, name))
            })
            .collect()
    }

    /// Whether the Pod with these labels can choose only among the IDs of its namespace. The
    /// namespace must be a whole segment, because `a-b` with `c` would join to the same as `a` with
    /// `b-c`.
    pub fn separates_namespaces(&self, pod: &Labels) -> bool {
        // Kubernetes allows this value for no label.
        const MARK: &str = "<namespace>";
        let reads_no_chosen_label = |path: Template| {
            !pod.keys()
                .any(|name| is_chosen_by_pod(name) && reads(&path, name))
        };
        if self.selected_value(labels::NAMESPACE).is_some()
            && Template::parse(self.path_of(pod), FUNCTIONS).is_ok_and(reads_no_chosen_label)
        {
            return true;
        }
        let mut marked = pod.clone();
        marked.insert(labels::NAMESPACE.to_owned(), MARK.to_owned());
        let label = |name: &str| pod.get(name).map_or("", String::as_str);
        render(
            self.path_of(pod),
            |_| Ok(()),
            label(labels::MESH),
            label(labels::ZONE),
            &marked,
        )
        .is_ok_and(|path| path.split('/').any(|segment| segment == MARK))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Json, Key, Kind};
    use serde_json::{Value, json};

    fn name(spec: Value, of: &[(&str, &str)]) -> Result<String, SpiffeIdError> {
        let resource = |kind| Resource::new(Key::new(kind, "shop", "x"), Json::default());
        let mut dataplane = resource(Kind::Dataplane);
        dataplane.labels = of
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect::<Labels>()
            .into();
        let identity: MeshIdentity = serde_json::from_value(json!({"spiffeID": spec})).unwrap();
        identity.spiffe_id(&resource(Kind::MeshIdentity), &dataplane, "east")
    }

    #[test]
    fn templates() {
        assert_eq!(
            name(json!(null), &[("kuma.io/workload", "cart")]).unwrap(),
            "spiffe://shop.east.mesh.local/workload/cart"
        );
        let pod = [
            (labels::ENV, "kubernetes"),
            (labels::NAMESPACE, "front"),
            (labels::SERVICE_ACCOUNT, "web"),
            (labels::WORKLOAD, "cart"),
        ];
        assert_eq!(
            name(json!(null), &pod).unwrap(),
            "spiffe://shop.east.mesh.local/ns/front/sa/web"
        );
        let path =
            json!({"trustDomain": "{{ .Mesh }}.example", "path": "/app/{{ label \"app\" }}"});
        assert_eq!(
            name(path.clone(), &[("app", "a-1")]).unwrap(),
            "spiffe://shop.example/app/a-1"
        );
        // Nobody gets another one's name by a label.
        for labels in [
            &[][..],
            &[("app", "")],
            &[("app", "a/b")],
            &[("app", "..")],
            &[("app", "a b")],
            &[("app", "a,spiffe:")],
        ] {
            assert!(name(path.clone(), labels).is_err(), "{labels:?}");
        }
        assert!(
            name(json!({"path": "x"}), &[])
                .unwrap_err()
                .to_string()
                .contains("slash")
        );
        assert!(name(json!({"trustDomain": "a/b", "path": "/x"}), &[]).is_err());
    }

    #[test]
    fn whether_the_workload_counts() {
        let of = |path: Value| {
            serde_json::from_value::<MeshIdentity>(json!({"spiffeID": path}))
                .unwrap()
                .names_workload()
        };
        assert!(
            of(json!(null))
                && of(json!({"path": "/{{ label \"a\" }}/{{ label \"kuma.io/workload\" }}"}))
        );
        assert!(!of(json!({"path": "/app/{{ label \"app\" }}"})) && !of(json!({"path": "/same"})));
        for path in [
            r#"/{{ label (print "kuma.io/" "workload") }}"#,
            r#"/{{ $key := "kuma.io/workload" }}{{ $key | label }}"#,
            r#"/{{ if eq .Mesh "shop" }}{{ .Workload }}{{ else }}x{{ end }}"#,
            r#"/{{ with .Zone }}{{ $.Workload }}{{ end }}"#,
            r#"/{{ or "x" .Workload }}"#,
            r#"/{{ slice .Workload 0 3 }}"#,
        ] {
            assert!(of(json!({"path": path})), "{path}");
        }
    }

    #[test]
    fn labels_that_may_be_absent() {
        let of = |path: &str, labels: &[(&str, &str)]| {
            name(json!({"trustDomain": "t", "path": path}), labels)
        };
        for path in [
            r#"/{{ or .Namespace "default" }}"#,
            "/{{ with .Namespace }}{{ . }}{{ else }}default{{ end }}",
        ] {
            assert_eq!(of(path, &[]).unwrap(), "spiffe://t/default");
            assert_eq!(
                of(path, &[(labels::NAMESPACE, "n")]).unwrap(),
                "spiffe://t/n"
            );
            assert!(of(path, &[(labels::NAMESPACE, "a/b")]).is_err());
        }
        for path in [
            "/a{{ or .Namespace .Workload }}",
            r#"/{{ with print "a" .Namespace }}{{ . }}{{ end }}"#,
        ] {
            assert!(
                of(path, &[])
                    .unwrap_err()
                    .to_string()
                    .starts_with("missing required label"),
                "{path}"
            );
        }
    }

    #[test]
    fn no_domain_for_certain_zones() {
        let of = |domain: &str| name(json!({"trustDomain": domain, "path": "/x"}), &[]);
        assert_eq!(
            of("{{ .Mesh }}{{ if .Zone }}.{{ .Zone }}{{ end }}").unwrap(),
            "spiffe://shop.east/x"
        );
        assert!(
            of(r#"{{ if eq .Zone "east" }}prod{{ else }}{{ .Zone }}{{ end }}"#)
                .unwrap_err()
                .to_string()
                .contains("must not use")
        );
        assert!(
            of(r#"{{ printf "%.4s" .Zone }}.corp"#)
                .unwrap_err()
                .to_string()
                .contains("must not use")
        );
    }
}
