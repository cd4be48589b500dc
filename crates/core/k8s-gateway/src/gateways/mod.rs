//! Translates Gateways, with their ListenerSets and the BackendTLSPolicies of their backends.

mod backend_tls;
mod budget;
mod direct_backends;
mod infrastructure;
mod listener_sets;
mod listeners;
mod mesh_gateway;
mod streams;

pub(crate) use mesh_gateway::Tags;

use crate::{
    Id, Input, Plan, TakeoverMode, Type,
    certificates::{self, Credential, MISSING_SECRET, SecretRef},
    classes::Classes,
    instances, members,
    object::{Content, Object},
    routes::{Parent, Parents, Routes, Section},
    spec::{
        gateway::{GatewayConf, Protocol},
        instance::ConfigSpec,
    },
    status::{Address, Conditions, GatewayStatus, ListenerStatus, Problem},
};
use backend_tls::Policies;
use ikada_k8s_resources::{
    join, lenient,
    metadata::{set_label, set_owner},
};
use ikada_model::labels::{MESH, TAG_SERVICE};
use infrastructure::Infrastructure;
use listener_sets::ListenerSet;
use listeners::Listener;
use mesh_gateway::Conf;
use serde_json::json;

const SEE_LISTENERS: &str = "see the status of each listener";

/// A Gateway of a class of this controller.
pub(crate) struct Gateway<'a> {
    id: &'a Id,
    object: &'a Object,
    mesh: &'a str,
    class_name: &'a str,
    config: Option<&'a ConfigSpec>,
    /// Its own listeners, and then those of its ListenerSets.
    listeners: Vec<Listener<'a>>,
    sets: Vec<ListenerSet<'a>>,
    client_certificate: Option<Result<Credential<'a>, Problem>>,
    /// It is absent if the Gateway is rejected.
    infrastructure: Option<Infrastructure>,
    /// Why nothing is generated for it.
    rejected: Option<Problem>,
    ignored: Vec<String>,
}

fn rejection(input: Input<'_>, id: &Id, conf: &GatewayConf) -> Option<Problem> {
    if let Err(problem) = infrastructure::fixed_addresses(conf) {
        return Some(problem);
    }
    if conf.infrastructure.parameters_ref.is_some() {
        return Some(Problem::new(
            "InvalidParameters",
            "only a GatewayClass can have a parametersRef",
        ));
    }
    if let Err(problem) = instances::check_name(id) {
        return Some(problem);
    }
    let is_taken = |id: &Id| {
        input
            .objects
            .get(id)
            .is_some_and(|object| !object.is_generated(id))
    };
    let generated = [id.with_type(Type::Instance), mesh_gateway_of(id)];
    generated.iter().any(is_taken).then(|| {
        Problem::new(
            "Invalid",
            "a MeshGateway or a MeshGatewayInstance of this name exists, and was not generated \
             from this Gateway",
        )
    })
}

pub(crate) fn mesh_gateway_of(gateway: &Id) -> Id {
    Id::new(
        Type::MeshGateway,
        "",
        &join(&gateway.name, &gateway.namespace),
    )
}

pub(crate) fn read<'a>(input: Input<'a>, classes: &Classes<'a>) -> Vec<Gateway<'a>> {
    let mut sets_by_gateway = listener_sets::by_gateway(input);
    let mut all = Vec::new();
    for (id, object) in input.objects.of(Type::Gateway) {
        let Content::Gateway(spec) = &object.content else {
            continue;
        };
        let Some(class) = classes.get(spec.gateway_class_name.as_str()) else {
            continue;
        };
        let conf = spec.conf.get();
        let problem = match &conf {
            Ok(conf) => rejection(input, id, conf),
            Err(error) => Some(Problem::new("Invalid", error.to_string())),
        };
        let mut gateway = Gateway {
            id,
            object,
            mesh: object.metadata.mesh(input.objects.namespace(&id.namespace)),
            class_name: &spec.gateway_class_name,
            config: class.clone().unwrap_or_default(),
            listeners: Vec::new(),
            sets: Vec::new(),
            client_certificate: None,
            infrastructure: None,
            rejected: class.clone().err().or(problem),
            ignored: Vec::new(),
        };
        let mut sets = sets_by_gateway.remove(id).unwrap_or_default();
        if let Ok(conf) = conf {
            gateway.read_conf(input, conf, &mut sets);
        }
        gateway.sets = sets;
        all.push(gateway);
    }
    all
}

/// Returns what the Gateways and their ListenerSets offer to routes.
pub(crate) fn parents(gateways: &[Gateway<'_>]) -> Parents {
    let mut all = Parents::new();
    for gateway in gateways {
        let section = |listener: &Listener<'_>| Section {
            name: listener.spec.name.clone(),
            tag: listener.tag.clone(),
            port: listener.spec.port,
            hostname: listener.hostname().to_owned(),
            route_types: listener.route_types.clone(),
            namespaces: listener.spec.allowed_routes.namespaces.clone(),
            is_served: gateway.serves(listener),
        };
        for owner in gateway.sets.iter().map(|set| set.id).chain([gateway.id]) {
            let parent = Parent {
                gateway: gateway.id.clone(),
                mesh: gateway.mesh.to_owned(),
                sections: gateway.listeners_of(owner).map(section).collect(),
                is_shared: gateway.listeners.iter().any(|it| it.owner != owner),
            };
            all.insert(owner.clone(), parent);
        }
    }
    all
}

/// Adds what is generated for the Gateways, and the statuses of all that is not a route.
pub(crate) fn translate<'a>(
    input: Input<'a>,
    gateways: &[Gateway<'a>],
    routes: &Routes,
    plan: &mut Plan,
) {
    let mut policies = Policies::read(input);
    for gateway in gateways {
        let mut ignored = gateway.ignored.clone();
        ignored.extend(gateway.generate(input, routes, &mut policies, plan));
        gateway.report(input, routes, &ignored, plan);
    }
    policies.report(input, plan);
}

impl<'a> Gateway<'a> {
    fn read_conf(&mut self, input: Input<'a>, conf: &'a GatewayConf, sets: &mut [ListenerSet<'a>]) {
        let read = |spec| Listener::read(input, self, conf, self.id, spec);
        let mut listeners: Vec<_> = conf.listeners.iter().map(read).collect();
        listeners.extend(listener_sets::admit(input, self, conf, sets));
        listeners::compare(&mut listeners);
        for port in conf.tls.frontend.per_port.iter().map(|item| item.port) {
            let mut specs = listeners.iter().map(|listener| listener.spec);
            if !specs.any(|spec| spec.port == port && spec.terminates_tls()) {
                self.ignored.push(format!(
                    "no listener terminates TLS on the port {port} of spec.tls.frontend"
                ));
            }
        }
        self.listeners = listeners;
        if let Some(reference) = &conf.tls.backend.client_certificate_ref {
            let found =
                certificates::key_pair(input, self.id, reference, "InvalidClientCertificateRef");
            self.client_certificate = Some(found.map(|(_, credential)| credential));
        }
        if self.rejected.is_none() {
            let mut infrastructure = Infrastructure::of(input, self, conf);
            self.ignored.append(&mut infrastructure.ignored);
            self.infrastructure = Some(infrastructure);
        }
    }

    fn is_cross_mesh(&self) -> bool {
        self.config.is_some_and(|config| config.cross_mesh)
    }

    fn listeners_of(&self, owner: &Id) -> impl Iterator<Item = &Listener<'a>> {
        // All references to one object come from the same map.
        self.listeners
            .iter()
            .filter(move |listener| std::ptr::eq(listener.owner, owner))
    }

    /// Whether routes of this listener reach a proxy.
    fn serves(&self, listener: &Listener<'_>) -> bool {
        self.rejected.is_none() && listener.is_programmed()
    }

    /// Returns what had to be left out.
    fn generate(
        &self,
        input: Input<'a>,
        routes: &Routes,
        policies: &mut Policies<'a>,
        plan: &mut Plan,
    ) -> Vec<String> {
        let instance = self.id.with_type(Type::Instance);
        let is_served = self.listeners.iter().any(Listener::is_programmed);
        // A mistake closes the listeners, but the Service keeps its address.
        let Some(infrastructure) = self.infrastructure.as_ref().filter(|_| is_served) else {
            plan.kept.insert(instance);
            return Vec::new();
        };
        let mut object = instance.object(json!({"spec": infrastructure.spec}));
        set_label(&mut object, MESH, self.mesh);
        set_owner(&mut object, &self.id.as_owner(self.object));
        plan.wanted.insert(instance, object);

        let mut conf = Conf::default();
        let mut of_streams = Vec::new();
        for listener in self
            .listeners
            .iter()
            .filter(|listener| self.serves(listener))
        {
            for credential in listener.credentials() {
                credential.copy(input, self.mesh, plan);
            }
            match listener.spec.protocol {
                Protocol::Http | Protocol::Https => conf.listeners.push(listener.translated(self)),
                _ => of_streams.push(listener),
            }
        }
        let mut removed = streams::add(input, self, &of_streams, routes, &mut conf, plan);
        removed.extend(direct_backends::add(
            input, self, routes, policies, &mut conf, plan,
        ));
        let mut ignored = Vec::from_iter(budget::message(&removed));
        conf.backend_client_certificate = match &self.client_certificate {
            None => None,
            Some(Ok(credential)) => {
                credential.copy(input, self.mesh, plan);
                Some(credential.reference(self.mesh))
            }
            Some(Err(_)) => Some(SecretRef {
                secret: MISSING_SECRET.to_owned(),
            }),
        };
        if input.takeover == TakeoverMode::Reverse {
            let has_sets = self.listeners.iter().any(|it| it.owner != self.id);
            let features = conf
                .features_beyond_kuma()
                .chain(has_sets.then_some("ListenerSets"));
            ignored.extend(
                features.map(|it| format!("Kuma lacks {it}: remove them before you go back")),
            );
        }

        let id = mesh_gateway_of(self.id);
        let unusable = members::unusable_fields(input, &id, self.mesh);
        // The fallback of these fields would close a gateway that works without them.
        let waits = unusable.iter().any(|field| field.id == "directBackends");
        if waits {
            conf.direct_backends.clear();
            conf.backend_client_certificate = None;
        }
        let spec = json!({
            "selectors": [{"match": {TAG_SERVICE: instances::service_tag(self.id)}}],
            "conf": conf,
        });
        let mut object = id.generated(self.id, self.mesh, json!({"mesh": self.mesh, "spec": spec}));
        if members::fall_back(&unusable, &mut object) || waits {
            ignored.push(members::UPGRADING.to_owned());
        }
        plan.wanted.insert(id, object);
        ignored
    }

    /// Returns why the Gateway is not programmed.
    fn obstacle(&self, input: Input<'_>, addresses: &[Address]) -> Option<Problem> {
        let invalid = |message: &str| Some(Problem::new("Invalid", message));
        if let Some(problem) = &self.rejected {
            return invalid(&problem.message);
        }
        if !self.listeners.iter().any(Listener::is_programmed) {
            return invalid("no listener is valid");
        }
        let deployed = [Type::Instance, Type::Service, Type::Deployment];
        let deployed = deployed.map(|of| self.id.with_type(of));
        let mut written = std::iter::once(mesh_gateway_of(self.id)).chain(deployed);
        if let Some(error) = written.find_map(|id| input.objects.write_error(&id)) {
            return invalid(error);
        }
        if let Some(problem) = self.infrastructure.as_ref()?.address_problem(addresses) {
            return Some(problem);
        }
        let instance = self.id.with_type(Type::Instance);
        let Some(object) = input.objects.get(&instance) else {
            return Some(Problem::new(
                "Pending",
                "the MeshGatewayInstance has not been created yet",
            ));
        };
        let problem = instances::obstacle(input, &instance, object)?;
        Some(match problem.reason {
            instances::NO_ADDRESS => Problem::new("AddressNotAssigned", problem.message),
            _ => Problem::new("Pending", problem.message),
        })
    }

    fn unresolved(&self) -> Option<Problem> {
        if let Some(Err(problem)) = &self.client_certificate {
            return Some(problem.clone());
        }
        self.listeners_of(self.id).find_map(Listener::unresolved)?;
        Some(Problem::new("ListenersNotResolved", SEE_LISTENERS))
    }

    fn listener_statuses(
        &self,
        input: Input<'_>,
        routes: &Routes,
        owner: &Id,
        object: &Object,
        stored: &[ListenerStatus],
    ) -> Vec<ListenerStatus> {
        let status = |listener: &Listener<'_>| {
            let before = stored
                .iter()
                .find(|status| status.name == listener.spec.name);
            let before = before.map(|status| status.conditions.as_slice());
            let conditions = Conditions::of(object, before.unwrap_or_default(), input.now);
            let attached = routes.count(self.id, &listener.tag);
            listener.status(conditions, attached, self.rejected.as_ref())
        };
        self.listeners_of(owner).map(status).collect()
    }

    /// Adds its status, and those of its ListenerSets.
    fn report(&self, input: Input<'_>, routes: &Routes, ignored: &[String], plan: &mut Plan) {
        let stored: GatewayStatus = lenient::read(&self.object.status);
        let mut conditions = Conditions::of(self.object, &stored.conditions, input.now);
        match &self.rejected {
            None if !self.listeners_of(self.id).all(Listener::is_programmed) => {
                let is_accepted = self.listeners.iter().any(Listener::is_accepted);
                conditions.add("Accepted", is_accepted, "ListenersNotValid", SEE_LISTENERS);
            }
            rejected => conditions.unless("Accepted", rejected.as_ref()),
        }
        let addresses = match self.rejected {
            None => instances::addresses(input, &self.id.with_type(Type::Instance)),
            Some(_) => Vec::new(),
        };
        let obstacle = self.obstacle(input, &addresses);
        conditions.unless("Programmed", obstacle.as_ref());
        conditions.unless("ResolvedRefs", self.unresolved().as_ref());
        if self.listeners.iter().any(|listener| listener.is_insecure) {
            let message = "a listener accepts clients without a valid certificate";
            conditions.add(
                "InsecureFrontendValidationMode",
                true,
                "ConfigurationChanged",
                message,
            );
        }
        conditions.ignored(self.object, ignored);
        let mut attached = 0;
        for set in &self.sets {
            attached += usize::from(set.rejection(self).is_none());
            let status = set.status(input, self, routes, obstacle.is_some());
            plan.set_status(set.id, set.object, &status);
        }
        // Older CRDs drop the count, which must not cause a write for each plan.
        let is_counted = attached > 0 || stored.attached_listener_sets.is_some();
        let status = GatewayStatus {
            conditions: conditions.into_vec(),
            listeners: self.listener_statuses(
                input,
                routes,
                self.id,
                self.object,
                &stored.listeners,
            ),
            addresses,
            attached_listener_sets: is_counted.then_some(attached),
        };
        plan.set_status(self.id, self.object, &status);
    }
}
