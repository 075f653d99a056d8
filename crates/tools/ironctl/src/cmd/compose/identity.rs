//! A project is more than its name: many folders are called `deploy`, and a file can name any namespace.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{bail, ensure};
use client::client::Scope;
use compose::{Project, labels};
use k8s_openapi::api::core::v1::Pod;
use kinds::compose_release::Origin;
use releases::history::History;
use shell::command;

use super::deployed::Deployed;
use crate::printers::escape_terminal;

pub(super) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Only commands that run none of a repository's hooks, filters or monitors may be passed.
fn git(dir: &Path, arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).current_dir(dir).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the same text for a remote's SSH and HTTPS addresses, without credentials.
fn normalize_remote(url: &str) -> String {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let address =
        address.rsplit('@').next().unwrap_or_default().split('?').next().unwrap_or_default();
    let (host, path) = address.split_once([':', '/']).unwrap_or((address, ""));

    let path = match path.split_once('/') {
        Some((port, rest)) if url.contains("://") && port.parse::<u16>().is_ok() => rest,
        _ => path,
    };
    format!("{host}/{}", path.trim_end_matches('/').trim_end_matches(".git")).to_lowercase()
}

pub(super) fn origin_of(project: &Project) -> Origin {
    let dir = project.dir.canonicalize().unwrap_or(project.dir.clone());
    let prefix = git(&dir, &["rev-parse", "--show-prefix"]).unwrap_or_default();
    let remote = git(&dir, &["config", "--get", "remote.origin.url"]);

    Origin {
        host: host_name(),
        directory: dir.display().to_string(),
        repository: remote.map(|url| format!("{}/{prefix}", normalize_remote(&url))),
        commit: git(&dir, &["rev-parse", "--short=12", "HEAD"]),
    }
}

/// Returns whether two folders are known to be different projects. `exists` looks for a folder here.
fn is_other_project(recorded: &Origin, own: &Origin, exists: impl Fn(&str) -> bool) -> bool {
    if recorded.host == own.host && recorded.directory == own.directory {
        return false;
    }
    // Two checkouts of one repository may be production and staging.
    let is_beside = recorded.host == own.host && exists(&recorded.directory);
    is_beside || (recorded.repository.is_some() && recorded.repository != own.repository)
}

/// Returns whether a release from `own` would record nothing new about where the project is.
pub(super) fn is_same_folder(recorded: &Origin, own: &Origin) -> bool {
    let is_in_place = recorded.host == own.host && recorded.directory == own.directory;
    let is_other_checkout = recorded.host != own.host && recorded.repository.is_some();
    recorded.repository == own.repository && (is_in_place || is_other_checkout)
}

/// Fails if the project of this name was deployed from another project's folder.
pub(super) fn check_origin(project: &Project, history: &History) -> anyhow::Result<()> {
    let Some(recorded) = history.current().map(|release| &release.spec.origin) else {
        return Ok(());
    };
    ensure!(
        !is_other_project(recorded, &origin_of(project), |dir| Path::new(dir).exists()),
        "the project {} was deployed from {}, so nothing was changed. If this is another app, give it \
         a name of its own in the file. If it is the same, pass {}",
        project.name,
        escape_terminal(&format!("{}:{}", recorded.host, recorded.directory)),
        command!("--project-name {}", project.name)
    );
    Ok(())
}

/// Fails if a namespace that only the folder has named is in use by something else. Its services
/// could read that namespace's Secrets.
pub(super) async fn check_namespace(deployed: &Deployed) -> anyhow::Result<()> {
    let namespace = deployed.namespace();
    let is_reserved = namespace == "default"
        || namespace.starts_with("kube-")
        || namespace.starts_with("ironclad-");

    if !is_reserved {
        let scope = Scope {
            namespace: namespace.to_owned(),
            labels: format!("!{}", labels::HELPER_OF),
            ..Scope::default()
        };
        if !deployed.api.list_public().await?.is_empty()
            || deployed.client().list::<Pod>(&scope).await?.0.is_empty()
        {
            return Ok(());
        }
    }
    bail!(
        "the project's name is that of the namespace {namespace}, which something else uses. Choose \
         another with --project-name, or pass {} to deploy there",
        command!("--namespace {}", namespace)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_is_the_same_over_ssh_and_https_and_has_no_token() {
        for url in [
            "git@example.com:me/Shop.git",
            "https://ci:token@example.com/me/shop",
            "ssh://git@example.com:22/me/shop.git/",
        ] {
            assert_eq!(normalize_remote(url), "example.com/me/shop", "{url}");
        }
    }

    #[test]
    fn folders_are_other_projects_only_with_evidence() {
        let origin = |host: &str, directory: &str, repository: Option<&str>| Origin {
            host: host.into(),
            directory: directory.into(),
            repository: repository.map(str::to_owned),
            commit: None,
        };

        for (recorded, own, expected) in [
            (origin("a", "/blog", None), origin("a", "/shop", None), true),
            (origin("a", "/moved", None), origin("a", "/shop", None), false),
            (origin("a", "/blog", None), origin("b", "/shop", None), false),
            (origin("a", "/one", Some("shop")), origin("a", "/two", Some("shop")), true),
            (origin("a", "/one", Some("shop")), origin("b", "/two", Some("shop")), false),
            (origin("a", "/one", Some("shop")), origin("b", "/two", None), true),
            (origin("a", "/work", Some("blog")), origin("b", "/work", Some("shop")), true),
            (origin("a", "/shop", Some("old")), origin("a", "/shop", Some("renamed")), false),
        ] {
            assert_eq!(
                is_other_project(&recorded, &own, |dir| dir != "/moved"),
                expected,
                "{recorded:?} {own:?}"
            );
        }
    }
}
