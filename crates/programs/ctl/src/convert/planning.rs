//! `convert --steps`: plans the way to identities and labels, and prints it.

use super::{
    Convert, compare,
    folder::{Folder, Move, SavedPlan},
    read_all, read_mesh,
    rights::{Roles, unknown_writers},
    stepping::{place_of, unfit_zones},
};
use crate::base::{
    client::Client, consent::report_dry_run, output, progress, server_config::ServerConfig,
};
use anyhow::{Context, Result, ensure};
use ikada_convert::{
    Kept,
    steps::{self, Options, Step, Steps, Writer},
};
use ikada_model::Mesh;
use std::collections::BTreeMap;

/// Without `--full`, one reason names this many resources.
const NAMED: usize = 5;

/// What the operator does with the files of a step that the API cannot write.
fn instruction(writer: Writer) -> Option<&'static str> {
    match writer {
        Writer::Api => None,
        Writer::Kubernetes => Some(
            "run the command until it asks for the files. Only then apply them with kubectl, \
             and delete those in deleted/",
        ),
        Writer::Proxy => Some(
            "give each proxy its file, and reload it. Its token must allow the labels of both \
             the old and the new file",
        ),
        Writer::Token => Some(
            "give each proxy a token with its present claims, with --tag for its services and \
             with --workload, and reload it. For an undo, give it the token that it had",
        ),
    }
}

fn print_step(folder: &Folder<'_>, number: usize, step: &Step) -> Result<()> {
    let files = folder.files(Move::Step(number));
    let mut lines = vec![
        format!("Step {number}: {}", step.title),
        format!("  Where:   {}", step.place),
        format!("  Changes: {} in {}", step.changes.len(), files.display()),
    ];
    lines.extend(instruction(step.writer).map(|text| format!("  First:   {text}")));
    let command = format!(
        "ikadactl convert --steps {}",
        shell_word(&folder.0.to_string_lossy())
    );
    let more = step
        .awaits
        .iter()
        .map(|condition| format!(", and {condition}"));
    lines.extend([
        format!("  Run:     {command} --step {number}"),
        format!(
            "  Waits:   until the proxies have the change{}",
            String::from_iter(more)
        ),
        format!("  Undo:    {command} --undo {number}"),
        String::new(),
    ]);
    lines.iter().try_for_each(|line| output::line(line))
}

fn print_section(heading: &str, lines: &[String]) -> Result<()> {
    if lines.is_empty() {
        return Ok(());
    }
    output::line(heading)?;
    lines
        .iter()
        .try_for_each(|line| output::line(&format!("  {line}")))?;
    output::line("")
}

/// One line for each kind and reason.
fn grouped(all: &[Kept], is_full: bool) -> Vec<String> {
    let mut groups: BTreeMap<(&str, &str), Vec<&str>> = BTreeMap::new();
    for Kept { id, reason } in all {
        groups
            .entry((id.kind.as_str(), reason.as_str()))
            .or_default()
            .push(&id.name);
    }
    let limit = if is_full { usize::MAX } else { NAMED };
    let mut lines = Vec::new();
    for ((kind, reason), names) in groups {
        let names = output::first_names(names.into_iter(), limit);
        lines.push(format!("{kind} {names}: {reason}."));
    }
    lines
}

/// A step that hands a resource to another writer is an obstacle, unless the flags accept it.
async fn add_changed_rights(
    client: &Client,
    args: &Convert,
    options: &Options,
    planned: &mut Steps,
) {
    let changed = match Roles::read(client).await {
        Ok(roles) => roles.changes(&planned.steps, &options.home),
        Err(error) => {
            planned.notes.insert(unknown_writers(&error));
            return;
        }
    };

    planned.notes.extend(changed.notes);
    for Kept { id, reason } in changed.handed_over {
        if args.accept_permission_changes {
            planned.notes.insert(format!("{id}: {reason}."));
        } else {
            let reason = format!("{reason}. To go on anyway, add --accept-permission-changes");
            planned.obstacles.push(Kept { id, reason });
            planned.steps.clear();
        }
    }
}

/// Quotes a folder's name for a shell, if it needs that.
fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+=:,@".contains(c);
    match text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

pub async fn run(client: &Client, args: &Convert, folder: &Folder<'_>) -> Result<()> {
    folder.ensure_empty()?;
    let config: ServerConfig = client.get("/config").await?.ok()?.decode_leniently()?;
    ensure!(
        config.is_global() || config.multizone.zone.global_address.is_empty(),
        "this zone sees only a part of the mesh. Plan the steps on the global"
    );
    let mesh = read_mesh(client, &args.mesh).await?;
    let unfit = unfit_zones(client, &place_of(&config), &args.mesh).await?;
    ensure!(unfit.is_empty(), "no steps were planned:{unfit}");
    let all = read_all(client, steps::kinds(), &args.mesh).await?;
    let spec = mesh.view::<Mesh>().context("the Mesh cannot be read")?;
    let (legacy, impact, _) = compare(client, spec, &steps::legacy_input(&all), args).await?;
    super::ensure_harmless(&impact, args).context("the legacy policies cannot be replaced")?;
    let options = Options {
        home: place_of(&config),
        dns_domain: config
            .dns_server
            .domain
            .unwrap_or_else(|| "mesh".to_owned()),
        service_port: config
            .dns_server
            .service_vip_port
            .unwrap_or(80)
            .try_into()?,
        accepts_changes: args.accept_traffic_changes,
    };
    let planning = progress::Step::new("Planning the steps");
    let mut planned = steps::plan(&mesh, &all, &legacy, &options);
    add_changed_rights(client, args, &options, &mut planned).await;
    drop(planning);

    super::write_report(args, &planned)?;
    print_section(
        "These stand in the way:",
        &grouped(&planned.obstacles, args.full),
    )?;
    ensure!(planned.obstacles.is_empty(), "no steps were planned");
    let plan = SavedPlan {
        mesh: args.mesh.clone(),
        steps: planned.steps,
    };
    if !plan.steps.is_empty() && !args.consent.dry_run {
        folder.create(&plan)?;
    }
    for (number, step) in (1..).zip(&plan.steps) {
        print_step(folder, number, step)?;
    }
    let heading = "These go on working in Ikada, but keep a form that Kuma 3.0 removes:";
    print_section(heading, &grouped(&planned.kept, args.full))?;
    print_section("Check these:", &Vec::from_iter(planned.notes))?;
    if args.consent.dry_run && !plan.steps.is_empty() {
        return report_dry_run(&format!(
            "Would save these steps in {}.",
            folder.0.display()
        ));
    }
    output::line(if plan.steps.is_empty() {
        "The mesh needs no step."
    } else {
        "The mesh was not changed. Run each step against the control plane that it names."
    })
}
