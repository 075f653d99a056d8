//! Reads the usage of a container that CRI does not report: CPU throttling, page cache, swap and
//! block I/O.
//!
//! See `Documentation/admin-guide/cgroup-v2.rst` and `cgroup-v1/` in the kernel.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use collect_btree::CollectBTree as _;

use super::pressure::{self, Pressure};
use super::{CGROUP_MOUNT, is_v2, pod_cgroup_paths};

/// How often a CPU limit has applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Throttling {
    /// The number of enforcement periods in which the container ran.
    pub periods: u64,
    /// The number of those periods in which it reached its limit.
    pub throttled_periods: u64,
    /// The total time for which it was throttled.
    pub throttled_ns: u64,
}

/// The I/O of a container on one block device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceIo {
    /// The number of completed reads.
    pub reads: u64,
    /// The number of completed writes.
    pub writes: u64,
    /// The number of bytes read.
    pub read_bytes: u64,
    /// The number of bytes written.
    pub written_bytes: u64,
}

/// The usage of one container. A value is missing if the kernel does not account for it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CgroupUsage {
    /// `None` if the container has no CPU limit.
    pub throttling: Option<Throttling>,
    /// The size of the page cache.
    pub cache_bytes: Option<u64>,
    /// The swap space in use.
    pub swap_bytes: Option<u64>,
    /// The I/O by device path, such as `/dev/sda`.
    pub io: BTreeMap<String, DeviceIo>,
    /// The pressure on the container.
    pub pressure: Pressure,
    /// The pressure on its whole pod.
    pub pod_pressure: Pressure,
}

/// Reads the usage of a container. `root` is the cgroup of all pods. Returns `None` if the
/// container has no cgroup there.
#[must_use]
pub fn read_container(root: &str, pod_uid: &str, container_id: &str) -> Option<CgroupUsage> {
    let is_v2 = is_v2();
    let dir = |controller: &str, path: &str| {
        let hierarchy = if is_v2 { "" } else { controller };
        Path::new(CGROUP_MOUNT).join(hierarchy).join(path.trim_start_matches('/'))
    };

    // The name is the ID, or a systemd scope with the ID in it. CRI-O adds one for its monitor.
    let path = pod_cgroup_paths(root, pod_uid).into_iter().find_map(|pod| {
        let children = fs::read_dir(dir("memory", &pod)).ok()?.flatten();
        let mut names = children.filter_map(|child| child.file_name().into_string().ok());
        let name = names.find(|name| name.contains(container_id) && !name.contains("conmon"))?;
        Some(format!("{pod}/{name}"))
    })?;

    let read = |file: &str| {
        let controller = file.split('.').next().unwrap_or_default();
        fs::read_to_string(dir(controller, &path).join(file)).unwrap_or_default()
    };
    let mut usage = if is_v2 { parse_v2(read) } else { parse_v1(read) };

    usage.io = usage.io.into_iter().map(|(number, io)| (device_path(&number), io)).collect_map();
    let container_dir = dir("memory", &path);
    usage.pressure = pressure::of_cgroup(&container_dir);
    usage.pod_pressure = pressure::of_cgroup(container_dir.parent()?);
    Some(usage)
}

/// Returns the path of the block device `major:minor`, or that number if sysfs does not know it.
fn device_path(number: &str) -> String {
    let target = fs::read_link(Path::new("/sys/dev/block").join(number)).ok();
    let name = target.as_deref().and_then(Path::file_name);
    name.map_or_else(|| number.to_owned(), |name| format!("/dev/{}", name.to_string_lossy()))
}

/// Returns the value of `key` in a file with one key and value per line.
fn value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

fn throttling(cpu_stat: &str, throttled_ns: Option<u64>) -> Option<Throttling> {
    Some(Throttling {
        periods: value(cpu_stat, "nr_periods").filter(|periods| *periods > 0)?,
        throttled_periods: value(cpu_stat, "nr_throttled")?,
        throttled_ns: throttled_ns?,
    })
}

fn parse_v1(read: impl Fn(&str) -> String) -> CgroupUsage {
    let cpu = read("cpu.stat");
    let memory = read("memory.stat");
    let operations = read("blkio.throttle.io_serviced");
    let bytes = read("blkio.throttle.io_service_bytes");

    // A line is `8:0 Read 12`, and the last one is `Total 12`.
    let devices = operations.lines().filter_map(|line| Some(line.split_once(" Read ")?.0));
    let io = devices.map(|device| {
        let count = |text: &str, kind: &str| value(text, &format!("{device} {kind}")).unwrap_or(0);
        let io = DeviceIo {
            reads: count(&operations, "Read"),
            writes: count(&operations, "Write"),
            read_bytes: count(&bytes, "Read"),
            written_bytes: count(&bytes, "Write"),
        };
        (device.to_owned(), io)
    });

    CgroupUsage {
        throttling: throttling(&cpu, value(&cpu, "throttled_time")),
        cache_bytes: value(&memory, "total_cache"),
        swap_bytes: value(&memory, "total_swap"),
        io: io.collect_map(),
        ..CgroupUsage::default()
    }
}

fn parse_v2(read: impl Fn(&str) -> String) -> CgroupUsage {
    let cpu = read("cpu.stat");
    let throttled_ns = value(&cpu, "throttled_usec").map(|micros| micros.saturating_mul(1000));

    // A line is `8:0 rbytes=1 wbytes=2 rios=3 wios=4 ...`.
    let io_stat = read("io.stat");
    let io = io_stat.lines().filter_map(|line| {
        let (device, fields) = line.split_once(' ')?;
        let count = |key: &str| fields.split(' ').find_map(|f| f.strip_prefix(key)?.parse().ok());
        let io = DeviceIo {
            reads: count("rios=")?,
            writes: count("wios=")?,
            read_bytes: count("rbytes=")?,
            written_bytes: count("wbytes=")?,
        };
        Some((device.to_owned(), io))
    });

    CgroupUsage {
        throttling: throttling(&cpu, throttled_ns),
        cache_bytes: value(&read("memory.stat"), "file"),
        swap_bytes: read("memory.swap.current").trim().parse().ok(),
        io: io.collect_map(),
        ..CgroupUsage::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_versions_give_the_same_usage() {
        let v1 = parse_v1(|file| {
            String::from(match file {
                "cpu.stat" => "nr_periods 10\nnr_throttled 4\nthrottled_time 7000\n",
                "memory.stat" => "cache 1\ntotal_cache 4096\ntotal_swapcached 1\ntotal_swap 512\n",
                "blkio.throttle.io_serviced" => "8:0 Read 3\n8:0 Write 4\n8:0 Total 7\nTotal 7\n",
                _ => "8:0 Read 100\n8:0 Write 200\n8:0 Total 300\nTotal 300\n",
            })
        });
        let v2 = parse_v2(|file| {
            String::from(match file {
                "cpu.stat" => "usage_usec 9\nnr_periods 10\nnr_throttled 4\nthrottled_usec 7\n",
                "memory.stat" => "file_mapped 1\nfile 4096\n",
                "memory.swap.current" => "512\n",
                _ => "8:0 rbytes=100 wbytes=200 rios=3 wios=4 dbytes=0 dios=0\n8:16 \n",
            })
        });

        let io = DeviceIo { reads: 3, writes: 4, read_bytes: 100, written_bytes: 200 };
        let expected = CgroupUsage {
            throttling: Some(Throttling { periods: 10, throttled_periods: 4, throttled_ns: 7000 }),
            cache_bytes: Some(4096),
            swap_bytes: Some(512),
            io: [("8:0".to_owned(), io)].into(),
            ..CgroupUsage::default()
        };
        assert_eq!(v1, expected);
        assert_eq!(v2, expected);
        assert_eq!(parse_v2(|_| String::new()), CgroupUsage::default());
    }
}
