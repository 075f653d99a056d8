//! The environment variables of the user's command.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use crate::credentials::Credentials;

/// Holds the sandbox's directory. It also marks the processes that belong to the sandbox.
pub(crate) const SANDBOX_VARIABLE: &str = "IRONCLAD_SANDBOX";

/// Prefixes of the variables with which a client would prefer another cluster to `KUBECONFIG`, such
/// as the one that a CI job runs in.
const OTHER_CLUSTER_PREFIXES: [&str; 3] = ["KUBERNETES_SERVICE_", "KUBERNETES_MASTER", "HELM_KUBE"];

/// This process's environment, changed to select the sandbox.
pub(crate) struct Environment(BTreeMap<OsString, OsString>);

impl Environment {
    pub(crate) fn new(dir: &Path, credentials: &Credentials, webhook_port: u16) -> Self {
        let mut environment = Self(std::env::vars_os().collect());
        environment.0.retain(|name, _| {
            !OTHER_CLUSTER_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix))
        });

        environment.set(SANDBOX_VARIABLE, dir);
        environment.set("KUBECONFIG", credentials.kubeconfig());
        environment.set("IRONCLAD_WEBHOOK_CERT_DIR", credentials.webhook_dir());
        environment.set("IRONCLAD_WEBHOOK_PORT", webhook_port.to_string());

        // kubectl would leave a discovery cache for every port in the home directory.
        environment.set("KUBECACHEDIR", dir.join("kubectl-cache"));

        // Not every client bypasses an HTTP proxy for loopback addresses.
        if environment.0.keys().any(|name| name.eq_ignore_ascii_case("https_proxy")) {
            for (name, fallback) in [("NO_PROXY", "no_proxy"), ("no_proxy", "NO_PROXY")] {
                match std::env::var(name).or_else(|_| std::env::var(fallback)).as_deref() {
                    Ok("*") => {}
                    Ok("") | Err(_) => environment.set(name, "127.0.0.1"),
                    Ok(hosts) => environment.set(name, format!("{hosts},127.0.0.1")),
                }
            }
        }

        environment
    }

    fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.0.insert(name.into(), value.into());
    }

    /// Returns the variables as `NAME=value`.
    pub(crate) fn assignments(&self) -> impl Iterator<Item = OsString> {
        self.0.iter().map(|(name, value)| [name.as_os_str(), value].join(OsStr::new("=")))
    }
}
