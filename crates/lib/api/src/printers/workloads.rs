//! Table printers for pods and workload controllers.

use super::{
    ContainerCells, age_cell, cell_or, container_cells, int_cell, labels_cell, selector_cell,
};
use apimachinery::meta;
use apimachinery::time::{self, Timestamp};
use apimachinery::value::Value;

/// Returns the table cells of a Pod.
pub fn print_pod(obj: &Value, now: Timestamp) -> Vec<Value> {
    let summary = summarize_pod(obj, now);
    let ips = obj["status"]["podIPs"].items();
    let ip = match ips.first() {
        Some(ip) => &ip["ip"],
        None => &obj["status"]["podIP"],
    };

    let gates = obj["spec"]["readinessGates"].items();
    let ready_gates = if gates.is_empty() {
        "<none>".to_owned()
    } else {
        let satisfied = gates.iter().filter(|g| {
            let c = meta::condition(obj, g["conditionType"].text());
            c.is_some_and(|c| c["status"].text() == "True")
        });
        format!("{}/{}", satisfied.count(), gates.len())
    };

    vec![
        meta::name(obj).into(),
        format!("{}/{}", summary.ready, summary.total).into(),
        summary.reason.into(),
        summary.restarts.into(),
        age_cell(obj, now),
        cell_or(ip, "<none>"),
        cell_or(&obj["spec"]["nodeName"], "<none>"),
        cell_or(&obj["status"]["nominatedNodeName"], "<none>"),
        ready_gates.into(),
    ]
}

struct PodSummary {
    ready: usize,
    total: usize,
    reason: String,
    restarts: String,
}

/// Computes the READY, STATUS and RESTARTS columns as upstream's `printPod` does: init containers
/// first, then containers, then deletion.
fn summarize_pod(obj: &Value, now: Timestamp) -> PodSummary {
    let spec = &obj["spec"];
    let status = &obj["status"];
    let mut reason = match status["reason"].text() {
        "" => status["phase"].text().to_owned(),
        r => r.to_owned(),
    };

    for c in status["conditions"].items() {
        if c["type"].text() == "PodScheduled" && c["reason"].text() == "SchedulingGated" {
            reason = "SchedulingGated".to_owned();
        }
    }

    let init_specs = spec["initContainers"].items();
    let is_sidecar_name = |name: &str| {
        init_specs.iter().any(|c| c["name"].text() == name && c["restartPolicy"].text() == "Always")
    };
    let sidecars = init_specs.iter().filter(|c| is_sidecar_name(c["name"].text())).count();

    let mut summary = PodSummary {
        ready: 0,
        total: spec["containers"].items().len() + sidecars,
        reason: String::new(),
        restarts: String::new(),
    };

    let mut restarts = RestartStats::default();
    let mut sidecar_restarts = RestartStats::default();
    let mut initializing = false;

    // The first init container that has not finished determines the status.
    for (i, c) in status["initContainerStatuses"].items().iter().enumerate() {
        restarts.record(c);
        let is_sidecar = is_sidecar_name(c["name"].text());
        if is_sidecar {
            sidecar_restarts.record(c);
        }

        let state = &c["state"];
        if state["terminated"]["exitCode"].as_int() == Some(0) && state.has("terminated") {
            continue;
        }

        if is_sidecar && c["started"].as_bool() == Some(true) {
            summary.ready += usize::from(c["ready"].as_bool() == Some(true));
            continue;
        }

        reason = init_reason(state, i, init_specs.len());
        initializing = true;
        break;
    }

    if !initializing
        || meta::condition(obj, "Initialized").is_some_and(|c| c["status"].text() == "True")
    {
        // After initialization, only the restarts of sidecars and regular containers count.
        restarts = sidecar_restarts;
        let mut running = false;
        for c in status["containerStatuses"].items().iter().rev() {
            restarts.record(c);
            let state = &c["state"];
            if !state["waiting"]["reason"].text().is_empty() {
                reason = state["waiting"]["reason"].text().to_owned();
            } else if state.has("terminated") {
                reason = terminated_reason(&state["terminated"]);
            } else if c["ready"].as_bool() == Some(true) && state.has("running") {
                running = true;
                summary.ready += 1;
            }
        }

        if reason == "Completed" {
            reason = completed_reason(obj, running);
        }
    }

    reason = deleted_reason(obj).unwrap_or(reason);
    summary.reason = reason;
    summary.restarts = restarts.format(now);
    summary
}

/// Returns the STATUS of a pod whose first stopped container has completed.
fn completed_reason(pod: &Value, has_running_container: bool) -> String {
    let is_ready = meta::condition(pod, "Ready").is_some_and(|c| c["status"].text() == "True");
    let containers = pod["status"]["containerStatuses"].items().iter();
    let failure = containers
        .map(|container| &container["state"]["terminated"])
        .find(|terminated| terminated["exitCode"].as_int().is_some_and(|code| code != 0));

    match failure {
        _ if has_running_container && is_ready => "Running".to_owned(),
        Some(terminated) => terminated_reason(terminated),
        None if has_running_container => "NotReady".to_owned(),
        None => "Completed".to_owned(),
    }
}

/// Returns the STATUS override for a pod that is being deleted, if any.
fn deleted_reason(obj: &Value) -> Option<String> {
    meta::deletion_timestamp(obj)?;
    let status = &obj["status"];
    let text = if status["reason"].text() == "NodeLost" {
        "Unknown"
    } else if matches!(status["phase"].text(), "Failed" | "Succeeded") {
        return None;
    } else {
        "Terminating"
    };
    Some(text.to_owned())
}

fn init_reason(state: &Value, i: usize, total: usize) -> String {
    let terminated = &state["terminated"];
    if state.has("terminated") {
        return match terminated["reason"].text() {
            "" => format!("Init:{}", format_exit(terminated)),
            r => format!("Init:{r}"),
        };
    }

    match state["waiting"]["reason"].text() {
        "" | "PodInitializing" => format!("Init:{i}/{total}"),
        r => format!("Init:{r}"),
    }
}

fn terminated_reason(terminated: &Value) -> String {
    match terminated["reason"].text() {
        "" => format_exit(terminated),
        r => r.to_owned(),
    }
}

fn format_exit(terminated: &Value) -> String {
    match terminated["signal"].as_int() {
        Some(signal) if signal != 0 => format!("Signal:{signal}"),
        _ => format!("ExitCode:{}", terminated["exitCode"].as_int().unwrap_or(0)),
    }
}

#[derive(Default)]
struct RestartStats {
    count: i64,
    last: Option<Timestamp>,
}

impl RestartStats {
    fn record(&mut self, status: &Value) {
        self.count += status["restartCount"].as_int().unwrap_or(0);
        let finished =
            status.str_at(&["lastState", "terminated", "finishedAt"]).and_then(time::parse);
        self.last = self.last.max(finished);
    }

    fn format(&self, now: Timestamp) -> String {
        match self.last {
            Some(t) if self.count > 0 => {
                let ago = time::human_duration(now.as_second() - t.as_second());
                format!("{} ({ago} ago)", self.count)
            }
            _ => self.count.to_string(),
        }
    }
}

/// Returns the table cells of a Deployment.
pub fn print_deployment(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let status = &obj["status"];
    let ContainerCells { names, images } = container_cells(&spec["template"]["spec"]);
    let ready = status["readyReplicas"].as_int().unwrap_or(0);
    let desired = spec["replicas"].as_int().unwrap_or(0);

    vec![
        meta::name(obj).into(),
        format!("{ready}/{desired}").into(),
        int_cell(&status["updatedReplicas"]),
        int_cell(&status["availableReplicas"]),
        age_cell(obj, now),
        names,
        images,
        selector_cell(&spec["selector"]),
    ]
}

/// Returns the table cells of a ReplicaSet.
pub fn print_replica_set(obj: &Value, now: Timestamp) -> Vec<Value> {
    replica_cells(obj, now, selector_cell(&obj["spec"]["selector"]))
}

/// Returns the table cells of a ReplicationController.
pub fn print_replication_controller(obj: &Value, now: Timestamp) -> Vec<Value> {
    replica_cells(obj, now, labels_cell(&obj["spec"]["selector"]))
}

fn replica_cells(obj: &Value, now: Timestamp, selector: Value) -> Vec<Value> {
    let ContainerCells { names, images } = container_cells(&obj["spec"]["template"]["spec"]);
    vec![
        meta::name(obj).into(),
        int_cell(&obj["spec"]["replicas"]),
        int_cell(&obj["status"]["replicas"]),
        int_cell(&obj["status"]["readyReplicas"]),
        age_cell(obj, now),
        names,
        images,
        selector,
    ]
}

/// Returns the table cells of a DaemonSet.
pub fn print_daemon_set(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let status = &obj["status"];
    let ContainerCells { names, images } = container_cells(&spec["template"]["spec"]);

    vec![
        meta::name(obj).into(),
        int_cell(&status["desiredNumberScheduled"]),
        int_cell(&status["currentNumberScheduled"]),
        int_cell(&status["numberReady"]),
        int_cell(&status["updatedNumberScheduled"]),
        int_cell(&status["numberAvailable"]),
        labels_cell(&spec["template"]["spec"]["nodeSelector"]),
        age_cell(obj, now),
        names,
        images,
        selector_cell(&spec["selector"]),
    ]
}

/// Returns the table cells of a StatefulSet.
pub fn print_stateful_set(obj: &Value, now: Timestamp) -> Vec<Value> {
    let ContainerCells { names, images } = container_cells(&obj["spec"]["template"]["spec"]);
    let ready = obj["status"]["readyReplicas"].as_int().unwrap_or(0);
    let desired = obj["spec"]["replicas"].as_int().unwrap_or(0);

    vec![
        meta::name(obj).into(),
        format!("{ready}/{desired}").into(),
        age_cell(obj, now),
        names,
        images,
    ]
}

/// Returns the table cells of a Job.
pub fn print_job(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let status = &obj["status"];
    let succeeded = status["succeeded"].as_int().unwrap_or(0);

    let completions = match (spec["completions"].as_int(), spec["parallelism"].as_int()) {
        (Some(n), _) => format!("{succeeded}/{n}"),
        (None, Some(p)) if p > 1 => format!("{succeeded}/1 of {p}"),
        _ => format!("{succeeded}/1"),
    };

    let start = status["startTime"].as_str().and_then(time::parse);
    let end = status["completionTime"].as_str().and_then(time::parse);
    let duration = match start {
        None => String::new(),
        Some(s) => time::human_duration(end.unwrap_or(now).as_second() - s.as_second()),
    };

    let has_condition =
        |kind: &str| meta::condition(obj, kind).is_some_and(|c| c["status"].text() == "True");
    let state = if has_condition("Complete") {
        "Complete"
    } else if has_condition("Failed") {
        "Failed"
    } else if meta::deletion_timestamp(obj).is_some() {
        "Terminating"
    } else if has_condition("Suspended") {
        "Suspended"
    } else if has_condition("FailureTarget") {
        "FailureTarget"
    } else if has_condition("SuccessCriteriaMet") {
        "SuccessCriteriaMet"
    } else {
        "Running"
    };

    let ContainerCells { names, images } = container_cells(&spec["template"]["spec"]);
    vec![
        meta::name(obj).into(),
        state.into(),
        completions.into(),
        duration.into(),
        age_cell(obj, now),
        names,
        images,
        selector_cell(&spec["selector"]),
    ]
}

/// Returns the table cells of a CronJob.
pub fn print_cron_job(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let job = &spec["jobTemplate"]["spec"];
    let ContainerCells { names, images } = container_cells(&job["template"]["spec"]);

    let last_schedule = match obj["status"]["lastScheduleTime"].as_str() {
        Some(t) => time::age(Some(t), now),
        None => "<none>".to_owned(),
    };

    let suspend = if spec["suspend"].as_bool() == Some(true) { "True" } else { "False" };
    vec![
        meta::name(obj).into(),
        spec["schedule"].clone(),
        cell_or(&spec["timeZone"], "<none>"),
        suspend.into(),
        Value::Int(obj["status"]["active"].items().len() as i64),
        last_schedule.into(),
        age_cell(obj, now),
        names,
        images,
        selector_cell(&job["selector"]),
    ]
}

/// Returns the table cells of a PodTemplate.
pub fn print_pod_template(obj: &Value, _: Timestamp) -> Vec<Value> {
    let ContainerCells { names, images } = container_cells(&obj["template"]["spec"]);
    vec![meta::name(obj).into(), names, images, labels_cell(&obj["template"]["metadata"]["labels"])]
}

/// Returns the table cells of a ControllerRevision.
pub fn print_controller_revision(obj: &Value, now: Timestamp) -> Vec<Value> {
    let owner = match meta::controller(obj) {
        Some(o) => {
            let kind = o["kind"].text().to_lowercase();
            let (group, _) = apimachinery::meta::split_api_version(o["apiVersion"].text());
            let dot = if group.is_empty() { "" } else { "." };
            format!("{kind}{dot}{group}/{}", o["name"].text())
        }
        None => "<none>".to_owned(),
    };
    vec![meta::name(obj).into(), owner.into(), int_cell(&obj["revision"]), age_cell(obj, now)]
}
