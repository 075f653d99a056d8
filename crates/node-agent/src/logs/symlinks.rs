//! The `/var/log/containers` symlinks that log collectors read: one per container instance, in a
//! `containers` directory next to the `pods` log directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use k8s_openapi::api::core::v1::Pod;

use crate::pod::{RuntimeContainer, name, namespace, runtime_config};

/// Returns the symlink directory, or `None` if the log directory is not called `pods`.
fn symlink_dir(pod_logs_dir: &str) -> Option<PathBuf> {
    Some(Path::new(pod_logs_dir))
        .filter(|pod_logs_dir| pod_logs_dir.ends_with("pods"))
        .map(|pod_logs_dir| pod_logs_dir.with_file_name("containers"))
}

/// Creates the symlink to a container's log, named as the kubelet names it.
pub(crate) fn create(
    pod_logs_dir: &str,
    pod: &Pod,
    container: &str,
    attempt: u32,
    id: &str,
) -> io::Result<()> {
    let Some(dir) = symlink_dir(pod_logs_dir) else { return Ok(()) };
    fs::create_dir_all(&dir)?;

    let link = format!("{:.251}.log", format!("{}_{}_{container}-{id}", name(pod), namespace(pod)));
    std::os::unix::fs::symlink(
        format!("{}/{container}/{attempt}.log", runtime_config::pod_log_dir(pod_logs_dir, pod)),
        dir.join(link),
    )
}

/// Returns the log directory of a pod, if it has one.
pub(crate) fn find_pod_log_dir(pod_logs_dir: &str, uid: &str) -> Option<PathBuf> {
    let suffix = format!("_{uid}");
    dir_entries(pod_logs_dir.into()).find(|dir| dir.to_string_lossy().ends_with(&suffix))
}

/// Removes the logs of a pod and their symlinks.
pub(crate) fn remove_pod_logs(pod_logs_dir: &str, uid: &str) -> io::Result<()> {
    if let Some(dir) = find_pod_log_dir(pod_logs_dir, uid) {
        remove_symlinks_to(pod_logs_dir, &dir)?;
        fs::remove_dir_all(dir)?;
    }

    Ok(())
}

/// Removes the log of one container instance, its rotated files and its symlink.
pub(crate) fn remove_container_logs(
    pod_logs_dir: &str,
    container: &RuntimeContainer,
) -> io::Result<()> {
    let log = Path::new(&container.log_path);
    let Some(dir) = log.parent().filter(|dir| dir.starts_with(pod_logs_dir)) else { return Ok(()) };
    remove_symlinks_to(pod_logs_dir, log)?;
    let is_log_file = |file: &PathBuf| file.to_string_lossy().starts_with(&container.log_path);
    dir_entries(dir.into()).filter(is_log_file).try_for_each(fs::remove_file)
}

/// Removes the symlinks that point to `target` or into it.
fn remove_symlinks_to(pod_logs_dir: &str, target: &Path) -> io::Result<()> {
    let points_to_target = |link: &PathBuf| link.read_link().is_ok_and(|to| to.starts_with(target));
    symlink_dir(pod_logs_dir)
        .into_iter()
        .flat_map(dir_entries)
        .filter(points_to_target)
        .try_for_each(fs::remove_file)
}

pub(super) fn dir_entries(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlink_points_to_log_and_is_removed_with_it() {
        let root = tempfile::tempdir().unwrap();
        let pod_logs_dir = root.path().join("pods");
        let link = root.path().join("containers/p_ns_c-id.log");
        fs::create_dir_all(pod_logs_dir.join("ns_p_u/c")).unwrap();
        fs::write(pod_logs_dir.join("ns_p_u/c/2.log"), "said").unwrap();

        let pod =
            serde_json::from_str(r#"{"metadata": {"name": "p", "namespace": "ns", "uid": "u"}}"#)
                .unwrap();
        let pod_logs_dir = pod_logs_dir.to_str().unwrap();
        create(pod_logs_dir, &pod, "c", 2, "id").unwrap();
        remove_pod_logs(pod_logs_dir, "other").unwrap();
        assert_eq!(fs::read(&link).unwrap(), b"said");
        remove_pod_logs(pod_logs_dir, "u").unwrap();
        assert!(!link.is_symlink() && fs::read_dir(pod_logs_dir).unwrap().count() == 0);
    }
}
