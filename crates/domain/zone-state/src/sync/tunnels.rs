//! What leaves an ingress and its zone about tunnels: the limits of a report, and the key that
//! other zones trust until a token is revoked.

use crate::{global_nodes::TOKEN_IDS, zone_online};
use ikada_model::{
    JsonExt, Kind, Resource, ident,
    kinds::zone_ingress::ZoneIngress,
    tunnel::{
        MAX_CLOSED_INGRESSES, MAX_CLOSED_ZONES, MAX_DETAIL_BYTES, MAX_OPEN_INGRESSES, TunnelReport,
        is_key,
    },
};
use ikada_pki::token::{KeyScope, Revocations};
use ikada_world::{Change, World, secrets};
use serde_json::{Value, json};
use std::sync::Arc;

/// No plan has more keys.
pub const MAX_LINKS: usize = MAX_CLOSED_ZONES * MAX_CLOSED_INGRESSES + MAX_OPEN_INGRESSES;

/// Why no ingress can have made a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    #[error("the report's key must be 64 hexadecimal digits")]
    Key,
    #[error("the report has more than {MAX_CLOSED_ZONES} ports")]
    TooManyPorts,
    #[error("the report has more than {MAX_LINKS} links")]
    TooManyLinks,
}

/// Returns the report in the order that its readers expect, with short and printable texts. It
/// leaves out a link or a port that names no zone. A node applies this to what an ingress sends,
/// and a global to what a zone sends.
///
/// A report without a key can have only a problem.
///
/// # Errors
/// No ingress can have made it.
pub fn normalize(mut report: TunnelReport) -> Result<TunnelReport, ReportError> {
    let TunnelReport {
        key,
        ports,
        links,
        problem,
    } = &mut report;
    let has_only_problem = key.is_empty() && ports.is_empty() && links.is_empty();
    if !is_key(key) && !has_only_problem {
        return Err(ReportError::Key);
    }
    if ports.len() > MAX_CLOSED_ZONES {
        return Err(ReportError::TooManyPorts);
    }
    if links.len() > MAX_LINKS {
        return Err(ReportError::TooManyLinks);
    }

    ports.retain(|zone, port| may_be_zone(zone) && *port != 0);
    links.retain(|link| may_be_zone(&link.zone) && is_key(&link.key));
    links.sort_by(|a, b| (&a.zone, &a.key).cmp(&(&b.zone, &b.key)));
    links.dedup_by(|a, b| a.zone == b.zone && a.key == b.key);

    for text in links.iter_mut().map(|it| &mut it.detail).chain(problem) {
        text.truncate(text.floor_char_boundary(MAX_DETAIL_BYTES));
        *text = text.replace(char::is_control, " ");
    }
    Ok(report)
}

fn may_be_zone(name: &str) -> bool {
    (1..=ident::MAX_LEN).contains(&name.len()) && !name.contains(char::is_control)
}

/// Whether a change is one of the list of revoked zone tokens.
pub fn changes_revocations(change: &Change) -> bool {
    change.key().is_some_and(|key| {
        key.kind == Kind::GlobalSecret && *key.name == *KeyScope::Zone.revocations_name()
    })
}

/// Whether the token of a zone or of a zone proxy is revoked. A deleted signing key revokes
/// nothing, because a rotation would then cut every tunnel.
pub fn is_token_revoked(world: &World, id: &str) -> bool {
    let Some(list) = world.find(Kind::GlobalSecret, "", &KeyScope::Zone.revocations_name()) else {
        return false;
    };
    let revoked = world.derived(&list.key, || {
        let mut revoked = Revocations::default();
        revoked.add(secrets::data(list).unwrap_or_default());
        Arc::new(revoked)
    });
    revoked.contains(id)
}

/// On a global: whether a zone is offline, and the token with which it has last connected is
/// revoked. A renewed token keeps its id.
pub fn is_zone_revoked(global: &World, zone: &str) -> bool {
    let Some(insight) = global.find(Kind::ZoneInsight, "", zone) else {
        return false;
    };
    let insight = insight.spec.value();
    let last_stream = insight["subscriptions"].items().last();
    let last_token = insight["sync"][TOKEN_IDS].texts().last();

    last_stream.is_some_and(|stream| stream["authTokenProvided"].is_true())
        && last_token.is_some_and(|id| is_token_revoked(global, id))
        && !zone_online(global, zone)
}

/// On a global: whether other zones are not told the key of a ZoneIngress, because its token or
/// that of its zone is revoked. The zone itself may be cut off, or in other hands.
pub fn is_revoked(global: &World, ingress: &Resource) -> bool {
    let spec = ingress.view::<ZoneIngress>();
    let Some(end) = spec.and_then(|spec| spec.tunnel.as_ref()) else {
        return false;
    };
    is_token_revoked(global, &end.token_id) || is_zone_revoked(global, ingress.zone())
}

/// Leaves only the key in the `tunnel` of a ZoneIngress that goes to other zones. With its ports,
/// each new closed zone would have every ingress sent to every zone again.
pub(super) fn keep_only_key(global: &World, ingress: &Resource, spec: &mut Value) {
    if let Some(fields) = spec.as_object_mut()
        && let Some(end) = fields.remove("tunnel")
        && !is_revoked(global, ingress)
    {
        fields.insert("tunnel".to_owned(), json!({"key": end["key"]}));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{
        Timestamp,
        tunnel::{LinkState, TunnelLink},
    };

    fn link(zone: &str, detail: &str) -> TunnelLink {
        TunnelLink {
            zone: zone.to_owned(),
            key: "b".repeat(64),
            state: LinkState::Refused,
            since: Timestamp(1),
            detail: detail.to_owned(),
        }
    }

    fn report(links: Vec<TunnelLink>) -> TunnelReport {
        TunnelReport {
            key: "a".repeat(64),
            links,
            ..TunnelReport::default()
        }
    }

    #[test]
    fn a_report_is_sorted_and_keeps_only_short_and_printable_texts() {
        let mut sent = report(vec![
            link("west", &"€".repeat(MAX_DETAIL_BYTES)),
            link("east", "a\x1b[2J"),
            link("east", "repeated"),
            link("", ""),
        ]);
        sent.ports = [("east", 23000), ("west", 0), ("\n", 23001)]
            .map(|(zone, port)| (zone.to_owned(), port))
            .into();

        let kept = normalize(sent).unwrap();

        let shortened = "€".repeat(MAX_DETAIL_BYTES / 3);
        assert_eq!(
            kept.links,
            [link("east", "a [2J"), link("west", &shortened)]
        );
        assert_eq!(Vec::from_iter(kept.ports.keys()), ["east"]);
        assert_eq!(normalize(kept.clone()), Ok(kept));
    }

    #[test]
    fn a_report_beyond_any_plan_is_rejected() {
        let many_links = report(vec![link("east", ""); MAX_LINKS + 1]);
        assert_eq!(normalize(many_links), Err(ReportError::TooManyLinks));

        let mut many_ports = report(Vec::new());
        many_ports.ports = (0..=MAX_CLOSED_ZONES).map(|n| (n.to_string(), 1)).collect();
        assert_eq!(normalize(many_ports), Err(ReportError::TooManyPorts));

        let mut without_key = report(vec![link("east", "")]);
        without_key.key.clear();
        assert_eq!(normalize(without_key), Err(ReportError::Key));
    }
}
