//! Renders node and pod resource usage as the Summary API and as Prometheus metrics.
//!
//! The functions are pure. Rates are computed from two samples.
//!
//! Upstream: `pkg/kubelet/server/stats` and `pkg/kubelet/metrics/collectors`.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use procfs::net::DeviceStatus;
use procfs::{KernelStats, Meminfo};
use serde_json::{Value, json};

use crate::host::cgroup::pressure::{self, Pressure, ResourcePressure};
use crate::host::cgroup::usage::{CgroupUsage, DeviceIo};
use crate::runtime::ContainerStats;

const NANOS_PER_SECOND: f64 = 1e9;

/// `USER_HZ`, the unit of `/proc/stat`. It is 100 on all supported platforms.
const TICKS_PER_SECOND: u64 = 100;

/// The resource usage of the whole node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeUsage {
    /// The cumulative CPU time in nanoseconds.
    pub cpu_ns: u64,
    /// The memory working set.
    pub working_set_bytes: u64,
    /// The available memory.
    pub available_bytes: u64,
    /// The total memory usage, including the page cache.
    pub memory_bytes: u64,
    /// The anonymous memory.
    pub rss_bytes: u64,
    /// When the host booted.
    pub boot_time: Option<Timestamp>,
}

impl NodeUsage {
    /// Computes the usage from `/proc/stat` and `/proc/meminfo`.
    #[must_use]
    pub fn new(kernel: &KernelStats, memory: &Meminfo) -> Self {
        let cpu = &kernel.total;
        let interrupted: u64 = [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum();
        let busy = cpu.user + cpu.nice + cpu.system + interrupted;
        let available = memory.mem_available.unwrap_or(0);

        Self {
            cpu_ns: busy * (1_000_000_000 / TICKS_PER_SECOND),
            working_set_bytes: memory.mem_total.saturating_sub(available),
            available_bytes: available,
            memory_bytes: memory.mem_total.saturating_sub(memory.mem_free),
            rss_bytes: memory.anon_pages.unwrap_or(0),
            boot_time: Timestamp::from_second(kernel.btime.cast_signed()).ok(),
        }
    }
}

/// The usage of the node and its containers at one time.
#[derive(Clone, Debug)]
pub struct StatsSample {
    /// The time of the sample.
    pub timestamp: Timestamp,
    /// The node's usage.
    pub node: NodeUsage,
    /// The usage of each running container.
    pub containers: Vec<ContainerStats>,
}

fn format_seconds(ns: u64) -> String {
    format!("{}", ns as f64 / NANOS_PER_SECOND)
}

/// The `# HELP` and `# TYPE` lines of a metric family.
struct MetricHeader<'a> {
    name: &'a str,
    kind: &'a str,
    help: &'a str,
}

/// Writes one metric family. `rows` are labels and values.
fn write_metric_family(
    output: &mut String,
    timestamp: Timestamp,
    header: MetricHeader<'_>,
    rows: Vec<(String, String)>,
) {
    let MetricHeader { name, kind, help } = header;
    let timestamp = timestamp.as_millisecond();

    // Writing to a String cannot fail.
    let mut write = |line: std::fmt::Arguments<'_>| output.write_fmt(line).is_ok();
    write(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));

    for (labels, value) in rows {
        write(format_args!("{name}{labels} {value} {timestamp}\n"));
    }
}

/// Renders `/metrics/resource`, which metrics-server and thus `kubectl top` rely on.
#[must_use]
pub fn resource_metrics(sample: &StatsSample) -> String {
    let mut output = String::new();
    // Sum the CPU time and the working set of each pod's containers.
    let mut pods: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for c in &sample.containers {
        let pod = pods.entry((&c.namespace, &c.pod)).or_default();
        pod.0 += c.cpu_ns;
        pod.1 += c.working_set_bytes;
    }

    let containers = || sample.containers.iter();
    let container_labels = |c: &ContainerStats| {
        format!("{{container={:?},namespace={:?},pod={:?}}}", c.container, c.namespace, c.pod)
    };
    let pod_labels = |(ns, name): &(&str, &str)| format!("{{namespace={ns:?},pod={name:?}}}");

    let mut family = |name: &str, kind: &str, help: &str, rows: Vec<(String, String)>| {
        write_metric_family(
            &mut output,
            sample.timestamp,
            MetricHeader { name, kind, help: &format!("[STABLE] {help}") },
            rows,
        );
    };

    family(
        "container_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed by the container in core-seconds",
        containers().map(|c| (container_labels(c), format_seconds(c.cpu_ns))).collect(),
    );

    family(
        "container_memory_working_set_bytes",
        "gauge",
        "Current working set of the container in bytes",
        containers().map(|c| (container_labels(c), c.working_set_bytes.to_string())).collect(),
    );

    family(
        "node_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed by the node in core-seconds",
        vec![(String::new(), format_seconds(sample.node.cpu_ns))],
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
        pods.iter().map(|(pod, used)| (pod_labels(pod), format_seconds(used.0))).collect(),
    );

    family(
        "pod_memory_working_set_bytes",
        "gauge",
        "Current working set of the pod in bytes",
        pods.iter().map(|(pod, used)| (pod_labels(pod), used.1.to_string())).collect(),
    );

    output.push_str("# HELP resource_scrape_error [STABLE] 1 if there was an error while getting ");
    output.push_str("container metrics, 0 otherwise\n# TYPE resource_scrape_error gauge\n");
    output.push_str("resource_scrape_error 0\n");
    output
}

/// The network statistics of one pod.
#[derive(Clone, Debug)]
pub struct PodNetworkStats {
    /// The pod name.
    pub pod: String,
    /// The pod namespace.
    pub namespace: String,
    /// The sandbox ID.
    pub sandbox: String,
    /// The counters of each interface, by name.
    pub interfaces: BTreeMap<String, DeviceStatus>,
}

/// Selects one counter of an interface.
type NetworkCounter = fn(&DeviceStatus) -> u64;

/// Returns the metric rows of one counter for all pods, omitting their loopback interfaces.
fn network_rows(
    network_stats: &[PodNetworkStats],
    counter: NetworkCounter,
) -> Vec<(String, String)> {
    let rows = network_stats.iter().flat_map(|pod_stats| {
        let id = &pod_stats.sandbox;
        let namespace = &pod_stats.namespace;
        let pod = &pod_stats.pod;

        let interfaces = pod_stats.interfaces.iter().filter(|(name, _)| *name != "lo");
        interfaces.map(move |(interface, device)| {
            let labels = format!(
                "{{container=\"\",id={:?},image=\"\",interface={interface:?},\
                 name={id:?},namespace={namespace:?},pod={pod:?}}}",
                format!("/{id}"),
            );
            (labels, counter(device).to_string())
        })
    });

    rows.collect()
}

/// Returns cAdvisor's labels of a container. `extra_labels` is empty or ends with a comma.
fn cadvisor_labels(
    stats: &ContainerStats,
    images: &HashMap<String, String>,
    extra_labels: &str,
) -> String {
    let ContainerStats { container, id, namespace, pod, .. } = stats;
    let image = images.get(id).map_or("", String::as_str);

    format!(
        "{{container={container:?},{extra_labels}id={:?},image={image:?},\
         name={id:?},namespace={namespace:?},pod={pod:?}}}",
        format!("/{id}"),
    )
}

/// Renders the families of `/metrics/cadvisor` that come from cgroups. `images` and `usage` are
/// keyed by container ID.
#[must_use]
pub fn cadvisor_cgroup_metrics(
    sample: &StatsSample,
    images: &HashMap<String, String>,
    usage: &HashMap<String, CgroupUsage>,
) -> String {
    let mut output = String::new();
    let containers = || sample.containers.iter().filter_map(|c| Some((c, usage.get(&c.id)?)));
    let mut write = |name: &str, help: &str, rows: Vec<(String, String)>| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        write_metric_family(&mut output, sample.timestamp, MetricHeader { name, kind, help }, rows);
    };

    type UsageValue = fn(&CgroupUsage) -> Option<String>;
    let by_container: [(&str, &str, UsageValue); 5] = [
        ("container_cpu_cfs_periods_total", "Number of elapsed enforcement periods.", |usage| {
            Some(usage.throttling?.periods.to_string())
        }),
        ("container_cpu_cfs_throttled_periods_total", "Number of throttled periods.", |usage| {
            Some(usage.throttling?.throttled_periods.to_string())
        }),
        ("container_cpu_cfs_throttled_seconds_total", "Time spent throttled.", |usage| {
            Some(format_seconds(usage.throttling?.throttled_ns))
        }),
        ("container_memory_cache", "Page cache in bytes.", |usage| {
            Some(usage.cache_bytes?.to_string())
        }),
        ("container_memory_swap", "Swap usage in bytes.", |usage| {
            Some(usage.swap_bytes?.to_string())
        }),
    ];
    for (name, help, value) in by_container {
        let rows = containers()
            .filter_map(|(c, usage)| Some((cadvisor_labels(c, images, ""), value(usage)?)));
        write(name, help, rows.collect());
    }

    type StallMicros = fn(ResourcePressure) -> u64;
    let stalls: [(&str, &str, StallMicros); 2] = [
        ("waiting", "some", |pressure| pressure.some.total),
        ("stalled", "all", |pressure| pressure.full.total),
    ];
    for (index, resource) in pressure::RESOURCES.into_iter().enumerate() {
        for (state, tasks, micros) in stalls {
            let rows = containers().filter_map(|(c, usage)| {
                Some((
                    cadvisor_labels(c, images, ""),
                    format_seconds(micros(usage.pressure[index]?) * 1000),
                ))
            });
            let name = format!("container_pressure_{resource}_{state}_seconds_total");
            write(
                &name,
                &format!("Time for which {tasks} tasks have waited for {resource}."),
                rows.collect(),
            );
        }
    }

    type IoValue = fn(&DeviceIo) -> u64;
    let by_device: [(&str, &str, IoValue); 4] = [
        ("container_fs_reads_total", "Number of completed reads.", |io| io.reads),
        ("container_fs_writes_total", "Number of completed writes.", |io| io.writes),
        ("container_fs_reads_bytes_total", "Number of bytes read.", |io| io.read_bytes),
        ("container_fs_writes_bytes_total", "Number of bytes written.", |io| io.written_bytes),
    ];
    for (name, help, value) in by_device {
        let rows = containers().flat_map(|(c, usage)| {
            usage.io.iter().map(move |(device, io)| {
                (cadvisor_labels(c, images, &format!("device={device:?},")), value(io).to_string())
            })
        });
        write(name, help, rows.collect());
    }

    output
}

/// Renders the commonly used subset of `/metrics/cadvisor`. `images` maps container IDs to images.
#[must_use]
pub fn cadvisor_metrics(
    sample: &StatsSample,
    images: &HashMap<String, String>,
    network_stats: &[PodNetworkStats],
) -> String {
    let mut output = String::new();
    let labels = |c: &ContainerStats, extra_labels: &str| cadvisor_labels(c, images, extra_labels);

    let container_rows =
        |extra_labels: &str, value: fn(&ContainerStats) -> String| -> Vec<(String, String)> {
            sample.containers.iter().map(|c| (labels(c, extra_labels), value(c))).collect()
        };

    let mut write = |name: &str, kind: &str, help: &str, rows: Vec<(String, String)>| {
        write_metric_family(&mut output, sample.timestamp, MetricHeader { name, kind, help }, rows);
    };

    write(
        "container_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed in seconds.",
        container_rows("cpu=\"total\",", |c| format_seconds(c.cpu_ns)),
    );

    type Value = fn(&ContainerStats) -> String;
    let gauges: [(&str, &str, Value); 4] = [
        ("container_memory_working_set_bytes", "Current working set in bytes.", |c| {
            c.working_set_bytes.to_string()
        }),
        (
            "container_memory_usage_bytes",
            "Current memory usage in bytes, including all memory regardless of when it was \
             accessed",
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
        write(name, "gauge", help, container_rows("", value));
    }

    let network_counters: [(NetworkCounter, &str, &str); 8] = [
        (|device| device.recv_bytes, "receive_bytes", "bytes received"),
        (|device| device.recv_packets, "receive_packets", "packets received"),
        (|device| device.recv_errs, "receive_errors", "errors encountered while receiving"),
        (|device| device.recv_drop, "receive_packets_dropped", "packets dropped while receiving"),
        (|device| device.sent_bytes, "transmit_bytes", "bytes transmitted"),
        (|device| device.sent_packets, "transmit_packets", "packets transmitted"),
        (|device| device.sent_errs, "transmit_errors", "errors encountered while transmitting"),
        (
            |device| device.sent_drop,
            "transmit_packets_dropped",
            "packets dropped while transmitting",
        ),
    ];

    for (counter, name, description) in network_counters {
        let name = format!("container_network_{name}_total");
        let help = format!("Cumulative count of {description}");
        write(&name, "counter", &help, network_rows(network_stats, counter));
    }

    let cores = std::thread::available_parallelism().map_or(1, usize::from).to_string();
    write(
        "machine_cpu_cores",
        "gauge",
        "Number of logical CPU cores.",
        vec![(String::new(), cores)],
    );

    let memory = sample.node.working_set_bytes + sample.node.available_bytes;
    let memory = vec![(String::new(), memory.to_string())];
    write("machine_memory_bytes", "gauge", "Amount of memory installed on the machine.", memory);
    output
}

/// Renders `/stats/summary`. CPU rates are computed against the `previous` sample.
#[must_use]
pub fn summary(
    node: &str,
    sample: &StatsSample,
    previous: Option<&StatsSample>,
    network_stats: &[PodNetworkStats],
) -> Value {
    let elapsed = previous
        .map(|b| sample.timestamp.duration_since(b.timestamp).as_secs_f64())
        .unwrap_or_default();

    let rate = |current: u64, earlier: Option<u64>| {
        let usage_json =
            earlier.filter(|_| elapsed > 0.0).map(|earlier| current.saturating_sub(earlier))?;
        Some((usage_json as f64 / elapsed) as u64)
    };

    let time = apimachinery::time::format(sample.timestamp);
    let cpu = |total: u64, earlier: Option<u64>| {
        json!({"time": time, "usageNanoCores": rate(total, earlier).unwrap_or(0),
            "usageCoreNanoSeconds": total})
    };

    let previous_cpu_ns: HashMap<(&str, &str), u64> = previous
        .iter()
        .flat_map(|b| &b.containers)
        .map(|c| ((c.uid.as_str(), c.container.as_str()), c.cpu_ns))
        .collect();

    let usage_json = |containers: &[&ContainerStats], disk_field: &str| {
        let sum =
            |first: fn(&ContainerStats) -> u64| containers.iter().map(|c| first(c)).sum::<u64>();
        let earlier = containers
            .iter()
            .map(|c| previous_cpu_ns.get(&(c.uid.as_str(), c.container.as_str())).copied())
            .sum();

        json!({
            "cpu": cpu(sum(|c| c.cpu_ns), earlier),
            "memory": {"time": time, "workingSetBytes": sum(|c| c.working_set_bytes),
                "usageBytes": sum(|c| c.memory_bytes), "rssBytes": sum(|c| c.rss_bytes)},
            disk_field: {"time": time, "usedBytes": sum(|c| c.disk_bytes), "inodesUsed": sum(|c| c.inodes)},
        })
    };

    let container = |c: &&ContainerStats| {
        let mut entry = usage_json(&[c], "rootfs");
        entry["name"] = json!(c.container);
        entry
    };

    let mut containers = Vec::from_iter(&sample.containers);
    containers.sort_by_key(|c| &c.uid);

    let pods = containers.chunk_by(|a, b| a.uid == b.uid).map(|containers| {
        let first = containers[0];
        let mut entry = usage_json(containers, "ephemeral-storage");
        entry["podRef"] =
            json!({"name": first.pod, "namespace": first.namespace, "uid": first.uid});
        entry["containers"] = containers.iter().map(container).collect();

        let eth0 = network_stats
            .iter()
            .filter(|stats| stats.pod == first.pod && stats.namespace == first.namespace)
            .flat_map(|stats| &stats.interfaces)
            .find(|(name, _)| *name == "eth0");
        if let Some((name, counters)) = eth0 {
            entry["network"] = json!({
                "time": time,
                "name": name,
                "rxBytes": counters.recv_bytes,
                "rxErrors": counters.recv_errs,
                "txBytes": counters.sent_bytes,
                "txErrors": counters.sent_errs,
            });
        }

        entry
    });

    let boot_time = sample.node.boot_time.map(apimachinery::time::format);
    let all_pods = usage_json(&containers, "rootfs");
    json!({
        "node": {
            "nodeName": node,
            "startTime": boot_time,
            "systemContainers": [
                {"name": "pods", "startTime": boot_time, "cpu": all_pods["cpu"], "memory": all_pods["memory"]},
            ],
            "cpu": cpu(sample.node.cpu_ns, previous.map(|b| b.node.cpu_ns)),
            "memory": {
                "time": time,
                "availableBytes": sample.node.available_bytes,
                "workingSetBytes": sample.node.working_set_bytes,
                "usageBytes": sample.node.memory_bytes,
                "rssBytes": sample.node.rss_bytes,
            },
        },
        "pods": pods.collect::<Vec<_>>(),
    })
}

/// Adds the pressure on the node, its pods and their containers to a summary. `usage` is keyed by container ID.
pub(crate) fn add_pressure(
    summary: &mut Value,
    node: &Pressure,
    sample: &StatsSample,
    usage: &HashMap<String, CgroupUsage>,
) {
    let add = |entry: &mut Value, pressure: &Pressure| {
        for (resource, pressure) in pressure::RESOURCES.into_iter().zip(pressure) {
            if let Some(pressure) = pressure {
                entry[resource]["time"] = json!(apimachinery::time::format(sample.timestamp));
                entry[resource]["psi"] = json!(pressure);
            }
        }
    };
    add(&mut summary["node"], node);

    for pod in summary["pods"].as_array_mut().into_iter().flatten() {
        let uid = pod["podRef"]["uid"].clone();
        for container in sample.containers.iter().filter(|container| uid == container.uid) {
            let Some(usage) = usage.get(&container.id) else { continue };
            add(pod, &usage.pod_pressure);

            let entries = pod["containers"].as_array_mut().into_iter().flatten();
            entries
                .filter(|entry| entry["name"] == container.container)
                .for_each(|entry| add(entry, &usage.pressure));
        }
    }
}

/// Adds the start times of `pod` and its running containers to its entry in the summary.
pub(crate) fn add_start_times(entry: &mut Value, pod: &Pod) {
    let Some(status) = &pod.status else { return };
    entry["startTime"] = json!(status.start_time);

    let lists = [
        &status.container_statuses,
        &status.init_container_statuses,
        &status.ephemeral_container_statuses,
    ];
    for container in entry["containers"].as_array_mut().into_iter().flatten() {
        let status =
            lists.into_iter().flatten().flatten().find(|status| container["name"] == status.name);
        let started_at =
            status.and_then(|status| status.state.as_ref()?.running.as_ref()?.started_at.as_ref());
        container["startTime"] = json!(started_at);
    }
}

#[cfg(test)]
mod tests {
    use procfs::net::InterfaceDeviceStatus;
    use procfs::{Current as _, FromRead as _, FromReadSI as _, current_system_info};

    use super::*;

    fn node_usage() -> NodeUsage {
        let stat = "cpu  100 0 50 900 10 0 0 0 0 0\nctxt 1\nbtime 1600000000\nprocesses 1\n";
        let kernel = KernelStats::from_read(stat.as_bytes(), current_system_info()).unwrap();

        let mut memory = Meminfo::current().unwrap();
        memory.mem_total = 100 << 10;
        memory.mem_available = Some(60 << 10);
        NodeUsage::new(&kernel, &memory)
    }

    fn sample(second: i64, cpu_ns: u64) -> StatsSample {
        let usage = |container: &str| ContainerStats {
            pod: "web".into(),
            namespace: "d".into(),
            uid: "u".into(),
            container: container.into(),
            cpu_ns,
            working_set_bytes: 1000,
            ..Default::default()
        };

        StatsSample {
            timestamp: Timestamp::from_second(1_700_000_000 + second).unwrap(),
            node: node_usage(),
            containers: vec![usage("a"), usage("b")],
        }
    }

    #[test]
    fn node_cpu_excludes_idle_time() {
        let node = sample(0, 0).node;
        assert_eq!((node.cpu_ns, node.working_set_bytes), (1_500_000_000, 40 << 10));
    }

    #[test]
    fn resource_metrics_label_containers_and_sum_pods() {
        let output = resource_metrics(&sample(0, 1_500_000_000));
        let container =
            r#"container_cpu_usage_seconds_total{container="a",namespace="d",pod="web"} 1.5 "#;
        assert!(output.contains(container), "{output}");
        assert!(output.contains(r#"pod_cpu_usage_seconds_total{namespace="d",pod="web"} 3 "#));
        assert!(output.contains(r#"pod_memory_working_set_bytes{namespace="d",pod="web"} 2000 "#));
    }

    #[test]
    fn cadvisor_metrics_include_images_and_network() {
        let text = "Inter-| Receive\n face |bytes\n  lo: 9 9 9 9 0 0 0 0 9 9 9 9 0 0 0 0\n\
                    eth0: 10 1 2 3 0 0 0 0 20 4 5 6 0 0 0 0\n";
        let interfaces = InterfaceDeviceStatus::from_read(text.as_bytes()).unwrap();
        let network_stats = PodNetworkStats {
            pod: "web".into(),
            namespace: "d".into(),
            sandbox: "s".into(),
            interfaces: interfaces.0.into_iter().collect(),
        };

        let mut sample = sample(0, 1_500_000_000);
        sample.containers[0].id = "c1".into();

        let images = HashMap::from([("c1".to_owned(), "r/web:1".to_owned())]);
        let output = cadvisor_metrics(&sample, &images, &[network_stats]);
        let cpu = r#"container_cpu_usage_seconds_total{container="a",cpu="total",id="/c1",image="r/web:1",name="c1",namespace="d",pod="web"} 1.5 "#;
        assert!(output.contains(cpu), "{output}");

        let sent = r#"container_network_transmit_bytes_total{container="",id="/s",image="",interface="eth0",name="s",namespace="d",pod="web"} 20 "#;
        assert!(output.contains(sent), "{output}");
        assert!(!output.contains("interface=\"lo\""), "{output}");
    }

    #[test]
    fn summary_computes_rates_from_two_samples() {
        let previous = sample(0, 1_000_000_000);
        let now = sample(10, 3_000_000_000);
        let output = summary("n1", &now, Some(&previous), &[]);
        let container = &output["pods"][0]["containers"][0];
        assert_eq!(container["cpu"]["usageNanoCores"], 200_000_000);
        assert_eq!(output["pods"][0]["podRef"]["uid"], "u");
        assert_eq!(output["node"]["memory"]["workingSetBytes"], 40 << 10);
    }

    #[test]
    fn pressure_is_in_the_summary_and_the_metrics() {
        let cgroup = tempfile::tempdir().unwrap();
        let text = "some avg10=1.50 avg60=0.00 avg300=0.00 total=2500000\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=7\n";
        std::fs::write(cgroup.path().join("io.pressure"), text).unwrap();
        let pressure = pressure::of_cgroup(cgroup.path());

        let container =
            ContainerStats { id: "1".into(), container: "c".into(), ..ContainerStats::default() };
        let sample = StatsSample {
            timestamp: Timestamp::UNIX_EPOCH,
            node: NodeUsage::default(),
            containers: vec![container],
        };
        let usage = HashMap::from([(
            "1".to_owned(),
            CgroupUsage { pressure, pod_pressure: pressure, ..CgroupUsage::default() },
        )]);
        let mut output = summary("n1", &sample, None, &[]);
        add_pressure(&mut output, &pressure, &sample, &usage);

        for entry in [&output["node"], &output["pods"][0], &output["pods"][0]["containers"][0]] {
            assert_eq!(entry["io"]["psi"]["some"]["avg10"], 1.5);
            assert_eq!(entry["io"]["psi"]["full"]["total"], 7);
            assert!(entry["cpu"]["psi"].is_null());
        }
        let metrics = cadvisor_cgroup_metrics(&sample, &HashMap::new(), &usage);
        let waiting = metrics
            .lines()
            .find(|line| line.starts_with("container_pressure_io_waiting_seconds_total{"));
        assert!(waiting.unwrap().ends_with("} 2.5 0"), "{metrics}");
    }
}
