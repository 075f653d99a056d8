//! The Helm controller: keeps an ordinary Helm release for each `HelmChart`, by running Helm.
//!
//! It runs in the host agent of one control-plane host, as a cluster administrator. An admission
//! policy therefore lets only administrators write these objects, and `protection` does the same for
//! everything else that steers Helm.
//!
//! Upstream: k3s-io/helm-controller, which runs Helm in Jobs.

pub(crate) mod api;
mod former_tenants;
mod history;
pub(crate) mod protection;
mod release;
mod service_proxy;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use client::leader_election::{LeaderElectionConfig, run_as_leader};
use client::operation::{self, Next, OnChange, Operation};
use client::plan::object_reference;
use client::{Cache, Client, EventType, InformerSpec, Key, Kind, Patch, Recorder};
use collect_btree::CollectBTree as _;
use daemon::keyed_limiter::Limits;
use daemon::{Backoff, Channel, Clock, Context, KeyedLimiter};
use k8s_openapi::api::core::v1::Namespace;
use parking_lot::Mutex;
use serde_json::json;

use api::{CustomResourceDefinition, HelmChart, HelmChartConfig, OWNER, OWNER_LABEL, optional};
use history::{History, Revision};
use protection::Protection;
use release::{Inputs, LastApply, Release, Uninstall};
use service_proxy::Resolver;

/// How often the Secrets that charts name are read again.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a change, so that a chart and its `HelmChartConfig` take effect together.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// How many Helm processes run at once.
const RELEASE_LIMITS: Limits = Limits::queued(3, 3);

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
    /// The DNS domain of Services.
    pub cluster_domain: String,
}

struct Controller {
    config: Config,
    client: Client,
    /// For the cluster's history.
    channel: Channel,
    events: Recorder,
    clock: Clock,
    /// Has the charts, their `HelmChartConfig`s and the namespaces.
    charts: Cache,
    releases: KeyedLimiter,
    /// Losing this only makes a resync happen early.
    last_syncs: Mutex<BTreeMap<Key, LastSync>>,
}

/// The last successful sync of a chart.
#[derive(Clone)]
struct LastSync {
    trigger: Trigger,
    /// On the monotonic clock.
    time: Duration,
}

struct Observed {
    key: Key,
    trigger: Trigger,
    /// `None` if the chart has changed or failed since its last successful sync.
    since_sync: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    ApplyChange,
    Resync,
}

/// What makes the controller look at a chart at once when it changes.
#[derive(Clone, PartialEq, Eq)]
struct Trigger {
    uid: Option<String>,
    generation: Option<i64>,
    /// That of its `HelmChartConfig`.
    overrides_generation: Option<i64>,
    is_deleted: bool,
    is_managed: bool,
    /// That of its release.
    namespace: NamespaceState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum NamespaceState {
    Active,
    Terminating,
    Missing,
}

impl NamespaceState {
    fn of(namespace: Option<&Namespace>) -> Self {
        match namespace {
            Some(namespace) if namespace.metadata.deletion_timestamp.is_some() => Self::Terminating,
            Some(_) => Self::Active,
            None => Self::Missing,
        }
    }
}

impl Trigger {
    fn of(chart: &HelmChart, cache: &Cache) -> Self {
        let overrides = cache.get_by_key::<HelmChartConfig>(&Key::from_meta(&chart.metadata));
        let namespace = chart.status.release_namespace.as_ref();
        let namespace = namespace.and_then(|name| cache.get::<Namespace>("", name));

        Self {
            uid: chart.metadata.uid.clone(),
            generation: chart.metadata.generation,
            overrides_generation: overrides.and_then(|config| config.metadata.generation),
            is_deleted: chart.metadata.deletion_timestamp.is_some(),
            is_managed: chart.is_managed(),
            namespace: NamespaceState::of(namespace.as_deref()),
        }
    }
}

/// Runs the controller until shutdown. `channel` must have the privileges of an administrator.
pub async fn run(config: Config, channel: Channel, ctx: Context) {
    let client = Client::new(channel.clone(), OWNER);
    let Some(charts) = ctx.shutdown.run_until_cancelled(wait_for_charts(&client, &ctx)).await
    else {
        return;
    };

    let election = LeaderElectionConfig {
        lease_duration: Duration::from_secs(60),
        renew_deadline: Duration::from_secs(45),
        retry_period: Duration::from_secs(10),
        ..LeaderElectionConfig::among_hosts(
            "ironclad-helm-controller",
            &config.identity,
            &client,
            &ctx,
        )
    };
    let events = Recorder::start(client.clone(), "helm-controller", "", &ctx);

    run_as_leader(&client, &election, &ctx, |leading| {
        let ctx = ctx.scoped(leading);
        let charts = charts.clone();
        let controller = Arc::new(Controller {
            config: config.clone(),
            client: client.clone(),
            channel: channel.clone(),
            events: events.clone(),
            clock: ctx.clock.clone(),
            charts: charts.clone(),
            releases: KeyedLimiter::new(RELEASE_LIMITS),
            last_syncs: Mutex::default(),
        });
        async move { operation::run(controller, &[&charts], &ctx).await }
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
        .kind(InformerSpec::<Namespace>::all())
        .start(ctx);
    charts.wait_for_sync().await;
    let mut changes = charts.changes();
    while charts.count::<HelmChart>() == 0 {
        let _only_fails_on_shutdown = changes.changed().await;
    }
    charts
}

impl Operation for Controller {
    const NAME: &'static str = "helm";
    /// A Helm process that is killed leaves its release pending.
    const ON_CHANGE: OnChange = OnChange::Finish;

    type Id = Key;
    type Revision = Trigger;
    type Observed = Option<Observed>;
    type Step = Step;
    type Error = anyhow::Error;

    fn outstanding(&self) -> BTreeMap<Key, Trigger> {
        let charts = self.charts.list::<HelmChart>();
        let charts: BTreeMap<Key, Trigger> = charts
            .iter()
            .map(|chart| (Key::from_meta(&chart.metadata), Trigger::of(chart, &self.charts)))
            .collect_map();

        self.last_syncs.lock().retain(|key, _| charts.contains_key(key));
        charts
    }

    async fn observe(&self, key: &Key) -> anyhow::Result<Option<Observed>> {
        let Some(chart) = self.charts.get_by_key::<HelmChart>(key) else { return Ok(None) };
        let trigger = Trigger::of(&chart, &self.charts);

        let last = self.last_syncs.lock().get(key).cloned().filter(|last| last.trigger == trigger);
        let since_sync = last.map(|last| self.clock.monotonic().saturating_sub(last.time));
        Ok(Some(Observed { key: key.clone(), trigger, since_sync }))
    }

    fn next_step(observed: &Option<Observed>) -> Next<Step> {
        match observed.as_ref().map(|observed| observed.since_sync) {
            None => Next::Done,
            Some(None) => Next::Step(Step::ApplyChange),
            Some(Some(age)) if age < RESYNC_INTERVAL => Next::Wait(RESYNC_INTERVAL - age),
            Some(Some(_)) => Next::Step(Step::Resync),
        }
    }

    fn limiter(&self, observed: &Option<Observed>, _: &Step) -> Option<(&KeyedLimiter, String)> {
        Some((&self.releases, observed.as_ref()?.key.namespace.clone()))
    }

    async fn perform(&self, observed: &Option<Observed>, step: Step) -> anyhow::Result<()> {
        let Some(Observed { key, trigger, .. }) = observed else { return Ok(()) };
        if step == Step::ApplyChange {
            tokio::time::sleep(SETTLE_DELAY).await;
        }

        self.last_syncs.lock().remove(key);
        self.sync(key).await?;
        let last = LastSync { trigger: trigger.clone(), time: self.clock.monotonic() };
        self.last_syncs.lock().insert(key.clone(), last);
        Ok(())
    }

    fn backoff(&self, _: &Key) -> Backoff {
        Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
    }
}

impl Controller {
    /// Brings one release up to date, and reports a failure in the chart's status.
    async fn sync(&self, key: &Key) -> anyhow::Result<()> {
        let chart = self.client.get::<HelmChart>(&key.namespace, &key.name).await;
        let Some(mut chart) = optional(chart)? else { return Ok(()) };
        let result = self.reconcile(&mut chart).await;

        if let Err(error) = &result {
            let message = format!("{error:#}");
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

    async fn reconcile(&self, chart: &mut HelmChart) -> anyhow::Result<()> {
        if !chart.is_managed() {
            return self.disown(chart).await;
        }

        let namespace = match &chart.status.release_namespace {
            Some(name) => optional(self.client.get::<Namespace>("", name).await)?,
            None => None,
        };
        let namespace = NamespaceState::of(namespace.as_ref());
        let mode = match namespace {
            NamespaceState::Terminating => Uninstall::FromTerminatingNamespace,
            NamespaceState::Active | NamespaceState::Missing => Uninstall::Orderly,
        };

        if chart.metadata.deletion_timestamp.is_some() {
            self.uninstall(chart, mode).await?;
            self.disown(chart).await
        } else if namespace == NamespaceState::Terminating {
            self.uninstall(chart, mode).await?;
            let message = "The release's namespace was deleted. Create it again to reinstall";
            self.set_status(chart, "Uninstalled", message).await
        } else {
            self.upgrade(chart, namespace).await
        }
    }

    async fn upgrade(&self, chart: &mut HelmChart, state: NamespaceState) -> anyhow::Result<()> {
        let key = Key::from_meta(&chart.metadata);
        let overrides = self.client.get::<HelmChartConfig>(&key.namespace, &key.name).await;
        let overrides = optional(overrides)?;

        let protection = Protection::open(&self.client, chart, overrides.as_ref()).await?;
        let inputs =
            Inputs::read(&self.client, &self.channel, &protection, chart, overrides.as_ref())
                .await?;
        let release = Release::new(&self.config, chart, &inputs)?;
        let hash = release.hash(chart, overrides.as_ref());
        let is_unchanged = chart.status.config_hash == hash;

        if let Some(namespace) = &chart.status.release_namespace {
            ensure!(
                *namespace == release.namespace && chart.status.driver == release.driver,
                "the release is in namespace {namespace}, with the driver {}. To move it, delete \
                 this HelmChart, which uninstalls it",
                chart.status.driver.name()
            );
        }
        if is_unchanged && chart.reason() == "Uninstalled" && state == NamespaceState::Missing {
            return Ok(());
        }

        api::set_finalizer(&self.client, &Kind::of::<HelmChart>(), &chart.metadata, true).await?;
        chart.status.release_namespace = Some(release.namespace.clone());
        chart.status.driver = release.driver;
        chart.status.config_hash = hash;

        let history = History { client: &self.client, chart, namespace: &release.namespace };
        history.protect(&protection).await?;
        history.hold_latest().await?;
        if is_unchanged && chart.reason() == "Deployed" {
            return Ok(());
        }

        history.delete_unfinished().await?;
        let latest = history.list().await?.pop();
        if release.is_aborted_on_failure && latest.as_ref().is_some_and(Revision::has_failed) {
            // Keep Helm's own error in the status.
            ensure!(
                is_unchanged && chart.reason() == "Failed",
                "the release has failed, and failurePolicy is abort. Roll it back or uninstall it"
            );
            return Ok(());
        }

        self.set_status(chart, "Installing", "Helm is running").await?;
        for message in &release.ignored {
            let chart = object_reference(&*chart);
            self.events.record(chart, EventType::Warning, "IgnoredSetting", message);
        }

        let last_apply = match latest {
            Some(_) => release.last_apply(&self.config).await?,
            None => LastApply::Never,
        };
        let resolver = Resolver {
            client: &self.client,
            namespace: &key.namespace,
            cluster_domain: &self.config.cluster_domain,
        };
        let upgrade = |proxy| release.upgrade(&self.config, last_apply, proxy);
        let upgraded = resolver.with_proxy(release.origin.as_deref(), upgrade).await;
        upgraded.and(history.hold_latest().await)?;

        let message =
            format!("Release {} is deployed in namespace {}", key.name, release.namespace);
        self.events.record(object_reference(&*chart), EventType::Normal, "Deployed", &message);
        self.set_status(chart, "Deployed", &message).await
    }

    /// Returns the history of the chart's release, once the chart has one.
    fn history<'a>(&'a self, chart: &'a HelmChart) -> Option<History<'a>> {
        let namespace = chart.status.release_namespace.as_ref()?;
        Some(History { client: &self.client, chart, namespace })
    }

    /// Uninstalls the release, unless it is somebody else's that this chart has never upgraded.
    async fn uninstall(&self, chart: &mut HelmChart, mode: Uninstall) -> anyhow::Result<()> {
        let protection = Protection::open(&self.client, chart, None).await?;
        let chart = &*chart;
        let Some(history) = self.history(chart) else { return Ok(()) };
        let is_own = |revision: &Revision| revision.belongs_to(chart);
        if !history.list().await?.iter().any(is_own) {
            return Ok(());
        }

        history.protect(&protection).await?;
        if let Err(error) = Release::uninstall(&self.config, chart, history.namespace, mode).await {
            // A deleted revision vanishes when Helm updates it, so Helm then fails to purge it.
            if mode == Uninstall::Orderly || history.list().await?.iter().any(is_own) {
                return Err(error);
            }
            tracing::info!(error = format!("{error:#}"), "uninstalled a release with errors");
        }
        history.remove_finalizers().await
    }

    /// Removes the finalizers and the admission binding that the controller has added for a chart.
    async fn disown(&self, chart: &HelmChart) -> anyhow::Result<()> {
        if !api::has_finalizer(&chart.metadata) {
            return Ok(());
        }

        if let Some(history) = self.history(chart) {
            history.remove_finalizers().await?;
        }
        protection::free_release(&self.client, chart).await?;
        api::set_finalizer(&self.client, &Kind::of::<HelmChart>(), &chart.metadata, false).await
    }

    async fn set_status(
        &self,
        chart: &HelmChart,
        reason: &str,
        message: &str,
    ) -> anyhow::Result<()> {
        let mut status = json!(chart.status);
        let condition = |kind: &str, is_true: bool| {
            json!({
                "type": kind, "status": if is_true { "True" } else { "False" },
                "reason": reason, "message": message,
                "observedGeneration": chart.metadata.generation,
                "lastTransitionTime": apimachinery::time::format(self.clock.now()),
            })
        };

        // The second is that of k3s.
        status["conditions"] = json!([
            condition("Ready", reason == "Deployed"),
            condition("Failed", reason == "Failed"),
        ]);

        let key = Key::from_meta(&chart.metadata);
        let patch =
            Patch::Merge(json!({"metadata": {"uid": chart.metadata.uid}, "status": status}));
        self.client.patch_status::<HelmChart>(&key.namespace, &key.name, patch).await?;
        Ok(())
    }
}
