//! The node's user ids that a pod has to itself, where it wants users of its own (`hostUsers: false`, KEP-127).
//!
//! Which they are is written in the pod's directory, under the name and in the form that the kubelet uses, and they are free
//! again with it.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::{fs, io};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// How many ids a pod gets, users' and groups' alike. Within it they begin with 0.
pub(crate) const COUNT: u32 = 1 << 16;
const FILE: &str = "userns";

/// Whether a pod wants users of its own.
pub(crate) fn wants(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_users) == Some(false)
}

/// The first id of the pod with this directory, which no other pod beside it has.
///
/// # Errors
/// When the disk refuses, or none are left.
pub(crate) fn first(pod: &Path) -> io::Result<u32> {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    if let Some(known) = read(pod)? {
        return Ok(known);
    }
    fs::create_dir_all(pod)?;
    let mut taken = BTreeSet::new();
    for other in fs::read_dir(pod.parent().unwrap_or(pod))? {
        taken.extend(read(&other?.path())?);
    }
    // The node's own users have the first ones.
    let mut all = (1..u32::MAX / COUNT).map(|n| n * COUNT);
    let first = all.find(|first| !taken.contains(first));
    let first = first.ok_or_else(|| io::Error::other("no user ids are left for another pod"))?;
    let ids = json!([{"hostId": first, "containerId": 0, "length": COUNT}]);
    let text = json!({"uidMappings": ids, "gidMappings": ids}).to_string();
    auth::cert_dir::write_file(&pod.join(FILE), &text).map_err(io::Error::other)?;
    Ok(first)
}

fn read(pod: &Path) -> io::Result<Option<u32>> {
    let text = match fs::read(pod.join(FILE)) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        read => read?,
    };
    let ids: Value = serde_json::from_slice(&text)?;
    let first = ids["uidMappings"][0]["hostId"].as_u64().and_then(|first| first.try_into().ok());
    let damaged = || io::Error::other(format!("{} names no ids", pod.join(FILE).display()));
    first.ok_or_else(damaged).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pod_has_ids_of_its_own_until_it_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let first = |pod: &str| first(&dir.path().join(pod)).unwrap();
        fs::write(dir.path().join("a-file"), "").unwrap();
        assert_eq!([first("a"), first("b"), first("a")], [COUNT, 2 * COUNT, COUNT]);
        fs::remove_dir_all(dir.path().join("a")).unwrap();
        assert_eq!([first("c"), first("d")], [COUNT, 3 * COUNT]);
        fs::write(dir.path().join("d").join(FILE), "{}").unwrap();
        let error = super::first(&dir.path().join("e")).unwrap_err();
        assert!(error.to_string().ends_with("names no ids"), "{error}");
    }
}
