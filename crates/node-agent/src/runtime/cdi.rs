//! What drivers want done to a container that gets one of their devices: the Container Device Interface (CDI).
//!
//! Drivers describe their devices in files, and name them to us as `vendor.com/class=device`. Runtimes before containerd 1.7
//! know nothing of that, so we edit the container's OCI specification ourselves, whatever the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};
use serde::Deserialize;
use serde_json::{Value, json};

/// Where the descriptions are; what a later directory says of a device counts.
const DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
const HOOKS: [&str; 6] =
    ["prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop"];

/// One file. A member that we do not know could be an edit that a device needs: such a file is not used.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Description {
    #[serde(rename = "cdiVersion")]
    _version: String,
    kind: String,
    #[serde(default, rename = "annotations")]
    _annotations: Value,
    devices: Vec<Device>,
    /// For all that get any of the devices.
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Device {
    name: String,
    #[serde(default, rename = "annotations")]
    _annotations: Value,
    #[serde(default)]
    container_edits: Edits,
}

/// Changes of a container.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct Edits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<Mount>,
    hooks: Vec<Hook>,
    additional_gids: Vec<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct DeviceNode {
    path: String,
    host_path: String,
    r#type: String,
    major: i64,
    minor: i64,
    file_mode: Option<u32>,
    permissions: String,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Mount {
    host_path: String,
    container_path: String,
    options: Vec<String>,
    r#type: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Hook {
    hook_name: String,
    path: String,
    args: Vec<String>,
    env: Vec<String>,
    timeout: Option<i64>,
}

/// What is to be done to a container that gets these devices.
///
/// # Errors
/// When a device is not described, or not in a way that we can follow.
pub(crate) fn edits(devices: &[String]) -> Result<Vec<Edits>, String> {
    if devices.is_empty() { Ok(Vec::new()) } else { find(&DIRS.map(PathBuf::from), devices) }
}

fn find(dirs: &[PathBuf], wanted: &[String]) -> Result<Vec<Edits>, String> {
    let (mut files, mut problems) = (Vec::new(), Vec::new());
    // The file that describes each device, and the directory it is in; two in one directory are none.
    let mut known: BTreeMap<String, (usize, Option<usize>)> = BTreeMap::new();
    for (rank, dir) in dirs.iter().enumerate() {
        for path in descriptions(dir) {
            let file = match read(&path) {
                Ok(file) => file,
                Err(problem) => {
                    problems.push(format!("{}: {problem}", path.display()));
                    continue;
                }
            };
            for device in &file.devices {
                let id = format!("{}={}", file.kind, device.name);
                let taken = known.get(&id).is_some_and(|(before, _)| *before == rank);
                known.insert(id, (rank, (!taken).then_some(files.len())));
            }
            files.push(file);
        }
    }
    let (mut found, mut missing, mut used) = (Vec::new(), Vec::new(), BTreeSet::new());
    for id in wanted {
        let Some((_, Some(at))) = known.get(id) else {
            missing.push(id.as_str());
            continue;
        };
        if used.insert(*at) {
            found.push(files[*at].container_edits.clone());
        }
        let name = id.rsplit('=').next().unwrap_or_default();
        let device = files[*at].devices.iter().find(|device| device.name == name);
        found.extend(device.map(|device| device.container_edits.clone()));
    }
    if missing.is_empty() {
        return Ok(found);
    }
    let mut text = format!("unresolvable CDI devices {}", missing.join(", "));
    problems.iter().for_each(|problem| text.push_str(&format!("; {problem}")));
    Err(text)
}

fn descriptions(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let named = |path: &PathBuf| path.extension().is_some_and(|e| e == "json" || e == "yaml");
    let mut paths: Vec<PathBuf> = entries.filter(named).collect();
    paths.sort();
    paths
}

fn read(path: &Path) -> Result<Description, String> {
    let bytes = fs::read(path).map_err(|error| error.to_string())?;
    // JSON is YAML as well.
    let read = apimachinery::codec::yaml::parse(&bytes).map_err(|error| error.to_string())?;
    serde_json::from_value(Value::from(&read.value)).map_err(|error| error.to_string())
}

/// Changes an OCI specification. `look` tells type and numbers of a device of the node.
///
/// # Errors
/// When a device is not there, or a hook not known.
pub(crate) fn apply(
    spec: &mut Value,
    edits: &Edits,
    look: impl Fn(&str) -> Result<(String, i64, i64), String>,
) -> Result<(), String> {
    for variable in &edits.env {
        let name = variable.split('=').next().unwrap_or_default();
        let same = |old: &Value| old.as_str().and_then(|old| old.split('=').next()) == Some(name);
        put(&mut spec["process"]["env"], json!(variable), same);
    }
    for node in &edits.device_nodes {
        add_node(spec, node, &look)?;
    }
    for mount in &edits.mounts {
        let path = &mount.container_path;
        let mut entry =
            json!({"destination": path, "source": mount.host_path, "options": mount.options});
        if !mount.r#type.is_empty() {
            entry["type"] = json!(mount.r#type);
        }
        put(&mut spec["mounts"], entry, |old| old["destination"] == json!(path));
    }
    if let (false, Some(mounts)) = (edits.mounts.is_empty(), spec["mounts"].as_array_mut()) {
        // What is mounted on something else comes after it.
        let depth = |path: &str| path.trim_end_matches('/').matches('/').count();
        mounts.sort_by_key(|mount| mount["destination"].as_str().map(depth));
    }
    for hook in &edits.hooks {
        if !HOOKS.contains(&hook.hook_name.as_str()) {
            return Err(format!("unknown hook name {:?}", hook.hook_name));
        }
        let mut entry = json!({"path": hook.path, "args": hook.args, "env": hook.env});
        if let Some(timeout) = hook.timeout {
            entry["timeout"] = json!(timeout);
        }
        put(&mut spec["hooks"][&hook.hook_name], entry, |_| false);
    }
    for gid in edits.additional_gids.iter().filter(|gid| **gid != 0) {
        let gid = json!(gid);
        put(&mut spec["process"]["user"]["additionalGids"], gid.clone(), |old| *old == gid);
    }
    Ok(())
}

/// Adds to a list, in place of what is the same.
fn put(list: &mut Value, entry: Value, same: impl Fn(&Value) -> bool) {
    if !list.is_array() {
        *list = json!([]);
    }
    if let Some(list) = list.as_array_mut() {
        list.retain(|old| !same(old));
        list.push(entry);
    }
}

fn add_node(
    spec: &mut Value,
    node: &DeviceNode,
    look: impl Fn(&str) -> Result<(String, i64, i64), String>,
) -> Result<(), String> {
    let (mut kind, mut major, mut minor) = (node.r#type.clone(), node.major, node.minor);
    if kind.is_empty() || (major == 0 && kind != "p") {
        let host = if node.host_path.is_empty() { &node.path } else { &node.host_path };
        (kind, major, minor) = look(host)?;
    }
    let mut entry = json!({"path": node.path, "type": kind, "major": major, "minor": minor});
    let user = &spec["process"]["user"];
    let own = |id: Option<u32>, of_process: &Value| match id {
        Some(id) => json!(id),
        // Who runs in the container may use what it was given.
        None => of_process.clone(),
    };
    for (key, value) in [("uid", own(node.uid, &user["uid"])), ("gid", own(node.gid, &user["gid"]))]
    {
        if !value.is_null() {
            entry[key] = value;
        }
    }
    if let Some(mode) = node.file_mode {
        entry["fileMode"] = json!(mode);
    }
    put(&mut spec["linux"]["devices"], entry, |old| old["path"] == json!(node.path));
    let access = match node.permissions.as_str() {
        "" => "rwm",
        "none" => return Ok(()),
        access => access,
    };
    if matches!(kind.as_str(), "b" | "c") {
        let rule =
            json!({"allow": true, "type": kind, "major": major, "minor": minor, "access": access});
        put(&mut spec["linux"]["resources"]["devices"], rule, |_| false);
    }
    Ok(())
}

/// Type and numbers of a device of this node, as OCI has them.
pub(crate) fn device(path: &str) -> Result<(String, i64, i64), String> {
    let found = fs::metadata(path).map_err(|error| format!("device {path}: {error}"))?;
    let kind = match found.file_type() {
        kind if kind.is_block_device() => "b",
        kind if kind.is_char_device() => "c",
        kind if kind.is_fifo() => "p",
        _ => return Err(format!("{path} is not a device")),
    };
    let number = |of: u64| i64::try_from(of).unwrap_or(i64::MAX);
    Ok((kind.to_owned(), number(major(found.rdev())), number(minor(found.rdev()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOYS: &str = r#"{"cdiVersion": "0.6.0", "kind": "example.com/toy", "containerEdits": {"env": ["TOYS=yes"]},
        "devices": [{"name": "a", "containerEdits": {"env": ["A=1"]}}, {"name": "b", "containerEdits": {"env": ["B=1"]}}]}"#;

    fn ids(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| format!("example.com/toy={name}")).collect()
    }

    #[test]
    fn devices_are_found_where_the_last_directory_describes_them() {
        let (etc, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let dirs = [etc.path().to_owned(), run.path().to_owned()];
        fs::write(etc.path().join("toys.json"), TOYS).unwrap();
        let env = |ids: &[String]| {
            let found = find(&dirs, ids)?;
            Ok::<_, String>(found.into_iter().flat_map(|edits| edits.env).collect::<Vec<_>>())
        };
        assert_eq!(env(&ids(&["a", "b"])).unwrap(), ["TOYS=yes", "A=1", "B=1"]);
        let newer = "cdiVersion: 0.6.0\nkind: example.com/toy\ndevices:\n- name: a\n  containerEdits: {env: [A=2]}\n";
        fs::write(run.path().join("toys.yaml"), newer).unwrap();
        assert_eq!(env(&ids(&["a"])).unwrap(), ["A=2"]);
        fs::write(run.path().join("more.yaml"), newer).unwrap();
        fs::write(run.path().join("odd.json"), TOYS.replace("env", "netDevices")).unwrap();
        let error = env(&ids(&["a", "b"])).unwrap_err();
        assert!(error.starts_with("unresolvable CDI devices example.com/toy=a; "), "{error}");
        assert!(error.contains("odd.json: unknown field `netDevices`"), "{error}");
    }

    #[test]
    fn a_specification_gets_what_a_device_needs() {
        let edits = json!({
            "env": ["PATH=/toys", "NEW=1"],
            "deviceNodes": [{"path": "/dev/toy", "hostPath": "/dev/toy7", "permissions": "rw"}],
            "mounts": [{"hostPath": "/opt/toys", "containerPath": "/a", "options": ["ro", "bind"]}],
            "hooks": [{"hookName": "createContainer", "path": "/bin/hook", "args": ["hook"]}],
            "additionalGids": [44],
        });
        let edits: Edits = serde_json::from_value(edits).unwrap();
        let mut spec = json!({
            "process": {"env": ["PATH=/bin", "OLD=1"], "user": {"uid": 7, "gid": 0}},
            "mounts": [{"destination": "/a/b"}, {"destination": "/a", "source": "/old"}],
        });
        let look = |path: &str| {
            assert_eq!(path, "/dev/toy7");
            Ok(("c".to_owned(), 240, 7))
        };
        apply(&mut spec, &edits, look).unwrap();
        let wanted = json!({
            "process": {
                "env": ["OLD=1", "PATH=/toys", "NEW=1"],
                "user": {"uid": 7, "gid": 0, "additionalGids": [44]},
            },
            "mounts": [
                {"destination": "/a", "source": "/opt/toys", "options": ["ro", "bind"]},
                {"destination": "/a/b"},
            ],
            "linux": {
                "devices": [{"path": "/dev/toy", "type": "c", "major": 240, "minor": 7, "uid": 7, "gid": 0}],
                "resources": {"devices": [{"allow": true, "type": "c", "major": 240, "minor": 7, "access": "rw"}]},
            },
            "hooks": {"createContainer": [{"path": "/bin/hook", "args": ["hook"], "env": []}]},
        });
        assert_eq!(spec, wanted);
        let odd = Edits { hooks: vec![Hook { hook_name: "x".into(), ..Hook::default() }], ..edits };
        assert!(apply(&mut json!({}), &odd, |_| Ok((String::new(), 0, 0))).is_err());
    }
}
