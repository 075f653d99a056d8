//! Runs the table in `situations.yaml`, whose header describes the fields.

use std::collections::BTreeMap;

use diagnosis::{Connection, Finding, GroupKind, Health};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{FakeCluster, NOW, ago};

#[derive(Default, Deserialize, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum State {
    #[default]
    Crashed,
    Ready,
    Unready,
    Init,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Situation {
    alarm: Option<String>,
    note: Option<String>,
    quiet: Option<String>,
    never: Option<String>,
    ask: Option<String>,
    to: Option<String>,
    state: State,
    created: Option<String>,
    log: String,
    probe_output: Option<String>,
    listens: Option<Vec<std::net::SocketAddr>>,
    container: Value,
    status: Value,
    pod: Value,
    objects: BTreeMap<String, Value>,
}

/// Applies a JSON merge patch.
fn merged(mut base: Value, patch: &Value) -> Value {
    for (key, value) in patch.as_object().into_iter().flatten() {
        let is_nested = value.is_object() && base[key].is_object();
        base[key] = if is_nested { merged(base[key].take(), value) } else { value.clone() };
    }
    base
}

impl Situation {
    fn pod(&self) -> Value {
        let running = json!({"running": {"startedAt": ago(300)}});
        let status = match self.state {
            State::Crashed => json!({"state": {"terminated": {"exitCode": 1}}}),
            State::Ready => json!({"state": running, "ready": true}),
            State::Unready | State::Init => json!({"state": running}),
        };

        let mut pod = super::pod(merged(status, &self.status));
        let container = merged(pod["spec"]["containers"][0].take(), &self.container);
        pod["metadata"] = super::owned_by("apps/v1", "Deployment", "web");
        pod["metadata"]["labels"] = json!({"app": "web"});
        pod["status"]["podIP"] = json!("10.1.0.2");

        if matches!(self.state, State::Init) {
            pod["spec"]["initContainers"] = json!([container]);
            pod["spec"]["containers"] = json!([{"name": "main"}]);
            pod["status"]["initContainerStatuses"] = pod["status"]["containerStatuses"].take();
            pod["status"]["containerStatuses"] = json!([{"name": "main"}]);
        } else {
            pod["spec"]["containers"][0] = container;
        }
        merged(pod, &self.pod)
    }

    fn cluster(&self) -> FakeCluster {
        let log = Some(&*self.log.clone().leak());
        let mut cluster =
            FakeCluster { log, sockets: self.listens.clone(), ..FakeCluster::default() };

        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let mut objects = BTreeMap::from([
            ("Node//n1".to_owned(), json!({"status": ready})),
            (
                "ClusterRole.rbac.authorization.k8s.io//view".to_owned(),
                json!({"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}]}),
            ),
            ("Pod/a/p".to_owned(), self.pod()),
            (
                "Pod/a/db-0".to_owned(),
                json!({"metadata": {"labels": {"app": "db"}}, "status": ready}),
            ),
            (
                "Service/a/db".to_owned(),
                json!({"spec": {
                    "clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"],
                    "selector": {"app": "db"}, "ports": [{"port": 5432}],
                }}),
            ),
            (
                "EndpointSlice.discovery.k8s.io/a/db".to_owned(),
                json!({
                    "metadata": {"labels": {"kubernetes.io/service-name": "db"}},
                    "ports": [{"port": 5432}],
                    "endpoints": [{
                        "addresses": ["10.1.0.3"], "targetRef": {"kind": "Pod", "name": "db-0"},
                    }],
                }),
            ),
        ]);
        for (path, patch) in &self.objects {
            let base = objects.remove(path).unwrap_or(json!({}));
            objects.insert(path.clone(), merged(base, patch));
        }
        if let Some(output) = &self.probe_output {
            let message = format!("Readiness probe failed: {output}");
            let event =
                json!({"involvedObject": {"uid": "p"}, "reason": "Unhealthy", "message": message});
            objects.insert("Event/a/probe".to_owned(), event);
        }

        for (path, object) in objects {
            let reference = cluster.add(&path, object);
            if self.created.as_ref() == Some(&path) {
                cluster.created = Some(reference);
            }
        }
        cluster
    }

    fn findings(&self) -> Vec<Finding> {
        let cluster = self.cluster();
        let path = self.ask.as_deref().unwrap_or("Pod/a/p");
        let [kind, namespace, name] = Vec::from_iter(path.split('/')).try_into().unwrap();
        let (kind, group) = kind.split_once('.').unwrap_or((kind, ""));
        let object = GroupKind::new(group, kind).named(namespace, name);

        let Some((host, port)) = self.to.as_ref().and_then(|to| to.split_once(':')) else {
            let result = diagnosis::diagnose(&cluster, &object, NOW).result;
            assert_ne!(result.health, Health::Unknown, "{path}");
            return result.findings;
        };
        let connection = Connection {
            pod: object,
            host: host.into(),
            port: port.into(),
            protocol: String::new(),
        };
        diagnosis::trace_connection(&cluster, &connection, NOW).result.findings
    }

    /// Returns what is wrong with the diagnosis.
    fn failure(&self) -> Option<String> {
        let findings = self.findings();
        let is_alarm = findings.iter().any(|finding| finding.severity >= Health::Degraded);
        let texts = findings.iter().map(|finding| {
            let fixes = finding.fixes.iter().map(|fix| {
                let command = fix.command.as_ref().map_or("", |command| command.as_str());
                format!(" | {} | {command}", fix.description)
            });
            format!("{}: {}{}", finding.reason, finding.cause, String::from_iter(fixes))
        });
        let first = texts.into_iter().next().unwrap_or_default();

        let expected = self.alarm.as_ref().or(self.note.as_ref());
        let is_right = is_alarm == self.alarm.is_some()
            && expected.is_none_or(|parts| parts.split(" … ").all(|part| first.contains(part)))
            && self.never.as_ref().is_none_or(|text| !format!("{findings:?}").contains(text));

        let title = expected.or(self.quiet.as_ref()).unwrap();
        (!is_right).then(|| format!("expected {title}\n     got {first} (alarm: {is_alarm})"))
    }
}

#[test]
fn each_situation_is_named_or_raises_no_alarm() {
    let table = apimachinery::codec::yaml::parse(include_bytes!("situations.yaml")).unwrap();
    let table = serde_json::to_value(&table.value["situations"]).unwrap();
    let situations: Vec<Situation> = serde_json::from_value(table).unwrap();

    let failures = Vec::from_iter(situations.iter().filter_map(Situation::failure));
    assert!(failures.is_empty() && !situations.is_empty(), "\n{}", failures.join("\n"));
}
