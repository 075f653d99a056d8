//! Reads idle blobs back, so that a damaged one is deleted and replaced before a pod needs it.

use std::collections::HashMap;
use std::time::Duration;

use futures::TryStreamExt as _;
use tonic::{Request, Status};
use wire::apiserver::blobs_server::Blobs as _;
use wire::apiserver::{BlobKey, ReadBlobRequest};

use super::BlobServer;
use super::files::BlobStores;

/// How often the sizes of the files are checked.
const PASS_INTERVAL: Duration = Duration::from_secs(60);

/// How often a blob whose size has not changed is read.
const READ_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// A blob's file. A client can change its modification time, so that must not cause a read.
#[derive(PartialEq, Eq, Hash)]
struct BlobFile {
    store: String,
    digest: String,
    bytes: u64,
}

/// When each file was last read, on the monotonic clock.
type ReadTimes = HashMap<BlobFile, Duration>;

impl BlobServer {
    /// Verifies each blob once a day, and within about a minute if it is new, was unreadable or has
    /// changed its size. Runs until it is dropped.
    pub async fn scrub(self) {
        let mut read_times = ReadTimes::new();
        loop {
            tokio::time::sleep(PASS_INTERVAL).await;
            match self.scrub_once(&read_times, self.ctx.clock.monotonic()).await {
                Ok(updated) => read_times = updated,
                Err(error) => tracing::warn!(error = error.message(), "failed to list the blobs"),
            }
        }
    }

    async fn scrub_once(&self, earlier: &ReadTimes, now: Duration) -> Result<ReadTimes, Status> {
        let mut read_times = ReadTimes::new();
        for blob in self.blocking(BlobStores::list_files).await? {
            let file = BlobFile { store: blob.store, digest: blob.digest, bytes: blob.bytes };
            if let Some(&time) = earlier.get(&file)
                && now < time + READ_INTERVAL
                && !self.stores.is_unreadable(&file.store, &file.digest)
            {
                read_times.insert(file, time);
                continue;
            }

            if let Err(error) = self.read_whole(&file).await {
                let BlobFile { store, digest, .. } = &file;
                tracing::warn!(error = error.message(), store, digest, "failed to verify a blob");
            }
            read_times.insert(file, now);
        }
        Ok(read_times)
    }

    /// The read deletes a damaged blob.
    async fn read_whole(&self, file: &BlobFile) -> Result<(), Status> {
        let key =
            BlobKey { store: file.store.clone(), name: file.digest.clone(), ..BlobKey::default() };
        let request = ReadBlobRequest { key: Some(key), ..ReadBlobRequest::default() };

        let mut chunks = self.read(Request::new(request)).await?.into_inner();
        while chunks.try_next().await?.is_some() {}
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use daemon::Context;

    use super::*;
    use crate::Digest;

    #[tokio::test]
    async fn truncated_blob_is_deleted_at_once_and_a_changed_one_within_a_day() {
        let dir = tempfile::tempdir().unwrap();
        let ctx = Context::new(Default::default());
        let server = BlobServer::new(dir.path().to_owned(), |_, _| Ok(()), &ctx);

        let store = dir.path().join("shop_1");
        fs::create_dir(&store).unwrap();
        let paths = ["intact", "truncated", "changed"].map(|content| {
            let path = store.join(Digest::of(content.as_bytes()).as_str());
            fs::write(&path, content).unwrap();
            path
        });
        let existing = || paths.each_ref().map(|path| path.exists());

        let read_times = server.scrub_once(&ReadTimes::new(), Duration::ZERO).await.unwrap();
        assert_eq!(existing(), [true, true, true]);

        fs::write(&paths[1], "").unwrap();
        fs::write(&paths[2], "CHANGED").unwrap();
        let read_times = server.scrub_once(&read_times, PASS_INTERVAL).await.unwrap();
        assert_eq!(existing(), [true, false, true]);

        server.scrub_once(&read_times, READ_INTERVAL).await.unwrap();
        assert_eq!(existing(), [true, false, false]);
    }

    #[tokio::test]
    async fn blob_is_listed_again_after_a_transient_read_error() {
        let dir = tempfile::tempdir().unwrap();
        let ctx = Context::new(Default::default());
        let server = BlobServer::new(dir.path().to_owned(), |_, _| Ok(()), &ctx);
        let count_listed = async || server.blocking(BlobStores::list).await.unwrap().len();

        // A directory can be opened, but not read. The content has its size, which hides the repair.
        let store = dir.path().join("shop_1");
        fs::create_dir(&store).unwrap();
        let content = vec![1; usize::try_from(dir.path().metadata().unwrap().len()).unwrap()];
        let path = store.join(Digest::of(&content).as_str());
        std::os::unix::fs::symlink(dir.path(), &path).unwrap();

        let read_times = server.scrub_once(&ReadTimes::new(), Duration::ZERO).await.unwrap();
        assert_eq!(count_listed().await, 0);

        fs::remove_file(&path).unwrap();
        fs::write(&path, content).unwrap();
        server.scrub_once(&read_times, PASS_INTERVAL).await.unwrap();
        assert_eq!(count_listed().await, 1);
    }
}
