//! Accepts flags before the subcommand, as kubectl does: `ironclad -n shop get pods`.
//!
//! clap ties a flag to the subcommand that declares it. Its global flags would also appear on
//! subcommands that ignore them, so the command line is reordered before it is parsed.

use std::ffi::OsString;

use clap::{Arg, Command};

/// Moves the names of subcommands in front of the flags that precede them. `arguments` excludes
/// the binary's name. A command line that cannot be understood is returned unchanged.
pub fn subcommands_first(command: &Command, mut arguments: Vec<OsString>) -> Vec<OsString> {
    let found = arguments.iter().enumerate().find_map(|(index, name)| {
        let subcommand = command.find_subcommand(name)?;
        are_flags_of(subcommand, &arguments[..index]).then_some((index, subcommand))
    });
    let Some((index, subcommand)) = found else { return arguments };

    let mut reordered = vec![arguments.remove(index)];
    reordered.extend(subcommands_first(subcommand, arguments));
    reordered
}

/// Returns whether `arguments` consists only of flags of `command`, each with its value.
fn are_flags_of(command: &Command, arguments: &[OsString]) -> bool {
    let mut arguments = arguments.iter();

    while let Some(argument) = arguments.next() {
        match needs_separate_value(command, &argument.to_string_lossy()) {
            Some(true) if arguments.next().is_none() => return false,
            Some(_) => {}
            None => return false,
        }
    }

    true
}

/// Returns whether the next argument is the value of `argument`, or `None` if it is not a flag of
/// `command`.
fn needs_separate_value(command: &Command, argument: &str) -> Option<bool> {
    let takes_value = |flag: &Arg| flag.get_action().takes_values();

    if let Some(long) = argument.strip_prefix("--") {
        let name = long.split('=').next().unwrap_or(long);
        let flag = find_flag(command, &|flag| flag.get_long() == Some(name))?;
        return Some(takes_value(flag) && !flag.is_require_equals_set() && name == long);
    }

    // In a group of short flags, whatever follows a flag with a value is that value.
    let mut letters = argument.strip_prefix('-').filter(|letters| !letters.is_empty())?.chars();
    while let Some(letter) = letters.next() {
        if takes_value(find_flag(command, &|flag| flag.get_short() == Some(letter))?) {
            return Some(letters.as_str().is_empty());
        }
    }

    Some(false)
}

/// Finds a flag of `command` or of its subcommands.
fn find_flag<'a>(command: &'a Command, is_match: &dyn Fn(&Arg) -> bool) -> Option<&'a Arg> {
    let own = command.get_arguments().find(|flag| is_match(flag));
    own.or_else(|| command.get_subcommands().find_map(|child| find_flag(child, is_match)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leading_flags_move_behind_the_subcommand() {
        for (given, expected) in [
            ("-n shop get pods", "get -n shop pods"),
            ("-n get get pods", "get -n get pods"),
            ("-nshop -A --context=a get pods", "get -nshop -A --context=a pods"),
            ("-f logs web", "logs -f web"),
            ("-f logs apply", "logs -f apply"),
            ("-itc app exec web -- get", "exec -itc app web -- get"),
            ("-n a rollout --context b status d/w", "rollout status -n a --context b d/w"),
            ("--data-dir get get pods", "get --data-dir get pods"),
            ("get -n shop pods", "get -n shop pods"),
            ("--help get", "--help get"),
            ("help get", "help get"),
            ("-n shop version", "-n shop version"),
        ] {
            let arguments = given.split(' ').map(OsString::from).collect();
            let reordered = subcommands_first(&crate::standalone::command_line(), arguments);
            assert_eq!(reordered.join(" ".as_ref()), *expected, "{given}");
        }
    }
}
