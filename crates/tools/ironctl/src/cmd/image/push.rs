//! The `image` commands for the cluster's registry.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use daemon::outln;
use oci::archive::Archive;
use oci::registry::{HOST, PushedImage, Version};

use super::engine::{Engine, EngineFlag};
use super::registry::{Pushed, RepositoryClient};
use crate::context::{ClusterFlags, ConnectionFlags, Session};

/// Arguments of `image push`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Sends only the layers that the namespace lacks.

Examples:
  ironclad image push -n shop web:1        Pods then use ironclad.internal/shop/web:1
  ironclad image push -n shop web:dev api:2")]
pub struct PushArgs {
    #[command(flatten)]
    target: ClusterFlags,
    #[command(flatten)]
    engine: EngineFlag,
    /// The image in the local Docker, Podman or Buildah
    #[arg(value_name = "IMAGE")]
    image: String,
    /// Its name in the namespace [default: the last part of IMAGE]
    #[arg(value_name = "NAME[:TAG]")]
    name: Option<String>,
}

/// Arguments of `image prune`, which needs an administrator.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The cluster also does this every hour. Tagged images, and those that a workload or one \
    of its\nrevisions names, are kept."
)]
pub struct PruneArgs {
    /// The cluster.
    #[command(flatten)]
    pub connection: ConnectionFlags,
    /// Keep what was pushed or read within this time. Less than the default can fail a running push
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = crate::parse_duration)]
    pub older_than: Duration,
}

/// Exports the image `local_name` from an engine, and pushes it as `image`.
pub(crate) async fn push_image(
    session: &Session,
    engine: Engine,
    local_name: &str,
    image: &PushedImage,
) -> anyhow::Result<Pushed> {
    let archive = Archive::open(engine.save(local_name)?)?;
    let client = RepositoryClient::new(session.channel(), image.repository.clone());
    client.push(&archive, &image.version).await.with_context(|| format!("cannot push {image}"))
}

pub(super) async fn push(args: &PushArgs) -> anyhow::Result<()> {
    let session = Session::open(&args.target).await?;
    let last_part = args.image.rsplit('/').next().unwrap_or_default();
    let name = match &args.name {
        Some(name) if PushedImage::has_host(name) => name.clone(),
        None if PushedImage::has_host(&args.image) => args.image.clone(),
        name => format!("{HOST}/{}/{}", session.namespace, name.as_deref().unwrap_or(last_part)),
    };

    let image = PushedImage::parse(&name).filter(|image| matches!(image.version, Version::Tag(_)));
    let image = image.with_context(|| {
        format!("{name} is no valid name. Pass one in lowercase, such as web:1")
    })?;
    let namespace = &image.repository.namespace;
    ensure!(
        args.target.namespace.as_ref().is_none_or(|given| given == namespace),
        "{image} is in namespace {namespace}. Leave out --namespace, or pass another name"
    );

    // Without a tag, Docker would export every image of the repository.
    let local_name =
        if last_part.contains(':') { args.image.clone() } else { format!("{}:latest", args.image) };
    let pushed = push_image(&session, args.engine.select()?, &local_name, &image).await?;
    outln!("{image} pushed: {pushed}\n{}", pushed.image);
    Ok(())
}

/// Deletes a tag or a manifest from the registry. Returns whether it existed.
pub(super) async fn delete(
    connection: &ConnectionFlags,
    image: &PushedImage,
) -> anyhow::Result<bool> {
    let channel = connection.selection().resolve()?.open().await?.0;
    let deleted =
        RepositoryClient::new(channel, image.repository.clone()).delete(&image.version).await;
    deleted.with_context(|| format!("cannot delete {image}"))
}
