//! The libFuzzer entry point of the `grpc_outline` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::grpc_outline(data));
