//! Carries out a `ClusterRecoveryPoint`: a point in each namespace, and then the cluster's state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::Kind;
use client::client::Scope;
use client::operation::{Next, Operation};
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::Namespace;
use kinds::condition::printable;
use kinds::recovery_point::{
    ClusterRecoveryPoint, ClusterRecoveryPointStatus, PointPhase, RecoveryPoint, Trigger,
};
use serde_json::json;
use store_backup::target::Target;

use super::{Backups, health};
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The operation that backs up the whole cluster.
pub(super) struct ClusterPoints(pub(super) Arc<Backups>);

pub(super) struct Observed {
    object: ClusterRecoveryPoint,
    /// Its points in the namespaces.
    points: Vec<RecoveryPoint>,
}

#[derive(Debug)]
pub(super) enum Step {
    RequestPoints,
    BackUpState,
}

impl Operation for ClusterPoints {
    const NAME: &'static str = "cluster recovery point";
    type Id = String;
    type Revision = Option<String>;
    type Observed = Observed;
    type Step = Step;
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<String, Option<String>> {
        let mut objects = self.0.requests.list::<ClusterRecoveryPoint>();
        objects.retain(|object| !object.status.phase.is_finished());
        objects
            .iter()
            .filter_map(|object| Some((object.metadata.name.clone()?, object.metadata.uid.clone())))
            .collect_map()
    }

    async fn observe(&self, name: &String) -> Result<Observed> {
        let client = &self.0.cluster.client;
        let object: ClusterRecoveryPoint = client.get("", name).await?;
        let scope =
            Scope { fields: format!("metadata.name={}", point_name(&object)), ..Scope::default() };

        // A tenant can use the name, but not the trigger.
        let (mut points, _) = client.list::<RecoveryPoint>(&scope).await?;
        points.retain(|point| point.spec.trigger == Trigger::Manual);
        Ok(Observed { object, points })
    }

    fn next_step(Observed { object, points }: &Observed) -> Next<Step> {
        match object.status.phase {
            PointPhase::Pending => Next::Step(Step::RequestPoints),
            PointPhase::Running if points.iter().any(RecoveryPoint::is_outstanding) => {
                Next::Wait(POLL_INTERVAL)
            }
            PointPhase::Running => Next::Step(Step::BackUpState),
            _ => Next::Done,
        }
    }

    async fn perform(&self, observed: &Observed, step: Step) -> Result<()> {
        let mut status = observed.object.status.clone();
        let result = match step {
            Step::RequestPoints => self.request_points(&observed.object, &mut status).await,
            Step::BackUpState => self.back_up_state(observed, &mut status).await,
        };

        if let Err(error) = result {
            status.phase = PointPhase::Failed;
            status.message = printable(&error.to_string());
        }
        self.0
            .cluster
            .patch_status::<ClusterRecoveryPoint>(&observed.object.metadata, json!(status))
            .await
    }
}

fn point_name(object: &ClusterRecoveryPoint) -> String {
    let created =
        object.metadata.creation_timestamp.as_ref().map(|time| time.0).unwrap_or_default();
    format!(
        "manual-{}-{:.5}",
        created.strftime("%Y%m%d-%H%M"),
        object.metadata.uid.as_deref().unwrap_or_default()
    )
}

impl ClusterPoints {
    async fn request_points(
        &self,
        object: &ClusterRecoveryPoint,
        status: &mut ClusterRecoveryPointStatus,
    ) -> Result<()> {
        let Backups { cluster, config, .. } = &*self.0;
        if object.spec.take_over {
            store_backup::writer::take_over(&Target::open(&config.backup)?, &config.data_dir)
                .await?;
        }

        let mut volumes = volume_inventory::list_bound(&cluster.client).await?;
        volumes.retain(|bound| {
            bound.is_backed_up && (bound.volume.has_data() || crate::hold::is_held(&bound.volume))
        });
        let mut with_data =
            volumes.into_iter().map(|bound| bound.volume.claim.namespace).collect_set();
        let (images, _) =
            cluster.client.list_raw(&Kind::of::<kinds::Image>(), &Scope::default()).await?;
        with_data.extend(images.into_iter().map(|image| image.namespace));

        let mut namespaces = cluster.list::<Namespace>("").await?;
        namespaces.retain(|namespace| health::is_backed_up(&namespace.metadata));
        status.namespaces = namespaces
            .into_iter()
            .filter_map(|namespace| with_data.take(&namespace.metadata.name?))
            .collect();
        status.recovery_point_name = point_name(object);
        status.phase = PointPhase::Running;

        for namespace in &status.namespaces {
            let mut point = RecoveryPoint::default();
            point.metadata.namespace = Some(namespace.clone());
            point.metadata.name = Some(point_name(object));
            point.spec.trigger = Trigger::Manual;

            // The namespace then counts as failed, and the others go on.
            if let Err(error) = cluster.create_if_missing(&point).await {
                tracing::info!(%error, namespace, "failed to request a recovery point");
            }
        }
        Ok(())
    }

    async fn back_up_state(
        &self,
        observed: &Observed,
        status: &mut ClusterRecoveryPointStatus,
    ) -> Result<()> {
        if !observed.object.spec.skip_state {
            store_backup::schedule::take_manual(&self.0.config.data_dir).await?;
        }

        let mut failed = status.namespaces.clone();
        for point in
            observed.points.iter().filter(|point| point.status.phase == PointPhase::Complete)
        {
            failed.retain(|namespace| point.metadata.namespace.as_ref() != Some(namespace));
        }

        let target = Target::open(&self.0.config.backup)?;
        status.phase = if failed.is_empty() { PointPhase::Complete } else { PointPhase::Partial };
        status.message = if !failed.is_empty() {
            printable(&format!(
                "these namespaces are not backed up completely: {}",
                failed.join(", ")
            ))
        } else if target.is_off_host() {
            format!("The backup is in {}", target.location)
        } else {
            format!(
                "The backup is in {}:{}. {}",
                self.0.config.node_name,
                target.location,
                health::NOT_PROTECTED
            )
        };
        Ok(())
    }
}
