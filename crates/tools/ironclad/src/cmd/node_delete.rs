//! `ironclad node delete`: takes a host out of the cluster, whether it still runs or not.
//!
//! Every step can be repeated, so the command also finishes a removal that was interrupted, or that
//! `kubectl delete node` began.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::client::{DeleteOptions, Scope};
use client::local_volumes::claim_key;
use client::{Client, Patch};
use collect_btree::CollectBTree as _;
use daemon::{Clock, outln};
use ironctl::cmd::node::{DeleteArgs, cordon_all, drain_node};
use ironctl::context::Session;
use k8s_openapi::api::core::v1::{Node, NodeSelectorTerm, PersistentVolume};
use kinds::host::{Host, HostSpec};
use membership::{leave, members};
use node_drain::DrainError;
use shell::command;
use volume_inventory::{Volume, list_bound};
use well_known::ingress_nodes::CONTROL_PLANE_LABEL;

/// How long to wait for the store to elect a leader after a member has left.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What is left of one host.
struct Removal<'a> {
    /// The command's argument: a node's name, or the address of a store member.
    name: &'a str,
    /// Whether the cluster has any record of it.
    is_known: bool,
    has_node: bool,
    /// Whether its Host is in the control plane.
    is_control_plane: bool,
    /// The address of its store member.
    member: Option<IpAddr>,
}

impl Removal<'_> {
    /// Returns whether the argument names only a store member.
    fn is_address(&self) -> bool {
        !self.has_node && self.member.is_some() && self.name.parse::<IpAddr>().is_ok()
    }
}

/// The control plane, as far as no worker has a say in it.
struct ControlPlane {
    hosts: BTreeMap<String, HostSpec>,
    /// The members of the store, if it has several and this host has one of them.
    members: BTreeSet<IpAddr>,
    /// Those of them that do not respond.
    silent_members: BTreeSet<IpAddr>,
}

impl ControlPlane {
    async fn observe(session: &Session) -> anyhow::Result<Self> {
        let (hosts, _) = session.client.list::<Host>(&Scope::default()).await?;
        let hosts = hosts.into_iter().filter(Host::is_control_plane);
        let hosts = hosts.map(|host| (host.name().to_owned(), host.spec)).collect_map();
        let mut this = Self { hosts, members: BTreeSet::new(), silent_members: BTreeSet::new() };
        let Some(data_dir) = &session.local else { return Ok(this) };

        let reports = members::member_reports(data_dir).await?;
        if reports.len() < 2 {
            return Ok(this);
        }

        for report in reports {
            let Ok(address) = report.address.parse() else { continue };
            this.members.insert(address);
            if report.state.is_err() {
                this.silent_members.insert(address);
            }
        }
        Ok(this)
    }

    /// Returns the control-plane host called `name`. A worker may have taken the name of one that
    /// runs no node.
    fn host(&self, name: &str, node: Option<&Node>) -> Option<&HostSpec> {
        self.hosts.get(name).filter(|host| host.has_node || node.is_none())
    }

    /// Returns the store member of the host `name`. The addresses in a Node's status play no part,
    /// because the node writes them.
    fn member_of(&self, name: &str, node: Option<&Node>) -> anyhow::Result<Option<IpAddr>> {
        let address = match (name.parse(), node) {
            (Ok(address), None) => Some(address),
            _ => self.host(name, node).and_then(|host| host.member_address),
        };
        let member = address.filter(|address| self.members.contains(address));
        if member.is_some() || !node.is_some_and(has_control_plane_role) {
            return Ok(member);
        }

        let recorded = self.hosts.values().filter_map(|host| host.member_address).collect_set();
        let unrecorded = Vec::from_iter(self.members.difference(&recorded).map(IpAddr::to_string));
        ensure!(
            unrecorded.is_empty(),
            "cannot tell whether node {name} has the store member at {}, which no host has \
             reported. If that member is lost, remove it first with 'ironclad node delete \
             ADDRESS'. Otherwise start its host, and try again",
            unrecorded.join(" or ")
        );
        Ok(None)
    }

    /// Fails if the members that remain after `removals` would have no quorum.
    fn check_quorum(&self, removals: &[Removal<'_>]) -> anyhow::Result<()> {
        let departing = removals.iter().filter_map(|removal| removal.member).collect_set();
        let remaining = &self.members - &departing;
        let silent = Vec::from_iter(remaining.intersection(&self.silent_members));
        let Some(address) = silent.first() else { return Ok(()) };

        ensure!(
            departing.is_empty() || remaining.len() - silent.len() > remaining.len() / 2,
            "the remaining control-plane hosts would have no quorum, because the one at {address} \
             does not respond. Start it, or if it is lost, first run '{}'",
            command!("ironclad node delete {}", address.to_string())
        );
        Ok(())
    }

    fn responds(&self, member: Option<IpAddr>) -> bool {
        member.is_some_and(|address| !self.silent_members.contains(&address))
    }
}

fn has_control_plane_role(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTROL_PLANE_LABEL))
}

/// Runs the command. It changes nothing until all hosts have passed their checks.
pub(crate) async fn run(session: &Session, args: &DeleteArgs) -> anyhow::Result<()> {
    let mut control_plane = ControlPlane::observe(session).await?;
    let mut removals = Vec::new();
    for name in &args.drain.named.nodes {
        removals.push(plan(session, &control_plane, name, args).await?);
    }

    // Lost members go first, because the others' removal needs a quorum without them.
    control_plane.check_quorum(&removals)?;
    removals.sort_by_key(|removal| control_plane.responds(removal.member));

    // This comes first, so that it also holds if the command is interrupted.
    for removal in removals.iter().filter(|removal| !removal.is_address()) {
        let recorded = record_removal(&session.client, removal.name).await;
        recorded.context("cannot keep the node from registering again")?;
    }

    let nodes = removals.iter().filter(|removal| removal.has_node);
    let nodes = Vec::from_iter(nodes.map(|removal| removal.name.to_owned()));
    cordon_all(&session.client, &nodes).await?;

    for removal in &removals {
        remove(session, removal, args).await?;
        control_plane.silent_members.retain(|address| removal.member != Some(*address));
    }

    for address in control_plane.silent_members {
        host::warning!(
            "the store member at {address} does not respond, but still counts toward the quorum. \
             If it is lost, run '{}'",
            command!("ironclad node delete {}", address.to_string())
        );
    }
    Ok(())
}

/// Finds what is left of the host `name`, and checks that it may be removed.
async fn plan<'a>(
    session: &Session,
    control_plane: &ControlPlane,
    name: &'a str,
    args: &DeleteArgs,
) -> anyhow::Result<Removal<'a>> {
    let node = optional(session.client.get::<Node>("", name).await)?;
    let is_control_plane = match &node {
        Some(node) => has_control_plane_role(node),
        None => control_plane.hosts.contains_key(name) || name.parse::<IpAddr>().is_ok(),
    };

    // Another host cannot reach the store, and would leave the member in the quorum.
    if is_control_plane {
        session.require_local(&format!("removing the control-plane host {name}"))?;
    }
    let member = control_plane.member_of(name, node.as_ref())?;

    if node.is_some() && !args.drain.move_volumes {
        check_volumes(session, name, args).await?;
    }

    let host = optional(session.client.get::<Host>("", name).await)?;
    let is_known = node.is_some()
        || host.is_some()
        || member.is_some()
        || control_plane.hosts.contains_key(name);

    if node.is_none() && !args.drain.force {
        let was_removed = host.is_some_and(|host| host.spec.removed);

        // A worker can name itself after a member's address, or after a host that has no node.
        let had_own_node = control_plane.hosts.get(name).is_some_and(|host| host.has_node);
        ensure!(
            !was_removed || had_own_node || !control_plane.responds(member),
            "node {name} has been removed already, but a working store member goes by that name \
             too. To remove that member, add --force"
        );
        ensure!(
            is_known,
            "node or store member {name:?} not found. If only its Node was deleted, add --force to \
             keep it from registering again"
        );
    }

    let is_control_plane = control_plane.host(name, node.as_ref()).is_some();
    Ok(Removal { name, is_known, has_node: node.is_some(), is_control_plane, member })
}

async fn remove(session: &Session, removal: &Removal<'_>, args: &DeleteArgs) -> anyhow::Result<()> {
    let name = removal.name;

    if removal.has_node {
        if !args.skip_drain {
            match drain_node(session, name, &args.drain).await {
                Err(error) if matches!(error.downcast_ref(), Some(DrainError::Unreachable(_))) => {
                    outln!("node/{name} is not reporting, so its pods are deleted without waiting");
                }
                drained => drained?,
            }
        }

        // A volume may have got its data meanwhile.
        check_volumes(session, name, args).await?;
    }

    if let Some(address) = removal.member {
        let data_dir = session.require_local("removing a store member")?;
        let removed = leave::remove_member(data_dir, address).await;
        removed.with_context(|| format!("cannot remove the store member at {address}"))?;

        if removal.is_address() {
            outln!("the store member at {address} left the control plane");
            return Ok(());
        }
        outln!("node/{name} left the control plane");
    }

    delete_node(&session.client, name).await?;
    if removal.is_control_plane {
        let spec = HostSpec { removed: true, ..HostSpec::default() };
        let patch = Patch::Merge(serde_json::json!({"spec": spec}));
        session.client.patch::<Host>("", name, patch).await?;
    }
    if removal.is_known {
        outln!("node/{name} removed");
    } else {
        outln!("no node {name} was found. A worker of that name now needs a join token");
    }
    if removal.is_control_plane {
        outln!(
            "That host had the cluster's keys. Unless you trust it, run 'ironclad certificate \
             rotate-ca' and 'rotate-service-account-key'."
        );
    }

    // The pod garbage collector would do this after a minute.
    if let Err(error) = node_drain::delete_remaining_pods(&session.client, name).await {
        host::warning!("the pods of node {name} are left to the garbage collector: {error}");
    }
    Ok(())
}

/// Fails if `node` has the only copy of a volume, unless the user gives that up.
async fn check_volumes(session: &Session, node: &str, args: &DeleteArgs) -> anyhow::Result<()> {
    if args.abandon_volumes {
        return Ok(());
    }

    let (mut volumes, _) = session.client.list::<PersistentVolume>(&Scope::default()).await?;
    volumes.retain(|volume| has_data_only_on(volume, node));
    if volumes.is_empty() {
        return Ok(());
    }

    let local_volumes = list_bound(&session.client).await?;
    let now = Clock::system().now();
    let mut lines = Vec::new();
    for volume in &volumes {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        match local_volumes.iter().find(|bound| bound.volume.name() == name) {
            Some(bound) if bound.is_ephemeral => {}
            Some(bound) => {
                let backup = bound.backup_age(now);
                lines.push(format!("claim {} (last backup: {backup})", bound.volume.claim));
            }
            None => lines.push(format!("persistentvolume/{name}")),
        }
    }

    if !lines.is_empty() {
        bail!(
            "node {node} has the only copy of these volumes:\n  {}\nAdd --move-volumes to move them \
             to other nodes. If the node is lost, add --abandon-volumes, and restore them with \
             'ironclad volume move --from-backup'",
            lines.join("\n  ")
        );
    }
    Ok(())
}

/// Returns whether a volume of any driver has been claimed, and can be used only on `node`.
fn has_data_only_on(volume: &PersistentVolume, node: &str) -> bool {
    if volume.metadata.deletion_timestamp.is_some() && !is_bound(volume) {
        return false;
    }
    if let Some(local) = Volume::new(volume) {
        return local.node == node && local.has_data();
    }

    let requires_node = |term: &NodeSelectorTerm| {
        let mut requirements = term.match_expressions.iter().chain(&term.match_fields).flatten();
        requirements.any(|requirement| {
            requirement.operator == "In"
                && requirement.values.as_deref().is_some_and(|values| *values == [node])
        })
    };
    let required =
        volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    claim_key(volume).is_some()
        && required.is_some_and(|required| required.node_selector_terms.iter().all(requires_node))
}

fn is_bound(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

/// Keeps a node from registering again with the certificate that it has.
async fn record_removal(client: &Client, name: &str) -> Result<(), client::Error> {
    let patch = || Patch::Merge(serde_json::json!({"spec": {"removed": true}}));
    if optional(client.patch::<Host>("", name, patch()).await)?.is_some() {
        return Ok(());
    }

    let removed = Host::new(name, HostSpec { removed: true, ..HostSpec::default() });
    match client.create(&removed).await {
        Err(error) if error.is_already_exists() => {
            client.patch::<Host>("", name, patch()).await.map(drop)
        }
        created => created.map(drop),
    }
}

/// Deletes a Node. If its member was the store's leader, the others are electing a new one.
async fn delete_node(client: &Client, name: &str) -> Result<(), client::Error> {
    let deadline = tokio::time::Instant::now() + ELECTION_TIMEOUT;
    loop {
        match client.delete::<Node>("", name, DeleteOptions::default()).await {
            Err(error) if error.is_unavailable() && tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
            }
            result => return optional(result).map(drop),
        }
    }
}

fn optional<T>(result: Result<T, client::Error>) -> Result<Option<T>, client::Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn address(host: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, host])
    }

    /// Returns a Node that reports the address of the second member.
    fn node(label: &str) -> Node {
        let status = json!({"addresses": [{"type": "InternalIP", "address": "10.0.0.2"}]});
        let node = json!({"metadata": {"labels": {label: ""}}, "status": status});
        client::json::from_value(node).unwrap()
    }

    #[test]
    fn store_member_follows_from_the_control_plane_record_and_not_from_node_status() {
        let host = |number, has_node| HostSpec {
            member_address: Some(address(number)),
            has_node,
            ..HostSpec::default()
        };
        let hosts = [("n1", host(1, true)), ("no-node", host(2, false)), ("left", host(9, true))];
        let mut control_plane = ControlPlane {
            hosts: hosts.map(|(name, host)| (name.to_owned(), host)).into(),
            members: [1, 2].map(address).into(),
            silent_members: BTreeSet::new(),
        };
        let worker = node("worker");
        let labelled = node(CONTROL_PLANE_LABEL);

        for (name, node, expected) in [
            ("n1", Some(&labelled), Some(1)),
            ("n1", None, Some(1)),
            ("no-node", None, Some(2)),
            ("10.0.0.2", None, Some(2)),
            ("left", Some(&labelled), None),
            ("worker", Some(&worker), None),
            ("no-node", Some(&worker), None),
            ("10.0.0.2", Some(&worker), None),
        ] {
            let member = control_plane.member_of(name, node).unwrap();
            assert_eq!(member, expected.map(address), "{name}");
        }

        control_plane.members.insert(address(3));
        let error = control_plane.member_of("n3", Some(&labelled)).unwrap_err();
        assert!(error.to_string().contains("10.0.0.3"), "{error}");
    }

    #[test]
    fn removal_that_would_cost_the_quorum_is_rejected() {
        for (members, silent, departing, is_allowed) in [
            (3, &[][..], &[2][..], true),
            (3, &[3], &[3], true),
            (3, &[3], &[2], false),
            (3, &[3], &[2, 3], true),
            (3, &[3], &[], true),
            (5, &[5], &[2], true),
            (5, &[4, 5], &[2], false),
        ] {
            let control_plane = ControlPlane {
                hosts: BTreeMap::new(),
                members: (1..=members).map(address).collect(),
                silent_members: silent.iter().copied().map(address).collect(),
            };
            let removal = |host: &u8| Removal {
                is_known: true,
                name: "",
                has_node: true,
                is_control_plane: true,
                member: Some(address(*host)),
            };

            let result = control_plane.check_quorum(&Vec::from_iter(departing.iter().map(removal)));
            assert_eq!(result.is_ok(), is_allowed, "{members} {silent:?} {departing:?}");
        }
    }
}
