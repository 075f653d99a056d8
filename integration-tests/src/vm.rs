//! Runs tests in a QEMU virtual machine, for kernel features that the host lacks, such as pure
//! cgroup v2 and full capabilities.
//!
//! QEMU boots Debian's cloud kernel without hardware acceleration, from a disk with copies of the
//! host's binaries. The guest runs the test's own executable. `deploy/test.sh --full` downloads
//! the kernel.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};

use crate::binary_path;
use crate::host::output;

const DISK_BYTES: u64 = 4 << 30;

/// Two NUMA nodes; the first has two CPUs.
const HARDWARE: &[&str] = &[
    "-smp",
    "3",
    "-m",
    "3072",
    "-object",
    "memory-backend-ram,id=m0,size=1536M",
    "-object",
    "memory-backend-ram,id=m1,size=1536M",
    "-numa",
    "node,nodeid=0,cpus=0-1,memdev=m0",
    "-numa",
    "node,nodeid=1,cpus=2,memdev=m1",
];

/// Prefix of the guest's last line of output, followed by the test's exit code.
pub const EXIT_CODE_MARKER: &str = "verdict of the machine: ";

/// Host binaries that a node needs, plus a shell.
const BINARIES: &[&str] = &[
    "/bin/busybox",
    "/usr/bin/containerd",
    "/usr/bin/containerd-shim-runc-v2",
    "/usr/sbin/runc",
    "/usr/bin/crun",
    "/usr/sbin/nft",
    "/usr/sbin/ip",
];
const CNI_DIR: &str = "/usr/lib/cni";
const CNI_PLUGINS: &[&str] = &["ptp", "host-local", "loopback"];

/// Kernel modules that are loaded at boot. The kernel loads others on demand.
const MODULES: &str = "overlay veth nf_tables nft_chain_nat nft_ct nft_nat nft_masq nft_reject_ipv4 nft_numgen nft_fib_inet";

/// Kernel module directories for `MODULES` and for NFS.
const MODULE_DIRS: &[&str] = &[
    "drivers/net",
    "net",
    "lib",
    "crypto",
    "fs/overlayfs",
    "fs/nfs",
    "fs/nfsd",
    "fs/nfs_common",
    "fs/lockd",
    "fs/fscache",
    "fs/netfs",
];

/// The initramfs `/init`. It switches root to the disk, because containers cannot `pivot_root` from
/// an initramfs.
const INITRAMFS_INIT: &str = "#!/bin/busybox sh
export PATH=/bin
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
modprobe -a virtio_pci virtio_blk
mount -t ext4 /dev/vda /disk || echo no disk
mount --move /dev /disk/dev
exec switch_root /disk /init
";

/// Returns the missing prerequisites for running pods in a VM.
#[must_use]
pub fn missing_prerequisites() -> Vec<&'static str> {
    [crate::host::missing_prerequisites(), missing_vm_prerequisites()].concat()
}

/// Returns the missing prerequisites for running any VM.
#[must_use]
pub fn missing_vm_prerequisites() -> Vec<&'static str> {
    let has = [
        (kernel().is_ok(), "a kernel for a virtual machine (deploy/test.sh --full fetches it)"),
        (which("qemu-system-x86_64").is_some(), "qemu-system-x86"),
        (which("busybox").is_some() && which("cpio").is_some(), "busybox-static and cpio"),
        (which("mke2fs").is_some(), "e2fsprogs"),
    ];
    has.into_iter().filter(|(has, _)| !has).map(|(_, what)| what).collect()
}

/// Runs this executable with `arguments` in a cgroup v2 VM that can host a node, and returns its
/// output.
///
/// # Errors
///
/// Fails if the VM cannot be built, times out, or the test in it fails.
pub fn run(arguments: &str, timeout: Duration) -> anyhow::Result<String> {
    run_times(arguments, 1, timeout)
}

/// Like `run`, but boots `times` times from one disk. Every boot but the last must end with
/// `cut_power`.
///
/// # Errors
///
/// See `run`.
pub fn run_times(arguments: &str, times: usize, timeout: Duration) -> anyhow::Result<String> {
    let root = tempfile::tempdir()?;
    populate_root(root.path(), arguments).context("build the VM's root filesystem")?;
    boot(root.path(), times, timeout)
}

/// Like `run`, with extra files installed by `add`.
///
/// # Errors
///
/// See `run`.
pub fn run_with_files(
    arguments: &str,
    add: fn(&Path) -> anyhow::Result<()>,
    timeout: Duration,
) -> anyhow::Result<String> {
    let root = tempfile::tempdir()?;
    populate_root(root.path(), arguments)
        .and_then(|()| add(root.path()))
        .context("build the VM's root filesystem")?;
    boot(root.path(), 1, timeout)
}

/// Like `run`, with the Linux security module `module` enabled and extra files installed by `add`.
///
/// # Errors
///
/// See `run`.
pub fn run_with_lsm(
    module: &str,
    arguments: &str,
    add: fn(&Path) -> anyhow::Result<()>,
    timeout: Duration,
) -> anyhow::Result<String> {
    let root = tempfile::tempdir()?;
    populate_root(root.path(), arguments)
        .and_then(|()| add(root.path()))
        .context("build the VM's root filesystem")?;
    boot_with(root.path(), &format!("security={module}"), 1, timeout)
}

/// Simulates a power loss from inside the guest. Unsynced writes are lost.
///
/// # Errors
///
/// Fails if the kernel does not reboot.
pub fn cut_power() -> anyhow::Result<()> {
    // Kernel messages reach the serial console at once, whereas stdout may be buffered.
    std::fs::write("/dev/kmsg", format!("<0>{EXIT_CODE_MARKER}0\n"))?;
    std::fs::write("/proc/sysrq-trigger", "b")?;
    bail!("the VM did not reboot")
}

/// Boots a VM `times` times from a disk with the files in `root`, including `/init`, and returns
/// its output.
///
/// # Errors
///
/// Fails if the VM cannot be built, times out, or reports a non-zero exit code.
pub fn boot(root: &Path, times: usize, timeout: Duration) -> anyhow::Result<String> {
    boot_with(root, "", times, timeout)
}

fn boot_with(
    root: &Path,
    parameters: &str,
    times: usize,
    timeout: Duration,
) -> anyhow::Result<String> {
    let dir = tempfile::tempdir()?;
    let Kernel { image: kernel, modules } = kernel()?;
    let initrd = build_initramfs(dir.path(), &modules).context("build the initramfs")?;
    copy_modules(&modules, root, MODULE_DIRS).context("copy the kernel's modules")?;

    let disk = build_disk(dir.path(), root).context("make the disk")?;
    let console = (0..times).map(|_| power_on(&kernel, parameters, &initrd, Some(&disk), timeout));
    console.collect::<anyhow::Result<Vec<_>>>().map(|console| console.concat())
}

/// Like `run`, in a diskless VM with only networking, which boots in seconds.
///
/// # Errors
///
/// See `run`.
pub fn run_network(arguments: &str, timeout: Duration) -> anyhow::Result<String> {
    let dir = tempfile::tempdir()?;
    let Kernel { image: kernel, modules } = kernel()?;
    let root = dir.path().join("first");

    for empty in ["proc", "sys", "dev", "tmp", "run", "bin", "sbin", "etc"] {
        std::fs::create_dir_all(root.join(empty))?;
    }

    for name in ["busybox", "ip", "nft"] {
        let host_path = which(name).with_context(|| format!("no {name}"))?;
        install(&host_path, &root.join("bin").join(name), &root)?;
    }

    install(&std::env::current_exe()?, &root.join("test"), &root)?;
    std::os::unix::fs::symlink("/bin/busybox", root.join("sbin/modprobe"))?;

    let drivers = ["drivers/net/dummy.ko", "drivers/net/veth.ko", "drivers/net/vxlan"];
    copy_modules(
        &modules,
        &root,
        &[&["net/netfilter", "net/ipv4", "net/ipv6", "net/sctp", "lib"], &drivers[..]].concat(),
    )?;

    let init = format!(
        "#!/bin/busybox sh
export PATH=/bin
/bin/busybox mount -t proc proc /proc
/bin/busybox mount -t sysfs sys /sys
/bin/busybox mount -t devtmpfs dev /dev
/test {arguments} 2>&1
echo '{EXIT_CODE_MARKER}'$?
/bin/busybox poweroff -f
"
    );
    write_executable(&root.join("init"), &init)?;

    power_on(&kernel, "", &pack(&root)?, None, timeout)
}

/// Starts QEMU and waits for it to exit.
fn power_on(
    kernel: &Path,
    parameters: &str,
    initrd: &Path,
    disk: Option<&Path>,
    timeout: Duration,
) -> anyhow::Result<String> {
    let mut command = Command::new("qemu-system-x86_64");
    command
        .args(["-accel", "tcg,thread=multi", "-cpu", "max"])
        .args(HARDWARE)
        .args(["-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio", "-nic", "none"])
        .arg("-kernel")
        .arg(kernel)
        .arg("-initrd")
        .arg(initrd)
        .args(["-append", &format!("console=ttyS0 quiet panic=-1 rdinit=/init {parameters}")]);

    if let Some(disk) = disk {
        let drive = format!("file={},if=virtio,format=raw,cache=unsafe", disk.display());
        command.args(["-drive", &drive]);
    }

    let mut qemu =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("start qemu")?;
    let mut console = qemu.stdout.take().context("no serial line")?;
    let (sender, receiver) = mpsc::channel();

    std::thread::spawn(move || {
        let mut text = Vec::new();
        let read = console.read_to_end(&mut text);
        sender.send(read.map(|_| String::from_utf8_lossy(&text).into_owned())).is_ok()
    });

    // The serial console closes when the VM powers off.
    let text = match receiver.recv_timeout(timeout) {
        Ok(text) => text?,
        Err(_) => {
            qemu.kill()?;
            receiver.recv()??
        }
    };
    qemu.wait()?;

    match text.rsplit_once(EXIT_CODE_MARKER) {
        Some((console, exit_code)) if exit_code.trim_start().starts_with('0') => {
            Ok(console.to_owned())
        }
        Some((console, _)) => bail!("the test failed in the VM:\n{console}"),
        None => bail!("the VM reported no exit code within {timeout:?}:\n{text}"),
    }
}

/// The kernel that virtual machines boot.
struct Kernel {
    /// The `vmlinuz` file.
    image: PathBuf,
    /// The directory of its modules.
    modules: PathBuf,
}

/// Returns the kernel image and module directory extracted from Debian's package.
fn kernel() -> anyhow::Result<Kernel> {
    let root = crate::host::cache_path("ironclad-vm");

    let first_entry = |dir: &str| -> anyhow::Result<PathBuf> {
        let listed = std::fs::read_dir(root.join(dir))?.flatten().map(|entry| entry.path());
        let mut found = listed.filter(|path| {
            path.is_dir()
                || path.file_name().is_some_and(|n| n.to_string_lossy().starts_with("vmlinuz"))
        });
        found.next().with_context(|| format!("nothing in {}", root.join(dir).display()))
    };
    Ok(Kernel { image: first_entry("boot")?, modules: first_entry("lib/modules")? })
}

/// Looks up a binary on the `PATH`.
#[must_use]
pub fn which(name: &str) -> Option<PathBuf> {
    let paths = std::env::var("PATH").unwrap_or_default();
    paths.split(':').map(|dir| Path::new(dir).join(name)).find(|path| path.exists())
}

/// Builds an initramfs with a shell and the disk driver.
fn build_initramfs(dir: &Path, modules: &Path) -> anyhow::Result<PathBuf> {
    let root = dir.join("first");
    for empty in ["bin", "dev", "disk"] {
        std::fs::create_dir_all(root.join(empty))?;
    }

    std::fs::copy(which("busybox").context("no busybox")?, root.join("bin/busybox"))?;
    write_executable(&root.join("init"), INITRAMFS_INIT)?;
    copy_modules(modules, &root, &["drivers/virtio", "drivers/block"])?;
    pack(&root)
}

/// Packs a directory into an initramfs archive.
fn pack(root: &Path) -> anyhow::Result<PathBuf> {
    let archive = root.with_extension("cpio");
    let from = root.display();
    let to = archive.display();
    output("sh", &["-c", &format!("cd {from} && find . | cpio --quiet -o -H newc > {to}")])?;
    Ok(archive)
}

/// Installs everything that a node needs, and the test executable, under `root`.
fn populate_root(root: &Path, arguments: &str) -> anyhow::Result<()> {
    for empty in ["proc", "sys", "dev", "tmp", "run", "bin", "etc", "var/lib", "target/debug/deps"]
    {
        std::fs::create_dir_all(root.join(empty))?;
    }

    for path in BINARIES {
        let name = path.rsplit('/').next().unwrap_or(path);
        let host_path = which(name).with_context(|| format!("no {name}"))?;
        install(&host_path, &root.join(&path[1..]), root)?;
    }

    for plugin in CNI_PLUGINS {
        let path = Path::new(CNI_DIR).join(plugin);
        install(&path, &root.join(&CNI_DIR[1..]).join(plugin), root)?;
    }

    // Mirror Cargo's layout so that the test finds its binaries in the guest.
    let target = root.join("target");
    install(&binary_path("ironclad")?, &target.join("debug/ironclad"), root)?;
    install(&std::env::current_exe()?, &target.join("debug/deps/test"), root)?;

    for (file, text) in
        [("hosts", "127.0.0.1 localhost vm\n"), ("resolv.conf", ""), ("hostname", "vm\n")]
    {
        std::fs::write(root.join("etc").join(file), text)?;
    }

    write_executable(&root.join("init"), &init_script(arguments))
}

fn build_disk(dir: &Path, root: &Path) -> anyhow::Result<PathBuf> {
    let image = dir.join("disk");
    std::fs::File::create(&image)?.set_len(DISK_BYTES)?;

    let from = root.display().to_string();
    let to = image.display().to_string();
    output("mke2fs", &["-q", "-t", "ext4", "-d", &from, &to])?;
    Ok(image)
}

/// Returns the disk's `/init`, which sets up the system, runs the test, prints its exit code and
/// powers off.
fn init_script(arguments: &str) -> String {
    format!(
        "#!/bin/busybox sh
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t tmpfs tmp /tmp
mount -t tmpfs run /run
mkdir -p /dev/shm /dev/pts && mount -t devpts pts /dev/pts
hostname vm
echo /bin/modprobe >/proc/sys/kernel/modprobe
modprobe -a {MODULES}
/target/debug/deps/test {arguments} 2>&1
echo '{EXIT_CODE_MARKER}'$?
poweroff -f
"
    )
}

/// Writes a script that every user can run.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn write_executable(path: &Path, text: &str) -> anyhow::Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::write(path, text)?;
    Ok(std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?)
}

/// Copies a binary without debug info, and its shared libraries, under `root`.
///
/// # Errors
///
/// Fails if it is missing.
pub fn install(from: &Path, to: &Path, root: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(to.parent().context("a path without a directory")?)?;
    let source = from.display().to_string();
    let destination_path = to.display().to_string();

    // Stripping only saves space, and `strip` rejects some Go binaries.
    if output("strip", &["--strip-debug", "-o", &destination_path, &source]).is_err() {
        std::fs::copy(from, to).with_context(|| format!("copy {source}"))?;
    }

    // `ldd` fails for static binaries.
    let Ok(libraries) = output("ldd", &[&source]) else { return Ok(()) };
    let libraries = libraries.split_whitespace().filter(|library| library.starts_with('/'));

    // Only the loader's cache leads to a library outside the default directories.
    for library in libraries.chain(["/etc/ld.so.cache"]) {
        let destination = root.join(&library[1..]);
        if !destination.exists() {
            std::fs::create_dir_all(destination.parent().context("a path without a directory")?)?;
            std::fs::copy(library, destination).with_context(|| format!("copy {library}"))?;
        }
    }

    Ok(())
}

/// Copies kernel module directories and runs `depmod`.
fn copy_modules(modules: &Path, root: &Path, parts: &[&str]) -> anyhow::Result<()> {
    let release = modules.file_name().context("no release")?.to_string_lossy().into_owned();
    let destination = root.join("lib/modules").join(&release);
    std::fs::create_dir_all(destination.join("kernel"))?;

    for part in parts {
        let from = modules.join("kernel").join(part);
        let to = destination.join("kernel").join(part);
        ensure!(from.exists(), "the kernel has no {part}");
        std::fs::create_dir_all(to.parent().context("a path without a directory")?)?;
        output("cp", &["-r", &from.display().to_string(), &to.display().to_string()])?;
    }

    for list in ["modules.builtin", "modules.order", "modules.builtin.modinfo"] {
        std::fs::copy(modules.join(list), destination.join(list))?;
    }

    output("busybox", &["depmod", "-b", &root.display().to_string(), &release]).map(drop)
}
