//! Writes the support archive of `ironclad doctor --bundle`.
//!
//! The archive must be safe to attach to a public bug report. It is built from a fixed list of
//! sources, which has no key, kubeconfig, store data, pod spec or container log. Everything also
//! passes through the [`Redactor`].

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use client::Client;
use client::client::Scope;
use flate2::Compression;
use flate2::write::GzEncoder;
use host::commands;
use host::connection;
use host::data_dir::DataDir;
use k8s_openapi::api::core::v1::{Event, Node, Pod};

use crate::config::HostConfig;
use crate::redaction::Redactor;

/// The directory inside the archive.
const ARCHIVE_ROOT: &str = "ironclad-support";

/// The archive has at most this much of the end of each log.
const MAX_LOG_BYTES: u64 = 4 << 20;

/// Time limit of each command, and of reading from the API server.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

const HOST_FILES: [&str; 7] = [
    "/etc/os-release",
    "/etc/resolv.conf",
    "/proc/cgroups",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/modules",
    "/proc/version",
];

/// The name of each file, and the command that produces it.
const HOST_COMMANDS: [(&str, &[&str]); 6] = [
    ("addresses", &["ip", "address"]),
    ("routes", &["ip", "route", "show", "table", "all"]),
    ("routing-rules", &["ip", "rule"]),
    ("nftables", &["nft", "list", "ruleset"]),
    ("listeners", &["ss", "-ltunp"]),
    ("disks", &["df", "-hT", "--local"]),
];

const PROXY_VARIABLES: [&str; 3] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"];

/// A text file in the archive.
#[derive(Debug)]
pub struct BundleFile {
    name: String,
    text: String,
}

impl BundleFile {
    /// Creates a file with `contents`, or with the reason why they could not be collected.
    pub fn new(name: impl Into<String>, contents: anyhow::Result<String>) -> Self {
        let text = contents.unwrap_or_else(|error| format!("not collected: {error:#}\n"));
        Self { name: name.into(), text }
    }
}

/// Writes a gzipped tar archive with `files` and the state of this host to the new file `path`.
/// `settings` is `None` if the configuration is invalid.
///
/// # Errors
/// Fails if `path` exists or cannot be written. A source that cannot be read is not an error.
pub fn write(
    data_dir: &DataDir,
    settings: Option<&HostConfig>,
    mut files: Vec<BundleFile>,
    path: &Path,
) -> anyhow::Result<()> {
    let mut options = File::options();
    let output = options.write(true).create_new(true).mode(0o600).open(path)?;

    let mut redactor = Redactor::new()?;
    for name in PROXY_VARIABLES.into_iter().flat_map(|name| [name.into(), name.to_lowercase()]) {
        redactor.add_url_credentials(&std::env::var(name).unwrap_or_default());
    }

    files.extend(settings.map(|settings| effective_settings(settings, &mut redactor)));
    if settings.is_none() {
        redactor.distrust_keys();
    }
    files.extend(configuration(data_dir, &mut redactor));
    files.extend(logs(data_dir));
    files.extend(host_state());
    files.push(BundleFile::new("cluster.txt", daemon::block_on(cluster_summary(data_dir))));

    write_archive(output, &files, &redactor).inspect_err(|_| drop(std::fs::remove_file(path)))
}

fn write_archive(output: File, files: &[BundleFile], redactor: &Redactor) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(output, Compression::default()));
    let now = daemon::Clock::system().now().as_second().unsigned_abs();

    for file in files {
        let text = redactor.redact(&file.text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now);
        archive.append_data(
            &mut header,
            Path::new(ARCHIVE_ROOT).join(&file.name),
            text.as_bytes(),
        )?;
    }

    Ok(archive.into_inner()?.finish()?.sync_all()?)
}

/// Lists the settings that differ from their defaults, including those from flags and the
/// environment. `redactor` learns their secret values.
fn effective_settings(config: &HostConfig, redactor: &mut Redactor) -> BundleFile {
    let mut render = || {
        redactor.redact_settings(&mut toml::Value::try_from(&config.node_agent)?);
        redactor.add_secret(&config.settings.backup.s3.secret_access_key);

        let changed = config.rows()?.into_iter().filter(|row| row.source.is_some());
        Ok(changed.map(|row| format!("{} = {}\n", row.key, row.value)).collect())
    };
    BundleFile::new("config/effective.txt", render())
}

/// Returns the TOML files of the data directory and of `/etc/ironclad`, without comments and
/// secret values. `redactor` learns those values.
fn configuration(data_dir: &DataDir, redactor: &mut Redactor) -> Vec<BundleFile> {
    let mut files = Vec::new();

    for (label, dir) in [("data-dir", data_dir.dir()), ("etc", Path::new("/etc/ironclad"))] {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            if entry.path().extension().is_some_and(|extension| extension == "toml") {
                let name = format!("config/{label}/{}", entry.file_name().to_string_lossy());
                files.push(BundleFile::new(name, redacted_toml(&entry.path(), redactor)));
            }
        }
    }

    files
}

fn redacted_toml(path: &Path, redactor: &mut Redactor) -> anyhow::Result<String> {
    // The parser's error quotes the faulty line, which may hold a secret.
    let table = std::fs::read_to_string(path)?.parse().ok().context("it is not valid TOML")?;

    let mut settings = toml::Value::Table(table);
    redactor.redact_settings(&mut settings);
    Ok(toml::to_string(&settings)?)
}

fn logs(data_dir: &DataDir) -> Vec<BundleFile> {
    let containerd_log: PathBuf = data_dir.node_dir().join("containerd/containerd.log");
    let mut files = vec![
        BundleFile::new("logs/ironclad.log", tail(&data_dir.log_file())),
        BundleFile::new("logs/containerd.log", tail(&containerd_log)),
    ];

    // The current log is nearly empty after a rotation.
    for (name, log) in [("ironclad", data_dir.log_file()), ("containerd", containerd_log)] {
        let previous = daemon::log_rotation::previous_path(&log);
        if previous.exists() {
            files.push(BundleFile::new(format!("logs/{name}.log.previous"), tail(&previous)));
        }
    }

    let mut services = host::layout::installed_services(data_dir);
    if !services.is_empty() {
        services.push(host::layout::CONTAINERD_SERVICE.to_owned());
    }
    for service in services {
        let command = ["journalctl", "--no-pager", "--lines=10000", "--unit", &service];
        let journal = commands::output(&command, SOURCE_TIMEOUT);
        files.push(BundleFile::new(format!("logs/{service}.service.log"), journal));
    }

    files
}

/// Reads the last `MAX_LOG_BYTES` of a log.
fn tail(path: &Path) -> anyhow::Result<String> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(MAX_LOG_BYTES);
    file.seek(SeekFrom::Start(start))?;

    let mut bytes = Vec::new();
    file.take(MAX_LOG_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);

    // A partial first line may start in the middle of a secret, where no pattern matches.
    let partial_line_bytes = if start == 0 { 0 } else { text.find('\n').unwrap_or(text.len()) };
    Ok(text[partial_line_bytes..].to_owned())
}

fn host_state() -> impl Iterator<Item = BundleFile> {
    let files = HOST_FILES.into_iter().map(|path| {
        let name = path.rsplit('/').next().unwrap_or(path);
        BundleFile::new(format!("host/{name}"), std::fs::read_to_string(path).map_err(Into::into))
    });
    let outputs = HOST_COMMANDS.into_iter().map(|(name, command)| {
        BundleFile::new(format!("host/{name}"), commands::output(command, SOURCE_TIMEOUT))
    });

    files.chain(outputs)
}

/// Describes the nodes, the pods and the warning events. Specs and annotations are left out,
/// because they often hold credentials.
async fn cluster_summary(data_dir: &DataDir) -> anyhow::Result<String> {
    let client = Client::new(connection::admin_channel(data_dir)?, "ironclad");
    let all = Scope::default();
    let lists = async {
        tokio::try_join!(
            client.list::<Node>(&all),
            client.list::<Pod>(&all),
            client.list::<Event>(&all)
        )
    };
    let ((nodes, _), (pods, _), (events, _)) =
        tokio::time::timeout(SOURCE_TIMEOUT, lists).await??;

    let mut lines = vec!["# Nodes".to_owned()];
    lines.extend(nodes.into_iter().map(node_line));
    lines.push("\n# Pods".to_owned());
    lines.extend(pods.into_iter().map(pod_line));
    lines.push("\n# Warning events".to_owned());

    let warnings = events.into_iter().filter(|event| event.type_.as_deref() == Some("Warning"));
    lines.extend(warnings.map(event_line));
    Ok(lines.join("\n") + "\n")
}

fn node_line(node: Node) -> String {
    let status = node.status.unwrap_or_default();
    let summary = serde_json::json!({
        "addresses": status.addresses,
        "conditions": status.conditions,
        "nodeInfo": status.node_info.map(|info| {
            [info.kubelet_version, info.container_runtime_version, info.kernel_version]
        }),
    });
    format!("{} {summary}", node.metadata.name.unwrap_or_default())
}

fn pod_line(pod: Pod) -> String {
    let status = pod.status.unwrap_or_default();
    let containers = status.container_statuses.unwrap_or_default();
    let restarts: i32 = containers.iter().map(|container| container.restart_count).sum();
    let waiting = containers.into_iter().find_map(|container| container.state?.waiting?.reason);

    format!(
        "{}/{} {} restarts={restarts} node={}",
        pod.metadata.namespace.unwrap_or_default(),
        pod.metadata.name.unwrap_or_default(),
        waiting.or(status.phase).unwrap_or_default(),
        pod.spec.and_then(|spec| spec.node_name).unwrap_or_default()
    )
}

/// An event's message is left out: it can quote a probe's output or a container's command line.
fn event_line(event: Event) -> String {
    let object = event.involved_object;
    format!(
        "{} {}/{} {} count={}",
        object.kind.unwrap_or_default(),
        object.namespace.unwrap_or_default(),
        object.name.unwrap_or_default(),
        event.reason.unwrap_or_default(),
        event.count.unwrap_or(1)
    )
}
