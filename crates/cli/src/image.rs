//! `ironclad image`: the images that nodes have, with a registry and without one.
//!
//! On a machine that has joined a cluster it is about this machine's own: a node may not see those of others.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use client::Client;
use client::client::Scope;
use daemon::Channel;
use flate2::read::GzDecoder;
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Node;
use node_agent::images::credentials::login_of_file;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use wire::apiserver::images_client::ImagesClient;
use wire::apiserver::list_images_reply::Image as Found;
use wire::apiserver::load_image_input::Input;
use wire::apiserver::{ListImagesRequest, LoadImageInput, PullImageRequest, RemoveImageRequest};

use crate::layout::Layout;
use crate::member::Member;
use crate::table::Table;
use crate::target::{self, block};

const CHUNK_BYTES: usize = 1 << 20;
const MESSAGES_QUEUED: usize = 4;
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// As many digits of an id as people need to tell images apart.
const ID_DIGITS: usize = 12;
/// More nodes than this are counted, not named.
const NODES_NAMED_MAX: usize = 3;

/// The `image` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Image {
    /// List the images that nodes have
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Load the images of an archive
    Load(Load),
    /// Fetch images from their registry
    Pull(Pull),
    /// Remove images
    #[command(visible_alias = "remove")]
    Rm(Rm),
}

/// Whose images a command is about.
#[derive(Debug, clap::Args)]
struct Place {
    /// Where the cluster keeps everything [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Only this node [default: every node; on a machine that has joined, its own]
    #[arg(long, value_name = "NAME")]
    node: Vec<String>,
}

/// Arguments of `image ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct Ls {
    #[command(flatten)]
    place: Place,
    /// Only images whose name has this in it
    #[arg(value_name = "TEXT")]
    name: Option<String>,
    /// Print nothing but ids
    #[arg(long, short)]
    quiet: bool,
}

/// Arguments of `image load`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The archive is what `docker save`, `podman save` or `skopeo copy … oci-archive:` writes,
also compressed by gzip.

Examples:
  ironclad image load web.tar
  docker save web:1 | ironclad image load -
  ironclad image load web.tar.gz --node node-a"
)]
pub(crate) struct Load {
    #[command(flatten)]
    place: Place,
    /// The archive; - reads standard input
    #[arg(required = true, value_name = "FILE|-")]
    files: Vec<PathBuf>,
}

/// Arguments of `image pull`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad image pull registry.example/web:1
  ironclad image pull registry.example/web:1 --username ann --password-stdin < password")]
pub(crate) struct Pull {
    #[command(flatten)]
    place: Place,
    /// The images
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
    /// Who asks the registry [default: as the file of logins says]
    #[arg(long, requires = "password_stdin")]
    username: Option<String>,
    /// Read the password from standard input
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// Where `docker login` or `podman login` has written who we are [default: ~/.docker/config.json]
    #[arg(long, value_name = "FILE")]
    authfile: Option<PathBuf>,
}

/// Arguments of `image rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct Rm {
    #[command(flatten)]
    place: Place,
    /// The images, by name or the beginning of their id
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
    /// Also those that containers use
    #[arg(long, short)]
    force: bool,
}

/// Runs the command.
pub(crate) fn main(command: &Image) -> anyhow::Result<()> {
    block(async {
        match command {
            Image::Ls(args) => ls(args).await,
            Image::Load(args) => load(args).await,
            Image::Pull(args) => pull(args).await,
            Image::Rm(args) => rm(args).await,
        }
    })
}

/// Nodes, and the way to their images.
struct Nodes {
    images: ImagesClient<Channel>,
    names: Vec<String>,
}

impl Place {
    async fn open(&self) -> anyhow::Result<Nodes> {
        let layout = Layout::new(self.data_dir.as_deref());
        let (channel, mut names) = match Member::open(&layout)? {
            Some(member) if !layout.kubeconfig().exists() => {
                let own = member.place.node;
                ensure!(
                    self.node.iter().all(|name| *name == own),
                    "this machine is node {own} and has no access to others: run this where the cluster was started"
                );
                (here(&layout).await.context("is this node running?")?, vec![own])
            }
            _ => (target::channel(&layout)?, self.node.clone()),
        };
        if names.is_empty() {
            let client = Client::new(channel.clone(), "ironclad");
            let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
            names.extend(nodes.into_iter().filter_map(|node| node.metadata.name));
        }
        ensure!(!names.is_empty(), "the cluster has no nodes");
        let images = ImagesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Nodes { images, names })
    }
}

/// The images of this machine's own runtime, as its node agent would serve them.
async fn here(layout: &Layout) -> anyhow::Result<Channel> {
    let ctx = daemon::Context::new(CancellationToken::new());
    let images = node_agent::images_here(&crate::node::agent_of(layout), &ctx).await?;
    let routes = tonic::service::Routes::new(images.server()).prepare();
    Ok(daemon::net::channel::in_memory(routes, ()))
}

async fn ls(args: &Ls) -> anyhow::Result<()> {
    let nodes = args.place.open().await?;
    let (mut found, mut silent) = (Vec::new(), Vec::new());
    for node in &nodes.names {
        match nodes.images.clone().list(ListImagesRequest { node: node.clone() }).await {
            Ok(reply) => found.push((node.as_str(), reply.into_inner().images)),
            Err(status) => silent.push(format!("node {node}: {}", client::Error::from(status))),
        }
    }
    let lines = lines(&found, args.name.as_deref().unwrap_or_default());
    if args.quiet {
        let mut ids: Vec<&str> = lines.iter().map(|line| line[2].as_str()).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.iter().for_each(|id| crate::say!("{id}"));
    } else {
        let columns = if nodes.names.len() > 1 { 5 } else { 4 };
        let head = ["IMAGE", "TAG", "IMAGE ID", "SIZE", "NODES"].map(str::to_owned).to_vec();
        let mut rows = vec![head];
        rows.extend(lines);
        rows.iter_mut().for_each(|row| row.truncate(columns));
        crate::tell(&Table::default().lines(&rows));
    }
    ensure!(silent.is_empty(), "{}", silent.join("\n"));
    Ok(())
}

/// A line for each name and id: name, tag, id, size and who has it.
fn lines(found: &[(&str, Vec<Found>)], text: &str) -> Vec<Vec<String>> {
    let mut lines: BTreeMap<(String, String, String), (u64, Vec<&str>)> = BTreeMap::new();
    for (node, images) in found {
        for image in images {
            let id = image.id.trim_start_matches("sha256:");
            let id = id.get(..ID_DIGITS).unwrap_or(id);
            for (name, tag) in names(image).into_iter().filter(|(name, _)| name.contains(text)) {
                let line = lines.entry((name, tag, id.to_owned())).or_default();
                line.0 = image.bytes;
                line.1.push(node);
            }
        }
    }
    let line = |((name, tag, id), (bytes, nodes)): (_, (u64, Vec<&str>))| {
        let nodes = match nodes.len() {
            count if count == found.len() => "all".to_owned(),
            count if count > NODES_NAMED_MAX => format!("{count} of {}", found.len()),
            _ => nodes.join(","),
        };
        vec![name, tag, id, size(bytes), nodes]
    };
    lines.into_iter().map(line).collect()
}

/// What an image is called, with its tags. One that has only a digest left has no tag.
fn names(image: &Found) -> Vec<(String, String)> {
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

/// Bytes in three digits, as registries count: `749kB`, `1.24MB`.
fn size(bytes: u64) -> String {
    let (mut unit, mut one) = ("B", 1_u64);
    for next in ["kB", "MB", "GB", "TB"] {
        if bytes / one < 1000 {
            break;
        }
        (unit, one) = (next, one * 1000);
    }
    let (whole, thousandths) = (bytes / one, bytes % one * 1000 / one);
    match whole {
        _ if one == 1 || whole >= 100 => format!("{whole}{unit}"),
        10.. => format!("{whole}.{}{unit}", thousandths / 100),
        _ => format!("{whole}.{:02}{unit}", thousandths / 10),
    }
}

async fn pull(args: &Pull) -> anyhow::Result<()> {
    let mut password = String::new();
    if args.password_stdin {
        std::io::stdin().read_to_string(&mut password).context("read the password")?;
    }
    let password = password.trim_end_matches(['\r', '\n']);
    let kept = logins(args.authfile.as_deref())?;
    let nodes = args.place.open().await?;
    for image in &args.images {
        let login = match &args.username {
            Some(username) => Some((username.clone(), password.to_owned())),
            None => login_of_file(image, &kept),
        };
        fetch(&nodes, image, login.unwrap_or_default()).await?;
    }
    Ok(())
}

/// What `docker login` has written; nothing where nobody has logged in.
fn logins(given: Option<&Path>) -> anyhow::Result<Vec<u8>> {
    let usual = || std::env::home_dir().map(|home| home.join(".docker/config.json"));
    let Some(path) = given.map(Path::to_owned).or_else(usual) else { return Ok(Vec::new()) };
    match std::fs::read(&path) {
        Err(error) if given.is_none() && error.kind() == std::io::ErrorKind::NotFound => {
            Ok(Vec::new())
        }
        read => read.with_context(|| format!("read {}", path.display())),
    }
}

/// Has all nodes pull an image at once, and shows how far they are.
async fn fetch(nodes: &Nodes, image: &str, login: (String, String)) -> anyhow::Result<()> {
    let ask = |(at, node): (usize, &String)| {
        let (username, password) = login.clone();
        let (node, image) = (node.clone(), image.to_owned());
        let ask = PullImageRequest { node, image, username, password };
        let mut images = nodes.images.clone();
        let replies = async move { images.pull(ask).await.map(tonic::Response::into_inner) };
        futures::stream::once(replies).try_flatten().map(move |reply| (at, reply)).boxed()
    };
    let mut replies = futures::stream::select_all(nodes.names.iter().enumerate().map(ask));
    let mut layers = vec![(0, 0); nodes.names.len()];
    let mut failed = Vec::new();
    let terminal = std::io::stderr().is_terminal();
    let clear = if terminal { "\r\x1b[K" } else { "" };
    while let Some((at, reply)) = replies.next().await {
        let node = &nodes.names[at];
        match reply {
            Ok(reply) if reply.id.is_empty() => {
                layers[at] = (reply.bytes_done, reply.bytes_total);
                let done = size(layers.iter().map(|layer| layer.0).sum());
                let total = size(layers.iter().map(|layer| layer.1).sum());
                if terminal {
                    eprint!("{clear}{image}: {done} of {total}");
                }
            }
            Ok(_) => {
                eprint!("{clear}");
                crate::say!("{image} pulled into node {node}");
            }
            Err(status) => failed.push(format!("node {node}: {}", client::Error::from(status))),
        }
    }
    eprint!("{clear}");
    ensure!(failed.is_empty(), "pull {image}: {}", failed.join("\n"));
    Ok(())
}

async fn rm(args: &Rm) -> anyhow::Result<()> {
    let nodes = args.place.open().await?;
    for image in &args.images {
        let mut found = false;
        for node in &nodes.names {
            let (node, force) = (node.clone(), args.force);
            let ask = RemoveImageRequest { node: node.clone(), image: image.clone(), force };
            let reply = nodes.images.clone().remove(ask).await.map_err(client::Error::from);
            let reply = reply.with_context(|| format!("remove {image} from node {node}"))?;
            let removed = reply.into_inner();
            found |= !removed.id.is_empty();
            let names = if removed.names.is_empty() { vec![removed.id] } else { removed.names };
            for name in names.iter().filter(|name| !name.is_empty()) {
                crate::say!("{name} removed from node {node}");
            }
        }
        if !found {
            bail!("no such image: {image}");
        }
    }
    Ok(())
}

async fn load(args: &Load) -> anyhow::Result<()> {
    let nodes = args.place.open().await?;
    for path in &args.files {
        let file = open(path)?;
        for node in &nodes.names {
            let file = file.try_clone().context("read the archive")?;
            let images = send(nodes.images.clone(), file, node)
                .await
                .with_context(|| format!("load {} into node {node}", path.display()))?;
            for image in images {
                crate::say!("{image} loaded into node {node}");
            }
        }
    }
    Ok(())
}

/// The archive as a file that can be read again for every node.
fn open(path: &Path) -> anyhow::Result<std::fs::File> {
    if path.as_os_str() != "-" {
        return std::fs::File::open(path).with_context(|| format!("read {}", path.display()));
    }
    let mut file = tempfile::tempfile().context("keep standard input")?;
    std::io::copy(&mut std::io::stdin().lock(), &mut file).context("read standard input")?;
    Ok(file)
}

/// The archive's bytes, uncompressed.
fn plain(mut file: std::fs::File) -> std::io::Result<Box<dyn Read + Send>> {
    let mut magic = [0; 2];
    file.seek(SeekFrom::Start(0))?;
    let read = file.read(&mut magic)?;
    file.seek(SeekFrom::Start(0))?;
    if read == 2 && magic == [0x1f, 0x8b] {
        return Ok(Box::new(GzDecoder::new(file)));
    }
    Ok(Box::new(file))
}

async fn send(
    mut images: ImagesClient<Channel>,
    file: std::fs::File,
    node: &str,
) -> anyhow::Result<Vec<String>> {
    let (send, pieces) = mpsc::channel::<Bytes>(MESSAGES_QUEUED);
    let mut archive = plain(file).context("read the archive")?;
    let reading = tokio::task::spawn_blocking(move || {
        loop {
            let mut piece = Vec::new();
            archive.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut piece)?;
            // Whoever receives says itself why it stopped.
            if piece.is_empty() || send.blocking_send(piece.into()).is_err() {
                return Ok::<_, std::io::Error>(());
            }
        }
    });
    let message = |input| LoadImageInput { input: Some(input) };
    let first = futures::stream::iter([message(Input::Node(node.to_owned()))]);
    let rest = ReceiverStream::new(pieces).map(move |piece| message(Input::Data(piece)));
    let reply = images.load(first.chain(rest)).await;
    reading.await?.context("read the archive")?;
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
    fn a_line_for_each_name_says_who_has_it() {
        let web = image("0123456789abcdef", &["r.example:5000/web:1", "r.example:5000/web:2"], 10);
        let old = image("ff", &["r.example/old@sha256:00"], 1_240_000);
        let found = [("a", vec![web.clone(), old]), ("b", vec![web, image("ee", &[], 749_900)])];
        let text: Vec<String> = lines(&found, "").iter().map(|line| line.join(" ")).collect();
        let want = [
            "<none> <none> ee 749kB b",
            "r.example/old <none> ff 1.24MB a",
            "r.example:5000/web 1 0123456789ab 10B all",
            "r.example:5000/web 2 0123456789ab 10B all",
        ];
        assert_eq!(text, want);
        assert_eq!(lines(&found, "web").len(), 2);
    }

    #[test]
    fn sizes_have_three_digits() {
        for (bytes, want) in
            [(999, "999B"), (1000, "1.00kB"), (72_950_000, "72.9MB"), (5_010_000_000, "5.01GB")]
        {
            assert_eq!(size(bytes), want);
        }
    }
}
