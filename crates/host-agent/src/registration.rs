//! Keeps the specs of the control plane's Hosts true. A worker's Host follows from its Node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use client::{Cache, Client};
use daemon::Channel;
use host::facts::Role;
use k8s_openapi::api::core::v1::Node;
use kinds::host::{Host, HostRole, HostSpec, REVOKED_CREDENTIAL_ID};
use membership::members;

use crate::config::Config;

/// Returns this host as it would register itself.
pub(crate) fn own_host(config: &Config) -> Host {
    let facts = &config.host;
    let spec = match facts.role {
        Role::Worker => HostSpec::default(),
        Role::ControlPlane => HostSpec {
            role: HostRole::ControlPlane,
            has_node: facts.has_node,
            member_address: facts.member_address,
            ..HostSpec::default()
        },
    };
    Host::new(&facts.node_name, spec)
}

/// Who else can be a member of this host's store.
pub(crate) enum Peers {
    /// Those that this connection to the host's member lists.
    Members(Channel),
    /// No other host can reach the store.
    None,
    /// The store is external.
    Unknown,
}

/// Registers this control-plane host, and demotes those that have left the store.
pub(crate) struct Registration {
    pub(crate) own: Host,
    pub(crate) peers: Peers,
    /// Whether this process has written or confirmed its spec.
    pub(crate) is_registered: bool,
}

impl Registration {
    /// Call this only while the host's store member works, because a removed one must not return.
    pub(crate) async fn sync(&mut self, client: &Client, hosts: &Cache) -> anyhow::Result<()> {
        let stored = hosts.get::<Host>("", self.own.name());
        let is_lost = stored.is_none_or(|host| !host.is_control_plane() && !host.spec.removed);
        if is_lost || !self.is_registered {
            self.register(client).await?;
            upgrades::records_0_2::migrate(client).await?;
            self.is_registered = true;
        }

        let mut others = hosts.list::<Host>();
        others.retain(|host| host.is_control_plane() && host.name() != self.own.name());
        if others.is_empty() {
            return Ok(());
        }

        // A joining host is a member before it registers, so the members are read last.
        let members = match &self.peers {
            Peers::Members(store) => Some(members::addresses(store.clone()).await?),
            Peers::None => Some(BTreeSet::new()),
            Peers::Unknown => None,
        };
        for former in former_members(&others, self.own.spec.member_address, members.as_ref()) {
            tracing::info!(host = former.name(), "a host is no longer in the control plane");
            let spec =
                HostSpec { role: HostRole::Worker, member_address: None, ..former.spec.clone() };
            client.update(&Host { spec, ..former.clone() }).await?;
        }
        Ok(())
    }

    async fn register(&self, client: &Client) -> Result<(), client::Error> {
        let name = self.own.name();
        let stored = match client.get::<Host>("", name).await {
            Err(error) if error.is_not_found() => return client.create(&self.own).await.map(drop),
            found => found?,
        };

        // A control-plane host joins without the CSR that readmits a worker. If it has no node and
        // never left, the removal is that of a worker with the same name.
        let mut spec = HostSpec { removed: stored.spec.removed, ..self.own.spec.clone() };
        if spec.removed && (spec.has_node || !stored.is_control_plane()) {
            match client.get::<Node>("", name).await {
                Ok(_removal_is_under_way) => {}
                Err(error) if error.is_not_found() => spec.removed = false,
                Err(error) => return Err(error),
            }
        }

        // A worker may have the name of a control-plane host only if that runs no node.
        if !spec.has_node {
            spec.credential_id.clone_from(&stored.spec.credential_id);
        } else if !stored.spec.credential_id.is_empty() {
            // Without an ID, the Host would accept a certificate that 0.3.0 gave that worker.
            REVOKED_CREDENTIAL_ID.clone_into(&mut spec.credential_id);
        }

        if spec != stored.spec {
            client.update(&Host { spec, ..stored }).await?;
        }
        Ok(())
    }
}

/// Returns the `others` that are not among the `members`, or that this host has replaced.
fn former_members<'a>(
    others: &'a [Arc<Host>],
    own_address: Option<IpAddr>,
    members: Option<&BTreeSet<IpAddr>>,
) -> Vec<&'a Host> {
    let has_left = |host: &&Host| match (host.spec.member_address, members) {
        (Some(address), _) if Some(address) == own_address => true,
        (address, Some(members)) => address.is_none_or(|address| !members.contains(&address)),
        (_, None) => false,
    };
    others.iter().map(|host| &**host).filter(has_left).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_that_left_the_store_or_were_replaced_are_demoted() {
        let address = |number: u8| IpAddr::from([10, 0, 0, number]);
        let host = |name, number: Option<u8>| {
            let spec = HostSpec { member_address: number.map(address), ..HostSpec::default() };
            Arc::new(Host::new(name, spec))
        };
        let others = [
            host("replaced", Some(1)),
            host("member", Some(2)),
            host("left", Some(3)),
            host("restored", None),
        ];
        let former = |members| {
            Vec::from_iter(
                former_members(&others, Some(address(1)), members).into_iter().map(Host::name),
            )
        };

        let members = [1, 2].map(address).into();
        assert_eq!(former(Some(&members)), ["replaced", "left", "restored"]);
        assert_eq!(former(None), ["replaced"]);
    }
}
