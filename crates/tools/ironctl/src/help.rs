//! The top-level help, which lists the commands in titled groups, as kubectl's does.
//!
//! clap has headings for flags but not for subcommands, so the list is written into the template.

use clap::Command;

/// The title of each group and its commands, in the order in which the help shows them.
pub const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Host commands",
        &["up", "join", "down", "restart", "install", "upgrade", "uninstall", "config"],
    ),
    (
        "Cluster commands",
        &[
            "cluster",
            "node",
            "volume",
            "access",
            "token",
            "backup",
            "notify",
            "certificate",
            "secrets-encrypt",
            "kubeconfig",
        ],
    ),
    (
        "Application commands",
        &[
            "compose", "apply", "get", "delete", "scale", "rollout", "wait", "image", "ingress",
            "kubectl",
        ],
    ),
    (
        "Troubleshooting commands",
        &[
            "status", "why", "doctor", "describe", "history", "undo", "undelete", "logs", "exec",
            "attach", "ui",
        ],
    ),
    ("Other commands", &["sandbox", "envtest", "migrate", "version", "completion"]),
    ("Expert commands", &["daemon", "simulate"]),
];

/// The width of the column of command names, in characters.
const NAME_WIDTH: usize = 16;

/// Makes the help of `command` list its subcommands in groups.
pub fn with_groups(command: Command) -> Command {
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();

    for (title, names) in GROUPS {
        let present = Vec::from_iter(names.iter().filter_map(|name| command.find_subcommand(name)));
        if !present.is_empty() {
            template += &format!("\n{header}{title}:{header:#}\n");
        }

        for subcommand in present {
            let name = subcommand.get_name();
            let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:NAME_WIDTH$}{literal:#} {about}\n");
        }
    }

    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}
