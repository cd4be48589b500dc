//! Follows a call from an ingress of its own zone through a tunnel to a closed ingress.
//!
//! No Envoy reads the call in between, so only the state of the tunnels can stop it there.

use super::{
    CallExplainer,
    chain::ProxiedCall,
    journey::{PathProxy, ask_the_global},
    ports::SitePorts,
};
use crate::permission::plain;
use ikada_api_types::explain::{CallEnd, PermissionDecision, Verdict};
use ikada_health::{
    Visibility,
    tunnels::{TunnelFault, TunnelHealth, TunnelState},
};
use ikada_model::{Resource, kinds::zone_ingress::ZoneIngress};
use std::borrow::Cow;

/// The text has no full stop.
pub(super) fn no_tunnel(closed_zone: &str, fault: &TunnelFault<'_>) -> String {
    format!(
        "The destination is in the closed zone {closed_zone}, and {}",
        fault.message()
    )
}

impl CallExplainer<'_> {
    pub(super) fn visibility(&self) -> Cow<'_, Visibility> {
        let explainer = self.explainer;
        match &explainer.visibility {
            Some(known) => Cow::Borrowed(known),
            None => Cow::Owned(Visibility {
                zone: (!explainer.is_global).then(|| explainer.settings.zone.clone()),
                is_current: true,
                has_insights: true,
                instances: None,
            }),
        }
    }
}

impl PathProxy<'_> {
    /// All ways in which a call can end that arrives at the port of `entrance` for a closed zone.
    pub(super) fn enter_tunnel(
        &self,
        tunnels: Option<&TunnelHealth<'_>>,
        entrance: &Resource,
        closed_zone: &str,
        proxied: &ProxiedCall,
    ) -> Vec<PermissionDecision> {
        let key = entrance.view().and_then(ZoneIngress::tunnel_key);
        let here = self.site.zone.name();
        let state =
            tunnels.and_then(|it| it.through(here, closed_zone, |own| own.tunnel_key() == key));
        let (Some(tunnels), Some(state)) = (tunnels, state) else {
            return vec![self.unknown(ask_the_global(closed_zone))];
        };

        if let TunnelState::Broken(fault) = state {
            let reason = format!("{}. {}", no_tunnel(closed_zone, &fault), fault.fix());
            return vec![PermissionDecision {
                end: CallEnd {
                    status: proxied.is_http.then_some(503),
                    ..CallEnd::default()
                },
                ..plain(entrance, Verdict::Unreachable, reason)
            }];
        }

        let exit = tunnels.exit(closed_zone).map(Resource::display_name);
        let mut ends = self.leave_tunnel(closed_zone, exit, proxied);
        for end in &mut ends {
            qualify(end, closed_zone, state);
        }
        ends
    }

    /// `exit` is the name of the closed ingress to prefer. All have the same configuration.
    pub(super) fn leave_tunnel(
        &self,
        closed_zone: &str,
        exit: Option<&str>,
        proxied: &ProxiedCall,
    ) -> Vec<PermissionDecision> {
        if self.inquiry.explainer.is_global {
            let site = self.inquiry.site(closed_zone, &self.site.mesh);
            if let Some(port) = SitePorts::of(&site).closed_ingress(exit) {
                return self.enter(&site, &port, proxied);
            }
        }
        vec![PermissionDecision {
            proxies: Vec::new(),
            ..self.unknown(ask_the_global(closed_zone))
        }]
    }
}

/// Adds the state of the tunnels to an end behind them.
fn qualify(end: &mut PermissionDecision, closed_zone: &str, state: TunnelState<'_>) {
    let reason = &end.reason;
    match state {
        TunnelState::Unknown(doubt) => {
            let condition = match end.verdict {
                Verdict::Unknown => "",
                _ => "If it is: ",
            };
            end.reason = format!(
                "It is unknown whether a tunnel to the closed zone {closed_zone} is up, because \
                 {}. {condition}{reason}",
                doubt.message()
            );
            end.verdict = Verdict::Unknown;
        }
        TunnelState::PartlyUp(fault) => {
            end.reason = format!(
                "{reason} NOTE: A tunnel to the closed zone {closed_zone} is up, but {}.",
                fault.message()
            );
        }
        TunnelState::Up => {
            end.reason =
                format!("{reason} NOTE: The tunnel to the closed zone {closed_zone} is up.");
        }
        TunnelState::Broken(_) => {}
    }
}
