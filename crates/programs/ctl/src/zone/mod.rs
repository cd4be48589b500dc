//! `zone`: the life of a zone among others.

mod args;
mod diff;
mod global_support;
mod join;
mod own_policies;
mod plan;
mod probe;
mod recover;
mod unused_mesh;

pub use args::Zone;

use crate::{
    base::{
        args::{Format, Root},
        client::Client,
        consent::{ConsentFlags, report_dry_run},
        output, typed,
    },
    inspect::{check, links},
};
use anyhow::Result;
use args::What;
use ikada_api_types::{common::Empty, zone::ZoneState};
use join::Status;
use std::process::ExitCode;

/// `ikadactl zone`.
///
/// # Errors
/// A call fails or is refused, or consent is not given.
pub async fn run(root: &Root, args: &Zone) -> Result<ExitCode> {
    let client = &Client::new(root)?;
    let done = match &args.what {
        What::Status {
            check: is_check,
            output,
        } => {
            let status = join::status(client).await?;
            print_status(&status, output.output)?;
            return Ok(if *is_check {
                check(&[status.overview])
            } else {
                ExitCode::SUCCESS
            });
        }
        What::Join(args) => join::run(root, client, args).await,
        What::Leave(consent) => leave(client, *consent).await,
        What::Confirm { zone, consent } => {
            recover::confirm(client, zone.as_deref(), *consent).await
        }
        What::Diff(global) => recover::show_diff(root, client, global).await,
        What::RestoreGlobal(args) => recover::restore_global(root, client, args).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}

fn print_status(status: &Status, format: Format) -> Result<()> {
    let state = match status.link.state {
        ZoneState::Member => "is a member of a global",
        ZoneState::Waiting => {
            "has a global in its configuration and meshes of its own: it does not sync until it \
             joins (see `ikadactl zone join --help`)"
        }
        ZoneState::Left => "has left its global and stands alone, whatever its configuration says",
        ZoneState::Standalone => "stands alone",
    };
    let has_lost_its_address = status.link.state == ZoneState::Standalone
        && status
            .overview
            .insight
            .sync
            .as_ref()
            .is_some_and(|sync| sync.error.is_some());
    let link = if status.link.state == ZoneState::Member || has_lost_its_address {
        links(std::slice::from_ref(&status.overview))
    } else {
        String::new()
    };
    typed::print(format, &serde_json::to_value(&status.link)?, |_: &Empty| {
        format!("Zone {:?} {state}.\n{link}", status.link.name)
    })
}

async fn leave(client: &Client, consent: ConsentFlags) -> Result<()> {
    let status = join::status(client).await?;
    let name = &status.link.name;
    if status.link.state == ZoneState::Standalone {
        return print_status(&status, Format::Table);
    }
    if consent.dry_run {
        return report_dry_run(&format!(
            "Zone {name:?} would stop syncing with the global and the other zones. It would keep \
             its meshes, keys and policies."
        ));
    }

    consent.ask(&format!(
        "Zone {name:?} will stop syncing with the global and the other zones. Leave?"
    ))?;
    client.post("/zone/leave", &Empty {}).await?.ok()?;
    output::line(&format!(
        "Zone {name:?} stands alone. It keeps its meshes, keys and policies, and what it last \
         heard of other zones; all of it can be changed here.\nOther zones call it until it is \
         deleted on the global: ikadactl delete zone {name}"
    ))
}
