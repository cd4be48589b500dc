//! The specs of GatewayClass, Gateway and ReferenceGrant.

use super::{GROUP, ObjectRef, Parsed};
use crate::{Id, Type};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::{Deserialize, Serialize, de::IgnoredAny};

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClassSpec {
    pub controller_name: String,
    pub parameters_ref: Option<Parsed<ObjectRef>>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewaySpec {
    pub gateway_class_name: String,
    /// A malformed Gateway still belongs to its class, so it gets a status and keeps its address.
    #[serde(flatten)]
    pub conf: Parsed<GatewayConf>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewayConf {
    pub listeners: Vec<ListenerSpec>,
    pub addresses: Vec<Address>,
    pub infrastructure: Infrastructure,
    pub tls: GatewayTls,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Address {
    pub value: String,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Infrastructure {
    pub parameters_ref: Option<IgnoredAny>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewayTls {
    pub frontend: Option<IgnoredAny>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerSpec {
    pub name: String,
    pub hostname: Option<String>,
    pub port: i32,
    pub protocol: Protocol,
    pub tls: ListenerTls,
    pub allowed_routes: AllowedRoutes,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Protocol {
    Http,
    Https,
    #[default]
    #[serde(other)]
    Unsupported,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerTls {
    pub mode: TlsMode,
    pub certificate_refs: Vec<ObjectRef>,
}

#[derive(Default, PartialEq, Deserialize)]
pub(crate) enum TlsMode {
    #[default]
    Terminate,
    #[serde(other)]
    Unsupported,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AllowedRoutes {
    pub namespaces: RouteNamespaces,
    pub kinds: Vec<RouteGroupKind>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteNamespaces {
    pub from: FromNamespaces,
    pub selector: Option<LabelSelector>,
}

#[derive(Default, PartialEq, Deserialize)]
pub(crate) enum FromNamespaces {
    All,
    #[default]
    Same,
    Selector,
    /// An unknown value also allows no namespace.
    #[serde(other)]
    None,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteGroupKind {
    group: Option<String>,
    pub kind: String,
}

impl RouteGroupKind {
    pub fn is(&self, of: Type) -> bool {
        self.group.as_deref().is_none_or(|group| group == GROUP) && self.kind == of.kind()
    }
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GrantSpec {
    from: Vec<GrantFrom>,
    to: Vec<GrantTo>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GrantFrom {
    group: String,
    kind: String,
    namespace: String,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GrantTo {
    group: String,
    kind: String,
    /// Without a name, the grant covers all objects of the kind.
    name: Option<String>,
}

impl GrantSpec {
    /// Whether an object of Gateway API may refer to a core object in the grant's namespace.
    pub fn allows(&self, referrer: &Id, target: &Id) -> bool {
        let is_referrer = |from: &GrantFrom| {
            from.group == GROUP
                && from.kind == referrer.of.kind()
                && from.namespace == referrer.namespace
        };
        let is_target = |to: &GrantTo| {
            to.group.is_empty()
                && to.kind == target.of.kind()
                && to.name.as_ref().is_none_or(|name| *name == target.name)
        };
        self.from.iter().any(is_referrer) && self.to.iter().any(is_target)
    }
}
