//! The libFuzzer entry point of the `authentication_config` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::authentication_config(data));
