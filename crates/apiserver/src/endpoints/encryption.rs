//! Serves the commands of `ironclad secrets-encrypt`. See [`storage_format::encryption::protocol`].

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::error::ApiError;
use auth::User;
use auth::identity::MASTERS;
use daemon::Context;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use serde_json::{Value, json};
use storage_format::encryption::protocol::{Command, KeySource, ServerStatus};
use tonic::body::Body;

use super::message::{HttpResponse, full_response};
use crate::controllers::endpoint_reconciler::MASTER_LEASES_PREFIX;
use crate::history::History;
use crate::storage::Storage;
use crate::storage::key_rotation::{self, OnStale};

/// Maximum size of a command.
const MAX_BODY_BYTES: usize = 16 << 10;

/// How long one request waits for a defragmentation. It is well below the request deadline.
const DEFRAGMENT_WAIT: Duration = Duration::from_secs(10);

/// A defragmentation, which may outlive the request that started it.
#[derive(Debug)]
struct Defragmentation {
    /// The compaction that it follows.
    revision: i64,
    /// The ID of the member, or the error.
    result: Shared<BoxFuture<'static, Result<u64, String>>>,
}

/// The handler of the paths below `/ironclad/v1/encryption/`.
#[derive(Debug)]
pub(crate) struct EncryptionHandler {
    storage: Arc<Storage>,
    history: Arc<History>,
    last_defragmentation: Mutex<Option<Defragmentation>>,
    ctx: Context,
}

impl EncryptionHandler {
    pub(crate) fn new(storage: Arc<Storage>, history: Arc<History>, ctx: Context) -> Self {
        Self { storage, history, last_defragmentation: Mutex::default(), ctx }
    }

    /// Runs the command `name`.
    pub(crate) async fn serve(
        &self,
        user: &User,
        method: &Method,
        name: &str,
        body: Body,
    ) -> Result<HttpResponse, ApiError> {
        // A role for all non-resource URLs must not give access to the keys.
        if !user.in_group(MASTERS) {
            return Err(ApiError::ForbiddenPath(format!(
                "User {:?} cannot manage encryption keys: that needs the group {MASTERS}",
                user.name
            )));
        }
        if method != Method::POST {
            return Err(ApiError::MethodNotAllowed);
        }

        let body = Limited::new(body, MAX_BODY_BYTES).collect().await.ok();
        let command = body.and_then(|body| Command::decode(name, &body.to_bytes()));
        let command = command.ok_or_else(|| ApiError::BadRequest("invalid command".into()))?;

        let result = self.run(command).await;
        let response = result.map_err(|error| ApiError::Unexpected(format!("{error:#}")))?;
        Ok(full_response(StatusCode::OK, "application/json", response.to_string()))
    }

    async fn run(&self, command: Command) -> anyhow::Result<Value> {
        let etcd = &self.storage.etcd;
        let encryption = &etcd.encryption;

        Ok(match command {
            Command::Status {} => json!(self.status().await?),
            Command::ExportKeys {} => {
                let has_keys =
                    encryption.source == KeySource::Managed && encryption.is_configured();
                let keyring = has_keys.then(|| encryption.current().keyring()).transpose()?;
                json!(keyring.map(|keyring| keyring.to_yaml()))
            }
            Command::AddKey { key } => {
                encryption.update_keyring(|keyring| keyring.add(key)).await?;
                Value::Null
            }
            Command::PromoteKey { name } => {
                key_rotation::promote_key(etcd, &name).await?;
                Value::Null
            }
            Command::RetireKeys { before } => {
                // The watch cache must have decrypted all events with the old keys.
                self.storage
                    .wait_until_fresh()
                    .await
                    .map_err(|error| anyhow::anyhow!("{error}"))?;
                key_rotation::retire_keys(etcd, &before).await?;
                Value::Null
            }
            Command::Scan { from } => json!(key_rotation::scan(etcd, from, OnStale::Count).await?),
            Command::Reencrypt { from } => {
                json!(key_rotation::scan(etcd, from, OnStale::Rewrite).await?)
            }
            Command::Compact {} => {
                // The journal reads the versions of the latest changes from the store's history.
                self.history.flush().await?;
                json!(etcd.compact_all().await?)
            }
            Command::Defragment { revision } => json!(self.defragment(revision).await?),
        })
    }

    async fn status(&self) -> anyhow::Result<ServerStatus> {
        let etcd = &self.storage.etcd;
        let encryption = &etcd.encryption;
        let error = encryption.refresh().await.err().map(|error| format!("{error:#}"));

        let current = encryption.current();
        let is_managed = encryption.source == KeySource::Managed;
        let keyring = is_managed.then(|| current.keyring()).transpose()?;
        let leases = self.storage.cache.resource(MASTER_LEASES_PREFIX).list("", "");

        Ok(ServerStatus {
            source: encryption.source,
            write_keys: current.transformers.write_keys(),
            digest: current.digest(),
            managed_keys: keyring.iter().flat_map(|keyring| keyring.names()).collect(),
            accepts_plaintext: keyring.is_some_and(|keyring| keyring.accepts_plaintext),
            error,
            store_members: etcd.members().await?,
            api_servers: leases.iter().filter_map(|(key, _)| key.parse().ok()).collect(),
        })
    }

    /// Starts or joins the defragmentation after the compaction at `revision`, which also rewrites
    /// this server's history with the current keys. Returns the member's ID,
    /// or `None` if it takes longer than [`DEFRAGMENT_WAIT`].
    async fn defragment(&self, revision: i64) -> anyhow::Result<Option<u64>> {
        let result = {
            let mut last = self.last_defragmentation.lock();
            last.take_if(|last| last.revision < revision);

            let start = || {
                let etcd = self.storage.etcd.clone();
                let shutdown = self.ctx.shutdown.clone();
                let history = self.history.clone();
                let erase = async move {
                    history.reencrypt().await.context("cannot re-encrypt the history")?;
                    anyhow::Ok(etcd.defragment().await?)
                };

                let task = self.ctx.tasks.spawn(shutdown.run_until_cancelled_owned(erase));

                let result = task.map(|joined| match joined {
                    Ok(Some(result)) => result.map_err(|error| format!("{error:#}")),
                    _ => Err("the API server is shutting down".to_owned()),
                });
                Defragmentation { revision, result: result.boxed().shared() }
            };
            last.get_or_insert_with(start).result.clone()
        };

        let Ok(result) = tokio::time::timeout(DEFRAGMENT_WAIT, result).await else {
            return Ok(None);
        };
        if result.is_err() {
            *self.last_defragmentation.lock() = None;
        }
        result.map(Some).map_err(anyhow::Error::msg)
    }
}
