//! Tests of precedence, persistence and error messages.

use host::facts::{HostFacts, Role};
use host::layout::Layout;
use host::node_address::NodeAddresses;
use host::settings::shared::{SharedRecord, SharedValues};
use host::settings::{CONFIG_FILE, Component, FlagSetting};

use super::*;
use crate::plan::{Daemon, HostPlan};

/// A temporary data directory.
struct Host {
    _root: tempfile::TempDir,
    data_dir: DataDir,
    environment: Vec<(String, String)>,
}

impl Host {
    /// Creates a host with these files, whose paths are relative to the data directory.
    fn with_files(files: &[(&str, &str)]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(&root.path().join("var/lib/ironclad")));
        std::fs::create_dir_all(data_dir.dir()).unwrap();
        std::fs::create_dir_all(data_dir.config_dir().unwrap()).unwrap();
        for (name, text) in files {
            std::fs::write(data_dir.dir().join(name), text).unwrap();
        }

        Self { _root: root, data_dir, environment: Vec::new() }
    }

    fn load(&self, overrides: &Overrides) -> anyhow::Result<HostConfig> {
        HostConfig::load_with(&self.data_dir, overrides, self.environment.clone())
    }

    fn error(&self, overrides: &Overrides) -> String {
        format!("{:#}", self.load(overrides).unwrap_err())
    }
}

fn set(assignments: &[&str]) -> Overrides {
    let setting = |assignment: &&str| {
        let (key, value) = assignment.split_once('=').unwrap();
        FlagSetting { flag: "--set".to_owned(), key: key.to_owned(), value: value.to_owned() }
    };

    Overrides { set: assignments.iter().map(setting).collect(), ..Overrides::default() }
}

fn source_of(config: &HostConfig, key: &str) -> String {
    let row = config.rows().unwrap().into_iter().find(|row| row.key == key).unwrap();
    row.source.map(|source| source.to_string()).unwrap_or_default()
}

#[test]
fn each_source_overrides_the_previous_one() {
    let check = |config: HostConfig, value: &str, source: &str| {
        assert_eq!(String::from(config.apiserver.node_ports), value);
        assert!(source_of(&config, "apiserver.node_ports").ends_with(source));
    };

    let mut host = Host::with_files(&[]);
    check(host.load(&set(&[])).unwrap(), "30000-32767", "");

    let file = host.data_dir.config_dir().unwrap().join(CONFIG_FILE);
    std::fs::write(file, "\n[apiserver]\nnode_ports = \"2-20\"").unwrap();
    check(host.load(&set(&[])).unwrap(), "2-20", "etc/ironclad/ironclad.toml:3");

    host.environment.push(("IRONCLAD_APISERVER__NODE_PORTS".to_owned(), "3-30".to_owned()));
    check(host.load(&set(&[])).unwrap(), "3-30", "IRONCLAD_APISERVER__NODE_PORTS");

    check(host.load(&set(&["apiserver.node_ports=4-40"])).unwrap(), "4-40", "flag --set");
}

#[test]
fn cluster_overrides_the_hosts_layers_and_each_difference_is_reported() {
    let file = "[cluster]\nrecovery = 'fast'\ndisable = ['dns']\n[backup]\nkeep = 9";
    let host = Host::with_files(&[(CONFIG_FILE, file)]);
    assert_eq!(host.load(&set(&[])).unwrap().settings.backup.keep, 9, "the initial value");

    let mut shared = SharedValues::default();
    shared.revision.settings.disable = vec![Component::Dns];
    shared.secret.data.insert("passphrase".to_owned(), "correct horse".to_owned());
    SharedRecord::default().accepting(shared.clone()).write(&host.data_dir).unwrap();

    let config = host.load(&set(&[])).unwrap();
    assert_eq!(config.settings.ignored_keys, ["backup.keep", "cluster.recovery"]);
    assert!(config.settings.warnings[0].contains("ironclad.toml:5: backup.keep has no effect"));
    assert_eq!(config.settings.backup.keep, 5);
    assert!(!config.controller_manager.peer_check);
    assert_eq!(source_of(&config, "cluster.disable"), "cluster");

    let passphrase = std::fs::read_to_string(config.settings.backup.passphrase_file.unwrap());
    assert_eq!(passphrase.unwrap(), "correct horse");

    // A worker may have the same file as the control-plane hosts.
    let of_worker = SharedValues::for_worker(shared.revision);
    SharedRecord::default().accepting(of_worker).write(&host.data_dir).unwrap();
    assert_eq!(host.load(&set(&[])).unwrap().settings.ignored_keys, ["cluster.recovery"]);
}

#[test]
fn flags_persist_until_unset() {
    let host = Host::with_files(&[(CONFIG_FILE, "[cluster]\napi_listen = \"127.0.0.1:1\"")]);
    let first = host.load(&set(&["cluster.api_listen=127.0.0.1:7443"])).unwrap();
    assert!(first.settings.save_flags().unwrap());

    let second = host.load(&set(&[])).unwrap();
    assert_eq!(second.settings.cluster.api_listen.port(), 7443);
    assert!(
        second.settings.warnings[0].contains("--unset cluster.api_listen"),
        "{:?}",
        second.settings.warnings
    );
    assert!(!second.settings.save_flags().unwrap());

    let unset = Overrides { unset: vec!["cluster.api_listen".to_owned()], ..Overrides::default() };
    host.load(&unset).unwrap().settings.save_flags().unwrap();
    assert_eq!(host.load(&unset).unwrap().settings.cluster.api_listen.port(), 1);
    assert_eq!(host.load(&set(&[])).unwrap().settings.cluster.api_listen.port(), 1);
}

#[test]
fn errors_name_file_line_and_nearest_key() {
    let cases = [
        (
            "[apiserver]\n\nnode_port = \"1-2\"",
            ":3: unknown key apiserver.node_port. Did you mean apiserver.node_ports?",
        ),
        (
            "[apiserver]\ntls_san = []",
            ":2: unknown key apiserver.tls_san. Did you mean cluster.tls_san?",
        ),
        ("tls-san = []", ":1: unknown key tls-san. Did you mean cluster.tls_san?"),
        ("[node_agent]\npods_max = 1", "Did you mean node-agent.pods_max?"),
        ("[cluster]\nxyzzy = 1", ":2: unknown key cluster.xyzzy. 'ironclad config show"),
        ("[node-agent]\npods_max = \"many\"", ":2: invalid value for node-agent.pods_max"),
        ("[node-agent]\n\npods_max = 0", ":3: invalid [node-agent] setting: pods_max"),
        ("[cluster]\ndisable = [\"traefik\"]", "is not one of ingress, dns"),
        ("[cluster]\nnode_ip = \"::1\"", ":2: invalid [cluster] setting: node_ip"),
        ("[store]\nname = \"x\"", ":2: store.name has no effect"),
        ("[node-agent.labels]\n\"node-role.kubernetes.io/a\" = \"\"", "kubectl label node"),
        ("[cluster]\n\nnode_ip = ", ":3: invalid TOML"),
    ];

    for (text, expected) in cases {
        let error = Host::with_files(&[(CONFIG_FILE, text)]).error(&set(&[]));
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn linked_setting_of_one_daemon_reaches_the_others() {
    let host = Host::with_files(&[(CONFIG_FILE, "[dns]\ndomain = \"corp.internal\"")]);

    let config = host.load(&set(&[])).unwrap();

    assert_eq!(config.settings.cluster.cluster_domain, "corp.internal");
    assert_eq!(config.node_agent.cluster_domain, "corp.internal");
}

#[test]
fn heartbeat_slower_than_the_grace_period_is_reported() {
    let host = Host::with_files(&[]);
    assert!(host.load(&set(&[])).unwrap().settings.warnings.is_empty());

    let config = host.load(&set(&["node-agent.node_lease_duration_s=400"])).unwrap();
    assert!(
        config.settings.warnings[0].contains("heartbeat every 100 s"),
        "{:?}",
        config.settings.warnings
    );
}

#[test]
fn every_component_can_be_disabled() {
    let all = Component::ALL.map(Component::name).join(",");

    let config = Host::with_files(&[]).load(&set(&[&format!("cluster.disable={all}")])).unwrap();

    assert_eq!(config.settings.cluster.disable, Component::ALL);
    assert!(!config.apiserver.metrics_api && !config.proxy.network_policies);
    assert_eq!(source_of(&config, "proxy.services"), "from cluster.disable");
}

#[test]
fn recorded_cidrs_can_only_grow() {
    let host = Host::with_files(&[
        ("ranges.json", r#"["10.1.0.0/16","10.2.0.0/16",[]]"#),
        ("admin.kubeconfig", ""),
    ]);

    assert_eq!(host.load(&set(&[])).unwrap().proxy.service_cidr.to_string(), "10.1.0.0/16");
    assert!(host.error(&set(&["cluster.pod_cidr=10.9.0.0/16"])).contains("cannot change"));
    host.load(&set(&["cluster.pod_cidr=10.2.0.0/15"])).unwrap();
}

#[test]
fn daemon_files_are_rejected_except_with_the_settings_that_last_worked() {
    for file in ["proxy.toml", "../../../etc/ironclad/store.toml"] {
        let host = Host::with_files(&[(file, ""), ("ironclad.release", "0.2.0 1\n")]);

        let error = host.error(&set(&[]));
        assert!(error.contains("to 0.2.0 first"), "{error}");

        host.load(&Overrides { copies: Some([].into()), ..Overrides::default() }).unwrap();
    }
}

#[test]
fn files_that_the_upgrade_to_0_2_0_left_are_accepted() {
    let host = Host::with_files(&[
        ("ironclad.release", "0.2.0 1\n"),
        ("node-agent.toml.converted", "pods_max = 40"),
        (CONFIG_FILE, "[node-agent]\npods_max = 50\nimages_dir = \"/srv/images\""),
    ]);

    assert_eq!(host.load(&set(&[])).unwrap().node_agent.pods_max, 50);
}

fn plan(flags: &[&str], role: Role, layout: Layout) -> HostPlan {
    let config = Host::with_files(&[]).load(&set(flags)).unwrap();
    let addresses = NodeAddresses { addresses: "192.0.2.1".parse().unwrap(), is_deliberate: true };
    HostPlan::new(&config, HostFacts::new(&config.settings.cluster, role, addresses), layout)
}

#[test]
fn every_layout_plans_the_same_daemons() {
    use Daemon::{
        ApiServer, ControllerManager, Dns, HostAgent, NodeAgent, Proxy, Scheduler, Store,
    };
    let external = ["cluster.mode=no-node", "cluster.store_endpoints=https://192.0.2.9:2379"];
    let cases: [(&[&str], Role, &[Daemon]); 5] = [
        (&["cluster.api_vip=192.0.2.100"], Role::ControlPlane, &Daemon::ALL),
        (&["cluster.mode=api-only"], Role::ControlPlane, &[Store, ApiServer, HostAgent]),
        (&external, Role::ControlPlane, &[ApiServer, HostAgent, Scheduler, ControllerManager]),
        (&[], Role::Worker, &[HostAgent, NodeAgent, Proxy, Dns, Daemon::Ingress]),
        (&["cluster.disable=dns"], Role::Worker, &[HostAgent, NodeAgent, Proxy, Daemon::Ingress]),
    ];

    for (flags, role, expected) in cases {
        for layout in [Layout::Process, Layout::OneUnit, Layout::UnitPerDaemon] {
            assert_eq!(plan(flags, role, layout).daemons(), expected, "{flags:?} {layout}");
        }
    }
}

#[test]
fn host_agent_reads_its_plan_back() {
    let flags = ["cluster.api_vip=192.0.2.100", "cluster.disable=ingress"];
    let plan = plan(&flags, Role::ControlPlane, Layout::UnitPerDaemon);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, plan.render(Daemon::HostAgent).unwrap()).unwrap();

    let args = daemon::config::Args { plan: Some(file.path().into()), ..Default::default() };
    let read = daemon::config::load::<host_agent::Config>("host-agent", &args).unwrap().daemon;

    assert_eq!(read.host, plan.host);
    assert_eq!(read.cluster.api_vip, plan.settings.cluster.api_vip);
}

#[test]
fn credentials_in_urls_are_not_shown() {
    let flags = set(&["cluster.store_endpoints=https://root:hunter2@etcd.example:2379"]);

    let rows = Host::with_files(&[]).load(&flags).unwrap().rows().unwrap();

    assert!(!format!("{rows:?}").contains("hunter2"));
    assert!(rows.iter().any(|row| row.value == "\"https://<redacted>@etcd.example:2379\""));
}
