//! The libFuzzer entry point of the `auth_request` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::auth_request(data));
