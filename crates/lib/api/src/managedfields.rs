//! Server-side apply (KEP-555) and field ownership tracking in `metadata.managedFields`.
//!
//! As upstream, a write is tracked after defaulting and before admission and the update strategy,
//! so no manager owns the fields that the server adds.
//!
//! Upstream: `k8s.io/apimachinery/pkg/util/managedfields`.

pub mod fieldpath;
pub(crate) mod last_applied;
pub(crate) mod on_create;
pub mod scale;
pub(crate) mod typed;
pub mod untracked;
pub(crate) mod versions;

use std::borrow::Cow;
use std::collections::BTreeMap;

use collect_btree::CollectBTree as _;
use fieldpath::{FieldSet, covers, disjoint};
use typed::{Comparison, MergeKind};
pub use versions::{Converter, WebhookCall};

use crate::resource::Resource;
use apimachinery::Subresource;
use apimachinery::error::{ApiError, ApplyConflict, Result};
use apimachinery::schema::Type;
use apimachinery::time::{self, Timestamp};
use apimachinery::value::Value;

/// The manager that owns the fields which existed before the first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// The manager that the oldest Update entries are merged into once there are too many.
const ANCIENT_CHANGES: &str = "ancient-changes";
const MAX_UPDATE_MANAGERS: usize = 10;

/// The field manager that makes a write, and the time of the write.
#[derive(Clone, Copy, Debug)]
pub struct FieldManager<'a> {
    /// The `fieldManager` name.
    pub manager: &'a str,
    /// The subresource that is written, or `None` for the object itself.
    pub subresource: Option<Subresource>,
    /// The time of the write.
    pub now: Timestamp,
}

/// How a manager came to own its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Apply,
    Update,
}

/// One decoded entry of `managedFields`.
#[derive(Clone, Debug, PartialEq)]
struct ManagedFieldsEntry {
    manager: String,
    operation: Operation,
    api_version: String,
    subresource: String,
    time: String,
    set: FieldSet,
}

impl ManagedFieldsEntry {
    /// Creates an entry that owns no fields.
    fn new(writer: FieldManager<'_>, resource: &Resource, operation: Operation) -> Self {
        Self {
            manager: writer.manager.to_owned(),
            operation,
            api_version: resource.api_version(),
            subresource: Subresource::name_or_empty(writer.subresource).to_owned(),
            time: time::format(writer.now),
            set: FieldSet::default(),
        }
    }

    fn same_manager(&self, other: &ManagedFieldsEntry) -> bool {
        self.manager == other.manager
            && self.operation == other.operation
            // An Apply manager keeps its identity across API versions.
            && (self.operation == Operation::Apply || self.api_version == other.api_version)
            && self.subresource == other.subresource
    }

    /// Returns the manager's description for conflict messages.
    fn display(&self) -> String {
        let mut out = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            out.push_str(&format!(" with subresource {:?}", self.subresource));
        }
        if self.operation == Operation::Update {
            out.push_str(&format!(" using {}", self.api_version));
        }

        out
    }

    /// Encodes the entry. `fields` is the `fieldsV1` form of its set.
    fn into_value(self, fields: Value) -> Value {
        let mut e = apimachinery::value::Map::with_capacity(7);
        e.insert("apiVersion", self.api_version);
        e.insert("fieldsType", "FieldsV1");
        e.insert("fieldsV1", fields);
        e.insert("manager", self.manager);
        e.insert("operation", if self.operation == Operation::Apply { "Apply" } else { "Update" });

        if !self.subresource.is_empty() {
            e.insert("subresource", self.subresource);
        }
        if !self.time.is_empty() {
            e.insert("time", self.time);
        }

        Value::Object(e)
    }
}

fn decode_managed_fields(v: &Value) -> Vec<ManagedFieldsEntry> {
    let entries = v["metadata"]["managedFields"].items().iter();
    let supported = entries.filter(|e| matches!(e["operation"].text(), "Apply" | "Update"));
    let owners = supported.map(|e| ManagedFieldsEntry {
        manager: e["manager"].text().to_owned(),
        operation: match e["operation"].text() {
            "Apply" => Operation::Apply,
            _ => Operation::Update,
        },
        api_version: e["apiVersion"].text().to_owned(),
        subresource: e["subresource"].text().to_owned(),
        time: e["time"].text().to_owned(),
        set: FieldSet::from_value(&e["fieldsV1"]),
    });
    owners.filter(|o| !o.set.is_empty()).collect()
}

/// Returns whether all entries are well formed. An update with malformed entries keeps the stored
/// ones.
fn managed_fields_valid(v: &Value) -> bool {
    v["metadata"]["managedFields"].items().iter().all(|e| {
        matches!(e["operation"].text(), "Apply" | "Update")
            && e["fieldsType"].text() == "FieldsV1"
            && !e["apiVersion"].text().is_empty()
    })
}

/// Iterates over the `fieldsV1` of each entry.
fn fields_v1_mut(v: &mut Value) -> impl Iterator<Item = &mut Value> {
    let managed_fields = v.at_mut(&["metadata", "managedFields"]);
    let entries = managed_fields.map(Value::items_mut).unwrap_or_default().iter_mut();
    entries.filter_map(|entry| entry.get_mut("fieldsV1"))
}

/// Converts each `fieldsV1` to raw JSON, as in stored objects, so that they can be compared as
/// text.
fn fields_v1_to_raw(v: &mut Value) {
    for fields in fields_v1_mut(v).filter(|fields| matches!(fields, Value::Object(_))) {
        *fields = apimachinery::codec::json::parse_lazily(fields.to_string());
    }
}

fn encode_managed_fields(v: &mut Value, mut owners: Vec<ManagedFieldsEntry>) {
    owners.retain(|o| !o.set.is_empty());
    let entries = owners.into_iter().map(|o| {
        let fields = o.set.to_value();
        o.into_value(fields)
    });
    apimachinery::meta::set_field(v, "managedFields", sort_entries(entries.collect()));
}

/// Sorts entries as upstream does: Apply before Update, then oldest first.
fn sort_entries(mut entries: Vec<Value>) -> Value {
    const SORT_KEYS: [&str; 5] = ["operation", "time", "manager", "apiVersion", "subresource"];
    entries.sort_by(|a, b| {
        SORT_KEYS.map(|name| a[name].text()).cmp(&SORT_KEYS.map(|name| b[name].text()))
    });
    entries.into()
}

/// Metadata fields that no manager owns.
pub(crate) const UNOWNED_METADATA: [&str; 9] = [
    "f:name",
    "f:namespace",
    "f:creationTimestamp",
    "f:selfLink",
    "f:uid",
    "f:clusterName",
    "f:generation",
    "f:managedFields",
    "f:resourceVersion",
];

fn strip_unowned(set: &mut FieldSet) {
    for path in ["f:apiVersion", "f:kind"] {
        set.remove_subtree(&[path]);
    }
    for name in UNOWNED_METADATA {
        set.remove_subtree(&["f:metadata", name]);
    }

    set.remove_path(&["f:metadata"]);
}

/// Removes the fields that a write to `subresource` cannot change and so does not own
/// (`GetResetFields` upstream).
fn strip_reset_fields(set: &mut FieldSet, resource: &Resource, subresource: Option<Subresource>) {
    match subresource {
        None if resource.has_status_subresource => {
            set.remove_subtree(&["f:status"]);
            if resource.strategy.has_unowned_spec {
                set.remove_subtree(&["f:spec"]);
            }
        }
        Some(Subresource::Finalize) => set.remove_subtree(&["f:status"]),
        Some(Subresource::Approval) => {
            set.remove_subtree(&["f:spec"]);
            set.remove_subtree(&["f:status", "f:certificate"]);
        }
        Some(Subresource::Status) => {
            set.remove_subtree(&["f:spec"]);
            for path in resource.strategy.status_reset_fields {
                set.remove_subtree(path);
            }
        }
        _ => {}
    }
}

/// Returns a copy of the object without `managedFields`.
fn without_managed_fields(v: &Value) -> Value {
    let mut v = v.clone();
    v.remove_at(&["metadata", "managedFields"]);
    v
}

/// Returns the empty object of a kind, which a created object is compared against.
fn empty_object(resource: &Resource) -> &Value {
    resource.empty_object.get_or_init(|| {
        let mut v = if resource.custom {
            Value::object()
        } else {
            apimachinery::canonical::zero_object(&resource.schema)
        };
        v.set("apiVersion", resource.api_version());
        v.set("kind", resource.kind.as_ref());

        v
    })
}

/// The fields that a write touched.
#[derive(Clone, Debug)]
struct FieldChanges {
    /// Added or modified fields.
    changed: FieldSet,
    removed: FieldSet,
}

/// Returns the fields that an update added or modified, and the fields that it removed.
fn changed_fields(
    old: &Value,
    new: &Value,
    schema: &Type,
    resource: &Resource,
    subresource: Option<Subresource>,
) -> FieldChanges {
    let mut comparison = Comparison::default();
    typed::compare(MergeKind::Struct(schema), Some(old), Some(new), &mut comparison);

    let mut changed = comparison.added;
    changed.union(comparison.modified);

    let mut removed = comparison.removed;
    for set in [&mut changed, &mut removed] {
        strip_unowned(set);
        strip_reset_fields(set, resource, subresource);
    }

    FieldChanges { changed, removed }
}

/// A write from `old` to `new`, with the result of `changed_fields`.
struct TrackedWrite<'a> {
    old: &'a Value,
    new: &'a Value,
    converter: &'a Converter<'a>,
    subresource: Option<Subresource>,
    changes: FieldChanges,
}

impl<'a> TrackedWrite<'a> {
    fn new(
        old: &'a Value,
        new: &'a Value,
        converter: &'a Converter<'a>,
        subresource: Option<Subresource>,
    ) -> Self {
        let resource = converter.resource();
        let changes = changed_fields(old, new, &resource.schema, resource, subresource);
        Self { old, new, converter, subresource, changes }
    }

    /// Returns the changes in the API version that `owner` used.
    fn changes_for(&self, owner: &ManagedFieldsEntry) -> Cow<'_, FieldChanges> {
        let Some(schema) = self.converter.other_schema(&owner.api_version) else {
            return Cow::Borrowed(&self.changes);
        };

        let [old, new] =
            [self.old, self.new].map(|object| self.converter.convert(object, &owner.api_version));
        Cow::Owned(changed_fields(&old, &new, schema, self.converter.resource(), self.subresource))
    }

    /// Removes the changed fields from every manager except `current`.
    fn release_changed_fields(
        &self,
        owners: &mut Vec<ManagedFieldsEntry>,
        current: &ManagedFieldsEntry,
    ) {
        for owner in owners.iter_mut().filter(|owner| !owner.same_manager(current)) {
            let FieldChanges { changed, removed } = &*self.changes_for(owner);
            owner.set.subtract(changed);
            owner.set.subtract(removed);
        }

        owners.retain(|owner| !owner.set.is_empty());
    }

    /// Returns a conflict error if the write changes fields that other managers own, apart from
    /// those in `exempt`.
    fn check_conflicts(&self, owners: &[ManagedFieldsEntry], exempt: &FieldSet) -> Result<()> {
        let mut conflicts = Vec::new();
        for owner in owners {
            let mut conflicting = owner.set.intersection(&self.changes_for(owner).changed);
            conflicting.subtract(exempt);
            conflicts.extend(
                conflicting
                    .render()
                    .into_iter()
                    .map(|field| ApplyConflict { manager: owner.display(), field }),
            );
        }

        if conflicts.is_empty() { Ok(()) } else { Err(ApiError::ApplyConflicts(conflicts)) }
    }
}

/// Fast path for the common update that touches no other manager's fields: their entries stay raw
/// JSON.
///
/// Returns the new `managedFields`, or `None` if the full computation is needed.
fn try_fast_update(write: &TrackedWrite<'_>, writer: FieldManager<'_>) -> Option<Value> {
    let TrackedWrite { old, new, changes: FieldChanges { changed, removed }, .. } = write;
    let resource = write.converter.resource();
    let entries = &old["metadata"]["managedFields"];
    let submitted = &new["metadata"]["managedFields"];
    let entries_unchanged = submitted.items().is_empty() || submitted == entries;

    if !entries_unchanged
        || changed.is_empty()
        || !(1..MAX_UPDATE_MANAGERS).contains(&entries.items().len())
        || !managed_fields_valid(old)
    {
        return None;
    }

    let version = resource.api_version();
    let is_own_entry = |e: &Value| {
        e["operation"].text() == "Update"
            && e["manager"].text() == writer.manager
            && e["subresource"].text() == Subresource::name_or_empty(writer.subresource)
            && e["apiVersion"].text() == version
    };

    let (own_entries, others): (Vec<&Value>, Vec<&Value>) =
        entries.items().iter().partition(|e| is_own_entry(e));
    let unaffected = |e: &&Value| {
        let unaffected =
            |fields| fields != "{}" && disjoint(fields, changed) && disjoint(fields, removed);
        e["apiVersion"].text() == version && e["fieldsV1"].as_raw_json().is_some_and(unaffected)
    };

    if own_entries.len() > 1 || !others.iter().all(unaffected) {
        return None;
    }

    let mut fields =
        own_entries.first().map(|own_entries| own_entries["fieldsV1"].clone()).unwrap_or_default();
    if !removed.is_empty() || !fields.as_raw_json().is_some_and(|fields| covers(fields, changed)) {
        let mut set = FieldSet::from_value(&fields);
        set.subtract(removed);
        set.union(changed.clone());
        fields = set.to_value();
    }

    let own_entries =
        ManagedFieldsEntry::new(writer, resource, Operation::Update).into_value(fields);
    Some(sort_entries(others.into_iter().cloned().chain([own_entries]).collect()))
}

fn record_update(
    owners: &mut Vec<ManagedFieldsEntry>,
    old: &Value,
    new: &Value,
    resource: &Resource,
    writer: FieldManager<'_>,
) {
    let converter = Converter::new(resource);
    record_write(owners, TrackedWrite::new(old, new, &converter, writer.subresource), writer);
}

/// Gives the changed fields to `writer` as an Update manager, and takes them from all other
/// managers.
fn record_write(
    owners: &mut Vec<ManagedFieldsEntry>,
    write: TrackedWrite<'_>,
    writer: FieldManager<'_>,
) {
    let mut current =
        ManagedFieldsEntry::new(writer, write.converter.resource(), Operation::Update);
    write.release_changed_fields(owners, &current);

    let FieldChanges { changed, removed } = write.changes;
    match owners.iter_mut().find(|o| o.same_manager(&current)) {
        Some(existing) => {
            existing.set.subtract(&removed);
            if !changed.is_empty() {
                existing.set.union(changed);
                existing.time = current.time;
            }
        }
        None if !changed.is_empty() => {
            current.set = changed;
            owners.push(current);
        }
        None => {}
    }

    cap_update_managers(owners);
}

/// Merges the oldest Update entries of each API version once there are more than
/// `MAX_UPDATE_MANAGERS`.
fn cap_update_managers(owners: &mut Vec<ManagedFieldsEntry>) {
    let mut updates = owners.iter().filter(|owner| owner.operation == Operation::Update).count();
    if updates <= MAX_UPDATE_MANAGERS {
        return;
    }

    let mut oldest_first: Vec<ManagedFieldsEntry> = owners
        .extract_if(.., |o| o.operation == Operation::Update && o.manager != ANCIENT_CHANGES)
        .collect();
    let ancient = owners.extract_if(.., |owner| owner.operation == Operation::Update);
    let mut ancient = ancient.map(|o| (o.api_version.clone(), o)).collect_map();

    oldest_first.sort_by(|a, b| (&a.time, &a.manager).cmp(&(&b.time, &b.manager)));
    for mut old in oldest_first {
        if updates <= MAX_UPDATE_MANAGERS {
            owners.push(old);
        } else if let Some(merged) = ancient.get_mut(&old.api_version) {
            merged.set.union(old.set);
            merged.time = old.time;
            updates -= 1;
        } else {
            ANCIENT_CHANGES.clone_into(&mut old.manager);
            old.subresource.clear();
            ancient.insert(old.api_version.clone(), old);
        }
    }

    owners.extend(ancient.into_values());
}

/// Adapts the entries of a custom resource to fields that its CRD has made atomic since.
fn reconcile_with_schema(owners: &mut [ManagedFieldsEntry], resource: &Resource) {
    if !resource.custom {
        return;
    }

    let api_version = resource.api_version();
    for owner in owners.iter_mut().filter(|owner| owner.api_version == api_version) {
        typed::collapse_atomic_fields(MergeKind::Struct(&resource.schema), &mut owner.set);
    }
}

/// Rewrites `managedFields: []` in an update of a built-in kind as `[{}]`. Both clear the entries,
/// but defaulting would drop the empty list.
pub fn normalize_reset_request(new: &mut Value, resource: &Resource) {
    if !resource.custom && matches!(new["metadata"]["managedFields"].as_array(), Some([])) {
        new.set_at(&["metadata", "managedFields"], vec![Value::object()]);
    }
}

/// Updates the `managedFields` of `new` for any write other than an apply.
///
/// Call it after defaulting and before admission. `old` is the stored object, or `None` on create.
/// A status write passes the object as received, with the subresource set in `writer`.
pub fn track_update(
    old: Option<&Value>,
    new: &mut Value,
    converter: &Converter<'_>,
    writer: FieldManager<'_>,
) {
    let resource = converter.resource();
    if old.is_none()
        && writer.subresource.is_none()
        && new["metadata"]["managedFields"].items().is_empty()
        && let Some(fields) = on_create::fields_for_create(resource, empty_object(resource), new)
    {
        let has_fields = !fields.is_empty();
        let entry = has_fields.then(|| {
            ManagedFieldsEntry::new(writer, resource, Operation::Update).into_value(fields)
        });
        apimachinery::meta::set_field(new, "managedFields", Vec::from_iter(entry));
        return;
    }

    fields_v1_to_raw(new);
    let old_value = old.unwrap_or_else(|| empty_object(resource));
    let write = TrackedWrite::new(old_value, new, converter, writer.subresource);

    if let Some(entries) = try_fast_update(&write, writer) {
        apimachinery::meta::set_field(new, "managedFields", entries);
        return;
    }

    let submitted = new["metadata"]["managedFields"].items();

    // A list with one empty entry is how a client clears `managedFields`.
    let clears_entries = submitted.len() == 1 && submitted[0].members().next().is_none();
    let mut owners = match old {
        Some(_) if clears_entries && writer.subresource.is_none() => Vec::new(),
        Some(old)
            if submitted.is_empty()
                || writer.subresource.is_some()
                || !managed_fields_valid(new) =>
        {
            decode_managed_fields(old)
        }
        None if writer.subresource.is_some() || !managed_fields_valid(new) => Vec::new(),
        _ => decode_managed_fields(new),
    };

    if old.is_some() && owners.is_empty() {
        // Once `managedFields` is cleared or absent, tracking stays off until the next apply.
        apimachinery::meta::set_field(new, "managedFields", Value::Null);
        return;
    }

    reconcile_with_schema(&mut owners, resource);
    record_write(&mut owners, write, writer);
    encode_managed_fields(new, owners);
}

/// Applies `patch`, a parsed but unpruned apply configuration, to `live`. `None` creates the
/// object.
///
/// The result has its `managedFields` but no defaults. Run defaulting on it and then the rest of
/// the write path, except for `track_update`.
pub fn apply(
    live: Option<&Value>,
    patch: &Value,
    converter: &Converter<'_>,
    writer: FieldManager<'_>,
    force: bool,
) -> Result<Value> {
    let resource = converter.resource();
    let kind = MergeKind::Struct(&resource.schema);
    let mut config = without_managed_fields(patch);
    validate_apply_config(&config, resource)?;
    let creation_timestamp = config.remove_at(&["metadata", "creationTimestamp"]);

    let mut owners = live.map(decode_managed_fields).unwrap_or_default();
    reconcile_with_schema(&mut owners, resource);

    let base = match live {
        Some(live) => without_managed_fields(live),
        None => empty_object(resource).clone(),
    };

    if let Some(live) = live
        && owners.is_empty()
    {
        let before_first_apply = FieldManager { manager: BEFORE_FIRST_APPLY, ..writer };
        record_update(
            &mut owners,
            empty_object(resource),
            &without_managed_fields(live),
            resource,
            before_first_apply,
        );
    }

    let mut current = ManagedFieldsEntry::new(writer, resource, Operation::Apply);
    current.set = typed::to_field_set(kind, &config);
    strip_unowned(&mut current.set);
    strip_reset_fields(&mut current.set, resource, writer.subresource);

    let previous_apply =
        owners.iter().position(|o| o.same_manager(&current)).map(|i| owners.remove(i));
    let mut merged = typed::merge(kind, Some(&base), &config);

    if let Some(previous_apply) = &previous_apply {
        merged =
            prune_dropped_fields(merged, &config, converter, previous_apply, &current, &owners);
    }

    let write = TrackedWrite::new(&base, &merged, converter, writer.subresource);
    let by_kubectl = writer.manager == last_applied::KUBECTL_MANAGER;
    if !force {
        let exempt = if by_kubectl {
            last_applied::unchanged_applied_fields(kind, &base)
        } else {
            FieldSet::default()
        };
        write.check_conflicts(&owners, &exempt)?;
    }

    write.release_changed_fields(&mut owners, &current);

    // The timestamp records changes to the object, not to ownership.
    let keeps_creation_timestamp =
        creation_timestamp.is_none_or(|time| time == base["metadata"]["creationTimestamp"]);
    if merged == base && keeps_creation_timestamp {
        current.time = previous_apply.map(|entry| entry.time).unwrap_or_default();
    }

    owners.push(current);
    encode_managed_fields(&mut merged, owners);

    if by_kubectl {
        last_applied::update_annotation(&mut merged, patch);
    }

    Ok(merged)
}

/// Removes the fields that a manager set in `previous_apply` but not in `current`, unless one of
/// the other `owners` owns them.
fn prune_dropped_fields(
    merged: Value,
    config: &Value,
    converter: &Converter<'_>,
    previous_apply: &ManagedFieldsEntry,
    current: &ManagedFieldsEntry,
    owners: &[ManagedFieldsEntry],
) -> Value {
    let written = FieldVersion::of(current, current, converter);
    let previous = FieldVersion::of(previous_apply, current, converter);
    if previous.api_version == written.api_version && previous_apply.set == current.set {
        return merged;
    }

    let mut owned: BTreeMap<&str, (FieldVersion<'_>, FieldSet)> = BTreeMap::new();
    for owner in owners.iter().chain([current]) {
        let version = FieldVersion::of(owner, current, converter);
        let (_, set) = owned.entry(version.api_version).or_insert((version, FieldSet::default()));
        set.union(owner.set.clone());
    }

    // Type and object metadata are never pruned.
    let mut keep = owned.remove(previous.api_version).map(|(_, set)| set).unwrap_or_default();
    for path in ["f:apiVersion", "f:kind", "f:metadata"] {
        keep.child(path).is_member = true;
    }

    let unpruned = converter.convert(&merged, previous.api_version);
    let mut pruned = unpruned.clone();
    typed::prune(previous.kind, &mut pruned, &previous_apply.set, &keep);
    if pruned == unpruned {
        return merged;
    }

    // A pruned field may have an owner that knows it by another name.
    for (version, mut keep) in owned.into_values() {
        let mut restored = converter.convert(&merged, version.api_version);
        let all = typed::to_field_set(version.kind, &restored);
        let remaining =
            typed::to_field_set(version.kind, &converter.convert(&pruned, version.api_version));

        let mut lost = all.intersection(&keep);
        lost.subtract(&remaining);
        if !lost.is_empty() {
            keep.union(remaining);
            typed::prune(version.kind, &mut restored, &all, &keep);
            pruned = restored;
        }
    }

    if pruned["apiVersion"].text() == written.api_version
        && previous.api_version == written.api_version
    {
        return pruned;
    }

    // A conversion may have put a default in the place of a field that is applied now.
    typed::merge(written.kind, Some(&converter.convert(&pruned, written.api_version)), config)
}

/// The API version in which a manager's field paths are interpreted.
#[derive(Clone, Copy)]
struct FieldVersion<'a> {
    api_version: &'a str,
    kind: MergeKind<'a>,
}

impl<'a> FieldVersion<'a> {
    /// Returns the version of `owner`, or that of `current` if both have the same fields.
    fn of(
        owner: &'a ManagedFieldsEntry,
        current: &'a ManagedFieldsEntry,
        converter: &Converter<'a>,
    ) -> Self {
        match converter.other_schema(&owner.api_version) {
            Some(schema) => {
                Self { api_version: &owner.api_version, kind: MergeKind::Struct(schema) }
            }
            None => Self {
                api_version: &current.api_version,
                kind: MergeKind::Struct(&converter.resource().schema),
            },
        }
    }
}

/// Restores the stored `managedFields`, timestamps included, if a write changed nothing else. Call
/// it when `new` is ready to be stored.
pub fn restore_if_unchanged(old: &Value, new: &mut Value) {
    let without_timestamps = |v: &Value| -> Vec<Value> {
        let list = v["metadata"]["managedFields"].items().iter();
        let mut list: Vec<Value> = list
            .map(|e| {
                let mut e = e.clone();
                e.remove("time");
                e
            })
            .collect();
        list.sort_by_key(Value::to_bytes);

        list
    };

    if apimachinery::meta::equal_except_field(old, new, "managedFields")
        && without_timestamps(old) == without_timestamps(new)
    {
        let stored = old["metadata"]["managedFields"].clone();
        apimachinery::meta::set_field(new, "managedFields", stored);
    }
}

fn validate_apply_config(config: &Value, resource: &Resource) -> Result<()> {
    let mut errs = Vec::new();
    typed::validate_typed(MergeKind::Struct(&resource.schema), config, "", &mut errs);

    let message = match errs.as_slice() {
        [] => return Ok(()),
        [one] => one.clone(),
        many => format!("errors:\n  {}", many.join("\n  ")),
    };

    let version = match resource.group.is_empty() {
        true => format!("/{}", resource.version),
        false => resource.api_version(),
    };

    Err(ApiError::Unexpected(format!(
        "failed to create typed patch object ({}/{}; {version}, Kind={}): {message}",
        apimachinery::meta::namespace(config),
        apimachinery::meta::name(config),
        resource.kind
    )))
}

/// Returns the fields that a manager owns.
pub fn owned_by(v: &Value, manager: &str) -> FieldSet {
    let entries = decode_managed_fields(v).into_iter().filter(|o| o.manager == manager);
    entries.fold(FieldSet::default(), |mut owned, o| {
        owned.union(o.set);
        owned
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;
    use apimachinery::schema::{Field, Shape};

    #[test]
    fn apply_reports_first_unknown_field_per_object() {
        let catalog = crate::catalog::Catalog::builtin();
        let resource = catalog.find("apps", "v1", "deployments").unwrap();
        let config = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d", "a": 1},
            "spec": {"b": 1, "c": 1, "template": {"spec": {"hostNetwork": "yes"}}}});
        let message = validate_apply_config(&config, resource).unwrap_err().message();
        let expected = "failed to create typed patch object (/d; apps/v1, Kind=Deployment): errors:\n  \
                      .metadata.a: field not declared in schema\n  .spec.b: field not declared in schema";

        assert_eq!(message, expected);
        let one = json!({"metadata": {"name": "d"}, "spec": {"template": {"spec": {"hostNetwork": "yes"}}}});
        let message = validate_apply_config(&one, resource).unwrap_err().message();

        assert!(
            message.ends_with("): .spec.template.spec.hostNetwork: expected boolean, got &{yes}"),
            "{message}"
        );
    }

    fn update_as(old: Option<&Value>, mut new: Value, manager: &str, second: i64) -> Value {
        let catalog = crate::catalog::Catalog::builtin();
        let resource = catalog.find("", "v1", "configmaps").unwrap();
        let now = Timestamp::from_second(second).unwrap();
        let writer = FieldManager { manager, subresource: None, now };
        let mut slow = new.clone();

        track_update(old, &mut new, &Converter::new(resource), writer);
        let mut owners = old.map(decode_managed_fields).unwrap_or_default();
        record_update(
            &mut owners,
            old.unwrap_or_else(|| empty_object(resource)),
            &slow,
            resource,
            writer,
        );

        encode_managed_fields(&mut slow, owners);
        assert_eq!(new, slow, "the fast path and the full computation differ");
        new
    }

    /// Generates a value of this shape, sized by `choices`.
    fn sample(shape: &Shape, choices: &mut impl FnMut() -> u32, depth: usize) -> Value {
        let count = if depth == 0 { 0 } else { choices() % 3 };
        match shape {
            Shape::Object(ty) => {
                let fields = ty.fields.iter().filter(|_| depth > 0 && choices().is_multiple_of(3));
                let fields: Vec<_> = fields.collect();
                let member = |f: &Field| (f.name.clone(), sample(&f.shape, choices, depth - 1));
                Value::Object(fields.into_iter().map(member).collect())
            }
            Shape::List(item) => (0..count)
                .map(|_| sample(&item.shape, choices, depth - 1))
                .collect::<Vec<_>>()
                .into(),
            Shape::Map(item) => {
                let member = |i| (format!("k/{i}"), sample(&item.shape, choices, depth - 1));
                Value::Object((0..count).map(member).collect())
            }
            Shape::Bool => Value::Bool(count == 1),
            Shape::String => format!("{}\"<", choices() % 4).into(),
            _ => Value::Int(i64::from(count)),
        }
    }

    proptest::proptest! {
        #[test]
        fn create_fast_path_matches_full_computation(seed in 1_u32.., kind in 0_usize..200) {
            let catalog = crate::catalog::Catalog::builtin();
            let resources = catalog.all();
            let resource = &resources[kind % resources.len()];
            let mut state = seed;
            let mut choices = || {
                state ^= state << 13;
                state ^= state >> 17;
                state ^= state << 5;
                state >> 8
            };
            let new = sample(&Shape::Object(resource.schema.clone()), &mut choices, 7);
            let mut owners = Vec::new();
            let writer = FieldManager { manager: "m", subresource: None, now: Timestamp::UNIX_EPOCH };
            record_update(&mut owners, empty_object(resource), &new, resource, writer);
            let expected = owners.first().map_or_else(|| "{}".to_owned(), |o| o.set.to_value().to_string());
            if let Some(fields) = on_create::fields_for_create(resource, empty_object(resource), &new) {
                proptest::prop_assert_eq!(fields.to_string(), expected);
            }
        }
    }

    fn times(v: &Value) -> Vec<(&str, &str)> {
        let list = v["metadata"]["managedFields"].items().iter();
        list.map(|e| (e["manager"].text(), e["time"].text())).collect()
    }

    #[test]
    fn update_refreshes_timestamp_and_transfers_ownership() {
        let map = |a: &str, b: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"a": a, "b": b}});
        let first = update_as(None, map("1", "1"), "x", 1);
        let second = update_as(Some(&first), map("1", "2"), "y", 2);
        assert_eq!(times(&second), [("x", "1970-01-01T00:00:01Z"), ("y", "1970-01-01T00:00:02Z")]);

        // The first manager wrote most recently, so it sorts last.
        let third = update_as(Some(&second), map("3", "2"), "x", 3);
        assert_eq!(times(&third), [("y", "1970-01-01T00:00:02Z"), ("x", "1970-01-01T00:00:03Z")]);

        // Changing another manager's field transfers ownership.
        let fourth = update_as(Some(&third), map("3", "4"), "x", 4);
        assert_eq!(times(&fourth), [("x", "1970-01-01T00:00:04Z")]);
    }

    /// Applies `config` in its own API version to an object that may be in another.
    fn apply_as(live: Option<&Value>, config: &Value, manager: &str) -> Result<Value> {
        let catalog = crate::catalog::Catalog::builtin();
        let resource_of = |object: &Value| {
            let (version, kind) = apimachinery::meta::type_meta(object);
            let (group, version) = apimachinery::meta::split_api_version(version);
            catalog.find_kind(group, version, kind).unwrap()
        };

        let live = live.map(|live| resource_of(live).convert(live, resource_of(config)));
        let writer = FieldManager { manager, subresource: None, now: Timestamp::UNIX_EPOCH };
        apply(live.as_ref(), config, &Converter::new(resource_of(config)), writer, false)
    }

    #[test]
    fn kubectl_migrates_only_client_side_applied_fields() {
        let path = ["metadata", "annotations", "kubectl.kubernetes.io/last-applied-configuration"];
        let map = |a: &str, b: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"a": a, "b": b}});
        let mut live = map("1", "edited");
        live.set_at(&path, map("1", "1").to_string());

        let live = update_as(None, live, "kubectl-client-side-apply", 1);
        let changed = apply_as(Some(&live), &map("2", "edited"), "kubectl").unwrap();
        assert_eq!(changed.str_at(&path).unwrap().trim_end(), map("2", "edited").to_string());
        assert!(apply_as(Some(&live), &map("2", "edited"), "helm").is_err());

        let message = apply_as(Some(&live), &map("2", "2"), "kubectl").unwrap_err().message();
        assert!(message.contains("1 conflict") && message.ends_with(".data.b"), "{message}");
    }

    #[test]
    fn ownership_is_tracked_across_api_versions() {
        let scaler = |version: &str, spec: Value| json!({"apiVersion": version, "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"}, "spec": spec});
        let one = scaler(
            "autoscaling/v1",
            json!({"maxReplicas": 3, "minReplicas": 2, "targetCPUUtilizationPercentage": 50}),
        );

        let cpu =
            json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 70}});
        let two = scaler(
            "autoscaling/v2",
            json!({"maxReplicas": 4, "metrics": [{"type": "Resource", "resource": cpu}]}),
        );

        let live = apply_as(None, &one, "x").unwrap();
        let message = apply_as(Some(&live), &two, "y").unwrap_err().message();
        assert!(message.contains(".spec.targetCPUUtilizationPercentage"), "{message}");

        let moved = apply_as(Some(&live), &two, "x").unwrap();
        assert_eq!(times(&moved).len(), 1);
        assert_eq!(moved["spec"]["metrics"], two["spec"]["metrics"]);

        assert_eq!(
            moved["spec"]["minReplicas"].as_int(),
            Some(1),
            "minReplicas is defaulted again"
        );
    }

    /// A conversion webhook for a CRD whose v1 has `spec.size`, and whose v2 has `spec.replicas`.
    fn rename_field(object: &Value, api_version: &str) -> Value {
        let mut object = object.clone();
        let count = ["size", "replicas"].iter().find_map(|name| object.remove_at(&["spec", name]));
        if let Some(count) = count {
            let name = if api_version == "a.test/v1" { "size" } else { "replicas" };
            object.set_at(&["spec", name], count);
        }
        object.set("apiVersion", api_version);
        object
    }

    /// Applies `spec` in `version` of the CRD of `rename_field`.
    fn apply_renamed(
        live: Option<&Value>,
        version: &str,
        spec: Value,
        manager: &str,
    ) -> Result<Value> {
        let declare = |name: &str, field: &str| {
            let mut properties = json!({"note": {"type": "string"}});
            properties.set(field, json!({"type": "integer"}));
            let spec = json!({"type": "object", "properties": properties});
            json!({"name": name, "served": true, "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}})
        };
        let crd = json!({
            "spec": {"group": "a.test", "conversion": {"webhook": {}}, "versions": [declare("v1", "size"), declare("v2", "replicas")]},
            "status": {"acceptedNames": {"kind": "Site", "plural": "sites"}, "conditions": [{"type": "NamesAccepted", "status": "True"}, {"type": "Established", "status": "True"}]},
        });
        let resources = crate::apiextensions::served_resources(&crd);
        let resource = resources.iter().find(|resource| resource.version == version).unwrap();

        let api_version = resource.api_version();
        let config = json!({"apiVersion": api_version.as_str(), "kind": "Site", "metadata": {"name": "s"}, "spec": spec});
        let live = live.map(|live| rename_field(live, &api_version));
        let writer = FieldManager { manager, subresource: None, now: Timestamp::UNIX_EPOCH };
        let converter = Converter::new(resource);
        loop {
            let result = apply(live.as_ref(), &config, &converter, writer, false);
            let Some(call) = converter.take_pending() else { return result };
            let converted = rename_field(&call.object, &call.api_version);
            converter.resolve(call, converted);
        }
    }

    #[test]
    fn ownership_follows_a_field_that_a_webhook_renames() {
        let live = apply_renamed(None, "v2", json!({"replicas": 2}), "x").unwrap();
        let conflict = apply_renamed(Some(&live), "v1", json!({"size": 3}), "y").unwrap_err();
        assert!(conflict.message().ends_with(".spec.replicas"), "{}", conflict.message());

        // A shared field stays until its last owner drops it, in whichever version.
        let shared = apply_renamed(Some(&live), "v1", json!({"size": 2}), "y").unwrap();
        let kept = apply_renamed(Some(&shared), "v2", json!({"note": "x"}), "x").unwrap();
        assert_eq!(kept["spec"], json!({"note": "x", "replicas": 2}));

        let dropped = apply_renamed(Some(&kept), "v2", json!({"note": "x"}), "y").unwrap();
        assert_eq!(dropped["spec"], json!({"note": "x"}));
    }
}
