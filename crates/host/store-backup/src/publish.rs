//! Brings a backup into the target, reads it back, and later looks whether it is still there.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::TryStreamExt as _;
use host::data_dir::DataDir;
use host::settings::BackupConfig;
use object_store::buffered::BufWriter;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use crate::encryption::Encryption;
use crate::history::{History, Observation, VerifiedBackup};
use crate::name::{self, BackupName};
use crate::recovery_key;
use crate::target::Target;
use crate::writer::{self, Permission};

/// How many parts of an upload are in memory at once.
const UPLOAD_CONCURRENCY: usize = 2;
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(8);

/// Uploads a file of the backup directory if a bucket is configured, and compares the target's copy
/// with it. Only then does retention apply to the bucket. Returns the location of that copy.
///
/// # Errors
/// If the target fails, returns other data, or belongs to another cluster, or if the file may not
/// leave the host.
pub fn publish(file: &Path, config: &BackupConfig, data_dir: &DataDir) -> anyhow::Result<String> {
    let name = file.file_name().and_then(|name| BackupName::parse(name.to_str()?));
    let name = name.with_context(|| format!("{} is not a backup", file.display()))?;
    if !name.is_encrypted {
        recovery_key::allow_unencrypted_upload(config)?;
    }

    daemon::block_on(async {
        let target = Target::open(config)?;
        let is_bucket = target.dir.is_none();
        let location = format!("{}/{name}", target.location);

        writer::require(&target, data_dir).await?;
        if is_bucket {
            writer::renew(&target).await?;
            upload(&target, file, &name).await.map_err(|error| target.explain(&error))?;
        }

        let stored = digest(&target, &name).await.map_err(|error| target.explain(&error))?;
        ensure!(
            stored == Sha256::digest(std::fs::read(file)?).to_vec(),
            "{location} differs from what was written"
        );
        let metadata = target.metadata(&name.to_string()).await?;
        let verified =
            describe(&target, &metadata.with_context(|| format!("{location} has disappeared"))?);
        History::update(data_dir, |history| {
            history.verified = Some(verified);
            history.error = None;
        });

        if is_bucket && History::read(data_dir).missing_key.is_none() {
            writer::require(&target, data_dir).await?;
            for expired in name::expired(target.list_archives().await?, &name, config) {
                target.delete(&expired.name.to_string()).await?;
            }
        }
        Ok(location)
    })
}

/// Looks in the target for the last backup that this host has read back from it.
pub async fn observe(config: &BackupConfig, data_dir: &DataDir) -> Observation {
    // A network file system that hangs blocks this thread for good, so there is at most one.
    static THREADS: Semaphore = Semaphore::const_new(1);

    let config = config.clone();
    let data_dir = data_dir.clone();
    let on_own_thread = async {
        let permit = THREADS.acquire().await?;
        let (sender, receiver) = oneshot::channel();
        std::thread::Builder::new().spawn(move || {
            let result = daemon::block_on(find_last_backup(&config, &data_dir));
            let _timed_out = sender.send(result);
            drop(permit);
        })?;
        receiver.await?
    };

    match tokio::time::timeout(OBSERVE_TIMEOUT, on_own_thread).await {
        Ok(result) => result.unwrap_or_else(|error| Observation::Failed(format!("{error:#}"))),
        Err(_) => Observation::Failed("the backup target does not respond".to_owned()),
    }
}

/// Observes the target for a daemon. It asks a bucket about an intact backup only now and then.
#[derive(Debug, Default)]
pub struct Observer {
    last: Option<IntactBackup>,
}

#[derive(Debug)]
struct IntactBackup {
    file: Option<VerifiedBackup>,
    observation: Observation,
    seen_at: Instant,
}

impl Observer {
    /// Like [`observe`].
    pub async fn observe(&mut self, config: &BackupConfig, data_dir: &DataDir) -> Observation {
        let file = History::read(data_dir).verified;
        if let Some(last) = &self.last
            && last.file == file
            && last.seen_at.elapsed() < config.check_interval(Duration::ZERO)
        {
            return last.observation.clone();
        }

        let observation = observe(config, data_dir).await;
        self.last = matches!(observation, Observation::Intact(_)).then(|| IntactBackup {
            file,
            observation: observation.clone(),
            seen_at: Instant::now(),
        });
        observation
    }
}

async fn find_last_backup(
    config: &BackupConfig,
    data_dir: &DataDir,
) -> anyhow::Result<Observation> {
    recovery_key::check(config, &Encryption::from_config(config), data_dir)?;

    let target = Target::open(config)?;
    let permission = writer::permission(&target, data_dir).await?;
    ensure!(permission != Permission::Read, writer::read_only_message(&target));

    let Some(verified) = History::read(data_dir).verified_in(&target.location) else {
        if config.interval_s != 0 {
            target.check_writable().await?;
        }
        return Ok(Observation::NoneYet(target.location));
    };

    let found = target.metadata(&verified.file).await?.map(|file| describe(&target, &file));
    Ok(match BackupName::parse(&verified.file) {
        Some(name) if found.as_ref() == Some(&verified) => Observation::Intact(name.created_at),
        _ => Observation::Lost(format!("{}/{}", target.location, verified.file)),
    })
}

fn describe(target: &Target, file: &ObjectMeta) -> VerifiedBackup {
    VerifiedBackup {
        target: target.location.clone(),
        file: file.location.filename().unwrap_or_default().to_owned(),
        bytes: file.size,
        modified_millis: file.last_modified.timestamp_millis(),
    }
}

async fn upload(target: &Target, file: &Path, name: &BackupName) -> anyhow::Result<()> {
    let mut input = tokio::fs::File::open(file).await?;
    let mut output = BufWriter::new(target.store.clone(), name.to_string().into())
        .with_max_concurrency(UPLOAD_CONCURRENCY);

    if let Err(error) = tokio::io::copy(&mut input, &mut output).await {
        let _best_effort = output.abort().await;
        return Err(error.into());
    }
    Ok(output.shutdown().await?)
}

async fn digest(target: &Target, name: &BackupName) -> anyhow::Result<Vec<u8>> {
    let mut chunks = target.store.get(&name.to_string().into()).await?.into_stream();
    let mut digest = Sha256::new();
    while let Some(chunk) = chunks.try_next().await? {
        digest.update(&chunk);
    }
    Ok(digest.finalize().to_vec())
}

#[cfg(test)]
mod tests {
    use host::component_status::State;

    use super::*;

    #[tokio::test]
    async fn broken_target_is_reported_before_the_first_backup() {
        let scratch = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(scratch.path()));
        let in_directory = |dir| BackupConfig { dir, ..BackupConfig::default() };

        let mut unreachable = BackupConfig { allow_unencrypted: true, ..BackupConfig::default() };
        unreachable.s3.url = "s3://bucket".into();
        unreachable.s3.endpoint = "http://127.0.0.1:1".into();
        unreachable.s3.access_key_id = "id".into();
        unreachable.s3.secret_access_key = "secret".into();

        for (config, expected) in [
            (in_directory(scratch.path().join("new")), State::Warning),
            (in_directory("/proc/backups".into()), State::Degraded),
            (unreachable, State::Degraded),
        ] {
            let observed = observe(&config, &data_dir).await;
            let status = History::default().status(
                &observed,
                &config,
                Duration::ZERO,
                jiff::Timestamp::UNIX_EPOCH,
            );
            assert_eq!(status.state, expected, "{observed:?}");
        }
        assert_eq!(scratch.path().read_dir().unwrap().count(), 0);
    }
}
