//! The libFuzzer entry point of the `merge_patch` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::merge_patch(data));
