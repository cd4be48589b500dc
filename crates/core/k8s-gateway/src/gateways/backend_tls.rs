//! BackendTLSPolicies: which one applies to a port of a Service, and their statuses.

use super::mesh_gateway::BackendTls;
use crate::{
    Id, Input, Plan, Type,
    backends::Port,
    certificates::{Authorities, references},
    object::{Content, Object},
    spec::{
        GROUP,
        backend_tls::{SubjectAltName, Validation},
    },
    status::{Problem, SharedStatus},
};
use ikada_k8s_resources::lenient;
use ikada_model::kinds::mesh_gateway;
use serde_json::json;
use std::collections::BTreeMap;

const HAS_SIDECARS: &str = "the Pods have sidecars, which reject this TLS under strict mTLS";

pub(super) struct Policy<'a> {
    id: &'a Id,
    object: &'a Object,
    pub(super) authorities: Authorities<'a>,
    tls: Result<BackendTls<'a>, Problem>,
}

/// One `targetRef` of a policy.
struct Target<'a> {
    /// The position of the policy.
    policy: usize,
    section: Option<&'a str>,
}

/// What a policy's status says for one Gateway.
#[derive(Default)]
struct Ancestor {
    rejected: Option<Problem>,
    has_sidecars: bool,
}

#[derive(Default)]
pub(super) struct Policies<'a> {
    all: Vec<Policy<'a>>,
    /// The references to each Service, oldest first.
    targets: BTreeMap<Id, Vec<Target<'a>>>,
    /// The Gateways that call a target, by the position of its policy.
    ancestors: BTreeMap<usize, BTreeMap<Id, Ancestor>>,
}

fn translate<'a>(
    validation: &'a Validation,
    authorities: &Authorities<'_>,
) -> Result<BackendTls<'a>, Problem> {
    match validation.well_known_ca_certificates.as_str() {
        "" => authorities.rejection().map_or(Ok(()), Err)?,
        "System" => {}
        _ => {
            return Err(Problem::new(
                "Invalid",
                "wellKnownCACertificates must be System",
            ));
        }
    }
    let name = |name: &'a SubjectAltName| match name {
        SubjectAltName::Hostname { hostname } => hostname.as_str(),
        SubjectAltName::Uri { uri } => uri.as_str(),
    };
    let tls = BackendTls {
        hostname: &validation.hostname,
        ca_certificate_refs: references(&authorities.valid, ""),
        system_ca_certificates: !validation.well_known_ca_certificates.is_empty(),
        subject_alt_names: validation.subject_alt_names.iter().map(name).collect(),
    };
    // One policy must not get the whole MeshGateway rejected.
    let stored: mesh_gateway::BackendTls = lenient::read(&json!(tls));
    match stored.violations().into_iter().next() {
        Some(violation) => Err(Problem::new("Invalid", violation.to_string())),
        None => Ok(tls),
    }
}

impl<'a> Policy<'a> {
    /// Returns the settings for a gateway of this mesh, or `None` if the policy is invalid.
    pub(super) fn tls(&self, mesh: &str) -> Option<BackendTls<'a>> {
        Some(BackendTls {
            ca_certificate_refs: references(&self.authorities.valid, mesh),
            ..self.tls.clone().ok()?
        })
    }
}

impl<'a> Policies<'a> {
    pub(super) fn read(input: Input<'a>) -> Self {
        let mut policies = Policies::default();
        for (id, object) in input.objects.oldest_first(Type::BackendTlsPolicy) {
            let Content::BackendTls(spec) = &object.content else {
                continue;
            };
            for reference in &spec.target_refs {
                if reference.target.is_core(Type::Service) {
                    let service = Id::new(Type::Service, &id.namespace, &reference.target.name);
                    policies.targets.entry(service).or_default().push(Target {
                        policy: policies.all.len(),
                        section: reference.section_name.as_deref(),
                    });
                }
            }
            let mut authorities = Authorities::default();
            let tls = match spec.validation.get() {
                Ok(validation) => {
                    let references = &validation.ca_certificate_refs;
                    authorities = Authorities::resolve(input, id, references, "InvalidKind");
                    translate(validation, &authorities)
                }
                Err(error) => Err(Problem::new("Invalid", error.to_string())),
            };
            policies.all.push(Policy {
                id,
                object,
                authorities,
                tls,
            });
        }
        policies
    }

    fn oldest(&self, service: &Id, section: Option<&str>) -> Option<&Policy<'a>> {
        let mut targets = self.targets.get(service)?.iter();
        let oldest = targets.find(|target| target.section == section)?;
        self.all.get(oldest.policy)
    }

    /// Returns the policy that names the port, or else the one for its whole Service.
    pub(super) fn of(&self, port: &Port<'_>) -> Option<&Policy<'a>> {
        self.oldest(&port.service, port.name())
            .or_else(|| self.oldest(&port.service, None))
    }

    /// Records for the statuses that a Gateway calls a port.
    pub(super) fn add_caller(&mut self, gateway: &Id, port: &Port<'_>, has_sidecars: bool) {
        let service = &port.service;
        for target in self.targets.get(service).into_iter().flatten() {
            let mut ports = port.service_spec.ports.iter().flatten();
            let rejected = match target.section {
                Some(name) if !ports.any(|port| port.name.as_deref() == Some(name)) => {
                    let message = format!("the {service} has no port with the name {name:?}");
                    Some(Problem::new("TargetNotFound", message))
                }
                Some(name) if port.name() != Some(name) => continue,
                section => self
                    .oldest(service, section)
                    .filter(|oldest| oldest.id != self.all[target.policy].id)
                    .map(|oldest| {
                        Problem::new("Conflicted", format!("the {} is older", oldest.id))
                    }),
            };
            let of_policy = self.ancestors.entry(target.policy).or_default();
            let ancestor = of_policy.entry(gateway.clone()).or_default();
            ancestor.rejected = ancestor.rejected.take().or(rejected);
            ancestor.has_sidecars |= has_sidecars;
        }
    }

    pub(super) fn report(&self, input: Input<'_>, plan: &mut Plan) {
        for (at, policy) in self.all.iter().enumerate() {
            let ancestors = self.ancestors.get(&at).into_iter().flatten();
            let entries = ancestors.map(|(gateway, ancestor)| {
                let reference = json!({
                    "group": GROUP,
                    "kind": "Gateway",
                    "namespace": gateway.namespace,
                    "name": gateway.name,
                });
                (reference, ancestor)
            });
            let shared = SharedStatus::OF_POLICY;
            let status =
                shared.merged(policy.object, input.now, entries, |ancestor, conditions| {
                    match ancestor.rejected.as_ref().or(policy.tls.as_ref().err()) {
                        None if ancestor.has_sidecars => {
                            conditions.add("Accepted", true, "Accepted", HAS_SIDECARS)
                        }
                        rejected => conditions.unless("Accepted", rejected),
                    }
                    conditions.unless("ResolvedRefs", policy.authorities.unresolved.as_ref());
                    conditions.ignored(policy.object, &[]);
                });
            plan.set_status(policy.id, policy.object, &status);
        }
    }
}
