//! What all restores share: their flags, and following a VolumeRestore or a NamespaceRestore.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::{Client, Kind};
use daemon::{Clock, outln};
use jiff::Timestamp;
use kinds::condition::find_true;
use kinds::restore::{
    COMPLETE, CopyKind, CopyVerdict, FAILED, KnownCopy, NamespaceRestoreSpec, RestoreOptions,
    RestorePhase, RestoreReason, RestoreStatus, STALLED,
};
use kinds::{NamespaceRestore, VolumeRestore};
use serde_json::{Value, json};

use crate::printers::{Table, escape_terminal};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a command waits for a restarting API server.
const API_PATIENCE: Duration = Duration::from_secs(120);
/// When a command says that its request has not started.
pub(super) const START_PATIENCE: Duration = Duration::from_secs(20);

/// The flags that choose among the copies.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub struct RestoreFlags {
    /// Use this recovery point or copy (repeatable) [default: the newest backup]
    #[arg(long, alias = "backup", value_name = "ID")]
    pub from: Vec<String>,
    /// Use the last backup before this time, such as 2027-01-01T09:00Z, 3h or 2d
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub at: Option<Timestamp>,
    /// Also restore claims that have data. Their pods restart, and the data goes to the trash. A
    /// namespace also gets the backup's objects in place of its own
    #[arg(long)]
    pub replace: bool,
    /// Pass over this newer copy (repeatable)
    #[arg(long, value_name = "ID")]
    pub decline: Vec<String>,
    /// Pass over all newer copies
    #[arg(long)]
    pub decline_newer: bool,
    /// Allow the volumes to have data from different times
    #[arg(long)]
    pub skip_companions: bool,
    /// Restore only the data, and leave the objects as they are
    #[arg(long)]
    pub skip_objects: bool,
    /// Accept that bindings which could give a revoked right back are left out
    #[arg(long)]
    pub skip_bindings: bool,
    /// Node for volumes without data [default: the one that had them]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// StorageClass for new claims [default: the one that they had]
    #[arg(long, value_name = "NAME")]
    pub storage_class: Option<String>,
    /// Only show the copies, and which would be used
    #[arg(long)]
    pub dry_run: bool,
}

impl RestoreFlags {
    /// Returns the same choices as fields of the API.
    #[must_use]
    pub fn options(&self) -> RestoreOptions {
        RestoreOptions {
            from: self.from.clone(),
            time: self.at.map(Into::into),
            replace: self.replace,
            decline: self.decline.clone(),
            decline_all: self.decline_newer,
            skip_companions: self.skip_companions,
            skip_objects: self.skip_objects,
            skip_bindings: self.skip_bindings,
            node: self.node.clone(),
            storage_class_name: self.storage_class.clone(),
            dry_run: self.dry_run,
            ..RestoreOptions::default()
        }
    }
}

/// A bare number is rejected, because it may be meant as a date.
fn parse_time(text: &str) -> anyhow::Result<Timestamp> {
    match crate::parse_duration(text) {
        Ok(age) if text.parse::<u64>().is_err() => Ok(Clock::system().now().checked_sub(age)?),
        _ => text
            .parse()
            .ok()
            .context("give a time with its zone, such as 2027-01-01T09:00Z, or an age, such as 3h"),
    }
}

/// Returns how long ago `time` was, as kubectl shows it.
#[must_use]
pub fn age(time: Timestamp) -> String {
    apimachinery::time::human_duration(Clock::system().now().duration_since(time).as_secs().max(0))
}

/// Waits a moment, and reads again. An API server may restart meanwhile.
pub(super) async fn poll<T>(
    read: impl AsyncFn() -> Result<T, client::Error>,
) -> Result<T, client::Error> {
    let clock = Clock::system();
    let deadline = clock.monotonic() + API_PATIENCE;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match read().await {
            Err(error) if error.is_unavailable() && clock.monotonic() < deadline => {}
            result => return result,
        }
    }
}

/// A restore that has been requested. It continues if the command is interrupted.
#[derive(Debug)]
pub struct RequestedRestore {
    client: Client,
    kind: Kind,
    key: client::Key,
    /// The namespace that gets the data, unless that is a scratch one.
    target_namespace: Option<String>,
    status: RestoreStatus,
}

impl RequestedRestore {
    /// Creates a VolumeRestore, and waits for its plan.
    pub(super) async fn as_tenant(
        client: &Client,
        namespace: &str,
        options: RestoreOptions,
    ) -> anyhow::Result<Self> {
        let object = json!({"kind": "VolumeRestore", "spec": options});
        Self::create(
            client,
            Kind::of::<VolumeRestore>(),
            namespace,
            object,
            Some(namespace.to_owned()),
        )
        .await
    }

    /// Creates a NamespaceRestore, and waits for its plan.
    pub async fn as_administrator(
        client: &Client,
        spec: &NamespaceRestoreSpec,
    ) -> anyhow::Result<Self> {
        let object = json!({"kind": "NamespaceRestore", "spec": spec});
        let target = spec.written_namespace().map(str::to_owned);
        Self::create(client, Kind::of::<NamespaceRestore>(), "", object, target).await
    }

    /// An administrator can also choose the backups of a deleted or a former namespace.
    pub(super) async fn with_own_rights(
        client: &Client,
        spec: NamespaceRestoreSpec,
    ) -> anyhow::Result<Self> {
        match Self::as_administrator(client, &spec).await {
            Err(error)
                if spec.target_namespace.is_none()
                    && error.downcast_ref().is_some_and(client::Error::is_forbidden) =>
            {
                Self::as_tenant(client, &spec.namespace, spec.options).await
            }
            result => result,
        }
    }

    async fn create(
        client: &Client,
        kind: Kind,
        namespace: &str,
        mut object: Value,
        target_namespace: Option<String>,
    ) -> anyhow::Result<Self> {
        object["apiVersion"] = json!("ironclad.io/v1");
        object["metadata"] = json!({"generateName": "restore-"});
        let created = client.create_raw(&kind, namespace, object.to_string().into()).await?;

        let key = client::Key::new(namespace, created.name);
        let mut restore = Self {
            client: client.clone(),
            kind,
            key,
            target_namespace,
            status: RestoreStatus::default(),
        };
        let planned =
            tokio::time::timeout(START_PATIENCE, restore.await_phase(RestorePhase::Preparing))
                .await;
        if let Ok(result) = planned {
            return result.map(|()| restore);
        }

        outln!(
            "{}/{} waits for the nodes, the target, another restore or the host agent",
            restore.kind.resource,
            restore.key.name
        );
        restore.await_phase(RestorePhase::Preparing).await?;
        Ok(restore)
    }

    /// Returns why the restore has stopped, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<RestoreReason> {
        find_true(&self.status.conditions, FAILED).map(|failed| failed.reason)
    }

    /// Returns the plan and the progress, as they were last read.
    #[must_use]
    pub fn status(&self) -> &RestoreStatus {
        &self.status
    }

    /// Returns whether any copy of any claim exists or may exist.
    #[must_use]
    pub fn has_found_data(&self) -> bool {
        !self.status.copies.is_empty() || !self.status.notes.is_empty()
    }

    async fn await_phase(&mut self, phase: RestorePhase) -> anyhow::Result<()> {
        let mut shown = String::new();
        while self.status.phase < phase {
            let object = poll(async || {
                self.client.get_raw(&self.kind, &self.key.namespace, &self.key.name).await
            })
            .await?;
            // Both kinds have the same status.
            self.status = serde_json::from_slice::<VolumeRestore>(&object.json)?.status;

            let activity = activity(&self.status);
            if activity != shown && !activity.is_empty() {
                outln!("{}", escape_terminal(&activity));
                shown = activity;
            }
        }
        Ok(())
    }

    /// Prints the copies, the progress and the result.
    ///
    /// # Errors
    /// Unless everything was restored.
    pub async fn follow(mut self) -> anyhow::Result<()> {
        // A rehearsal has a one-line answer. Its object has the details.
        let is_rehearsal = self.target_namespace.is_none();
        if !is_rehearsal {
            print_copies(&self.status.copies);
        }
        self.await_phase(RestorePhase::Finished).await?;

        let status = &self.status;
        let outcome = status.outcome().context("the restore has ended without a result")?;
        if !is_rehearsal {
            status.notes.iter().for_each(|note| outln!("{}", escape_terminal(note)));
        }
        if let (Some(namespace), RestoreReason::Restored | RestoreReason::Incomplete) =
            (&self.target_namespace, outcome.reason)
        {
            for volume in status.volumes.iter().filter(|volume| volume.identity.is_some()) {
                outln!("{namespace}/{}: restored on {}", volume.claim_name, volume.node);
            }
        }

        let message = escape_terminal(&outcome.message);
        match outcome.reason {
            RestoreReason::NewerCopy => bail!(
                "{message}: pass --from ID, --decline ID or --decline-newer. 'ironclad undelete' also brings back what is in the trash. Nothing was changed"
            ),
            RestoreReason::ClaimHasData => {
                bail!("{message}. With --replace, that data goes to the trash")
            }
            RestoreReason::Ambiguous => {
                bail!(
                    "{message}. --from names a point, and --help lists the other choices. Nothing was changed"
                )
            }
            _ => ensure!(outcome.type_ == COMPLETE, "{message}"),
        }
        if !message.is_empty() {
            outln!("{message}");
        }
        Ok(())
    }
}

fn activity(status: &RestoreStatus) -> String {
    let replaces_data = status.volumes.iter().any(|volume| volume.previous_node.is_some());
    match (find_true(&status.conditions, STALLED), status.phase) {
        (Some(stalled), _) => format!("trying again: {}", stalled.message),
        (None, RestorePhase::Switching) if replaces_data => {
            "stopping the pods, and switching to the restored data".to_owned()
        }
        (None, RestorePhase::Starting) => "waiting for the workloads".to_owned(),
        (None, _) => status.progress.clone(),
    }
}

fn print_copies(copies: &[KnownCopy]) {
    if copies.is_empty() {
        return;
    }

    let mut rows =
        vec![["CLAIM", "ID", "COPY", "AGE", "LOCATION", "USE"].map(str::to_owned).to_vec()];
    for copy in copies {
        let kind = match copy.kind {
            CopyKind::Current => "current data",
            CopyKind::Leftover => "leftover directory",
            CopyKind::Retained => "retained volume",
            CopyKind::Trash => "trash",
            CopyKind::Backup => "backup",
            CopyKind::LiveBackup => "backup, not crash-consistent",
            CopyKind::DamagedBackup => "damaged backup",
            CopyKind::Unreachable => "unreachable",
        };
        let verdict = match copy.verdict {
            CopyVerdict::Chosen => "chosen",
            CopyVerdict::Newer => "NEWER",
            CopyVerdict::Declined => "newer, declined",
            CopyVerdict::Unused => "-",
        };
        let age = copy.time.map_or("unknown".to_owned(), |time| age(time.0));
        rows.push(
            [&copy.claim_name, &copy.id, kind, &age, &copy.location, verdict]
                .map(escape_terminal)
                .to_vec(),
        );
    }
    outln!("{}", Table::default().format_rows(&rows));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_needs_a_zone_or_a_unit() {
        for (text, is_valid) in [
            ("2027-01-01T09:00Z", true),
            ("2d", true),
            ("2027-01-01 09:00", false),
            ("20270101", false),
        ] {
            assert_eq!(parse_time(text).is_ok(), is_valid, "{text}");
        }
    }
}
