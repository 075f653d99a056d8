//! `ironclad kubectl`: runs the real kubectl with the selected cluster's credentials.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use host::connection::ClusterSelection;

/// Says how to get kubectl.
pub(crate) const INSTALL_HINT: &str = "Install it with your package manager, or as \
    https://kubernetes.io/docs/tasks/tools/ describes.";

/// Where the release packages have kubectl, relative to the parent of `bin`.
const PACKAGED_KUBECTL_DIR: &str = "libexec/ironclad";

/// The environment variable that counts how often `ironclad` and kubectl have run each other.
const DEPTH_VARIABLE: &str = "IRONCLAD_KUBECTL_DEPTH";

/// The count at which that is a loop. A plugin or an editor may run `ironclad` legitimately.
const DEPTH_MAX: u32 = 8;

/// Arguments of `kubectl`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Runs the kubectl in PATH, or else the one from Ironclad's package. \
--data-dir, --kubeconfig and\n--context select the cluster, as they do for 'ironclad get'. \
For kubectl's own help, run\n'ironclad kubectl help'.

Examples:
  ironclad kubectl get pods --sort-by .metadata.name
  ironclad kubectl --data-dir /srv/lab port-forward svc/web 8080:80")]
pub struct Args {
    /// The arguments for kubectl
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    pub(crate) arguments: Vec<OsString>,
}

/// A command line for kubectl, and the cluster that it selects.
#[derive(Debug, Default)]
struct Invocation {
    selection: ClusterSelection,
    arguments: Vec<OsString>,
}

impl Invocation {
    /// Reads the flags that select a cluster, and removes `--data-dir`, which kubectl lacks.
    fn parse(given: &[OsString]) -> anyhow::Result<Self> {
        let mut invocation = Self::default();
        let mut rest = given.iter();

        while let Some(argument) = rest.next() {
            // What follows belongs to the command in the container.
            if argument == "--" {
                invocation.arguments.push(argument.clone());
                invocation.arguments.extend(rest.cloned());
                break;
            }

            let following = rest.as_slice().first();
            if let Some(dir) = flag_value("--data-dir", argument, following)? {
                invocation.selection.data_dir = Some(dir.into());
                if argument == "--data-dir" {
                    rest.next();
                }
                continue;
            }

            if let Some(file) = flag_value("--kubeconfig", argument, following)? {
                invocation.selection.kubeconfig = Some(file.into());
            }
            if let Some(name) = flag_value("--context", argument, following)? {
                invocation.selection.context = Some(name.to_string_lossy().into_owned());
            }
            invocation.arguments.push(argument.clone());
        }

        Ok(invocation)
    }
}

/// Returns the value of `flag` if `argument` is that flag, as `--flag=VALUE` or `--flag VALUE`.
fn flag_value<'a>(
    flag: &str,
    argument: &'a OsStr,
    following: Option<&'a OsString>,
) -> anyhow::Result<Option<&'a OsStr>> {
    let value = match argument.as_bytes().strip_prefix(flag.as_bytes()) {
        Some([]) => following.map(OsString::as_os_str).unwrap_or_default(),
        Some([b'=', value @ ..]) => OsStr::from_bytes(value),
        _ => return Ok(None),
    };

    ensure!(!value.is_empty(), "{flag} needs a value");
    Ok(Some(value))
}

/// Returns the kubectl in `PATH`, or else the one that was installed with this binary.
#[must_use]
pub fn find() -> Option<PathBuf> {
    std::env::var_os("PATH").and_then(|search_path| find_in(&search_path)).or_else(|| {
        let own = std::env::current_exe().ok()?;
        find_in(own.parent()?.parent()?.join(PACKAGED_KUBECTL_DIR).as_os_str())
    })
}

/// Searches the absolute directories of `search_path`, and skips links to this binary.
fn find_in(search_path: &OsStr) -> Option<PathBuf> {
    let own = std::env::current_exe().and_then(std::fs::metadata).ok();
    let own_inode = own.map(|file| (file.dev(), file.ino()));

    let is_other_binary = |path: &Path| {
        path.metadata().is_ok_and(|file| {
            let is_executable = file.is_file() && file.mode() & 0o111 != 0;
            is_executable && own_inode != Some((file.dev(), file.ino()))
        })
    };

    let dirs = std::env::split_paths(search_path).filter(|dir| dir.is_absolute());
    dirs.map(|dir| dir.join("kubectl")).find(|path| is_other_binary(path))
}

/// Replaces this process with kubectl. Returns only on failure.
pub(crate) fn exec(arguments: &[OsString]) -> anyhow::Result<()> {
    let Invocation { selection, arguments } = Invocation::parse(arguments)?;
    let kubectl = find().with_context(|| {
        format!("this command needs kubectl, which is not in PATH. {INSTALL_HINT}")
    })?;

    let depth = std::env::var(DEPTH_VARIABLE).ok().and_then(|text| text.parse::<u32>().ok());
    let depth = depth.unwrap_or_default();
    ensure!(
        depth < DEPTH_MAX,
        "{} runs ironclad again, so it is not the real kubectl. {INSTALL_HINT}",
        kubectl.display()
    );

    let mut command = Command::new(&kubectl);
    command.args(arguments).env(DEPTH_VARIABLE, (depth + 1).to_string());

    // The variable, unlike the flag, takes several files and also reaches kubectl's plugins.
    match selection.files() {
        Ok(files) => {
            let list = std::env::join_paths(files)
                .context("KUBECONFIG cannot hold a path with a colon. Pass another path")?;
            command.env("KUBECONFIG", list);
        }
        // kubectl would fall back to another cluster.
        Err(error) if selection.data_dir.is_some() => return Err(error),
        // Some commands need no cluster, such as `kustomize`.
        Err(error) => eprintln!("warning: {error:#}"),
    }

    Err(command.exec()).with_context(|| format!("cannot run {}", kubectl.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn parse(line: &str) -> anyhow::Result<Invocation> {
        Invocation::parse(&Vec::from_iter(line.split(' ').map(OsString::from)))
    }

    #[test]
    fn data_dir_is_taken_out_of_the_arguments() {
        for (given, forwarded, data_dir) in [
            ("--data-dir /a get pods", "get pods", Some("/a")),
            ("get --data-dir=/a pods", "get pods", Some("/a")),
            ("get --data-directory /a", "get --data-directory /a", None),
            ("exec web -- app --data-dir /a", "exec web -- app --data-dir /a", None),
        ] {
            let invocation = parse(given).unwrap();
            assert_eq!(invocation.arguments.join(OsStr::new(" ")), *forwarded);
            assert_eq!(invocation.selection.data_dir, data_dir.map(PathBuf::from), "{given}");
        }

        assert!(parse("get pods --data-dir").is_err());
        assert!(parse("get pods --data-dir=").is_err());
    }

    #[test]
    fn kubeconfig_and_context_are_read_and_kept() {
        let invocation = parse("top --kubeconfig a --context=b").unwrap();

        assert_eq!(invocation.arguments.len(), 4);
        assert_eq!(invocation.selection.kubeconfig, Some(PathBuf::from("a")));
        assert_eq!(invocation.selection.context.as_deref(), Some("b"));
    }

    #[test]
    fn link_to_this_binary_is_not_kubectl() {
        let own = tempfile::tempdir().unwrap();
        let real = tempfile::tempdir().unwrap();
        symlink(std::env::current_exe().unwrap(), own.path().join("kubectl")).unwrap();
        symlink("/bin/sh", real.path().join("kubectl")).unwrap();

        let both = std::env::join_paths([own.path(), real.path()]).unwrap();
        assert_eq!(find_in(&both), Some(real.path().join("kubectl")));
        assert_eq!(find_in(own.path().as_os_str()), None);
    }
}
