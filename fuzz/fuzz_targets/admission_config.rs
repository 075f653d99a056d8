//! The libFuzzer entry point of the `admission_config` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::admission_config(data));
