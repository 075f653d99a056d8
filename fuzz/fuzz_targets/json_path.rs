//! The libFuzzer entry point of the `json_path` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::json_path(data));
