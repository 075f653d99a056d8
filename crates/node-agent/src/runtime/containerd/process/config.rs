//! The `config.toml` of the embedded containerd.

use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::EmbeddedContainerd;
use crate::runtime::containerd::snapshotter::{self, Snapshotter};
use crate::runtime::containerd::{PAUSE_IMAGE, cgroup_driver, registries, unit};

/// The shim for all runtimes with a runc-compatible command line.
const RUNC_SHIM: &str = "io.containerd.runc.v2";

const DISABLED_PLUGINS: [&str; 6] = [
    "io.containerd.internal.v1.opt",
    "io.containerd.internal.v1.tracing",
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
];

/// Returns the contents of the file.
pub(super) fn render(containerd: &EmbeddedContainerd) -> Result<String, toml::ser::Error> {
    let dir = &containerd.dir;
    let mut plugins = json!({"io.containerd.grpc.v1.cri": cri_plugin(containerd)});

    // From version 2.1, containerd pulls through its transfer service, which unpacks only for
    // overlayfs. Older versions ignore this table.
    if snapshotter::in_use(dir) == Snapshotter::Native {
        plugins["io.containerd.cri.v1.images"] =
            json!({"snapshotter": "native", "use_local_image_pull": true});
    }

    let mut text = toml::to_string(&json!({
        "version": 2,
        "root": dir.join("root").to_string_lossy(),
        "state": dir.join("state").to_string_lossy(),
        "disabled_plugins": DISABLED_PLUGINS,
        "grpc": {"address": containerd.socket().to_string_lossy()},
        "ttrpc": {"address": dir.join("containerd.sock.ttrpc").to_string_lossy()},
        "plugins": plugins,
    }))?;

    // With these comments, a change of the environment or the unit is also a change of the file.
    if !containerd.environment.is_empty() {
        let digest = Sha256::digest(format!("{:?}", containerd.environment));
        text.push_str(&format!("# Digest of the environment: {}\n", hex::encode(digest)));
    }
    if let Some(name) = &containerd.unit {
        text.push_str(&unit::render_comments(name, &containerd.binary));
    }
    Ok(text)
}

fn cri_plugin(containerd: &EmbeddedContainerd) -> Value {
    let registries_dir =
        containerd.generated_registries_dir().or(containerd.registries_dir.clone());
    let mut registry = json!({"config_path": registries_dir.unwrap_or_default().to_string_lossy()});
    for (host, auth) in registries::credentials(&containerd.registries) {
        registry["configs"][host] = json!({"auth": {"auth": auth}});
    }

    let is_systemd = cgroup_driver::is_systemd(&containerd.dir);
    let runtimes = containerd
        .handlers
        .iter()
        .map(|(name, runtime)| (name.clone(), handler(runtime, is_systemd)));

    json!({
        "sandbox_image": PAUSE_IMAGE,
        "enable_selinux": crate::host::machine_info::has_selinux(),
        "restrict_oom_score_adj": true,
        "disable_hugetlb_controller": false,
        "enable_unprivileged_ports": true,
        "enable_unprivileged_icmp": true,
        "netns_mounts_under_state_dir": true,
        "stream_server_address": "127.0.0.1",
        "stream_server_port": "0",
        "cni": {
            "bin_dir": containerd.cni_bin_dir.to_string_lossy(),
            "conf_dir": containerd.cni_dir.to_string_lossy(),
            "max_conf_num": 1,
        },
        "containerd": {
            "snapshotter": snapshotter::in_use(&containerd.dir).to_string(),
            "default_runtime_name": "runc",
            "runtimes": Map::from_iter(runtimes),
        },
        "registry": registry,
    })
}

/// Returns the table of a RuntimeClass handler, whose `runtime` is a shim or an OCI binary.
fn handler(runtime: &str, uses_systemd_cgroups: bool) -> Value {
    if runtime.starts_with("io.containerd.") {
        return json!({"runtime_type": runtime});
    }

    let mut options = json!({"BinaryName": runtime});
    if uses_systemd_cgroups {
        options["SystemdCgroup"] = true.into();
    }
    json!({"runtime_type": RUNC_SHIM, "options": options})
}

/// Returns whether two files have the same settings and comments, however they are laid out.
pub(super) fn is_equivalent(first: &str, second: &str) -> bool {
    let is_comment = |line: &&str| line.starts_with('#');
    first.lines().filter(is_comment).eq(second.lines().filter(is_comment))
        && first.parse::<toml::Table>().ok() == second.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn containerd_reads_back_any_directory_name() {
        for name in ["/srv/ข้อมูล", "/srv/a \"b\" \\c", "/srv/it's\u{200d}"] {
            let dir = Path::new(name);
            let text = render(&EmbeddedContainerd::new(dir, "containerd", dir)).unwrap();

            let config: toml::Table = text.parse().unwrap();
            assert_eq!(config["root"].as_str(), dir.join("root").to_str());
        }
    }

    #[test]
    fn only_another_setting_or_comment_is_a_change() {
        let stored = "[grpc]\n  address = \"a\"\n# Binary: \"b\"\n";
        assert!(is_equivalent(stored, "grpc.address = 'a'\n# Binary: \"b\"\n"));
        assert!(!is_equivalent(stored, "grpc.address = 'x'\n# Binary: \"b\"\n"));
        assert!(!is_equivalent(stored, "grpc.address = 'a'\n"));
    }
}
