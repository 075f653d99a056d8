//! The pages of volumes and backups, and the storage card of a claim or a PersistentVolume.

use std::collections::{BTreeMap, BTreeSet};

use client::Key;
use client::local_volumes::{self as local, NODE_LABEL};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec,
};
use kinds::recovery_point::{ClusterRecoveryPoint, LastBackup, RecoveryPoint};
use kinds::volume_move::{STALLED, VolumeMove};
use maud::{Markup, html};
use wire::apiserver::TrashRequest;

use super::chart::{bar, format_bytes};
use super::facts::{Facts, plain, plain_or};
use super::{describe_scope, from_host, link_by_kind, name_link};
use crate::actions::{Action, ActionButton};
use crate::cluster::feed::loaded;
use crate::cluster::snapshot::Snapshot;
use crate::cluster::usage::FileSystem;
use crate::frame::Frame;
use crate::health::{Health, Status};
use crate::host::HostBackups;
use crate::object::{Amounts as _, Items as _, Object, Text as _};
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
            let volumes = pod.pod_spec().into_iter().flat_map(|spec| spec.volumes.items());
            for claim in volumes.flat_map(|volume| &volume.persistent_volume_claim) {
                mounts
                    .pods
                    .entry(Key::new(&pod.namespace, &claim.claim_name))
                    .or_default()
                    .push(pod);
            }
        }
        mounts
    }

    fn pods(&self, claim: &Key) -> impl Iterator<Item = &'a Object> + use<'a, '_> {
        self.pods.get(claim).into_iter().flatten().copied()
    }

    /// Renders the size of a claim, with its usage if a node reports that to the user.
    fn meter(&mut self, frame: &mut Frame, claim: &Key, capacity: f64) -> Markup {
        let running = self.pods(claim).find(|pod| pod.phase() == "Running");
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

fn claim_spec(claim: &Object) -> Option<&PersistentVolumeClaimSpec> {
    claim.get::<PersistentVolumeClaim>()?.spec.as_ref()
}

fn volume_name(claim: &Object) -> &str {
    claim_spec(claim).map_or("", |spec| spec.volume_name.text())
}

/// Returns the size of a claim's volume in bytes or, until it has one, the requested size.
fn capacity(claim: &Object) -> f64 {
    let status = claim.get::<PersistentVolumeClaim>().and_then(|claim| claim.status.as_ref());
    let granted = status.map(|status| status.capacity.amount("storage")).filter(|size| *size > 0.0);
    let resources = claim_spec(claim).and_then(|spec| spec.resources.as_ref());
    granted.unwrap_or(resources.map_or(0.0, |resources| resources.requests.amount("storage")))
}

fn bound_volume<'a>(volumes: &'a Snapshot, claim: &Object) -> Option<&'a Object> {
    volumes.get("", volume_name(claim))
}

/// Returns the node of a volume of the built-in driver.
fn local_node(volume: &Object) -> Option<&str> {
    volume.label(NODE_LABEL)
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
    let moves = frame.list_complete(MOVES, &route.namespace);

    let rows = html! {
        @for claim in claims.iter().take(MAX_ROWS) {
            @let volume = bound_volume(&volumes, claim);
            tr id=(claim.uid) {
                (claim_cell(route, claim))
                td { (mounts.meter(frame, &claim.key(), capacity(claim))) }
                td { (plain_or(&claim_spec(claim).map(|spec| &spec.storage_class_name), "–")) }
                td { (volume.and_then(local_node).unwrap_or("–")) }
                td {
                    @for pod in mounts.pods(&claim.key()).take(MAX_USERS) {
                        (name_link("pods", pod))
                    }
                }
                td.wrap {
                    (claim.phase())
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
    let annotation = |name| volume.annotation(name);
    html! {
        @if let Some(text) = annotation(local::PROGRESS_ANNOTATION) { small.muted { (text) } }
        @if let Some(text) = annotation(local::ERROR_ANNOTATION) { small.tinted.failing { (text) } }
    }
}

/// Says what the move of a claim is doing, if it has one.
fn move_activity(moves: &Snapshot, claim: &Key) -> Markup {
    let moving = moves.typed::<VolumeMove>().find(|(object, fields)| {
        object.namespace == claim.namespace && fields.is_moving(&claim.name)
    });
    html! {
        @if let Some((_, VolumeMove { status, .. })) = moving {
            @if status.true_condition(STALLED).is_some() { small.tinted.failing { (status.activity()) } }
            @else { small.muted { (status.activity()) } }
        }
    }
}

fn unclaimed_volumes(frame: &Frame, route: &Route, volumes: &Snapshot) -> Markup {
    let volumes = volumes.typed::<PersistentVolume>();
    let volumes = volumes.filter_map(|(object, volume)| Some((object, volume.spec.as_ref()?)));
    let unclaimed = volumes.filter(|(volume, spec)| {
        let namespace = spec.claim_ref.as_ref().map_or("", |claim| claim.namespace.text());
        volume.phase() != "Bound" && ["", namespace].contains(&&*route.namespace)
    });

    let rows = html! {
        @for (volume, spec) in unclaimed.take(MAX_ROWS) {
            tr {
                td { (name_link(VOLUMES, volume)) }
                td { (format_bytes(spec.capacity.amount("storage"))) }
                td { (spec.claim_ref.as_ref().map_or("–", |claim| claim.name.text())) }
                td { (volume.phase()) }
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

    // A namespace's users may not read PersistentVolumes, so they see each claim that has one.
    let local = Vec::from_iter(claims.iter().filter(|claim| {
        node(claim).is_some() || (volumes.error.is_some() && !volume_name(claim).is_empty())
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
            @if let Some((request, ClusterRecoveryPoint { status, .. })) = requests.typed().max_by_key(|(request, _)| request.created()) {
                p.row {
                    "Requested " (frame.ago(request.created())) ": " (plain(&status.phase))
                    span.muted { (status.message) }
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
    let is_ephemeral = claim.controller().is_some_and(|owner| owner.kind == "Pod");
    is_ephemeral || well_known::annotations::BACKUP.is_disabled(&claim.metadata)
}

fn backup_state(frame: &mut Frame, claim: &Object) -> Markup {
    if is_excluded(claim) {
        return badge(&Health::Inactive.with("Excluded"));
    }

    let points = frame.list_complete(RECOVERY_POINTS, &claim.namespace);
    let points: Vec<RecoveryPoint> = points.iter().filter_map(Object::get).cloned().collect();
    let LastBackup { time, problem } = LastBackup::of(volume_name(claim), &points, frame.now);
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

pub(super) fn claim_card(
    frame: &mut Frame,
    claim: &Object,
    spec: &PersistentVolumeClaimSpec,
) -> Markup {
    let pods = frame.list("pods", &claim.namespace);
    let source = spec.data_source_ref.clone().unwrap_or_default();

    let mut facts = Facts::default()
        .with("Size", Mounts::new(&pods).meter(frame, &claim.key(), capacity(claim)))
        .with("Volume", link_by_kind(frame, "PersistentVolume", "", spec.volume_name.text()))
        .with("Class", link_by_kind(frame, "StorageClass", "", spec.storage_class_name.text()))
        .with("Copied from", link_by_kind(frame, &source.kind, &claim.namespace, &source.name))
        .field("Access modes", &spec.access_modes);

    let volume = frame.get(VOLUMES, "", spec.volume_name.text());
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

pub(super) fn volume_card(frame: &Frame, volume: &Object, spec: &PersistentVolumeSpec) -> Markup {
    let claim = spec.claim_ref.clone().unwrap_or_default();
    let claim =
        link_by_kind(frame, "PersistentVolumeClaim", claim.namespace.text(), claim.name.text());
    let csi = spec.csi.clone().unwrap_or_default();

    let facts = Facts::default()
        .with("Claim", claim)
        .with("Class", link_by_kind(frame, "StorageClass", "", spec.storage_class_name.text()))
        .field("Driver", &csi.driver)
        .field("Handle", &csi.volume_handle)
        .field("File system", &csi.fs_type)
        .field("Attributes", &csi.volume_attributes)
        .field("Path", &spec.local.as_ref().map(|local| &local.path))
        .field("Host path", &spec.host_path.as_ref().map(|host| &host.path))
        .field("NFS", &spec.nfs)
        .field("Mount options", &spec.mount_options);
    with_location(frame, facts, volume).card("Storage")
}

fn with_location(frame: &Frame, facts: Facts, volume: &Object) -> Facts {
    let node = link_by_kind(frame, "Node", "", local_node(volume).unwrap_or_default());
    facts.with("Stored on", node).with("Activity", activity(volume))
}
