//! The console's view of the cluster. Each piece of data is a feed that all open pages share.

pub(crate) mod access;
pub(crate) mod diagnosis;
pub(crate) mod discovery;
pub(crate) mod feed;
pub(crate) mod history;
pub(crate) mod port_forward;
pub(crate) mod query;
pub(crate) mod snapshot;
pub(crate) mod usage;

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Key};
use daemon::{Channel, Clock, Tasks};
use wire::apiserver as pb;

use crate::host::{Host, HostBackups, HostCertificate, HostError};
use access::Permission;
use diagnosis::{Report, Subject};
use discovery::Catalog;
use feed::{Feed, Feeds, Polled, Publisher};
use history::JournalResult;
use port_forward::Forward;
use query::Query;
use snapshot::Snapshot;
use usage::{CurrentUsage, Sample, VolumeUsage};

/// How long an unused watch keeps running, so that the next page finds it ready.
const WATCH_LINGER: Duration = Duration::from_secs(30);

/// Diagnoses and polls are expensive, so they stop soon after their page closes.
const POLL_LINGER: Duration = Duration::from_secs(2);

/// How often the files of the host are read.
const HOST_INTERVAL: Duration = Duration::from_secs(30);

/// The result of reading the host's files. `None` until it is known.
pub(crate) type FromHost<T> = Option<Result<T, HostError>>;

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
    /// This host, if it belongs to the cluster's control plane.
    pub host: Option<Arc<dyn Host>>,
}

pub(crate) struct ClusterSession {
    pub(crate) connection: Connection,
    pub(crate) client: Client,
    pub(crate) clock: Clock,
    pub(crate) username: String,
    pub(crate) can_list_all_namespaces: bool,
    catalog: Feed<Catalog>,
    watches: Feeds<Query, Snapshot>,
    diagnoses: Feeds<Subject, Report>,
    traffic: Feeds<String, Polled<Vec<pb::get_traffic_reply::Route>>>,
    permissions: Feeds<Permission, Polled<bool>>,
    journals: Feeds<pb::ListChangesRequest, JournalResult>,
    usage: Feeds<Query, Polled<CurrentUsage>>,
    usage_history: Feeds<pb::UsageHistoryRequest, Polled<Vec<Sample>>>,
    volume_usage: Feeds<String, Polled<VolumeUsage>>,
    trash: Feeds<pb::TrashRequest, Polled<Vec<pb::TrashedVolume>>>,
    host_backups: Feeds<(), FromHost<HostBackups>>,
    host_certificates: Feeds<(), FromHost<Vec<HostCertificate>>>,
    forwards: Publisher<Vec<Forward>>,
    tasks: Tasks,
}

impl ClusterSession {
    pub(crate) async fn connect(connection: Connection, tasks: &Tasks) -> Arc<Self> {
        let client = Client::new(connection.channel.clone(), "ironclad-console");
        let username = access::username(&client).await;
        let list_pods = Permission::new("list", "pods", Key::default());
        let can_list_all_namespaces = access::is_allowed(&client, &list_pods).await.unwrap_or(true);

        let (publisher, catalog) =
            tokio::sync::watch::channel(Arc::new(Catalog::new(&connection.resources)));
        let cluster = Arc::new(Self {
            connection,
            client,
            clock: Clock::system(),
            username: username.unwrap_or_else(|| "unknown user".to_owned()),
            can_list_all_namespaces,
            catalog,
            watches: Feeds::new(tasks, WATCH_LINGER),
            diagnoses: Feeds::new(tasks, POLL_LINGER),
            traffic: Feeds::new(tasks, POLL_LINGER),
            permissions: Feeds::new(tasks, WATCH_LINGER),
            journals: Feeds::new(tasks, POLL_LINGER),
            usage: Feeds::new(tasks, usage::CURRENT_INTERVAL),
            usage_history: Feeds::new(tasks, POLL_LINGER),
            volume_usage: Feeds::new(tasks, POLL_LINGER),
            trash: Feeds::new(tasks, POLL_LINGER),
            host_backups: Feeds::new(tasks, POLL_LINGER),
            host_certificates: Feeds::new(tasks, POLL_LINGER),
            forwards: Publisher::default(),
            tasks: tasks.clone(),
        });

        tasks.spawn(discovery::run(cluster.clone(), publisher));
        cluster
    }

    pub(crate) fn catalog(&self) -> Feed<Catalog> {
        self.catalog.clone()
    }

    pub(crate) fn watch(&self, query: Query) -> Feed<Snapshot> {
        self.watches.subscribe(query, |query, publisher| {
            snapshot::run(self.client.clone(), self.clock.clone(), query, publisher)
        })
    }

    pub(crate) fn diagnose(self: &Arc<Self>, subject: Subject) -> Feed<Report> {
        self.diagnoses.subscribe(subject, |subject, publisher| {
            diagnosis::run(self.clone(), subject, publisher)
        })
    }

    pub(crate) fn traffic(
        self: &Arc<Self>,
        namespace: &str,
    ) -> Feed<Polled<Vec<pb::get_traffic_reply::Route>>> {
        self.traffic.poll(
            self,
            namespace.to_owned(),
            diagnosis::TRAFFIC_INTERVAL,
            diagnosis::traffic,
        )
    }

    pub(crate) fn permission(self: &Arc<Self>, permission: Permission) -> Feed<Polled<bool>> {
        self.permissions.poll(self, permission, access::POLL_INTERVAL, access::read)
    }

    pub(crate) fn journal(
        self: &Arc<Self>,
        request: pb::ListChangesRequest,
    ) -> Feed<JournalResult> {
        self.journals
            .subscribe(request, |request, publisher| history::run(self.clone(), request, publisher))
    }

    /// Subscribes to the usage of the pods or nodes that `query` selects.
    pub(crate) fn usage(self: &Arc<Self>, query: Query) -> Feed<Polled<CurrentUsage>> {
        self.usage.poll(self, query, usage::CURRENT_INTERVAL, usage::current)
    }

    pub(crate) fn usage_history(
        self: &Arc<Self>,
        request: pb::UsageHistoryRequest,
    ) -> Feed<Polled<Vec<Sample>>> {
        self.usage_history.poll(self, request, usage::HISTORY_INTERVAL, usage::history)
    }

    pub(crate) fn volume_usage(self: &Arc<Self>, node: &str) -> Feed<Polled<VolumeUsage>> {
        self.volume_usage.poll(self, node.to_owned(), usage::VOLUMES_INTERVAL, usage::volumes)
    }

    pub(crate) fn trash(
        self: &Arc<Self>,
        request: pb::TrashRequest,
    ) -> Feed<Polled<Vec<pb::TrashedVolume>>> {
        self.trash.poll(self, request, usage::CURRENT_INTERVAL, usage::trash)
    }

    /// Returns `None` unless the console runs on a control-plane host.
    pub(crate) fn host_backups(&self) -> Option<Feed<FromHost<HostBackups>>> {
        self.read_host(&self.host_backups, |host| host.backups())
    }

    /// Returns `None` unless the console runs on a control-plane host.
    pub(crate) fn host_certificates(&self) -> Option<Feed<FromHost<Vec<HostCertificate>>>> {
        self.read_host(&self.host_certificates, |host| host.certificates())
    }

    fn read_host<T: Send + Sync + 'static>(
        &self,
        feeds: &Feeds<(), FromHost<T>>,
        read: fn(&dyn Host) -> Result<T, HostError>,
    ) -> Option<Feed<FromHost<T>>> {
        let host = self.connection.host.clone()?;
        let tasks = self.tasks.clone();

        Some(feeds.subscribe((), |(), publisher| async move {
            loop {
                let host = host.clone();
                let result = tasks.spawn_blocking(move || read(host.as_ref())).await;
                publisher
                    .send_replace(Arc::new(Some(result.unwrap_or_else(|error| Err(error.into())))));
                tokio::time::sleep(HOST_INTERVAL).await;
            }
        }))
    }

    pub(crate) fn forwards(&self) -> Feed<Vec<Forward>> {
        self.forwards.subscribe()
    }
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
