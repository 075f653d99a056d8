//! `ironclad image prune`: runs the image controller's garbage collection at once.

use daemon::outln;
use ironctl::cmd::image::{PruneArgs, format_size};

pub(crate) async fn run(args: &PruneArgs) -> anyhow::Result<()> {
    let channel = args.connection.selection().resolve()?.open().await?.0;
    let cluster = volumes::VolumeClient::new(channel.clone(), channel);
    let collected =
        images::collect(&cluster, args.older_than, daemon::Clock::system().now()).await?;

    outln!(
        "Deleted {} unused images, and freed {}.",
        collected.manifests,
        format_size(collected.bytes)
    );
    Ok(())
}
