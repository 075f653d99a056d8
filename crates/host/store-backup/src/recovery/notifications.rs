//! Prepares the notifications in the state of a backup.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kinds::notification_report::{
    CLUSTER_NAME_KEY, HEARTBEAT_KEY, NAME, NotificationPhase, NotifiedProblem, SECRET_NAME,
    SECRET_NAMESPACE,
};
use kinds::problem::{ObjectName, Severity};
use serde_json::{Value, json};

use super::stored_object::edit_object;
use crate::archive::Backup;
use crate::namespace::load_keys;

/// Has the cluster send one message that resolves all earlier problems. A backup cannot know which were
/// reported after it was taken.
pub(super) async fn withdraw_all(backup: &mut Backup) -> anyhow::Result<()> {
    let now = daemon::Clock::system().now();
    let entry = NotifiedProblem {
        namespace: String::new(),
        name: "cluster-restored".to_owned(),
        tenant: String::new(),
        reason: "ClusterRestored".to_owned(),
        severity: Severity::Degraded,
        cause: "The cluster was restored from a backup, which ends all earlier problems. \
            Those that remain will be reported again."
            .to_owned(),
        root: ObjectName {
            kind: "NotificationReport".to_owned(),
            name: NAME.to_owned(),
            ..ObjectName::default()
        },
        since: now.into(),
        change: None,
        command: "ironclad status".to_owned(),
        phase: NotificationPhase::Closing,
        phase_time: now.into(),
        recurrences: 0,
    };

    let key = format!("/registry/ironclad.io/notificationreports/{NAME}");
    edit_or_delete(backup, key, |report| report["status"]["problems"] = json!([entry])).await?;
    Ok(())
}

/// Keeps a copy from passing for the original, whose death its heartbeats would hide. Returns whether the
/// cluster has notifications.
pub(super) async fn mark_as_copy(backup: &mut Backup) -> anyhow::Result<bool> {
    let edit = |secret: &mut Value| {
        if let Some(data) = secret["data"].as_object_mut() {
            data.remove(HEARTBEAT_KEY);
            data.insert(
                CLUSTER_NAME_KEY.to_owned(),
                BASE64_STANDARD.encode("Restored copy").into(),
            );
        }
    };
    edit_or_delete(backup, format!("/registry/secrets/{SECRET_NAMESPACE}/{SECRET_NAME}"), edit)
        .await
}

/// Returns whether the object existed. It is deleted if it needs a KMS plugin that does not run yet.
async fn edit_or_delete(
    backup: &mut Backup,
    key: String,
    edit: impl FnOnce(&mut Value),
) -> anyhow::Result<bool> {
    let encryption = load_keys(backup).await.ok().flatten();
    let Some((_, value)) = backup.state.entries().find(|(stored, _)| *stored == key.as_bytes())
    else {
        return Ok(false);
    };

    let edited = edit_object(key.as_bytes(), value, encryption.as_ref(), edit).await;
    backup.state.write(key.into(), edited.ok())?;
    Ok(true)
}
