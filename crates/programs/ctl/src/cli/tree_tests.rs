//! Walks the tree of commands. A new command needs a group, and a place in one of the lists here.

use super::{
    Cli,
    help::{GROUPS, group_commands},
};
use crate::base::consent::ConsentFlags;
use clap::{Args, Command, CommandFactory};
use std::collections::BTreeMap;

/// These can change a control plane, Kubernetes, a data directory or the configuration file.
/// Give a new one a case in `tests/e2e/cli/dry_runs.rs`.
const WRITING: &[&str] = &[
    "apply",
    "edit",
    "delete",
    "rollback",
    "convert",
    "enroll",
    "adopt start",
    "adopt allow",
    "adopt strict",
    "migrate",
    "login",
    "logout",
    "token revoke",
    "tune permissions",
    "takeover switch",
    "takeover finish",
    "ca rotate",
    "ca start",
    "ca switch",
    "ca finish",
    "ca abort",
    "cluster join-token create",
    "cluster join-token revoke",
    "cluster remove",
    "cluster promote",
    "cluster transfer-leader",
    "cluster snapshot restore",
    "cluster recover",
    "cluster tune",
    "cluster adopt-ca",
    "zone join",
    "zone leave",
    "zone restore-global",
    "zone confirm",
    "config control-planes add",
    "config control-planes switch",
    "config control-planes remove",
];

/// These produce only their output, which may be a file or a token that is not stored.
const READING: &[&str] = &[
    "get",
    "describe",
    "explain",
    "export",
    "validate",
    "diff",
    "why",
    "history",
    "events",
    "inspect",
    "check",
    "top",
    "adopt status",
    "support-bundle",
    "version",
    "completion",
    "install control-plane",
    "install crds",
    "generate dataplane-token",
    "generate zone-token",
    "generate user-token",
    "generate signing-key",
    "generate encryption-key",
    "token list",
    "ca status",
    "tune",
    "tune reachable",
    "takeover preflight",
    "takeover compare",
    "takeover relay",
    "cluster status",
    "cluster members",
    "cluster join-token list",
    "cluster snapshot save",
    "cluster snapshot verify",
    "zone status",
    "zone diff",
    "auth can-i",
    "auth whoami",
    "config view",
    "config control-planes list",
];

/// Returns the commands that can be run, by their words. `inspect` counts as one, because it has a
/// subcommand for each kind of policy.
fn runnable_commands(parent: &Command) -> BTreeMap<String, Command> {
    let mut all = BTreeMap::new();
    for command in parent.get_subcommands() {
        let name = command.get_name();
        if name == "inspect" || !command.is_subcommand_required_set() {
            all.insert(name.to_owned(), command.clone());
        }
        if name != "inspect" {
            for (words, inner) in runnable_commands(command) {
                all.insert(format!("{name} {words}"), inner);
            }
        }
    }
    all
}

#[test]
fn every_command_is_in_exactly_one_group() {
    let root = Cli::command();
    let mut commands = Vec::from_iter(root.get_subcommands().map(Command::get_name));
    let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|it| it.commands).copied());
    commands.sort_unstable();
    grouped.sort_unstable();

    assert_eq!(grouped, commands);
}

#[test]
fn every_command_is_classified_as_writing_or_reading() {
    let commands = Vec::from_iter(runnable_commands(&Cli::command()).into_keys());
    let mut classified = [WRITING, READING].concat();
    classified.sort_unstable();

    assert_eq!(commands, classified);
}

#[test]
fn exactly_the_writing_commands_have_the_shared_flags() {
    let shared = ConsentFlags::group_id().unwrap();

    for (words, command) in runnable_commands(&Cli::command()) {
        let writes = WRITING.contains(&words.as_str());
        let has_shared = command.get_groups().any(|it| *it.get_id() == shared);
        let has_either = command
            .get_arguments()
            .any(|it| matches!(it.get_long(), Some("dry-run" | "yes")));

        assert_eq!(has_shared, writes, "{words}");
        assert_eq!(has_either, writes, "{words}");
    }
}

#[test]
fn the_help_begins_with_the_everyday_commands() {
    let help = group_commands(Cli::command()).render_help().to_string();

    assert!(help.contains("<COMMAND>\n\nEveryday commands:\n  get "));
    assert!(!help.contains("\nCommands:"), "{help}");
}

#[test]
fn each_migration_command_begins_by_comparing_all_three() {
    let names = ["migrate", "takeover", "convert"];
    let mut root = group_commands(Cli::command());

    for name in names {
        let help = root
            .find_subcommand_mut(name)
            .unwrap()
            .render_help()
            .to_string();
        let (beginning, _) = help.split_once("Usage:").unwrap();

        assert!(names.iter().all(|it| beginning.contains(it)), "{help}");
    }
}
