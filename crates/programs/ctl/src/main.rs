//! `ikadactl`: the command line for operators. It has kumactl's commands, and adds those for
//! clusters and zones.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

mod adopt;
mod apply;
mod auth;
mod base;
mod ca;
mod check;
mod cli;
mod cluster;
mod config_command;
mod convert;
mod delete;
mod describe;
mod diff;
mod edit;
mod enroll;
mod events;
mod explain;
mod export;
mod generate;
mod get;
mod history;
mod inspect;
mod install;
mod migrate;
mod support_bundle;
mod token;
mod top;
mod tune;
mod validate;
mod version;
mod why;
mod why_send;
mod zone;

use base::{exit, output, progress, rollout::NotConfirmed};
use clap::CommandFactory;
use cli::{Cli, Command};
#[cfg(feature = "opa")]
use ikada_rego_evaluator as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    let cli = cli::parse();
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => {
            output::note(format_args!("Error: cannot start: {e}\n"));
            return ExitCode::FAILURE;
        }
    };
    match progress::show_during(|| runtime.block_on(run(cli))) {
        Ok(code) => code,
        Err(e) => {
            output::note_line(&format!("Error: {e:#}"));
            if e.is::<NotConfirmed>() {
                ExitCode::from(exit::UNKNOWN)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

async fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    ikada_pki::install_provider()?;
    let root = &cli.root;
    let done = match cli.command {
        Command::Cluster(args) => return cluster::run(root, &args).await,
        Command::Zone(args) => return zone::run(root, &args).await,
        Command::Convert(args) => convert::run(root, &args).await,
        Command::Diff(args) => return diff::run(root, &args).await,
        Command::Why(args) => return why::run(root, &args).await,
        Command::Apply(args) => return apply::run(root, &args).await,
        Command::Adopt(args) => return adopt::run(root, &args).await,
        Command::Check(args) => return check::run(root, &args).await,
        Command::Top(args) => top::run(root, &args).await,
        Command::Tune(args) => return tune::run(root, &args).await,
        Command::SupportBundle(args) => support_bundle::run(root, &args).await,
        Command::Migrate(args) => migrate::run(root, &args).await,
        Command::Takeover(args) => migrate::kubernetes::run(root, &args).await,
        Command::History(args) => history::list(root, &args).await,
        Command::Events(args) => events::run(root, &args).await,
        Command::Rollback(args) => history::rollback(root, &args).await,
        Command::Ca(args) => ca::run(root, &args).await,
        Command::Get(args) => get::run(root, &args).await,
        Command::Describe(args) => describe::run(root, &args).await,
        Command::Token(args) => token::run(root, &args).await,
        Command::Edit(args) => edit::run(root, &args).await,
        Command::Explain(args) => explain::run(&args),
        Command::Export(args) => export::run(root, &args).await,
        Command::Validate(args) => validate::run(&args).await,
        Command::Delete(args) => delete::run(root, &args).await,
        Command::Enroll(args) => enroll::run(root, &args).await,
        Command::Install(args) => install::run(&args),
        Command::Generate(args) => generate::run(root, &args).await,
        Command::Inspect(args) => return inspect::run(root, &args).await,
        Command::Login(args) => auth::login::login(root, &args).await,
        Command::Logout(args) => auth::login::logout(root, &args).await,
        Command::Auth(args) => return auth::run(root, &args).await,
        Command::Config(args) => config_command::run(root, &args).await,
        Command::Version(args) => version::run(root, &args).await,
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(
                shell.generator(),
                &mut Cli::command(),
                "ikadactl",
                &mut script,
            );
            output::write(&script)
        }
    };
    done.map(|()| ExitCode::SUCCESS)
}
