//! `ironclad volume list`.

use std::time::Duration;

use client::Key;
use client::client::Scope;
use client::local_volumes::{VolumeFormat, fs_type};
use daemon::{Clock, outln};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kinds::VolumeMove;
use operations::volumes::copies::ask_nodes;
use operations::volumes::{BoundVolume, Volume, list_bound};
use wire::apiserver::volume_copy::State;
use wire::apiserver::volumes_client::VolumesClient;

use crate::context::Session;
use crate::printers::{Table, escape_terminal};

/// How long a node has to say whether it has the data of a volume.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_INSPECTIONS: usize = 32;

/// Lists all namespaces unless one is given, because a node's disk is shared by all.
pub(super) async fn run(session: &Session, namespace: Option<&str>) -> anyhow::Result<()> {
    let mut volumes = list_bound(&session.client).await?;
    volumes.retain(|bound| namespace.is_none_or(|name| name == bound.volume.claim.namespace));
    if volumes.is_empty() {
        outln!("No local volumes found.");
    } else {
        print_volumes(session, &volumes).await?;
    }
    print_unclaimed_copies(session, &volumes, namespace).await
}

/// Shows the data on the nodes that no claim has, apart from the trash.
async fn print_unclaimed_copies(
    session: &Session,
    volumes: &[BoundVolume],
    namespace: Option<&str>,
) -> anyhow::Result<()> {
    let found = match ask_nodes(&session.client, &session.channel(), None).await {
        Err(error) if error.is_forbidden() => {
            eprintln!("warning: you may not ask the nodes for data without a claim.");
            return Ok(());
        }
        found => found?,
    };

    let mut rows = vec![["NODE", "FORMER CLAIM", "DIRECTORY"].map(str::to_owned).to_vec()];
    for (node, copy) in found.iter() {
        let is_claimed = volumes
            .iter()
            .any(|bound| bound.volume.name() == copy.volume_id && bound.volume.node == *node);
        let is_selected = namespace.is_none_or(|name| name == copy.namespace);
        if is_selected && !is_claimed && matches!(copy.state(), State::Idle | State::InUse) {
            let claim = if copy.claim.is_empty() {
                "unknown".to_owned()
            } else {
                format!("{}/{}", copy.namespace, copy.claim)
            };
            rows.push(vec![node.clone(), escape_terminal(&claim), escape_terminal(&copy.path)]);
        }
    }

    if rows.len() > 1 {
        outln!("\nThe nodes also have these copies, which no claim uses:");
        daemon::print_stdout(&Table::default().format_rows(&rows));
    }
    if !found.unreachable.is_empty() {
        eprintln!("warning: cannot ask {} for data without a claim.", found.unreachable.join(", "));
    }
    Ok(())
}

async fn print_volumes(session: &Session, volumes: &[BoundVolume]) -> anyhow::Result<()> {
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
    let row = async |bound: &BoundVolume| {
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
            None => match recorded_state(volume) {
                Some(state) => state,
                None => inspected_state(session, bound).await,
            },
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
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    let pending = futures::stream::iter(volumes.iter().map(|bound| row(bound)));
    rows.extend(pending.buffered(MAX_CONCURRENT_INSPECTIONS).collect::<Vec<_>>().await);
    daemon::print_stdout(&Table::default().format_rows(&rows));
    Ok(())
}

pub(super) fn format_name(format: VolumeFormat) -> &'static str {
    match format {
        VolumeFormat::Block => "block",
        format => fs_type(format).unwrap_or("directory"),
    }
}

/// Asks a volume's node whether it still has the data.
async fn inspected_state(session: &Session, bound: &BoundVolume) -> String {
    let volume = &bound.volume;
    let mut nodes = VolumesClient::new(session.channel());
    let inspection = nodes.inspect(volume.request(&volume.node, ""));

    match tokio::time::timeout(INSPECT_TIMEOUT, inspection).await {
        Ok(Ok(state)) if state.get_ref().has_data => match &bound.last_backup.problem {
            Some(problem) if bound.is_backed_up => escape_terminal(problem),
            _ => "ok".to_owned(),
        },
        Ok(Ok(_)) => "its data is missing. See 'ironclad why'".to_owned(),
        Ok(Err(status)) => format!("not checked: {}", escape_terminal(status.message())),
        Err(_) => "not checked: its node does not respond".to_owned(),
    }
}

/// Describes the operation or the failure that the controller has recorded for a volume.
fn recorded_state(volume: &Volume) -> Option<String> {
    let activity = match volume.progress() {
        Some(progress) => progress,
        None if volume.is_populating() => "waiting to be filled",
        None if volume.error().is_some() => "failed",
        None if !volume.has_data() => "not used yet",
        None => return None,
    };

    Some(match volume.error() {
        Some(error) => format!("{activity}; the last attempt failed: {error}"),
        None => activity.to_owned(),
    })
}
