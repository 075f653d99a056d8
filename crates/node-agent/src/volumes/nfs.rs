//! NFS volumes. They are mounted with the host's `mount` command, whose `mount.nfs` helper (Debian:
//! `nfs-common`) negotiates the protocol version.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{NFSVolumeSource, Pod};
use tokio::process::Command;

use super::error::VolumeError;
use super::{VolumeManager, is_mounted};
use crate::pod::uid;

/// The directory of NFS mounts, relative to the pod directory.
const PLUGIN_DIR: &str = "volumes/kubernetes.io~nfs";

/// How long to wait for the server before reporting a failure.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(120);

impl VolumeManager {
    /// Mounts an NFS export as a pod's volume and returns the path. Idempotent.
    ///
    /// # Errors
    /// If `mount` fails or times out.
    pub(super) async fn mount_nfs(
        &self,
        pod: &Pod,
        volume: &str,
        source: &NFSVolumeSource,
        options: &[String],
    ) -> Result<PathBuf, VolumeError> {
        let dir = self.pod_dir(uid(pod)).join(PLUGIN_DIR).join(volume);

        // Check the mount table before touching the path, which blocks forever if the server is
        // down.
        if is_mounted(&dir)? {
            return Ok(dir);
        }

        fs::create_dir_all(&dir)?;
        let args = mount_args(source, options, &dir);
        let mount = Command::new("mount").args(&args).kill_on_drop(true).output();

        let failure = match tokio::time::timeout(MOUNT_TIMEOUT, mount).await {
            Ok(Ok(output)) if output.status.success() => return Ok(dir),
            Ok(Ok(output)) => {
                format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim())
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out waiting for {}", source.server),
        };
        Err(VolumeError::NfsMount { args: args.join(" "), failure })
    }
}

fn mount_args(source: &NFSVolumeSource, options: &[String], dir: &Path) -> Vec<String> {
    let server = match source.server.contains(':') {
        true => format!("[{}]", source.server),
        false => source.server.clone(),
    };

    let read_only_option = (source.read_only == Some(true)).then(|| "ro".to_owned());
    let options: Vec<String> = options.iter().cloned().chain(read_only_option).collect();
    let mut args = vec!["-t".to_owned(), "nfs".to_owned()];

    if !options.is_empty() {
        args.extend(["-o".to_owned(), options.join(",")]);
    }

    // The pod chooses the server's name, which `mount` must not read as an option such as `--fstab`.
    args.push("--".to_owned());
    args.extend([format!("{server}:{}", source.path), dir.display().to_string()]);
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_args_reflect_volume_source() {
        let source = |server: &str, read_only| NFSVolumeSource {
            path: "/exports/a".to_owned(),
            read_only: Some(read_only),
            server: server.to_owned(),
        };

        let command_line = |source: &NFSVolumeSource, options: &[&str]| {
            let options: Vec<String> = options.iter().map(ToString::to_string).collect();
            mount_args(source, &options, Path::new("/there")).join(" ")
        };

        assert_eq!(
            command_line(&source("fd00::1", false), &[]),
            "-t nfs -- [fd00::1]:/exports/a /there"
        );

        let with_options = command_line(&source("files.example", true), &["vers=4.1", "hard"]);
        assert_eq!(with_options, "-t nfs -o vers=4.1,hard,ro -- files.example:/exports/a /there");
    }

    #[test]
    fn server_name_is_never_read_as_a_mount_option() {
        let source = NFSVolumeSource {
            path: "/fstab".to_owned(),
            read_only: None,
            server: "--fstab=/volume/a".to_owned(),
        };

        let args = mount_args(&source, &[], Path::new("/there"));
        assert_eq!(args, ["-t", "nfs", "--", "--fstab=/volume/a:/fstab", "/there"]);
    }
}
