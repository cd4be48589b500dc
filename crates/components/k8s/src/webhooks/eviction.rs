//! Delays the eviction of a member that the quorum needs.
//!
//! The PodDisruptionBudget counts ready Pods. A member stays ready without a quorum, so that its
//! webhooks answer, and a voter may have no Pod at all. Only the cluster can count its votes.

use crate::Runtime;
use ikada_api_types::cluster_status::MemberInfo;
use ikada_k8s_resources::webhooks::{Request, Response};
use tokio::time::Instant;

/// `kubectl drain` and the autoscalers try again after this status.
const TOO_MANY_REQUESTS: u16 = 429;

/// What the members have last answered.
#[derive(Default)]
pub(crate) struct Census {
    asked_at: Option<Instant>,
    members: Vec<MemberInfo>,
}

/// Returns why the member in this Pod must stay. A single voter may go, because its node could
/// never be drained otherwise.
fn objection(members: &[MemberInfo], pod: &str) -> Option<String> {
    let voters = members.iter().filter(|member| member.voter);
    let all = voters.clone().count();
    // The member that reviews may itself be cut off, so one that it cannot reach may be needed.
    let (evicted, others): (Vec<_>, Vec<_>) = voters.partition(|member| member.name == pod);
    let others = others.iter().filter(|member| member.counted).count();
    (all > 1 && !evicted.is_empty() && others <= all / 2).then(|| {
        format!(
            "without {pod}, only {others} of the control plane's {all} voters would answer and \
             be fit, which is not a quorum; `ikadactl cluster status` names the missing ones"
        )
    })
}

impl Runtime {
    pub(super) async fn validate_eviction(&self, request: &Request<'_>) -> Response {
        // Anybody can call a webhook, so the reviews that wait together ask the members once.
        let arrived = Instant::now();
        let mut census = self.census.lock().await;
        if census.asked_at.is_none_or(|asked_at| asked_at <= arrived) {
            let asked_at = Some(Instant::now());
            let members = self.cluster.status().await.unwrap_or_default().members;
            *census = Census { asked_at, members };
        }
        match objection(&census.members, &request.new.metadata.name) {
            Some(reason) => Response::deny(TOO_MANY_REQUESTS, reason),
            None => Response::allow(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `V` is a voter that answers, `v` one that does not, `U` an unfit one, and `L` a learner.
    fn may_evict(members: &str, ordinal: usize) -> bool {
        let member = |(index, state)| MemberInfo {
            name: format!("cp-{index}"),
            voter: state != 'L',
            reachable: state != 'v',
            counted: state == 'V',
            ..MemberInfo::default()
        };
        let members: Vec<_> = members.chars().enumerate().map(member).collect();
        objection(&members, &format!("cp-{ordinal}")).is_none()
    }

    #[test]
    fn only_a_voter_that_the_quorum_needs_must_stay() {
        for (members, ordinal, expected) in [
            ("VVV", 0, true),
            ("VVv", 0, false),
            ("VVv", 2, true),
            ("VVU", 0, false),
            ("VVU", 2, true),
            ("VVvL", 0, false),
            ("VVvL", 3, true),
            ("VVVvv", 1, false),
            ("VVVVv", 1, true),
            ("Vvv", 0, false),
            ("vvV", 0, false),
            ("V", 0, true),
        ] {
            assert_eq!(may_evict(members, ordinal), expected, "{members} {ordinal}");
        }
    }
}
