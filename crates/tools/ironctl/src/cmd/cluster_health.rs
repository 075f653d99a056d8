//! What `ironclad status` and `ironclad cluster status` show from the API alone. The hosts have
//! probed themselves, so this has no health rule of its own.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::Client;
use client::client::Scope;
use collect_btree::CollectBTree as _;
use daemon::{Channel, Clock, outln};
use host::cluster_summary::{NodeSummary, PodSummary, nodes_line, pods_line, restarts_line};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use kinds::backup_report::CheckState;
use kinds::condition::printable;
use kinds::host::{DaemonState, Host, READY, StoreRole};
use kinds::{ClusterUpgrade, ConditionStatus, cluster_upgrade};
use wire::apiserver as pb;
use wire::apiserver::diagnosis_client::DiagnosisClient;

use crate::context::{ClusterFlags, Session};
use crate::findings;
use crate::printers::Table;

/// The leader election Leases and their display names.
const LEADER_LEASES: [(&str, &str); 2] =
    [("kube-scheduler", "scheduler"), ("kube-controller-manager", "controllers")];

/// Time limit of each group of requests to the API server.
const API_TIMEOUT: Duration = Duration::from_secs(10);

/// The output of `ironclad status`.
#[derive(Debug, Default)]
pub struct Report {
    /// What to print.
    pub text: String,
    /// What to print after that. It quotes applications' logs, so it stays out of support bundles.
    pub problem_list: String,
    /// The names of whatever does not work.
    pub problems: Vec<String>,
    /// How many of those are from the list that `ironclad why` shows.
    pub listed: usize,
}

/// Runs `ironclad status` with only a kubeconfig.
pub fn show_status(target: &ClusterFlags) -> anyhow::Result<()> {
    let mut report = Report::default();
    daemon::block_on(async {
        let session = within_timeout(Session::open(target)).await?;
        let client = &session.client;

        let hosts = match within_timeout(list_hosts(client)).await {
            Err(error) if is_forbidden(&error) => {
                report.text += "Your permissions do not cover the hosts, nodes and backups.\n";
                return report.add_problems(session.channel(), &session.namespace, None).await;
            }
            hosts => hosts?,
        };
        report.add_hosts(&hosts);

        within_timeout(async {
            match client.get::<ClusterUpgrade>("", cluster_upgrade::NAME).await {
                Err(error) if error.is_not_found() => {}
                found => report
                    .text
                    .extend(found?.notice().map(|notice| format!("\nupgrade: {notice}\n"))),
            }
            report.add_nodes_and_pods(client).await
        })
        .await?;

        for check in super::backup_checks::check_now(client).await {
            report.text +=
                &format!("{}  {}  {}\n", check.name, word(check.state), printable(&check.message));
            if check.state == CheckState::Degraded {
                report.problems.push(check.name);
            }
        }
        report.add_problems(session.channel(), "", None).await
    })?;

    daemon::print_stdout(&(report.text + &report.problem_list));
    ensure!(report.problems.is_empty(), "not healthy: {}.", report.problems.join(", "));
    Ok(())
}

fn is_forbidden(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(client::Error::is_forbidden)
}

/// Runs `ironclad cluster status` with only a kubeconfig.
pub async fn show_control_plane(target: &ClusterFlags) -> anyhow::Result<()> {
    within_timeout(async {
        let client = Session::open(target).await?.client;
        let hosts = list_hosts(&client).await?;
        let members = hosts.iter().filter(|host| host.is_control_plane()).map(Member::reported_by);
        print_control_plane(&client, &Vec::from_iter(members)).await
    })
    .await
}

/// Runs a group of requests to the API server, with a time limit.
pub async fn within_timeout<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let result = tokio::time::timeout(API_TIMEOUT, work).await.ok();
    result.context("the API server does not respond. See 'ironclad status' on its host")?
}

/// Returns the hosts that belong to the cluster.
pub async fn list_hosts(client: &Client) -> anyhow::Result<Vec<Host>> {
    let (mut hosts, _) =
        client.list::<Host>(&Scope::default()).await.context("cannot list hosts")?;
    hosts.retain(|host| !host.has_left());
    Ok(hosts)
}

/// Describes why a host is not Ready. A worker has written these texts.
pub fn daemon_problems(host: &Host) -> Vec<String> {
    if let Some(age) = host.stale_report_age(Clock::system().now())
        && host.ready() != ConditionStatus::Unknown
    {
        let age = apimachinery::time::human_duration(age);
        return vec![format!(
            "its last report is {age} old. It is down or cannot write to the API, or a clock is wrong"
        )];
    }

    let ready = kinds::condition::find(&host.status.conditions, READY);
    match (host.ready(), ready) {
        (_, None) => vec!["its host agent has not reported".to_owned()],
        (ConditionStatus::True, _) => Vec::new(),
        (_, Some(ready)) => {
            let failing = host.status.daemons.iter().filter(|daemon| {
                !matches!(daemon.state, DaemonState::Healthy | DaemonState::Unknown)
            });
            let mut problems = Vec::from_iter(failing.map(|daemon| {
                let line = format!("{} is {}: {}", daemon.name, word(daemon.state), daemon.message);
                printable(line.trim_end_matches(": "))
            }));

            if problems.is_empty() {
                problems.push(printable(&ready.message));
            }
            problems
        }
    }
}

/// Says why a host does not run with the cluster's settings.
pub fn rejected_settings(host: &Host) -> Option<String> {
    let config =
        host.status.config.as_ref().filter(|config| !config.rejected_revision.is_empty())?;
    Some(printable(&format!("it cannot use the cluster's settings: {}", config.message)))
}

/// Returns the name of an enum's variant in lowercase.
pub(super) fn word(variant: impl serde::Serialize) -> String {
    serde_json::json!(variant).as_str().unwrap_or("?").to_lowercase()
}

impl Report {
    /// Adds a row for each host, and a line for each condition that is not true.
    pub fn add_hosts(&mut self, hosts: &[Host]) {
        let mut rows = vec![["HOST", "STATUS", "DAEMONS", "RELEASE"].map(str::to_owned).to_vec()];
        let mut details = String::new();

        for host in hosts {
            let mut problems = daemon_problems(host);
            let conditions = host.status.conditions.iter();
            let failing = conditions
                .filter(|found| found.type_ != READY && found.status == ConditionStatus::False);
            problems.extend(
                failing.map(|found| printable(&format!("not {}: {}", found.type_, found.message))),
            );

            problems.extend(rejected_settings(host));

            let state = match host.ready() {
                _ if host.stale_report_age(Clock::system().now()).is_some() => "unknown",
                ConditionStatus::Unknown => "unknown",
                ConditionStatus::False => "failed",
                ConditionStatus::True if problems.is_empty() => "ok",
                ConditionStatus::True => "degraded",
            };
            let version = host.status.release.as_ref().map_or("?", |release| &release.version);
            rows.push(
                [host.name(), state, &host.status.daemon_summary, version].map(printable).to_vec(),
            );

            details.extend(problems.iter().map(|problem| format!("{}: {problem}\n", host.name())));
            if !problems.is_empty() {
                self.problems.push(format!("host {}", host.name()));
            }
        }

        self.text += &Table::default().format_rows(&rows);
        if !details.is_empty() {
            self.text += &format!("\n{details}");
        }
    }

    /// Adds the list that `ironclad why` shows. `probed_host` names a host that was just looked at.
    pub async fn add_problems(
        &mut self,
        channel: Channel,
        namespace: &str,
        probed_host: Option<&str>,
    ) -> anyhow::Result<()> {
        let request = pb::ListProblemsRequest { namespace: namespace.to_owned() };
        let reply = DiagnosisClient::new(channel)
            .max_decoding_message_size(usize::MAX)
            .list_problems(request)
            .await;
        let reply =
            reply.map_err(findings::call_error).context("cannot list the problems")?.into_inner();
        self.problem_list = format!("\n{}", findings::format_problems(&reply, namespace));

        let failing =
            reply.findings.iter().filter(|finding| fails_status(finding, &reply, probed_host));
        let roots = failing
            .flat_map(|finding| &finding.root)
            .map(|root| printable(&findings::qualified_name(root)));
        let roots = roots.collect_set();
        self.listed = roots.len();
        self.problems.extend(roots);
        Ok(())
    }

    /// Adds the numbers of nodes and pods in the whole cluster.
    pub async fn add_nodes_and_pods(&mut self, client: &Client) -> anyhow::Result<()> {
        let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
        let nodes: Vec<NodeSummary> = nodes.iter().map(NodeSummary::from).collect();
        self.text += &format!("\n{}\n", nodes_line(&nodes));

        let (pods, _) = client.list::<Pod>(&Scope::default()).await?;
        let pods: Vec<PodSummary> = pods.iter().map(PodSummary::from).collect();
        for line in std::iter::once(pods_line(&pods)).chain(restarts_line(&pods)) {
            self.text += &format!("{line}\n");
        }
        Ok(())
    }
}

/// Returns whether a finding makes `status` fail. An application gets the time to become a Problem, as
/// in a rollout. A Problem that has just been repaired has no path.
fn fails_status(
    finding: &pb::Finding,
    list: &pb::ListProblemsReply,
    probed_host: Option<&str>,
) -> bool {
    let Some(origin) = finding.path.last() else { return finding.reason == "NotChecked" };
    if !finding.problem.is_empty() {
        return true;
    }

    // The report of a host that was just probed may be a few seconds behind.
    match origin.kind.as_str() {
        "Host" => Some(origin.name.as_str()) != probed_host,
        "Node" | "HelmChart" => true,
        _ => !list.stale.is_empty() || finding.affected.iter().any(|object| object.kind == "Node"),
    }
}

/// One row of `ironclad cluster status`.
#[derive(Debug)]
pub struct Member {
    /// This is also the host's identity in leader elections.
    pub address: String,
    /// The role of its store member.
    pub role: Option<StoreRole>,
    /// The release of its host.
    pub version: Option<String>,
    /// What does not work there.
    pub problems: Vec<String>,
}

impl Member {
    fn reported_by(host: &Host) -> Self {
        let address = host.spec.member_address.map(|address| address.to_string());
        Self {
            address: address.unwrap_or_else(|| host.name().to_owned()),
            role: host.status.store_role,
            version: host.status.release.as_ref().map(|release| release.version.clone()),
            problems: daemon_problems(host),
        }
    }
}

/// The elected instance of a control plane component.
pub struct Leader {
    /// The component's display name.
    component: &'static str,
    /// The holder of its Lease.
    holder: String,
}

/// Prints the members with the components that each leads, and the numbers of nodes and pods.
pub async fn print_control_plane(client: &Client, members: &[Member]) -> anyhow::Result<()> {
    print_members(members, &lease_holders(client).await?);
    if members.is_empty() {
        outln!("Single-host control plane that other hosts cannot join.");
    }

    let mut report = Report::default();
    report.add_nodes_and_pods(client).await?;
    daemon::print_stdout(&report.text);
    Ok(())
}

/// Prints the members, with the components that each leads.
pub fn print_members(members: &[Member], leaders: &[Leader]) {
    let mut rows =
        vec![["HOST", "STORE", "LEADER OF", "VERSION", "HEALTH"].map(str::to_owned).to_vec()];
    for Member { address, role, version, problems } in members {
        let led = leaders.iter().filter(|leader| leader.holder == *address);
        rows.push(vec![
            address.clone(),
            word(role),
            Vec::from_iter(led.map(|leader| leader.component)).join(", "),
            version.clone().unwrap_or_else(|| "?".to_owned()),
            if problems.is_empty() { "ok".to_owned() } else { problems.join(", ") },
        ]);
    }

    if !members.is_empty() {
        daemon::print_stdout(&Table::default().format_rows(&rows));
    }
}

/// Returns the leader of each component that has a Lease.
async fn lease_holders(client: &Client) -> anyhow::Result<Vec<Leader>> {
    let mut holders = Vec::new();
    for (lease, component) in LEADER_LEASES {
        match client.get::<Lease>("kube-system", lease).await {
            Ok(lease) => {
                let holder = lease.spec.and_then(|spec| spec.holder_identity);
                holders.push(Leader { component, holder: holder.unwrap_or_default() });
            }
            // A single-host cluster may run without leader election.
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error).context("cannot read the leader election Leases"),
        }
    }

    Ok(holders)
}
