//! The libFuzzer entry point of the `authorization_config` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::authorization_config(data));
