//! Fast path for `managedFields` on create: writes `fieldsV1` directly from the object.
//!
//! Comparing against an empty object and collecting paths in sets gives the same result, but takes
//! several times as long, and creates dominate server load. `typed::compare` defines which fields
//! count as set.

use super::UNOWNED_METADATA;
use super::typed::{MergeKind, is_leaf, keyed_items, merge_kind_of};
use crate::resource::Resource;
use apimachinery::schema::{FieldCursor, ListType};
use apimachinery::value::{Value, write_string};

/// The initial buffer size, which fits most `fieldsV1` values.
const TYPICAL_BYTES: usize = 2048;

/// Returns the `fieldsV1` of everything that `new` sets beyond `empty`, the empty object of its
/// kind.
///
/// Returns `None` if a list has duplicate keys, which only the set-based path handles.
pub(crate) fn fields_for_create(resource: &Resource, empty: &Value, new: &Value) -> Option<Value> {
    let mut writer = FieldsV1Writer(Vec::with_capacity(TYPICAL_BYTES));
    writer.0.push(b'{');
    writer.write_children(
        MergeKind::Struct(&resource.schema),
        Some(empty),
        new,
        Level::Root(resource),
    )?;

    writer.0.push(b'}');
    Some(apimachinery::codec::json::parse_lazily(String::from_utf8(writer.0).ok()?))
}

/// The position in the object, which decides which fields are unowned.
#[derive(Clone, Copy)]
enum Level<'a> {
    Root(&'a Resource),
    Metadata,
    Deeper,
}

impl Level<'_> {
    fn is_unowned(self, name: &str) -> bool {
        match self {
            Self::Root(resource) => match name {
                "apiVersion" | "kind" => true,
                "status" => resource.has_status_subresource,
                "spec" => resource.strategy.has_unowned_spec,
                _ => false,
            },
            Self::Metadata => UNOWNED_METADATA.iter().any(|element| element[2..] == *name),
            Self::Deeper => false,
        }
    }

    fn child_level(self, name: &str) -> Self {
        match self {
            Self::Root(_) if name == "metadata" => Self::Metadata,
            _ => Self::Deeper,
        }
    }
}

struct FieldsV1Writer(Vec<u8>);

impl FieldsV1Writer {
    /// Writes one path element and its children, unless nothing under it is owned.
    fn write_element(
        &mut self,
        write_name: impl FnOnce(&mut Vec<u8>),
        kind: MergeKind<'_>,
        old: Option<&Value>,
        new: &Value,
        level: Level<'_>,
    ) -> Option<()> {
        let start = self.0.len();
        if self.0.last() != Some(&b'{') {
            self.0.push(b',');
        }

        write_name(&mut self.0);
        self.0.push(b':');

        if !self.write_value(kind, old, new, level)? {
            self.0.truncate(start);
        }

        Some(())
    }

    /// Writes the set under an element. Returns `false` if it is empty.
    fn write_value(
        &mut self,
        kind: MergeKind<'_>,
        old: Option<&Value>,
        new: &Value,
        level: Level<'_>,
    ) -> Option<bool> {
        if old == Some(new) {
            return Some(false);
        }

        let is_atomic = is_leaf(kind, old, Some(new));
        let is_new_set =
            matches!(kind, MergeKind::List(ListType::Set, _)) && old.is_some_and(Value::is_null);
        let is_member =
            (is_atomic || is_new_set || old.is_none()) && !matches!(level, Level::Metadata);
        self.0.push(b'{');

        let start = self.0.len();
        if !is_atomic {
            if is_member {
                self.0.extend_from_slice(b"\".\":{}");
            }

            let children_start = self.0.len();
            self.write_children(kind, old, new, level)?;

            if self.0.len() == children_start {
                self.0.truncate(start);
            }
        }

        let non_empty = is_member || self.0.len() > start;
        self.0.push(b'}');
        Some(non_empty)
    }

    fn write_children(
        &mut self,
        kind: MergeKind<'_>,
        old: Option<&Value>,
        new: &Value,
        level: Level<'_>,
    ) -> Option<()> {
        if let MergeKind::List(list_type, item) = kind {
            let old_items = keyed_items(list_type, item, old);
            let mut new_items = keyed_items(list_type, item, Some(new));
            new_items.sort_by(|a, b| a.0.cmp(&b.0));

            if new_items.windows(2).any(|pair| pair[0].0 == pair[1].0) {
                return None;
            }

            for (name, new) in new_items {
                let old = old_items.iter().find(|(old_name, _)| *old_name == name).map(|(_, v)| *v);
                let write = |text: &mut Vec<u8>| write_string(&name, text);
                self.write_element(write, merge_kind_of(item), old, new, level.child_level(""))?;
            }

            return Some(());
        }

        let mut cursor = FieldCursor::default();
        for (name, new) in new.members().filter(|(name, _)| !level.is_unowned(name)) {
            let kind = match kind {
                MergeKind::Struct(ty) => {
                    ty.next_field(name, &mut cursor).map_or(MergeKind::Deduced, merge_kind_of)
                }
                _ => kind.member(name).0,
            };

            let write = |text: &mut Vec<u8>| {
                text.extend_from_slice(b"\"f");
                // Overwrite the name's opening quote with the colon of `f:`.
                let quote = text.len();
                write_string(name, text);
                text[quote] = b':';
            };

            self.write_element(
                write,
                kind,
                old.and_then(|o| o.get(name)),
                new,
                level.child_level(name),
            )?;
        }

        Some(())
    }
}
