//! The console's view of the cluster. Each piece of data is a feed that all open pages share.

pub(crate) mod diagnosis;
pub(crate) mod discovery;
pub(crate) mod feed;
pub(crate) mod reflector;
pub(crate) mod usage;

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Kind};
use daemon::{Channel, Clock, Tasks};
use serde_json::{Value, json};
use wire::apiserver as pb;

use diagnosis::{Report, Subject};
use discovery::Catalog;
use feed::{Feed, Feeds};
use reflector::{Query, Snapshot};
use usage::UsageHistory;

/// How long an unused watch keeps running, so that the next page finds it ready.
const WATCH_LINGER: Duration = Duration::from_secs(30);

/// Diagnoses are expensive, so they stop soon after their page closes.
const DIAGNOSIS_LINGER: Duration = Duration::from_secs(2);

/// The cluster that a console shows.
pub struct Connection {
    /// A channel to the API server that carries the user's credentials.
    pub channel: Channel,
    /// The API server's URL, for display.
    pub server: String,
    /// The namespace to show if the user may not list pods in all namespaces.
    pub namespace: String,
    /// The result of discovery.
    pub resources: Vec<pb::ResourceKind>,
}

pub(crate) struct Cluster {
    pub(crate) connection: Connection,
    pub(crate) client: Client,
    pub(crate) clock: Clock,
    pub(crate) username: String,
    pub(crate) can_list_all_namespaces: bool,
    catalog: Feed<Catalog>,
    watches: Feeds<Query, Snapshot>,
    diagnoses: Feeds<Subject, Report>,
    usage: Feeds<String, UsageHistory>,
}

impl Cluster {
    pub(crate) async fn connect(connection: Connection, tasks: &Tasks) -> Arc<Self> {
        let client = Client::new(connection.channel.clone(), "ironclad-console");

        let identity =
            review(&client, "authentication.k8s.io", "SelfSubjectReview", json!({})).await;
        let list_pods =
            json!({"spec": {"resourceAttributes": {"verb": "list", "resource": "pods"}}});
        let access =
            review(&client, "authorization.k8s.io", "SelfSubjectAccessReview", list_pods).await;

        let (publisher, catalog) =
            tokio::sync::watch::channel(Arc::new(Catalog::new(&connection.resources)));
        let cluster = Arc::new(Self {
            connection,
            client,
            clock: Clock::system(),
            username: identity["userInfo"]["username"]
                .as_str()
                .unwrap_or("unknown user")
                .to_owned(),
            can_list_all_namespaces: access["allowed"] != false,
            catalog,
            watches: Feeds::new(tasks, WATCH_LINGER),
            diagnoses: Feeds::new(tasks, DIAGNOSIS_LINGER),
            usage: Feeds::new(tasks, usage::HISTORY),
        });

        tasks.spawn(discovery::run(cluster.clone(), publisher));
        cluster
    }

    pub(crate) fn catalog(&self) -> Feed<Catalog> {
        self.catalog.clone()
    }

    pub(crate) fn watch(&self, query: Query) -> Feed<Snapshot> {
        self.watches.subscribe(query, |query, publisher| {
            reflector::run(self.client.clone(), self.clock.clone(), query, publisher)
        })
    }

    pub(crate) fn diagnose(self: &Arc<Self>, subject: Subject) -> Feed<Report> {
        self.diagnoses.subscribe(subject, |subject, publisher| {
            diagnosis::run(self.clone(), subject, publisher)
        })
    }

    /// Subscribes to the usage of a namespace's pods, or of all nodes if `namespace` is empty.
    pub(crate) fn usage(&self, namespace: &str) -> Feed<UsageHistory> {
        self.usage.subscribe(namespace.to_owned(), |namespace, publisher| {
            usage::run(self.client.clone(), self.clock.clone(), namespace, publisher)
        })
    }
}

/// Creates a self-review and returns its status, or null on failure. It only affects presentation.
async fn review(client: &Client, group: &str, kind: &str, mut body: Value) -> Value {
    body["apiVersion"] = format!("{group}/v1").into();
    body["kind"] = kind.into();

    let resource =
        Kind { group: group.into(), version: "v1".into(), resource: kind.to_lowercase() + "s" };
    let reply = client.create_raw(&resource, "", body.to_string().into()).await.ok();
    let reply: Option<Value> = reply.and_then(|reply| serde_json::from_slice(&reply.json).ok());
    reply.unwrap_or_default()["status"].clone()
}

/// Describes a failed request to the user.
pub(crate) fn describe_error(error: &client::Error) -> String {
    match error {
        client::Error::Transport(text) => match text.split_once(": ").unwrap_or(("", text)) {
            ("Unimplemented", _) => {
                "This needs a newer API server. Upgrade the cluster.".to_owned()
            }
            (_, cause) => format!("An API request failed: {cause}. Check 'ironclad status'."),
        },
        _ if error.code() == 401 => {
            "The API server rejects your credentials. Renew them and restart 'ironclad ui'."
                .to_owned()
        }
        _ => error.to_string(),
    }
}
