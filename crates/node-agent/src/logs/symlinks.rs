//! Where collectors of logs look: beside a directory `pods` of logs there is one `containers`, with a link for each run.

use std::path::{Path, PathBuf};
use std::{fs, io};

use k8s_openapi::api::core::v1::Pod;

use crate::pod::{Container, name, namespace, runtime_config};

fn links(logs: &str) -> Option<PathBuf> {
    Some(Path::new(logs))
        .filter(|logs| logs.ends_with("pods"))
        .map(|logs| logs.with_file_name("containers"))
}

/// Links the log of a run under the name that the kubelet gives it.
pub(crate) fn make(
    logs: &str,
    pod: &Pod,
    container: &str,
    attempt: u32,
    id: &str,
) -> io::Result<()> {
    let Some(dir) = links(logs) else { return Ok(()) };
    fs::create_dir_all(&dir)?;
    let link = format!("{:.251}.log", format!("{}_{}_{container}-{id}", name(pod), namespace(pod)));
    std::os::unix::fs::symlink(
        format!("{}/{container}/{attempt}.log", runtime_config::log_dir(logs, pod)),
        dir.join(link),
    )
}

/// Removes the logs of a pod, and the links to them.
pub(crate) fn remove(logs: &str, uid: &str) -> io::Result<()> {
    let end = format!("_{uid}");
    for dir in inside(logs.into()).filter(|dir| dir.to_string_lossy().ends_with(&end)) {
        unlink(logs, &dir)?;
        fs::remove_dir_all(dir)?;
    }
    Ok(())
}

/// Removes the log of one run, its older parts, and the link to it.
pub(crate) fn remove_run(logs: &str, run: &Container) -> io::Result<()> {
    let log = Path::new(&run.log_path);
    let Some(dir) = log.parent().filter(|dir| dir.starts_with(logs)) else { return Ok(()) };
    unlink(logs, log)?;
    let is_part = |file: &PathBuf| file.to_string_lossy().starts_with(&run.log_path);
    inside(dir.into()).filter(is_part).try_for_each(fs::remove_file)
}

/// Removes the links to a file, or to what is in a directory.
fn unlink(logs: &str, target: &Path) -> io::Result<()> {
    let leads_there = |link: &PathBuf| link.read_link().is_ok_and(|to| to.starts_with(target));
    links(logs).into_iter().flat_map(inside).filter(leads_there).try_for_each(fs::remove_file)
}

fn inside(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_leads_to_the_log_and_goes_with_it() {
        let root = tempfile::tempdir().unwrap();
        let (logs, link) = (root.path().join("pods"), root.path().join("containers/p_ns_c-id.log"));
        fs::create_dir_all(logs.join("ns_p_u/c")).unwrap();
        fs::write(logs.join("ns_p_u/c/2.log"), "said").unwrap();
        let pod =
            serde_json::from_str(r#"{"metadata": {"name": "p", "namespace": "ns", "uid": "u"}}"#)
                .unwrap();
        let logs = logs.to_str().unwrap();
        make(logs, &pod, "c", 2, "id").unwrap();
        remove(logs, "other").unwrap();
        assert_eq!(fs::read(&link).unwrap(), b"said");
        remove(logs, "u").unwrap();
        assert!(!link.is_symlink() && fs::read_dir(logs).unwrap().count() == 0);
    }
}
