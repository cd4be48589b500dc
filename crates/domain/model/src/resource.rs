//! A stored resource: key, metadata, spec and status.

use crate::{
    hidden,
    kind::Kind,
    labels::{self, Labels},
    shared_labels::SharedLabels,
    time::Timestamp,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{
    any::Any,
    fmt,
    sync::{Arc, LazyLock, OnceLock},
};

/// Identity of a resource. Ordered by kind, then mesh, then name (byte order), which is the order
/// of lists.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// Kind.
    pub kind: Kind,
    /// Mesh; empty for global kinds.
    pub mesh: Arc<str>,
    /// Name in the store (the hashed name for synced resources).
    pub name: Arc<str>,
}

impl Key {
    /// A key; `mesh` is dropped for global kinds.
    pub fn new(kind: Kind, mesh: &str, name: &str) -> Self {
        Key {
            kind,
            mesh: if kind.is_mesh_scoped() {
                mesh.into()
            } else {
                Arc::default()
            },
            name: name.into(),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.mesh.is_empty() {
            write!(f, "{} {:?}", self.kind, self.name)
        } else {
            write!(f, "{} {:?} in mesh {:?}", self.kind, self.name, self.mesh)
        }
    }
}
impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.kind, self.mesh, self.name)
    }
}

/// JSON that is kept as canonical text (keys sorted, no blanks) and parsed when first looked at.
///
/// Text takes a fraction of a parsed tree's memory; most resources are only ever read through their
/// typed view.
pub struct Json {
    text: Arc<str>,
    value: OnceLock<Box<Value>>,
}

/// Not by `Display`, which takes every piece through a formatter. A tree has nothing that cannot be
/// written.
fn text_of(value: &Value) -> Arc<str> {
    serde_json::to_string(value).map_or_else(|_| "null".into(), Into::into)
}

impl Json {
    /// From a tree.
    pub fn from_value(value: &Value) -> Self {
        Json {
            text: text_of(value),
            value: OnceLock::new(),
        }
    }
    /// From text that must be JSON. Errors when it is not.
    pub fn from_text(text: &str) -> Result<Self, serde_json::Error> {
        let value: Value = serde_json::from_str(text)?;
        Ok(Json::from_value(&value))
    }
    /// From what [`Json::text`] gave before, which stays as it is. Errors when it is no JSON.
    pub fn from_canonical(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str::<serde::de::IgnoredAny>(text)?;
        Ok(Json {
            text: text.into(),
            value: OnceLock::new(),
        })
    }
    /// Canonical text.
    pub fn text(&self) -> &str {
        &self.text
    }
    /// The tree, parsed once and kept. Not for what exists once for each proxy.
    pub fn value(&self) -> &Value {
        self.value
            .get_or_init(|| serde_json::from_str(&self.text).unwrap_or_default())
    }
    /// The tree, for who looks once: it takes many times the memory of the text, and is not kept.
    pub fn parsed(&self) -> Value {
        match self.value.get() {
            Some(value) => Value::clone(value),
            None => serde_json::from_str(&self.text).unwrap_or(Value::Null),
        }
    }
    /// `{}` or `null`.
    pub fn is_empty(&self) -> bool {
        matches!(&*self.text, "{}" | "null")
    }
}
impl Clone for Json {
    fn clone(&self) -> Self {
        Json {
            text: self.text.clone(),
            value: OnceLock::new(),
        }
    }
}
/// Keeps the value, for who reads it next. A clone has the text alone.
impl From<Value> for Json {
    fn from(value: Value) -> Self {
        Json {
            text: text_of(&value),
            value: Box::new(value).into(),
        }
    }
}
impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}
impl Eq for Json {}
impl Default for Json {
    fn default() -> Self {
        static EMPTY: LazyLock<Arc<str>> = LazyLock::new(|| "{}".into());
        Json {
            text: EMPTY.clone(),
            value: OnceLock::new(),
        }
    }
}
impl fmt::Debug for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A typed reading of a spec, see [`Resource::view`].
pub trait View: DeserializeOwned + Send + Sync + 'static {
    /// The kind it reads.
    const KIND: Kind;
    /// Which kinds it reads, for views that serve several (the policies). A kind must have one view
    /// type only: the first reading is cached with the resource.
    fn reads(kind: Kind) -> bool {
        kind == Self::KIND
    }
    /// Reads a stored spec; `None` when it does not parse.
    ///
    /// It has no default, because every crate that reads the view would then compile its own copy
    /// of the deserializer.
    fn parse(resource: &Resource) -> Option<Self>;
}

/// Spec or status text for `Debug`: that of kinds for administrators alone (secrets) and of the
/// internal `Config` (the CA of a cluster) is left out, and so are keys that stand in other
/// resources: no log line shows a key.
pub struct Shown<'a>(pub Option<Kind>, pub &'a str);

impl fmt::Debug for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A kind that is not known might be one of those.
        if self
            .0
            .is_none_or(|k| k.descriptor().admin_only || k == Kind::Config)
        {
            return f.write_str("<redacted>");
        }
        if hidden::may_hold(self.1) {
            f.write_str(&hidden::masked(self.1))
        } else {
            f.write_str(self.1)
        }
    }
}

/// One resource at one version. Immutable; a change makes a new one.
pub struct Resource {
    /// Identity.
    pub key: Key,
    /// Labels as stored (user's and computed ones).
    pub labels: SharedLabels,
    /// When it was created.
    pub creation_time: Timestamp,
    /// When it was last changed.
    pub modification_time: Timestamp,
    /// The revision of the world that wrote it last; optimistic versions compare it. 0 before it is
    /// stored.
    pub version: u64,
    /// Deleted together with its owner.
    pub owner: Option<Key>,
    /// Canonical spec.
    pub spec: Json,
    /// Canonical status; `{}` for kinds without.
    pub status: Json,
    view: OnceLock<Option<Box<dyn Any + Send + Sync>>>,
}

/// All that is stored; `Eq`, so that shared ones are equal at a glance.
impl PartialEq for Resource {
    fn eq(&self, other: &Self) -> bool {
        let times = |r: &Self| (r.version, r.creation_time, r.modification_time);
        let texts =
            |a: &Self, b: &Self| a.labels == b.labels && a.spec == b.spec && a.status == b.status;
        times(self) == times(other)
            && self.key == other.key
            && self.owner == other.owner
            && texts(self, other)
    }
}
impl Eq for Resource {}

impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resource")
            .field("key", &self.key)
            .field("labels", &self.labels)
            .field("version", &self.version)
            .field("owner", &self.owner)
            .field("spec", &Shown(Some(self.key.kind), self.spec.text()))
            .field("status", &Shown(Some(self.key.kind), self.status.text()))
            .finish_non_exhaustive()
    }
}

impl Clone for Resource {
    fn clone(&self) -> Self {
        Resource {
            key: self.key.clone(),
            labels: self.labels.share(),
            creation_time: self.creation_time,
            modification_time: self.modification_time,
            version: self.version,
            owner: self.owner.clone(),
            spec: self.spec.clone(),
            status: self.status.clone(),
            view: OnceLock::new(),
        }
    }
}

impl Resource {
    /// A resource with empty labels, status and times.
    pub fn new(key: Key, spec: Json) -> Self {
        Resource {
            key,
            labels: SharedLabels::default(),
            creation_time: Timestamp::ZERO,
            modification_time: Timestamp::ZERO,
            version: 0,
            owner: None,
            spec,
            status: Json::default(),
            view: OnceLock::new(),
        }
    }
    /// The same with these labels.
    pub fn with_labels(mut self, labels: Labels) -> Self {
        self.labels = labels.into();
        // The view of a policy depends on its role.
        self.view.take();
        self
    }
    /// Kind.
    pub fn kind(&self) -> Kind {
        self.key.kind
    }
    /// Mesh; empty for global kinds.
    pub fn mesh(&self) -> &str {
        &self.key.mesh
    }
    /// Name in the store.
    pub fn name(&self) -> &str {
        &self.key.name
    }
    /// A label.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }
    /// Label `kuma.io/display-name`, else the name.
    pub fn display_name(&self) -> &str {
        self.label(labels::DISPLAY_NAME)
            .filter(|s| !s.is_empty())
            .unwrap_or(self.name())
    }
    /// Label `kuma.io/zone` or "".
    pub fn zone(&self) -> &str {
        self.label(labels::ZONE).unwrap_or("")
    }
    /// Label `k8s.kuma.io/namespace` or "".
    pub fn namespace(&self) -> &str {
        self.label(labels::NAMESPACE).unwrap_or("")
    }
    /// The uid of the object that it comes from, if Kubernetes owns it.
    pub fn kubernetes_uid(&self) -> Option<&str> {
        self.label(labels::KUBERNETES_UID)
    }
    /// Whether it is a MeshService, MeshZoneAddress or Workload that this zone derives from its
    /// cluster's Services and Pods.
    pub fn is_derived_from_kubernetes(&self) -> bool {
        self.kubernetes_uid().is_some()
            && self.label(labels::MANAGED_BY) == Some(labels::KUBERNETES_CONTROLLER)
    }
    /// The spec read as `V`, parsed once per stored version. `None` when the kind is another one or
    /// the spec does not parse (only possible for data that bypassed validation).
    pub fn view<V: View>(&self) -> Option<&V> {
        if !V::reads(self.key.kind) {
            return None;
        }
        self.view
            .get_or_init(|| V::parse(self).map(|v| Box::new(v) as Box<dyn Any + Send + Sync>))
            .as_ref()?
            .downcast_ref()
    }
    /// Deserializes the spec for [`View::parse`].
    pub(crate) fn parse_spec<V: View>(&self) -> Option<V> {
        serde_json::from_str(self.spec.text()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_text() {
        let j = Json::from_text(r#"{ "b":1, "a": [ 2 ] }"#).unwrap();
        assert_eq!(j.text(), r#"{"a":[2],"b":1}"#);
        assert!(Json::from_text("{").is_err());
    }

    #[test]
    fn secrets_are_not_shown() {
        let show = |kind| {
            format!(
                "{:?}",
                Resource::new(
                    Key::new(kind, "m", "n"),
                    Json::from_text(r#"{"data":"a2V5"}"#).unwrap()
                )
            )
        };
        assert!(!show(Kind::Secret).contains("a2V5") && !show(Kind::GlobalSecret).contains("a2V5"));
        assert!(!show(Kind::Config).contains("a2V5"));
        assert!(show(Kind::MeshTimeout).contains("a2V5"));
        let mesh = Json::from_text(
            r#"{"mtls":{"backends":[{"name":"b","conf":{"key":{"inline":"a2V5"}}}]}}"#,
        )
        .unwrap();
        let mesh = format!("{:?}", Resource::new(Key::new(Kind::Mesh, "", "m"), mesh));
        assert!(
            !mesh.contains("a2V5") && mesh.contains(r#""name":"b""#),
            "{mesh}"
        );
    }
}
