//! The `get` and `list` verbs. They read from the watch cache, and fall back to the store for pages
//! older than its history.

use std::sync::Arc;

use api::field_selector::{FieldSelector, field_value};
use api::resource::Resource;
use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::raw_json::FieldFilter;
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use storage_format::keys;
use storage_format::keys::cache_key;

use super::Registry;
use crate::authorization::node::ReferencedObject;
use crate::host_reports::{self, Freshness};
use crate::registry::Outcome;
use crate::request::{List, ListOptions, Request};
use crate::storage::cacher::entry::Entry;
use crate::storage::cacher::{KeyedEntries, Page};
use crate::storage::etcd::{StoreError, store_error};
use crate::storage::pager::Pager;
use crate::storage::selectable::{SelectableAttrs, selectable_projection};

/// The label and field selectors of a list or watch. Upstream: `storage.SelectionPredicate`.
#[derive(Debug)]
pub(crate) struct SelectionPredicate {
    labels: LabelSelector,
    fields: FieldSelector,
    resource: Arc<Resource>,
    /// The fields that `SelectableAttrs::extract` reads.
    projection: FieldFilter,
}

impl SelectionPredicate {
    /// Parses both selectors. A name in the request becomes another requirement, because the
    /// request was authorized for that name only.
    ///
    /// # Errors
    ///
    /// Returns 400 for an invalid selector or an unsupported field.
    pub(crate) fn new(request: &Request, options: &ListOptions) -> Result<Self, ApiError> {
        let resource = &request.resource;
        let labels = LabelSelector::parse(&options.labels)?;
        let mut fields = FieldSelector::parse(&options.fields)?;
        fields.validate(resource)?;

        if !request.name.is_empty() {
            let field = "metadata.name".into();
            let value = request.name.clone();
            fields.requirements.push(api::field_selector::FieldRequirement {
                field,
                value,
                equals: true,
            });
        }

        Ok(Self {
            labels,
            fields,
            projection: selectable_projection(resource),
            resource: resource.clone(),
        })
    }

    /// Returns whether every object matches.
    pub(crate) fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.requirements.is_empty()
    }

    /// Returns the name that the field selector requires, if any.
    pub(crate) fn name(&self) -> Option<&str> {
        self.fields.requires_exact_match("metadata.name")
    }

    /// Returns the `spec.nodeName` that the field selector requires, if any. Always `None` for
    /// custom resources, where that field may hold arbitrary text.
    pub(crate) fn node(&self) -> Option<&str> {
        self.fields
            .requires_exact_match("spec.nodeName")
            .filter(|node| !node.is_empty() && !self.resource.custom)
    }

    /// Returns whether the object matches both selectors.
    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        if self.is_empty() {
            return true;
        }

        let attrs = entry
            .selectable(|json| SelectableAttrs::extract(&self.resource, &self.projection, json));

        self.labels.matches_with(|key| attrs.label(key))
            && self.fields.requirements.iter().all(|requirement| {
                let cached_value = attrs.field(&requirement.field);

                // The cached attributes may lack the field if they were built for the other Events
                // API group, or before the CRD made it selectable.
                let reparse = || {
                    field_value(&self.resource, &entry.parse(), &requirement.field)
                        == requirement.value
                };
                cached_value.map_or_else(reparse, |cached_value| cached_value == requirement.value)
                    == requirement.equals
            })
    }
}

/// Parses an entry and converts it to `resource`'s version.
pub(crate) fn parse_as(resource: &Resource, entry: &Entry) -> Value {
    let mut value = entry.parse();
    if let Some(convert) = resource.from_storage {
        convert(&mut value);
    }
    if resource.api_version() != resource.storage_api_version() {
        value.set("apiVersion", resource.api_version());
    }

    value
}

/// Converts a built-in object from its storage version, if that differs. Custom resources must
/// already have been converted.
pub(crate) fn to_served_version(resource: &Resource, entry: Arc<Entry>) -> Arc<Entry> {
    if needs_conversion(resource) {
        Entry::from_object(&parse_as(resource, &entry), entry.revision)
    } else {
        entry
    }
}

/// Returns whether `to_served_version` changes objects of this resource.
///
/// Call this once per batch. With AVX-512, glibc is slow to compare the core group's empty name,
/// because its pointer lies in no mapped page.
pub(crate) fn needs_conversion(resource: &Resource) -> bool {
    let stored_differently =
        resource.storage_group != resource.group || resource.storage_version != resource.version;
    !resource.custom && (stored_differently || resource.from_storage.is_some())
}

/// Parses a `resourceVersion`.
///
/// # Errors
///
/// Returns 500, as upstream does, if it is not a non-negative integer.
pub(crate) fn parse_version(text: &str) -> Result<i64, ApiError> {
    let parsed: Option<u64> = text.parse().ok();
    parsed.and_then(|v| i64::try_from(v).ok()).ok_or_else(|| {
        ApiError::Unexpected(format!(
            "resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))
    })
}

/// The revision in a continue token that means the latest one at the time of use.
const LATEST_REVISION: i64 = -1;

/// A decoded `continue` token.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ContinueToken {
    revision: i64,
    /// The last key of the previous page.
    after: String,
}

impl ContinueToken {
    pub(crate) fn decode(token: &str) -> Result<Self, ApiError> {
        let invalid_token = |detail: &str| {
            ApiError::BadRequest(format!(
                "invalid continue token: continue key is not valid: {detail}"
            ))
        };

        let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| {
            let illegal = token.find(|ch: char| !ch.is_ascii_alphanumeric() && !"-_".contains(ch));
            let offset = illegal.unwrap_or(token.len().saturating_sub(1));
            invalid_token(&format!("illegal base64 data at input byte {offset}"))
        })?;
        let value =
            apimachinery::codec::json::parse(&bytes).map_err(|e| invalid_token(&e.message()))?;

        let version = value["v"].text();
        let revision = value.int_at(&["rv"]).unwrap_or(0);
        let after = value["start"].text();
        let detail = if version != "meta.k8s.io/v1" {
            format!("server does not recognize this encoded version {version}")
        } else if revision == 0 {
            format!("incorrect encoded start resourceVersion (version {version})")
        } else if after.is_empty() {
            format!("encoded start key empty (version {version})")
        } else {
            return Ok(Self { revision, after: after.to_owned() });
        };

        Err(invalid_token(&detail))
    }

    fn encode(&self) -> String {
        let mut value = Value::Object(apimachinery::value::Map::default());
        value.set("v", "meta.k8s.io/v1");
        value.set("rv", self.revision);
        value.set("start", self.after.as_str());
        URL_SAFE_NO_PAD.encode(value.to_bytes())
    }
}

/// Returns whether the list must be served at exactly the given `resourceVersion`. That is the
/// default for a paginated list.
fn is_exact(options: &ListOptions) -> bool {
    match options.version_match.as_str() {
        "" => options.limit > 0 && !matches!(options.version.as_str(), "" | "0"),
        version_match => version_match == "Exact",
    }
}

/// Returns the prefix of the cache keys that a list covers. Fails if the continue key `after` lies
/// outside it.
fn list_key_prefix(request: &Request, after: &str) -> Result<String, ApiError> {
    let prefix = match (request.resource.namespaced, request.namespace.as_str()) {
        (true, namespace) if !namespace.is_empty() => format!("{namespace}/"),
        _ => String::new(),
    };

    if !after.is_empty() && !after.starts_with(&prefix) {
        return Err(ApiError::bad_request(
            "invalid continue token: continue key is not valid: it belongs to another namespace",
        ));
    }

    Ok(prefix)
}

/// Validates the combination of `resourceVersion`, `resourceVersionMatch` and `continue`.
pub(crate) fn validate_list_options(options: &ListOptions) -> Result<(), ApiError> {
    let errors = list_option_errors(options);
    if !errors.is_empty() {
        return Err(ApiError::invalid("meta.k8s.io", "ListOptions", "", errors));
    }
    if matches!(options.version.as_str(), "" | "0") {
        return Ok(());
    }

    if !options.continue_token.is_empty() {
        ContinueToken::decode(&options.continue_token)?;
        return Err(ApiError::bad_request(
            "specifying resource version is not allowed when using continue",
        ));
    }

    parse_version(&options.version)
        .map(drop)
        .map_err(|error| ApiError::BadRequest(format!("invalid resource version: {error}")))
}

/// Returns the errors in the `resourceVersionMatch` of a list. Upstream: `ValidateListOptions`.
pub(crate) fn list_option_errors(options: &ListOptions) -> FieldErrors {
    let mut errors = FieldErrors::new();
    let field = "resourceVersionMatch";
    let version_match = options.version_match.as_str();
    let has_continue = !options.continue_token.is_empty();

    for (is_forbidden, condition) in [
        (options.version.is_empty(), "unless resourceVersion is provided"),
        (has_continue, "when continue is provided"),
    ] {
        if is_forbidden && !version_match.is_empty() {
            errors.forbidden(field, format!("resourceVersionMatch is forbidden {condition}"));
        }
    }

    if !matches!(version_match, "" | "Exact" | "NotOlderThan") {
        errors.not_supported(field, version_match, &["Exact", "NotOlderThan", ""]);
    } else if version_match == "Exact" && options.version == "0" {
        errors.forbidden(
            field,
            "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
        );
    }

    errors
}

impl Registry {
    pub(crate) async fn get(&self, request: &Request, version: &str) -> Result<Outcome, ApiError> {
        let Request { resource, namespace, name, .. } = request;

        // Leader election reads its Lease before each renewal, and must not wait for a busy cache.
        let is_system_lease = resource.storage_prefix == "leases"
            && keys::is_system_lease(keys::prefix(resource, namespace).as_bytes());
        let entry = if is_system_lease && version.is_empty() {
            Box::pin(self.storage.get_from_store(resource, namespace, name)).await?
        } else {
            self.wait_for_resource_version(version).await?;
            self.storage.check_decodable(resource, namespace, Some(name))?;
            self.storage.resource_cache(resource).get(&request.key())
        };

        let entry = entry.ok_or_else(|| request.not_found())?;
        Ok(Outcome::object(self.response_bytes(&request.resource, &entry).await?))
    }

    pub(crate) async fn list(
        &self,
        request: &Request,
        options: &ListOptions,
    ) -> Result<List, ApiError> {
        let page = self.list_page(request, options).await?;
        let resource = &request.resource;
        let redaction = self.authorizer.redaction(&request.user, resource).await;
        let items = page.entries.into_iter().map(|(_, entry)| to_served_version(resource, entry));

        Ok(List {
            revision: page.revision,
            items: items.map(|entry| redaction.apply(entry)).collect(),
            continue_token: page.continue_token,
            remaining: page.remaining,
        })
    }

    /// Selects one page of objects, before version conversion of built-in kinds and redaction.
    pub(crate) async fn list_page(
        &self,
        request: &Request,
        options: &ListOptions,
    ) -> Result<ListPage, ApiError> {
        validate_list_options(options)?;
        let resource = &request.resource;
        let filter = SelectionPredicate::new(request, options)?;

        // An empty list must not pass for good news while nothing is checked.
        if matches!(
            (&*resource.group, &*resource.plural),
            (kinds::GROUP, "problems" | "clusterproblems")
        ) {
            let hosts = host_reports::list(&self.storage);
            request.warnings.add(Freshness::of(&hosts, self.clock.now()).warning());
        }

        let token = match options.continue_token.as_str() {
            "" => None,
            token => Some(ContinueToken::decode(token)?),
        };

        let exact = is_exact(options);
        let revision = match &token {
            Some(token) if token.revision > 0 => token.revision,
            _ if exact => parse_version(&options.version)?,
            _ => self.wait_for_resource_version(&options.version).await?,
        };

        let after = token.map(|t| t.after).unwrap_or_default();
        let cache = self.storage.resource_cache(resource);
        let prefix = list_key_prefix(request, &after)?;

        // An exact list and every page after the first are served at one fixed revision.
        let pinned = exact || !after.is_empty();
        if pinned {
            let attributes = request.attributes();
            if ReferencedObject::of(&self.storage.cache, &request.user, &attributes, filter.name())
                .is_some()
            {
                return Err(ReferencedObject::expired());
            }

            self.storage.wait_for_revision(revision).await?;
            if !after.is_empty() || cache.last_change_revision() > revision {
                // A revision expires when the store compacts it, even if the watch cache could
                // still serve it.
                self.list_from_store(resource, &request.namespace, &after, revision, 1, None)
                    .await?;
            }
        }

        self.storage.check_decodable(resource, &request.namespace, filter.name())?;

        // With `resourceVersion=0` the limit is ignored, as informers expect.
        let limit = if options.version == "0" && !pinned { 0 } else { options.limit };

        // Read one extra item to learn whether another page follows.
        let paged = limit > 0 && filter.is_empty();
        let max_items = if paged { limit.saturating_add(1) } else { usize::MAX };

        // Use the narrowest index that the selector allows. `None` means that the history no longer
        // reaches the revision.
        let cached = match (filter.name(), filter.node()) {
            _ if pinned => cache.page(&prefix, &after, revision, max_items),
            (Some(name), _) if !resource.namespaced || !prefix.is_empty() => {
                Some(cache.list_scope(&cache_key(resource, &request.namespace, name)).into())
            }
            (_, Some(node)) => Some(cache.list_by_node(node, &prefix).into()),
            _ => cache.page(&prefix, "", i64::MAX, max_items),
        };

        let Page { entries: found, revision: last_change, remaining: unread_count } = match cached {
            Some(cached) => cached,
            None => {
                // Filter while reading, so that one page does not load the whole resource. Custom
                // resources that need conversion can only be filtered afterwards.
                let early_filter = resource.conversion.is_none().then_some(&filter);
                let max_items = if limit > 0 && early_filter.is_some() {
                    limit.saturating_add(1)
                } else {
                    max_items
                };

                self.list_from_store(
                    resource,
                    &request.namespace,
                    &after,
                    revision,
                    max_items,
                    early_filter,
                )
                .await?
            }
        };

        let found = self.convert_custom_resources(resource, found).await?;
        let page = paginate(found, &filter, limit, revision.max(last_change));
        Ok(ListPage {
            remaining: page.remaining.map(|already_read| already_read + unread_count),
            ..page
        })
    }

    /// Converts listed objects to the requested version, if their CRD needs conversion.
    async fn convert_custom_resources(
        &self,
        resource: &Arc<Resource>,
        found: KeyedEntries,
    ) -> Result<KeyedEntries, ApiError> {
        if resource.conversion.is_none() {
            return Ok(found);
        }

        let (keys, entries): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        let converted = crate::conversion::convert_entries(&self.dialer, resource, entries).await?;
        Ok(keys.into_iter().zip(converted).collect())
    }

    /// Reads from the store, at `revision`, up to `max_items` objects that follow `after` and match
    /// `filter`. `remaining` counts the unread keys, whether or not they match.
    async fn list_from_store(
        &self,
        resource: &Resource,
        namespace: &str,
        after: &str,
        revision: i64,
        max_items: usize,
        filter: Option<&SelectionPredicate>,
    ) -> Result<Page, ApiError> {
        let root = keys::prefix(resource, "");
        let prefix = keys::prefix(resource, namespace);
        let start = if after.is_empty() { prefix.clone() } else { format!("{root}{after}\0") };
        let list_error = |error| match error {
            // Offer a token that continues at the latest revision.
            StoreError::Compacted if !after.is_empty() => {
                let next_token =
                    ContinueToken { revision: LATEST_REVISION, after: after.to_owned() };
                ApiError::ExpiredContinue { continue_token: next_token.encode() }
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
        let mut pager =
            Pager::new(&self.storage.etcd, start.into(), keys::prefix_range_end(&prefix), revision);
        let mut found = KeyedEntries::new();
        while found.len() < max_items {
            let max_keys = if filter.is_some() { usize::MAX } else { max_items - found.len() };
            let Some(page) = pager.next(max_keys).await.map_err(list_error)? else { break };

            for item in &page {
                let entry = Entry::from_stored(&self.storage.etcd, item).await?;
                if filter.is_none_or(|filter| filter.matches(&entry)) {
                    found.push((key(&item.key), entry));
                }
            }
        }

        Ok(Page { entries: found, revision, remaining: pager.remaining() })
    }
}

/// One page of a list.
#[derive(Debug)]
pub(crate) struct ListPage {
    pub(crate) revision: i64,
    pub(crate) entries: KeyedEntries,
    pub(crate) continue_token: String,
    pub(crate) remaining: Option<i64>,
}

/// Filters the objects and truncates them to `limit`, setting the continue token.
fn paginate(
    candidates: KeyedEntries,
    filter: &SelectionPredicate,
    limit: usize,
    revision: i64,
) -> ListPage {
    let total = candidates.len();
    let limit = if limit == 0 { usize::MAX } else { limit };
    let mut entries = Vec::with_capacity(total.min(limit));
    let mut scanned = 0;
    let mut has_more = false;

    for (key, entry) in candidates {
        // As upstream, a full page has a continue token even if none of the remaining objects match.
        if entries.len() == limit {
            has_more = true;
            break;
        }

        scanned += 1;
        if filter.matches(&entry) {
            entries.push((key, entry));
        }
    }

    let mut continue_token = String::new();
    let mut remaining = None;
    if has_more && let Some((last, _)) = entries.last() {
        continue_token = ContinueToken { revision, after: last.to_string() }.encode();
        // With a selector, the number of remaining matches is unknown.
        remaining = filter.is_empty().then(|| i64::try_from(total - scanned).unwrap_or(i64::MAX));
    }

    ListPage { revision, entries, continue_token, remaining }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_token_round_trips() {
        let token = ContinueToken { revision: 7, after: "ns/a".into() };
        assert_eq!(ContinueToken::decode(&token.encode()).unwrap(), token);
        assert!(ContinueToken::decode("garbage").is_err());
    }
}
