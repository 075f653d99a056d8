//! `ironclad compose cp`, with the rules of `docker cp`. The image needs no `tar`.

use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use file_transfer::{Owners, Receiver, path_of};
use wire::apiserver::file_chunk::Chunk;
use wire::apiserver::file_entry::Kind;
use wire::apiserver::{FileChunk, FileEntry};

use super::ProjectFlags;
use super::deployed::Deployed;
use super::exec::{by_index, running_containers};
use super::files::{ReadMode, RemotePath};

#[derive(Debug, clap::Args)]
#[command(mut_arg("file", |arg| arg.short('f')))]
pub(super) struct CopyArgs {
    #[command(flatten)]
    pub(super) project: ProjectFlags,
    /// A file or directory. DIR/. stands for its contents
    #[arg(value_name = "[SERVICE:]SOURCE")]
    source: String,
    /// Its new name, or an existing directory
    #[arg(value_name = "[SERVICE:]TARGET")]
    target: String,
    /// Keep the owners of the files that come from a container
    #[arg(long, short)]
    archive: bool,
    /// Which of several containers, from 1 [default: from the first, or to all]
    #[arg(long, value_name = "NUMBER")]
    index: Option<usize>,
}

/// Splits `SERVICE:PATH`.
fn split_service(argument: &str) -> Option<(&str, &str)> {
    argument
        .split_once(':')
        .filter(|(service, _)| !service.contains('/') && !service.starts_with('.'))
}

/// Where a copy goes.
#[derive(Debug, PartialEq, Eq)]
struct Destination {
    /// It exists.
    directory: PathBuf,
    /// The name of the source in it. It is empty if only the contents are copied.
    name: PathBuf,
}

impl Destination {
    fn of(source: &str, target: &Path, is_directory: bool) -> Self {
        if !is_directory {
            return Self {
                directory: target.parent().unwrap_or(target).to_owned(),
                name: target.file_name().unwrap_or_default().into(),
            };
        }
        let name = if source.ends_with("/.") { None } else { Path::new(source).file_name() };
        Self { directory: target.to_owned(), name: name.unwrap_or_default().into() }
    }

    /// Returns whether an entry stands for the existing directory, which keeps its owner and mode.
    fn is_itself(&self, entry: &FileEntry) -> bool {
        entry.path.is_empty() && self.name.as_os_str().is_empty()
    }
}

pub(super) async fn run(deployed: &Deployed, args: &CopyArgs) -> anyhow::Result<()> {
    let remote = |container, path: &str| RemotePath {
        deployed,
        container,
        path: format!("/{}", path.trim_start_matches('/')),
    };

    match (split_service(&args.source), split_service(&args.target)) {
        (Some((service, path)), None) => {
            let container =
                by_index(&running_containers(deployed, service).await?, args.index.unwrap_or(1))?;
            download(&remote(container, path), args).await
        }
        (None, Some((service, path))) => {
            let mut containers = running_containers(deployed, service).await?;
            if let Some(index) = args.index {
                containers = vec![by_index(&containers, index)?];
            }
            for container in containers {
                upload(&args.source, remote(container, path)).await?;
            }
            Ok(())
        }
        _ => bail!("exactly one of the two paths must begin with SERVICE:"),
    }
}

async fn download(source: &RemotePath<'_>, args: &CopyArgs) -> anyhow::Result<()> {
    let mut tree = source
        .read(ReadMode::Live)
        .await?
        .with_context(|| format!("{} does not exist", args.source))?;
    let target = std::path::absolute(&args.target)?;
    let destination = Destination::of(&source.path, &target, target.is_dir());
    ensure!(
        destination.directory.is_dir(),
        "the directory {} does not exist",
        destination.directory.display()
    );

    let owners = if args.archive { Owners::Preserve } else { Owners::Ignore };
    let mut receiver = Receiver::new(&destination.directory, owners);
    let mut next = Some(Chunk::Entry(tree.root.clone()));
    while let Some(mut chunk) = next {
        if let Chunk::Entry(entry) = &mut chunk {
            entry.is_conditional = destination.is_itself(entry);
            let path = PathBuf::from_iter(destination.name.iter().chain(path_of(entry)));
            entry.path = path.into_os_string().into_vec().into();
        }
        receiver
            .receive(FileChunk { chunk: Some(chunk) })
            .with_context(|| format!("cannot write {}", args.target))?;
        next = tree.next().await?;
    }
    Ok(receiver.finish().map(drop)?)
}

async fn upload(source: &str, target: RemotePath<'_>) -> anyhow::Result<()> {
    let mut entries =
        file_transfer::list(source.as_ref()).with_context(|| format!("cannot read {source}"))?;
    let is_directory = match target.read(ReadMode::OnlyEntries).await?.map(|tree| tree.root.kind())
    {
        Some(Kind::Symlink) => {
            target.join(".").read(ReadMode::OnlyEntries).await.is_ok_and(|tree| tree.is_some())
        }
        kind => kind == Some(Kind::Directory),
    };
    ensure!(
        is_directory || !target.path.ends_with('/') || Path::new(source).is_dir(),
        "the directory {} does not exist",
        target.path
    );

    let destination = Destination::of(source, target.path.as_ref(), is_directory);
    entries.retain(|entry| !destination.is_itself(entry));
    let directory = RemotePath { path: destination.directory.display().to_string(), ..target };
    let source = PathBuf::from(source);

    let written = directory.write(move |emit| {
        Ok(entries
            .into_iter()
            .try_for_each(|entry| file_transfer::send(&source, entry, &destination.name, emit))?)
    });
    written.await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_follows_the_rules_of_docker_cp() {
        for (source, is_directory, directory, name) in [
            ("a/site", true, "/var/www", "site"),
            ("a/site/", true, "/var/www", "site"),
            ("a/site/.", true, "/var/www", ""),
            ("a/site", false, "/var", "www"),
        ] {
            let expected = Destination { directory: directory.into(), name: name.into() };
            assert_eq!(
                Destination::of(source, "/var/www".as_ref(), is_directory),
                expected,
                "{source}"
            );
        }
    }
}
