//! Equality and ordering of values, and the semantics of `set` and `map` lists.
//!
//! See <https://kubernetes.io/docs/reference/using-api/cel/#type-system-integration>.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::{ListKind, ListValue, MapValue, Val};
use crate::error::{Result, fail};
use crate::meter::{Meter, VALUE_BYTES};

/// A scalar value that can be the key of a map.
#[derive(Clone, Debug)]
pub(crate) struct MapKey(Val);

impl MapKey {
    pub(crate) fn new(value: Val) -> Result<Self> {
        match value {
            Val::Double(n) if !n.is_nan() => Ok(Self(value)),
            Val::String(_)
            | Val::Int(_)
            | Val::Uint(_)
            | Val::Bool(_)
            | Val::Null
            | Val::Timestamp(_)
            | Val::Duration(_)
            | Val::Ip(_)
            | Val::Cidr(_)
            | Val::Type(_) => Ok(Self(value)),
            _ => fail(format!("unsupported key type: {}", value.type_name())),
        }
    }

    pub(crate) fn value(&self) -> &Val {
        &self.0
    }

    /// Names the group of types that are comparable with this key.
    fn family(&self) -> &str {
        if self.0.as_double().is_some() { "number" } else { self.0.type_name() }
    }
}

impl From<&str> for MapKey {
    fn from(text: &str) -> Self {
        Self(Val::text(text))
    }
}

impl Ord for MapKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.compare(&other.0).unwrap_or_else(|| self.family().cmp(other.family()))
    }
}

impl PartialOrd for MapKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for MapKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for MapKey {}

impl PartialEq for Val {
    fn eq(&self, other: &Self) -> bool {
        self.equals(other, &mut Meter::default()) == Ok(true)
    }
}

impl Val {
    /// Orders two scalars. Returns `None` if their types are not comparable, or one is NaN.
    pub(crate) fn compare(&self, other: &Self) -> Option<Ordering> {
        Some(match (self, other) {
            (Self::String(a), Self::String(b)) | (Self::Type(a), Self::Type(b)) => a.cmp(b),
            (Self::Int(a), Self::Int(b)) | (Self::Duration(a), Self::Duration(b)) => a.cmp(b),
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            (Self::Bytes(a), Self::Bytes(b)) => a.cmp(b),
            (Self::Timestamp(a), Self::Timestamp(b)) => a.utc.cmp(&b.utc),
            (Self::Quantity(a), Self::Quantity(b)) => a.compare(b),
            (Self::Semver(a), Self::Semver(b)) => a.cmp_precedence(b),
            (Self::Ip(a), Self::Ip(b)) => a.cmp(b),
            (Self::Cidr(a), Self::Cidr(b)) => a.cmp(b),
            (Self::Double(_), _) | (_, Self::Double(_)) => {
                self.as_double()?.partial_cmp(&other.as_double()?)?
            }
            _ => self.as_integer()?.cmp(&other.as_integer()?),
        })
    }

    /// Implements `==`. Fails only if the comparison exceeds the cost limit.
    pub(crate) fn equals(&self, other: &Self, meter: &mut Meter) -> Result<bool> {
        // Comparing allocates nothing, and is much faster per byte than other work.
        meter.charge_work(VALUE_BYTES / 4 + self.scalar_bytes().min(other.scalar_bytes()) / 16)?;

        Ok(match (self, other) {
            (Self::Null, Self::Null) | (Self::Optional(None), Self::Optional(None)) => true,
            (Self::Optional(Some(a)), Self::Optional(Some(b))) => a.equals(b, meter)?,
            (Self::List(a), Self::List(b)) => a.equals(b, meter)?,
            (Self::Map(a), Self::Map(b)) => a.equals(b, meter)?,
            (Self::Url(a), Self::Url(b)) => a == b,
            (Self::Format(a), Self::Format(b)) => a.name == b.name,
            (Self::Decision(a), Self::Decision(b)) => a == b,
            _ => self.compare(other) == Some(Ordering::Equal),
        })
    }

    /// Returns the position of the first of `items` that equals this value.
    pub(crate) fn position_in<'a>(
        &self,
        items: impl IntoIterator<Item = &'a Self>,
        meter: &mut Meter,
    ) -> Result<Option<usize>> {
        for (position, item) in items.into_iter().enumerate() {
            if item.equals(self, meter)? {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }
}

impl MapValue {
    fn equals(&self, other: &Self, meter: &mut Meter) -> Result<bool> {
        if self.entries.len() != other.entries.len() {
            return Ok(false);
        }

        for ((key, value), (other_key, other_value)) in self.iter().zip(other.iter()) {
            if !key.equals(other_key, meter)? || !value.equals(other_value, meter)? {
                return Ok(false);
            }
        }

        match (self.hidden_fields(), other.hidden_fields()) {
            (Some(a), Some(b)) => a.equals(b, meter),
            (a, b) => Ok(a.is_none() && b.is_none()),
        }
    }
}

impl ListValue {
    /// Compares two lists. If this one is a `set` or `map` list, the order of items is ignored.
    fn equals(&self, other: &Self, meter: &mut Meter) -> Result<bool> {
        if self.len() != other.len() {
            return Ok(false);
        }

        let positions = self.positions_by_identity(meter)?;
        for (index, item) in other.iter().enumerate() {
            let position = match self.kind {
                ListKind::Atomic => Some(index),
                _ => positions.get(&self.identity(item, meter)?).copied(),
            };

            match position {
                Some(position) if self[position].equals(item, meter)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Implements `+`. In a `set` or `map` list, an item of `other` replaces the item with the
    /// same identity.
    pub(crate) fn concatenate(&self, other: &[Val], meter: &mut Meter) -> Result<Val> {
        meter.charge_values(self.len() + other.len())?;
        if matches!(self.kind, ListKind::Atomic) {
            return Ok(Val::list(self.iter().chain(other).cloned()));
        }

        let mut items = self.to_vec();
        let mut positions = self.positions_by_identity(meter)?;
        for item in other {
            let position = *positions.entry(self.identity(item, meter)?).or_insert(items.len());
            match items.get_mut(position) {
                Some(existing) => *existing = item.clone(),
                None => items.push(item.clone()),
            }
        }
        Ok(Val::list_of_kind(items, self.kind.clone()))
    }

    /// Indexes the items of a `set` or `map` list. The result is empty for an atomic list.
    fn positions_by_identity(&self, meter: &mut Meter) -> Result<BTreeMap<Vec<MapKey>, usize>> {
        if matches!(self.kind, ListKind::Atomic) {
            return Ok(BTreeMap::new());
        }

        let entries = self.iter().enumerate();
        entries.map(|(position, item)| Ok((self.identity(item, meter)?, position))).collect()
    }

    /// Returns what identifies an item: its key fields in a `map` list, or else its whole value.
    fn identity(&self, item: &Val, meter: &mut Meter) -> Result<Vec<MapKey>> {
        let mut to_key = |value: &Val| {
            meter.charge_work(value.extent().bytes)?;
            MapKey::new(value.clone()).or_else(|_| Ok(value.to_json()?.to_string().as_str().into()))
        };

        match (&self.kind, item) {
            (ListKind::Map(fields), Val::Map(object)) => {
                fields.iter().map(|name| to_key(object.get(name).unwrap_or(&Val::Null))).collect()
            }
            _ => Ok(vec![to_key(item)?]),
        }
    }
}
