//! Derives Ironclad's settings from what the source cluster records about itself: its ServiceCIDR
//! and allocation records, kubeadm's ConfigMap, and the mirror pods of its control plane.

use std::collections::BTreeMap;

use apimachinery::codec::yaml;
use apimachinery::meta;
use apimachinery::value::Value;
use auth::cert_dir::API_HOSTS;
use host::settings::Settings;

use super::objects::Objects;
use super::report::{Report, Section};

const SERVICE_CIDR: &str = "cluster.service_cidr";

/// The flags that kubeadm always sets, and that need nothing from the operator. One with a value
/// here is standard only with that value. All others are reported.
const STANDARD_FLAGS: &[&str] = &[
    "advertise-address",
    "allocate-node-cidrs=true",
    "allow-privileged=true",
    "authentication-kubeconfig",
    "authorization-kubeconfig",
    "authorization-mode=Node,RBAC",
    "client-ca-file",
    "cluster-cidr",
    "cluster-name",
    "cluster-signing-cert-file",
    "cluster-signing-key-file",
    "controllers=*,bootstrapsigner,tokencleaner",
    "enable-admission-plugins=NodeRestriction",
    "enable-bootstrap-token-auth=true",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-keyfile",
    "etcd-servers",
    "kubeconfig",
    "kubelet-client-certificate",
    "kubelet-client-key",
    "kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname",
    "leader-elect=true",
    "proxy-client-cert-file",
    "proxy-client-key-file",
    "requestheader-allowed-names=front-proxy-client",
    "requestheader-client-ca-file",
    "requestheader-extra-headers-prefix=X-Remote-Extra-",
    "requestheader-group-headers=X-Remote-Group",
    "requestheader-username-headers=X-Remote-User",
    "root-ca-file",
    "secure-port",
    "service-account-issuer",
    "service-account-key-file",
    "service-account-private-key-file",
    "service-account-signing-key-file",
    "service-cluster-ip-range",
    "service-node-port-range",
    "tls-cert-file",
    "tls-private-key-file",
    "use-service-account-credentials=true",
];

/// Flags that restrict access, with the setting that takes their place.
const RESTRICTING_FLAGS: [(&str, &str); 3] = [
    ("kube-apiserver --bind-address", "cluster.api_listen"),
    ("kube-apiserver --tls-cipher-suites", "tls_policy.cipher_suites"),
    ("kube-apiserver --tls-min-version", "tls_policy.min_version"),
];

/// The flags of one control-plane component, by name without dashes.
type Flags = BTreeMap<String, String>;

/// The configuration of the source cluster.
#[derive(Debug)]
pub(super) struct SourceConfig {
    /// The values for Ironclad's settings, by key.
    values: BTreeMap<&'static str, String>,
    /// The flags that have no counterpart, each after the name of its component.
    other_flags: Vec<String>,
}

impl SourceConfig {
    pub(super) fn read(objects: &Objects) -> Self {
        let config_map = objects.get("configmaps/kube-system/kubeadm-config");
        let kubeadm = yaml::parse(config_map["data"]["ClusterConfiguration"].text().as_bytes());
        let kubeadm = kubeadm.map(|decoded| decoded.value).unwrap_or_default();
        let networking = |field: &str| kubeadm.str_at(&["networking", field]).map(str::to_owned);

        let components = [
            ("kube-apiserver", "apiServer"),
            ("kube-controller-manager", "controllerManager"),
            ("kube-scheduler", "scheduler"),
        ];
        let components =
            components.map(|(name, field)| (name, flags(objects, name, &kubeadm[field])));
        let [(_, api_server), (_, controller_manager), _] = &components;

        let service = objects.get("services/specs/default/kubernetes");
        let port = service["spec"]["ports"].items().first().and_then(|p| p["targetPort"].as_int());

        // kubeadm derives the issuer from the cluster domain.
        let domain = networking("dnsDomain");
        let issuer = api_server.get("service-account-issuer").cloned().or_else(|| {
            domain.as_ref().map(|domain| format!("https://kubernetes.default.svc.{domain}"))
        });
        let pod_cidr =
            controller_manager.get("cluster-cidr").cloned().or_else(|| networking("podSubnet"));

        let values = [
            (SERVICE_CIDR, service_cidr(objects).or_else(|| networking("serviceSubnet"))),
            ("cluster.pod_cidr", pod_cidr),
            ("cluster.cluster_domain", domain),
            ("cluster.api_listen", port.map(|port| format!("0.0.0.0:{port}"))),
            ("apiserver.node_ports", objects.allocation_ranges.get("servicenodeports").cloned()),
            ("apiserver.tokens.issuer", issuer),
        ];
        let values = values.into_iter().filter_map(|(key, value)| Some((key, value?)));

        let mut other_flags = Vec::new();
        for (component, flags) in &components {
            // Only the name is reported, because a value may be a secret.
            let names = flags.iter().filter(|(name, value)| !is_standard(component, name, value));
            other_flags.extend(names.map(|(name, _)| format!("{component} --{name}")));
        }

        Self { values: values.filter(|(_, value)| !value.is_empty()).collect(), other_flags }
    }

    /// Returns the settings to add to the `given` ones, and reports them. `server_names` are those
    /// in the source's serving certificate, which kubeconfigs may use.
    pub(super) fn settings(
        mut self,
        server_names: &[String],
        given: &Settings,
        report: &mut Report,
    ) -> BTreeMap<&'static str, String> {
        for flag in &self.other_flags {
            report.add(Section::NotCopied, format!("The flag {flag}"));

            let counterpart = RESTRICTING_FLAGS.iter().find(|(restricting, _)| restricting == flag);
            if let Some((_, key)) = counterpart.filter(|(_, key)| !given.is_set(key)) {
                let finding =
                    format!("{flag} restricts access. To keep that, pass --set {key}=VALUE");
                report.add(Section::Warnings, finding);
            }
        }

        if let Some(source_cidr) = self.values.get(SERVICE_CIDR)
            && given.is_set(SERVICE_CIDR)
            && source_cidr.parse().ok().as_ref() != Some(&given.cluster.service_cidr)
        {
            let finding =
                format!("The Service CIDR must stay {source_cidr}. Remove {SERVICE_CIDR}");
            report.add(Section::Blockers, finding);
        }

        for key in [SERVICE_CIDR, "cluster.pod_cidr", "apiserver.tokens.issuer"] {
            if !self.values.contains_key(key) && !given.is_set(key) {
                let finding = format!(
                    "The source does not record {key}, so the default is used. If that is wrong, pass --set {key}=VALUE"
                );
                report.add(Section::Warnings, finding);
            }
        }

        let names = server_names.iter().filter(|name| !API_HOSTS.contains(&name.as_str()));
        let names: Vec<&str> = names.map(String::as_str).collect();
        if !names.is_empty() {
            self.values.insert("cluster.tls_san", names.join(","));
        }

        self.values.retain(|key, _| !given.is_set(key));
        for (key, value) in &self.values {
            report.add(Section::Settings, format!("{key}={value}"));
        }
        self.values
    }
}

fn is_standard(component: &str, name: &str, value: &str) -> bool {
    if name == "bind-address" {
        let default = if component == "kube-apiserver" { "0.0.0.0" } else { "127.0.0.1" };
        return value == default;
    }

    STANDARD_FLAGS.iter().any(|standard| match standard.split_once('=') {
        Some(flag) => flag == (name, value),
        None => name == *standard,
    })
}

/// Returns the comma-separated Service CIDRs. Kubernetes before 1.33 has them only in its bitmaps.
fn service_cidr(objects: &Objects) -> Option<String> {
    let object = objects.get("servicecidrs/kubernetes");
    let mut cidrs: Vec<&str> = object["spec"]["cidrs"].items().iter().map(Value::text).collect();
    if cidrs.is_empty() {
        let ranges = ["serviceips", "secondaryserviceips"].into_iter();
        cidrs.extend(ranges.filter_map(|name| Some(objects.allocation_ranges.get(name)?.as_str())));
    }

    (!cidrs.is_empty()).then(|| cidrs.join(","))
}

/// Returns a component's flags from its mirror pods, and from its section of kubeadm's
/// configuration. The first value of a flag counts.
fn flags(objects: &Objects, component: &str, kubeadm_section: &Value) -> Flags {
    let mut flags = Flags::new();
    let mut add = |name: &str, value: &str| {
        flags.entry(name.to_owned()).or_insert_with(|| value.to_owned());
    };

    let pods = objects.with_prefix("pods/kube-system/").map(|(_, pod)| pod);
    let pods: Vec<Value> =
        pods.filter(|pod| meta::label(pod, "component") == Some(component)).collect();
    for container in pods.iter().flat_map(|pod| pod["spec"]["containers"].items()) {
        let arguments = container["command"].items().iter().chain(container["args"].items());
        for flag in arguments.filter_map(|argument| argument.text().strip_prefix("--")) {
            let (name, value) = flag.split_once('=').unwrap_or((flag, ""));
            add(name, value);
        }
    }

    // `extraArgs` is a map up to kubeadm's v1beta3, and a list since.
    let extra = &kubeadm_section["extraArgs"];
    extra.members().for_each(|(name, value)| add(name, value.text()));
    extra.items().iter().for_each(|flag| add(flag["name"].text(), flag["value"].text()));
    flags
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn settings_come_from_mirror_pods_kubeadm_and_allocation_records() {
        let kubeadm = "
networking: {dnsDomain: corp.local, podSubnet: 10.32.0.0/16, serviceSubnet: 10.1.0.0/24}
scheduler: {extraArgs: {config: /etc/scheduler.yaml}}
";
        let command = [
            "kube-apiserver",
            "--service-account-issuer=https://new",
            "--service-account-issuer=https://old",
            "--authorization-mode=Node,RBAC,Webhook",
            "--enable-admission-plugins=NodeRestriction",
            "--oidc-issuer-url=https://login",
            "--allow-privileged=false",
            "--bind-address=10.0.0.1",
            "--service-account-max-token-expiration=1h",
            "--tls-cert-file=/etc/kubernetes/pki/apiserver.crt",
            "--tls-min-version=VersionTLS13",
        ];
        let pod = json!({
            "metadata": {"labels": {"component": "kube-apiserver"}},
            "spec": {"containers": [{"command": command}]},
        });
        let config_map = json!({"data": {"ClusterConfiguration": kubeadm}});
        let mut objects = Objects::fake(&[
            ("configmaps/kube-system/kubeadm-config", config_map),
            ("pods/kube-system/kube-apiserver-a", pod),
        ]);
        objects.allocation_ranges.insert("serviceips".into(), "10.96.0.0/12".into());
        objects.allocation_ranges.insert("secondaryserviceips".into(), "fd00::/112".into());

        let config = SourceConfig::read(&objects);

        let expected = [
            ("apiserver.tokens.issuer", "https://new"),
            ("cluster.cluster_domain", "corp.local"),
            ("cluster.pod_cidr", "10.32.0.0/16"),
            (SERVICE_CIDR, "10.96.0.0/12,fd00::/112"),
        ];
        assert_eq!(config.values, expected.map(|(key, value)| (key, value.to_owned())).into());
        assert_eq!(
            config.other_flags,
            [
                "kube-apiserver --allow-privileged",
                "kube-apiserver --authorization-mode",
                "kube-apiserver --bind-address",
                "kube-apiserver --oidc-issuer-url",
                "kube-apiserver --service-account-max-token-expiration",
                "kube-apiserver --tls-min-version",
                "kube-scheduler --config"
            ]
        );
    }
}
