//! GatewayClasses and Gateways.

use crate::{
    CONTROLLER, Id, Input, Plan, Type, instances,
    listeners::Listener,
    object::{Content, Object},
    objects::OWNER,
    spec::{ObjectRef, Parsed, gateway::GatewayConf, instance::ConfigSpec},
    status::{ClassStatus, Conditions, GatewayStatus, Problem, is_same},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_k8s_resources::{
    SECRET_TYPE, join, lenient,
    metadata::{set_label, set_owner},
};
use ikada_model::labels::{MESH, ORIGIN, TAG_SERVICE};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The features that pass Gateway API's conformance suite, which reads them from the class and
/// tests each. They must be sorted.
const FEATURES: &[&str] = &[
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayPort8080",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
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
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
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

pub(crate) fn classes<'a>(input: Input<'a>, plan: &mut Plan) -> Classes<'a> {
    let invalid = || {
        Problem::new(
            "InvalidParameters",
            "the parametersRef of the GatewayClass must name a MeshGatewayConfig that exists",
        )
    };
    let mut all = Classes::new();
    for (id, class) in input.objects.of(Type::GatewayClass) {
        let spec = match &class.content {
            Content::Class(spec) if spec.controller_name == CONTROLLER => spec,
            _ => continue,
        };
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

/// A Gateway of one of those classes.
pub(crate) struct Gateway<'a> {
    pub(crate) id: &'a Id,
    pub(crate) mesh: &'a str,
    pub(crate) listeners: Vec<Listener<'a>>,
    object: &'a Object,
    config: Option<&'a ConfigSpec>,
    /// Why nothing is generated for it.
    rejected: Option<Problem>,
}

pub(crate) type Gateways<'a> = BTreeMap<&'a Id, Gateway<'a>>;

fn rejection(input: Input<'_>, id: &Id, conf: &GatewayConf) -> Option<Problem> {
    if conf
        .addresses
        .iter()
        .any(|address| !address.value.is_empty())
    {
        return Some(Problem::new(
            "UnsupportedAddress",
            "set serviceTemplate in a MeshGatewayConfig instead of spec.addresses",
        ));
    }
    if conf.infrastructure.parameters_ref.is_some() {
        return Some(Problem::new(
            "InvalidParameters",
            "only a GatewayClass can have a parametersRef",
        ));
    }
    if let Err(problem) = instances::check_name(id) {
        return Some(Problem::new("Invalid", problem.message));
    }
    let instance = input.objects.get(&id.with_type(Type::Instance));
    let gateway = input.objects.get(&mesh_gateway(id));
    let taken = instance.is_some_and(|instance| !instance.is_controlled_by(id))
        || gateway.is_some_and(|gateway| !gateway.has_owner_label());
    taken.then(|| {
        Problem::new(
            "Invalid",
            "a MeshGateway or a MeshGatewayInstance of this name exists, and was not generated \
             from this Gateway",
        )
    })
}

/// The MeshGateway of a Gateway.
pub(crate) fn mesh_gateway(gateway: &Id) -> Id {
    Id::new(
        Type::MeshGateway,
        "",
        &join(&gateway.name, &gateway.namespace),
    )
}

pub(crate) fn read<'a>(input: Input<'a>, classes: &Classes<'a>) -> Gateways<'a> {
    let mut all = Gateways::new();
    for (id, object) in input.objects.of(Type::Gateway) {
        let Content::Gateway(spec) = &object.content else {
            continue;
        };
        let Some(class) = classes.get(spec.gateway_class_name.as_str()) else {
            continue;
        };
        let mesh = object.metadata.mesh(input.objects.namespace(&id.namespace));
        let config = class.clone().unwrap_or_default();
        let is_cross_mesh = config.is_some_and(|config| config.cross_mesh);
        let mut listeners = Vec::new();
        let problem = match spec.conf.get() {
            Ok(conf) => {
                let read = |spec| Listener::read(input, id, mesh, is_cross_mesh, conf, spec);
                listeners.extend(conf.listeners.iter().map(read));
                rejection(input, id, conf)
            }
            Err(error) => Some(Problem::new("Invalid", error.to_string())),
        };
        let gateway = Gateway {
            id,
            mesh,
            listeners,
            object,
            config,
            rejected: class.clone().err().or(problem),
        };
        all.insert(id, gateway);
    }
    all
}

/// A custom resource or a Secret that is generated from `owner`.
pub(crate) fn generated(id: &Id, owner: &Id, mesh: &str, content: Value) -> Value {
    let mut object = id.object(content);
    set_label(&mut object, OWNER, &owner.as_label());
    set_label(&mut object, MESH, mesh);
    set_label(&mut object, ORIGIN, "zone");
    object
}

impl Gateway<'_> {
    /// Whether routes of this listener reach a proxy.
    pub(crate) fn serves(&self, listener: &Listener<'_>) -> bool {
        self.rejected.is_none() && listener.is_programmed()
    }

    fn generate(&self, input: Input<'_>, plan: &mut Plan) {
        let id = self.id;
        let is_cross_mesh = self.config.is_some_and(|config| config.cross_mesh);
        let served: Vec<&Listener<'_>> = self
            .listeners
            .iter()
            .filter(|listener| self.serves(listener))
            .collect();
        let instance = id.with_type(Type::Instance);
        // A mistake closes the listeners, but the Service keeps its address.
        if served.is_empty() {
            plan.kept.insert(instance);
            return;
        }
        for certificate in served.iter().flat_map(|listener| &listener.certificates) {
            let copy = Id::new(
                Type::MeshSecret,
                &input.zone.system_namespace,
                &certificate.name,
            );
            let value = STANDARD.encode(&certificate.pem);
            let content = json!({"type": SECRET_TYPE, "data": {"value": value}});
            let secret = generated(&copy, &certificate.source, self.mesh, content);
            plan.wanted.insert(copy, secret);
        }
        let listeners: Vec<_> = served
            .iter()
            .map(|listener| listener.translated(is_cross_mesh))
            .collect();
        let spec = json!({
            "selectors": [{"match": {TAG_SERVICE: instances::service_tag(id)}}],
            "conf": {"listeners": listeners},
        });
        let content = json!({"mesh": self.mesh, "spec": spec});
        let gateway = generated(&mesh_gateway(id), id, self.mesh, content);
        plan.wanted.insert(mesh_gateway(id), gateway);

        let mut spec = self
            .config
            .map(|config| config.instance.clone())
            .unwrap_or_default();
        if is_cross_mesh {
            spec.insert("serviceType".to_owned(), "ClusterIP".into());
        }
        let mut object = instance.object(json!({"spec": spec}));
        set_label(&mut object, MESH, self.mesh);
        set_owner(&mut object, &id.as_owner(self.object));
        plan.wanted.insert(instance, object);
    }

    /// Adds what is generated for it, and its status.
    pub(crate) fn translate(&self, input: Input<'_>, plan: &mut Plan) {
        self.generate(input, plan);
        let stored: GatewayStatus = lenient::read(&self.object.status);
        let mut conditions = Conditions::of(self.object, &stored.conditions, input.now);
        let count = |test: fn(&Listener<'_>) -> bool| {
            self.listeners
                .iter()
                .filter(|listener| test(listener))
                .count()
        };
        let accepted = count(|listener| listener.is_accepted());
        let programmed = count(|listener| listener.is_programmed());
        match &self.rejected {
            None if programmed < self.listeners.len() => conditions.add(
                "Accepted",
                accepted > 0,
                "ListenersNotValid",
                "see the status of each listener",
            ),
            rejected => conditions.unless("Accepted", rejected.as_ref()),
        }
        let instance = self.id.with_type(Type::Instance);
        let pending =
            match (&self.rejected, input.objects.get(&instance)) {
                (Some(problem), _) => Some(Problem::new("Invalid", problem.message.as_str())),
                _ if programmed == 0 => Some(Problem::new("Invalid", "no listener is valid")),
                (None, None) => Some(Problem::new(
                    "Pending",
                    "the MeshGatewayInstance has not been created yet",
                )),
                (None, Some(object)) => instances::obstacle(input, &instance, object).map(
                    |Problem { reason, message }| match reason {
                        instances::NO_ADDRESS => Problem::new("AddressNotAssigned", message),
                        _ => Problem::new("Pending", message),
                    },
                ),
            };
        conditions.unless("Programmed", pending.as_ref());
        let listeners: Vec<_> = self
            .listeners
            .iter()
            .map(|listener| {
                listener.status(
                    input,
                    self.object,
                    &stored.listeners,
                    self.rejected.as_ref(),
                )
            })
            .collect();
        let addresses = if self.rejected.is_some() {
            Vec::new()
        } else {
            instances::addresses(input, &instance)
        };
        let status = GatewayStatus {
            conditions: conditions.into_vec(),
            listeners,
            addresses,
        };
        plan.set_status(self.id, self.object, &status);
    }
}
