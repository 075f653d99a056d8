//! `ironclad cluster status`: the control plane's machines, who leads, and how long certificates hold.

use anyhow::Context as _;
use client::Client;
use client::client::Scope;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::board::{NodeLine, PodLine, nodes_line, pods_line};
use crate::layout::Layout;
use crate::members::{self, Member};
use crate::table::Table;
use crate::target::{Session, Target, block};

/// Where schedulers and controller managers agree who works.
const LEADERS: [(&str, &str); 2] =
    [("kube-scheduler", "scheduler"), ("kube-controller-manager", "controllers")];

/// The `cluster` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Cluster {
    /// Show the control plane's machines, who leads, and how long certificates hold
    Status(Status),
}

/// Arguments of `cluster status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    #[command(flatten)]
    target: Target,
}

/// Runs the command.
pub(crate) fn main(Cluster::Status(args): &Cluster) -> anyhow::Result<()> {
    let layout = Layout::new(args.target.data_dir.as_deref());
    block(async {
        let client = Session::open(&args.target)?.client;
        let members = members::all(&layout).await?;
        let leaders = leaders(&client).await?;
        let heading =
            ["MACHINE", "STORE", "LEADS", "VERSION", "HEALTH"].map(str::to_owned).to_vec();
        let rows = members.iter().map(|member| row(member, &leaders));
        let rows: Vec<Vec<String>> = std::iter::once(heading).chain(rows).collect();
        if members.is_empty() {
            crate::say!("One machine, which others cannot reach.");
        } else {
            crate::tell(&Table::default().lines(&rows));
        }
        let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
        let (pods, _) = client.list::<Pod>(&Scope::default()).await?;
        crate::say!("\n{}", nodes_line(&nodes.iter().map(NodeLine::from).collect::<Vec<_>>()));
        crate::say!("{}", pods_line(&pods.iter().map(PodLine::from).collect::<Vec<_>>()));
        let (file, end) = soonest(&layout)?;
        let days = (end - daemon::Clock::system().now().as_second()) / 86_400;
        let date = Timestamp::from_second(end)?.strftime("%Y-%m-%d");
        crate::say!("certificates hold until {date} ({days} days; the first to end is {file})");
        Ok(())
    })
}

/// Who holds each lease: addresses, as `up` and `join` call themselves there.
async fn leaders(client: &Client) -> anyhow::Result<Vec<(&'static str, String)>> {
    let mut found = Vec::new();
    for (lease, part) in LEADERS {
        match client.get::<Lease>("kube-system", lease).await {
            Ok(lease) => {
                let holder = lease.spec.and_then(|spec| spec.holder_identity);
                found.push((part, holder.unwrap_or_default()));
            }
            // A cluster of one machine may do without.
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error).context("ask who leads"),
        }
    }
    Ok(found)
}

fn row(member: &Member, leaders: &[(&str, String)]) -> Vec<String> {
    let led = leaders.iter().filter(|(_, holder)| *holder == member.address);
    let led: Vec<&str> = led.map(|(part, _)| *part).collect();
    let (store, version, health) = match &member.state {
        Ok(state) if state.errors.is_empty() => {
            (state.role, state.version.clone(), "ok".to_owned())
        }
        Ok(state) => (state.role, state.version.clone(), state.errors.join(", ")),
        Err(error) => ("?", "?".to_owned(), error.clone()),
    };
    vec![member.address.clone(), store.to_owned(), led.join(", "), version, health]
}

/// The certificate below `pki` that ends first, and when.
fn soonest(layout: &Layout) -> anyhow::Result<(String, i64)> {
    let mut ends = Vec::new();
    for dir in [layout.pki(), layout.store_pki()] {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.ends_with(".crt") {
                let text = std::fs::read_to_string(entry.path())?;
                ends.push((auth::pki::life(&text)?.1, name));
            }
        }
    }
    let (end, name) = ends.into_iter().min().context("there is no certificate")?;
    Ok((name, end))
}
