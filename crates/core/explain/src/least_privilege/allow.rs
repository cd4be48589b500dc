//! The permission that allows one client to call one service.

use super::{
    Edits, Subject,
    calls::{Server, all_inbounds, distinct},
    edited, spiffe_id, with_spec,
};
use crate::{Explainer, permission::Form};
use ikada_api_types::{explain::Verdict, service_map::NodeKind};
use ikada_model::{Dataplane, Kind, Resource, labels::WORKLOAD};
use ikada_policy::{PolicySpec, spec::is_shadow};
use ikada_traffic::{
    Directory, Proxy,
    permissions::{Selector, Selectors, allow_by_from, allow_by_rules},
};
use std::collections::{BTreeMap, BTreeSet};

/// Why no permission is proposed. The texts are sentences for users.
#[derive(Debug, thiserror::Error)]
pub enum AllowError {
    /// A name is wrong.
    #[error("There is no proxy or service {0:?}.")]
    NotFound(String),
    /// No inbound decides.
    #[error(
        "The service has no proxy with a port here. Allow the call on the global or in the \
         service's zone, or for an external service on the egress."
    )]
    NoServers,
    /// The client has no certificate.
    #[error("The client does not use mTLS, so no permission can name it.")]
    NoIdentity,
    /// There is nothing to do.
    #[error("The call is allowed already.")]
    Allowed,
    /// Any MeshTrafficPermission would displace the legacy one.
    #[error(
        "A TrafficPermission decides for the service, and a MeshTrafficPermission would lock out \
         its other clients. Add the client to it, or run `ikadactl convert`."
    )]
    Legacy,
    /// No single form suits all instances.
    #[error(
        "Some proxies of the service follow `rules` and others `from`, so one permission would \
         lock out other clients."
    )]
    MixedForms,
    /// A new permission does not help.
    #[error(
        "Another permission denies the client, or a proxy cannot be configured, so a new \
         permission would not help. `ikadactl why` names the cause."
    )]
    StillDenied,
}

/// The nodes with this id or name, and those to which they pass their calls.
fn nodes_named(directory: &Directory, name: &str) -> BTreeSet<usize> {
    let has_name = |index: &usize| {
        let node = &directory.nodes[*index];
        node.kind != NodeKind::Passthrough
            && (node.id == name
                || node.name == name
                || node.resource.as_ref().is_some_and(|r| r.name == name))
    };
    let mut found: BTreeSet<usize> = (0..directory.nodes.len()).filter(has_name).collect();
    // A multi-zone service leads to MeshServices, and those lead to the services that they select.
    for _ in 0..2 {
        let members: BTreeSet<&String> = found
            .iter()
            .flat_map(|node| &directory.nodes[*node].members)
            .collect();
        found.extend(
            (0..directory.nodes.len()).filter(|node| members.contains(&directory.nodes[*node].id)),
        );
    }
    found
}

/// The proxy with this name, or one of each variant of the service with this name.
fn clients_named(directory: &Directory, name: &str) -> Vec<usize> {
    if let Some(proxy) = directory
        .proxies
        .iter()
        .position(|proxy| proxy.resource.name() == name)
    {
        return vec![proxy];
    }
    let nodes = nodes_named(directory, name);
    let mut seen = BTreeSet::new();
    let proxies = directory.proxies.iter().enumerate().filter(|(_, proxy)| {
        nodes.contains(&proxy.node) && seen.insert((proxy.node, proxy.variant))
    });
    proxies.map(|(index, _)| index).collect()
}

/// Inbounds with the same selector belong to proxies that share one of these names.
fn selected_names(proxy: &Resource) -> impl Iterator<Item = &str> {
    let dataplane = proxy.view::<Dataplane>();
    let inbounds = dataplane.into_iter().flat_map(|it| &it.networking.inbound);
    let workload = proxy.label(WORKLOAD).unwrap_or(proxy.display_name());
    inbounds.filter_map(|it| it.service()).chain([workload])
}

impl Explainer {
    /// The write that allows a call. It has the form that the service's permissions have, because
    /// `rules` would displace `from`.
    ///
    /// # Errors
    /// A name is unknown, or no new permission is needed or would help.
    pub fn allow_call(
        &self,
        subject: &Subject<'_>,
        client: &str,
        service: &str,
    ) -> Result<Edits, AllowError> {
        let directory = subject.directory;
        let mut now = self.permissions(subject.world);
        let clients = clients_named(directory, client);
        let nodes = nodes_named(directory, service);
        let client_name = clients
            .first()
            .map(|first| &directory.nodes[directory.proxies[*first].node].name);
        let client_name = client_name.ok_or_else(|| AllowError::NotFound(client.to_owned()))?;
        if nodes.is_empty() {
            return Err(AllowError::NotFound(service.to_owned()));
        }
        let resource = |proxy: usize| &*directory.proxies[proxy].resource;
        // A selector also selects the service's instances in other zones, whose form matters too.
        let called = directory.proxies.iter();
        let called = called.filter(|it| it.inbound_nodes.iter().any(|node| nodes.contains(node)));
        let names = BTreeSet::from_iter(called.flat_map(|it| selected_names(&it.resource)));
        let is_related = |it: &Proxy| selected_names(&it.resource).any(|name| names.contains(name));
        let selectors = Selectors::among(directory, is_related);
        let related = all_inbounds(directory).filter(|(it, _)| is_related(&directory.proxies[*it]));

        let mut groups = BTreeMap::<String, (&Selector, Vec<Server>)>::new();
        for server in distinct(directory, &selectors, related) {
            let selector = selectors.of(server);
            groups
                .entry(selector.target.to_string())
                .or_insert((selector, Vec::new()))
                .1
                .push(server);
        }
        let is_called = |(proxy, position): &Server| {
            nodes.contains(&directory.proxies[*proxy].inbound_nodes[*position])
        };
        groups.retain(|_, (_, servers)| servers.iter().any(is_called));
        if groups.is_empty() {
            return Err(AllowError::NoServers);
        }
        let has_rules = |permission: &Resource| {
            let spec = permission.view::<PolicySpec>();
            spec.is_some_and(|spec| !spec.rules.is_empty())
        };
        let in_force = || {
            subject
                .world
                .list_in(Kind::MeshTrafficPermission, subject.mesh)
                .filter(|permission| !is_shadow(permission))
        };
        let usual_form =
            if in_force().next().is_some() && !in_force().any(|permission| has_rules(permission)) {
                Form::From
            } else {
                Form::Rules
            };

        let mut edits = Edits::new();
        let mut denied = Vec::new();
        for (selector, servers) in groups.values() {
            let mut ids = BTreeSet::new();
            for (client, server) in clients.iter().flat_map(|client| {
                servers
                    .iter()
                    .filter(|s| is_called(s))
                    .map(move |server| (*client, *server))
            }) {
                if now.of_inbound(resource(client), resource(server.0), server.1)
                    != Verdict::Allowed
                {
                    ids.insert(
                        spiffe_id(resource(client), &now.identities(resource(client)))
                            .ok_or(AllowError::NoIdentity)?,
                    );
                    denied.push((client, server));
                }
            }
            if ids.is_empty() {
                continue;
            }
            let forms: BTreeSet<Form> = servers
                .iter()
                .filter_map(|(proxy, at)| now.governing(resource(*proxy), *at))
                .map(|(form, _)| form)
                .collect();
            let form = match forms.last().copied() {
                Some(Form::Legacy) => return Err(AllowError::Legacy),
                _ if forms.len() > 1 => return Err(AllowError::MixedForms),
                form => form.unwrap_or(usual_form),
            };
            let is_reusable = |stored: &Resource| {
                !is_shadow(stored) && has_rules(stored) == (form == Form::Rules)
            };
            let name = format!("allow-{client_name}-to-{}", selector.name);
            let Some(permission) = subject.permission_for(&name, selector, &edits, is_reusable)
            else {
                continue;
            };
            let mut spec = permission.spec.parsed();
            if form == Form::Rules {
                allow_by_rules(&mut spec, &ids);
            } else {
                allow_by_from(&mut spec, subject.mesh, &ids);
            }
            edits.insert(permission.key.clone(), Some(with_spec(&permission, &spec)));
        }
        if edits.is_empty() {
            return Err(AllowError::Allowed);
        }
        let world = edited(subject.world, &edits);
        let mut after = self.permissions(&world);
        let is_better = |(client, (server, position)): (usize, Server)| {
            let before = now.of_inbound(resource(client), resource(server), position);
            let after = after.of_inbound(resource(client), resource(server), position);
            // A denial of some paths stays in force.
            after == Verdict::Allowed || (before, after) == (Verdict::Denied, Verdict::Depends)
        };
        if denied.into_iter().all(is_better) {
            Ok(edits)
        } else {
            Err(AllowError::StillDenied)
        }
    }
}
