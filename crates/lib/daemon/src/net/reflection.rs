//! The gRPC reflection service, which lets tools such as `grpcurl` discover a daemon's API.

use tonic_reflection::server::Builder;
use tonic_reflection::server::v1::{ServerReflection, ServerReflectionServer};

const HEALTH_SERVICE: &str = "grpc.health.v1.Health";
const REFLECTION_SERVICE: &str = "grpc.reflection.v1.ServerReflection";

/// Returns a `grpc.reflection.v1.ServerReflection` service that lists `services`, the health service
/// and itself.
///
/// # Panics
/// Panics if `descriptors` is not an encoded `FileDescriptorSet`. Pass the one from the build script.
#[must_use]
pub fn reflection_service(
    descriptors: &'static [u8],
    services: &[&str],
) -> ServerReflectionServer<impl ServerReflection + use<>> {
    let mut builder = Builder::configure()
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(descriptors);

    for name in services.iter().chain(&[HEALTH_SERVICE, REFLECTION_SERVICE]) {
        builder = builder.with_service_name(*name);
    }

    builder.build_v1().expect("the build script wrote valid descriptors")
}
