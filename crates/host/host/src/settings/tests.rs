//! Tests of precedence, persistence and error messages.

use super::*;

/// A temporary data directory.
struct Host {
    _root: tempfile::TempDir,
    data_dir: DataDir,
    layout: Layout,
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

        Self { _root: root, data_dir, layout: Layout::SingleProcess, environment: Vec::new() }
    }

    fn load(&self, overrides: &Overrides) -> anyhow::Result<Settings> {
        Settings::load_with(self.layout, &self.data_dir, overrides, &self.environment)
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

fn source_of(settings: &Settings, key: &str) -> String {
    let row = settings.rows().unwrap().into_iter().find(|row| row.key == key).unwrap();
    row.source.map(|source| source.to_string()).unwrap_or_default()
}

#[test]
fn each_source_overrides_the_previous_one() {
    let check = |settings: Settings, value: &str, source: &str| {
        assert_eq!(settings.apiserver.node_ports, value);
        assert!(source_of(&settings, "apiserver.node_ports").ends_with(source));
    };

    let mut host = Host::with_files(&[("apiserver.toml", "node_ports = \"1-10\"")]);
    check(host.load(&set(&[])).unwrap(), "1-10", "apiserver.toml:1");

    let file = host.data_dir.config_dir().unwrap().join(CONFIG_FILE);
    std::fs::write(file, "\n[apiserver]\nnode_ports = \"2-20\"").unwrap();
    check(host.load(&set(&[])).unwrap(), "2-20", "etc/ironclad/ironclad.toml:3");

    host.environment.push(("IRONCLAD_APISERVER__NODE_PORTS".to_owned(), "3-30".to_owned()));
    check(host.load(&set(&[])).unwrap(), "3-30", "IRONCLAD_APISERVER__NODE_PORTS");

    check(host.load(&set(&["apiserver.node_ports=4-40"])).unwrap(), "4-40", "flag --set");
}

#[test]
fn flags_persist_until_unset() {
    let host = Host::with_files(&[(CONFIG_FILE, "[cluster]\napi_listen = \"127.0.0.1:1\"")]);
    let first = host.load(&set(&["cluster.api_listen=127.0.0.1:7443"])).unwrap();
    assert!(first.save_flags(&host.data_dir).unwrap());

    let second = host.load(&set(&[])).unwrap();
    assert_eq!(second.cluster.api_listen.port(), 7443);
    assert!(second.warnings[0].contains("--unset cluster.api_listen"), "{:?}", second.warnings);
    assert!(!second.save_flags(&host.data_dir).unwrap());

    let unset = Overrides { unset: vec!["cluster.api_listen".to_owned()], ..Overrides::default() };
    host.load(&unset).unwrap().save_flags(&host.data_dir).unwrap();
    assert_eq!(host.load(&unset).unwrap().cluster.api_listen.port(), 1);
    assert_eq!(host.load(&set(&[])).unwrap().cluster.api_listen.port(), 1);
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
        ("[store]\ndata_dir = \"/x\"", ":2: store.data_dir has no effect"),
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
    let host = Host::with_files(&[("dns.toml", "domain = \"corp.internal\"\nserver = \"x\"")]);

    let settings = host.load(&set(&[])).unwrap();

    assert_eq!(settings.cluster.cluster_domain, "corp.internal");
    assert_eq!(settings.node_agent.cluster_domain, "corp.internal");
    assert!(settings.warnings[0].contains("dns.toml:2: dns.server has no effect"));
}

#[test]
fn heartbeat_slower_than_the_grace_period_is_reported() {
    let host = Host::with_files(&[]);
    assert!(host.load(&set(&[])).unwrap().warnings.is_empty());

    let settings = host.load(&set(&["node-agent.node_lease_duration_s=400"])).unwrap();
    assert!(settings.warnings[0].contains("heartbeat every 100 s"), "{:?}", settings.warnings);
}

#[test]
fn every_component_can_be_disabled() {
    let all = Component::ALL.map(Component::name).join(",");

    let settings = Host::with_files(&[]).load(&set(&[&format!("cluster.disable={all}")])).unwrap();

    assert_eq!(settings.cluster.disable, Component::ALL);
    assert!(!settings.apiserver.metrics_api && !settings.proxy.network_policies);
    assert_eq!(source_of(&settings, "proxy.services"), "from cluster.disable");
}

#[test]
fn state_of_an_earlier_release_is_kept() {
    let host = Host::with_files(&[
        ("ranges.json", r#"["10.1.0.0/16","10.2.0.0/16",["192.0.2.0/28"]]"#),
        ("node-name", "old"),
        ("admin.kubeconfig", ""),
    ]);

    for _start in 0..2 {
        let settings = host.load(&set(&[])).unwrap();
        assert_eq!(settings.proxy.service_cidr, "10.1.0.0/16");
        assert_eq!(settings.controller_manager.load_balancer_pools, ["192.0.2.0/28"]);
        assert_eq!(settings.cluster.node_name, "old");

        settings.save_flags(&host.data_dir).unwrap();
        settings.record_cidrs(&host.data_dir).unwrap();
    }

    assert!(host.error(&set(&["cluster.pod_cidr=10.9.0.0/16"])).contains("cannot change"));
    host.load(&set(&["cluster.pod_cidr=10.2.0.0/15"])).unwrap();
}

#[test]
fn separate_services_get_what_they_cannot_read_themselves() {
    let mut host = Host::with_files(&[]);
    host.layout = Layout::SeparateServices;
    let config_dir = host.data_dir.config_dir().unwrap();
    let text = "[log]\nfilter = \"warn\"\n[node-agent]\npods_max = 7";
    std::fs::write(config_dir.join(CONFIG_FILE), text).unwrap();

    let flags =
        ["cluster.cluster_domain=a.b", "dns.upstream=192.0.2.1", "node-agent.labels.a.b/c=d"];
    let rendered = host.load(&set(&flags)).unwrap().render_for_services(&config_dir).unwrap();

    let rendered: toml::Table = toml::from_str(&rendered).unwrap();
    assert_eq!(rendered["dns"]["domain"].as_str(), Some("a.b"));
    assert_eq!(rendered["dns"]["upstream"], vec!["192.0.2.1"].into());
    assert_eq!(rendered["node-agent"]["labels"]["a.b/c"].as_str(), Some("d"));
    assert_eq!(rendered["store"]["log"]["filter"].as_str(), Some("warn"));
    assert_eq!(rendered["node-agent"].get("pods_max"), None);
}

#[test]
fn credentials_in_urls_are_not_shown() {
    let flags = set(&["cluster.store_endpoints=https://root:hunter2@etcd.example:2379"]);

    let rows = Host::with_files(&[]).load(&flags).unwrap().rows().unwrap();

    assert!(!format!("{rows:?}").contains("hunter2"));
    assert!(rows.iter().any(|row| row.value == "\"https://<redacted>@etcd.example:2379\""));
}
