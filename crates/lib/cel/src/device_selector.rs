//! The environment of the selectors in DeviceClasses and ResourceClaims.
//!
//! Upstream: `k8s.io/dynamic-resource-allocation/cel`.

use crate::schema::DeclType;
use crate::{CompileError, Env, Program, Type};

// The limits that validation enforces on a ResourceSlice.
const MAX_DOMAIN_BYTES: u64 = 63;
const MAX_NAME_BYTES: u64 = 32;
const MAX_ATTRIBUTE_BYTES: u64 = 64;
const MAX_ATTRIBUTES_AND_CAPACITIES: u64 = 32;

/// Returns the type of the variable `device`.
pub fn device_type() -> DeclType {
    let string = |max_bytes| DeclType::scalar(Type::String, max_bytes);
    let by_domain_and_name = |value| {
        let by_name = DeclType::map(string(MAX_NAME_BYTES), value, MAX_ATTRIBUTES_AND_CAPACITIES);
        DeclType::map(string(MAX_DOMAIN_BYTES), by_name, MAX_ATTRIBUTES_AND_CAPACITIES)
    };

    let fields = [
        ("driver", string(MAX_DOMAIN_BYTES)),
        ("attributes", by_domain_and_name(DeclType::scalar(Type::Any, MAX_ATTRIBUTE_BYTES))),
        ("capacity", by_domain_and_name(DeclType::scalar(Type::QUANTITY, 0))),
        ("allowMultipleAllocations", DeclType::scalar(Type::Bool, 1)),
    ];
    DeclType::object("kubernetes.DRADevice", fields)
}

/// Returns the environment in which to compile a selector, given [`device_type`].
pub fn environment(device: &DeclType) -> Env {
    Env::default().with_bind_macro().with_variable("device", device.cel_type())
}

/// Compiles a stored selector. Its only variable is `device`.
///
/// # Errors
///
/// Fails on a syntax error.
pub fn compile_stored(source: &str) -> Result<Program, CompileError> {
    environment(&device_type()).compile_stored(source)
}
