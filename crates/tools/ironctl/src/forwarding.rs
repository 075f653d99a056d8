//! Forwards to kubectl the commands and flags that the built-in client lacks.
//!
//! Only a command line that failed to parse is forwarded, so nothing has been done yet. kubectl's
//! commands are listed by name, so that a typo still gets clap's suggestion.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};

use crate::cmd::kubectl;

/// The commands that only kubectl has.
const KUBECTL_COMMANDS: &[&str] = &[
    "annotate",
    "api-resources",
    "api-versions",
    "auth",
    "autoscale",
    "certificate approve",
    "certificate deny",
    "cluster-info",
    "config current-context",
    "config get-contexts",
    "config set-context",
    "config use-context",
    "config view",
    "cordon",
    "cp",
    "create",
    "debug",
    "diff",
    "drain",
    "edit",
    "events",
    "explain",
    "expose",
    "kustomize",
    "label",
    "patch",
    "plugin",
    "port-forward",
    "proxy",
    "replace",
    "rollout pause",
    "rollout resume",
    "run",
    "set",
    "taint",
    "top",
    "uncordon",
];

/// The commands that both clients have, and for which kubectl has more flags.
const SHARED_COMMANDS: &[&str] =
    &["apply", "attach", "delete", "describe", "exec", "get", "logs", "rollout", "scale", "wait"];

/// Why a command line goes to kubectl.
#[derive(Debug, PartialEq, Eq)]
enum Reason {
    /// It is `ironclad kubectl` with flags in front. The word `kubectl` is at `index`.
    Requested { index: usize },
    /// The built-in client lacks the command.
    MissingCommand,
    /// The built-in client lacks a flag, or this value of it.
    MissingFlag,
}

/// Handles `arguments` that failed to parse with `error`: replaces this process with kubectl, or
/// prints the error and exits. Returns only if kubectl cannot be run.
pub fn forward_or_exit(mut arguments: Vec<OsString>, error: &clap::Error) -> anyhow::Result<()> {
    match reason_to_forward(&arguments, error.kind()) {
        None => error.exit(),
        Some(Reason::Requested { index }) => {
            arguments.remove(index);
        }
        Some(Reason::MissingCommand) => {}
        Some(Reason::MissingFlag) if kubectl::find().is_none() => {
            eprintln!(
                "note: kubectl has more flags, but is not in PATH. {}",
                kubectl::INSTALL_HINT
            );
            error.exit()
        }
        Some(Reason::MissingFlag) => {
            let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
            let flag = flag.unwrap_or_default();
            eprintln!("note: running kubectl, because ironclad does not support '{flag}' as given");
        }
    }

    kubectl::exec(&arguments)
}

fn reason_to_forward(arguments: &[OsString], error: ErrorKind) -> Option<Reason> {
    let is_about_flag = matches!(
        error,
        ErrorKind::UnknownArgument | ErrorKind::TooManyValues | ErrorKind::ValueValidation
    );
    if !is_about_flag && error != ErrorKind::InvalidSubcommand {
        return None;
    }

    let index = next_word(arguments, 0)?;
    let verb = arguments[index].to_str()?;
    let second = next_word(arguments, index + 1).and_then(|next| arguments[next].to_str());
    let two_words = format!("{verb} {}", second.unwrap_or_default());

    if verb == "kubectl" {
        Some(Reason::Requested { index })
    } else if KUBECTL_COMMANDS.contains(&verb) || KUBECTL_COMMANDS.contains(&two_words.as_str()) {
        Some(Reason::MissingCommand)
    } else {
        (is_about_flag && SHARED_COMMANDS.contains(&verb)).then_some(Reason::MissingFlag)
    }
}

/// Returns the index of the first argument from `start` that is neither a flag nor its value. Like
/// kubectl, it assumes that a flag in front of a command takes a value.
fn next_word(arguments: &[OsString], start: usize) -> Option<usize> {
    let mut index = start;

    loop {
        index += match arguments.get(index)?.as_encoded_bytes() {
            [b'-', b'-', name @ ..] if !name.contains(&b'=') => 2,
            [b'-', _] => 2,
            [b'-', ..] => 1,
            _ => return Some(index),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(line: &str) -> Option<Reason> {
        let arguments = crate::standalone::tests::arguments(line);
        reason_to_forward(&arguments, crate::standalone::parse(&arguments).err()?.kind())
    }

    #[test]
    fn commands_that_only_kubectl_has_are_forwarded() {
        for name in KUBECTL_COMMANDS {
            for flags in ["", "-n get ", "-nshop --data-dir=/a --context b "] {
                let line = format!("{flags}{name} x");
                assert_eq!(reason(&line), Some(Reason::MissingCommand), "{line}");
            }
        }

        assert_eq!(reason("--data-dir /a kubectl get pods"), Some(Reason::Requested { index: 2 }));
    }

    #[test]
    fn flags_that_only_kubectl_has_are_forwarded() {
        for line in [
            "get pods --sort-by .metadata.name",
            "get pods -o custom-columns=NAME:.metadata.name",
            "get pods --watch=false",
            "-A get pods -L app",
            "--as bob get pods",
            "apply -k .",
            "delete pod web --dry-run=server",
            "rollout status deploy/web --revision 2",
        ] {
            assert_eq!(reason(line), Some(Reason::MissingFlag), "{line}");
        }
    }

    #[test]
    fn own_commands_and_typos_are_not_forwarded() {
        for line in [
            "get pods -o wide",
            "get",
            "get --help",
            "help create",
            "exec web -- ls --sort-by size",
            "statsu",
            "rollout statsu deploy/web",
            "config set a b",
            "down --dry-run",
            "node drain n1 --ignore-daemonsets",
            "-n create up",
        ] {
            assert_eq!(reason(line), None, "{line}");
        }
    }
}
