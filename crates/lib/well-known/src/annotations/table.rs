//! The table of annotations. Each row yields a constant, and an entry for the API server's warnings
//! and for `docs/annotations.md`.

use std::time::Duration;

use super::option::{Bytes, Format, LinkedFolder, RestartLimit, UserOption};

/// What each name starts with.
pub const DOMAIN: &str = "ironclad.io/";

/// What the variables of [`SECRET_ARGUMENTS`] start with.
pub const SECRET_ARGUMENT_PREFIX: &str = "IRONCLAD_ARG_";

const ANY: &str = "any kind";
const ANY_BUT_POD: &str = "any kind but Pod";

/// One row of the table.
#[derive(Debug)]
pub struct Entry {
    /// The key, with its domain.
    pub name: &'static str,
    /// The kinds on which it has an effect, separated by commas.
    pub kinds: &'static str,
    /// The valid values. Only options have one.
    pub format: Option<ValueFormat>,
    /// What it means, in Markdown.
    pub description: &'static str,
}

/// A [`Format`] without its type.
#[derive(Debug, Clone, Copy)]
pub struct ValueFormat {
    /// See [`Format::EXPECTED`].
    pub expected: &'static str,
    pub(super) is_valid: fn(&str) -> bool,
}

impl ValueFormat {
    const fn of<T: Format>() -> Self {
        Self { expected: T::EXPECTED, is_valid: T::is_valid }
    }
}

impl Entry {
    pub(super) fn applies_to(&self, kind: &str) -> bool {
        match self.kinds {
            ANY => true,
            ANY_BUT_POD => kind != "Pod",
            kinds => kinds.split(", ").any(|name| name == kind),
        }
    }
}

macro_rules! options {
    ($(#[doc = $doc:literal] $constant:ident: $format:ty = $name:literal, on $kinds:expr;)*) => {
        $(#[doc = $doc] pub const $constant: UserOption<$format> = UserOption::new($name);)*

        /// The annotations that users set.
        pub const OPTIONS: &[Entry] = &[$(Entry {
            name: $name,
            kinds: $kinds,
            format: Some(ValueFormat::of::<$format>()),
            description: $doc,
        }),*];
    };
}

macro_rules! records {
    ($(#[doc = $doc:literal] $constant:ident = $name:expr, on $kinds:expr;)*) => {
        $(#[doc = $doc] pub const $constant: &str = $name;)*

        /// The annotations that Ironclad's components write.
        pub const RECORDS: &[Entry] =
            &[$(Entry { name: $name, kinds: $kinds, format: None, description: $doc }),*];
    };
}

options! {
    /// The cluster IP also forwards the ports that the Service does not list.
    ALL_PORTS: bool = "ironclad.io/all-ports", on "Service";
    /// The deployers and other users of a namespace may have what this gives to its pods: a role, or a path of the node.
    ALLOW_HOST_ACCESS: bool = "ironclad.io/allow-host-access", on "RoleBinding, ClusterRoleBinding, PersistentVolume";
    /// The other namespaces whose `auth-url` may name this Service, or `*` for all.
    AUTH_FOR_NAMESPACES: Vec<String> = "ironclad.io/auth-for-namespaces", on "Service";
    /// Roll back when a rollout misses its progress deadline.
    AUTO_ROLLBACK: bool = "ironclad.io/auto-rollback", on "Deployment";
    /// With `false`, backups leave out the volume.
    BACKUP: bool = "ironclad.io/backup", on "PersistentVolumeClaim";
    /// With `true`, backups read the volume while its pods write. They need no space for a snapshot, but are not crash-consistent.
    BACKUP_LIVE: bool = "ironclad.io/backup-live", on "PersistentVolumeClaim";
    /// On `kube-system`, the time zone of CronJobs without `timeZone`. Without it, that is UTC.
    CRONJOB_TIME_ZONE: String = "ironclad.io/cronjob-time-zone", on "Namespace";
    /// The mount paths of `hostPath` volumes below /dev that the container may open as devices.
    DEVICES: Vec<String> = "ironclad.io/devices", on "Pod";
    /// Further DNS names in the namespace. They may have underscores and dots.
    DNS_ALIASES: Vec<String> = "ironclad.io/dns-aliases", on "Service";
    /// The mount paths at which an empty volume first gets the files of the container's image.
    FILL_FROM_IMAGE: Vec<String> = "ironclad.io/fill-from-image", on "Pod";
    /// The folder of the node that has the volume's data, and the paths in it that belong to the volume.
    FOLDER: LinkedFolder = "ironclad.io/folder", on "PersistentVolume";
    /// The ports of a LoadBalancer Service act like sockets on each node. `*` is all ports on all addresses, and `NAME=ADDRESS` limits the port of that name.
    HOST_PORTS: Vec<String> = "ironclad.io/host-ports", on "Service";
    /// The size limit of the pushed images. The default is 10Gi.
    IMAGE_QUOTA: Bytes = "ironclad.io/image-quota", on "Namespace";
    /// The containers join the network of the pod on their node and in their namespace that has these `KEY=VALUE` labels.
    NETWORK_OF: Vec<String> = "ironclad.io/network-of", on "Pod";
    /// The names that /etc/hosts gives the node's address.
    NODE_NAMES: Vec<String> = "ironclad.io/node-names", on "Pod";
    /// With `false`, the pod gets the path as the client sent it.
    NORMALIZE_PATH: bool = "ironclad.io/normalize-path", on "Ingress, HTTPRoute, GRPCRoute";
    /// Further names that /etc/hosts gives the pod's own address.
    OWN_NAMES: Vec<String> = "ironclad.io/own-names", on "Pod";
    /// A startup probe restarts nothing: it passes at its `failureThreshold`. With `tcpSocket` it does not connect, but passes once the pod listens on any of the container's `ports`.
    PATIENT_STARTUP: bool = "ironclad.io/patient-startup", on "Pod";
    /// Neither the object nor its namespace can be deleted. An invalid value protects too.
    PROTECTED: bool = "ironclad.io/protected", on ANY_BUT_POD;
    /// The manifests directory may delete the object although it holds data.
    PRUNE: bool = "ironclad.io/prune", on ANY;
    /// The rate limit for each client.
    REQUESTS_PER_SECOND: u32 = "ironclad.io/requests-per-second", on "Ingress";
    /// Docker's restart policy. A container that it does not restart stays exited, and a workload whose containers have all succeeded is scaled to 0.
    RESTART: RestartLimit = "ironclad.io/restart", on "Pod";
    /// Each new value makes the node replace its WireGuard key.
    ROTATE_WIREGUARD_KEY: String = "ironclad.io/rotate-wireguard-key", on "Node";
    /// Variables that begin with `IRONCLAD_ARG_` are also expanded in probes and hooks, and are left out of the container's environment.
    SECRET_ARGUMENTS: bool = "ironclad.io/secret-arguments", on "Pod";
    /// On a node with SELinux, `PATH=shared` labels the files of that mount for all containers, and `PATH=private` for this pod. It also applies to `hostPath` volumes.
    SELINUX_RELABEL: Vec<String> = "ironclad.io/selinux-relabel", on "Pod";
    /// While no endpoint is ready, those that are not ready get the traffic.
    SERVE_UNREADY: bool = "ironclad.io/serve-unready", on "Service";
    /// The object reserves none of its host names for its namespace.
    SHARE_HOSTS: bool = "ironclad.io/share-hosts", on "Ingress, Gateway, ListenerSet";
    /// On a simulated node: `pending` never starts, `running` never exits, and `failing` fails.
    SIMULATE: String = "ironclad.io/simulate", on "Pod";
    /// With `false`, a host with a certificate is also served over plain HTTP.
    SSL_REDIRECT: bool = "ironclad.io/ssl-redirect", on "Ingress";
    /// The signal that stops the containers, such as `SIGINT`, in place of the image's.
    STOP_SIGNAL: String = "ironclad.io/stop-signal", on "Pod";
    /// How long the pod may take to start its response. The default is 60.
    TIMEOUT_SECONDS: Duration = "ironclad.io/timeout-seconds", on "Ingress";
    /// Limits of the containers' processes, each as `NAME=SOFT:HARD`, where -1 is none. The names are core, memlock, nofile, nproc and stack.
    ULIMITS: Vec<String> = "ironclad.io/ulimits", on "Pod";
    /// A user name that replaces the `USER` of the images. `runAsUser` takes precedence.
    USER_NAME: String = "ironclad.io/user-name", on "Pod";
    /// The reasons for which `ironclad why` raises no alarm, or `true` for all.
    WHY_IGNORE: Vec<String> = "ironclad.io/why-ignore", on ANY;
}

records! {
    /// The URL of the ACME directory that has issued the certificate.
    ACME_DIRECTORY = "ironclad.io/acme-directory", on "Secret";
    /// A digest of what was applied for a Gateway.
    APPLIED_DIGEST = "ironclad.io/applied-digest", on "Service, EndpointSlice";
    /// The ComposeRelease or ComposeCommand that has applied it last. A step that is repeated runs no migration twice.
    APPLIED_BY = "ironclad.io/applied-by", on "Deployment, StatefulSet, DaemonSet, Job, CronJob";
    /// Why the last backup of 0.2.0 failed. Later releases write RecoveryPoints.
    BACKUP_ERROR = "ironclad.io/backup-error", on "PersistentVolume";
    /// Identifies the CA bundle that the node runs with.
    CA_BUNDLE = "ironclad.io/ca-bundle", on "Node";
    /// The UID of the claim's namespace. A volume without it cannot be undeleted.
    CLAIM_NAMESPACE_UID = "ironclad.io/claim-namespace-uid", on "PersistentVolume";
    /// The bytes that the claim of a retained volume had requested.
    CLAIM_REQUEST_BYTES = "ironclad.io/claim-request-bytes", on "PersistentVolume";
    /// The `--host` flags with which 0.2.0 created it. Later releases write ComposeReleases.
    COMPOSE_HOSTS = "ironclad.io/compose-hosts", on "Ingress";
    /// What `ironclad compose` has created the claim for, as JSON. The claims of 0.2.0 lack it.
    COMPOSE_VOLUME = "ironclad.io/compose-volume", on "PersistentVolumeClaim";
    /// A hash of each ConfigMap and Secret whose change restarts the pods, as JSON.
    CONFIG_HASHES = "ironclad.io/config-hashes", on "Deployment, StatefulSet, DaemonSet";
    /// What this copy for the workers is a copy of.
    COPY_OF = "ironclad.io/copy-of", on "Secret";
    /// Lets the node create an empty volume. Without it, a missing volume means lost data.
    CREATE_DIRECTORY = "ironclad.io/create-directory", on "PersistentVolume";
    /// The manifests directory has created the object. No other object is ever pruned.
    CREATED_FROM_MANIFEST = "ironclad.io/created-from-manifest", on ANY;
    /// When it was scaled to 0, because its containers had succeeded and `ironclad.io/restart` does not restart them.
    FINISHED_AT = "ironclad.io/finished-at", on "Deployment, StatefulSet, Pod";
    /// What a host of 0.2.0 reports about itself. Later releases write the status of their Host.
    HOST_REPORT = "ironclad.io/host", on "Node";
    /// Why the last attempt to fill the volume failed.
    VOLUME_ERROR = "ironclad.io/error", on "PersistentVolume";
    /// The ID of an image that is named without a digest. A change replaces the pod.
    IMAGE_ID = "ironclad.io/image-id", on "Pod";
    /// The UID under which the blobs of a restored namespace were stored.
    IMAGE_STORE = "ironclad.io/image-store", on "Namespace";
    /// When 0.2.0 took its last backup. Later releases write RecoveryPoints.
    LAST_BACKUP = "ironclad.io/last-backup", on "PersistentVolume, PersistentVolumeClaim";
    /// Which other nodes the node can reach, as JSON.
    PEERS = "ironclad.io/peers", on "Lease";
    /// Keeps pods from the volume until its data source, a restore or a recovery has filled it.
    POPULATE_FROM = "ironclad.io/populate-from", on "PersistentVolume";
    /// The node's earlier certificate, as PEM.
    PREVIOUS_CERTIFICATE = "ironclad.io/previous-certificate", on "CertificateSigningRequest";
    /// The earlier key's signature of the request, as base64.
    PREVIOUS_KEY_SIGNATURE = "ironclad.io/previous-key-signature", on "CertificateSigningRequest";
    /// How far filling the volume from its data source is.
    VOLUME_PROGRESS = "ironclad.io/progress", on "PersistentVolume";
    /// When its last pods failed, as JSON. The back-off depends on it.
    RECENT_FAILURES = "ironclad.io/recent-failures", on "Job";
    /// The flags of the restore of the cluster that has brought the volume back, as JSON.
    RECOVERY = "ironclad.io/recovery", on "PersistentVolume";
    /// The backup that the claim was created for.
    RESTORED_FROM = "ironclad.io/restored-from", on "PersistentVolumeClaim";
    /// Why it was last rolled back.
    ROLLED_BACK = "ironclad.io/rolled-back", on "Deployment";
    /// Its rollout has completed once, so it is a target for rollbacks.
    ROLLED_OUT = "ironclad.io/rolled-out", on "ReplicaSet";
    /// The UIDs that the object had before it was deleted, newest first.
    UNDELETED_FROM = apimachinery::history::UNDELETED_FROM_ANNOTATION, on "Namespace, PersistentVolumeClaim";
    /// The addresses that a worker has reported, but from which it has never connected. Load balancers leave them out. Remove it to vouch for them.
    UNVERIFIED_ADDRESSES = "ironclad.io/unverified-addresses", on "Node";
    /// The node's WireGuard key and state, as JSON.
    WIREGUARD = "ironclad.io/wireguard", on "Node";
}
