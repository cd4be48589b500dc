//! `zone join` has the zone test its connection to the global before anything changes.

use crate::client::Client;
use anyhow::{Result, bail};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

/// A test that has passed.
#[derive(Debug)]
pub struct Tested {
    /// What is good to know.
    pub notes: Vec<String>,
    /// The global can check the token only in a call that registers the zone, and that call was not made.
    pub is_token_unchecked: bool,
}

/// Errors unless the zone reaches the global with this `kuma-cluster-id`, and no other.
pub async fn run(zone: &Client, access: &Value, global_id: &Value, may_register: bool) -> Result<Tested> {
    let answer = zone.call(Method::POST, "/zone/probe", Some(&json!({"global": access, "mayRegister": may_register}))).await?;
    if answer.status == StatusCode::NOT_FOUND {
        let note = "the zone runs an earlier version, which cannot test its connection to the global before it joins".to_owned();
        return Ok(Tested { notes: vec![note], is_token_unchecked: false });
    }
    judge(answer.ok()?.json()?["items"].as_array().map(Vec::as_slice).unwrap_or_default(), global_id)
}

fn judge(results: &[Value], global_id: &Value) -> Result<Tested> {
    let address = |result: &Value| result["address"].as_str().unwrap_or_default().to_owned();
    if let Some(other) = results.iter().find(|result| result["globalClusterId"].is_string() && result["globalClusterId"] != *global_id) {
        bail!(
            "{} leads to another global than --global does (kuma-cluster-id {}, not {global_id}): check --sync-address and \
             multizone.zone.globalAddress",
            address(other),
            other["globalClusterId"]
        );
    }
    let failures: Vec<String> = results.iter().filter_map(|result| Some(format!("{}: {}", address(result), result["error"].as_str()?))).collect();
    if failures.len() == results.len() {
        bail!("the zone cannot connect to the global: {}", failures.join("; "));
    }
    let mut notes: Vec<String> = failures.iter().map(|failure| format!("one address of the global does not work now: {failure}")).collect();
    let is_token_unchecked = !results.iter().any(|result| result["tokenChecked"] == true);
    if is_token_unchecked {
        notes.push("the zone reaches the global, which is a Kuma or an earlier version: its token is tested when the join begins".to_owned());
    }
    Ok(Tested { notes, is_token_unchecked })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_working_address_is_enough_and_one_wrong_global_is_too_many() {
        let reaches = |id: &str| json!({"address": id, "tokenChecked": true, "globalClusterId": id});
        let down = json!({"address": "down", "error": "refused"});
        let tested = judge(&[down.clone(), reaches("ours")], &json!("ours")).unwrap();
        assert!(tested.notes.len() == 1 && tested.notes[0].ends_with("down: refused") && !tested.is_token_unchecked, "{tested:?}");
        assert!(judge(&[down], &json!("ours")).unwrap_err().to_string().contains("cannot connect"));
        assert!(judge(&[reaches("ours"), reaches("other")], &json!("ours")).unwrap_err().to_string().starts_with("other leads to another global"));
        assert!(judge(&[json!({"address": "kuma", "tokenChecked": false})], &json!("ours")).unwrap().is_token_unchecked);
    }
}
