//! What node and pods use, in the forms that are asked for: the kubelet's summary, and metrics.
//!
//! Pure: samples in, pages out. Rates come from two samples.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::runtime::Usage;

const NANO: f64 = 1e9;
/// Clock ticks per second in `/proc/stat`, the same on every Linux we run on.
const TICKS_PER_SECOND: u64 = 100;

/// What the node as a whole uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeUsage {
    /// Processor time so far.
    pub cpu_ns: u64,
    /// Memory that cannot be taken back.
    pub working_set_bytes: u64,
    /// Memory that could still be given out.
    pub available_bytes: u64,
}

impl NodeUsage {
    /// From the texts of `/proc/stat` and `/proc/meminfo`.
    #[must_use]
    pub fn parse(stat: &str, meminfo: &str) -> Self {
        let cpu = stat.lines().find_map(|line| line.strip_prefix("cpu "));
        let fields: Vec<u64> =
            cpu.unwrap_or_default().split_whitespace().filter_map(|n| n.parse().ok()).collect();
        // user nice system idle iowait irq softirq steal
        let busy: u64 = [0, 1, 2, 5, 6, 7].iter().filter_map(|i| fields.get(*i)).sum();
        let kib = |name: &str| {
            let line = meminfo.lines().find_map(|line| line.strip_prefix(name));
            let number = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
            number.unwrap_or(0) * 1024
        };
        let (total, available) = (kib("MemTotal:"), kib("MemAvailable:"));
        Self {
            cpu_ns: busy * (1_000_000_000 / TICKS_PER_SECOND),
            working_set_bytes: total.saturating_sub(available),
            available_bytes: available,
        }
    }
}

/// One look at everything.
#[derive(Clone, Debug)]
pub struct Sample {
    /// When.
    pub at: Timestamp,
    /// The node.
    pub node: NodeUsage,
    /// Every running container.
    pub containers: Vec<Usage>,
}

fn seconds(ns: u64) -> String {
    format!("{}", ns as f64 / NANO)
}

/// Writes one metric: its name, type and help, then its values by labels.
fn family(page: &mut String, at: Timestamp, head: (&str, &str, &str), rows: Vec<(String, String)>) {
    let ((name, kind, help), at) = (head, at.as_millisecond());
    // Writing to a String cannot fail.
    let mut put = |line: std::fmt::Arguments<'_>| page.write_fmt(line).is_ok();
    put(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
    for (labels, value) in rows {
        put(format_args!("{name}{labels} {value} {at}\n"));
    }
}

/// The metrics of `/metrics/resource`, which `kubectl top` lives on.
#[must_use]
pub fn resource_metrics(sample: &Sample) -> String {
    let mut page = String::new();
    let mut pods: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for c in &sample.containers {
        let pod = pods.entry((&c.namespace, &c.pod)).or_default();
        pod.0 += c.cpu_ns;
        pod.1 += c.working_set_bytes;
    }
    let containers = || sample.containers.iter();
    let of_container = |c: &Usage| {
        format!("{{container={:?},namespace={:?},pod={:?}}}", c.container, c.namespace, c.pod)
    };
    let of_pod = |(ns, name): &(&str, &str)| format!("{{namespace={ns:?},pod={name:?}}}");
    let mut family = |name: &str, kind: &str, help: &str, rows: Vec<(String, String)>| {
        family(&mut page, sample.at, (name, kind, &format!("[STABLE] {help}")), rows);
    };
    family(
        "container_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed by the container in core-seconds",
        containers().map(|c| (of_container(c), seconds(c.cpu_ns))).collect(),
    );
    family(
        "container_memory_working_set_bytes",
        "gauge",
        "Current working set of the container in bytes",
        containers().map(|c| (of_container(c), c.working_set_bytes.to_string())).collect(),
    );
    family(
        "node_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed by the node in core-seconds",
        vec![(String::new(), seconds(sample.node.cpu_ns))],
    );
    family(
        "node_memory_working_set_bytes",
        "gauge",
        "Current working set of the node in bytes",
        vec![(String::new(), sample.node.working_set_bytes.to_string())],
    );
    family(
        "pod_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed by the pod in core-seconds",
        pods.iter().map(|(pod, used)| (of_pod(pod), seconds(used.0))).collect(),
    );
    family(
        "pod_memory_working_set_bytes",
        "gauge",
        "Current working set of the pod in bytes",
        pods.iter().map(|(pod, used)| (of_pod(pod), used.1.to_string())).collect(),
    );
    page.push_str("# HELP resource_scrape_error [STABLE] 1 if there was an error while getting ");
    page.push_str("container metrics, 0 otherwise\n# TYPE resource_scrape_error gauge\n");
    page.push_str("resource_scrape_error 0\n");
    page
}

/// What `/metrics` has of pods and of the `VolumeStats` of their claims, under the names that the usual alerts ask for.
#[must_use]
pub fn kubelet_metrics(pods: &[Arc<Pod>], claims: &[(String, Value)]) -> String {
    let phases = pods.iter().filter_map(|pod| pod.status.as_ref()?.phase.as_deref());
    let running = phases.filter(|phase| *phase == "Running").count();
    let mut page = format!("# TYPE kubelet_running_pods gauge\nkubelet_running_pods {running}\n");
    let labels =
        |of: &Value| format!("namespace={},persistentvolumeclaim={}", of["namespace"], of["name"]);
    // Each once, however many pods have it.
    let claims: BTreeMap<_, _> =
        claims.iter().map(|(_, stats)| (labels(&stats["pvcRef"]), stats)).collect();
    for (name, field) in [
        ("available_bytes", "availableBytes"),
        ("capacity_bytes", "capacityBytes"),
        ("used_bytes", "usedBytes"),
        ("inodes", "inodes"),
        ("inodes_free", "inodesFree"),
        ("inodes_used", "inodesUsed"),
    ] {
        page.push_str(&format!("# TYPE kubelet_volume_stats_{name} gauge\n"));
        for (labels, stats) in &claims {
            page.push_str(&format!("kubelet_volume_stats_{name}{{{labels}}} {}\n", stats[field]));
        }
    }
    page
}

/// What a pod has received and sent, by interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Traffic {
    /// Its name.
    pub pod: String,
    /// Its namespace.
    pub namespace: String,
    /// Id of its sandbox.
    pub sandbox: String,
    /// The interface, and its numbers in the order of `/proc/net/dev`.
    pub interfaces: Vec<(String, Vec<u64>)>,
}

/// The interfaces in a text of `/proc/net/dev`, without the loopback.
#[must_use]
pub fn interfaces(text: &str) -> Vec<(String, Vec<u64>)> {
    let rows = text.lines().filter_map(|line| line.split_once(':'));
    let numbers = |rest: &str| rest.split_whitespace().filter_map(|n| n.parse().ok()).collect();
    let rows = rows.map(|(name, rest)| (name.trim().to_owned(), numbers(rest)));
    rows.filter(|(name, _)| name != "lo").collect()
}

/// One column of `/proc/net/dev` for all pods.
fn column_of(traffic: &[Traffic], column: usize) -> Vec<(String, String)> {
    let rows = traffic.iter().flat_map(|of| {
        let (id, namespace, pod) = (&of.sandbox, &of.namespace, &of.pod);
        of.interfaces.iter().filter_map(move |(interface, numbers)| {
            let labels = format!(
                "{{container=\"\",id={:?},image=\"\",interface={interface:?},name={id:?},namespace={namespace:?},pod={pod:?}}}",
                format!("/{id}"),
            );
            Some((labels, numbers.get(column)?.to_string()))
        })
    });
    rows.collect()
}

/// The metrics of `/metrics/cadvisor` that dashboards are made of. `images` has the image of each container by id.
#[must_use]
pub fn cadvisor_metrics(
    sample: &Sample,
    images: &HashMap<String, String>,
    traffic: &[Traffic],
) -> String {
    let mut page = String::new();
    let labels = |c: &Usage, more: &str| {
        let image = images.get(&c.id).map_or("", String::as_str);
        let (container, id, namespace, pod) = (&c.container, &c.id, &c.namespace, &c.pod);
        format!(
            "{{container={container:?},{more}id={:?},image={image:?},name={id:?},namespace={namespace:?},pod={pod:?}}}",
            format!("/{id}"),
        )
    };
    let of = |more: &str, value: fn(&Usage) -> String| -> Vec<(String, String)> {
        sample.containers.iter().map(|c| (labels(c, more), value(c))).collect()
    };
    let mut put = |name: &str, kind: &str, help: &str, rows: Vec<(String, String)>| {
        family(&mut page, sample.at, (name, kind, help), rows);
    };
    put(
        "container_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed in seconds.",
        of("cpu=\"total\",", |c| seconds(c.cpu_ns)),
    );
    type Value = fn(&Usage) -> String;
    let gauges: [(&str, &str, Value); 4] = [
        ("container_memory_working_set_bytes", "Current working set in bytes.", |c| {
            c.working_set_bytes.to_string()
        }),
        (
            "container_memory_usage_bytes",
            "Current memory usage in bytes, including all memory regardless of when it was accessed",
            |c| c.memory_bytes.to_string(),
        ),
        ("container_memory_rss", "Size of RSS in bytes.", |c| c.rss_bytes.to_string()),
        (
            "container_fs_usage_bytes",
            "Number of bytes that are consumed by the container on this filesystem.",
            |c| c.disk_bytes.to_string(),
        ),
    ];
    for (name, help, value) in gauges {
        put(name, "gauge", help, of("", value));
    }
    // Columns of `/proc/net/dev`.
    for (column, name, what) in [
        (0, "receive_bytes", "bytes received"),
        (1, "receive_packets", "packets received"),
        (2, "receive_errors", "errors encountered while receiving"),
        (3, "receive_packets_dropped", "packets dropped while receiving"),
        (8, "transmit_bytes", "bytes transmitted"),
        (9, "transmit_packets", "packets transmitted"),
        (10, "transmit_errors", "errors encountered while transmitting"),
        (11, "transmit_packets_dropped", "packets dropped while transmitting"),
    ] {
        let (name, help) =
            (format!("container_network_{name}_total"), format!("Cumulative count of {what}"));
        put(&name, "counter", &help, column_of(traffic, column));
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from).to_string();
    put("machine_cpu_cores", "gauge", "Number of logical CPU cores.", vec![(String::new(), cores)]);
    let memory = sample.node.working_set_bytes + sample.node.available_bytes;
    let memory = vec![(String::new(), memory.to_string())];
    put("machine_memory_bytes", "gauge", "Amount of memory installed on the machine.", memory);
    page
}

/// The kubelet's `/stats/summary`.
#[must_use]
pub fn summary(node: &str, sample: &Sample, before: Option<&Sample>, traffic: &[Traffic]) -> Value {
    let passed = before.map(|b| sample.at.duration_since(b.at).as_secs_f64()).unwrap_or_default();
    let rate = |now: u64, then: Option<u64>| {
        let used = then.filter(|_| passed > 0.0).map(|then| now.saturating_sub(then))?;
        Some((used as f64 / passed) as u64)
    };
    let at = apimachinery::time::format(sample.at);
    let cpu = |total: u64, then: Option<u64>| {
        json!({"time": at, "usageNanoCores": rate(total, then).unwrap_or(0),
            "usageCoreNanoSeconds": total})
    };
    let old: HashMap<(&str, &str), u64> = before
        .iter()
        .flat_map(|b| &b.containers)
        .map(|c| ((c.uid.as_str(), c.container.as_str()), c.cpu_ns))
        .collect();
    let used = |all: &[&Usage], disk: &str| {
        let sum = |of: fn(&Usage) -> u64| all.iter().map(|c| of(c)).sum::<u64>();
        let then =
            all.iter().map(|c| old.get(&(c.uid.as_str(), c.container.as_str())).copied()).sum();
        json!({
            "cpu": cpu(sum(|c| c.cpu_ns), then),
            "memory": {"time": at, "workingSetBytes": sum(|c| c.working_set_bytes),
                "usageBytes": sum(|c| c.memory_bytes), "rssBytes": sum(|c| c.rss_bytes)},
            disk: {"time": at, "usedBytes": sum(|c| c.disk_bytes), "inodesUsed": sum(|c| c.inodes)},
        })
    };
    let container = |c: &&Usage| {
        let mut shown = used(&[c], "rootfs");
        shown["name"] = json!(c.container);
        shown
    };
    let mut all = Vec::from_iter(&sample.containers);
    all.sort_by_key(|c| &c.uid);
    let pods = all.chunk_by(|a, b| a.uid == b.uid).map(|all| {
        let (of, mut shown) = (all[0], used(all, "ephemeral-storage"));
        shown["podRef"] = json!({"name": of.pod, "namespace": of.namespace, "uid": of.uid});
        shown["containers"] = all.iter().map(container).collect();
        let own = traffic.iter().filter(|t| t.pod == of.pod && t.namespace == of.namespace);
        if let Some((name, n)) = own.flat_map(|t| &t.interfaces).find(|(name, _)| name == "eth0") {
            shown["network"] = json!({"time": at, "name": name, "rxBytes": n.first(), "rxErrors": n.get(2),
                "txBytes": n.get(8), "txErrors": n.get(10)});
        }
        shown
    });
    json!({
        "node": {
            "nodeName": node,
            "cpu": cpu(sample.node.cpu_ns, before.map(|b| b.node.cpu_ns)),
            "memory": {
                "time": at,
                "availableBytes": sample.node.available_bytes,
                "workingSetBytes": sample.node.working_set_bytes,
            },
        },
        "pods": pods.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(second: i64, cpu_ns: u64) -> Sample {
        let usage = |container: &str| Usage {
            pod: "web".into(),
            namespace: "d".into(),
            uid: "u".into(),
            container: container.into(),
            cpu_ns,
            working_set_bytes: 1000,
            ..Default::default()
        };
        Sample {
            at: Timestamp::from_second(1_700_000_000 + second).unwrap(),
            node: NodeUsage::parse(
                "cpu  100 0 50 900 10 0 0 0 0 0\n",
                "MemTotal: 100 kB\nMemAvailable: 60 kB\n",
            ),
            containers: vec![usage("a"), usage("b")],
        }
    }

    #[test]
    fn the_node_counts_what_is_busy() {
        let node = sample(0, 0).node;
        assert_eq!((node.cpu_ns, node.working_set_bytes), (1_500_000_000, 40 << 10));
    }

    #[test]
    fn metrics_name_containers_and_sum_pods() {
        let page = resource_metrics(&sample(0, 1_500_000_000));
        let container =
            r#"container_cpu_usage_seconds_total{container="a",namespace="d",pod="web"} 1.5 "#;
        assert!(page.contains(container), "{page}");
        assert!(page.contains(r#"pod_cpu_usage_seconds_total{namespace="d",pod="web"} 3 "#));
        assert!(page.contains(r#"pod_memory_working_set_bytes{namespace="d",pod="web"} 2000 "#));
    }

    #[test]
    fn containers_are_shown_with_images_and_pods_with_traffic() {
        let text = "Inter-| Receive\n face |bytes\n  lo: 9 9 9 9 0 0 0 0 9 9 9 9 0 0 0 0\n\
                    eth0: 10 1 2 3 0 0 0 0 20 4 5 6 0 0 0 0\n";
        let traffic = Traffic {
            pod: "web".into(),
            namespace: "d".into(),
            sandbox: "s".into(),
            interfaces: interfaces(text),
        };
        let mut sample = sample(0, 1_500_000_000);
        sample.containers[0].id = "c1".into();
        let images = HashMap::from([("c1".to_owned(), "r/web:1".to_owned())]);
        let page = cadvisor_metrics(&sample, &images, &[traffic]);
        let cpu = r#"container_cpu_usage_seconds_total{container="a",cpu="total",id="/c1",image="r/web:1",name="c1",namespace="d",pod="web"} 1.5 "#;
        assert!(page.contains(cpu), "{page}");
        let sent = r#"container_network_transmit_bytes_total{container="",id="/s",image="",interface="eth0",name="s",namespace="d",pod="web"} 20 "#;
        assert!(page.contains(sent), "{page}");
        assert!(!page.contains("interface=\"lo\""), "{page}");
    }

    #[test]
    fn the_summary_has_rates_from_two_samples() {
        let (before, now) = (sample(0, 1_000_000_000), sample(10, 3_000_000_000));
        let page = summary("n1", &now, Some(&before), &[]);
        let container = &page["pods"][0]["containers"][0];
        assert_eq!(container["cpu"]["usageNanoCores"], 200_000_000);
        assert_eq!(page["pods"][0]["podRef"]["uid"], "u");
        assert_eq!(page["node"]["memory"]["workingSetBytes"], 40 << 10);
    }

    #[test]
    fn a_claim_of_two_pods_is_measured_once() {
        let stats = json!({"pvcRef": {"namespace": "n", "name": "c"}, "usedBytes": 7});
        let page = kubelet_metrics(&[], &["a", "b"].map(|uid| (uid.to_owned(), stats.clone())));
        let row = r#"kubelet_volume_stats_used_bytes{namespace="n",persistentvolumeclaim="c"} 7"#;
        assert_eq!(page.matches(row).count(), 1, "{page}");
    }
}
