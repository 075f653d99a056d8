//! Allocates host ID ranges for pods with user namespaces (`hostUsers: false`, KEP-127).
//!
//! The range is recorded in the pod's directory in the kubelet's format, and is freed when that
//! directory is removed.
//!
//! Upstream: `pkg/kubelet/userns`.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::{fs, io};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// The number of UIDs and GIDs per pod. Inside the pod they start at 0.
pub(crate) const IDS_PER_POD: u32 = 1 << 16;
const MAPPINGS_FILE: &str = "userns";

/// Returns whether a pod sets `hostUsers: false`.
pub(crate) fn uses_user_namespace(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_users) == Some(false)
}

/// Returns the first host ID of the pod with this directory, allocating a free range if needed.
///
/// # Errors
/// On an I/O error, or if no range is free.
pub(crate) fn allocate_id_range(pod_dir: &Path) -> io::Result<u32> {
    static ALLOCATION_LOCK: Mutex<()> = Mutex::new(());
    let _guard = ALLOCATION_LOCK.lock();
    if let Some(existing) = read_id_range(pod_dir)? {
        return Ok(existing);
    }

    fs::create_dir_all(pod_dir)?;
    let mut taken = BTreeSet::new();
    for entry in fs::read_dir(pod_dir.parent().unwrap_or(pod_dir))? {
        taken.extend(read_id_range(&entry?.path())?);
    }

    // The first range belongs to the host.
    let mut candidates = (1..u32::MAX / IDS_PER_POD).map(|n| n * IDS_PER_POD);
    let first_host_id = candidates.find(|first_host_id| !taken.contains(first_host_id));
    let first_host_id =
        first_host_id.ok_or_else(|| io::Error::other("no user ids are left for another pod"))?;
    let mappings = json!([{"hostId": first_host_id, "containerId": 0, "length": IDS_PER_POD}]);
    let text = json!({"uidMappings": mappings, "gidMappings": mappings}).to_string();

    auth::cert_dir::write_file(&pod_dir.join(MAPPINGS_FILE), &text).map_err(io::Error::other)?;
    Ok(first_host_id)
}

/// Returns the first host ID recorded in a pod's directory, or `None` if the pod has no range.
fn read_id_range(pod_dir: &Path) -> io::Result<Option<u32>> {
    let text = match fs::read(pod_dir.join(MAPPINGS_FILE)) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        read => read?,
    };

    let mappings: Value = serde_json::from_slice(&text)?;
    let first_host_id = mappings["uidMappings"][0]["hostId"]
        .as_u64()
        .and_then(|first_host_id| first_host_id.try_into().ok());
    let invalid = || {
        io::Error::other(format!(
            "{} has no valid ID mapping",
            pod_dir.join(MAPPINGS_FILE).display()
        ))
    };
    first_host_id.ok_or_else(invalid).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_ranges_are_unique_and_reused_after_removal() {
        let dir = tempfile::tempdir().unwrap();
        let first_host_id = |pod: &str| allocate_id_range(&dir.path().join(pod)).unwrap();
        fs::write(dir.path().join("a-file"), "").unwrap();

        assert_eq!(
            [first_host_id("a"), first_host_id("b"), first_host_id("a")],
            [IDS_PER_POD, 2 * IDS_PER_POD, IDS_PER_POD]
        );

        fs::remove_dir_all(dir.path().join("a")).unwrap();
        assert_eq!([first_host_id("c"), first_host_id("d")], [IDS_PER_POD, 3 * IDS_PER_POD]);
        fs::write(dir.path().join("d").join(MAPPINGS_FILE), "{}").unwrap();

        let error = super::allocate_id_range(&dir.path().join("e")).unwrap_err();
        assert!(error.to_string().ends_with("has no valid ID mapping"), "{error}");
    }
}
