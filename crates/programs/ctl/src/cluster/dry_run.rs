//! Says what a `cluster` command would do, from the members, tokens and files as they are now.
//!
//! The leader decides on a real change of members (`ikada_cluster::admin`). This module predicts
//! the rejections that follow from the list of members.

use super::{
    archive,
    args::{JoinToken, MemberChange, Node, Snapshot, What},
    get, node_id,
};
use crate::base::{
    args::{Output, Root},
    client::Client,
    typed::decode,
};
use anyhow::{Context, Result, ensure};
use ikada_api_types::{
    cluster_status::{MemberInfo, NodeRole, TokenInfo},
    common::Items,
};
use ikada_raft::{KEPT_DIRS, MAX_PROMOTION_LAG};
use ikada_traffic::span;
use std::{fs, path::Path};

/// Returns the effect of the command if it has `--dry-run`. `recover` and the measuring `tune` are
/// left out, because they print their own previews.
pub async fn describe(root: &Root, what: &What) -> Result<Option<(Output, String)>> {
    let described = match what {
        What::Remove(change) if change.consent.dry_run => {
            let (member, all) = find_member(root, &change.node).await?;
            (
                change.output,
                describe_removal(&member, &all, change.force)?,
            )
        }
        What::Promote(change) if change.consent.dry_run => {
            (change.output, describe_promotion(root, change).await?)
        }
        What::TransferLeader {
            to,
            consent,
            output,
        } if consent.dry_run => (*output, describe_transfer(root, to.as_deref()).await?),
        What::JoinToken { what } => return describe_token_change(root, what).await,
        What::Snapshot {
            what:
                Snapshot::Restore {
                    file,
                    data_dir,
                    node,
                    consent,
                    output,
                },
        } if consent.dry_run => (*output, describe_restore(file, data_dir, node)?),
        What::Tune {
            reset: true,
            consent,
            output,
            ..
        } if consent.dry_run => {
            let nodes = names(&read_members(root).await?);
            let effect = format!("Would reset the applied settings of {nodes} at their restart.");
            (*output, effect)
        }
        What::AdoptCa { consent, output } if consent.dry_run => {
            let nodes = names(&read_members(root).await?);
            let effect = format!("Would make {nodes} serve certificates from the shared CA.");
            (*output, effect)
        }
        _ => return Ok(None),
    };
    Ok(Some(described))
}

async fn read_members(root: &Root) -> Result<Vec<MemberInfo>> {
    let answer = get(&Client::new(root)?, "/cluster/members").await?;
    Ok(decode::<Items<MemberInfo>>(&answer)?.items)
}

/// Returns the member with this id or name, and all members.
async fn find_member(root: &Root, node: &str) -> Result<(MemberInfo, Vec<MemberInfo>)> {
    let id = node_id(&Client::new(root)?, node).await?;
    let all = read_members(root).await?;

    let member = all.iter().find(|member| member.id == id).cloned();
    let member = member.with_context(|| format!("node {id} is not a member"))?;
    Ok((member, all))
}

fn names<'a>(members: impl IntoIterator<Item = &'a MemberInfo>) -> String {
    let named = members
        .into_iter()
        .map(|member| format!("node {} ({})", member.id, member.name));
    Vec::from_iter(named).join(", ")
}

fn is_caught_up(member: &MemberInfo) -> bool {
    member.reachable && member.lag.is_some_and(|lag| lag <= MAX_PROMOTION_LAG)
}

fn ensure_odd(voters: usize, force: bool) -> Result<()> {
    ensure!(
        force || !voters.is_multiple_of(2),
        "there would be {voters} voters, which is an even number; use --force to do it anyway"
    );
    Ok(())
}

fn describe_removal(member: &MemberInfo, all: &[MemberInfo], force: bool) -> Result<String> {
    let name = names([member]);
    if !member.voter {
        return Ok(format!("Would remove the learner {name}."));
    }

    let before = Vec::from_iter(all.iter().filter(|it| it.voter));
    let mut after = before.clone();
    after.retain(|it| it.id != member.id);
    if after.len().is_multiple_of(2) {
        after.extend(
            all.iter()
                .find(|it| !it.voter && it.wants_vote && is_caught_up(it)),
        );
    }

    ensure!(!after.is_empty(), "{name} is the only voter");
    for voters in [&before, &after] {
        let reachable = voters.iter().filter(|it| it.reachable).count();
        ensure!(
            reachable > voters.len() / 2,
            "only {reachable} of {} voters would answer, which is not a quorum",
            voters.len()
        );
    }
    ensure_odd(after.len(), force)?;

    Ok(format!(
        "Would remove {name}. The voters would be {}.",
        names(after)
    ))
}

async fn describe_promotion(root: &Root, change: &MemberChange) -> Result<String> {
    let (member, all) = find_member(root, &change.node).await?;
    let name = names([&member]);
    if member.voter {
        return Ok(format!("The voters include {name} already."));
    }

    let voters = all.iter().filter(|it| it.voter).count() + 1;
    ensure_odd(voters, change.force)?;
    ensure!(is_caught_up(&member), "{name} has not caught up");

    Ok(format!("Would make {name} one of {voters} voters."))
}

async fn describe_transfer(root: &Root, to: Option<&str>) -> Result<String> {
    let mut candidates = match to {
        Some(node) => vec![find_member(root, node).await?.0],
        None => read_members(root).await?,
    };
    candidates
        .retain(|it| it.voter && it.reachable && (to.is_some() || it.role != NodeRole::Leader));
    ensure!(
        !candidates.is_empty(),
        "the new leader must be another voter that answers"
    );

    let choice = if candidates.len() > 1 { "one of " } else { "" };
    Ok(format!(
        "Would transfer leadership to {choice}{}.",
        names(&candidates)
    ))
}

async fn describe_token_change(root: &Root, what: &JoinToken) -> Result<Option<(Output, String)>> {
    match what {
        JoinToken::Create {
            valid_for,
            uses,
            learner,
            consent,
            output,
        } if consent.dry_run => {
            // This fails for a user who has no access to join tokens.
            get(&Client::new(root)?, "/cluster/join-tokens").await?;

            let role = if *learner { "learners" } else { "voters" };
            let effect = format!(
                "Would create a join token for {role} (uses: {uses}, valid for {}).",
                span(valid_for.as_secs())
            );
            Ok(Some((*output, effect)))
        }
        JoinToken::Revoke {
            id,
            consent,
            output,
        } if consent.dry_run => {
            let effect = describe_revocation(&Client::new(root)?, id).await?;
            Ok(Some((*output, effect)))
        }
        _ => Ok(None),
    }
}

/// Says what revoking a join token would do. It fails if there is no such token.
pub async fn describe_revocation(client: &Client, id: &str) -> Result<String> {
    let tokens: Items<TokenInfo> = decode(&get(client, "/cluster/join-tokens").await?)?;
    ensure!(
        tokens.items.iter().any(|it| it.id.eq_ignore_ascii_case(id)),
        "there is no join token {id:?}; `ikadactl cluster join-token list` shows them"
    );

    Ok(format!("Would revoke the join token {id}."))
}

fn describe_restore(file: &Path, data_dir: &Path, node: &Node) -> Result<String> {
    let backup = archive::verify(file, node.encryption_key_file.as_deref())?;
    let directory = data_dir.display();

    if data_dir.exists() {
        let entries = fs::read_dir(data_dir).with_context(|| format!("cannot read {directory}"))?;
        ensure!(
            entries
                .flatten()
                .all(|it| KEPT_DIRS.iter().any(|kept| it.file_name() == *kept)),
            "{directory} is not empty, so only a restore that was interrupted there could go on"
        );
    }

    let role = if node.copy { "copy" } else { "replacement" };
    Ok(format!(
        "Would restore {} resources of {} into {directory}, as a {role} of the cluster {}.",
        backup.resources, backup.origin.time, backup.origin.cluster
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_voters_with_the_last_down() -> Vec<MemberInfo> {
        Vec::from_iter((1..=3).map(|id| MemberInfo {
            id,
            voter: true,
            reachable: id != 3,
            ..MemberInfo::default()
        }))
    }

    #[test]
    fn a_removal_that_loses_the_quorum_cannot_be_forced() {
        let all = three_voters_with_the_last_down();

        let error = describe_removal(&all[0], &all, true).unwrap_err();

        assert!(error.to_string().contains("not a quorum"), "{error}");
    }

    #[test]
    fn a_waiting_learner_gets_the_vote_of_a_removed_member() {
        let mut all = three_voters_with_the_last_down();
        all.push(MemberInfo {
            id: 4,
            wants_vote: true,
            reachable: true,
            lag: Some(0),
            ..MemberInfo::default()
        });

        let effect = describe_removal(&all[2], &all, false).unwrap();

        assert!(effect.contains("node 4"), "{effect}");
    }
}
