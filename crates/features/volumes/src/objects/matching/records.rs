//! Makes the records of Compose and Helm say which release runs after a restore.

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::Secret;
use kinds::ComposeRelease;
use kinds::compose_release::{ComposeReleaseSpec, ComposeReleaseStatus};
use serde_json::Value;

use super::Matching;
use crate::error::Result;
use crate::objects::outcome::Outcome;

const HELM_RELEASE_TYPE: &str = "helm.sh/release.v1";

/// Returns the release of `project` whose manifests were applied last.
fn current<'a>(releases: &'a [ComposeRelease], project: &str) -> Option<&'a ComposeRelease> {
    let applied =
        releases.iter().filter(|own| own.spec.project == project && own.phase().leaves_changes());
    applied.max_by_key(|release| release.spec.number)
}

/// Returns the current release of each project among `objects`.
pub(crate) fn current_releases(objects: &[Value]) -> Result<Vec<ComposeRelease>> {
    let releases = releases_in(objects)?;
    let projects = releases.iter().map(|release| release.spec.project.as_str()).collect_set();
    Ok(projects.iter().filter_map(|project| current(&releases, project)).cloned().collect())
}

fn releases_in(objects: &[Value]) -> Result<Vec<ComposeRelease>> {
    let saved = objects.iter().filter(|object| object["kind"] == "ComposeRelease");
    Ok(saved.map(|object| client::json::from_value(object.clone())).collect::<Result<_, _>>()?)
}

/// Returns the record that makes the `saved` release of a project the current one again, unless it is.
fn return_record(
    live: &[ComposeRelease],
    saved: &ComposeRelease,
    namespace: &str,
) -> Option<ComposeRelease> {
    let ComposeReleaseSpec { project, number, application, .. } = &saved.spec;
    let current = current(live, project)?;
    if current.spec.number <= *number || current.spec.application == *application {
        return None;
    }

    let numbers = live.iter().filter(|own| own.spec.project == *project).map(|own| own.spec.number);
    let spec = ComposeReleaseSpec { requester: None, rollback_to: None, ..saved.spec.clone() };
    let mut record =
        ComposeRelease::new(namespace, project, numbers.max()?.saturating_add(1), spec);

    let phase = saved.status.phase;
    let message = format!("A restore has brought back release {number}.");
    record.status =
        ComposeReleaseStatus { phase, message, may_have_changed_data: true, ..Default::default() };
    Some(record)
}

impl Matching<'_> {
    /// Deletes the Compose releases whose end only the point knows, so that they come back from it. Also deletes
    /// Helm's revisions after the point, the last of which Helm would take for deployed.
    pub(super) async fn delete_outdated_records(&self, outcome: &mut Outcome) -> Result<()> {
        let saved = releases_in(self.objects)?;
        for live in self.cluster.list::<ComposeRelease>(self.namespace).await? {
            let is_outdated = saved.iter().any(|own| {
                own.metadata.name == live.metadata.name
                    && own.status.phase.is_finished()
                    && own.status.phase != live.status.phase
            });
            if is_outdated && live.phase().is_finished() {
                self.cluster.delete::<ComposeRelease>(&live.metadata).await?;
            }
        }

        let revisions = self.objects.iter().filter(|object| object["type"] == HELM_RELEASE_TYPE);
        let charts =
            revisions.filter_map(|own| own["metadata"]["labels"]["name"].as_str()).collect_set();
        for secret in self.cluster.list::<Secret>(self.namespace).await? {
            let name = secret.metadata.name.as_deref().unwrap_or_default();
            let chart = secret.metadata.labels.as_ref().and_then(|labels| labels.get("name"));
            if secret.type_.as_deref() == Some(HELM_RELEASE_TYPE)
                && chart.is_some_and(|chart| charts.contains(chart.as_str()))
                && self.find("Secret", name).is_none()
            {
                self.author.delete::<Secret>(&secret.metadata).await?;
                outcome.notes.push(format!("secret/{name} is not in the point, and is deleted"));
            }
        }
        Ok(())
    }

    /// Adds a Compose release for what runs now. The later ones stay, so a rollback can return to them.
    pub(super) async fn record_return(&self, outcome: &mut Outcome) -> Result<()> {
        let live = self.cluster.list::<ComposeRelease>(self.namespace).await?;

        for saved in current_releases(self.objects)? {
            let Some(record) = return_record(&live, &saved, self.namespace) else { continue };
            let project = &record.spec.project;

            self.cluster.client.create(&record).await?;
            outcome
                .notes
                .push(format!("release {} of {project} records what runs now", record.spec.number));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kinds::compose_release::ReleasePhase;
    use serde_json::json;
    use testkit::fake_api::FakeApi;

    use super::*;
    use crate::cluster::VolumeClient;

    #[test]
    fn return_to_an_earlier_release_is_recorded_once() {
        let release = |number: u32| {
            let spec = ComposeReleaseSpec { application: number.to_string(), ..Default::default() };
            let mut release = ComposeRelease::new("shop", "shop", number, spec);
            release.status.phase = ReleasePhase::Succeeded;
            release
        };
        let mut live = vec![release(1), release(2)];
        assert_eq!(return_record(&live, &release(2), "shop"), None);

        live.extend(return_record(&live, &release(1), "shop"));
        assert_eq!((live[2].spec.number, &*live[2].spec.application), (3, "1"));
        assert_eq!(return_record(&live, &release(1), "shop"), None);
    }

    #[tokio::test]
    async fn only_the_later_revisions_of_a_restored_helm_release_are_deleted() {
        let secret = |name: &str, chart: &str, type_: &str| {
            let metadata = json!({"namespace": "shop", "name": name, "labels": {"name": chart}});
            json!({"apiVersion": "v1", "kind": "Secret", "type": type_, "metadata": metadata})
        };
        let live = [
            secret("web.v1", "web", HELM_RELEASE_TYPE),
            secret("web.v2", "web", HELM_RELEASE_TYPE),
            secret("blog.v1", "blog", HELM_RELEASE_TYPE),
            secret("password", "web", "Opaque"),
        ];
        let api = FakeApi::new();
        live.iter().for_each(|secret| api.put("", "secrets", secret.clone()));

        let cluster = &VolumeClient::new(api.channel(), api.channel());
        let matching =
            Matching { cluster, author: cluster, namespace: "shop", objects: &live[..1] };
        matching.delete_outdated_records(&mut Outcome::default()).await.unwrap();

        let names = api.all("", "secrets").into_iter().map(|own| own["metadata"]["name"].clone());
        assert_eq!(Vec::from_iter(names), ["blog.v1", "password", "web.v1"]);
    }
}
