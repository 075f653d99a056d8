//! `ironclad volume list`.

use client::Key;
use client::client::Scope;
use client::local_volumes::{VolumeFormat, fs_type};
use daemon::{Clock, outln};
use k8s_openapi::api::core::v1::Node;
use kinds::VolumeMove;
use operations::volumes::{BoundVolume, Volume, list_bound};

use crate::context::Session;
use crate::printers::Table;

/// Lists all namespaces unless one is given, because a node's disk is shared by all.
pub(super) async fn run(session: &Session, namespace: Option<&str>) -> anyhow::Result<()> {
    let mut volumes = list_bound(&session.client).await?;
    volumes.retain(|bound| namespace.is_none_or(|name| name == bound.volume.claim.namespace));
    if volumes.is_empty() {
        outln!("No local volumes found.");
        return Ok(());
    }

    let scope = Scope { projection: vec!["metadata.name".to_owned()], ..Scope::default() };
    let nodes = session.client.list::<Node>(&scope).await.ok();
    let is_removed = |name: &String| {
        let is_named = |node: &Node| node.metadata.name.as_ref() == Some(name);
        nodes.as_ref().is_some_and(|(nodes, _)| !nodes.iter().any(is_named))
    };

    // An API server of 0.2.0 does not serve them.
    let moves = match session.client.list::<VolumeMove>(&Scope::default()).await {
        Err(error) if error.is_not_found() => Vec::new(),
        listed => listed?.0,
    };

    let now = Clock::system().now();
    let row = |bound: &BoundVolume| {
        let volume = &bound.volume;
        let spec = volume.object.spec.clone().unwrap_or_default();
        let capacity =
            spec.capacity.and_then(|mut sizes| sizes.remove("storage")).unwrap_or_default();

        let Key { namespace, name } = volume.claim.clone();
        let moving = moves.iter().find(|object| {
            object.metadata.namespace.as_ref() == Some(&namespace) && object.is_moving(&name)
        });
        let status = match moving {
            _ if is_removed(&volume.node) => "its node was removed".to_owned(),
            Some(object) => object.status.activity(),
            None => state(volume),
        };
        vec![
            namespace,
            name,
            volume.node.clone(),
            format_name(volume.local.format()).to_owned(),
            capacity.0,
            bound.backup_age(now),
            status,
        ]
    };

    let heading = ["NAMESPACE", "CLAIM", "NODE", "FORMAT", "CAPACITY", "LAST BACKUP", "STATUS"];
    let rows = std::iter::once(heading.map(str::to_owned).to_vec()).chain(volumes.iter().map(row));
    daemon::print_stdout(&Table::default().format_rows(&rows.collect::<Vec<_>>()));
    Ok(())
}

pub(super) fn format_name(format: VolumeFormat) -> &'static str {
    match format {
        VolumeFormat::Block => "block",
        format => fs_type(format).unwrap_or("directory"),
    }
}

/// Describes a volume that is not moving.
pub(super) fn state(volume: &Volume) -> String {
    let activity = match volume.progress() {
        Some(progress) => progress,
        None if volume.is_populating() => "waiting to be filled",
        None if volume.is_backup_requested() => "waiting for a backup",
        None if volume.error().is_some() => "failed",
        None if !volume.has_data() => "not used yet",
        None => {
            let failure = volume.backup_error().map(|error| format!("the backup failed: {error}"));
            return failure.unwrap_or("ok".to_owned());
        }
    };

    match volume.error() {
        Some(error) => format!("{activity}; the last attempt failed: {error}"),
        None => activity.to_owned(),
    }
}
