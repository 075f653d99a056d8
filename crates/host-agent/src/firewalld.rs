//! Lets pod traffic through firewalld, with a zone and two policies.
//!
//! The proxy adds accept rules to other firewalls, but no other process may change firewalld's
//! nftables table, and the proxy has no right to configure firewalld. The policies accept the same
//! traffic as those rules. They are permanent, so they survive reloads and reboots.
//!
//! See `firewalld.policy(5)`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use daemon::{Backoff, Context};
use host::commands;
use host::data_dir::{DataDir, write_if_changed};
use host::settings::ClusterSection;

const POLICIES_DIR: &str = "/etc/firewalld/policies";
const FORWARD_POLICY: &str = "ironclad-pods.xml";
const INPUT_POLICY: &str = "ironclad-services.xml";

/// firewalld applies no policy between two interfaces that have no zone, so the pods' interfaces get
/// one. It is written once, and the administrator may then open more of the host's ports to pods.
const ZONE_FILE: &str = "/etc/firewalld/zones/ironclad.xml";
const ZONE: &str = r#"<?xml version="1.0" encoding="utf-8"?>
<zone>
  <description>The pods on this host. Added by Ironclad.</description>
  <interface name="veth+"/>
</zone>
"#;

/// Exists once firewalld has been started.
const RUNTIME_DIR: &str = "/run/firewalld";

/// A positive priority runs after the zones' rules, so the administrator's rules come first.
const POLICY_PRIORITY: u16 = 30_000;

const SYNC_INTERVAL: Duration = Duration::from_secs(10);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(600);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// A file in `POLICIES_DIR`.
#[derive(Clone)]
struct Policy {
    path: PathBuf,
    xml: String,
}

impl Policy {
    /// Describes a policy for traffic from any zone to `egress_zone`.
    fn new(file: &str, egress_zone: &str, rules: &str) -> Self {
        let xml = format!(
            r#"<?xml version="1.0" encoding="utf-8"?>
<policy priority="{POLICY_PRIORITY}" target="CONTINUE">
  <description>Added by Ironclad. To manage this yourself, set proxy.firewall_rules = false.</description>
  <ingress-zone name="ANY"/>
  <egress-zone name="{egress_zone}"/>
{rules}</policy>
"#
        );
        Self { path: Path::new(POLICIES_DIR).join(file), xml }
    }
}

/// Returns the policies that forward traffic from and to pods, and let pods reach cluster IPs that
/// the host itself serves.
fn policies(cluster: &ClusterSection) -> [Policy; 2] {
    let mut forward = String::new();
    let mut input = String::new();

    for pods in cluster.pod_cidr.iter() {
        let is_ipv4 = pods.addr().is_ipv4();
        let family = if is_ipv4 { "ipv4" } else { "ipv6" };
        let accept =
            |matches: &str| format!("  <rule family={family:?}>{matches}<accept/></rule>\n");

        let from_pods = format!(r#"<source address="{}"/>"#, pods.trunc());
        forward += &accept(&from_pods);
        forward += &accept(&format!(r#"<destination address="{}"/>"#, pods.trunc()));

        for services in cluster.service_cidr.iter().filter(|cidr| cidr.addr().is_ipv4() == is_ipv4)
        {
            let to_services = format!(r#"<destination address="{}"/>"#, services.trunc());
            input += &accept(&format!("{from_pods}{to_services}"));
        }
    }

    [Policy::new(FORWARD_POLICY, "ANY", &forward), Policy::new(INPUT_POLICY, "HOST", &input)]
}

/// Returns the file that records that the policies belong to the cluster in `data_dir`.
fn record_file(data_dir: &DataDir) -> PathBuf {
    data_dir.node_dir().join("network/firewalld")
}

/// Returns whether firewalld filters the traffic of this network namespace.
fn is_running() -> anyhow::Result<bool> {
    let tables = commands::output(&["nft", "list", "tables"], COMMAND_TIMEOUT).context("nft")?;
    Ok(tables.lines().any(|line| line == "table inet firewalld"))
}

/// Makes firewalld read its permanent configuration. Nothing else activates a new policy.
fn reload() -> anyhow::Result<()> {
    const SERVICE: &str = "org.fedoraproject.FirewallD1";
    let call = ["busctl", "call", SERVICE, "/org/fedoraproject/FirewallD1", SERVICE, "reload"];
    commands::output(&call, COMMAND_TIMEOUT).map(drop).context("cannot reload firewalld")
}

/// Installs `policies`, if firewalld is running and lacks them.
fn install(policies: &[Policy], data_dir: &DataDir) -> anyhow::Result<()> {
    let is_current =
        |policy: &Policy| std::fs::read_to_string(&policy.path).is_ok_and(|xml| xml == policy.xml);
    let has_zone = Path::new(ZONE_FILE).exists();
    if (has_zone && policies.iter().all(is_current)) || !is_running()? {
        return Ok(());
    }

    write_if_changed(&record_file(data_dir), "")?;
    if !has_zone {
        write_if_changed(Path::new(ZONE_FILE), ZONE)?;
    }
    for policy in policies {
        write_if_changed(&policy.path, &policy.xml)?;
    }

    // The files would make the next attempt believe that the policies are active.
    reload().inspect_err(|_| drop(remove_policies()))?;
    tracing::info!("added policies for pod traffic to firewalld, and reloaded it");
    Ok(())
}

fn remove_file(path: &Path) -> anyhow::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

fn remove_policies() -> anyhow::Result<()> {
    let dir = Path::new(POLICIES_DIR);
    [FORWARD_POLICY, INPUT_POLICY].iter().try_for_each(|file| remove_file(&dir.join(file)))
}

/// Removes the zone and the policies, if the cluster in `data_dir` has added them.
///
/// # Errors
/// If a file cannot be removed, or firewalld does not reload.
pub fn remove(data_dir: &DataDir) -> anyhow::Result<()> {
    let record = record_file(data_dir);
    if !record.exists() {
        return Ok(());
    }

    remove_policies()?;
    remove_file(Path::new(ZONE_FILE))?;
    if is_running()? {
        reload()?;
    }
    remove_file(&record)
}

/// Keeps the policies in line with `config`, also if firewalld is installed later.
pub(crate) fn start(config: &crate::Config, ctx: &Context) {
    let wanted = config.firewalld_policies.then(|| policies(&config.cluster));
    let data_dir = DataDir::new(Some(&config.data_dir));
    let sync = move || match &wanted {
        Some(policies) if Path::new(RUNTIME_DIR).exists() => install(policies, &data_dir),
        Some(_) => Ok(()),
        None => remove(&data_dir),
    };

    let tasks = ctx.tasks.clone();
    ctx.tasks.spawn_loop("firewalld", async move {
        let mut backoff = Backoff::new(SYNC_INTERVAL, MAX_RETRY_INTERVAL);
        loop {
            let result = tasks.spawn_blocking(sync.clone()).await;
            let wait = match result.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(()) => SYNC_INTERVAL,
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(
                        error,
                        "failed to update firewalld, which may reject pod traffic"
                    );
                    backoff.delay()
                }
            };
            tokio::time::sleep(wait).await;
        }
    });
}
