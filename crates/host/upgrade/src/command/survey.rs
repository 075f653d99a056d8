//! Finds the hosts of the cluster, and what would keep an upgrade from starting.

use std::collections::BTreeSet;

use anyhow::Context as _;
use client::Client;
use host::facts::{HostFacts, Role};
use host::settings::Settings;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use membership::members;

use crate::plan::Goal;
use crate::records::ClusterView;
use crate::report::Host;

const NO_REPORT: &str = "it has not reported its release. If it is older than this command, \
     upgrade it by hand once";

/// The hosts that take part in an upgrade.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// All hosts that have reported, including skipped ones.
    pub(super) hosts: Vec<Host>,
    /// The control-plane hosts that are not skipped.
    pub(super) control_plane: BTreeSet<String>,
    /// The addresses of their store members, if the store has several.
    pub(super) members: Vec<String>,
    /// One line for each problem, which begins with the host.
    pub(super) problems: Vec<String>,
}

impl Survey {
    /// A worker that has reached `goal` may be down.
    pub(super) async fn take(
        settings: &Settings,
        client: &Client,
        view: &ClusterView,
        skipped: &BTreeSet<String>,
        goal: Option<&Goal>,
    ) -> anyhow::Result<Self> {
        let mut survey = Self::default();
        let mut known = survey.find_control_plane(settings, client, view, skipped).await?;
        survey.hosts = view.hosts(&known);

        for (name, node) in view.nodes() {
            let host = survey.hosts.iter().find(|host| host.name == name && host.report.has_node);
            let problem = match host {
                None => Some(NO_REPORT),
                Some(Host { role: Role::Worker, report, .. })
                    if goal.is_some_and(|goal| goal.is_reached_by(report)) =>
                {
                    None
                }
                Some(_) => (!is_ready(&node)).then_some("its Node is not Ready"),
            };
            if let Some(problem) = problem.filter(|_| !skipped.contains(&name)) {
                survey.problems.push(format!("{name}: {problem}"));
            }
            known.insert(name);
        }

        for Host { name, report, .. } in &survey.hosts {
            let progress = report.progress.as_ref().filter(|it| it.phase.is_changing_host());
            if let Some(progress) = progress.filter(|_| !skipped.contains(name)) {
                survey.problems.push(format!("{name}: it is still busy: {}", progress.message));
            }
        }

        let unknown = skipped.difference(&known);
        survey.problems.extend(unknown.map(|name| format!("{name}: --skip names no such host")));
        Ok(survey)
    }

    /// Returns the names of all control-plane hosts. One without a report goes by its address.
    async fn find_control_plane(
        &mut self,
        settings: &Settings,
        client: &Client,
        view: &ClusterView,
        skipped: &BTreeSet<String>,
    ) -> anyhow::Result<BTreeSet<String>> {
        let reports = view.control_plane_reports();
        let peers = peers(settings, client).await?;
        let mut names = BTreeSet::new();

        for Peer { address, problem } in &peers {
            let reported = reports.iter().find(|(_, report)| {
                report.member_address.is_some_and(|own| own.to_string() == *address)
            });
            let name = reported.map_or(address, |(name, _)| name);
            names.insert(name.clone());

            if !skipped.contains(name) {
                self.problems.extend(problem.iter().map(|problem| format!("{name}: {problem}")));
                self.members.extend(settings.store_dir().map(|_| address.clone()));
            }
        }

        if peers.is_empty() {
            let facts = HostFacts::observe(settings)?;
            anyhow::ensure!(facts.role == Role::ControlPlane, "run this on a control-plane host");
            names.insert(facts.node_name);
        }

        self.control_plane = names.difference(skipped).cloned().collect();
        let silent = self.control_plane.iter().filter(|name| !reports.contains_key(*name));
        self.problems.extend(silent.map(|name| format!("{name}: {NO_REPORT}")));
        Ok(names)
    }
}

/// One of several control-plane hosts.
struct Peer {
    address: String,
    problem: Option<String>,
}

/// Returns all control-plane hosts, or none if this is the only one.
async fn peers(settings: &Settings, client: &Client) -> anyhow::Result<Vec<Peer>> {
    let cluster = &settings.cluster;
    let mut peers = Vec::new();

    if cluster.api_listen.ip().is_loopback() {
        return Ok(peers);
    } else if cluster.store_endpoints.is_empty() {
        for member in members::member_reports(&settings.data_dir).await? {
            let problem = member.state.err().map(|error| format!("its store fails: {error}"));
            peers.push(Peer { address: member.address, problem });
        }
    } else {
        let slice = client.get::<EndpointSlice>("default", "kubernetes").await;
        let endpoints = slice.context("cannot list the API servers")?.endpoints;
        let addresses = endpoints.into_iter().flatten().flat_map(|endpoint| endpoint.addresses);
        peers.extend(addresses.map(|address| Peer { address, problem: None }));
    }

    // A single member may be registered under a former address.
    Ok(if peers.len() > 1 { peers } else { Vec::new() })
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
