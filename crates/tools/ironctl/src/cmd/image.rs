//! `ironclad image`: pushes images to the cluster, and lists, loads, pulls and deletes those on nodes.
//!
//! On a worker, it manages only the local node, because a node has no access to other nodes'
//! images.

pub(crate) mod engine;
pub(crate) mod push;
pub(crate) mod registry;

use daemon::outln;
use shell::command;
use std::collections::BTreeMap;
use std::io::{Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use client::Client;
use client::client::Scope;
use daemon::Channel;
use flate2::read::GzDecoder;
use futures::{StreamExt as _, TryStreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};
use k8s_openapi::api::core::v1::Node;
use oci::credentials::{RegistryCredentials, credentials_from_auth_file};
use oci::registry::PushedImage;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use wire::apiserver::images_client::ImagesClient;
use wire::apiserver::list_images_reply::Image as Found;
use wire::apiserver::load_image_input::Input;
use wire::apiserver::{ListImagesRequest, LoadImageInput, PullImageRequest, RemoveImageRequest};

use crate::context::{ConnectionFlags, FIELD_MANAGER};
use crate::host_support::HostSupport;
use crate::printers::Table;
use daemon::block_on;
use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
pub use push::PruneArgs;

const CHUNK_BYTES: usize = 1 << 20;
const UPLOAD_QUEUE_SIZE: usize = 4;
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Number of image ID digits to print.
const ID_DIGITS: usize = 12;

/// Above this many nodes, the NODES column shows a count instead of names.
const NODES_NAMED_MAX: usize = 3;

/// The `image` commands.
#[derive(Debug, clap::Subcommand)]
pub enum ImageCommand {
    /// Push an image from the local Docker, Podman or Buildah to the cluster's registry
    Push(push::PushArgs),
    /// Delete the pushed images that nothing refers to, as an administrator
    Prune(push::PruneArgs),
    /// List the images on nodes
    #[command(alias = "ls")]
    List(ListArgs),
    /// Load images from an archive
    Load(LoadArgs),
    /// Pull images from a registry
    Pull(PullArgs),
    /// Delete images from nodes, or ironclad.internal/… from the cluster's registry
    #[command(aliases = ["rm", "remove"])]
    Delete(DeleteArgs),
}

/// Selects the nodes that an image command applies to.
#[derive(Debug, clap::Args)]
struct NodeSelection {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Use only this node; repeatable [default: all nodes, or the local node on a worker]
    #[arg(long, value_name = "NAME")]
    node: Vec<String>,
}

/// Arguments of `image list`.
#[derive(Debug, clap::Args)]
pub struct ListArgs {
    #[command(flatten)]
    nodes: NodeSelection,
    /// Show only images whose name contains this text
    #[arg(value_name = "TEXT")]
    name: Option<String>,
    /// Print only image IDs
    #[arg(long, short)]
    quiet: bool,
}

/// Arguments of `image load`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Accepts archives from `docker save`, `podman save` and `skopeo copy … \
         oci-archive:`,\noptionally compressed with gzip.\n\nExamples:\n  ironclad image load \
         web.tar\n  docker save web:1 | ironclad image load -\n  ironclad image load web.tar.gz \
         --node node-a")]
pub struct LoadArgs {
    #[command(flatten)]
    nodes: NodeSelection,
    /// Archives to load, or - for standard input
    #[arg(required = true, value_name = "FILE|-")]
    files: Vec<PathBuf>,
}

/// Arguments of `image pull`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad image pull registry.example/web:1
  ironclad image pull registry.example/web:1 --username ann --password-stdin < password")]
pub struct PullArgs {
    #[command(flatten)]
    nodes: NodeSelection,
    /// Images to pull
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
    /// Registry user name [default: from the credentials file]
    #[arg(long, requires = "password_stdin")]
    username: Option<String>,
    /// Read the password from standard input
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// Credentials file from `docker login` or `podman login` [default: ~/.docker/config.json]
    #[arg(long, value_name = "FILE")]
    authfile: Option<PathBuf>,
}

/// Arguments of `image delete`.
#[derive(Debug, clap::Args)]
pub struct DeleteArgs {
    #[command(flatten)]
    nodes: NodeSelection,
    /// Images to delete, by name or ID prefix
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
    /// Delete images even if containers use them
    #[arg(long, short)]
    force: bool,
}

/// Runs the command.
pub(crate) fn main(command: &ImageCommand, host: &dyn HostSupport) -> anyhow::Result<()> {
    block_on(async {
        match command {
            ImageCommand::Push(args) => push::push(args).await,
            ImageCommand::Prune(_) => Err(crate::needs_full_binary("image prune")),
            ImageCommand::List(args) => list_images(args, host).await,
            ImageCommand::Load(args) => load(args, host).await,
            ImageCommand::Pull(args) => pull(args, host).await,
            ImageCommand::Delete(args) => remove_images(args, host).await,
        }
    })
}

/// The selected nodes and a client for their images.
struct NodeImages {
    images: ImagesClient<Channel>,
    names: Vec<String>,
}

impl NodeSelection {
    async fn open(&self, host: &dyn HostSupport) -> anyhow::Result<NodeImages> {
        let selection = self.connection.selection();
        let data_dir = DataDir::new(selection.data_dir.as_deref());
        let is_remote = selection.context.is_some() || !selection.explicit_files().is_empty();
        let joined = if is_remote { None } else { JoinConfig::read(&data_dir)? };

        let (channel, mut names) = match joined {
            Some(joined) if joined.is_worker() && !data_dir.kubeconfig().exists() => {
                let local_node = joined.node;
                ensure!(
                    self.node.iter().all(|name| *name == local_node),
                    "this host is worker node {local_node} and cannot access other nodes. \
                         Run this command on a control-plane host"
                );

                (
                    host.local_images(&data_dir).await.map_err(|error| {
                        anyhow::anyhow!(
                            "{error:#}. Start the node with '{}'.",
                            host::layout::start_command(&data_dir)
                        )
                    })?,
                    vec![local_node],
                )
            }
            _ => (selection.resolve()?.open().await?.0, self.node.clone()),
        };

        if names.is_empty() {
            let client = Client::new(channel.clone(), "ironclad");
            let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
            names.extend(nodes.into_iter().filter_map(|node| node.metadata.name));
        }

        ensure!(
            !names.is_empty(),
            "the cluster has no nodes to hold images. Add one with 'ironclad token create'"
        );
        let images = ImagesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(NodeImages { images, names })
    }
}

async fn list_images(args: &ListArgs, host: &dyn HostSupport) -> anyhow::Result<()> {
    let nodes = match args.nodes.open(host).await {
        Err(error) if error.downcast_ref().is_some_and(client::Error::is_forbidden) => {
            return list_pushed_images(args).await;
        }
        opened => opened?,
    };
    let mut images_by_node = Vec::new();
    let mut errors = Vec::new();

    for node in &nodes.names {
        match nodes.images.clone().list(ListImagesRequest { node: node.clone() }).await {
            Ok(reply) => images_by_node.push((node.as_str(), reply.into_inner().images)),
            Err(status) => errors.push(format!("node {node}: {}", client::Error::from(status))),
        }
    }

    let lines = image_rows(&images_by_node, args.name.as_deref().unwrap_or_default());
    if args.quiet {
        let mut ids: Vec<&str> = lines.iter().map(|line| line[2].as_str()).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.iter().for_each(|id| outln!("{id}"));
    } else {
        let columns = if nodes.names.len() > 1 { 5 } else { 4 };
        let headings = ["IMAGE", "TAG", "IMAGE ID", "SIZE", "NODES"].map(str::to_owned).to_vec();
        let mut rows = vec![headings];
        rows.extend(lines);
        rows.iter_mut().for_each(|row| row.truncate(columns));
        daemon::print_stdout(&Table::default().format_rows(&rows));
    }

    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Shows what a user can see who may read only one namespace.
async fn list_pushed_images(args: &ListArgs) -> anyhow::Result<()> {
    let cluster = args.nodes.connection.selection().resolve()?;
    let client = Client::new(cluster.open().await?.0, FIELD_MANAGER);
    let namespace = cluster.connection.namespace.unwrap_or_else(|| "default".to_owned());
    let scope = Scope { namespace, ..Scope::default() };

    let (mut images, _) = client.list::<kinds::Image>(&scope).await?;
    images.retain(|image| image.spec.repository.contains(args.name.as_deref().unwrap_or_default()));
    eprintln!(
        "Your permissions do not cover the nodes. These images were pushed to namespace {}.",
        scope.namespace
    );

    if args.quiet {
        images.iter().for_each(|image| outln!("{}", image.spec.manifest.digest));
        return Ok(());
    }
    let mut rows = vec![["IMAGE", "TAG", "SIZE", "DIGEST"].map(str::to_owned).to_vec()];
    for kinds::Image { spec, .. } in images {
        let tag = spec.tag.unwrap_or_else(|| "<none>".to_owned());
        rows.push(vec![
            spec.repository,
            tag,
            format_size(spec.bytes),
            spec.manifest.digest.to_string(),
        ]);
    }
    daemon::print_stdout(&Table::default().format_rows(&rows));
    Ok(())
}

/// Builds one row per name and ID: name, tag, ID, size and nodes. Only names that contain
/// `name_filter` are listed.
fn image_rows(images_by_node: &[(&str, Vec<Found>)], name_filter: &str) -> Vec<Vec<String>> {
    let mut lines: BTreeMap<(String, String, String), (u64, Vec<&str>)> = BTreeMap::new();
    for (node, images) in images_by_node {
        for image in images {
            let id = image.id.trim_start_matches("sha256:");
            let id = id.get(..ID_DIGITS).unwrap_or(id);
            for (name, tag) in
                names_and_tags(image).into_iter().filter(|(name, _)| name.contains(name_filter))
            {
                let line = lines.entry((name, tag, id.to_owned())).or_default();
                line.0 = image.bytes;
                line.1.push(node);
            }
        }
    }

    let line = |((name, tag, id), (bytes, nodes)): (_, (u64, Vec<&str>))| {
        let nodes = match nodes.len() {
            count if count == images_by_node.len() => "all".to_owned(),
            count if count > NODES_NAMED_MAX => format!("{count} of {}", images_by_node.len()),
            _ => nodes.join(","),
        };
        vec![name, tag, id, format_size(bytes), nodes]
    };
    lines.into_iter().map(line).collect()
}

/// Returns an image's names and tags. An image that has only a digest has no tag.
fn names_and_tags(image: &Found) -> Vec<(String, String)> {
    let none = || "<none>".to_owned();
    let (digests, tags): (Vec<_>, Vec<_>) = image.names.iter().partition(|n| n.contains('@'));
    if tags.is_empty() {
        let digest = digests.first().and_then(|name| name.split_once('@'));
        return vec![(digest.map_or_else(none, |(name, _)| name.to_owned()), none())];
    }

    let split = |name: &&String| match name.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name.to_owned(), tag.to_owned()),
        _ => ((*name).clone(), none()),
    };
    tags.iter().map(split).collect()
}

/// Formats a size with three significant digits and decimal units, such as `749kB` or `1.24MB`.
pub fn format_size(bytes: u64) -> String {
    let mut unit = "B";
    let mut divisor = 1_u64;
    for larger_unit in ["kB", "MB", "GB", "TB"] {
        if bytes / divisor < 1000 {
            break;
        }
        (unit, divisor) = (larger_unit, divisor * 1000);
    }

    let whole = bytes / divisor;
    let thousandths = bytes % divisor * 1000 / divisor;
    match whole {
        _ if divisor == 1 || whole >= 100 => format!("{whole}{unit}"),
        10.. => format!("{whole}.{}{unit}", thousandths / 100),
        _ => format!("{whole}.{:02}{unit}", thousandths / 10),
    }
}

async fn pull(args: &PullArgs, host: &dyn HostSupport) -> anyhow::Result<()> {
    let mut password = String::new();
    if args.password_stdin {
        std::io::stdin().read_to_string(&mut password).context("cannot read the password")?;
    }

    let password = password.trim_end_matches(['\r', '\n']);
    let credentials = read_credentials_file(args.authfile.as_deref())?;
    let nodes = args.nodes.open(host).await?;
    let mut errors = Vec::new();

    for image in &args.images {
        let login = match &args.username {
            Some(username) => Some(RegistryCredentials {
                username: username.clone(),
                password: password.to_owned(),
            }),
            None => stored_login(image, &credentials)?,
        };
        let pulled = pull_on_nodes(&nodes, image, login.unwrap_or_default()).await;
        errors.extend(pulled.err().map(|error| error.to_string()));
    }

    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Returns the login for an image from an auth file, or from the credential helper that it names.
fn stored_login(image: &str, file: &[u8]) -> anyhow::Result<Option<RegistryCredentials>> {
    use docker_credential::{CredentialRetrievalError, DockerCredential};

    if let Some(login) = credentials_from_auth_file(image, file) {
        return Ok(Some(login));
    }

    let image = oci::reference::normalize_reference(image);
    let server = match image.split('/').next().unwrap_or_default() {
        "docker.io" => "https://index.docker.io/v1/",
        host => host,
    };
    match docker_credential::get_credential_from_reader(file, server) {
        Ok(DockerCredential::UsernamePassword(username, password)) => {
            Ok(Some(RegistryCredentials { username, password }))
        }
        Err(error @ CredentialRetrievalError::HelperCommunicationError) => {
            Err(error).context("cannot run Docker's credential helper. Pass --username instead")
        }
        // A helper also fails if it has no login for the registry.
        Ok(DockerCredential::IdentityToken(_)) | Err(_) => Ok(None),
    }
}

/// Reads the registry credentials file. A missing default file counts as empty.
fn read_credentials_file(auth_file: Option<&Path>) -> anyhow::Result<Vec<u8>> {
    let default_path = || std::env::home_dir().map(|home| home.join(".docker/config.json"));
    let Some(path) = auth_file.map(Path::to_owned).or_else(default_path) else {
        return Ok(Vec::new());
    };
    match std::fs::read(&path) {
        Err(error) if auth_file.is_none() && error.kind() == std::io::ErrorKind::NotFound => {
            Ok(Vec::new())
        }
        read => read.with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Pulls an image on all selected nodes concurrently and shows progress. `login` is the user name
/// and password, empty for an anonymous pull.
async fn pull_on_nodes(
    nodes: &NodeImages,
    image: &str,
    login: RegistryCredentials,
) -> anyhow::Result<()> {
    let request = |(index, node): (usize, &String)| {
        let RegistryCredentials { username, password } = login.clone();
        let node = node.clone();
        let image = image.to_owned();
        let request = PullImageRequest { node, image, username, password };
        let mut images = nodes.images.clone();
        let replies = async move { images.pull(request).await.map(tonic::Response::into_inner) };

        futures::stream::once(replies).try_flatten().map(move |reply| (index, reply)).boxed()
    };

    let mut replies = futures::stream::select_all(nodes.names.iter().enumerate().map(request));
    let mut progress = vec![(0, 0); nodes.names.len()];
    let mut errors = Vec::new();
    let bar = transfer_bar(image);

    while let Some((index, reply)) = replies.next().await {
        let node = &nodes.names[index];
        match reply {
            Ok(reply) if reply.id.is_empty() => {
                progress[index] = (reply.bytes_done, reply.bytes_total);
                bar.set_length(progress.iter().map(|layer| layer.1).sum());
                bar.set_position(progress.iter().map(|layer| layer.0).sum());
            }
            Ok(_) => bar.suspend(|| outln!("{image} pulled into node {node}")),
            Err(status) => errors.push(format!("node {node}: {}", client::Error::from(status))),
        }
    }

    bar.finish_and_clear();
    ensure!(errors.is_empty(), "cannot pull {image}: {}", errors.join("\n"));
    Ok(())
}

/// Returns a byte counter on standard error. It is hidden without a terminal, and cleared on drop.
pub(super) fn transfer_bar(label: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg}: {decimal_bytes} of {decimal_total_bytes}")
        .expect("the template is valid");
    ProgressBar::no_length().with_style(style).with_message(label.to_owned())
}

async fn remove_images(args: &DeleteArgs, host: &dyn HostSupport) -> anyhow::Result<()> {
    let mut errors = Vec::new();

    for image in &args.images {
        // A user who may push need not have access to the nodes, which collect their copies anyway.
        if let Some(pushed) = PushedImage::parse(image).filter(|_| args.nodes.node.is_empty()) {
            if push::delete(&args.nodes.connection, &pushed).await? {
                outln!("{pushed} deleted from the registry");
            } else {
                let namespace = &pushed.repository.namespace;
                errors.push(format!(
                    "no such image: {pushed}. List the images with '{}'",
                    command!("ironclad get images -n {}", namespace)
                ));
            }
            continue;
        }

        let nodes = args.nodes.open(host).await?;
        let mut may_exist = false;
        for node in &nodes.names {
            let node = node.clone();
            let force = args.force;
            let request = RemoveImageRequest { node: node.clone(), image: image.clone(), force };
            let removed = match nodes.images.clone().remove(request).await {
                Ok(reply) => reply.into_inner(),
                Err(status) => {
                    let error = client::Error::from(status);
                    errors.push(format!("cannot remove {image} from node {node}: {error}"));
                    may_exist = true;
                    continue;
                }
            };

            may_exist |= !removed.id.is_empty();
            let names = if removed.names.is_empty() { vec![removed.id] } else { removed.names };
            for name in names.iter().filter(|name| !name.is_empty()) {
                outln!("{name} removed from node {node}");
            }
        }

        if !may_exist {
            errors.push(format!(
                "no such image: {image}. List the images with 'ironclad image list'"
            ));
        }
    }

    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

async fn load(args: &LoadArgs, host: &dyn HostSupport) -> anyhow::Result<()> {
    let nodes = args.nodes.open(host).await?;
    let mut errors = Vec::new();

    for path in &args.files {
        let file = open_archive(path)?;
        for node in &nodes.names {
            let file = file.try_clone().context("cannot read the archive")?;
            match upload_archive(nodes.images.clone(), file, node).await {
                Ok(images) => {
                    images.iter().for_each(|image| outln!("{image} loaded into node {node}"));
                }
                Err(error) => {
                    errors.push(format!(
                        "cannot load {} into node {node}: {error:#}",
                        path.display()
                    ));
                }
            }
        }
    }

    ensure!(
        errors.is_empty(),
        "{}\nTo repeat this for one node, pass --node NAME.",
        errors.join("\n")
    );
    Ok(())
}

/// Opens the archive. Standard input is copied to a temporary file, so that it can be reread for
/// each node.
fn open_archive(path: &Path) -> anyhow::Result<std::fs::File> {
    if path.as_os_str() != "-" {
        return std::fs::File::open(path)
            .with_context(|| format!("cannot read {}", path.display()));
    }

    let mut file =
        tempfile::tempfile().context("cannot create a temporary file for standard input")?;
    std::io::copy(&mut std::io::stdin().lock(), &mut file).context("cannot read standard input")?;
    Ok(file)
}

/// Returns a reader that decompresses the archive if it is gzipped.
fn decompress(mut file: std::fs::File) -> std::io::Result<Box<dyn Read + Send>> {
    let mut magic = [0; 2];
    file.seek(SeekFrom::Start(0))?;

    let read = file.read(&mut magic)?;
    file.seek(SeekFrom::Start(0))?;

    if read == 2 && magic == [0x1f, 0x8b] {
        return Ok(Box::new(GzDecoder::new(file)));
    }

    Ok(Box::new(file))
}

/// Streams an archive to one node and returns the names of the imported images.
async fn upload_archive(
    mut images: ImagesClient<Channel>,
    file: std::fs::File,
    node: &str,
) -> anyhow::Result<Vec<String>> {
    let (sender, chunks) = mpsc::channel::<Bytes>(UPLOAD_QUEUE_SIZE);
    let mut archive = decompress(file).context("cannot read the archive")?;
    let reading = tokio::task::spawn_blocking(move || {
        loop {
            let mut chunk = Vec::new();
            archive.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;

            // If the receiver stopped, the RPC reports the reason.
            if chunk.is_empty() || sender.blocking_send(chunk.into()).is_err() {
                return Ok::<_, std::io::Error>(());
            }
        }
    });

    let message = |input| LoadImageInput { input: Some(input) };
    let first = futures::stream::iter([message(Input::Node(node.to_owned()))]);
    let rest = ReceiverStream::new(chunks).map(move |chunk| message(Input::Data(chunk)));
    let reply = images.load(first.chain(rest)).await;
    reading.await?.context("cannot read the archive")?;

    Ok(reply.map_err(client::Error::from)?.into_inner().images)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, names: &[&str], bytes: u64) -> Found {
        let names = names.iter().map(ToString::to_string).collect();
        Found { id: format!("sha256:{id}"), names, bytes }
    }

    #[test]
    fn rows_list_each_name_with_its_nodes() {
        let web = image("0123456789abcdef", &["r.example:5000/web:1", "r.example:5000/web:2"], 10);
        let old = image("ff", &["r.example/old@sha256:00"], 1_240_000);
        let found = [("a", vec![web.clone(), old]), ("b", vec![web, image("ee", &[], 749_900)])];
        let text: Vec<String> = image_rows(&found, "").iter().map(|line| line.join(" ")).collect();

        let want = [
            "<none> <none> ee 749kB b",
            "r.example/old <none> ff 1.24MB a",
            "r.example:5000/web 1 0123456789ab 10B all",
            "r.example:5000/web 2 0123456789ab 10B all",
        ];
        assert_eq!(text, want);
        assert_eq!(image_rows(&found, "web").len(), 2);
    }

    #[test]
    fn sizes_have_three_digits() {
        for (bytes, want) in
            [(999, "999B"), (1000, "1.00kB"), (72_950_000, "72.9MB"), (5_010_000_000, "5.01GB")]
        {
            assert_eq!(format_size(bytes), want);
        }
    }
}
