//! The store's part of encryption at rest: the record of the managed key, and re-encryption.

use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use daemon::{Backoff, Context, PermanentError};
use futures::{StreamExt as _, TryStreamExt as _};
use storage_format::encryption::keyring::Keyring;
use storage_format::encryption::protocol::{KeySource, ScanPage};
use storage_format::encryption::transformers::{describe_key, is_encrypted};
use storage_format::keys;

use super::etcd::{Etcd, Precondition, StoreError, StoredValue, TxnResult, Write};
use super::pager::Pager;

/// The store key that holds the name of the managed key that encrypts. It reveals a missing or
/// outdated key file, even while there are no Secrets.
const KEY_NAME_RECORD: Bytes = Bytes::from_static(b"/ironclad/encryption-key");

/// A key that every cluster has once an API server has started.
const KUBE_SYSTEM_KEY: Bytes = Bytes::from_static(b"/registry/namespaces/kube-system");

const SECRETS_PREFIX: &str = "/registry/secrets/";

/// A scan responds after it has read this many keys.
const KEYS_PER_SCAN: usize = 500;

/// Maximum number of values that are rewritten at once.
const MAX_CONCURRENT_REWRITES: usize = 16;

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// What a scan does with values that do not use the current key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnStale {
    Count,
    Rewrite,
}

/// Generates the managed key of a new cluster, and checks that of an existing one. Waits for the
/// store.
///
/// # Errors
/// Returns a [`PermanentError`] if the key file is missing or outdated.
pub(crate) async fn initialize_managed_keys(etcd: &Etcd, ctx: &Context) -> anyhow::Result<()> {
    let encryption = &etcd.encryption;
    if encryption.source != KeySource::Managed {
        return Ok(());
    }

    let mut record = get_with_retries(etcd, &KEY_NAME_RECORD, ctx).await?;
    if record.is_none()
        && !encryption.is_configured()
        && get_with_retries(etcd, &KUBE_SYSTEM_KEY, ctx).await?.is_none()
    {
        let generate = |keyring: &mut Keyring| Keyring::generate().map(|new| *keyring = new);
        encryption.update_keyring(generate).await.context("cannot create the encryption key")?;
    }

    let path = encryption.path.display();
    let keyring = encryption.current().keyring();
    let keyring = keyring.map_err(|error| PermanentError(format!("{path}: {error}")))?;

    if let (None, Some(name)) = (&record, &keyring.write_key) {
        // A store that is out of space must still serve reads and deletes. The next start retries.
        let is_absent = Precondition { key: KEY_NAME_RECORD, revision: 0 };
        if let Err(error) = etcd.txn(&[is_absent], vec![key_name_write(name)]).await {
            tracing::info!(%error, "failed to record the name of the encryption key");
        }

        // Another API server of a new cluster may have been first.
        record = get_with_retries(etcd, &KEY_NAME_RECORD, ctx).await?;
    }

    let Some(name) = record.map(|record| String::from_utf8_lossy(&record.value).into_owned())
    else {
        return Ok(());
    };
    if !keyring.is_at_least(&name) {
        let problem = if encryption.is_configured() { "lacks that key" } else { "is missing" };
        bail!(PermanentError(format!(
            "the cluster's Secrets are encrypted with {name}, but {path} {problem}. A new key \
             could not decrypt them, so none was created. Copy the file from another \
             control-plane host, or restore a backup."
        )));
    }

    Ok(())
}

async fn get_with_retries(
    etcd: &Etcd,
    key: &Bytes,
    ctx: &Context,
) -> anyhow::Result<Option<StoredValue>> {
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    let read = async {
        loop {
            match etcd.get(key).await {
                Ok((stored, _)) => return stored,
                Err(error) => tracing::info!(%error, "waiting for the store"),
            }
            tokio::time::sleep(backoff.delay()).await;
        }
    };

    ctx.shutdown.run_until_cancelled(read).await.context("stopped while waiting for the store")
}

fn key_name_write(name: &str) -> Write {
    Write::Put { key: KEY_NAME_RECORD, value: name.to_owned().into(), lease: 0 }
}

/// Makes this server write with the managed key `name`, which every server must have.
pub(crate) async fn promote_key(etcd: &Etcd, name: &str) -> anyhow::Result<()> {
    let mut promoted = etcd.encryption.current().keyring()?;
    promoted.promote(name)?;

    // Record it first, so that a server without the key cannot start once it is in use.
    record_key_name(etcd, promoted.write_key.as_deref().unwrap_or(name)).await?;
    etcd.encryption.update_keyring(|keyring| keyring.promote(name)).await
}

/// Advances the record to `name`. It must never go back: the loser of two concurrent rotations has
/// a key that is about to be retired, and no server could start with that one recorded.
async fn record_key_name(etcd: &Etcd, name: &str) -> Result<(), StoreError> {
    let (mut record, _) = etcd.get(&KEY_NAME_RECORD).await?;

    while record.as_ref().is_none_or(|record| record.value[..] < *name.as_bytes()) {
        let revision = record.map_or(0, |record| record.revision);
        let is_unchanged = Precondition { key: KEY_NAME_RECORD, revision };

        match etcd.txn(&[is_unchanged], vec![key_name_write(name)]).await? {
            TxnResult::Committed(_) => break,
            TxnResult::Failed(current) => record = current,
        }
    }

    Ok(())
}

/// Drops the managed keys that are older than `name`, unless a Secret still needs one of them.
pub(crate) async fn retire_keys(etcd: &Etcd, name: &str) -> anyhow::Result<()> {
    let start = Bytes::from_static(SECRETS_PREFIX.as_bytes());
    let mut pager = Pager::new(etcd, start, keys::prefix_range_end(SECRETS_PREFIX), 0);

    while let Some(page) = pager.next(usize::MAX).await? {
        for stored in page {
            let key = describe_key(&stored.value);
            if key.strip_prefix("aesgcm:").is_none_or(|used| used < name) {
                let object = String::from_utf8_lossy(&stored.key);
                bail!("{object} is still stored as {key}. Run the command again");
            }
        }
    }

    etcd.encryption.update_keyring(|keyring| keyring.retire_before(name)).await
}

/// Examines the next stored values, starting at the key `from`.
pub(crate) async fn scan(
    etcd: &Etcd,
    from: Option<String>,
    on_stale: OnStale,
) -> Result<ScanPage, StoreError> {
    let has_rules = etcd.encryption.source == KeySource::ProviderConfig;
    let prefix = if has_rules { keys::ROOT } else { SECRETS_PREFIX };
    let start = from.filter(|from| from.starts_with(prefix)).unwrap_or_else(|| prefix.to_owned());
    let mut pager = Pager::new(etcd, start.into(), keys::prefix_range_end(prefix), 0);

    let mut result = ScanPage::default();
    let mut remaining = KEYS_PER_SCAN;
    while let Some(page) = pager.next(remaining).await? {
        remaining = remaining.saturating_sub(page.len());
        let last = page.last().filter(|_| pager.remaining() > 0);
        result.next = last.map(|last| format!("{}\0", String::from_utf8_lossy(&last.key)));

        let stale = examine(etcd, page, &mut result).await;
        if on_stale == OnStale::Rewrite {
            let rewrites = futures::stream::iter(stale).map(Ok);
            let rewrite = |plaintext| rewrite(etcd, plaintext);
            rewrites.try_for_each_concurrent(MAX_CONCURRENT_REWRITES, rewrite).await?;
        }
    }

    Ok(result)
}

/// Counts the values of `page` in `result`, and returns the stale ones decrypted.
async fn examine(etcd: &Etcd, page: Vec<StoredValue>, result: &mut ScanPage) -> Vec<StoredValue> {
    let mut stale = Vec::new();
    for stored in page {
        let is_relevant = stored.key.starts_with(SECRETS_PREFIX.as_bytes())
            || etcd.encryption.covers(&stored.key)
            || is_encrypted(&stored.value);
        if !is_relevant {
            continue;
        }

        *result.counts.entry(describe_key(&stored.value)).or_default() += 1;
        match etcd.decrypt(&stored.key, stored.value.clone()).await {
            Ok(decrypted) if decrypted.is_stale => {
                result.stale += 1;
                stale.push(StoredValue { value: decrypted.value, ..stored });
            }
            Ok(_) => {}
            Err(error) => result.unreadable.push(error.to_string()),
        }
    }

    stale
}

/// Stores a value again. If it has changed meanwhile, that write has used the current key.
async fn rewrite(etcd: &Etcd, plaintext: StoredValue) -> Result<(), StoreError> {
    let StoredValue { key, value, revision, lease } = plaintext;
    let is_unchanged = Precondition { key: key.clone(), revision };
    etcd.txn(&[is_unchanged], vec![Write::Put { key, value, lease }]).await.map(drop)
}
