//! GatewayClasses and Gateways.

use crate::{
    CONTROLLER, Id, Input, Plan, Type, instances,
    listeners::Listener,
    objects::{OWNER, is_controlled},
    status::{Conditions, Problem},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_k8s_resources::{SECRET_TYPE, join, mesh_of};
use ikada_model::{
    checks::{list, text},
    labels::{MESH, ORIGIN, TAG_SERVICE},
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The features that pass Gateway API's conformance suite, which reads them from the class and
/// tests each. They must be sorted.
const FEATURES: &str = "GRPCRoute GRPCRouteNamedRouteRule Gateway GatewayAddressEmpty GatewayHTTPListenerIsolation \
     GatewayHTTPSListenerDetectMisdirectedRequests GatewayPort8080 HTTPRoute \
     HTTPRoute303RedirectStatusCode HTTPRoute307RedirectStatusCode HTTPRoute308RedirectStatusCode \
     HTTPRouteBackendProtocolH2C HTTPRouteBackendProtocolWebSocket HTTPRouteCORS \
     HTTPRouteDestinationPortMatching HTTPRouteHostRewrite HTTPRouteMethodMatching \
     HTTPRouteNamedRouteRule HTTPRouteParentRefPort HTTPRoutePathRedirect HTTPRoutePathRewrite \
     HTTPRoutePortRedirect HTTPRouteQueryParamMatching HTTPRouteRequestMirror \
     HTTPRouteRequestMultipleMirrors HTTPRouteRequestPercentageMirror \
     HTTPRouteResponseHeaderModification HTTPRouteSchemeRedirect ReferenceGrant";

/// The classes of this controller, each with the spec of its MeshGatewayConfig.
pub(crate) type Classes<'a> = BTreeMap<&'a str, Result<&'a Value, Problem>>;

pub(crate) fn classes<'a>(input: Input<'a>, plan: &mut Plan) -> Classes<'a> {
    let mut all = Classes::new();
    for (id, class) in input
        .objects
        .of(Type::GatewayClass)
        .filter(|(_, class)| class["spec"]["controllerName"] == CONTROLLER)
    {
        let reference = &class["spec"]["parametersRef"];
        let is_config = reference["group"] == ikada_k8s_resources::GROUP
            && reference["kind"] == Type::Config.kind();
        let config = match input
            .objects
            .get(&Id::new(Type::Config, "", text(reference, "name")))
            .filter(|_| is_config)
        {
            Some(config) => Ok(&config["spec"]),
            None if reference.is_null() => Ok(reference),
            None => Err(Problem::new(
                "InvalidParameters",
                "the parametersRef of the GatewayClass must name a MeshGatewayConfig that exists",
            )),
        };
        let mut conditions = Conditions::of(class, &class["status"], input.now);
        conditions.unless("Accepted", config.as_ref().err());
        let features: Vec<Value> = FEATURES
            .split(' ')
            .map(|name| json!({"name": name}))
            .collect();
        let mut status = json!({"conditions": conditions.into_value()});
        // Older CRDs drop the features, which must not cause a write for each plan.
        if !crate::status::is_same(&status, &class["status"])
            || !class["status"]["supportedFeatures"].is_null()
        {
            status["supportedFeatures"] = features.into();
        }
        plan.set_status(id, class, status);
        all.insert(id.name.as_str(), config);
    }
    all
}

/// A Gateway of one of those classes.
pub(crate) struct Gateway<'a> {
    pub(crate) id: &'a Id,
    pub(crate) mesh: String,
    pub(crate) listeners: Vec<Listener<'a>>,
    object: &'a Value,
    config: &'a Value,
    /// Why nothing is generated for it.
    rejected: Option<Problem>,
}

pub(crate) type Gateways<'a> = BTreeMap<&'a Id, Gateway<'a>>;

fn rejection(input: Input<'_>, id: &Id, spec: &Value) -> Option<Problem> {
    if list(spec, "addresses")
        .iter()
        .any(|address| !text(address, "value").is_empty())
    {
        return Some(Problem::new(
            "UnsupportedAddress",
            "set serviceTemplate in a MeshGatewayConfig instead of spec.addresses",
        ));
    }
    if !spec["infrastructure"]["parametersRef"].is_null() {
        return Some(Problem::new(
            "InvalidParameters",
            "only a GatewayClass can have a parametersRef",
        ));
    }
    if let Err(problem) = instances::check_name(id) {
        return Some(Problem::new("Invalid", problem.message));
    }
    let is_foreign = |other: Id, is_ours: &dyn Fn(&Value) -> bool| {
        input
            .objects
            .get(&other)
            .is_some_and(|object| !is_ours(object))
    };
    let taken = is_foreign(
        Id {
            of: Type::Instance,
            ..id.clone()
        },
        &|instance| is_controlled(instance, id),
    ) || is_foreign(mesh_gateway(id), &|gateway| {
        gateway["metadata"]["labels"].get(OWNER).is_some()
    });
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
    let gateway = |(id, object): (&'a Id, &'a Value)| {
        let spec = &object["spec"];
        let mesh = mesh_of(object, input.objects.namespace(&id.namespace));
        let class = classes.get(text(spec, "gatewayClassName"))?;
        let config = class.as_ref().map_or(&Value::Null, |config| *config);
        let read = |listener| {
            Listener::read(
                input,
                (id, &mesh, config["crossMesh"] == true),
                spec,
                listener,
            )
        };
        let listeners = list(spec, "listeners").iter().map(read).collect();
        let rejected = class
            .as_ref()
            .err()
            .cloned()
            .or_else(|| rejection(input, id, spec));
        Some((
            id,
            Gateway {
                id,
                mesh,
                listeners,
                object,
                config,
                rejected,
            },
        ))
    };
    input
        .objects
        .of(Type::Gateway)
        .filter_map(gateway)
        .collect()
}

/// A custom resource or a Secret that is generated from `owner`.
pub(crate) fn generated(id: &Id, owner: &Id, mesh: &str) -> Value {
    let mut object = id.object();
    object["metadata"]["labels"] = json!({OWNER: owner.as_label(), MESH: mesh, ORIGIN: "zone"});
    object
}

impl Gateway<'_> {
    /// Whether routes of this listener reach a proxy.
    pub(crate) fn serves(&self, listener: &Listener<'_>) -> bool {
        self.rejected.is_none() && listener.is_programmed()
    }

    fn generate(&self, input: Input<'_>, plan: &mut Plan) {
        let id = self.id;
        let is_cross_mesh = self.config["crossMesh"] == true;
        let served: Vec<&Listener<'_>> = self
            .listeners
            .iter()
            .filter(|listener| self.serves(listener))
            .collect();
        let instance = Id {
            of: Type::Instance,
            ..id.clone()
        };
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
            let mut secret = generated(&copy, &certificate.source, &self.mesh);
            secret["type"] = SECRET_TYPE.into();
            secret["data"] = json!({"value": STANDARD.encode(&certificate.pem)});
            plan.wanted.insert(copy, secret);
        }
        let listeners: Vec<Value> = served
            .iter()
            .map(|listener| listener.translated(is_cross_mesh))
            .collect();
        let mut gateway = generated(&mesh_gateway(id), id, &self.mesh);
        gateway["mesh"] = self.mesh.as_str().into();
        gateway["spec"] = json!({
            "selectors": [{"match": {TAG_SERVICE: instances::service_tag(id)}}],
            "conf": {"listeners": listeners},
        });
        plan.wanted.insert(mesh_gateway(id), gateway);

        let mut spec = self.config.as_object().cloned().unwrap_or_default();
        spec.remove("crossMesh");
        spec.extend(is_cross_mesh.then(|| ("serviceType".to_owned(), "ClusterIP".into())));
        let mut object = instance.object();
        object["metadata"]["labels"] = json!({MESH: self.mesh});
        object["metadata"]["ownerReferences"] = id.as_owner(self.object);
        object["spec"] = spec.into();
        plan.wanted.insert(instance, object);
    }

    /// Adds what is generated for it, and its status.
    pub(crate) fn translate(&self, input: Input<'_>, plan: &mut Plan) {
        self.generate(input, plan);
        let mut conditions = Conditions::of(self.object, &self.object["status"], input.now);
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
        let instance = Id {
            of: Type::Instance,
            ..self.id.clone()
        };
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
        let listeners: Vec<Value> = self
            .listeners
            .iter()
            .map(|listener| listener.status(input, self.object, self.rejected.as_ref()))
            .collect();
        let addresses = if self.rejected.is_some() {
            Vec::new()
        } else {
            instances::addresses(input, &instance)
        };
        plan.set_status(
            self.id,
            self.object,
            json!({
                "conditions": conditions.into_value(),
                "listeners": listeners,
                "addresses": addresses,
            }),
        );
    }
}
