//! Keeps the list of Problems, and tells a webhook about it. It runs in the host agent of each
//! control-plane host, so that it outlives the API server. See ADR 53.
//!
//! `election` picks the host that does the work. There, the `recorder` has the API server scan each
//! namespace when the `schedule` says so, the `tracker` decides when a Problem opens and closes, and the `notifier` sends that.

mod election;
mod metrics;
mod notifier;
mod recorder;
mod schedule;
mod tracker;

use std::time::Duration;

use client::{Cache, Client, InformerSpec};
use daemon::{Channel, Context};
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kinds::notification_report::{SECRET_NAME, SECRET_NAMESPACE};
use kinds::{ClusterProblem, NotificationReport, Problem, Time};
use tokio::sync::watch;

pub use election::LocalState;
use election::{Election, Role};
use notifier::Notifier;
use recorder::Recorder;

const ELECTION_INTERVAL: Duration = Duration::from_secs(2);

/// What the monitor needs from its host agent.
pub struct Environment {
    /// The name of this Host.
    pub host_name: String,
    /// Any API server, as a member of `system:masters`.
    pub api_server: Channel,
    /// Has all Hosts.
    pub hosts: Cache,
    /// Returns the results of this host's last probes.
    pub observe: Box<dyn Fn() -> LocalState + Send + Sync>,
    /// Gets the time at which the Problems were last current, for the Host's next heartbeat.
    pub check_time: watch::Sender<Option<Time>>,
}

/// Runs until it is dropped.
pub async fn run(environment: Environment, ctx: Context) {
    let Environment { host_name, api_server, hosts, observe, check_time } = environment;
    let client = Client::new(api_server.clone(), "ironclad-monitor");

    let settings = InformerSpec::<Secret>::all().namespace(SECRET_NAMESPACE).skip_undecodable();
    let cache = Cache::builder(client.clone())
        .kind(InformerSpec::<Problem>::all().skip_undecodable())
        .kind(InformerSpec::<ClusterProblem>::all().skip_undecodable())
        .kind(InformerSpec::<NotificationReport>::all().skip_undecodable())
        .kind(InformerSpec::<Namespace>::all().project(&["metadata.deletionTimestamp"]))
        .kind(settings.fields(&format!("metadata.name={SECRET_NAME}")))
        .start(&ctx);
    let mut metrics = metrics::Metrics::register(&ctx.metrics);
    cache.wait_for_sync().await;

    let (role, mut roles) = watch::channel(Role::Standby);
    let elect = async {
        let mut election = Election::new(host_name.clone());
        loop {
            role.send_replace(election.update(&hosts.list(), ctx.clock.monotonic()));
            metrics.update(&cache, &hosts.list());
            tokio::time::sleep(ELECTION_INTERVAL).await;
        }
    };

    let notifier =
        Notifier { client: client.clone(), cache: cache.clone(), clock: ctx.clock.clone() };
    let recorder = Recorder {
        client,
        api_server,
        cache: cache.clone(),
        clock: ctx.clock.clone(),
        check_time: check_time.clone(),
    };
    let lead = async {
        while roles.wait_for(|role| *role == Role::Leader).await.is_ok() {
            tracing::info!("this host keeps the list of problems");
            let (open, open_changes) = watch::channel(None);
            tokio::select! {
                () = recorder.run(open) => {}
                () = notifier.run(open_changes, check_time.subscribe()) => {}
                _ = async { roles.wait_for(|role| *role != Role::Leader).await.is_ok() } => {}
            }
        }
    };

    let outage =
        || (*role.borrow() == Role::CutOff).then(|| election::outage(&host_name, &observe()));
    tokio::join!(elect, lead, notifier.report_outages(outage));
}
