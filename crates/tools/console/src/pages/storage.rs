//! The pages of volumes and backups, and the storage card of a claim or a PersistentVolume.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::meta;
use client::Key;
use client::local_volumes::{self as local, NODE_LABEL};
use jiff::Timestamp;
use kinds::recovery_point::{LastBackup, RecoveryPoint};
use kinds::volume_move::{STALLED, VolumeMove};
use maud::{Markup, html};
use wire::apiserver::TrashRequest;

use super::chart::{bar, format_bytes};
use super::facts::{Facts, plain, plain_or};
use super::{describe_scope, from_host, link_by_kind, name_link};
use crate::actions::{Action, ActionButton};
use crate::cluster::feed::loaded;
use crate::cluster::reflector::Snapshot;
use crate::cluster::usage::FileSystem;
use crate::frame::Frame;
use crate::health::{Health, Status};
use crate::host::HostBackups;
use crate::object::{Object, quantity};
use crate::route::{Page, Route};
use crate::widgets::{
    badge, card, date_and_time, empty_state, filter_field, health_icon, overflow_note, page_header,
    placeholder, table, table_card,
};

const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";
const MOVES: &str = "volumemoves.ironclad.io";
const CLUSTER_POINTS: &str = "clusterrecoverypoints.ironclad.io";
const RECOVERY_POINTS: &str = "recoverypoints.ironclad.io";

const PROVISIONER_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";

const MAX_ROWS: usize = 100;
const MAX_USERS: usize = 3;

/// Usage and the trash are read from at most this many nodes, because each has to measure them.
const MAX_MEASURED_NODES: usize = 20;

/// A file system that is this many times the size of a claim is not that of the claim alone.
const SHARED_DISK_FACTOR: f64 = 1.5;

/// The pods that mount each claim.
struct Mounts<'a> {
    pods: BTreeMap<Key, Vec<&'a Object>>,
    measured_nodes: BTreeSet<&'a str>,
}

impl<'a> Mounts<'a> {
    fn new(pods: &'a Snapshot) -> Self {
        let mut mounts = Self { pods: BTreeMap::new(), measured_nodes: BTreeSet::new() };
        for pod in pods.iter() {
            let volumes = pod.value["spec"]["volumes"].items().iter();
            for name in
                volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
            {
                mounts.pods.entry(Key::new(&pod.namespace, name)).or_default().push(pod);
            }
        }
        mounts
    }

    fn pods(&self, claim: &Key) -> impl Iterator<Item = &'a Object> + use<'a, '_> {
        self.pods.get(claim).into_iter().flatten().copied()
    }

    /// Renders the size of a claim, with its usage if a node reports that to the user.
    fn meter(&mut self, frame: &mut Frame, claim: &Key, capacity: f64) -> Markup {
        let running = self.pods(claim).find(|pod| pod.value["status"]["phase"].text() == "Running");
        let node = running.map(Object::node_name).filter(|node| {
            self.measured_nodes.len() < MAX_MEASURED_NODES || self.measured_nodes.contains(node)
        });
        self.measured_nodes.extend(node);

        let usage = node.map(|node| frame.subscriptions.read(frame.cluster.volume_usage(node)));
        let file_system = usage.and_then(|usage| loaded(&usage)?.get(claim).copied());
        let Some(FileSystem { used_bytes, capacity_bytes }) = file_system else {
            return html! { (format_bytes(capacity)) };
        };

        let percent = (100.0 * used_bytes / capacity_bytes).round();
        html! {
            @if capacity_bytes > SHARED_DISK_FACTOR * capacity {
                (format_bytes(capacity)) span.muted {
                    ", on a shared disk that is " (percent) "% full"
                }
            } @else {
                span.meter.memory {
                    span { (format_bytes(capacity)) }
                    (bar(used_bytes, 0.0, capacity_bytes))
                    span.muted { (percent) "% full" }
                }
            }
        }
    }
}

fn capacity(claim: &Object) -> f64 {
    let requested = &claim.value["spec"]["resources"]["requests"]["storage"];
    quantity(claim.value["status"]["capacity"].get("storage").unwrap_or(requested))
}

fn bound_volume<'a>(volumes: &'a Snapshot, claim: &Object) -> Option<&'a Object> {
    volumes.get("", claim.value["spec"]["volumeName"].text())
}

/// Returns the node of a volume of the built-in driver.
fn local_node(volume: &Object) -> Option<&str> {
    meta::label(&volume.value, NODE_LABEL)
}

/// Returns the claims that match the page's search.
fn matching_claims(frame: &mut Frame, route: &Route) -> Snapshot {
    let search = route.parameter("q").trim().to_lowercase();
    let claims = frame.list_complete(CLAIMS, &route.namespace);
    claims.filter(|claim| claim.key().to_string().contains(&search))
}

fn claim_cell(route: &Route, claim: &Object) -> Markup {
    html! {
        td {
            (name_link(CLAIMS, claim))
            @if route.namespace.is_empty() { small.muted.indented { (claim.namespace) } }
        }
    }
}

pub(super) fn volumes(frame: &mut Frame, route: &Route) -> Markup {
    let claims = matching_claims(frame, route);
    let volumes = frame.list_complete(VOLUMES, "");
    let pods = frame.list("pods", &route.namespace);
    let mut mounts = Mounts::new(&pods);
    let moves = volume_moves(frame, &route.namespace);

    let rows = html! {
        @for claim in claims.iter().take(MAX_ROWS) {
            @let volume = bound_volume(&volumes, claim);
            tr id=(claim.uid) {
                (claim_cell(route, claim))
                td { (mounts.meter(frame, &claim.key(), capacity(claim))) }
                td { (plain_or(&claim.value["spec"]["storageClassName"], "–")) }
                td { (volume.and_then(local_node).unwrap_or("–")) }
                td {
                    @for pod in mounts.pods(&claim.key()).take(MAX_USERS) {
                        (name_link("pods", pod))
                    }
                }
                td.wrap {
                    (plain(&claim.value["status"]["phase"]))
                    @if let Some(volume) = volume { (activity(volume)) }
                    (move_activity(&moves, &claim.key()))
                }
            }
        }
    };
    let headings = ["Claim", "Size", "Class", "Node", "Used by", "Status"];
    let claim_table = html! {
        @if claims.objects.is_empty() {
            (empty_state("No claims", "Pods request volumes with claims."))
        }
        @else { (table(&headings, &rows)) (overflow_note(claims.objects.len(), MAX_ROWS)) }
    };

    let subtitle = format!("The claims of {}", describe_scope(&route.namespace));
    let controls = html! {
        (filter_field(route, "q", "search", "Search"))
        (ActionButton::new(Action::Create, CLAIMS, Key::new(&route.namespace, "")).render(frame))
    };
    html! {
        (page_header("Volumes", &subtitle, &controls))
        section.card { (placeholder(&claims).unwrap_or(claim_table)) }
        (unclaimed_volumes(frame, route, &volumes))
        (trash(frame, &route.namespace))
    }
}

/// Says what the volume controller is doing with a volume, and why that fails.
fn activity(volume: &Object) -> Markup {
    let annotation = |name| meta::annotation(&volume.value, name);
    html! {
        @if let Some(text) = annotation(local::PROGRESS_ANNOTATION) { small.muted { (text) } }
        @if let Some(text) = annotation(local::ERROR_ANNOTATION) { small.tinted.failing { (text) } }
    }
}

fn volume_moves(frame: &mut Frame, namespace: &str) -> Vec<VolumeMove> {
    let moves = frame.list_complete(MOVES, namespace);
    moves.iter().filter_map(Object::typed).collect()
}

/// Says what the move of a claim is doing, if it has one.
fn move_activity(moves: &[VolumeMove], claim: &Key) -> Markup {
    let moving = moves.iter().find(|object| {
        object.metadata.namespace.as_ref() == Some(&claim.namespace)
            && object.is_moving(&claim.name)
    });
    html! {
        @if let Some(VolumeMove { status, .. }) = moving {
            @if status.true_condition(STALLED).is_some() { small.tinted.failing { (status.activity()) } }
            @else { small.muted { (status.activity()) } }
        }
    }
}

fn unclaimed_volumes(frame: &Frame, route: &Route, volumes: &Snapshot) -> Markup {
    let unclaimed = volumes.iter().filter(|volume| {
        let namespace = volume.value["spec"]["claimRef"]["namespace"].text();
        volume.value["status"]["phase"].text() != "Bound"
            && ["", namespace].contains(&&*route.namespace)
    });

    let rows = html! {
        @for volume in unclaimed.take(MAX_ROWS) {
            @let spec = &volume.value["spec"];
            tr {
                td { (name_link(VOLUMES, volume)) }
                td { (format_bytes(quantity(&spec["capacity"]["storage"]))) }
                td { (plain_or(&spec["claimRef"]["name"], "–")) }
                td { (plain(&volume.value["status"]["phase"])) }
                td.muted { (frame.age(volume.created())) }
            }
        }
    };
    table_card("Volumes without a claim", &["Volume", "Size", "Last claim", "Status", "Age"], &rows)
}

/// Renders the deleted volumes that nodes still have. The page of a claim can undelete it.
fn trash(frame: &mut Frame, namespace: &str) -> Markup {
    let nodes = frame.list("nodes", "");
    let selection = TrashRequest { namespace: namespace.to_owned(), ..Default::default() };
    let time = |seconds| Timestamp::from_second(seconds).unwrap_or_default();

    let rows = html! {
        @for node in nodes.iter().take(MAX_MEASURED_NODES) {
            @let request = TrashRequest { node: node.name.clone(), ..selection.clone() };
            @let trash = frame.subscriptions.read(frame.cluster.trash(request));
            @for volume in loaded(&trash).into_iter().flatten().rev().take(MAX_ROWS) {
                @let remaining = time(volume.expires_seconds).duration_since(frame.now).as_secs();
                tr {
                    td {
                        a href=(Route::detail(CLAIMS, &volume.namespace, &volume.claim)) {
                            (Key::new(&volume.namespace, &volume.claim))
                        }
                    }
                    td { (format_bytes(volume.used_bytes as f64)) }
                    td { (node.name) }
                    td { (frame.age_of(time(volume.deleted_seconds))) " ago" }
                    td { (apimachinery::time::human_duration(remaining.max(0))) }
                }
            }
        }
    };
    table_card("Trash", &["Deleted claim", "Used", "Node", "Deleted", "Kept for up to"], &rows)
}

pub(super) fn backups(frame: &mut Frame, route: &Route) -> Markup {
    let host = frame.cluster.host_backups().map(|feed| frame.await_feed(feed));
    let cluster_backups =
        from_host(host.as_deref(), "ironclad backup list", |table| host_backups(frame, table));

    let claims = matching_claims(frame, route);
    let volumes = frame.list_complete(VOLUMES, "");
    let node = |claim| bound_volume(&volumes, claim).and_then(local_node);

    // A namespace's users may not read PersistentVolumes.
    let local = Vec::from_iter(claims.iter().filter(|claim| {
        let provisioner = meta::annotation(&claim.value, PROVISIONER_ANNOTATION);
        let is_built_in =
            [Some(local::DRIVER), Some(local::DIRECTORY_PROVISIONER)].contains(&provisioner);
        node(claim).is_some() || (is_built_in && claim.value["spec"].has("volumeName"))
    }));

    let rows = html! {
        @for claim in local.iter().take(MAX_ROWS) {
            tr id=(claim.uid) {
                (claim_cell(route, claim))
                td { (node(claim).unwrap_or("–")) }
                td { (format_bytes(capacity(claim))) }
                td.wrap { (backup_state(frame, claim)) }
                td.actions {
                    (backup_button(frame, claim)) " "
                    a.button href=(Route::new(Page::Apps, &claim.namespace)) { "Restore…" }
                }
            }
        }
    };
    let volume_backups = placeholder(&claims).unwrap_or_else(|| {
        html! {
            @if local.is_empty() {
                (empty_state("No local volumes", "Backups include those of the built-in driver."))
            }
            @else {
                (table(&["Claim", "Node", "Size", "Last backup", ""], &rows))
                (overflow_note(local.len(), MAX_ROWS))
            }
        }
    });

    let subtitle = format!("The cluster, and the volumes of {}", describe_scope(&route.namespace));
    let back_up = ActionButton::new(Action::BackUp, CLUSTER_POINTS, Key::default());
    let requests = frame.list_complete(CLUSTER_POINTS, "");

    html! {
        (page_header("Backups", &subtitle, &filter_field(route, "q", "search", "Search volumes")))
        section.card #cluster-backups {
            header { h2 { "Cluster backups" } span.grow {} (back_up.render(frame)) }
            @if let Some(request) = requests.iter().max_by_key(|request| request.created()) {
                @let status = &request.value["status"];
                p.row {
                    "Requested " (frame.ago(request.created())) ": " (plain_or(&status["phase"], "Pending"))
                    span.muted { (status["message"].text()) }
                }
            }
            (cluster_backups)
        }
        (card("Volume backups", &volume_backups))
    }
}

fn host_backups(frame: &Frame, backups: &HostBackups) -> Markup {
    let health = match backups.files[..] {
        _ if !backups.is_healthy => Health::Degraded,
        [] => Health::Inactive,
        _ => Health::Healthy,
    };
    let rows = html! {
        @for file in backups.files.iter().take(MAX_ROWS) {
            tr {
                td { (date_and_time(file.created_at)) small.muted { (frame.age_of(file.created_at)) " ago" } }
                td { (file.trigger) }
                td { (format_bytes(file.bytes as f64)) }
                td { @if file.is_encrypted { "Yes" } @else { "No" } }
                td.wrap { code { (file.location) } }
            }
        }
    };

    html! {
        p.row.roomy { (health_icon(health)) span.sentence { (backups.summary) "." } }
        @if !backups.files.is_empty() {
            (table(&["Taken", "Trigger", "Size", "Encrypted", "Location"], &rows))
            (overflow_note(backups.files.len(), MAX_ROWS))
        }
    }
}

fn is_excluded(claim: &Object) -> bool {
    let is_ephemeral =
        meta::controller(&claim.value).is_some_and(|owner| owner["kind"].text() == "Pod");
    is_ephemeral || well_known::annotations::BACKUP.is_disabled(&claim.value)
}

fn backup_state(frame: &mut Frame, claim: &Object) -> Markup {
    if is_excluded(claim) {
        return badge(&Health::Inactive.with("Excluded"));
    }

    let points = frame.list_complete(RECOVERY_POINTS, &claim.namespace);
    let points: Vec<RecoveryPoint> = points.iter().filter_map(Object::typed).collect();
    let volume = claim.value["spec"]["volumeName"].text();
    let LastBackup { time, problem } = LastBackup::of(volume, &points, frame.now);
    let age = time.map_or("Never".to_owned(), |time| format!("{} ago", frame.age_of(time)));

    let status: Status = match time {
        _ if problem.is_some() => Health::Failing.with(&age),
        _ if points.iter().any(RecoveryPoint::is_outstanding) => {
            Health::Progressing.with("Requested")
        }
        Some(_) => Health::Healthy.with(&age),
        None => Health::Degraded.with(&age),
    };
    html! { (badge(&status)) @if let Some(text) = problem { small.tinted.failing { (text) } } }
}

fn backup_button(frame: &mut Frame, claim: &Object) -> Markup {
    let button = ActionButton::new(Action::BackUp, RECOVERY_POINTS, Key::new(&claim.namespace, ""));
    html! { @if !is_excluded(claim) { (button.render(frame)) } }
}

pub(super) fn claim_card(frame: &mut Frame, claim: &Object) -> Markup {
    let spec = &claim.value["spec"];
    let pods = frame.list("pods", &claim.namespace);
    let source = |field| spec["dataSourceRef"][field].text();

    let mut facts = Facts::default()
        .with("Size", Mounts::new(&pods).meter(frame, &claim.key(), capacity(claim)))
        .with("Volume", link_by_kind(frame, "PersistentVolume", "", spec["volumeName"].text()))
        .with("Class", link_by_kind(frame, "StorageClass", "", spec["storageClassName"].text()))
        .with("Copied from", link_by_kind(frame, source("kind"), &claim.namespace, source("name")))
        .fields(spec, &[("Access modes", "accessModes")]);

    let volume = frame.get(VOLUMES, "", spec["volumeName"].text());
    if let Some(volume) = volume.filter(|volume| local_node(volume).is_some()) {
        let backup = html! {
            span.controls {
                (backup_state(frame, claim)) (backup_button(frame, claim))
            }
        };
        facts = with_location(frame, facts, &volume).with("Last backup", backup);
    }
    facts.card("Storage")
}

pub(super) fn volume_card(frame: &Frame, volume: &Object) -> Markup {
    let spec = &volume.value["spec"];
    let claim = |field| spec["claimRef"][field].text();

    let facts = Facts::default()
        .with(
            "Claim",
            link_by_kind(frame, "PersistentVolumeClaim", claim("namespace"), claim("name")),
        )
        .with("Class", link_by_kind(frame, "StorageClass", "", spec["storageClassName"].text()))
        .fields(
            spec,
            &[
                ("Driver", "csi.driver"),
                ("Handle", "csi.volumeHandle"),
                ("File system", "csi.fsType"),
                ("Attributes", "csi.volumeAttributes"),
                ("Path", "local.path"),
                ("Host path", "hostPath.path"),
                ("NFS", "nfs"),
                ("Mount options", "mountOptions"),
            ],
        );
    with_location(frame, facts, volume).card("Storage")
}

fn with_location(frame: &Frame, facts: Facts, volume: &Object) -> Facts {
    let node = link_by_kind(frame, "Node", "", local_node(volume).unwrap_or_default());
    facts.with("Stored on", node).with("Activity", activity(volume))
}
