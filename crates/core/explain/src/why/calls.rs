//! Finds the client's listeners for a service, and follows a call from each of them.

use super::{
    Question, WhyError,
    chain::{ListenerMatch, ProxiedCall},
    conclusion::{conclusion, note_about, unreachable},
    doubts,
    journey::PathProxy,
    outbound::{self, OutboundTarget, services_leading_to},
};
use crate::{
    Request,
    reader::{ListenerView, ProxyConfig},
};
use ikada_api_types::explain::{CallPath, Verdict};
use ikada_traffic::ServiceKind;

/// The most calls of one answer.
pub(super) const MAX_CALLS: usize = 64;

/// A question whose client has been found and generated.
pub(super) struct ClientQuestion<'a> {
    pub(super) question: &'a Question,
    /// The request of the question, as a client sends it.
    pub(super) request: &'a Request,
    pub(super) identities: &'a [String],
    /// The client.
    pub(super) hop: PathProxy<'a>,
}

impl ClientQuestion<'_> {
    pub(super) fn calls(&self) -> Result<Vec<CallPath>, WhyError> {
        let proxied = ProxiedCall {
            request: self.request.clone(),
            ..ProxiedCall::default()
        };
        if let Some(address) = self.question.address() {
            return Ok(vec![self.call_address(address, &proxied)]);
        }

        let outbounds = self
            .outbounds(self.hop.config)
            .into_iter()
            .take(MAX_CALLS + 1);
        let mut calls: Vec<CallPath> = outbounds
            .map(|(destination, listener)| self.follow(destination, listener, &proxied))
            .collect();
        if calls.is_empty() {
            calls = self.indirect_calls()?;
        }

        if calls.len() > MAX_CALLS || self.hop.inquiry.is_late() {
            calls.truncate(MAX_CALLS);
            let reason = "The answer reached its limit of time or size. Ask about one port, \
                          listener or host.";
            calls.push(CallPath {
                verdict: Verdict::Unknown,
                ..unreachable(self.question.service.clone(), reason)
            });
        }
        Ok(calls)
    }

    /// The calls of a client that has no outbound for the service.
    fn indirect_calls(&self) -> Result<Vec<CallPath>, WhyError> {
        let wider;
        let mut hop = self.hop;
        if hop.config.only_services.is_some() && !hop.config.has_unreadable() {
            let services = services_leading_to(hop.site, hop.proxy, &self.question.service);
            wider = hop.site.config(hop.proxy, services.as_ref())?;
            hop.config = &wider;
        }

        let question = ClientQuestion { hop, ..*self };
        let mut calls = question.behind_routes();
        if calls.is_empty() {
            calls.push(question.without_outbound()?);
        }
        Ok(calls)
    }

    /// The listeners of the outbounds to the service, each with a description of its destination.
    pub(super) fn outbounds<'c>(&self, config: &'c ProxyConfig) -> Vec<(String, &'c ListenerView)> {
        let question = self.question;
        let world = &self.hop.site.zone.world;
        let name = question.service.as_bytes();
        let reference = question.destination();

        let named = config.listeners(|it| memchr::memmem::find(&it.bytes, name).is_some());
        let found = named.filter_map(|listener| {
            let target = OutboundTarget::of(world, listener)?;
            let kri = target.kri.as_ref();
            let is_named = match kri {
                Some(kri) => reference.matches(kri, self.hop.site.zone.name()),
                None => reference.accepts_tag() && target.service == question.service,
            };
            let has_port = question.port.is_none_or(|port| {
                port == listener.port
                    || kri.and_then(|it| outbound::port_of(world, it)) == Some(port)
            });
            let is_on_port = question.listener.is_none_or(|port| port == listener.port);
            (is_named && has_port && is_on_port).then(|| (target.description(world), listener))
        });
        let mut found = Vec::from_iter(found);

        // The outbound of a tag leads to all zones, so it only stands in for a MeshService.
        if reference.kind == ServiceKind::Zonal
            && found.iter().any(|(it, _)| *it != question.service)
        {
            found.retain(|(it, _)| *it != question.service);
        }
        found
    }

    /// Follows a call that arrives at a listener of the client.
    pub(super) fn follow(
        &self,
        destination: String,
        listener: &ListenerView,
        proxied: &ProxiedCall,
    ) -> CallPath {
        let PathProxy { inquiry, site, .. } = self.hop;
        let (entered, upstreams) = ListenerMatch::of(&self.hop, listener, proxied);
        let mut route = entered.route.clone();
        let policies = match &mut route {
            Some(route) if self.hop.config.only_address.is_none() => {
                self.hop.name_policies(route, listener, &entered, proxied)
            }
            _ => Vec::new(),
        };

        let tls = entered.chain.and_then(|chain| chain.tls.as_ref());
        let needs_certificate = tls.is_some_and(|tls| {
            tls.requires_client_certificate
                && tls.ca_secret.starts_with(ikada_envoy::CLIENT_CA_PREFIX)
        });
        let has_unknown_client = entered
            .chain
            .is_some_and(|it| self.hop.skips_permissions(it));
        // A gateway that passes the client's TLS through sends it inside its own.
        let (backends, mut permissions) = self.hop.leave(
            &ProxiedCall {
                tls: None,
                ..proxied.clone()
            },
            entered,
            upstreams,
        );
        for decision in permissions
            .iter_mut()
            .filter(|decision| needs_certificate && decision.verdict != Verdict::Unknown)
        {
            let reason = format!(
                "The listener requires a client certificate, which is not known. With a valid \
                 one: {}",
                decision.reason
            );
            decision.verdict = Verdict::Unknown;
            decision.reason = reason;
        }

        let (verdict, mut reason) = conclusion(&permissions);
        if listener.expects_proxy_protocol {
            reason.push_str(
                " The listener closes a connection that does not begin with the PROXY protocol.",
            );
        }
        if has_unknown_client {
            reason.push_str(" This assumes that a permission allows the gateway's client.");
        }
        let never_connected = inquiry.never_connected.take();
        if matches!(verdict, Verdict::Allowed | Verdict::Depends) {
            reason.extend(note_about(&never_connected));
            reason.extend(doubts::note_about_names(site, &backends));
        }
        CallPath {
            destination,
            verdict,
            reason,
            listener: Some(site.zone.shown_address(&listener.address())),
            request: None,
            route,
            policies,
            backends,
            permissions,
        }
    }
}
