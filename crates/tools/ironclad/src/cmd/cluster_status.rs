//! `ironclad cluster status` on a control-plane host, which also works without a quorum, and knows
//! when the host's certificates expire. Elsewhere, `cluster_health` shows what the hosts have reported.

use anyhow::{Context as _, anyhow};
use client::Client;
use daemon::{block_on, outln};
use host::data_dir::DataDir;
use ironctl::cmd::cluster_health::{self, Member, daemon_problems, print_members, within_timeout};
use ironctl::context::ClusterFlags;
use jiff::Timestamp;
use kinds::Host;
use membership::members::{self, MemberReport};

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
    let Some(data_dir) = &selected.local else {
        return block_on(cluster_health::show_control_plane(&args.target));
    };

    store_backup::recovery::check_not_left_behind(data_dir)?;

    block_on(async {
        let reports = members::member_reports(data_dir).await?;
        let print_stores = || print_members(&members_of(&reports, &[]), &[]);
        if let Some(error) = lost_quorum_error(&reports, data_dir) {
            print_stores();
            return Err(error);
        }

        let opened = within_timeout(async {
            let client = Client::new(selected.open().await?.0, "ironclad");
            Ok((cluster_health::list_hosts(&client).await?, client))
        });
        let (hosts, client) = opened.await.inspect_err(|_| print_stores())?;
        let members = members_of(&reports, &hosts);
        within_timeout(cluster_health::print_control_plane(&client, &members)).await?;

        let CertificateExpiry { expiry, file } = earliest_expiry(data_dir)?;
        let days = (expiry - daemon::Clock::system().now().as_second()) / 86_400;
        let date = Timestamp::from_second(expiry)?.strftime("%Y-%m-%d");
        outln!("certificates are valid until {date} ({days} days; {file} expires first)");

        Ok(())
    })
}

/// Returns each member as it has just responded, with what its Host says about the other daemons.
fn members_of(reports: &[MemberReport], hosts: &[Host]) -> Vec<Member> {
    let member = |MemberReport { address, state }: &MemberReport| {
        let mut member =
            Member { address: address.clone(), role: None, version: None, problems: Vec::new() };
        match state {
            Err(error) => member.problems.push(error.to_string()),
            Ok(status) => {
                member.role = Some(status.role);
                member.version = Some(status.version.clone());
                member.problems.clone_from(&status.errors);

                let host =
                    hosts.iter().find(|host| host.spec.member_address == address.parse().ok());
                let unknown = || vec!["only its store was checked".to_owned()];
                member.problems.extend(host.map_or_else(unknown, daemon_problems));
            }
        }
        member
    };
    reports.iter().map(member).collect()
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
