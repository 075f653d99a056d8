//! The Helm controller: keeps an ordinary Helm release for each `HelmChart`, by running Helm.
//!
//! It runs in the host agent of one control-plane host, as a cluster administrator. An admission
//! policy therefore lets only administrators write these objects.
//!
//! Upstream: k3s-io/helm-controller, which runs Helm in Jobs.

pub(crate) mod api;
mod release;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use client::client::Scope;
use client::leader_election::{LeaderElectionConfig, run_as_leader};
use client::plan::object_reference;
use client::{Cache, Client, EventType, InformerSpec, Key, Kind, Patch, Recorder};
use daemon::{Backoff, Channel, Context};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use host::component_status::{ComponentStatus, State};
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use api::{CustomResourceDefinition, HelmChart, HelmChartConfig, OWNER, OWNER_LABEL};
use release::{CHART_LABEL, Release};

/// Keeps a `HelmChart` until its release is uninstalled.
const FINALIZER: &str = "ironclad.io/helm-release";

/// How often the Secrets that charts name are read again.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a change, so that a chart and its `HelmChartConfig` take effect together.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// How many Helm processes run at once.
const MAX_CONCURRENT_RELEASES: usize = 3;

/// The settings of the controller.
#[derive(Debug, Clone)]
pub struct Config {
    /// An administrator's kubeconfig, for Helm.
    pub kubeconfig: PathBuf,
    /// The host's PKI, with which Helm reads charts from the cluster's registry.
    pub pki_dir: PathBuf,
    /// The URL of this host's API server.
    pub api_url: String,
    /// This host's name in the leader election.
    pub identity: String,
}

struct Controller {
    config: Config,
    client: Client,
    events: Recorder,
    ctx: Context,
}

/// When a chart is looked at next.
struct Schedule {
    /// The generations of the chart and its `HelmChartConfig`, and whether the chart is deleted.
    observed: (Option<i64>, Option<i64>, bool),
    /// On the monotonic clock. `None` while it is being synced.
    due: Option<Duration>,
    backoff: Backoff,
}

/// Runs the controller until shutdown. `channel` must have the privileges of an administrator.
pub async fn run(config: Config, channel: Channel, ctx: Context) {
    let client = Client::new(channel, OWNER);
    let Some(charts) = ctx.shutdown.run_until_cancelled(wait_for_charts(&client, &ctx)).await
    else {
        return;
    };

    let election = LeaderElectionConfig {
        lease_duration: Duration::from_secs(60),
        renew_deadline: Duration::from_secs(45),
        retry_period: Duration::from_secs(10),
        ..LeaderElectionConfig::new("kube-system", "ironclad-helm-controller", &config.identity)
    };
    let events = Recorder::start(client.clone(), "helm-controller", "", &ctx);
    let controller =
        Arc::new(Controller { config, client: client.clone(), events, ctx: ctx.clone() });

    run_as_leader(&client, &election, &ctx, |leading| {
        let controller = controller.clone();
        let charts = charts.clone();
        async move { leading.run_until_cancelled(controller.lead(&charts)).await.unwrap_or_default() }
    })
    .await;
}

/// Returns the cache of the charts once there is one. Until then, the controller needs no Lease.
async fn wait_for_charts(client: &Client, ctx: &Context) -> Cache {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    while release::packaged_helm().is_some()
        && let Err(error) = api::install(client).await
    {
        tracing::info!(
            error = format!("{error:#}"),
            "failed to install the HelmChart API, will retry"
        );
        tokio::time::sleep(backoff.delay()).await;
    }

    let crds =
        InformerSpec::<CustomResourceDefinition>::all().labels(&format!("{OWNER_LABEL}={OWNER}"));
    let crds = Cache::builder(client.clone()).kind(crds.project(&["metadata.name"])).start(ctx);
    let mut changes = crds.changes();
    while crds.get::<CustomResourceDefinition>("", "helmcharts.helm.cattle.io").is_none() {
        let _only_fails_on_shutdown = changes.changed().await;
    }

    let charts = Cache::builder(client.clone())
        .kind(InformerSpec::<HelmChart>::all())
        .kind(InformerSpec::<HelmChartConfig>::all())
        .start(ctx);
    charts.wait_for_sync().await;
    let mut changes = charts.changes();
    while charts.count::<HelmChart>() == 0 {
        let _only_fails_on_shutdown = changes.changed().await;
    }
    charts
}

impl Controller {
    async fn lead(&self, charts: &Cache) {
        let mut changes = charts.changes();
        let mut schedules: BTreeMap<Key, Schedule> = BTreeMap::new();
        let mut running = FuturesUnordered::new();

        loop {
            let now = self.ctx.clock.monotonic();
            schedules.retain(|key, it| {
                it.due.is_none() || charts.get_by_key::<HelmChart>(key).is_some()
            });

            for chart in charts.list::<HelmChart>() {
                let key = Key::from_meta(&chart.metadata);
                let overrides = charts
                    .get_by_key::<HelmChartConfig>(&key)
                    .and_then(|it| it.metadata.generation);
                let observed = (
                    chart.metadata.generation,
                    overrides,
                    chart.metadata.deletion_timestamp.is_some(),
                );

                let backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
                let fresh = Schedule { observed, due: Some(now + SETTLE_DELAY), backoff };
                let Some(schedule) = schedules
                    .get_mut(&key)
                    .filter(|it| it.observed == observed || it.due.is_none())
                else {
                    schedules.insert(key, fresh);
                    continue;
                };

                if running.len() < MAX_CONCURRENT_RELEASES
                    && schedule.due.take_if(|due| *due <= now).is_some()
                {
                    running.push(async move { (self.sync(&key).await, key) });
                }
            }

            let next_due = schedules.values().filter_map(|it| it.due).min();
            let idle =
                next_due.map_or(RESYNC_INTERVAL, |due| due.saturating_sub(now).max(SETTLE_DELAY));
            tokio::select! {
                Some((result, key)) = running.next() => {
                    if let Some(schedule) = schedules.get_mut(&key) {
                        let delay = if result.is_ok() { RESYNC_INTERVAL } else { schedule.backoff.delay() };
                        schedule.due = Some(self.ctx.clock.monotonic() + delay);
                    }
                }
                _ = tokio::time::timeout(idle, changes.changed()) => {}
            }
        }
    }

    /// Brings one release up to date, and reports a failure in the chart's status.
    #[tracing::instrument(name = "helm", skip_all, fields(chart = %key))]
    async fn sync(&self, key: &Key) -> anyhow::Result<()> {
        let mut chart = self.client.get::<HelmChart>(&key.namespace, &key.name).await?;
        let result = match chart.metadata.deletion_timestamp {
            Some(_) => self.uninstall(&chart).await,
            None => self.upgrade(&mut chart).await,
        };

        if let Err(error) = &result {
            let message = format!("{error:#}");
            tracing::info!(error = message, "failed to sync a Helm release, will retry");
            self.events.record(
                object_reference(&chart),
                EventType::Warning,
                "HelmFailed",
                &message,
            );
            self.set_status(&chart, "Failed", &message).await?;
        }
        result
    }

    async fn upgrade(&self, chart: &mut HelmChart) -> anyhow::Result<()> {
        let key = Key::from_meta(&chart.metadata);
        let overrides = match self.client.get::<HelmChartConfig>(&key.namespace, &key.name).await {
            Err(error) if error.is_not_found() => None,
            found => Some(found?),
        };
        let release = Release::new(&self.client, &self.config, chart, overrides.as_ref()).await?;
        let hash = release.hash(chart, overrides.as_ref());

        let reason = chart.status.conditions.first().map(|it| it.reason.as_str());
        let is_final = reason == Some("Deployed")
            || (reason == Some("Failed") && release.is_aborted_on_failure);
        if is_final && chart.status.config_hash == hash {
            return Ok(());
        }
        if let Some(namespace) = &chart.status.release_namespace {
            ensure!(
                *namespace == release.namespace,
                "the release is in namespace {namespace}. To move it, delete this HelmChart, \
                 which uninstalls it"
            );
        }

        self.set_finalizer(chart, true).await?;
        chart.status.config_hash = hash;
        chart.status.release_namespace = Some(release.namespace.clone());
        self.set_status(chart, "Installing", "Helm is running").await?;
        for message in &release.ignored {
            self.events.record(
                object_reference(chart),
                EventType::Warning,
                "IgnoredSetting",
                message,
            );
        }

        // Helm refuses to go on after it was killed, until its unfinished revision is deleted.
        let unfinished =
            format!("{},status in (pending-install,pending-upgrade)", own_revisions(chart));
        let scope =
            Scope { namespace: release.namespace.clone(), labels: unfinished, ..Scope::default() };
        self.client.delete_collection_raw(&Kind::of::<Secret>(), &scope).await?;

        release.run(&self.config).await?;
        let message =
            format!("Release {} is deployed in namespace {}", key.name, release.namespace);
        self.events.record(object_reference(chart), EventType::Normal, "Deployed", &message);
        self.set_status(chart, "Deployed", &message).await
    }

    /// Uninstalls the release, unless it is somebody else's that this chart has never upgraded.
    async fn uninstall(&self, chart: &HelmChart) -> anyhow::Result<()> {
        if let Some(namespace) = &chart.status.release_namespace {
            let projection = vec!["metadata.name".to_owned()];
            let scope = Scope {
                namespace: namespace.clone(),
                labels: own_revisions(chart),
                projection,
                ..Scope::default()
            };

            if !self.client.list_raw(&Kind::of::<Secret>(), &scope).await?.0.is_empty() {
                Release::uninstall(namespace, &Key::from_meta(&chart.metadata).name)
                    .run(&self.config)
                    .await?;
            }
        }
        self.set_finalizer(chart, false).await
    }

    async fn set_finalizer(&self, chart: &HelmChart, is_set: bool) -> anyhow::Result<()> {
        let mut finalizers = chart.metadata.finalizers.clone().unwrap_or_default();
        if finalizers.iter().any(|name| name == FINALIZER) == is_set {
            return Ok(());
        }
        finalizers.retain(|name| name != FINALIZER);
        finalizers.extend(is_set.then(|| FINALIZER.to_owned()));

        let metadata =
            json!({"resourceVersion": chart.metadata.resource_version, "finalizers": finalizers});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        self.client
            .patch_raw(&Kind::of::<HelmChart>(), &Key::from_meta(&chart.metadata), patch)
            .await?;
        Ok(())
    }

    async fn set_status(
        &self,
        chart: &HelmChart,
        reason: &str,
        message: &str,
    ) -> anyhow::Result<()> {
        let mut status = json!(chart.status);
        status["conditions"] = json!([{
            "type": "Ready", "status": if reason == "Deployed" { "True" } else { "False" },
            "reason": reason, "message": message, "observedGeneration": chart.metadata.generation,
            "lastTransitionTime": apimachinery::time::format(self.ctx.clock.now()),
        }]);

        let key = Key::from_meta(&chart.metadata);
        let patch =
            Patch::Merge(json!({"metadata": {"uid": chart.metadata.uid}, "status": status}));
        self.client.patch_status::<HelmChart>(&key.namespace, &key.name, patch).await?;
        Ok(())
    }
}

/// Returns a status row for each `HelmChart` whose last attempt has failed.
///
/// # Errors
/// If the charts cannot be listed, as in a cluster that has never had one.
pub async fn failed_charts(client: &Client) -> anyhow::Result<Vec<ComponentStatus>> {
    let (charts, _) = client.list::<HelmChart>(&Scope::default()).await?;

    let rows = charts.iter().filter_map(|chart| {
        let failure = chart.status.conditions.iter().find(|it| it.reason == "Failed")?;
        let error = failure.message.lines().next().unwrap_or_default();
        let detail = format!("{}: {error}", Key::from_meta(&chart.metadata));
        Some(ComponentStatus::new("Helm charts", State::Degraded, detail))
    });
    Ok(rows.collect())
}

/// Returns the label selector for the release Secrets that Helm has written for this chart.
fn own_revisions(chart: &HelmChart) -> String {
    format!("owner=helm,{CHART_LABEL}={}", chart.metadata.uid.as_deref().unwrap_or_default())
}
