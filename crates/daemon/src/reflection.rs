//! gRPC reflection that takes no memory until somebody asks: its tables are a megabyte, and few ever do.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tower::Service;

/// The service `grpc.reflection.v1.ServerReflection`.
#[derive(Debug, Clone)]
pub struct Reflection {
    descriptors: &'static [u8],
    served: &'static [&'static str],
    read: Arc<OnceLock<Routes>>,
}

impl Reflection {
    /// Describes what is in a `FileDescriptorSet` that the build has encoded, and lists the services that are `served`.
    #[must_use]
    pub fn new(descriptors: &'static [u8], served: &'static [&'static str]) -> Self {
        Self { descriptors, served, read: Arc::default() }
    }
}

impl NamedService for Reflection {
    const NAME: &'static str = "grpc.reflection.v1.ServerReflection";
}

impl Service<http::Request<Body>> for Reflection {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = <Routes as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let routes = self.read.get_or_init(|| {
            let builder = tonic_reflection::server::Builder::configure();
            let names = self.served.iter().chain(&["grpc.health.v1.Health", Self::NAME]);
            let builder = names
                .fold(builder, |builder, name| builder.with_service_name(*name))
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
            let service = builder.register_encoded_file_descriptor_set(self.descriptors).build_v1();
            Routes::new(service.expect("the build has written the descriptors"))
        });
        routes.clone().call(request)
    }
}
