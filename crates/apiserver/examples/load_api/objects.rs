//! The objects that the load generator writes: a 2.5 KiB pod, a 1 KiB ConfigMap or Secret, and a
//! node Lease.

use bytes::Bytes;

/// The namespace of all generated objects.
pub(crate) const NAMESPACE: &str = "load";

/// The object kind selected on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A pod with the same spec as all others, like the replicas of a controller.
    Pod,
    /// A pod with a unique spec.
    UniquePod,
    ConfigMap,
    Secret,
    Lease,
}

impl Kind {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text {
            "pod" => Some(Self::Pod),
            "lonepod" => Some(Self::UniquePod),
            "configmap" => Some(Self::ConfigMap),
            "secret" => Some(Self::Secret),
            "lease" => Some(Self::Lease),
            _ => None,
        }
    }

    /// Returns the collection's URL path.
    pub(crate) fn path(self) -> String {
        let collection =
            |root: &str, plural: &str| format!("{root}/namespaces/{NAMESPACE}/{plural}");
        match self {
            Self::Pod | Self::UniquePod => collection("/api/v1", "pods"),
            Self::ConfigMap => collection("/api/v1", "configmaps"),
            Self::Secret => collection("/api/v1", "secrets"),
            Self::Lease => collection("/apis/coordination.k8s.io/v1", "leases"),
        }
    }

    /// Builds the JSON of a new object called `name`.
    pub(crate) fn body(self, name: &str) -> Bytes {
        let text = match self {
            Self::Pod => POD.replace("NAME", name),
            Self::UniquePod => POD.replace("NAME", name).replace("SELF", name),
            Self::ConfigMap => {
                let setting = "v".repeat(120);
                let data: Vec<String> = (0..6)
                    .map(|i| format!("\"setting-{i}.conf\":\"option_{i} = {setting}\\n\""))
                    .collect();
                CONFIG_MAP.replace("NAME", name).replace("DATA", &data.join(","))
            }
            Self::Secret => SECRET.replace("NAME", name).replace("DATA", &"dmFs".repeat(256)),
            Self::Lease => LEASE.replace("NAME", name),
        };

        text.into()
    }
}

const CONFIG_MAP: &str = r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"NAME","labels":{
"app.kubernetes.io/name":"config","tier":"web","round":"0"}},"data":{DATA}}"#;

const SECRET: &str =
    r#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"NAME"},"data":{"key":"DATA"}}"#;

const LEASE: &str = r#"{"apiVersion":"coordination.k8s.io/v1","kind":"Lease","metadata":{"name":"NAME"},
"spec":{"holderIdentity":"NAME","leaseDurationSeconds":40,"renewTime":"2026-01-01T00:00:00.000000Z"}}"#;

/// A realistic pod with two containers. Its scheduler name matches no scheduler, so it stays
/// pending.
const POD: &str = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"NAME","labels":{
"app.kubernetes.io/name":"shop","app.kubernetes.io/instance":"shop-1","app.kubernetes.io/component":"front",
"app.kubernetes.io/managed-by":"load","tier":"web","round":"0"},"annotations":{
"example.test/checksum":"8f2c4b7a90d1e35f6c8b2a4d7e9f01235b6c7d8e9fa0b1c2d3e4f5061728394a",
"example.test/owner":"the-team-of-the-front@example.test","example.test/scrape":"true"}},"spec":{
"schedulerName":"nobody","terminationGracePeriodSeconds":30,"restartPolicy":"Always",
"securityContext":{"runAsUser":10001,"runAsGroup":10001,"fsGroup":10001},
"tolerations":[{"key":"dedicated","operator":"Equal","value":"web","effect":"NoSchedule"}],
"containers":[{"name":"front","image":"registry.example.test/shop/front:2.14.0",
"args":["--listen=:8080","--config=/etc/front/front.toml","--log=info"],
"ports":[{"name":"http","containerPort":8080},{"name":"metrics","containerPort":9090}],
"env":[{"name":"SELF","valueFrom":{"fieldRef":{"fieldPath":"metadata.name"}}},
{"name":"POD_IP","valueFrom":{"fieldRef":{"fieldPath":"status.podIP"}}},
{"name":"DATABASE","value":"postgres://shop.databases.svc:5432/shop"},
{"name":"CACHE","value":"redis://cache.databases.svc:6379/0"},
{"name":"TOKEN","valueFrom":{"secretKeyRef":{"name":"front","key":"token","optional":true}}}],
"resources":{"requests":{"cpu":"100m","memory":"128Mi"},"limits":{"cpu":"500m","memory":"256Mi"}},
"readinessProbe":{"httpGet":{"path":"/ready","port":"http"},"periodSeconds":5,"failureThreshold":3},
"livenessProbe":{"httpGet":{"path":"/live","port":"http"},"initialDelaySeconds":10,"periodSeconds":10},
"volumeMounts":[{"name":"config","mountPath":"/etc/front","readOnly":true},
{"name":"scratch","mountPath":"/var/scratch"}],
"securityContext":{"runAsNonRoot":true,"readOnlyRootFilesystem":true,"allowPrivilegeEscalation":false,
"capabilities":{"drop":["ALL"]}}},
{"name":"logs","image":"registry.example.test/platform/logs:1.3.7",
"args":["--from=/var/scratch","--to=tcp://logs.platform.svc:5170"],
"resources":{"requests":{"cpu":"10m","memory":"32Mi"},"limits":{"memory":"64Mi"}},
"volumeMounts":[{"name":"scratch","mountPath":"/var/scratch","readOnly":true}]}],
"volumes":[{"name":"config","configMap":{"name":"front"}},
{"name":"scratch","emptyDir":{"sizeLimit":"1Gi"}}]}}"#;
