//! `zone join` has the zone test its connection to the global before anything changes.

use crate::base::client::Client;
use anyhow::{Result, bail};
use ikada_api_types::zone::{GlobalAccess, ProbeRequest, ProbeResult, ProbeResults};

/// A test that has passed.
#[derive(Debug)]
pub struct ProbeOutcome {
    /// These notes are shown to the user.
    pub notes: Vec<String>,
    /// The global can check the token only in a call that registers the zone, and that call was not
    /// made.
    pub is_token_unchecked: bool,
}

/// Errors unless the zone reaches the global with this `kuma-cluster-id`, and no other.
pub async fn run(
    zone: &Client,
    access: &GlobalAccess,
    global_id: &str,
    may_register: bool,
) -> Result<ProbeOutcome> {
    let answer = zone
        .post(
            "/zone/probe",
            &ProbeRequest {
                global: access.clone(),
                may_register,
            },
        )
        .await?;
    judge(&answer.ok()?.decode::<ProbeResults>()?.items, global_id)
}

fn judge(results: &[ProbeResult], global_id: &str) -> Result<ProbeOutcome> {
    let mut reached = results
        .iter()
        .filter_map(|result| Some((&result.address, result.global_cluster_id.as_deref()?)));
    if let Some((address, other)) = reached.find(|(_, id)| *id != global_id) {
        bail!(
            "{address} leads to another global than --global does (kuma-cluster-id {other:?}, not \
             {global_id:?}): check --sync-address and multizone.zone.globalAddress"
        );
    }
    let failures: Vec<String> = results
        .iter()
        .filter_map(|result| Some(format!("{}: {}", result.address, result.error.as_ref()?)))
        .collect();
    if failures.len() == results.len() {
        bail!(
            "the zone cannot connect to the global: {}",
            failures.join("; ")
        );
    }
    let mut notes: Vec<String> = failures
        .iter()
        .map(|failure| format!("one address of the global does not work now: {failure}"))
        .collect();
    let is_token_unchecked = !results.iter().any(|result| result.token_checked);
    if is_token_unchecked {
        notes.push(
            "the zone reaches the global, which is a Kuma: its token is tested when the join begins"
                .to_owned(),
        );
    }
    Ok(ProbeOutcome {
        notes,
        is_token_unchecked,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;
    use serde_json::json;

    #[test]
    fn one_working_address_is_enough_and_one_wrong_global_is_too_many() {
        let reaches = |id: &str| {
            example::<ProbeResult>(
                json!({"address": id, "tokenChecked": true, "globalClusterId": id}),
            )
        };
        let down: ProbeResult = example(json!({"address": "down", "error": "refused"}));
        let tested = judge(&[down.clone(), reaches("ours")], "ours").unwrap();
        assert!(
            tested.notes.len() == 1
                && tested.notes[0].ends_with("down: refused")
                && !tested.is_token_unchecked,
            "{tested:?}"
        );
        assert!(
            judge(&[down], "ours")
                .unwrap_err()
                .to_string()
                .contains("cannot connect")
        );
        assert!(
            judge(&[reaches("ours"), reaches("other")], "ours")
                .unwrap_err()
                .to_string()
                .starts_with("other leads to another global")
        );
        assert!(
            judge(
                &[example(json!({"address": "kuma", "tokenChecked": false}))],
                "ours"
            )
            .unwrap()
            .is_token_unchecked
        );
    }
}
