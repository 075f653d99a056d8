//! Elects the leader, and runs all operations on volumes there.

use std::sync::Arc;
use std::time::Duration;

use client::leader_election::{LeaderElectionConfig, run_as_leader};
use client::local_volumes::NODE_LABEL;
use client::{Cache, InformerSpec, Recorder, operation};
use daemon::Context;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSINode, StorageClass};
use kinds::{
    BackupReport, ClusterRecoveryPoint, NamespaceRestore, RecoveryPoint, VolumeMove, VolumeRestore,
};

use crate::backups::{BackupTimes, Backups};
use crate::capacity::{Capacity, nodes_with_driver};
use crate::cluster::{COMPONENT, VolumeClient};
use crate::config::Config;
use crate::moves::{AbandonedLocks, Moves};
use crate::populate::Populator;
use crate::restores::Restores;
use crate::restores::recovery::Recovery;
use crate::snapshots::jobs as snapshot_jobs;
use crate::snapshots::resources::CustomResourceDefinition;
use crate::targets::Targets;
use crate::trash::Undeleter;

/// Runs the controller until shutdown, whenever this host is the leader.
pub async fn run(cluster: VolumeClient, config: Config, ctx: Context) {
    let backup_times = BackupTimes::default();
    ctx.metrics.register(
        "ironclad_volume_backup_last_success_timestamp_seconds",
        "Unix time of the last good backup of each local volume, or 0. Only the leading host reports it",
        backup_times.clone(),
    );

    // A cluster without real nodes has nothing to do, and needs no Lease.
    let nodes =
        Cache::builder(cluster.client.clone()).kind(InformerSpec::<CSINode>::all()).start(&ctx);
    let mut changes = nodes.changes();
    while nodes_with_driver(&nodes).is_empty() {
        if ctx.shutdown.run_until_cancelled(changes.changed()).await.is_none() {
            return;
        }
    }

    // Nothing here is urgent, so an idle cluster renews the Lease rarely.
    let election = LeaderElectionConfig {
        lease_duration: Duration::from_secs(60),
        renew_deadline: Duration::from_secs(45),
        retry_period: Duration::from_secs(10),
        ..LeaderElectionConfig::among_hosts(
            "ironclad-volume-controller",
            &config.node_name,
            &cluster.client,
            &ctx,
        )
    };
    let events = Recorder::start(cluster.client.clone(), COMPONENT, "", &ctx);
    let controller = Arc::new(Controller { cluster, config, events, nodes, backup_times });

    run_as_leader(&controller.cluster.client, &election, &ctx, |leading| {
        let controller = controller.clone();
        let ctx = ctx.scoped(leading);
        async move {
            ctx.shutdown.run_until_cancelled(controller.lead(&ctx)).await;
            controller.backup_times.clear();
        }
    })
    .await;
}

struct Controller {
    cluster: VolumeClient,
    config: Config,
    events: Recorder,
    /// Has the CSINodes.
    nodes: Cache,
    backup_times: BackupTimes,
}

impl Controller {
    async fn lead(&self, ctx: &Context) {
        let Self { cluster, config, events, nodes, backup_times } = self;
        let crds = InformerSpec::<CustomResourceDefinition>::all()
            .project(&["metadata.name", "status.conditions"]);
        let core = Cache::builder(cluster.client.clone())
            .kind(InformerSpec::<PersistentVolume>::all().labels(NODE_LABEL))
            .kind(InformerSpec::<PersistentVolumeClaim>::all())
            .kind(InformerSpec::<StorageClass>::all())
            .kind(InformerSpec::<Namespace>::all().skip_undecodable())
            .kind(crds)
            .start(ctx);

        // Provisioning and snapshots do not wait for this cache.
        let requests = Cache::builder(cluster.client.clone())
            .kind(InformerSpec::<BackupReport>::all().skip_undecodable())
            .kind(InformerSpec::<ClusterRecoveryPoint>::all().skip_undecodable())
            .kind(InformerSpec::<NamespaceRestore>::all().skip_undecodable())
            .kind(InformerSpec::<RecoveryPoint>::all().skip_undecodable())
            .kind(InformerSpec::<VolumeMove>::all().skip_undecodable())
            .kind(InformerSpec::<VolumeRestore>::all().skip_undecodable())
            .start(ctx);

        let capacity =
            Capacity { cluster: cluster.clone(), core: core.clone(), nodes: nodes.clone() };
        let populator = Populator::new(cluster, &core, events);
        let targets = Arc::new(Targets::new(config));
        let backups = Backups::new(cluster, config, &targets, &requests, &ctx.clock);
        let restores = Arc::new(Restores::new(cluster, config, &targets, &requests, &ctx.clock));
        let recovery = Recovery {
            restores: restores.clone(),
            cache: core.clone(),
            started_at: ctx.clock.now(),
        };
        let undeleter =
            Undeleter { cluster: cluster.clone(), cache: core.clone(), events: events.clone() };
        let moves =
            Moves::new(cluster.clone(), requests.clone(), ctx.clock.clone(), config.restored_at());
        let locks = AbandonedLocks { cluster: cluster.clone(), cache: core.clone() };

        let only_core = [&core];
        let core_and_nodes = [&core, nodes];
        let only_requests = [&requests];
        let core_and_requests = [&core, &requests];
        tokio::join!(
            operation::run(Arc::new(capacity), &core_and_nodes, ctx),
            operation::run(Arc::new(populator), &only_core, ctx),
            Box::pin(backups.run(&core, nodes, events, backup_times, ctx)),
            operation::run(restores, &only_requests, ctx),
            operation::run(Arc::new(recovery), &core_and_requests, ctx),
            operation::run(Arc::new(undeleter), &only_core, ctx),
            operation::run(Arc::new(moves), &only_requests, ctx),
            operation::run(Arc::new(locks), &only_core, ctx),
            snapshot_jobs::run(cluster, &core, ctx),
            config.images.lead(cluster, &config.backup, ctx),
        );
    }
}
