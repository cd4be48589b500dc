//! Lists the commands in `ikadactl --help` by task. Clap has only one list of commands, so the
//! groups are part of the help's template.

use clap::Command;

pub struct CommandGroup {
    /// The heading is this and "commands:", by which the man page and the reference find the lists.
    pub task: &'static str,
    pub commands: &'static [&'static str],
}

pub const GROUPS: &[CommandGroup] = &[
    CommandGroup {
        task: "Everyday",
        commands: &[
            "get", "describe", "apply", "diff", "edit", "delete", "check", "why", "top",
        ],
    },
    CommandGroup {
        task: "Troubleshooting",
        commands: &["inspect", "events", "history", "rollback", "support-bundle"],
    },
    CommandGroup {
        task: "Resource file",
        commands: &["explain", "validate", "export"],
    },
    CommandGroup {
        task: "Setup and operation",
        commands: &["enroll", "adopt", "cluster", "zone", "tune", "install"],
    },
    CommandGroup {
        task: "Security",
        commands: &["login", "logout", "auth", "token", "generate", "ca"],
    },
    CommandGroup {
        task: "Kuma migration",
        commands: MIGRATION_COMMANDS,
    },
    CommandGroup {
        task: "Other",
        commands: &["config", "version", "completion"],
    },
];

const MIGRATION_COMMANDS: &[&str] = &["migrate", "takeover", "convert"];

/// Follows the first line in the help of each of the [`MIGRATION_COMMANDS`].
const MIGRATION_CHOICE: &str = "Which command is for what:
  migrate   Copies a Universal Kuma, zone or global, into a new Ikada
  takeover  Replaces the Kuma of a Kubernetes zone, whose resources stay in Kubernetes
  convert   Rewrites a mesh's resources in their newer forms, and replaces no control plane";

/// Replaces clap's list of commands by the [`GROUPS`]. It marks the commands as hidden, so the
/// result does not suit completion scripts.
pub fn group_commands(mut root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let lengths = root.get_subcommands().map(|it| it.get_name().len());
    let width = lengths.max().unwrap_or_default();

    let mut lists = String::new();
    for CommandGroup { task, commands } in GROUPS {
        lists += &format!("{header}{task} commands:{header:#}\n");
        for name in *commands {
            root = root.mut_subcommand(name, |mut command| {
                let about = command.get_about().cloned().unwrap_or_default();
                lists += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
                if MIGRATION_COMMANDS.contains(name) {
                    command = command.about(format!("{about}\n\n{MIGRATION_CHOICE}"));
                }
                command.hide(true)
            });
        }
        lists.push('\n');
    }

    root.override_usage("ikadactl [OPTIONS] <COMMAND>")
        .help_template(format!(
            "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{lists}{{all-args}}{{after-help}}"
        ))
}
