//! `ironclad compose ls`, `releases`, `ps`, `port` and `logs`, which only read.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::Kind;
use client::client::Scope;
use collect_btree::CollectBTree as _;
use compose::{Manifest, ManifestKind, Project, labels};
use daemon::outln;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kinds::ComposeRelease;
use releases::pods::{containers, is_running, service_of, waiting_reason};
use releases::ports::published_ports;
use wire::apiserver::{ListChangesRequest, LogsRequest};

use super::deployed::Deployed;
use super::{ProjectFlags, addresses};
use crate::cmd::logs::deleted::deletions;
use crate::cmd::logs::print_with_prefix;
use crate::cmd::restore::age;
use crate::context::{ClusterFlags, Session};
use crate::printers::{Table, escape_terminal};

/// How often `logs --follow` looks for new containers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many of the namespace's deleted pods `logs` looks at.
const MAX_DELETED_PODS: u32 = 200;

#[derive(Debug, clap::Args)]
#[command(mut_arg("namespace", |arg| arg.help("Only this namespace [default: all that you may read]")))]
pub(super) struct ListArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// Also list the projects without a running container
    #[arg(long, short)]
    all: bool,
    /// Print only the names
    #[arg(long, short)]
    quiet: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct PortArgs {
    #[command(flatten)]
    pub(super) project: ProjectFlags,
    /// The service
    service: String,
    /// The port of its containers
    port: u16,
    /// The protocol, tcp or udp
    #[arg(long, default_value = "tcp")]
    protocol: String,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("file", |arg| arg.short('f')))]
pub(super) struct PsArgs {
    #[command(flatten)]
    pub(super) project: ProjectFlags,
    /// Only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Accepted as in Docker Compose. Stopped services are always listed
    #[arg(long, short, hide = true)]
    all: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct LogsArgs {
    #[command(flatten)]
    pub(super) project: ProjectFlags,
    /// Only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Stream new lines, also of containers that start later
    #[arg(long, short)]
    follow: bool,
    /// Number of recent lines to print for each container [default: all]
    #[arg(long, value_name = "LINES")]
    tail: Option<u32>,
    /// Print only lines newer than a duration, such as 5s, 2m or 3h
    #[arg(long, value_name = "DURATION", value_parser = crate::parse_duration)]
    since: Option<Duration>,
    /// Prefix each line with its timestamp
    #[arg(long, short)]
    timestamps: bool,
    /// Leave out the name of the container
    #[arg(long)]
    no_log_prefix: bool,
    /// Accepted as in Docker Compose
    #[arg(long, hide = true)]
    no_color: bool,
}

/// Returns the workloads of the named services, or all. Fails for one that is not deployed.
pub(super) async fn select(
    deployed: &Deployed,
    services: &[String],
) -> anyhow::Result<BTreeSet<String>> {
    let objects = deployed.api.list_public().await?;
    let all = objects
        .iter()
        .filter(|object| object.is_workload() || object.kind() == ManifestKind::Service)
        .filter_map(|object| object.service())
        .map(str::to_owned)
        .collect_set();
    ensure!(
        !all.is_empty(),
        "the project {} has no services in namespace {}. Start it with 'ironclad compose up'",
        deployed.project,
        deployed.session.namespace
    );

    let named = services.iter().map(|name| Project::workload_name(name)).collect_set();
    if let Some(unknown) = named.difference(&all).next() {
        anyhow::bail!(
            "there is no service {unknown}. The project has {}",
            Vec::from_iter(all.clone()).join(", ")
        );
    }
    Ok(if named.is_empty() { all } else { named })
}

pub(super) async fn ps(deployed: &Deployed, args: &PsArgs) -> anyhow::Result<()> {
    let services = select(deployed, &args.services).await?;
    let scope = Scope { cells: true, ..deployed.api.scope() };
    let (objects, _) = deployed.session.client.list_raw(&Kind::of::<Pod>(), &scope).await?;
    let pods = objects.iter().map(client::client::parse::<Pod>).collect::<Result<Vec<_>, _>>()?;

    let mut live = deployed.api.list_public().await?;
    let headings = ["SERVICE", "POD", "READY", "STATUS", "RESTARTS", "AGE", "NODE"];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for service in &services {
        let count = rows.len();

        for (object, pod) in objects.iter().zip(&pods).filter(|(_, pod)| service_of(pod) == service)
        {
            let mut row = vec![service.clone()];
            row.extend(object.cells.iter().take(headings.len() - 2).cloned());
            row.push(
                pod.spec
                    .as_ref()
                    .and_then(|spec| spec.node_name.clone())
                    .unwrap_or("<none>".to_owned()),
            );
            rows.push(row);
        }
        if rows.len() == count {
            let workload =
                live.iter().find(|object| object.is_workload() && object.name() == service);
            let status = match workload {
                Some(workload) if workload.has_finished() => "Completed",
                Some(workload) if workload.is_stopped() => "Stopped",
                Some(Manifest::CronJob(_)) => "Scheduled",
                Some(_) => "Pending",
                _ => "Stopped",
            };
            rows.push([service, "<none>", "0/0", status].map(str::to_owned).to_vec());
        }
    }
    daemon::print_stdout(&Table::default().format_rows(&rows));

    live.retain(|object| object.service().is_some_and(|name| services.contains(name)));
    addresses::print(&live);
    Ok(())
}

pub(super) async fn port(deployed: &Deployed, args: &PortArgs) -> anyhow::Result<()> {
    let name = Project::workload_name(&args.service);
    let objects = deployed.api.list_public().await?;

    let mut own = objects.iter().filter(|object| object.service() == Some(&name));
    let published = own.find_map(|object| {
        let Manifest::Service(service) = object else { return None };
        let entries = service.spec.as_ref()?.ports.as_ref()?;
        let target = Some(IntOrString::Int(args.port.into()));
        published_ports(object).into_iter().find(|port| {
            port.protocol.eq_ignore_ascii_case(&args.protocol)
                && entries.iter().any(|entry| {
                    entry.port.unsigned_abs() == port.port && entry.target_port == target
                })
        })
    });
    let published =
        published.with_context(|| format!("{name} does not publish port {}", args.port))?;
    outln!("{}", addresses::socket_address(&published, "0.0.0.0"));
    Ok(())
}

pub(super) async fn list_releases(deployed: &Deployed) -> anyhow::Result<()> {
    let headings = ["RELEASE", "OUTCOME", "AGE", "USER", "COMMIT", "SNAPSHOT", "NOTE"];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];

    for release in deployed.history().await?.0 {
        let ComposeRelease { metadata, spec, status } = &release;
        let rollback = spec.rollback_to.map(|number| format!("rollback to {number}. "));
        let row = [
            spec.number.to_string(),
            release.phase().to_string(),
            metadata.creation_timestamp.as_ref().map(|time| age(time.0)).unwrap_or_default(),
            spec.user.clone(),
            spec.origin.commit.clone().unwrap_or("-".to_owned()),
            status.recovery_point.clone().unwrap_or("-".to_owned()),
            format!("{}{}", rollback.unwrap_or_default(), status.message),
        ];
        rows.push(row.iter().map(|cell| escape_terminal(cell)).collect());
    }
    daemon::print_stdout(&Table::default().format_rows(&rows));
    Ok(())
}

/// One row of `ls`.
#[derive(Default)]
struct ProjectSummary {
    running: usize,
    release: Option<ComposeRelease>,
}

pub(super) async fn list_projects(
    args: &ListArgs,
    namespace: Option<&String>,
) -> anyhow::Result<()> {
    let session = Session::open(&args.target).await?;
    let client = &session.client;
    let mut scope = Scope {
        namespace: args.target.namespace.as_ref().or(namespace).cloned().unwrap_or_default(),
        labels: labels::PROJECT.to_owned(),
        ..Scope::default()
    };
    let mut listed = client.list::<ComposeRelease>(&scope).await;
    if scope.namespace.is_empty() && listed.as_ref().is_err_and(client::Error::is_forbidden) {
        scope.namespace.clone_from(&session.namespace);
        listed = client.list(&scope).await;
    }

    let key_of = |metadata: &k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta| {
        let project = metadata.labels.as_ref().and_then(|own| own.get(labels::PROJECT));
        client::Key::new(
            metadata.namespace.clone().unwrap_or_default(),
            project.cloned().unwrap_or_default(),
        )
    };
    let mut releases = listed?.0;
    releases.sort_by_key(|release| release.spec.number);
    let mut projects = releases
        .into_iter()
        .map(|release| {
            (key_of(&release.metadata), ProjectSummary { running: 0, release: Some(release) })
        })
        .collect_map();

    for key in releases::project::find_projects(client, &scope.namespace).await? {
        projects.entry(key).or_default();
    }
    for pod in
        client.list::<Pod>(&scope).await?.0.iter().filter(|pod| {
            pod.metadata.deletion_timestamp.is_none() && containers(pod).any(is_running)
        })
    {
        projects.entry(key_of(&pod.metadata)).and_modify(|project| project.running += 1);
    }
    projects.retain(|_, project| args.all || project.running > 0);

    if args.quiet {
        projects.keys().for_each(|key| outln!("{}", key.name));
        return Ok(());
    }
    let mut rows =
        vec![["NAME", "STATUS", "NAMESPACE", "RELEASE", "FOLDER"].map(str::to_owned).to_vec()];
    for (key, ProjectSummary { running, release }) in projects {
        let mut row = vec![key.name, format!("running({running})"), key.namespace];
        if let Some(release) = release {
            let spec = &release.spec;
            row.push(format!("{} ({})", spec.number, release.phase()));
            row.push(escape_terminal(&format!("{}:{}", spec.origin.host, spec.origin.directory)));
        }
        rows.push(row);
    }
    daemon::print_stdout(&Table::default().format_rows(&rows));
    Ok(())
}

impl LogsArgs {
    fn request(&self, pod: &Pod) -> LogsRequest {
        let key = client::Key::from_meta(&pod.metadata);
        LogsRequest {
            namespace: key.namespace,
            pod: key.name,
            container: service_of(pod).to_owned(),
            timestamps: self.timestamps,
            since_seconds: self
                .since
                .map(|since| i64::try_from(since.as_secs()).unwrap_or(i64::MAX)),
            tail_lines: self.tail.map(i64::from),
            ..LogsRequest::default()
        }
    }

    fn prefix(&self, request: &LogsRequest, width: usize) -> String {
        if self.no_log_prefix { String::new() } else { format!("{:width$} | ", request.pod) }
    }
}

/// Prints what the nodes have kept of the containers that were replaced or restarted, oldest first.
/// With `--tail`, that is only the last container of a service that has none now.
async fn print_earlier_logs(
    deployed: &Deployed,
    services: &BTreeSet<String>,
    args: &LogsArgs,
) -> anyhow::Result<()> {
    let request = ListChangesRequest {
        limit: MAX_DELETED_PODS,
        versions: true,
        ..ListChangesRequest::default()
    };
    let changes = deletions(&deployed.session, "", request).await.unwrap_or_else(|error| {
        eprintln!(
            "warning: cannot find the containers of earlier releases: {}",
            crate::describe_error(&error)
        );
        Vec::new()
    });

    let live = deployed.api.pods().await?;
    let mut covered = live.iter().map(|pod| service_of(pod).to_owned()).collect_set();
    let mut requests = Vec::new();
    for pod in changes.iter().filter_map(|change| {
        client::json::from_value::<Pod>(serde_json::from_slice(&change.before).ok()?).ok()
    }) {
        let project = pod.metadata.labels.as_ref().and_then(|own| own.get(labels::PROJECT));
        if project != Some(&deployed.project) {
            continue;
        }
        let is_last = covered.insert(service_of(&pod).to_owned());
        if is_last || args.tail.is_none() {
            requests.push(LogsRequest {
                deleted: true,
                uid: pod.metadata.uid.clone().unwrap_or_default(),
                ..args.request(&pod)
            });
        }
    }
    requests.reverse();

    // While a container waits, its own log is that of its last run.
    if args.tail.is_none() {
        let restarted = live.iter().filter(|pod| {
            containers(pod)
                .any(|container| container.restart_count > 0 && waiting_reason(container).is_none())
        });
        requests.extend(restarted.map(|pod| LogsRequest { previous: true, ..args.request(pod) }));
    }

    for request in requests.into_iter().filter(|request| services.contains(&request.container)) {
        let _no_longer_kept =
            print_with_prefix(&deployed.session, args.prefix(&request, 0), request).await;
    }
    Ok(())
}

pub(super) async fn logs(deployed: &Deployed, args: &LogsArgs) -> anyhow::Result<()> {
    let services = select(deployed, &args.services).await?;
    let mut seen = BTreeSet::new();
    let mut streams = FuturesUnordered::new();
    let mut tail_lines = args.tail.map(i64::from);
    print_earlier_logs(deployed, &services, args).await?;

    loop {
        let pods = deployed.api.pods().await?;
        let width = pods
            .iter()
            .filter_map(|pod| pod.metadata.name.as_ref())
            .map(String::len)
            .max()
            .unwrap_or(0);

        for pod in pods.iter().filter(|pod| services.contains(service_of(pod))) {
            let status =
                pod.status.as_ref().and_then(|status| status.container_statuses.as_ref()?.first());
            if !status
                .and_then(|container| container.container_id.clone())
                .is_some_and(|id| seen.insert(id))
            {
                continue;
            }

            let request = LogsRequest { follow: args.follow, tail_lines, ..args.request(pod) };
            let stream =
                print_with_prefix(&deployed.session, args.prefix(&request, width), request);
            if args.follow { streams.push(stream) } else { stream.await? }
        }
        if !args.follow {
            return Ok(());
        }
        tail_lines = None;

        // One pod whose node is down must not end the logs of the others.
        let print = async {
            while let Some(result) = streams.next().await {
                result.err().iter().for_each(crate::print_error);
            }
            std::future::pending::<()>().await;
        };
        let _timed_out = tokio::time::timeout(POLL_INTERVAL, print).await;
    }
}
