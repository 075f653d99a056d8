//! Turns a `HelmChart` into a command line, and runs Helm.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use client::{Client, Key};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use oci::Digest;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::Config;
use super::api::{ChartSpec, HelmChart, HelmChartConfig, Reference};

/// Where the tarball and the package put Helm.
const PACKAGED_HELM: [&str; 2] = ["/usr/local/libexec/ironclad/helm", "/usr/libexec/ironclad/helm"];

/// The label of the release's Secrets that names its `HelmChart` by UID.
pub(super) const CHART_LABEL: &str = "ironclad.io/helm-chart";

/// k3s runs Helm in a Job, which these fields configure.
const JOB_FIELDS: [&str; 6] = [
    "backOffLimit",
    "bootstrap",
    "helmVersion",
    "jobImage",
    "podSecurityContext",
    "securityContext",
];

/// Helm's own `--timeout` covers only its hooks, not a download that hangs.
const MAX_RUN_TIME: Duration = Duration::from_secs(3600);
const MAX_ERROR_CHARS: usize = 1000;

/// The name under which a chart's repository is added.
const REPOSITORY: &str = "source";

/// Returns the Helm of Ironclad's package, if that is installed.
pub(super) fn packaged_helm() -> Option<&'static Path> {
    PACKAGED_HELM.iter().map(Path::new).find(|path| path.exists())
}

/// Everything that an installation or upgrade depends on.
#[derive(Default)]
pub(super) struct Release {
    pub(super) namespace: String,
    /// Whether a failure is final until the chart changes.
    pub(super) is_aborted_on_failure: bool,
    /// The settings that have no effect.
    pub(super) ignored: Vec<String>,
    /// The arguments of each Helm command.
    commands: Vec<Vec<String>>,
    /// The files in Helm's working directory.
    files: BTreeMap<String, Vec<u8>>,
    /// Those whose changes cause no upgrade.
    unhashed_files: Vec<String>,
}

fn flag(name: &str, value: impl std::fmt::Display) -> String {
    format!("--{name}={value}")
}

async fn read_secret(
    client: &Client,
    namespace: &str,
    name: &str,
    key: &str,
) -> anyhow::Result<Vec<u8>> {
    let secret = client.get::<Secret>(namespace, name).await?;
    let value = secret.data.and_then(|mut data| data.remove(key));
    Ok(value.with_context(|| format!("Secret {name} has no key {key}"))?.0)
}

/// Returns the flag for an entry of `set`. As in k3s, only numbers, booleans and `null` get a type.
fn set_flag(key: &str, value: &Value) -> String {
    match value.as_str() {
        Some(text @ ("true" | "false" | "null")) => flag("set", format!("{key}={text}")),
        Some(text) if text.starts_with('{') && text.ends_with('}') => {
            flag("set-string", format!("{key}={text}"))
        }
        Some(text) => {
            flag("set-string", format!("{key}={}", text.replace("\\,", ",").replace(',', "\\,")))
        }
        None => flag("set-json", format!("{key}={value}")),
    }
}

impl Release {
    /// Reads the Secrets that a chart names.
    pub(super) async fn new(
        client: &Client,
        config: &Config,
        chart: &HelmChart,
        overrides: Option<&HelmChartConfig>,
    ) -> anyhow::Result<Self> {
        let key = Key::from_meta(&chart.metadata);
        let spec = ChartSpec::deserialize(&chart.spec).context("invalid spec")?;
        let overrides =
            overrides.filter(|it| !it.spec.is_null()).map(|it| ChartSpec::deserialize(&it.spec));
        let overrides =
            overrides.transpose().context("invalid HelmChartConfig")?.unwrap_or_default();

        let namespace = spec.target_namespace.clone().filter(|it| !it.is_empty());
        let mut release =
            Self { namespace: namespace.unwrap_or(key.namespace.clone()), ..Self::default() };
        release.check_fields(&spec, &overrides)?;

        let mut upgrade = Vec::from(
            ["upgrade", "--install", "--reset-values", "--history-max=10"].map(String::from),
        );
        upgrade.push(flag(
            "labels",
            format!("{CHART_LABEL}={}", chart.metadata.uid.as_deref().unwrap_or_default()),
        ));
        upgrade.extend(spec.version.iter().map(|it| flag("version", it)));
        upgrade.extend(spec.timeout.iter().map(|it| flag("timeout", it)));
        upgrade.extend(spec.create_namespace.then(|| flag("create-namespace", true)));
        upgrade.extend(spec.take_ownership.then(|| flag("take-ownership", true)));

        for source in [&spec, &overrides] {
            upgrade.extend(release.add_values(client, &key.namespace, source).await?);
        }
        upgrade.extend(spec.set.iter().map(|(key, value)| set_flag(key, value)));

        let mut download = release.add_download_settings(client, &key.namespace, &spec).await?;
        let source =
            release.add_source(client, config, &key.namespace, &spec, &mut download).await?;
        upgrade.extend(download.into_iter().chain(["--".to_owned(), key.name, source]));
        release.commands.push(upgrade);
        Ok(release)
    }

    fn check_fields(&mut self, spec: &ChartSpec, overrides: &ChartSpec) -> anyhow::Result<()> {
        for name in spec.other.keys().chain(overrides.other.keys()) {
            ensure!(JOB_FIELDS.contains(&name.as_str()), "unknown field spec.{name}");
            self.ignored.push(format!("spec.{name} has no effect, because Helm runs on the host"));
        }

        match overrides.failure_policy.as_deref().or(spec.failure_policy.as_deref()) {
            None | Some("retry") => {}
            Some("abort") => self.is_aborted_on_failure = true,
            Some("reinstall") => self.ignored.push(
                "failurePolicy reinstall could delete data, so a failed upgrade is retried instead"
                    .to_owned(),
            ),
            Some(other) => bail!("unknown failurePolicy {other:?}. Use retry or abort"),
        }
        Ok(())
    }

    /// Adds a file, and returns its name.
    fn add_file(&mut self, suffix: &str, content: impl Into<Vec<u8>>) -> String {
        let name = format!("./{}-{suffix}", self.files.len());
        self.files.insert(name.clone(), content.into());
        name
    }

    /// Returns the `--values` flags, lowest priority first.
    async fn add_values(
        &mut self,
        client: &Client,
        namespace: &str,
        spec: &ChartSpec,
    ) -> anyhow::Result<Vec<String>> {
        let inline =
            spec.values_content.clone().into_iter().chain(spec.values.iter().map(Value::to_string));
        let mut files = Vec::from_iter(inline.map(|text| self.add_file("values.yaml", text)));

        for Reference { name, keys, ignore_updates } in &spec.values_secrets {
            ensure!(!keys.is_empty(), "valuesSecrets must list the keys of Secret {name}");
            for key in keys {
                let file =
                    self.add_file("values.yaml", read_secret(client, namespace, name, key).await?);
                self.unhashed_files.extend(ignore_updates.then(|| file.clone()));
                files.push(file);
            }
        }
        Ok(files.iter().map(|file| flag("values", file)).collect())
    }

    /// Returns the flags for TLS, which `repo add` and `upgrade` share.
    async fn add_download_settings(
        &mut self,
        client: &Client,
        namespace: &str,
        spec: &ChartSpec,
    ) -> anyhow::Result<Vec<String>> {
        let mut certificates = Vec::from_iter(spec.repo_ca.clone());
        if let Some(reference) = &spec.repo_ca_config_map {
            let config_map = client.get::<ConfigMap>(namespace, &reference.name).await?;
            certificates.extend(config_map.data.into_iter().flat_map(BTreeMap::into_values));
        }

        let mut flags = Vec::new();
        if !certificates.is_empty() {
            flags.push(flag("ca-file", self.add_file("ca.crt", certificates.join("\n"))));
        }
        flags.extend(spec.insecure_skip_tls_verify.then(|| flag("insecure-skip-tls-verify", true)));
        flags.extend(spec.auth_pass_credentials.then(|| flag("pass-credentials", true)));
        Ok(flags)
    }

    /// Returns the chart's name for Helm. Passwords go into files, where other users cannot see them.
    async fn add_source(
        &mut self,
        client: &Client,
        config: &Config,
        namespace: &str,
        spec: &ChartSpec,
        flags: &mut Vec<String>,
    ) -> anyhow::Result<String> {
        if let Some(content) = &spec.chart_content {
            let archive = BASE64_STANDARD.decode(content.split_whitespace().collect::<String>());
            return Ok(self.add_file("chart.tgz", archive.context("chartContent is not base64")?));
        }
        ensure!(!spec.chart.is_empty(), "set spec.chart or spec.chartContent");
        ensure!(
            !spec.chart.contains("%{"),
            "k3s's static files are not served. Use chartContent, or push the chart"
        );

        if let Some(reference) = &spec.docker_registry_secret {
            let auths =
                read_secret(client, namespace, &reference.name, ".dockerconfigjson").await?;
            flags.push(flag("registry-config", self.add_file("registries.json", auths)));
        }
        flags.extend(spec.plain_http.then(|| flag("plain-http", true)));

        if let Some(path) = spec.chart.strip_prefix(&format!("oci://{}/", oci::registry::HOST)) {
            let files =
                [("ca-file", "ca.crt"), ("cert-file", "admin.crt"), ("key-file", "admin.key")];
            flags.extend(files.map(|(name, file)| flag(name, config.pki_dir.join(file).display())));
            return Ok(format!("{}/{path}", config.api_url.replace("https://", "oci://")));
        }

        let Some(url) = &spec.repo else {
            ensure!(
                spec.auth_secret.is_none(),
                "authSecret needs repo. For oci://, use dockerRegistrySecret"
            );
            return Ok(spec.chart.clone());
        };
        let mut repository = json!({
            "name": REPOSITORY, "url": url,
            "caFile": flags.iter().find_map(|it| it.strip_prefix("--ca-file=")),
            "insecure_skip_tls_verify": spec.insecure_skip_tls_verify,
            "pass_credentials_all": spec.auth_pass_credentials,
        });
        if let Some(reference) = &spec.auth_secret {
            for key in ["username", "password"] {
                repository[key] =
                    String::from_utf8(read_secret(client, namespace, &reference.name, key).await?)?
                        .into();
            }
        }

        let file =
            self.add_file("repositories.yaml", json!({"repositories": [repository]}).to_string());
        flags.push(flag("repository-config", &file));
        self.commands.push(vec![
            "repo".to_owned(),
            "update".to_owned(),
            flag("repository-config", &file),
        ]);
        Ok(format!("{REPOSITORY}/{}", spec.chart.rsplit('/').next().unwrap_or_default()))
    }

    /// Returns a hash that changes when Helm must run again. It is the same on all hosts.
    pub(super) fn hash(&self, chart: &HelmChart, overrides: Option<&HelmChartConfig>) -> String {
        let files = self.files.iter().filter(|(name, _)| !self.unhashed_files.contains(name));
        let files = Vec::from_iter(files.map(|(_, content)| Digest::of(content)));
        let inputs = json!([chart.spec, overrides.map(|it| &it.spec), files]);
        Digest::of(inputs.to_string().as_bytes()).hex().to_owned()
    }

    /// Returns a release that only uninstalls.
    pub(super) fn uninstall(namespace: &str, name: &str) -> Self {
        let command = ["uninstall", "--ignore-not-found", "--", name].map(String::from).into();
        Self { namespace: namespace.to_owned(), commands: vec![command], ..Self::default() }
    }

    /// Runs Helm in a private directory.
    pub(super) async fn run(&self, config: &Config) -> anyhow::Result<()> {
        let dir = tempfile::Builder::new().prefix("ironclad-helm").tempdir()?;
        daemon::private_files::restrict(dir.path())?;
        for (name, content) in &self.files {
            std::fs::write(dir.path().join(name), content)?;
        }

        for arguments in &self.commands {
            let mut helm =
                tokio::process::Command::new(packaged_helm().map_or("helm".into(), PathBuf::from));
            helm.arg(flag("kubeconfig", config.kubeconfig.display()))
                .arg(flag("namespace", &self.namespace))
                .args(arguments)
                .envs(
                    ["HOME", "HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME"]
                        .map(|it| (it, dir.path())),
                )
                .current_dir(dir.path())
                .stdin(Stdio::null())
                .kill_on_drop(true);

            let output = tokio::time::timeout(MAX_RUN_TIME, helm.output())
                .await
                .context("Helm does not finish")?;
            let output = output
                .context("cannot run Helm. Install Ironclad's package, or put helm in PATH")?;
            let message =
                Vec::from_iter(String::from_utf8_lossy(&output.stderr).split_whitespace())
                    .join(" ");
            ensure!(
                output.status.success(),
                "{:.MAX_ERROR_CHARS$}",
                message.trim_start_matches("Error: ")
            );
        }
        Ok(())
    }
}
