//! Turns the states of the links into reports, and keeps the time at which each began.

use crate::context::PROOF_LIFE;
use ikada_model::tunnel::{LinkState, MAX_DETAIL_BYTES, TunnelLink, TunnelReport};
use tokio::time::Instant;

/// A link's state, and the error or the HTTP proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LinkStatus {
    pub state: LinkState,
    pub detail: String,
}

impl LinkStatus {
    pub fn new(state: LinkState, detail: impl Into<String>) -> LinkStatus {
        LinkStatus {
            state,
            detail: shorten(detail.into()),
        }
    }

    pub fn into_link(self, zone: &str, key: &str) -> TunnelLink {
        TunnelLink {
            zone: zone.to_owned(),
            key: key.to_owned(),
            state: self.state,
            since: ikada_model::now(),
            detail: self.detail,
        }
    }
}

fn shorten(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(MAX_DETAIL_BYTES));
    text
}

/// Whether something has happened within [`PROOF_LIFE`].
pub(crate) fn is_recent(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < PROOF_LIFE)
}

#[derive(Default)]
pub(crate) struct ReportHistory {
    last: TunnelReport,
    /// When `last` was taken over. Its links stand in for those that have no outcome yet.
    inherited_at: Option<Instant>,
}

impl ReportHistory {
    pub fn inherit(last: TunnelReport) -> ReportHistory {
        ReportHistory {
            last,
            inherited_at: Some(Instant::now()),
        }
    }

    pub fn last(&self) -> &TunnelReport {
        &self.last
    }

    pub fn update(&mut self, mut report: TunnelReport) {
        report.problem = report.problem.map(shorten);
        report.links.sort_by(|a, b| name(a).cmp(&name(b)));
        for link in &mut report.links {
            self.continue_link(link);
        }
        self.last = report;
    }

    fn continue_link(&self, link: &mut TunnelLink) {
        let links = &self.last.links;
        let index = links.binary_search_by(|other| name(other).cmp(&name(link)));
        match index.map(|index| &links[index]) {
            Ok(before) if link.state == LinkState::Absent && is_recent(self.inherited_at) => {
                link.clone_from(before);
            }
            Ok(before) if before.state == link.state => link.since = before.since,
            Err(_) if link.state == LinkState::Absent => {}
            _ => tracing::info!(
                zone = link.zone,
                key = link.key,
                state = ?link.state,
                detail = link.detail,
                "the state of a link of tunnels has changed"
            ),
        }
    }
}

fn name(link: &TunnelLink) -> (&str, &str) {
    (&link.zone, &link.key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Timestamp;

    fn report(state: LinkState, since: u64) -> TunnelReport {
        let mut link = LinkStatus::new(state, "").into_link("site", "key");
        link.since = Timestamp::from_millis(since);
        TunnelReport {
            links: vec![link],
            ..TunnelReport::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_successor_repeats_its_predecessors_state_only_while_the_proof_is_recent() {
        let up = report(LinkState::Up, 1000);
        let absent = report(LinkState::Absent, 2000);
        let mut history = ReportHistory::inherit(up.clone());
        history.update(absent.clone());
        assert_eq!(history.last(), &up);

        tokio::time::advance(PROOF_LIFE).await;
        history.update(absent.clone());

        assert_eq!(history.last(), &absent);
    }

    #[test]
    fn a_link_keeps_its_time_while_its_state_lasts() {
        let mut history = ReportHistory::default();
        history.update(report(LinkState::Up, 1000));
        history.update(report(LinkState::Up, 2000));

        assert_eq!(history.last(), &report(LinkState::Up, 1000));
    }
}
