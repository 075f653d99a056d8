//! Admission over REST and gRPC: enabling and configuring plugins, the Secrets that pods may use,
//! and audit annotations.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use integration_tests::apiservers::ApiServers;
use serde_json::{Value, json};
use testkit::wait::eventually;

use crate::api::auth_backend::{Backend, read_pki, start_with, wait_for_log, write_file};
use crate::api::frontends::{Call, Caller, Frontend, Reply};

const ADMISSION: &str = "admissionregistration.k8s.io/v1";
const CONFIG_MAPS: &str = "v1/configmaps";
const NAMESPACES: &str = "v1/namespaces";
const PODS: &str = "v1/pods";

const CONFIG_HEAD: &str =
    "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins:";

/// Records ConfigMaps in `kube-public` with their bodies, and all other creates without.
const AUDIT_POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: Request, namespaces: [kube-public], resources: [{resources: [configmaps]}]}
- {level: Metadata, verbs: [create]}
";

/// An API server that writes an audit log, and its administrator.
struct Fixture {
    servers: ApiServers,
    admin: Caller,
}

impl Fixture {
    /// Starts an API server with these settings and these `plugins` of an AdmissionConfiguration.
    async fn start(settings: &[&str], plugins: &str) -> Self {
        Self::start_prepared(ApiServers::prepare(1).unwrap(), settings, plugins).await
    }

    async fn start_prepared(mut servers: ApiServers, settings: &[&str], plugins: &str) -> Self {
        let config = write_file(&servers, "admission.yaml", &format!("{CONFIG_HEAD}{plugins}"));
        let policy = write_file(&servers, "audit.yaml", AUDIT_POLICY);
        let log = servers.pki().join("audit.log");
        servers.settings.extend([
            format!("admission.config_file={config}"),
            format!("audit.policy_file={policy}"),
            format!("audit.log.path={}", log.display()),
        ]);

        start_with(&mut servers, settings).await;
        Self { admin: Caller::admin(&servers).await, servers }
    }

    /// Replaces the API server with one that has an additional setting.
    async fn restart_with(&mut self, setting: &str) {
        self.servers.kill_server(0).unwrap();
        self.servers.settings.push(setting.to_owned());
        self.servers.start_server(0).unwrap();
        self.servers.wait_until_ready(0).await.unwrap();
        self.admin = Caller::admin(&self.servers).await;
    }

    async fn create(&self, resource: &str, namespace: &str, object: Value) -> Value {
        self.admin.send(Frontend::Rest, &Call::create(resource, namespace, &object)).await.ok()
    }

    /// Creates a namespace with a default service account.
    async fn create_namespace(&self, metadata: Value) {
        self.create(NAMESPACES, "", json!({"metadata": metadata})).await;
        self.create("v1/serviceaccounts", metadata["name"].as_str().unwrap(), named("default"))
            .await;
    }

    /// Returns the annotations of the audit event of a request, apart from the authorizer's.
    async fn annotations(&self, reply: &Reply) -> Value {
        let id = reply.headers["audit-id"].to_str().unwrap();
        let find_event = async || {
            let log = read_pki(&self.servers, "audit.log");
            let line = log.lines().find(|line| line.contains(id));
            Ok(serde_json::from_str::<Value>(line.unwrap_or_default())?)
        };

        let mut event = eventually("the audit event is written", find_event).await.unwrap();
        let annotations = event["annotations"].as_object_mut().unwrap();
        annotations.retain(|key, _| {
            !key.starts_with("authorization.k8s.io/") && !key.starts_with("ironclad.io/")
        });
        event["annotations"].take()
    }

    /// Creates a ValidatingAdmissionPolicy for new ConfigMaps, and a binding with these actions.
    async fn create_policy(&self, name: &str, mut spec: Value, actions: &[&str]) {
        spec["matchConstraints"] = json!({"resourceRules": config_map_rules()});
        let policies = format!("{ADMISSION}/validatingadmissionpolicies");
        self.create(&policies, "", with_spec(name, spec)).await;

        let binding = with_spec(name, json!({"policyName": name, "validationActions": actions}));
        self.create(&format!("{ADMISSION}/validatingadmissionpolicybindings"), "", binding).await;
    }

    /// Creates a `mutating` or `validating` webhook configuration named `hooks`.
    async fn create_webhooks(&self, kind: &str, webhooks: &[Value]) {
        let configuration = json!({"metadata": {"name": "hooks"}, "webhooks": webhooks});
        self.create(&format!("{ADMISSION}/{kind}webhookconfigurations"), "", configuration).await;
    }

    /// Returns the webhook `NAME.example.org` for new ConfigMaps, which calls `/NAME`.
    fn webhook(&self, backend: &Backend, name: &str) -> Value {
        let ca = BASE64_STANDARD.encode(read_pki(&self.servers, "ca.crt"));
        json!({
            "name": format!("{name}.example.org"), "rules": config_map_rules(),
            "clientConfig": {"url": format!("{}/{name}", backend.url), "caBundle": ca},
            "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Ignore",
        })
    }

    /// Starts a backend whose webhooks behave according to their names.
    async fn start_webhooks(&self) -> Backend {
        Backend::start(&self.servers, |request| {
            let patched = |patch: Value| {
                let patch = BASE64_STANDARD.encode(patch.to_string());
                json!({"allowed": true, "patchType": "JSONPatch", "patch": patch})
            };

            let mut response = match request.path {
                "/observe" => json!({"allowed": true}),
                "/patch" => patched(data_patch()),
                "/deny" => json!({"allowed": false, "auditAnnotations": {"why": "no", "a/b": "c"}}),
                "/sidecar" => {
                    let metadata = &request.body["request"]["object"]["metadata"];
                    let text = metadata["annotations"]["sidecar"].as_str().unwrap();
                    let sidecar: Value = serde_json::from_str(text).unwrap();
                    patched(json!([{"op": "add", "path": "/spec/containers/-", "value": sidecar}]))
                }
                _ => return Value::Null,
            };

            response["uid"] = request.body["request"]["uid"].clone();
            json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
        })
        .await
    }

    /// Makes a webhook add the container in a new pod's annotation `sidecar`.
    async fn inject_sidecars(&self) {
        let mut webhook = self.webhook(&self.start_webhooks().await, "sidecar");
        webhook["rules"][0]["resources"] = json!(["pods"]);
        webhook["objectSelector"] = json!({"matchLabels": {"inject": "true"}});
        self.create_webhooks("mutating", &[webhook]).await;
    }
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn with_spec(name: &str, spec: Value) -> Value {
    let mut object = named(name);
    object["spec"] = spec;
    object
}

fn config_map_rules() -> Value {
    json!([{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"], "operations": ["CREATE"]}])
}

fn data_patch() -> Value {
    json!([{"op": "add", "path": "/data", "value": {"a": "b"}}])
}

/// Returns a pod with a generated name. It gets one container if `spec` has none.
fn pod(mut spec: Value) -> Value {
    if spec["containers"].is_null() {
        spec["containers"] = json!([{"name": "c", "image": "i:1"}]);
    }
    json!({"metadata": {"generateName": "p"}, "spec": spec})
}

/// Returns a pod to which [`Fixture::inject_sidecars`] adds this container.
fn pod_with_sidecar(spec: Value, sidecar: &Value) -> Value {
    let mut pod = pod(spec);
    pod["metadata"]["labels"] = json!({"inject": "true"});
    pod["metadata"]["annotations"] = json!({"sidecar": sidecar.to_string()});
    pod
}

fn host_pid_deployment() -> Value {
    let labels = json!({"a": "b"});
    let template =
        json!({"metadata": {"labels": labels}, "spec": pod(json!({"hostPID": true}))["spec"]});
    json!({"metadata": {"generateName": "d"}, "spec": {"selector": {"matchLabels": labels}, "template": template}})
}

/// Asserts success if `denial` is empty, and otherwise status 403 with a message that contains it.
#[track_caller]
fn assert_denial(frontend: Frontend, reply: &Reply, denial: &str) {
    let code = if denial.is_empty() { 200 } else { 403 };
    assert!(
        reply.code == code && reply.message().contains(denial),
        "{frontend:?}: expected {denial:?}, got {}",
        reply.body
    );
}

#[tokio::test]
async fn invalid_admission_settings_stop_startup() {
    let mut servers = ApiServers::prepare(1).unwrap();
    servers.start_store().unwrap();
    let base_settings = servers.settings.clone();

    let plugins = "\n- name: PodNodeSelector\n  path: selectors.yaml";
    let file = write_file(&servers, "admission.yaml", &format!("{CONFIG_HEAD}{plugins}"));
    write_file(&servers, "selectors.yaml", "podNodeSelectorPluginConfig:\n  a: b=c\n  d: e\n");
    let file_setting = format!("config_file={file}");

    for (settings, error) in [
        (&[r#"enable_plugins=["AlwaysPull"]"#][..], "plugin \"AlwaysPull\" is unknown"),
        (&[r#"disable_plugins=["RbacEscalation"]"#], "plugin \"RbacEscalation\" is unknown"),
        (&[r#"disable_plugins=["NodeRestriction"]"#], "NodeRestriction cannot be disabled"),
        (&[r#"enable_plugins=["AlwaysDeny"]"#], "does not implement the plugin AlwaysDeny"),
        (&[r#"enable_plugins=["EventRateLimit"]"#], "EventRateLimit has no limits"),
        (&[r#"enable_plugins=["Priority"]"#, r#"disable_plugins=["Priority"]"#], "is in both"),
        (&[file_setting.as_str()], "selectors.yaml:3: podNodeSelectorPluginConfig.d: invalid"),
    ] {
        servers.settings.clone_from(&base_settings);
        servers.settings.extend(settings.iter().map(|setting| format!("admission.{setting}")));

        servers.start_server(0).unwrap();
        wait_for_log(&servers, error).await;

        let is_closed = async || {
            anyhow::ensure!(tokio::net::TcpStream::connect(servers.address(0)).await.is_err());
            Ok(())
        };
        eventually("the API server exits", is_closed).await.unwrap();
        servers.kill_server(0).unwrap();
    }
}

#[tokio::test]
async fn default_plugins_can_be_disabled() {
    let mut fixture = Fixture::start(&[], "").await;
    let enforce = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    fixture.create_namespace(json!({"name": "team", "labels": enforce})).await;

    let limit = json!({"secrets": "0"});
    let quota = with_spec("none", json!({"hard": limit}));
    let mut quota = fixture.create("v1/resourcequotas", "team", quota).await;
    quota["status"] = json!({"hard": limit, "used": limit});
    let call = Call::update("v1/resourcequotas/status", "team", &quota);
    fixture.admin.send(Frontend::Rest, &call).await.ok();

    let backend = fixture.start_webhooks().await;
    let validation = json!({"expression": "false", "reason": "Forbidden"});
    fixture.create_policy("never", json!({"validations": [validation]}), &["Deny"]).await;
    fixture.create_webhooks("mutating", &[fixture.webhook(&backend, "observe")]).await;
    fixture.create_webhooks("validating", &[fixture.webhook(&backend, "deny")]).await;

    let anonymous = json!({"metadata": {"generateName": "a"}});
    let cases = [
        (Call::create(PODS, "team", &pod(json!({"hostPID": true}))), "violates PodSecurity"),
        (Call::create(PODS, "team", &pod(json!({"serviceAccountName": "x"}))), "service account"),
        (Call::create("v1/secrets", "team", &anonymous), "exceeded quota"),
        (Call::create(CONFIG_MAPS, "team", &anonymous), "ValidatingAdmissionPolicy 'never'"),
    ];
    for frontend in Frontend::ALL {
        for (call, denial) in &cases {
            assert_denial(frontend, &fixture.admin.send(frontend, call).await, denial);
        }
    }

    let mutating_calls = backend.received("/observe").len();
    assert!(mutating_calls > 0);
    let disabled = json!([
        "AlwaysAdmit",
        "PodSecurity",
        "ServiceAccount",
        "ResourceQuota",
        "ValidatingAdmissionPolicy",
        "MutatingAdmissionWebhook",
        "ValidatingAdmissionWebhook",
    ]);
    fixture.restart_with(&format!("admission.disable_plugins={disabled}")).await;

    for frontend in Frontend::ALL {
        for (call, _) in &cases {
            assert_denial(frontend, &fixture.admin.send(frontend, call).await, "");
        }
    }
    assert_eq!(backend.received("/observe").len(), mutating_calls);
}

#[tokio::test]
async fn always_pull_images_and_deny_external_ips_spare_existing_objects() {
    let mut fixture = Fixture::start(&[], "").await;
    fixture.create_namespace(json!({"name": "team"})).await;
    fixture.inject_sidecars().await;

    // Both plugins are off by default.
    let service = |name: &str, ips: &[&str]| {
        with_spec(name, json!({"ports": [{"port": 80}], "externalIPs": ips}))
    };
    let old_pod = fixture.create(PODS, "team", pod(json!({}))).await;
    assert_eq!(old_pod["spec"]["containers"][0]["imagePullPolicy"], "IfNotPresent");
    for frontend in Frontend::ALL {
        let object = service(frontend.name(), &["192.0.2.1", "192.0.2.2"]);
        fixture.create("v1/services", "team", object).await;
    }

    let plugins = json!(["AlwaysPullImages", "DenyServiceExternalIPs", "NodeRestriction"]);
    fixture.restart_with(&format!("admission.enable_plugins={plugins}")).await;

    for frontend in Frontend::ALL {
        let container =
            |name: &str| json!({"name": name, "image": "i:1", "imagePullPolicy": "Never"});
        let volume = json!({"name": "v", "image": {"reference": "i:1"}});
        let spec = json!({"initContainers": [container("i")], "volumes": [volume]});
        let call = Call::create(PODS, "team", &pod_with_sidecar(spec, &container("s")));
        let created = fixture.admin.send(frontend, &call).await.ok();

        for policy in [
            "/spec/initContainers/0/imagePullPolicy",
            "/spec/containers/0/imagePullPolicy",
            "/spec/containers/1/imagePullPolicy",
            "/spec/volumes/0/image/pullPolicy",
        ] {
            assert_eq!(created.pointer(policy), Some(&json!("Always")), "{frontend:?} {policy}");
        }

        let name = frontend.name();
        let old_name = old_pod["metadata"]["name"].as_str().unwrap();
        let label = json!({"metadata": {"labels": {"by": name}}});
        let set_ips = |ips: &[&str]| {
            Call::merge_patch("v1/services", "team", name, &json!({"spec": {"externalIPs": ips}}))
        };
        let denied = "Use of external IPs is denied by admission control";

        for (call, denial) in [
            (Call::merge_patch(PODS, "team", old_name, &label), ""),
            (Call::create("v1/services", "team", &service("new", &["192.0.2.1"])), denied),
            (set_ips(&["192.0.2.1", "192.0.2.3"]), denied),
            (set_ips(&["192.0.2.2"]), ""),
            (set_ips(&["192.0.2.1"]), denied),
        ] {
            assert_denial(frontend, &fixture.admin.send(frontend, &call).await, denial);
        }
    }
}

#[tokio::test]
async fn pod_node_selector_merges_and_limits_selectors() {
    let servers = ApiServers::prepare(1).unwrap();
    let selectors = "podNodeSelectorPluginConfig:\n  clusterDefaultNodeSelector: pool=shared\n  \
                     limited: pool=shared, disk=ssd\n";
    write_file(&servers, "selectors.yaml", selectors);
    let settings = [r#"admission.enable_plugins=["PodNodeSelector"]"#];
    let plugins = "\n- {name: PodNodeSelector, path: selectors.yaml}";
    let fixture = Fixture::start_prepared(servers, &settings, plugins).await;

    for name in ["plain", "limited"] {
        fixture.create_namespace(json!({"name": name})).await;
    }
    for (name, selector) in [("own", "pool=gpu"), ("free", ""), ("broken", "pool")] {
        let annotations = json!({"scheduler.alpha.kubernetes.io/node-selector": selector});
        fixture.create_namespace(json!({"name": name, "annotations": annotations})).await;
    }

    for frontend in Frontend::ALL {
        for (namespace, selector, expected) in [
            ("plain", json!({}), Ok(json!({"pool": "shared"}))),
            ("own", json!({"a": "b"}), Ok(json!({"a": "b", "pool": "gpu"}))),
            ("free", json!({}), Ok(Value::Null)),
            ("limited", json!({"disk": "ssd"}), Ok(json!({"disk": "ssd", "pool": "shared"}))),
            ("limited", json!({"disk": "hdd"}), Err("conflict with its namespace whitelist")),
            ("plain", json!({"pool": "gpu"}), Err("conflicts with its namespace node label")),
            ("broken", json!({}), Err("invalid selector")),
        ] {
            let call = Call::create(PODS, namespace, &pod(json!({"nodeSelector": selector})));
            let reply = fixture.admin.send(frontend, &call).await;
            match expected {
                Ok(merged) => assert_eq!(reply.ok()["spec"]["nodeSelector"], merged, "{namespace}"),
                Err(denial) => assert_denial(frontend, &reply, denial),
            }
        }
    }
}

#[tokio::test]
async fn event_rate_limit_rejects_a_flood_in_one_namespace_only() {
    const BURST: usize = 3;
    const MAX_EVENTS: usize = 200;

    let plugins = "
- name: EventRateLimit
  configuration:
    apiVersion: eventratelimit.admission.k8s.io/v1alpha1
    kind: Configuration
    limits: [{type: Namespace, qps: 1, burst: 3}]
";
    let fixture =
        Fixture::start(&[r#"admission.enable_plugins=["EventRateLimit"]"#], plugins).await;

    for frontend in Frontend::ALL {
        for (resource, suffix) in [("v1/events", "core"), ("events.k8s.io/v1/events", "new")] {
            let namespace = format!("{}-{suffix}", frontend.name());
            fixture.create(NAMESPACES, "", named(&namespace)).await;

            let subject = json!({"kind": "Pod", "namespace": namespace, "name": "p"});
            let mut event = match suffix {
                "core" => json!({"involvedObject": subject}),
                _ => json!({
                    "regarding": subject, "eventTime": "2026-01-01T00:00:00.000000Z",
                    "reportingController": "example.org/test", "reportingInstance": "a",
                    "action": "Test", "reason": "Test", "type": "Normal",
                }),
            };
            event["metadata"] = json!({"generateName": "e"});

            let call = Call::create(resource, &namespace, &event);
            let mut accepted = 0;
            let rejection = loop {
                let reply = fixture.admin.send(frontend, &call).await;
                if reply.code != 200 {
                    break reply;
                }

                accepted += 1;
                assert!(accepted < MAX_EVENTS, "{namespace} is not limited");
            };

            let message =
                format!("Too many requests: limit reached on type Namespace for key {namespace}");
            assert_eq!((rejection.code, rejection.message()), (429, message.as_str()));
            assert!(accepted >= BURST, "{namespace}: {accepted}");
            fixture.create(CONFIG_MAPS, &namespace, named("other")).await;
        }
    }
}

#[tokio::test]
async fn pod_security_applies_cluster_defaults_and_exemptions() {
    let plugins = "
- name: PodSecurity
  configuration:
    apiVersion: pod-security.admission.config.k8s.io/v1
    kind: PodSecurityConfiguration
    defaults: {enforce: baseline, audit: baseline, audit-version: v1.30}
    exemptions: {namespaces: [infra, rest, grpc], usernames: [operator], runtimeClasses: [vm]}
";
    let fixture = Fixture::start(&[], plugins).await;
    let enforce = |level: &str| json!({"pod-security.kubernetes.io/enforce": level});
    fixture.create_namespace(json!({"name": "plain"})).await;
    fixture.create_namespace(json!({"name": "infra"})).await;
    fixture.create_namespace(json!({"name": "open", "labels": enforce("privileged")})).await;
    let class = json!({"metadata": {"name": "vm"}, "handler": "vm"});
    fixture.create("node.k8s.io/v1/runtimeclasses", "", class).await;

    let admin = &fixture.admin;
    let operator = &admin.impersonate("operator", &["system:masters"]);
    let host_pid = pod(json!({"hostPID": true}));
    let in_vm = pod(json!({"hostPID": true, "runtimeClassName": "vm"}));
    let violation = r#"would violate PodSecurity "baseline:v1.30": host namespaces (hostPID=true)"#;
    let audited =
        |enforced: &str| json!({"enforce-policy": enforced, "audit-violations": violation});

    for frontend in Frontend::ALL {
        for (caller, namespace, pod, denial, annotations) in [
            (admin, "plain", &pod(json!({})), "", json!({"enforce-policy": "baseline:latest"})),
            (admin, "plain", &host_pid, "\"baseline:latest\"", audited("baseline:latest")),
            (admin, "open", &host_pid, "", audited("privileged:latest")),
            (admin, "infra", &host_pid, "", json!({"exempt": "namespace"})),
            (operator, "plain", &host_pid, "", json!({"exempt": "user"})),
            (admin, "plain", &in_vm, "", json!({"exempt": "runtimeClass"})),
        ] {
            let reply = caller.send(frontend, &Call::create(PODS, namespace, pod)).await;
            assert_denial(frontend, &reply, denial);

            let expected = annotations.as_object().unwrap().iter();
            let expected = expected
                .map(|(key, value)| (format!("pod-security.kubernetes.io/{key}"), value.clone()));
            assert_eq!(
                fixture.annotations(&reply).await,
                expected.collect::<Value>(),
                "{frontend:?}"
            );
        }

        let name = frontend.name();
        let exempt = json!({"metadata": {"name": name, "labels": enforce("restricted")}});
        let reply = admin.send(frontend, &Call::create(NAMESPACES, "", &exempt)).await;
        let warning = format!(
            "namespace {name:?} is exempt from Pod Security, and the policy \
             (enforce=restricted:latest) will be ignored"
        );
        assert_eq!(reply.warnings, [warning]);
    }
}

#[tokio::test]
async fn pod_security_enforce_warns_about_a_deployment() {
    let fixture = Fixture::start(&[], "").await;
    let mut labels = json!({
        "pod-security.kubernetes.io/enforce": "baseline",
        "pod-security.kubernetes.io/enforce-version": "v1.30",
    });
    fixture.create_namespace(json!({"name": "enforced", "labels": labels})).await;
    labels["pod-security.kubernetes.io/warn"] = "privileged".into();
    fixture.create_namespace(json!({"name": "quiet", "labels": labels})).await;

    let warning = r#"would violate PodSecurity "baseline:v1.30": host namespaces (hostPID=true)"#;
    for frontend in Frontend::ALL {
        for (namespace, warnings) in
            [("enforced", &[warning][..]), ("quiet", &[]), ("default", &[])]
        {
            let call = Call::create("apps/v1/deployments", namespace, &host_pid_deployment());
            let reply = fixture.admin.send(frontend, &call).await;
            assert_denial(frontend, &reply, "");
            assert_eq!(reply.warnings, warnings, "{frontend:?} {namespace}");
        }
    }
}

/// Returns a container that reads a Secret through `env`.
fn env_container(name: &str, secret: &str) -> Value {
    let source = json!({"secretKeyRef": {"name": secret, "key": "k"}});
    json!({"name": name, "image": "i", "env": [{"name": "V", "valueFrom": source}]})
}

/// Returns a container that reads a Secret through `envFrom`.
fn env_from_container(name: &str, secret: &str) -> Value {
    json!({"name": name, "image": "i", "envFrom": [{"secretRef": {"name": secret}}]})
}

/// CVE-2023-2728 and CVE-2024-3177.
#[tokio::test]
async fn mountable_secrets_are_enforced_for_every_container() {
    let fixture = Fixture::start(&[], "").await;
    fixture.inject_sidecars().await;
    fixture.create(NAMESPACES, "", named("team")).await;
    let annotations = json!({"kubernetes.io/enforce-mountable-secrets": "True"});
    let account = json!({
        "metadata": {"name": "default", "annotations": annotations}, "secrets": [{"name": "own"}],
    });
    fixture.create("v1/serviceaccounts", "team", account).await;

    for frontend in Frontend::ALL {
        let existing = fixture.create(PODS, "team", pod(json!({}))).await;
        let name = existing["metadata"]["name"].as_str().unwrap();
        let create = |spec: Value| Call::create(PODS, "team", &pod(spec));
        let debug = |container: Value| {
            let patch = json!({"spec": {"ephemeralContainers": [container]}});
            Call::merge_patch("v1/pods/ephemeralcontainers", "team", name, &patch)
        };
        let injected = pod_with_sidecar(json!({}), &env_container("s", "x"));

        for (call, denial) in [
            (create(json!({"containers": [env_from_container("c", "own")]})), ""),
            (
                create(json!({"containers": [env_from_container("c", "x")]})),
                "container c with envFrom",
            ),
            (
                create(json!({"initContainers": [env_container("i", "x")]})),
                "init container i with envVar V",
            ),
            (
                create(json!({"volumes": [{"name": "v", "secret": {"secretName": "x"}}]})),
                "volume with secret",
            ),
            (
                create(json!({"imagePullSecrets": [{"name": "own"}]})),
                "imagePullSecrets[0].name=\"own\"",
            ),
            (Call::create(PODS, "team", &injected), "container s with envVar V"),
            (debug(env_from_container("e", "x")), "ephemeral container e with envFrom"),
            (
                debug(env_container("e", "x")),
                "ephemeral container e with envVar V referencing secret.secretName=\"x\" is not \
                 allowed because service account default does not reference that secret",
            ),
            (debug(env_container("e", "own")), ""),
        ] {
            assert_denial(frontend, &fixture.admin.send(frontend, &call).await, denial);
        }
    }
}

#[tokio::test]
async fn mirror_pod_may_not_reference_secrets_in_any_way() {
    let fixture = Fixture::start(&[], "").await;
    let projected = json!({"name": "v", "projected": {"sources": [{"secret": {"name": "x"}}]}});
    let denied = "a mirror pod may not reference secrets";

    for frontend in Frontend::ALL {
        for (spec, denial) in [
            (json!({}), ""),
            (json!({"containers": [env_container("c", "x")]}), denied),
            (json!({"initContainers": [env_from_container("i", "x")]}), denied),
            (json!({"imagePullSecrets": [{"name": "x"}]}), denied),
            (json!({"volumes": [projected]}), denied),
        ] {
            let mut mirror = pod(spec);
            mirror["spec"]["nodeName"] = "n1".into();
            mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "hash"});

            let reply = fixture.admin.send(frontend, &Call::create(PODS, "default", &mirror)).await;
            assert_denial(frontend, &reply, denial);
        }
    }
}

#[tokio::test]
async fn webhooks_annotate_the_audit_event() {
    let fixture = Fixture::start(&[], "").await;
    let backend = fixture.start_webhooks().await;
    let webhook = |name| fixture.webhook(&backend, name);

    let mut unmatched = webhook("unmatched");
    unmatched["rules"][0]["resources"] = json!(["secrets"]);
    let mut reinvoked = webhook("observe");
    reinvoked["reinvocationPolicy"] = "IfNeeded".into();
    let mutating = [unmatched.clone(), reinvoked, webhook("fail"), webhook("patch")];
    fixture.create_webhooks("mutating", &mutating).await;
    fixture.create_webhooks("validating", &[unmatched, webhook("deny"), webhook("fail")]).await;

    let value = |name: &str, rest: &str| {
        format!(r#"{{"configuration":"hooks","webhook":"{name}.example.org",{rest}}}"#)
    };
    let without_patch = json!({
        "mutation.webhook.admission.k8s.io/round_0_index_1": value("observe", r#""mutated":false"#),
        "mutation.webhook.admission.k8s.io/round_0_index_2": value("fail", r#""mutated":false"#),
        "mutation.webhook.admission.k8s.io/round_0_index_3": value("patch", r#""mutated":true"#),
        "mutation.webhook.admission.k8s.io/round_1_index_1": value("observe", r#""mutated":false"#),
        "failed-open.mutation.webhook.admission.k8s.io/round_0_index_2": "fail.example.org",
        "failed-open.validating.webhook.admission.k8s.io/round_0_index_1": "fail.example.org",
        "deny.example.org/why": "no",
    });
    let mut with_patch = without_patch.clone();
    with_patch["patch.webhook.admission.k8s.io/round_0_index_3"] =
        value("patch", &format!(r#""patch":{},"patchType":"JSONPatch""#, data_patch())).into();

    for frontend in Frontend::ALL {
        // Only the audit level `Request` may reveal a patch.
        for (namespace, expected) in [("default", &without_patch), ("kube-public", &with_patch)] {
            let call = Call::create(CONFIG_MAPS, namespace, &named("a"));
            let reply = fixture.admin.send(frontend, &call).await;
            assert_eq!(reply.code, 400, "{frontend:?}: {}", reply.body);
            assert_eq!(&fixture.annotations(&reply).await, expected, "{frontend:?} {namespace}");
        }
    }
}

#[tokio::test]
async fn validating_policies_annotate_the_audit_event() {
    let fixture = Fixture::start(&[], "").await;
    let gate = json!({"validations": [{"expression": "object.data.size != 'huge'"}]});
    fixture.create_policy("gate", gate, &["Deny"]).await;

    let size = json!({
        "validations": [
            {"expression": "true"},
            {"expression": "object.data.size == 'small'", "message": "too large"},
        ],
        "auditAnnotations": [{"key": "owner", "valueExpression": "string(object.data.owner)"}],
    });
    fixture.create_policy("size", size, &["Audit"]).await;

    let failure = r#"[{"message":"too large","policy":"size","binding":"size","expressionIndex":1,"validationActions":["Audit"]}]"#;
    let failed = json!({"size/owner": "ann", "validation.policy.admission.k8s.io/validation_failure": failure});

    for frontend in Frontend::ALL {
        for (data, code, expected) in [
            (json!({"size": "small", "owner": "ann"}), 200, &json!({"size/owner": "ann"})),
            (json!({"size": "small", "owner": ""}), 200, &json!({})),
            (json!({"size": "large", "owner": "ann"}), 200, &failed),
            // An earlier policy's denial does not hide the annotations.
            (json!({"size": "huge", "owner": "ann"}), 422, &failed),
            // With `failurePolicy: Fail`, an annotation that cannot be evaluated denies.
            (json!({"size": "small"}), 422, &json!({})),
        ] {
            let object = json!({"metadata": {"generateName": "a"}, "data": data});
            let reply =
                fixture.admin.send(frontend, &Call::create(CONFIG_MAPS, "default", &object)).await;
            assert_eq!(reply.code, code, "{frontend:?} {data}: {}", reply.body);
            assert_eq!(&fixture.annotations(&reply).await, expected, "{frontend:?} {data}");
        }
    }
}

#[tokio::test]
async fn quota_and_default_service_account_need_no_head_start() {
    // No controller runs, so the quota has no status.
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;
    let create = async |resource: &str, object: Value| {
        admin.send(Frontend::Rest, &Call::create(resource, "default", &object)).await
    };
    let create_pod = async || {
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        create(PODS, json!({"metadata": {"generateName": "p"}, "spec": spec})).await
    };
    let count_admitted = async || {
        let replies = futures::future::join_all((0..8).map(|_| create_pod())).await;
        replies.iter().filter(|reply| reply.code == 200).count()
    };

    let late_account = async {
        create(CONFIG_MAPS, json!({"metadata": {"name": "first"}})).await.ok();
        create("v1/serviceaccounts", json!({"metadata": {"name": "default"}})).await.ok();
    };
    tokio::join!(create_pod(), late_account).0.ok();

    let limit = |pods: &str| json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": pods}}});
    create("v1/resourcequotas", limit("3")).await.ok();
    assert_eq!(count_admitted().await, 2);

    let raise = Call::merge_patch("v1/resourcequotas", "default", "q", &limit("4"));
    admin.send(Frontend::Rest, &raise).await.ok();
    assert_eq!(count_admitted().await, 1);
}
