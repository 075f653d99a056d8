//! GET of one object and of many, from the cache; pages older than its recent changes from the store.

use std::sync::Arc;

use api::catalog::Resource;
use api::field_selector::{FieldSelector, field_text};
use apimachinery::codec::raw_json::Keep;
use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use super::{Api, conversion, shelf_key, store_error};
use crate::authorization::node_component::Redaction;
use crate::request::{List, ListOptions, Outcome, Request};
use crate::storage::cacher::Found;
use crate::storage::cacher::entry::Entry;
use crate::storage::etcd::StoreError;
use crate::storage::keys;
use crate::storage::pager::Pager;

/// Which objects a reader wants to see.
#[derive(Debug)]
pub(crate) struct Filter {
    labels: LabelSelector,
    fields: FieldSelector,
    resource: Arc<Resource>,
    /// What [`view`] needs of an object.
    keep: Keep,
}

impl Filter {
    /// Reads both selectors. A name in the request is one more: it is what the request was allowed for.
    ///
    /// # Errors
    /// 400 for one that cannot be read or names a field that has no index.
    pub(crate) fn new(request: &Request, options: &ListOptions) -> Result<Self, ApiError> {
        let resource = &request.resource;
        let labels = LabelSelector::parse(&options.labels)?;
        let mut fields = FieldSelector::parse(&options.fields)?;
        fields.check(resource)?;
        if !request.name.is_empty() {
            let (field, value) = ("metadata.name".into(), request.name.clone());
            fields.requirements.push(api::field_selector::FieldRequirement {
                field,
                value,
                equals: true,
            });
        }
        Ok(Self { labels, fields, keep: in_view(resource), resource: resource.clone() })
    }

    /// Whether every object passes.
    pub(crate) fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.requirements.is_empty()
    }

    /// The one name that can pass, if there is just one.
    pub(crate) fn name(&self) -> Option<&str> {
        self.fields.pinned("metadata.name")
    }

    /// The one node whose objects can pass, if there is just one. Names in custom objects may be any text.
    pub(crate) fn node(&self) -> Option<&str> {
        self.fields.pinned("spec.nodeName").filter(|node| !node.is_empty() && !self.resource.custom)
    }

    /// Whether this object passes.
    pub(crate) fn passes(&self, entry: &Entry) -> bool {
        if self.is_empty() {
            return true;
        }
        let view = entry.view(|| &self.keep, |object| view(&self.resource, object));
        let label = |key: &str| view.at(&["labels", key]).and_then(Value::as_str);
        self.labels.matches_with(label)
            && self.fields.requirements.iter().all(|wanted| {
                let found = view.at(&["fields", &wanted.field]).and_then(Value::as_str);
                // The view may be of the other group of Events, or older than a definition's selectable field.
                let anew =
                    || field_text(&self.resource, &entry.parse(), &wanted.field) == wanted.value;
                found.map_or_else(anew, |found| found == wanted.value) == wanted.equals
            })
    }
}

/// What of an object [`view`] looks at.
pub(crate) fn in_view(resource: &Resource) -> Keep {
    let mut keep = Keep::default();
    for path in [["metadata", "labels"], ["metadata", "name"], ["metadata", "namespace"]] {
        keep.set(&path, true);
    }
    for path in resource.selectable.iter().flat_map(|field| &field.paths) {
        keep.set(path, true);
    }
    keep
}

/// The part of an object that selectors look at, kept beside its bytes.
pub(crate) fn view(resource: &Resource, object: &Value) -> Value {
    let mut view = Value::Object(apimachinery::value::Map::default());
    if let Some(labels) = object.at(&["metadata", "labels"]) {
        view.set("labels", labels.clone());
    }
    for label in ["metadata.name", "metadata.namespace"]
        .into_iter()
        .chain(resource.selectable.iter().map(|f| f.label.as_ref()))
    {
        let text = field_text(resource, object, label);
        view.set_at(&["fields", label], text);
    }
    view
}

/// An object as a tree, in the form of this resource.
pub(crate) fn parsed(resource: &Resource, entry: &Entry) -> Value {
    let mut value = entry.parse();
    if let Some(convert) = resource.from_storage {
        convert(&mut value);
    }
    if resource.api_version() != resource.storage_api_version() {
        value.set("apiVersion", resource.api_version());
    }
    value
}

/// An object as this resource serves it: as it is, unless stored in another version. Custom ones were converted before.
pub(crate) fn served(resource: &Resource, entry: Arc<Entry>) -> Arc<Entry> {
    if converts(resource) { Entry::other(&parsed(resource, &entry), entry.revision) } else { entry }
}

/// Whether [`served`] changes objects of this resource. Who has many asks once: with AVX-512 glibc is slow to compare the core group's
/// empty name, since it lies in no page of memory.
pub(crate) fn converts(resource: &Resource) -> bool {
    let other =
        resource.storage_group != resource.group || resource.storage_version != resource.version;
    !resource.custom && (other || resource.from_storage.is_some())
}

/// Reads a resourceVersion.
///
/// # Errors
/// 400 for what is no number.
pub(crate) fn parse_version(text: &str) -> Result<i64, ApiError> {
    let parsed: Option<u64> = text.parse().ok();
    parsed.and_then(|v| i64::try_from(v).ok()).ok_or_else(|| {
        ApiError::BadRequest(format!(
            "invalid resource version: resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing \
             {text:?}: invalid syntax"
        ))
    })
}

/// In a token: whatever the revision is when it is used.
const NOW: i64 = -1;

/// Where the next page goes on.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Continue {
    revision: i64,
    /// The last key of the page before.
    after: String,
}

impl Continue {
    pub(crate) fn read(token: &str) -> Result<Self, ApiError> {
        let bad = |detail: &str| {
            ApiError::BadRequest(format!(
                "invalid continue token: continue key is not valid: {detail}"
            ))
        };
        let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|e| bad(&e.to_string()))?;
        let value = apimachinery::codec::json::parse(&bytes).map_err(|e| bad(&e.message()))?;
        match (value.str_at(&["v"]), value.int_at(&["rv"]), value.str_at(&["start"])) {
            (Some("meta.k8s.io/v1"), Some(revision), Some(after)) => {
                Ok(Self { revision, after: after.to_owned() })
            }
            _ => Err(bad("incorrect encoding of start key")),
        }
    }

    fn write(&self) -> String {
        let mut value = Value::Object(apimachinery::value::Map::default());
        value.set("v", "meta.k8s.io/v1");
        value.set("rv", self.revision);
        value.set("start", self.after.as_str());
        URL_SAFE_NO_PAD.encode(value.to_bytes())
    }
}

/// Whether a list is of just the version it names. A page is, unless it says otherwise.
fn is_exact(options: &ListOptions) -> bool {
    match options.version_match.as_str() {
        "" => options.limit > 0 && !matches!(options.version.as_str(), "" | "0"),
        matching => matching == "Exact",
    }
}

/// Refuses combinations of version, match and token that make no sense.
pub(crate) fn check(options: &ListOptions) -> Result<(), ApiError> {
    let mut errors = FieldErrors::new();
    let field = "resourceVersionMatch";
    let matching = options.version_match.as_str();
    let goes_on = !options.continue_token.is_empty();
    if goes_on && matching.is_empty() && !matches!(options.version.as_str(), "" | "0") {
        return Err(ApiError::BadRequest(
            "specifying resource version is not allowed when using continue".into(),
        ));
    }
    for (is_wrong, when) in [
        (options.version.is_empty(), "unless resourceVersion is provided"),
        (goes_on, "when continue is provided"),
    ] {
        if is_wrong && !matching.is_empty() {
            errors.forbidden(field, format!("resourceVersionMatch is forbidden {when}"));
        }
    }
    if !matches!(matching, "" | "Exact" | "NotOlderThan") {
        errors.not_supported(field, matching, &["Exact", "NotOlderThan", ""]);
    } else if matching == "Exact" && options.version == "0" {
        errors.forbidden(
            field,
            "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
        );
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid("meta.k8s.io", "ListOptions", "", errors))
}

impl Api {
    pub(crate) async fn read(&self, request: &Request, version: &str) -> Result<Outcome, ApiError> {
        self.reach(version).await?;
        let entry =
            self.shelf(&request.resource).get(&request.key()).ok_or_else(|| request.not_found())?;
        Ok(Outcome::object(self.serve(&request.resource, &entry).await?, false))
    }

    pub(crate) async fn list(
        &self,
        request: &Request,
        options: &ListOptions,
    ) -> Result<List, ApiError> {
        let page = self.entries(request, options).await?;
        let resource = &request.resource;
        let redaction = Redaction::for_request(request);
        let items = page.entries.into_iter().map(|(_, entry)| served(resource, entry));
        Ok(List {
            revision: page.revision,
            items: items.map(|entry| redaction.apply(entry)).collect(),
            continue_token: page.continue_token,
            remaining: page.remaining,
        })
    }

    /// The objects of a list, before they are rendered.
    pub(crate) async fn entries(
        &self,
        request: &Request,
        options: &ListOptions,
    ) -> Result<Page, ApiError> {
        check(options)?;
        let resource = &request.resource;
        let filter = Filter::new(request, options)?;
        let token = match options.continue_token.as_str() {
            "" => None,
            token => Some(Continue::read(token)?),
        };
        let exact = is_exact(options);
        let revision = match &token {
            Some(token) if token.revision > 0 => token.revision,
            _ if exact => parse_version(&options.version)?,
            _ => self.reach(&options.version).await?,
        };
        let after = token.map(|t| t.after).unwrap_or_default();
        let shelf = self.shelf(resource);
        let prefix = match (resource.namespaced, request.namespace.as_str()) {
            (true, namespace) if !namespace.is_empty() => format!("{namespace}/"),
            _ => String::new(),
        };
        if !after.is_empty() && !after.starts_with(&prefix) {
            return Err(ApiError::bad_request(
                "invalid continue token: continue key is not valid: it is of another namespace",
            ));
        }
        let pinned = exact || !after.is_empty();
        if pinned {
            self.reach_revision(revision).await?;
            if !after.is_empty() || shelf.changed() > revision {
                // A revision expires when the store forgets it, whatever the cache still knows.
                self.past(resource, &request.namespace, &after, revision, 1, None).await?;
            }
        }
        // Who takes any version gets all at once, as informers expect.
        let limit = if options.version == "0" && !pinned { 0 } else { options.limit };
        // One more than a page shows whether it is the last.
        let paged = limit > 0 && filter.is_empty();
        let most = if paged { limit.saturating_add(1) } else { usize::MAX };
        let whole = |(found, changed): (Found, i64)| Some((found, changed, 0_i64));
        let cached = match (filter.name(), filter.node()) {
            _ if pinned => shelf.page(&prefix, &after, revision, most),
            (Some(name), _) if !resource.namespaced || !prefix.is_empty() => {
                whole(shelf.within(&shelf_key(resource, &request.namespace, name)))
            }
            (_, Some(node)) => whole(shelf.on_node(node, &prefix)),
            _ => shelf.page(&prefix, "", i64::MAX, most),
        };
        let (found, changed, unread) = match cached {
            Some(cached) => cached,
            None => {
                // Filter while reading, so that one page does not load the whole resource. Custom
                // resources that need conversion can only be filtered afterwards.
                let early_filter = resource.form.is_none().then_some(&filter);
                let most = if limit > 0 && early_filter.is_some() {
                    limit.saturating_add(1)
                } else {
                    most
                };
                let (found, unread) = self
                    .past(resource, &request.namespace, &after, revision, most, early_filter)
                    .await?;
                (found, revision, unread)
            }
        };
        let found = if resource.form.is_some() {
            let (keys, entries): (Vec<_>, Vec<_>) = found.into_iter().unzip();
            let shown = conversion::shown(&self.cache, resource, entries).await?;
            keys.into_iter().zip(shown).collect()
        } else {
            found
        };
        let page = cut(found, &filter, limit, revision.max(changed));
        Ok(Page { remaining: page.remaining.map(|read| read + unread), ..page })
    }

    /// Reads at `most` so many objects that follow `after` and pass `filter` from the store, as they
    /// were at `revision`. Also returns the number of keys that were not read.
    async fn past(
        &self,
        resource: &Resource,
        namespace: &str,
        after: &str,
        revision: i64,
        most: usize,
        filter: Option<&Filter>,
    ) -> Result<(Found, i64), ApiError> {
        let root = keys::prefix(resource, "");
        let prefix = keys::prefix(resource, namespace);
        let start = if after.is_empty() { prefix.clone() } else { format!("{root}{after}\0") };
        let list_error = |error| match error {
            // The rest can still be had as it is now.
            StoreError::Compacted if !after.is_empty() => {
                let rest = Continue { revision: NOW, after: after.to_owned() };
                ApiError::ExpiredPage { rest: rest.write() }
            }
            StoreError::Compacted => {
                ApiError::Expired("The resourceVersion for the provided list is too old.".into())
            }
            error => store_error(error),
        };
        let key = |bytes: &Bytes| {
            let text = String::from_utf8_lossy(bytes);
            compact_str::CompactString::from(text.strip_prefix(&root).unwrap_or_default())
        };

        let filter = filter.filter(|filter| !filter.is_empty());
        let mut pager = Pager::new(&self.etcd, start.into(), keys::end_of(&prefix), revision);
        let mut found = Found::new();
        while found.len() < most {
            let keys_max = if filter.is_some() { usize::MAX } else { most - found.len() };
            let Some(page) = pager.next(keys_max).await.map_err(list_error)? else { break };

            let entries = page.iter().map(|item| (key(&item.key), Entry::of(item)));
            found.extend(entries.filter(|(_, entry)| filter.is_none_or(|f| f.passes(entry))));
        }

        Ok((found, pager.remaining()))
    }
}

/// The objects of one page.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) revision: i64,
    pub(crate) entries: Found,
    pub(crate) continue_token: String,
    pub(crate) remaining: Option<i64>,
}

/// Filters, and cuts at the limit.
fn cut(found: Found, filter: &Filter, limit: usize, revision: i64) -> Page {
    let total = found.len();
    let limit = if limit == 0 { usize::MAX } else { limit };
    let mut entries = Vec::with_capacity(total.min(limit));
    let mut seen = 0;
    let mut more = false;
    for (key, entry) in found {
        if !filter.passes(&entry) {
            seen += 1;
            continue;
        }
        if entries.len() == limit {
            more = true;
            break;
        }
        seen += 1;
        entries.push((key, entry));
    }
    let (mut continue_token, mut remaining) = (String::new(), None);
    if more && let Some((last, _)) = entries.last() {
        continue_token = Continue { revision, after: last.to_string() }.write();
        // With a selector nobody knows how many of the rest would pass.
        remaining = filter.is_empty().then(|| i64::try_from(total - seen).unwrap_or(i64::MAX));
    }
    Page { revision, entries, continue_token, remaining }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_continue_token_reads_back() {
        let token = Continue { revision: 7, after: "ns/a".into() };
        assert_eq!(Continue::read(&token.write()).unwrap(), token);
        assert!(Continue::read("garbage").is_err());
    }
}
