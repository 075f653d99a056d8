//! Turns a `HelmChart` into a command line, and runs Helm.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use client::{Client, Key};
use collect_btree::CollectBTree as _;
use daemon::Channel;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use oci::Digest;
use serde_json::{Value, json};

use super::Config;
use super::api::{ChartSpec, HelmChart, HelmChartConfig, Reference, ServerSide, Storage, optional};
use super::history::CHART_LABEL;
use super::protection::{PROTECTED_LABEL, Protection};

/// Where the tarball and the package put Helm.
const PACKAGED_HELM: [&str; 2] = ["/usr/local/libexec/ironclad/helm", "/usr/libexec/ironclad/helm"];

/// k3s runs Helm in a Job, which these fields configure.
const JOB_FIELDS: [&str; 5] =
    ["backOffLimit", "bootstrap", "jobImage", "podSecurityContext", "securityContext"];

/// Helm's own `--timeout` covers only its hooks, not a download that hangs.
const MAX_RUN_TIME: Duration = Duration::from_secs(3600);
const MAX_ERROR_CHARS: usize = 1000;

/// The name under which a chart's repository is added.
const REPOSITORY: &str = "source";

/// Where k3s looks for a chart named `stable/NAME`.
const STABLE_REPOSITORY_URL: &str = "https://charts.helm.sh/stable/";

/// Returns the Helm of Ironclad's package, if that is installed.
pub(super) fn packaged_helm() -> Option<&'static Path> {
    PACKAGED_HELM.iter().map(Path::new).find(|path| path.exists())
}

/// The settings of a chart, with the objects that they name.
#[derive(Default)]
pub(super) struct Inputs {
    spec: ChartSpec,
    /// The `spec` of its `HelmChartConfig`.
    overrides: ChartSpec,
    /// The data of those Secrets that exist, by name and key.
    secrets: BTreeMap<String, BTreeMap<String, Vec<u8>>>,
    /// The contents of `repoCAConfigMap`.
    certificates: Vec<String>,
    /// The value of the label that protects the release's revisions.
    policy_uid: String,
}

impl Inputs {
    /// Reads the objects that a chart names. It fails if a tenant may have written one.
    pub(super) async fn read(
        client: &Client,
        history: &Channel,
        protection: &Protection,
        chart: &HelmChart,
        overrides: Option<&HelmChartConfig>,
    ) -> anyhow::Result<Self> {
        let namespace = Key::from_meta(&chart.metadata).namespace;
        let spec = ChartSpec::parse(&chart.spec).context("invalid spec")?;
        let overrides = overrides.map(|config| ChartSpec::parse(&config.spec)).transpose();
        let overrides = overrides.context("invalid HelmChartConfig")?.unwrap_or_default();

        let mut secrets = BTreeMap::new();
        for name in spec.secrets().chain(overrides.secrets()).collect_set() {
            if let Some(secret) = optional(client.get::<Secret>(&namespace, name).await)? {
                protection.protect_input(history, Storage::Secret, &secret.metadata).await?;
                let data = secret.data.into_iter().flatten().map(|(key, value)| (key, value.0));
                secrets.insert(name.to_owned(), data.collect_map());
            }
        }

        let mut certificates = Vec::new();
        if let Some(reference) = &spec.repo_ca_config_map {
            let config_map = client.get::<ConfigMap>(&namespace, &reference.name).await?;
            protection.protect_input(history, Storage::ConfigMap, &config_map.metadata).await?;
            certificates.extend(config_map.data.into_iter().flat_map(BTreeMap::into_values));
        }

        let policy_uid = protection.policy_uid.clone();
        Ok(Self { spec, overrides, secrets, certificates, policy_uid })
    }

    fn secret(&self, name: &str, key: &str) -> anyhow::Result<&[u8]> {
        let data = self.secrets.get(name).with_context(|| format!("Secret {name} is missing"))?;
        Ok(data.get(key).with_context(|| format!("Secret {name} has no key {key}"))?)
    }
}

/// How the last revision of a release was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LastApply {
    /// There is no revision.
    Never,
    ClientSide,
    ServerSide,
}

/// Whether an uninstallation runs the chart's hooks, and waits for its objects to be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Uninstall {
    Orderly,
    /// Hooks cannot be created there, and the namespace may itself be one of the objects.
    FromTerminatingNamespace,
}

/// Everything that an installation or upgrade depends on.
#[derive(Default)]
pub(super) struct Release {
    name: String,
    pub(super) namespace: String,
    pub(super) driver: Storage,
    /// Whether a failed release is left for an administrator to repair.
    pub(super) is_aborted_on_failure: bool,
    /// The settings that have no effect.
    pub(super) ignored: Vec<String>,
    server_side: Option<ServerSide>,
    force_conflicts: Option<bool>,
    /// The flags of `helm upgrade`, except for those about server-side apply.
    flags: Vec<String>,
    /// The chart's name for Helm.
    source: String,
    /// The URL of its repository or, without one, the value of `spec.chart`.
    pub(super) origin: Option<String>,
    /// The file that describes the chart's repository, if it has one.
    repository_file: Option<String>,
    /// The files in Helm's working directory.
    files: BTreeMap<String, Vec<u8>>,
    /// Those whose changes cause no upgrade.
    unhashed_files: Vec<String>,
}

fn flag(name: &str, value: impl std::fmt::Display) -> String {
    format!("--{name}={value}")
}

/// Returns the flag for an entry of `set`. As in k3s, only integers, booleans and `null` get a type.
fn set_flag(key: &str, value: &Value) -> String {
    let is_keyword =
        |text: &str| ["true", "false", "null"].iter().any(|word| text.eq_ignore_ascii_case(word));

    match value.as_str() {
        Some(text) if is_keyword(text) => flag("set", format!("{key}={text}")),
        Some(text) => flag("set-string", format!("{key}={}", escape_commas(text))),
        // In JSON, Helm would read it as a float, and render 1000000 as 1e+06.
        None if value.is_i64() => flag("set", format!("{key}={value}")),
        None => flag("set-json", format!("{key}={value}")),
    }
}

/// Escapes each comma that is not escaped yet, so that it does not end the value.
fn escape_commas(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_escaped = false;

    for character in text.chars() {
        if character == ',' && !is_escaped {
            escaped.push('\\');
        }
        escaped.push(character);
        is_escaped = character == '\\' && !is_escaped;
    }
    escaped
}

impl Release {
    /// Translates the settings of `chart`.
    pub(super) fn new(config: &Config, chart: &HelmChart, inputs: &Inputs) -> anyhow::Result<Self> {
        let Inputs { spec, overrides, policy_uid, .. } = inputs;
        let key = Key::from_meta(&chart.metadata);
        let mut release = Self {
            name: key.name,
            namespace: spec.target_namespace.clone().unwrap_or(key.namespace),
            driver: spec.driver,
            server_side: overrides.server_side.or(spec.server_side),
            force_conflicts: overrides.force_conflicts.or(spec.force_conflicts),
            ..Self::default()
        };
        release.check_fields(spec, overrides)?;

        let labels = format!("{CHART_LABEL}={},{PROTECTED_LABEL}={policy_uid}", chart.uid());
        let flags = &mut release.flags;
        flags.extend(["--install", "--reset-values", "--history-max=10"].map(String::from));
        flags.push(flag("labels", labels));
        flags.extend(spec.version.iter().map(|version| flag("version", version)));
        flags.extend(spec.timeout.iter().map(|timeout| flag("timeout", timeout)));
        flags.extend(spec.create_namespace.then(|| flag("create-namespace", true)));
        flags.extend(spec.take_ownership.then(|| flag("take-ownership", true)));

        for source in [spec, overrides] {
            release.add_values(inputs, source)?;
        }
        release.flags.extend(spec.set.iter().map(|(key, value)| set_flag(key, value)));

        release.source = release.add_source(config, inputs)?;
        Ok(release)
    }

    fn check_fields(&mut self, spec: &ChartSpec, overrides: &ChartSpec) -> anyhow::Result<()> {
        for name in spec.other.keys().chain(overrides.other.keys()) {
            ensure!(JOB_FIELDS.contains(&name.as_str()), "unknown field spec.{name}");
            self.ignored.push(format!("spec.{name} has no effect, because Helm runs on the host"));
        }

        if let Some(version) = spec.helm_version.as_ref().filter(|version| *version != "v3") {
            bail!("helmVersion {version:?} is not supported. Remove the field");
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

    /// Adds the `--values` flags of `spec`, lowest priority first.
    fn add_values(&mut self, inputs: &Inputs, spec: &ChartSpec) -> anyhow::Result<()> {
        let values = spec.values.iter().map(Value::to_string);
        let inline = spec.values_content.clone().into_iter().chain(values);
        let mut files = Vec::from_iter(inline.map(|text| self.add_file("values.yaml", text)));

        for Reference { name, keys, ignore_updates } in &spec.values_secrets {
            for key in keys {
                // As in k3s, such a Secret is also optional. An empty file keeps the names stable.
                let content = match inputs.secret(name, key) {
                    Err(_) if *ignore_updates => &[],
                    content => content?,
                };
                let file = self.add_file("values.yaml", content);
                self.unhashed_files.extend(ignore_updates.then(|| file.clone()));
                files.push(file);
            }
        }

        self.flags.extend(files.iter().map(|file| flag("values", file)));
        Ok(())
    }

    /// Adds the flags for downloading the chart, and returns its name for Helm.
    fn add_source(&mut self, config: &Config, inputs: &Inputs) -> anyhow::Result<String> {
        let spec = &inputs.spec;
        let certificates = Vec::from_iter(spec.repo_ca.iter().chain(&inputs.certificates).cloned());
        let ca_file =
            (!certificates.is_empty()).then(|| self.add_file("ca.crt", certificates.join("\n")));

        let flags = &mut self.flags;
        flags.extend(ca_file.iter().map(|file| flag("ca-file", file)));
        flags.extend(spec.insecure_skip_tls_verify.then(|| flag("insecure-skip-tls-verify", true)));
        flags.extend(spec.auth_pass_credentials.then(|| flag("pass-credentials", true)));
        flags.extend(spec.plain_http.then(|| flag("plain-http", true)));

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
            let auths = inputs.secret(&reference.name, ".dockerconfigjson")?;
            let file = self.add_file("registries.json", auths);
            self.flags.push(flag("registry-config", file));
        }

        if let Some(path) = spec.chart.strip_prefix(&format!("oci://{}/", oci::registry::HOST)) {
            for (name, file) in
                [("ca-file", "ca.crt"), ("cert-file", "admin.crt"), ("key-file", "admin.key")]
            {
                self.flags.push(flag(name, config.pki_dir.join(file).display()));
            }
            return Ok(format!("{}/{path}", config.api_url.replace("https://", "oci://")));
        }

        let stable = spec.chart.starts_with("stable/").then_some(STABLE_REPOSITORY_URL);
        self.origin = Some(spec.repo.as_ref().unwrap_or(&spec.chart).clone());
        let Some(url) = spec.repo.as_deref().or(stable) else {
            if spec.auth_secret.is_some() {
                let message = "authSecret needs repo. For oci://, use dockerRegistrySecret";
                self.ignored.push(message.to_owned());
            }
            return Ok(spec.chart.clone());
        };

        self.add_repository(inputs, url, ca_file)?;
        Ok(format!("{REPOSITORY}/{}", spec.chart.rsplit('/').next().unwrap_or_default()))
    }

    /// Describes a repository in a file, where other users cannot see its password.
    fn add_repository(
        &mut self,
        inputs: &Inputs,
        url: &str,
        ca_file: Option<String>,
    ) -> anyhow::Result<()> {
        let mut repository = json!({
            "name": REPOSITORY, "url": url, "caFile": ca_file,
            "insecure_skip_tls_verify": inputs.spec.insecure_skip_tls_verify,
            "pass_credentials_all": inputs.spec.auth_pass_credentials,
        });

        if let Some(Reference { name, .. }) = &inputs.spec.auth_secret {
            let has = |key: &str| inputs.secret(name, key).is_ok();
            if has("tls.crt") && !(has("username") && has("password")) {
                for (field, key) in [("certFile", "tls.crt"), ("keyFile", "tls.key")] {
                    repository[field] = self.add_file(key, inputs.secret(name, key)?).into();
                }
            } else {
                for key in ["username", "password"] {
                    repository[key] = std::str::from_utf8(inputs.secret(name, key)?)?.into();
                }
            }
        }

        let repositories = json!({"repositories": [repository]}).to_string();
        let file = self.add_file("repositories.yaml", repositories);
        self.flags.push(flag("repository-config", &file));
        self.repository_file = Some(file);
        Ok(())
    }

    /// Returns a hash that changes when Helm must run again. It is the same on all hosts.
    pub(super) fn hash(&self, chart: &HelmChart, overrides: Option<&HelmChartConfig>) -> String {
        let files = self.files.iter().filter(|(name, _)| !self.unhashed_files.contains(name));
        let files = Vec::from_iter(files.map(|(_, content)| Digest::of(content)));
        let inputs = json!([chart.spec, overrides.map(|config| &config.spec), files]);
        Digest::of(inputs.to_string().as_bytes()).hex().to_owned()
    }

    /// Returns the flags for server-side apply. Helm 3 has none, so its defaults need none.
    fn apply_flags(&self, last_apply: LastApply) -> Vec<String> {
        let chosen = match self.server_side {
            Some(ServerSide::True) => Some(true),
            Some(ServerSide::False) => Some(false),
            Some(ServerSide::Auto) | None => None,
        };

        // k3s gets past a conflict with `kubectl scale` by reinstalling. Forcing loses no data.
        let is_forced = self.force_conflicts.unwrap_or(last_apply != LastApply::Never);
        let is_server_side = chosen.unwrap_or(last_apply != LastApply::ClientSide);

        let mut flags = Vec::from_iter(chosen.map(|is_on| flag("server-side", is_on)));
        flags.extend((is_forced && is_server_side).then(|| flag("force-conflicts", true)));
        flags
    }

    /// Returns the arguments of the Helm commands that install or upgrade the release.
    fn upgrade_commands(&self, last_apply: LastApply) -> Vec<Vec<String>> {
        let update = self.repository_file.iter().map(|file| {
            vec!["repo".to_owned(), "update".to_owned(), flag("repository-config", file)]
        });

        let mut upgrade = vec!["upgrade".to_owned()];
        upgrade.extend(self.flags.iter().cloned().chain(self.apply_flags(last_apply)));
        upgrade.extend(["--", &self.name, &self.source].map(String::from));
        update.chain([upgrade]).collect()
    }

    /// Asks Helm how it applied the last revision, which must exist.
    pub(super) async fn last_apply(&self, config: &Config) -> anyhow::Result<LastApply> {
        let command = ["get", "metadata", "--output=json", "--", &self.name].map(String::from);
        let metadata: Value =
            serde_json::from_slice(&self.run(config, &[command.into()], None).await?)?;

        let is_server_side = metadata["applyMethod"] == "ssa";
        Ok(if is_server_side { LastApply::ServerSide } else { LastApply::ClientSide })
    }

    /// Installs or upgrades the release. `proxy` is a URL that replaces the host's own proxy.
    pub(super) async fn upgrade(
        &self,
        config: &Config,
        last: LastApply,
        proxy: Option<String>,
    ) -> anyhow::Result<()> {
        self.run(config, &self.upgrade_commands(last), proxy.as_deref()).await.map(drop)
    }

    /// Uninstalls the release of `chart` in `namespace`.
    pub(super) async fn uninstall(
        config: &Config,
        chart: &HelmChart,
        namespace: &str,
        mode: Uninstall,
    ) -> anyhow::Result<()> {
        let mode = match mode {
            Uninstall::Orderly => "--wait",
            Uninstall::FromTerminatingNamespace => "--no-hooks",
        };
        let command = ["uninstall", "--ignore-not-found", mode, "--", chart.name()];

        let release = Self {
            namespace: namespace.to_owned(),
            driver: chart.status.driver,
            ..Self::default()
        };
        release.run(config, &[command.map(String::from).into()], None).await.map(drop)
    }

    /// Runs Helm in a private directory, and returns the output of the last command.
    async fn run(
        &self,
        config: &Config,
        commands: &[Vec<String>],
        proxy: Option<&str>,
    ) -> anyhow::Result<Vec<u8>> {
        let dir = tempfile::Builder::new().prefix("ironclad-helm").tempdir()?;
        daemon::private_files::restrict(dir.path())?;
        for (name, content) in &self.files {
            std::fs::write(dir.path().join(name), content)?;
        }

        let mut stdout = Vec::new();
        for arguments in commands {
            let mut helm =
                tokio::process::Command::new(packaged_helm().map_or("helm".into(), PathBuf::from));
            helm.arg(flag("kubeconfig", config.kubeconfig.display()))
                .arg(flag("namespace", &self.namespace))
                .args(arguments)
                .env("HELM_DRIVER", self.driver.name())
                .envs(
                    ["HOME", "HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME"]
                        .map(|name| (name, dir.path())),
                )
                .current_dir(dir.path())
                .stdin(Stdio::null())
                .kill_on_drop(true);
            if let Some(url) = proxy {
                helm.env("HTTP_PROXY", url).env("HTTPS_PROXY", url);
                helm.env_remove("NO_PROXY").env_remove("no_proxy");
            }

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
            stdout = output.stdout;
        }
        Ok(stdout)
    }
}

#[cfg(test)]
mod tests;
