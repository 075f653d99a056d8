//! `ironclad volume trash` and `empty-trash`.

use anyhow::{bail, ensure};
use apimachinery::time::human_duration;
use client::Key;
use daemon::{Clock, outln};
use volume_inventory::copies::copy_id;
use volume_inventory::trash::{self, TrashAction, TrashEntry};

use super::list::format_name;
use crate::cmd::image::format_size;
use crate::context::Session;
use crate::printers::{Table, escape_terminal};

pub(super) async fn list(session: &Session, namespace: Option<&str>) -> anyhow::Result<()> {
    visit_trash(session, TrashAction::List, &Key::new(namespace.unwrap_or_default(), "")).await
}

pub(super) async fn empty(
    session: &Session,
    namespace: Option<&str>,
    claim: Option<&str>,
    all: bool,
) -> anyhow::Result<()> {
    let claims = match claim {
        Some("") => bail!("the claim's name may not be empty"),
        Some(name) => Key::new(&session.namespace, name),
        None => Key::new(namespace.unwrap_or_default(), ""),
    };

    if !all {
        let listed =
            trash::ask_nodes(&session.client, &session.channel(), TrashAction::List, &claims)
                .await?;
        let count = listed.entries.len();
        ensure!(
            count <= 1,
            "the trash has {count} volumes of {claims}, from different deletions. Undelete the one \
             to keep, or add --all to delete them all"
        );
    }
    visit_trash(session, TrashAction::Empty, &claims).await
}

/// Prints what the nodes have reported, and fails if one of them has not.
async fn visit_trash(session: &Session, action: TrashAction, claims: &Key) -> anyhow::Result<()> {
    let report = trash::ask_nodes(&session.client, &session.channel(), action, claims).await?;
    match (action, report.entries.as_slice()) {
        (_, []) if !report.errors.is_empty() => {}
        (_, []) if !claims.name.is_empty() => bail!("the trash has no volume of {claims}"),
        (_, []) => outln!("No volumes found in the trash."),
        (TrashAction::List, entries) => print_trash(entries),
        (TrashAction::Empty, entries) => {
            for TrashEntry { node, volume } in entries {
                let claim = escape_terminal(&format!("{}/{}", volume.namespace, volume.claim));
                outln!("{claim}: deleted {} on {node}", format_size(volume.used_bytes));
            }
        }
    }

    let errors: Vec<String> = report.errors.iter().map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "some nodes are left out: {}", escape_terminal(&errors.join("; ")));
    Ok(())
}

fn print_trash(entries: &[TrashEntry]) {
    let now = Clock::system().now().as_second();
    let row = |TrashEntry { node, volume }: &TrashEntry| {
        vec![
            volume.namespace.clone(),
            volume.claim.clone(),
            node.clone(),
            format_name(volume.format()).to_owned(),
            format_size(volume.used_bytes),
            format!("{} ago", human_duration(now.saturating_sub(volume.deleted_seconds).max(0))),
            format!("in {}", human_duration(volume.expires_seconds.saturating_sub(now).max(0))),
            if volume.identity.is_empty() {
                "-".to_owned()
            } else {
                copy_id(node, &volume.identity)
            },
        ]
    };

    let heading = ["NAMESPACE", "CLAIM", "NODE", "FORMAT", "SIZE", "DELETED", "EXPIRES", "ID"];
    let rows = std::iter::once(heading.map(str::to_owned).to_vec()).chain(entries.iter().map(row));
    daemon::print_stdout(&Table::default().format_rows(&rows.collect::<Vec<_>>()));
}
