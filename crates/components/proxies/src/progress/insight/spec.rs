//! Builds the spec of an insight from the stored one and the streams of this node.

use super::{plain_text, tunnels};
use crate::{
    Proxies, Proxy, ProxyId, State,
    certificates::MtlsInsight,
    connect::{abandoned, name_conflict},
    progress::source,
};
use ikada_api_types::loaded::FirstUseInsight;
use ikada_ca::rotation::{EGRESS_RECEIPTS, KEY_RECEIPT};
use ikada_envoy::FirstUse;
use ikada_model::{JsonExt, ProxyKind};
use ikada_world::World;
use serde_json::{Value, json};
use std::sync::{Arc, atomic::Ordering};

/// The longest reason that a proxy can report for having no first use.
const MAX_REASON_CHARS: usize = 400;

impl Proxies {
    /// Builds the insight of a proxy from the stored subscriptions and those of `streams`, oldest
    /// first. The newest subscription supplies the other fields, and an open one closes the earlier
    /// ones. Both rules hold across nodes, so that nodes do not undo each other's writes.
    pub(super) fn insight_spec(
        &self,
        world: &World,
        id: &ProxyId,
        streams: &[Arc<Proxy>],
    ) -> Value {
        let stored = world
            .get(&id.insight())
            .map(|r| r.spec.parsed())
            .unwrap_or_else(|| json!({}));
        let mut spec = json!({
            "subscriptions": stored.get("subscriptions").cloned().unwrap_or_else(|| json!([])),
        });
        let limit = self.options.insights.subscription_limit;
        for proxy in streams {
            proxy.state.lock().subscription.write_into(&mut spec, limit);
        }

        let Some(last) = streams.last() else {
            return spec;
        };
        let acked_revision = last.sync.lock().acked_revision();
        let state = last.state.lock();
        let newest = spec["subscriptions"].items().last();
        if newest.is_none_or(|it| it["id"] != state.subscription.id) {
            // Another node serves the proxy now, so its fields stay.
            let mut rest = stored;
            rest["subscriptions"] = spec["subscriptions"].take();
            return rest;
        }

        // A stock proxy whose node has stopped may be connected to Kuma, during a migration.
        let has_left = !state.subscription.is_open() && !self.stopping.load(Ordering::Relaxed);
        if last.registered && (has_left || state.subscription.is_of_ikada_dp()) {
            spec[abandoned::SELF_REGISTERED] = true.into();
        }
        if state.subscription.is_stopping {
            spec[abandoned::STOPPED] = true.into();
        }

        let mut metadata = state.node_metadata.to_json();
        match &last.certificates.insight() {
            Some(mtls) if id.kind == ProxyKind::Dataplane => spec["mTLS"] = mtls_json(mtls),
            Some(mtls) if !mtls.trust.accepts.is_empty() => {
                metadata[EGRESS_RECEIPTS] = mtls.trust.accepts.clone().into()
            }
            _ => {}
        }
        metadata[KEY_RECEIPT] = json!(last.key_receipt(&state.subscription));
        spec["metadata"] = metadata;

        if let Some(peer) = last.peer {
            let registered = || {
                world
                    .get(&id.key())?
                    .spec
                    .parsed()
                    .pointer("/networking/address")?
                    .as_str()?
                    .parse()
                    .ok()
            };
            let earlier =
                source::earlier(&stored).or_else(|| self.progress.departed.address(&id.insight()));
            source::record(&mut spec, earlier, peer, registered);
        }

        if let Some(conflict) = &state.name_conflict {
            spec[name_conflict::FIELD] = json!(conflict);
        }
        let conflict = state
            .name_conflict
            .as_ref()
            .map(|conflict| conflict.text(id));
        if let Some(error) = state
            .error
            .as_ref()
            .or(state.subscription.last_error())
            .or(conflict.as_ref())
        {
            // Kuma lacks this field. Readers of an insight ignore unknown fields.
            spec["lastError"] = error.clone().into();
            if let Some(revision) = acked_revision {
                spec["ackedRevision"] = revision.into();
            }
        }

        if !state.omissions.is_empty() {
            spec["leftOut"] = json!(state.omissions);
        }
        if !state.warnings.is_empty() {
            spec["warnings"] = state.warnings.clone().into();
        }
        if let Some(first_use) = first_use(id, &state) {
            spec["firstUse"] = json!(first_use);
        }
        plain_text::write_report(&mut spec, &stored, last, &state);
        tunnels::write_report(&mut spec, &stored, last, &state);
        spec
    }

    /// Whether the stored insight counts a rejected response on the stream that the proxy had
    /// before this one.
    pub(crate) fn rejected_before(&self, proxy: &Proxy) -> bool {
        let world = self.store.world();
        let Some(insight) = world
            .get(&proxy.id.insight())
            .filter(|r| r.spec.text().contains("responsesRejected"))
        else {
            return false;
        };
        let spec = insight.spec.parsed();
        let own = proxy.state.lock().subscription.id.clone();
        let previous = spec["subscriptions"]
            .items()
            .iter()
            .rfind(|s| s["id"] != own);
        previous.is_some_and(|s| !s["status"]["total"]["responsesRejected"].is_null())
    }
}

/// An obstacle that the sidecar reports takes precedence over what generation has found.
fn first_use(id: &ProxyId, state: &State) -> Option<FirstUseInsight> {
    let reported = &state.node_metadata.shared().metadata.dynamic;
    if let Some(reason) = reported[ikada_first_use::OBSTACLE_KEY].as_str()
        && id.kind == ProxyKind::Dataplane
    {
        return Some(FirstUseInsight {
            reason: Some(reason.chars().take(MAX_REASON_CHARS).collect()),
            ..FirstUseInsight::default()
        });
    }

    let FirstUse {
        listeners: known,
        obstacle,
    } = state.first_use.as_ref()?;
    // The names stay out of the log. The API reads them from Envoy.
    let loaded = state
        .loaded
        .as_ref()
        .map_or(0, |loaded| loaded.listeners.min(*known));
    // Without first use, the obstacle says it all.
    let no_catalogue = match obstacle {
        Some(_) => None,
        None => state.no_catalogue.as_ref().map(ToString::to_string),
    };

    Some(FirstUseInsight {
        known: *known,
        loaded,
        reason: obstacle.clone(),
        no_catalogue,
    })
}

fn mtls_json(mtls: &MtlsInsight) -> Value {
    let mut all =
        json!({"issuedBackend": mtls.trust.issuer, "supportedBackends": mtls.trust.accepts});
    if let (Some(end), Some(at)) = (mtls.expiration, mtls.last_regeneration) {
        all["certificateExpirationTime"] = end.to_string().into();
        all["lastCertificateRegeneration"] = at.to_string().into();
        all["certificateRegenerations"] = mtls.regenerations.into();
    }
    if let Some(id) = &mtls.trust.spiffe_id {
        // Kuma lacks this field. The proxy's clients accept this name for as long as it is here.
        all["spiffeId"] = id.clone().into();
    }
    if !mtls.trust.notices.is_empty() {
        // Kuma lacks this field. A MeshIdentity changes only after all proxies report the change
        // here.
        all["notices"] = mtls.trust.notices.clone().into();
    }
    all
}
