//! Who writes an object first owns all that it says: the record of that is written straight from the object.
//!
//! Comparing with an empty object and collecting paths in sets comes to the same and takes several times as long, and
//! creations are what a server is busiest with. What counts as said is up to [`super::typed::compare`].

use super::UNOWNED;
use super::typed::{Kind, is_leaf, kind_of, named};
use crate::catalog::Resource;
use apimachinery::schema::{ListType, Place};
use apimachinery::value::{Value, write_string};

/// Most records are no longer than this.
const TYPICAL_BYTES: usize = 2048;

/// The `fieldsV1` of all that `new` says beyond `blank`, an empty object of its kind.
///
/// None if items of one list share a name: sets sort that out.
pub(crate) fn fields(resource: &Resource, blank: &Value, new: &Value) -> Option<Value> {
    let mut record = Record(Vec::with_capacity(TYPICAL_BYTES));
    record.0.push(b'{');
    record.below(Kind::Struct(&resource.schema), Some(blank), new, Level::Object(resource))?;
    record.0.push(b'}');
    Some(Value::unread(String::from_utf8(record.0).ok()?))
}

/// Where members are that nobody owns.
#[derive(Clone, Copy)]
enum Level<'a> {
    Object(&'a Resource),
    Metadata,
    Deeper,
}

impl Level<'_> {
    fn unowned(self, name: &str) -> bool {
        match self {
            Self::Object(of) => match name {
                "apiVersion" | "kind" => true,
                "status" => of.status_reset,
                "spec" => of.status_reset && of.plural == "certificatesigningrequests",
                _ => false,
            },
            Self::Metadata => UNOWNED.iter().any(|element| element[2..] == *name),
            Self::Deeper => false,
        }
    }

    fn below(self, name: &str) -> Self {
        match self {
            Self::Object(_) if name == "metadata" => Self::Metadata,
            _ => Self::Deeper,
        }
    }
}

struct Record(Vec<u8>);

impl Record {
    /// One element with all below it, if there is anything to say.
    fn element(
        &mut self,
        write_name: impl FnOnce(&mut Vec<u8>),
        kind: Kind<'_>,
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
        if !self.value(kind, old, new, level)? {
            self.0.truncate(start);
        }
        Some(())
    }

    /// The set below an element; false if it is empty.
    fn value(
        &mut self,
        kind: Kind<'_>,
        old: Option<&Value>,
        new: &Value,
        level: Level<'_>,
    ) -> Option<bool> {
        if old == Some(new) {
            return Some(false);
        }
        let leaf = is_leaf(kind, old, Some(new));
        let new_set =
            matches!(kind, Kind::List(ListType::Set, _)) && old.is_some_and(Value::is_null);
        let here = (leaf || new_set || old.is_none()) && !matches!(level, Level::Metadata);
        self.0.push(b'{');
        let start = self.0.len();
        if !leaf {
            if here {
                self.0.extend_from_slice(b"\".\":{}");
            }
            let dot = self.0.len();
            self.below(kind, old, new, level)?;
            if self.0.len() == dot {
                self.0.truncate(start);
            }
        }
        let some = here || self.0.len() > start;
        self.0.push(b'}');
        Some(some)
    }

    fn below(
        &mut self,
        kind: Kind<'_>,
        old: Option<&Value>,
        new: &Value,
        level: Level<'_>,
    ) -> Option<()> {
        if let Kind::List(rule, item) = kind {
            let olds = named(rule, item, old);
            let mut news = named(rule, item, Some(new));
            news.sort_by(|a, b| a.0.cmp(&b.0));
            if news.windows(2).any(|two| two[0].0 == two[1].0) {
                return None;
            }
            for (name, new) in news {
                let old = olds.iter().find(|(own, _)| *own == name).map(|(_, v)| *v);
                let write = |text: &mut Vec<u8>| write_string(&name, text);
                self.element(write, kind_of(item), old, new, level.below(""))?;
            }
            return Some(());
        }
        let mut last = Place::default();
        for (name, new) in new.members().filter(|(name, _)| !level.unowned(name)) {
            let kind = match kind {
                Kind::Struct(ty) => ty.next_field(name, &mut last).map_or(Kind::Deduced, kind_of),
                _ => kind.member(name).0,
            };
            let write = |text: &mut Vec<u8>| {
                text.extend_from_slice(b"\"f");
                // The quote before the name becomes the colon of `f:`.
                let quote = text.len();
                write_string(name, text);
                text[quote] = b':';
            };
            self.element(write, kind, old.and_then(|o| o.get(name)), new, level.below(name))?;
        }
        Some(())
    }
}
