//! Makes host commands, such as `doctor`, find the cluster that client commands find.
//!
//! If `--data-dir` is missing and `KUBECONFIG` selects a cluster on this host, the flag is added to
//! the command line. A variable is easily forgotten, so it never decides where data is created or
//! deleted.

use std::ffi::OsString;

use anyhow::bail;
use clap::{ArgMatches, Command};
use host::connection::KubeconfigTarget;
use host::data_dir::DataDir;
use ironctl::context::ClusterFlags;

/// What a host command does with its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    /// It works with an existing cluster, and keeps its data.
    Use,
    /// It may create a cluster.
    Create,
    /// It deletes or replaces data.
    Destroy,
    /// It manages the systemd services, and has no `--data-dir`.
    Services,
}

/// A host command that was given no `--data-dir`.
#[derive(Debug)]
struct HostCommand {
    /// The number of words in its name.
    words: usize,
    access: Access,
}

/// Adds `--data-dir` to `arguments` if `KUBECONFIG` implies it. `arguments` starts with the names
/// of the subcommands, and `matches` is its parsed form.
///
/// # Errors
/// Fails if the command creates or deletes data, and it is unclear which directory the user means.
pub(crate) fn add_data_dir(
    command: &Command,
    matches: &ArgMatches,
    arguments: &mut Vec<OsString>,
) -> anyhow::Result<()> {
    let Some(HostCommand { words, access }) = host_command(command, matches) else { return Ok(()) };

    if let Some(data_dir) = select(access, KubeconfigTarget::detect(), &DataDir::new(None))? {
        arguments.insert(words, "--data-dir".into());
        arguments.insert(words + 1, data_dir.dir().into());
    }
    Ok(())
}

/// Returns the data directory of the selected cluster, or `None` if that runs on other hosts.
pub(crate) fn local_data_dir(target: &ClusterFlags) -> anyhow::Result<Option<DataDir>> {
    let selection = target.selection();
    let own = DataDir::new(selection.data_dir.as_deref());
    let has_flag = selection.kubeconfig.is_some() || selection.context.is_some();

    let has_variable = !selection.explicit_files().is_empty();
    if !has_flag && !has_variable && (selection.data_dir.is_some() || own.has_cluster()) {
        return Ok(Some(own));
    }

    match selection.resolve() {
        Ok(selected) => Ok(selected.local),
        Err(error) if has_flag => Err(error),
        // KUBECONFIG is often set before the cluster exists.
        Err(_) => Ok(Some(own)),
    }
}

/// Classifies the parsed command. Returns `None` for a client command, or if it has `--data-dir`.
fn host_command(mut command: &Command, mut matches: &ArgMatches) -> Option<HostCommand> {
    let mut names = Vec::new();
    while let Some((name, child_matches)) = matches.subcommand() {
        command = command.find_subcommand(name)?;
        matches = child_matches;
        names.push(name);
    }

    let has_flag = |id: &str| command.get_arguments().any(|flag| flag.get_id() == id);
    // A namespace is restored through the API alone, unless a file has its objects.
    let restores_on_host = matches!(names.as_slice(), ["restore"] | ["backup", "restore"])
        && (matches.contains_id("source") || !matches.contains_id("namespace"));

    let access = match names.as_slice() {
        _ if has_flag("root") && matches.contains_id("root") => return None,
        ["install" | "upgrade" | "uninstall"] if !has_flag("data_dir") => Access::Services,
        _ if (has_flag("context") && !restores_on_host) || !has_flag("data_dir") => return None,
        _ if matches.contains_id("data_dir") => return None,
        _ if has_flag("purge") && matches.get_flag("purge") => Access::Destroy,
        ["restore"] | ["backup", "restore"] | ["cluster", "reset"] => Access::Destroy,
        ["doctor" | "down" | "restart" | "kubeconfig"]
        | ["backup" | "certificate" | "cluster" | "config" | "secrets-encrypt", _] => Access::Use,
        _ => Access::Create,
    };

    Some(HostCommand { words: names.len(), access })
}

/// Returns the data directory to use instead of `default`, if any. Prints a note if the user may
/// have meant another cluster.
fn select(
    access: Access,
    target: KubeconfigTarget,
    default: &DataDir,
) -> anyhow::Result<Option<DataDir>> {
    let default_dir = default.dir().display();

    match (target, access) {
        (KubeconfigTarget::Default, _) => {}
        (_, Access::Services) => {
            eprintln!("note: acting on this host's services, whichever cluster KUBECONFIG selects.")
        }
        (KubeconfigTarget::Local(selected), Access::Use) => {
            if default.has_cluster() {
                let dir = selected.dir().display();
                eprintln!("note: acting on {dir}, which KUBECONFIG selects, not on {default_dir}.");
            }
            return Ok(Some(selected));
        }
        (KubeconfigTarget::Local(selected), Access::Create | Access::Destroy) => bail!(
            "KUBECONFIG selects the cluster in {dir}, but the default data directory is \
             {default_dir}. Nothing was changed. Pass '--data-dir {dir}' or '--data-dir \
             {default_dir}'.",
            dir = selected.dir().display()
        ),
        (KubeconfigTarget::Elsewhere, Access::Destroy) if default.has_cluster() => bail!(
            "this command acts on {default_dir} on this host, but KUBECONFIG may select another \
             cluster. Nothing was changed. To continue, pass '--data-dir {default_dir}'."
        ),
        (KubeconfigTarget::Elsewhere, _) => eprintln!(
            "note: acting on {default_dir} on this host, whichever cluster KUBECONFIG selects."
        ),
    }

    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_classified_by_what_they_do_to_data() {
        for (line, expected) in [
            ("status", None),
            ("doctor", Some(Access::Use)),
            ("stop", Some(Access::Use)),
            ("backup verify a", Some(Access::Use)),
            ("backup restore -n shop", None),
            ("backup restore --at 1h", Some(Access::Destroy)),
            ("up", Some(Access::Create)),
            ("join", Some(Access::Create)),
            ("migrate --from-etcd http://a:1 --pki b", Some(Access::Create)),
            ("stop --purge", Some(Access::Destroy)),
            ("restore a", Some(Access::Destroy)),
            ("backup restore a", Some(Access::Destroy)),
            ("cluster reset", Some(Access::Destroy)),
            ("down --purge --data-dir /a", None),
            ("get pods", None),
            ("completion bash", None),
        ] {
            let matches = crate::parse(&crate::tests::arguments(line)).unwrap();
            let found = host_command(&crate::command_line(), &matches);
            assert_eq!(found.map(|command| command.access), expected, "{line}");
        }
    }

    #[test]
    fn kubeconfig_never_decides_where_data_is_created_or_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let default = DataDir::new(Some(dir.path()));
        let other = DataDir::new(Some(dir.path().join("other").as_path()));
        let local = || KubeconfigTarget::Local(other.clone());

        assert_eq!(select(Access::Use, local(), &default).unwrap().unwrap().dir(), other.dir());
        assert!(select(Access::Create, local(), &default).is_err());
        assert!(select(Access::Destroy, local(), &default).is_err());

        // A restore on a new host has nothing to destroy.
        assert!(select(Access::Destroy, KubeconfigTarget::Elsewhere, &default).unwrap().is_none());

        std::fs::write(default.kubeconfig(), "").unwrap();
        assert!(select(Access::Destroy, KubeconfigTarget::Elsewhere, &default).is_err());
        assert!(select(Access::Destroy, KubeconfigTarget::Default, &default).unwrap().is_none());
        assert!(select(Access::Use, KubeconfigTarget::Elsewhere, &default).unwrap().is_none());
    }
}
