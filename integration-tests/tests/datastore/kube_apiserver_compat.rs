//! Replays the etcd calls of kube-apiserver 1.36 (`k8s.io/apiserver/pkg/storage/etcd3` and etcd's
//! `client/v3/kubernetes`) against the store, and against a real etcd if installed. Both must pass.
#![allow(clippy::disallowed_methods)] // Test code.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use integration_tests::etcd::{self, check_serving, start_store};
use integration_tests::host;
use integration_tests::host::Trial;
use integration_tests::store_cluster::WAIT_TIMEOUT;
use testkit::wait::eventually;
use tokio::sync::mpsc::Sender;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Streaming};
use wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::request_op::Request as Op;
use wire::etcdserverpb::response_op::Response as Answer;
use wire::etcdserverpb::watch_client::WatchClient;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, StatusRequest, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchProgressRequest, WatchRequest, WatchResponse,
};
use wire::mvccpb::event::EventType;

const PREFIX: &str = "/registry/pods/";

/// How long a watch must stay quiet to count as having no events.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("store_supports_kube_apiserver_calls", || host::block_on(run_against_store())),
        host::trial("store_kube_apiserver_suite_passes_on_etcd", || {
            host::block_on(run_against_etcd())
        })
        .requires("etcd", etcd::is_installed()),
    ]
}

async fn run_against_store() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (_store, url) = start_store(dir.path(), &format!("data_dir={}", dir.path().display()))?;
    eventually("the store responds", async || check_serving(&url).await).await?;

    let client = KubeEtcdClient::new(&url)?;
    let version = client.status().await?;

    // Consistent reads from the watch cache need progress requests, which work from 3.4.31 and
    // 3.5.13.
    let parts: Vec<u32> = version.split('.').map(str::parse).collect::<Result<_, _>>()?;
    ensure!(parts >= vec![3, 5, 13], "version {version}");
    client.check_all().await
}

async fn run_against_etcd() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (_etcd, url) = etcd::start_etcd(dir.path()).await?;
    let client = KubeEtcdClient::new(&url)?;
    client.status().await?;
    client.check_all().await
}

/// An etcd client that makes the same calls as kube-apiserver.
struct KubeEtcdClient {
    kv: KvClient<daemon::Channel>,
    channel: daemon::Channel,
}

impl KubeEtcdClient {
    fn new(url: &str) -> anyhow::Result<Self> {
        let channel = daemon::net::channel::connect(url, None)?;
        Ok(Self { kv: KvClient::new(channel.clone()), channel })
    }

    async fn check_all(&self) -> anyhow::Result<()> {
        self.check_objects().await.context("objects")?;
        self.check_lists().await.context("lists")?;
        self.check_watches().await.context("watches")?;
        self.check_event_leases().await.context("events that end by themselves")?;
        self.check_compaction().await.context("compaction")
    }

    /// Returns the version that kube-apiserver uses for feature detection, and checks the database
    /// size that it exports as a metric.
    async fn status(&self) -> anyhow::Result<String> {
        let status = MaintenanceClient::new(self.channel.clone()).status(StatusRequest {}).await?;
        let status = status.into_inner();
        ensure!(status.db_size > 0, "{status:?}");
        Ok(status.version)
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, tonic::Status> {
        Ok(self.kv.clone().range(request).await?.into_inner())
    }

    async fn get(&self, key: &str) -> anyhow::Result<RangeResponse> {
        Ok(self.range(RangeRequest { key: key.to_owned().into(), ..Default::default() }).await?)
    }

    /// Lists up to `limit` keys starting at `from`, at revision `at_revision`.
    async fn list(
        &self,
        from: &str,
        limit: i64,
        at_revision: i64,
    ) -> Result<RangeResponse, tonic::Status> {
        self.range(RangeRequest {
            key: from.to_owned().into(),
            range_end: prefix_end(PREFIX),
            limit,
            revision: at_revision,
            ..Default::default()
        })
        .await
    }

    /// Creates (`revision` 0) or updates a key if it is unchanged, and otherwise reads it.
    async fn put(&self, key: &str, value: &str, revision: i64) -> anyhow::Result<TxnResponse> {
        self.put_leased(key, value, revision, 0).await
    }

    async fn put_leased(
        &self,
        key: &str,
        value: &str,
        revision: i64,
        lease: i64,
    ) -> anyhow::Result<TxnResponse> {
        let key = Bytes::from(key.to_owned());
        let value = Bytes::from(value.to_owned());
        let put = PutRequest { key: key.clone(), value, lease, ..Default::default() };
        self.txn_if_unchanged(key, revision, Op::RequestPut(put)).await
    }

    async fn delete(&self, key: &str, revision: i64) -> anyhow::Result<TxnResponse> {
        let key = Bytes::from(key.to_owned());
        let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
        self.txn_if_unchanged(key, revision, Op::RequestDeleteRange(delete)).await
    }

    async fn txn_if_unchanged(
        &self,
        key: Bytes,
        at_revision: i64,
        op: Op,
    ) -> anyhow::Result<TxnResponse> {
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(at_revision)),
            ..Default::default()
        };

        let read = Op::RequestRange(RangeRequest { key, ..Default::default() });
        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp { request: Some(op) }],
            failure: vec![RequestOp { request: Some(read) }],
        };
        Ok(self.kv.clone().txn(txn).await?.into_inner())
    }

    async fn check_objects(&self) -> anyhow::Result<()> {
        let key = format!("{PREFIX}default/web");
        let missing = self.get(&key).await?;
        ensure!(missing.kvs.is_empty() && missing.header.is_some(), "{missing:?}");

        let created = self.put(&key, "one", 0).await?;
        let first = revision(&created)?;
        ensure!(created.succeeded && first > 1, "{created:?}");

        // A second create returns the existing value.
        let conflict = self.put(&key, "two", 0).await?;
        let existing = failure_range(&conflict)?;
        ensure!(!conflict.succeeded && existing.kvs.len() == 1, "{conflict:?}");

        ensure!(
            existing.kvs[0].value == "one" && existing.kvs[0].mod_revision == first,
            "{existing:?}"
        );

        let updated = self.put(&key, "three", first).await?;
        let second = revision(&updated)?;
        ensure!(updated.succeeded && second == first + 1, "{updated:?}");

        // A delete with a stale revision fails and returns the current value.
        let stale_delete = self.delete(&key, first).await?;
        ensure!(
            !stale_delete.succeeded && failure_range(&stale_delete)?.kvs[0].mod_revision == second,
            "{stale_delete:?}"
        );

        // Old revisions stay readable.
        let request =
            RangeRequest { key: key.clone().into(), revision: first, ..Default::default() };
        ensure!(self.range(request).await?.kvs[0].value == "one", "history");

        let deletion = self.delete(&key, second).await?;
        let deleted = match deletion.responses.first().and_then(|r| r.response.as_ref()) {
            Some(Answer::ResponseDeleteRange(response)) => response.deleted,
            other => anyhow::bail!("{other:?}"),
        };
        ensure!(deletion.succeeded && deleted == 1, "{deletion:?}");

        // Deleting a missing key reads nothing.
        let again = self.delete(&key, second).await?;
        ensure!(!again.succeeded && failure_range(&again)?.kvs.is_empty(), "{again:?}");
        Ok(())
    }

    async fn check_lists(&self) -> anyhow::Result<()> {
        for number in 0..10 {
            let created = self.put(&format!("{PREFIX}default/list-{number}"), "x", 0).await?;
            ensure!(created.succeeded, "{created:?}");
        }

        self.put("/registry/podtemplates/default/other", "x", 0).await?;
        let page = self.list(PREFIX, 4, 0).await?;
        let at_revision = page.header.as_ref().context("no header")?.revision;
        ensure!(page.kvs.len() == 4 && page.more && page.count == 10, "{page:?}");

        // The next page starts after the last key, at the first page's revision, and counts the
        // remaining keys.
        self.put(&format!("{PREFIX}default/list-99"), "x", 0).await?;
        let last = String::from_utf8(page.kvs[3].key.to_vec())?;
        let page = self.list(&format!("{last}\0"), 4, at_revision).await?;
        ensure!(page.kvs.len() == 4 && page.more && page.count == 6, "{page:?}");

        let last = String::from_utf8(page.kvs[3].key.to_vec())?;
        let page = self.list(&format!("{last}\0"), 4, at_revision).await?;
        ensure!(page.kvs.len() == 2 && !page.more && page.count == 2, "{page:?}");
        ensure!(page.header.as_ref().is_some_and(|h| h.revision == at_revision + 1), "{page:?}");

        // Keys-only and count-only ranges, used for size estimates and metrics.
        let all = RangeRequest {
            key: PREFIX.into(),
            range_end: prefix_end(PREFIX),
            keys_only: true,
            ..Default::default()
        };

        let keys = self.range(all.clone()).await?;
        ensure!(keys.kvs.len() == 11 && keys.kvs.iter().all(|kv| kv.value.is_empty()), "{keys:?}");

        let count = RangeRequest { keys_only: false, count_only: true, ..all };
        let count = self.range(count).await?;
        ensure!(count.count == 11 && count.kvs.is_empty() && !count.more, "{count:?}");

        let future =
            self.list(PREFIX, 0, at_revision + 1000).await.err().context("from the future")?;
        let expected_message = "etcdserver: mvcc: required revision is a future revision";
        ensure!(
            future.code() == Code::OutOfRange && future.message() == expected_message,
            "{future:?}"
        );
        Ok(())
    }

    /// Watches the prefix as the watch cache does.
    async fn watch(&self, from: i64) -> anyhow::Result<WatchStream> {
        let create = WatchCreateRequest {
            key: PREFIX.into(),
            range_end: prefix_end(PREFIX),
            start_revision: from,
            prev_kv: true,
            progress_notify: true,
            ..Default::default()
        };

        let (requests, receiver) = tokio::sync::mpsc::channel(4);
        requests
            .send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
            .await?;

        let mut request = Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert("hasleader", "true".parse()?);

        let responses = WatchClient::new(self.channel.clone()).watch(request).await?.into_inner();
        let mut stream = WatchStream { requests, responses };
        let created = stream.next().await?;
        ensure!(created.created && !created.canceled, "{created:?}");

        Ok(stream)
    }

    async fn check_watches(&self) -> anyhow::Result<()> {
        let key = format!("{PREFIX}default/watched");
        let created = revision(&self.put(&key, "one", 0).await?)?;
        let updated = revision(&self.put(&key, "two", created).await?)?;
        let mut watch = self.watch(created + 1).await?;
        let response = watch.next().await?;
        let event = response.events.first().with_context(|| format!("no event: {response:?}"))?;
        let kv = event.kv.as_ref().context("no kv")?;
        let before = event.prev_kv.as_ref();

        ensure!(event.r#type() == EventType::Put && kv.mod_revision == updated, "{response:?}");
        ensure!(
            kv.create_revision == created && before.is_some_and(|b| b.value == "one"),
            "{response:?}"
        );

        let deleted = revision(&self.delete(&key, updated).await?)?;
        let response = watch.next().await?;
        let event = response.events.first().with_context(|| format!("no event: {response:?}"))?;
        let kv = event.kv.as_ref().context("no kv")?;
        let before = event.prev_kv.as_ref();

        ensure!(event.r#type() == EventType::Delete && kv.mod_revision == deleted, "{response:?}");
        ensure!(before.is_some_and(|b| b.value == "two"), "{response:?}");

        // Writes outside the prefix produce no event, but a progress notification must cover them.
        let elsewhere = revision(&self.put("/registry/secrets/default/s", "x", 0).await?)?;
        ensure!(
            tokio::time::timeout(QUIET_PERIOD, watch.next()).await.is_err(),
            "received an event from outside the prefix"
        );

        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        watch.requests.send(WatchRequest { request_union: Some(progress) }).await?;

        let response = watch.next().await?;
        let at_revision = response.header.as_ref().context("no header")?.revision;
        ensure!(
            response.events.is_empty() && at_revision >= elsewhere && !response.canceled,
            "{response:?}"
        );

        Ok(())
    }

    async fn check_event_leases(&self) -> anyhow::Result<()> {
        // Events share a lease whose TTL is slightly longer than theirs.
        let grant = LeaseGrantRequest { ttl: 1, id: 0 };
        let mut leases = LeaseClient::new(self.channel.clone());
        let lease = leases.lease_grant(grant).await?.into_inner();
        ensure!(lease.id != 0 && lease.ttl >= 1 && lease.error.is_empty(), "{lease:?}");

        let keys = [format!("{PREFIX}event-a"), format!("{PREFIX}event-b")];
        let mut last = 0;
        for key in &keys {
            let created = self.put_leased(key, "x", 0, lease.id).await?;
            last = revision(&created)?;
            ensure!(created.succeeded, "{created:?}");
        }

        // When the lease expires, both keys are deleted and the lease can no longer be used.
        let mut watch = self.watch(last + 1).await?;
        let mut expired_keys = Vec::new();
        while expired_keys.len() < keys.len() {
            for event in watch.next().await?.events {
                ensure!(event.r#type() == EventType::Delete, "{event:?}");
                let before = event.prev_kv.context("no previous value")?;
                ensure!(before.lease == lease.id, "{before:?}");
                expired_keys.push(String::from_utf8(before.key.to_vec())?);
            }
        }

        expired_keys.sort();
        ensure!(expired_keys == keys, "{expired_keys:?}");

        let missing =
            self.put_leased(&keys[0], "x", 0, lease.id).await.err().context("no lease")?;
        ensure!(
            missing.to_string().contains("etcdserver: requested lease not found"),
            "{missing:?}"
        );

        Ok(())
    }

    /// API servers use `compact_rev_key` to agree on which one compacts. The loser reads the
    /// revision from the response.
    async fn claim_compaction(&self, version: i64, revision: i64) -> anyhow::Result<TxnResponse> {
        let key = Bytes::from_static(b"compact_rev_key");
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Version.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::Version(version)),
            ..Default::default()
        };

        let value = Bytes::from(revision.to_string());
        let put = PutRequest { key: key.clone(), value, ..Default::default() };
        let get = RangeRequest { key, ..Default::default() };

        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp { request: Some(Op::RequestPut(put)) }],
            failure: vec![RequestOp { request: Some(Op::RequestRange(get)) }],
        };
        Ok(self.kv.clone().txn(txn).await?.into_inner())
    }

    async fn check_compaction(&self) -> anyhow::Result<()> {
        let first = self.claim_compaction(0, 0).await?;
        ensure!(first.succeeded, "{first:?}");

        let at_revision = revision(&first)?;
        let lost = self.claim_compaction(0, at_revision).await?;
        let existing = failure_range(&lost)?;
        ensure!(!lost.succeeded && existing.kvs[0].version == 1, "{lost:?}");

        let won = self.claim_compaction(existing.kvs[0].version, at_revision).await?;
        ensure!(won.succeeded, "{won:?}");

        let compact = CompactionRequest { revision: at_revision, physical: false };
        self.kv.clone().compact(compact).await?;

        let again = self.kv.clone().compact(compact).await.err().context("compacted twice")?;
        let expected_message = "etcdserver: mvcc: required revision has been compacted";
        ensure!(
            again.code() == Code::OutOfRange && again.message() == expected_message,
            "{again:?}"
        );

        // Lists and watches at compacted revisions get the errors that kube-apiserver maps to 410.
        let list_error =
            self.list(PREFIX, 4, at_revision - 1).await.err().context("a list of what is gone")?;
        ensure!(
            list_error.code() == Code::OutOfRange && list_error.message() == expected_message,
            "{list_error:?}"
        );

        let mut watch = self.watch(at_revision - 1).await?;
        let cancellation = watch.next().await?;
        ensure!(
            cancellation.canceled && cancellation.compact_revision == at_revision,
            "{cancellation:?}"
        );

        let now = self.list(PREFIX, 4, at_revision).await?;
        ensure!(now.kvs.len() == 4, "{now:?}");
        Ok(())
    }
}

struct WatchStream {
    requests: Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    async fn next(&mut self) -> anyhow::Result<WatchResponse> {
        let response =
            tokio::time::timeout(WAIT_TIMEOUT, self.responses.message()).await.context("silent")?;
        response?.context("the watch closed")
    }
}

fn revision(response: &TxnResponse) -> anyhow::Result<i64> {
    Ok(response.header.as_ref().context("no header")?.revision)
}

/// Returns the range response of a transaction whose comparison failed.
fn failure_range(response: &TxnResponse) -> anyhow::Result<&RangeResponse> {
    match response.responses.first().and_then(|r| r.response.as_ref()) {
        Some(Answer::ResponseRange(range)) => Ok(range),
        other => anyhow::bail!("{other:?}"),
    }
}

/// Returns the range end for `prefix`.
fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}
