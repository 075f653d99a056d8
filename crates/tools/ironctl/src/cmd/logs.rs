//! `ironclad logs`: prints container logs.

pub(super) mod deleted;

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, bail};
use apimachinery::value::Value;
use client::client::Scope;
use futures::future::try_join_all;
use wire::apiserver::LogsRequest;

use crate::context::{ClusterFlags, Session, default_container, items};
use daemon::block_on;
use deleted::DeletedPod;

/// Arguments of `logs`.
#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools)] // Each bool is a command-line flag.
#[command(after_help = "Examples:
  ironclad logs web-0
  ironclad logs deploy/web -c proxy -f --tail 20
  ironclad logs web-0 --previous
  ironclad logs job/nightly-29480760    # also after the Job and its pods were deleted
  ironclad logs -l app=web --all-containers --prefix --since 10m")]
pub struct Args {
    #[command(flatten)]
    target: ClusterFlags,
    /// A pod name, or TYPE/NAME of a workload
    #[arg(value_name = "POD | KIND/NAME")]
    object: Option<String>,
    /// Container name, as an alternative to --container
    #[arg(value_name = "CONTAINER")]
    word: Option<String>,
    /// Container name [default: the first container]
    #[arg(long, short)]
    container: Option<String>,
    /// Print the logs of all containers, including init containers
    #[arg(long)]
    all_containers: bool,
    /// Print the logs of all pods that match this label selector
    #[arg(long, short = 'l', value_name = "SELECTOR")]
    selector: Option<String>,
    /// Stream new log lines
    #[arg(long, short)]
    follow: bool,
    /// With --follow, keep streaming across container restarts until the pod terminates
    #[arg(long, requires = "follow", conflicts_with = "previous")]
    restarts: bool,
    /// Print the logs of the previous container instance
    #[arg(long, short)]
    previous: bool,
    /// Print the logs of the last deleted pod, even if another one has its name or Job now
    #[arg(long, requires = "object", conflicts_with = "restarts")]
    deleted: bool,
    /// Number of recent lines to print, or -1 for all [default: all, or 10 with --selector]
    #[arg(long, allow_hyphen_values = true)]
    tail: Option<i64>,
    /// Print only lines newer than a duration, such as 5s, 2m or 3h
    #[arg(long, value_name = "DURATION", value_parser = crate::parse_duration)]
    since: Option<Duration>,
    /// Print only lines after this time (RFC 3339)
    #[arg(long, value_name = "TIME", conflicts_with = "since")]
    since_time: Option<String>,
    /// Prefix each line with its timestamp
    #[arg(long)]
    timestamps: bool,
    /// Prefix each line with the pod and container name
    #[arg(long)]
    prefix: bool,
    /// Maximum number of bytes to print
    #[arg(long, value_name = "BYTES")]
    limit_bytes: Option<i64>,
}

/// Runs `logs`.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    block_on(async {
        let session = Session::open(&args.target).await?;
        let pods = match (&args.object, &args.selector) {
            (Some(object), None) if args.deleted => {
                let found = find_deleted(&session, object).await?;
                let found =
                    found.with_context(|| format!("the history has no deleted pod of {object}"))?;
                return print_deleted(args, &session, &found).await;
            }
            (Some(object), None) => {
                let pod = match session.resolve_pod(std::slice::from_ref(object)).await {
                    Ok(pod) => pod,
                    // The history may be turned off, so its errors say less than the first one.
                    Err(error) if is_missing(&error) => {
                        match find_deleted(&session, object).await {
                            Ok(Some(found)) => return print_deleted(args, &session, &found).await,
                            _ => return Err(error),
                        }
                    }
                    Err(error) => return Err(error),
                };
                if object.contains('/') && !object.starts_with("po") {
                    eprintln!("Using pod/{}", apimachinery::meta::name(&pod));
                }
                vec![pod]
            }
            (None, Some(labels)) => {
                let namespace = session.namespace.clone();
                let scope = Scope { namespace, labels: labels.clone(), ..Scope::default() };
                session.list("pods", &scope).await?
            }
            (None, None) => bail!("expected 'logs (POD | TYPE/NAME) [CONTAINER_NAME]'"),
            _ => bail!("only a selector (-l) or a POD name is allowed"),
        };

        if pods.is_empty() {
            eprintln!("No resources found in {} namespace.", session.namespace);
        }

        let mut requests = Vec::new();
        for pod in &pods {
            for container in selected_containers(args, pod) {
                requests.push(logs_request(args, pod, container));
            }
        }

        if args.follow {
            let streams = requests.into_iter().map(|request| follow_logs(args, &session, request));
            return try_join_all(streams).await.map(drop);
        }

        for request in requests {
            print_logs(args, &session, request).await?;
        }

        Ok(())
    })
}

/// Returns whether `Session::resolve_pod` has found no object, or one without pods.
fn is_missing(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_none_or(client::Error::is_not_found)
}

async fn find_deleted(session: &Session, object: &str) -> anyhow::Result<Option<DeletedPod>> {
    let (resource, name) = session.resolve_one(&[object.to_owned()], "pods").await?;
    match resource.kind.as_str() {
        "Pod" if !name.is_empty() => deleted::find_pod(session, &name).await,
        "Job" => {
            let job = session.get(&resource, &name).await.ok();
            deleted::find_job_pod(session, &name, job.as_ref().map(apimachinery::meta::uid)).await
        }
        _ => bail!("--deleted needs a pod or a Job. 'ironclad history' lists the deleted pods"),
    }
}

async fn print_deleted(args: &Args, session: &Session, found: &DeletedPod) -> anyhow::Result<()> {
    found.announce();
    for container in selected_containers(args, &found.pod) {
        let request = LogsRequest { deleted: true, ..logs_request(args, &found.pod, container) };
        print_logs(args, session, request).await?;
    }
    Ok(())
}

fn selected_containers(args: &Args, pod: &Value) -> Vec<String> {
    if !args.all_containers {
        let container_name = args.container.as_deref().or(args.word.as_deref());
        return vec![default_container(pod, container_name)];
    }

    ["initContainers", "containers", "ephemeralContainers"]
        .iter()
        .flat_map(|list| items(pod, &["spec", list]))
        .filter_map(|c| c.str_at(&["name"]).map(str::to_owned))
        .collect()
}

fn logs_request(args: &Args, pod: &Value, container: String) -> LogsRequest {
    let tail = args.tail.or_else(|| args.selector.as_ref().map(|_| 10));
    LogsRequest {
        namespace: apimachinery::meta::namespace(pod).to_owned(),
        pod: apimachinery::meta::name(pod).to_owned(),
        container,
        follow: args.follow,
        previous: args.previous,
        timestamps: args.timestamps,
        since_seconds: args.since.map(|since| i64::try_from(since.as_secs()).unwrap_or(i64::MAX)),
        since_time: args.since_time.clone().unwrap_or_default(),
        tail_lines: tail.filter(|lines| *lines >= 0),
        limit_bytes: args.limit_bytes,
        ..LogsRequest::default()
    }
}

/// Streams a log. With `--restarts`, it then waits for the container's next instance and continues
/// until the pod terminates.
async fn follow_logs(
    args: &Args,
    session: &Session,
    mut request: LogsRequest,
) -> anyhow::Result<()> {
    if !args.restarts {
        return print_logs(args, session, request).await;
    }

    let pod_resource = session.resolve_resource("pods").await?;
    let mut last_container_id = String::new();
    loop {
        // Yields the ID of a new instance, or `None` once the pod has terminated or been deleted.
        let next_instance = |pod: Option<&Value>| {
            let Some(pod) = pod else { return Ok(Some(None)) };
            let lists =
                ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"];
            let mut statuses = lists.iter().flat_map(|list| items(pod, &["status", list]));
            let container_status =
                statuses.find(|status| status["name"].text() == request.container);
            let container_id = container_status
                .and_then(|status| status["containerID"].as_str())
                .filter(|id| *id != last_container_id);
            let has_terminated = matches!(pod["status"]["phase"].text(), "Succeeded" | "Failed");

            Ok((has_terminated || container_id.is_some()).then(|| container_id.map(str::to_owned)))
        };

        let Some(container_id) =
            crate::cmd::rollout::watch_until(session, &pod_resource, &request.pod, next_instance)
                .await?
        else {
            return Ok(());
        };

        print_logs(args, session, request.clone()).await?;
        (last_container_id, request.tail_lines) = (container_id, None);
    }
}

async fn print_logs(args: &Args, session: &Session, request: LogsRequest) -> anyhow::Result<()> {
    let prefix = if args.prefix {
        format!("[pod/{}/{}] ", request.pod, request.container)
    } else {
        String::new()
    };
    print_with_prefix(session, prefix, request).await
}

/// Prints a container's log, with `prefix` before each line.
pub(crate) async fn print_with_prefix(
    session: &Session,
    prefix: String,
    request: LogsRequest,
) -> anyhow::Result<()> {
    let mut chunks =
        session.node_client().logs(request).await.map_err(client::Error::from)?.into_inner();
    let mut at_line_start = true;
    while let Some(chunk) = chunks.message().await.map_err(client::Error::from)? {
        // Lock per chunk, so that concurrent logs do not interleave within one.
        let mut out = std::io::stdout().lock();
        for line in chunk.data.split_inclusive(|byte| *byte == b'\n') {
            if at_line_start {
                out.write_all(prefix.as_bytes()).context("cannot write to standard output")?;
            }
            at_line_start = line.ends_with(b"\n");
            out.write_all(line).context("cannot write to standard output")?;
        }

        out.flush().context("cannot write to standard output")?;
    }

    Ok(())
}
