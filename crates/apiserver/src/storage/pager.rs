//! Reads a key range from the store at one revision, in pages that are bounded by bytes.
//!
//! The etcd API limits a range only by key count, and a value can be 1.5 MiB. Our store also
//! honours a byte limit in the request metadata. For etcd, the pager derives each page's count from
//! the size of the previous page, and retries with fewer keys if a response is too large or too slow.

use bytes::Bytes;

use super::etcd::{Etcd, Page, StoreError, StoredValue};
use super::limits::PAGE_BYTES;

/// Keys in the first page, when nothing is known about value sizes.
const FIRST_PAGE_KEYS: usize = 32;
const MAX_PAGE_KEYS: usize = 1000;

/// Factor by which the key count may grow after a page, and by which it shrinks after a failure.
const RESIZE_FACTOR: usize = 4;

/// A cursor over a key range.
#[derive(Debug)]
pub(crate) struct Pager<'a> {
    etcd: &'a Etcd,
    start: Bytes,
    end: Bytes,
    revision: i64,
    page_keys: usize,
    /// Keys not read yet; `None` before the first page.
    remaining: Option<i64>,
}

impl<'a> Pager<'a> {
    /// Starts at `start` and stops before `end`. A `revision` of 0 selects the newest one.
    pub(crate) fn new(etcd: &'a Etcd, start: Bytes, end: Bytes, revision: i64) -> Self {
        Self { etcd, start, end, revision, page_keys: FIRST_PAGE_KEYS, remaining: None }
    }

    /// The revision of all pages. Valid after the first page.
    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    /// The number of keys after the last page that was read.
    pub(crate) fn remaining(&self) -> i64 {
        self.remaining.unwrap_or(0)
    }

    /// Reads the next page of at most `max_keys` keys. Returns `None` after the last page.
    pub(crate) async fn next(
        &mut self,
        max_keys: usize,
    ) -> Result<Option<Vec<StoredValue>>, StoreError> {
        if self.remaining == Some(0) || max_keys == 0 {
            return Ok(None);
        }

        let page = self.read_page(max_keys).await?;
        self.revision = page.revision;
        self.remaining = Some(page.remaining);

        let Some(last) = page.items.last() else { return Ok(None) };
        self.start = [&last.key[..], &[0]].concat().into();
        self.page_keys = next_page_keys(self.page_keys, &page.items);
        Ok(Some(page.items))
    }

    async fn read_page(&mut self, max_keys: usize) -> Result<Page, StoreError> {
        loop {
            let keys = self.page_keys.min(max_keys);
            let limit = i64::try_from(keys).unwrap_or(i64::MAX);

            let start = self.start.clone();
            let page =
                self.etcd.page(start, self.end.clone(), limit, self.revision, self.remaining);
            match page.await {
                Err(StoreError::TooLarge) if keys > 1 => {}
                // A small page times out because the store is down, not because of its size.
                Err(StoreError::Timeout) if keys > FIRST_PAGE_KEYS => {}
                result => return result,
            }
            self.page_keys = keys.div_ceil(RESIZE_FACTOR);
        }
    }
}

/// Returns how many keys like `items` fit into [`PAGE_BYTES`], limiting growth over `previous`.
fn next_page_keys(previous: usize, items: &[StoredValue]) -> usize {
    let bytes: usize = items.iter().map(|item| item.key.len() + item.value.len()).sum();
    let mean_bytes = bytes / items.len().max(1);

    (PAGE_BYTES / mean_bytes.max(1)).min(previous * RESIZE_FACTOR).clamp(1, MAX_PAGE_KEYS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_size_follows_value_size_and_grows_gradually() {
        for (previous, value_bytes, expected) in
            [(32, 10, 128), (512, 10, 1000), (1000, 1 << 20, 8), (8, 20 << 20, 1)]
        {
            let item = StoredValue {
                key: Bytes::new(),
                value: vec![0; value_bytes].into(),
                revision: 1,
                lease: 0,
            };
            assert_eq!(next_page_keys(previous, &[item]), expected, "{value_bytes} bytes");
        }
    }
}
