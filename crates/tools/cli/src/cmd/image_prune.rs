//! `ironclad image prune`: runs the image controller's garbage collection at once.

use commands::cmd::image::{PruneArgs, format_size};
use daemon::outln;

pub(crate) async fn run(args: &PruneArgs) -> anyhow::Result<()> {
    let channel = args.connection.selection().resolve()?.open().await?.0;
    let cluster = volume_controller::Cluster::new(channel.clone(), channel);
    let collected =
        image_controller::collect(&cluster, args.older_than, daemon::Clock::system().now()).await?;

    outln!(
        "Deleted {} unused images, and freed {}.",
        collected.manifests,
        format_size(collected.bytes)
    );
    Ok(())
}
