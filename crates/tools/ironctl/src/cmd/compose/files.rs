//! Reads and writes the files of a container, through the `Containers` service.

use std::io;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};
use wire::apiserver::file_chunk::Chunk;
use wire::apiserver::write_files_input::{Input, Start};
use wire::apiserver::{ContainerRef, FileChunk, FileEntry, ReadFilesRequest, WriteFilesInput};

use super::deployed::Deployed;

const QUEUED_CHUNKS: usize = 16;

/// Takes the next chunk. It blocks while the network is busy.
pub(super) type Emit<'a> = &'a mut dyn FnMut(FileChunk) -> io::Result<()>;

/// A path in a running container.
#[derive(Clone)]
pub(super) struct RemotePath<'a> {
    pub(super) deployed: &'a Deployed,
    pub(super) container: ContainerRef,
    pub(super) path: String,
}

/// How a tree is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    OnlyEntries,
    Live,
    /// The container is frozen meanwhile.
    Paused,
}

/// A tree that is being read.
pub(super) struct RemoteTree {
    /// The entry of the path itself.
    pub(super) root: FileEntry,
    pub(super) rest: Streaming<FileChunk>,
}

impl RemoteTree {
    pub(super) async fn next(&mut self) -> anyhow::Result<Option<Chunk>> {
        Ok(self.rest.message().await.map_err(client::Error::from)?.and_then(|chunk| chunk.chunk))
    }
}

impl RemotePath<'_> {
    pub(super) fn join(&self, relative: &str) -> Self {
        Self { path: format!("{}/{relative}", self.path), ..self.clone() }
    }

    /// Returns `None` if the path does not exist.
    pub(super) async fn read(&self, mode: ReadMode) -> anyhow::Result<Option<RemoteTree>> {
        let request = ReadFilesRequest {
            container: Some(self.container.clone()),
            path: self.path.clone(),
            only_entries: mode == ReadMode::OnlyEntries,
            pause: mode == ReadMode::Paused,
        };
        let open = async {
            let mut rest = self.deployed.containers().read_files(request).await?.into_inner();
            match rest.message().await?.and_then(|chunk| chunk.chunk) {
                Some(Chunk::Entry(root)) => Ok(RemoteTree { root, rest }),
                _ => Err(tonic::Status::internal("the node has sent no entry")),
            }
        };

        match open.await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            opened => Ok(Some(opened.map_err(client::Error::from)?)),
        }
    }

    /// Returns the entries of the tree, which are none if it does not exist.
    pub(super) async fn list(&self) -> anyhow::Result<Vec<FileEntry>> {
        let Some(mut tree) = self.read(ReadMode::OnlyEntries).await? else { return Ok(Vec::new()) };
        let mut entries = vec![tree.root.clone()];
        while let Some(Chunk::Entry(entry)) = tree.next().await? {
            entries.push(entry);
        }
        Ok(entries)
    }

    pub(super) async fn read_file(&self) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(mut tree) = self.read(ReadMode::Live).await? else { return Ok(None) };
        let mut content = Vec::new();
        while let Some(Chunk::Data(data)) = tree.next().await? {
            content.extend_from_slice(&data);
        }
        Ok(Some(content))
    }

    async fn write_stream(
        &self,
        chunks: impl Stream<Item = FileChunk> + Send + 'static,
    ) -> anyhow::Result<Vec<Bytes>> {
        let start = Input::Start(Start {
            container: Some(self.container.clone()),
            path: self.path.clone(),
        });
        let inputs = futures::stream::iter([start]).chain(chunks.map(Input::Chunk));
        let reply = self
            .deployed
            .containers()
            .write_files(inputs.map(|input| WriteFilesInput { input: Some(input) }))
            .await;
        Ok(reply.map_err(client::Error::from)?.into_inner().skipped_paths)
    }

    /// Writes what blocking `produce` emits below this directory. Returns the paths that were skipped.
    pub(super) async fn write(
        &self,
        produce: impl FnOnce(Emit<'_>) -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<Vec<Bytes>> {
        let (sender, chunks) = tokio::sync::mpsc::channel(QUEUED_CHUNKS);
        let producer = tokio::task::spawn_blocking(move || {
            let result = produce(&mut |chunk| {
                sender.blocking_send(chunk).or(Err(io::ErrorKind::BrokenPipe.into()))
            });
            // Then the call has the cause.
            if sender.is_closed() { Ok(()) } else { result }
        });

        let skipped = self.write_stream(ReceiverStream::new(chunks)).await;
        producer.await??;
        skipped
    }

    /// Makes this directory a copy of one in another container.
    pub(super) async fn copy_from(&self, mut source: RemoteTree) -> anyhow::Result<()> {
        let (sender, chunks) = tokio::sync::mpsc::channel(QUEUED_CHUNKS);
        let forward = async move {
            let mut next = Some(Chunk::Entry(source.root.clone()));
            while next.is_some() && sender.send(FileChunk { chunk: next }).await.is_ok() {
                next = source.next().await?;
            }
            anyhow::Ok(())
        };
        tokio::try_join!(forward, self.write_stream(ReceiverStream::new(chunks))).map(drop)
    }
}
