//! The one registry of resource kinds.
//!
//! Everything that depends on what a kind *is* (path, scope, who may write it, how it travels
//! between zones) is read from [`Descriptor`]; nothing else in the code base may list kinds.

use crate::kinds::{self, KindSpec};
use std::fmt;

/// Where a resource lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Inside one mesh; the key carries the mesh name.
    Mesh,
    /// Outside of any mesh; the mesh part of the key is empty.
    Global,
}

/// Shape of the JSON body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body {
    /// Spec fields at top level, protobuf JSON.
    Flat,
    /// Spec under `spec`.
    Spec,
    /// Spec under `spec` and a read-only `status`.
    SpecStatus,
}

/// KDS flag bits as Kuma numbers them.
pub mod kds {
    /// A zone control plane uses it.
    pub const CONSUMED_BY_ZONE: u8 = 1;
    /// The global control plane uses it.
    pub const CONSUMED_BY_GLOBAL: u8 = 4;
    /// It may be written on a zone.
    pub const PROVIDED_BY_ZONE: u8 = 8;
    /// It may be written on the global.
    pub const PROVIDED_BY_GLOBAL: u8 = 16;
    /// The global hands it on to the other zones.
    pub const SYNCED_ACROSS_ZONES: u8 = 32;
    /// Global to zones.
    pub const G2Z: u8 = PROVIDED_BY_GLOBAL | CONSUMED_BY_ZONE;
    /// Zone to global.
    pub const Z2G: u8 = PROVIDED_BY_ZONE | CONSUMED_BY_GLOBAL;
    /// The set of all targetRef policies.
    pub const POLICY: u8 = G2Z | Z2G | SYNCED_ACROSS_ZONES;
}

/// What a policy kind's spec contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PolicyInfo {
    /// A targetRef policy; false for the old source/destination ones.
    pub target_ref: bool,
    /// `spec.to` exists.
    pub to: bool,
    /// `spec.from` exists.
    pub from: bool,
    /// `spec.rules` exists.
    pub rules: bool,
    /// The deprecated `from` is read as `rules`.
    pub from_as_rules: bool,
    /// Plugin order, lowest runs first; 0 for the old policies.
    pub order: u16,
    /// `None`: a ZoneEgress does not apply it.
    pub on_egress: Option<EgressRole>,
    /// See [`Kind::guards_inbounds`].
    pub guards: bool,
}

/// What a ZoneEgress is to a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EgressRole {
    /// An ExternalService is one of its inbounds.
    Server,
    /// A MeshExternalService is one of its outbounds.
    Client,
}

/// Facts about one kind. All texts are part of the REST contract.
#[derive(Debug)]
pub struct Descriptor {
    /// The kind itself.
    pub kind: Kind,
    /// `type` in bodies.
    pub name: &'static str,
    /// Path segment; empty for kinds that have no REST path.
    pub path: &'static str,
    /// A second path segment that behaves the same.
    pub alt_path: Option<&'static str>,
    /// Scope.
    pub scope: Scope,
    /// Body shape.
    pub body: Body,
    /// Short name used in KRIs; empty when there is none.
    pub short: &'static str,
    /// kumactl's singular argument; empty when there is none.
    pub singular: &'static str,
    /// kumactl's plural argument.
    pub plural: &'static str,
    /// kumactl's further aliases.
    pub aliases: &'static [&'static str],
    /// KDS bits, see [`kds`].
    pub kds: u8,
    /// Never writable over REST (insights).
    pub read_only: bool,
    /// Only admins may read or write it.
    pub admin_only: bool,
    /// Has `_overview` endpoints.
    pub overview: bool,
    /// Display name, singular.
    pub display: &'static str,
    /// Display name, plural.
    pub display_plural: &'static str,
    /// Set for policies.
    pub policy: Option<PolicyInfo>,
    /// Status that changes all the time: kept in the status map of the world.
    pub insight: bool,
    /// Shape, rules, defaults and warnings.
    pub home: &'static KindSpec,
}

impl Descriptor {
    /// Some KDS bit is set.
    pub fn has(&self, bit: u8) -> bool {
        self.kds & bit != 0
    }
    /// Originates from the plugin generator (`spec` bodies); the origin-label rule of federated
    /// zones hangs on it.
    pub fn is_plugin(&self) -> bool {
        self.body != Body::Flat
    }
    /// MeshService, MeshExternalService, MeshMultiZoneService: carry `snis`.
    pub fn is_destination(&self) -> bool {
        matches!(
            self.kind,
            Kind::MeshService | Kind::MeshExternalService | Kind::MeshMultiZoneService
        )
    }
    /// `…/{name}/dataplanes` tells which proxies one of these holds for.
    pub fn is_inspectable(&self) -> bool {
        self.kind == Kind::MeshGateway
            || (self.policy.is_some() && self.kind != Kind::VirtualOutbound)
    }
    /// Dataplane, ZoneIngress, ZoneEgress: carry `kuma.io/proxy-type`.
    pub fn is_proxy(&self) -> bool {
        matches!(
            self.kind,
            Kind::Dataplane | Kind::ZoneIngress | Kind::ZoneEgress
        )
    }
}

const NO: &[&str] = &[];

macro_rules! registry {
    ($( $kind:ident in $module:ident :: $home:ident { $path:literal $alt:expr, $scope:ident $body:ident $short:literal, $sing:literal $plur:literal $aliases:expr,
        $kds:expr, $flags:expr, $disp:literal $displ:literal, $policy:expr } )*) => {
        /// A resource kind. The order is that of the registry and is not part of any format.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        #[allow(missing_docs)]
        pub enum Kind { $( $kind ),* }
        static REGISTRY: &[Descriptor] = &[ $( Descriptor {
            kind: Kind::$kind, name: stringify!($kind), path: $path, alt_path: $alt, scope: Scope::$scope, body: Body::$body, short: $short,
            singular: $sing, plural: $plur, aliases: $aliases, kds: $kds,
            read_only: $flags & RO != 0, admin_only: $flags & ADMIN != 0, overview: $flags & OV != 0, insight: $flags & INSIGHT != 0,
            home: &kinds::$module::$home, display: $disp, display_plural: $displ, policy: $policy,
        } ),* ];
    };
}

const RO: u8 = 1;
const ADMIN: u8 = 2;
const OV: u8 = 4;
const INSIGHT: u8 = 8;
const INS: u8 = RO | INSIGHT;

const GUARD: bool = true;
const NO_GUARD: bool = false;

const fn tr(
    to: u8,
    from: u8,
    rules: u8,
    far: u8,
    order: u16,
    on_egress: Option<EgressRole>,
    guards: bool,
) -> Option<PolicyInfo> {
    Some(PolicyInfo {
        target_ref: true,
        to: to != 0,
        from: from != 0,
        rules: rules != 0,
        from_as_rules: far != 0,
        order,
        on_egress,
        guards,
    })
}
const fn legacy(guards: bool) -> Option<PolicyInfo> {
    Some(PolicyInfo {
        target_ref: false,
        to: false,
        from: false,
        rules: false,
        from_as_rules: false,
        order: 0,
        on_egress: None,
        guards,
    })
}
const LEGACY: Option<PolicyInfo> = legacy(NO_GUARD);
const LEGACY_GUARD: Option<PolicyInfo> = legacy(GUARD);

use EgressRole::{Client, Server};
use kds::{
    G2Z, POLICY, PROVIDED_BY_GLOBAL as PG, PROVIDED_BY_ZONE as PZ, SYNCED_ACROSS_ZONES as X, Z2G,
};

registry! {
    Mesh in mesh::KIND { "meshes" None, Global Flat "m", "mesh" "meshes" NO, G2Z, 0, "Mesh" "Meshes", None }
    Dataplane in dataplane::KIND { "dataplanes" None, Mesh Flat "dp", "dataplane" "dataplanes" NO, Z2G, OV, "Dataplane" "Dataplanes", None }
    DataplaneInsight in dataplane_insight::KIND { "dataplane-insights" None, Mesh Flat "", "" "" NO, Z2G, INS, "Dataplane Insight" "Dataplane Insights", None }
    MeshInsight in mesh_insight::KIND { "mesh-insights" None, Global Flat "", "" "" NO, PG, INS, "Mesh Insight" "Mesh Insights", None }
    ServiceInsight in service_insight::KIND { "service-insights" None, Mesh Flat "", "" "" NO, G2Z, INS, "Service Insight" "Service Insights", None }
    Zone in zone::KIND { "zones" None, Global Flat "z", "zone" "zones" NO, PG | PZ, OV, "Zone" "Zones", None }
    ZoneInsight in zone_insight::KIND { "zone-insights" None, Global Flat "", "" "" NO, PG | PZ, INS, "Zone Insight" "Zone Insights", None }
    ZoneIngress in zone_ingress::KIND { "zoneingresses" Some("zone-ingresses"), Global Flat "zi", "zoneingress" "zoneingresses" &["zone-ingress", "zone-ingresses"], Z2G | X, OV, "Zone Ingress" "Zone Ingresses", None }
    ZoneIngressInsight in zone_proxy_insight::INGRESS { "zone-ingress-insights" None, Global Flat "", "" "" NO, Z2G, INS, "Zone Ingress Insight" "Zone Ingress Insights", None }
    ZoneEgress in zone_egress::KIND { "zoneegresses" None, Global Flat "ze", "zoneegress" "zoneegresses" NO, Z2G, OV, "Zone Egress" "Zone Egresses", None }
    ZoneEgressInsight in zone_proxy_insight::EGRESS { "zoneegressinsights" None, Global Flat "", "" "" NO, Z2G, INS, "Zone Egress Insight" "Zone Egress Insights", None }
    Secret in secret::KIND { "secrets" None, Mesh Flat "", "secret" "secrets" NO, G2Z | PZ, ADMIN, "Secret" "Secrets", None }
    GlobalSecret in secret::GLOBAL { "globalsecrets" Some("global-secrets"), Global Flat "", "globalsecret" "globalsecrets" &["global-secret", "global-secrets"], G2Z | PZ, ADMIN, "Global Secret" "Global Secrets", None }
    ExternalService in external_service::KIND { "external-services" None, Mesh Flat "", "external-service" "external-services" NO, G2Z, 0, "External Service" "External Services", None }
    MeshGateway in mesh_gateway::KIND { "meshgateways" None, Mesh Flat "mgw", "meshgateway" "meshgateways" NO, G2Z | Z2G, 0, "Mesh Gateway" "Mesh Gateways", None }
    HostnameGenerator in hostname_generator::KIND { "hostnamegenerators" None, Global Spec "hg", "hostnamegenerator" "hostnamegenerators" NO, G2Z | Z2G, 0, "Hostname Generator" "Hostname Generators", None }
    MeshService in mesh_service::KIND { "meshservices" None, Mesh SpecStatus "msvc", "meshservice" "meshservices" NO, Z2G | X, 0, "Mesh Service" "Mesh Services", None }
    MeshExternalService in mesh_external_service::KIND { "meshexternalservices" None, Mesh SpecStatus "extsvc", "meshexternalservice" "meshexternalservices" NO, G2Z | Z2G, 0, "Mesh External Service" "Mesh External Services", None }
    MeshMultiZoneService in mesh_multi_zone_service::KIND { "meshmultizoneservices" None, Mesh SpecStatus "mzsvc", "meshmultizoneservice" "meshmultizoneservices" NO, G2Z, 0, "Mesh Multi Zone Service" "Mesh Multi Zone Services", None }
    MeshIdentity in mesh_identity::KIND { "meshidentities" None, Mesh SpecStatus "mid", "meshidentity" "meshidentities" NO, G2Z | Z2G, 0, "Mesh Identity" "Mesh Identities", None }
    MeshTrust in mesh_trust::KIND { "meshtrusts" None, Mesh SpecStatus "mtrust", "meshtrust" "meshtrusts" NO, G2Z | Z2G, 0, "Mesh Trust" "Mesh Trusts", None }
    MeshOpenTelemetryBackend in mesh_open_telemetry_backend::KIND { "meshopentelemetrybackends" None, Mesh SpecStatus "motb", "meshopentelemetrybackend" "meshopentelemetrybackends" NO, G2Z | Z2G, 0, "Mesh OpenTelemetry Backend" "Mesh OpenTelemetry Backends", None }
    MeshZoneAddress in mesh_zone_address::KIND { "meshzoneaddresses" None, Mesh Spec "mza", "meshzoneaddress" "meshzoneaddresses" NO, Z2G | X, 0, "Mesh Zone Address" "Mesh Zone Addresses", None }
    Workload in workload::KIND { "workloads" None, Mesh SpecStatus "wl", "workload" "workloads" NO, Z2G, 0, "Workload" "Workloads", None }
    MeshHTTPRoute in mesh_http_route::KIND { "meshhttproutes" None, Mesh Spec "mhttpr", "meshhttproute" "meshhttproutes" NO, POLICY, 0, "Mesh HTTP Route" "Mesh HTTP Routes", tr(1, 0, 0, 0, 100, None, NO_GUARD) }
    MeshTCPRoute in mesh_tcp_route::KIND { "meshtcproutes" None, Mesh Spec "mtcpr", "meshtcproute" "meshtcproutes" NO, POLICY, 0, "Mesh TCP Route" "Mesh TCP Routes", tr(1, 0, 0, 0, 200, None, NO_GUARD) }
    MeshTLS in mesh_tls::KIND { "meshtlses" None, Mesh Spec "mtls", "meshtls" "meshtlses" NO, POLICY, 0, "Mesh TLS" "Mesh TLSes", tr(0, 1, 1, 1, 300, None, GUARD) }
    MeshLoadBalancingStrategy in mesh_load_balancing_strategy::KIND { "meshloadbalancingstrategies" None, Mesh Spec "mlbs", "meshloadbalancingstrategy" "meshloadbalancingstrategies" NO, POLICY, 0, "Mesh Load Balancing Strategy" "Mesh Load Balancing Strategies", tr(1, 0, 0, 0, 400, Some(Client), NO_GUARD) }
    MeshOPA in mesh_opa::KIND { "meshopas" None, Mesh Spec "mopa", "meshopa" "meshopas" NO, POLICY, 0, "Mesh OPA" "Mesh OPAs", tr(0, 0, 0, 0, 1150, None, GUARD) }
    MeshPassthrough in mesh_passthrough::KIND { "meshpassthroughs" None, Mesh Spec "mp", "meshpassthrough" "meshpassthroughs" NO, POLICY, 0, "Mesh Passthrough" "Mesh Passthroughs", tr(0, 0, 0, 0, 500, None, NO_GUARD) }
    MeshAccessLog in mesh_access_log::KIND { "meshaccesslogs" None, Mesh SpecStatus "mal", "meshaccesslog" "meshaccesslogs" NO, POLICY, 0, "Mesh Access Log" "Mesh Access Logs", tr(1, 1, 1, 1, 600, None, NO_GUARD) }
    MeshTrace in mesh_trace::KIND { "meshtraces" None, Mesh SpecStatus "mtr", "meshtrace" "meshtraces" NO, POLICY, 0, "Mesh Trace" "Mesh Traces", tr(0, 0, 0, 0, 700, None, NO_GUARD) }
    MeshFaultInjection in mesh_fault_injection::KIND { "meshfaultinjections" None, Mesh Spec "mfi", "meshfaultinjection" "meshfaultinjections" NO, POLICY, 0, "Mesh Fault Injection" "Mesh Fault Injections", tr(1, 1, 1, 0, 800, Some(Server), NO_GUARD) }
    MeshRateLimit in mesh_rate_limit::KIND { "meshratelimits" None, Mesh Spec "mrl", "meshratelimit" "meshratelimits" NO, POLICY, 0, "Mesh Rate Limit" "Mesh Rate Limits", tr(1, 1, 1, 1, 900, Some(Server), NO_GUARD) }
    MeshGlobalRateLimit in mesh_global_rate_limit::KIND { "meshglobalratelimits" None, Mesh Spec "mgrl", "meshglobalratelimit" "meshglobalratelimits" NO, POLICY, 0, "Mesh Global Rate Limit" "Mesh Global Rate Limits", tr(1, 1, 1, 1, 950, None, NO_GUARD) }
    MeshTimeout in mesh_timeout::KIND { "meshtimeouts" None, Mesh Spec "mt", "meshtimeout" "meshtimeouts" NO, POLICY, 0, "Mesh Timeout" "Mesh Timeouts", tr(1, 1, 1, 1, 1000, None, NO_GUARD) }
    MeshTrafficPermission in mesh_traffic_permission::KIND { "meshtrafficpermissions" None, Mesh Spec "mtp", "meshtrafficpermission" "meshtrafficpermissions" NO, POLICY, 0, "Mesh Traffic Permission" "Mesh Traffic Permissions", tr(0, 1, 1, 0, 1100, Some(Server), GUARD) }
    MeshHealthCheck in mesh_health_check::KIND { "meshhealthchecks" None, Mesh Spec "mhc", "meshhealthcheck" "meshhealthchecks" NO, POLICY, 0, "Mesh Health Check" "Mesh Health Checks", tr(1, 0, 0, 0, 1200, Some(Client), NO_GUARD) }
    MeshCircuitBreaker in mesh_circuit_breaker::KIND { "meshcircuitbreakers" None, Mesh Spec "mcb", "meshcircuitbreaker" "meshcircuitbreakers" NO, POLICY, 0, "Mesh Circuit Breaker" "Mesh Circuit Breakers", tr(1, 1, 1, 1, 1300, Some(Client), NO_GUARD) }
    MeshRetry in mesh_retry::KIND { "meshretries" None, Mesh Spec "mr", "meshretry" "meshretries" NO, POLICY, 0, "Mesh Retry" "Mesh Retries", tr(1, 0, 0, 0, 1400, None, NO_GUARD) }
    MeshMetric in mesh_metric::KIND { "meshmetrics" None, Mesh SpecStatus "mm", "meshmetric" "meshmetrics" NO, POLICY, 0, "Mesh Metric" "Mesh Metrics", tr(0, 0, 0, 0, 1500, None, NO_GUARD) }
    MeshProxyPatch in mesh_proxy_patch::KIND { "meshproxypatches" None, Mesh Spec "mpp", "meshproxypatch" "meshproxypatches" NO, POLICY, 0, "Mesh Proxy Patch" "Mesh Proxy Patches", tr(0, 0, 0, 0, 9999, None, NO_GUARD) }
    CircuitBreaker in circuit_breaker::KIND { "circuit-breakers" None, Mesh Flat "", "circuit-breaker" "circuit-breakers" NO, G2Z, 0, "Circuit Breaker" "Circuit Breakers", LEGACY }
    FaultInjection in fault_injection::KIND { "fault-injections" None, Mesh Flat "", "fault-injection" "fault-injections" NO, G2Z, 0, "Fault Injection" "Fault Injections", LEGACY }
    HealthCheck in health_check::KIND { "health-checks" None, Mesh Flat "", "healthcheck" "healthchecks" NO, G2Z, 0, "Health Check" "Health Checks", LEGACY }
    ProxyTemplate in proxy_template::KIND { "proxytemplates" None, Mesh Flat "", "proxytemplate" "proxytemplates" NO, G2Z, 0, "Proxy Template" "Proxy Templates", LEGACY }
    RateLimit in rate_limit::KIND { "rate-limits" None, Mesh Flat "", "rate-limit" "rate-limits" NO, G2Z, 0, "Rate Limit" "Rate Limits", LEGACY }
    Retry in retry::KIND { "retries" None, Mesh Flat "", "retry" "retries" NO, G2Z, 0, "Retry" "Retries", LEGACY }
    Timeout in timeout::KIND { "timeouts" None, Mesh Flat "", "timeout" "timeouts" NO, G2Z, 0, "Timeout" "Timeouts", LEGACY }
    TrafficLog in traffic_log::KIND { "traffic-logs" None, Mesh Flat "", "traffic-log" "traffic-logs" NO, G2Z, 0, "Traffic Log" "Traffic Logs", LEGACY }
    TrafficPermission in traffic_permission::KIND { "traffic-permissions" None, Mesh Flat "", "traffic-permission" "traffic-permissions" NO, G2Z, 0, "Traffic Permission" "Traffic Permissions", LEGACY }
    TrafficRoute in traffic_route::KIND { "traffic-routes" None, Mesh Flat "", "traffic-route" "traffic-routes" NO, G2Z, 0, "Traffic Route" "Traffic Routes", LEGACY }
    TrafficTrace in traffic_trace::KIND { "traffic-traces" None, Mesh Flat "", "traffic-trace" "traffic-traces" NO, G2Z, 0, "Traffic Trace" "Traffic Traces", LEGACY }
    VirtualOutbound in virtual_outbound::KIND { "virtual-outbounds" None, Mesh Flat "", "virtual-outbound" "virtual-outbounds" NO, G2Z, 0, "Virtual Outbound" "Virtual Outbounds", LEGACY }
    MeshGatewayRoute in mesh_gateway_route::KIND { "meshgatewayroutes" None, Mesh Flat "", "meshgatewayroute" "meshgatewayroutes" NO, G2Z, 0, "Mesh Gateway Route" "Mesh Gateway Routes", LEGACY }
    OPAPolicy in opa_policy::KIND { "opa-policies" Some("opapolicies"), Mesh Flat "", "opa-policy" "opa-policies" &["opapolicy", "opapolicies"], G2Z, 0, "OPA Policy" "OPA Policies", LEGACY_GUARD }
    Config in config::KIND { "" None, Global Flat "", "" "" NO, G2Z | PZ, 0, "Config" "Configs", None }
    AccessRole in access::ROLE { "access-roles" None, Global Flat "", "access-role" "access-roles" &["accessrole", "accessroles"], PG | PZ, 0, "Access Role" "Access Roles", None }
    AccessRoleBinding in access::BINDING { "access-role-bindings" None, Global Flat "", "access-role-binding" "access-role-bindings" &["accessrolebinding", "accessrolebindings"], PG | PZ, 0, "Access Role Binding" "Access Role Bindings", None }
    AccessAudit in access::AUDIT { "accessaudits" Some("access-audits"), Global Flat "", "accessaudit" "accessaudits" &["access-audit", "access-audits"], PG | PZ, 0, "Access Audit" "Access Audits", None }
}

impl Kind {
    /// All kinds, in registry order.
    pub fn all() -> impl Iterator<Item = Kind> {
        REGISTRY.iter().map(|d| d.kind)
    }
    /// Its facts.
    pub fn descriptor(self) -> &'static Descriptor {
        &REGISTRY[self as usize]
    }
    /// `type` in bodies.
    pub fn name(self) -> &'static str {
        self.descriptor().name
    }
    /// Of a targetRef policy that a ZoneEgress applies.
    pub fn on_egress(self) -> Option<EgressRole> {
        self.descriptor().policy?.on_egress
    }
    /// Whether it is a policy without which proxies accept more traffic. A zone that lacks the kind
    /// is sent a [denial](crate::own_fields::deny_all) in its place.
    pub fn guards_inbounds(self) -> bool {
        self.descriptor().policy.is_some_and(|p| p.guards)
    }
    /// By `type`.
    pub fn by_name(name: &str) -> Option<Kind> {
        REGISTRY.iter().find(|d| d.name == name).map(|d| d.kind)
    }
    /// By REST path segment, alternative paths included.
    pub fn by_path(path: &str) -> Option<Kind> {
        REGISTRY
            .iter()
            .find(|d| !d.path.is_empty() && (d.path == path || d.alt_path == Some(path)))
            .map(|d| d.kind)
    }
    /// By KRI short name.
    pub fn by_short(short: &str) -> Option<Kind> {
        REGISTRY
            .iter()
            .find(|d| !d.short.is_empty() && d.short == short)
            .map(|d| d.kind)
    }
    /// By a kumactl argument (singular, plural or alias).
    pub fn by_arg(arg: &str) -> Option<Kind> {
        REGISTRY
            .iter()
            .find(|d| {
                !d.singular.is_empty()
                    && (d.singular == arg || d.plural == arg || d.aliases.contains(&arg))
            })
            .map(|d| d.kind)
    }
    /// Lives in a mesh.
    pub fn is_mesh_scoped(self) -> bool {
        self.descriptor().scope == Scope::Mesh
    }
    /// Whether it controls access to the API. Kuma does not have these kinds.
    pub fn is_access_control(self) -> bool {
        matches!(
            self,
            Kind::AccessRole | Kind::AccessRoleBinding | Kind::AccessAudit
        )
    }
    /// Whether it decides who gets access or whom a proxy trusts. A write of such a kind must not
    /// have unknown fields.
    pub fn is_security_policy(self) -> bool {
        use Kind::{
            MeshIdentity, MeshOPA, MeshPassthrough, MeshTLS, MeshTrafficPermission, MeshTrust,
            OPAPolicy, TrafficPermission,
        };
        self.is_access_control()
            || matches!(
                self,
                MeshTrafficPermission
                    | TrafficPermission
                    | MeshTLS
                    | MeshPassthrough
                    | MeshIdentity
                    | MeshTrust
                    | MeshOPA
                    | OPAPolicy
            )
    }
    /// A targetRef policy.
    pub fn is_target_ref_policy(self) -> bool {
        self.descriptor().policy.is_some_and(|p| p.target_ref)
    }
}

impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_is_consistent() {
        for k in Kind::all() {
            let d = k.descriptor();
            assert_eq!((d.kind, d.home.kind), (k, k));
            assert_eq!(Kind::by_name(d.name), Some(k));
            if !d.path.is_empty() {
                assert_eq!(Kind::by_path(d.path), Some(k));
            }
            if !d.short.is_empty() {
                assert_eq!(
                    Kind::by_short(d.short),
                    Some(k),
                    "short name {} is not unique",
                    d.short
                );
            }
        }
        assert_eq!(Kind::by_path("global-secrets"), Some(Kind::GlobalSecret));
        assert_eq!(Kind::by_arg("zone-ingress"), Some(Kind::ZoneIngress));
    }
}
