//! `ironclad cluster status`: shows control-plane hosts, leaders and certificate expiry.

use anyhow::Context as _;
use client::Client;
use client::client::Scope;
use daemon::outln;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::context::{ClusterFlags, Session};
use crate::printers::Table;
use cluster::data_dir::DataDir;
use cluster::progress::{NodeSummary, PodSummary, nodes_line, pods_line};
use cluster::store_membership::{self, MemberReport};
use daemon::block_on;

/// The leader election Leases and their display names.
const LEADER_LEASES: [(&str, &str); 2] =
    [("kube-scheduler", "scheduler"), ("kube-controller-manager", "controllers")];

/// The `cluster` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show control-plane hosts, leaders and certificate expiry
    Status(StatusArgs),
}

/// Arguments of `cluster status`.
#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    target: ClusterFlags,
}

/// Runs the command.
pub(crate) fn main(ClusterCommand::Status(args): &ClusterCommand) -> anyhow::Result<()> {
    block_on(async {
        let session = Session::open(&args.target).await?;
        let data_dir = session.require_local("'cluster status'")?;
        let client = &session.client;
        let members = store_membership::member_reports(data_dir).await?;
        let leaders = lease_holders(client).await?;
        let heading =
            ["HOST", "STORE", "LEADER OF", "VERSION", "HEALTH"].map(str::to_owned).to_vec();
        let rows = members.iter().map(|member| member_row(member, &leaders));
        let rows: Vec<Vec<String>> = std::iter::once(heading).chain(rows).collect();

        if members.is_empty() {
            outln!("Single-host control plane that other hosts cannot join.");
        } else {
            daemon::print_stdout(&Table::default().format_rows(&rows));
        }

        let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
        let (pods, _) = client.list::<Pod>(&Scope::default()).await?;
        outln!("\n{}", nodes_line(&nodes.iter().map(NodeSummary::from).collect::<Vec<_>>()));
        outln!("{}", pods_line(&pods.iter().map(PodSummary::from).collect::<Vec<_>>()));

        let CertificateExpiry { expiry, file } = earliest_expiry(data_dir)?;
        let days = (expiry - daemon::Clock::system().now().as_second()) / 86_400;
        let date = Timestamp::from_second(expiry)?.strftime("%Y-%m-%d");
        outln!("certificates are valid until {date} ({days} days; {file} expires first)");

        Ok(())
    })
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
