//! Keeps the Secrets that only a rollback needs from a new deployer, since they have replaced passwords.
//!
//! A grant moves them to the namespace of the grants. A release gets one back only if its author may read it
//! there.

use client::client::Scope;
use collect_btree::CollectBTree as _;
use compose::{Application, Manifest, ManifestKind, labels};
use daemon::Channel;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::ComposeRelease;
use kinds::access_grant::NAMESPACE;
use serde_json::json;

use crate::error::{Error, Result};
use crate::history::History;
use crate::project::{ProjectClient, found};

/// The label of a moved Secret that has its namespace. Its name is `NAMESPACE.NAME`.
const ORIGIN_LABEL: &str = "access.ironclad.io/retired-from";

/// Returns the Secrets among a project's `objects` that nothing runs with, or is about to.
fn select(objects: &[Manifest], pods: &str, history: &History) -> Vec<Secret> {
    let last_success = history.0.iter().rfind(|release| release.phase().may_have_succeeded());
    let later = history
        .since_success()
        .iter()
        .filter(|release| release.phase().leaves_changes() || !release.phase().is_finished());

    let mut users = Vec::from_iter(
        last_success.into_iter().chain(later).map(|release| release.spec.application.clone()),
    );
    users.extend(objects.iter().filter(|own| own.is_workload()).map(|own| json!(own).to_string()));
    users.push(pods.to_owned());

    let unused = objects.iter().filter(|own| !users.iter().any(|text| text.contains(own.name())));
    let secrets = unused.filter_map(|object| match object {
        Manifest::Secret(secret) => Some(Secret::clone(secret)),
        _ => None,
    });
    secrets.collect()
}

/// Returns the retired Secrets that the projects of a namespace still have.
///
/// # Errors
/// If the projects cannot be read.
pub async fn find(channel: &Channel, namespace: &str) -> Result<Vec<Secret>> {
    let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };
    let client = ProjectClient::new(channel.clone(), namespace, "").client;
    let (releases, _) = client.list::<ComposeRelease>(&scope).await?;

    let mut retired = Vec::new();
    for name in releases.into_iter().map(|release| release.spec.project).collect_set() {
        let project = ProjectClient::new(channel.clone(), namespace, &name);
        let objects = project.list().await?;
        let pods = json!(project.pods().await?).to_string();
        retired.extend(select(&objects, &pods, &project.history().await?));
    }
    Ok(retired)
}

/// Moves a Secret that [`find`] has returned. The copy outlasts the namespace, which may be undeleted.
///
/// # Errors
/// If a request fails. The call can be repeated.
pub async fn move_away(channel: &Channel, secret: &Secret) -> Result<()> {
    let client::Key { namespace, name } = client::Key::from_meta(&secret.metadata);
    let project = ProjectClient::new(channel.clone(), &namespace, "");

    let mut copy = renamed(secret, NAMESPACE, format!("{namespace}.{name}"));
    copy.metadata.labels.get_or_insert_default().insert(ORIGIN_LABEL.to_owned(), namespace);
    match project.client.create(&copy).await {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        _ => project.delete(&Manifest::Secret(Box::new(secret.clone()))).await,
    }
}

fn renamed(secret: &Secret, namespace: &str, name: String) -> Secret {
    let mut labels = secret.metadata.labels.clone().unwrap_or_default();
    labels.remove(ORIGIN_LABEL);
    let metadata = ObjectMeta {
        namespace: Some(namespace.to_owned()),
        name: Some(name),
        labels: Some(labels),
        ..ObjectMeta::default()
    };
    Secret { metadata, ..secret.clone() }
}

/// Returns the names of a project's moved Secrets, as the project had them.
async fn moved_names(runner: &ProjectClient) -> Result<Vec<String>> {
    let ProjectClient { client, namespace, name, .. } = runner;
    let scope = Scope {
        namespace: NAMESPACE.to_owned(),
        labels: format!("{ORIGIN_LABEL}={namespace},{}={name}", labels::PROJECT),
        ..Scope::default()
    };
    let (copies, _) = client.list::<Secret>(&scope).await?;

    let prefix = format!("{namespace}.");
    let names = copies.iter().filter_map(|copy| copy.metadata.name.as_ref()?.strip_prefix(&prefix));
    Ok(names.map(str::to_owned).collect())
}

/// Recreates the moved Secrets that `application` needs, as its `author`, and returns them.
pub(crate) async fn bring_back(
    runner: &ProjectClient,
    author: &ProjectClient,
    application: &Application,
) -> Result<Vec<Manifest>> {
    let namespace = &runner.namespace;
    let mut missing = Vec::new();

    for name in moved_names(runner).await? {
        let secret = ManifestKind::Secret.named(&name);
        let is_needed = application.objects().any(|own| own.is_same_object(&secret));
        if !is_needed || runner.get(&secret).await?.is_some() {
            continue;
        }

        match author.client.get::<Secret>(NAMESPACE, &format!("{namespace}.{name}")).await {
            Err(error) if error.is_forbidden() => return Err(Error::RetiredSecret),
            copy => missing.push(renamed(&copy?, namespace, name)),
        }
    }

    let mut returned = Vec::new();
    for secret in &missing {
        returned.push(Manifest::Secret(Box::new(author.client.create(secret).await?)));
    }
    Ok(returned)
}

/// Deletes the moved Secrets that no release of `history` has.
pub(crate) async fn prune(runner: &ProjectClient, history: &History) -> Result<()> {
    for name in moved_names(runner).await? {
        if !history.0.iter().any(|release| release.spec.application.contains(&name)) {
            let copy = format!("{}.{name}", runner.namespace);
            found(runner.client.delete::<Secret>(NAMESPACE, &copy, Default::default()).await)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kinds::compose_release::ReleasePhase::{Failed, RolledBack, Succeeded};

    use super::*;

    #[test]
    fn secret_is_retired_once_only_a_rollback_needs_it() {
        let releases = [
            (Succeeded, "replaced"),
            (Succeeded, "last-good"),
            (RolledBack, "undone"),
            (Failed, "half-deployed"),
        ];
        let history = releases.map(|(phase, secret)| {
            let mut release = ComposeRelease::default();
            release.spec.application = secret.to_owned();
            release.status.phase = phase;
            release
        });

        let names = releases.iter().map(|(_, secret)| *secret).chain(["of-a-run"]);
        let objects = Vec::from_iter(names.map(|name| ManifestKind::Secret.named(name)));
        let retired = select(&objects, "of-a-run", &History(history.into()));
        let retired = Vec::from_iter(retired.into_iter().filter_map(|own| own.metadata.name));
        assert_eq!(retired, ["replaced", "undone"]);
    }
}
