//! The specs of GatewayClass, Gateway, ListenerSet and ReferenceGrant.

use super::{GROUP, ObjectRef, Parsed};
use crate::{Id, Type};
use ikada_model::Labels;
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
    pub allowed_listeners: AllowedListeners,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AllowedListeners {
    pub namespaces: Namespaces,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerSetSpec {
    pub parent_ref: ObjectRef,
    pub listeners: Parsed<Vec<ListenerSpec>>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Address {
    #[serde(rename = "type")]
    pub kind: AddressType,
    pub value: String,
}

#[derive(Default, PartialEq, Deserialize)]
pub(crate) enum AddressType {
    #[default]
    #[serde(rename = "IPAddress")]
    Ip,
    #[serde(other)]
    Unsupported,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Infrastructure {
    pub labels: Labels,
    pub annotations: Labels,
    pub parameters_ref: Option<IgnoredAny>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewayTls {
    pub frontend: Frontend,
    pub backend: GatewayBackendTls,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewayBackendTls {
    pub client_certificate_ref: Option<ObjectRef>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Frontend {
    default: FrontendTls,
    pub per_port: Vec<PortTls>,
}

impl Frontend {
    /// Returns how the listeners of a port verify their clients.
    pub fn validation(&self, port: i32) -> Option<&FrontendValidation> {
        let own = self.per_port.iter().find(|item| item.port == port);
        let tls = own.map_or(&self.default, |item| &item.tls);
        tls.validation.as_ref()
    }
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PortTls {
    pub port: i32,
    tls: FrontendTls,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct FrontendTls {
    validation: Option<FrontendValidation>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct FrontendValidation {
    pub ca_certificate_refs: Vec<ObjectRef>,
    pub mode: ValidationMode,
}

#[derive(Default, PartialEq, Deserialize)]
pub(crate) enum ValidationMode {
    AllowInsecureFallback,
    /// An unknown mode is strict too.
    #[default]
    #[serde(other)]
    AllowValidOnly,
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
    /// Only the experimental channel has them. They may authenticate requests.
    pub filters: Option<IgnoredAny>,
}

impl ListenerSpec {
    pub fn terminates_tls(&self) -> bool {
        self.protocol.has_tls() && self.tls.mode == TlsMode::Terminate
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Protocol {
    Http,
    Https,
    Tls,
    Tcp,
    Udp,
    #[default]
    #[serde(other)]
    Unsupported,
}

impl Protocol {
    pub fn has_tls(self) -> bool {
        matches!(self, Protocol::Https | Protocol::Tls)
    }

    pub fn route_types(self) -> &'static [Type] {
        match self {
            Protocol::Http | Protocol::Https => &[Type::HttpRoute, Type::GrpcRoute],
            Protocol::Tls => &[Type::TlsRoute],
            Protocol::Tcp => &[Type::TcpRoute],
            Protocol::Udp => &[Type::UdpRoute],
            Protocol::Unsupported => &[],
        }
    }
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
    Passthrough,
    #[serde(other)]
    Unsupported,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AllowedRoutes {
    pub namespaces: Namespaces,
    pub kinds: Vec<RouteGroupKind>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Namespaces {
    /// The default differs between routes and ListenerSets.
    pub from: Option<FromNamespaces>,
    pub selector: Option<LabelSelector>,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
pub(crate) enum FromNamespaces {
    All,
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
