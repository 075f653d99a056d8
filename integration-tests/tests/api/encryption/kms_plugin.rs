//! A KMS v2 plugin on a Unix socket. It wraps a seed by XOR, with a mask that depends on the key.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tonic::{Request, Response, Status};
use wire::kms::key_management_service_server::{KeyManagementService, KeyManagementServiceServer};
use wire::kms::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, StatusRequest, StatusResponse,
};

const ANNOTATION: &str = "kms.example.com";

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PluginState {
    pub(super) key_id: u8,
    /// Earlier keys have been destroyed.
    pub(super) oldest_key_id: u8,
    pub(super) is_unhealthy: bool,
    pub(super) encrypt_calls: usize,
    pub(super) decrypt_calls: usize,
}

#[derive(Clone)]
pub(super) struct KmsPlugin(Arc<Mutex<PluginState>>);

impl KmsPlugin {
    /// Serves on `socket` until the test ends.
    pub(super) fn start(socket: &Path) -> Self {
        let plugin = Self(Arc::new(Mutex::new(PluginState { key_id: 1, ..Default::default() })));
        let listener = UnixListener::bind(socket).unwrap();
        let connections = futures::stream::unfold(listener, |listener| async {
            Some((listener.accept().await.map(|(stream, _)| stream), listener))
        });

        let service = KeyManagementServiceServer::new(plugin.clone());
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, connections));
        plugin
    }

    pub(super) fn state(&self) -> PluginState {
        *self.0.lock()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut PluginState)) {
        change(&mut self.0.lock());
    }
}

fn xor(data: &[u8], key_id: u8) -> Bytes {
    data.iter().map(|byte| byte ^ (0x59 + key_id)).collect()
}

#[tonic::async_trait]
impl KeyManagementService for KmsPlugin {
    async fn status(&self, _: Request<StatusRequest>) -> tonic::Result<Response<StatusResponse>> {
        let state = self.state();
        Ok(Response::new(StatusResponse {
            version: "v2".into(),
            healthz: if state.is_unhealthy { "sealed" } else { "ok" }.into(),
            key_id: state.key_id.to_string(),
        }))
    }

    async fn encrypt(
        &self,
        request: Request<EncryptRequest>,
    ) -> tonic::Result<Response<EncryptResponse>> {
        self.update(|state| state.encrypt_calls += 1);
        let key_id = self.state().key_id;

        Ok(Response::new(EncryptResponse {
            ciphertext: xor(&request.get_ref().plaintext, key_id),
            key_id: key_id.to_string(),
            annotations: [(ANNOTATION.into(), Bytes::from("a"))].into(),
        }))
    }

    async fn decrypt(
        &self,
        request: Request<DecryptRequest>,
    ) -> tonic::Result<Response<DecryptResponse>> {
        self.update(|state| state.decrypt_calls += 1);
        let request = request.into_inner();

        let key_id = request.key_id.parse().unwrap();
        if key_id < self.state().oldest_key_id || !request.annotations.contains_key(ANNOTATION) {
            return Err(Status::not_found("no such key"));
        }
        Ok(Response::new(DecryptResponse { plaintext: xor(&request.ciphertext, key_id) }))
    }
}
