//! Client helpers for a multi-member store, including continuous background writers.
#![allow(clippy::disallowed_methods)] // Test code.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use testkit::wait::eventually;
use tokio::task::JoinSet;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::{HashKvRequest, PutRequest, RangeRequest, StatusRequest, StatusResponse};

use crate::store_cluster::StoreCluster;

/// Number of concurrent writers.
const WRITERS: usize = 4;
/// How long a client waits for a response before it tries another member.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a single write may take. On a busy disk, one `fdatasync` can take seconds.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes that every round must see acknowledged.
const ROUND_WRITES: usize = 40;

/// Connects to a member.
///
/// # Errors
///
/// Fails if the endpoint is invalid.
pub fn channel(endpoint: &str) -> anyhow::Result<daemon::Channel> {
    daemon::net::channel::connect(endpoint, None)
}

/// Writes a key.
///
/// # Errors
///
/// Fails if the write is not acknowledged.
pub async fn put(endpoint: &str, key: &str, value: &str) -> anyhow::Result<()> {
    let key = key.to_owned().into_bytes().into();
    let value = value.to_owned().into_bytes().into();
    let request = PutRequest { key, value, ..PutRequest::default() };
    let mut client = KvClient::new(channel(endpoint)?);
    let response = tokio::time::timeout(WRITE_TIMEOUT, client.put(request)).await;
    response.with_context(|| format!("{endpoint} did not acknowledge a write"))??;

    Ok(())
}

/// Counts the keys with `prefix`.
///
/// # Errors
///
/// Fails if the request fails.
pub async fn count(endpoint: &str, prefix: &str) -> anyhow::Result<i64> {
    let key = prefix.to_owned().into_bytes().into();
    let range_end = format!("{prefix}~").into_bytes().into();
    let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    Ok(KvClient::new(channel(endpoint)?).range(request).await?.into_inner().count)
}

async fn keys(endpoint: &str, prefix: &str) -> anyhow::Result<Vec<String>> {
    let key = prefix.to_owned().into_bytes().into();
    let range_end = format!("{prefix}~").into_bytes().into();
    let request = RangeRequest { key, range_end, keys_only: true, ..RangeRequest::default() };
    let mut client = KvClient::new(channel(endpoint)?).max_decoding_message_size(usize::MAX);
    let response = client.range(request).await?.into_inner();

    response.kvs.iter().map(|kv| Ok(String::from_utf8(kv.key.to_vec())?)).collect()
}

/// Returns a member's status.
///
/// # Errors
///
/// Fails on timeout.
pub async fn status(endpoint: &str) -> anyhow::Result<StatusResponse> {
    let request = MaintenanceClient::new(channel(endpoint)?);
    let request = async move { request.clone().status(StatusRequest {}).await };
    Ok(tokio::time::timeout(FAILOVER_TIMEOUT, request).await??.into_inner())
}

/// Waits until one of the given members is leader and returns its index.
///
/// # Errors
///
/// Fails on timeout.
pub async fn wait_for_leader(
    members: &StoreCluster,
    candidates: &[usize],
) -> anyhow::Result<usize> {
    eventually("a leader is elected", async || {
        for index in candidates {
            let Ok(status) = status(&members.endpoint(*index)).await else { continue };
            if status.leader != 0 && status.header.is_some_and(|h| h.member_id == status.leader) {
                return Ok(*index);
            }
        }

        anyhow::bail!("no leader")
    })
    .await
}

/// Waits until the given members report the same KV hash.
///
/// # Errors
///
/// Fails on timeout.
pub async fn wait_for_equal_hashes(
    members: &StoreCluster,
    candidates: &[usize],
) -> anyhow::Result<()> {
    eventually("the members' hashes match", async || {
        let mut hashes = Vec::new();
        for index in candidates {
            let mut client = MaintenanceClient::new(channel(&members.endpoint(*index))?);
            let response = client.hash_kv(HashKvRequest { revision: 0 }).await?.into_inner();
            hashes.push((response.hash, response.hash_revision));
        }

        ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "hashes {hashes:?}");
        Ok(())
    })
    .await
}

/// Background clients that write unique keys and fail over to the next member on error.
pub struct Writers {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    running: JoinSet<Vec<String>>,
}

impl Writers {
    /// Starts writing to `endpoints`.
    #[must_use]
    pub fn start(endpoints: &[String]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::default();
        let mut running = JoinSet::new();

        for writer in 0..WRITERS {
            let stop = stop.clone();
            let endpoints = endpoints.to_vec();
            let acknowledged: Arc<AtomicUsize> = Arc::clone(&acknowledged);

            running.spawn(async move {
                let mut keys = Vec::new();
                let mut index = writer;
                for number in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }

                    let key = format!("w{writer}/{number:06}");
                    let write = put(&endpoints[index % endpoints.len()], &key, "x");
                    match tokio::time::timeout(FAILOVER_TIMEOUT, write).await {
                        Ok(Ok(())) => {
                            acknowledged.fetch_add(1, Ordering::Relaxed);
                            keys.push(key);
                        }
                        Ok(Err(_)) | Err(_) => index += 1,
                    }
                }

                keys
            });
        }

        Self { stop, acknowledged, running }
    }

    /// Waits for `ROUND_WRITES` more acknowledged writes.
    ///
    /// # Errors
    ///
    /// Fails on timeout.
    pub async fn wait_for_progress(&self, description: &str) -> anyhow::Result<()> {
        let goal = self.acknowledged.load(Ordering::Relaxed) + ROUND_WRITES;
        eventually(description, async || {
            let now = self.acknowledged.load(Ordering::Relaxed);
            ensure!(now >= goal, "{now} writes acknowledged instead of {goal}");
            Ok(())
        })
        .await
    }

    /// Stops the writers and returns the acknowledged keys.
    pub async fn stop(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.running.join_all().await.concat()
    }
}

/// Checks that a member has every key in `written`.
///
/// # Errors
///
/// Fails with the missing keys.
pub async fn ensure_has_keys(endpoint: &str, written: &[String]) -> anyhow::Result<()> {
    let stored_keys = eventually("a member reads", async || keys(endpoint, "w").await).await?;
    let lost: Vec<&String> =
        written.iter().filter(|k| stored_keys.binary_search(k).is_err()).collect();
    ensure!(lost.is_empty(), "lost at {endpoint}: {lost:?} of {}", written.len());
    Ok(())
}
