//! The annotations with which Services and workloads ask for what Kubernetes lacks, and those in
//! which the controllers answer.

/// On a Service, with the value `true`: its cluster IP also forwards the ports that it does not list.
pub const ALL_PORTS: &str = "ironclad.io/all-ports";

/// On a Service: further names in its namespace, separated by commas. They may have underscores and
/// dots.
pub const DNS_ALIASES: &str = "ironclad.io/dns-aliases";

/// On any object but a pod, with the value `true`: neither it nor its namespace can be deleted.
pub const PROTECTED: &str = "ironclad.io/protected";

/// On any object: the reasons that `ironclad why` raises no alarm for, separated by commas, or `true`.
pub const WHY_IGNORE: &str = "ironclad.io/why-ignore";

/// On a pod: a user name that replaces the `USER` of its images. `runAsUser` takes precedence.
pub const USER_NAME: &str = "ironclad.io/user-name";

/// On a Deployment, with the value `true`: roll back when a rollout misses its progress deadline.
pub const AUTO_ROLLBACK: &str = "ironclad.io/auto-rollback";

/// On a Deployment: why it was last rolled back.
pub const ROLLED_BACK: &str = "ironclad.io/rolled-back";

/// On a ReplicaSet: its rollout has completed once, so it is a target for rollbacks.
pub const ROLLED_OUT: &str = "ironclad.io/rolled-out";

/// On a workload: a hash of each ConfigMap and Secret whose change restarts it, as a JSON object.
pub const CONFIG_HASHES: &str = "ironclad.io/config-hashes";
