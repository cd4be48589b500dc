//! Proxies: which types there are, and how one of them is called.

use crate::{kind::Kind, resource::Key};
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr, sync::Arc};

/// What a proxy is for. Each type has a resource that describes the proxies and one that says how
/// they are.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ProxyKind {
    /// Beside an application, or a gateway.
    #[default]
    #[serde(alias = "")]
    Dataplane,
    /// Takes what other zones send to this one.
    Ingress,
    /// Takes what leaves the zone.
    Egress,
}

impl ProxyKind {
    /// All of them.
    pub const ALL: [ProxyKind; 3] = [ProxyKind::Dataplane, ProxyKind::Ingress, ProxyKind::Egress];

    /// As metadata of nodes, bootstrap requests and tokens say it.
    pub fn as_str(self) -> &'static str {
        match self {
            ProxyKind::Dataplane => "dataplane",
            ProxyKind::Ingress => "ingress",
            ProxyKind::Egress => "egress",
        }
    }
    /// The kind of resource that describes such a proxy.
    pub fn resource(self) -> Kind {
        match self {
            ProxyKind::Dataplane => Kind::Dataplane,
            ProxyKind::Ingress => Kind::ZoneIngress,
            ProxyKind::Egress => Kind::ZoneEgress,
        }
    }
    /// The kind of resource that says how it is.
    pub fn insight(self) -> Kind {
        match self {
            ProxyKind::Dataplane => Kind::DataplaneInsight,
            ProxyKind::Ingress => Kind::ZoneIngressInsight,
            ProxyKind::Egress => Kind::ZoneEgressInsight,
        }
    }
}

impl fmt::Display for ProxyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A type of proxies that nobody knows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a valid proxy type")]
pub struct UnknownProxyKind(pub String);

impl FromStr for ProxyKind {
    type Err = UnknownProxyKind;
    /// Nothing said means `dataplane`.
    fn from_str(text: &str) -> Result<Self, UnknownProxyKind> {
        let known = ProxyKind::ALL.into_iter().find(|k| k.as_str() == text);
        known
            .or(text.is_empty().then_some(ProxyKind::Dataplane))
            .ok_or_else(|| UnknownProxyKind(text.to_owned()))
    }
}

/// Which proxy.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ProxyId {
    /// What it is for.
    pub kind: ProxyKind,
    /// Its mesh; `""` for zone proxies.
    pub mesh: Arc<str>,
    /// Its name.
    pub name: Arc<str>,
}

impl ProxyId {
    /// Of a sidecar or a gateway.
    pub fn dataplane(mesh: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> ProxyId {
        ProxyId {
            kind: ProxyKind::Dataplane,
            mesh: mesh.into(),
            name: name.into(),
        }
    }
    /// From an Envoy node id, `<mesh>.<name>`; split at the first dot.
    pub fn from_node_id(kind: ProxyKind, id: &str) -> Option<ProxyId> {
        let (mesh, name) = id.split_once('.')?;
        (!name.is_empty()).then(|| ProxyId {
            kind,
            mesh: mesh.into(),
            name: name.into(),
        })
    }
    /// The proxy that a resource describes, or whose insight it is.
    pub fn of(key: &Key) -> Option<ProxyId> {
        let kind = ProxyKind::ALL
            .into_iter()
            .find(|k| key.kind == k.resource() || key.kind == k.insight())?;
        Some(ProxyId {
            kind,
            mesh: key.mesh.clone(),
            name: key.name.clone(),
        })
    }
    /// Key of the resource that describes it.
    pub fn key(&self) -> Key {
        Key {
            kind: self.kind.resource(),
            mesh: self.mesh.clone(),
            name: self.name.clone(),
        }
    }
    /// Key of its insight.
    pub fn insight(&self) -> Key {
        Key {
            kind: self.kind.insight(),
            mesh: self.mesh.clone(),
            name: self.name.clone(),
        }
    }
}

impl fmt::Display for ProxyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.mesh, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        for kind in ProxyKind::ALL {
            assert_eq!(kind.as_str().parse(), Ok(kind));
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.as_str());
            let id = ProxyId::from_node_id(kind, "m.a.b").unwrap();
            assert_eq!(
                (ProxyId::of(&id.key()), ProxyId::of(&id.insight())),
                (Some(id.clone()), Some(id.clone()))
            );
            assert_eq!(
                (&*id.mesh, &*id.name, id.to_string().as_str()),
                ("m", "a.b", "m.a.b")
            );
        }
        assert_eq!("".parse(), Ok(ProxyKind::Dataplane));
        assert_eq!(
            "sidecar".parse::<ProxyKind>().unwrap_err().to_string(),
            "sidecar is not a valid proxy type"
        );
        assert_eq!(
            ProxyId::from_node_id(ProxyKind::Ingress, ".in").map(|id| id.key()),
            Some(Key::new(Kind::ZoneIngress, "", "in"))
        );
        assert_eq!(ProxyId::from_node_id(ProxyKind::Dataplane, "m."), None);
        assert_eq!(ProxyId::of(&Key::new(Kind::Mesh, "", "m")), None);
    }
}
