//! Runs the API server under kube-apiserver's name.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use api::feature_gates;
use apiserver::LocalAgents;
use auth::User;
use daemon::Config as _;
use serde_json::json;

use super::flags::{Effect, FlagTable, Flags};

/// If this variable is `true`, the garbage collector and the namespace controller run too.
pub const CONTROLLERS_VARIABLE: &str = "IRONCLAD_ENVTEST_GC";

pub(super) const FLAGS: FlagTable = &[
    ("admission-control-config-file", Effect::Text("admission.config_file")),
    ("advertise-address", Effect::Text("advertise")),
    ("allow-privileged", Effect::Only("true")),
    ("anonymous-auth", Effect::Switch("authentication.anonymous")),
    ("audit-log-format", Effect::Only("json")),
    ("audit-log-maxage", Effect::Number("audit.log.max_age_days")),
    ("audit-log-maxbackup", Effect::Number("audit.log.max_backups")),
    ("audit-log-maxsize", Effect::Number("audit.log.max_size_mb")),
    ("audit-log-mode", Effect::Text("audit.log.mode")),
    ("audit-log-path", Effect::Text("audit.log.path")),
    ("audit-policy-file", Effect::Text("audit.policy_file")),
    ("audit-webhook-config-file", Effect::Text("audit.webhook.config_file")),
    ("authentication-config", Effect::Text("authentication.config_file")),
    (
        "authentication-token-webhook-cache-ttl",
        Effect::Seconds("authentication.token_webhook.cache_ttl_s"),
    ),
    (
        "authentication-token-webhook-config-file",
        Effect::Text("authentication.token_webhook.config_file"),
    ),
    ("authentication-token-webhook-version", Effect::Text("authentication.token_webhook.version")),
    ("authorization-config", Effect::Text("authorization.config_file")),
    ("authorization-mode", Effect::Custom),
    ("bind-address", Effect::Custom),
    ("cert-dir", Effect::Custom),
    ("client-ca-file", Effect::Text("tls.ca")),
    (
        "default-not-ready-toleration-seconds",
        Effect::Number("admission.default_not_ready_toleration_s"),
    ),
    (
        "default-unreachable-toleration-seconds",
        Effect::Number("admission.default_unreachable_toleration_s"),
    ),
    ("disable-admission-plugins", Effect::List("admission.disable_plugins")),
    ("enable-admission-plugins", Effect::List("admission.enable_plugins")),
    ("enable-aggregator-routing", Effect::IgnoredSwitch),
    ("enable-priority-and-fairness", Effect::Switch("flow_control.enabled")),
    ("encryption-provider-config", Effect::Text("encryption.provider_config")),
    ("etcd-compaction-interval", Effect::Seconds("store.compaction_interval_s")),
    ("etcd-servers", Effect::Text("store.endpoints")),
    ("event-ttl", Effect::Seconds("store.event_ttl_s")),
    ("feature-gates", Effect::Custom),
    ("max-mutating-requests-inflight", Effect::Custom),
    ("max-requests-inflight", Effect::Custom),
    ("profiling", Effect::IgnoredSwitch),
    ("requestheader-allowed-names", Effect::List("authentication.request_header.allowed_names")),
    ("requestheader-client-ca-file", Effect::Text("authentication.request_header.client_ca_file")),
    (
        "requestheader-extra-headers-prefix",
        Effect::List("authentication.request_header.extra_headers_prefix"),
    ),
    ("requestheader-group-headers", Effect::List("authentication.request_header.group_headers")),
    ("requestheader-uid-headers", Effect::List("authentication.request_header.uid_headers")),
    (
        "requestheader-username-headers",
        Effect::List("authentication.request_header.username_headers"),
    ),
    ("runtime-config", Effect::Custom),
    ("secure-port", Effect::Custom),
    ("service-account-issuer", Effect::Text("tokens.issuer")),
    // The public key follows from the signing key.
    ("service-account-key-file", Effect::Ignored),
    ("service-account-signing-key-file", Effect::Text("tokens.key")),
    ("service-cluster-ip-range", Effect::Text("service_cidr")),
    ("service-node-port-range", Effect::Text("node_ports")),
    ("shutdown-delay-duration", Effect::Ignored),
    ("shutdown-watch-termination-grace-period", Effect::Ignored),
    ("tls-cert-file", Effect::Text("tls.cert")),
    ("tls-private-key-file", Effect::Text("tls.key")),
    ("token-auth-file", Effect::Text("tokens.file")),
    ("v", Effect::Custom),
];

pub(super) fn run(flags: &Flags) -> anyhow::Result<()> {
    let runs_controllers = match std::env::var(CONTROLLERS_VARIABLE).unwrap_or_default().as_str() {
        "true" | "1" => true,
        "false" | "0" | "" => false,
        other => bail!("{CONTROLLERS_VARIABLE} is {other:?}. Set it to true or false"),
    };
    let config = translate(flags)?;
    let log_filter = match flags.value("v").map_or(Ok(0), str::parse::<u32>).context("--v")? {
        0 => "warn",
        1..=4 => "info",
        _ => "info,apiserver=debug",
    };

    super::run_daemon(log_filter, async |ctx| {
        // envtest's health check waits in the listener's queue until the server is ready.
        let listener = apiserver::bind(&config).await?;
        ctx.tasks.spawn_blocking(daemon::net::tls::seed_rng);
        let store = config.store.endpoints.connect(None).context("--etcd-servers")?;
        let server = apiserver::open(&config, store, &LocalAgents::default(), ctx).await?;

        if runs_controllers {
            let channel = server.channel(User::authenticated(
                "system:kube-controller-manager",
                &[auth::identity::MASTERS],
            ));
            let daemon_ctx = crate::control_plane::daemon_context("controller-manager", ctx);
            ctx.tasks.spawn(controller_manager::run_deletion_controllers(channel, daemon_ctx));
        }
        ctx.tasks
            .spawn_critical("API server", async move { server.serve(&config, listener).await });
        Ok(())
    })
}

fn translate(flags: &Flags) -> anyhow::Result<apiserver::Config> {
    flags.values("feature-gates").iter().try_for_each(|entry| check_feature_gate(entry))?;
    flags.values("runtime-config").iter().try_for_each(|entry| check_runtime_config(entry))?;

    let mut config: apiserver::Config =
        serde_json::from_value(flags.settings.clone()).context("a flag has an invalid value")?;
    config.metrics_api = false;
    config.history.enabled = false;

    let ip: IpAddr =
        flags.value("bind-address").unwrap_or("127.0.0.1").parse().context("--bind-address")?;
    config.listen = SocketAddr::new(
        ip,
        flags.value("secure-port").unwrap_or("6443").parse().context("--secure-port")?,
    );

    let limit = |flag: &'static str, default: &str| {
        flags.value(flag).unwrap_or(default).parse::<u16>().with_context(|| format!("--{flag}"))
    };
    let seats = u32::from(limit("max-requests-inflight", "400")?)
        + u32::from(limit("max-mutating-requests-inflight", "200")?);
    config.flow_control.enabled &= seats > 0;
    config.flow_control.seats = seats.max(1).try_into()?;

    let cert_dir = Path::new(flags.value("cert-dir").context("--cert-dir is required")?);
    config.tls.cert.get_or_insert_with(|| cert_dir.join("apiserver.crt"));
    config.tls.key.get_or_insert_with(|| cert_dir.join("apiserver.key"));

    if config.authorization.config_file.is_none() {
        let file = cert_dir.join("authorization-mode.json");
        let text = authorization_configuration(flags.values("authorization-mode"))?;
        std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        config.authorization.config_file = Some(file);
    }

    config.validate()?;
    Ok(config)
}

/// Returns the AuthorizationConfiguration that `--authorization-mode` abbreviates.
fn authorization_configuration(modes: &[String]) -> anyhow::Result<String> {
    let mut authorizers = Vec::new();
    for mode in modes.iter().map(String::as_str).chain(modes.is_empty().then_some("AlwaysAllow")) {
        ensure!(
            ["AlwaysAllow", "AlwaysDeny", "Node", "RBAC"].contains(&mode),
            "--authorization-mode={mode} is not supported. For a webhook, use --authorization-config"
        );
        let authorizer = json!({"type": mode, "name": mode.to_lowercase()});
        if !authorizers.contains(&authorizer) {
            authorizers.push(authorizer);
        }
    }
    Ok(json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": authorizers}).to_string())
}

/// Accepts an entry such as `ImageVolume=true` if it says what Ironclad does anyway.
fn check_feature_gate(entry: &str) -> anyhow::Result<()> {
    let (gate, value) = entry
        .split_once('=')
        .with_context(|| format!("--feature-gates={entry} lacks =true or =false"))?;
    let is_enabled = feature_gates::is_enabled(gate);
    ensure!(
        value == is_enabled.to_string(),
        "--feature-gates={entry} is not supported. In Ironclad, {gate} is always {is_enabled}"
    );
    Ok(())
}

/// Accepts an entry that turns on a version of a served API group. Only the stable versions exist, which projects
/// use in place of the beta ones that they turn on for older releases.
fn check_runtime_config(entry: &str) -> anyhow::Result<()> {
    let (key, value) = entry.split_once('=').unwrap_or((entry, "true"));
    let (group, version) = key.split_once('/').unwrap_or(("", key));
    let catalog = api::Catalog::builtin();
    let mut resources = catalog.all().iter();

    let is_supported = match (group, value) {
        ("api", "true") => true,
        ("api", _) => matches!(version, "alpha" | "beta"),
        (_, "true") => resources.any(|resource| resource.group == group),
        _ => !resources.any(|resource| {
            resource.group == group && version.split('/').next() == Some(&*resource.version)
        }),
    };
    ensure!(
        is_supported,
        "--runtime-config={entry} is not supported. Ironclad always serves the stable APIs, and no others"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gates_and_apis_are_accepted_only_as_they_are() {
        for entry in ["ImageVolume=true", "SomeAlphaFeature=false", "PodsAPI=false"] {
            check_feature_gate(entry).unwrap();
        }
        for entry in ["ImageVolume=false", "SomeAlphaFeature=true", "PodsAPI=true", "ImageVolume"] {
            assert!(check_feature_gate(entry).unwrap_err().to_string().contains(entry));
        }

        for entry in [
            "api/all=true",
            "api/alpha=false",
            "resource.k8s.io/v1beta2=true",
            "batch/v2alpha1=false",
        ] {
            check_runtime_config(entry).unwrap();
        }
        for entry in
            ["api/all=false", "batch/v1=false", "v1=false", "internal.apiserver.k8s.io/v1alpha1"]
        {
            assert!(check_runtime_config(entry).unwrap_err().to_string().contains(entry));
        }
    }
}
