//! The libFuzzer entry point of the `audit_policy` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::audit_policy(data));
