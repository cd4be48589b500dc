//! `migrate`: copies a running Kuma, or another Ikada, into this control plane. It only reads from
//! the source.

mod differences;
pub mod kubernetes;
mod plan;
mod settings;
mod side;
mod unsafe_calls;
mod vips;

use crate::base::{
    args::{Output, Root},
    client::Client,
    config::ApiServer,
    consent::ConsentFlags,
    output,
    progress::Step,
    table,
    typed::print_report,
};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use differences::Difference;
use ikada_model::{Key, Mode, escape::escape};
use ikada_policy::external::{SKIP, TLS_VERIFICATION};
use ikada_world::World;
use plan::Plan;
use reqwest::StatusCode;
use serde::Serialize;
use side::Side;
use std::{collections::BTreeMap, fmt::Write, path::PathBuf};

/// The most names that the text lists for one entry.
const LISTED: usize = 10;

/// `migrate`.
#[derive(Debug, Args)]
#[command(
    after_help = "The command copies meshes, CAs, signing keys, secrets, policies, Dataplanes and virtual IPs, so that tokens and certificates stay valid.
It only reads from the source, and needs an administrator on both sides. Run it again to copy what has changed since.
Source and target must both be globals, or zones of the same name. Afterwards the target accepts the source's user tokens in place of its own.

Examples:
  ikadactl migrate --from https://kuma.example.org:5682 --from-token-file kuma-admin.token --dry-run
  ikadactl migrate --from https://kuma.example.org:5682 --from-token-file kuma-admin.token --prune"
)]
#[command(mut_arg("dry_run", |flag| flag.help(
    "Write nothing; list what would be copied and what would behave differently"
)))]
pub struct Migrate {
    /// Address of the source's API
    #[arg(long, value_name = "URL")]
    from: String,
    /// File with an administrator's token for the source
    #[arg(long, value_name = "FILE")]
    from_token_file: Option<PathBuf>,
    /// File with the CA (PEM) of the source's certificate
    #[arg(long, value_name = "FILE")]
    from_ca_cert_file: Option<PathBuf>,
    /// Do not check the source's certificate
    #[arg(long)]
    from_skip_verify: bool,
    #[command(flatten)]
    consent: ConsentFlags,
    /// Delete the resources that only the target has
    #[arg(long)]
    prune: bool,
    /// Keep the resources that only the target has
    #[arg(long, conflicts_with = "prune")]
    keep_extra: bool,
    /// Copy the rest although Ikada cannot store or use some resources
    #[arg(long)]
    skip_invalid: bool,
    /// Write although proxies or zones are connected to the target, or zones or other meshes would
    /// be cut off
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: Output,
}

/// The resources of one kind, by what happens to them.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Counts {
    create: usize,
    update: usize,
    unchanged: usize,
    only_on_target: usize,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    kinds: BTreeMap<&'static str, Counts>,
    /// Resources of the target that the source's replace.
    replaced: Vec<String>,
    only_on_target: Vec<String>,
    /// What the target has created with a mesh that the source's replaces. It is deleted.
    displaced: Vec<String>,
    /// What Ikada cannot store or use, with the reason.
    invalid: Vec<String>,
    differences: Vec<Difference>,
    /// Why nothing is written.
    obstacles: Vec<String>,
}

fn source_client(root: &Root, args: &Migrate) -> Result<Client> {
    let mut api = ApiServer {
        url: args.from.clone(),
        skip_verify: args.from_skip_verify,
        ..ApiServer::default()
    };
    api.ca_cert_file = args
        .from_ca_cert_file
        .as_ref()
        .map(|file| file.display().to_string())
        .unwrap_or_default();
    if let Some(file) = &args.from_token_file {
        let token = ikada_fs::read_text(file)
            .with_context(|| format!("cannot read the token file {}", file.display()))?;
        api.auth_type = "tokens".to_owned();
        api.auth_conf
            .insert("token".to_owned(), token.trim().to_owned());
    }
    Client::to(api, root.api_timeout)
}

/// Tokens, certificates and the names of synced resources depend on the mode and the zone's name.
fn check_roles(source: &Side, target: &Side) -> Result<()> {
    ensure!(
        source.index.instance_id != target.index.instance_id,
        "source and target are the same control plane: name the target with --address"
    );
    let is_on_kubernetes = source.setting("environment") == "kubernetes";
    ensure!(
        !(is_on_kubernetes && source.is_global()),
        "the source is a global that is stored in custom resources, which Ikada can neither copy \
         nor take over: move its zones, and keep or replace it as docs/start/migrate-zones.md says"
    );
    ensure!(
        !is_on_kubernetes,
        "the source runs on Kubernetes: replace it in place with `ikadactl takeover`"
    );
    let mode = |side: &Side| if side.is_global() { "global" } else { "zone" };
    ensure!(
        mode(source) == mode(target),
        "the source is a {}, and the target a {}: start the target with the same mode",
        mode(source),
        mode(target)
    );
    let theirs = source.setting("multizone.zone.name");
    let ours = target.setting("multizone.zone.name");
    let is_unnamed = theirs.as_str().is_none_or(str::is_empty);
    ensure!(
        source.is_global() || is_unnamed || theirs == ours,
        "the source is zone {theirs}, and the target {ours}: set the target's multizone.zone.name \
         to {theirs}"
    );
    Ok(())
}

/// Labels the resources whose servers Kuma does not verify, so that their calls go on.
fn keep_servers_unverified(source: &mut Side, world: &World) -> Option<Difference> {
    let keys = unsafe_calls::unverified_servers(world);
    for key in &keys {
        source.set_label(key, TLS_VERIFICATION, SKIP);
    }

    (!keys.is_empty()).then(|| Difference {
        message: format!(
            "Kuma does not verify these servers, so their copies get the label \
             {TLS_VERIFICATION}: {SKIP}. Add it to your files and on a Kuma global too, or set \
             caCert"
        ),
        subjects: keys.iter().map(Key::to_string).collect(),
    })
}

/// A title and the first `most` lines, or nothing without lines.
fn section(title: &str, lines: &[String], most: usize) -> String {
    let mut out = String::new();
    if !lines.is_empty() {
        writeln!(out, "\n{}:", escape(title)).ok();
    }
    for line in lines.iter().take(most) {
        writeln!(out, "  {}", escape(line)).ok();
    }
    if lines.len() > most {
        writeln!(out, "  and {} more; -o json lists all", lines.len() - most).ok();
    }
    out
}

impl Report {
    fn new(plan: &Plan, invalid: Vec<String>, differences: Vec<Difference>) -> Report {
        let mut kinds: BTreeMap<&'static str, Counts> = BTreeMap::new();
        plan.create
            .iter()
            .for_each(|key| kinds.entry(key.kind.name()).or_default().create += 1);
        plan.update
            .iter()
            .for_each(|key| kinds.entry(key.kind.name()).or_default().update += 1);
        plan.unchanged
            .iter()
            .for_each(|key| kinds.entry(key.kind.name()).or_default().unchanged += 1);
        plan.extra
            .iter()
            .chain(&plan.displaced)
            .for_each(|key| kinds.entry(key.kind.name()).or_default().only_on_target += 1);
        let names = |keys: &[Key]| keys.iter().map(Key::to_string).collect();
        Report {
            kinds,
            replaced: names(&plan.update),
            only_on_target: names(&plan.extra),
            displaced: names(&plan.displaced),
            invalid,
            differences,
            obstacles: Vec::new(),
        }
    }

    fn text(&self) -> String {
        let row = |(kind, c): (&&str, &Counts)| {
            [(*kind).to_owned()]
                .into_iter()
                .chain([c.create, c.update, c.unchanged, c.only_on_target].map(|n| n.to_string()))
                .collect()
        };
        let rows: Vec<Vec<String>> = self.kinds.iter().map(row).collect();
        let mut out = table::render(
            &["TYPE", "CREATE", "REPLACE", "UNCHANGED", "ONLY ON TARGET"],
            &rows,
        );
        out += &section("Replaced on the target", &self.replaced, LISTED);
        // What may be deleted is listed in full.
        out += &section("Only on the target", &self.only_on_target, usize::MAX);
        out += &section(
            "Deleted with the target's own mesh of that name",
            &self.displaced,
            usize::MAX,
        );
        out += &section("Ikada cannot store or use", &self.invalid, LISTED);
        for Difference { message, subjects } in &self.differences {
            out += &section(&format!("Differs: {message}"), subjects, LISTED);
        }
        out
    }
}

/// `ikadactl migrate`.
///
/// # Errors
/// A side cannot be read, the sides do not fit, an obstacle needs a flag, or a write fails.
pub async fn run(root: &Root, args: &Migrate) -> Result<()> {
    let from = source_client(root, args)?;
    let to = Client::new(root)?;
    let as_admin = "cannot read the source (it needs an administrator: see --from-token-file)";
    let mut source = Side::open(&from).await.context(as_admin)?;
    let mut target = Side::open(&to).await.context("cannot read the target")?;
    check_roles(&source, &target)?;
    output::note(format_args!(
        "Reading {} (version {})\n",
        from.address(),
        escape(&source.index.version)
    ));
    source.read(&from).await.context(as_admin)?;
    target.read(&to).await.context("cannot read the target")?;

    source.name_mesh_modes();
    let mut plan = Plan::of(&source, &target);
    let mode = if source.is_global() {
        Mode::Global
    } else {
        Mode::Zone { federated: false }
    };
    let world = differences::world(&plan, mode)?;

    let mut of_kuma = Vec::new();
    let mut closed_gateways = Vec::new();
    if source.is_kuma() {
        if let Some(marked) = keep_servers_unverified(&mut source, &world) {
            plan = Plan::of(&source, &target);
            of_kuma.push(marked);
        }
        of_kuma.extend(unsafe_calls::denied_calls(&world));
        closed_gateways = unsafe_calls::closed_gateways(&world);
    }

    let mut invalid: Vec<String> = plan
        .invalid
        .iter()
        .map(|(key, why)| format!("{key}: {why}"))
        .collect();
    invalid.extend(differences::unusable_cas(&world));
    invalid.extend(
        source
            .foreign_kinds(&from)
            .await?
            .iter()
            .map(|(kind, count)| format!("{count} of type {kind}: Ikada does not have this type")),
    );
    let mut found = differences::all(&source, &target, &plan, &world);
    found.extend(of_kuma);
    let vips = source.vips(&from).await;
    if !vips.incomplete.is_empty() {
        let message = "Services and host names of these meshes may get other virtual IPs, because \
                       not all could be read from the source's proxies"
            .to_owned();
        found.push(Difference {
            message,
            subjects: vips.incomplete,
        });
    }

    let mut report = Report::new(&plan, invalid, found);
    let deleted = plan.displaced.len() + if args.prune { plan.extra.len() } else { 0 };
    let changes = plan.create.len() + plan.update.len() + deleted;
    let obstacles = [
        (
            !report.invalid.is_empty() && !args.skip_invalid,
            "Ikada cannot store or use some resources: correct them on the source, or pass \
             --skip-invalid",
        ),
        (
            plan.has_written_extra && !args.prune && !args.keep_extra,
            "some resources are only on the target: pass --prune or --keep-extra",
        ),
        (
            changes > 0 && target.connected > 0 && !args.force,
            "proxies or zones already use the target, whose keys and policies would be replaced: \
             pass --force",
        ),
    ];
    report.obstacles = obstacles
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, text)| text.to_owned())
        .collect();
    if !args.force {
        let cut_off = settings::cut_off_zones(&source, &target);
        report.obstacles.extend(cut_off);
        report.obstacles.extend(closed_gateways);
    }
    print_report(args.output.output, &report, |report| report.text())?;
    if args.consent.dry_run {
        report
            .obstacles
            .iter()
            .for_each(|obstacle| output::warn(obstacle));
        output::note(format_args!("\nThis was a dry run. Nothing was written.\n"));
        return Ok(());
    }
    ensure!(
        report.obstacles.is_empty(),
        "nothing was written: {}",
        report.obstacles.join("; ")
    );
    if changes == 0 && target.connected > 0 {
        output::note(format_args!(
            "\nThe target is up to date. Nothing was written.\n"
        ));
        return Ok(());
    }

    let mut requests = plan.requests(&source, args.prune);
    if let Some(last) = requests.last_mut().map(|part| &mut part.request) {
        // The controller drops the address of a service that has no Dataplane yet, so these come
        // after all resources.
        last.service_vips = vips.services;
        last.host_vips = vips.hosts;
        last.cluster_id = Some(source.index.cluster_id.clone()).filter(|id| !id.is_empty());
    }

    let count = requests.len();
    let step = Step::counted("Writing", count);
    for (done, part) in requests.into_iter().enumerate() {
        let answer = to.post("/_import", &part.into_request()).await;
        if answer
            .as_ref()
            .is_ok_and(|answer| answer.status == StatusCode::NOT_FOUND)
        {
            bail!(
                "the target cannot import: is {} an Ikada of this version?",
                to.address()
            );
        }
        let failed = || {
            format!(
                "the migration stopped after {done} of {count} writes; run the command again to \
                 continue"
            )
        };
        answer
            .and_then(crate::base::client::Answer::ok)
            .with_context(failed)?;
        step.advance(1);
    }
    output::note(format_args!(
        "\nCreated {}, replaced {} and deleted {deleted} resources.\n",
        plan.create.len(),
        plan.update.len()
    ));
    Ok(())
}
