//! `cluster`: administration of a cluster of control planes. Most commands ask the REST API;
//! `snapshot restore` and `recover` work on a data directory.

mod archive;
mod args;
mod dry_run;
#[cfg(unix)]
mod owner;
#[cfg(not(unix))]
mod owner {
    /// Refuses all work on a data directory, because no node runs on this system.
    pub async fn keep<T>(
        _: &std::path::Path,
        _: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        anyhow::bail!(
            "this command works on a node's data directory: run it on the node's Linux machine"
        )
    }
}
mod reports;
pub mod show;

pub use archive::open_backup;
pub use args::Cluster;
pub use dry_run::describe_revocation;

use crate::base::{
    args::{Format, Root},
    client::{Answer, Client, encode},
    consent::{NOTHING_CHANGED, report_dry_run_as},
    typed::{self, decode, print_as_value},
};
use anyhow::{anyhow, bail};
use args::{JoinToken, MemberChange, Snapshot, What};
use ikada_api_types::{
    cluster::{ForceRequest, JoinTokenRequest, Leader, ServerCa, TransferRequest, TuneRequest},
    cluster_status::{ClusterStatus, MemberInfo, NewToken, TokenInfo},
    common::{Empty, ErrorBody, Items},
};
use serde::Serialize;
use serde_json::{Value, json};
use std::process::ExitCode;

/// Exit code of `status --check` for a cluster that is not healthy.
const NOT_HEALTHY: u8 = 3;

/// `ikadactl cluster`.
///
/// # Errors
/// The call fails, is refused, or the directory cannot be used.
pub async fn run(root: &Root, args: &Cluster) -> anyhow::Result<ExitCode> {
    if let Some((output, effect)) = dry_run::describe(root, &args.what).await? {
        report_dry_run_as(output.output, &effect)?;
        return Ok(ExitCode::SUCCESS);
    }

    match &args.what {
        What::Status { check, output } => {
            let status = get(&Client::new(root)?, "/cluster").await?;
            typed::print(output.output, &status, show::status)?;
            let healthy = decode::<ClusterStatus>(&status)?.health.healthy;
            return Ok(if *check && !healthy {
                ExitCode::from(NOT_HEALTHY)
            } else {
                ExitCode::SUCCESS
            });
        }
        What::Members(output) => typed::print(
            output.output,
            &get(&Client::new(root)?, "/cluster/members").await?,
            |all: &Items<MemberInfo>| show::members(&all.items),
        )?,
        What::JoinToken { what } => join_token(&Client::new(root)?, what).await?,
        What::Remove(changed) => {
            let id = change(&Client::new(root)?, changed, "remove").await?;
            print_as_value(
                changed.output.output,
                &json!({"id": id, "removed": true}),
                |_| format!("removed node {id}\n"),
            )?;
        }
        What::Promote(changed) => {
            let id = change(&Client::new(root)?, changed, "promote").await?;
            print_as_value(
                changed.output.output,
                &json!({"id": id, "voter": true}),
                |_| format!("node {id} has a vote\n"),
            )?;
        }
        What::TransferLeader { to, output, .. } => {
            let client = Client::new(root)?;
            let to = match to {
                Some(node) => Some(node_id(&client, node).await?),
                None => None,
            };
            let answer = post(&client, "/cluster/transfer-leader", &TransferRequest { to }).await?;
            typed::print(output.output, &answer, |now: &Leader| {
                format!("node {} leads\n", now.leader)
            })?;
        }
        What::Snapshot {
            what:
                Snapshot::Save {
                    file,
                    overwrite,
                    output,
                },
        } => {
            let saved =
                archive::save(&Client::new(root)?, root.api_timeout, file, *overwrite).await?;
            print_as_value(output.output, &saved, show::saved)?;
        }
        What::Snapshot {
            what:
                Snapshot::Verify {
                    file,
                    encryption_key_file,
                    output,
                },
        } => {
            print_as_value(
                output.output,
                &archive::verify(file, encryption_key_file.as_deref())?,
                show::verified,
            )?;
        }
        What::Snapshot {
            what:
                Snapshot::Restore {
                    file,
                    data_dir,
                    node,
                    output,
                    ..
                },
        } => {
            let restored = owner::keep(data_dir, archive::restore(file, data_dir, node)).await?;
            print_as_value(output.output, &restored, show::restored)?;
        }
        What::Recover {
            data_dir,
            node,
            consent,
            output,
        } => {
            if consent.yes && !consent.dry_run {
                let recovered = owner::keep(data_dir, archive::recover(data_dir, node)).await?;
                print_as_value(output.output, &recovered, show::recovered)?;
            } else {
                let preview = owner::keep(data_dir, async {
                    archive::preview_recovery(data_dir, node)
                })
                .await?;
                print_as_value(output.output, &preview, show::recovery_preview)?;
                if consent.dry_run {
                    note_dry_run("Would make a new cluster of this node alone.");
                }
            }
        }
        What::Tune {
            reset: true,
            output,
            ..
        } => {
            ok_or_force_hint(Client::new(root)?.delete("/cluster/tune").await?)?;
            let done =
                "reset: after its next restart every node uses the settings of its configuration\n";
            print_as_value(output.output, &json!({"reset": true}), |_| done.to_owned())?;
        }
        What::Tune {
            apply,
            consent,
            output,
            ..
        } => {
            let apply = (*apply || consent.yes) && !consent.dry_run;
            let client = Client::new(root)?;
            let report = post(&client, "/cluster/tune", &TuneRequest { apply }).await?;
            typed::print(output.output, &report, show::tune)?;
            if consent.dry_run {
                note_dry_run("With --apply, each node would use the proposal after its restart.");
            }
        }
        What::AdoptCa { output, .. } => {
            let answer = post(&Client::new(root)?, "/cluster/adopt-ca", &Empty {}).await?;
            typed::print(output.output, &answer, |adopted: &ServerCa| {
                adopted.ca.clone()
            })?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Ends a dry run whose standard output is the command's own report.
fn note_dry_run(effect: &str) {
    crate::base::output::note(format_args!("{effect}\n{NOTHING_CHANGED}\n"));
}

/// Like [`Answer::ok`], but the error mentions `--force` if that would override the rejection.
fn ok_or_force_hint(answer: Answer) -> anyhow::Result<Answer> {
    match answer.decode::<ErrorBody>() {
        Ok(error)
            if answer.status.is_client_error()
                && error.invalid_parameters.iter().any(|p| p.field == "force") =>
        {
            Err(anyhow!("{}; use --force to do it anyway", error.detail))
        }
        _ => answer.ok(),
    }
}

async fn get(client: &Client, path: &str) -> anyhow::Result<Value> {
    let answer = client.get(path).await?;
    answer.ok_from_ikada(client, "/cluster")?.json()
}

async fn post(client: &Client, path: &str, body: &impl Serialize) -> anyhow::Result<Value> {
    ok_or_force_hint(client.post(path, body).await?)?.json()
}

/// The id of a member given by id or name.
async fn node_id(client: &Client, node: &str) -> anyhow::Result<u64> {
    if let Ok(id) = node.parse() {
        return Ok(id);
    }
    let members: Items<MemberInfo> = decode(&get(client, "/cluster/members").await?)?;
    let found: Vec<u64> = members
        .items
        .iter()
        .filter(|member| member.name == node)
        .map(|member| member.id)
        .collect();
    match found.as_slice() {
        [id] => Ok(*id),
        [] => bail!("there is no member named {node:?}: see `ikadactl cluster members`"),
        several => bail!(
            "{} members are named {node:?}: give one of the ids {several:?}",
            several.len()
        ),
    }
}

async fn change(client: &Client, changed: &MemberChange, action: &str) -> anyhow::Result<u64> {
    let id = node_id(client, &changed.node).await?;
    let answer = client
        .post(
            &format!("/cluster/members/{id}:{action}"),
            &ForceRequest {
                force: changed.force,
            },
        )
        .await?;
    ok_or_force_hint(answer)?;
    Ok(id)
}

async fn join_token(client: &Client, what: &JoinToken) -> anyhow::Result<()> {
    match what {
        JoinToken::Create {
            valid_for,
            uses,
            learner,
            output,
            ..
        } => {
            let body = JoinTokenRequest {
                valid_for: format!("{}s", valid_for.as_secs()),
                uses: *uses,
                voter: !learner,
            };
            let made = post(client, "/cluster/join-tokens", &body).await?;
            if output.output == Format::Table {
                // The token alone goes to standard output, so that it can be kept: `> token`.
                crate::base::output::note(format_args!("{}", show::how_to_join(&decode(&made)?)));
            }
            typed::print(output.output, &made, |made: &NewToken| {
                format!("{}\n", made.token)
            })
        }
        JoinToken::List(output) => typed::print(
            output.output,
            &get(client, "/cluster/join-tokens").await?,
            |all: &Items<TokenInfo>| show::tokens(&all.items),
        ),
        JoinToken::Revoke { id, output, .. } => {
            let path = format!("/cluster/join-tokens/{}", encode(id));
            ok_or_force_hint(client.delete(&path).await?)?;
            print_as_value(output.output, &json!({"id": id, "revoked": true}), |_| {
                format!("revoked join token {id}\n")
            })
        }
    }
}
