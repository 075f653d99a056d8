//! Registry mirrors, credentials and the HTTP proxy of the embedded containerd. They correspond to
//! k3s's `registries.yaml`.
//!
//! Mirrors and TLS settings become `hosts.toml` files, credentials go into containerd's
//! `config.toml`, and the proxy goes into its environment.

use std::collections::BTreeMap;
use std::ops::Not;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use anyhow::{Context as _, ensure};
use collect_btree::CollectBTree as _;
use daemon::config::value::optional;
use http::Uri;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize, Serializer};

/// The variables that affect containerd's connections to registries.
pub(super) const ENVIRONMENT_VARIABLES: [&str; 8] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// Image names say `docker.io`, but requests go to another host.
const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";

/// The settings of one registry or mirror.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Registry {
    /// URLs that are tried in order before the registry itself. A mirror takes its credentials and
    /// TLS settings from the entry for its own host.
    pub mirrors: Vec<String>,
    /// User name for pulls by pods that have no matching `imagePullSecrets`.
    pub username: String,
    /// Password or access token of `username`.
    pub password: String,
    /// PEM file of CAs to trust in addition to the host's.
    #[serde(with = "optional")]
    pub ca_file: Option<PathBuf>,
    /// PEM file of a client certificate.
    #[serde(with = "optional")]
    pub cert_file: Option<PathBuf>,
    /// PEM file of that certificate's key.
    #[serde(with = "optional")]
    pub key_file: Option<PathBuf>,
    /// Accept any server certificate.
    pub insecure_skip_verify: bool,
    /// Use HTTP instead of HTTPS.
    pub plain_http: bool,
}

/// The proxy through which containerd reaches registries.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpProxy {
    /// URL of the proxy, for both HTTP and HTTPS. Empty uses the agent's environment.
    pub url: String,
    /// User name for the proxy.
    pub username: String,
    /// Password of `username`.
    pub password: String,
    /// Hosts, domains and CIDRs to reach directly, separated by commas.
    pub no_proxy: String,
}

// These leave out the passwords.

impl fmt::Debug for Registry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Registry").field("mirrors", &self.mirrors).finish_non_exhaustive()
    }
}

impl fmt::Debug for HttpProxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("HttpProxy").field("url", &self.url).finish_non_exhaustive()
    }
}

impl Registry {
    fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.ca_file.iter().chain(&self.cert_file).chain(&self.key_file)
    }
}

impl HttpProxy {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        if self.url.is_empty() {
            return Ok(());
        }
        parse_url(&self.url, &["http", "https", "socks5"]).map(drop).context("http_proxy.url")
    }

    /// Returns containerd's values of `ENVIRONMENT_VARIABLES`. `inherited` returns the agent's own.
    pub(crate) fn environment(
        &self,
        inherited: impl Fn(&str) -> Option<String>,
    ) -> BTreeMap<&'static str, String> {
        let variables = ENVIRONMENT_VARIABLES.into_iter();
        let mut environment =
            variables.filter_map(|name| Some((name, inherited(name)?))).collect_map();

        if !self.url.is_empty() {
            environment.retain(|name, _| name.starts_with("SSL_"));
            environment.insert("HTTP_PROXY", self.url_with_credentials());
            environment.insert("HTTPS_PROXY", self.url_with_credentials());
        }
        if !self.no_proxy.is_empty() {
            environment.insert("NO_PROXY", self.no_proxy.clone());
        }

        environment
    }

    fn url_with_credentials(&self) -> String {
        if self.username.is_empty() {
            return self.url.clone();
        }

        let username = utf8_percent_encode(&self.username, NON_ALPHANUMERIC);
        let password = utf8_percent_encode(&self.password, NON_ALPHANUMERIC);
        self.url.replacen("://", &format!("://{username}:{password}@"), 1)
    }
}

/// Parses a URL that has one of `schemes` and no credentials.
fn parse_url(text: &str, schemes: &[&str]) -> anyhow::Result<Uri> {
    // Only keys named `password` are hidden in output, so do not quote such a URL either.
    ensure!(!text.contains('@'), "a URL must not contain credentials. Set username and password");

    let has_scheme = |url: &Uri| url.scheme_str().is_some_and(|scheme| schemes.contains(&scheme));
    let url = text.parse().ok().filter(has_scheme);
    url.with_context(|| format!("{text:?} is not a URL such as http://192.0.2.1:5000"))
}

/// Validates the `registries` setting.
pub(crate) fn validate(registries: &BTreeMap<String, Registry>) -> anyhow::Result<()> {
    for (host, registry) in registries {
        // The host becomes the name of a directory.
        let is_host = host.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[')
            && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-:[]".contains(c));
        ensure!(is_host, "registries: {host:?} is not a host such as docker.io or 192.0.2.1:5000");

        for mirror in &registry.mirrors {
            parse_url(mirror, &["http", "https"])
                .with_context(|| format!("registries.{host:?}.mirrors"))?;
        }

        ensure!(
            registry.username.is_empty() == registry.password.is_empty(),
            "registries.{host:?}: set both username and password"
        );
        ensure!(
            registry.cert_file.is_some() == registry.key_file.is_some(),
            "registries.{host:?}: set both cert_file and key_file"
        );

        // containerd would look for a relative path beside the generated file.
        for file in registry.files() {
            ensure!(
                file.is_absolute(),
                "registries.{host:?}: {} must be an absolute path",
                file.display()
            );
        }
    }

    Ok(())
}

/// Checks that the certificates and keys of the registries can be read. containerd parses them.
pub(crate) fn check_files(registries: &BTreeMap<String, Registry>) -> anyhow::Result<()> {
    for (host, registry) in registries {
        for file in registry.files() {
            fs::read(file)
                .with_context(|| format!("registries.{host:?}: cannot read {}", file.display()))?;
        }
    }

    Ok(())
}

fn request_host(host: &str) -> &str {
    if host == DOCKER_HUB { DOCKER_HUB_HOST } else { host }
}

/// Returns the credentials of each host, encoded as in Docker's `config.json`.
pub(super) fn credentials(registries: &BTreeMap<String, Registry>) -> Vec<(&str, String)> {
    use base64::prelude::{BASE64_STANDARD, Engine as _};

    let with_credentials = registries.iter().filter(|(_, registry)| !registry.username.is_empty());
    let encoded = with_credentials.map(|(host, Registry { username, password, .. })| {
        (request_host(host), BASE64_STANDARD.encode(format!("{username}:{password}")))
    });
    encoded.collect()
}

/// The `hosts.toml` of one registry. See `docs/hosts.md` in containerd.
#[derive(Serialize)]
struct HostsFile<'a> {
    server: String,
    #[serde(flatten)]
    tls: HostTls<'a>,
    /// containerd tries them in order. Version 1.6 rejects a file without this table.
    #[serde(serialize_with = "serialize_in_order")]
    host: Vec<(&'a str, Mirror<'a>)>,
}

#[derive(Serialize)]
struct Mirror<'a> {
    capabilities: [&'static str; 2],
    #[serde(skip_serializing_if = "Not::not")]
    override_path: bool,
    #[serde(flatten)]
    tls: HostTls<'a>,
}

#[derive(Default, Serialize)]
struct HostTls<'a> {
    ca: Option<&'a Path>,
    /// A certificate and its key.
    client: Option<[[&'a Path; 2]; 1]>,
    #[serde(skip_serializing_if = "Not::not")]
    skip_verify: bool,
}

impl<'a> From<&'a Registry> for HostTls<'a> {
    fn from(registry: &'a Registry) -> Self {
        let pair = registry.cert_file.as_deref().zip(registry.key_file.as_deref());
        Self {
            ca: registry.ca_file.as_deref(),
            client: pair.map(|(cert, key)| [[cert, key]]),
            skip_verify: registry.insecure_skip_verify,
        }
    }
}

fn serialize_in_order<S: Serializer>(
    mirrors: &[(&str, Mirror<'_>)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(mirrors.iter().map(|(url, mirror)| (url, mirror)))
}

/// Renders the `hosts.toml` of the registry `host`, which is one of `registries`.
fn render_hosts_file(
    host: &str,
    registries: &BTreeMap<String, Registry>,
) -> Result<String, toml::ser::Error> {
    let registry = &registries[host];
    let mirrors = registry.mirrors.iter().map(|address| {
        let url: Uri = address.parse().unwrap_or_default();
        let settings = url.authority().and_then(|host| registries.get(host.as_str()));
        let mirror = Mirror {
            capabilities: ["pull", "resolve"],
            // containerd would append `/v2` to the path of a Harbor project, such as `/v2/hub`.
            override_path: url.path().contains("/v2/"),
            tls: settings.map(HostTls::from).unwrap_or_default(),
        };
        (address.as_str(), mirror)
    });

    let scheme = if registry.plain_http { "http" } else { "https" };
    toml::to_string(&HostsFile {
        server: format!("{scheme}://{}", request_host(host)),
        tls: registry.into(),
        host: mirrors.collect(),
    })
}

/// Makes `dir` hold a `HOST/hosts.toml` for each registry, and symlinks to the other entries of
/// `user_dir`. Writes nothing if it is up to date, so that a node with a full disk can start.
pub(super) fn write_hosts_dir(
    dir: &Path,
    registries: &BTreeMap<String, Registry>,
    user_dir: Option<&Path>,
) -> io::Result<()> {
    fs::create_dir_all(dir)?;

    let is_generated = |name: &str| registries.contains_key(name);
    let user_entry = |name: &str| {
        let path = user_dir?.join(name);
        (path.exists() && !is_generated(name)).then_some(path)
    };

    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_wanted = match entry.path().read_link() {
            Ok(target) => user_entry(&name) == Some(target),
            Err(_) => is_generated(&name),
        };

        // This removes a symlink itself, not its target.
        if !is_wanted {
            fs::remove_dir_all(entry.path())?;
        }
    }

    for entry in user_dir.map(fs::read_dir).transpose()?.into_iter().flatten() {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if let Some(target) = user_entry(&name).filter(|_| !dir.join(&name).exists()) {
            std::os::unix::fs::symlink(target, dir.join(name))?;
        }
    }

    for host in registries.keys() {
        let file = dir.join(host).join("hosts.toml");
        let text = render_hosts_file(host, registries).map_err(io::Error::other)?;
        if fs::read_to_string(&file).ok().as_ref() != Some(&text) {
            fs::create_dir_all(dir.join(host))?;
            auth::cert_dir::write_file(&file, &text).map_err(io::Error::other)?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> BTreeMap<String, Registry> {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn mirror_uses_the_tls_settings_of_its_own_host() {
        let registries = parse(
            r#"
            "docker.io".mirrors = ["https://harbor.example/v2/hub", "http://192.0.2.1:5000"]
            "harbor.example".ca_file = "/ca.pem"
            "#,
        );

        let expected = r#"server = "https://registry-1.docker.io"

[host."https://harbor.example/v2/hub"]
capabilities = ["pull", "resolve"]
override_path = true
ca = "/ca.pem"

[host."http://192.0.2.1:5000"]
capabilities = ["pull", "resolve"]
"#;
        assert_eq!(render_hosts_file("docker.io", &registries).unwrap(), expected);
        assert!(render_hosts_file("harbor.example", &registries).unwrap().ends_with("[host]\n"));
    }

    #[test]
    fn invalid_registries_are_rejected_without_quoting_passwords() {
        for (text, expected) in [
            (r#""../etc".plain_http = true"#, "is not a host"),
            (r#""https://a".plain_http = true"#, "is not a host"),
            (r#"a.mirrors = ["b:5000"]"#, "is not a URL"),
            (r#"a.mirrors = ["https://ann:secret@b"]"#, "must not contain credentials"),
            (r#"a.password = "secret""#, "set both username and password"),
            (r#"a.ca_file = "ca.pem""#, "absolute path"),
        ] {
            let error = format!("{:#}", validate(&parse(text)).unwrap_err());
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn hosts_dir_links_to_user_entries_and_never_modifies_them() {
        let scratch = tempfile::tempdir().unwrap();
        let generated = scratch.path().join("generated");
        let user_dir = scratch.path().join("user");
        fs::create_dir_all(user_dir.join("a")).unwrap();
        fs::write(user_dir.join("a/hosts.toml"), "mine").unwrap();
        let read_a = |dir: &Path| fs::read_to_string(dir.join("a/hosts.toml")).unwrap();

        for (settings, expected) in [("b = {}", "mine"), ("a = {}", "server"), ("c = {}", "mine")] {
            write_hosts_dir(&generated, &parse(settings), Some(&user_dir)).unwrap();
            assert!(read_a(&generated).starts_with(expected), "{settings}");
            assert_eq!(read_a(&user_dir), "mine");
        }
        assert!(!generated.join("b").exists());
    }

    #[test]
    fn configured_proxy_replaces_the_inherited_one() {
        let inherited = |name: &str| (name == "https_proxy").then(|| "http://old".to_owned());
        assert_eq!(HttpProxy::default().environment(inherited)["https_proxy"], "http://old");

        let proxy: HttpProxy =
            toml::from_str("url = 'http://new:3128'\nusername = 'ann'\npassword = 'p@ss'").unwrap();
        let environment = proxy.environment(inherited);
        assert_eq!(environment["HTTPS_PROXY"], "http://ann:p%40ss@new:3128");
        assert!(!environment.contains_key("https_proxy"));
    }
}
