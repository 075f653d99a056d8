//! The record of attempts to get a certificate, in the ConfigMap `kube-system/ironclad-acme`.
//!
//! An attempt is recorded before it starts, with the backoff that its failure would cause. So two
//! hosts never order the same certificate, and no crash, failover or tenant can use up the CA's rate
//! limits. The limits here are below those of Let's Encrypt.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use client::Client;
use collect_btree::CollectBTree as _;
use daemon::Clock;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use well_known::ingress_nodes::NAMESPACE;

use crate::config::AcmeConfig;

const NAME: &str = "ironclad-acme";

const HOUR: i64 = 3600;
const WEEK: i64 = 7 * 24 * HOUR;

/// The backoff doubles from the first to the second.
const BACKOFF_SECONDS_MIN: i64 = 300;
const BACKOFF_SECONDS_MAX: i64 = 24 * HOUR;

/// A running attempt renews its lease at this interval. If the lease of a first attempt expires, its
/// host has failed, and another need not wait for the backoff.
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);
const LEASE_SECONDS: i64 = 30;

/// Certificates for the same names in a week, not counting those that have expired.
const DUPLICATES_MAX: usize = 4;

/// Different new certificates that the whole cluster attempts in an hour. Renewals are exempt.
const NEW_PER_HOUR_MAX: usize = 50;

/// Together, these keep the ConfigMap below its limit of 1 MiB.
const ENTRIES_MAX: usize = 1500;
const ERROR_BYTES_MAX: usize = 300;

const CONFLICT_RETRIES_MAX: usize = 20;

/// The attempts for one set of names. Times are in Unix seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    namespace: String,
    first_attempt: i64,
    /// Attempts since the last success.
    attempts: u32,
    next_attempt: i64,
    /// Why the last attempt failed. `None` while it runs.
    error: Option<String>,
    /// When the lease of the last attempt expires. 0.2.0 has none.
    lease_until: Option<i64>,
    /// When each of the last certificates stops counting as a duplicate.
    duplicates: Vec<i64>,
    /// When the last certificate expires.
    not_after: i64,
}

type Entries = BTreeMap<String, Entry>;

/// Why there is no attempt now.
#[derive(Debug, thiserror::Error)]
pub(super) enum LedgerError {
    #[error("another attempt is in progress")]
    InProgress,
    #[error("{}. The next attempt is at {}", .0.trim_end_matches('.'), time(*.1))]
    Backoff(String, i64),
    #[error("these names got {DUPLICATES_MAX} certificates within a week. The next attempt is at {}", time(*.0))]
    Duplicates(i64),
    #[error(
        "the namespace has asked for {0} new certificates within a week. Wait, or raise the setting ingress.acme.certificates_per_namespace"
    )]
    NamespaceLimit(u32),
    #[error("the cluster has asked for too many new certificates, so this one has to wait")]
    ClusterLimit,
    #[error("cannot update ConfigMap {NAMESPACE}/{NAME}: {0}")]
    Api(client::Error),
}

fn time(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap_or_default()
}

/// The key of the entry for which an attempt has begun.
pub(super) struct Attempt(String);

pub(super) struct Ledger {
    directory: String,
    namespace_limit: u32,
    client: Client,
    clock: Clock,
}

impl Ledger {
    pub(super) fn new(config: &AcmeConfig, client: Client, clock: Clock) -> Self {
        Self {
            directory: config.directory.clone(),
            namespace_limit: config.certificates_per_namespace,
            client,
            clock,
        }
    }

    /// Records an attempt for `names`, if the limits allow one.
    pub(super) async fn begin(
        &self,
        namespace: &str,
        names: &BTreeSet<String>,
    ) -> Result<Attempt, LedgerError> {
        let all = names.iter().fold(self.directory.clone(), |all, name| all + " " + name);
        let key = format!("{:.24}", hex::encode(Sha256::digest(all)));
        self.modify(|entries, now| begin(entries, &key, namespace, self.namespace_limit, now))
            .await?;
        Ok(Attempt(key))
    }

    /// Renews the lease of a running attempt, until it is dropped.
    pub(super) async fn keep_alive(&self, attempt: &Attempt) -> Infallible {
        loop {
            tokio::time::sleep(LEASE_RENEW_INTERVAL).await;
            self.record(attempt, |entry, now| entry.lease_until = Some(now + LEASE_SECONDS)).await;
        }
    }

    /// Records that the CA has issued a certificate, which counts even if it cannot be stored.
    pub(super) async fn count_certificate(&self, attempt: &Attempt, not_after: i64) {
        self.record(attempt, |entry, now| entry.count_certificate(not_after, now)).await;
    }

    /// Ends the backoff.
    pub(super) async fn finish(&self, attempt: &Attempt) {
        self.record(attempt, Entry::finish).await;
    }

    /// If the change cannot be recorded, the attempt counts as failed.
    async fn record(&self, Attempt(key): &Attempt, change: impl Fn(&mut Entry, i64)) {
        let recording = self.modify(|entries, now| {
            entries.get_mut(key).into_iter().for_each(|entry| change(entry, now));
            Ok(())
        });
        if let Err(error) = recording.await {
            tracing::warn!(%error, "failed to record the result of an ACME order");
        }
    }

    /// Records why an attempt has failed, and returns the error that later ones get.
    pub(super) async fn fail(&self, Attempt(key): &Attempt, error: &anyhow::Error) -> LedgerError {
        let text = format!("{error:#}");
        let start = text.char_indices().take_while(|(position, _)| *position < ERROR_BYTES_MAX);
        let text: String = start.map(|(_, character)| character).collect();

        let failing = self.modify(|entries, _| {
            let entry = entries.entry(key.clone()).or_default();
            entry.error = Some(text.clone());
            Ok(LedgerError::Backoff(text.clone(), entry.next_attempt))
        });
        failing.await.unwrap_or_else(|error| error)
    }

    /// Changes the entries atomically.
    async fn modify<T>(
        &self,
        change: impl Fn(&mut Entries, i64) -> Result<T, LedgerError>,
    ) -> Result<T, LedgerError> {
        for _ in 0..CONFLICT_RETRIES_MAX {
            let mut config_map = match self.client.get::<ConfigMap>(NAMESPACE, NAME).await {
                Err(error) if error.is_not_found() => ConfigMap::default(),
                result => result.map_err(LedgerError::Api)?,
            };

            let data = config_map.data.take().into_iter().flatten();
            let mut entries = data
                .filter_map(|(key, json)| Some((key, serde_json::from_str(&json).ok()?)))
                .collect_map();
            let result = change(&mut entries, self.clock.now().as_second())?;
            config_map.data = Some(
                entries
                    .into_iter()
                    .map(|(key, entry)| (key, serde_json::json!(entry).to_string()))
                    .collect_map(),
            );

            config_map.metadata.namespace = Some(NAMESPACE.to_owned());
            let written = match config_map.metadata.name.replace(NAME.to_owned()) {
                Some(_) => self.client.update(&config_map).await,
                None => self.client.create(&config_map).await,
            };
            match written {
                Err(error) if error.is_conflict() || error.is_already_exists() => {}
                written => return written.map(|_| result).map_err(LedgerError::Api),
            }
        }
        Err(LedgerError::InProgress)
    }
}

fn begin(
    entries: &mut Entries,
    key: &str,
    namespace: &str,
    namespace_limit: u32,
    now: i64,
) -> Result<(), LedgerError> {
    entries.retain(|_, entry| entry.next_attempt.max(entry.not_after) + WEEK > now);

    if !entries.contains_key(key) {
        let since =
            |seconds| entries.values().filter(move |entry| entry.first_attempt + seconds > now);
        if !namespace.is_empty()
            && since(WEEK).filter(|order| order.namespace == namespace).count()
                >= namespace_limit as usize
        {
            return Err(LedgerError::NamespaceLimit(namespace_limit));
        }
        if since(HOUR).count() >= NEW_PER_HOUR_MAX || entries.len() >= ENTRIES_MAX {
            return Err(LedgerError::ClusterLimit);
        }
    }

    let new = || Entry { namespace: namespace.to_owned(), first_attempt: now, ..Entry::default() };
    let entry = entries.entry(key.to_owned()).or_insert_with(new);
    if now < entry.next_attempt && !entry.is_abandoned(now) {
        return Err(entry.error.clone().map_or(LedgerError::InProgress, |error| {
            LedgerError::Backoff(error, entry.next_attempt)
        }));
    }

    entry.duplicates.retain(|until| *until > now);
    if let Some(until) =
        entry.duplicates.iter().min().filter(|_| entry.duplicates.len() >= DUPLICATES_MAX)
    {
        return Err(LedgerError::Duplicates(*until));
    }

    entry.next_attempt =
        now + (BACKOFF_SECONDS_MIN << entry.attempts.min(16)).min(BACKOFF_SECONDS_MAX);
    entry.attempts += 1;
    entry.error = None;
    entry.lease_until = Some(now + LEASE_SECONDS);
    Ok(())
}

impl Entry {
    /// Only a first attempt counts, because the order itself may be what crashes the hosts.
    fn is_abandoned(&self, now: i64) -> bool {
        self.attempts == 1
            && self.error.is_none()
            && self.lease_until.is_some_and(|until| until <= now)
    }

    fn count_certificate(&mut self, not_after: i64, now: i64) {
        self.not_after = not_after;

        // A CA whose certificates arrive expired must not be asked in a loop.
        self.duplicates.push(not_after.clamp(now + 60, now + WEEK));
    }

    fn finish(&mut self, now: i64) {
        self.attempts = 0;
        self.next_attempt = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every minute for a week, and returns the times at which an attempt was allowed.
    fn attempts(mut end: impl FnMut(&mut Entry, i64)) -> Vec<i64> {
        let mut entries = Entries::new();
        let mut is_allowed = |now| {
            let is_allowed = begin(&mut entries, "a", "ns", 1, now).is_ok();
            entries.values_mut().filter(|_| is_allowed).for_each(|entry| end(entry, now));
            is_allowed
        };
        (0..WEEK).step_by(60).filter(|now| is_allowed(*now)).collect()
    }

    #[test]
    fn attempts_that_crash_are_taken_over_once_and_then_back_off() {
        assert_eq!(attempts(|_, _| {})[..4], [0, 60, 660, 1860]);
    }

    #[test]
    fn attempts_that_fail_back_off() {
        let times = attempts(|entry, _| entry.error = Some("rejected".to_owned()));
        assert_eq!(times[..5], [0, 300, 900, 2100, 4500]);
        assert_eq!(times.len(), 15);
    }

    #[test]
    fn deleting_the_secret_again_and_again_gets_few_certificates() {
        let times = attempts(|entry, now| {
            entry.count_certificate(now + 12 * WEEK, now);
            entry.finish(now);
        });
        assert_eq!(times.len(), DUPLICATES_MAX);
    }

    #[test]
    fn limit_of_a_namespace_affects_neither_renewals_nor_others() {
        let mut entries = Entries::new();
        let mut begin = |key, namespace, now| begin(&mut entries, key, namespace, 2, now);
        assert!(begin("a", "ns", 0).and(begin("b", "ns", 0)).is_ok());

        assert!(matches!(begin("c", "ns", 0), Err(LedgerError::NamespaceLimit(2))));
        assert!(matches!(begin("a", "ns", 1), Err(LedgerError::InProgress)));
        assert!(
            begin("a", "ns", HOUR)
                .and(begin("c", "other", HOUR))
                .and(begin("d", "ns", WEEK))
                .is_ok()
        );
    }
}
