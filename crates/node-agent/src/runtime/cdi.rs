//! The Container Device Interface (CDI): applies the container edits that drivers specify for their
//! devices.
//!
//! Drivers describe devices in spec files and refer to them as `vendor.com/class=device`.
//! containerd before 1.7 does not support CDI, so the agent edits the container's OCI spec itself,
//! for every runtime version.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};
use serde::Deserialize;
use serde_json::{Value, json};

/// The CDI spec directories. Later directories take precedence.
const SPEC_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
const HOOK_NAMES: [&str; 6] =
    ["prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop"];

/// A CDI spec file. A file with unknown fields is rejected, because a device might depend on them.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CdiSpec {
    #[serde(rename = "cdiVersion")]
    _version: String,
    kind: String,
    #[serde(default, rename = "annotations")]
    _annotations: Value,
    devices: Vec<Device>,
    /// Edits for every container that uses any of the devices.
    #[serde(default)]
    container_edits: ContainerEdits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Device {
    name: String,
    #[serde(default, rename = "annotations")]
    _annotations: Value,
    #[serde(default)]
    container_edits: ContainerEdits,
}

/// Changes to a container's OCI spec (`containerEdits`).
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct ContainerEdits {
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

/// Why CDI devices cannot be added to a container.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CdiError {
    #[error("unresolvable CDI devices {}{}", .devices.join(", "), format_skipped(.skipped))]
    Unresolvable { devices: Vec<String>, skipped: Vec<InvalidSpec> },
    #[error("unknown hook name {0:?}")]
    UnknownHook(String),
    #[error("device {path}: {error}")]
    Stat { path: String, error: std::io::Error },
    #[error("{0} is not a device")]
    NotADevice(String),
}

/// A spec file that cannot be read or parsed.
#[derive(Debug, thiserror::Error)]
#[error("{}: {error}", .path.display())]
pub(crate) struct InvalidSpec {
    path: PathBuf,
    error: Box<dyn std::error::Error + Send + Sync>,
}

fn format_skipped(specs: &[InvalidSpec]) -> String {
    specs.iter().map(|spec| format!("; {spec}")).collect()
}

/// A device node on the host.
pub(crate) struct HostDevice {
    /// The OCI device type: `b`, `c` or `p`.
    kind: String,
    major: i64,
    minor: i64,
}

/// Returns the container edits for these fully qualified device names.
///
/// # Errors
/// If a device has no valid, unambiguous spec.
pub(crate) fn resolve_edits(devices: &[String]) -> Result<Vec<ContainerEdits>, CdiError> {
    if devices.is_empty() {
        Ok(Vec::new())
    } else {
        resolve_edits_in(&SPEC_DIRS.map(PathBuf::from), devices)
    }
}

fn resolve_edits_in(
    dirs: &[PathBuf],
    device_ids: &[String],
) -> Result<Vec<ContainerEdits>, CdiError> {
    let mut files = Vec::new();
    let mut invalid_specs = Vec::new();

    // Maps each device to its directory's rank and its file's index. Two definitions in one
    // directory conflict, leaving `None`.
    let mut devices_by_id: BTreeMap<String, (usize, Option<usize>)> = BTreeMap::new();
    for (rank, dir) in dirs.iter().enumerate() {
        for path in spec_files(dir) {
            let file = match read_spec(&path) {
                Ok(file) => file,
                Err(problem) => {
                    invalid_specs.push(problem);
                    continue;
                }
            };

            for device in &file.devices {
                let id = format!("{}={}", file.kind, device.name);
                let conflicts =
                    devices_by_id.get(&id).is_some_and(|(previous_rank, _)| *previous_rank == rank);
                devices_by_id.insert(id, (rank, (!conflicts).then_some(files.len())));
            }

            files.push(file);
        }
    }

    let mut resolved = Vec::new();
    let mut missing = Vec::new();
    let mut used_files = BTreeSet::new();

    // A file's common edits apply once, before those of its first device.
    for id in device_ids {
        let Some((_, Some(file_index))) = devices_by_id.get(id) else {
            missing.push(id.clone());
            continue;
        };

        if used_files.insert(*file_index) {
            resolved.push(files[*file_index].container_edits.clone());
        }

        let name = id.rsplit('=').next().unwrap_or_default();
        let device = files[*file_index].devices.iter().find(|device| device.name == name);
        resolved.extend(device.map(|device| device.container_edits.clone()));
    }

    if missing.is_empty() {
        return Ok(resolved);
    }

    Err(CdiError::Unresolvable { devices: missing, skipped: invalid_specs })
}

fn spec_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_spec_file =
        |path: &PathBuf| path.extension().is_some_and(|e| e == "json" || e == "yaml");
    let mut paths: Vec<PathBuf> = entries.filter(is_spec_file).collect();
    paths.sort();

    paths
}

fn read_spec(path: &Path) -> Result<CdiSpec, InvalidSpec> {
    let invalid = |error| InvalidSpec { path: path.to_owned(), error };
    let bytes = fs::read(path).map_err(|error| invalid(error.into()))?;

    // The YAML parser also accepts JSON.
    let parsed = apimachinery::codec::yaml::parse(&bytes).map_err(|error| invalid(error.into()))?;
    serde_json::from_value(Value::from(&parsed.value)).map_err(|error| invalid(error.into()))
}

/// Applies `edits` to an OCI spec. `stat_device` returns the type, major and minor number of a host
/// device.
///
/// # Errors
/// If a device does not exist or a hook name is unknown.
pub(crate) fn apply(
    spec: &mut Value,
    edits: &ContainerEdits,
    stat_device: impl Fn(&str) -> Result<HostDevice, CdiError>,
) -> Result<(), CdiError> {
    for variable in &edits.env {
        let name = variable.split('=').next().unwrap_or_default();
        let is_replaced =
            |old: &Value| old.as_str().and_then(|old| old.split('=').next()) == Some(name);
        upsert(&mut spec["process"]["env"], json!(variable), is_replaced);
    }

    for node in &edits.device_nodes {
        add_device_node(spec, node, &stat_device)?;
    }

    for mount in &edits.mounts {
        let path = &mount.container_path;
        let mut entry =
            json!({"destination": path, "source": mount.host_path, "options": mount.options});

        if !mount.r#type.is_empty() {
            entry["type"] = json!(mount.r#type);
        }

        upsert(&mut spec["mounts"], entry, |old| old["destination"] == json!(path));
    }

    if let (false, Some(mounts)) = (edits.mounts.is_empty(), spec["mounts"].as_array_mut()) {
        // Parent mounts must come before the mounts nested in them.
        let depth = |path: &str| path.trim_end_matches('/').matches('/').count();
        mounts.sort_by_key(|mount| mount["destination"].as_str().map(depth));
    }

    for hook in &edits.hooks {
        if !HOOK_NAMES.contains(&hook.hook_name.as_str()) {
            return Err(CdiError::UnknownHook(hook.hook_name.clone()));
        }

        let mut entry = json!({"path": hook.path, "args": hook.args, "env": hook.env});
        if let Some(timeout) = hook.timeout {
            entry["timeout"] = json!(timeout);
        }

        upsert(&mut spec["hooks"][&hook.hook_name], entry, |_| false);
    }

    for gid in edits.additional_gids.iter().filter(|gid| **gid != 0) {
        let gid = json!(gid);
        upsert(&mut spec["process"]["user"]["additionalGids"], gid.clone(), |old| *old == gid);
    }

    Ok(())
}

/// Appends `entry` to a JSON array, removing the entries that `same` matches.
fn upsert(list: &mut Value, entry: Value, is_replaced: impl Fn(&Value) -> bool) {
    if !list.is_array() {
        *list = json!([]);
    }

    if let Some(list) = list.as_array_mut() {
        list.retain(|old| !is_replaced(old));
        list.push(entry);
    }
}

/// Adds a device node to an OCI spec, with the device cgroup rule that allows access to it.
fn add_device_node(
    spec: &mut Value,
    node: &DeviceNode,
    stat_device: impl Fn(&str) -> Result<HostDevice, CdiError>,
) -> Result<(), CdiError> {
    let mut kind = node.r#type.clone();
    let mut major = node.major;
    let mut minor = node.minor;

    if kind.is_empty() || (major == 0 && kind != "p") {
        let host = if node.host_path.is_empty() { &node.path } else { &node.host_path };
        HostDevice { kind, major, minor } = stat_device(host)?;
    }

    let mut entry = json!({"path": node.path, "type": kind, "major": major, "minor": minor});
    let user = &spec["process"]["user"];
    let id_or_default = |id: Option<u32>, process_id: &Value| match id {
        Some(id) => json!(id),
        // Default to the container's user, so that it can access the device.
        None => process_id.clone(),
    };

    for (key, value) in [
        ("uid", id_or_default(node.uid, &user["uid"])),
        ("gid", id_or_default(node.gid, &user["gid"])),
    ] {
        if !value.is_null() {
            entry[key] = value;
        }
    }

    if let Some(mode) = node.file_mode {
        entry["fileMode"] = json!(mode);
    }

    upsert(&mut spec["linux"]["devices"], entry, |old| old["path"] == json!(node.path));
    let access = match node.permissions.as_str() {
        "" => "rwm",
        "none" => return Ok(()),
        access => access,
    };

    if matches!(kind.as_str(), "b" | "c") {
        let rule =
            json!({"allow": true, "type": kind, "major": major, "minor": minor, "access": access});
        upsert(&mut spec["linux"]["resources"]["devices"], rule, |_| false);
    }

    Ok(())
}

/// Returns the OCI type, major and minor number of a host device.
pub(crate) fn stat_host_device(path: &str) -> Result<HostDevice, CdiError> {
    let metadata =
        fs::metadata(path).map_err(|error| CdiError::Stat { path: path.to_owned(), error })?;
    let kind = match metadata.file_type() {
        kind if kind.is_block_device() => "b",
        kind if kind.is_char_device() => "c",
        kind if kind.is_fifo() => "p",
        _ => return Err(CdiError::NotADevice(path.to_owned())),
    };

    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    Ok(HostDevice {
        kind: kind.to_owned(),
        major: number(major(metadata.rdev())),
        minor: number(minor(metadata.rdev())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_SPEC: &str = r#"{"cdiVersion": "0.6.0", "kind": "example.com/toy", "containerEdits": {"env": ["TOYS=yes"]},
        "devices": [{"name": "a", "containerEdits": {"env": ["A=1"]}}, {"name": "b", "containerEdits": {"env": ["B=1"]}}]}"#;

    fn ids(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| format!("example.com/toy={name}")).collect()
    }

    #[test]
    fn later_spec_directory_takes_precedence() {
        let etc = tempfile::tempdir().unwrap();
        let run = tempfile::tempdir().unwrap();
        let dirs = [etc.path().to_owned(), run.path().to_owned()];
        fs::write(etc.path().join("toys.json"), TEST_SPEC).unwrap();

        let env = |ids: &[String]| {
            let found = resolve_edits_in(&dirs, ids)?;
            Ok::<_, CdiError>(found.into_iter().flat_map(|edits| edits.env).collect::<Vec<_>>())
        };
        assert_eq!(env(&ids(&["a", "b"])).unwrap(), ["TOYS=yes", "A=1", "B=1"]);

        let newer = "cdiVersion: 0.6.0\nkind: example.com/toy\ndevices:\n- name: a\n  containerEdits: {env: [A=2]}\n";
        fs::write(run.path().join("toys.yaml"), newer).unwrap();
        assert_eq!(env(&ids(&["a"])).unwrap(), ["A=2"]);
        fs::write(run.path().join("more.yaml"), newer).unwrap();
        fs::write(run.path().join("odd.json"), TEST_SPEC.replace("env", "netDevices")).unwrap();

        let error = env(&ids(&["a", "b"])).unwrap_err().to_string();
        assert!(error.starts_with("unresolvable CDI devices example.com/toy=a; "), "{error}");
        assert!(error.contains("odd.json: unknown field `netDevices`"), "{error}");
    }

    #[test]
    fn edits_are_applied_to_oci_spec() {
        let edits = json!({
            "env": ["PATH=/toys", "NEW=1"],
            "deviceNodes": [{"path": "/dev/toy", "hostPath": "/dev/toy7", "permissions": "rw"}],
            "mounts": [{"hostPath": "/opt/toys", "containerPath": "/a", "options": ["ro", "bind"]}],
            "hooks": [{"hookName": "createContainer", "path": "/bin/hook", "args": ["hook"]}],
            "additionalGids": [44],
        });

        let edits: ContainerEdits = serde_json::from_value(edits).unwrap();
        let mut spec = json!({
            "process": {"env": ["PATH=/bin", "OLD=1"], "user": {"uid": 7, "gid": 0}},
            "mounts": [{"destination": "/a/b"}, {"destination": "/a", "source": "/old"}],
        });

        let stat_device = |path: &str| {
            assert_eq!(path, "/dev/toy7");
            Ok(HostDevice { kind: "c".to_owned(), major: 240, minor: 7 })
        };
        apply(&mut spec, &edits, stat_device).unwrap();

        let expected = json!({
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

        assert_eq!(spec, expected);
        let invalid = ContainerEdits {
            hooks: vec![Hook { hook_name: "x".into(), ..Hook::default() }],
            ..edits
        };
        assert!(
            apply(&mut json!({}), &invalid, |_| Ok(HostDevice {
                kind: String::new(),
                major: 0,
                minor: 0
            }))
            .is_err()
        );
    }
}
