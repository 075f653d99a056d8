//! The reasons for which a write is rejected, each with its remedy.

use std::path::PathBuf;

use shell::{Command, command};
use well_known::annotations::{ALLOW_HOST_ACCESS, HOST_PORTS};

/// Why a write is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// See [`crate::pods::host_access`].
    #[error("a namespace with a deployer cannot use {}", .0.join(", "))]
    HostAccess(Vec<&'static str>),
    /// Its endpoints get the tokens of all pods.
    #[error("a ServiceAccount cannot change the Service of the API servers")]
    ApiService,
    /// They divert the hosts' connections.
    #[error("a namespace with a deployer cannot add externalIPs")]
    ExternalIps,
    /// They could be those of a server on the host.
    #[error(
        "in a namespace with a deployer, a LoadBalancer Service needs the annotation {HOST_PORTS}: \"*\", \
         or a loadBalancerClass such as ironclad.io/pool"
    )]
    LoadBalancerPorts,
    /// They could be those of a server on the host too.
    #[error(
        "a deployer cannot add node ports. Use an Ingress, or a LoadBalancer Service with \
         allocateLoadBalancerNodePorts: false"
    )]
    NodePorts,
    /// See [`crate::copies`].
    #[error(
        "namespace {namespace} is an isolated copy, which cannot use {way}. Leave that out, or end the isolation \
         with {}", end_isolation(.namespace, .policy).in_sentence()
    )]
    LeavesCopy {
        /// The copy.
        namespace: String,
        /// What the object uses.
        way: &'static str,
        /// The NetworkPolicy that isolates it.
        policy: &'static str,
    },
    /// A deployer can act as any ServiceAccount of its namespace.
    #[error(
        "the deployers of namespace {namespace} and their pods would have the rights of {binding}. To accept \
         that, give the binding the annotation {ALLOW_HOST_ACCESS}=true"
    )]
    PodRights {
        /// The confined namespace.
        namespace: String,
        /// Its kind, name and role.
        binding: String,
    },
    /// A PersistentVolume would give a confined namespace a path of its node.
    #[error(
        "a deployer of this namespace could write to {} as root. Mount it with ':ro', or use a named volume. \
         To accept that, run {}", .path.display(), accept_volume(.volume).in_sentence()
    )]
    HostVolume {
        /// The path on the node.
        path: PathBuf,
        /// The name of the PersistentVolume.
        volume: String,
    },
    /// See [`crate::folders`].
    #[error(
        "{object} already mounts the project's files, and any user of the namespace may have written it. It \
         would get root's access to {}, so delete it first", .path.display()
    )]
    EarlierMount {
        /// The pod or the workload, as kubectl names it.
        object: String,
        /// The path on the node that would become writable.
        path: PathBuf,
    },
    /// See [`crate::folders`].
    #[error(
        "the project's containers can write to {} on their node as root, so only an administrator can change \
         them or run commands in them. To let the namespace's users do so, an administrator can run {}",
        .path.display(), accept_volume(.volume).in_sentence()
    )]
    SteersFolder {
        /// The path on the node.
        path: PathBuf,
        /// The name of the PersistentVolume.
        volume: String,
    },
}

fn accept_volume(name: &str) -> Command {
    command!("kubectl annotate pv {} {}=true", name, ALLOW_HOST_ACCESS.name)
}

fn end_isolation(namespace: &str, policy: &str) -> Command {
    command!("kubectl delete networkpolicy -n {} {}", namespace, policy)
}
