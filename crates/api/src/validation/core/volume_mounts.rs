//! Rules of where containers mount the volumes of their pod.

use std::collections::BTreeSet;

use super::volumes::{Volumes, descending_path};
use crate::validation::{At, one_of_if_set, texts};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

pub(crate) fn mounts(at: At<'_>, container: &Value, volumes: &Volumes<'_>, errs: &mut FieldErrors) {
    let path = format_args!("{at}.volumeMounts");
    let (list, devices) = (container["volumeMounts"].items(), container["volumeDevices"].items());
    let (names, paths) = (texts(devices, "name"), texts(devices, "devicePath"));
    let mut used = BTreeSet::new();
    for (i, m) in list.iter().enumerate() {
        let at = format_args!("{path}[{i}]");
        let (n, mount_path) = (m["name"].text(), m["mountPath"].text());
        if n.is_empty() {
            errs.required(format!("{at}.name"), "");
        }
        if mount_path.is_empty() {
            errs.required(format!("{at}.mountPath"), "");
        }
        if !volumes.contains_key(n) {
            errs.not_found(format!("{at}.name"), n);
        }
        if names.contains(n) {
            errs.invalid(format!("{at}.name"), n, "must not already exist in volumeDevices");
        }
        if paths.contains(mount_path) {
            let text = "must not already exist as a path in volumeDevices";
            errs.invalid(format!("{at}.mountPath"), mount_path, text);
        }
        if !used.insert(mount_path) {
            errs.invalid(format!("{at}.mountPath"), mount_path, "must be unique");
        }
        descending_path(format_args!("{path}.subPath"), m["subPath"].text(), errs);
        if !m["subPath"].text().is_empty() && !m["subPathExpr"].text().is_empty() {
            let text = "subPathExpr and subPath are mutually exclusive";
            errs.invalid(format!("{at}.subPathExpr"), m["subPathExpr"].text(), text);
        }
        descending_path(format_args!("{path}.subPathExpr"), m["subPathExpr"].text(), errs);
        propagation(path, m, container, errs);
    }
    volume_devices(format_args!("{at}.volumeDevices"), devices, list, volumes, errs);
}

fn propagation(path: At<'_>, m: &Value, container: &Value, errs: &mut FieldErrors) {
    let modes = ["Bidirectional", "HostToContainer", "None"];
    let at = format_args!("{path}.mountPropagation");
    let mode = &m["mountPropagation"];
    one_of_if_set(at, mode, &modes, errs);
    let privileged = container["securityContext"]["privileged"].as_bool() == Some(true);
    if mode.text() == "Bidirectional" && !privileged {
        let text = "Bidirectional mount propagation is available only to privileged containers";
        errs.forbidden(at, text);
    }
    let at = format_args!("{path}.recursiveReadOnly");
    match m["recursiveReadOnly"].text() {
        _ if m["recursiveReadOnly"].is_null() => {}
        "Disabled" => {}
        "Enabled" | "IfPossible" => {
            if m["readOnly"].as_bool() != Some(true) {
                errs.forbidden(at, "may only be specified when readOnly is true");
            }
            if !mode.is_null() && mode.text() != "None" {
                let text = "may only be specified when mountPropagation is None or not specified";
                errs.forbidden(at, text);
            }
        }
        other => errs.not_supported(at, other, &["Disabled", "Enabled", "IfPossible"]),
    }
}

fn volume_devices(
    path: At<'_>,
    devices: &[Value],
    mounts: &[Value],
    volumes: &Volumes<'_>,
    errs: &mut FieldErrors,
) {
    let (mounted, places) = (texts(mounts, "name"), texts(mounts, "mountPath"));
    let (mut names, mut paths) = (BTreeSet::new(), BTreeSet::new());
    for (i, device) in devices.iter().enumerate() {
        let at = format_args!("{path}[{i}]");
        let (n, device_path) = (device["name"].text(), device["devicePath"].text());
        if n.is_empty() {
            errs.required(format!("{at}.name"), "");
        }
        if !names.insert(n) {
            errs.invalid(format!("{at}.name"), n, "must be unique");
        }
        match volumes.get(n) {
            None => errs.not_found(format!("{at}.name"), n),
            Some(v) if !v.has("persistentVolumeClaim") && !v.has("ephemeral") => errs.invalid(
                format!("{at}.name"),
                n,
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode",
            ),
            Some(_) => {}
        }
        if device_path.is_empty() {
            errs.required(format!("{at}.devicePath"), "");
        } else if device_path.split('/').any(|part| part == "..") {
            let text = "can not contain backsteps ('..')";
            errs.invalid(format!("{at}.devicePath"), device_path, text);
        } else if !paths.insert(device_path) {
            errs.invalid(format!("{at}.devicePath"), device_path, "must be unique");
        }
        if places.contains(device_path) {
            let text = "must not already exist as a path in volumeMounts";
            errs.invalid(format!("{at}.devicePath"), device_path, text);
        }
        if mounted.contains(n) {
            errs.invalid(format!("{at}.name"), n, "must not already exist in volumeMounts");
        }
    }
}
