//! The kubelet plugin registration service for fake plugins, served on a socket in
//! `plugins_registry`.

use std::path::Path;

use tonic::{Request, Response, Status};
use wire::registration::registration_server::{Registration, RegistrationServer};
use wire::registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};

/// Reports a plugin's identity, and panics if the node agent rejects it.
#[derive(Clone, Debug)]
pub struct Registrar(PluginInfo);

impl Registrar {
    /// Returns the service for a plugin of type `kind` that serves API `version` at `socket`.
    #[must_use]
    pub fn service(
        kind: &str,
        name: &str,
        version: &str,
        socket: &Path,
    ) -> RegistrationServer<Self> {
        RegistrationServer::new(Self(PluginInfo {
            r#type: kind.to_owned(),
            name: name.to_owned(),
            endpoint: socket.display().to_string(),
            supported_versions: vec![version.to_owned()],
        }))
    }
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(self.0.clone()))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let status = request.into_inner();
        assert!(status.plugin_registered, "{}", status.error);
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
