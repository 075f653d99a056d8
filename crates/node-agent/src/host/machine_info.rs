//! What this machine has, as the kernel tells it.

use std::collections::BTreeMap;
use std::path::Path;

use crate::pod::runtime_config::Dns;

/// What the machine has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// Processors.
    pub cpus: i64,
    /// Memory.
    pub memory_bytes: i64,
    /// Swap.
    pub swap_bytes: i64,
    /// Memory that is still to be had.
    pub available_bytes: i64,
    /// The disk's size.
    pub disk_bytes: i64,
    /// What of it is free.
    pub disk_free_bytes: i64,
    /// How many files and directories the disk can hold; 0 where there is no limit.
    pub inodes: i64,
    /// How many more.
    pub inodes_free: i64,
    /// How many processes and threads there can be.
    pub pids: i64,
    /// How many more.
    pub pids_free: i64,
    /// Bytes set aside for huge pages, by the size of these.
    pub huge_pages: BTreeMap<i64, i64>,
    /// Whether the kernel enforces AppArmor's profiles.
    pub apparmor: bool,
    /// `/etc/machine-id`
    pub machine_id: String,
    /// This boot.
    pub boot_id: String,
    /// The mainboard's id.
    pub system_uuid: String,
    /// `6.1.0-18-amd64`
    pub kernel: String,
    /// `Debian GNU/Linux 12 (bookworm)`
    pub os: String,
    /// Resolver settings of the machine.
    pub resolver: Dns,
}

impl Machine {
    /// Looks at the machine; what cannot be read is left empty. Blocks for a moment.
    #[must_use]
    pub fn read(data_dir: &Path) -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let line = |path: &str| text(path).trim().to_owned();
        let meminfo = text("/proc/meminfo");
        // Before the directory is made, its nearest ancestor is on the same file system.
        let there = data_dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("/"));
        let disk = nix::sys::statvfs::statvfs(there).ok();
        let bytes = |blocks: u64, size: u64| i64::try_from(blocks * size).unwrap_or(i64::MAX);
        let number = |text: String| text.parse::<i64>().unwrap_or(0);
        let inodes = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        let most = ["pid_max", "threads-max"]
            .map(|name| number(line(&format!("/proc/sys/kernel/{name}"))));
        let pids = most[0].min(most[1]);
        // `0.20 0.18 0.12 1/80 11206`: threads that run, of all there are.
        let load = line("/proc/loadavg");
        let threads = load.split(['/', ' ']).nth(4).unwrap_or_default().to_owned();
        let uuid = line("/sys/class/dmi/id/product_uuid");
        let machine_id = line("/etc/machine-id");
        Self {
            cpus: std::thread::available_parallelism().map_or(1, |n| n.get() as i64),
            memory_bytes: kib(&meminfo, "MemTotal:"),
            swap_bytes: kib(&meminfo, "SwapTotal:"),
            available_bytes: kib(&meminfo, "MemAvailable:"),
            disk_bytes: disk.map_or(0, |d| bytes(d.blocks(), d.fragment_size())),
            disk_free_bytes: disk.map_or(0, |d| bytes(d.blocks_available(), d.fragment_size())),
            inodes: disk.map_or(0, |d| inodes(d.files())),
            inodes_free: disk.map_or(0, |d| inodes(d.files_available())),
            pids,
            pids_free: pids - number(threads),
            huge_pages: huge_pages(Path::new("/sys/kernel/mm/hugepages")),
            apparmor: line("/sys/module/apparmor/parameters/enabled") == "Y"
                && Path::new("/sys/kernel/security/apparmor").exists(),
            system_uuid: if uuid.is_empty() { machine_id.clone() } else { uuid },
            machine_id,
            boot_id: line("/proc/sys/kernel/random/boot_id"),
            kernel: line("/proc/sys/kernel/osrelease"),
            os: os_name(&text("/etc/os-release")),
            resolver: for_pods(
                resolver(&text("/etc/resolv.conf")),
                &text("/run/systemd/resolve/resolv.conf"),
            ),
        }
    }

    /// Whether its kernel has `mount_setattr`, by which runtimes make mounts read-only with all below them: Linux 5.12.
    #[must_use]
    pub fn mounts_recursively(&self) -> bool {
        let mut numbers = self.kernel.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
        (numbers.next(), numbers.next()) >= (Some(5), Some(12))
    }

    /// An architecture as images name it.
    #[must_use]
    pub fn architecture() -> &'static str {
        match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    }
}

/// Reads what the kernel has in directories such as `hugepages-2048kB`.
pub(crate) fn huge_pages(dir: &Path) -> BTreeMap<i64, i64> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let read = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let kib = name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse::<i64>().ok()?;
        let count = std::fs::read_to_string(entry.path().join("nr_hugepages")).ok()?;
        Some((kib * 1024, count.trim().parse::<i64>().ok()? * kib * 1024))
    };
    entries.filter_map(read).collect()
}

pub(crate) fn kib(meminfo: &str, name: &str) -> i64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|rest| rest.split_whitespace().next()?.parse::<i64>().ok());
    number.unwrap_or(0) * 1024
}

fn os_name(release: &str) -> String {
    let name = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.unwrap_or("Linux").trim_matches('"').to_owned()
}

/// A pod's loopback is not the machine's: in place of the stub of systemd-resolved it asks whom that asks.
fn for_pods(own: Dns, of_resolved: &str) -> Dns {
    if own.servers == ["127.0.0.53"] && !of_resolved.is_empty() {
        resolver(of_resolved)
    } else {
        own
    }
}

/// Reads a `resolv.conf`.
#[must_use]
pub fn resolver(text: &str) -> Dns {
    let mut dns = Dns::default();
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

/// Whether the kernel labels files and processes by SELinux.
pub(crate) fn has_selinux() -> bool {
    Path::new("/sys/fs/selinux/enforce").exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_pages_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        for (name, count) in [("hugepages-2048kB", "3\n"), ("hugepages-1048576kB", "0\n")] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
            std::fs::write(dir.path().join(name).join("nr_hugepages"), count).unwrap();
        }
        assert_eq!(huge_pages(dir.path()), [(2 << 20, 6 << 20), (1 << 30, 0)].into());
    }

    #[test]
    fn kernels_are_told_apart() {
        for (kernel, wanted) in
            [("5.10.0-30-amd64", false), ("5.12", true), ("6.1.0", true), ("", false)]
        {
            let machine = Machine { kernel: kernel.to_owned(), ..Machine::default() };
            assert_eq!(machine.mounts_recursively(), wanted, "{kernel}");
        }
    }

    #[test]
    fn resolvers_are_read() {
        let dns =
            resolver("# x\nsearch a.example b.example\nnameserver 192.0.2.53\noptions edns0\n");
        assert_eq!(dns.servers, ["192.0.2.53"]);
        assert_eq!(dns.searches, ["a.example", "b.example"]);
        assert_eq!(dns.options, ["edns0"]);
    }
}
