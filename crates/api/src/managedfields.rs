//! Server-side apply and the record of field owners (`metadata.managedFields`).
//!
//! Upstream's order is kept: a write is tracked when the object has its defaults and before admission and strategy
//! change it further, so nobody owns what the server itself adds.

pub mod fieldpath;
pub(crate) mod last_applied;
pub(crate) mod on_create;
pub(crate) mod typed;
pub(crate) mod versions;

use std::borrow::Cow;

use fieldpath::{Set, covers, disjoint};
use typed::{Comparison, Kind};

use crate::catalog::Resource;
use apimachinery::error::{ApiError, ApplyConflict, Result};
use apimachinery::time::{self, Timestamp};
use apimachinery::value::Value;

/// Owner of what was there before the first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// Owner of the oldest updates once there are too many.
const ANCIENT: &str = "ancient-changes";
const UPDATE_MANAGERS_MAX: usize = 10;

/// Who writes, and when.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// Field manager.
    pub manager: &'a str,
    /// Subresource written through, or empty.
    pub subresource: &'a str,
    /// Now.
    pub now: Timestamp,
}

/// One entry of managedFields.
#[derive(Clone, Debug, PartialEq)]
struct Owner {
    manager: String,
    applied: bool,
    api_version: String,
    subresource: String,
    time: String,
    set: Set,
}

impl Owner {
    /// One that owns nothing yet.
    fn new(writer: Writer<'_>, resource: &Resource, applied: bool) -> Self {
        Self {
            manager: writer.manager.to_owned(),
            applied,
            api_version: resource.api_version(),
            subresource: writer.subresource.to_owned(),
            time: time::format(writer.now),
            set: Set::default(),
        }
    }

    fn is(&self, other: &Owner) -> bool {
        self.manager == other.manager
            && self.applied == other.applied
            // Who applies stays the same in whatever version it does.
            && (self.applied || self.api_version == other.api_version)
            && self.subresource == other.subresource
    }

    /// The name in conflict messages.
    fn display(&self) -> String {
        let mut out = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            out.push_str(&format!(" with subresource {:?}", self.subresource));
        }
        if !self.applied {
            out.push_str(&format!(" using {}", self.api_version));
        }
        out
    }

    /// The entry in managedFields; `fields` is the form of the set.
    fn entry(self, fields: Value) -> Value {
        let mut e = apimachinery::value::Map::with_capacity(7);
        e.insert("apiVersion", self.api_version);
        e.insert("fieldsType", "FieldsV1");
        e.insert("fieldsV1", fields);
        e.insert("manager", self.manager);
        e.insert("operation", if self.applied { "Apply" } else { "Update" });
        if !self.subresource.is_empty() {
            e.insert("subresource", self.subresource);
        }
        if !self.time.is_empty() {
            e.insert("time", self.time);
        }
        Value::Object(e)
    }
}

fn read_owners(v: &Value) -> Vec<Owner> {
    let entries = v["metadata"]["managedFields"].items().iter();
    let known = entries.filter(|e| matches!(e["operation"].text(), "Apply" | "Update"));
    let owners = known.map(|e| Owner {
        manager: e["manager"].text().to_owned(),
        applied: e["operation"].text() == "Apply",
        api_version: e["apiVersion"].text().to_owned(),
        subresource: e["subresource"].text().to_owned(),
        time: e["time"].text().to_owned(),
        set: Set::from_value(&e["fieldsV1"]),
    });
    owners.filter(|o| !o.set.is_empty()).collect()
}

/// Whether all entries could be understood; an update with others keeps the stored record.
fn owners_valid(v: &Value) -> bool {
    v["metadata"]["managedFields"].items().iter().all(|e| {
        matches!(e["operation"].text(), "Apply" | "Update")
            && e["fieldsType"].text() == "FieldsV1"
            && !e["apiVersion"].text().is_empty()
    })
}

/// Each `fieldsV1` of the record.
fn all_fields(v: &mut Value) -> impl Iterator<Item = &mut Value> {
    let record = v.at_mut(&["metadata", "managedFields"]);
    let entries = record.map(Value::items_mut).unwrap_or_default().iter_mut();
    entries.filter_map(|entry| entry.get_mut("fieldsV1"))
}

/// Keeps each `fieldsV1` as text, as it is in what was stored: so they can be compared.
fn pack(v: &mut Value) {
    for fields in all_fields(v).filter(|fields| matches!(fields, Value::Object(_))) {
        *fields = Value::unread(fields.to_string());
    }
}

fn write_owners(v: &mut Value, mut owners: Vec<Owner>) {
    owners.retain(|o| !o.set.is_empty());
    let entries = owners.into_iter().map(|o| {
        let fields = o.set.to_value();
        o.entry(fields)
    });
    apimachinery::meta::set(v, "managedFields", in_order(entries.collect()));
}

/// Entries as a record: those who apply first, then the oldest.
fn in_order(mut entries: Vec<Value>) -> Value {
    const BY: [&str; 5] = ["operation", "time", "manager", "apiVersion", "subresource"];
    entries.sort_by(|a, b| BY.map(|name| a[name].text()).cmp(&BY.map(|name| b[name].text())));
    entries.into()
}

/// Metadata that nobody owns.
pub(crate) const UNOWNED: [&str; 9] = [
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

fn strip(set: &mut Set) {
    for path in ["f:apiVersion", "f:kind"] {
        set.cut(&[path]);
    }
    for name in UNOWNED {
        set.cut(&["f:metadata", name]);
    }
    set.drop_path(&["f:metadata"]);
}

/// Fields that a write through `subresource` cannot change, hence does not own.
fn strip_reset(set: &mut Set, resource: &Resource, subresource: &str) {
    match subresource {
        "" if resource.status_reset => {
            set.cut(&["f:status"]);
            // Who asks for a certificate is written by the server, and the request never changes.
            if resource.plural == "certificatesigningrequests" {
                set.cut(&["f:spec"]);
            }
        }
        "status" if resource.custom => {
            let status = set.below.remove("f:status");
            set.below = apimachinery::value::Map::new();
            if let Some(status) = status {
                set.below.insert("f:status", status);
            }
        }
        "finalize" => set.cut(&["f:status"]),
        "approval" => {
            set.cut(&["f:spec"]);
            set.cut(&["f:status", "f:certificate"]);
        }
        "status" => {
            set.cut(&["f:spec"]);
            match resource.plural.as_ref() {
                "pods" => {
                    set.cut(&["f:metadata", "f:deletionTimestamp"]);
                    set.cut(&["f:metadata", "f:ownerReferences"]);
                }
                "deployments" => set.cut(&["f:metadata", "f:labels"]),
                _ => {}
            }
        }
        _ => {}
    }
}

/// The object without what is never compared.
fn bare(v: &Value) -> Value {
    let mut v = v.clone();
    v.remove_at(&["metadata", "managedFields"]);
    v
}

/// What a server compares a new object with: an empty one of its type.
fn blank(resource: &Resource) -> &Value {
    resource.blank.get_or_init(|| {
        let mut v =
            if resource.custom { Value::object() } else { crate::defaults::zero(&resource.schema) };
        v.set("apiVersion", resource.api_version());
        v.set("kind", resource.kind.as_ref());
        v
    })
}

/// What an update changed: all that the writer comes to own, and what is gone.
fn changes(old: &Value, new: &Value, resource: &Resource, subresource: &str) -> (Set, Set) {
    let mut c = Comparison::default();
    typed::compare(Kind::Struct(&resource.schema), Some(old), Some(new), &mut c);
    let mut taken = c.added;
    taken.union(c.modified);
    let mut removed = c.removed;
    for set in [&mut taken, &mut removed] {
        strip(set);
        strip_reset(set, resource, subresource);
    }
    (taken, removed)
}

/// A write: from what to what, through which subresource, and its [`changes`].
struct Written<'a> {
    old: &'a Value,
    new: &'a Value,
    resource: &'a Resource,
    subresource: &'a str,
    changes: (Set, Set),
}

impl<'a> Written<'a> {
    fn new(old: &'a Value, new: &'a Value, resource: &'a Resource, subresource: &'a str) -> Self {
        Self { old, new, resource, subresource, changes: changes(old, new, resource, subresource) }
    }

    /// The changes as an owner would name them.
    fn to(&self, owner: &Owner) -> Cow<'_, (Set, Set)> {
        let Some(row) = versions::other(self.resource, &owner.api_version) else {
            return Cow::Borrowed(&self.changes);
        };
        let [old, new] = [self.old, self.new].map(|object| self.resource.convert(object, row));
        Cow::Owned(changes(&old, &new, row, self.subresource))
    }

    /// Takes what was changed from all owners but `me`.
    fn settle(&self, owners: &mut Vec<Owner>, me: &Owner) {
        for owner in owners.iter_mut().filter(|owner| !owner.is(me)) {
            let (taken, removed) = &*self.to(owner);
            owner.set.subtract(taken);
            owner.set.subtract(removed);
        }
        owners.retain(|owner| !owner.set.is_empty());
    }

    /// Refuses the write if it takes from owners anything that is not `free`.
    fn refuse_conflicts(&self, owners: &[Owner], free: &Set) -> Result<()> {
        let mut list = Vec::new();
        for owner in owners {
            let mut both = owner.set.intersection(&self.to(owner).0);
            both.subtract(free);
            list.extend(
                both.render()
                    .into_iter()
                    .map(|field| ApplyConflict { manager: owner.display(), field }),
            );
        }
        if list.is_empty() { Ok(()) } else { Err(ApiError::ApplyConflicts(list)) }
    }
}

/// The record after a writer changed nothing of what others own, as most writes do: theirs stay text. None where it is not so.
fn renewed(written: &Written<'_>, writer: Writer<'_>) -> Option<Value> {
    let Written { old, new, resource, changes: (taken, removed), .. } = written;
    let record = &old["metadata"]["managedFields"];
    let sent = &new["metadata"]["managedFields"];
    let kept = sent.items().is_empty() || sent == record;
    if !kept
        || taken.is_empty()
        || !(1..UPDATE_MANAGERS_MAX).contains(&record.items().len())
        || !owners_valid(old)
    {
        return None;
    }
    let version = resource.api_version();
    let mine = |e: &Value| {
        e["operation"].text() == "Update"
            && e["manager"].text() == writer.manager
            && e["subresource"].text() == writer.subresource
            && e["apiVersion"].text() == version
    };
    let (own, others): (Vec<&Value>, Vec<&Value>) = record.items().iter().partition(|e| mine(e));
    let apart = |e: &&Value| {
        let apart = |fields| fields != "{}" && disjoint(fields, taken) && disjoint(fields, removed);
        e["apiVersion"].text() == version && e["fieldsV1"].as_unread().is_some_and(apart)
    };
    if own.len() > 1 || !others.iter().all(apart) {
        return None;
    }
    let mut fields = own.first().map(|own| own["fieldsV1"].clone()).unwrap_or_default();
    if !removed.is_empty() || !fields.as_unread().is_some_and(|fields| covers(fields, taken)) {
        let mut set = Set::from_value(&fields);
        set.subtract(removed);
        set.union(taken.clone());
        fields = set.to_value();
    }
    let own = Owner::new(writer, resource, false).entry(fields);
    Some(in_order(others.into_iter().cloned().chain([own]).collect()))
}

fn update(
    owners: &mut Vec<Owner>,
    old: &Value,
    new: &Value,
    resource: &Resource,
    writer: Writer<'_>,
) {
    update_by(owners, Written::new(old, new, resource, writer.subresource), writer);
}

fn update_by(owners: &mut Vec<Owner>, written: Written<'_>, writer: Writer<'_>) {
    let mut me = Owner::new(writer, written.resource, false);
    written.settle(owners, &me);
    let (taken, removed) = written.changes;
    match owners.iter_mut().find(|o| o.is(&me)) {
        Some(mine) => {
            mine.set.subtract(&removed);
            if !taken.is_empty() {
                mine.set.union(taken);
                mine.time = me.time;
            }
        }
        None if !taken.is_empty() => {
            me.set = taken;
            owners.push(me);
        }
        None => {}
    }
    cap(owners);
}

/// The oldest update owners of each version become one when there are too many.
fn cap(owners: &mut Vec<Owner>) {
    let mut updates = owners.iter().filter(|owner| !owner.applied).count();
    if updates <= UPDATE_MANAGERS_MAX {
        return;
    }
    let mut named: Vec<Owner> =
        owners.extract_if(.., |o| !o.applied && o.manager != ANCIENT).collect();
    let ancient = owners.extract_if(.., |owner| !owner.applied);
    let mut ancient: std::collections::BTreeMap<_, _> =
        ancient.map(|o| (o.api_version.clone(), o)).collect();
    named.sort_by(|a, b| a.time.cmp(&b.time));
    for mut old in named {
        if updates <= UPDATE_MANAGERS_MAX {
            owners.push(old);
        } else if let Some(all) = ancient.get_mut(&old.api_version) {
            all.set.union(old.set);
            all.time = old.time;
            updates -= 1;
        } else {
            ANCIENT.clone_into(&mut old.manager);
            old.subresource.clear();
            ancient.insert(old.api_version.clone(), old);
        }
    }
    owners.extend(ancient.into_values());
}

/// Brings managedFields of `new` up to date after any write but an apply.
///
/// Call it when `new` has its defaults, before admission. `old` is the stored object, `None` on create. A status
/// write passes the object as received, with the subresource in `writer`.
pub fn track_update(old: Option<&Value>, new: &mut Value, resource: &Resource, writer: Writer<'_>) {
    if old.is_none()
        && writer.subresource.is_empty()
        && new["metadata"]["managedFields"].items().is_empty()
        && let Some(fields) = on_create::fields(resource, blank(resource), new)
    {
        let some = !fields.is_empty();
        let entry = some.then(|| Owner::new(writer, resource, false).entry(fields));
        apimachinery::meta::set(new, "managedFields", Vec::from_iter(entry));
        return;
    }
    pack(new);
    let old_value = old.unwrap_or_else(|| blank(resource));
    let written = Written::new(old_value, new, resource, writer.subresource);
    if let Some(record) = renewed(&written, writer) {
        apimachinery::meta::set(new, "managedFields", record);
        return;
    }
    let sent = new["metadata"]["managedFields"].items();
    let reset = sent.len() == 1 && sent[0].members().next().is_none();
    let mut owners = match old {
        Some(_) if reset => Vec::new(),
        Some(old) if sent.is_empty() || !writer.subresource.is_empty() || !owners_valid(new) => {
            read_owners(old)
        }
        None if !writer.subresource.is_empty() || !owners_valid(new) => Vec::new(),
        _ => read_owners(new),
    };
    if old.is_some() && owners.is_empty() {
        // Nobody applied yet and the record was dropped or never kept: it stays away.
        apimachinery::meta::set(new, "managedFields", Value::Null);
        return;
    }
    update_by(&mut owners, written, writer);
    write_owners(new, owners);
}

/// Applies `patch` (an apply configuration as parsed, not yet pruned) to `live` (`None` creates).
///
/// The result carries its managedFields and lacks defaults: run defaults on it, then the rest of the write path
/// (not `track_update`).
pub fn apply(
    live: Option<&Value>,
    patch: &Value,
    resource: &Resource,
    writer: Writer<'_>,
    force: bool,
) -> Result<Value> {
    let kind = Kind::Struct(&resource.schema);
    let mut config = bare(patch);
    check_config(&config, resource)?;
    config.remove_at(&["metadata", "creationTimestamp"]);
    let mut owners = live.map(read_owners).unwrap_or_default();
    let base = match live {
        Some(live) => bare(live),
        None => blank(resource).clone(),
    };
    if let Some(live) = live
        && owners.is_empty()
    {
        let before = Writer { manager: BEFORE_FIRST_APPLY, subresource: "", ..writer };
        update(&mut owners, blank(resource), &bare(live), resource, before);
    }
    let mut me = Owner::new(writer, resource, true);
    me.set = typed::to_set(kind, &config);
    strip(&mut me.set);
    strip_reset(&mut me.set, resource, writer.subresource);
    let last = owners.iter().position(|o| o.is(&me)).map(|i| owners.remove(i));
    let mut merged = typed::merge(kind, Some(&base), &config);
    if let Some(last) = &last {
        let mut keep = me.set.clone();
        owners.iter().for_each(|o| keep.union(o.set.clone()));
        // Identity and type stay whatever is owned.
        for path in ["f:apiVersion", "f:kind", "f:metadata"] {
            keep.child(path).here = true;
        }
        match versions::other(resource, &last.api_version) {
            None if last.set == me.set => {}
            None => {
                typed::prune(kind, &mut merged, &last.set, &keep);
                // A null takes away what is empty only now.
                merged = typed::merge(kind, Some(&merged), &config);
            }
            Some(row) => {
                let mut there = resource.convert(&merged, row);
                typed::prune(Kind::Struct(&row.schema), &mut there, &last.set, &keep);
                // What is applied now may be what had another name then.
                merged = typed::merge(kind, Some(&row.convert(&there, resource)), &config);
            }
        }
    }
    let written = Written::new(&base, &merged, resource, writer.subresource);
    let by_kubectl = writer.manager == last_applied::MANAGER;
    if !force {
        let free = if by_kubectl { last_applied::untouched(kind, &base) } else { Set::default() };
        written.refuse_conflicts(&owners, &free)?;
    }
    written.settle(&mut owners, &me);
    let (taken, removed) = written.changes;
    if let Some(last) = last.filter(|l| l.set == me.set && taken.is_empty() && removed.is_empty()) {
        me.time = last.time;
    }
    owners.push(me);
    write_owners(&mut merged, owners);
    if by_kubectl {
        last_applied::renew(&mut merged, patch);
    }
    Ok(merged)
}

/// Merges an apply configuration into an object without a record of who owns what, as policies do.
///
/// # Errors
/// When the configuration does not fit the type.
pub fn merged(live: &Value, config: &Value, resource: &Resource) -> Result<Value> {
    check_config(config, resource)?;
    Ok(typed::merge(Kind::Struct(&resource.schema), Some(live), config))
}

/// After a write that changed nothing, gives the object its stored record back, times included. Call it when `new` is as it
/// will be stored.
pub fn settle_unchanged(old: &Value, new: &mut Value) {
    let timeless = |v: &Value| -> Vec<Value> {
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
    if apimachinery::meta::same_but(old, new, "managedFields") && timeless(old) == timeless(new) {
        let stored = old["metadata"]["managedFields"].clone();
        apimachinery::meta::set(new, "managedFields", stored);
    }
}

fn check_config(config: &Value, resource: &Resource) -> Result<()> {
    let mut errs = Vec::new();
    typed::check(Kind::Struct(&resource.schema), config, "", &mut errs);
    let all = match errs.as_slice() {
        [] => return Ok(()),
        [one] => one.clone(),
        many => format!("errors:\n  {}", many.join("\n  ")),
    };
    let version = match resource.group.is_empty() {
        true => format!("/{}", resource.version),
        false => resource.api_version(),
    };
    Err(ApiError::Unexpected(format!(
        "failed to create typed patch object ({}/{}; {version}, Kind={}): {all}",
        apimachinery::meta::namespace(config),
        apimachinery::meta::name(config),
        resource.kind
    )))
}

/// The fields a manager owns.
pub fn owned_by(v: &Value, manager: &str) -> Set {
    let own = read_owners(v).into_iter().filter(|o| o.manager == manager);
    own.fold(Set::default(), |mut all, o| {
        all.union(o.set);
        all
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;
    use apimachinery::schema::{Field, Shape};

    #[test]
    fn each_object_with_an_unknown_field_is_named() {
        let catalog = crate::catalog::Catalog::builtin();
        let resource = catalog.find("apps", "v1", "deployments").unwrap();
        let config = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d", "a": 1},
            "spec": {"b": 1, "c": 1, "template": {"spec": {"hostNetwork": "yes"}}}});
        let said = check_config(&config, resource).unwrap_err().message();
        let wanted = "failed to create typed patch object (/d; apps/v1, Kind=Deployment): errors:\n  \
                      .metadata.a: field not declared in schema\n  .spec.b: field not declared in schema";
        assert_eq!(said, wanted);
        let one = json!({"metadata": {"name": "d"}, "spec": {"template": {"spec": {"hostNetwork": "yes"}}}});
        let said = check_config(&one, resource).unwrap_err().message();
        assert!(
            said.ends_with("): .spec.template.spec.hostNetwork: expected boolean, got &{yes}"),
            "{said}"
        );
    }

    fn write(old: Option<&Value>, mut new: Value, manager: &str, second: i64) -> Value {
        let catalog = crate::catalog::Catalog::builtin();
        let resource = catalog.find("", "v1", "configmaps").unwrap();
        let now = Timestamp::from_second(second).unwrap();
        let writer = Writer { manager, subresource: "", now };
        let mut slow = new.clone();
        track_update(old, &mut new, resource, writer);
        let mut owners = old.map(read_owners).unwrap_or_default();
        update(&mut owners, old.unwrap_or_else(|| blank(resource)), &slow, resource, writer);
        write_owners(&mut slow, owners);
        assert_eq!(new, slow, "the short way and the long one differ");
        new
    }

    /// Something of this form, with as much in it as `choices` say.
    fn sample(shape: &Shape, choices: &mut impl FnMut() -> u32, depth: usize) -> Value {
        let some = if depth == 0 { 0 } else { choices() % 3 };
        match shape {
            Shape::Object(ty) => {
                let fields = ty.fields.iter().filter(|_| depth > 0 && choices().is_multiple_of(3));
                let fields: Vec<_> = fields.collect();
                let member = |f: &Field| (f.name.clone(), sample(&f.shape, choices, depth - 1));
                Value::Object(fields.into_iter().map(member).collect())
            }
            Shape::List(item) => (0..some)
                .map(|_| sample(&item.shape, choices, depth - 1))
                .collect::<Vec<_>>()
                .into(),
            Shape::Map(item) => {
                let member = |i| (format!("k/{i}"), sample(&item.shape, choices, depth - 1));
                Value::Object((0..some).map(member).collect())
            }
            Shape::Bool => Value::Bool(some == 1),
            Shape::String => format!("{}\"<", choices() % 4).into(),
            _ => Value::Int(i64::from(some)),
        }
    }

    proptest::proptest! {
        #[test]
        fn the_record_of_a_new_object_is_what_sets_make_of_it(seed in 1_u32.., kind in 0_usize..200) {
            let catalog = crate::catalog::Catalog::builtin();
            let rows = catalog.all();
            let resource = &rows[kind % rows.len()];
            let mut state = seed;
            let mut choices = || {
                state ^= state << 13;
                state ^= state >> 17;
                state ^= state << 5;
                state >> 8
            };
            let new = sample(&Shape::Object(resource.schema.clone()), &mut choices, 7);
            let mut owners = Vec::new();
            let writer = Writer { manager: "m", subresource: "", now: Timestamp::UNIX_EPOCH };
            update(&mut owners, blank(resource), &new, resource, writer);
            let wanted = owners.first().map_or_else(|| "{}".to_owned(), |o| o.set.to_value().to_string());
            if let Some(fields) = on_create::fields(resource, blank(resource), &new) {
                proptest::prop_assert_eq!(fields.to_string(), wanted);
            }
        }
    }

    fn times(v: &Value) -> Vec<(&str, &str)> {
        let list = v["metadata"]["managedFields"].items().iter();
        list.map(|e| (e["manager"].text(), e["time"].text())).collect()
    }

    #[test]
    fn who_changes_only_what_it_owns_gets_a_later_time() {
        let map = |a: &str, b: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"a": a, "b": b}});
        let first = write(None, map("1", "1"), "x", 1);
        let second = write(Some(&first), map("1", "2"), "y", 2);
        assert_eq!(times(&second), [("x", "1970-01-01T00:00:01Z"), ("y", "1970-01-01T00:00:02Z")]);
        // The earlier owner writes last, hence stands last.
        let third = write(Some(&second), map("3", "2"), "x", 3);
        assert_eq!(times(&third), [("y", "1970-01-01T00:00:02Z"), ("x", "1970-01-01T00:00:03Z")]);
        // What somebody else owns changes hands.
        let fourth = write(Some(&third), map("3", "4"), "x", 4);
        assert_eq!(times(&fourth), [("x", "1970-01-01T00:00:04Z")]);
    }

    /// Applies `config` in its own version, to an object that may be in another.
    fn applied(live: Option<&Value>, config: &Value, manager: &str) -> Result<Value> {
        let catalog = crate::catalog::Catalog::builtin();
        let row = |object: &Value| {
            let (version, kind) = apimachinery::meta::type_meta(object);
            let (group, version) = apimachinery::meta::split_api_version(version);
            catalog.find_kind(group, version, kind).unwrap()
        };
        let live = live.map(|live| row(live).convert(live, row(config)));
        let writer = Writer { manager, subresource: "", now: Timestamp::UNIX_EPOCH };
        apply(live.as_ref(), config, row(config), writer, false)
    }

    #[test]
    fn kubectl_takes_over_what_it_has_applied_as_a_client_and_nothing_else() {
        let path = ["metadata", "annotations", "kubectl.kubernetes.io/last-applied-configuration"];
        let map = |a: &str, b: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"a": a, "b": b}});
        let mut live = map("1", "edited");
        live.set_at(&path, map("1", "1").to_string());
        let live = write(None, live, "kubectl-client-side-apply", 1);
        let taken = applied(Some(&live), &map("2", "edited"), "kubectl").unwrap();
        assert_eq!(taken.str_at(&path).unwrap().trim_end(), map("2", "edited").to_string());
        assert!(applied(Some(&live), &map("2", "edited"), "helm").is_err());
        let said = applied(Some(&live), &map("2", "2"), "kubectl").unwrap_err().message();
        assert!(said.contains("1 conflict") && said.ends_with(".data.b"), "{said}");
    }

    #[test]
    fn fields_have_their_owners_in_all_versions() {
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
        let live = applied(None, &one, "x").unwrap();
        let said = applied(Some(&live), &two, "y").unwrap_err().message();
        assert!(said.contains(".spec.targetCPUUtilizationPercentage"), "{said}");
        let moved = applied(Some(&live), &two, "x").unwrap();
        assert_eq!(times(&moved).len(), 1);
        assert_eq!(moved["spec"]["metrics"], two["spec"]["metrics"]);
        assert_eq!(moved["spec"]["minReplicas"].as_int(), Some(1), "the default is back");
    }
}
