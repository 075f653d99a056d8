//! `ironclad cluster status`: shows control-plane hosts, leaders and certificate expiry.

use std::time::Duration;

use anyhow::{Context as _, anyhow};
use client::Client;
use client::client::Scope;
use daemon::outln;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::context::ClusterFlags;
use crate::printers::Table;
use daemon::block_on;
use host::data_dir::DataDir;
use launcher::progress::{NodeSummary, PodSummary, nodes_line, pods_line};
use membership::members::{self, MemberReport};

/// The leader election Leases and their display names.
const LEADER_LEASES: [(&str, &str); 2] =
    [("kube-scheduler", "scheduler"), ("kube-controller-manager", "controllers")];

/// Time limit of each group of requests to the API server.
const API_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit of a connection to the API server of each host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments of `cluster status`.
#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    target: ClusterFlags,
}

/// Runs the command. It shows the members even if the API server does not work.
pub(crate) fn main(args: &StatusArgs) -> anyhow::Result<()> {
    daemon::net::tls::install_provider();
    let selected = args.target.selection().resolve()?;
    let data_dir = selected.local.as_ref().context(
        "'cluster status' needs the cluster's data directory. Run it with sudo on a control-plane \
         host, and pass --data-dir if the cluster does not use the default.",
    )?;

    backup::recovery::check_not_left_behind(data_dir)?;

    block_on(async {
        let mut members = members::member_reports(data_dir).await?;
        if let Some(error) = lost_quorum_error(&members, data_dir) {
            print_members(&members, &[]);
            return Err(error);
        }

        add_api_server_errors(&mut members, data_dir).await?;

        let leaders = within_timeout(async {
            let client = Client::new(selected.open().await?.0, "ironclad");
            Ok((lease_holders(&client).await?, client))
        });
        let (leaders, client) = leaders.await.inspect_err(|_| print_members(&members, &[]))?;

        print_members(&members, &leaders);
        if members.is_empty() {
            outln!("Single-host control plane that other hosts cannot join.");
        }
        within_timeout(print_summary(&client)).await?;

        let CertificateExpiry { expiry, file } = earliest_expiry(data_dir)?;
        let days = (expiry - daemon::Clock::system().now().as_second()) / 86_400;
        let date = Timestamp::from_second(expiry)?.strftime("%Y-%m-%d");
        outln!("certificates are valid until {date} ({days} days; {file} expires first)");

        Ok(())
    })
}

async fn within_timeout<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let result = tokio::time::timeout(API_TIMEOUT, work).await.ok();
    result.context("the API server does not respond. See 'ironclad status'")?
}

/// Adds to each working member's errors that the API server on its host does not respond, if so.
async fn add_api_server_errors(
    members: &mut [MemberReport],
    data_dir: &DataDir,
) -> anyhow::Result<()> {
    let port = host::settings::Settings::load(data_dir)?.cluster.api_listen.port();

    let probe = async |member: &mut MemberReport| {
        let connect = tokio::net::TcpStream::connect((member.address.as_str(), port));
        let is_serving = matches!(tokio::time::timeout(CONNECT_TIMEOUT, connect).await, Ok(Ok(_)));
        if let (Ok(state), false) = (&mut member.state, is_serving) {
            state.errors.push("the API server does not respond".to_owned());
        }
    };
    futures::future::join_all(members.iter_mut().map(probe)).await;
    Ok(())
}

/// Returns the error that says what to do, if there are several members and none has a leader.
fn lost_quorum_error(members: &[MemberReport], data_dir: &DataDir) -> Option<anyhow::Error> {
    let has_leader = |member: &MemberReport| member.state.as_ref().is_ok_and(|s| s.has_leader);
    if members.len() < 2 || members.iter().any(has_leader) {
        return None;
    }

    let flag = data_dir.flag();
    Some(anyhow!(
        "the control plane has no quorum: {} of its {} members must run and reach each other. Start \
         them. If they are lost for good, stop Ironclad on a surviving host and run 'ironclad \
         cluster reset{flag}' there.",
        members.len() / 2 + 1,
        members.len()
    ))
}

fn print_members(members: &[MemberReport], leaders: &[Leader]) {
    let heading = ["HOST", "STORE", "LEADER OF", "VERSION", "HEALTH"].map(str::to_owned).to_vec();
    let rows = members.iter().map(|member| member_row(member, leaders));
    let rows: Vec<Vec<String>> = std::iter::once(heading).chain(rows).collect();

    if !members.is_empty() {
        daemon::print_stdout(&Table::default().format_rows(&rows));
    }
}

async fn print_summary(client: &Client) -> anyhow::Result<()> {
    let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
    let (pods, _) = client.list::<Pod>(&Scope::default()).await?;

    outln!("\n{}", nodes_line(&nodes.iter().map(NodeSummary::from).collect::<Vec<_>>()));
    outln!("{}", pods_line(&pods.iter().map(PodSummary::from).collect::<Vec<_>>()));
    Ok(())
}

/// The elected instance of a control plane component.
struct Leader {
    /// The component's display name.
    component: &'static str,
    /// The holder of its Lease. `up` and `join` use the host's address as the identity.
    holder: String,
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

fn member_row(member: &MemberReport, leaders: &[Leader]) -> Vec<String> {
    let led_components = leaders.iter().filter(|leader| leader.holder == member.address);
    let led_components: Vec<&str> = led_components.map(|leader| leader.component).collect();
    let (role, version, health) = match &member.state {
        Ok(state) if state.errors.is_empty() => {
            (state.role, state.version.clone(), "ok".to_owned())
        }
        Ok(state) => (state.role, state.version.clone(), state.errors.join(", ")),
        Err(error) => ("?", "?".to_owned(), error.to_string()),
    };
    vec![member.address.clone(), role.to_owned(), led_components.join(", "), version, health]
}

/// When a certificate expires. Ordered by time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CertificateExpiry {
    /// Unix time in seconds.
    expiry: i64,
    /// The certificate's file name.
    file: String,
}

/// Returns the certificate that expires first.
fn earliest_expiry(data_dir: &DataDir) -> anyhow::Result<CertificateExpiry> {
    let mut expiries = Vec::new();
    for dir in [data_dir.pki(), data_dir.store_pki()] {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.ends_with(".crt") {
                let text = std::fs::read_to_string(entry.path())?;
                let expiry = auth::pki::validity_period(&text)?.not_after;
                expiries.push(CertificateExpiry { expiry, file: name });
            }
        }
    }

    expiries.into_iter().min().context("no certificates found")
}
