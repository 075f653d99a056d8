//! Stops or deletes what a namespace has, and its recovery point lacks.

use apimachinery::meta;
use client::client::{DeleteOptions, Scope};
use client::{Kind, Patch};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::{Matching, OBSERVATION_TIMEOUT, POLL_INTERVAL, is_replaceable};
use crate::error::Result;
use crate::objects::creation::restoration;
use crate::objects::outcome::Outcome;
use crate::objects::selection::is_original;
use crate::objects::text;

/// The API groups whose objects route traffic, give access or run pods, and hold no volume's data.
const PRUNED_GROUPS: [&str; 4] = ["", "apps", "gateway.networking.k8s.io", "networking.k8s.io"];

/// A workload that the point lacks, and that could run pods.
pub(super) struct SurplusWorkload {
    kind: Kind,
    object: Value,
    /// The spec that stops it. `None` if only its deletion does.
    stopped: Option<Value>,
}

impl SurplusWorkload {
    fn name(&self) -> &str {
        text(&self.object["metadata"]["name"])
    }

    /// Says what happens to it. `verb` is `is` or `would be`.
    pub(super) fn describe(&self, verb: &str) -> String {
        let kind = text(&self.object["kind"]).to_lowercase();
        let fate = if self.stopped.is_some() { "stopped" } else { "deleted" };
        format!("{kind}/{} is not in the point, and {verb} {fate}", self.name())
    }
}

impl Matching<'_> {
    fn scope(&self) -> Scope {
        Scope { namespace: self.namespace.to_owned(), ..Scope::default() }
    }

    pub(super) async fn surplus_workloads(&self) -> Result<Vec<SurplusWorkload>> {
        let keeps_claims = json!({"whenScaled": "Retain"});
        let without_pods =
            json!({"replicas": 0, "persistentVolumeClaimRetentionPolicy": keeps_claims});
        let mut surplus = Vec::new();

        for (kind, stopped) in [
            (Kind::of::<CronJob>(), Some(json!({"suspend": true}))),
            (Kind::of::<Job>(), Some(json!({"suspend": true}))),
            (Kind::of::<Deployment>(), Some(json!({"replicas": 0}))),
            (Kind::of::<StatefulSet>(), Some(without_pods)),
            (Kind::of::<DaemonSet>(), None),
        ] {
            for live in self.cluster.client.list_raw(&kind, &self.scope()).await?.0 {
                let object: Value = serde_json::from_slice(&live.json)?;
                let mut conditions =
                    object["status"]["conditions"].as_array().into_iter().flatten();
                let has_ended = conditions.any(|own| {
                    matches!(text(&own["type"]), "Complete" | "Failed") && own["status"] == "True"
                });
                let is_of_operator = meta::controller(&object.clone().into())
                    .is_some_and(|owner| owner["kind"].text() != "CronJob");

                if self.find(text(&object["kind"]), &live.name).is_none()
                    && !has_ended
                    && !is_of_operator
                {
                    surplus.push(SurplusWorkload {
                        kind: kind.clone(),
                        object,
                        stopped: stopped.clone(),
                    });
                }
            }
        }
        Ok(surplus)
    }

    /// Returns once no pod of such a workload can start on the restored data.
    pub(super) async fn stop_surplus_workloads(&self, outcome: &mut Outcome) -> Result<()> {
        let client = &self.author.client;
        for workload in self.surplus_workloads().await? {
            let SurplusWorkload { kind, object, stopped } = &workload;
            let key = client::Key::new(self.namespace, workload.name());
            if let Some(spec) = stopped {
                client.patch_raw(kind, &key, Patch::Merge(json!({"spec": spec}))).await?;
            } else {
                let options =
                    DeleteOptions { propagation: "Foreground", ..DeleteOptions::default() };
                client.delete_raw(kind, &key, options).await?;
            }

            tokio::time::timeout(OBSERVATION_TIMEOUT, self.await_no_pods(object)).await??;
            outcome.notes.push(workload.describe("is"));
        }
        Ok(())
    }

    async fn await_no_pods(&self, workload: &Value) -> Result<()> {
        let name = text(&workload["metadata"]["name"]);
        let is_own = |pod: &Pod| {
            let hash = pod.metadata.labels.as_ref().and_then(|all| all.get("pod-template-hash"));
            super::controller(&pod.metadata).is_some_and(|owner| match hash {
                Some(hash) if workload["kind"] == "Deployment" => {
                    owner.name == format!("{name}-{hash}")
                }
                _ => workload["metadata"]["uid"] == owner.uid,
            })
        };

        // A StatefulSet deletes one pod after the other.
        loop {
            let mut pods = self.cluster.active_pods(self.namespace).await?;
            pods.retain(|pod| is_own(pod) && pod.metadata.deletion_timestamp.is_none());
            if pods.is_empty() {
                return Ok(());
            }
            for pod in &pods {
                self.author.delete::<Pod>(&pod.metadata).await?;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Deletes what the namespace has from an older backup, and had lost when the point was taken at `time`.
    pub(crate) async fn prune(&self, time: Timestamp, outcome: &mut Outcome) -> Result<()> {
        let scope = self.scope();
        let resources = self.cluster.client.resources().await?;

        for served in &resources {
            let Some(resource) = served.resource.clone() else { continue };
            let is_pruned = served.namespaced
                && served.verbs.iter().any(|verb| verb == "list")
                && (PRUNED_GROUPS.contains(&resource.group.as_str())
                    || served.kind == "RoleBinding")
                && !matches!(&*served.kind, "Deployment" | "StatefulSet" | "Endpoints" | "Event");
            if !is_pruned {
                continue;
            }

            let kind = Kind {
                group: resource.group,
                version: resource.version,
                resource: resource.resource,
            };
            for listed in self.cluster.client.list_raw(&kind, &scope).await?.0 {
                let live: Value = serde_json::from_slice(&listed.json)?;
                let object = restoration(&resources, &live);
                let created = text(&live["metadata"]["creationTimestamp"]).parse::<Timestamp>();

                let was_deleted = self.find(&served.kind, &listed.name).is_none()
                    && created.is_ok_and(|created| created < time)
                    && is_original(&live);
                if was_deleted && (is_replaceable(&object) || served.kind == "RoleBinding") {
                    let options = DeleteOptions::default();
                    match self.author.client.delete_raw(&kind, &object.key, options).await {
                        Err(error) if !error.is_not_found() => return Err(error.into()),
                        _ => outcome
                            .notes
                            .push(format!("{} is not in the point, and is deleted", object.name)),
                    }
                }
            }
        }
        Ok(())
    }
}
