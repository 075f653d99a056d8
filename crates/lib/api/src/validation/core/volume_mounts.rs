//! Validation of a container's `volumeMounts` and `volumeDevices`.

use std::collections::BTreeSet;

use super::paths::validate_descending_path;
use super::volumes::Volumes;
use crate::validation::{FieldPath, field_values, validate_optional_enum};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

pub(crate) fn validate_volume_mounts(
    field_path: FieldPath<'_>,
    container: &Value,
    volumes: &Volumes<'_>,
    errs: &mut FieldErrors,
) {
    let path = format_args!("{field_path}.volumeMounts");
    let mounts = container["volumeMounts"].items();
    let devices = container["volumeDevices"].items();
    let device_names = field_values(devices, "name");
    let device_paths = field_values(devices, "devicePath");
    let mut seen_paths = BTreeSet::new();

    for (i, mount) in mounts.iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        let volume_name = mount["name"].text();
        let mount_path = mount["mountPath"].text();

        if volume_name.is_empty() {
            errs.required(format!("{field_path}.name"), "");
        }
        if mount_path.is_empty() {
            errs.required(format!("{field_path}.mountPath"), "");
        }
        if !volumes.contains_key(volume_name) {
            errs.not_found(format!("{field_path}.name"), volume_name);
        }

        if device_names.contains(volume_name) {
            errs.invalid(
                format!("{field_path}.name"),
                volume_name,
                "must not already exist in volumeDevices",
            );
        }

        if device_paths.contains(mount_path) {
            let detail = "must not already exist as a path in volumeDevices";
            errs.invalid(format!("{field_path}.mountPath"), mount_path, detail);
        }

        if !seen_paths.insert(mount_path) {
            errs.invalid(format!("{field_path}.mountPath"), mount_path, "must be unique");
        }

        validate_descending_path(format_args!("{path}.subPath"), mount["subPath"].text(), errs);
        if !mount["subPath"].text().is_empty() && !mount["subPathExpr"].text().is_empty() {
            let detail = "subPathExpr and subPath are mutually exclusive";
            errs.invalid(format!("{field_path}.subPathExpr"), mount["subPathExpr"].text(), detail);
        }

        validate_descending_path(
            format_args!("{path}.subPathExpr"),
            mount["subPathExpr"].text(),
            errs,
        );

        validate_mount_propagation(path, mount, container, errs);
    }

    validate_volume_devices(
        format_args!("{field_path}.volumeDevices"),
        devices,
        mounts,
        volumes,
        errs,
    );
}

fn validate_mount_propagation(
    path: FieldPath<'_>,
    mount: &Value,
    container: &Value,
    errs: &mut FieldErrors,
) {
    let modes = ["Bidirectional", "HostToContainer", "None"];
    let field_path = format_args!("{path}.mountPropagation");
    let mode = &mount["mountPropagation"];
    validate_optional_enum(field_path, mode, &modes, errs);

    let privileged = container["securityContext"]["privileged"].as_bool() == Some(true);
    if mode.text() == "Bidirectional" && !privileged {
        let detail = "Bidirectional mount propagation is available only to privileged containers";
        errs.forbidden(field_path, detail);
    }

    let field_path = format_args!("{path}.recursiveReadOnly");
    match mount["recursiveReadOnly"].text() {
        _ if mount["recursiveReadOnly"].is_null() => {}
        "Disabled" => {}
        "Enabled" | "IfPossible" => {
            if mount["readOnly"].as_bool() != Some(true) {
                errs.forbidden(field_path, "may only be specified when readOnly is true");
            }

            if !mode.is_null() && mode.text() != "None" {
                let detail = "may only be specified when mountPropagation is None or not specified";
                errs.forbidden(field_path, detail);
            }
        }
        other => errs.not_supported(field_path, other, &["Disabled", "Enabled", "IfPossible"]),
    }
}

fn validate_volume_devices(
    path: FieldPath<'_>,
    devices: &[Value],
    mounts: &[Value],
    volumes: &Volumes<'_>,
    errs: &mut FieldErrors,
) {
    let mounted = field_values(mounts, "name");
    let mount_paths = field_values(mounts, "mountPath");
    let mut names = BTreeSet::new();
    let mut paths = BTreeSet::new();

    for (i, device) in devices.iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        let volume_name = device["name"].text();
        let device_path = device["devicePath"].text();

        if volume_name.is_empty() {
            errs.required(format!("{field_path}.name"), "");
        }
        if !names.insert(volume_name) {
            errs.invalid(format!("{field_path}.name"), volume_name, "must be unique");
        }

        match volumes.get(volume_name) {
            None => errs.not_found(format!("{field_path}.name"), volume_name),
            Some(v) if !v.has("persistentVolumeClaim") && !v.has("ephemeral") => errs.invalid(
                format!("{field_path}.name"),
                volume_name,
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block \
                 mode",
            ),
            Some(_) => {}
        }

        if device_path.is_empty() {
            errs.required(format!("{field_path}.devicePath"), "");
        } else if device_path.split('/').any(|part| part == "..") {
            let detail = "can not contain backsteps ('..')";
            errs.invalid(format!("{field_path}.devicePath"), device_path, detail);
        } else if !paths.insert(device_path) {
            errs.invalid(format!("{field_path}.devicePath"), device_path, "must be unique");
        }

        if mount_paths.contains(device_path) {
            let detail = "must not already exist as a path in volumeMounts";
            errs.invalid(format!("{field_path}.devicePath"), device_path, detail);
        }

        if mounted.contains(volume_name) {
            errs.invalid(
                format!("{field_path}.name"),
                volume_name,
                "must not already exist in volumeMounts",
            );
        }
    }
}
