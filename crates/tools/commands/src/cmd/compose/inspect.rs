//! `ironclad compose ps` and `ironclad compose logs`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use client::Kind;
use client::client::Scope;
use compose::Project;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Pod;
use wire::apiserver::LogsRequest;

use super::deployed::{Deployed, service_of};
use super::{ProjectFlags, addresses};
use crate::cmd::logs::print_with_prefix;
use crate::printers::Table;

/// How often `logs --follow` looks for new containers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[command(mut_arg("file", |arg| arg.short('f')))]
pub(super) struct PsArgs {
    #[command(flatten)]
    pub(super) project: ProjectFlags,
    /// Only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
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
}

/// Returns the workloads of the named services, or all. Fails for one that is not deployed.
async fn select(deployed: &Deployed, services: &[String]) -> anyhow::Result<BTreeSet<String>> {
    let objects = deployed.list().await?;
    let all = BTreeSet::from_iter(
        objects.iter().filter(|object| object.is_workload()).map(|object| object.name().to_owned()),
    );
    ensure!(
        !all.is_empty(),
        "the project {} has no services in namespace {}. Start it with 'ironclad compose up'",
        deployed.project,
        deployed.session.namespace
    );

    let named = BTreeSet::from_iter(services.iter().map(|name| Project::workload_name(name)));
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
    let scope = Scope { cells: true, ..deployed.pod_scope() };
    let (objects, _) = deployed.session.client.list_raw(&Kind::of::<Pod>(), &scope).await?;
    let pods = objects.iter().map(client::client::parse::<Pod>).collect::<Result<Vec<_>, _>>()?;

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
            rows.push(vec![service.clone(), "<none>".to_owned()]);
        }
    }
    daemon::print_stdout(&Table::default().format_rows(&rows));

    let mut objects = deployed.list().await?;
    objects.retain(|object| object.service().is_some_and(|name| services.contains(name)));
    addresses::print(&objects);
    Ok(())
}

pub(super) async fn logs(deployed: &Deployed, args: &LogsArgs) -> anyhow::Result<()> {
    let services = select(deployed, &args.services).await?;
    let mut seen = BTreeSet::new();
    let mut streams = FuturesUnordered::new();
    let mut tail_lines = args.tail.map(i64::from);

    loop {
        let pods = deployed.pods().await?;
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

            let request = LogsRequest {
                namespace: deployed.session.namespace.clone(),
                pod: pod.metadata.name.clone().unwrap_or_default(),
                container: service_of(pod).to_owned(),
                follow: args.follow,
                timestamps: args.timestamps,
                since_seconds: args
                    .since
                    .map(|since| i64::try_from(since.as_secs()).unwrap_or(i64::MAX)),
                tail_lines,
                ..LogsRequest::default()
            };
            let stream =
                print_with_prefix(&deployed.session, format!("{:width$} | ", request.pod), request);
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
