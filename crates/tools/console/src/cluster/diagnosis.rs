//! Calls the API server's Diagnosis service whenever a watch suggests that its result may differ.

use std::sync::Arc;
use std::time::Duration;

use wire::apiserver as pb;
use wire::apiserver::diagnosis_client::DiagnosisClient;

use super::ClusterSession;
use super::feed::{Publisher, Subscriptions};
use super::query::Query;

/// The resources whose changes trigger a diagnosis. Most others have an effect on one of these.
const TRIGGERS: [&str; 13] = [
    "problems.ironclad.io",
    "clusterproblems.ironclad.io",
    "pods",
    "events",
    "nodes",
    "namespaces",
    "services",
    "persistentvolumeclaims",
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "jobs.batch",
    "ingresses.networking.k8s.io",
];

/// How long a burst of events gets to finish before the next call.
const DEBOUNCE: Duration = Duration::from_millis(750);

/// The pause after a call is this many times its duration, which bounds the API server's load.
const IDLE_FACTOR: u32 = 5;

/// Some findings depend only on time, so a diagnosis also repeats without an event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

const CALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const TRAFFIC_INTERVAL: Duration = Duration::from_secs(5);

/// What to diagnose.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Subject {
    /// Everything in a namespace, or in the cluster if the name is empty.
    Namespace(String),
    Object(Query),
}

/// The latest diagnosis. That of a namespace has no `object`, and a `summary` only if it is stale.
#[derive(Debug, Default)]
pub(crate) enum Report {
    #[default]
    Pending,
    Ready(Box<pb::DiagnoseReply>),
    Failed(client::Error),
}

/// Publishes reports until the task is aborted.
pub(super) async fn run(
    cluster: Arc<ClusterSession>,
    subject: Subject,
    publisher: Publisher<Report>,
) {
    let mut triggers = subscribe_to_triggers(&cluster, &subject);

    loop {
        let started_at = cluster.clock.monotonic();
        let report = match call(&cluster, &subject).await {
            Ok(reply) => Report::Ready(Box::new(reply)),
            Err(status) => Report::Failed(status.into()),
        };
        publisher.send_replace(Arc::new(report));

        tokio::time::sleep((cluster.clock.monotonic() - started_at) * IDLE_FACTOR).await;
        triggers.changed_within(RESYNC_INTERVAL).await;
        tokio::time::sleep(DEBOUNCE).await;

        // The next call covers all changes up to this point.
        triggers = subscribe_to_triggers(&cluster, &subject);
    }
}

fn subscribe_to_triggers(cluster: &ClusterSession, subject: &Subject) -> Subscriptions {
    let mut triggers = Subscriptions::default();
    let namespace = match subject {
        Subject::Namespace(namespace) => namespace,
        Subject::Object(query) => {
            triggers.read(cluster.watch(query.clone()));
            &query.namespace
        }
    };

    let catalog = cluster.catalog.borrow().clone();
    for resource in TRIGGERS.into_iter().filter_map(|id| catalog.get(id)) {
        triggers.read(cluster.watch(resource.query(namespace)));
    }

    triggers
}

async fn call(
    cluster: &ClusterSession,
    subject: &Subject,
) -> Result<pb::DiagnoseReply, tonic::Status> {
    let mut client = DiagnosisClient::new(cluster.connection.channel.clone());

    match subject {
        Subject::Object(query) => {
            let request = with_timeout(pb::DiagnoseRequest { key: Some(query.key()) });
            Ok(client.diagnose(request).await?.into_inner())
        }
        Subject::Namespace(namespace) => {
            let request = with_timeout(pb::ListProblemsRequest { namespace: namespace.clone() });
            let reply = client.list_problems(request).await?.into_inner();
            Ok(pb::DiagnoseReply {
                findings: reply.findings,
                unchecked: reply.unchecked,
                summary: reply.stale,
                ..Default::default()
            })
        }
    }
}

pub(super) async fn traffic(
    cluster: Arc<ClusterSession>,
    namespace: String,
) -> Result<Vec<pb::get_traffic_reply::Route>, client::Error> {
    let mut client = DiagnosisClient::new(cluster.connection.channel.clone());
    Ok(client
        .get_traffic(with_timeout(pb::GetTrafficRequest { namespace }))
        .await?
        .into_inner()
        .routes)
}

fn with_timeout<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}
