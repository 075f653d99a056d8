//! Host information read from `/proc` and `/sys`. It takes the place of cAdvisor's `MachineInfo`.

use std::collections::BTreeMap;
use std::path::Path;

use collect_btree::CollectBTree as _;
use procfs::sys::kernel::{pid_max, threads_max};
use procfs::{Current as _, LoadAverage, Meminfo};

/// A snapshot of the host's capacity, usage and identity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineInfo {
    /// The number of logical CPUs.
    pub cpus: i64,
    /// Total memory.
    pub memory_bytes: i64,
    /// Total swap.
    pub swap_bytes: i64,
    /// Available memory (`MemAvailable`).
    pub available_bytes: i64,
    /// The size of the file system.
    pub disk_bytes: i64,
    /// The space available on the file system.
    pub disk_free_bytes: i64,
    /// The total number of inodes, or 0 if the file system has no limit.
    pub inodes: i64,
    /// The number of free inodes.
    pub inodes_free: i64,
    /// The maximum number of processes and threads.
    pub pids: i64,
    /// The number of PIDs still available.
    pub pids_free: i64,
    /// The bytes reserved for huge pages, by page size in bytes.
    pub huge_pages: BTreeMap<i64, i64>,
    /// Whether AppArmor is enabled.
    pub apparmor: bool,
    /// Whether the agent runs in a user namespace, as in a system container.
    pub is_in_user_namespace: bool,
    /// The contents of `/etc/machine-id`.
    pub machine_id: String,
    /// The kernel's boot ID.
    pub boot_id: String,
    /// The DMI product UUID, or the machine ID if there is none.
    pub system_uuid: String,
    /// The kernel release, such as `6.1.0-18-amd64`.
    pub kernel: String,
    /// The OS name, such as `Debian GNU/Linux 12 (bookworm)`.
    pub os: String,
    /// The host's DNS resolver settings.
    pub resolver: DnsSettings,
}

impl MachineInfo {
    /// Reads the host's state and that of the file system containing `data_dir`. Unreadable values
    /// are left empty. Blocks briefly.
    #[must_use]
    pub fn read(data_dir: &Path) -> Self {
        let read_file = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let read_trimmed = |path: &str| read_file(path).trim().to_owned();
        let meminfo = Meminfo::current().ok();
        let memory = |field: fn(&Meminfo) -> u64| meminfo.as_ref().map_or(0, field).cast_signed();

        // In a container, the root cgroup has the host's limit. Its page cache is available too.
        let mut memory_bytes = memory(|meminfo| meminfo.mem_total);
        let mut available_bytes = memory(|meminfo| meminfo.mem_available.unwrap_or(0));
        if let Some(root) = super::cgroup::MemoryUse::read("")
            && let Some(limit) = root.limit.filter(|limit| *limit < memory_bytes)
        {
            memory_bytes = limit;
            available_bytes =
                available_bytes.min(limit - root.used + root.inactive_file + root.active_file);
        }

        // If the directory does not exist yet, use its nearest existing ancestor.
        let existing_dir = data_dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("/"));
        let disk = nix::sys::statvfs::statvfs(existing_dir).ok();
        let bytes = |blocks: u64, size: u64| i64::try_from(blocks * size).unwrap_or(i64::MAX);
        let inodes = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);

        let pids = pid_max().map_or(0, i64::from).min(threads_max().map_or(0, i64::from));
        // Despite its name, `max` is the number of threads that exist.
        let threads = LoadAverage::current().map_or(0, |load| i64::from(load.max));

        let uuid = read_trimmed("/sys/class/dmi/id/product_uuid");
        let machine_id = read_trimmed("/etc/machine-id");

        Self {
            cpus: std::thread::available_parallelism().map_or(1, |n| n.get() as i64),
            memory_bytes,
            swap_bytes: memory(|meminfo| meminfo.swap_total),
            // The initial namespace maps all IDs.
            is_in_user_namespace: std::fs::read_to_string("/proc/self/uid_map")
                .is_ok_and(|map| !map.contains("4294967295")),
            available_bytes,
            disk_bytes: disk.map_or(0, |d| bytes(d.blocks(), d.fragment_size())),
            disk_free_bytes: disk.map_or(0, |d| bytes(d.blocks_available(), d.fragment_size())),
            inodes: disk.map_or(0, |d| inodes(d.files())),
            inodes_free: disk.map_or(0, |d| inodes(d.files_available())),
            pids,
            pids_free: pids - threads,
            huge_pages: read_huge_pages(Path::new("/sys/kernel/mm/hugepages")),
            apparmor: read_trimmed("/sys/module/apparmor/parameters/enabled") == "Y"
                && Path::new("/sys/kernel/security/apparmor").exists(),
            system_uuid: if uuid.is_empty() { machine_id.clone() } else { uuid },
            machine_id,
            boot_id: read_trimmed("/proc/sys/kernel/random/boot_id"),
            kernel: read_trimmed("/proc/sys/kernel/osrelease"),
            os: os_name(&read_file("/etc/os-release")),
            resolver: DnsSettings::read_host(),
        }
    }

    /// Returns whether the kernel supports recursive read-only mounts, which need `mount_setattr`
    /// (Linux 5.12).
    #[must_use]
    pub fn supports_recursive_read_only(&self) -> bool {
        let mut numbers = self.kernel.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
        (numbers.next(), numbers.next()) >= (Some(5), Some(12))
    }

    /// Returns the CPU architecture by its Go name, as images use it.
    #[must_use]
    pub fn architecture() -> &'static str {
        match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    }
}

/// Returns the reserved bytes per page size, from directories such as `hugepages-2048kB`.
pub(crate) fn read_huge_pages(dir: &Path) -> BTreeMap<i64, i64> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let read = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let kib = name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse::<i64>().ok()?;
        let count = std::fs::read_to_string(entry.path().join("nr_hugepages")).ok()?;
        Some((kib * 1024, count.trim().parse::<i64>().ok()? * kib * 1024))
    };
    entries.filter_map(read).collect_map()
}

/// Returns a field of a NUMA node's `meminfo` in bytes, or 0 if it is missing.
pub(crate) fn meminfo_bytes(meminfo: &str, name: &str) -> i64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|rest| rest.split_whitespace().next()?.parse::<i64>().ok());
    number.unwrap_or(0) * 1024
}

fn os_name(release: &str) -> String {
    let name = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.unwrap_or("Linux").trim_matches('"').to_owned()
}

/// Replaces the systemd-resolved stub with its upstream servers, because pods cannot reach the
/// host's loopback address.
fn bypass_resolved_stub(host_dns: DnsSettings, resolved_conf: &str) -> DnsSettings {
    if host_dns.servers == ["127.0.0.53"] && !resolved_conf.is_empty() {
        parse_resolv_conf(resolved_conf)
    } else {
        host_dns
    }
}

/// Parses a `resolv.conf` file.
#[must_use]
pub fn parse_resolv_conf(text: &str) -> DnsSettings {
    let mut dns = DnsSettings::default();
    for line in text.lines() {
        let mut words = line.split_whitespace().map(str::to_owned);
        match words.next().as_deref() {
            Some("nameserver") => dns.servers.extend(words.next()),
            Some("search" | "domain") => dns.searches = words.filter(|name| name != ".").collect(),
            Some("options") => dns.options.extend(words),
            _ => {}
        }
    }

    dns
}

/// Returns whether SELinux is enabled.
pub(crate) fn has_selinux() -> bool {
    Path::new("/sys/fs/selinux/enforce").exists()
}

/// Resolver settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsSettings {
    /// Name servers.
    pub servers: Vec<String>,
    /// Search domains.
    pub searches: Vec<String>,
    /// Resolver options, such as `ndots:5`.
    pub options: Vec<String>,
}

impl DnsSettings {
    /// Reads the host's settings. They are empty if `resolv.conf` is unreadable.
    pub(crate) fn read_host() -> Self {
        let read_file = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        bypass_resolved_stub(
            parse_resolv_conf(&read_file("/etc/resolv.conf")),
            &read_file("/run/systemd/resolve/resolv.conf"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_and_pids_of_this_host_are_read() {
        let host = MachineInfo::read(Path::new("/"));

        assert!((1..=host.memory_bytes).contains(&host.available_bytes), "{host:?}");
        assert!((1..host.pids).contains(&host.pids_free), "{host:?}");
    }

    #[test]
    fn huge_pages_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        for (name, count) in [("hugepages-2048kB", "3\n"), ("hugepages-1048576kB", "0\n")] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
            std::fs::write(dir.path().join(name).join("nr_hugepages"), count).unwrap();
        }

        assert_eq!(read_huge_pages(dir.path()), [(2 << 20, 6 << 20), (1 << 30, 0)].into());
    }

    #[test]
    fn recursive_read_only_requires_linux_5_12() {
        for (kernel, expected) in
            [("5.10.0-30-amd64", false), ("5.12", true), ("6.1.0", true), ("", false)]
        {
            let host = MachineInfo { kernel: kernel.to_owned(), ..MachineInfo::default() };
            assert_eq!(host.supports_recursive_read_only(), expected, "{kernel}");
        }
    }

    #[test]
    fn resolv_conf_is_parsed() {
        let dns = parse_resolv_conf(
            "# x\nsearch a.example b.example\nnameserver 192.0.2.53\noptions edns0\n",
        );
        assert_eq!(dns.servers, ["192.0.2.53"]);
        assert_eq!(dns.searches, ["a.example", "b.example"]);
        assert_eq!(dns.options, ["edns0"]);
    }
}
