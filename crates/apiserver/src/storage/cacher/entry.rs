//! A watch cache entry: one object at one revision, as JSON bytes with lazily cached derived forms.
//!
//! Watchers read a new entry within moments, and most entries are rarely read after that. So the
//! cache then compresses them in place.

use std::ops::Range;
use std::sync::{Arc, LazyLock, OnceLock};

use apimachinery::compressed_json::{CompressedJson, Compressor};
use apimachinery::raw_json::members;
use apimachinery::value::Value;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::counter::Counter;
use storage_format::codec::{UndecodableValue, metadata_brace};

use crate::storage::etcd::{Etcd, StoredValue};
use crate::storage::selectable::SelectableAttrs;

/// Compressing a smaller object would save less than the entry's own size.
pub(super) const MIN_COMPRESSED_BYTES: usize = 1 << 10;

/// What precedes the digits of a revision.
const REVISION_MEMBER: &[u8] = b"\"resourceVersion\":\"";

/// How often this process has parsed an entry. It is global, so that no entry needs a pointer to it.
pub(crate) static DECODES: LazyLock<Counter> = LazyLock::new(Counter::default);

/// The size of the JSON that entries have handed out, whether it was then parsed, scanned or sent.
pub(crate) static READ_BYTES: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Canonical JSON with `metadata.resourceVersion`.
#[derive(Debug)]
enum Json {
    Plain(Bytes),
    Compressed(CompressedJson),
}

/// An object in its served form, shared by all readers.
#[derive(Debug)]
pub(crate) struct Entry {
    /// The revision that wrote the object or, for the last state of a deleted one, deleted it.
    pub(crate) revision: i64,
    json: RwLock<Json>,
    /// Where the JSON has the member `managedFields`, with a comma. It is half of most objects.
    managed_fields: OnceLock<Range<u32>>,
    selectable_attrs: OnceLock<SelectableAttrs>,
    parsed_object: OnceLock<Arc<Value>>,
    protobuf: Mutex<Option<Bytes>>,
    conversions: Mutex<Conversions>,
}

/// Cached conversions of a custom resource, by conversion ID. `None` means that the object needs no
/// change.
type Conversions = Vec<(String, Option<Arc<Entry>>)>;

/// Maximum number of cached conversions: enough for several versions, before and after a CRD
/// update.
const MAX_CONVERSIONS: usize = 8;

impl Entry {
    /// Creates an entry from stored JSON, inserting `revision` as its `resourceVersion`.
    pub(crate) fn new(stored: &[u8], revision: i64) -> Arc<Self> {
        Self::from_json(splice_revision(stored, revision), revision)
    }

    /// Creates an entry from JSON that already has its `resourceVersion`.
    pub(crate) fn from_json(bytes: Bytes, revision: i64) -> Arc<Self> {
        Arc::new(Self {
            revision,
            json: RwLock::new(Json::Plain(bytes)),
            managed_fields: OnceLock::new(),
            selectable_attrs: OnceLock::new(),
            parsed_object: OnceLock::new(),
            protobuf: Mutex::default(),
            conversions: Mutex::default(),
        })
    }

    /// Creates an entry by encoding a parsed object.
    pub(crate) fn from_object(object: &Value, revision: i64) -> Arc<Self> {
        Self::from_json(object.to_bytes().into(), revision)
    }

    /// Returns the canonical JSON, with `metadata.resourceVersion`. This may decompress it.
    pub(crate) fn json(&self) -> Bytes {
        let json = match &*self.json.read() {
            Json::Plain(json) => json.clone(),
            Json::Compressed(compressed) => compressed.decompress().into(),
        };
        READ_BYTES.inc_by(json.len() as u64);
        json
    }

    /// Returns the JSON without `metadata.managedFields`, which only the first call scans.
    pub(crate) fn json_without_managed_fields(&self) -> Bytes {
        let json = self.json();
        let cut =
            self.managed_fields.get_or_init(|| managed_fields_member(&json).unwrap_or_default());
        if cut.is_empty() {
            return json;
        }
        [&json[..cut.start as usize], &json[cut.end as usize..]].concat().into()
    }

    /// Returns the JSON as the store has it, without `resourceVersion`. Only the result of [`Self::new`] has one.
    pub(crate) fn stored_json(&self) -> Option<Bytes> {
        let json = self.json();
        let digits = revision_digits(&json)?;
        let rest = &json[digits.end + 1..];
        let rest = rest.strip_prefix(b",").unwrap_or(rest);
        Some([&json[..digits.start - REVISION_MEMBER.len()], rest].concat().into())
    }

    /// Returns the size of the JSON in bytes.
    pub(crate) fn json_bytes(&self) -> usize {
        match &*self.json.read() {
            Json::Plain(json) => json.len(),
            Json::Compressed(compressed) => compressed.json_bytes(),
        }
    }

    /// Returns whether the JSON is held in compressed form.
    #[cfg(test)]
    pub(super) fn is_compressed(&self) -> bool {
        matches!(*self.json.read(), Json::Compressed(_))
    }

    /// Compresses the JSON, unless that would save less than a quarter.
    pub(super) fn compress(&self, compressor: &mut Compressor) {
        let json = match &*self.json.read() {
            Json::Plain(json) if json.len() >= MIN_COMPRESSED_BYTES => json.clone(),
            _ => return,
        };

        let compressed = compressor.compress(&json);
        if compressed.compressed_bytes() < compressed.json_bytes() / 4 * 3 {
            *self.json.write() = Json::Compressed(compressed);
        }
    }

    /// Drops the cached protobuf encoding, which is many times larger than compressed JSON.
    pub(super) fn evict_protobuf(&self) {
        *self.protobuf.lock() = None;
    }

    /// Returns the cached conversion with this ID, if there is one.
    pub(crate) fn cached_conversion(self: &Arc<Self>, id: &str) -> Option<Arc<Self>> {
        let conversions = self.conversions.lock();
        let (_, converted) = conversions.iter().find(|(cached_id, _)| cached_id == id)?;
        Some(converted.as_ref().unwrap_or(self).clone())
    }

    /// Caches a conversion. `None` records that the object needs no change.
    pub(crate) fn cache_conversion(&self, id: &str, converted: Option<Arc<Self>>) {
        let mut conversions = self.conversions.lock();
        if conversions.len() == MAX_CONVERSIONS {
            conversions.remove(0);
        }
        conversions.push((id.to_owned(), converted));
    }

    /// Decrypts and decodes a key-value pair read from the store.
    pub(crate) async fn from_stored(
        etcd: &Etcd,
        stored: &StoredValue,
    ) -> Result<Arc<Self>, UndecodableValue> {
        Ok(Self::new(&etcd.decode(&stored.key, stored.value.clone()).await?, stored.revision))
    }

    /// Returns a copy with another `resourceVersion`, for the last state in a `DELETED` event.
    pub(crate) fn with_revision(&self, revision: i64) -> Arc<Self> {
        let bytes = replace_revision(&self.json(), revision).unwrap_or_else(|| {
            let mut value = self.parse();
            value.set_at(&["metadata", "resourceVersion"], revision.to_string());
            value.to_bytes().into()
        });
        Self::from_json(bytes, revision)
    }

    /// Returns whether the object has this `apiVersion`. Keys are sorted, so it is usually the
    /// first and no parsing is needed.
    pub(crate) fn has_api_version(&self, version: &str) -> bool {
        let json = self.json();
        let first = json.strip_prefix(b"{\"apiVersion\":\"").map(|rest| {
            rest.starts_with(version.as_bytes()) && rest.get(version.len()) == Some(&b'"')
        });
        first.unwrap_or_else(|| apimachinery::meta::type_meta(&self.parse()).0 == version)
    }

    /// Parses the object without caching the result. Returns `Null` for invalid JSON, which
    /// `codec` lets through only for keys that hold no API object.
    pub(crate) fn parse(&self) -> Value {
        DECODES.inc();
        apimachinery::codec::json::parse_stored(&self.json()).unwrap_or(Value::Null)
    }

    /// Returns the parsed object and caches it. Use this only for objects that many requests read,
    /// such as namespaces and service accounts.
    pub(crate) fn parsed(&self) -> Arc<Value> {
        Arc::clone(self.parsed_object.get_or_init(|| Arc::new(self.parse())))
    }

    /// Returns the protobuf encoding, computed on first use and then shared.
    pub(crate) fn protobuf(&self, encode: impl FnOnce(&Value) -> Vec<u8>) -> Bytes {
        self.protobuf.lock().get_or_insert_with(|| encode(&self.parse()).into()).clone()
    }

    /// Returns the labels and selectable fields. `extract` computes them from the JSON, once per entry.
    pub(crate) fn selectable(
        &self,
        extract: impl FnOnce(&[u8]) -> SelectableAttrs,
    ) -> &SelectableAttrs {
        self.selectable_attrs.get_or_init(|| extract(&self.json_without_managed_fields()))
    }
}

/// Inserts `resourceVersion` at the start of the top-level `metadata`, without parsing the object.
pub(crate) fn splice_revision(json: &[u8], revision: i64) -> Bytes {
    let mut revision_text = itoa::Buffer::new();
    let revision_text = revision_text.format(revision);
    let Some(brace) = metadata_brace(json) else { return Bytes::copy_from_slice(json) };
    let is_metadata_empty = json.get(brace + 1) == Some(&b'}');
    let mut out =
        Vec::with_capacity(json.len() + revision_text.len() + 20 + usize::from(!is_metadata_empty));

    out.extend_from_slice(&json[..=brace]);
    out.extend_from_slice(REVISION_MEMBER);
    out.extend_from_slice(revision_text.as_bytes());
    out.push(b'"');

    if !is_metadata_empty {
        out.push(b',');
    }

    out.extend_from_slice(&json[brace + 1..]);
    out.into()
}

/// Finds the `resourceVersion` that `splice_revision` inserted. Returns `None` if it is not in that
/// position.
fn revision_digits(json: &[u8]) -> Option<Range<usize>> {
    let member = metadata_brace(json)? + 1;
    let rest = json[member..].strip_prefix(REVISION_MEMBER)?;
    let start = member + REVISION_MEMBER.len();
    Some(start..start + rest.iter().position(|byte| *byte == b'"')?)
}

/// Finds the member `metadata.managedFields`, with the comma that separates it from another.
fn managed_fields_member(json: &[u8]) -> Option<Range<u32>> {
    let brace = metadata_brace(json)?;
    let mut start = brace + 1;
    for (name, value) in members(&json[brace..]) {
        let end = brace + value.end;
        if name == b"managedFields" {
            let end = end + usize::from(start == brace + 1 && json.get(end) == Some(&b','));
            return Some(start.try_into().ok()?..end.try_into().ok()?);
        }
        start = end;
    }
    None
}

fn replace_revision(json: &[u8], revision: i64) -> Option<Bytes> {
    let digits = revision_digits(json)?;
    let mut text = itoa::Buffer::new();
    Some(
        [&json[..digits.start], text.format(revision).as_bytes(), &json[digits.end..]]
            .concat()
            .into(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spliced(json: &str) -> String {
        String::from_utf8(splice_revision(json.as_bytes(), 42).to_vec()).unwrap()
    }

    #[test]
    fn revision_is_inserted_into_top_level_metadata_only() {
        assert_eq!(
            spliced(r#"{"data":{"metadata":{"x":"\"}"}},"kind":"K","metadata":{"name":"a"}}"#),
            r#"{"data":{"metadata":{"x":"\"}"}},"kind":"K","metadata":{"resourceVersion":"42","name":"a"}}"#
        );
    }

    #[test]
    fn entry_gives_back_the_stored_json() {
        for stored in
            [r#"{"metadata":{}}"#, r#"{"a":{"resourceVersion":"1"},"metadata":{"name":"a"}}"#]
        {
            assert_eq!(Entry::new(stored.as_bytes(), 42).stored_json().unwrap(), stored);
        }
    }

    #[test]
    fn only_the_managed_fields_of_the_metadata_are_cut() {
        for (metadata, expected) in [
            (r#"{"a":1,"managedFields":[{"b":"]"}],"c":2}"#, r#"{"a":1,"c":2}"#),
            (r#"{"a":1,"managedFields":[]}"#, r#"{"a":1}"#),
            (r#"{"managedFields":[],"c":2}"#, r#"{"c":2}"#),
            (r#"{"managedFields":[]}"#, "{}"),
            (r#"{"labels":{"managedFields":""}}"#, r#"{"labels":{"managedFields":""}}"#),
        ] {
            let object =
                |metadata| format!(r#"{{"metadata":{metadata},"z":{{"managedFields":1}}}}"#);
            let entry = Entry::from_json(object(metadata).into(), 1);
            assert_eq!(entry.json_without_managed_fields(), object(expected));
        }
    }

    #[test]
    fn deleted_object_carries_deletion_revision() {
        let entry = |json: &str| Entry::new(json.as_bytes(), 7).with_revision(1234);
        let last = entry(r#"{"data":{"resourceVersion":"7"},"metadata":{"name":"a"}}"#);
        let expected =
            r#"{"data":{"resourceVersion":"7"},"metadata":{"resourceVersion":"1234","name":"a"}}"#;
        assert_eq!((last.revision, last.json().as_ref()), (1234, expected.as_bytes()));
    }

    #[test]
    fn string_value_metadata_is_not_mistaken_for_the_key() {
        assert_eq!(
            spliced(r#"{"a":"metadata","metadata":{}}"#),
            r#"{"a":"metadata","metadata":{"resourceVersion":"42"}}"#
        );
    }

    #[test]
    fn object_without_metadata_is_unchanged() {
        assert_eq!(spliced(r#"{"kind":"K"}"#), r#"{"kind":"K"}"#);
    }
}
