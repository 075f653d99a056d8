//! A list that equal objects decode once, and then share.
//!
//! The pods of a workload have the same containers and tolerations, and often the same conditions.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

/// The lists are forgotten once their JSON has this size. Their users keep them.
const MAX_REMEMBERED_BYTES: usize = 1 << 20;

/// The lists that were decoded last, by their type and their JSON.
#[derive(Default)]
struct Remembered {
    lists: HashMap<TypeId, HashMap<Box<str>, Box<dyn Any + Send>>>,
    json_bytes: usize,
}

static REMEMBERED: LazyLock<Mutex<Remembered>> = LazyLock::new(Mutex::default);

/// An immutable list. It can be decoded only from JSON.
#[derive(Debug, Clone, PartialEq)]
pub struct SharedList<T>(Arc<[T]>);

impl<T> Default for SharedList<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T> From<Vec<T>> for SharedList<T> {
    fn from(items: Vec<T>) -> Self {
        Self(items.into())
    }
}

impl<T> Deref for SharedList<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<'a, T> IntoIterator for &'a SharedList<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<T: Serialize> Serialize for SharedList<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self)
    }
}

impl<'de, T: DeserializeOwned + Send + Sync + 'static> Deserialize<'de> for SharedList<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let type_id = TypeId::of::<T>();

        let mut remembered = REMEMBERED.lock();
        let known = remembered.lists.get(&type_id).and_then(|lists| lists.get(json.get()));
        if let Some(items) = known.and_then(|items| items.downcast_ref::<Arc<[T]>>()) {
            return Ok(Self(items.clone()));
        }

        let items: Arc<[T]> =
            serde_json::from_str::<Vec<T>>(json.get()).map_err(D::Error::custom)?.into();
        if remembered.json_bytes > MAX_REMEMBERED_BYTES {
            *remembered = Remembered::default();
        }
        remembered.json_bytes += json.get().len();
        remembered.lists.entry(type_id).or_default().insert(json.into(), Box::new(items.clone()));
        Ok(Self(items))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lists_of_the_same_type_and_json_are_shared() {
        let decode = |json| serde_json::from_str::<SharedList<u8>>(json).unwrap();
        assert!(Arc::ptr_eq(&decode("[1,2]").0, &decode("[1,2]").0));
        assert_eq!(*decode("[1,3]"), [1, 3]);
        assert_eq!(*serde_json::from_str::<SharedList<i64>>("[1,2]").unwrap(), [1, 2]);
    }
}
