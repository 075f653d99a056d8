//! The libFuzzer entry point of the `json_patch` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::json_patch(data));
