//! Range reads: a key range at one revision, with filtering, sorting and limits.

use bytes::Bytes;
use wire::etcdserverpb::range_request::{SortOrder, SortTarget};
use wire::etcdserverpb::{RangeRequest, RangeResponse};
use wire::mvccpb::KeyValue;

use super::Backend;
use super::error::Error;
use super::index::{KeyIndex, KeyVersion, Revision};
use super::key_range::KeyRange;

/// The window of readable revisions.
#[derive(Debug, Clone, Copy)]
pub struct RevisionWindow {
    /// The current revision, which is the default.
    pub current: i64,
    /// The compaction revision, which is the oldest readable one.
    pub compacted: i64,
}

/// Ironclad's additions to a range request, for clients that read a large range in pages.
#[derive(Debug, Clone, Copy, Default)]
pub struct PageOptions {
    /// Ends a result in key order with the key that brings it to this size.
    pub bytes_max: Option<usize>,
    /// Leaves the keys after the page out of `count`. Counting them for every page would make a
    /// whole read quadratic.
    pub skips_count: bool,
}

/// The result of a range lookup, before evicted values are loaded.
#[derive(Debug, Default)]
pub struct RangeResult {
    kvs: Vec<KeyValue>,
    evicted: EvictedValues,
    total: usize,
    limit: usize,
    order: Option<SortSpec>,
    keys_only: bool,
}

impl RangeResult {
    /// Returns whether the result needs no backend reads.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        self.evicted.positions.is_empty()
    }

    /// Loads evicted values and builds the response, without a header.
    ///
    /// # Errors
    /// Fails if a value is missing from the backend.
    pub fn finish(self, backend: &dyn Backend) -> Result<RangeResponse, Error> {
        let Self { mut kvs, evicted, total, limit, order, keys_only } = self;
        evicted.fill(&mut kvs, backend)?;

        if let Some(order) = order {
            sort(&mut kvs, order);
        }

        let more = kvs.len() > limit;
        kvs.truncate(limit);

        if keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }

        Ok(RangeResponse { header: None, kvs, more, count: to_i64(total) })
    }
}

/// Looks up a range request in the index.
///
/// # Errors
/// Fails if the revision is compacted or in the future.
pub fn find(
    index: &KeyIndex,
    window: RevisionWindow,
    request: &RangeRequest,
) -> Result<RangeResult, Error> {
    find_page(index, window, request, PageOptions::default())
}

/// Like [`find`], with Ironclad's `options`.
///
/// # Errors
/// When the revision is compacted or in the future.
pub fn find_page(
    index: &KeyIndex,
    window: RevisionWindow,
    request: &RangeRequest,
    options: PageOptions,
) -> Result<RangeResult, Error> {
    let revision = if request.revision <= 0 { window.current } else { request.revision };
    if revision > window.current {
        return Err(Error::FutureRevision);
    }
    if revision < window.compacted {
        return Err(Error::Compacted);
    }

    let key_range = KeyRange::new(request.key.clone(), request.range_end.clone());
    let live = index.live(&key_range, revision);
    if request.count_only {
        return Ok(RangeResult { total: live.count(), ..RangeResult::default() });
    }

    let mut limit = usize::try_from(request.limit).ok().filter(|n| *n > 0).unwrap_or(usize::MAX);
    let order = sort_spec(request);

    // With a sort target but no sort order, etcd applies the limit before sorting.
    let unsorted = order.is_none() || request.sort_order() == SortOrder::None;
    let can_stop_at_limit = unsorted && !has_revision_filter(request);
    let mut fetch_limit = if can_stop_at_limit { limit.saturating_add(1) } else { usize::MAX };
    let needs_value = !request.keys_only || order.is_some_and(|o| o.target == SortTarget::Value);
    let mut total = 0;
    let mut kvs = Vec::new();
    let mut evicted = EvictedValues::default();
    let mut bytes = 0;

    for (key, version) in live {
        if options.skips_count && kvs.len() >= fetch_limit {
            break;
        }

        total += 1;
        if !matches_revision_filter(request, version) || kvs.len() >= fetch_limit {
            continue;
        }
        let mut kv = version.without_value(key);
        if needs_value {
            match &version.value {
                Some(value) => kv.value = value.clone(),
                None => evicted.push(kvs.len(), version),
            }
        }
        kvs.push(kv);

        bytes += key.len() + if needs_value { version.size as usize } else { 0 };
        // Once the byte budget is reached, lower the limit to end the page here.
        let is_full = options.bytes_max.is_some_and(|bytes_max| bytes >= bytes_max);
        if is_full && order.is_none() && kvs.len() < limit {
            limit = kvs.len();
            fetch_limit = limit + 1;
        }
    }

    // The extra key only signals `more`, so its value is not needed.
    if order.is_none() {
        evicted.truncate(limit);
    }

    Ok(RangeResult { kvs, evicted, total, limit, order, keys_only: request.keys_only })
}

/// Returns a version's value from memory or the backend.
///
/// # Errors
/// Fails if it is evicted and missing from the backend.
pub fn load_value(version: &KeyVersion, backend: &dyn Backend) -> Result<Bytes, Error> {
    match &version.value {
        Some(value) => Ok(value.clone()),
        None => backend.value(version.revision, version.size).ok_or(Error::Corrupt),
    }
}

/// Evicted values to load from the backend in one batch.
#[derive(Debug, Default)]
pub struct EvictedValues {
    positions: Vec<usize>,
    locations: Vec<(Revision, u32)>,
}

impl EvictedValues {
    /// Adds the key-value at `position` in the result.
    pub fn push(&mut self, position: usize, version: &KeyVersion) {
        self.positions.push(position);
        self.locations.push((version.revision, version.size));
    }

    /// Keeps only the positions before `position`. They were added in ascending order.
    fn truncate(&mut self, position: usize) {
        let kept = self.positions.partition_point(|p| *p < position);
        self.positions.truncate(kept);
        self.locations.truncate(kept);
    }

    /// Loads the values into `kvs`.
    ///
    /// # Errors
    /// Fails if a value is missing from the backend.
    pub fn fill(self, kvs: &mut [KeyValue], backend: &dyn Backend) -> Result<(), Error> {
        if self.positions.is_empty() {
            return Ok(());
        }
        for (position, value) in self.positions.into_iter().zip(backend.values(&self.locations)) {
            kvs[position].value = value.ok_or(Error::Corrupt)?;
        }

        Ok(())
    }
}

fn to_i64(n: usize) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

fn has_revision_filter(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn matches_revision_filter(request: &RangeRequest, version: &KeyVersion) -> bool {
    let within =
        |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);
    within(version.revision.main, request.min_mod_revision, request.max_mod_revision)
        && within(version.create_revision, request.min_create_revision, request.max_create_revision)
}

/// The order of a range result.
#[derive(Debug, Clone, Copy)]
struct SortSpec {
    target: SortTarget,
    descending: bool,
}

/// Returns how to sort the result, or `None` for key order.
fn sort_spec(request: &RangeRequest) -> Option<SortSpec> {
    let target = request.sort_target();
    match (request.sort_order(), target) {
        (SortOrder::None | SortOrder::Ascend, SortTarget::Key) => None,
        (SortOrder::Descend, _) => Some(SortSpec { target, descending: true }),
        (SortOrder::None | SortOrder::Ascend, _) => Some(SortSpec { target, descending: false }),
    }
}

fn sort(kvs: &mut [KeyValue], SortSpec { target, descending }: SortSpec) {
    kvs.sort_by(|a, b| {
        let ordering = match target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        if descending { ordering.reverse() } else { ordering }
    });
}
