//! `ironclad volume list`.

use std::time::Duration;

use client::Key;
use client::client::Scope;
use client::local_volumes::{VolumeFormat, fs_type, is_backed_up};
use daemon::{Clock, outln};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use kinds::VolumeMove;
use kinds::recovery_point::LastBackup;
use volume_inventory::copies::ask_nodes;
use volume_inventory::{BoundVolume, Volume, list_bound, recovery_points};
use wire::apiserver::volume_copy::State;
use wire::apiserver::volumes_client::VolumesClient;

use crate::cmd::restore::age;
use crate::context::Session;
use crate::printers::{Table, escape_terminal};

/// How long a node has to say whether it has the data of a volume.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_INSPECTIONS: usize = 32;

/// Lists all namespaces unless one is given, because a node's disk is shared by all.
pub(super) async fn run(session: &Session, namespace: Option<&str>) -> anyhow::Result<()> {
    let mut volumes = match list_bound(&session.client).await {
        Err(error) if error.is_forbidden() => return print_claims(session).await,
        listed => listed?,
    };
    volumes.retain(|bound| namespace.is_none_or(|name| name == bound.volume.claim.namespace));
    if volumes.is_empty() {
        outln!("No local volumes found.");
    } else {
        print_volumes(session, &volumes).await?;
    }
    print_unclaimed_copies(session, &volumes, namespace).await
}

/// Shows what a user can see who may read only one namespace, and so no PersistentVolumes.
async fn print_claims(session: &Session) -> anyhow::Result<()> {
    let namespace = &session.namespace;
    let scope = Scope { namespace: namespace.clone(), ..Scope::default() };
    let (claims, _) = session.client.list::<PersistentVolumeClaim>(&scope).await?;
    let points = recovery_points(&session.client, namespace).await?;

    let mut rows = vec![
        ["NAMESPACE", "CLAIM", "CAPACITY", "LAST BACKUP", "STATUS"].map(str::to_owned).to_vec(),
    ];
    for claim in claims {
        let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        let backup = LastBackup::of(volume.unwrap_or_default(), &points, Clock::system().now());
        let backup_age = match backup.time {
            _ if !is_backed_up(&claim) => "opted out".to_owned(),
            Some(time) => age(time),
            None => "none".to_owned(),
        };

        let status = claim.status.unwrap_or_default();
        let capacity = status.capacity.and_then(|mut sizes| sizes.remove("storage"));
        rows.push(vec![
            namespace.clone(),
            claim.metadata.name.unwrap_or_default(),
            capacity.unwrap_or_default().0,
            backup_age,
            escape_terminal(&backup.problem.or(status.phase).unwrap_or_default()),
        ]);
    }
    daemon::print_stdout(&Table::default().format_rows(&rows));
    Ok(())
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

    let moves = session.client.list::<VolumeMove>(&Scope::default()).await?.0;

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
        Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => escape_terminal(
            bound.last_backup.problem.as_deref().unwrap_or("not checked: you may not ask its node"),
        ),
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
