//! GatewayClasses.

use crate::{
    CONTROLLER, Id, Input, Plan, Type,
    object::{Content, Object},
    spec::{ObjectRef, Parsed, instance::ConfigSpec},
    status::{ClassStatus, Conditions, Problem, is_same},
};
use ikada_k8s_resources::lenient;
use serde_json::json;
use std::collections::BTreeMap;

/// Kuma puts it on a class that has Gateways.
const KUMAS_FINALIZER: &str = "gateway-exists-finalizer.gateway.networking.k8s.io";

/// The features that pass Gateway API's conformance suite, which reads them from the class and
/// tests each. They must be sorted, and the status holds at most 64.
const FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "GRPCRouteRequestHeaderModifier",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructure",
    "GatewayPort8080",
    "GatewayRouteHostnameIntersectionPrecedence",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteBackendURLRewrite",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetryCodes",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "Mesh",
    "MeshClusterIPMatching",
    "MeshConsumerRoute",
    "MeshHTTPRouteBackendRequestHeaderModification",
    "MeshHTTPRouteNamedRouteRule",
    "MeshHTTPRouteQueryParamMatching",
    "MeshHTTPRouteRedirectPath",
    "MeshHTTPRouteRedirectPort",
    "MeshHTTPRouteRewritePath",
    "MeshHTTPRouteSchemeRedirect",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];

/// The classes of this controller, each with the spec of its MeshGatewayConfig if it names one.
pub(crate) type Classes<'a> = BTreeMap<&'a str, Result<Option<&'a ConfigSpec>, Problem>>;

fn find_config<'a>(input: Input<'a>, reference: &ObjectRef) -> Option<&'a ConfigSpec> {
    let is_config = reference.group.as_deref() == Some(ikada_k8s_resources::GROUP)
        && reference.kind.as_deref() == Some(Type::Config.kind());
    let id = Id::new(Type::Config, "", &reference.name);
    match input.objects.content(&id)? {
        Content::Config(config) if is_config => Some(config),
        _ => None,
    }
}

fn class_status(input: Input<'_>, class: &Object, problem: Option<&Problem>) -> ClassStatus {
    let stored: ClassStatus = lenient::read(&class.status);
    let mut conditions = Conditions::of(class, &stored.conditions, input.now);
    conditions.unless("Accepted", problem);
    conditions.ignored(class, &[]);
    let mut status = ClassStatus {
        conditions: conditions.into_vec(),
        supported_features: None,
    };
    // Older CRDs drop the features, which must not cause a write for each plan.
    if stored.supported_features.is_some() || !is_same(&json!(status), &class.status) {
        let features = FEATURES.iter().map(|name| json!({"name": name}));
        status.supported_features = Some(features.collect());
    }
    status
}

/// Removes Kuma's finalizer when Kuma would, or else when the takeover has ended.
fn release_finalizer(input: Input<'_>, class: &Id, finalizers: &[String], plan: &mut Plan) {
    if !finalizers.iter().any(|name| name == KUMAS_FINALIZER) {
        return;
    }
    let is_used = input.objects.of(Type::Gateway).any(|(_, gateway)| {
        matches!(&gateway.content, Content::Gateway(spec) if spec.gateway_class_name == class.name)
    });
    if !is_used || !input.takeover.is_on() {
        let others = finalizers.iter().filter(|name| *name != KUMAS_FINALIZER);
        plan.finalizers
            .insert(class.clone(), others.cloned().collect());
    }
}

pub(crate) fn read<'a>(input: Input<'a>, plan: &mut Plan) -> Classes<'a> {
    let invalid = || {
        Problem::new(
            "InvalidParameters",
            "the parametersRef of the GatewayClass must name a MeshGatewayConfig that exists",
        )
    };
    let mut all = Classes::new();
    for (id, class) in input.objects.of(Type::GatewayClass) {
        let Content::Class { spec, finalizers } = &class.content else {
            continue;
        };
        if spec.controller_name != CONTROLLER {
            continue;
        }
        release_finalizer(input, id, finalizers, plan);

        let config = match spec.parameters_ref.as_ref().map(Parsed::get) {
            None => Ok(None),
            Some(Ok(reference)) => find_config(input, reference).map(Some).ok_or_else(invalid),
            Some(Err(_)) => Err(invalid()),
        };
        let status = class_status(input, class, config.as_ref().err());
        plan.set_status(id, class, &status);
        all.insert(id.name.as_str(), config);
    }
    all
}
