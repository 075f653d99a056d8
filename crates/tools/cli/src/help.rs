//! The top-level help, which lists the commands in titled groups, as kubectl's does.
//!
//! clap has headings for flags but not for subcommands, so the list is written into the template.

use clap::Command;

/// The title of each group and its commands, in the order in which the help shows them.
const GROUPS: [(&str, &[&str]); 6] = [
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
            "token",
            "backup",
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
    ("Other commands", &["sandbox", "migrate", "version", "completion"]),
    ("Expert commands", &["daemon", "simulate"]),
];

/// The width of the column of command names, in characters.
const NAME_WIDTH: usize = 16;

/// Makes the help of `command` list its subcommands in groups.
pub(crate) fn with_groups(command: Command) -> Command {
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();

    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");

        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let name = subcommand.get_name();
            let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:NAME_WIDTH$}{literal:#} {about}\n");
        }
    }

    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let command = crate::command_line();
        let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();

        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_shows_groups_and_fits_the_terminal() {
        let help = crate::command_line().render_help().to_string();

        assert!(help.contains("\n\nHost commands:\n  up  "), "{help}");
        assert!(help.contains("--version"), "{help}");
        assert!(help.lines().all(|line| line.chars().count() <= 100), "{help}");
    }
}
